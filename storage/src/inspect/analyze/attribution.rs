//! Attributes damage to groups, by the same rules that an open uses to mark groups as corrupt.

use super::{Analyzer, log::GroupAnalysis};
use crate::{
    batch::groups::{GroupNumber, attribution::GapAttribution},
    inspect::{
        chain::LostBatches,
        contribution::IndexedLoss,
        finding::{Code, Finding, ReadFailure, Severity},
        prefetch::ScannedSegment,
        scan::SegmentScan,
    },
    open::chain::observe_successor,
    segment::segment_path,
};

impl Analyzer<'_> {
    /// Determines which groups lost batches in a scanned segment. If the segment is sealed and does
    /// not resolve every gap itself, the successor's State is consulted.
    pub(super) fn gap_attribution(
        &mut self,
        scanned: &ScannedSegment,
        scan: &SegmentScan,
        newer: Option<&ScannedSegment>,
    ) -> GapAttribution {
        let mut attribution = scan.attribution.clone();
        if let Some(successor) = newer
            && scanned.sealed.is_some()
            && attribution.first_unattributed().is_some()
            && let Err(e) = observe_successor(self.fs, successor.header.id, &mut attribution)
        {
            let path = segment_path(self.fs, successor.header.id);
            self.report.troubles.push(ReadFailure::new(path, e));
        }
        attribution
    }

    /// Adds the affected groups to a finding of a scan, if it describes a gap.
    pub(super) fn attribute_gap(
        &self,
        scanned: &ScannedSegment,
        finding: Finding,
        attribution: &GapAttribution,
    ) -> Finding {
        if !finding.is_gap() {
            return finding;
        }
        let here =
            attribution.affected_groups().iter().filter(|(_, gap)| gap.from == finding.offset);
        let mut affected: Vec<GroupNumber> = here.map(|(number, _)| *number).collect();
        if !scanned.header.confines_damage() {
            // A segment in the single-log format holds only group 0.
            affected = vec![0];
        } else if attribution.first_unattributed().is_some_and(|gap| gap.from <= finding.offset) {
            return finding;
        } else if affected.is_empty() {
            // For corrupt slot values, the scan has already recorded the groups.
            affected.clone_from(&finding.numbers);
        }
        let id = scanned.header.id;
        let is_newest = self.newest_header().is_some_and(|newest| newest.id == id);
        let is_unusable = |number, log: &GroupAnalysis| {
            affected.contains(&number) && (is_newest || log.needs(id))
        };
        match self.unusable_groups(is_unusable) {
            numbers if numbers.is_empty() => {
                Finding { numbers: affected, indexes: None, ..finding }.into_obsolete()
            }
            numbers => {
                let is_one_group = matches!(numbers[..], [one] if finding.numbers.contains(&one));
                Finding { numbers, indexes: finding.indexes.filter(|_| is_one_group), ..finding }
            }
        }
    }

    /// Returns the groups that still need an entry from the lost batches of a segment, if its index
    /// file shows that. All newer segments must have been analyzed already.
    pub(super) fn groups_with_live_losses(
        &self,
        scanned: &ScannedSegment,
    ) -> Option<Vec<GroupNumber>> {
        let is_live = |(number, loss): &(&GroupNumber, &IndexedLoss)| {
            let log = self.logs.get(number);
            log.is_some_and(|log| loss.entries().any(|range| !log.are_obsolete(range)))
        };
        let losses = scanned.indexed_losses.as_ref()?;
        Some(losses.iter().filter(is_live).map(|(number, _)| *number).collect())
    }

    /// Returns the finding for lost batches, with the groups that need them.
    pub(super) fn attribute_loss(&self, lost: &LostBatches) -> Finding {
        // `lost.writers` omits groups whose entries were only rewritten in the lost batches, so
        // also include every group that is missing entries.
        let numbers = self.unusable_groups(|number, log| {
            log.missing.is_some() || (lost.writers.may_include(number) && log.needs(lost.segment))
        });
        // An open refuses a foreign segment even if no group needs the one that it replaces.
        let is_harmless = numbers.is_empty() && lost.finding.code != Code::W303;
        let finding = Finding { numbers, ..lost.finding.clone() };
        if is_harmless { finding.into_obsolete() } else { finding }
    }

    /// Returns the groups that some damage makes unusable, except those already marked as corrupt.
    /// These are the groups for which `is_selected` returns true, or all groups if the format
    /// cannot confine damage.
    fn unusable_groups(
        &self,
        is_selected: impl Fn(GroupNumber, &GroupAnalysis) -> bool,
    ) -> Vec<GroupNumber> {
        let is_confined = self.newest_header().is_some_and(|newest| newest.confines_damage());
        let usable = self.logs.iter().filter(|(_, log)| log.corruption.is_none());
        let unusable = usable.filter(|(number, log)| !is_confined || is_selected(**number, log));
        unusable.map(|(number, _)| *number).collect()
    }

    /// Reports a group that an earlier open marked as corrupt, or whose live entries are missing.
    pub(super) fn check_group(&mut self, number: GroupNumber, log: &GroupAnalysis) {
        let path = segment_path(self.fs, self.chain.headers.newest);
        if let Some(corruption) = log.corruption {
            let (severity, advice) = match number {
                0 => (Severity::Error, "run wal-tool repair"),
                _ => (
                    Severity::Warning,
                    "remove the group, add it again, and let it join as a new member",
                ),
            };
            let detail = format!(
                "caused by damage at offset {:#x} of segment {} ({}): {advice}",
                corruption.offset, corruption.segment, corruption.reason
            );
            return self.push(Finding::new(Code::W106, severity, path, detail).for_group(number));
        }
        // Report missing entries only if every segment was read. Otherwise they may be in a segment
        // that could not be read.
        let Some(missing) = log.missing.filter(|_| self.has_all_segments()) else { return };
        let mut is_explained = false;
        for cause in self.report.findings.iter_mut().filter(|finding| finding.stops_group(number)) {
            is_explained = true;
            if cause.is_lost_file() && cause.numbers.len() == 1 {
                cause.indexes.get_or_insert(missing);
            }
        }
        if !is_explained {
            let finding = Finding::error(Code::W401, path, "no segment holds them");
            self.push(finding.for_group(number).entries(Some(missing), None));
        }
    }
}

/// Attributes a gap to the groups that still `need` an entry from any gap of its segment.
pub(super) fn attribute_indexed_gap(mut finding: Finding, need: &[GroupNumber]) -> Finding {
    if need.is_empty() {
        return finding.into_obsolete();
    }
    if finding.numbers != need {
        finding.numbers = need.to_vec();
        finding.indexes = None;
    }
    finding
}
