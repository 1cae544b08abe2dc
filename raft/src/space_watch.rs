//! Makes a snapshot due early on a disk that is filling up.
//!
//! A full disk has no room for the snapshot that would allow a trim. The next snapshot can be as long
//! as the last one plus the log since then, and can take the space of the older ones. It is due when
//! the rest needs half of the free space. The other half is for the entries that arrive meanwhile.

use hardlog::{Log, LogReader, SnapshotStore, Syncer};

/// The growth of the log after which the free space is looked at again.
const STEP_LEN: u64 = 1 << 20;
/// Between two snapshots, the log grows by at least a snapshot divided by this number.
const GROWTH_DIVISOR: u64 = 4;

/// A snapshot that is due early.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Due {
    /// Whether it may need the space of the entries and the snapshot that lagging followers use.
    pub(crate) is_short: bool,
}

pub(crate) struct SpaceWatch {
    syncer: Syncer,
    reader: LogReader,
    store: SnapshotStore,
    /// The steps of growth at the last call.
    step_count: u64,
    /// The last snapshot that was due has not waited for that growth.
    was_urgent: bool,
}

impl SpaceWatch {
    pub(crate) fn new(log: &Log) -> Self {
        let (syncer, reader, store) = (log.syncer(), log.reader(), log.snapshots());
        Self { syncer, reader, store, step_count: 0, was_urgent: false }
    }

    /// Records that a snapshot has started.
    pub(crate) const fn restart(&mut self) {
        self.step_count = 0;
    }

    /// Decides whether a snapshot is due, `grown_len` bytes after the last one.
    pub(crate) fn check(&mut self, grown_len: u64) -> Option<Due> {
        let step_count = grown_len / STEP_LEN;
        if std::mem::replace(&mut self.step_count, step_count) >= step_count {
            return None;
        }
        // A file system that cannot tell reports 0.
        let Ok(free @ 1..) = self.syncer.free_space() else { return None };
        let (index, size) = self.reader.snapshot_mark().map_or((0, 0), |it| (it.id.index, it.size));
        let next_len = size.saturating_add(grown_len);
        if free / 2 >= next_len {
            return None;
        }
        let files = self.store.list().unwrap_or_default().into_iter();
        let older_len: u64 = files.filter(|file| file.id.index < index).map(|file| file.len).sum();
        let room = free / 2 + older_len;
        let has_grown = grown_len >= size / GROWTH_DIVISOR;
        // A second snapshot keeps its space from the log, so it does not wait if there is none.
        let is_due = if has_grown { room < next_len } else { room < size && !self.was_urgent };
        is_due.then(|| {
            self.was_urgent = !has_grown;
            Due { is_short: size == 0 || free / 2 < size }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write, sync::Arc};

    use hardlog::{EntryId, Options, fs::sim::SimFs};

    use super::*;

    /// A log with snapshots of `lens` steps.
    fn log_with(options: Options, lens: &[usize]) -> (SimFs, Log) {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options.background(false)).unwrap();
        log.append_commands(1, ["a", "b"]).unwrap();
        for (index, len) in (1..).zip(lens) {
            let mut writer = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap();
            writer.write_all(&vec![0; len << 20]).unwrap();
            log.mark_snapshot(writer.commit().unwrap()).unwrap();
        }
        log.reclaim().unwrap();
        (fs, log)
    }

    /// The steps by which the log grows until a snapshot is due, if `free` ones are left at first,
    /// and whether space is short then.
    fn first_due(fs: &SimFs, watch: &mut SpaceWatch, free: u64) -> (u64, bool) {
        watch.restart();
        let due = (1..free).find_map(|grown| {
            fs.set_capacity(Some(fs.used() + (free - grown) * STEP_LEN));
            Some((grown, watch.check(grown * STEP_LEN)?.is_short))
        });
        due.unwrap()
    }

    #[test]
    fn a_snapshot_is_due_while_a_state_that_grows_with_the_log_fits_twice_into_the_free_space() {
        let due = |lens, free| {
            let (fs, log) = log_with(Options::new(), lens);
            first_due(&fs, &mut SpaceWatch::new(&log), free)
        };
        assert_eq!(due(&[], 31), (11, true));
        assert_eq!(due(&[6], 31), (7, false));
        assert_eq!(due(&[4, 6], 31), (9, false));
        assert_eq!(due(&[14, 14], 31), (11, true));
        assert_eq!(due(&[14, 14], 6), (4, true), "not at every step");
        assert_eq!(due(&[14], 20), (1, true), "without an older one");
    }

    #[test]
    fn a_log_that_keeps_one_snapshot_does_not_take_one_at_every_step() {
        let (fs, log) = log_with(Options::new().snapshots_kept(1), &[14, 14]);
        let mut watch = SpaceWatch::new(&log);
        assert_eq!([(); 3].map(|()| first_due(&fs, &mut watch, 20).0), [1, 4, 1]);
    }
}
