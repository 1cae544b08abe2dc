//! Determines which groups of a multi-group store are damaged, and what an open would do to them.
//!
//! A group's `Condition` in the verification report cannot decide this. The condition also reflects
//! errors anywhere in the store that cannot be attributed to a group, and rebuilding the group does
//! not remove those errors.

use std::collections::BTreeSet;

use crate::{
    batch::groups::GroupNumber,
    fs::{Dir, Fs},
    group::index::file::{IndexFile, SegmentIdentity},
    inspect::{Code, Severity, VerifyReport},
    layout::{Classified, SegmentId, classify},
    open::tail::reaches_sealed_end,
    repair::{
        Fate, GroupPlan, Obstacle,
        salvage::{Salvage, SalvagedLog, SalvagedSegment},
    },
    segment::file::SegmentFile,
};

/// The damaged groups of a store. `broken` is a superset of `unusable`, which is a superset of
/// `unrecorded`.
#[derive(Default)]
pub(super) struct DamagedGroups {
    /// The groups that have lost more than payloads.
    broken: BTreeSet<GroupNumber>,
    /// The groups whose logs cannot be opened.
    unusable: BTreeSet<GroupNumber>,
    /// The groups that the next open will record as corrupt for the first time.
    pub(super) unrecorded: BTreeSet<GroupNumber>,
}

impl DamagedGroups {
    pub(super) fn of(fs: &dyn Fs, store: &Salvage, report: &VerifyReport) -> Self {
        let (mut found, newest) = (Self::default(), store.newest().header.id);
        let needs = |number: GroupNumber, segment: SegmentId| {
            let at = report.groups.binary_search_by_key(&number, |group| group.number).ok();
            at.and_then(|at| report.groups[at].oldest).is_some_and(|oldest| oldest <= segment)
        };
        for finding in report.findings.iter().filter(|f| f.severity == Severity::Error) {
            let numbers = finding.numbers.iter().copied();
            match (finding.code, classify(Dir::Root, &finding.file_name())) {
                (code, _) if code.is_faulty_entry() => {}
                (Code::W502, _) => found.unusable.extend(numbers),
                (_, Classified::Segment(id)) if id < newest => {
                    let needed = |number: &GroupNumber| needs(*number, id);
                    if finding.is_lost_file() {
                        found.unrecorded.extend(numbers.filter(needed));
                    } else if finding.numbers.is_empty() {
                        found.broken.extend(store.logs.keys().copied().filter(needed));
                    } else {
                        found.broken.extend(numbers.filter(needed));
                    }
                }
                _ => found.broken.extend(numbers),
            }
        }
        let trusted = store.segments.iter().filter(|segment| is_index_trusted(fs, segment));
        let trusted: BTreeSet<SegmentId> = trusted.map(|segment| segment.header.id).collect();
        for (&number, log) in &store.logs {
            let is_incomplete = log.ledger.has_missing()
                || log.lost_in.is_some_and(|id| id != newest && needs(number, id));
            // With an index file, an open notices lost batches only when their entries are read.
            let is_unnoticed = log.lost_in.is_some_and(|id| trusted.contains(&id));
            if log.corruption.is_some() || (is_incomplete && !is_unnoticed) {
                found.unrecorded.insert(number);
            } else if is_incomplete || log.ledger.is_uncertain() {
                found.broken.insert(number);
            }
        }
        found.unusable.extend(&found.unrecorded);
        found.broken.extend(&found.unusable);
        found.unrecorded.retain(|n| store.logs.get(n).is_some_and(|log| !log.is_marked_corrupt));
        found
    }

    /// Returns whether the group has lost more than payloads.
    pub(super) fn is_broken(&self, log: &SalvagedLog) -> bool {
        self.broken.contains(&log.number)
    }

    /// Returns whether the group has lost any data.
    pub(super) fn contains(&self, log: &SalvagedLog) -> bool {
        self.is_broken(log) || log.ledger.first_unusable() < log.ledger.state.next
    }

    /// Describes an added group as it will be if the repair does not rebuild it.
    pub(super) fn unchanged(&self, log: &SalvagedLog) -> Option<GroupPlan> {
        let fate = match (self.unusable.contains(&log.number), log.unproven) {
            (true, _) => Fate::Corrupt,
            (false, Some(_)) => Fate::Doubtful,
            (false, None) => Fate::Kept,
        };
        let window = (log.ledger.state.first, log.ledger.state.next);
        let obstacle = self.contains(log).then_some(Obstacle::NotRequested);
        Some(GroupPlan { key: log.key?, fate, window, rebuilt: false, obstacle })
    }
}

/// Returns whether an open would trust this sealed segment's index file instead of scanning it.
fn is_index_trusted(fs: &dyn Fs, segment: &SalvagedSegment) -> bool {
    let Some(sealed) = segment.sealed else { return false };
    let identity = SegmentIdentity::new(&segment.header, sealed.sealed_len, sealed.last_seq);
    let index = IndexFile::read(fs, sealed.id).filter(|index| index.describes(&identity));
    index
        .zip(SegmentFile::open_any(fs, sealed.id).ok())
        .is_some_and(|(index, file)| reaches_sealed_end(&file, index.last, &sealed))
}
