//! Deletes obsolete snapshots, and keeps a batch from marking one that has been deleted.
//!
//! Snapshots are deleted for a few groups at a time, so that the caller can stop between two steps.
//!
//! INVARIANT: no snapshot is deleted between the check that its file exists and the batch that marks
//! it. From that batch on, `group::retention` protects the file.

use std::{
    ops::RangeInclusive,
    sync::{PoisonError, RwLockReadGuard},
};

use super::Deleter;
use crate::{
    batch::{Op, SnapshotMark, groups::GroupNumber},
    core::{Wait, Writer},
    error::{Error, Result},
    failures::report,
    fs::if_free,
    group::retention::ObsoleteSnapshots,
    read::published::PublishedLog,
};

pub(crate) const ALL_GROUPS: RangeInclusive<GroupNumber> = 0..=GroupNumber::MAX;
/// The groups whose snapshots one step deletes. They share one listing of the directory.
const GROUPS_PER_STEP: usize = 8;

impl Deleter {
    /// Every deletion holds the result. `None` means that a late mark or another deletion is running.
    pub(crate) fn exclude_late_marks(&self) -> Option<impl Sized> {
        if_free(self.late_marks.try_write())
    }

    /// Like [`Self::exclude_late_marks`], for a caller that holds no other lock and can wait.
    pub(crate) fn await_late_marks(&self) -> impl Sized {
        self.late_marks.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes the obsolete snapshots of `groups` without holding the writer lock, until `continues`
    /// returns false after a step. Returns the first group that it has not reached, if any.
    pub(crate) fn delete_snapshots(
        &self,
        mut groups: RangeInclusive<GroupNumber>,
        mut continues: impl FnMut() -> bool,
    ) -> Option<GroupNumber> {
        loop {
            let no_late_mark = self.exclude_late_marks()?;
            let obsolete =
                self.take_snapshots(&mut self.core.writer(), groups.clone(), GROUPS_PER_STEP);
            let last = *obsolete.last_key_value()?.0;
            let failed = self.unlink_snapshots(obsolete);
            self.core.writer().retention.retry_snapshots(failed);
            drop(no_late_mark);
            if last == *groups.end() {
                return None;
            }
            groups = last + 1..=*groups.end();
            if !continues() {
                return Some(last + 1);
            }
        }
    }

    /// Deletes all obsolete snapshots under the writer lock, for a log without a worker.
    pub(crate) fn delete_snapshots_locked(&self, writer: &mut Writer) {
        let Some(_no_late_mark) = self.exclude_late_marks() else { return };
        let obsolete = self.take_snapshots(writer, ALL_GROUPS, usize::MAX);
        writer.retention.retry_snapshots(self.unlink_snapshots(obsolete));
    }

    /// Checks the marks among `ops` that are older than the group's current one, because the log
    /// may have deleted their files. Hold the result until the batch is written. Also makes the name
    /// of each marked file durable, because the caller may have found one that a failed commit left.
    ///
    /// # Errors
    /// Those of [`SnapshotStore::open`](crate::SnapshotStore::open); `WouldBlock` with
    /// `Wait::No`.
    #[cold]
    pub(crate) fn check_marks<'a>(
        &self,
        marks: impl Iterator<Item = (&'a PublishedLog, SnapshotMark)>,
        wait: Wait,
    ) -> Result<Option<RwLockReadGuard<'_, ()>>> {
        let order = |mark: &SnapshotMark| (mark.id.index, mark.id.term);
        let is_late = |(log, mark): &(&PublishedLog, SnapshotMark)| {
            log.newest().state.mark.is_some_and(|current| order(mark) < order(&current))
        };
        let mut late: Vec<_> = marks.collect();
        for (log, mark) in &late {
            self.core.snapshots.of_group(log.number).complete_commit(mark.id)?;
        }
        late.retain(is_late);
        if late.is_empty() {
            return Ok(None);
        }
        let guard = match wait {
            Wait::No => if_free(self.late_marks.try_read()).ok_or(Error::WouldBlock)?,
            _ => self.late_marks.read().unwrap_or_else(PoisonError::into_inner),
        };
        for (log, mark) in late {
            self.core.snapshots.of_group(log.number).open(mark.id)?;
        }
        Ok(Some(guard))
    }

    fn take_snapshots(
        &self,
        writer: &mut Writer,
        groups: RangeInclusive<GroupNumber>,
        count: usize,
    ) -> ObsoleteSnapshots {
        let Writer { retention, space, .. } = writer;
        if !retention.has_obsolete_snapshots() || self.is_deferred(space.is_full()) {
            return ObsoleteSnapshots::new();
        }
        retention.take_snapshots(groups, count)
    }

    /// Deletes snapshots, and returns the deletions to retry.
    fn unlink_snapshots(&self, obsolete: ObsoleteSnapshots) -> ObsoleteSnapshots {
        if !obsolete.is_empty()
            && let Err(e) =
                self.core.snapshots.remove_obsolete(&obsolete, self.core.options.snapshots_kept)
        {
            report(&*self.core.fs, "delete snapshots", &e);
            return obsolete;
        }
        ObsoleteSnapshots::new()
    }
}

/// The snapshot marks among the operations of one group.
pub(crate) fn marks_in<'a>(ops: &'a [Op<'_>]) -> impl Iterator<Item = SnapshotMark> + 'a {
    ops.iter().filter_map(|op| match op {
        Op::SnapshotMark(mark) => Some(*mark),
        _ => None,
    })
}
