//! Attributes damage in a multi-group store to groups, by the same rules that an open uses to mark
//! groups as corrupt.

use std::ops::ControlFlow::{Break, Continue};

use super::{Analyzer, log::GroupAnalyses};
use crate::{
    batch::groups::{GroupNumber, attribution::GapAttribution, corruption::GroupCorruption},
    error::Result,
    inspect::{
        finding::{Code, Finding, Severity},
        prefetch::ScannedSegment,
        scan::SegmentScan,
    },
    segment::{file::SegmentFile, segment_path, walk::WalkEvent},
};

impl Analyzer<'_> {
    /// Determines which groups lost batches in a scanned segment. If the segment is sealed and does
    /// not resolve every gap itself, the successor's State is consulted.
    pub(super) fn gap_attribution(
        &self,
        member: &ScannedSegment,
        tally: &SegmentScan,
        newer: Option<&ScannedSegment>,
    ) -> GapAttribution {
        let mut whose = tally.attribution.clone();
        if let Some(newer) =
            newer.filter(|_| member.sealed.is_some() && whose.first_unattributed().is_some())
        {
            // An unreadable successor is reported separately; the gap then stays unattributed.
            let _ = self.states(newer, &mut whose);
        }
        whose
    }

    fn states(&self, newer: &ScannedSegment, whose: &mut GapAttribution) -> Result<()> {
        let id = newer.header.id;
        whose.begin_segment();
        SegmentFile::open_any(self.fs, id)?.walk(
            newer.sealed.map(|p| p.sealed_len),
            false,
            |met| {
                met.report_to(id, whose);
                if matches!(met, WalkEvent::State(..)) { Continue(()) } else { Break(()) }
            },
        )?;
        Ok(())
    }

    /// Adds the affected groups to a gap's finding. The finding becomes obsolete if each of those
    /// groups no longer needs the segment or is already marked corrupt.
    pub(super) fn attribute_gap(
        &self,
        member: &ScannedSegment,
        mut finding: Finding,
        (whose, logs): (&GapAttribution, &GroupAnalyses),
    ) -> Finding {
        let gap_codes = [Code::W201, Code::W203, Code::W204, Code::W205];
        let is_gap = finding.severity == Severity::Error && gap_codes.contains(&finding.code);
        let is_told = whose.first_unattributed().is_none_or(|gap| gap.from > finding.offset);
        if !is_gap || !is_told || !member.header.groups {
            return finding;
        }
        let here = whose.affected_groups().iter().filter(|(_, gap)| gap.from == finding.offset);
        let mut hit: Vec<GroupNumber> = here.map(|(number, _)| *number).collect();
        if hit.is_empty() {
            // For corrupt slot values, the scan has already recorded the groups.
            hit.clone_from(&finding.numbers);
        }
        let counts = |number: &&GroupNumber| {
            let log = logs.get(number);
            log.is_some_and(|log| match member.sealed {
                Some(_) => log.needs(member.header.id),
                None => log.corruption.is_none(),
            })
        };
        let counting: Vec<GroupNumber> = hit.iter().filter(counts).copied().collect();
        if counting.len() != 1 || !finding.numbers.contains(&counting[0]) {
            finding.indexes = None;
        }
        if counting.is_empty() {
            finding.numbers = hit;
            return finding.into_obsolete();
        }
        finding.numbers = counting;
        finding
    }

    /// Reports a group that an earlier open marked as corrupt.
    pub(super) fn report_corrupt_group(&mut self, number: GroupNumber, harm: &GroupCorruption) {
        let (severity, says) = match number {
            0 => (Severity::Error, "run wal-tool repair"),
            _ => {
                (Severity::Note, "remove the group, add it again, and let it join as a new member")
            }
        };
        let GroupCorruption { segment, offset, reason } = harm;
        let says = format!(
            "caused by damage at offset {offset:#x} of segment {segment} ({reason}): {says}"
        );
        let path = segment_path(self.fs, self.headers.newest);
        self.find(Finding::new(Code::W106, severity, path).for_group(number).with_detail(says));
    }
}
