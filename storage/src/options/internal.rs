//! The parts of [`Options`] that are not for applications: the arguments that a repair passes to an
//! open, and the switches of tests.

use std::collections::BTreeMap;

use super::Options;
use crate::{fs::SyncPoint, hard_state::data_loss::InheritedLoss};

/// How an open by a repair differs from an application's.
#[derive(Clone, Debug)]
pub(crate) struct OpenArguments {
    /// Set by a repair, which leaves it to a later open to record the loss of a backup copy.
    pub(crate) keeps_backup_marker: bool,
    /// Whether an open fails if the marked snapshot is missing.
    pub(crate) needs_snapshot: bool,
    /// The losses that an open records, by the key of their group.
    pub(crate) inherited_losses: BTreeMap<Option<u64>, InheritedLoss>,
}

impl Default for OpenArguments {
    fn default() -> Self {
        Self { keeps_backup_marker: false, needs_snapshot: true, inherited_losses: BTreeMap::new() }
    }
}

/// The values of the hidden options, which their setters explain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TestSwitches {
    pub(crate) omitted_sync: OmittedSync,
    pub(crate) gather_always: bool,
    pub(crate) carry: bool,
    pub(crate) shrink_slack: u64,
    pub(crate) manual_worker: bool,
}

impl Default for TestSwitches {
    fn default() -> Self {
        Self {
            omitted_sync: OmittedSync(None),
            gather_always: false,
            carry: true,
            shrink_slack: 1 << 20,
            manual_worker: false,
        }
    }
}

impl Options {
    /// Omits one sync, so that crash tests can show that they detect the resulting loss. It has no
    /// effect without the Cargo feature `sim`.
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
        self.test_switches.carry = carry;
        self
    }

    /// The unneeded bytes of files that a small log tolerates before it shrinks. Tests lower it,
    /// because their segments are smaller than the default of 1 MiB.
    #[doc(hidden)]
    #[must_use]
    pub fn shrink_slack(mut self, len: u64) -> Self {
        self.test_switches.shrink_slack = len;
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

/// The sync that a crash test omits on purpose, if any.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OmittedSync(Option<SyncPoint>);

impl OmittedSync {
    /// Whether the sync at `point` is omitted. Every deliberate bug in this crate depends on this
    /// function, so a build without the simulated disk contains none of them.
    pub(crate) fn is(self, point: SyncPoint) -> bool {
        cfg!(any(test, feature = "sim")) && self.0 == Some(point)
    }
}
