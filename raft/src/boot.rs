//! Loads a node's state machine and membership at start-up, and encodes its metadata slots.
//!
//! The latest committed configuration and all later ones are stored in metadata slots, in the same
//! batch as the entries or truncation that change them. They can therefore be loaded without
//! scanning the log, even if an entry's payload is corrupt. These are ordered slots and not promise
//! slots, so that losing a batch also loses its configurations.
//!
//! The initial membership has a separate slot, which is written before any entry. A snapshot's
//! metadata holds the configuration as of its last entry.

use std::{collections::BTreeMap, io::Read as _, path::Path};

use bytes::Bytes;
pub(crate) use hardlog::hard_state::slots::SEEN_SLOT;
use hardlog::{
    Batch, Class, EntryId, Error as LogError, HardState, Index, Log, LogId, SnapshotStore, Term,
    hard_state::slots::{
        ABSTAIN_SLOT, CONFIGURATION_SLOTS as STACK_SLOTS, FIRST_MEMBERS_SLOT as FIRST_SLOT,
        MAYBE_LOST_SLOT, MENDED_SLOT, VOTE_IN_DOUBT,
    },
    repair::Patient,
};

use crate::{
    config::Config,
    core::{Core, Identity},
    error::Error,
    membership::{Configuration, Membership},
    message::NodeId,
    payload::Payload,
    state_machine::StateMachine,
    view::View,
};

/// The maximum bytes of entries to read at once.
const READ_BYTES: u64 = 1 << 20;
/// The size of one record in `SEEN_SLOT`: node id, log id and incarnation.
const SEEN_LEN: usize = 32;
/// The number of records above which non-members are dropped from `SEEN_SLOT`.
const SEEN_MAX: usize = 120;

/// The log id and incarnation last seen from each peer.
pub(crate) type SeenPeers = BTreeMap<NodeId, (LogId, u64)>;

/// The state that was loaded at start-up.
#[derive(Debug)]
pub(crate) struct Boot {
    /// The last index that the restored state machine includes.
    pub(crate) applied: Index,
    /// The configuration as of `applied`.
    pub(crate) configuration: Configuration,
    /// The membership at the node's first start.
    pub(crate) initial_membership: Membership,
    /// The newest committed configuration and those after it.
    pub(crate) configurations: Vec<Configuration>,
}

impl Boot {
    /// Restores the state machine from the marked snapshot, or from an older one if the log still
    /// holds all entries after it. `first` is used only at the node's first start.
    pub(crate) fn load<S: StateMachine>(
        machine: &mut S,
        log: &mut Log,
        first: &Membership,
    ) -> Result<Self, Error> {
        let first = Configuration { index: 0, membership: first_membership(log, first)? };
        let mut configurations = stored_configurations(|slot| log.meta(slot))?;
        if configurations.is_empty() {
            configurations.push(first.clone());
        }
        let (id, configuration) = restore(machine, log)?;
        let applied = id.index;
        let configuration = configuration.unwrap_or_else(|| first.clone());
        if applied >= log.next_log_index() {
            reset_after(log, id, &configuration).map_err(Error::Log)?;
            configurations = vec![configuration.clone()];
        }
        if is_repaired(log) {
            configurations = read_configurations(log, applied, &configuration)?;
        }
        Ok(Self { applied, configuration, initial_membership: first.membership, configurations })
    }

    /// Fails if the log may have lost a vote, unless this node is the only voter.
    pub(crate) fn check_vote(&self, log: &Log, id: NodeId) -> Result<(), Error> {
        let alone = |c: &Configuration| c.membership.voters().iter().eq([id]);
        let may_vote_twice = vote_in_doubt(log) && !self.configurations.iter().all(alone);
        if may_vote_twice { Err(Error::VoteInDoubt) } else { Ok(()) }
    }

    /// Fails if the log has an unapplied faulty entry and no other member could supply it. A sole
    /// voter passes only if it has a learner.
    pub(crate) fn check_faulty_entries(
        &self,
        log: &Log,
        id: NodeId,
        dir: &Path,
    ) -> Result<(), Error> {
        let alone = |c: &Configuration| c.membership.members().keys().eq([&id]);
        let faulty = log.lacks().into_iter().find(|entry| entry.id.index > self.applied);
        match faulty.filter(|_| self.configurations.iter().all(alone)) {
            Some(entry) => {
                let lost = format!("has faulty entry {}", entry.id.index);
                Err(Error::OnlyVoter { lost, dir: dir.to_owned() })
            }
            None => Ok(()),
        }
    }

    /// Creates the Raft core from the log's persistent state.
    pub(crate) fn core(&self, log: &Log, identity: Identity, config: Config) -> Core<View> {
        let saved = log.hard_state();
        // Everything in a snapshot is committed, even if the stored commit index is older.
        let saved = HardState { commit: saved.commit.max(self.applied), ..saved };
        let view = View::new(log.reader());
        Core::restored(identity, config, view, (saved, self.configurations.clone()))
    }
}

/// The slots to write with a repair. One flags the log as repaired, because its other slots may
/// date from before the corruption. `lost_end` is the term in which the log lost its tail, if it
/// did.
pub(crate) fn slots_after_repair(lost_end: Option<Term>) -> Vec<(u64, Bytes)> {
    let repaired = (MENDED_SLOT, Bytes::from_static(&[1]));
    lost_end.map(tail_lost_slot).into_iter().chain([repaired]).collect()
}

/// Whether the log was repaired and its configuration slots have not yet been rebuilt.
pub(crate) fn is_repaired(log: &Log) -> bool {
    log.meta(MENDED_SLOT).is_some_and(|value| !value.is_empty())
}

/// Rebuilds the configuration slots of a repaired log from its snapshot and the later entries.
fn read_configurations(
    log: &mut Log,
    applied: Index,
    base: &Configuration,
) -> Result<Vec<Configuration>, Error> {
    let mut found = vec![base.clone()];
    let (mut next, end) = (applied + 1, log.next_log_index());
    while next < end {
        for entry in log.entries(next..end, READ_BYTES) {
            let entry = entry.map_err(Error::Log)?;
            if let Payload::Membership(membership) = Payload::of(&entry)? {
                found.push(Configuration { index: entry.index(), membership });
            }
            next = entry.index() + 1;
        }
    }
    // Only the last can be uncommitted: a leader starts a change after the previous one commits.
    found.drain(..found.len().saturating_sub(2));
    let mut batch = Batch::new();
    put_configurations(&mut batch, &found);
    log.write(&batch).map_err(Error::Log)?;
    // DURABILITY: sync before clearing the flag. After a power cut, a promise slot can survive
    // while the ordered slots of the same batch are lost.
    log.sync().map_err(Error::Log)?;
    // DURABILITY: no sync. If this write is lost, the next start scans the entries again.
    log.save_meta(MENDED_SLOT, Class::Promise, &[]).map_err(Error::Log)?;
    Ok(found)
}

/// Decodes the latest committed configuration and all later ones from the metadata slots.
fn stored_configurations(slot: impl Fn(u64) -> Option<Bytes>) -> Result<Vec<Configuration>, Error> {
    let filled = STACK_SLOTS.iter().filter_map(|id| slot(*id)).filter(|bytes| !bytes.is_empty());
    let decoded: Option<_> = filled.map(|bytes| Configuration::decode(&bytes)).collect();
    decoded.ok_or(Error::Configuration)
}

/// The latest membership in the metadata slots, or an empty one for a new log.
pub(crate) fn members(slot: impl Fn(u64) -> Option<Bytes>) -> Result<Membership, Error> {
    match (stored_configurations(&slot)?.pop(), slot(FIRST_SLOT)) {
        (Some(newest), _) => Ok(newest.membership),
        (None, Some(first)) => Membership::decode(&first).ok_or(Error::Configuration),
        (None, None) => Ok(Membership::default()),
    }
}

/// Fails if a sole voter's damaged log cannot be repaired. Its learners can supply entries and
/// snapshots, but a lost vote or tail is unrecoverable because no other node can become leader.
pub(crate) fn check_lone_voter(damaged: &Patient, id: NodeId, dir: &Path) -> Result<(), Error> {
    let lost = match (damaged.vote_in_doubt(), damaged.lost_end()) {
        (true, _) => "may have lost a vote",
        (false, true) => "has lost its tail",
        (false, false) => return Ok(()),
    };
    let slot = |slot| damaged.meta(slot);
    let known = stored_configurations(slot)?.into_iter().map(|known| known.membership);
    let alone = |membership: Membership| membership.voters().iter().eq([id]);
    match known.chain([members(slot)?]).all(alone) {
        true => Err(Error::OnlyVoter { lost: lost.to_owned(), dir: dir.to_owned() }),
        false => Ok(()),
    }
}

/// Returns the stored initial membership. If there is none, stores and returns `first`.
fn first_membership(log: &mut Log, first: &Membership) -> Result<Membership, Error> {
    if let Some(bytes) = log.meta(FIRST_SLOT) {
        return Membership::decode(&bytes).ok_or(Error::Configuration);
    }
    // DURABILITY: no sync. Batches become durable in order, so no later vote or acknowledgement can
    // survive without this one.
    log.save_meta(FIRST_SLOT, Class::Ordered, &first.encode()).map_err(Error::Log)?;
    Ok(first.clone())
}

/// Resets the log to continue after snapshot `id`. A log that lost its tail may end before its
/// snapshot, and the reset is safe because a snapshot holds only committed entries.
fn reset_after(log: &mut Log, id: EntryId, configuration: &Configuration) -> Result<(), LogError> {
    let mut batch = Batch::new();
    batch.reset(id.index + 1, Some(id));
    keep_maybe_lost(&mut batch, log);
    let hard_state = log.hard_state();
    batch.hard_state(HardState { commit: hard_state.commit.max(id.index), ..hard_state });
    put_configurations(&mut batch, std::slice::from_ref(configuration));
    if let Some(mark) = log.snapshot_mark().filter(|mark| mark.id == id) {
        batch.snapshot_mark(mark);
    }
    log.write(&batch)?;
    // DURABILITY: the reset must be durable before the node accepts the entries after it.
    log.sync()
}

/// Restores the state machine. Returns the snapshot's last entry id and its configuration.
fn restore<S: StateMachine>(
    machine: &mut S,
    log: &Log,
) -> Result<(EntryId, Option<Configuration>), Error> {
    let first = log.first_log_index();
    let Some(mark) = log.snapshot_mark() else {
        return if first == 1 {
            Ok((EntryId::default(), None))
        } else {
            Err(Error::NoSnapshot { first })
        };
    };
    let usable = log.snapshots().usable(mark.id, first).map_err(Error::Log)?;
    read_snapshot(machine, &log.snapshots(), usable.id)?;
    let configuration = match usable.meta.is_empty() {
        true => None, // Taken before memberships could change.
        false => Some(configuration_of(&usable.meta, usable.id.index)?),
    };
    Ok((usable.id, configuration))
}

/// Restores the state machine from snapshot `id` and returns the snapshot's metadata.
pub(crate) fn read_snapshot<S: StateMachine>(
    machine: &mut S,
    store: &SnapshotStore,
    id: EntryId,
) -> Result<Bytes, Error> {
    let mut snapshot = store.open(id).map_err(Error::Log)?;
    let failed = |source| Error::Restore { index: id.index, source };
    machine.restore(&mut snapshot).map_err(failed)?;
    // Read any bytes that the state machine left, so that they are verified too.
    std::io::copy(&mut snapshot.by_ref(), &mut std::io::sink()).map_err(failed)?;
    Ok(snapshot.offer().meta)
}

/// Decodes the configuration from the metadata of a snapshot that ends at `index`.
pub(crate) fn configuration_of(meta: &Bytes, index: Index) -> Result<Configuration, Error> {
    let found = Configuration::decode(meta).filter(|found| found.index <= index);
    found.ok_or(Error::Configuration)
}

/// Records that the node must not vote until it has caught up.
pub(crate) fn abstain(log: &mut Log) -> Result<(), Error> {
    if vote_in_doubt(log) {
        return Ok(()); // A node that may have lost a vote is already barred permanently.
    }
    log.save_meta(ABSTAIN_SLOT, Class::Promise, &[1]).map_err(Error::Log)?;
    // DURABILITY: sync before the node can receive a vote request, and so that later starts do not
    // need the option.
    log.sync().map_err(Error::Log)
}

/// Whether the node is currently barred from voting.
pub(crate) fn abstains(log: &Log) -> bool {
    log.meta(ABSTAIN_SLOT).is_some_and(|bytes| !bytes.is_empty())
}

/// The term in which the log lost its tail, unless the node has caught up since.
pub(crate) fn tail_lost_term(log: &Log) -> Option<Term> {
    let value = log.meta(ABSTAIN_SLOT)?;
    let (1, term) = value.split_first()? else { return None };
    Some(Term::from_le_bytes(term.try_into().ok()?))
}

/// The slot update that records a lost tail in `term`. It must be written atomically with the
/// segment that drops the tail.
pub(crate) fn tail_lost_slot(term: Term) -> (u64, Bytes) {
    (ABSTAIN_SLOT, [&[1], &term.to_le_bytes()[..]].concat().into())
}

/// Whether the node may have cast a vote that its log no longer holds. If so, even acknowledging
/// entries is unsafe.
pub(crate) fn vote_in_doubt(log: &Log) -> bool {
    log.meta(ABSTAIN_SLOT).is_some_and(|bytes| bytes == VOTE_IN_DOUBT)
}

/// Records that the node may have lost a vote, which bars it from Raft permanently.
pub(crate) fn mark_vote_in_doubt(log: &mut Log) -> Result<(), Error> {
    log.save_meta(ABSTAIN_SLOT, Class::Promise, VOTE_IN_DOUBT).map_err(Error::Log)?;
    // DURABILITY: the flag must survive a restart.
    log.sync().map_err(Error::Log)
}

/// The lowest index that this or an earlier open may have lost, unless the node has recovered.
pub(crate) fn maybe_lost(log: &Log) -> Option<Index> {
    log.maybe_lost().into_iter().chain(maybe_lost_in_slot(log)).min()
}

/// The copy of `maybe_lost` that [`keep_maybe_lost`] stored, if any.
fn maybe_lost_in_slot(log: &Log) -> Option<Index> {
    let value = log.meta(MAYBE_LOST_SLOT).filter(|value| !value.is_empty())?;
    Some(value.first_chunk().map_or(1, |index| Index::from_le_bytes(*index)))
}

/// Copies the log's `maybe_lost` to its slot, where a trim or reset in `batch` does not clear it.
pub(crate) fn keep_maybe_lost(batch: &mut Batch, log: &Log) {
    if let Some(index) = maybe_lost(log).filter(|index| maybe_lost_in_slot(log) != Some(*index)) {
        batch.meta(MAYBE_LOST_SLOT, Class::Promise, index.to_le_bytes().to_vec());
    }
}

/// Clears both the log's `maybe_lost` and its copy.
pub(crate) fn clear_maybe_lost(batch: &mut Batch, log: &Log) {
    batch.acknowledge_loss();
    if maybe_lost_in_slot(log).is_some() {
        batch.meta(MAYBE_LOST_SLOT, Class::Promise, Bytes::new());
    }
}

/// Adds the slot update that lets a node vote again after it has caught up.
pub(crate) fn put_caught_up(batch: &mut Batch) {
    batch.meta(ABSTAIN_SLOT, Class::Promise, Bytes::new());
}

/// The log id and incarnation of every peer seen so far, including in earlier runs.
///
/// A node whose directory was wiped or rolled back has lost votes and acknowledgements. Only its
/// peers can detect that, so they persist what they have seen.
pub(crate) fn seen_peers(log: &Log) -> Result<SeenPeers, Error> {
    decode_seen_peers(&log.meta(SEEN_SLOT).unwrap_or_default())
}

/// Decodes the value of `SEEN_SLOT`.
pub(crate) fn decode_seen_peers(bytes: &[u8]) -> Result<SeenPeers, Error> {
    let number = |bytes: &[u8]| Some(u64::from_le_bytes(*bytes.first_chunk()?));
    let row = |row: &[u8]| {
        let (id, rest) = row.split_at_checked(8)?;
        let (log_id, incarnation) = rest.split_first_chunk()?;
        Some((number(id)?, (LogId(*log_id), number(incarnation)?)))
    };
    let rows = bytes.chunks(SEEN_LEN).map(|bytes| row(bytes).ok_or(Error::Configuration));
    rows.collect()
}

/// Adds `seen` to a batch. Drops non-members first if there are more than `SEEN_MAX` peers.
pub(crate) fn put_seen_peers(batch: &mut Batch, seen: &mut SeenPeers, membership: &Membership) {
    if seen.len() > SEEN_MAX {
        seen.retain(|id, _| membership.contains(*id));
    }
    let mut bytes = Vec::with_capacity(seen.len() * SEEN_LEN);
    for (id, (log_id, incarnation)) in seen.iter() {
        bytes.extend(id.to_le_bytes());
        bytes.extend(log_id.0);
        bytes.extend(incarnation.to_le_bytes());
    }
    batch.meta(SEEN_SLOT, Class::Promise, bytes);
}

/// Adds the configuration slots to a batch.
///
/// # Panics
/// If there are more configurations than slots, which the core does not allow.
pub(crate) fn put_configurations(batch: &mut Batch, configurations: &[Configuration]) {
    assert!(configurations.len() <= STACK_SLOTS.len(), "{configurations:?} exceed the slots");
    let encoded = configurations.iter().map(Configuration::encode).map(Bytes::from);
    let values = encoded.chain(std::iter::repeat(Bytes::new()));
    for (slot, value) in STACK_SLOTS.iter().zip(values) {
        batch.meta(*slot, Class::Ordered, value);
    }
}
