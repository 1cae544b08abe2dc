//! Whose logs damage touches, where there are many groups: by the rules of an open, which stops only those.
//!
//! Above: `judge`. Below: `batch::groups::whose`, which hears what the segments say.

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
    /// What a segment that was read says of whose the batches were that are missing in it. A successor's State
    /// knows more of a sealed one.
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
            // Where it cannot be read, that is a finding of its own, and nothing tells.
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

    /// Names the groups that a gap touches. It counts no longer where each of them has what it needs elsewhere, or
    /// was stopped for it.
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
            // Of slots with bad values it is known whose they are.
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

    /// Tells of a group that an open has stopped.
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
