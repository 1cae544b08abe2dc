//! Iterates over the live entries of a log in index order, without opening the log.
//!
//! The ledger of a quick assessment says which segment holds which entries. Unlike `dump`, which
//! shows everything that was written, this omits truncated, trimmed and superseded copies, and
//! returns the new payload of a refilled entry. If the group may have lost a batch, every segment is
//! assessed first, as it is for a repair.
//!
//! If the log is in use, the result reflects the time of that assessment. Later writes are not
//! read, and reading fails if a needed segment is deleted in the meantime.
//!
//! INVARIANT: the yielded items cover consecutive indexes. Entries that are unreadable, or that a
//! lost batch may have replaced, yield `LiveItem::Missing`.
//! INVARIANT: memory use is one batch, the ledger's ranges, and the index rows of the segments that
//! contain truncations.

pub(crate) mod all_logs;
mod emitter;

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, RangeInclusive},
};

use self::emitter::emit_entries;
use crate::{
    assess::{
        AssessedSegment, Assessment, Depth, Request,
        finding::Finding,
        ledger::{EntryLocation, EntryRange, Origin},
        site::Site,
        stored_entry::StoredEntry,
        troubles::Troubles,
    },
    batch::groups::GroupNumber,
    entry::{EntryId, Index},
    envelope::{Codec, MasterKey},
    error::Result,
    fs::Fs,
    group::index::{IndexRow, load::read_rows},
    inspect::{
        report::{SnapshotReport, VerifyReport},
        verify::{Verified, VerifyOptions, verify_for_reading},
    },
    layout::SegmentId,
    snapshot::SnapshotReader,
};

/// A live entry: one that has been neither truncated nor trimmed.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LiveEntry<'a> {
    /// The id of the entry.
    pub id: EntryId,
    /// The segment that holds its payload.
    pub segment: SegmentId,
    /// The offset of its batch or, if it was refilled, of the refill batch.
    pub offset: u64,
    /// The sequence number of that batch, or 0 if its header is damaged.
    pub sequence: u64,
    /// The checksum that the batch records for `payload`.
    pub crc: u32,
    /// The payload. These are the stored bytes if the entry is not `sound`.
    pub payload: &'a [u8],
    /// Whether the payload matches its checksum and can be decoded.
    pub sound: bool,
    /// Whether the payload comes from a refill, which replaced a corrupt one.
    pub refilled: bool,
    pub(super) plaintext: Plaintext,
}

impl<'a> LiveEntry<'a> {
    /// Describes an entry, assuming that its stored bytes are the plaintext.
    fn new(stored: &StoredEntry<'a>, location: EntryLocation, sequence: u64) -> Self {
        let EntryLocation { segment, offset, origin } = location;
        let refilled = origin == Origin::Refill;
        let StoredEntry { id, payload, len, crc, is_intact: sound, .. } = *stored;
        let plaintext = Plaintext { len: Some(len), crc: Some(crc) };
        Self { id, segment, offset, sequence, crc, payload, sound, refilled, plaintext }
    }

    /// Returns the CRC of the payload that the application wrote, even if that is unreadable now.
    #[doc(hidden)]
    #[must_use]
    pub const fn plaintext_crc(&self) -> Option<u32> {
        self.plaintext.crc
    }
}

/// What is known about the payload that the application wrote, even if it is unreadable now.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Plaintext {
    pub(super) len: Option<usize>,
    pub(super) crc: Option<u32>,
}

/// An item yielded by [`LiveEntries::entries`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum LiveItem<'a> {
    /// An entry. Its payload may be corrupt; see [`LiveEntry::sound`].
    Entry(LiveEntry<'a>),
    /// The first and last index of a range of unreadable entries, and the cause if it was found.
    Missing((Index, Index), Option<Finding>),
}

/// A point-in-time, read-only view of the live entries of a log.
#[derive(Debug)]
pub struct LiveEntries {
    report: VerifyReport,
    codec: Codec,
    group: GroupNumber,
    span: Option<(Index, Index)>,
    /// Sorted by entry index. Entries that are in doubt count as missing.
    ranges: Vec<EntryRange>,
    /// The segments as they were when the view was created.
    segments: BTreeMap<SegmentId, AssessedSegment>,
    /// The group's rows in each index file that replaced a scan, if the segment may hold truncated
    /// copies of live entries.
    rows: BTreeMap<SegmentId, Vec<IndexRow>>,
    /// The finding about each gap or lost segment.
    causes: BTreeMap<Site, Finding>,
    /// The read errors that make `ranges` incomplete.
    troubles: Troubles,
}

impl LiveEntries {
    /// Creates a view of the log in `fs`, based on a quick verification.
    ///
    /// # Errors
    /// `NotALog`; `Io` if the directory cannot be listed. `Key` if the log is encrypted. Other
    /// problems are in [`LiveEntries::report`].
    pub fn new(fs: &dyn Fs) -> Result<Self> {
        Self::of_group(fs, None)
    }

    /// Creates a view of the group with this key, or of the default log (group 0) if `None`.
    ///
    /// # Errors
    /// As [`LiveEntries::new`]; `Group` if the group does not exist.
    pub fn of_group(fs: &dyn Fs, key: Option<u64>) -> Result<Self> {
        Self::with_keys(fs, key, &[])
    }

    /// Like [`LiveEntries::of_group`], for a log that may be encrypted. `keys` is ignored if it is
    /// not.
    ///
    /// # Errors
    /// As [`LiveEntries::of_group`], but `Key` only if the log's master key is not in `keys`.
    pub fn with_keys(fs: &dyn Fs, key: Option<u64>, keys: &[MasterKey]) -> Result<Self> {
        let quick = VerifyOptions::new().quick(true).group(key);
        let Verified { report, assessment: mut store, inventory } =
            verify_for_reading(fs, quick, keys)?;
        let group = report.number_of(key);
        let is_damaged = report.may_have_lost_changes(group);
        let rows = listed_rows(fs, &store, group).filter(|_| !is_damaged);
        let mut troubles = Troubles::default();
        if rows.is_none() {
            let codec = store.codec;
            store = Request::new(fs, &inventory, &codec, Depth::Batches).run();
            store.troubles.check_obstacles()?;
            // A segment that was deleted meanwhile only makes its entries missing.
            if !store.troubles.list.is_empty() {
                troubles = store.troubles;
            }
        }
        let ledger = store.logs.remove(&group).map(|log| log.ledger).unwrap_or_default();
        let (first, next) =
            report.summary.window.unwrap_or((ledger.state.first, ledger.state.next));
        // In a quick assessment without findings, a doubt comes only from a running writer.
        let ranges =
            if rows.is_some() { ledger.ranges } else { ledger.certain_ranges(0).collect() };
        // The view needs no counts, and those grow with the number of groups.
        store.segments.iter_mut().for_each(|segment| segment.groups.clear());
        let lost = store.defects.into_iter().filter(|defect| defect.scope.writers().is_some());
        Ok(Self {
            report,
            codec: store.codec,
            group,
            span: (first < next).then(|| (first, next - 1)),
            ranges,
            segments: store.segments.into_iter().map(|it| (it.header.id, it)).collect(),
            rows: rows.unwrap_or_default(),
            causes: lost.map(|defect| (defect.site, defect.finding)).collect(),
            troubles,
        })
    }

    /// Returns the report of the quick verification on which this view is based.
    #[must_use]
    pub fn report(&self) -> &VerifyReport {
        &self.report
    }

    /// Returns the first and last index, or `None` if the log is empty. If damage hides the index
    /// range, it is estimated from the readable segments.
    #[must_use]
    pub fn span(&self) -> Option<(Index, Index)> {
        self.span
    }

    /// Returns the marked snapshot and the older ones, if their headers and trailers are intact.
    pub(super) fn kept_snapshots(&self) -> impl Iterator<Item = &SnapshotReport> {
        let marked = self.report.summary.mark.map(|mark| mark.id.index);
        let files = self.report.snapshots_of(self.group);
        files.filter(move |file| file.sound && (file.marked || Some(file.id.index) < marked))
    }

    pub(super) fn open_snapshot(
        &self,
        fs: &dyn Fs,
        file: &SnapshotReport,
    ) -> Result<SnapshotReader> {
        let log_id = self.report.summary.log_id.unwrap_or_default();
        let mut reader = SnapshotReader::open(fs, log_id, &file.name)?;
        reader.unlock(&self.codec).map(|()| reader)
    }

    /// Calls `each` for the live entries in `indexes`, in order, until it breaks.
    ///
    /// # Errors
    /// `Io` if a file cannot be read, or if a running log has deleted one since the view was created.
    pub fn entries(
        &self,
        fs: &dyn Fs,
        indexes: RangeInclusive<Index>,
        each: &mut dyn FnMut(LiveItem<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        let Some((first, last)) = self.span() else { return Ok(()) };
        let low = first.max(*indexes.start());
        let high = last.min(*indexes.end());
        if low > high {
            return Ok(());
        }
        let mut unchanged = Ok(());
        let mut unless_changed = |item: LiveItem<'_>| {
            if !matches!(item, LiveItem::Entry(entry) if entry.sound) {
                unchanged = self.report.check_unchanged(fs);
            }
            if unchanged.is_ok() { each(item) } else { ControlFlow::Break(()) }
        };
        let emit = |()| emit_entries(fs, self, &mut unless_changed, low..=high);
        match self.troubles.check().and_then(emit) {
            Ok(()) => unchanged,
            failed => self.report.check_unchanged(fs).and(failed),
        }
    }
}

/// Reads the rows that tell a group's live entries from truncated ones, in the segments that
/// `store` has not scanned. Returns `None` if some are unreadable.
fn listed_rows(
    fs: &dyn Fs,
    store: &Assessment,
    group: GroupNumber,
) -> Option<BTreeMap<SegmentId, Vec<IndexRow>>> {
    let listed = store.segments.iter().filter_map(|segment| {
        let contents = segment.groups.get(&group).filter(|it| it.lowest_truncation.is_some())?;
        Some((segment.header.id, contents.rows?))
    });
    listed.map(|(id, rows)| Some((id, read_rows(fs, id, &rows).ok()??))).collect()
}
