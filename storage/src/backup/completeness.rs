//! Proves that a copy holds everything that was synced before the backup started.
//!
//! A verification cannot show that, because a log without its last batches is a valid log. An
//! attempt therefore starts with a scan of the newest segment, which finds the sequence number of
//! the last batch, and the verified copy must reach that number.
//!
//! The scan races with the writer too. A rotation may move synced batches to the successor and cut
//! them off the old file, so the number counts only if the scan cannot have missed such batches.
//! Neither check depends on the pin.

use super::copy::{FileLocation, changed, open, read};
use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, marker_offset},
    directory::Inventory,
    error::Result,
    fs::{Dir, Fs},
    inspect::{Role, VerifyReport},
    layout::segment_name,
    segment::header::{BATCHES_OFFSET, SegmentHeader},
};

/// Checks that the scan which produced `source` has seen the end of the log.
///
/// # Errors
/// `Io`, which is [`changed`] if the scan has to be repeated.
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
        return Err(changed(at, "its successor was deleted"));
    }
    if may_continue_past_file(at, newest.end)? {
        return Err(changed(at, "it was sealed and shortened"));
    }
    Ok(())
}

/// Returns whether a batch or a marker at the end of valid data would not fit in the file.
fn may_continue_past_file(at: FileLocation<'_>, valid_end: u64) -> Result<bool> {
    let (file, len) = open(at)?;
    let mut headers = vec![0; usize::try_from(BATCHES_OFFSET).expect("8192 fits")];
    read(at, &*file, &mut headers, 0)?;
    let Ok(segment) = SegmentHeader::decode(&headers) else { return Ok(true) };
    for offset in [valid_end, marker_offset(valid_end)] {
        let mut bytes = [0; BATCH_HEADER_LEN];
        if read(at, &*file, &mut bytes, offset)? < bytes.len() {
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
