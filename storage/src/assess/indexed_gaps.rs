//! Determines from its index file what the unreadable batches of a sealed segment held.
//!
//! A scan cannot tell what a lost batch did, so it has to distrust the entries around it. An open
//! instead uses the index file, which was written from the undamaged log: the only entries that it
//! cannot read are those that the file locates in a lost batch, except for lone entries with an
//! intact payload. Once they are refilled, rewritten or dropped, the damage is harmless. The
//! assessment applies the same rule through this module, whether or not the file has the damage
//! flag. The successor's State repeats everything else that a lost batch can have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{ControlFlow, Range},
};

use super::{AssessedSegment, IndexUse};
use crate::{
    batch::{
        change::Change,
        groups::{GroupNumber, changes::GroupChanges},
        lone::LoneEntry,
    },
    entry::{EntryId, Index},
    error::{Result, unless_lost},
    fs::Fs,
    group::index::{IndexRow, SegmentIndex, TermRun, file::IndexFile},
    segment::{
        file::SegmentFile,
        walk::{WalkChecks, WalkEvent},
    },
};

/// What each group has lost in the unreadable batches of a segment.
pub(super) type IndexedLosses = BTreeMap<GroupNumber, IndexedLoss>;

/// What one group has lost in the unreadable batches of a segment.
#[derive(Clone, Debug, Default)]
pub(super) struct IndexedLoss {
    /// The entries whose append is unreadable, in order.
    pub(super) appended: Vec<Range<Index>>,
    /// The entries whose rewrite or refill is unreadable.
    copied: Vec<Range<Index>>,
    /// The index and batch offset of each readable refill in the segment.
    pub(super) refills: BTreeMap<Index, u64>,
    /// The lone entries among `appended` whose payloads are intact, with their batch offsets.
    pub(super) survivors: Vec<(EntryId, u64, LoneEntry)>,
}

impl IndexedLoss {
    /// Returns the entries that no readable batch of the segment holds.
    pub(super) fn entries(&self) -> impl Iterator<Item = Range<Index>> {
        let without_refills = |range: &Range<Index>| {
            let refilled = self.refills.range(range.clone()).map(|(&index, _)| index);
            let mut start = range.start;
            refilled
                .chain([range.end])
                .map(move |end| std::mem::replace(&mut start, end.saturating_add(1))..end)
        };
        self.appended.iter().chain(&self.copied).flat_map(without_refills)
    }
}

/// Compares a group's index rows with the appends that a walk finds.
struct RowCheck {
    index: SegmentIndex,
    /// The entries before this index were found or are in `lost`.
    checked: Index,
    lost: Vec<Range<Index>>,
}

impl RowCheck {
    /// Records that the batch at `offset` appended `found`. Only the entries that belong to the
    /// batch's row count, because the others were truncated.
    fn observe(&mut self, offset: u64, found: Range<Index>) {
        let rows = &self.index.rows;
        let after = rows.partition_point(|row| u64::from(row.offset) <= offset);
        let Some(IndexRow { first, .. }) = rows[..after].last() else { return };
        let start = found.start.max(*first);
        let end = found.end.min(rows.get(after).map_or(self.index.next, |row| row.first));
        if start < end {
            self.record_lost_before(start);
            self.checked = self.checked.max(end);
        }
    }

    fn record_lost_before(&mut self, end: Index) {
        if self.checked < end {
            // The index file lists these entries, and none of the readable batches has them.
            self.lost.push(self.checked..end);
        }
    }

    /// Reads the lost entries that are lone.
    fn find_survivors(&self, file: &SegmentFile) -> Result<Vec<(EntryId, u64, LoneEntry)>> {
        let SegmentIndex { rows, runs, refills, .. } = &self.index;
        let position = |index| rows.partition_point(|row| row.first < index);
        let mut survivors = Vec::new();
        for row in self.lost.iter().flat_map(|it| &rows[position(it.start)..position(it.end)]) {
            let index = row.first;
            let run = runs[..runs.partition_point(|run| run.first <= index)].last();
            if let Some((lone, &TermRun { term, tag, .. })) = row.lone.zip(run)
                && refills.binary_search_by_key(&index, |(index, _)| *index).is_err()
                && file.read_lone(row.offset.into(), lone)?.is_some()
            {
                survivors.push((EntryId { index, term, tag }, row.offset.into(), lone));
            }
        }
        Ok(survivors)
    }

    /// `readable` has the offsets of the readable batches with refills or rewrites.
    fn into_loss(mut self, file: &SegmentFile, readable: &BTreeSet<u64>) -> Result<IndexedLoss> {
        self.record_lost_before(self.index.next);
        let survivors = self.find_survivors(file)?;
        let SegmentIndex { refills, rewritten, .. } = self.index;
        let mut loss = IndexedLoss { appended: self.lost, survivors, ..IndexedLoss::default() };
        for (index, offset) in refills {
            if readable.contains(&offset.into()) {
                loss.refills.insert(index, offset.into());
            } else {
                loss.copied.push(index..index.saturating_add(1));
            }
        }
        let lost = rewritten.iter().filter(|run| !readable.contains(&run.offset.into()));
        let lost = lost.map(|run| run.first.index..run.next);
        loss.copied.extend(lost.filter(|range| !range.is_empty()));
        Ok(loss)
    }
}

/// Walks the segment. Returns `None` if its end or a part of its index file is lost.
pub(super) fn check_rows(fs: &dyn Fs, segment: &AssessedSegment) -> Result<Option<IndexedLosses>> {
    let sealed = segment.sealed().filter(|_| segment.index != IndexUse::None);
    let Some(sealed) = sealed else { return Ok(None) };
    let Some(index) = IndexFile::read(fs, sealed.id)? else { return Ok(None) };
    let mut checks = BTreeMap::new();
    let has_rows = index.read_all_rows(fs, |group, rows| {
        let checked = rows.first().map_or(group.index.next, |row| row.first);
        let index = SegmentIndex { rows, ..group.index.clone() };
        checks.insert(group.number, RowCheck { index, checked, lost: Vec::new() });
    })?;
    if !has_rows {
        return Ok(None);
    }
    let Some(file) = unless_lost(SegmentFile::open(fs, sealed.id))? else { return Ok(None) };
    let file = file.sealed_by(Some(sealed));
    // The offsets of the readable batches with refills or rewrites.
    let mut readable = BTreeSet::new();
    let mut observe = |offset: u64, changes: &GroupChanges| {
        if matches!(changes, GroupChanges::Rewritten(_)) {
            readable.insert(offset);
        }
        for group in changes.per_group() {
            let Some(check) = checks.get_mut(&group.number) else { continue };
            for change in group.changes.iter() {
                match change {
                    Change::Entries(run) => {
                        check.observe(offset, run.first.index..run.last().index.saturating_add(1));
                    }
                    Change::Refill(_) => {
                        readable.insert(offset);
                    }
                    _ => {}
                }
            }
        }
    };
    let walked = file.walk(Some(sealed.sealed_len), WalkChecks::Thorough, |event| {
        match event {
            WalkEvent::Batch(at, _, changes) => observe(at.offset, &changes),
            // The scan reports corrupt payloads and slot values itself.
            WalkEvent::BadBody(bad) => observe(bad.at.offset, &bad.changes),
            _ => {}
        }
        ControlFlow::Continue(())
    });
    if unless_lost(walked)?.is_none() || file.len < sealed.sealed_len {
        // The walk has not seen the whole segment.
        return Ok(None);
    }
    let loss = |(number, check): (_, RowCheck)| Ok((number, check.into_loss(&file, &readable)?));
    checks.into_iter().map(loss).collect::<Result<_>>().map(Some)
}
