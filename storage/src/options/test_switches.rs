//! The options that only tests and simulators set. They need the Cargo feature `sim`.

use super::{OmittedSync, Options};
use crate::fs::SyncPoint;

impl Options {
    /// Omits one sync, so that crash tests can show that they detect the resulting loss.
    #[doc(hidden)]
    #[must_use]
    pub fn omit_sync(mut self, point: SyncPoint) -> Self {
        self.test_switches.omitted_sync = OmittedSync(Some(point));
        self
    }

    /// Buffers batches until the next sync, as if a sync were always running. This lets
    /// single-threaded crash tests exercise the write buffer.
    #[doc(hidden)]
    #[must_use]
    pub fn gather_always(mut self, always: bool) -> Self {
        self.test_switches.gather_always = always;
        self
    }

    /// Whether an open replaces a nearly empty newest segment. Crash tests cover both cases,
    /// because their short histories would otherwise always replace it.
    #[doc(hidden)]
    #[must_use]
    pub fn carry(mut self, carry: bool) -> Self {
        self.test_switches.never_carries = !carry;
        self
    }

    /// The unneeded bytes of files that a small log tolerates before it shrinks. Tests lower it,
    /// because their segments are smaller than the default of 1 MiB.
    #[doc(hidden)]
    #[must_use]
    pub fn shrink_slack(mut self, len: u64) -> Self {
        self.test_switches.shrink_slack = Some(len);
        self
    }

    /// Starts no threads, so that a deterministic test can run the background tasks through
    /// `Log::run_worker`. Callbacks run as they do without `background`.
    #[doc(hidden)]
    #[must_use]
    pub fn manual_worker(mut self, manual: bool) -> Self {
        self.test_switches.manual_worker = manual;
        self
    }
}
