//! The log that a revert reads.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use hardlog::{
    Options,
    fs::{Dir, DiskFs, Fs},
    internal::layout::{Classified, classify},
};

use super::held::HeldFs;
use crate::{
    Config, Engine, Resolution, Result,
    convert::{copy::for_each_entry, progress::Progress},
    directory::names,
};

/// The log writes no entries here, so a long segment would only take space from the copy.
const SEGMENT_LEN: u64 = 8 << 20;
/// About what raft-engine adds to a region, an entry or a key-value.
const ITEM_OVERHEAD: usize = 24;

/// A log whose lock the caller holds.
pub struct StoppedLog {
    /// The regions and their key-values.
    pub engine: Engine,
}

impl StoppedLog {
    /// The length of the exported batches. A read of raft-engine
    /// decompresses a whole batch, so they are short.
    pub const BATCH_LEN: usize = 64 << 10;

    pub(super) fn open(dir: &Path, options: &Options) -> Result<Self> {
        Self::open_on(HeldFs { disk: DiskFs::new(dir), is_full: false }, options)
    }

    /// Opens the log as on a full disk, so that it takes no space.
    pub(super) fn open_without_space(dir: &Path, options: &Options) -> Result<Self> {
        Self::open_on(HeldFs { disk: DiskFs::new(dir), is_full: true }, options)
    }

    fn open_on(fs: HeldFs, options: &Options) -> Result<Self> {
        let config = Config { dir: fs.root().to_string_lossy().into_owned(), ..Config::default() };
        let options = options.clone().background(false).create_if_missing(false);
        let options = options.segment_size(SEGMENT_LEN);
        Ok(Self { engine: Engine::open_on(Arc::new(fs), config, options, &Resolution::default())? })
    }

    /// Calls `each` with the region, the index and the bytes of every entry, in the order of the
    /// disk, and logs the progress of this `phase`. A region's indexes ascend.
    ///
    /// # Errors
    /// `Corruption`, `Io`, and those of `each`.
    pub fn for_each_entry(
        &self,
        phase: &'static str,
        mut each: impl FnMut(u64, u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let ranges = self.engine.store().regions().map(|it| it.group.state().indexes());
        let mut progress = Progress::start(phase, ranges.map(|it| it.end - it.start).sum());
        for_each_entry(&self.engine, |region, index, entry| {
            progress.advance(1);
            each(region, index, entry)
        })
    }

    /// About how many bytes raft-engine needs for the data.
    pub(super) fn exported_len(&self) -> Result<u64> {
        let compressed_len = |batch: &[u8]| lz4_flex::block::compress(batch).len() as u64;
        let mut len = 0;
        let mut batch = Vec::new();
        self.for_each_entry("measuring entries", |_, _, entry| {
            len += ITEM_OVERHEAD as u64;
            batch.extend_from_slice(entry);
            if batch.len() >= Self::BATCH_LEN {
                len += compressed_len(&batch);
                batch.clear();
            }
            Ok(())
        })?;
        for region in self.engine.raft_groups() {
            len += ITEM_OVERHEAD as u64;
            self.engine.scan_raw_messages(region, None, None, false, |key, value| {
                len += (key.len() + value.len() + ITEM_OVERHEAD) as u64;
                true
            })?;
        }
        Ok(len + compressed_len(&batch))
    }

    /// The newest segment, which has the log's owner.
    pub(super) fn newest_segment(&self) -> Result<PathBuf> {
        let dir = Path::new(self.engine.path());
        let is_segment =
            |name: &String| matches!(classify(Dir::Root, name), Classified::Segment(_));
        Ok(dir.join(names(dir)?.into_iter().rfind(is_segment).unwrap_or_default()))
    }
}

impl Drop for StoppedLog {
    fn drop(&mut self) {
        // A full disk fails this, but there are no writes to lose.
        let _ = self.engine.shut_down();
    }
}
