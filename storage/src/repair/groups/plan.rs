//! Plans the segment that a repair writes in a multi-group store. `repair::plan` adds the steps and
//! the losses.

use std::ops::ControlFlow;

use super::SalvagedGroups;
use crate::{
    batch::state::LogState,
    error::Result,
    inspect::{Code, Finding, Severity, VerifyReport},
    repair::{
        cursor,
        plan::{RepairPlanner, SegmentSpec},
        replica::Source,
        salvage::Salvage,
    },
};

impl SalvagedGroups {
    /// Returns whether opening is not enough: the whole store is refused, group 0 is corrupt, or
    /// group 0 has unusable entries that a replica could supply.
    pub(crate) fn needs_repair(
        &self,
        ours: &Salvage,
        report: &VerifyReport,
        has_replica: bool,
    ) -> bool {
        let has_unusable = ours.ledger.first_unusable() < ours.ledger.state.next;
        self.is_refused
            || self.is_group0_corrupt(ours)
            || has_error_in_group0(report)
            || (has_replica && has_unusable)
    }

    fn is_group0_corrupt(&self, ours: &Salvage) -> bool {
        ours.ledger.is_broken()
            || self.groups.get(&0).is_none_or(|group0| group0.corruption.is_some())
    }
}

/// Returns whether verification found that group 0 has lost more than payloads. This covers what
/// the salvage does not read, such as the marked snapshot.
///
/// The group's `Condition` cannot decide this. It includes errors of unknown ownership anywhere in
/// the store, which rewriting group 0 does not remove.
fn has_error_in_group0(report: &VerifyReport) -> bool {
    let oldest = report.groups.iter().find(|log| log.number == 0).and_then(|log| log.oldest);
    let is_in_needed_segment = |finding: &Finding| {
        let segment = report.segments.iter().find(|segment| segment.file == finding.file);
        segment.zip(oldest).is_some_and(|(segment, oldest)| oldest <= segment.id)
    };
    let errors = report.findings.iter().filter(|finding| finding.severity == Severity::Error);
    // The salvage itself detects whether group 0 depends on a lost segment.
    let mut errors = errors.filter(|finding| finding.code != Code::W202 && !finding.is_lost_file());
    errors.any(|finding| match finding.numbers[..] {
        [] => is_in_needed_segment(finding),
        _ => finding.numbers.contains(&0),
    })
}

impl RepairPlanner<'_> {
    /// Plans a segment that copies the batches of all groups, including group 0. Returns `None` for
    /// a single log, if group 0 is corrupt, or if the caller requests changes to group 0.
    pub(crate) fn copy_groups(&mut self, repairs_group0: bool) -> Option<SegmentSpec> {
        let groups = self.local.groups.as_deref()?;
        // Unless the open refuses all groups, group 0 is the only reason for a repair.
        let repairs_group0 =
            repairs_group0 || !groups.is_refused || groups.is_group0_corrupt(&self.local);
        let group0 = groups.groups.get(&0).filter(|_| !repairs_group0)?;
        let (state, predecessor) = (group0.row(), groups.header.predecessor);
        self.plan.maybe_lost = group0.current.maybe_lost;
        self.plan.unproven = self.local.unproven;
        let id = self.new_id();
        Some(SegmentSpec {
            id,
            predecessor,
            state,
            truncate: None,
            sources: Vec::new(),
            copies_group0: true,
        })
    }

    /// Plans a segment that repairs group 0. All entries of group 0 are rewritten into it, so that
    /// the group no longer depends on older segments.
    pub(crate) fn write_with_groups(
        &mut self,
        mut state: LogState,
        sources: Vec<Source>,
    ) -> Result<SegmentSpec> {
        let predecessor = self.local.groups.as_deref().and_then(|groups| groups.header.predecessor);
        // The end of the log as of the new segment's predecessor.
        let mut before = self.local.segments.iter().rev().skip(1);
        let before = before.next().map_or((0, None), |part| (part.after.next, part.after.last));
        let first = state.first;
        (state.next, state.last) = if before.0 > first { before } else { (first, None) };
        let truncate = (state.next > first).then_some(first);
        let mut bytes = 0;
        for source in sources.iter().filter(|source| !source.theirs) {
            let range = (source.first, source.last);
            cursor::read((self.fs, &self.local), range, &mut |entry| {
                bytes += entry.payload.len() as u64 + 64;
                Ok(ControlFlow::Continue(()))
            })?;
        }
        self.plan.bytes += bytes;
        let id = self.new_id();
        Ok(SegmentSpec { id, predecessor, state, truncate, sources, copies_group0: false })
    }
}
