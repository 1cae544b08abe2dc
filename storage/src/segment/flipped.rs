//! Tells a flipped bit in the last writes from a torn write.
//!
//! No later header proves those writes durable. But a torn write lacks whole sectors, so a batch
//! that is valid after the inversion of one bit was written completely, and may have been
//! acknowledged. See "A flipped bit" in `docs/format.md`.

use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, SECTION_HEADER_LEN, flipped, is_zero, marker_offset},
    error::Result,
    fs::SECTOR,
    segment::{
        file::SegmentFile,
        scan::{BufferedReader, FoundBatch, ReadContext, batch_at},
    },
};

/// A wrong bit at which a scan has stopped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlippedBit {
    /// The offset of its byte.
    pub(crate) offset: u64,
    /// Its number in that byte.
    pub(crate) bit: u8,
    /// The batch as it was written, or `None` if the bit is in a marker or the zero header before it.
    pub(crate) batch: Option<FoundBatch>,
    /// The end of the batch or marker, or `None` if the bit is in a zero header.
    pub(crate) end: Option<u64>,
}

/// The right value of a byte with a flipped bit. An open writes it, and the tools
/// read the file [as if it had](SegmentFile::corrected).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Correction {
    pub(crate) offset: u64,
    pub(crate) byte: u8,
}

impl SegmentFile {
    /// Returns the correction of a `flipped` bit in a recycled file or in the metadata of a batch.
    pub(super) fn correction(&self, flipped: Option<FlippedBit>) -> Result<Option<Correction>> {
        let Some(FlippedBit { offset, bit, batch, .. }) = flipped else { return Ok(None) };
        let metadata_end = batch.map_or(0, |at| at.offset + at.header.metadata_len() as u64);
        if !self.header.recycled && offset >= metadata_end {
            return Ok(None);
        }
        Ok(self.read(offset, 1)?.pop().map(|byte| Correction { offset, byte: byte ^ (1 << bit) }))
    }

    /// Returns the one bit that keeps the batch `seq`, or a marker before it, from being read at
    /// `valid_end`. Only a digest can confirm such a bit.
    pub(super) fn flipped_bit(
        &self,
        context: &ReadContext,
        valid_end: u64,
        seq: u64,
    ) -> Result<Option<FlippedBit>> {
        if !context.has_digests {
            return Ok(None);
        }
        let header = self.read(valid_end, BATCH_HEADER_LEN)?;
        let start = match header.iter().map(|byte| byte.count_ones()).sum() {
            0u32 => marker_offset(valid_end),
            1 => {
                let at = header.iter().take_while(|byte| **byte == 0).count();
                let bit = header[at].trailing_zeros().to_le_bytes()[0];
                let offset = valid_end + at as u64;
                return Ok(Some(FlippedBit { offset, bit, batch: None, end: None }));
            }
            _ => valid_end,
        };
        let bytes = self.read_inverting(context, start, None)?;
        for bit in flipped::candidates(context.format, &bytes, context.salt, start) {
            let corrected = self.read_inverting(context, start, Some(bit))?;
            let mut reader = BufferedReader::holding(&*self.file, start, corrected);
            let found = batch_at(&mut reader, context, start).map_err(|e| self.io(e))?;
            let is_expected = |at: &FoundBatch| {
                at.bodies.is_ok()
                    && at.prev_seq().wrapping_add(1) == seq
                    && (start == valid_end || at.header.is_marker())
            };
            let Some(found) = found.filter(is_expected) else { continue };
            let offset = start + bit as u64 / 8;
            let batch = Some(found).filter(|at| !at.header.is_marker());
            let is_torn = self.may_be_unwritten(start, offset)?;
            let bit = (bit % 8).to_le_bytes()[0];
            return Ok((!is_torn).then_some(FlippedBit {
                offset,
                bit,
                batch,
                end: Some(found.end()),
            }));
        }
        Ok(None)
    }

    /// Returns whether the sector with the byte at `offset` is zero from the batch at `start` on. If
    /// the write had a single bit set there, that sector may just not have reached the disk.
    fn may_be_unwritten(&self, start: u64, offset: u64) -> Result<bool> {
        let from = start.max(offset - offset % SECTOR);
        let len = usize::try_from(SECTOR - from % SECTOR).expect("at most a sector");
        Ok(is_zero(&self.read(from, len)?))
    }

    /// Reads the batch at `start` with `bit` inverted, or only its first bytes if its length is
    /// impossible. Its sections are read even if its bodies are too long.
    fn read_inverting(
        &self,
        context: &ReadContext,
        start: u64,
        bit: Option<usize>,
    ) -> Result<Vec<u8>> {
        let read = |len| -> Result<Vec<u8>> {
            let mut bytes = self.read(start, len)?;
            if let Some((byte, bit)) = bit.and_then(|bit| Some((bytes.get_mut(bit / 8)?, bit))) {
                *byte ^= 1 << (bit % 8);
            }
            Ok(bytes)
        };
        let front = read(BATCH_HEADER_LEN + SECTION_HEADER_LEN)?;
        let Some(header) = BatchHeader::peek(&front, context.salt, start) else { return Ok(front) };
        let len_max = context.len_max(&front[BATCH_HEADER_LEN..]);
        let len_max = len_max.min(context.end.saturating_sub(start));
        let len =
            [header.len(), header.metadata_len()].into_iter().find(|it| *it as u64 <= len_max);
        len.map_or(Ok(front), read)
    }
}
