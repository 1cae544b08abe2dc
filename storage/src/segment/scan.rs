//! THE loop over the batches of a segment, and the search for heads beyond its end.
//!
//! ```text
//!   8192                                    X
//!   │State│marker│batch│batch│0…│marker│batch│▒▒▒▒▒▒▒│batch│00000000
//!    ╰──────────── Scan yields these ───────╯         ╰ search finds this head: evidence
//! ```
//!
//! Above: recovery, inspection and the scrubber; nobody else walks a file. Below: `batch`.
//! INVARIANT: memory is one buffer, as large as the largest batch the header allows.
//! It does not judge: why a batch at X is bad is `verdict`'s business. (FORMAT.md, "Reading".)

use std::{io, ops::ControlFlow};

use byteorder::{ByteOrder, LittleEndian as LE};

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, DecodeError,
        end_mark::{END_MARK_LEN, EndMark},
        groups::read::PlainAppend,
        is_rewrite, is_state, is_zero, magic_at, marker_offset,
    },
    fs::{File, read_full},
    segment::header::{SegmentHeader, rewrite_len_max},
};

/// Bytes read at once.
const CHUNK: usize = 256 << 10;

/// Forward reads of one file through a buffer.
pub(crate) struct BufferedReader<'a> {
    file: &'a dyn File,
    /// Nothing at or beyond this offset is read.
    limit: u64,
    buf: Vec<u8>,
    /// Offset of `buf[0]`.
    start: u64,
}

impl<'a> BufferedReader<'a> {
    pub(crate) fn new(file: &'a dyn File, limit: u64) -> Self {
        Self { file, limit, buf: Vec::new(), start: 0 }
    }

    /// `len` bytes at `offset`, or fewer before the limit.
    pub(crate) fn get(&mut self, offset: u64, len: usize) -> io::Result<&[u8]> {
        let want =
            usize::try_from(self.limit.saturating_sub(offset)).unwrap_or(usize::MAX).min(len);
        if offset < self.start || offset + want as u64 > self.start + self.buf.len() as u64 {
            let ahead = want.max(CHUNK);
            match self.load(offset, ahead) {
                // The disk may have failed in what was only read ahead.
                Err(_) if want < ahead => self.load(offset, want)?,
                loaded => loaded?,
            }
        }
        let from = usize::try_from(offset - self.start).unwrap_or(usize::MAX);
        let have = self.buf.get(from..).unwrap_or_default();
        Ok(&have[..have.len().min(want)])
    }

    fn load(&mut self, offset: u64, len: usize) -> io::Result<()> {
        let left = usize::try_from(self.limit.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = len.min(left);
        if self.buf.len() < len {
            // Memory that comes as zeros, where `resize` would write them.
            self.buf = vec![0; len];
        }
        self.buf.truncate(len);
        self.start = offset;
        match read_full(self.file, &mut self.buf, offset) {
            Ok(n) => self.buf.truncate(n),
            Err(e) => {
                self.buf.clear();
                return Err(e);
            }
        }
        Ok(())
    }
}

/// A batch whose head is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FoundBatch {
    pub(crate) offset: u64,
    pub(crate) header: BatchHeader,
    pub(crate) state: bool,
    /// Whether its bodies check too; and the entries, where it brings a run of those alone.
    pub(crate) bodies: Result<Option<PlainAppend>, DecodeError>,
}

impl FoundBatch {
    pub(crate) const fn end(&self) -> u64 {
        self.offset + self.header.len() as u64
    }
}

/// Which file, as far as reading its batches needs to know.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadContext {
    pub(crate) salt: u64,
    /// Largest batch that may stand there.
    pub(crate) batch_max: u64,
    /// End of what is read: the file's length, or P of the successor.
    pub(crate) end: u64,
    /// Each section says which group it is of.
    pub(crate) groups: bool,
}

impl ReadContext {
    pub(crate) const fn of(header: &SegmentHeader, end: u64) -> Self {
        let SegmentHeader { salt, batch_max, groups, .. } = *header;
        Self { salt, batch_max, end, groups }
    }

    /// The length limit for a batch that starts with these `sections`.
    pub(crate) fn len_max(&self, sections: &[u8]) -> u64 {
        rewrite_len_max(self.batch_max, self.groups && is_rewrite(sections))
    }
}

/// What stands where the next batch should begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanStep {
    /// A valid batch or marker of the expected sequence.
    Batch(FoundBatch),
    /// A batch of the expected sequence whose head is valid and whose bodies are not.
    BadBody(FoundBatch),
    /// No valid batch here: this is X.
    Stop(ScanEnd),
}

/// X, and what is seen there at first sight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScanEnd {
    pub(crate) offset: u64,
    /// The file or the frame ends here.
    pub(crate) at_end: bool,
    /// A zero head stands here.
    pub(crate) zero_header: bool,
}

/// Walks the batches of one segment.
pub(crate) struct Scan<'a> {
    source: BufferedReader<'a>,
    frame: ReadContext,
    /// Where the next batch should begin.
    pub(crate) offset: u64,
    /// Sequence of the last batch.
    pub(crate) seq: u64,
}

impl<'a> Scan<'a> {
    /// From `offset` on, after the batch of sequence `seq`.
    pub(crate) fn new(file: &'a dyn File, frame: ReadContext, offset: u64, seq: u64) -> Self {
        Self { source: BufferedReader::new(file, frame.end), frame, offset, seq }
    }

    /// The next batch with its bytes, or X. Does not move beyond a bad body: see [`Self::skip_to`].
    pub(crate) fn next(&mut self) -> io::Result<(ScanStep, &[u8])> {
        let here = self.offset;
        if let Some(at) = self.expected(here, false)? {
            return self.found(at);
        }
        let zero_head = is_zero(self.source.get(here, BATCH_HEADER_LEN)?);
        let marker = marker_offset(here);
        if zero_head
            && marker < self.frame.end
            && let Some(at) = self.expected(marker, true)?
        {
            return self.found(at);
        }
        let at_end = here >= self.frame.end;
        Ok((ScanStep::Stop(ScanEnd { offset: here, at_end, zero_header: zero_head }), &[]))
    }

    /// Goes on behind a batch that [`Self::next`] yielded, or at a later place after missing
    /// markers.
    pub(crate) fn skip_to(&mut self, offset: u64, seq: u64) {
        (self.offset, self.seq) = (offset, seq);
    }

    fn found(&mut self, at: FoundBatch) -> io::Result<(ScanStep, &[u8])> {
        if at.bodies.is_ok() {
            self.skip_to(at.end(), at.header.seq);
        }
        let bytes = self.source.get(at.offset, at.header.len())?;
        Ok((if at.bodies.is_ok() { ScanStep::Batch(at) } else { ScanStep::BadBody(at) }, bytes))
    }

    fn expected(&mut self, offset: u64, only_marker: bool) -> io::Result<Option<FoundBatch>> {
        let Some(at) = batch_at(&mut self.source, &self.frame, offset)? else { return Ok(None) };
        let stands_still = at.state || at.header.is_marker();
        let seq = if stands_still { self.seq } else { self.seq.wrapping_add(1) };
        let fits = at.header.seq == seq && (!only_marker || at.header.is_marker());
        Ok(fits.then_some(at))
    }
}

/// The valid head at `offset`, if one is there, with its bodies checked.
pub(crate) fn batch_at(
    source: &mut BufferedReader<'_>,
    frame: &ReadContext,
    offset: u64,
) -> io::Result<Option<FoundBatch>> {
    let Some(head) = BatchHeader::peek(source.get(offset, BATCH_HEADER_LEN)?, frame.salt, offset)
    else {
        return Ok(None);
    };
    let len = head.len() as u64;
    let is_too_long = len > frame.batch_max
        && len > frame.len_max(source.get(offset + BATCH_HEADER_LEN as u64, 2)?);
    if is_too_long || offset + len > frame.end {
        return Ok(None);
    }
    // The head alone first: a forged length makes nobody read a body.
    let sections = source.get(offset, head.metadata_len())?;
    let plausible = sections.get(BATCH_HEADER_LEN..).is_some_and(|s| head.is_plausible(s));
    if !plausible || !head.is_crc_valid(sections, frame.salt, offset) {
        return Ok(None);
    }
    let state = is_state(&sections[BATCH_HEADER_LEN..]);
    let bytes = source.get(offset, head.len())?;
    let bodies = frame.verify_bodies(&head, bytes);
    Ok(Some(FoundBatch { offset, header: head, state, bodies }))
}

/// What a search finds.
pub(crate) enum SearchHit<'a> {
    /// A valid head, and the bytes of its batch.
    Batch(FoundBatch, &'a [u8]),
    EndMark(EndMark),
}

/// Everything valid from X to the end of the file: the evidence.
///
/// The bodies of valid heads are stepped over. A sequence that the rest of the file could not hold is no
/// head. Ends when `each` says so.
pub(crate) fn search(
    file: &dyn File,
    frame: ReadContext,
    from: u64,
    seq: u64,
    mut each: impl FnMut(SearchHit<'_>) -> ControlFlow<()>,
) -> io::Result<()> {
    let mut source = BufferedReader::new(file, frame.end);
    let mut offset = from.next_multiple_of(8);
    while offset + END_MARK_LEN as u64 <= frame.end {
        let window = source.get(offset, CHUNK.min(64 << 10))?;
        if window.len() < END_MARK_LEN {
            break;
        }
        match candidate(window, frame.salt, offset) {
            None => offset += (window.len() - END_MARK_LEN + 8) as u64 & !7,
            Some(skip) => {
                offset += skip as u64;
                let room = (frame.end - offset) / BATCH_HEADER_LEN as u64 + 1;
                match batch_at(&mut source, &frame, offset)? {
                    Some(at) if at.header.seq <= seq.saturating_add(room) => {
                        let bytes = source.get(offset, at.header.len())?;
                        if each(SearchHit::Batch(at, bytes)).is_break() {
                            return Ok(());
                        }
                        offset = at.end();
                    }
                    _ => {
                        let bytes = source.get(offset, END_MARK_LEN)?;
                        let mark = EndMark::decode(bytes, frame.salt, offset);
                        if mark.is_some_and(|mark| each(SearchHit::EndMark(mark)).is_break()) {
                            return Ok(());
                        }
                        offset += 8;
                    }
                }
            }
        }
    }
    Ok(())
}

/// The first multiple of 8 in `window` at which the first word of a head or of an end mark stands.
fn candidate(window: &[u8], salt: u64, offset: u64) -> Option<usize> {
    let last = window.len() - END_MARK_LEN;
    (0..=last).step_by(8).find(|&at| {
        let (word, magic) = (LE::read_u32(&window[at..]), magic_at(salt, offset + at as u64));
        word == magic || word == !magic
    })
}

/// End of the last byte other than zero between `from` and `end`; `from` where there is none.
pub(crate) fn content_end(file: &dyn File, from: u64, end: u64) -> io::Result<u64> {
    let mut source = BufferedReader::new(file, end);
    let (mut offset, mut content) = (from, from);
    while offset < end {
        let bytes = source.get(offset, CHUNK)?;
        if bytes.is_empty() {
            break;
        }
        if !is_zero(bytes) {
            let last = bytes.iter().rposition(|&byte| byte != 0).unwrap_or(0);
            content = offset + last as u64 + 1;
        }
        offset += bytes.len() as u64;
    }
    Ok(content)
}

#[cfg(test)]
pub(crate) mod test_segment;
#[cfg(test)]
mod tests;
