//! The parts of [`Options`] that are not for applications: the arguments that a repair passes to an
//! open, and the switches of tests.

use std::collections::BTreeMap;

use crate::{fs::SyncPoint, hard_state::data_loss::InheritedLoss};

/// How an open by a repair differs from an application's.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenArguments {
    /// Set by a repair, which leaves it to a later open to record the loss of a backup copy.
    pub(crate) keeps_backup_marker: bool,
    /// Whether an open succeeds although the marked snapshot is missing.
    pub(crate) allows_lost_snapshot: bool,
    /// The losses that an open records, by the key of their group.
    pub(crate) inherited_losses: BTreeMap<Option<u64>, InheritedLoss>,
}

/// The values of the options for tests, which their setters in `test_switches` explain.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TestSwitches {
    pub(crate) omitted_sync: OmittedSync,
    pub(crate) gather_always: bool,
    pub(crate) never_carries: bool,
    pub(crate) shrink_slack: Option<u64>,
    pub(crate) manual_worker: bool,
}

/// The sync that a crash test omits on purpose, if any.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OmittedSync(pub(super) Option<SyncPoint>);

impl OmittedSync {
    /// Whether the sync at `point` is omitted. Every deliberate bug in this crate depends on this
    /// function, so a build without the simulated disk contains none of them.
    pub(crate) fn is(self, point: SyncPoint) -> bool {
        cfg!(any(test, feature = "sim")) && self.0 == Some(point)
    }
}
