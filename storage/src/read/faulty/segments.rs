//! Tracks the segments that hold faulty entries of any group, and whose index files say so.
//!
//! An index file's damage flag is how a log remembers its faulty entries across a restart: the next
//! open reads the live entries of each flagged segment, and finds them again.

use std::{collections::BTreeSet, sync::Mutex};

use crate::{fs::lock_unpoisoned, layout::SegmentId};

/// The damaged segments of a directory.
#[derive(Debug, Default)]
pub(crate) struct DamagedSegments(Mutex<SegmentSets>);

#[derive(Debug, Default)]
struct SegmentSets {
    /// The segments in which a faulty entry was found since the log was opened.
    damaged: BTreeSet<SegmentId>,
    /// The segments whose index file has the damage flag.
    flagged: BTreeSet<SegmentId>,
    /// The damaged segments that a scan may misread, until their damage has been recorded.
    urgent: BTreeSet<SegmentId>,
}

impl DamagedSegments {
    /// Records that the segment holds a faulty entry.
    pub(crate) fn insert(&self, segment: SegmentId) {
        lock_unpoisoned(&self.0).damaged.insert(segment);
    }

    /// Records that a damaged segment needs its index file, because a scan may stop at or near its
    /// faulty entry, or overlook it.
    pub(crate) fn insert_urgent(&self, segment: SegmentId) {
        lock_unpoisoned(&self.0).urgent.insert(segment);
    }

    /// Returns the segments that need a flagged index file before any refill, in order.
    pub(crate) fn urgent(&self) -> Vec<SegmentId> {
        let sets = lock_unpoisoned(&self.0);
        sets.urgent.difference(&sets.flagged).copied().collect()
    }

    /// Records that nothing more can be done for these results of [`Self::urgent`].
    pub(crate) fn remove_urgent(&self, segments: &[SegmentId]) {
        lock_unpoisoned(&self.0).urgent.retain(|id| !segments.contains(id));
    }

    pub(crate) fn contains(&self, segment: SegmentId) -> bool {
        lock_unpoisoned(&self.0).damaged.contains(&segment)
    }

    /// Records whether the segment's index file has the damage flag.
    pub(crate) fn set_flagged(&self, segment: SegmentId, is_flagged: bool) {
        if is_flagged {
            lock_unpoisoned(&self.0).flagged.insert(segment);
        } else {
            lock_unpoisoned(&self.0).flagged.remove(&segment);
        }
    }

    /// Returns the segments whose damage flag must be set or cleared, in order.
    pub(crate) fn outdated_flags(&self) -> Vec<SegmentId> {
        let sets = lock_unpoisoned(&self.0);
        sets.damaged.symmetric_difference(&sets.flagged).copied().collect()
    }

    /// Forgets the segments before `oldest`.
    pub(crate) fn discard_before(&self, oldest: SegmentId) {
        let mut sets = lock_unpoisoned(&self.0);
        sets.damaged.retain(|&id| id >= oldest);
        sets.flagged.retain(|&id| id >= oldest);
        sets.urgent.retain(|&id| id >= oldest);
    }
}
