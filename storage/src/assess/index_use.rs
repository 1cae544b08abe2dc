//! Decides what an open does with the index file of a sealed segment, without scanning it.
//!
//! If a backup tool or an operator restores an older copy of a segment, its header still matches.
//! Its length may match too, because segments are preallocated. Only the last batches are missing:
//! the file has zeros in a range that the successor records as durable.
//!
//! `open::sealed` and `discover` both ask here. The check reads only the batch headers from the last
//! one that the index file lists, which is usually a few KiB.

use std::io;

use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, PAGE, is_zero, marker_offset},
    error::{Result, unless_lost},
    group::index::file::{IndexFile, SegmentIdentity},
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, Predecessor},
        scan::{BufferedReader, content_end},
    },
};

/// Fewer zeros at the end of a segment may be one bad page and the padding around it.
const STALE_LEN_MIN: u64 = 3 * PAGE;

/// What an open does with the index file of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexUse {
    /// There is no valid one, so it scans the segment.
    None,
    /// The segment has lost its State or its end, so it scans the segment.
    Ignored,
    /// It reads the file instead of the segment.
    Trusted,
    /// The file has the damage flag, so it reads both.
    Flagged,
    /// Zeros have replaced one of the last batch headers, so it reads both.
    Zeroed,
}

impl IndexUse {
    /// Unreadable sectors are ignored, because a later read reports them.
    ///
    /// # Errors
    /// `Io` for any other read error.
    pub(crate) fn of(index: &IndexFile, file: &SegmentFile, sealed: &Predecessor) -> Result<Self> {
        let identity = SegmentIdentity::new(&file.header, sealed.sealed_len, sealed.last_seq);
        if index.describes(&identity) {
            let found = check_end(file, last_listed_batch(index), sealed).map_err(|e| file.io(e));
            return Ok(unless_lost(found)?.unwrap_or(Self::Trusted));
        }
        Ok(if index.describes(&identity.damaged()) { Self::Flagged } else { Self::None })
    }

    /// Returns whether the index file locates the entries.
    pub(crate) const fn is_used(self) -> bool {
        matches!(self, Self::Trusted | Self::Flagged | Self::Zeroed)
    }

    /// Returns whether an open also searches the segment for faulty entries.
    pub(crate) const fn needs_search(self) -> bool {
        matches!(self, Self::Flagged | Self::Zeroed)
    }
}

/// Returns the offset of the last batch that starts a row, or that rewrote or refilled an entry.
fn last_listed_batch(index: &IndexFile) -> u64 {
    let copies = index.groups.iter().flat_map(|group| {
        let refills = group.index.refills.iter().map(|(_, offset)| *offset);
        group.index.rewritten.iter().map(|run| run.offset).chain(refills)
    });
    copies.map(u64::from).fold(index.last.max(BATCHES_OFFSET), u64::max)
}

fn check_end(segment: &SegmentFile, from: u64, sealed: &Predecessor) -> io::Result<IndexUse> {
    if !ends_early(segment, from, sealed)? {
        return Ok(IndexUse::Trusted);
    }
    let end = sealed.sealed_len;
    let start = end.saturating_sub(STALE_LEN_MIN);
    let is_stale = segment.len < end || content_end(&*segment.file, start, end)? == start;
    Ok(if is_stale { IndexUse::Ignored } else { IndexUse::Zeroed })
}

/// Returns whether the batches of `segment` are followed by zeros before the length recorded in
/// `sealed`. `from` must be the offset of a batch. Other kinds of corruption return false.
///
/// # Errors
/// Any read error.
fn ends_early(segment: &SegmentFile, from: u64, sealed: &Predecessor) -> io::Result<bool> {
    let mut source = BufferedReader::new(&*segment.file, sealed.sealed_len);
    let salt = segment.header.salt;
    let mut offset = from;
    while offset < sealed.sealed_len {
        if let Some(end) = end_of(&mut source, salt, offset)? {
            offset = end;
        } else if let Some(end) = end_of(&mut source, salt, marker_offset(offset))? {
            offset = end;
        } else {
            return Ok(is_zero(source.get(offset, BATCH_HEADER_LEN)?));
        }
    }
    Ok(false)
}

/// Returns the end of the batch at `offset`, or `None` if there is no valid header.
fn end_of(source: &mut BufferedReader<'_>, salt: u64, offset: u64) -> io::Result<Option<u64>> {
    let bytes = source.get(offset, BATCH_HEADER_LEN)?;
    let Some(header) = BatchHeader::peek(bytes, salt, offset) else { return Ok(None) };
    let valid = header.is_crc_valid(source.get(offset, header.metadata_len())?, salt, offset);
    Ok(valid.then_some(offset + header.len() as u64))
}
