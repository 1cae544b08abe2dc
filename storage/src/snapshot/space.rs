//! Gets a snapshot its disk space: it tries each call, and if the kernel refuses, has the open log
//! free more and tries again.
//!
//! The log keeps files and garbage that only make it faster. Without a snapshot it cannot be trimmed,
//! so the snapshot comes first.
//!
//! The log cannot give up its entries, though. The space that they must leave for the next snapshot is
//! that of the older snapshots, and that of a [`Reserve`].

use std::{
    fmt,
    io::{self, ErrorKind},
    mem,
    sync::{Arc, Mutex, Weak},
};

use crate::{
    batch::groups::GroupNumber,
    directory::WritePermit,
    entry::Index,
    error::Result,
    fs::{File, is_full, lock_unpoisoned as lock},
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
    /// The [`Reserve`], and the snapshots before the marked one, which the new one would soon replace.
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

/// Disk space that only a snapshot can take; see `SnapshotStore::reserve`.
#[derive(Clone, Debug, Default)]
pub(super) struct Reserve {
    /// It has no name, so it ends with the process.
    pub(super) file: Option<Arc<dyn File>>,
    /// The space that it makes up together with the older snapshots.
    pub(super) total_len: u64,
}

/// One snapshot's claim on the space that the log has given up for it, if any.
#[derive(Debug, Default)]
pub(super) struct Claim {
    pub(super) group: GroupNumber,
    pub(super) permit: WritePermit,
    pub(super) owner: Option<Weak<dyn Owner>>,
    /// `None` if it may take neither the reserve nor the older snapshots.
    pub(super) reserve: Option<Arc<Mutex<Reserve>>>,
    /// The space that it has taken from those.
    pub(super) taken_len: u64,
    pub(super) yielded: Option<Arc<()>>,
}

impl Claim {
    /// Runs a call that changes `snapshots/` and needs about `len` bytes. It must be repeatable.
    /// Each time that the log has freed space, `keep` returns a file and its likely length, if any.
    pub(super) fn run<'a, T>(
        &mut self,
        len: u64,
        mut call: impl FnMut() -> io::Result<T>,
        mut keep: impl FnMut() -> Option<(&'a dyn File, u64)>,
    ) -> io::Result<T> {
        let mut efforts = EFFORTS.into_iter();
        loop {
            let error = match self.permit.run(&mut call) {
                // Freeing space would not lift a limit on the size of one file.
                Err(e) if is_full(&e) && e.kind() != ErrorKind::FileTooLarge => e,
                result => return result,
            };
            let owner = self.owner.as_ref().and_then(Weak::upgrade);
            let is_last = |effort| effort == Effort::OlderSnapshots;
            let effort = efforts.next().filter(|it| self.reserve.is_some() || !is_last(*it));
            let mut secure = || {
                if let Some(reserve) = self.reserve.as_ref().filter(|_| effort.is_some_and(is_last))
                {
                    self.taken_len = self.taken_len.max(mem::take(&mut *lock(reserve)).total_len);
                }
                // Appends would take what has been freed. If this fails, the next attempt tells.
                let Some((file, len)) = keep() else { return };
                let allocate = |len| len > 0 && self.permit.run(|| file.allocate(len)).is_ok();
                [len.max(self.taken_len), len.min(self.taken_len)].into_iter().any(allocate);
            };
            let need = effort.map(|effort| (self.group, effort, len));
            self.yielded = need.and_then(|need| owner?.yield_space(need, &mut secure));
            if self.yielded.is_none() {
                return Err(error);
            }
        }
    }

    /// Frees the `file` of a failed snapshot, except for what it has taken, which becomes the reserve.
    /// If the log got that space, no later snapshot might fit.
    pub(super) fn give_back(&mut self, file: &Arc<dyn File>) {
        let len = mem::take(&mut self.taken_len).min(file.len().unwrap_or(0));
        // If this fails, the last close frees the file.
        let _ = self.permit.run(|| file.truncate(len));
        if let Some(reserve) = self.reserve.take().filter(|_| len > 0) {
            *lock(&reserve) = Reserve { file: Some(Arc::clone(file)), total_len: len };
        }
    }
}
