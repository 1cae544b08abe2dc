//! Frees the *unused space* at the end of a segment that was sealed early, by an open or an I/O
//! error. Otherwise each of those would cost a whole segment.

use std::sync::Arc;

use super::Deleter;
use crate::{core::Writer, failures::report, fs::lock_unpoisoned as lock, segment::Segment};

/// A sealed segment is shortened if its unused space exceeds its length divided by this number. A
/// segment that was filled thus keeps its length, and can be recycled without zero-filling.
const UNUSED_DIVISOR: u64 = 4;

/// A sealed segment that is worth shortening, and the bytes to keep after its sealed length.
type Oversized = (Arc<Segment>, u64);

impl Deleter {
    /// Frees the unused space of sealed segments without holding the writer lock.
    pub(crate) fn shorten_segments(&self) {
        let oversized = self.oversized(&self.core.writer(), usize::MAX);
        self.shorten(oversized);
    }

    /// Finds the segments with much unused space among the last `count` sealed ones.
    pub(crate) fn oversized(&self, writer: &Writer, count: usize) -> Vec<Oversized> {
        let active = writer.stream.active();
        // DURABILITY: the name of a segment from an earlier process may not be durable, and a crash
        // could then make its predecessor the newest segment again.
        if !active.created_by_process {
            return Vec::new();
        }
        // A repair falls back on the predecessor if the active segment is destroyed, so it keeps
        // the batches that the active segment has copied, and the segment reserve after them.
        let fallback_len = writer.stream.initial_end() + self.core.options.reserve();
        let keeps = std::iter::once(fallback_len).chain(std::iter::repeat(0));
        let sealed = writer.stream.chain().iter().rev().skip(1).take(count);
        let is_full = writer.space.is_full();
        let oversized = sealed.zip(keeps).filter(|(segment, keep)| {
            // A long batch that has ended the predecessor may need all of that space.
            let is_needed = is_full && *keep > 0;
            let tolerated = if is_needed { 0 } else { segment.disk_len() / UNUSED_DIVISOR };
            segment.id() >= writer.retention.oldest()
                && segment.unused_len(&*self.core.fs, *keep) > tolerated
        });
        oversized.map(|(segment, keep)| (Arc::clone(segment), keep)).collect()
    }

    /// Frees the unused space of segments, unless a hold or a backup may be copying them.
    pub(crate) fn shorten(&self, segments: impl IntoIterator<Item = Oversized>) {
        for (segment, keep) in segments {
            let _deleting = lock(&self.deleting);
            // A backup notices a deleted file, but would take a shortened one for a shorter log,
            // so its pin counts on a full disk too.
            if self.is_held_or_pinned() {
                return;
            }
            if let Err(e) = segment.release_tail(&*self.core.fs, keep) {
                report(&*self.core.fs, "shorten a segment", &e);
            }
        }
    }
}
