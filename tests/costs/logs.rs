//! Writes the directories of the table.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use hardlog::{Class, Entry, GroupBatch, Groups, HardState, Options};
use hardlog_effort::files::list;
use hardlog_tests::mode::noise;

/// The groups that share a batch.
pub(crate) const WIDTH: u64 = 64;

/// What has happened to a directory since it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Past {
    Fresh,
    /// Reclamation has moved each group's older entries past its newest one.
    Rewritten,
    /// Several pages of a sealed segment are garbage, and the scrubber has found them.
    Damaged,
    /// As `Damaged`, and the faulty entries were refilled.
    Refilled,
}

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) group_count: u64,
    pub(crate) entry_len: usize,
    /// The number of entries of each group.
    pub(crate) rounds: u64,
    pub(crate) segment_size: u64,
    pub(crate) is_compressed: bool,
    pub(crate) past: Past,
}

impl Shape {
    pub(crate) const fn entry_count(&self) -> u64 {
        self.group_count * self.rounds
    }

    /// Reclamation writes batches of up to a quarter of the default `batch_max`.
    pub(crate) fn rewritten_batch_len(&self) -> u64 {
        if self.past == Past::Rewritten { (self.segment_size / 2).min(32 << 20) / 4 } else { 0 }
    }

    pub(crate) fn options(&self) -> Options {
        let options = Options::new().segment_size(self.segment_size).background(false);
        // An open keeps the unsynced batches, as the writer did.
        options.unsynced_max(1 << 20).compression(self.is_compressed).scrub_rate(u64::MAX)
    }

    pub(crate) fn open(&self, dir: &Path) -> Groups {
        Groups::open(dir, self.options()).unwrap().0
    }

    fn entry(&self, key: u64, index: u64) -> Entry {
        let mut payload = noise(key << 32 | index, self.entry_len / 4).to_vec();
        payload.resize(self.entry_len, b' ');
        Entry::new(index, 1, payload)
    }

    /// Writes the directory without its damage. Half of the entries are in sealed segments.
    pub(crate) fn write(&self, dir: &Path) {
        let groups = Groups::create(dir, self.options()).unwrap();
        drop(groups.add_all(0..self.group_count).unwrap());
        let mut filler = groups.default_log().unwrap();
        for index in 1..=self.rounds {
            if index == self.rounds && self.past == Past::Rewritten {
                let garbage = bytes::Bytes::from(noise(0, 256 << 10).to_vec());
                for _ in 0..(6 * self.segment_size) >> 18 {
                    filler.append_commands(1, [garbage.clone()]).unwrap();
                }
                filler.rotate_now().unwrap();
            }
            self.write_round(&groups, index);
            if index == self.rounds / 2 {
                filler.rotate_now().unwrap();
            }
        }
        if self.past == Past::Rewritten {
            let oldest = oldest_with_entries(dir);
            filler.trim_prefix(filler.next_log_index()).unwrap();
            filler.reclaim().unwrap();
            assert!(!oldest.exists(), "{self:?} was not rewritten");
        }
        drop(filler);
        groups.close().unwrap();
    }

    fn write_round(&self, groups: &Groups, index: u64) {
        for first in (0..self.group_count).filter(|key| key % WIDTH == 0) {
            let mut batch = GroupBatch::new();
            for key in first..self.group_count.min(first + WIDTH) {
                batch
                    .group(key)
                    .append([self.entry(key, index)])
                    .save_hard_state(HardState { term: 1, vote: None, commit: index })
                    .save_meta(1, Class::Ordered, index.to_le_bytes().to_vec());
            }
            groups.writer().write(&batch).unwrap();
        }
    }

    /// Adds the damage, and what follows it.
    pub(crate) fn damage(&self, dir: &Path) {
        if matches!(self.past, Past::Fresh | Past::Rewritten) {
            return;
        }
        let path = oldest_with_entries(dir);
        let end = fs::read(&path).unwrap().iter().rposition(|byte| *byte != 0).unwrap() as u64;
        let file = fs::File::options().write(true).open(&path).unwrap();
        // The segment can end with a marker that lists every group.
        file.write_all_at(&noise(1, 16 << 10), end - (64 << 10) - 16 * self.group_count).unwrap();
        let groups = self.open(dir);
        groups.default_log().unwrap().scrub_now();
        let mut faulty_count = 0;
        for key in 0..self.group_count {
            let mut log = groups.get(key).unwrap();
            for faulty in log.faulty_entries() {
                faulty_count += 1;
                if self.past == Past::Refilled {
                    log.refill(&self.entry(key, faulty.id.index)).unwrap();
                }
            }
        }
        assert!(faulty_count > 0, "{self:?} has no faulty entry");
        groups.close().unwrap();
    }
}

/// Returns the segments and index files, oldest first.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut all = list(dir);
    all.retain(|path| path.extension().is_some_and(|it| it == "wal" || it == "idx"));
    all
}

fn oldest_with_entries(dir: &Path) -> PathBuf {
    let has_rows = |path: &PathBuf| {
        path.extension().is_some_and(|it| it == "idx") && path.metadata().unwrap().len() > 300
    };
    files(dir).into_iter().find(has_rows).unwrap().with_extension("wal")
}
