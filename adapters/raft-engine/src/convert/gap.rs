//! Describes the files before a gap in the numbers of one of raft-engine's queues.
//!
//! A purge keeps the oldest obsolete files for reuse, and deletes the next ones if the queue would
//! otherwise exceed its *capacity*, one and a half times the purge threshold. The kept files get
//! other names at a clean stop, and are permanent after a kill. raft-engine therefore ignores all
//! files before the last gap, also if a file was lost. Nothing records which of the two has happened.
//!
//! A conversion ignores them too, keeps them, and names the regions whose data there the later
//! files do not compact, replace, delete or rewrite. That is only a hint: a purge may have deleted
//! the very record that made the data obsolete, and a lost file may have held any region's.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    hash::{BuildHasher, RandomState},
    ops::Range,
    path::PathBuf,
};

use super::{
    error::Result,
    file::{QueueFile, Reader},
    items::Item,
    progress::Progress,
};
use crate::{
    batch::RESERVED_KEY,
    originals::{file_len, mib},
};

/// The files that raft-engine and a conversion ignore, because a later file is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The files before the last gap of each queue.
    pub files: Vec<PathBuf>,
    /// Their bytes.
    pub len: u64,
    /// The regions that seem to have live data in them, in ascending order.
    pub regions: Vec<u64>,
    /// Whether a part of them is unreadable, so that `regions` may lack some.
    pub is_incomplete: bool,
}

impl Gap {
    pub(super) fn may_hide_data(&self) -> bool {
        self.is_incomplete || !self.regions.is_empty()
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} files with {} MiB, up to {}, precede a gap in the file numbers; they are kept but \
             ignored, as in raft-engine; regions that seem live in {}: {:?}; a purge leaves such a \
             gap, but if files were lost or left in a spill-dir, any region may lack entries or \
             votes, so restore them or pass --spill-dir; if the directory is already converted, \
             first run `hardlog-import --revert` on it, before the node writes",
            self.files.len(),
            mib(self.len),
            self.files.last().cloned().unwrap_or_default().display(),
            if self.is_incomplete { "their readable parts" } else { "them" },
            self.regions
        )
    }
}

/// The position of the first file after the last gap, or 0 if there is none.
pub(super) fn last_run_start(files: &[QueueFile]) -> usize {
    let is_gap = |pair: &[QueueFile]| pair[0].number.checked_add(1) != Some(pair[1].number);
    files.windows(2).rposition(is_gap).map_or(0, |before| before + 1)
}

/// The data of the files before a gap that nothing has made obsolete so far.
#[derive(Default)]
pub(super) struct Remains {
    regions: BTreeMap<u64, RegionRemains>,
    hasher: RandomState,
    /// Whether a part of those files is unreadable.
    is_incomplete: bool,
}

#[derive(Default)]
struct RegionRemains {
    indexes: Range<u64>,
    /// The hash of each key's value.
    values: HashMap<Vec<u8>, u64>,
    /// The end of the entries that the rewrite queue has.
    rewritten_end: u64,
}

impl Remains {
    /// Reads the files before a gap.
    pub(super) fn read(files: &[QueueFile], progress: &mut Progress) -> Self {
        let mut remains = Self::default();
        for file in files {
            // raft-engine does not read these files, so no error in them stops a conversion.
            remains.is_incomplete |= !remains.read_file(file).unwrap_or(false);
            progress.advance(1);
        }
        remains
    }

    /// Returns whether the whole file was readable.
    fn read_file(&mut self, file: &QueueFile) -> Result<bool> {
        let mut reader = Reader::open(file, false)?;
        let mut footer = Vec::new();
        while let Some(batch) = reader.next_batch(&mut footer)? {
            batch.items.iter().for_each(|(region, item)| self.add(*region, item));
        }
        Ok(reader.is_at_end())
    }

    fn add(&mut self, region: u64, item: &Item<'_>) {
        let remains = self.regions.entry(region).or_default();
        remains.supersede(item);
        match item {
            Item::Entries(new) if remains.indexes.is_empty() => {
                remains.indexes = new.indexes.clone();
            }
            Item::Entries(new) => remains.indexes.end = new.indexes.end,
            Item::Put { key: RESERVED_KEY, .. } => {}
            Item::Put { key, value } => {
                remains.values.insert(key.to_vec(), self.hasher.hash_one(value));
            }
            Item::Clean | Item::Compact(_) | Item::Delete { .. } => {}
        }
    }

    /// Drops what an item after the gap makes obsolete.
    pub(super) fn supersede(&mut self, region: u64, item: &Item<'_>) {
        if let Some(remains) = self.regions.get_mut(&region) {
            remains.supersede(item);
        }
    }

    /// Drops what an item of the rewrite queue has copied. That item may be older than the files.
    pub(super) fn rewrite(&mut self, region: u64, item: &Item<'_>) {
        let Some(remains) = self.regions.get_mut(&region) else { return };
        match item {
            // A rewrite starts at a region's first entry, so it leaves no earlier one behind.
            Item::Entries(copied) => remains.rewritten_end = copied.indexes.end,
            Item::Put { key, value }
                if remains.values.get(*key) == Some(&self.hasher.hash_one(value)) =>
            {
                remains.values.remove(*key);
            }
            _ => {}
        }
    }

    /// Describes the `files` that were read, if any, after all other items.
    pub(super) fn into_gap(self, files: &[QueueFile]) -> Option<Gap> {
        let live = self.regions.iter().filter(|(_, remains)| !remains.is_empty());
        (!files.is_empty()).then(|| Gap {
            files: files.iter().map(|file| file.path.clone()).collect(),
            len: files.iter().map(|file| file_len(&file.path)).sum(),
            regions: live.map(|(id, _)| *id).collect(),
            is_incomplete: self.is_incomplete,
        })
    }
}

impl RegionRemains {
    fn supersede(&mut self, item: &Item<'_>) {
        match item {
            Item::Entries(new) => self.indexes.end = self.indexes.end.min(new.indexes.start),
            Item::Compact(index) => self.indexes.start = self.indexes.start.max(*index),
            Item::Clean => *self = Self::default(),
            Item::Put { key, .. } | Item::Delete { key } => {
                self.values.remove(*key);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.values.is_empty() && !self.has_entries()
    }

    fn has_entries(&self) -> bool {
        self.indexes.start.max(self.rewritten_end) < self.indexes.end
    }
}
