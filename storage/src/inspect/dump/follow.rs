//! Continues a dump while the log is being written, like `tail -f`.
//!
//! A batch is emitted as soon as it is complete in the file, whether or not it is durable. When a
//! successor appears, the current segment is read up to its sealed length and the dump continues in
//! the successor. Batches that an open or a rotation copies from the end of the old segment
//! to the new one are therefore shown twice.
//!
//! A poll reads only valid batches. If one is missing before the sealed length, or if nothing
//! arrives for a while, the segment is walked as in a dump, which reports damage and continues after
//! it. That reads the whole segment, so it becomes rarer while the log is idle.
//!
//! INVARIANT: memory use is that of a dump, and no file stays open between polls.

use std::{io, ops::ControlFlow};

use super::{DumpOptions, Polled, ResumePoint, RowEmitter, RowVisitor, add_damage, dump_to};
use crate::{
    assess::finding::ReadFailure,
    directory::list_files,
    error::{Error, Result},
    fs::Fs,
    inspect::{changed::is_deleted, report::VerifyReport},
    layout::SegmentId,
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, SegmentHeader},
        scan::{Scan, ScanStep},
        segment_path,
        walk::WalkEvent,
    },
};

/// The active segment is walked after this many polls without new data, and after each doubling.
const IDLE_POLLS_MIN: u64 = 16;

/// Dumps the log in `fs` as [`dump`](super::dump) does, then follows new writes until `each` or
/// `wait` breaks. `wait` is called whenever there is no new data. It gets the read failures so far,
/// which include the segments that were deleted before they could be read.
///
/// # Errors
/// As [`dump`](super::dump).
pub fn follow(
    fs: &dyn Fs,
    options: &DumpOptions,
    each: RowVisitor<'_>,
    wait: &mut dyn FnMut(&[ReadFailure]) -> ControlFlow<()>,
) -> Result<VerifyReport> {
    let (mut report, position, emitter) = dump_to(fs, options, each)?;
    let Some(mut at) = position else { return Ok(report) };
    // `tail` limits only the existing entries, not the new ones.
    let options = DumpOptions { tail: None, ..options.clone() };
    let emitter = RowEmitter { options, removals: Default::default(), ..emitter };
    let mut follower = Follower { fs, emitter, troubles: &mut report.troubles, idle_count: 0 };
    while let ControlFlow::Continue(next) = follower.poll(at)? {
        debug_assert!(
            (next.segment, next.offset) >= (at.segment, at.offset),
            "the dump went back from {at:?} to {next:?}"
        );
        follower.idle_count = if next == at { follower.idle_count + 1 } else { 0 };
        if next == at && wait(follower.troubles).is_break() {
            break;
        }
        at = next;
    }
    let damage = follower.emitter.damage;
    add_damage(&mut report, damage);
    Ok(report)
}

struct Follower<'a> {
    fs: &'a dyn Fs,
    emitter: RowEmitter<'a>,
    troubles: &'a mut Vec<ReadFailure>,
    /// The number of consecutive polls that found nothing.
    idle_count: u64,
}

impl Follower<'_> {
    /// Emits the rows that one segment has after `at`.
    fn poll(&mut self, at: ResumePoint) -> Polled {
        // Check for a successor first. If one exists, it records this segment's final length.
        let next = self.successor(at.segment)?;
        let predecessor = next.and_then(|next| next.predecessor);
        let sealed = predecessor.filter(|record| record.id == at.segment);
        let sealed_len = sealed.map(|record| record.sealed_len);
        let file = SegmentFile::open(self.fs, at.segment).map(|file| file.sealed_by(sealed));
        let polled = match file.and_then(|file| self.read(&file, sealed_len, at)) {
            Err(_) if is_deleted(self.fs, at.segment) => ControlFlow::Continue(at),
            polled => polled?,
        };
        let reached = polled.continue_value().zip(sealed_len);
        if reached.is_some_and(|(end, len)| end.offset < len) && is_deleted(self.fs, at.segment) {
            self.report_deleted(at.segment);
        }
        if let Some(skipped) = predecessor.filter(|record| record.id > at.segment) {
            self.report_deleted(skipped.id);
        }
        let Some(SegmentHeader { id: segment, .. }) = next else { return Ok(polled) };
        let seq = predecessor.map_or(0, |record| record.last_seq);
        let start = ResumePoint { segment, offset: BATCHES_OFFSET, seq, is_at_damage: false };
        Ok(polled.map_continue(|_| start))
    }

    fn read(&mut self, file: &SegmentFile, sealed_len: Option<u64>, from: ResumePoint) -> Polled {
        let ControlFlow::Continue(at) = self.read_valid(file, sealed_len, from)? else {
            return Ok(ControlFlow::Break(()));
        };
        let may_be_at_damage = match sealed_len {
            Some(sealed_len) => at.offset < sealed_len,
            None => self.idle_count >= IDLE_POLLS_MIN && self.idle_count.is_power_of_two(),
        };
        if !may_be_at_damage {
            return Ok(ControlFlow::Continue(at));
        }
        let unseen_offset = at.offset + u64::from(at.is_at_damage);
        let (flow, ending) = self.emitter.walk(file, sealed_len, unseen_offset)?;
        let after = ResumePoint::after(at.segment, &ending);
        Ok(flow.map_continue(|()| if after.offset < at.offset { at } else { after }))
    }

    /// Emits batches up to the first one that is invalid, which may be a write in progress.
    fn read_valid(&mut self, file: &SegmentFile, end: Option<u64>, mut at: ResumePoint) -> Polled {
        let context = file.read_context(end);
        let mut scan = Scan::new(&*file.file, context, at.offset, at.seq);
        while let (ScanStep::Batch(batch), bytes) = scan.next().map_err(|e| file.io(e))? {
            let event = if batch.state {
                let state = context.format.state(&batch.header, bytes);
                state.map(|state| WalkEvent::State(&batch, state))
            } else {
                let changes = context.format.changes(&batch.header, bytes);
                changes.map(|changes| WalkEvent::Batch(&batch, bytes, changes))
            };
            let Ok(event) = event else { break };
            if self.emitter.on_event(file, event).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            (at.offset, at.seq, at.is_at_damage) = (batch.end(), batch.header.seq, false);
        }
        Ok(ControlFlow::Continue(at))
    }

    /// Returns the header of the oldest readable segment after `id`.
    fn successor(&mut self, id: SegmentId) -> Result<Option<SegmentHeader>> {
        let found = list_files(self.fs)?;
        for (&segment, _) in found.segments.range(id.saturating_add(1)..) {
            match SegmentFile::open(self.fs, segment) {
                Ok(file) => return Ok(Some(file.header)),
                // If the dump needed it, the next segment names it.
                Err(_) if is_deleted(self.fs, segment) => {}
                Err(e) if e.shows_loss() => self.report(segment, &e),
                Err(e) => return Err(e),
            }
        }
        Ok(None)
    }

    fn report_deleted(&mut self, id: SegmentId) {
        let why = "it was deleted before it could be read, so rows up to its end are missing";
        self.report(id, &Error::io("read", segment_path(self.fs, id), io::Error::other(why)));
    }

    /// Records that a segment cannot be read, unless that is known.
    fn report(&mut self, id: SegmentId, error: &Error) {
        let path = segment_path(self.fs, id);
        if !self.troubles.iter().any(|known| known.concerns(&path)) {
            self.troubles.push(ReadFailure::new(path, error));
        }
    }
}
