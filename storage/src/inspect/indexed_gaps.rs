//! Determines from its index file what the unreadable batches of a sealed segment held.
//!
//! A scan cannot tell what a lost batch did, so it has to distrust the entries around it. An open
//! instead uses the index file, which was written from the undamaged log: the only entries that it
//! cannot read are those that the file locates in a lost batch. Once they are refilled, rewritten
//! or dropped, the damage is harmless. Verification and repair apply the same rule through this
//! module. The successor's State repeats everything else that a lost batch can have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{ControlFlow, Range},
};

use crate::{
    batch::{
        change::Change,
        groups::{GroupNumber, changes::GroupChanges},
    },
    entry::Index,
    error::{Result, unless_lost},
    fs::Fs,
    group::index::{
        IndexRow, SegmentIndex,
        file::{IndexFile, SegmentIdentity},
        load::read_rows,
    },
    inspect::{contribution::IndexedLoss, prefetch::ScannedSegment},
    segment::{file::SegmentFile, header::Predecessor, walk::WalkEvent},
};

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
            self.lost.extend((self.checked < start).then_some(self.checked..start));
            self.checked = self.checked.max(end);
        }
    }

    /// `readable` has the offsets of the readable batches with refills or rewrites.
    fn into_loss(mut self, readable: &BTreeSet<u64>) -> IndexedLoss {
        let SegmentIndex { next, refills, rewritten, .. } = self.index;
        self.lost.extend((self.checked < next).then_some(self.checked..next));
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

/// Sets [`ScannedSegment::indexed_losses`] if the segment has lost batches that a flagged index file
/// describes, and corrects its contributions. `newest` is the newest segment of the chain.
pub(super) fn resolve(
    fs: &dyn Fs,
    scanned: &mut ScannedSegment,
    newest: &ScannedSegment,
) -> Result<()> {
    let id = scanned.header.id;
    let has_gap =
        scanned.scan.iter().flat_map(|scan| &scan.findings.list).any(|found| found.is_gap());
    // If an open has marked a group as corrupt here, the index file comes from a scan too.
    let is_complete = newest.scan.as_ref().is_some_and(|scan| {
        scan.logs.get(&0).is_some_and(|log| log.initial.is_some())
            && scan.corrupt_groups.values().all(|corruption| corruption.segment != id)
    });
    let Some(sealed) = scanned.sealed.filter(|_| has_gap && is_complete) else { return Ok(()) };
    let identity = SegmentIdentity::new(&scanned.header, sealed.sealed_len, sealed.last_seq);
    let index = IndexFile::read(fs, id)?.filter(|file| file.describes(&identity.damaged()));
    let checked = index.map(|index| check_rows(fs, index, sealed)).transpose()?.flatten();
    let Some(CheckedRows { checks, readable, has_state: true }) = checked else { return Ok(()) };
    let mut losses = BTreeMap::new();
    for (number, check) in checks {
        let index = &check.index;
        let contribution = scanned.logs.entry(number).or_default();
        contribution.first_listed = index.rows.first().map(|row| row.first);
        contribution.lowest_truncation = index.lowest_truncation;
        contribution.next = Some(index.next);
        contribution.refills =
            index.refills.iter().map(|&(index, at)| (index, at.into())).collect();
        contribution.rewritten.clone_from(&index.rewritten);
        losses.insert(number, check.into_loss(&readable));
    }
    scanned.indexed_losses = Some(losses);
    Ok(())
}

/// Returns what each group has lost in a sealed segment according to its index file, whether or not
/// the running log has flagged that file. The file must have been written from the undamaged log.
pub(super) fn losses(
    fs: &dyn Fs,
    scanned: &ScannedSegment,
) -> Result<Option<BTreeMap<GroupNumber, IndexedLoss>>> {
    let Some(sealed) = scanned.sealed.filter(|_| scanned.indexed) else { return Ok(None) };
    let Some(index) = IndexFile::read(fs, sealed.id)? else { return Ok(None) };
    Ok(check_rows(fs, index, sealed)?.map(|CheckedRows { checks, readable, .. }| {
        checks.into_iter().map(|(number, check)| (number, check.into_loss(&readable))).collect()
    }))
}

/// The result of comparing a segment with its index file.
struct CheckedRows {
    checks: BTreeMap<GroupNumber, RowCheck>,
    /// The offsets of the readable batches with refills or rewrites.
    readable: BTreeSet<u64>,
    has_state: bool,
}

/// Walks the segment. Returns `None` if its end or a row of `index` is lost.
fn check_rows(fs: &dyn Fs, index: IndexFile, sealed: Predecessor) -> Result<Option<CheckedRows>> {
    let mut checks = BTreeMap::new();
    for group in index.groups {
        let Some(rows) = read_rows(fs, sealed.id, &group.rows)? else { return Ok(None) };
        checks.insert(group.number, RowCheck::new(SegmentIndex { rows, ..group.index }));
    }
    let Some(file) = unless_lost(SegmentFile::open(fs, sealed.id))? else { return Ok(None) };
    let file = file.sealed_by(Some(sealed));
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
    let walked = file.walk(Some(sealed.sealed_len), true, |event| {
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
    let is_complete = unless_lost(walked)?.is_some() && file.len >= sealed.sealed_len;
    Ok(is_complete.then_some(CheckedRows { checks, readable, has_state }))
}
