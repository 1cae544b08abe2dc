//! A segment without its file, for a holder that must not keep the file's space in use.

use std::{io, sync::Arc};

use bytes::Bytes;

use super::Segment;
use crate::fs::{File, forward::read_only};

impl Segment {
    /// Returns a segment with the same header, whose file is empty and cannot be written.
    pub(crate) fn detached(&self) -> Self {
        Self::new(self.header, Arc::new(NoFile), self.path.clone(), self.older_end, 0)
    }
}

#[derive(Debug)]
struct NoFile;

impl File for NoFile {
    fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
        Ok(0)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        Ok(None)
    }

    read_only!(File);
}
