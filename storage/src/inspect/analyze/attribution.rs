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
        scanned: &ScannedSegment,
        scan: &SegmentScan,
        newer: Option<&ScannedSegment>,
    ) -> GapAttribution {
        let mut attribution = scan.attribution.clone();
        if let Some(newer) =
            newer.filter(|_| scanned.sealed.is_some() && attribution.first_unattributed().is_some())
        {
            // An unreadable successor is reported separately; the gap then stays unattributed.
            let _ = self.observe_state(newer, &mut attribution);
        }
        attribution
    }

    fn observe_state(
        &self,
        newer: &ScannedSegment,
        attribution: &mut GapAttribution,
    ) -> Result<()> {
        let id = newer.header.id;
        attribution.begin_segment();
        SegmentFile::open_any(self.fs, id)?.walk(
            newer.sealed.map(|p| p.sealed_len),
            false,
            |event| {
                event.report_to(id, attribution);
                if matches!(event, WalkEvent::State(..)) { Continue(()) } else { Break(()) }
            },
        )?;
        Ok(())
    }

    /// Adds the affected groups to a gap's finding. The finding becomes obsolete if each of those
    /// groups no longer needs the segment or is already marked corrupt.
    pub(super) fn attribute_gap(
        &self,
        scanned: &ScannedSegment,
        mut finding: Finding,
        (attribution, logs): (&GapAttribution, &GroupAnalyses),
    ) -> Finding {
        let gap_codes = [Code::W201, Code::W203, Code::W204, Code::W205];
        let is_gap = finding.severity == Severity::Error && gap_codes.contains(&finding.code);
        let is_attributed =
            attribution.first_unattributed().is_none_or(|gap| gap.from > finding.offset);
        if !is_gap || !is_attributed || !scanned.header.groups {
            return finding;
        }
        let here =
            attribution.affected_groups().iter().filter(|(_, gap)| gap.from == finding.offset);
        let mut affected: Vec<GroupNumber> = here.map(|(number, _)| *number).collect();
        if affected.is_empty() {
            // For corrupt slot values, the scan has already recorded the groups.
            affected.clone_from(&finding.numbers);
        }
        let is_relevant = |number: &&GroupNumber| {
            let log = logs.get(number);
            log.is_some_and(|log| match scanned.sealed {
                Some(_) => log.needs(scanned.header.id),
                None => log.corruption.is_none(),
            })
        };
        let relevant: Vec<GroupNumber> = affected.iter().filter(is_relevant).copied().collect();
        if relevant.len() != 1 || !finding.numbers.contains(&relevant[0]) {
            finding.indexes = None;
        }
        if relevant.is_empty() {
            finding.numbers = affected;
            return finding.into_obsolete();
        }
        finding.numbers = relevant;
        finding
    }

    /// Reports a group that an earlier open marked as corrupt.
    pub(super) fn report_corrupt_group(
        &mut self,
        number: GroupNumber,
        corruption: &GroupCorruption,
    ) {
        let (severity, detail) = match number {
            0 => (Severity::Error, "run wal-tool repair"),
            _ => {
                (Severity::Note, "remove the group, add it again, and let it join as a new member")
            }
        };
        let GroupCorruption { segment, offset, reason } = corruption;
        let detail = format!(
            "caused by damage at offset {offset:#x} of segment {segment} ({reason}): {detail}"
        );
        let path = segment_path(self.fs, self.headers.newest);
        self.push(Finding::new(Code::W106, severity, path).for_group(number).with_detail(detail));
    }
}
