//! Decides whether a crash can explain the length of the newest segment.
//!
//! A crash loses only unsynced data. An interrupted copy can also lose synced votes, and the
//! file's length is the only evidence of that. The writer guarantees two things:
//!
//! - A segment is always a whole number of pages long.
//! - A write starts only when the durable length leaves a *spare page* after it, where the next
//!   marker would start.
//!
//! A file that lacks this page, or ends inside a write, was therefore longer once.
//!
//! Segments without [`guards_end`](super::header::SegmentHeader::guards_end) lack the second
//! guarantee, so a crash can have undone an extension. Their writer left a *reserve* after entries:
//! an eighth of the segment's length, at least one page and at most 1 MiB. It became durable with
//! the entries. Such a file is truncated if durable entries end within that reserve.

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, PAGE, SECTION_HEADER_LEN, change::Change,
        groups::changes::GroupChanges, marker_offset,
    },
    error::Result,
    segment::{evidence::SuspectPoint, file::SegmentFile, scan::FoundBatch},
};

/// The durable space that must follow the trailer of every write.
pub(crate) const SPARE_LEN: u64 = PAGE;

/// The evidence of data loss that the length of the newest segment provides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LengthVerdict {
    /// Nothing suggests that the file was truncated.
    #[default]
    Plausible,
    /// The file ends inside a write that a crash may have torn, or it has an impossible length
    /// although the data ends well before the end of the file.
    Suspicious,
    /// The data runs up to the end of the file, and no crash leaves this length.
    Truncated,
}

impl LengthVerdict {
    /// Returns the warning that reports print for this verdict, if any.
    pub(crate) const fn warning(self) -> Option<&'static str> {
        match self {
            Self::Plausible => None,
            Self::Suspicious => {
                Some("the file has an unexpected length; if it is a copy, a vote may be lost")
            }
            Self::Truncated => Some(
                "a crash does not shorten a preallocated file, so a vote may be lost along with \
                 synced entries; if this is a copy, copy the directory again",
            ),
        }
    }
}

/// Records, while a segment is read, which batches of entries end close to the end of the file.
#[derive(Default)]
pub(super) struct LengthCheck {
    /// The highest sequence number that any batch header records as durable.
    durable_seq: u64,
    /// The sequence number of the first batch of entries that ends within the reserve. The
    /// configured segment size is not stored, so the reserve is computed from the file length.
    seq_in_reserve: Option<u64>,
    /// The sequence number of the first batch of entries that ends less than a page before the end
    /// of the file. One page is the smallest reserve of any configuration.
    seq_in_last_page: Option<u64>,
}

impl LengthCheck {
    /// Records a valid batch.
    pub(super) fn add(
        &mut self,
        segment: &SegmentFile,
        batch: &FoundBatch,
        group_changes: &GroupChanges,
    ) {
        self.durable_seq = self.durable_seq.max(batch.header.durable);
        let bytes_after_batch = segment.len.saturating_sub(batch.end());
        let in_reserve = bytes_after_batch < (segment.len / 8).clamp(PAGE, 1 << 20);
        let mut changes = group_changes.per_group().iter().flat_map(|group| group.changes.iter());
        if in_reserve
            && batch.end() > segment.header.initial_synced_len
            && changes.any(|change| matches!(change, Change::Entries(_)))
        {
            self.seq_in_reserve.get_or_insert(batch.header.seq);
            if bytes_after_batch < PAGE {
                self.seq_in_last_page.get_or_insert(batch.header.seq);
            }
        }
    }

    /// Classifies the length of a segment whose valid data ends at `end`. `flipped_end` is the real
    /// end of the next write, if that is complete but has a flipped bit.
    pub(super) fn finish(
        &self,
        segment: &SegmentFile,
        end: SuspectPoint,
        flipped_end: Option<u64>,
    ) -> Result<LengthVerdict> {
        let marker = marker_offset(end.valid_end);
        let lacks_header = |offset: u64| offset + BATCH_HEADER_LEN as u64 > segment.len;
        // Whether the file ends inside the next write: there is no room for the next header, or the
        // next batch or marker extends past the end of the file.
        let ends_in_write = lacks_header(if end.marker_due { marker } else { end.valid_end })
            || flipped_end.is_some_and(|end| lacks_header(marker_offset(end)))
            || flipped_end.is_none()
                && (crosses_end(segment, end.valid_end, end.seq)?
                    || crosses_end(segment, marker, end.seq.wrapping_sub(1))?);
        let is_unaligned = !segment.len.is_multiple_of(PAGE);
        let reaches_end = ends_in_write || lacks_header(marker);
        // Choose the reserve that the writer must have left. If the file ends inside a write and a
        // crash is the cause, the writer was extending the file. The configured segment size is
        // then at least the file length, so the real reserve is at least the one computed from that
        // length. Otherwise the segment size is unknown, and only one page is certain.
        let first_seq_in_reserve =
            if ends_in_write { self.seq_in_reserve } else { self.seq_in_last_page };
        // If that batch was durable, so was the reserve after it, and no crash can have removed it.
        let lacks_reserve = first_seq_in_reserve.is_some_and(|seq| seq <= self.durable_seq);
        Ok(if lacks_reserve || reaches_end && (is_unaligned || segment.header.guards_end) {
            LengthVerdict::Truncated
        } else if ends_in_write || is_unaligned {
            LengthVerdict::Suspicious
        } else {
            LengthVerdict::Plausible
        })
    }
}

/// Returns whether a batch with sequence number `seq` starts at `offset` and extends past the end
/// of the file.
fn crosses_end(segment: &SegmentFile, offset: u64, seq: u64) -> Result<bool> {
    let bytes = segment.read(offset, BATCH_HEADER_LEN + SECTION_HEADER_LEN)?;
    let sections = bytes.get(BATCH_HEADER_LEN..).unwrap_or_default();
    let len_max = segment.read_context(None).len_max(sections);
    let salt = segment.header.salt;
    let crosses = |header: &BatchHeader| {
        let len = header.len() as u64;
        header.seq == seq && len <= len_max && offset + len > segment.len
    };
    let Some(header) = BatchHeader::peek(&bytes, salt, offset).filter(crosses) else {
        return Ok(false);
    };
    // The length may be what is damaged.
    let is_cut = offset + header.metadata_len() as u64 > segment.len;
    Ok(is_cut || header.is_crc_valid(&segment.read(offset, header.metadata_len())?, salt, offset))
}
