//! Frees the tail of a committed rotation once no reader can look for it in the old segment.

use crate::{
    cpu::yielding::yield_if_due, fs::lock_unpoisoned as lock, group::index::IndexLifetime,
    layout::SegmentId, write::rotation::Rotation,
};

/// For each old segment, the versions that may refer to its tail.
pub(super) type TailReaders = Vec<(SegmentId, Vec<IndexLifetime>)>;

impl Rotation {
    /// Frees the tails whose readers have all ended. It holds none of the writer's locks meanwhile.
    pub(in crate::write) fn release_staged_tails(&self) {
        lock(&self.stager.tail_readers).retain_mut(|(segment, versions)| {
            // A version that is gone is visited only once.
            while versions.pop_if(|version| !version.is_alive()).is_some() {
                yield_if_due();
            }
            if !versions.is_empty() {
                return true;
            }
            let batches = self.core.read_shared.recent().take_staged_tail(*segment);
            drop(batches);
            false
        });
    }
}
