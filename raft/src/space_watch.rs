//! Makes a snapshot due early on a disk that is filling up.
//!
//! A full disk has no room for the snapshot that would allow a trim, so the node needs a recent one
//! by then. It takes one whenever the log has grown by as much as is still free. A snapshot can also
//! take the space of an older one, so the node takes another while that still fits.

use hardlog::Syncer;

/// The growth of the log after which the free space is looked at again.
const STEP_LEN: u64 = 1 << 20;

pub(crate) struct SpaceWatch {
    syncer: Syncer,
    /// The steps of growth at the last call.
    step_count: u64,
    /// Whether there was room for at most two more snapshots at the last call.
    was_short: bool,
}

impl SpaceWatch {
    pub(crate) const fn new(syncer: Syncer) -> Self {
        Self { syncer, step_count: 0, was_short: false }
    }

    /// Records that a snapshot has started.
    pub(crate) const fn restart(&mut self) {
        self.step_count = 0;
    }

    /// Whether a snapshot is due, `grown_len` bytes after the last one. Apart from one when space
    /// gets short, none is before the log has grown by the `snapshot_len`, so that they write little
    /// more than the log does.
    pub(crate) fn is_due(&mut self, grown_len: u64, snapshot_len: impl FnOnce() -> u64) -> bool {
        let step_count = grown_len / STEP_LEN;
        if std::mem::replace(&mut self.step_count, step_count) >= step_count {
            return false;
        }
        // A file system that cannot tell reports 0.
        let Ok(free @ 1..) = self.syncer.free_space() else { return false };
        let len = snapshot_len();
        let is_short = free / 2 <= len;
        let was_short = std::mem::replace(&mut self.was_short, is_short);
        // It may fit even if less is free, because the log gives up what it has preallocated.
        grown_len >= len.max(free) || is_short && !was_short
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hardlog::{Log, Options, fs::sim::SimFs};

    use super::*;

    #[test]
    fn one_further_snapshot_is_due_while_it_still_fits() {
        let fs = SimFs::new(1);
        let log = Log::create_on(Arc::new(fs.clone()), Options::new().background(false)).unwrap();
        let mut watch = SpaceWatch::new(log.syncer());
        // The log takes one step after another, beside snapshots of ten steps.
        let is_due = |grown: &u64| {
            fs.set_capacity(Some(fs.used() + (24 - grown) * STEP_LEN));
            watch.is_due(grown * STEP_LEN, || 10 * STEP_LEN)
        };
        assert_eq!((1..=12).filter(is_due).collect::<Vec<_>>(), [4, 12]);
    }
}
