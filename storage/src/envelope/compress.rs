//! Compresses with LZ4, and decompresses within strict bounds: the content of an envelope, or a
//! block of a packed batch.
//!
//! An envelope's compressed content is the payload's length as a `u32`, followed by one LZ4 block.
//!
//! INVARIANT: decompression allocates at most 255 times its input and at most 512 MiB. The current
//! `batch_max` is no bound, because an entry may have been written with other options.

mod buffers;
mod thorough;

pub(crate) use self::buffers::with_joined;
use super::{InvalidEnvelope, Settings};

/// Shorter payloads rarely shrink, and are stored as they are.
pub(crate) const COMPRESS_LEN_MIN: usize = 512;
/// The longest block with several payloads. Similar payloads store what they share once per block, so
/// it should hold a usual batch. A read of one of them decompresses all of it.
pub(crate) const LONG_BLOCK_LEN_MAX: usize = 1 << 20;
/// The length of the largest payload, which is that of the largest batch.
const PLAIN_LEN_MAX: usize = 512 << 20;
/// One byte of an LZ4 block produces at most this many bytes.
const EXPANSION_MAX: usize = 255;
const LEN_FIELD: usize = 4;
/// A saving of less than the length divided by this number is not worth a decompression per read.
const SAVING_DIVISOR: usize = 8;

/// Compresses the new blocks of one directory. The result depends only on the block.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockCompressor {
    /// Whether payloads may share a block of more than the usual length.
    pub(crate) has_long_blocks: bool,
}

impl BlockCompressor {
    pub(crate) const fn new(settings: &Settings) -> Self {
        Self { has_long_blocks: settings.has_long_blocks }
    }
}

/// Appends the compressed form of a new `block` to `out`, if that saves enough.
pub(crate) fn compress_block(block: &[u8], out: &mut Vec<u8>) {
    append_if_shorter(block, block.len() / SAVING_DIVISOR, out);
}

/// Returns the compressed content, if compression saves at least an eighth of `payload`.
pub(super) fn compress(payload: &[u8]) -> Option<Vec<u8>> {
    if payload.len() < COMPRESS_LEN_MIN {
        return None;
    }
    let mut content = u32::try_from(payload.len()).ok()?.to_le_bytes().to_vec();
    let saving_min = LEN_FIELD + payload.len() / SAVING_DIVISOR;
    append_if_shorter(payload, saving_min, &mut content).then_some(content)
}

/// Appends the compressed form of `plain` to `out`, if that saves anything. It has payloads of the
/// compressed block `original`.
///
/// A copy of all of them keeps those bytes, because no encoder promises to match the output of
/// another version.
pub(crate) fn compress_copy(plain: &[u8], original: &[u8], out: &mut Vec<u8>) {
    if decodes_to(original, plain) {
        return out.extend_from_slice(original);
    }
    compress_part(plain, original.len(), out);
}

/// Like [`compress_copy`], for some of the payloads of a block with `original_len` stored bytes.
pub(crate) fn compress_part(plain: &[u8], original_len: usize, out: &mut Vec<u8>) {
    let start = out.len();
    let usual_len = if append_if_shorter(plain, 1, out) { out.len() - start } else { plain.len() };
    // A longer block has a single payload, and so has no parts.
    if usual_len <= original_len || plain.len() > LONG_BLOCK_LEN_MAX {
        return;
    }
    let block = thorough::encode(plain);
    if block.len() < usual_len && decodes_to(&block, plain) {
        out.truncate(start);
        out.extend_from_slice(&block);
    }
}

/// The original of a copy is about to be deleted, so the readers' decoder has to confirm the copy.
fn decodes_to(block: &[u8], plain: &[u8]) -> bool {
    let mut decoded = Vec::new();
    block.len() < plain.len()
        && decompress_block(block, plain.len(), &mut decoded).is_ok()
        && decoded == plain
}

/// Appends the LZ4 block for `plain` to `out` if that saves at least `saving_min` bytes.
fn append_if_shorter(plain: &[u8], saving_min: usize, out: &mut Vec<u8>) -> bool {
    let append = |block: &[u8]| {
        let is_shorter = block.len() + saving_min <= plain.len();
        if is_shorter {
            debug_assert!(
                is_plausible_block(block.len(), plain.len()),
                "decompression would refuse to expand {} bytes to {}",
                block.len(),
                plain.len()
            );
            out.extend_from_slice(block);
        }
        is_shorter
    };
    plain.len() <= PLAIN_LEN_MAX && lz4::with_block(plain, append) == Some(true)
}

/// Returns the most bytes that `stored_len` bytes may decompress to.
fn plain_len_max(stored_len: usize) -> usize {
    PLAIN_LEN_MAX.min(stored_len.saturating_mul(EXPANSION_MAX))
}

/// Returns whether a writer can store `plain_len` bytes in `stored_len`, compressed or not.
pub(crate) fn is_plausible_block(stored_len: usize, plain_len: usize) -> bool {
    stored_len > 0 && (stored_len..=plain_len_max(stored_len)).contains(&plain_len)
}

pub(super) fn decompress(content: &[u8]) -> Result<Vec<u8>, InvalidEnvelope> {
    let (len, block) = content.split_first_chunk::<LEN_FIELD>().ok_or(InvalidEnvelope)?;
    let mut payload = Vec::new();
    decompress_block(block, u32::from_le_bytes(*len) as usize, &mut payload)?;
    Ok(payload)
}

/// Replaces the contents of `out` with the `len` bytes that the LZ4 `block` must produce.
///
/// After an error, no part of `out` may be used, even if it matches a CRC. The decoder copies more
/// than it needs and corrects that later, so it can leave one record in the place of another.
pub(crate) fn decompress_block(
    block: &[u8],
    len: usize,
    out: &mut Vec<u8>,
) -> Result<(), InvalidEnvelope> {
    if len > plain_len_max(block.len()) {
        return Err(InvalidEnvelope);
    }
    if out.capacity() < len {
        // A new allocation can use pre-zeroed pages; `resize` would write the zeros.
        *out = vec![0; len];
    }
    out.resize(len, 0);
    if lz4::decompress_into(block, out) == Some(len) { Ok(()) } else { Err(InvalidEnvelope) }
}

#[cfg(feature = "compression")]
mod lz4 {
    use std::cell::RefCell;

    use lz4_flex::block::{self, CompressTable};

    use super::buffers::{SHORT_LEN_MAX, with_buffer};

    thread_local! {
        static TABLE: RefCell<CompressTable> = RefCell::default();
        static OUTPUT: RefCell<Vec<u8>> =
            RefCell::new(vec![0; block::get_maximum_output_size(SHORT_LEN_MAX)]);
    }

    /// Calls `then` with the LZ4 block for `input`.
    pub(super) fn with_block<T>(input: &[u8], mut then: impl FnMut(&[u8]) -> T) -> Option<T> {
        let mut encode = |out: &mut [u8]| compress_into(input, out).map(|len| then(&out[..len]));
        if input.len() <= SHORT_LEN_MAX
            && let Ok(result) = OUTPUT.try_with(|output| encode(&mut output.borrow_mut()))
        {
            return result;
        }
        with_buffer(block::get_maximum_output_size(input.len()), encode)
    }

    fn compress_into(input: &[u8], out: &mut [u8]) -> Option<usize> {
        // A longer input would replace the table, and so change the result for later ones.
        if input.len() < u16::MAX.into()
            && let Ok(len) = TABLE.try_with(|table| {
                block::compress_into_with_table(input, out, &mut table.borrow_mut())
            })
        {
            return len.ok();
        }
        block::compress_into(input, out).ok()
    }

    pub(super) fn decompress_into(input: &[u8], out: &mut [u8]) -> Option<usize> {
        block::decompress_into(input, out).ok()
    }
}

/// A build without the feature refuses to create or open a directory that would need these.
#[cfg(not(feature = "compression"))]
mod lz4 {
    pub(super) fn with_block<T>(_: &[u8], _: impl FnMut(&[u8]) -> T) -> Option<T> {
        None
    }

    pub(super) fn decompress_into(_: &[u8], _: &mut [u8]) -> Option<usize> {
        None
    }
}
