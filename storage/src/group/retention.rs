//! Tracks which segments and snapshots are obsolete, for a single log and for groups alike. Pure.
//!
//! INVARIANT: a file becomes obsolete only once a durable marker or State records that the batch
//! which released it is durable. Otherwise a torn write could undo that batch after the deletion.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use crate::{
    batch::groups::GroupNumber,
    entry::{EntryId, Index},
    layout::SegmentId,
    segment::Segment,
};

/// A change that makes files obsolete.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Release {
    /// A single log now starts at this index. With groups, State names the oldest segment instead.
    Trim(Index),
    /// A single log was empty while this segment was active, so it needs no older one.
    Empty(SegmentId),
    /// A group has marked this snapshot.
    Mark(GroupNumber, EntryId),
    /// A group was removed.
    Removal(GroupNumber),
}

/// For each group, the mark before which snapshots are obsolete; None if all of them are.
pub(crate) type ObsoleteSnapshots = BTreeMap<GroupNumber, Option<EntryId>>;

#[derive(Debug)]
pub(crate) struct Retention {
    /// Releases that are not proven durable, with the sequence numbers of their batches, in order.
    unproven: VecDeque<(u64, Release)>,
    /// Segments before this one are obsolete.
    pub(crate) oldest: SegmentId,
    pub(crate) snapshots: ObsoleteSnapshots,
}

impl Retention {
    pub(crate) const fn new(oldest: SegmentId) -> Self {
        Self { unproven: VecDeque::new(), oldest, snapshots: BTreeMap::new() }
    }

    pub(crate) fn record(&mut self, seq: u64, release: Release) {
        self.unproven.push_back((seq, release));
    }

    /// The sequence number of the last release that is not proven durable.
    pub(crate) fn unproven(&self) -> Option<u64> {
        self.unproven.back().map(|(seq, _)| *seq)
    }

    /// Whether proving the last trim durable would make a segment obsolete. Most trims do not, and
    /// an extra sync for them would only compete with the writer.
    pub(crate) fn trim_frees_segment(&self, chain: &[Arc<Segment>]) -> bool {
        let first = self.unproven.iter().rev().find_map(|(_, release)| match release {
            Release::Trim(first) => Some(*first),
            Release::Empty(_) | Release::Mark(..) | Release::Removal(_) => None,
        });
        first.is_some_and(|first| oldest(chain, first) > self.oldest)
    }

    /// Whether a mark or a removal is not proven durable.
    pub(crate) fn has_unproven_snapshots(&self) -> bool {
        self.unproven
            .iter()
            .any(|(_, release)| matches!(release, Release::Mark(..) | Release::Removal(_)))
    }

    /// Applies the releases up to the sequence number `proven`. Returns whether there were any.
    pub(crate) fn prove(&mut self, proven: u64, chain: &[Arc<Segment>]) -> bool {
        let count = self.unproven.partition_point(|(seq, _)| *seq <= proven);
        if count == 0 {
            return false;
        }
        let mut first = None;
        for (_, release) in self.unproven.drain(..count) {
            match release {
                Release::Trim(to) => first = Some(to),
                Release::Empty(active) => self.oldest = self.oldest.max(active),
                Release::Mark(number, id) => _ = self.snapshots.insert(number, Some(id)),
                Release::Removal(number) => _ = self.snapshots.insert(number, None),
            }
        }
        if let Some(first) = first {
            self.oldest = self.oldest.max(oldest(chain, first));
        }
        true
    }

    /// Takes the snapshots to delete now.
    pub(crate) fn take_snapshots(&mut self) -> ObsoleteSnapshots {
        let mut obsolete = std::mem::take(&mut self.snapshots);
        for (_, release) in &self.unproven {
            // A later batch may have marked an older snapshot.
            if let Release::Mark(number, id) = release
                && let Some(Some(proven)) = obsolete.get_mut(number)
                && (id.index, id.term) < (proven.index, proven.term)
            {
                *proven = *id;
            }
        }
        obsolete
    }
}

/// The oldest segment that a single log needs if it starts at `first`.
fn oldest(chain: &[Arc<Segment>], first: Index) -> SegmentId {
    // Truncations are ignored, so this never frees a segment that an open would look for.
    let needed = chain.iter().rfind(|segment| !needs_older(segment.older_end, first, None));
    needed.map_or(0, |segment| segment.id())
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
    use crate::{
        entry::{EntryId, LogId},
        fs::{Dir, Fs, sim::SimFs},
        segment::header::SegmentHeader,
    };

    /// Builds segments whose predecessors end before the given indexes. 0 means an empty log.
    fn chain(begins: &[Index]) -> Vec<Arc<Segment>> {
        let fs = SimFs::new(1);
        let segment = |(id, &next): (u64, &Index)| {
            let file = fs.create(Dir::Tmp, &id.to_string()).expect("creates");
            let header = SegmentHeader {
                log_id: LogId([7; 16]),
                id,
                salt: 1,
                created: 0,
                batch_max: 4096,
                predecessor: None,
                initial_synced_len: 8192,
                recycled: false,
                groups: false,
            };
            Arc::new(Segment::new(header, (file, "x".into()), next, 0))
        };
        fs.make_dirs().expect("makes them");
        (1..).zip(begins).map(segment).collect()
    }

    #[test]
    fn a_segment_is_obsolete_only_after_its_trim_is_proven() {
        let chain = chain(&[0, 10, 20, 30]);
        let mut retention = Retention::new(1);
        for (seq, first) in [(5, 9), (6, 20), (7, 29)] {
            retention.record(seq, Release::Trim(first));
        }
        assert_eq!((retention.unproven(), retention.trim_frees_segment(&chain)), (Some(7), true));
        let mut prove = |seq| (retention.prove(seq, &chain), retention.oldest);
        assert_eq!(prove(4), (false, 1));
        assert_eq!(prove(5), (true, 1), "entry 9 is in the first segment");
        assert_eq!(prove(6), (true, 3), "the third segment starts after entry 19");
        assert_eq!(prove(6), (false, 3));
        assert!(!retention.trim_frees_segment(&chain), "entry 29 is in the third segment");
    }

    #[test]
    fn snapshots_are_obsolete_only_before_every_mark_that_a_crash_could_leave() {
        let (chain, id) = (chain(&[0, 10]), |index| EntryId::new(index, 1));
        let mut retention = Retention::new(1);
        retention.record(4, Release::Removal(2));
        retention.record(5, Release::Mark(1, id(8)));
        retention.record(6, Release::Mark(1, id(3)));
        assert!(retention.has_unproven_snapshots() && retention.take_snapshots().is_empty());
        retention.prove(5, &chain);
        assert_eq!(retention.take_snapshots(), [(1, Some(id(3))), (2, None)].into());
        assert_eq!(retention.oldest, 1);
    }
}
