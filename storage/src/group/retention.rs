//! Tracks which segments and snapshots are obsolete. This module does no I/O.
//!
//! A trim, truncation, reset, snapshot mark or group removal *releases* the files that it makes
//! unnecessary. *Garbage* is the data in segments that is no longer live, because it was dropped or
//! rewritten.
//!
//! INVARIANT: a file becomes obsolete only once a durable marker or State records that the batch
//! which released it is durable. Otherwise a torn write could undo that batch after the deletion.
//! INVARIANT: an open never looks for an obsolete segment. An open follows the chain from the
//! newest segment to older ones. With groups, it stops at the oldest segment that State names. In a
//! single log it stops at the first segment for which [`needs_older`] is false. That happens at the
//! latest at the segment of the first live entry, because each earlier entry was either trimmed or
//! removed by a truncation in that segment or a later one.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
};

use crate::{
    batch::{Format, groups::GroupNumber},
    entry::{EntryId, Index},
    layout::SegmentId,
};

/// A change that makes files obsolete.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Release {
    /// No segment before this one has a live entry.
    SegmentsBefore(SegmentId),
    /// A group has marked this snapshot.
    Mark(GroupNumber, EntryId),
    /// A group was removed.
    Removal(GroupNumber),
}

/// For each group, the mark before which snapshots are obsolete; None if all of them are.
pub(crate) type ObsoleteSnapshots = BTreeMap<GroupNumber, Option<EntryId>>;

/// The releases that are not proven durable yet, and the files that are obsolete.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    /// Releases that are not proven durable, with the sequence numbers of their batches, in order.
    unproven: VecDeque<(u64, Release)>,
    oldest: SegmentId,
    /// What `oldest` will be once all releases are proven.
    released: SegmentId,
    snapshots: ObsoleteSnapshots,
    awaits_rotation: bool,
}

impl Retention {
    pub(crate) fn new(oldest: SegmentId) -> Self {
        Self { oldest, released: oldest, ..Self::default() }
    }

    /// Segments before this one are obsolete.
    pub(crate) const fn oldest(&self) -> SegmentId {
        self.oldest
    }

    pub(crate) fn record(&mut self, seq: u64, release: Release) {
        debug_assert!(
            self.unproven() <= Some(seq),
            "the release of batch {seq} follows that of batch {:?}",
            self.unproven()
        );
        self.unproven.push_back((seq, release));
    }

    /// Records that the batch `seq` dropped or rewrote entries. `oldest_live` returns the oldest
    /// segment that any group still needs.
    pub(crate) fn record_garbage(
        &mut self,
        seq: u64,
        format: Format,
        oldest_live: impl FnOnce() -> SegmentId,
    ) {
        if format.records_oldest_segment() {
            self.awaits_rotation = true;
            return;
        }
        let oldest = oldest_live();
        if oldest > self.released {
            self.released = oldest;
            self.record(seq, Release::SegmentsBefore(oldest));
        }
    }

    /// Whether there is new garbage that only a rotation can release.
    pub(crate) const fn awaits_rotation(&self) -> bool {
        self.awaits_rotation
    }

    /// The sequence number of the last release that is not proven durable.
    pub(crate) fn unproven(&self) -> Option<u64> {
        self.unproven.back().map(|(seq, _)| *seq)
    }

    /// Whether writing and syncing a marker would make a segment obsolete. After most trims it
    /// would not, and an extra sync for them would only compete with the writer.
    pub(crate) fn has_unproven_segments(&self) -> bool {
        self.released > self.oldest
    }

    /// Whether a mark or a removal of one of the `groups` is not proven durable.
    pub(crate) fn has_unproven_snapshots(&self, groups: &RangeInclusive<GroupNumber>) -> bool {
        self.unproven.iter().any(|(_, release)| match release {
            Release::Mark(number, _) | Release::Removal(number) => groups.contains(number),
            Release::SegmentsBefore(_) => false,
        })
    }

    /// Applies the releases up to the sequence number `proven`. Returns whether there were any.
    pub(crate) fn prove(&mut self, proven: u64) -> bool {
        let count = self.unproven.partition_point(|(seq, _)| *seq <= proven);
        if count == 0 {
            return false;
        }
        for (_, release) in self.unproven.drain(..count) {
            match release {
                Release::SegmentsBefore(oldest) => self.oldest = self.oldest.max(oldest),
                Release::Mark(number, id) => {
                    self.snapshots.insert(number, Some(id));
                }
                Release::Removal(number) => {
                    self.snapshots.insert(number, None);
                }
            }
        }
        true
    }

    /// Records a durable new segment, which proves all releases and needs the segments from
    /// `oldest` on.
    pub(crate) fn record_rotation(&mut self, oldest: SegmentId) {
        debug_assert!(
            oldest >= self.oldest,
            "the new segment needs segment {oldest}, but those before {} are obsolete",
            self.oldest
        );
        self.prove(u64::MAX);
        self.oldest = oldest;
        self.released = oldest;
        self.awaits_rotation = false;
    }

    pub(crate) fn has_obsolete_snapshots(&self) -> bool {
        !self.snapshots.is_empty()
    }

    /// Takes the snapshots to delete now, for the first `count` of the `groups` that have any.
    pub(crate) fn take_snapshots(
        &mut self,
        groups: RangeInclusive<GroupNumber>,
        count: usize,
    ) -> ObsoleteSnapshots {
        let taken = self.snapshots.range(groups).take(count);
        let mut obsolete: ObsoleteSnapshots =
            taken.map(|(number, mark)| (*number, *mark)).collect();
        for number in obsolete.keys() {
            self.snapshots.remove(number);
        }
        for (_, release) in &self.unproven {
            // A later batch, which is not proven durable yet, may have marked an older snapshot.
            // That snapshot must be kept.
            if let Release::Mark(number, id) = release
                && let Some(Some(proven)) = obsolete.get_mut(number)
                && (id.index, id.term) < (proven.index, proven.term)
            {
                *proven = *id;
            }
        }
        obsolete
    }

    /// Takes back the snapshots whose deletion failed. Releases proven since then take precedence.
    pub(crate) fn retry_snapshots(&mut self, failed: ObsoleteSnapshots) {
        for (number, mark) in failed {
            self.snapshots.entry(number).or_insert(mark);
        }
    }
}

/// Returns whether a log that starts at `first` may have live entries before a segment. According
/// to the segment's State, older segments end before the index `older`. `cut` is the lowest index
/// that the segment truncates from.
pub(crate) fn needs_older(older: Index, first: Index, cut: Option<Index>) -> bool {
    older > first && cut.is_none_or(|cut| cut > first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_obsolete_only_after_its_trim_is_proven() {
        let mut retention = Retention::new(1);
        for (seq, oldest) in [(5, 1), (6, 3), (7, 3)] {
            retention.record_garbage(seq, Format::SingleLog, || oldest);
        }
        assert_eq!((retention.unproven(), retention.has_unproven_segments()), (Some(6), true));
        let mut prove = |seq| (retention.prove(seq), retention.oldest());
        assert_eq!(prove(4), (false, 1));
        assert_eq!(prove(5), (false, 1));
        assert_eq!(prove(6), (true, 3));
        assert_eq!(prove(6), (false, 3));
        assert!(!retention.has_unproven_segments(), "the last trim frees nothing more");
    }

    #[test]
    fn trims_that_free_no_further_segment_are_not_queued() {
        let mut retention = Retention::new(1);
        for seq in 0..300 {
            retention.record_garbage(seq, Format::SingleLog, || 1 + seq / 100);
        }
        assert_eq!(retention.unproven.len(), 2);
    }

    #[test]
    fn only_a_rotation_releases_segments_that_state_names() {
        let mut retention = Retention::new(1);
        retention.record_garbage(5, Format::Groups, || 3);
        assert!(!retention.prove(5) && retention.awaits_rotation());
        // A release from before the switch to groups must not contradict the new State.
        retention.record_garbage(6, Format::SingleLog, || 3);
        retention.record_rotation(2);
        assert_eq!((retention.oldest(), retention.awaits_rotation()), (2, false));
    }

    #[test]
    fn snapshots_are_obsolete_only_before_every_mark_that_a_crash_could_leave() {
        let id = |index| EntryId::new(index, 1);
        let mut retention = Retention::new(1);
        retention.record(4, Release::Removal(2));
        retention.record(5, Release::Mark(1, id(8)));
        retention.record(6, Release::Mark(1, id(3)));
        assert!(
            retention.has_unproven_snapshots(&(0..=9))
                && retention.take_snapshots(0..=9, 9).is_empty()
        );
        retention.prove(5);
        assert_eq!(retention.take_snapshots(0..=9, 9), [(1, Some(id(3))), (2, None)].into());
        assert_eq!(retention.oldest(), 1);
    }
}
