//! Keeps a few buffers for long blocks.
//!
//! An allocator often returns such a buffer to the kernel, and to fault in and zero the pages of the
//! next one takes longer than LZ4 needs for incompressible data. All threads share the buffers,
//! because an application may have hundreds of threads that rarely write.

use std::sync::Mutex;

use bytes::Bytes;

use super::LONG_BLOCK_LEN_MAX;

/// Allocators reuse the memory of buffers up to this length.
pub(super) const SHORT_LEN_MAX: usize = 64 << 10;
/// The longest buffer that is kept. It has room for the encoder's worst output.
const KEPT_LEN_MAX: usize = LONG_BLOCK_LEN_MAX + LONG_BLOCK_LEN_MAX / 8;
/// A writer and the background worker each need two at a time.
const KEPT_COUNT_MAX: usize = 4;

/// No thread waits for this lock, which the child of a `fork` may find taken for ever.
static KEPT: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Calls `work` with a buffer of `len` bytes, whose contents are arbitrary.
pub(super) fn with_buffer<T>(len: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    if len > KEPT_LEN_MAX {
        return work(&mut vec![0; len]);
    }
    let kept = KEPT.try_lock().ok().and_then(|mut kept| kept.pop());
    // Only the pages that are used take memory.
    let mut buffer = kept.unwrap_or_else(|| vec![0; KEPT_LEN_MAX]);
    let result = work(&mut buffer[..len]);
    if let Ok(mut kept) = KEPT.try_lock()
        && kept.len() < KEPT_COUNT_MAX
    {
        kept.push(buffer);
    }
    result
}

/// Calls `work` with the concatenation of `pieces`, which have `len` bytes in total.
pub(crate) fn with_joined<T>(pieces: &[&Bytes], len: usize, work: impl FnOnce(&[u8]) -> T) -> T {
    if let [only] = pieces {
        return work(only);
    }
    if len <= SHORT_LEN_MAX {
        let mut joined = Vec::with_capacity(len);
        pieces.iter().for_each(|piece| joined.extend_from_slice(piece));
        return work(&joined);
    }
    with_buffer(len, |joined| {
        let mut end = 0;
        for piece in pieces {
            joined[end..][..piece.len()].copy_from_slice(piece);
            end += piece.len();
        }
        assert_eq!(end, len, "the rest of the buffer holds an earlier block");
        work(joined)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_pieces_have_nothing_of_an_earlier_block() {
        let lens = [KEPT_LEN_MAX + 1, KEPT_LEN_MAX, SHORT_LEN_MAX + 1, SHORT_LEN_MAX, 3];
        for (len, byte) in lens.into_iter().zip(1..) {
            let pieces = [vec![byte; len - 1], vec![], vec![0xFF]].map(Bytes::from);
            let is_equal = with_joined(&pieces.each_ref(), len, |it| it == pieces.concat());
            assert!(is_equal, "{len} bytes");
        }
    }
}
