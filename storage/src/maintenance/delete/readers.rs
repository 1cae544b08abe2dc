//! Tracks the deleted or recycled segments that a reader in this process may still have open.
//!
//! Such a segment keeps its space, and its file must not be overwritten.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use super::Deleter;
use crate::{fs::lock_unpoisoned as lock, segment::Segment};

/// A pass on a full disk waits this many times this long for the readers of deleted segments.
const CLOSE_WAITS: u32 = 1000;
const CLOSE_PAUSE: Duration = Duration::from_millis(1);

/// A segment that has lost its name.
#[derive(Debug)]
pub(super) struct Unclosed {
    segment: Weak<Segment>,
    /// Outlives `segment` by the close, which takes long if it frees a large file.
    open: Weak<()>,
}

impl Deleter {
    pub(super) fn watch_readers(&self, segment: &Arc<Segment>) {
        let mut unclosed = lock(&self.unclosed);
        unclosed.retain(|earlier| earlier.open.strong_count() > 0);
        let open = Arc::downgrade(&segment.closer.open);
        unclosed.push(Unclosed { segment: Arc::downgrade(segment), open });
    }

    /// Waits until the deleted segments are closed, which frees their space. The scrubber or a read
    /// lets go at once. An iterator may not, so each segment is awaited only once and briefly.
    pub(crate) fn await_closes(&self) {
        let writer = self.core.writer();
        // The file of a recycled segment is deleted only if the pool releases it.
        let is_deleted = |it: &mut Unclosed| !writer.space.file_pool.has(&it.segment);
        let deleted: Vec<_> = lock(&self.unclosed).extract_if(.., is_deleted).collect();
        drop(writer);
        // A deletion during an unfinished rotation has left versions that refer to its segment.
        self.indexes.finish_rotations();
        let wait_count = if self.core.options.has_threads() { CLOSE_WAITS } else { 0 };
        let is_read = |_: &u32| deleted.iter().any(|it| it.open.strong_count() > 0);
        (0..wait_count).take_while(is_read).for_each(|_| std::thread::sleep(CLOSE_PAUSE));
    }
}
