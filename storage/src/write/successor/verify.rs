//! Proves the tail of the newest segment durable in place, for a disk that has no room for a copy.
//!
//! A successful sync alone is no proof. If an earlier process saw a writeback fail, the page cache
//! can hold clean pages that never reached the device. So the tail is synced and then compared with
//! a direct read. If the file system has no direct reads, the same bytes are written again instead.

use std::io::{self, ErrorKind};

use crate::{
    batch::block_start,
    fs::{Access, Dir, File, read_full, write_full},
    layout::segment_name,
    read::batch_cache::DurablePoint,
    segment::Segment,
    write::{
        Wal,
        successor::{Handover, predecessor_of},
    },
};

impl Wal {
    /// Returns a successor that seals `segment` after the batches that `next` would have copied.
    pub(super) fn verify_in_place(
        &self,
        segment: &Segment,
        next: &Handover,
    ) -> io::Result<Handover> {
        let point = next
            .tail
            .last()
            .map_or(next.sealed_at, |last| DurablePoint { end: last.end, seq: last.seq });
        let block = self.fs.block();
        let start = block_start(next.sealed_at.end, block);
        let position = |offset: u64| usize::try_from(offset - start).map_err(io::Error::other);
        let file = self.fs.open(Dir::Root, &segment_name(segment.id()), Access::ReadWrite)?;
        let mut tail = vec![0; position(point.end.next_multiple_of(block))?];
        // DURABILITY: the successor will record that the tail is durable.
        file.sync()?;
        let is_direct = read_from_device(&*file, &mut tail, start)?;
        for batch in &next.tail {
            if tail[position(batch.offset)?..position(batch.end)?] != *batch.bytes.contiguous() {
                let cause = format!("the batch at offset {} is not on the device", batch.offset);
                return Err(io::Error::new(ErrorKind::InvalidData, cause));
            }
        }
        if !is_direct {
            write_full(
                &*file,
                &tail[position(next.sealed_at.end)?..position(point.end)?],
                next.sealed_at.end,
            )?;
            // DURABILITY: as above. A torn write is harmless, because no byte changes.
            file.sync()?;
        }
        Ok(Handover {
            sealed_at: point,
            tail: Vec::new(),
            predecessor: predecessor_of(&segment.header, point),
        })
    }
}

/// Fills `buf` up to the end of the file. Returns false if it had to read through the page cache.
fn read_from_device(file: &dyn File, buf: &mut [u8], start: u64) -> io::Result<bool> {
    const CHUNK: usize = 1 << 20;
    let mut chunks = buf.chunks_mut(CHUNK).zip((start..).step_by(CHUNK));
    match chunks.try_for_each(|(chunk, offset)| file.read_direct(chunk, offset).map(drop)) {
        Err(e) if e.kind() == ErrorKind::Unsupported => read_full(file, buf, start).map(|_| false),
        read => read.map(|()| true),
    }
}
