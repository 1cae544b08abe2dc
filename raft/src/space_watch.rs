//! Keeps room for the next snapshot on a disk that is filling up, and makes it due early.
//!
//! Only a snapshot allows a trim, so a node whose entries have taken its space stays full. It can take
//! the space of the older snapshot, and the node allocates the rest as a *reserve*, assuming that the
//! state grows no faster than the log.

use hardlog::{EntryId, Log, LogReader, SnapshotStore};

/// The growth of the log after which the free space is looked at again.
const STEP_LEN: u64 = 1 << 20;
/// While the reserve can grow, the log grows by at least a snapshot divided by this number before
/// the next one.
const GROWTH_DIVISOR: u64 = 4;
/// A disk with room for this many snapshots needs no reserve.
const AMPLE_COUNT: u64 = 8;

/// What the node has to do about its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Remedy {
    pub(crate) takes_snapshot: bool,
    /// Whether to give up the entries and the snapshot that lagging followers use.
    pub(crate) stops_retaining: bool,
}

pub(crate) struct SpaceWatch {
    reader: LogReader,
    store: SnapshotStore,
    /// The steps of growth at the last call.
    step_count: u64,
    newest: Option<EntryId>,
    /// The growth of the log from that snapshot to the last attempt at another.
    earlier_len: u64,
    /// The free space when a snapshot was last due because the reserve could not grow.
    failed_at: Option<u64>,
}

/// Reserves what the next snapshot needs beside the older one, if it is `growth` bytes longer than
/// the newest. Returns whether it has that space.
pub(crate) fn reserve(store: &SnapshotStore, growth: u64) -> bool {
    let Ok(files) = store.list() else { return false };
    let mut lens = files.iter().rev().map(|file| file.file_len);
    let mut next_len = lens.next().unwrap_or(0).saturating_add(growth);
    if store.free_space() / AMPLE_COUNT >= next_len {
        next_len = 0;
    }
    let reserved = store.reserve(next_len.saturating_sub(lens.next().unwrap_or(0)), next_len);
    reserved.inspect_err(|error| tracing::debug!(%error, "no room for the next snapshot")).is_ok()
}

impl SpaceWatch {
    /// Waits for the disk.
    pub(crate) fn new(log: &Log) -> Self {
        let (reader, store) = (log.reader(), log.snapshots());
        if !reserve(&store, 0) {
            // The reserve has ended with the last process, and a shortage may pass. The log keeps
            // an eighth of the free space, so that it can still take some commands.
            let len =
                reader.snapshot_mark().map_or(0, |it| it.size).min(store.free_space() / 8 * 7);
            _ = store.reserve(len, len);
        }
        Self { reader, store, step_count: 0, newest: None, earlier_len: 0, failed_at: None }
    }

    /// Records that a snapshot has started.
    pub(crate) const fn restart(&mut self) {
        self.earlier_len += self.step_count * STEP_LEN;
        self.step_count = 0;
    }

    /// Extends the reserve, `grown_len` bytes after the last snapshot was started. Waits for the disk.
    pub(crate) fn check(&mut self, grown_len: u64) -> Remedy {
        let step_count = grown_len / STEP_LEN;
        if std::mem::replace(&mut self.step_count, step_count) >= step_count {
            return Remedy::default();
        }
        let (free, mark) = (self.store.free_space(), self.reader.snapshot_mark());
        if free / AMPLE_COUNT >= mark.map_or(0, |it| it.size) + self.earlier_len + grown_len {
            return Remedy::default();
        }
        // It may not be marked yet.
        let Ok(newest) = self.store.list().map(|mut files| files.pop()) else {
            return Remedy::default();
        };
        let (id, size) = newest.map_or((None, 0), |file| (Some(file.id), file.file_len));
        if self.newest != id {
            (self.newest, self.earlier_len, self.failed_at) = (id, 0, None);
        }
        let growth = self.earlier_len + grown_len;
        // The other half is for the entries that arrive during the snapshot.
        let is_filling = free / 2 < growth;
        let is_short = free > 0 && is_filling && (size == 0 || free / 2 < size);
        // If no space is reported, only the allocation below can tell whether there is any.
        if free > 0 && is_filling && grown_len >= size / GROWTH_DIVISOR {
            return Remedy { takes_snapshot: true, stops_retaining: is_short };
        }
        let has_more = self.failed_at.is_none_or(|before| free > before + STEP_LEN);
        // A failed attempt makes appends wait, but a trim can leave its space in spare files.
        let is_reserved = (has_more || step_count.is_power_of_two())
            && reserve(&self.store, if is_filling { growth + STEP_LEN } else { 0 });
        // The snapshot still fits the earlier reserve. If it fails, only more space can help.
        let is_urgent = has_more && !is_reserved;
        if is_urgent || is_reserved {
            self.failed_at = is_urgent.then_some(free);
        }
        Remedy { takes_snapshot: is_urgent, stops_retaining: is_short || !is_reserved }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, Write},
        sync::Arc,
    };

    use hardlog::{Options, fs::sim::SimFs};

    use super::*;

    /// A node that applies each entry at once, on a volume of which the log takes little itself.
    struct Node {
        fs: SimFs,
        log: Log,
        watch: SpaceWatch,
        grown_len: u64,
        /// The steps of its next snapshot.
        state_len: usize,
        attempt_count: usize,
    }

    impl Node {
        fn new(options: Options, state_len: usize, capacity: u64) -> Self {
            let fs = SimFs::new(1);
            fs.set_capacity(Some(capacity * STEP_LEN));
            let options = options.segment_size(2 * STEP_LEN).background(false);
            let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
            log.append_commands(1, ["a"]).unwrap();
            let watch = SpaceWatch::new(&log);
            let mut node = Self { fs, log, watch, grown_len: 0, state_len, attempt_count: 0 };
            node.snapshot().unwrap();
            node
        }

        fn snapshot(&mut self) -> io::Result<()> {
            (self.grown_len, self.attempt_count) = (0, self.attempt_count + 1);
            self.watch.restart();
            let (store, next) = (self.log.snapshots(), self.log.next_log_index());
            let mut writer = store.begin(EntryId::new(next - 1, 1), b"")?;
            writer.write_all(&vec![0; self.state_len << 20])?;
            let mark = writer.commit()?;
            reserve(&store, 0);
            self.log.mark_snapshot(mark)?;
            self.log.trim_prefix(next)?;
            Ok(self.log.reclaim().map(drop)?)
        }

        fn append(&mut self) -> bool {
            self.log.append_commands(1, [vec![7; 1 << 18]]).is_ok()
        }

        /// Appends entries that the node does not apply, until the disk is full.
        fn fill(&mut self) {
            while self.append() {}
        }

        /// Writes `len` steps, of which the first `growing` add to the state.
        fn run(&mut self, len: usize, growing: usize) {
            for quarter in 1..=4 * len {
                if !self.append() {
                    self.snapshot().unwrap();
                    assert!(self.append());
                }
                self.state_len += usize::from(quarter % 4 == 0 && quarter / 4 <= growing);
                self.grown_len += STEP_LEN / 4;
                if self.watch.check(self.grown_len).takes_snapshot {
                    self.snapshot().unwrap();
                }
            }
        }
    }

    #[test]
    fn entries_leave_room_for_a_second_snapshot() {
        let mut node = Node::new(Options::new(), 10, 30);
        node.fill();
        node.snapshot().unwrap();
        node.log.snapshots().remove_superseded(0).unwrap();
        drop(SpaceWatch::new(&node.log));
        node.fill();
        node.snapshot().unwrap();
    }

    #[test]
    fn a_state_can_grow_until_two_snapshots_nearly_fill_the_volume() {
        for (growing, capacity) in [(10, 48), (11, 50), (13, 54)] {
            let mut node = Node::new(Options::new(), 10, capacity);
            node.run(30, growing);
            assert!(node.attempt_count < 16, "{} snapshots", node.attempt_count);
        }
    }

    #[test]
    fn a_snapshot_that_fails_keeps_the_space_of_the_older_one_from_the_log() {
        let mut node = Node::new(Options::new(), 10, 30);
        node.append();
        node.snapshot().unwrap();
        node.fill();
        node.state_len = 13;
        assert!(node.snapshot().is_err());
        assert_eq!(node.log.snapshots().list().unwrap().len(), 1);
        node.fill();
        node.fs.set_capacity(Some(34 * STEP_LEN));
        node.snapshot().unwrap();
    }

    #[test]
    fn a_start_during_a_shortage_keeps_most_of_the_free_space_from_the_log() {
        let mut node = Node::new(Options::new(), 10, 30);
        node.log.snapshots().reserve(0, 0).unwrap();
        node.fs.set_capacity(Some(node.fs.used() + 8 * STEP_LEN));
        drop(SpaceWatch::new(&node.log));
        node.fill();
        node.fs.set_capacity(Some(node.fs.used() + 4 * STEP_LEN));
        node.snapshot().unwrap();
    }

    #[test]
    fn a_log_that_keeps_one_snapshot_does_not_take_one_at_every_step() {
        let mut node = Node::new(Options::new().snapshots_kept(1), 12, 40);
        node.run(24, 0);
        assert!((2..8).contains(&node.attempt_count), "{} snapshots", node.attempt_count);
    }

    #[test]
    fn a_disk_with_ample_room_gets_no_reserve_and_no_early_snapshot() {
        let mut node = Node::new(Options::new(), 4, 200);
        node.run(8, 0);
        assert!(node.attempt_count == 1 && node.fs.used() < 19 * STEP_LEN, "{}", node.fs.used());
    }
}
