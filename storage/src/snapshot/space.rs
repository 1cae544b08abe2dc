//! Gets a snapshot its disk space: it tries each call, and if the kernel refuses, has the open log
//! free more and tries again.
//!
//! The log keeps files and garbage that only make it faster. Without a snapshot it cannot be trimmed,
//! so the snapshot comes first.

use std::{
    fmt,
    io::{self, ErrorKind},
    sync::{Arc, Weak},
};

use crate::{
    batch::groups::GroupNumber, directory::WritePermit, entry::Index, error::Result, fs::is_full,
};

/// A write or another snapshot can take what a pass has freed, so there is a second one.
const EFFORTS: [Effort; 5] =
    [Effort::SpareFiles, Effort::Obsolete, Effort::Pass, Effort::Pass, Effort::OlderSnapshots];

/// What the log gives up, from the cheapest to the most costly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effort {
    /// The files for future segments.
    SpareFiles,
    /// Also the segments and snapshots whose deletion is due.
    Obsolete,
    /// Also what it frees on a full disk: garbage, preallocated ends and the excess of the pool.
    Pass,
    /// The snapshots before the marked one, which the new one would soon replace.
    OlderSnapshots,
}

/// A snapshot's group, what the log is to give up for it, and the bytes that it needs.
pub(crate) type Need = (GroupNumber, Effort, u64);

/// A callback that the log runs while it frees space for a snapshot.
pub(crate) type Hook<'a> = &'a mut dyn FnMut();

/// The open log that shares its directory with the snapshots. The caller holds none of its locks.
pub(crate) trait Owner: fmt::Debug + Send + Sync {
    /// Frees space for a snapshot, and calls `keep`, which may allocate it. The log takes only what
    /// it needs until the result is dropped. Returns `None` if it is closed.
    fn yield_space(&self, need: Need, keep: Hook<'_>) -> Option<Arc<()>>;

    /// Tells it that a snapshot of `group` has got its final name.
    fn record_commit(&self, group: GroupNumber);

    /// Does `SnapshotStore::remove_superseded`, and calls `before` ahead of a deletion.
    fn remove_superseded(&self, group: GroupNumber, min: Index, before: Hook<'_>) -> Result<()>;
}

/// One snapshot's claim on the space that the log has given up for it, if any.
#[derive(Debug)]
pub(super) struct Claim {
    group: GroupNumber,
    permit: WritePermit,
    owner: Option<Weak<dyn Owner>>,
    yielded: Option<Arc<()>>,
}

impl Claim {
    pub(super) const fn new(
        group: GroupNumber,
        permit: WritePermit,
        owner: Option<Weak<dyn Owner>>,
    ) -> Self {
        Self { group, permit, owner, yielded: None }
    }

    /// Runs a call that changes `snapshots/` and needs about `len` bytes. It must be repeatable.
    /// `keep` is called each time that the log has freed space, and may allocate it.
    pub(super) fn run<T>(
        &mut self,
        len: u64,
        mut call: impl FnMut() -> io::Result<T>,
        mut keep: impl FnMut(),
    ) -> io::Result<T> {
        let mut efforts = EFFORTS.into_iter();
        loop {
            let error = match self.permit.run(&mut call) {
                // Freeing space would not lift a limit on the size of one file.
                Err(e) if is_full(&e) && e.kind() != ErrorKind::FileTooLarge => e,
                result => return result,
            };
            let owner = self.owner.as_ref().and_then(Weak::upgrade);
            let need = efforts.next().map(|effort| (self.group, effort, len));
            self.yielded = need.and_then(|need| owner?.yield_space(need, &mut keep));
            if self.yielded.is_none() {
                return Err(error);
            }
        }
    }
}
