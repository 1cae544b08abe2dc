//! Makes a snapshot due early on a disk that is filling up.
//!
//! A full disk has no room for the snapshot that would allow a trim, so the node needs a recent one
//! by then. It takes one whenever the log has grown by as much as is still free. A snapshot can also
//! take the space of the older ones, so the node takes another while the rest of it still fits.

use hardlog::{EntryId, Log, SnapshotMark, SnapshotStore, Syncer};

/// The growth of the log after which the free space is looked at again.
const STEP_LEN: u64 = 1 << 20;
/// Once the log has grown by a snapshot divided by this number, the next one may be as much longer.
const GROWTH_DIVISOR: u64 = 4;

pub(crate) struct SpaceWatch {
    syncer: Syncer,
    store: SnapshotStore,
    /// The steps of growth at the last call.
    step_count: u64,
    /// The marked snapshot when space last got short. Each gets one attempt.
    short_after: Option<EntryId>,
}

impl SpaceWatch {
    pub(crate) fn new(log: &Log) -> Self {
        Self { syncer: log.syncer(), store: log.snapshots(), step_count: 0, short_after: None }
    }

    /// Records that a snapshot has started.
    pub(crate) const fn restart(&mut self) {
        self.step_count = 0;
    }

    /// Whether a snapshot is due, `grown_len` bytes after the last one. Unless space is short, none
    /// is before the log has grown by a snapshot, so that they write little more than the log does.
    pub(crate) fn is_due(
        &mut self,
        grown_len: u64,
        mark: impl FnOnce() -> Option<SnapshotMark>,
    ) -> bool {
        let step_count = grown_len / STEP_LEN;
        if std::mem::replace(&mut self.step_count, step_count) >= step_count {
            return false;
        }
        // A file system that cannot tell reports 0.
        let Ok(free @ 1..) = self.syncer.free_space() else { return false };
        let Some(SnapshotMark { id, size, .. }) = mark() else { return grown_len >= free };
        let growth = size / GROWTH_DIVISOR;
        let next_len = if grown_len >= growth { size.saturating_add(growth) } else { size };
        // It may fit even if less is free, because the log gives up what it has preallocated.
        let is_short = self.short_after != Some(id)
            && free / 2 < next_len
            && free / 2 < next_len.saturating_sub(self.older_len(id));
        if is_short {
            self.short_after = Some(id);
        }
        is_short || grown_len >= size.max(free)
    }

    /// The bytes of the snapshots before `marked`.
    fn older_len(&self, marked: EntryId) -> u64 {
        let all = self.store.list().unwrap_or_default().into_iter();
        all.filter(|file| file.id.index < marked.index).map(|file| file.len).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write, sync::Arc};

    use hardlog::{Options, fs::sim::SimFs};

    use super::*;

    /// The steps of the log at which a snapshot is due, beside those of `lens` steps.
    fn due_at(lens: &[usize]) -> Vec<u64> {
        let fs = SimFs::new(1);
        let log = Log::create_on(Arc::new(fs.clone()), Options::new().background(false)).unwrap();
        let mut mark = None;
        for (index, len) in (1..).zip(lens) {
            let mut writer = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap();
            writer.write_all(&vec![0; len << 20]).unwrap();
            mark = Some(writer.commit().unwrap());
        }
        let mut watch = SpaceWatch::new(&log);
        let is_due = |grown: &u64| {
            fs.set_capacity(Some(fs.used() + (11 - grown) * STEP_LEN + STEP_LEN / 2));
            watch.is_due(grown * STEP_LEN, || mark)
        };
        (1..=8).filter(is_due).collect()
    }

    #[test]
    fn one_further_snapshot_is_due_while_the_older_ones_and_the_free_space_can_hold_it() {
        assert_eq!(due_at(&[4]), [2, 6, 7, 8]);
        assert_eq!(due_at(&[12]), [1]);
        assert_eq!(due_at(&[10, 12]), [3]);
        assert_eq!(due_at(&[12, 12]), [6]);
    }
}
