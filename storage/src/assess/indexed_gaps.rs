//! Determines from its index file what the unreadable batches of a sealed segment held.
//!
//! A scan cannot tell what a lost batch did, so it has to distrust the entries around it. An open
//! instead uses the index file, which was written from the undamaged log: the only entries that it
//! cannot read are those that the file locates in a lost batch. Once they are refilled, rewritten
//! or dropped, the damage is harmless. The assessment applies the same rule through this
//! module. The successor's State repeats everything else that a lost batch can have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{ControlFlow, Range},
};

use super::{AssessedSegment, IndexUse};
use crate::{
    batch::{
        change::Change,
        groups::{GroupNumber, changes::GroupChanges},
    },
    entry::Index,
    error::{Result, unless_lost},
    fs::Fs,
    group::index::{IndexRow, SegmentIndex, file::IndexFile, load::read_rows},
    segment::{
        file::SegmentFile,
        walk::{BadBody, WalkChecks, WalkEvent},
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
}

impl IndexedLoss {
    /// Returns the entries of which the segment has no readable copy.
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
    fn new(index: SegmentIndex) -> Self {
        let checked = index.rows.first().map_or(index.next, |row| row.first);
        Self { index, checked, lost: Vec::new() }
    }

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

    /// `readable` has the offsets of the readable batches with refills or rewrites.
    fn into_loss(mut self, readable: &BTreeSet<u64>) -> IndexedLoss {
        self.record_lost_before(self.index.next);
        let SegmentIndex { refills, rewritten, .. } = self.index;
        let mut loss = IndexedLoss { appended: self.lost, ..IndexedLoss::default() };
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
        loss
    }
}

/// Returns what each group has lost in a sealed segment, if it has a gap after its State and its
/// index file has the damage flag. The file must have been written from the undamaged log.
pub(super) fn flagged_losses(
    fs: &dyn Fs,
    segment: &AssessedSegment,
) -> Result<Option<IndexedLosses>> {
    if segment.index != IndexUse::Flagged {
        return Ok(None);
    }
    Ok(check_rows(fs, segment)?.filter(|it| it.has_gap && it.has_state).map(|it| it.losses))
}

/// Like [`flagged_losses`], whether or not the running log has noticed the damage.
pub(super) fn losses(fs: &dyn Fs, segment: &AssessedSegment) -> Result<Option<IndexedLosses>> {
    Ok(check_rows(fs, segment)?.map(|checked| checked.losses))
}

/// The result of comparing a segment with its index file.
struct CheckedRows {
    losses: IndexedLosses,
    has_gap: bool,
    has_state: bool,
}

/// Walks the segment. Returns `None` if its end or a part of its index file is lost.
fn check_rows(fs: &dyn Fs, segment: &AssessedSegment) -> Result<Option<CheckedRows>> {
    if segment.index == IndexUse::None {
        return Ok(None);
    }
    let Some(sealed) = segment.sealed() else { return Ok(None) };
    let Some(index) = IndexFile::read(fs, sealed.id)? else { return Ok(None) };
    let mut checks = BTreeMap::new();
    for group in index.groups {
        let Some(rows) = read_rows(fs, sealed.id, &group.rows)? else { return Ok(None) };
        checks.insert(group.number, RowCheck::new(SegmentIndex { rows, ..group.index }));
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
    let mut has_state = true;
    let mut has_gap = false;
    let walked = file.walk(Some(sealed.sealed_len), WalkChecks::Thorough, |event| {
        has_gap |= matches!(
            event,
            WalkEvent::Gap(_) | WalkEvent::BadBody(BadBody { only_payloads_bad: false, .. })
        );
        match event {
            WalkEvent::Batch(at, _, changes) => observe(at.offset, &changes),
            WalkEvent::BadBody(bad) if bad.at.state => has_state = false,
            // The scan reports corrupt payloads itself, unless the batch has other damage too.
            WalkEvent::BadBody(bad) if bad.only_payloads_bad || bad.payloads.is_empty() => {
                observe(bad.at.offset, &bad.changes);
            }
            WalkEvent::Gap(gap) => has_state &= !gap.in_state,
            _ => {}
        }
        ControlFlow::Continue(())
    });
    if unless_lost(walked)?.is_none() || file.len < sealed.sealed_len {
        // The walk has not seen the whole segment.
        return Ok(None);
    }
    let losses = checks.into_iter().map(|(number, check)| (number, check.into_loss(&readable)));
    Ok(Some(CheckedRows { losses: losses.collect(), has_gap, has_state }))
}
