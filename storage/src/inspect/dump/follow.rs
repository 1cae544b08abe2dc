//! Continues a dump while the log is being written, like `tail -f`.
//!
//! A batch is emitted as soon as it is complete in the file, whether or not it is durable. When a
//! successor appears, the current segment is read up to its sealed length and the dump continues in
//! the successor. Batches that a restart copies to the new segment are therefore shown twice.
//!
//! INVARIANT: memory use is one batch, and no file stays open between polls.

use std::ops::ControlFlow;

use super::{DumpOptions, ResumePoint, Row, RowEmitter, dump_to};
use crate::{
    batch::groups::GroupNumber,
    directory::look,
    error::Result,
    fs::Fs,
    inspect::group_filter::{bytes_concern, state},
    segment::{
        file::SegmentFile,
        header::BATCHES_OFFSET,
        scan::{Scan, ScanStep},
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
    each: &mut dyn FnMut(Row<'_>) -> ControlFlow<()>,
    wait: &mut dyn FnMut() -> ControlFlow<()>,
) -> Result<()> {
    let (report, position) = dump_to(fs, options, each)?;
    let Some(mut at) = position else { return Ok(()) };
    let group = report.number_of(options.group);
    // `tail` limits only the existing entries, not the new ones.
    let options = DumpOptions { tail: None, ..options.clone() };
    loop {
        match step(fs, (&options, group), at, each)? {
            FollowStep::Enough => return Ok(()),
            FollowStep::On(next) => at = next,
            FollowStep::Nothing if wait().is_break() => return Ok(()),
            FollowStep::Nothing => {}
        }
    }
}

enum FollowStep {
    /// The callback asked to stop.
    Enough,
    /// Batches were emitted or a new segment was reached. Continue from this point.
    On(ResumePoint),
    Nothing,
}

fn step(
    fs: &dyn Fs,
    (options, group): (&DumpOptions, GroupNumber),
    from: ResumePoint,
    each: &mut dyn FnMut(Row<'_>) -> ControlFlow<()>,
) -> Result<FollowStep> {
    // Check for a successor first. If one exists, it records this segment's final length.
    let next = successor(fs, from.segment)?;
    let segment = match SegmentFile::open_any(fs, from.segment) {
        Ok(segment) => segment,
        Err(e) if e.is_not_found() => {
            return Ok(next.map_or(FollowStep::Nothing, |next| FollowStep::On(next.at)));
        }
        Err(e) => return Err(e),
    };
    let context = segment.read_context(next.as_ref().and_then(|next| next.sealed));
    let mut damage = Vec::new();
    let mut emitter = RowEmitter {
        options,
        group,
        segment: from.segment,
        fs,
        each,
        findings: &mut damage,
        live: true,
    };
    let mut at = from;
    let mut scan = Scan::new(&*segment.file, context, at.offset, at.seq);
    loop {
        let (step, bytes) = scan.next().map_err(|e| segment.io(e))?;
        // Anything other than a valid batch is a write in progress or the end of the data.
        let ScanStep::Batch(batch) = step else { break };
        let mut flow = ControlFlow::Continue(());
        if batch.state {
            if let Some(state) = state(&context, group, (&batch.header, bytes)) {
                flow = emitter.batch(&batch);
                flow = if flow.is_continue() { emitter.state(&batch, &state) } else { flow };
            }
        } else if bytes_concern(&context, group, (&batch.header, bytes)) {
            flow = emitter.batch(&batch);
            if flow.is_continue() {
                flow = emitter.sections(&context, (&batch, bytes), &[]);
            }
        }
        if flow.is_break() {
            return Ok(FollowStep::Enough);
        }
        at = ResumePoint { offset: batch.end(), seq: batch.header.seq, ..at };
    }
    let ended = next.filter(|next| next.sealed.is_none_or(|end| at.offset >= end));
    Ok(match ended {
        Some(next) => FollowStep::On(next.at),
        None if at.offset > from.offset => FollowStep::On(at),
        None => FollowStep::Nothing,
    })
}

/// The segment that follows the current one.
struct NextSegment {
    at: ResumePoint,
    /// The sealed length of the current segment, or `None` if its direct successor is gone.
    sealed: Option<u64>,
}

fn successor(fs: &dyn Fs, id: u64) -> Result<Option<NextSegment>> {
    let found = look(fs)?;
    for &newer in found.segments.range(id.saturating_add(1)..).map(|(newer, _)| newer) {
        // Skip a segment that was just deleted or is unreadable.
        let Ok(opened) = SegmentFile::open_any(fs, newer) else { continue };
        let named = opened.header.predecessor;
        let seq = named.map_or(0, |named| named.last_seq);
        let at = ResumePoint { segment: newer, offset: BATCHES_OFFSET, seq };
        let sealed = named.filter(|named| named.id == id).map(|named| named.sealed_len);
        return Ok(Some(NextSegment { at, sealed }));
    }
    Ok(None)
}
