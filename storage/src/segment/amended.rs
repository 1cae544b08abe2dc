//! Reads a segment with other bytes than its file has, and does not modify the file.
//!
//! A sealed segment that was cut short is read as if zeros followed the cut. The batch at the cut then
//! has a valid header and corrupt payloads, so a repair can use the payloads before the cut. A batch of
//! rewritten entries may hold the oldest entries of many logs.
//!
//! The newest segment is read with the [corrections](Correction) that an open would write.

use std::{io, ops::Range, sync::Arc};

use bytes::Bytes;

use super::{Segment, file::SegmentFile, flipped::Correction};
use crate::fs::{File, forward::read_only};

/// The most zeros that are added. A batch that lacks more than this is lost as a whole.
const ZEROS_MAX: u64 = 4 << 20;

impl SegmentFile {
    /// Extends the file towards its sealed length, if it is shorter and can hold rewritten entries.
    pub(crate) fn zero_extended(self, sealed_len: Option<u64>) -> Self {
        let len = sealed_len.unwrap_or(0).min(self.len.saturating_add(ZEROS_MAX));
        if len <= self.len || !self.header.format.can_rewrite() {
            return self;
        }
        let amended = Amended { file: Some(self.file), cut: self.len, len, ..Amended::default() };
        Self { file: Arc::new(amended), len, ..self }
    }

    /// Applies `corrections` to everything that is read.
    pub(crate) fn corrected(self, corrections: &[Correction]) -> Self {
        if corrections.is_empty() {
            return self;
        }
        let (len, corrections) = (self.len, corrections.to_vec());
        let amended = Amended { file: Some(self.file), cut: len, len, corrections };
        Self { file: Arc::new(amended), ..self }
    }
}

impl Segment {
    /// Returns a segment with the same header, whose file is empty and cannot be written. It is for a
    /// holder that must not keep the file's space in use.
    pub(crate) fn detached(&self) -> Self {
        Self::new(self.header, Arc::new(Amended::default()), self.path.clone(), self.older_end, 0)
    }
}

/// A read-only file whose bytes from `cut` to `len` are zero.
#[derive(Debug, Default)]
struct Amended {
    file: Option<Arc<dyn File>>,
    cut: u64,
    len: u64,
    corrections: Vec<Correction>,
}

impl File for Amended {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        if let Some(file) = self.file.as_ref().filter(|_| offset < self.cut) {
            let read = file.read_at(buf, offset)?;
            for Correction { offset: at, byte } in &self.corrections {
                if let Some(at) = at.checked_sub(offset).filter(|at| *at < read as u64) {
                    buf[usize::try_from(at).expect("within the buffer")] = *byte;
                }
            }
            return Ok(read);
        }
        let left = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = left.min(buf.len());
        buf[..len].fill(0);
        Ok(len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }

    fn lost_ranges(&self) -> Vec<Range<u64>> {
        self.file.as_ref().map_or_default(|file| file.lost_ranges())
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        Ok(None)
    }

    read_only!(File);
}
