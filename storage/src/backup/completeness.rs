//! Proves that a copy holds everything that was synced before the backup started.
//!
//! A verification cannot show that, because a log without its last batches is a valid log. An
//! attempt therefore starts with a scan of the newest segment, which finds the sequence number of
//! the last batch, and the verified copy must reach that number.
//!
//! The scan races with the writer too. A rotation may move synced batches to the successor and cut
//! them off the old file, so the number counts only if the scan cannot have missed such batches.
//! Neither check depends on the pin.

use super::copy::FileLocation;
use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, PAGE, marker_offset},
    directory::Inventory,
    error::Result,
    fs::{Dir, File, Fs},
    inspect::{Role, VerifyReport},
    layout::{SegmentId, segment_name},
    segment::header::SegmentHeader,
};

/// Checks that the scan which produced `source` has seen the end of the log.
///
/// # Errors
/// `Io`, which is [`FileLocation::changed`] if the scan has to be repeated.
pub(super) fn check_scan(from: &dyn Fs, source: &VerifyReport) -> Result<()> {
    let Some(newest) = source.segments.last().filter(|it| it.role == Role::Active) else {
        return Ok(());
    };
    let listed = Inventory::of(from, source.lock.clone(), &[Dir::Root])?.segments;
    let Some(next) = listed.into_keys().find(|id| *id > newest.id) else { return Ok(()) };
    let name = segment_name(newest.id);
    let at = FileLocation::new(from, Dir::Root, &name);
    // An open may have replaced the real newest segment while the directory was first listed.
    if next - newest.id > 1 {
        return Err(at.changed("its successor was deleted"));
    }
    if may_continue_past_file(at, newest.end)? && may_be_shortened(at, newest.id, next)? {
        return Err(at.changed("it was sealed and shortened"));
    }
    Ok(())
}

/// Returns whether the segment `id` has a length to which the writer can have shortened it. That
/// keeps a page after the sealed length, which a segment that was filled to its end lacks.
fn may_be_shortened(at: FileLocation<'_>, id: SegmentId, successor: SegmentId) -> Result<bool> {
    let name = segment_name(successor);
    let successor = FileLocation { name: &name, ..at };
    let header = read_header(successor, &*successor.open()?.0)?;
    let sealed = header.and_then(|header| header.predecessor).filter(|sealed| sealed.id == id);
    let (_, len) = at.open()?;
    Ok(sealed.is_none_or(|sealed| len >= sealed.sealed_len.saturating_add(PAGE)))
}

fn read_header(at: FileLocation<'_>, file: &dyn File) -> Result<Option<SegmentHeader>> {
    Ok(SegmentHeader::decode(&at.read_prefix(file)?).ok())
}

/// Returns whether a batch or a marker at the end of valid data would not fit in the file.
fn may_continue_past_file(at: FileLocation<'_>, valid_end: u64) -> Result<bool> {
    let (file, len) = at.open()?;
    let Some(segment) = read_header(at, &*file)? else { return Ok(true) };
    for offset in [valid_end, marker_offset(valid_end)] {
        let mut bytes = [0; BATCH_HEADER_LEN];
        if at.read(&*file, &mut bytes, offset)? < bytes.len() {
            return Ok(true);
        }
        let header = BatchHeader::peek(&bytes, segment.salt, offset);
        if header.is_some_and(|header| offset.saturating_add(header.len() as u64) > len) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns why `copy` may lack batches that the scan of its `source` has found, if it may.
pub(super) fn shortfall(source: &VerifyReport, copy: &VerifyReport) -> Option<String> {
    match (source.last_seq, copy.last_seq) {
        (Some(needed), Some(reached)) if reached < needed => Some(format!(
            "the copy ends at batch {reached}, but the log had reached batch {needed}; stop the \
             writer or free disk space, then try again"
        )),
        // A copy without a known end is damaged, and is reported as such.
        (None, Some(_)) => {
            Some("the end of the log could not be read; verify the log, then try again".to_owned())
        }
        _ => None,
    }
}
