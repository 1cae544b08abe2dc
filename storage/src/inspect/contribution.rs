//! What segments brought to the log of one group, and which of it counts now.
//!
//! ```text
//!   newest segment  ───────────── 91 ..... 130      the newest place of an entry counts,
//!   carried there   1 .. 20                         whoever appended or carried it
//!   older           ....... 21 ....... 90 (95)
//! ```
//!
//! Above: `judge`, for each group; `window`, for one. Below: `tally` and the index files, which fill it in. Pure.

use std::collections::BTreeMap;

use crate::{
    entry::{EntryId, Index},
    group::index::rewritten::RewrittenRun,
    inspect::{finding::Finding, report::Contents},
};

/// What one segment brought to one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contribution {
    /// The window as State says, first index and one past the last. Where an index file was believed that names
    /// many groups: an empty one in front of its entries.
    pub(crate) initial_range: Option<(Index, Index)>,
    /// Lowest index from which it drops entries of older segments.
    pub(crate) lowest_truncation: Option<Index>,
    /// One past the last index when it ended, as far as its own bytes or its index file tell.
    pub(crate) next: Option<Index>,
    /// Refilled entries, and the batches that hold their bytes, in the order in which they count.
    pub(crate) refills: Vec<(Index, u64)>,
    /// Entries of older segments that were carried here.
    pub(crate) rewritten: Vec<RewrittenRun>,
    /// What was counted, as far as it was.
    pub(crate) contents: Contents,
    /// Bad payloads; whether they count is known only when the newer segments are.
    pub(crate) bad: Vec<(EntryId, Finding)>,
}

impl Contribution {
    /// One past the last entry of older segments; 0 where there was none, None where that is not known.
    pub(crate) fn older_end(&self) -> Option<Index> {
        self.initial_range.map(|(first, next)| if first == next { 0 } else { next })
    }

    /// One past the last entry that is known of the log as of then.
    pub(crate) fn known_end(&self) -> Index {
        let last = self.contents.indexes.map(|(_, last)| last.saturating_add(1));
        self.next.or(last).or(self.initial_range.map(|(_, next)| next)).unwrap_or(0)
    }

    /// Whether the segment changed nothing for the group.
    pub(crate) fn is_empty(&self) -> bool {
        let Self { lowest_truncation: cut, refills, rewritten: carried, contents, bad, .. } = self;
        let nothing = refills.is_empty() && carried.is_empty() && bad.is_empty();
        nothing && cut.is_none() && contents.entries == 0
    }

    /// The first entry that it appended and did not drop again.
    fn low(&self) -> Option<Index> {
        let begins = self.initial_range.map(|(_, next)| next);
        let low = begins.or(self.contents.indexes.map(|(low, _)| low))?;
        Some(low.min(self.lowest_truncation.unwrap_or(Index::MAX)))
    }

    /// About how many payload bytes so many of its entries have.
    fn bytes_of(&self, count: u64) -> u64 {
        let Contents { entries, bytes, .. } = self.contents;
        let part = u128::from(bytes) * u128::from(count) / u128::from(entries.max(1));
        u64::try_from(part).unwrap_or(u64::MAX).min(bytes)
    }
}

/// Entries that count, and where they stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LiveRange {
    /// Which of the segments, newest first.
    pub(crate) segment_pos: usize,
    /// The batch that carried them; None where they stand as they were appended.
    pub(crate) rewritten: Option<u64>,
    pub(crate) first: Index,
    /// One past the last.
    pub(crate) next: Index,
    /// About how many payload bytes they have.
    pub(crate) bytes: u64,
}

/// Where the entries of `window` stand, in their order. `all` is what each segment brought, newest first.
pub(crate) fn live_ranges<'a>(
    all: impl Iterator<Item = Option<&'a Contribution>>,
    window: (Index, Index),
) -> Vec<LiveRange> {
    let mut taken = BTreeMap::new();
    let (first, next) = window;
    // From here on newer segments dropped what an older one brought; and where the entries of that end.
    let (mut clip, mut begins) = (next, None);
    for (member, brought) in all.enumerate() {
        let Some(brought) = brought else { continue };
        for &RewrittenRun { first: id, next, offset, bytes } in &brought.rewritten {
            let (low, high) = (id.index.max(first), next.min(clip));
            let carried = Some(u64::from(offset));
            put(
                &mut taken,
                LiveRange {
                    segment_pos: member,
                    rewritten: carried,
                    first: low,
                    next: high,
                    bytes: bytes.into(),
                },
            );
        }
        let ends = begins.or(brought.next).unwrap_or(next);
        if let Some(low) = brought.low() {
            let (low, high) = (low.max(first), ends.min(clip));
            let bytes = brought.bytes_of(high.saturating_sub(low));
            put(
                &mut taken,
                LiveRange { segment_pos: member, rewritten: None, first: low, next: high, bytes },
            );
        }
        begins = brought.initial_range.map(|(_, next)| next);
        clip = clip.min(brought.lowest_truncation.unwrap_or(Index::MAX));
    }
    taken.into_values().collect()
}

/// Adds what no newer place holds.
fn put(taken: &mut BTreeMap<Index, LiveRange>, place: LiveRange) {
    let (mut from, all) = (place.first, place.next.saturating_sub(place.first).max(1));
    while from < place.next {
        let before = taken.range(..=from).next_back().map_or(0, |(_, newer)| newer.next);
        if before > from {
            from = before;
            continue;
        }
        let behind = taken.range(from..).next().map_or(place.next, |(&begins, _)| begins);
        let next = behind.min(place.next);
        let bytes = u128::from(place.bytes) * u128::from(next - from) / u128::from(all);
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        taken.insert(from, LiveRange { first: from, next, bytes, ..place });
        from = next;
    }
}

/// The entries of `window` that stand nowhere, first and last of the first such stretch.
pub(crate) fn first_missing_range(
    places: &[LiveRange],
    (first, next): (Index, Index),
) -> Option<(Index, Index)> {
    let mut at = first;
    for place in places {
        if place.first > at {
            return Some((at, place.first - 1));
        }
        at = place.next;
    }
    (at < next).then(|| (at, next - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn brought(begins: u64, next: u64, cut: Option<u64>) -> Contribution {
        let contents = Contents { entries: 40, bytes: 400, ..Contents::default() };
        let begins = Some((1, begins));
        Contribution {
            initial_range: begins,
            next: Some(next),
            lowest_truncation: cut,
            contents,
            ..Contribution::default()
        }
    }

    fn moved(first: u64, next: u64) -> RewrittenRun {
        RewrittenRun { first: EntryId::new(first, 1), next, offset: 9000, bytes: 7 }
    }

    fn found(all: &[Contribution], window: (u64, u64)) -> Vec<(usize, bool, u64, u64)> {
        let places = live_ranges(all.iter().map(Some), window);
        places.iter().map(|p| (p.segment_pos, p.rewritten.is_some(), p.first, p.next)).collect()
    }

    #[test]
    fn the_newest_place_of_an_entry_counts() {
        let mut newest = brought(91, 131, None);
        newest.rewritten = vec![moved(1, 21), moved(50, 60)];
        let all = [newest, brought(41, 91, None), brought(1, 41, None)];
        let wanted = [
            (0, true, 5, 21),
            (2, false, 21, 41),
            (1, false, 41, 50),
            (0, true, 50, 60),
            (1, false, 60, 91),
            (0, false, 91, 131),
        ];
        assert_eq!(found(&all, (5, 131)), wanted);
        assert_eq!(found(&all[..2], (5, 131))[0], (0, true, 5, 21));
        let places = live_ranges(all[..2].iter().map(Some), (5, 131));
        assert_eq!(first_missing_range(&places, (5, 131)), Some((21, 40)));
    }

    #[test]
    fn what_was_truncated_is_nowhere_and_what_is_whole_has_no_hole() {
        let all = [brought(91, 80, Some(70)), brought(41, 91, None)];
        assert_eq!(found(&all, (41, 80)), [(1, false, 41, 70), (0, false, 70, 80)]);
        assert_eq!(
            first_missing_range(&live_ranges(all.iter().map(Some), (41, 80)), (41, 80)),
            None
        );
        assert_eq!(
            first_missing_range(&live_ranges(all.iter().map(Some), (41, 82)), (41, 82)),
            Some((80, 81))
        );
        assert_eq!(first_missing_range(&[], (7, 7)), None);
    }
}
