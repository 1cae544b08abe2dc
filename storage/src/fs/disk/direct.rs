//! Reads of any offset and length from the device, built on reads of whole blocks.

use std::io;

use crate::fs::read_until_eof;

/// The most bytes of the caller's buffer that one read fills. This bounds the temporary memory.
const CHUNK_LEN: usize = 1 << 20;

/// How the reads of a file can reach its storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux has direct reads"))]
pub(super) enum DirectReads {
    /// With direct I/O, unless the system then rejects it.
    Possible,
    /// The file exists only in memory, so every read reaches it.
    Unnecessary,
    /// Every read may be served from a cache.
    Impossible,
}

/// Fills `buf` from `offset`, up to the end of the file. `read_blocks` is called only with offsets
/// and lengths that are multiples of `block`.
#[inline(never)]
pub(super) fn read_unaligned(
    buf: &mut [u8],
    offset: u64,
    block: usize,
    read_blocks: impl Fn(&mut [u8], u64) -> io::Result<usize>,
) -> io::Result<usize> {
    read_until_eof(buf, offset, |rest, at| {
        let skipped = usize::try_from(at % block as u64).expect("less than the block size");
        let wanted = rest.len().min(CHUNK_LEN);
        if skipped == 0 && wanted.is_multiple_of(block) {
            return read_blocks(&mut rest[..wanted], at);
        }
        let mut blocks = vec![0; (skipped + wanted).next_multiple_of(block)];
        let read = read_blocks(&mut blocks, at - skipped as u64)?;
        let len = read.saturating_sub(skipped).min(wanted);
        rest[..len].copy_from_slice(&blocks[skipped..skipped + len]);
        Ok(len)
    })
}
