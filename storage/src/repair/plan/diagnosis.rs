//! Determines which logs are damaged, and whether an open is enough to repair the directory.
//!
//! If the format [confines damage](crate::segment::header::SegmentHeader::confines_damage), each
//! group is judged separately. A group's `Condition` in the verification report cannot decide this.
//! The condition also reflects errors anywhere in the store that cannot be attributed to a group,
//! and rebuilding the group does not remove those errors. Otherwise any error stops the directory's
//! only log, so the findings alone decide.

use std::collections::BTreeSet;

use crate::{
    assess::{AssessedLog, Assessment},
    batch::groups::{GroupNumber, corruption::GroupCorruption},
    hard_state::data_loss::DataLoss,
    inspect::{Code, Finding, Outcome, Severity, VerifyReport},
    repair::{GroupOutcome, GroupPlan, Obstacle, salvage::LogSource},
};

/// The damage in a directory, and what it means for the selected log.
#[derive(Default)]
pub(super) struct Diagnosis {
    /// The selected log may have lost data, so only a trim past the damage may edit it.
    pub(super) is_damaged: bool,
    /// The selected log must be written again.
    pub(super) needs_rebuild: bool,
    /// A new segment must be written even if no log is rebuilt.
    pub(super) needs_segment: bool,
    /// An open would repair something or newly mark a group as corrupt.
    pub(super) needs_open: bool,
    pub(super) groups: DamagedGroups,
}

impl Diagnosis {
    pub(super) fn of(selected: LogSource<'_>, report: &VerifyReport) -> Self {
        let LogSource { store, log, .. } = selected;
        let findings = &report.findings;
        if !store.newest().header.confines_damage() {
            return Self::of_whole_directory(report);
        }
        let groups = DamagedGroups::of(store, report);
        let newest = store.newest().header.id;
        let is_newest_refused = store.refusal().is_some_and(|defect| defect.site.segment == newest);
        let is_fixed_by_open = |f: &Finding| {
            f.severity == Severity::Warning
                && matches!(f.code, Code::W101 | Code::W103 | Code::W104)
        };
        Self {
            is_damaged: groups.contains(log) || store.has_unattributed_gap,
            needs_rebuild: groups.contains(log),
            needs_segment: store.has_unattributed_gap
                || is_newest_refused
                || !store.foreign.is_empty(),
            needs_open: findings.iter().any(is_fixed_by_open)
                || !groups.unrecorded.is_empty()
                || !store.newest().corrections.is_empty(),
            groups,
        }
    }

    fn of_whole_directory(report: &VerifyReport) -> Self {
        let is_fixed_by_open = |f: &Finding| {
            f.severity == Severity::Note
                || f.is_not_zero()
                || matches!(f.code, Code::W103 | Code::W104)
        };
        let has_nothing_to_fix =
            report.omitted == 0 && report.findings.iter().all(Finding::is_not_zero);
        Self {
            is_damaged: report.count(Severity::Error) > 0,
            needs_rebuild: !report.findings.iter().all(is_fixed_by_open),
            needs_open: !has_nothing_to_fix && report.outcome() != Outcome::Clean,
            ..Self::default()
        }
    }
}

/// The damaged groups of a store. `broken` is a superset of `unusable`, which is a superset of
/// `unrecorded`.
#[derive(Default)]
pub(super) struct DamagedGroups {
    /// The groups that have lost more than payloads.
    broken: BTreeSet<GroupNumber>,
    /// The groups whose logs cannot be opened.
    unusable: BTreeSet<GroupNumber>,
    /// The groups that the next open will record as corrupt for the first time.
    unrecorded: BTreeSet<GroupNumber>,
}

impl DamagedGroups {
    fn of(store: &Assessment, report: &VerifyReport) -> Self {
        let mut found = Self::default();
        let errors = report.findings.iter().filter(|finding| finding.severity == Severity::Error);
        let beyond_payloads = errors.filter(|finding| !finding.code.is_faulty_entry());
        found.broken.extend(beyond_payloads.flat_map(|finding| &finding.numbers));
        found.unusable.extend(store.newly_corrupt.keys());
        for (&number, log) in &store.logs {
            let cause = store.newly_corrupt.get(&number);
            if log.corruption().is_some() || cause.is_some_and(GroupCorruption::is_permanent) {
                found.unrecorded.insert(number);
            } else if log.ledger.has_missing() || log.ledger.is_uncertain() {
                found.broken.insert(number);
            }
        }
        found.unusable.extend(&found.unrecorded);
        found.broken.extend(&found.unusable);
        found.unrecorded.retain(|n| store.logs.get(n).is_some_and(|log| !log.is_marked_corrupt()));
        found
    }

    /// Returns whether the group has lost any data.
    pub(super) fn contains(&self, log: &AssessedLog) -> bool {
        self.broken.contains(&log.number) || log.ledger.first_unusable() < log.ledger.state.next
    }

    /// Describes an added group as it will be if the repair does not rebuild it.
    pub(super) fn unchanged(&self, log: &AssessedLog) -> Option<GroupPlan> {
        let fate = match (self.unusable.contains(&log.number), log.unproven) {
            (true, _) => GroupOutcome::Corrupt,
            (false, Some(_)) => GroupOutcome::Doubtful,
            (false, None) => GroupOutcome::Kept,
        };
        let lost_vote = log.hidden.any.then_some(DataLoss::Vote);
        Some(GroupPlan {
            key: log.key?,
            fate,
            window: (log.ledger.state.first, log.ledger.state.next),
            rebuilt: false,
            obstacle: self.contains(log).then_some(Obstacle::NotRequested),
            loss: None,
            trimmed: None,
            data_loss: log.ledger.state.data_loss().max(lost_vote),
            slots_doubtful: log.may_be_in_gap,
            replaced_from: None,
        })
    }
}
