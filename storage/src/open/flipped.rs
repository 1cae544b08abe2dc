//! Corrects a single wrong bit in the last writes of a recycled file.
//!
//! There, a sector that a torn write did not reach keeps its old contents, which may differ from the
//! new ones in one bit. So the batch may or may not have been acknowledged, and the only answer that is
//! right in both cases is to complete it. Its digest has confirmed the bit.

use crate::{
    error::{Error, Result},
    fs::{Access, Dir, Fs, read_full, write_full},
    layout::segment_name,
    segment::file::SegmentFile,
};

/// Inverts `bit` of the byte at `offset` of the newest segment.
pub(super) fn correct(fs: &dyn Fs, newest: &SegmentFile, offset: u64, bit: u8) -> Result<()> {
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
