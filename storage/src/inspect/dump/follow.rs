//! Continues a dump while the log is being written, like `tail -f`.
//!
//! A batch is emitted as soon as it is complete in the file, whether or not it is durable. When a
//! successor appears, the current segment is read up to its sealed length and the dump continues in
//! the successor. Batches that an open or a staged rotation copies from the end of the old segment
//! to the new one are therefore shown twice.
//!
//! INVARIANT: memory use is one batch, and no file stays open between polls.

use std::ops::ControlFlow;

use super::{DumpOptions, DumpRow, ResumePoint, RowEmitter, dump_to};
use crate::{
    directory::list_files,
    error::{Result, unless_lost},
    fs::Fs,
    layout::SegmentId,
    segment::{
        file::SegmentFile,
        header::BATCHES_OFFSET,
        scan::{Scan, ScanStep},
        walk::WalkEvent,
    },
};

/// Dumps the log in `fs`, then follows new writes until `each` or `wait` breaks. `wait` is called
/// whenever there is no new data.
///
/// # Errors
/// As [`dump`](super::dump).
pub fn follow(
    fs: &dyn Fs,
    options: &DumpOptions,
    each: &mut dyn FnMut(DumpRow<'_>) -> ControlFlow<()>,
    wait: &mut dyn FnMut() -> ControlFlow<()>,
) -> Result<()> {
    let (report, position, codec) = dump_to(fs, options, each)?;
    let Some(mut at) = position else { return Ok(()) };
    // `tail` limits only the existing entries, not the new ones.
    let options = DumpOptions { tail: None, ..options.clone() };
    let mut emitter = RowEmitter::new(&options, &report, &codec, each);
    while let ControlFlow::Continue(next) = poll(fs, &mut emitter, at)? {
        debug_assert!(
            (next.segment, next.offset) >= (at.segment, at.offset),
            "the dump went back from {at:?} to {next:?}"
        );
        if next == at && wait().is_break() {
            break;
        }
        at = next;
    }
    Ok(())
}

/// Emits the batches that one segment has after `at`, and returns the point to continue from.
fn poll(
    fs: &dyn Fs,
    emitter: &mut RowEmitter<'_, '_>,
    mut at: ResumePoint,
) -> Result<ControlFlow<(), ResumePoint>> {
    // Check for a successor first. If one exists, it records this segment's final length.
    let next = successor(fs, at.segment)?;
    let file = match SegmentFile::open(fs, at.segment) {
        Err(e) if e.is_not_found() => {
            return Ok(ControlFlow::Continue(next.map_or(at, |next| next.at)));
        }
        other => other?,
    };
    let context = file.read_context(next.as_ref().and_then(|next| next.sealed));
    let mut scan = Scan::new(&*file.file, context, at.offset, at.seq);
    // Anything other than a valid batch is a write in progress or the end of the data.
    while let (ScanStep::Batch(batch), bytes) = scan.next().map_err(|e| file.io(e))? {
        let event = if batch.state {
            context.format.state(&batch.header, bytes).map(|state| WalkEvent::State(&batch, state))
        } else {
            let changes = context.format.changes(&batch.header, bytes);
            changes.map(|changes| WalkEvent::Batch(&batch, bytes, changes))
        };
        // A malformed batch has no rows to show. A verification reports it.
        if event.is_ok_and(|event| emitter.on_event(&file, event).is_break()) {
            return Ok(ControlFlow::Break(()));
        }
        at = ResumePoint { offset: batch.end(), seq: batch.header.seq, ..at };
    }
    let ended = next.filter(|next| next.sealed.is_none_or(|end| at.offset >= end));
    Ok(ControlFlow::Continue(ended.map_or(at, |next| next.at)))
}

/// The segment that follows the current one.
struct NextSegment {
    at: ResumePoint,
    /// The sealed length of the current segment, or `None` if its direct successor is gone.
    sealed: Option<u64>,
}

fn successor(fs: &dyn Fs, id: SegmentId) -> Result<Option<NextSegment>> {
    let found = list_files(fs)?;
    for &newer in found.segments.range(id.saturating_add(1)..).map(|(newer, _)| newer) {
        // Skip a segment that was just deleted or is unreadable.
        let Some(opened) = unless_lost(SegmentFile::open(fs, newer))? else { continue };
        let at = ResumePoint { segment: newer, offset: BATCHES_OFFSET, seq: opened.first_seq() };
        let record = opened.header.predecessor.filter(|record| record.id == id);
        let sealed = record.map(|record| record.sealed_len);
        return Ok(Some(NextSegment { at, sealed }));
    }
    Ok(None)
}
