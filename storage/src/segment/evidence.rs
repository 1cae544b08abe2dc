//! Collects evidence of whether the bytes at the end of a segment's valid data were once durable.
//!
//! `walk` calls this module when a scan stops. It reads the rest of the file and passes what it
//! observes to the decision table in `verdict`. It never writes.

use std::{collections::BTreeSet, ops::ControlFlow};

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, PAGE,
        end_mark::{END_MARK_LEN, EndMark, untouched_from},
        groups::{GroupNumber, changes::GroupChanges, first_marker, hard_states::LatestHardStates},
        is_zero, marker_offset, padded_end,
    },
    error::{Evidence, Result},
    fs::sectors::ranges_between,
    segment::{
        file::SegmentFile,
        flipped::{Correction, FlippedBit},
        scan::{FoundBatch, ReadContext, SearchHit, content_end, search},
        unreadable::UnreadableTail,
        verdict::{Observed, Row, Verdict, classify},
    },
};

/// The block sizes that a writer can have.
const BLOCK_LENS: [u64; 5] = [PAGE, 2 * PAGE, 4 * PAGE, 8 * PAGE, 16 * PAGE];

/// A position at which the expected batch is missing, invalid or has corrupt bodies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SuspectPoint {
    /// The end of valid data: the offset at which the expected batch should start.
    pub(crate) valid_end: u64,
    /// Whether the bytes at `valid_end` are a zero header.
    pub(crate) zero_header: bool,
    /// The expected sequence number.
    pub(crate) seq: u64,
    /// Whether all of State has been read.
    pub(crate) state_read: bool,
    /// Whether a marker must follow, because the last batch was State or changed the hard state.
    pub(crate) marker_due: bool,
}

/// The verdict on a [`SuspectPoint`], and the data found after it.
#[derive(Debug)]
pub(crate) struct Classification {
    /// The line of the verdict table that matched.
    pub(crate) row: Row,
    pub(crate) verdict: Verdict,
    pub(crate) evidence: Evidence,
    pub(crate) tail: TailScan,
    /// The batch at the suspect point as it was written, if a flipped bit is the evidence.
    pub(crate) flipped_batch: Option<FoundBatch>,
    /// The end of the batch or marker at the suspect point, if it is valid but for a flipped bit.
    pub(crate) flipped_end: Option<u64>,
    pub(crate) correction: Option<Correction>,
}

impl SegmentFile {
    /// Classifies a suspect point. `sealed` is as for [`Self::read_context`], and `latest` has the
    /// groups and hard states before that point.
    pub(crate) fn classify(
        &self,
        sealed: Option<u64>,
        at: SuspectPoint,
        latest: &LatestHardStates,
    ) -> Result<Classification> {
        let context = self.read_context(sealed);
        let end = context.end;
        let initial_synced_len = self.header.initial_synced_len;
        let before_initial_synced_len = at.valid_end < initial_synced_len || !at.state_read;
        let before_sealed_end = sealed.is_some() && at.valid_end < end;
        // If the position is already known to be durable, the search can stop at the first later
        // header.
        let known_durable = before_initial_synced_len || before_sealed_end;
        let tail_content =
            if known_durable { TailContent::Other(end) } else { self.tail_content(&context, at)? };
        let known_data_end = match tail_content {
            // In a recycled file, nonzero bytes may be stale data, so they do not count as dropped.
            TailContent::Other(content) if !self.header.recycled => content,
            _ => at.valid_end,
        };
        let mut tail = TailScan { end: known_data_end, ..TailScan::default() };
        if matches!(tail_content, TailContent::EndMark | TailContent::Other(_)) {
            search(&*self.file, context, at.valid_end, at.seq, |found| {
                tail.observe(&context, at.valid_end, found);
                let is_done = known_durable && tail.first.is_some();
                if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })
            .map_err(|e| self.io(e))?;
        }
        tail.resume_at = self.after_markers(sealed, at, &tail, latest)?;
        let untouched = match tail_content {
            // A writer only creates files of whole pages, so any other length means truncation.
            TailContent::Zeros => self.len.is_multiple_of(PAGE),
            TailContent::EndMark => tail.highest_seq.is_none_or(|seq| seq < at.seq),
            TailContent::Other(_) => false,
        };
        // Only now has every sector of the tail been read.
        let unreadable = UnreadableTail::new(self.file.lost_ranges(), at.valid_end);
        let mut observed = Observed {
            before_initial_synced_len,
            before_sealed_end,
            recorded_durable: tail.durable.is_some_and(|(_, durable)| durable >= at.seq),
            only_markers_missing: tail.resume_at.is_some(),
            untouched: untouched && !unreadable.hides_next_write(),
            marker_was_due: at.marker_due,
            is_unreadable: unreadable.is_damage(tail.known_end()),
            has_flipped_bit: false,
        };
        let mut flipped = None;
        if classify(&observed).1 == Verdict::Unproven {
            flipped = self.flipped_bit(&context, at.valid_end, at.seq)?;
        }
        let flipped_end = flipped.and_then(|bit| bit.end);
        // A damaged marker matters only if it keeps the reader from a later batch.
        flipped.take_if(|bit| bit.batch.is_none() && tail.resume_at.is_none());
        observed.has_flipped_bit = flipped.is_some();
        let (row, verdict) = classify(&observed);
        let evidence = match row {
            Row::BornEnd => Evidence::BornEnd(initial_synced_len),
            Row::SealedEnd => Evidence::SealedEnd(end),
            Row::StatedDurable => tail.durable.map_or(Evidence::Chain, |(offset, durable)| {
                Evidence::LaterBatch { offset, durable }
            }),
            Row::Zeros => Evidence::Chain,
            Row::Otherwise => match flipped {
                Some(FlippedBit { offset, bit, .. }) => Evidence::FlippedBit { offset, bit },
                None => unreadable.start().map_or(Evidence::Chain, Evidence::Unreadable),
            },
        };
        let flipped_batch = flipped.and_then(|bit| bit.batch);
        let correction = self.correction(flipped.filter(|_| verdict == Verdict::Corrupt))?;
        Ok(Classification { row, verdict, evidence, tail, flipped_batch, flipped_end, correction })
    }

    /// Returns the offset at which reading can continue if the corruption hit only markers.
    fn after_markers(
        &self,
        sealed: Option<u64>,
        at: SuspectPoint,
        tail: &TailScan,
        latest: &LatestHardStates,
    ) -> Result<Option<u64>> {
        if !at.state_read || tail.at_valid_end.is_some_and(|found| !found.header.is_marker()) {
            return Ok(None);
        }
        let last_seq = at.seq.wrapping_sub(1);
        if let Some(next) = tail.first {
            let expected = if next.header.is_marker() { last_seq } else { at.seq };
            return Ok((next.header.seq == expected).then_some(next.offset));
        }
        let initial_synced_len = self.header.initial_synced_len;
        match sealed {
            Some(end) => Ok((end <= self.len && self.last_seq == Some(last_seq)).then_some(end)),
            None => Ok(self.is_initial_marker_next(at, latest)?.then_some(initial_synced_len)),
        }
    }

    /// Returns whether only padding and one marker appear to lie between the end of valid data and
    /// the initial synced length. No later batch confirms that only a marker is lost, so the walk
    /// then reports an unproven end.
    fn is_initial_marker_next(&self, at: SuspectPoint, latest: &LatestHardStates) -> Result<bool> {
        let marker = marker_offset(at.valid_end);
        let end = self.header.initial_synced_len;
        let io = |e| self.io(e);
        if marker >= end
            || end > self.len
            || content_end(&*self.file, at.valid_end, marker).map_err(io)? > at.valid_end
        {
            return Ok(false);
        }
        let bytes = self.read(marker, BATCH_HEADER_LEN)?;
        let is_recognizable = BatchHeader::peek_any(&bytes).is_some_and(|header| {
            header.len() as u64 == end - marker
                || header.is_marker() && header.seq.wrapping_add(1) == at.seq
        });
        // The marker repeats State, which therefore gives its length. The writer's block size, to
        // which it is padded, is not recorded.
        let len = first_marker::len(self.header.format, latest);
        let has_length = BLOCK_LENS.iter().any(|&block| padded_end(marker, len, block) == end);
        Ok(is_recognizable || has_length || end - marker <= PAGE)
    }

    /// Examines the bytes from the end of valid data to the end of the file.
    fn tail_content(&self, context: &ReadContext, at: SuspectPoint) -> Result<TailContent> {
        let end_mark = if at.zero_header { self.end_mark(context, at)? } else { None };
        if end_mark == Some(true) {
            return Ok(TailContent::EndMark);
        }
        let content_end = |from, to| content_end(&*self.file, from, to).map_err(|e| self.io(e));
        // This takes unreadable sectors for garbage.
        let content = content_end(at.valid_end, context.end)?;
        if at.zero_header && content == at.valid_end {
            return Ok(TailContent::Zeros);
        }
        let unreadable = UnreadableTail::new(self.file.lost_ranges(), at.valid_end);
        if !at.zero_header || unreadable.ranges.is_empty() || unreadable.hides_next_write() {
            return Ok(TailContent::Other(content));
        }
        // The bad sectors are in unused space, unless the readable ones show a write.
        if end_mark.is_some() {
            return Ok(TailContent::EndMark);
        }
        for part in ranges_between(at.valid_end..context.end, &unreadable.ranges) {
            if content_end(part.start, part.end)? > part.start {
                return Ok(TailContent::Other(content));
            }
        }
        Ok(TailContent::Zeros)
    }

    /// Returns `None` unless the end mark of the last valid batch follows the zero header, and
    /// otherwise whether the rest of its page is zero.
    fn end_mark(&self, context: &ReadContext, at: SuspectPoint) -> Result<Option<bool>> {
        let from = at.valid_end + BATCH_HEADER_LEN as u64;
        let to = untouched_from(at.valid_end).min(context.end);
        let bytes =
            self.read(from, usize::try_from(to.saturating_sub(from)).unwrap_or_default())?;
        let mark = EndMark::decode(&bytes, context.salt, from);
        let mark = mark.filter(|mark| mark.seq.wrapping_add(1) == at.seq);
        Ok(mark.map(|_| is_zero(&bytes[END_MARK_LEN..])))
    }
}

/// The contents of a file after the end of valid data.
enum TailContent {
    /// Only zeros.
    Zeros,
    /// The last batch's end mark and zeros to the end of its page. Stale data may follow.
    EndMark,
    /// Anything else. The offset is the end of the data that is known to be present.
    Other(u64),
}

/// The results of searching a file from the end of valid data onward.
#[derive(Debug, Default)]
pub(crate) struct TailScan {
    /// The number of valid batch headers.
    pub(crate) header_count: u64,
    /// The highest sequence number in a valid header or end mark.
    highest_seq: Option<u64>,
    /// The end offset of the last nonzero byte or of the last batch with a valid header.
    pub(crate) end: u64,
    /// The offset of the header with the highest `durable` field, and that field's value.
    pub(crate) durable: Option<(u64, u64)>,
    /// The offset at which reading continues if only markers are missing.
    pub(crate) resume_at: Option<u64>,
    /// A batch exactly at the end of valid data, with a wrong sequence number or corrupt bodies.
    pub(crate) at_valid_end: Option<FoundBatch>,
    /// The first batch with a valid header strictly after the end of valid data.
    pub(crate) first: Option<FoundBatch>,
    /// The hard state changes and the group creations and removals found, in file order.
    pub(crate) hard_state_changes: Vec<GroupChanges>,
    /// The groups that wrote the batches found, or that a marker found lists as having written.
    pub(crate) groups: BTreeSet<GroupNumber>,
}

impl TailScan {
    /// Returns the end of the invalid bytes at the end of valid data, if a valid header shows it.
    fn known_end(&self) -> Option<u64> {
        self.at_valid_end.map(|at| at.end()).or(self.first.map(|next| next.offset))
    }

    fn observe(&mut self, context: &ReadContext, valid_end: u64, found: SearchHit<'_>) {
        let seq = match found {
            SearchHit::Batch(at, _) => at.header.seq,
            SearchHit::EndMark(mark) => mark.seq,
        };
        self.highest_seq = self.highest_seq.max(Some(seq));
        let SearchHit::Batch(at, bytes) = found else { return };
        self.header_count += 1;
        self.end = self.end.max(at.end());
        if self.durable.is_none_or(|(_, durable)| at.header.durable > durable) {
            self.durable = Some((at.offset, at.header.durable));
        }
        if at.offset == valid_end {
            self.at_valid_end = Some(at);
        } else if self.first.is_none() {
            self.first = Some(at);
        }
        // Of a malformed batch, only the header is evidence.
        if let Ok(changes) = context.format.changes(&at.header, bytes) {
            self.groups.extend(changes.writers());
            self.hard_state_changes.extend(changes.hard_state_changes(at.bodies.is_ok()));
        }
    }
}

#[cfg(test)]
mod tests;
