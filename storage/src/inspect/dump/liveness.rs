//! Tells the entries that a log has from those that it has truncated or trimmed.
//!
//! An entry is truncated if any later section cuts the log at or below its index. The assessment has
//! the lowest such index of each segment, so only a segment with a truncation is read twice.

use std::{collections::VecDeque, ops::ControlFlow};

use crate::{
    assess::{AssessedSegment, Assessment},
    batch::{Section, groups::GroupNumber},
    entry::Index,
    error::Result,
    inspect::report::{Role, SegmentReport, VerifyReport},
    segment::{
        file::SegmentFile,
        walk::{WalkChecks, WalkEvent},
    },
};

/// Whether a log still has an entry that was written to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// No readable record has removed it.
    Live,
    /// A truncation or a reset has dropped it. Another entry may have its index now.
    Truncated,
    /// It precedes the first index.
    Trimmed,
    /// The log no longer uses its segment.
    Obsolete,
}

impl Liveness {
    /// Returns the lowercase name used in `wal-tool` output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Truncated => "truncated",
            Self::Trimmed => "trimmed",
            Self::Obsolete => "obsolete",
        }
    }
}

/// The offset of a batch, and the number of one of the group's sections in it.
type Position = (u64, usize);

/// The changes that remove entries of one segment. The default removes none.
#[derive(Default)]
pub(super) struct Removals {
    first: Index,
    is_obsolete: bool,
    /// The lowest index from which a newer segment truncates the log.
    truncated_later: Option<Index>,
    has_truncations: bool,
    /// The segment's own truncations after the current position. Positions and indexes both ascend,
    /// because a truncation makes earlier ones at higher indexes redundant.
    truncations: VecDeque<(Position, Index)>,
}

impl Removals {
    /// Collects what the segments after `segment` do to the entries of `group`.
    pub(super) fn after(
        segment: &SegmentReport,
        group: GroupNumber,
        store: &Assessment,
        report: &VerifyReport,
    ) -> Self {
        let lowest = |it: &AssessedSegment| it.groups.get(&group)?.lowest_truncation;
        let newer = store.segments.iter().filter(|it| it.header.id > segment.id);
        // The end shows a truncation whose batch is lost, but a running writer may have passed it.
        let is_end_known =
            !report.lock.may_be_live() && !store.recorded_corrupt.contains_key(&group);
        let end = report.summary.window.filter(|_| is_end_known).map(|(_, next)| next);
        Self {
            first: report.summary.window.map_or(0, |(first, _)| first),
            is_obsolete: segment.role == Role::Leftover,
            truncated_later: newer.filter_map(lowest).chain(end).min(),
            has_truncations: store.segment(segment.id).and_then(lowest).is_some(),
            truncations: VecDeque::new(),
        }
    }

    /// Adds the truncations in the segment itself.
    pub(super) fn read_truncations(
        &mut self,
        file: &SegmentFile,
        sealed_len: Option<u64>,
        group: GroupNumber,
    ) -> Result<()> {
        if !self.has_truncations {
            return Ok(());
        }
        let mut next = 0;
        let walked = file.walk(sealed_len, WalkChecks::Thorough, |event| {
            let (at, bytes) = match event {
                WalkEvent::Batch(at, bytes, _) => (at, bytes),
                WalkEvent::BadBody(bad) => (bad.at, bad.bytes),
                _ => return ControlFlow::Continue(()),
            };
            for (number, section) in file.sections_of(group, at, bytes).enumerate() {
                let (from, end) = match section {
                    Section::TruncateFrom(from) => (from, from),
                    Section::Reset(first, _) => (0, first),
                    // An index that recurs shows a truncation whose batch is lost.
                    Section::Entries(run) => (run.first.index, run.last().saturating_add(1)),
                    _ => continue,
                };
                if from < next {
                    let kept = self.truncations.partition_point(|(_, older)| *older < from);
                    self.truncations.truncate(kept);
                    self.truncations.push_back(((at.offset, number), from));
                }
                next = end;
            }
            ControlFlow::Continue(())
        });
        walked.map(drop)
    }

    pub(super) fn advance_to(&mut self, position: Position) {
        let passed = self.truncations.partition_point(|(at, _)| *at <= position);
        self.truncations.drain(..passed);
    }

    /// Classifies an entry of the section at the current position.
    pub(super) fn liveness(&self, index: Index) -> Liveness {
        let own = self.truncations.front().map(|(_, from)| *from);
        if own.into_iter().chain(self.truncated_later).any(|from| from <= index) {
            Liveness::Truncated
        } else if index < self.first {
            Liveness::Trimmed
        } else if self.is_obsolete {
            Liveness::Obsolete
        } else {
            Liveness::Live
        }
    }
}
