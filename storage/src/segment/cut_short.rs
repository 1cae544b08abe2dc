//! Reads a sealed segment whose file was cut short as if zeros followed the cut.
//!
//! The batch at the cut then has a valid header and corrupt payloads, so a repair can use the
//! payloads before the cut. A batch of rewritten entries may hold the oldest entries of many logs.

use std::{io, sync::Arc};

use bytes::Bytes;

use super::file::SegmentFile;
use crate::fs::File;

/// The most zeros that are added. A batch that lacks more than this is lost as a whole.
const ZEROS_MAX: u64 = 4 << 20;

impl SegmentFile {
    /// Extends the file towards its sealed length, if it is shorter and can hold rewritten entries.
    pub(crate) fn zero_extended(self, sealed_len: Option<u64>) -> Self {
        let len = sealed_len.unwrap_or(0).min(self.len.saturating_add(ZEROS_MAX));
        if len <= self.len || !self.header.format.can_rewrite() {
            return self;
        }
        let file = Arc::new(ZeroExtended { file: self.file, cut: self.len, len });
        Self { file, len, ..self }
    }
}

/// A read-only file whose bytes from `cut` to `len` are zero.
#[derive(Debug)]
struct ZeroExtended {
    file: Arc<dyn File>,
    cut: u64,
    len: u64,
}

impl File for ZeroExtended {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        if offset < self.cut {
            return self.file.read_at(buf, offset);
        }
        let left = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = left.min(buf.len());
        buf[..len].fill(0);
        Ok(len)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        Ok(None)
    }
}
