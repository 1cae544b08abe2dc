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
    /// The groups of a multi-group store that have lost any data.
    pub(super) damaged_groups: BTreeSet<GroupNumber>,
}

impl Diagnosis {
    pub(super) fn of(selected: LogSource<'_>, report: &VerifyReport) -> Self {
        let LogSource { store, log, .. } = selected;
        if !store.newest().header.confines_damage() {
            return Self::of_whole_directory(report);
        }
        let damaged_groups = damaged_groups(store, report);
        let needs_rebuild = damaged_groups.contains(&log.number);
        let newest = store.newest().header.id;
        let is_newest_refused = store.refusal().is_some_and(|defect| defect.site.segment == newest);
        let is_fixed_by_open = |f: &Finding| {
            f.severity == Severity::Warning
                && matches!(f.code, Code::W101 | Code::W103 | Code::W104)
        };
        Self {
            is_damaged: needs_rebuild || store.has_unattributed_gap,
            needs_rebuild,
            needs_segment: store.has_unattributed_gap
                || is_newest_refused
                || !store.foreign.is_empty(),
            needs_open: report.findings.iter().any(is_fixed_by_open)
                || store.logs.values().any(|log| has_unrecorded_corruption(store, log))
                || !store.newest().corrections.is_empty(),
            damaged_groups,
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

    /// Describes an added group as it will be if the repair does not rebuild it.
    pub(super) fn unchanged(&self, store: &Assessment, log: &AssessedLog) -> Option<GroupPlan> {
        let fate = match (store.is_corrupt(log), log.unproven) {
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
            obstacle: self.damaged_groups.contains(&log.number).then_some(Obstacle::NotRequested),
            loss: None,
            trimmed: None,
            data_loss: log.ledger.state.data_loss().max(lost_vote),
            slots_doubtful: log.may_be_in_gap,
            replaced_from: None,
        })
    }
}

fn damaged_groups(store: &Assessment, report: &VerifyReport) -> BTreeSet<GroupNumber> {
    let errors = report.findings.iter().filter(|finding| finding.severity == Severity::Error);
    let beyond_payloads = errors.filter(|finding| !finding.code.is_faulty_entry());
    let named = beyond_payloads.flat_map(|finding| &finding.numbers).copied();
    let has_unusable = |log: &AssessedLog| log.ledger.first_unusable() < log.ledger.state.next;
    let damaged = store.logs.values().filter(|log| store.is_broken(log) || has_unusable(log));
    damaged.map(|log| log.number).chain(named).collect()
}

/// Returns whether the next open will record `log` as corrupt for the first time.
fn has_unrecorded_corruption(store: &Assessment, log: &AssessedLog) -> bool {
    let cause = store.newly_corrupt.get(&log.number);
    let is_permanent = cause.is_some_and(GroupCorruption::is_permanent);
    (is_permanent || log.corruption().is_some()) && !log.is_marked_corrupt()
}
