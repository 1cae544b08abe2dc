//! Chooses the snapshot that a repaired or truncated log marks.
//!
//! The marked snapshot is replaced if its file is corrupt, or if it covers entries that the
//! operator asked to drop: the state machine would otherwise start from the later state.

use crate::{
    batch::state::LogState,
    entry::{EntryId, Index},
    inspect::SnapshotReport,
    layout::{snapshot_name, snapshot_of},
    repair::{Refusal, RepairError, Step, plan::RepairPlanner, salvage::Salvage},
    snapshot::SnapshotReader,
};

impl<'a> RepairPlanner<'a> {
    /// Updates the mark in `state`. Returns the snapshot to fetch from the replica, if any.
    pub(super) fn choose_snapshot(
        &mut self,
        state: &mut LogState,
        theirs: Option<&Salvage>,
    ) -> Result<Option<EntryId>, RepairError> {
        let Some(mark) = state.mark else { return self.restore_lost_mark(state).map(|()| None) };
        let name = snapshot_name(mark.id.index, mark.id.term);
        if !self.is_truncated(mark.id) {
            if self.own_snapshots().any(|file| file.sound && file.name == name) {
                return Ok(None);
            }
            if let Some((theirs, peer)) = theirs.zip(self.request.replica)
                && let Ok(mut reader) = SnapshotReader::open(peer, theirs.log_id, &name)
                && reader.verify().is_ok()
            {
                self.plan.steps.push(Step::FetchSnapshot(mark.id, reader.len()));
                self.plan.bytes += reader.len();
                return Ok(Some(reader.id()));
            }
        }
        let usable = self.replayable_snapshots(state.first);
        let older = usable.filter(|id| id.index < mark.id.index && !self.is_truncated(*id)).last();
        if let Some(older) = older {
            let name = snapshot_name(older.index, older.term);
            let reader = SnapshotReader::open(self.fs, self.local.log_id, &name)?;
            state.mark = Some(reader.mark());
            self.plan.steps.push(Step::FallBack(Some(reader.id())));
        } else if is_untrimmed(state) {
            state.mark = None;
            self.plan.steps.push(Step::FallBack(None));
        } else {
            self.plan.hopeless = Some(format!(
                "the snapshot of entry {} is lost and the entries it covers were trimmed, \
                 so the state machine cannot be rebuilt; only a replica can help",
                mark.id.index
            ));
        }
        Ok(None)
    }

    /// Marks the snapshot that ends just before the log, if the mark was lost with the only State.
    fn restore_lost_mark(&mut self, state: &mut LogState) -> Result<(), RepairError> {
        let first = self.local.ledger.id(state.first).filter(|_| state.prev.is_none());
        let Some(first) = first else { return Ok(()) };
        let precedes = |id: &EntryId| id.index < first.index && id.term <= first.term;
        let mut usable = self.replayable_snapshots(first.index).filter(precedes);
        let Some(id) = usable.find(|id| !self.is_truncated(*id)) else { return Ok(()) };
        drop(usable);
        let name = snapshot_name(id.index, id.term);
        let reader = SnapshotReader::open(self.fs, self.local.log_id, &name)?;
        (state.mark, state.prev) = (Some(reader.mark()), Some(reader.id()));
        self.plan.steps.push(Step::FallBack(Some(reader.id())));
        Ok(())
    }

    /// Refuses to truncate after `last` if the state as of that entry cannot be rebuilt.
    pub(super) fn check_reachable(&self, last: Index) -> Result<(), Refusal> {
        let state = &self.local.ledger.state;
        let first = self.request.keep_from.map_or(state.first, |first| first.max(state.first));
        let earliest = match state.mark.filter(|_| first > state.first || !is_untrimmed(state)) {
            Some(mark) => {
                self.replayable_snapshots(first).map(|id| id.index).fold(mark.id.index, Index::min)
            }
            None => state.first.saturating_sub(1),
        };
        if last >= earliest {
            return Ok(());
        }
        Err(Refusal::Hopeless(format!(
            "cannot truncate after entry {last}: the log starts at entry {first}, and no snapshot \
             can rebuild the state as of entry {last}; the earliest reachable index is {earliest}; \
             to go further back, restore an older backup"
        )))
    }

    /// Returns whether the operator asked to drop the entry `id`.
    pub(super) fn is_truncated(&self, id: EntryId) -> bool {
        self.request.keep_to.is_some_and(|last| id.index > last)
    }

    /// The snapshot files of group 0, oldest first.
    pub(super) fn own_snapshots(&self) -> impl Iterator<Item = &'a SnapshotReport> + use<'a> {
        self.report.snapshots.iter().filter(|file| matches!(snapshot_of(&file.name), Some((0, ..))))
    }

    /// The intact snapshots on top of which a log that starts at `first` can be replayed.
    fn replayable_snapshots(&self, first: Index) -> impl Iterator<Item = EntryId> {
        let ledger = &self.local.ledger;
        let intact = self.own_snapshots().filter(|file| file.sound).map(|file| file.id);
        intact.filter(move |id| {
            let prev = ledger.state.prev.filter(|prev| prev.index == id.index);
            let in_log = prev.or_else(|| ledger.id(id.index));
            id.index.saturating_add(1) >= first && in_log.is_none_or(|entry| entry.term == id.term)
        })
    }
}

/// Returns whether the log still holds its very first entry, so that it needs no snapshot.
const fn is_untrimmed(state: &LogState) -> bool {
    state.prev.is_none() && state.first <= 1
}
