//! What a node finds in its log when it starts: the state of its machine and who takes part; and
//! how the latter gets there.
//!
//! The newest committed configuration and those after it stand in metadata slots of the log,
//! written in the same batch as the entries or the truncation that change them. So they are
//! restored without reading the log, even where an entry's bytes are damaged, and a batch that is
//! lost takes its configurations with it: the slots are of class ordered, not promises.
//!
//! The membership with which a node began has a slot of its own, written before anything else. A
//! snapshot carries the configuration as of its last entry in its metadata.
//!
//! Above: the node. Below: the log and its snapshots.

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

/// Bytes of entries that are read at once.
const READ_BYTES: u64 = 1 << 20;
/// Bytes of one peer there: id, log id, incarnation.
const SEEN_LEN: usize = 32;
/// Peers that fit.
const SEEN_MAX: usize = 120;

/// Which log each peer had, and how often it had been opened.
pub(crate) type SeenPeers = BTreeMap<NodeId, (LogId, u64)>;

/// What a node starts with.
#[derive(Debug)]
pub(crate) struct Boot {
    /// Highest index that the machine holds.
    pub(crate) applied: Index,
    /// The newest configuration up to there.
    pub(crate) configuration: Configuration,
    /// Who took part when the node began.
    pub(crate) initial_membership: Membership,
    /// The newest committed configuration and those after it.
    pub(crate) configurations: Vec<Configuration>,
}

impl Boot {
    /// Restores the machine from the newest marked snapshot, or an older one that the log reaches
    /// back to. `first` counts only at the very first start.
    pub(crate) fn load<S: StateMachine>(
        machine: &mut S,
        log: &mut Log,
        first: &Membership,
    ) -> Result<Self, Error> {
        let first = Configuration { index: 0, membership: first_membership(log, first)? };
        let mut configurations = stack(|slot| log.meta(slot))?;
        if configurations.is_empty() {
            configurations.push(first.clone());
        }
        let (id, configuration) = restore(machine, log)?;
        let applied = id.index;
        let configuration = configuration.unwrap_or_else(|| first.clone());
        if applied >= log.next_log_index() {
            begin_after(log, id, &configuration).map_err(Error::Log)?;
            configurations = vec![configuration.clone()];
        }
        if is_repaired(log) {
            configurations = read_configurations(log, (applied, &configuration))?;
        }
        Ok(Self { applied, configuration, initial_membership: first.membership, configurations })
    }

    /// Whether a node may run on this log: not if it may have forgotten a vote that somebody else
    /// counts on.
    pub(crate) fn check_vote(&self, log: &Log, id: NodeId) -> Result<(), Error> {
        let alone = |c: &Configuration| c.membership.voters().iter().eq([id]);
        let doubtful = vote_in_doubt(log) && !self.configurations.iter().all(alone);
        if doubtful { Err(Error::VoteInDoubt) } else { Ok(()) }
    }

    /// Whether the node can get what its log lacks. Nobody else can lead the cluster of a lone voter, so
    /// that one needs a learner that may have the entry.
    pub(crate) fn check_faulty_entries(
        &self,
        log: &Log,
        id: NodeId,
        dir: &Path,
    ) -> Result<(), Error> {
        let alone = |c: &Configuration| c.membership.members().keys().eq([&id]);
        let lacks = log.lacks().into_iter().find(|lack| lack.id.index > self.applied);
        match lacks.filter(|_| self.configurations.iter().all(alone)) {
            Some(lack) => {
                let lost = format!("lacks entry {}", lack.id.index);
                Err(Error::OnlyVoter { lost, dir: dir.to_owned() })
            }
            None => Ok(()),
        }
    }

    /// The core as the log left it.
    pub(crate) fn core(&self, log: &Log, identity: Identity, config: Config) -> Core<View> {
        let saved = log.hard_state();
        // What a snapshot holds was committed, whatever became of the hint.
        let saved = HardState { commit: saved.commit.max(self.applied), ..saved };
        let view = View::new(log.reader());
        Core::restored(identity, config, view, (saved, self.configurations.clone()))
    }
}

/// The slots that have to stand in a mended log: its other slots are as of before the damage. `lost_end`
/// is the term in which it lost its end, if it did.
pub(crate) fn slots_after_repair(lost_end: Option<Term>) -> Vec<(u64, Bytes)> {
    let mended = (MENDED_SLOT, Bytes::from_static(&[1]));
    lost_end.map(tail_lost_slot).into_iter().chain([mended]).collect()
}

/// Whether the log was mended and no start has read it since.
pub(crate) fn is_repaired(log: &Log) -> bool {
    log.meta(MENDED_SLOT).is_some_and(|value| !value.is_empty())
}

/// The configurations of a mended log, from its snapshot and the entries behind that.
fn read_configurations(
    log: &mut Log,
    (applied, base): (Index, &Configuration),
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
    // A leader begins a change only once the one before it is committed.
    found.drain(..found.len().saturating_sub(2));
    let mut batch = Batch::new();
    put_configurations(&mut batch, &found);
    log.write(&batch).map_err(Error::Log)?;
    // DURABILITY: before the slot says so. A power cut may leave a promise and take what was written with it.
    log.sync().map_err(Error::Log)?;
    // DURABILITY: no sync of its own. If it is lost, the next start reads the entries again.
    log.save_meta(MENDED_SLOT, Class::Promise, &[]).map_err(Error::Log)?;
    Ok(found)
}

/// The newest committed configuration and those after it, as the slots of a log have them.
fn stack(slot: impl Fn(u64) -> Option<Bytes>) -> Result<Vec<Configuration>, Error> {
    let filled = STACK_SLOTS.iter().filter_map(|id| slot(*id)).filter(|bytes| !bytes.is_empty());
    let stack: Option<_> = filled.map(|bytes| Configuration::decode(&bytes)).collect();
    stack.ok_or(Error::Configuration)
}

/// The newest members that the slots of a log name; nobody if it is new.
pub(crate) fn members(slot: impl Fn(u64) -> Option<Bytes>) -> Result<Membership, Error> {
    match (stack(&slot)?.pop(), slot(FIRST_SLOT)) {
        (Some(newest), _) => Ok(newest.membership),
        (None, Some(first)) => Membership::decode(&first).ok_or(Error::Configuration),
        (None, None) => Ok(Membership::default()),
    }
}

/// Whether a damaged log can be made up for. A lone voter gets entries and snapshots from its learners.
/// But nobody can lead it, so nobody can tell it what else it promised or acknowledged.
pub(crate) fn check_lone_voter(patient: &Patient, id: NodeId, dir: &Path) -> Result<(), Error> {
    let lost = match (patient.vote_in_doubt(), patient.lost_end()) {
        (true, _) => "may have lost a vote",
        (false, true) => "has lost its end",
        (false, false) => return Ok(()),
    };
    let slot = |slot| patient.meta(slot);
    let known = stack(slot)?.into_iter().map(|known| known.membership);
    let alone = |membership: Membership| membership.voters().iter().eq([id]);
    match known.chain([members(slot)?]).all(alone) {
        true => Err(Error::OnlyVoter { lost: lost.to_owned(), dir: dir.to_owned() }),
        false => Ok(()),
    }
}

/// The membership of the first start, whatever is asked for later.
fn first_membership(log: &mut Log, first: &Membership) -> Result<Membership, Error> {
    if let Some(bytes) = log.meta(FIRST_SLOT) {
        return Membership::decode(&bytes).ok_or(Error::Configuration);
    }
    // DURABILITY: no sync of its own. Batches survive in order, so whatever this node promises
    // later is lost before this is.
    log.save_meta(FIRST_SLOT, Class::Ordered, &first.encode()).map_err(Error::Log)?;
    Ok(first.clone())
}

/// A log that lost its end may end before its snapshot. That holds only what is committed, so the log goes
/// on behind it.
fn begin_after(log: &mut Log, id: EntryId, configuration: &Configuration) -> Result<(), LogError> {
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
    // DURABILITY: before the node takes what follows, which a log that ends earlier could not hold.
    log.sync()
}

/// The last entry that the machine then holds, and the configuration that the snapshot names.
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

/// Reads the snapshot `id` into the machine. Returns its metadata.
pub(crate) fn read_snapshot<S: StateMachine>(
    machine: &mut S,
    store: &SnapshotStore,
    id: EntryId,
) -> Result<Bytes, Error> {
    let mut snapshot = store.open(id).map_err(Error::Log)?;
    let failed = |source| Error::Restore { index: id.index, source };
    machine.restore(&mut snapshot).map_err(failed)?;
    // What a machine leaves unread is verified all the same.
    std::io::copy(&mut snapshot.by_ref(), &mut std::io::sink()).map_err(failed)?;
    Ok(snapshot.offer().meta)
}

/// The configuration in the metadata of a snapshot up to `index`.
pub(crate) fn configuration_of(meta: &Bytes, index: Index) -> Result<Configuration, Error> {
    let found = Configuration::decode(meta).filter(|found| found.index <= index);
    found.ok_or(Error::Configuration)
}

/// Takes the vote from the node until it has caught up.
pub(crate) fn abstain(log: &mut Log) -> Result<(), Error> {
    if vote_in_doubt(log) {
        return Ok(()); // That says more.
    }
    log.save_meta(ABSTAIN_SLOT, Class::Promise, &[1]).map_err(Error::Log)?;
    // DURABILITY: before the node hears of an election; a later start need not be told again.
    log.sync().map_err(Error::Log)
}

/// Whether the node has no vote for now.
pub(crate) fn abstains(log: &Log) -> bool {
    log.meta(ABSTAIN_SLOT).is_some_and(|bytes| !bytes.is_empty())
}

/// The term in which the log lost its end, if that is not made up for.
pub(crate) fn tail_lost_term(log: &Log) -> Option<Term> {
    let value = log.meta(ABSTAIN_SLOT)?;
    let (1, term) = value.split_first()? else { return None };
    Some(Term::from_le_bytes(term.try_into().ok()?))
}

/// The slot and its value for a log that is opened without its end, in this term. It has to stand in the
/// very segment that leaves the end out.
pub(crate) fn tail_lost_slot(term: Term) -> (u64, Bytes) {
    (ABSTAIN_SLOT, [&[1], &term.to_le_bytes()[..]].concat().into())
}

/// Whether the node may have given a vote that its log no longer holds. Then even an acknowledgement
/// may break a promise.
pub(crate) fn vote_in_doubt(log: &Log) -> bool {
    log.meta(ABSTAIN_SLOT).is_some_and(|bytes| bytes == VOTE_IN_DOUBT)
}

/// From now on the node may have forgotten a vote, as far as anybody knows: it never takes part again.
pub(crate) fn mark_vote_in_doubt(log: &mut Log) -> Result<(), Error> {
    log.save_meta(ABSTAIN_SLOT, Class::Promise, VOTE_IN_DOUBT).map_err(Error::Log)?;
    // DURABILITY: the next start must know it.
    log.sync().map_err(Error::Log)
}

/// The lowest index that this or an earlier open may have lost, unless the node has recovered.
pub(crate) fn maybe_lost(log: &Log) -> Option<Index> {
    log.maybe_lost().into_iter().chain(kept_maybe_lost(log)).min()
}

fn kept_maybe_lost(log: &Log) -> Option<Index> {
    let value = log.meta(MAYBE_LOST_SLOT).filter(|value| !value.is_empty())?;
    Some(value.first_chunk().map_or(1, |index| Index::from_le_bytes(*index)))
}

/// Copies the log's `maybe_lost` to its slot, where a trim or reset in `batch` does not clear it.
pub(crate) fn keep_maybe_lost(batch: &mut Batch, log: &Log) {
    if let Some(index) = maybe_lost(log).filter(|index| kept_maybe_lost(log) != Some(*index)) {
        batch.meta(MAYBE_LOST_SLOT, Class::Promise, index.to_le_bytes().to_vec());
    }
}

/// Clears both the log's `maybe_lost` and its copy.
pub(crate) fn clear_maybe_lost(batch: &mut Batch, log: &Log) {
    batch.acknowledge_loss();
    if kept_maybe_lost(log).is_some() {
        batch.meta(MAYBE_LOST_SLOT, Class::Promise, Bytes::new());
    }
}

/// Adds to a batch that the node has caught up.
pub(crate) fn put_caught_up(batch: &mut Batch) {
    batch.meta(ABSTAIN_SLOT, Class::Promise, Bytes::new());
}

/// What peers showed of themselves, before this start too.
///
/// A node whose disk was wiped or put back has forgotten promises. Nobody but the others can know
/// that, so they write it down.
pub(crate) fn seen_peers(log: &Log) -> Result<SeenPeers, Error> {
    decode_seen_peers(&log.meta(SEEN_SLOT).unwrap_or_default())
}

/// The same, from the slot's value.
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

/// Adds that to a batch. Where there are too many, those that are no members go.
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

/// Adds the slots to a batch.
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
