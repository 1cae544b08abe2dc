//! Corrects a single wrong bit in the last writes, which their digest has confirmed.
//!
//! In a recycled file, a sector that a torn write did not reach keeps its old contents, which may
//! differ from the new ones in one bit. So the batch may or may not have been acknowledged, and the only
//! answer that is right in both cases is to complete it.
//!
//! In other files, only the header and sections of a batch are corrected. Without them, a repair could
//! not tell which entries the batch has replaced, and would drop all uncommitted ones.

use crate::{
    error::{Error, Result},
    fs::{Access, Dir, Fs, write_full},
    layout::segment_name,
    open::outline::SegmentOutline,
    segment::{file::SegmentFile, flipped::Correction},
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
        let Some(Correction { offset, byte }) = found.0.ending.correction else { return Ok(found) };
        if offset <= corrected {
            // An assessment would read the right byte, and so find no damage.
            return Err(newest.changed());
        }
        let file = fs.open(Dir::Root, &segment_name(newest.header.id), Access::ReadWrite);
        // DURABILITY: no sync. No header proves this batch durable, so the open copies or syncs it.
        let written = file.and_then(|file| write_full(&*file, &[byte], offset));
        written.map_err(|e| Error::io("correct a bit in", &newest.path, e))?;
        tracing::warn!(file = %newest.path.display(), offset, "corrected one bit of the last writes");
        corrected = offset;
    }
}
