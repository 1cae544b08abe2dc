//! Loads a node's state machine, membership and voting restriction at start-up.

mod configurations;
mod seen_peers;
mod skip;
mod snapshot;

use std::path::Path;

use bytes::Bytes;
pub(crate) use hardlog::internal::slots::SEEN_SLOT;
use hardlog::{
    Batch, Class, HardState, Index, Log, Term,
    internal::{Client, slots::REPAIRED_SLOT},
    repair::DamagedLog,
};

use self::configurations::{Found, first_membership};
pub(crate) use self::{
    configurations::{
        correct_first_membership, founders, members, past_members, put_configurations,
        put_past_members, salvaged_members, stored_configurations,
    },
    seen_peers::{
        SeenPeers, decode_seen_peers, forget_peers_before_joining, put_seen_peers, seen_peers,
    },
    skip::TERMS_AHEAD,
    snapshot::{
        LogEnd, adopt_snapshot, configuration_of, is_intact, readable_snapshots, restore,
        usable_snapshot,
    },
};
use crate::{
    config::Config,
    core::{Core, Identity, IdentityEntry, IdentityState},
    error::Error,
    identity::is_repaired,
    membership::{Configuration, Membership},
    message::NodeId,
    origin,
    restriction::{self, Restriction, VotingRestriction},
    resume::Resume,
    state_machine::StateMachine,
    view::View,
};

/// The maximum bytes of entries to read at once.
pub(crate) const READ_BYTES: u64 = 1 << 20;

/// The state that was loaded at start-up.
#[derive(Debug)]
pub(crate) struct Boot {
    /// The index after which the node continues with the log.
    pub(crate) applied: Index,
    /// A state machine on disk may include later entries too.
    pub(crate) resume: Resume,
    /// The configuration as of `applied`.
    pub(crate) configuration: Configuration,
    /// The membership at the node's first start.
    pub(crate) initial_membership: Membership,
    /// The newest committed configuration and those after it.
    pub(crate) configurations: Vec<Configuration>,
    /// The members of earlier committed configurations.
    past_members: Vec<NodeId>,
    restriction: Option<Restriction>,
    identity_entry: Option<IdentityEntry>,
}

impl Boot {
    /// Restores the state machine of node `id` from the marked snapshot, or from an older state if
    /// the log still holds all entries after it. `first` is used only at the node's first start.
    ///
    /// # Errors
    /// Among others, `VoteInDoubt` if the log may have lost a vote.
    pub(crate) fn load<S: StateMachine>(
        machine: &mut S,
        log: &mut Log,
        id: NodeId,
        first: &Membership,
    ) -> Result<Self, Error> {
        // Even a sole voter may have lost the entries that added others.
        if restriction::is_vote_lost(log) {
            return Err(Error::VoteInDoubt);
        }
        let first = Configuration { index: 0, membership: first_membership(log, first)? };
        let known = members(|slot| log.meta(slot))?;
        if Restriction::of(log).is_some() && !known.is_empty() && !known.is_sole_voter(id) {
            snapshot::adopt_snapshot_ahead(log)?;
        }
        let mut configuration = first.clone();
        let mut applied = 0;
        let resume = Resume::of(machine);
        let store = log.snapshots();
        let id_at = |index| log.id_at(index).ok();
        let usable = usable_snapshot(&store, log.snapshot_mark(), log.first_log_index(), id_at)?;
        if let Some(snapshot) = usable {
            restore((machine, resume), &mut configuration, &store, snapshot)?;
            applied = snapshot.index;
            // A log that lost its tail may end before its snapshot.
            if applied >= log.next_log_index() {
                let mark = log.snapshot_mark().filter(|mark| mark.id == snapshot);
                adopt_snapshot(log, snapshot, mark)?;
            }
        }
        let found = Found::read(log, applied, &configuration, &first)?;
        let mut boot = Self {
            applied,
            resume,
            configuration,
            configurations: found.current().to_vec(),
            past_members: all_past_members(log, id, &first, &found)?,
            restriction: voting_restriction(log, id, &found),
            identity_entry: found.identity_entry,
            initial_membership: first.membership,
        };
        boot.check_log_end(log, id)?;
        if found.is_stale() || is_repaired(log) {
            boot.rewrite_slots(log)?;
        }
        if boot.restriction.is_none() {
            let has_peers = !boot.configurations.iter().any(|it| it.membership.is_sole_voter(id));
            snapshot::remove_unmarked(log, usable, has_peers);
        }
        skip::skip_lost_indexes(&mut boot, machine, log, id)?;
        Ok(boot)
    }

    /// Fails if a snapshot or the state machine includes entries after the log, and no leader will
    /// supply them.
    fn check_log_end(&self, log: &Log, id: NodeId) -> Result<(), Error> {
        // A log in term 0 has never passed an entry to a state machine.
        let is_new = log.hard_state().term == 0;
        // With a lost tail, the log may not show all voters.
        let has_lost_tail = self
            .restriction
            .is_some_and(|known| matches!(known.reason, VotingRestriction::LostTail { .. }));
        let is_alone = self.configurations.iter().all(|c| c.membership.is_sole_voter(id));
        let last = log.last_id().unwrap_or_default();
        // A term is durable before its entries are applied, and only a known loss can undo that. In
        // an earlier term, this node could lead without any entry contradicting the machine.
        let term = log.hard_state().term.max(last.term);
        let is_foreign = self.restriction.is_none()
            && self.resume.last_applied().is_some_and(|applied| applied.term > term);
        if is_new || is_foreign || is_alone && !has_lost_tail {
            self.resume.check_ends_by(last)?;
        }
        if is_alone && !has_lost_tail {
            LogEnd::of(log).check_sole_voter(&log.snapshots())?;
        }
        Ok(())
    }

    fn rewrite_slots(&self, log: &mut Log) -> Result<(), Error> {
        let mut batch = Batch::new();
        put_configurations(&mut batch, &self.configurations);
        put_past_members(&mut batch, &self.past_members);
        // The old slots may be the only evidence for the restriction.
        if let Some(restriction) = self.restriction {
            restriction.store(&mut batch, log);
        }
        // DURABILITY: sync before clearing the flag. After a power cut, a promise slot can survive
        // while the ordered slots of the same batch are lost.
        let mut result = log.write(&batch).and_then(|_| log.sync());
        if result.is_ok() && is_repaired(log) {
            // DURABILITY: no sync. If this write is lost, the next start repeats it.
            result = log.save_meta(REPAIRED_SLOT, Class::Promise, &[]).map(drop);
        }
        match result {
            // A node must be able to start on a full disk. The next start checks the slots again.
            Err(error) if error.is_shortage() => Ok(()),
            result => result.map_err(Error::Log),
        }
    }

    /// Fails if the log has an unapplied faulty entry and no other member could supply it. A sole
    /// voter passes only if it has a learner.
    pub(crate) fn check_faulty_entries(
        &self,
        log: &Log,
        id: NodeId,
        dir: &Path,
    ) -> Result<(), Error> {
        let alone = |c: &Configuration| c.membership.has_only(id);
        if !self.configurations.iter().all(alone) {
            return Ok(());
        }
        match log.faulty_entries().into_iter().find(|entry| entry.id.index > self.applied) {
            Some(entry) => {
                let lost = format!("has faulty entry {}", entry.id.index);
                Err(Error::OnlyVoter { lost, dir: dir.to_owned() })
            }
            None => Ok(()),
        }
    }

    /// Creates the Raft core from the log's persistent state.
    pub(crate) fn core(&self, log: &Log, identity: Identity, config: Config) -> Core<View> {
        let saved = HardState { commit: self.commit(log), ..log.hard_state() };
        let saved = (saved, self.configurations.clone());
        let view = View::new(log.reader());
        let members = self.configurations.iter().flat_map(|it| it.membership.members().keys());
        let may_invent = seen_peers::may_invent_identity(log, identity.id, members.copied());
        let cluster_identity = IdentityState {
            committed: origin::stored_identity(|slot| log.meta(slot)),
            // A rescue skips the entries of the former cluster.
            last_entry: self.identity_entry.filter(|entry| entry.id.index > self.applied),
            fallback: may_invent.then_some(identity.seed),
        };
        let mut core = Core::with_past_members(identity, config, view, saved, &self.past_members);
        core.restore_cluster_identity(cluster_identity);
        if let Some(restriction) = self.restriction {
            core.restrict(restriction);
        }
        core
    }

    /// The commit index with which the node starts. The stored one is written lazily, and a repair
    /// can lose it.
    ///
    /// Snapshots and state machines hold only committed entries, and a mark still names one if its
    /// file is corrupt. The node takes no snapshot before its commit index has reached those
    /// entries, and on a full disk that index may not advance without a snapshot.
    fn commit(&self, log: &Log) -> Index {
        let mut commit = log.hard_state().commit.max(self.applied);
        let marked = log.snapshot_mark().map(|mark| mark.id);
        for id in marked.into_iter().chain(self.resume.last_applied()) {
            // A log without that entry may hold others before it, which a leader has replaced.
            if snapshot::has_entry_of(log, id) {
                commit = commit.max(id.index);
            }
        }
        commit
    }
}

/// The stored past members, and any others that the log still shows.
fn all_past_members(
    log: &Log,
    id: NodeId,
    first: &Configuration,
    found: &Found,
) -> Result<Vec<NodeId>, Error> {
    let mut ids = match past_members(|slot| log.meta(slot))? {
        Some(ids) => ids,
        None if found.current()[0].membership.is_empty() => Vec::new(),
        // Earlier releases took a node for removed as soon as its configuration left it out.
        None => vec![id],
    };
    // A member whose addition the log has lost is unknown again, and not removed.
    ids.retain(|id| !found.lost().any(|lost| lost.membership.contains(*id)));
    for member in first.membership.members().keys().copied().chain(found.earlier_members()) {
        if !ids.contains(&member) {
            ids.push(member);
        }
    }
    Ok(ids)
}

/// The voting restriction with which node `id` starts.
fn voting_restriction(log: &Log, id: NodeId, found: &Found) -> Option<Restriction> {
    let had_peers = found.lost().any(|c| !c.membership.is_sole_voter(id));
    // The old voters of a joint membership do not count here, because they leave automatically.
    let ends_alone = |c: &Configuration| c.membership.leave_joint().is_sole_voter(id);
    // A sole voter needs no other node's consent. If it is one only because it has lost the entry
    // that added others, it would lead alone beside the real cluster.
    if had_peers && found.current().last().is_some_and(ends_alone) {
        let term = log.hard_state().term;
        return Some(Restriction::at_least(log, VotingRestriction::LostTail { term }));
    }
    Restriction::of(log)
}

/// The slots to write with a repair. One flags the log as repaired, because its other slots may
/// date from before the corruption. `lost_end` is the term in which the log lost its tail, if it
/// did. That must be recorded atomically with the segment that drops the tail.
pub(crate) fn slots_after_repair(
    slot: impl Fn(u64) -> Option<Bytes>,
    lost_end: Option<Term>,
) -> Vec<(u64, Bytes)> {
    let repaired = (REPAIRED_SLOT, Client::Node.mark(true).into());
    let lost_tail = |term| restriction::raise_reason(slot, VotingRestriction::LostTail { term });
    lost_end.and_then(lost_tail).into_iter().chain([repaired]).collect()
}

/// Fails if a sole voter's damaged log cannot be repaired. Its learners can supply entries and
/// snapshots, but a lost vote or tail is unrecoverable because no other node can become leader.
pub(crate) fn check_lone_voter(damaged: &DamagedLog, id: NodeId, dir: &Path) -> Result<(), Error> {
    let lost = match (damaged.vote_maybe_lost(), damaged.lost_end()) {
        (true, _) => "may have lost a vote",
        (false, true) => "has lost its tail",
        (false, false) => return Ok(()),
    };
    let slot = |slot| damaged.meta(slot);
    // Such a node already waits for a leader, because its log may not show all voters.
    if matches!(restriction::stored_reason(slot), Some(VotingRestriction::LostTail { .. })) {
        return Ok(());
    }
    let known = stored_configurations(slot)?.into_iter().map(|known| known.membership);
    let alone = |membership: Membership| membership.is_sole_voter(id);
    match known.chain([salvaged_members(damaged)?]).all(alone) {
        true => Err(Error::OnlyVoter { lost: lost.to_owned(), dir: dir.to_owned() }),
        false => Ok(()),
    }
}
