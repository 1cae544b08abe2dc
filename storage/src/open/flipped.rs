//! Corrects a single wrong bit in the last writes of a recycled file.
//!
//! There, a sector that a torn write did not reach keeps its old contents, which may differ from the
//! new ones in one bit. So the batch may or may not have been acknowledged, and the only answer that is
//! right in both cases is to complete it. Its digest has confirmed the bit.

use crate::{
    error::{Error, Result},
    fs::{Access, Dir, Fs, read_full, write_full},
    layout::segment_name,
    open::outline::SegmentOutline,
    segment::file::SegmentFile,
};

/// Returns what `read` makes of the newest segment once its flipped bits are corrected.
pub(super) fn read_corrected<T>(
    fs: &dyn Fs,
    newest: &SegmentFile,
    read: impl Fn() -> Result<(SegmentOutline, T)>,
) -> Result<(SegmentOutline, T)> {
    let mut corrected = 0;
    loop {
        let found = read()?;
        // If a correction does not last, the bit counts as corruption.
        match found.0.flipped_bit {
            Some((offset, bit)) if offset > corrected => {
                correct(fs, newest, offset, bit)?;
                corrected = offset;
            }
            _ => return Ok(found),
        }
    }
}

/// Inverts `bit` of the byte at `offset` of the newest segment.
fn correct(fs: &dyn Fs, newest: &SegmentFile, offset: u64, bit: u8) -> Result<()> {
    let file = fs.open(Dir::Root, &segment_name(newest.header.id), Access::ReadWrite);
    let inverted = file.and_then(|file| {
        let mut byte = [0];
        read_full(&*file, &mut byte, offset)?;
        // DURABILITY: no sync. No header proves this batch durable, so the open copies or syncs it.
        write_full(&*file, &[byte[0] ^ (1 << bit)], offset)
    });
    inverted.map_err(|e| Error::io("correct a bit in", &newest.path, e))?;
    tracing::warn!(file = %newest.path.display(), offset, "corrected one bit of the last writes");
    Ok(())
}
