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

use std::{fmt, path::PathBuf};

use super::{
    error::Result,
    file::{Batch, QueueFile, Reader},
    items::Item,
    progress::Progress,
    replay::{Regions, apply_all},
};
use crate::originals::{file_len, mib};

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

/// The data of the files before a gap that nothing has made obsolete so far.
#[derive(Default)]
pub(super) struct Remains {
    regions: Regions,
    /// Whether a part of those files is unreadable.
    is_incomplete: bool,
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
        // No entry is read from its location, so the file needs no position.
        while let Some(batch) = reader.next_batch(0)? {
            apply_all(&mut self.regions, batch);
        }
        Ok(reader.is_at_end())
    }

    /// Drops what the rewrite queue has copied. Its data may be older than the files.
    pub(super) fn drop_copied(&mut self, rewritten: &Regions) {
        for (id, region) in &mut self.regions {
            let Some(copy) = rewritten.get(id) else { continue };
            // A rewrite starts at a region's first entry, so it leaves no earlier one behind.
            region.compact(copy.indexes().end);
            region
                .values
                .retain(|key, (value, _)| copy.values.get(key).is_none_or(|it| it.0 != *value));
        }
    }

    /// Drops what a batch of the append queue after the gap makes obsolete.
    pub(super) fn supersede(&mut self, batch: &Batch) {
        for (id, item) in &batch.items {
            let Some(region) = self.regions.get_mut(id) else { continue };
            match item {
                Item::Entries { first, .. } => region.entries.truncate(region.count_before(*first)),
                Item::Compact(index) => _ = region.compact(*index),
                Item::Clean => _ = self.regions.remove(id),
                Item::Put { key, .. } | Item::Delete { key } => _ = region.values.remove(key),
            }
        }
    }

    /// Describes the `files` that were read, if any, after all other items.
    pub(super) fn into_gap(mut self, files: &[QueueFile]) -> Option<Gap> {
        self.regions.retain(|_, region| !region.entries.is_empty() || !region.values.is_empty());
        (!files.is_empty()).then(|| Gap {
            files: files.iter().map(|file| file.path.clone()).collect(),
            len: files.iter().map(|file| file_len(&file.path)).sum(),
            regions: self.regions.into_keys().collect(),
            is_incomplete: self.is_incomplete,
        })
    }
}
