//! Scans one segment, counting its contents and collecting its findings.
//!
//! Each segment is scanned independently, starting from its own State, so that segments can be
//! scanned in parallel. `analyze` then combines the results. A single log is treated as a store
//! that has only group 0.
//!
//! INVARIANT: memory use does not grow with the file length. Lists that damage or an unusual log
//! could inflate are capped, and omitted findings are counted.

pub(crate) mod log;

use std::{collections::BTreeMap, ops::ControlFlow, path::Path};

use self::log::{BatchLocation, FindingList, GroupScan};
use crate::{
    batch::{
        change::Change,
        groups::{
            GroupNumber,
            attribution::GapAttribution,
            changes::{GroupChange, GroupChanges, RewriteRecord},
            corruption::CorruptGroups,
            hard_states::LatestHardStates,
            rows::DecodedState,
        },
        state::LogState,
    },
    envelope::Codec,
    error::Result,
    inspect::{
        contribution::Contribution,
        envelopes::{InvalidEntry, invalid_entries},
        finding::{Code, Finding},
    },
    segment::{
        file::SegmentFile,
        walk::{BadBody, Gap, WalkEnd, WalkEvent},
    },
};

/// The result of scanning one segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentScan {
    pub(crate) ending: WalkEnd,
    /// The groups that exist and their latest hard states.
    pub(crate) hard_states: LatestHardStates,
    /// The number of batches, excluding State and markers.
    pub(crate) batches: u64,
    pub(crate) markers: u64,
    /// Each group that appears in State or in a batch. Group 0 is always present.
    pub(crate) logs: BTreeMap<GroupNumber, GroupScan>,
    pub(crate) findings: FindingList,
    /// Determines which groups the lost batches belonged to.
    pub(crate) attribution: GapAttribution,
    /// The groups that State records as corrupt.
    pub(crate) corrupt_groups: CorruptGroups,
    /// A gap may have hidden the creation or the State row of a group.
    pub(crate) may_hide_groups: bool,
}

/// Scans a segment, up to the length `sealed` if its successor records one. Entries are decoded
/// with `codec`, to find invalid envelopes.
///
/// # Errors
/// `Io`.
pub(crate) fn scan_segment(
    segment: &SegmentFile,
    sealed: Option<u64>,
    codec: &Codec,
) -> Result<SegmentScan> {
    let logs = BTreeMap::from([(0, GroupScan::unknown(0))]);
    let mut scan = SegmentScan { logs, ..SegmentScan::default() };
    scan.attribution.begin_segment();
    (scan.ending, scan.hard_states) = segment.walk(sealed, true, |event| {
        event.report_to(segment.header.id, &mut scan.attribution);
        let invalid = invalid_entries(codec, &segment.header, &event);
        scan.on_event(segment, event);
        for InvalidEntry { number, id, batch } in invalid {
            if let Some(log) = scan.logs.get_mut(&number) {
                let finding = Finding::invalid_envelope(&segment.path, &batch, id);
                log.mark_faulty(id, finding, &mut scan.findings);
            }
        }
        ControlFlow::Continue(())
    })?;
    scan.findings.debug_assert_bounded();
    Ok(scan)
}

impl SegmentScan {
    /// Returns the segment's contribution to each group it changed, and always to group 0.
    pub(crate) fn contributions(&mut self) -> BTreeMap<GroupNumber, Contribution> {
        let all = self.logs.iter_mut().map(|(&number, log)| (number, log.take_contribution()));
        all.filter(|(number, contribution)| *number == 0 || !contribution.is_empty()).collect()
    }

    fn on_event(&mut self, segment: &SegmentFile, event: WalkEvent<'_>) {
        let path = &segment.path;
        match event {
            WalkEvent::State(_, state) => self.state(state),
            WalkEvent::Batch(at, _, changes) => {
                if at.header.is_marker() {
                    self.markers += 1;
                } else {
                    self.batches += 1;
                    self.replay(BatchLocation { path, offset: at.offset }, &changes);
                }
            }
            WalkEvent::BadBody(bad) => self.bad_body(segment, bad),
            WalkEvent::Gap(gap) => self.gap(path, &gap),
            WalkEvent::MarkersMissing { from, to, evidence } => {
                self.findings.push(Finding::markers_missing(path, from, to, evidence));
            }
            WalkEvent::NotZero { from, to } => {
                self.findings.push(Finding::nonzero_padding(path, from, to))
            }
        }
    }

    fn state(&mut self, state: DecodedState) {
        for row in state.rows {
            self.corrupt_groups.extend(row.corruption.map(|corruption| (row.number, corruption)));
            self.logs.insert(row.number, GroupScan::from_state(row.number, row.state));
        }
    }

    /// Returns the scan of group `number`, or `None` if the group does not exist.
    fn log(&mut self, number: GroupNumber) -> Option<&mut GroupScan> {
        if self.may_hide_groups {
            // The group's State row or creation may have been in a gap.
            return Some(self.logs.entry(number).or_insert_with(|| GroupScan::unknown(number)));
        }
        self.logs.get_mut(&number)
    }

    fn replay(&mut self, batch: BatchLocation<'_>, changes: &GroupChanges) {
        let mut found = std::mem::take(&mut self.findings);
        if let GroupChanges::Rewritten(all) = changes {
            for record in all {
                let Some(log) = self.log(record.number()) else { continue };
                match record {
                    RewriteRecord::Entries(_, run) => {
                        log.record_rewrite(run, batch.offset, &mut found)
                    }
                    RewriteRecord::Lost(_, id, _) => {
                        log.record_lost_rewrite(*id, batch, &mut found)
                    }
                }
            }
        }
        for GroupChange { number, created, changes, is_destroyed, .. } in changes.per_group() {
            if let Some(created) = created {
                let empty = || GroupScan::from_state(*number, LogState::new(created.first));
                self.logs.entry(*number).or_insert_with(empty);
            }
            // A segment can start with batches copied from the end of the previous one. Those may
            // belong to a group that has since been removed, for which `self.log` returns `None`.
            let is_corrupt = self.corrupt_groups.contains_key(number);
            let Some(log) = self.log(*number) else { continue };
            if !is_corrupt {
                log.replay(batch, changes, &mut found);
            }
            if *is_destroyed {
                log.drop_bad(&mut found, |_| true);
                self.logs.remove(number);
            }
        }
        self.findings = found;
    }

    fn gap(&mut self, path: &Path, gap: &Gap) {
        let count = gap.next_seq.map_or(0, |next| next.saturating_sub(gap.seq));
        let mut finding = Finding::gap(path, gap);
        if count > 0 {
            let lost = if count == 1 { "batch is" } else { "batches are" };
            finding.detail.push_str(&format!("; {count} {lost} lost"));
        }
        let at = self.findings.next_position();
        for log in self.logs.values_mut() {
            log.add_gap(at);
        }
        self.may_hide_groups = true;
        self.findings.push(finding);
    }

    fn bad_body(&mut self, segment: &SegmentFile, bad: BadBody<'_>) {
        let BadBody { at, changes, payloads, only_payloads_bad, slots, evidence, .. } = bad;
        let path = &segment.path;
        let is_marker = at.header.is_marker();
        let damage = |code| Finding::bad_body(code, path, at, evidence);
        if !only_payloads_bad {
            let finding = damage(Code::W201).with_detail("checksum mismatch in a metadata value");
            let finding = Finding { numbers: slots.clone(), ..finding };
            let is_confined = segment.header.confines_damage();
            if is_confined && is_marker {
                // A marker only repeats data that is also stored elsewhere.
                self.markers += 1;
                return self.findings.push(finding.into_obsolete());
            }
            self.findings.push(finding);
            let affected = self.logs.iter_mut().filter(|(number, _)| slots.contains(number));
            for (_, log) in affected {
                log.lost = true;
            }
            if at.state || !is_confined {
                // A batch with a corrupt slot value is replayed below only so that the other groups
                // in it keep their changes. Skip the replay for a single log, which has no other
                // groups, and for a State batch, whose rows arrive later in a `WalkEvent::State`.
                return;
            }
        }
        self.batches += u64::from(!is_marker);
        self.replay(BatchLocation { path, offset: at.offset }, &changes);
        if payloads.is_empty() && only_payloads_bad {
            // All payloads are valid, so the damage is in the padding, which holds no data.
            self.findings.push(
                damage(Code::W105).into_obsolete().with_detail("only the padding is damaged"),
            );
        }
        for bad in payloads {
            let sections = changes.per_group().iter().filter(|group| group.number == bad.number);
            let is_refill = sections
                .flat_map(|group| group.changes.iter())
                .any(|change| matches!(change, Change::Refill(_)));
            if let Some(log) = self.logs.get_mut(&bad.number) {
                log.mark_bad_payload(&bad, is_refill, damage(Code::W202), &mut self.findings);
            }
        }
    }
}
