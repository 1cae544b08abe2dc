//! Iterates over the batches of a segment, and searches for batch headers past the valid data.
//!
//! ```text
//!   8192                                     end of valid data
//!   │State│marker│batch│batch│0…│marker│batch│▒▒▒▒▒▒▒│batch│00000000
//!    ╰──────────── Scan yields these ───────╯         ╰ search finds this header
//! ```
//!
//! Recovery, inspection and the scrubber all read segments through this module. It only reports
//! where the valid data ends; `verdict` decides why. See "Reading" in `docs/format.md`.
//!
//! INVARIANT: memory use is one buffer, sized for a read-ahead chunk or the largest allowed batch.

use std::{borrow::Cow, io, ops::ControlFlow};

use byteorder::{ByteOrder, LittleEndian as LE};

use crate::{
    batch::{
        BATCH_HEADER_LEN, BadBodies, BatchHeader, DecodeError, Format, PlainAppend, digest,
        end_mark::{END_MARK_LEN, EndMark},
        is_rewrite, is_state, is_zero, magic_at, marker_offset,
        mend::{erase_bodies, mend_bodies},
    },
    envelope::Mode,
    fs::{File, SECTOR, read_full, shows_loss},
    segment::header::SegmentHeader,
};

/// The number of bytes to read ahead.
pub(crate) const CHUNK: usize = 256 << 10;

/// The bytes that a [`BufferedReader`] has read. They can outlive it.
#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    /// The file offset of the first byte.
    start: u64,
}

impl Buffer {
    /// The bytes from `offset` on.
    #[inline]
    fn tail(&self, offset: u64) -> &[u8] {
        let skipped = offset.checked_sub(self.start).and_then(|len| usize::try_from(len).ok());
        skipped.and_then(|len| self.bytes.get(len..)).unwrap_or_default()
    }
}

/// A read-ahead buffer for sequential reads of one file.
pub(crate) struct BufferedReader<'a> {
    file: &'a dyn File,
    /// Nothing at or beyond this offset is read.
    limit: u64,
    buffer: Buffer,
    /// See [`Scan::in_steps`].
    step: Option<usize>,
}

impl<'a> BufferedReader<'a> {
    pub(crate) fn new(file: &'a dyn File, limit: u64) -> Self {
        Self { file, limit, buffer: Buffer::default(), step: None }
    }

    /// Returns a reader that has `bytes` at `start`, and nothing after it.
    pub(super) fn holding(file: &'a dyn File, start: u64, bytes: Vec<u8>) -> Self {
        let limit = start + bytes.len() as u64;
        Self { file, limit, buffer: Buffer { bytes, start }, step: None }
    }

    /// Returns `len` bytes at `offset`, or fewer at the limit or the end of the file.
    pub(crate) fn get(&mut self, offset: u64, len: usize) -> io::Result<&[u8]> {
        let want =
            usize::try_from(self.limit.saturating_sub(offset)).unwrap_or(usize::MAX).min(len);
        let have = self.buffer.tail(offset).len();
        if have < want {
            let kept = if self.step.is_some() { have } else { 0 };

            let ahead = want.max(kept + self.step.unwrap_or(CHUNK));
            match self.load(offset, ahead, kept) {
                // The error may be in the read-ahead range, so retry with only the requested bytes.
                Err(_) if want < ahead => self.load(offset, want, 0)?,
                loaded => loaded?,
            }
        }
        let have = self.buffer.tail(offset);
        Ok(&have[..have.len().min(want)])
    }

    /// Buffers `len` bytes at `offset`. The first `kept` of them are at the end of the buffer.
    fn load(&mut self, offset: u64, len: usize, kept: usize) -> io::Result<()> {
        let left = usize::try_from(self.limit.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = len.min(left);
        let Buffer { bytes, start } = &mut self.buffer;
        if kept > 0 {
            let from = bytes.len() - kept;
            bytes.copy_within(from.., 0);
        } else if bytes.len() < len {
            // A new allocation can use pre-zeroed pages; `resize` would write the zeros.
            *bytes = vec![0; len];
        }
        bytes.resize(len, 0);
        *start = offset;
        let read = read_full(self.file, &mut bytes[kept..], offset + kept as u64);
        bytes.truncate(read.as_ref().map_or(0, |len| kept + len));
        read.map(drop)
    }
}

/// A batch whose header is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FoundBatch {
    pub(crate) offset: u64,
    pub(crate) header: BatchHeader,
    /// Whether the batch is part of State.
    pub(crate) state: bool,
    /// The result of verifying the bodies, with the decoded batch if it is a [`PlainAppend`].
    pub(crate) bodies: Result<Option<PlainAppend>, DecodeError>,
}

impl FoundBatch {
    pub(crate) const fn end(&self) -> u64 {
        self.offset + self.header.len() as u64
    }

    /// Returns the batch's `bytes` for a copy. That gets a new digest, so its CRCs must show all damage.
    pub(crate) fn bytes_to_copy<'a>(&self, bytes: &'a [u8]) -> Cow<'a, [u8]> {
        let mut bytes = Cow::Borrowed(bytes);
        if self.bodies == Err(DecodeError::AllBodies) {
            erase_bodies(&self.header, bytes.to_mut());
        }
        bytes
    }

    /// Returns the sequence number of the batch before this one. State and markers reuse it.
    pub(crate) const fn prev_seq(&self) -> u64 {
        let reuses_seq = self.state || self.header.is_marker();
        if reuses_seq { self.header.seq } else { self.header.seq.wrapping_sub(1) }
    }
}

/// The parameters needed to read and validate the batches of one segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadContext {
    pub(crate) salt: u64,
    /// The maximum length of a batch other than a rewrite.
    batch_max: u64,
    /// The maximum length of a batch of rewritten entries.
    rewrite_max: u64,
    /// The offset at which reading stops: the file length or the sealed length.
    pub(crate) end: u64,
    pub(crate) format: Format,
    pub(crate) mode: Mode,
    pub(crate) has_digests: bool,
    /// If false, all bodies and digests count as valid, and the caller must verify what it uses.
    verifies_bodies: bool,
}

impl ReadContext {
    pub(crate) fn of(header: &SegmentHeader, end: u64) -> Self {
        let SegmentHeader { salt, batch_max, format, has_digests, .. } = *header;
        let rewrite_max = header.read_len_max();
        let mode = header.mode();
        Self { salt, batch_max, rewrite_max, end, format, mode, has_digests, verifies_bodies: true }
    }

    pub(crate) const fn without_bodies(self) -> Self {
        Self { verifies_bodies: false, ..self }
    }

    /// The length limit for a batch that starts with these `sections`. Two bytes of them suffice.
    pub(crate) fn len_max(&self, sections: &[u8]) -> u64 {
        if is_rewrite(sections) { self.rewrite_max } else { self.batch_max }
    }

    /// Returns whether the complete batch `bytes` matches its digest, if the segment has digests.
    pub(crate) fn matches_digest(&self, header: &BatchHeader, bytes: &[u8]) -> bool {
        !self.has_digests || header.digest == digest::of(self.salt, &[bytes])
    }

    /// Whether only a digest shows that a body is not an older one. An encrypted one shows that itself.
    pub(crate) fn relies_on_digests(&self) -> bool {
        self.has_digests && self.mode != Mode::Encrypted
    }

    /// Returns whether the bodies of the complete batch `bytes` that match their CRCs are intact.
    pub(crate) fn trusts_crcs(&self, header: &BatchHeader, bytes: &[u8]) -> bool {
        !self.relies_on_digests() || self.matches_digest(header, bytes) || {
            let mut mended = bytes.to_vec();
            mend_bodies(self.format, header, &mut mended);
            self.matches_digest(header, &mended)
        }
    }

    /// Returns the bodies of a damaged batch that must not be used.
    pub(crate) fn bad_bodies(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<BadBodies, DecodeError> {
        self.format.unusable_bodies(self.mode, (header, bytes), self.trusts_crcs(header, bytes))
    }
}

/// The result of reading at the offset where the next batch should start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanStep {
    /// A valid batch or marker with the expected sequence number.
    Batch(FoundBatch),
    /// The expected batch, with a valid header but invalid sections or bodies.
    BadBody(FoundBatch),
    /// The expected batch is not there, so the valid data ends at [`Scan::offset`]. `zero_header`
    /// tells whether the next 40 bytes, or as many as remain, are zero.
    Stop { zero_header: bool },
}

/// A cursor over the batches of one segment.
pub(crate) struct Scan<'a> {
    reader: BufferedReader<'a>,
    context: ReadContext,
    /// The offset at which the next batch should start.
    pub(crate) offset: u64,
    /// The sequence number of the last batch.
    pub(crate) seq: u64,
    /// The last batch, if it is part of State.
    last_state: Option<FoundBatch>,
}

impl<'a> Scan<'a> {
    /// Starts a scan at `offset`, after the batch with sequence number `seq`.
    pub(crate) fn new(file: &'a dyn File, context: ReadContext, offset: u64, seq: u64) -> Self {
        let reader = BufferedReader::new(file, context.end);
        Self { reader, context, offset, seq, last_state: None }
    }

    /// Reads `len` bytes at a time, or the rest of a longer batch, and reads no byte twice. The file
    /// must not change meanwhile.
    pub(crate) fn in_steps(mut self, len: u64) -> Self {
        self.reader.step = usize::try_from(len).ok();
        self
    }

    /// Exchanges the buffer with that of an earlier or a later scan of the same file.
    pub(crate) const fn swap_buffer(&mut self, other: &mut Buffer) {
        std::mem::swap(&mut self.reader.buffer, other);
    }

    /// Returns the next step and the batch's bytes. The cursor does not advance past a batch with
    /// invalid bodies; use [`Self::skip_to`] for that.
    pub(crate) fn next(&mut self) -> io::Result<(ScanStep, &[u8])> {
        let here = self.offset;
        if let Some(at) = self.expected(here, false)? {
            return self.found(at);
        }
        let zero_header = is_zero(self.reader.get(here, BATCH_HEADER_LEN)?);
        let marker = marker_offset(here);
        if zero_header
            && marker < self.context.end
            && !self.is_inside_state()?
            && let Some(at) = self.expected(marker, true)?
        {
            return self.found(at);
        }
        Ok((ScanStep::Stop { zero_header }, &[]))
    }

    /// Moves the cursor to `offset`, after the batch with sequence number `seq`.
    pub(crate) fn skip_to(&mut self, offset: u64, seq: u64) {
        self.offset = offset;
        self.seq = seq;
    }

    /// Moves the cursor to a later batch with a readable, valid header. Returns false if there is
    /// none. The steps over unreadable bytes double, so a few batches after those may be skipped.
    ///
    /// # Errors
    /// One that shows no loss.
    pub(crate) fn skip_damage(&mut self) -> io::Result<bool> {
        let mut distance = 8;
        while self.offset + distance < self.context.end {
            match next_batch(&mut self.reader, &self.context, self.offset + distance) {
                Ok(Some(at)) => {
                    self.skip_to(at.offset, at.prev_seq());
                    return Ok(true);
                }
                Ok(None) => break,
                Err(e) if !shows_loss(&e) => return Err(e),
                Err(_) => distance = SECTOR.max(2 * distance),
            }
        }
        Ok(false)
    }

    /// Discards the buffered bytes, so that the next step reads the file again.
    pub(crate) fn discard_buffer(&mut self) {
        self.reader.buffer.bytes.clear();
    }

    /// Returns whether another State batch must follow. All of them have the sequence number of the
    /// first marker, so that number cannot show that zeros have replaced one.
    fn is_inside_state(&mut self) -> io::Result<bool> {
        let Some(at) = self.last_state else { return Ok(false) };
        let bytes = self.reader.get(at.offset, at.header.len())?;
        Ok(bytes.len() == at.header.len() && self.context.format.continues_state(&at.header, bytes))
    }

    /// Returns the step for the batch `at`, and advances past it if its bodies are valid.
    fn found(&mut self, at: FoundBatch) -> io::Result<(ScanStep, &[u8])> {
        self.last_state = at.state.then_some(at);
        if at.bodies.is_ok() {
            self.skip_to(at.end(), at.header.seq);
        }
        let bytes = self.reader.get(at.offset, at.header.len())?;
        Ok((if at.bodies.is_ok() { ScanStep::Batch(at) } else { ScanStep::BadBody(at) }, bytes))
    }

    /// Returns the batch at `offset` if its header is valid and it has the expected sequence
    /// number. With `only_marker`, it must also be a marker.
    fn expected(&mut self, offset: u64, only_marker: bool) -> io::Result<Option<FoundBatch>> {
        let Some(at) = batch_at(&mut self.reader, &self.context, offset)? else { return Ok(None) };
        let is_expected = at.prev_seq() == self.seq && (!only_marker || at.header.is_marker());
        Ok(is_expected.then_some(at))
    }
}

/// Reads the batch at `offset` and verifies its bodies. Returns `None` if the header is invalid.
///
/// That includes a batch that matches all its CRCs, but not its digest. Some of its sectors then hold
/// what the file had before, and nothing shows which.
#[inline]
pub(crate) fn batch_at(
    reader: &mut BufferedReader<'_>,
    context: &ReadContext,
    offset: u64,
) -> io::Result<Option<FoundBatch>> {
    let front = reader.get(offset, BATCH_HEADER_LEN)?;
    let Some(header) = BatchHeader::peek(front, context.salt, offset) else { return Ok(None) };
    let len = header.len() as u64;
    let is_too_long = len > context.batch_max
        && len > context.len_max(reader.get(offset + BATCH_HEADER_LEN as u64, 2)?);
    if is_too_long || offset + len > context.end || header.digest != 0 && !context.has_digests {
        return Ok(None);
    }
    // Verify the header CRC first, so that a forged length cannot cause a large read of bodies.
    let sections = reader.get(offset, header.metadata_len())?;
    let plausible = sections.get(BATCH_HEADER_LEN..).is_some_and(|s| header.is_plausible(s));
    if !plausible || !header.is_crc_valid(sections, context.salt, offset) {
        return Ok(None);
    }
    let state = is_state(&sections[BATCH_HEADER_LEN..]);
    let bytes = reader.get(offset, header.len())?;
    if !context.verifies_bodies {
        return Ok(Some(FoundBatch { offset, header, state, bodies: Ok(None) }));
    }
    let mut bodies = context.format.verify_bodies(context.mode, &header, bytes);
    if bodies.is_ok() && !context.matches_digest(&header, bytes) {
        return Ok(None);
    }
    if matches!(bodies, Err(DecodeError::BodyChecksum)) && !context.trusts_crcs(&header, bytes) {
        bodies = Err(DecodeError::AllBodies);
    }
    Ok(Some(FoundBatch { offset, header, state, bodies }))
}

/// Returns the first batch with a valid header at or after `offset`, whatever its sequence number.
pub(crate) fn next_batch(
    reader: &mut BufferedReader<'_>,
    context: &ReadContext,
    mut offset: u64,
) -> io::Result<Option<FoundBatch>> {
    loop {
        if let Some(at) = batch_at(reader, context, offset)? {
            return Ok(Some(at));
        }
        let Some(next) = next_magic(reader, context.salt, offset + 8)? else { return Ok(None) };
        offset = next;
    }
}

/// A record that [`search`] found.
pub(crate) enum SearchHit<'a> {
    /// A batch with a valid header, and its bytes.
    Batch(FoundBatch, &'a [u8]),
    EndMark(EndMark),
}

/// Calls `each` for every valid batch header and end mark from offset `from` on, until it breaks.
///
/// The search skips the bodies of valid batches. It ignores a header whose sequence number exceeds
/// `seq` by more than the number of batches that fit between `from` and the end of the file.
pub(crate) fn search(
    file: &dyn File,
    context: ReadContext,
    from: u64,
    seq: u64,
    mut each: impl FnMut(SearchHit<'_>) -> ControlFlow<()>,
) -> io::Result<()> {
    let mut reader = BufferedReader::new(file, context.end);
    let batches_max = context.end.saturating_sub(from) / BATCH_HEADER_LEN as u64 + 1;
    let mut offset = from.next_multiple_of(8);
    while let Some(found) = next_magic(&mut reader, context.salt, offset)? {
        let batch = batch_at(&mut reader, &context, found)?;
        let batch = batch.filter(|at| at.header.seq <= seq.saturating_add(batches_max));
        offset = batch.map_or(found + 8, |at| at.end());
        let hit = match batch {
            Some(at) => Some(SearchHit::Batch(at, reader.get(found, at.header.len())?)),
            None => EndMark::decode(reader.get(found, END_MARK_LEN)?, context.salt, found)
                .map(SearchHit::EndMark),
        };
        if hit.is_some_and(|hit| each(hit).is_break()) {
            break;
        }
    }
    Ok(())
}

/// Returns the next offset, in steps of 8, that holds the magic of a header or an end mark.
fn next_magic(
    reader: &mut BufferedReader<'_>,
    salt: u64,
    mut offset: u64,
) -> io::Result<Option<u64>> {
    loop {
        let chunk = reader.get(offset, 4 << 10)?;
        let Some(last) = chunk.len().checked_sub(END_MARK_LEN) else { return Ok(None) };
        for at in (0..=last).step_by(8) {
            let (word, magic) = (LE::read_u32(&chunk[at..]), magic_at(salt, offset));
            if word == magic || word == !magic {
                return Ok(Some(offset));
            }
            offset += 8;
        }
    }
}

/// Returns the offset after the last nonzero byte in `from..end`, or `from` if all bytes are zero.
pub(crate) fn content_end(file: &dyn File, from: u64, end: u64) -> io::Result<u64> {
    let mut reader = BufferedReader::new(file, end);
    let (mut offset, mut content) = (from, from);
    while let bytes @ [_, ..] = reader.get(offset, CHUNK)? {
        if !is_zero(bytes) {
            content = offset + bytes.iter().rposition(|&byte| byte != 0).unwrap_or(0) as u64 + 1;
        }
        offset += bytes.len() as u64;
    }
    Ok(content)
}

#[cfg(test)]
pub(crate) mod test_segment;
#[cfg(test)]
mod tests;
