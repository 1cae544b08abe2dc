//! Frees the tail of a committed rotation once no reader can look for it in the old segment.

use crate::{group::index::IndexLifetime, layout::SegmentId, write::Wal, write::lock};

/// The versions that may refer to the tail of `segment`.
#[derive(Debug)]
pub(in crate::write) struct TailReaders {
    pub(super) segment: SegmentId,
    pub(super) versions: Vec<IndexLifetime>,
}

impl Wal {
    /// Frees the tails whose readers have all ended. It holds none of the writer's locks meanwhile.
    pub(in crate::write) fn release_staged_tails(&self) {
        lock(&self.tail_readers).retain_mut(|readers| {
            // A version that is gone is visited only once.
            while readers.versions.pop_if(|version| !version.is_alive()).is_some() {}
            if !readers.versions.is_empty() {
                return true;
            }
            let batches = self.read_shared.recent().take_staged_tail(readers.segment);
            drop(batches);
            false
        });
    }
}
