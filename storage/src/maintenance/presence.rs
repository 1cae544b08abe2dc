//! Detects that another program has removed or truncated segments of the open log, or has replaced
//! the active one.
//!
//! Writes and syncs of an unlinked file succeed, but its contents are lost when the process exits.
//! A missing sealed segment makes the next open fail. In both cases the log must not continue
//! acknowledging writes: it restores the active segment from memory if it can, and is poisoned
//! otherwise.
//!
//! The worker checks once a second, and a close checks too. Without a worker, `reclaim` does.
//! Only a definite answer counts. An error such as `EMFILE` says nothing about a file.

use std::{
    io::{self, ErrorKind},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::{
    batch::is_zero,
    core::{Core, Writer},
    error::Result,
    fs::{Access, Dir, File, Fs, read_full},
    layout::{SegmentId, segment_name},
    segment::{Segment, header::BATCHES_OFFSET, segment_path},
};

/// The sealed segments that one check looks for, besides the oldest. The checks of a
/// longer log take turns, so that their cost does not grow with it.
const SEALED_PER_CHECK: usize = 64;

/// How much of the end of the durable data is compared to tell a file from an older copy. A single
/// page would not do, because a payload can equal the zeros or the stale data that it overwrites.
const COMPARED_LEN: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct PresenceCheck {
    /// The sealed segment after which the next check continues.
    cursor: AtomicU64,
}

impl PresenceCheck {
    /// Looks for the active segment, the oldest one and up to [`SEALED_PER_CHECK`] others. Returns
    /// whether the active segment [is detached](is_detached).
    ///
    /// # Errors
    /// `Poisoned` if a sealed segment is lost.
    pub(crate) fn run(&self, core: &Core) -> Result<bool> {
        let writer = core.writer();
        writer.stream.health.check_poison()?;
        let active = Arc::clone(writer.stream.active());
        let durable_end = writer.stream.offsets().durable_end();
        let needed = writer.retention.oldest()..active.id();
        let sealed = writer.stream.chain().iter().filter(|segment| needed.contains(&segment.id()));
        // An open has already judged a segment that was shorter than its sealed length.
        let mut sealed =
            sealed.filter_map(|it| Some((it.id(), it.sealed()?.len.min(it.disk_len()))));
        let oldest = sealed.next();
        let last_checked = self.cursor.load(Ordering::Relaxed);
        let others: Vec<_> =
            sealed.filter(|&(id, _)| id > last_checked).take(SEALED_PER_CHECK).collect();
        drop(writer);
        let last = others.last().filter(|_| others.len() == SEALED_PER_CHECK);
        self.cursor.store(last.map_or(0, |&(id, _)| id), Ordering::Relaxed);
        for (id, len) in oldest.into_iter().chain(others) {
            // The log itself may have deleted the segment since the check began.
            if is_removed_or_shorter(&*core.fs, id, len)
                && let Writer { groups, stream, .. } = &*core.writer()
                && id >= groups.oldest_live(stream.active().id())
            {
                return Err(stream.poison(lost_segment(&*core.fs, id)));
            }
        }
        Ok(is_detached(&*core.fs, &active, durable_end))
    }
}

/// The reason for poisoning a log whose segment `id` is gone.
pub(crate) fn lost_segment(fs: &dyn Fs, id: SegmentId) -> String {
    format!(
        "{} was deleted, replaced or truncated by another program and its contents are lost; \
         restore the directory from a backup or a peer",
        segment_path(fs, id).display()
    )
}

fn is_removed_or_shorter(fs: &dyn Fs, id: SegmentId, len: u64) -> bool {
    // Any error but `NotFound` proves nothing, and the next check tries again.
    match fs.open(Dir::Root, &segment_name(id), Access::Read) {
        Ok(file) => file.len().is_ok_and(|found| found < len),
        Err(e) => e.kind() == ErrorKind::NotFound,
    }
}

/// Whether an open would miss data of the active segment, which is durable up to `durable_end`,
/// because it was truncated, or its name was removed or now belongs to another file.
pub(crate) fn is_detached(fs: &dyn Fs, active: &Segment, durable_end: u64) -> bool {
    // Any error but `NotFound` proves nothing, and the next check tries again.
    match fs.open(Dir::Root, &segment_name(active.id()), Access::Read) {
        Ok(named) => {
            // An open has already judged the length of a segment that it found.
            active.created_by_process && is_truncated(active, &*named, durable_end).unwrap_or(false)
                || is_replaced(&*active.file, &*named, durable_end).unwrap_or(false)
        }
        Err(e) => e.kind() == ErrorKind::NotFound,
    }
}

/// Whether the `file` of the active segment is shorter than its durable data, or was emptied. Later
/// writes extend an emptied file again, but leave a hole in place of its headers.
fn is_truncated(active: &Segment, file: &dyn File, durable_end: u64) -> io::Result<bool> {
    let len = file.len()?;
    // This proves nothing on a file system that compresses, but it makes the read rare.
    let lacks_space = len < active.preallocated_len() || file.allocated()? < len;
    Ok(len < durable_end || lacks_space && is_zero(&read_range(file, 0..BATCHES_OFFSET)?))
}

/// Whether `named` is another file than `own`, and lacks the end of its durable data. Inode numbers
/// and link counts are not reliable on every file system, so they only make the reads rare.
fn is_replaced(own: &dyn File, named: &dyn File, durable_end: u64) -> io::Result<bool> {
    let is_same_file = match own.inode()?.zip(named.inode()?) {
        Some((own, named)) => own == named,
        None => own.is_sole()?,
    };
    if is_same_file {
        return Ok(false);
    }
    let tail = |file| read_range(file, durable_end.saturating_sub(COMPARED_LEN)..durable_end);
    let expected = tail(own)?;
    // A file can differ from itself if a page is evicted after a failed writeback.
    Ok(tail(named)? != expected && tail(own)? == expected)
}

/// Reads a range of a file. Bytes past its end are zero.
fn read_range(file: &dyn File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(range.end - range.start).expect("at most 1 MiB")];
    read_full(file, &mut bytes, range.start).map(|_| bytes)
}

#[cfg(test)]
#[cfg(unix)]
mod tests;
