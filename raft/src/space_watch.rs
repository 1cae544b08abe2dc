//! Makes a snapshot due early on a disk that is filling up.
//!
//! A full disk has no room for the snapshot that would allow a trim, so the node needs a recent one
//! by then. It takes one whenever the log has grown by as much as is still free.

use hardlog::Syncer;

/// The growth of the log after which the free space is looked at again.
const STEP_LEN: u64 = 1 << 20;

pub(crate) struct SpaceWatch {
    syncer: Syncer,
    /// The steps of growth at the last call.
    step_count: u64,
}

impl SpaceWatch {
    pub(crate) const fn new(syncer: Syncer) -> Self {
        Self { syncer, step_count: 0 }
    }

    /// Records that a snapshot has started.
    pub(crate) const fn restart(&mut self) {
        self.step_count = 0;
    }

    /// Whether a snapshot is due, `grown_len` bytes after the last one. None is before the log has
    /// grown by the `snapshot_len`, so that they write no more than the log does.
    pub(crate) fn is_due(&mut self, grown_len: u64, snapshot_len: impl FnOnce() -> u64) -> bool {
        let step_count = grown_len / STEP_LEN;
        std::mem::replace(&mut self.step_count, step_count) < step_count
            && grown_len >= snapshot_len()
            // A file system that cannot tell reports 0.
            && self.syncer.free_space().is_ok_and(|free| (1..=grown_len).contains(&free))
    }
}
