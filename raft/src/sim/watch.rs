//! The cluster-wide invariants, called *rules*, which are checked after every event. The numbers
//! are the values of [`Violation::rule`].
//!
//! | | rule |
//! |---|---|
//! | 1 | a term has at most one leader |
//! | 2 | two logs that have an entry with the same index and term are equal up to it |
//! | 3 | a leader holds every entry committed in an earlier term |
//! | 4 | all nodes apply the same command at an index (see `register_machine`) |
//! | 5 | a committed entry never changes, even across restarts |
//! | 6 | an entry is durable on a majority of each of the leader's voter sets when it commits |
//! | 7 | trimmed ≤ snapshot ≤ applied (or being installed) ≤ committed ≤ last |
//! | 8 | the term never decreases, nor do the commit and applied indexes within one process |
//! | 9 | a node votes at most once per term, even across crashes |
//! | 10 | votes and acknowledgements are durable before they are sent |
//! | 11 | configurations change one at a time and overlap, and nodes report them correctly |
//! | 12 | a linearizable read sees each entry committed before it began (see `client`) |
//! | 13 | a retried command is applied only once (see `register_machine` and `client`) |
//! | 14 | a crash leaves a state between the last durable and the last written one |
//! | 15 | after an ordinary crash, a log opens and is readable |
//! | 16 | an interrupted recovery does not change the result of the next one |
//! | 17 | no new data is written to a file after its sync failed |
//! | 18 | a leader whose disk is stalled steps down |
//! | 19 | once faults stop, the cluster converges, and survives the loss of its leader |
//! | 20 | a node stops with an error only after a disk fault |
//! | 21 | peers reject a wiped or rolled-back disk, and no other member |
//! | 22 | faulty entries restrict what a node acknowledges and when it leads (see `core::faulty`) |
//! | 23 | once faults stop, every entry with an intact copy is repaired to its original contents |
//! | 24 | a scripted incident has its expected outcome (see `play::incidents`) |
//! | 25 | every message and repair response is within the size limit (see `cluster::limits`) |
//! | 26 | a leader resends entries at a rate that is bounded by time |
//! | 27 | a node casts no vote while a lease may rely on it (see `cluster::stalls`) |
//! | 28 | fetching a snapshot in recovery mode does not change the voting restriction |
//!
//! The checks for damaged logs are in `watch/damage.rs`. `mirror`, `durability` and `memberships`
//! track the state that the checks compare against.

mod damage;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex},
};

use hardlog::{EntryId, HardState, Index, Term, Ticket, fs::sim::SimFs};

pub use super::check::Violation;
pub(super) use super::check::{Check, violation};
use super::{
    durability::DurabilityTracker,
    lock,
    memberships::MembershipTracker,
    mirror::{LogMirror, Record, Unreadable},
    process::NodeProcess,
};
use crate::{
    core::{Core, Lookup, Membership, RoleName, quorum::Tally},
    message::{AppendReply, Body, Message, NodeId},
    view::View,
};

/// The checker's state for one node.
#[derive(Debug)]
struct NodeChecks {
    durability: Arc<Mutex<DurabilityTracker>>,
    /// The checker's copy of the node's log, which also tracks how much of it is durable.
    mirror: LogMirror,
    /// The log's last write when `mirror` was last updated.
    ticket: Ticket,
    term: Term,
    commit: Index,
    applied: Index,
    /// The latest term in which this process was seen to lead, or 0.
    led: Term,
    /// After a stop: the states whose writes had just failed, and the one that the core had next.
    in_flight: Vec<(HardState, EntryId)>,
    /// Whether corruption was injected, so that the log may have lost data or be unreadable.
    maybe_corrupt: bool,
    /// Whether reading the log failed, so that the mirror is out of date and cannot be used.
    unreadable: bool,
}

#[derive(Clone, Copy, Debug)]
struct Committed {
    digest: u64,
    /// The term of the leader that committed the entry.
    by: Term,
}

/// The checker's state for the whole cluster.
#[derive(Debug)]
pub(super) struct Checks {
    /// The configurations of all nodes.
    pub(super) memberships: MembershipTracker,
    nodes: BTreeMap<NodeId, NodeChecks>,
    /// The highest commit index that was verified to be durable on a majority.
    verified_commit: Index,
    leaders: BTreeMap<Term, NodeId>,
    /// The digest of every entry that any log has held.
    entries: HashMap<EntryId, u64>,
    /// The committed entries. Entry `i` is at position `i - 1`.
    committed: Vec<Committed>,
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// The nodes with a lost tail, and the term in which they lost it.
    tail_lost: BTreeMap<NodeId, Term>,
    /// The earlier contents of logs that now have a gap.
    torn: BTreeMap<NodeId, LogMirror>,
    /// The nodes that may start from an older state than their marked snapshot.
    corrupt_snapshots: BTreeSet<NodeId>,
}

/// The result of checking a recovered log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Started {
    /// Recovery found all the required data.
    Fine,
    /// Data is missing, which the injected corruption explains.
    Lost,
    /// The log could not be read because of an injected I/O fault.
    Failed,
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The process was killed, and the page cache survives.
    Kill,
    /// The power failed, and unsynced writes may be lost.
    PowerCut,
}

impl Checks {
    pub(super) fn new(first: Membership) -> Self {
        Self {
            memberships: MembershipTracker::new(first),
            nodes: BTreeMap::new(),
            verified_commit: 0,
            leaders: BTreeMap::new(),
            entries: HashMap::new(),
            committed: Vec::new(),
            votes: BTreeMap::new(),
            tail_lost: BTreeMap::new(),
            torn: BTreeMap::new(),
            corrupt_snapshots: BTreeSet::new(),
        }
    }

    /// Returns the highest index that any node has committed.
    pub(super) fn committed(&self) -> Index {
        self.committed.len() as u64
    }

    /// The highest commit index, including one whose entries the leader has not written yet.
    pub(super) fn verified_commit(&self) -> Index {
        self.verified_commit
    }

    /// Returns the number of terms that had a leader.
    pub(super) fn terms_led(&self) -> usize {
        self.leaders.len()
    }

    // ---- process starts and stops

    /// Starts observing the disk calls of a process that is about to start.
    pub(super) fn watch_disk(disk: &SimFs) -> Arc<Mutex<DurabilityTracker>> {
        let durability = Arc::new(Mutex::new(DurabilityTracker::default()));
        let seen = Arc::clone(&durability);
        disk.on_step(move |_, step| lock(&seen).observe(step));
        durability
    }

    /// Checks that a starting node recovered a state that its crash could have left.
    pub(super) fn started(
        &mut self,
        id: NodeId,
        process: &NodeProcess,
        durability: Arc<Mutex<DurabilityTracker>>,
        end: End,
    ) -> Result<Started, Violation> {
        let log = process.log();
        let entries = &self.entries;
        let mirror = LogMirror::of(log, process.ops(), |id| known(entries, id));
        let before = self.nodes.get(&id);
        let maybe_corrupt = before.is_some_and(|before| before.maybe_corrupt);
        let mirror = match mirror {
            Ok(mirror) => mirror,
            Err(_) if maybe_corrupt => return Ok(Started::Lost),
            Err(Unreadable::Unknown(entry)) => {
                return violation(15, format!("node {id}'s log starts after unknown {entry:?}"));
            }
            Err(Unreadable::Damaged(_)) if process.had_io_fault => return Ok(Started::Failed),
            Err(Unreadable::Damaged(error)) => {
                return violation(
                    15,
                    format!("node {id} cannot read its log after a crash: {error}"),
                );
            }
        };
        if let Some(before) = before
            && let Err(what) = recovered(before, &mirror, end)
        {
            if !maybe_corrupt {
                return violation(14, format!("node {id} after {end:?}: {what}"));
            }
            return Ok(Started::Lost);
        }
        if let Some(before) = self.torn.remove(&id) {
            self.check_repaired_log(id, &before, &mirror)?;
        }
        let hard_state = log.hard_state();
        let applied = process.applied();
        let watch = NodeChecks {
            durability,
            mirror,
            ticket: log.written(),
            term: hard_state.term,
            commit: hard_state.commit.max(applied),
            applied,
            led: 0,
            in_flight: Vec::new(),
            maybe_corrupt,
            unreadable: false,
        };
        self.nodes.insert(id, watch);
        self.new_entries(id)?;
        self.observe(id, process)?;
        Ok(Started::Fine)
    }

    /// Records that a process has stopped, and the state that its core was about to write.
    pub(super) fn ended(&mut self, id: NodeId, process: &NodeProcess) {
        if let Some(watch) = self.nodes.get_mut(&id) {
            let ops = lock(&watch.durability).durable_before();
            watch.mirror.durable(ops);
            let core = process.core();
            watch.in_flight = process.refused_saves.iter().map(|(_, state)| *state).collect();
            watch.in_flight.push((core.hard_state(), core.last_id()));
        }
    }

    /// Returns whether the node has written entries that are not yet durable. An unsynced commit
    /// index or snapshot mark does not count, because nothing waits for it.
    pub(super) fn waits_for_disk(&mut self, id: NodeId) -> bool {
        self.nodes.get_mut(&id).is_some_and(|watch| {
            let ops = lock(&watch.durability).durable_before();
            watch.mirror.durable(ops);
            watch.mirror.durable_record().shared < watch.mirror.last()
        })
    }

    /// Discards a node's recorded state, so that its next recovery is not compared with it.
    pub(super) fn forget(&mut self, id: NodeId) {
        self.nodes.remove(&id);
    }

    /// Records that corruption was injected into a node's disk.
    pub(super) fn mark_corrupted(&mut self, id: NodeId) {
        if let Some(watch) = self.nodes.get_mut(&id) {
            watch.maybe_corrupt = true;
        }
    }

    // ---- checks after an event

    /// Checks a node after it has handled an event.
    pub(super) fn observe(&mut self, id: NodeId, process: &NodeProcess) -> Check {
        self.new_entries_of(id, process)?;
        self.check_commit_durable(id, process.core())?;
        self.memberships.observe(id, process.core())?;
        if let Some(snapshot) = process.snapshot_without_members {
            return violation(11, format!("node {id}'s snapshot at {snapshot:?} names no members"));
        }
        let Some(watch) = self.nodes.get_mut(&id) else { return Ok(()) };
        if let Some(write_after_failed_sync) =
            lock(&watch.durability).write_after_failed_sync.take()
        {
            return violation(17, format!("node {id}: {write_after_failed_sync}"));
        }
        let (core, log) = (process.core(), process.log());
        let (term, commit, applied) = (core.term(), core.commit(), process.applied());
        // A node that discarded writes after a disk fault is treated like a restarted one.
        let restarted = process.had_io_fault;
        if term < watch.term || (!restarted && commit < watch.commit) || applied < watch.applied {
            return violation(
                8,
                format!(
                    "node {id} went back from {:?} to {:?} (term, commit, applied)",
                    (watch.term, watch.commit, watch.applied),
                    (term, commit, applied)
                ),
            );
        }
        (watch.term, watch.commit, watch.applied) = (term, commit, applied);
        let trimmed = log.first_log_index().saturating_sub(1);
        let snapshot = log.snapshot_mark().map_or(0, |mark| mark.id.index);
        let last = core.last_id().index;
        let applied_or_installed = process.applied_or_installed();
        // If the newest snapshot is unreadable, the node uses an older one and replays the log.
        let may_replay = watch.maybe_corrupt || self.corrupt_snapshots.contains(&id);
        let snapshot_past_applied = snapshot > applied_or_installed && !restarted && !may_replay;
        let ordered =
            trimmed <= snapshot && snapshot <= commit && commit <= last && !snapshot_past_applied;
        // While a full disk rejects committed entries, the state machine may be ahead of the log.
        if !ordered || (applied > commit && !restarted) {
            let all = (trimmed, snapshot, applied, commit, last);
            return violation(
                7,
                format!("node {id}: {all:?} trimmed, snapshot, applied, commit, last"),
            );
        }
        if core.role() == RoleName::Leader && watch.led < term {
            watch.led = term;
            if let Some(entry) = damage::still_faulty(process).find(|entry| entry.index > applied) {
                return violation(22, format!("node {id} leads with unapplied faulty {entry:?}"));
            }
            self.elected(id, term)?;
        }
        // The mirror lacks the core's unwritten entries. A leader on a full disk keeps them for long.
        let written = log.last_id().unwrap_or_default();
        let is_prefix = core.term_at(written.index) == Lookup::Present(written.term);
        if core.last_id() == written || is_prefix {
            self.commits(id, term, commit)?;
        }
        if core.last_id() == written {
            self.check_active_configuration(id, core)?;
        }
        Ok(())
    }

    /// Checks that the core uses the newest configuration in its log, committed or not (rule 11).
    fn check_active_configuration(&self, id: NodeId, core: &Core<View>) -> Check {
        let Some(watch) = self.nodes.get(&id).filter(|watch| !watch.unreadable) else {
            return Ok(());
        };
        let counted = core.configurations().last().map_or(0, |newest| newest.index);
        let fits = match watch.mirror.newest_membership() {
            Some(newest) => newest == counted,
            None => counted <= watch.mirror.base(),
        };
        if fits {
            return Ok(());
        }
        let held = watch.mirror.newest_membership();
        violation(11, format!("node {id} uses configuration {counted}, but its log has {held:?}"))
    }

    fn elected(&mut self, id: NodeId, term: Term) -> Check {
        let other = *self.leaders.entry(term).or_insert(id);
        if other != id {
            return violation(1, format!("nodes {other} and {id} lead term {term}"));
        }
        let earlier = self.committed.partition_point(|committed| committed.by < term);
        let (Some(newest), Some(watch)) = (earlier.checked_sub(1), self.nodes.get(&id)) else {
            return Ok(());
        };
        let (index, digest) = (earlier as u64, self.committed[newest].digest);
        let held = watch.mirror.digest_at(index);
        if index < watch.mirror.base() || held == Some(digest) || watch.unreadable {
            return Ok(());
        }
        violation(3, format!("leader {id} of term {term} is missing committed entry {index}"))
    }

    /// Checks a node's committed entries against those of all others (rule 5), and records new
    /// ones.
    fn commits(&mut self, id: NodeId, term: Term, commit: Index) -> Check {
        let Some(watch) = self.nodes.get(&id) else { return Ok(()) };
        let mirror = &watch.mirror;
        let last_committed = commit.min(mirror.last());
        if watch.unreadable {
            return Ok(());
        }
        let known = self.committed.len() as u64;
        let both = last_committed.min(known);
        if both > 0 && both >= mirror.base() {
            let committed = self.committed[index_of(both)].digest;
            if mirror.digest_at(both) != Some(committed) {
                return violation(
                    5,
                    format!("node {id} commits a conflicting entry at or before {both}"),
                );
            }
        }
        if last_committed <= known {
            return Ok(());
        }
        if known < mirror.base() {
            return violation(5, format!("node {id} trimmed uncommitted entries"));
        }
        for index in known + 1..=last_committed {
            let Some(digest) = mirror.digest_at(index) else { break };
            self.committed.push(Committed { digest, by: term });
        }
        Ok(())
    }

    /// Checks that a newly committed entry is durable on a majority of the committing node's
    /// current voters (rule 6). Call it after each input, before the next can change the voters.
    pub(super) fn check_commit_durable(&mut self, by: NodeId, core: &Core<View>) -> Check {
        let index = core.commit();
        if index <= self.verified_commit {
            return Ok(());
        }
        let Lookup::Present(term) = core.term_at(index) else { return Ok(()) };
        let mut holders = BTreeSet::new();
        for (id, watch) in &mut self.nodes {
            let ops = lock(&watch.durability).durable_before();
            if watch.in_flight.is_empty() {
                watch.mirror.durable(ops);
            }
            if watch.mirror.holds(EntryId::new(index, term)) {
                holders.insert(*id);
            }
        }
        // A node that lost its tail still counts, because it votes for no log without the entry.
        let lost_tails = self.tail_lost.iter().filter(|(_, since)| term <= **since);
        holders.extend(lost_tails.map(|(id, _)| *id));
        // So does a node with a gap, because it does not vote until it has repaired the gap.
        let torn = self.torn.iter().filter(|(_, held)| held.holds(EntryId::new(index, term)));
        holders.extend(torn.map(|(id, _)| *id));
        if core.membership().tally(|id| Some(holders.contains(&id))) == Tally::Won {
            self.verified_commit = index;
            return Ok(());
        }
        let by = format!("{by} with {:?}", core.membership());
        violation(
            6,
            format!("node {by} commits entry {index}, which is durable on {holders:?} only"),
        )
    }

    // ---- outgoing messages

    /// Checks that the term, vote and entries that a message implies are durable (rule 10).
    pub(super) fn check_outgoing(&mut self, message: &Message) -> Check {
        let vote = self.votes_once(message)?;
        let Message { from, term, body, .. } = message;
        let Some(watch) = self.nodes.get_mut(from) else { return Ok(()) };
        let is_deferred_reply = vote.is_some()
            || matches!(body, Body::VoteReply { .. })
            || matches!(body, Body::AppendReply(_) | Body::HeartbeatReply { .. });
        if !is_deferred_reply || watch.unreadable {
            return Ok(());
        }
        let ops = lock(&watch.durability).durable_before();
        watch.mirror.durable(ops);
        let durable: Record = watch.mirror.durable_record();
        let hard_state = durable.hard_state;
        let voted =
            vote.is_none_or(|vote| hard_state.term > *term || hard_state.vote == Some(vote));
        let acked = match body {
            // Entries acknowledged in an older term may have been truncated since. That is safe,
            // because it is equivalent to a delayed message from an earlier state.
            Body::AppendReply(AppendReply::Accepted { matched }) => {
                // The current log need not hold the entry either. If the durable log ends in the
                // message's term, it matches that leader's log up to its end.
                let held = durable.last.term == *term && *matched <= durable.last.index;
                hard_state.term > *term || *matched <= durable.acknowledged || held
            }
            _ => true,
        };
        if hard_state.term >= *term && voted && acked {
            return Ok(());
        }
        let durability = format!("{:?}", lock(&watch.durability));
        violation(
            10,
            format!("{message:?} was sent while only {durable:?} is durable; {durability}"),
        )
    }

    /// Checks that a node casts one vote per term (rule 9), and returns the message's vote, if any.
    pub(super) fn votes_once(&mut self, message: &Message) -> Result<Option<NodeId>, Violation> {
        let Message { from, to, term, body } = message;
        let vote = match body {
            Body::Vote { .. } => *from,
            Body::VoteReply { granted: true } => *to,
            _ => return Ok(None),
        };
        let first_vote = *self.votes.entry((*from, *term)).or_insert(vote);
        if first_vote != vote {
            return violation(
                9,
                format!("node {from} votes for {first_vote} and {vote} in {term}"),
            );
        }
        Ok(Some(vote))
    }

    // ---- entries

    fn new_entries_of(&mut self, id: NodeId, process: &NodeProcess) -> Check {
        let Some(watch) = self.nodes.get_mut(&id) else { return Ok(()) };
        let log = process.log();
        let written = log.written();
        if written == watch.ticket || watch.unreadable {
            return Ok(());
        }
        watch.ticket = written;
        let mut clash = None;
        // `catch_up` looks up known digests while it reports new ones, so insert those afterwards.
        let entries = std::mem::take(&mut self.entries);
        let mut fresh = Vec::new();
        let caught_up = watch.mirror.catch_up(
            log,
            process.ops(),
            |id| known(&entries, id),
            |id, digest| fresh.push((id, digest)),
        );
        self.entries = entries;
        for (entry, digest) in fresh {
            if *self.entries.entry(entry).or_insert(digest) != digest {
                clash = Some(entry);
            }
        }
        match (caught_up, clash) {
            (Err(_), _) if watch.maybe_corrupt => {
                watch.unreadable = true;
                Ok(())
            }
            (Err(error), _) => violation(15, format!("node {id}: {error:?}")),
            (_, Some(entry)) => {
                violation(2, format!("node {id}'s log differs from another log up to {entry:?}"))
            }
            (Ok(()), None) => Ok(()),
        }
    }

    /// Records the entries of a newly opened log, and checks log matching (rule 2).
    fn new_entries(&mut self, id: NodeId) -> Check {
        let Some(watch) = self.nodes.get(&id) else { return Ok(()) };
        for (entry, digest) in watch.mirror.entries() {
            if *self.entries.entry(entry).or_insert(digest) != digest {
                return violation(
                    2,
                    format!("node {id} recovered a conflicting log up to {entry:?}"),
                );
            }
        }
        Ok(())
    }
}

fn known(entries: &HashMap<EntryId, u64>, id: EntryId) -> Option<u64> {
    entries.get(&id).copied()
}

fn index_of(index: Index) -> usize {
    usize::try_from(index - 1).expect("the index of a simulated log fits in usize")
}

/// Checks that recovery found a state that the crash could have left (rule 14). The term and vote
/// may come from a later state, because the log recovers them even if earlier batches are torn.
fn recovered(before: &NodeChecks, found: &LogMirror, end: End) -> Result<(), String> {
    let now = found.durable_record();
    let mut left: Vec<(HardState, EntryId)> = match end {
        End::Kill => before.mirror.records.back().map(Record::state).into_iter().collect(),
        End::PowerCut => before.mirror.records.iter().map(Record::state).collect(),
    };
    left.extend(&before.in_flight);
    let promised =
        |state: &HardState| (state.term, state.vote) == (now.hard_state.term, now.hard_state.vote);
    let fits = |at: usize, (state, last): (HardState, EntryId)| {
        let later = left.iter().skip(at).any(|(later, _)| promised(later));
        last == now.last && state.commit == now.hard_state.commit && later
    };
    if left.iter().enumerate().any(|(at, state)| fits(at, *state)) {
        return Ok(());
    }
    Err(format!("recovered {now:?}, expected one of {left:?}"))
}
