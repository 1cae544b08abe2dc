//! Tracks the deleted or recycled segments that a reader in this process may still have open.
//!
//! Such a segment keeps its space, and its file must not be overwritten.

use std::{
    io::ErrorKind,
    sync::{Arc, Weak},
    time::Duration,
};

use super::Deleter;
use crate::{
    failures::report,
    fs::{Dir, lock_unpoisoned as lock},
    layout::PoolFile,
    segment::Segment,
};

/// A pass on a full disk waits this many times this long for the readers of deleted segments.
const CLOSE_WAITS: u32 = 1000;
const CLOSE_PAUSE: Duration = Duration::from_millis(1);

/// A segment that has lost its name.
#[derive(Debug)]
pub(super) struct Unclosed {
    segment: Weak<Segment>,
    /// Outlives `segment` by the close, which takes long if it frees a large file.
    open: Weak<()>,
    was_awaited: bool,
}

impl Deleter {
    pub(super) fn watch_readers(&self, segment: &Arc<Segment>) {
        let mut unclosed = lock(&self.unclosed);
        unclosed.retain(|earlier| earlier.open.strong_count() > 0);
        let open = Arc::downgrade(&segment.closer.open);
        unclosed.push(Unclosed { segment: Arc::downgrade(segment), open, was_awaited: false });
    }

    /// Waits until the deleted segments are closed, which frees their space. The scrubber or a read
    /// lets go at once. An iterator may not, so each segment is awaited only once and briefly.
    pub(crate) fn await_closes(&self) {
        let writer = self.core.writer();
        let mut open = Vec::new();
        for unclosed in lock(&self.unclosed).iter_mut() {
            // The file of a recycled segment is deleted only if the pool releases it.
            if !unclosed.was_awaited && !writer.space.file_pool.has(&unclosed.segment) {
                unclosed.was_awaited = true;
                open.push(Weak::clone(&unclosed.open));
            }
        }
        drop(writer);
        // A deletion during an unfinished rotation has left versions that refer to its segment.
        self.indexes.finish_rotations();
        let wait_count = if self.core.options.has_threads() { CLOSE_WAITS } else { 0 };
        let is_read = |_: &u32| open.iter().any(|file| file.strong_count() > 0);
        (0..wait_count).take_while(is_read).for_each(|_| std::thread::sleep(CLOSE_PAUSE));
    }

    /// Deletes the files in `tmp/` that still have a reader. An iterator can outlive the log, and the
    /// next open would recycle its file. The caller still holds the directory lock.
    pub(crate) fn delete_spare_files_in_use(&self) {
        let writer = self.core.writer();
        let if_read = |Unclosed { segment, .. }: &Unclosed| {
            let own_count = usize::from(writer.space.file_pool.has(segment));
            if segment.strong_count() > own_count { segment.upgrade() } else { None }
        };
        let in_use: Vec<_> = lock(&self.unclosed).iter().filter_map(if_read).collect();
        drop(writer);
        for segment in in_use {
            // DURABILITY: no sync, because no reader survives a crash.
            if let Err(e) = self.core.fs.unlink(Dir::Tmp, &PoolFile::Trimmed.name(segment.id()))
                && e.kind() != ErrorKind::NotFound
            {
                report(&*self.core.fs, "delete a segment", &e);
                // A CRC may not reveal that the file was overwritten, so its reads must fail.
                segment.verified.reject(0..u64::MAX);
            }
        }
    }
}
