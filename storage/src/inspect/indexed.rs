//! Reads a segment's index file, in the single-log or the multi-group format, under the same
//! validity rules as an open. A quick verification uses it instead of scanning the segment.

use std::collections::BTreeMap;

use crate::{
    batch::groups::GroupNumber,
    fs::{Access, Dir, Fs, read_full},
    group::index::{
        SegmentIndex,
        file::SegmentIdentity,
        groups::{GroupListing, IndexPrefix},
        load::{read_index, read_prefix},
    },
    inspect::{contribution::Contribution, report::Contents},
    layout::index_name,
    open::tail::ends_early,
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, Predecessor, SegmentHeader},
    },
};

/// The contents of a valid index file.
pub(crate) struct IndexFileContents {
    pub(crate) logs: BTreeMap<GroupNumber, Contribution>,
    /// The offset of the last batch that it refers to, or 0 if there is none.
    last: u64,
}

impl IndexFileContents {
    /// Returns whether batches continue from `last` to the sealed length. If the segment ends
    /// early, an open scans it instead of trusting the index file.
    pub(crate) fn reaches_sealed_end(&self, fs: &dyn Fs, sealed: &Predecessor) -> bool {
        // Read errors are ignored here and reported by the code that reads the segment.
        let found = SegmentFile::open_any(fs, sealed.id).ok();
        let early = found.map(|found| ends_early(&found, self.last.max(BATCHES_OFFSET), sealed));
        !early.is_some_and(|early| early.unwrap_or(false))
    }
}

/// Reads a segment's index file. Returns `None` unless it is valid and matches the sealed length.
/// If `verify_rows`, the rows of all groups are verified too; an open loads those lazily.
pub(crate) fn read_indexed(
    fs: &dyn Fs,
    header: &SegmentHeader,
    sealed: &Predecessor,
    verify_rows: bool,
) -> Option<IndexFileContents> {
    let identity = SegmentIdentity::of(header, (sealed.sealed_len, sealed.last_seq));
    if header.groups {
        let prefix = read_prefix(fs, header.id).filter(|prefix| prefix.identity == identity)?;
        let fits = !verify_rows || rows_check(fs, header, &prefix);
        let logs =
            prefix.groups.into_iter().map(|listed| (listed.number, Contribution::listed(listed)));
        return fits.then(|| IndexFileContents { logs: logs.collect(), last: prefix.last });
    }
    let (_, summary) = read_index(fs, header.id).filter(|(found, _)| *found == identity)?;
    let last = summary.rows.last().map_or(0, |row| row.offset.into());
    Some(IndexFileContents { logs: BTreeMap::from([(0, Contribution::of(summary))]), last })
}

/// Returns the identity of the segment that the index file describes, if the file is valid.
pub(crate) fn identity_of(fs: &dyn Fs, header: &SegmentHeader) -> Option<SegmentIdentity> {
    if header.groups {
        return read_prefix(fs, header.id).map(|prefix| prefix.identity);
    }
    read_index(fs, header.id).map(|(identity, _)| identity)
}

fn rows_check(fs: &dyn Fs, header: &SegmentHeader, prefix: &IndexPrefix) -> bool {
    let read = || {
        let file = fs.open(Dir::Root, &index_name(header.id), Access::Read).ok()?;
        // `read_prefix` has already validated the file length, so this allocation is bounded.
        let mut bytes = vec![0; usize::try_from(file.len().ok()?).ok()?];
        let got = read_full(&*file, &mut bytes, 0).ok()?;
        bytes.truncate(got);
        Some(bytes)
    };
    let Some(bytes) = read() else { return false };
    prefix.groups.iter().all(|listed| {
        let place = listed.rows.byte_range();
        let place = usize::try_from(place.start).ok().zip(usize::try_from(place.end).ok());
        let rows = place.and_then(|(from, to)| bytes.get(from..to));
        rows.is_some_and(|rows| listed.rows.read(rows).is_some())
    })
}

impl Contribution {
    fn of(summary: SegmentIndex) -> Self {
        Self {
            lowest_truncation: summary.lowest_truncation,
            next: Some(summary.next),
            refills: summary.refills.iter().map(|&(i, offset)| (i, offset.into())).collect(),
            rewritten: summary.rewritten,
            ..Self::default()
        }
    }

    fn listed(GroupListing { index: summary, rows, .. }: GroupListing) -> Self {
        let has_rows = rows.first < rows.next;
        let (entries, indexes) =
            (rows.next - rows.first, (rows.first, rows.next.saturating_sub(1)));
        let indexes = has_rows.then_some(indexes);
        let contents = Contents { entries, bytes: rows.bytes, indexes, ..Contents::default() };
        Self {
            initial_range: has_rows.then_some((rows.first, rows.first)),
            contents,
            ..Self::of(summary)
        }
    }
}
