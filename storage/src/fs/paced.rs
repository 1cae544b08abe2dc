//! Writes large files beside the log without delaying its syncs.
//!
//! A sync of the log waits for all data that is queued for the device, so the queue must stay short.

use std::io;

use super::{File, write_full};

/// The most bytes that a background task writes back or reads in one request.
pub(crate) const IO_STEP: u64 = 128 << 10;

/// Writes `bytes` at `offset`, and writes back each [`IO_STEP`] of the file that they complete. One
/// long write could keep a committing thread off its core for milliseconds.
///
/// # Errors
/// Any file system error. A later sync may not report it again, so the file must be discarded.
pub(crate) fn write_in_steps(file: &dyn File, bytes: &[u8], offset: u64) -> io::Result<()> {
    write_in_steps_with(file, bytes, offset, |piece, offset| write_full(file, piece, offset))
}

/// Like [`write_in_steps`], with `write` for each piece and its offset.
pub(crate) fn write_in_steps_with(
    file: &dyn File,
    mut bytes: &[u8],
    mut offset: u64,
    mut write: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<()> {
    while !bytes.is_empty() {
        let room = usize::try_from(IO_STEP - offset % IO_STEP).expect("at most a step");
        let (piece, rest) = bytes.split_at(room.min(bytes.len()));
        write(piece, offset)?;
        bytes = rest;
        offset += piece.len() as u64;
        if offset.is_multiple_of(IO_STEP) {
            // DURABILITY: none. The caller syncs the file when it is complete.
            file.write_back_and_wait(offset - IO_STEP, IO_STEP)?;
        }
    }
    Ok(())
}
