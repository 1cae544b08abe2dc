//! Checks the options against a directory's mode, and unwraps its data key. Only reads.
//!
//! INVARIANT: an open checks the key before it reports damage or modifies the log. A wrong key can
//! therefore not be mistaken for corruption, and never starts a repair.

use std::collections::BTreeMap;

use crate::{
    envelope::Codec,
    error::{Error, Result},
    fs::Fs,
    layout::SegmentId,
    options::Options,
    segment::file::SegmentFile,
};

/// Returns the codec for the directory that `segment` belongs to.
///
/// # Errors
/// `Key` if no master key in `options` unwraps the data key; `Options` if they do not suit the
/// directory's mode.
pub(super) fn unlock_with(segment: &SegmentFile, options: &Options) -> Result<Codec> {
    let SegmentFile { header, path, .. } = segment;
    Codec::open(&options.envelope, &header.encoding, header.log_id, path)
}

/// Like [`unlock_with`], for the newest of `segments` whose header is valid. Returns `None` if
/// there is no such segment.
///
/// # Errors
/// As [`unlock_with`]; `NewerFormat`.
pub(crate) fn unlock(
    fs: &dyn Fs,
    options: &Options,
    segments: &BTreeMap<SegmentId, u64>,
) -> Result<Option<Codec>> {
    for &id in segments.keys().rev() {
        match SegmentFile::open_any(fs, id) {
            Ok(segment) => return unlock_with(&segment, options).map(Some),
            Err(e @ Error::NewerFormat { .. }) => return Err(e),
            Err(_) => {}
        }
    }
    Ok(None)
}
