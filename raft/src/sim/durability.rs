//! Determines independently what is durable, by observing the calls on the simulated disk.
//!
//! The log reports durability through its watermark. This module does not trust that: it considers
//! a write durable once its file has been synced, and a segment's name once the directory has been
//! synced. That exposes a watermark that advances too early or without a sync.
//!
//! It also detects new data in a file whose sync has failed (rule 17). Writing existing data again
//! is allowed: on a full disk, that is how the log makes a tail durable after a failed writeback.
//!
//! Its input comes from the step hook of [`hardlog::fs::sim::SimFs`].

use std::collections::{BTreeMap, BTreeSet};

use hardlog::fs::{
    Dir,
    sim::{Call, Step},
};

type Key = (Dir, String);

/// The unsynced and failed disk calls of one process.
#[derive(Debug, Default)]
pub(super) struct DurabilityTracker {
    /// For each segment with unsynced writes, the call number of the first one.
    pending: BTreeMap<Key, u64>,
    /// The call number of the first segment rename since the last directory sync.
    names_pending: Option<u64>,
    /// Segments in which a write or sync failed. Their successor receives a copy of their data.
    failed: BTreeSet<Key>,
    sync_failed: BTreeSet<Key>,
    /// Where the data ends in each segment that this process has written to. It never appends to a
    /// segment of an earlier process.
    written_end: BTreeMap<String, u64>,
    /// A description of a write of new data to a file whose sync had failed.
    pub(super) write_after_failed_sync: Option<String>,
}

impl DurabilityTracker {
    /// Returns a call number before which all changes to segments are durable.
    pub(super) fn durable_before(&self) -> u64 {
        let named = self.pending.iter().filter(|((dir, _), _)| *dir == Dir::Root);
        let pending = named.map(|(_, number)| *number).chain(self.names_pending);
        pending.min().unwrap_or(u64::MAX)
    }

    /// Records a disk call.
    pub(super) fn observe(&mut self, step: &Step) {
        if step.call == Call::SyncDir {
            if step.dir == Dir::Root && !step.failed {
                self.names_are_durable();
            }
            return;
        }
        if !step.name.ends_with(".wal") {
            return;
        }
        let key = (step.dir, step.name.clone());
        if step.failed && step.dir == Dir::Tmp {
            self.no_successor();
        }
        match step.call {
            Call::Create => self.forget(&key),
            // An abandoned successor is never renamed, even if it cannot be deleted.
            Call::Unlink if !step.failed || step.dir == Dir::Tmp => self.forget(&key),
            // An open corrects a flipped bit without a sync, and then copies or syncs that batch.
            Call::Write if step.len == 1 => {}
            Call::Write => self.written(step, key),
            Call::Sync if step.failed => {
                self.failed.insert(key.clone());
                self.sync_failed.insert(key);
            }
            Call::Sync => drop(self.pending.remove(&key)),
            Call::Rename => self.renamed(step, &key),
            _ => {}
        }
    }

    fn written(&mut self, step: &Step, key: Key) {
        if !self.sync_failed.contains(&key) {
            self.track_end(step);
        } else if self.is_new_data(step) {
            self.write_after_failed_sync =
                Some(format!("{step}, after a sync of that file had failed"));
        }
        if step.failed {
            self.failed.insert(key);
        } else {
            self.pending.entry(key).or_insert(step.number);
        }
    }

    fn track_end(&mut self, step: &Step) {
        let end = self.written_end.entry(step.name.clone()).or_default();
        // In `tmp/`, a segment is filled with zeros up to its capacity.
        if step.dir == Dir::Root {
            *end = (*end).max(step.offset + step.len);
        }
    }

    fn is_new_data(&self, step: &Step) -> bool {
        self.written_end.get(&step.name).is_some_and(|end| step.offset + step.len > *end)
    }

    /// Handles a failure to create a successor. The next successor that is created receives a copy
    /// of the unsynced data, as it does after a failed write.
    fn no_successor(&mut self) {
        self.failed.extend(self.pending.keys().filter(|(dir, _)| *dir == Dir::Root).cloned());
    }

    fn renamed(&mut self, step: &Step, key: &Key) {
        if step.dir == Dir::Tmp {
            // A trimmed segment is being recycled, and recovery does not depend on its old name.
            return;
        }
        let from = (Dir::Tmp, step.name.clone());
        if let Some(number) = self.pending.remove(&from) {
            self.pending.insert(key.clone(), number);
        }
        self.names_pending.get_or_insert(step.number);
    }

    /// Handles a directory sync. A successor whose name is now durable supersedes failed segments.
    fn names_are_durable(&mut self) {
        if self.names_pending.take().is_some() {
            for key in std::mem::take(&mut self.failed) {
                self.pending.remove(&key);
            }
        }
    }

    fn forget(&mut self, key: &Key) {
        self.pending.remove(key);
        self.failed.remove(key);
        self.sync_failed.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(number: u64, call: Call, dir: Dir, failed: bool) -> Step {
        let name = if call == Call::SyncDir { "" } else { "1.wal" };
        Step { number, call, dir, name: name.to_owned(), offset: 0, len: 9, failed }
    }

    #[test]
    fn a_write_is_durable_after_a_sync_of_its_file_and_of_its_name() {
        let mut durability = DurabilityTracker::default();
        durability.observe(&step(3, Call::Write, Dir::Tmp, false));
        assert_eq!(
            durability.durable_before(),
            u64::MAX,
            "recovery does not depend on files in tmp/"
        );
        durability.observe(&step(4, Call::Sync, Dir::Tmp, false));
        durability.observe(&step(5, Call::Rename, Dir::Root, false));
        assert_eq!(durability.durable_before(), 5);
        durability.observe(&step(6, Call::SyncDir, Dir::Snapshots, false));
        assert_eq!(durability.durable_before(), 5);
        durability.observe(&step(7, Call::SyncDir, Dir::Root, false));
        assert_eq!(durability.durable_before(), u64::MAX);
        durability.observe(&step(8, Call::Write, Dir::Root, false));
        assert_eq!(durability.durable_before(), 8);
        durability.observe(&step(9, Call::Sync, Dir::Root, true));
        assert_eq!(durability.durable_before(), 8, "a failed sync proves nothing");
        assert_eq!(durability.write_after_failed_sync, None);
    }

    #[test]
    fn the_writes_to_an_abandoned_successor_do_not_count_for_the_next_one() {
        let mut durability = DurabilityTracker::default();
        durability.observe(&step(3, Call::Write, Dir::Tmp, false));
        durability.observe(&step(4, Call::Unlink, Dir::Tmp, true));
        durability.observe(&step(5, Call::Rename, Dir::Root, false));
        durability.observe(&step(6, Call::SyncDir, Dir::Root, false));
        assert_eq!(durability.durable_before(), u64::MAX);
    }

    #[test]
    fn recycling_a_segment_does_not_affect_durability() {
        let mut durability = DurabilityTracker::default();
        let mut rename = step(3, Call::Rename, Dir::Tmp, false);
        rename.name = "spare-of-1.wal".to_owned();
        durability.observe(&rename);
        assert_eq!(durability.durable_before(), u64::MAX);
    }

    #[test]
    fn only_new_data_after_a_failed_sync_is_reported() {
        let mut durability = DurabilityTracker::default();
        durability.observe(&step(2, Call::Write, Dir::Root, false));
        durability.observe(&step(3, Call::Sync, Dir::Root, true));
        durability.observe(&step(4, Call::Write, Dir::Root, false));
        assert_eq!(durability.write_after_failed_sync, None);
        durability.observe(&Step { offset: 1, ..step(5, Call::Write, Dir::Root, false) });
        assert!(durability.write_after_failed_sync.is_some());
    }

    #[test]
    fn a_failed_segment_is_superseded_once_its_successors_name_is_durable() {
        let mut durability = DurabilityTracker::default();
        durability.observe(&step(3, Call::Write, Dir::Root, false));
        durability.observe(&step(4, Call::Sync, Dir::Root, true));
        let mut rename = step(5, Call::Rename, Dir::Root, false);
        rename.name = "2.wal".to_owned();
        durability.observe(&rename);
        assert_eq!(durability.durable_before(), 3);
        durability.observe(&step(6, Call::SyncDir, Dir::Root, false));
        assert_eq!(durability.durable_before(), u64::MAX);
    }

    #[test]
    fn on_a_full_disk_the_next_successor_supersedes_unsynced_writes() {
        let next = |number, call, dir, failed| {
            let mut step = step(number, call, dir, failed);
            step.name = "2.wal".to_owned();
            step
        };
        for (full, durable) in [(true, u64::MAX), (false, 3)] {
            let mut durability = DurabilityTracker::default();
            durability.observe(&step(3, Call::Write, Dir::Root, false));
            durability.observe(&next(4, Call::Write, Dir::Tmp, full));
            durability.observe(&next(5, Call::Rename, Dir::Root, false));
            assert_eq!(durability.durable_before(), 3);
            durability.observe(&step(6, Call::SyncDir, Dir::Root, false));
            assert_eq!(durability.durable_before(), durable, "full: {full}");
        }
    }
}
