//! Compresses single payloads with LZ4, and decompresses them within strict bounds.
//!
//! Compressed content is the payload's length as a `u32`, followed by one LZ4 block.
//!
//! INVARIANT: decompression allocates at most 255 times its input and at most 512 MiB. The current
//! `batch_max` is no bound, because an entry may have been written with other options.

use super::InvalidEnvelope;

/// Shorter payloads rarely shrink, and are stored as they are.
pub(crate) const COMPRESS_LEN_MIN: usize = 512;
/// The length of the largest payload, which is that of the largest batch.
const PLAIN_LEN_MAX: usize = 512 << 20;
/// One byte of an LZ4 block produces at most this many bytes.
const EXPANSION_MAX: usize = 255;
const LEN_FIELD: usize = 4;
/// From this length on, compressing a sample costs much less than a failed attempt on the payload.
const SAMPLED_LEN_MIN: usize = 32 << 10;
const SAMPLE_PIECES: usize = 8;
const SAMPLE_PIECE_LEN: usize = 192;

/// Returns the compressed content, if compression saves at least an eighth of `payload`.
pub(super) fn compress(payload: &[u8]) -> Option<Vec<u8>> {
    if !(COMPRESS_LEN_MIN..=PLAIN_LEN_MAX).contains(&payload.len()) {
        return None;
    }
    if payload.len() >= SAMPLED_LEN_MIN && !sample_shrinks(payload) {
        return None;
    }
    let mut content = lz4::compress_after(LEN_FIELD, payload)?;
    content[..LEN_FIELD].copy_from_slice(&u32::try_from(payload.len()).ok()?.to_le_bytes());
    debug_assert!(
        payload.len() <= plain_len_max(&content[LEN_FIELD..]),
        "decompression would refuse to expand {} bytes to {}",
        content.len(),
        payload.len()
    );
    (content.len() <= payload.len() - payload.len() / 8).then_some(content)
}

/// Returns whether evenly spaced pieces of `payload` shrink at all. Encrypted or already compressed
/// data does not. The sample can miss repetition that occurs only over long distances.
fn sample_shrinks(payload: &[u8]) -> bool {
    let mut sample = [[0; SAMPLE_PIECE_LEN]; SAMPLE_PIECES];
    for (piece, part) in sample.iter_mut().zip(payload.chunks_exact(payload.len() / SAMPLE_PIECES))
    {
        piece.copy_from_slice(&part[part.len() / 2..][..SAMPLE_PIECE_LEN]);
    }
    let sample = sample.as_flattened();
    lz4::compress_after(0, sample).is_some_and(|block| block.len() < sample.len())
}

/// Returns the most bytes that `block` may decompress to.
fn plain_len_max(block: &[u8]) -> usize {
    PLAIN_LEN_MAX.min(block.len().saturating_mul(EXPANSION_MAX))
}

pub(super) fn decompress(content: &[u8]) -> Result<Vec<u8>, InvalidEnvelope> {
    let (len, block) = content.split_first_chunk::<LEN_FIELD>().ok_or(InvalidEnvelope)?;
    let len = u32::from_le_bytes(*len) as usize;
    if len > plain_len_max(block) {
        return Err(InvalidEnvelope);
    }
    let mut payload = vec![0; len];
    let is_exact = lz4::decompress_into(block, &mut payload) == Some(len);
    if is_exact { Ok(payload) } else { Err(InvalidEnvelope) }
}

#[cfg(feature = "compression")]
mod lz4 {
    use lz4_flex::block;

    /// Returns `offset` zero bytes, followed by the LZ4 block for `input`.
    pub(super) fn compress_after(offset: usize, input: &[u8]) -> Option<Vec<u8>> {
        let mut out = vec![0; offset + block::get_maximum_output_size(input.len())];
        let len = block::compress_into(input, &mut out[offset..]).ok()?;
        out.truncate(offset + len);
        Some(out)
    }

    pub(super) fn decompress_into(input: &[u8], out: &mut [u8]) -> Option<usize> {
        block::decompress_into(input, out).ok()
    }
}

/// A build without the feature refuses to create or open a directory that would need these.
#[cfg(not(feature = "compression"))]
mod lz4 {
    pub(super) fn compress_after(_: usize, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    pub(super) fn decompress_into(_: &[u8], _: &mut [u8]) -> Option<usize> {
        None
    }
}
