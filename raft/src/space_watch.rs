//! Makes a snapshot due early on a disk that is filling up.
//!
//! A full disk has no room for the snapshot that would allow a trim, so the node needs a recent one
//! by then. It takes one whenever the log has grown by as much as is still free. A snapshot can also
//! take the space of the older ones, so the node takes another while the rest of it still fits.

use hardlog::{EntryId, Index, Log, LogReader, SnapshotMark, SnapshotStore, Syncer};

/// The growth of the log after which the free space is looked at again.
const STEP_LEN: u64 = 1 << 20;
/// Once the log has grown by a snapshot divided by this number, the next one may be as much longer.
const GROWTH_DIVISOR: u64 = 4;

pub(crate) struct SpaceWatch {
    syncer: Syncer,
    reader: LogReader,
    store: SnapshotStore,
    /// The steps of growth at the last call.
    step_count: u64,
    /// The marked snapshot and the log's first index when space last got short. If that attempt
    /// has failed, only a change of either can help.
    short_at: Option<(EntryId, Index)>,
    /// Whether there was no older snapshot then.
    had_no_older: bool,
}

impl SpaceWatch {
    pub(crate) fn new(log: &Log) -> Self {
        let (syncer, reader, store) = (log.syncer(), log.reader(), log.snapshots());
        Self { syncer, reader, store, step_count: 0, short_at: None, had_no_older: false }
    }

    /// Records that a snapshot has started.
    pub(crate) const fn restart(&mut self) {
        self.step_count = 0;
    }

    /// Whether a snapshot is due, `grown_len` bytes after the last one. Unless space is short, none
    /// is before the log has grown by a snapshot, so that they write little more than the log does.
    pub(crate) fn is_due(&mut self, grown_len: u64) -> bool {
        let step_count = grown_len / STEP_LEN;
        if std::mem::replace(&mut self.step_count, step_count) >= step_count {
            return false;
        }
        // A file system that cannot tell reports 0.
        let Ok(free @ 1..) = self.syncer.free_space() else { return false };
        let Some(SnapshotMark { id, size, .. }) = self.reader.snapshot_mark() else {
            return grown_len >= free;
        };
        let growth = size / GROWTH_DIVISOR;
        let next_len = if grown_len >= growth { size.saturating_add(growth) } else { size };
        let now = Some((id, self.reader.first_log_index()));
        if self.short_at != now && free / 2 < next_len {
            let older_len = self.older_len(id);
            // With `snapshots_kept(1)`, another snapshot leaves no older one to take space from.
            let has_succeeded = self.short_at.is_some_and(|(marked, _)| marked != id);
            let keeps_none = has_succeeded && self.had_no_older && older_len == 0;
            // It may fit even if less is free, because the log gives up what it has preallocated.
            if free / 2 + older_len < next_len && (grown_len >= growth || !keeps_none) {
                (self.short_at, self.had_no_older) = (now, older_len == 0);
                return true;
            }
        }
        grown_len >= size.max(free)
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

    /// The steps of the log at which a snapshot is due, beside those of `lens` steps. The log is
    /// trimmed at the fourth step.
    fn due_at(lens: &[usize]) -> Vec<u64> {
        let fs = SimFs::new(1);
        let options = Options::new().background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        log.append_commands(1, ["a", "b"]).unwrap();
        for (index, len) in (1..).zip(lens) {
            let mut writer = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap();
            writer.write_all(&vec![0; len << 20]).unwrap();
            log.mark_snapshot(writer.commit().unwrap()).unwrap();
        }
        let mut watch = SpaceWatch::new(&log);
        let is_due = |grown: &u64| {
            if *grown == 4 {
                log.trim_prefix(2).unwrap();
            }
            fs.set_capacity(Some(fs.used() + (11 - grown) * STEP_LEN + STEP_LEN / 2));
            watch.is_due(grown * STEP_LEN)
        };
        (1..=8).filter(is_due).collect()
    }

    #[test]
    fn one_further_snapshot_is_due_while_the_older_ones_and_the_free_space_can_hold_it() {
        assert_eq!(due_at(&[4]), [2, 4, 6, 7, 8]);
        assert_eq!(due_at(&[12]), [1, 4]);
        assert_eq!(due_at(&[10, 12]), [4]);
        assert_eq!(due_at(&[12, 12]), [6]);
    }

    #[test]
    fn a_log_that_keeps_one_snapshot_does_not_take_one_at_every_step() {
        let fs = SimFs::new(1);
        let options = Options::new().background(false).snapshots_kept(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        log.append_commands(1, ["a", "b"]).unwrap();
        let mut watch = SpaceWatch::new(&log);
        let first_due = [1, 2].map(|index| {
            fs.set_capacity(None);
            let mut writer = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap();
            writer.write_all(&vec![0; 12 << 20]).unwrap();
            log.mark_snapshot(writer.commit().unwrap()).unwrap();
            log.reclaim().unwrap();
            fs.set_capacity(Some(fs.used() + 20 * STEP_LEN));
            watch.restart();
            (1..).find(|grown| watch.is_due(grown * STEP_LEN))
        });
        assert_eq!(first_due, [Some(1), Some(4)]);
    }
}
