//! Records what each segment contributed to one group's log, and computes which segment holds the
//! live copy of each entry. The newest copy wins, whether it was appended or rewritten.
//!
//! Contributions come from segment scans or index files. This module does no I/O.

use std::{collections::BTreeMap, ops::Range};

use crate::{
    entry::{EntryId, Index},
    group::index::{file::GroupListing, rewritten::RewrittenRun},
    inspect::{finding::Finding, report::Contents},
};

/// The maximum number of refills that are tracked for a group. Further refills are ignored.
pub(super) const REFILLS_MAX: usize = 1 << 16;

/// The changes that one segment made to one group's log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contribution {
    /// The index range at the start of the segment (first index and one past the last), if its
    /// State was read.
    pub(crate) initial_range: Option<(Index, Index)>,
    /// The first appended index according to the index file, if the index file was read instead of
    /// the segment.
    pub(crate) first_listed: Option<Index>,
    /// The lowest index from which the segment truncates the log.
    pub(crate) lowest_truncation: Option<Index>,
    /// The next index at the end of the segment, if the scan or the index file shows it.
    pub(crate) next: Option<Index>,
    /// The index and batch offset of each refill. A later item overrides an earlier one.
    pub(crate) refills: Vec<(Index, u64)>,
    /// The entries that were rewritten into this segment from older ones.
    pub(crate) rewritten: Vec<RewrittenRun>,
    /// The counts that are available for the segment.
    pub(crate) contents: Contents,
    /// Corrupt payloads. Whether they are still live is known only after analyzing newer segments.
    pub(crate) bad: Vec<(EntryId, Finding)>,
}

impl Contribution {
    /// Converts a group's part of an index file.
    pub(crate) fn listed(GroupListing { index, rows, .. }: GroupListing) -> Self {
        let indexes = (rows.first < rows.next).then(|| (rows.first, rows.next - 1));
        let entries = rows.next.saturating_sub(rows.first);
        let bytes = rows.bytes;
        Self {
            first_listed: indexes.map(|(first, _)| first),
            lowest_truncation: index.lowest_truncation,
            next: Some(index.next),
            refills: index.refills.iter().map(|&(index, offset)| (index, offset.into())).collect(),
            rewritten: index.rewritten,
            contents: Contents { entries, bytes, indexes, ..Contents::default() },
            ..Self::default()
        }
    }

    /// Returns the index at which the segment continues the log of the older segments.
    pub(crate) fn begins(&self) -> Option<Index> {
        self.initial_range.map(|(_, next)| next).or(self.first_listed)
    }

    /// Returns the best estimate of the next index at the end of the segment.
    pub(crate) fn known_end(&self) -> Index {
        let last = self.contents.indexes.map(|(_, last)| last.saturating_add(1));
        self.next.or(last).or(self.begins()).unwrap_or(0)
    }

    /// Returns whether the segment changed none of the group's entries.
    pub(crate) fn is_empty(&self) -> bool {
        let Self { lowest_truncation, refills, rewritten, contents, bad, .. } = self;
        let has_no_copies = refills.is_empty() && rewritten.is_empty() && bad.is_empty();
        has_no_copies && lowest_truncation.is_none() && contents.entries == 0
    }

    /// Returns the lowest index at which this segment can hold an appended entry.
    fn low(&self) -> Option<Index> {
        let low = self.begins().or(self.contents.indexes.map(|(low, _)| low))?;
        Some(low.min(self.lowest_truncation.unwrap_or(Index::MAX)))
    }

    /// Estimates the payload size of `count` entries from the segment's average.
    fn bytes_of(&self, count: u64) -> u64 {
        let Contents { entries, bytes, .. } = self.contents;
        let part = u128::from(bytes) * u128::from(count) / u128::from(entries.max(1));
        u64::try_from(part).unwrap_or(u64::MAX).min(bytes)
    }
}

/// What one group has lost in the unreadable batches of a segment.
#[derive(Debug, Default)]
pub(crate) struct IndexedLoss {
    /// The entries whose append is unreadable, in order.
    pub(crate) appended: Vec<Range<Index>>,
    /// The entries whose rewrite or refill is unreadable.
    pub(super) copied: Vec<Range<Index>>,
    /// The index and batch offset of each readable refill in the segment.
    pub(crate) refills: BTreeMap<Index, u64>,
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

/// A range of live entries and the segment that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LiveRange {
    /// The position of the segment in the chain, newest first.
    pub(crate) segment_pos: usize,
    /// The offset of the batch to which the entries were rewritten, or `None` if they were
    /// appended.
    pub(crate) rewritten: Option<u64>,
    pub(crate) first: Index,
    /// One past the last.
    pub(crate) next: Index,
    /// The approximate total payload size, in bytes.
    pub(crate) bytes: u64,
}

/// Locates the entries in the index range `live` and returns their ranges in index order. `all`
/// yields the contribution of each segment, newest first.
pub(crate) fn live_ranges<'a>(
    all: impl Iterator<Item = Option<&'a Contribution>>,
    live: Range<Index>,
) -> Vec<LiveRange> {
    let mut covered = BTreeMap::new();
    // `truncated_from` is the lowest index that a newer segment truncated. `begins` is the index at
    // which the next newer segment starts, and so where this segment's entries end.
    let mut truncated_from = live.end;
    let mut begins = None;
    for (segment_pos, contribution) in all.enumerate() {
        let Some(contribution) = contribution else { continue };
        for &RewrittenRun { first: id, next, offset, bytes } in &contribution.rewritten {
            let first = id.index.max(live.start);
            let next = next.min(truncated_from);
            let rewritten = Some(offset.into());
            let bytes = bytes.into();
            insert(&mut covered, LiveRange { segment_pos, rewritten, first, next, bytes });
        }
        let ends = begins.or(contribution.next).unwrap_or(live.end);
        if let Some(low) = contribution.low() {
            let first = low.max(live.start);
            let next = ends.min(truncated_from);
            let bytes = contribution.bytes_of(next.saturating_sub(first));
            insert(&mut covered, LiveRange { segment_pos, rewritten: None, first, next, bytes });
        }
        begins = contribution.begins();
        truncated_from = truncated_from.min(contribution.lowest_truncation.unwrap_or(Index::MAX));
    }
    let ranges: Vec<LiveRange> = covered.into_values().collect();
    debug_assert!(are_disjoint_within(&ranges, &live), "{ranges:?} do not partition {live:?}");
    ranges
}

/// Returns whether the ranges are sorted, disjoint, non-empty and inside `live`.
fn are_disjoint_within(ranges: &[LiveRange], live: &Range<Index>) -> bool {
    let is_inside = |range: &LiveRange| live.contains(&range.first) && range.next <= live.end;
    ranges.iter().all(|range| range.first < range.next && is_inside(range))
        && ranges.is_sorted_by(|lower, higher| lower.next <= higher.first)
}

/// Inserts the parts of a range that no newer segment already covers.
fn insert(covered: &mut BTreeMap<Index, LiveRange>, range: LiveRange) {
    let mut from = range.first;
    let all = range.next.saturating_sub(range.first).max(1);
    while from < range.next {
        let before = covered.range(..=from).next_back().map_or(0, |(_, newer)| newer.next);
        if before > from {
            from = before;
            continue;
        }
        let following = covered.range(from..).next().map_or(range.next, |(&begins, _)| begins);
        let next = following.min(range.next);
        let bytes = u128::from(range.bytes) * u128::from(next - from) / u128::from(all);
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        covered.insert(from, LiveRange { first: from, next, bytes, ..range });
        from = next;
    }
}

/// Returns the first and last index of the first stretch of `live` that none of `ranges` covers.
pub(crate) fn first_missing_range(
    ranges: &[LiveRange],
    live: Range<Index>,
) -> Option<(Index, Index)> {
    let mut at = live.start;
    for range in ranges {
        if range.first > at {
            return Some((at, range.first - 1));
        }
        at = range.next;
    }
    (at < live.end).then(|| (at, live.end - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contribution(begins: u64, next: u64, truncation: Option<u64>) -> Contribution {
        let contents = Contents { entries: 40, bytes: 400, ..Contents::default() };
        let begins = Some((1, begins));
        Contribution {
            initial_range: begins,
            next: Some(next),
            lowest_truncation: truncation,
            contents,
            ..Contribution::default()
        }
    }

    fn rewritten(first: u64, next: u64) -> RewrittenRun {
        RewrittenRun { first: EntryId::new(first, 1), next, offset: 9000, bytes: 7 }
    }

    fn found(all: &[Contribution], live: Range<u64>) -> Vec<(usize, bool, u64, u64)> {
        let ranges = live_ranges(all.iter().map(Some), live);
        ranges.iter().map(|p| (p.segment_pos, p.rewritten.is_some(), p.first, p.next)).collect()
    }

    #[test]
    fn the_newest_copy_of_an_entry_is_the_live_one() {
        let mut newest = contribution(91, 131, None);
        newest.rewritten = vec![rewritten(1, 21), rewritten(50, 60)];
        let all = [newest, contribution(41, 91, None), contribution(1, 41, None)];
        let wanted = [
            (0, true, 5, 21),
            (2, false, 21, 41),
            (1, false, 41, 50),
            (0, true, 50, 60),
            (1, false, 60, 91),
            (0, false, 91, 131),
        ];
        assert_eq!(found(&all, 5..131), wanted);
        assert_eq!(found(&all[..2], 5..131)[0], (0, true, 5, 21));
        let ranges = live_ranges(all[..2].iter().map(Some), 5..131);
        assert_eq!(first_missing_range(&ranges, 5..131), Some((21, 40)));
    }

    #[test]
    fn truncated_entries_are_excluded_and_only_real_gaps_are_missing() {
        let all = [contribution(91, 80, Some(70)), contribution(41, 91, None)];
        assert_eq!(found(&all, 41..80), [(1, false, 41, 70), (0, false, 70, 80)]);
        assert_eq!(first_missing_range(&live_ranges(all.iter().map(Some), 41..80), 41..80), None);
        assert_eq!(
            first_missing_range(&live_ranges(all.iter().map(Some), 41..82), 41..82),
            Some((80, 81))
        );
        assert_eq!(first_missing_range(&[], 7..7), None);
    }
}
