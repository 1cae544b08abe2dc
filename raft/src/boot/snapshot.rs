//! Restores the state machine from a snapshot, and makes a log continue from one.

use bytes::Bytes;
use hardlog::{
    Batch, EntryId, HardState, Index, Log, LogId, SnapshotMark, SnapshotStore,
    internal::{Base, LogStart},
};

use super::skip;
use crate::{
    error::Error, membership::Configuration, restriction::Restriction, resume::Resume,
    state_machine::StateMachine,
};

/// Chooses the state to start from: the marked snapshot or, if that is corrupt, an older state
/// after which the log has all entries. `None` means the state before the first entry.
pub(crate) fn usable_snapshot(
    store: &SnapshotStore,
    mark: Option<SnapshotMark>,
    first: Index,
    id_at: impl Fn(Index) -> Option<EntryId>,
) -> Result<Option<EntryId>, Error> {
    let log = LogStart { first, marked: mark.map(|mark| mark.id), id_at };
    let base = store.choose_base(&log).map_err(Error::Log)?;
    if first == 0 {
        // A log starts at index 0 only if its restore was interrupted.
        return Err(Error::NoSnapshot { first });
    }
    base.map(Base::id).ok_or(Error::NoSnapshot { first })
}

/// Whether the file of snapshot `id` verifies. An error that shows no loss is passed on.
pub(crate) fn is_intact(store: &SnapshotStore, id: EntryId) -> hardlog::Result<bool> {
    let after = LogStart { first: id.index.saturating_add(1), marked: Some(id), id_at: |_| None };
    match store.choose_base(&after) {
        Err(hardlog::Error::Corrupt(_)) => Ok(false),
        base => Ok(base? == Some(Base::Snapshot(id))),
    }
}

/// The snapshots whose headers are intact, oldest first, with their metadata. An error that shows
/// no loss is passed on.
pub(crate) fn readable_snapshots(
    store: &SnapshotStore,
    is_wanted: impl Fn(EntryId) -> bool,
) -> hardlog::Result<Vec<(EntryId, Bytes)>> {
    let mut readable = Vec::new();
    for file in store.list()?.into_iter().filter(|file| is_wanted(file.id)) {
        if file.damage.is_none() {
            readable.push((file.id, file.meta));
        } else if is_intact(store, file.id)? {
            readable.push((file.id, store.open(file.id)?.offer().meta));
        }
    }
    Ok(readable)
}

/// The end of a log, which may be open or not.
pub(crate) struct LogEnd {
    pub(crate) log_id: LogId,
    pub(crate) last: EntryId,
    pub(crate) mark: Option<SnapshotMark>,
}

impl LogEnd {
    pub(crate) fn of(log: &Log) -> Self {
        let last = log.last_id().unwrap_or_default();
        Self { log_id: log.log_id(), last, mark: log.snapshot_mark() }
    }

    /// The newest snapshot after this end. It proves that committed entries are not in the log.
    fn snapshot_ahead(&self, store: &SnapshotStore) -> Result<Option<EntryId>, Error> {
        let end = self.last.index.max(self.mark.map_or(0, |mark| mark.id.index));
        let is_ahead = |id: EntryId| id.index > end && !skip::is_of_rescue(id, self);
        Ok(readable_snapshots(store, is_ahead).map_err(Error::Log)?.pop().map(|(id, _)| id))
    }

    /// Fails if a snapshot shows that the log of a sole voter has lost committed entries. Such a node
    /// commits only what is durable in its own log, and no leader sends it a snapshot.
    ///
    /// INVARIANT: a start, a rescue and a restore all pass here, so the log never grows past that
    /// file, which would then pass for a snapshot of the new entries.
    pub(crate) fn check_sole_voter(&self, store: &SnapshotStore) -> Result<(), Error> {
        match self.snapshot_ahead(store)? {
            Some(id) => Err(Error::SnapshotAhead { snapshot: id.index, last: self.last.index }),
            None => Ok(()),
        }
    }
}

/// Continues from a snapshot after the end of a log that has other voters and may have lost entries.
/// The file may be the last copy of them, so [`remove_unmarked`] keeps it, and it would outlive its
/// history if the other voters had lost them too.
pub(super) fn adopt_snapshot_ahead(log: &mut Log) -> Result<(), Error> {
    let store = log.snapshots();
    let Some(id) = LogEnd::of(log).snapshot_ahead(&store)? else { return Ok(()) };
    if !is_intact(&store, id).map_err(Error::Log)? {
        return Ok(());
    }
    let mark = store.open(id).map_err(Error::Log)?.mark();
    match adopt_snapshot(log, id, Some(mark)) {
        // A node must be able to start on a full disk. It then catches up from its leader.
        Err(Error::Log(hardlog::Error::Full { .. })) => Ok(()),
        result => result,
    }
}

/// Whether the log holds, or has just trimmed, `id`, the last entry of a snapshot or a state machine.
pub(super) fn has_entry_of(log: &Log, id: EntryId) -> bool {
    let marked = log.snapshot_mark().map(|mark| mark.id);
    let id_at = |index| log.id_at(index).ok();
    LogStart { first: log.first_log_index(), marked, id_at }.has_entry_of(id) == Some(true)
}

/// Deletes the snapshots that a stop kept from being marked, which would take the space of the next
/// one. Does nothing unless the log is intact and starts from `base`, its mark. The log can rebuild
/// such a snapshot, or else it was received and never acknowledged.
pub(super) fn remove_unmarked(log: &Log, base: Option<EntryId>, has_peers: bool) {
    let is_intact = log.data_loss().is_none() && log.faulty_entries().is_empty();
    if !is_intact || base != log.snapshot_mark().map(|mark| mark.id) {
        return;
    }
    let store = log.snapshots();
    let is_surplus = |id: EntryId| {
        Some(id.index) > base.map(|base| base.index)
            && (has_peers || log.id_at(id.index).ok() == Some(id))
    };
    let ids = store.list().unwrap_or_default().into_iter().map(|file| file.id);
    if let Err(error) =
        ids.filter(|id| is_surplus(*id)).try_for_each(|id| store.remove_unmarked(id))
    {
        tracing::warn!(%error, "cannot delete an unmarked snapshot; the next start tries again");
    }
}

/// Restores the state machine from snapshot `id`, and replaces `configuration` with the snapshot's.
///
/// Earlier releases wrote snapshots that name no members. No membership entry precedes those, so
/// `configuration` stays.
pub(crate) fn restore<S: StateMachine>(
    (machine, resume): (&mut S, Resume),
    configuration: &mut Configuration,
    store: &SnapshotStore,
    id: EntryId,
) -> Result<(), Error> {
    let mut snapshot = store.open(id).map_err(Error::Log)?;
    resume.restore(machine, id, &mut snapshot)?;
    let meta = snapshot.offer().meta;
    if !meta.is_empty() {
        let found = configuration_of(&meta, id.index)?;
        if !found.membership.is_empty() {
            *configuration = found;
        }
    }
    Ok(())
}

/// Decodes the configuration from the metadata of a snapshot that ends at `index`.
pub(crate) fn configuration_of(meta: &Bytes, index: Index) -> Result<Configuration, Error> {
    let found = Configuration::decode(meta).filter(|found| found.index <= index);
    found.ok_or(Error::Configuration)
}

/// Makes the log of a node that is not running continue from snapshot `id`, and writes its `mark`
/// if one is given. The next [`Boot::load`](super::Boot::load) takes the membership from it.
///
/// A snapshot holds only committed entries, so the log can be reset if it conflicts with the
/// snapshot or ends before it.
pub(crate) fn adopt_snapshot(
    log: &mut Log,
    id: EntryId,
    mark: Option<SnapshotMark>,
) -> Result<(), Error> {
    let mut batch = Batch::new();
    if let Some(restriction) = Restriction::of(log) {
        restriction.store(&mut batch, log);
    }
    if !has_entry_of(log, id) {
        batch.reset(id.index + 1, Some(id));
    }
    let mut hard_state = log.hard_state();
    if id.term > hard_state.term {
        hard_state = HardState { term: id.term, vote: None, ..hard_state };
    }
    batch.save_hard_state(HardState { commit: hard_state.commit.max(id.index), ..hard_state });
    if let Some(mark) = mark {
        assert!(mark.id == id, "{mark:?} is not the mark of {id:?}");
        batch.mark_snapshot(mark);
    }
    log.write(&batch).map_err(Error::Log)?;
    // DURABILITY: a reset must be durable before the node accepts the entries after it.
    log.sync().map_err(Error::Log)
}
