//! Checks the options against a directory's mode, and unwraps its data key. Only reads.
//!
//! INVARIANT: an open checks the key before it reports damage or modifies the log. A wrong key can
//! therefore not be mistaken for corruption, and never starts a repair.

use std::collections::BTreeMap;

use crate::{
    envelope::{Codec, MasterKey},
    error::{Result, unless_lost},
    fs::Fs,
    layout::SegmentId,
    options::Options,
    segment::{file::SegmentFile, header::SegmentHeader, segment_path},
};

/// Returns the codec for the directory `fs`, given the header of one of its segments.
///
/// # Errors
/// `Key` if no master key in `options` unwraps the data key; `Options` if they do not suit the
/// directory's mode.
pub(crate) fn unlock(fs: &dyn Fs, header: &SegmentHeader, options: &Options) -> Result<Codec> {
    Codec::open(&options.envelope, &header.encoding, header.log_id, &segment_path(fs, header.id))
}

/// Checks `options` against the newest of `segments` whose header is valid, if there is one.
///
/// # Errors
/// As [`unlock`]; `NewerFormat`, `Io`.
pub(super) fn check(
    fs: &dyn Fs,
    segments: &BTreeMap<SegmentId, u64>,
    options: &Options,
) -> Result<()> {
    for &id in segments.keys().rev() {
        if let Some(segment) = unless_lost(SegmentFile::open(fs, id))? {
            return unlock(fs, &segment.header, options).map(drop);
        }
    }
    Ok(())
}

/// Warns if the master key that a directory has just been given is not random.
pub(super) fn warn_if_weak(options: &Options) {
    if let Some(weakness) = options.master_keys().first().and_then(MasterKey::weakness) {
        tracing::warn!("{weakness}");
    }
}
