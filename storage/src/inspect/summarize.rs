//! Presents an [`Assessment`] as a [`VerifyReport`]. It decides nothing about damage, and does no
//! I/O.
//!
//! It adds the findings that an open does not check: those about obsolete files, and about a state
//! that is readable but that no Raft node can have.

use std::{collections::BTreeSet, path::Path, time::Duration};

use super::{
    files::{check_files, segment_rows},
    report::{Condition, GroupSummary, Summary, VerifyReport},
};
use crate::{
    assess::{
        AssessedLog, Assessment,
        finding::{Code, Finding, Severity},
        group::HiddenHardState,
        ledger::EntryRange,
    },
    batch::{
        groups::{GroupNumber, corruption::GroupCorruption},
        state::LogState,
    },
    directory::Inventory,
    entry::EntryId,
    envelope::Mode,
    error::{Error, GroupError, Result},
    fs::Fs,
    hard_state::HardState,
    segment::{length::LengthVerdict, segment_path, verdict::Verdict},
    snapshot::continuity::leaves_gap,
};

/// The maximum number of findings in a report. Further findings are only counted.
const FINDINGS_MAX: usize = 10_000;

/// Returns the report on the segments and logs of `store`. It has a row even for a single log.
///
/// # Errors
/// `Group` if the `selected` group does not exist.
pub(super) fn summarize(
    fs: &dyn Fs,
    inventory: &Inventory,
    store: &Assessment,
    selected: Option<u64>,
) -> Result<VerifyReport> {
    let is_live = inventory.lock.is_held();
    let newest = segment_path(fs, store.headers.newest);
    let mut findings = check_files(fs, inventory, store);
    let causes: BTreeSet<_> = store.recorded_corrupt.values().map(|cause| cause.segment).collect();
    for defect in &store.defects {
        let mut finding = defect.finding.clone();
        if finding.code == Code::W105
            && !finding.is_not_zero()
            && causes.contains(&defect.site.segment)
        {
            finding.confine_to_corrupt_groups();
        }
        findings.push(finding);
    }
    findings.extend(store.index_findings.iter().cloned());
    for correction in store.segments.last().iter().flat_map(|segment| &segment.corrections) {
        let detail = "one bit of the last writes is wrong: the next open corrects it";
        findings.push(Finding::warning(Code::W105, &newest, detail).at(correction.offset, 0));
    }
    check_tail(store, &newest, is_live, &mut findings);
    let mut groups = Vec::new();
    for (&number, log) in &store.logs {
        let state = if is_live { log.live_state() } else { log.recovered_state() };
        let group = group_summary(store, log, &state);
        if let Some(cause) = store.recorded_corrupt.get(&number) {
            findings.push(corrupt_group(number, cause, &newest));
        } else if log.is_current() && log.corruption().is_none() && !log.ledger.is_end_lost {
            findings.extend(inconsistencies(number, &state, &newest));
            findings.extend(gap_after_snapshot(log, &group.log, &newest));
        }
        groups.push(group);
    }
    if groups.is_empty() {
        groups.push(group_summary(store, &AssessedLog::default(), &LogState::default()));
    }
    let Some(selected) = groups.iter().find(|group| group.key == selected) else {
        return Err(Error::Group { key: selected.unwrap_or(0), why: GroupError::Unknown });
    };
    let encoding = store.headers.newest_valid().map(|header| header.encoding).unwrap_or_default();
    Ok(VerifyReport {
        path: inventory.path.clone(),
        lock: inventory.lock.clone(),
        summary: selected.log.clone(),
        segments: segment_rows(fs, inventory, store, selected.number),
        groups,
        snapshots: Vec::new(),
        findings,
        omitted: store.omitted,
        troubles: store.troubles.list.clone(),
        foreign: inventory.foreign.clone(),
        bytes: inventory.bytes(),
        quick: false,
        cached: false,
        unreadable_bytes: 0,
        is_backup_copy: inventory.is_backup_copy,
        is_disk_failing: false,
        last_seq: store.ending.filter(|_| !store.is_newest_lost).map(|ending| ending.seq),
        took: Duration::ZERO,
        mode: encoding.directory_mode(),
        key_id: encoding.key_id(),
        unauthenticated: encoding.mode() == Mode::Encrypted && store.codec.mode() == Mode::Plain,
    })
}

/// Reports the bytes after the valid data of the newest segment.
fn check_tail(store: &Assessment, path: &Path, is_live: bool, findings: &mut Vec<Finding>) {
    let Some(ending) = store.ending.filter(|ending| ending.verdict == Verdict::Unproven) else {
        return;
    };
    let mut tail = Finding::unproven_tail(path, &store.newest().header, &ending, is_live);
    match ending.length.warning() {
        // A live writer may have extended the file since its length was read.
        _ if is_live => {}
        Some(warning) if ending.length == LengthVerdict::Truncated => {
            findings.push(Finding::warning(Code::W107, path, warning).at(tail.offset, 0));
        }
        Some(warning) => tail.detail = format!("{}; {warning}", tail.detail),
        None => {}
    }
    findings.push(tail);
}

/// Returns the finding for a group that an earlier open marked as corrupt.
fn corrupt_group(number: GroupNumber, cause: &GroupCorruption, path: &Path) -> Finding {
    let severity = if number == 0 { Severity::Error } else { Severity::Warning };
    let GroupCorruption { segment, offset, reason } = cause;
    let detail = format!("caused by damage at offset {offset:#x} of segment {segment} ({reason})");
    Finding::new(Code::W106, severity, path, detail).for_group(number)
}

/// Reports a commit index or a term that is not consistent with the entries.
fn inconsistencies(number: GroupNumber, state: &LogState, path: &Path) -> Vec<Finding> {
    let mut findings = Vec::new();
    let LogState { next, hard_state: HardState { term, commit, .. }, .. } = *state;
    if commit > 0 && commit >= next {
        let detail = format!("the commit index is {commit} but the log ends before entry {next}");
        findings.push(Finding::error(Code::W403, path, detail).for_group(number));
    }
    // A term of 0 means that the application keeps its hard state elsewhere.
    if let Some(last) = state.last_id().filter(|last| term > 0 && last.term > term) {
        let EntryId { index, term: later, .. } = last;
        let detail = format!(
            "the hard state has term {term} but entry {index} has term {later}; a crash leaves \
             this if the application saves an entry before its term"
        );
        let finding = Finding::new(Code::W404, Severity::Note, path, detail);
        findings.push(finding.for_group(number).entry(last));
    }
    findings
}

/// Reports the entries between the marked snapshot and the log. An application whose state is
/// durable by itself may have trimmed them, which `hardlog-raft` never does.
fn gap_after_snapshot(log: &AssessedLog, summary: &Summary, path: &Path) -> Option<Finding> {
    let (first, _) = summary.window?;
    let last = summary.mark.filter(|mark| leaves_gap(mark.id, first))?.id.index;
    let mut detail =
        format!("the marked snapshot ends at entry {last} but the log starts at {first}");
    let mut severity = Severity::Error;
    if log.trims_past_snapshots() && !summary.is_raft_node() {
        severity = Severity::Note;
        detail.push_str("; this is sound only if the application's state is durable by itself");
    }
    let finding = Finding::new(Code::W504, severity, path, detail).for_group(log.number);
    Some(finding.entries(Some((last + 1, first - 1)), None))
}

/// Describes a group, which an open recovers in `state`.
fn group_summary(store: &Assessment, log: &AssessedLog, state: &LogState) -> GroupSummary {
    let number = log.number;
    let log_id = store.segments.last().map(|_| store.log_id.of_group(number));
    // The open or repair that marked a group as corrupt has recorded a lost vote.
    let hidden = if log.is_marked_corrupt() { HiddenHardState::default() } else { log.hidden };
    let mut summary = Summary { log_id, hidden, is_used: log.is_used(), ..Summary::default() };
    if store.ending.is_some() {
        summary = Summary {
            window: log.is_current().then_some((state.first, state.next)),
            prev: state.prev_id(),
            last: state.last_id(),
            hard_state: state.hard_state,
            slots: state.slots.len(),
            mark: state.mark,
            maybe_lost: state.maybe_lost,
            loss: state.data_loss(),
            ..summary
        };
        // The default codec would pass encrypted values through.
        if store.codec.mode() == store.newest().header.mode() {
            for (&key, slot) in state.slots.iter() {
                let value = slot.decode(&store.codec, store.log_id.of_group(number), key);
                // The assessment reports a slot that cannot be decrypted.
                summary.meta.extend(value.ok().map(|value| (key, slot.class, value)));
            }
        }
    }
    let stored = || log.ledger.ranges.iter().filter(|it| store.segment(it.home.segment).is_some());
    let total = |of: fn(&EntryRange) -> u64| stored().map(of).fold(0, u64::saturating_add);
    let is_corrupt = store.recorded_corrupt.contains_key(&number);
    GroupSummary {
        key: log.key,
        number,
        log: summary,
        bytes: total(EntryRange::bytes),
        change_count: total(EntryRange::change_count).saturating_sub(1),
        oldest: stored().map(|range| range.home.segment).min(),
        condition: if is_corrupt { Condition::Corrupt } else { Condition::Whole },
        verified: false,
    }
}

/// Completes the report of one pass, after its snapshots have been checked.
pub(super) fn finish(fs: &dyn Fs, store: &Assessment, report: &mut VerifyReport) {
    if !store.headers.newest_valid().is_some_and(|newest| newest.format.lists_groups()) {
        report.groups.clear();
    }
    let has_read_all = store.troubles.is_empty() && report.troubles.is_empty() && !fs.is_part();
    for group in &mut report.groups {
        group.verified = !report.quick && report.omitted == 0 && has_read_all;
    }
    // A running process writes index files in the background.
    let is_live = report.lock.is_held();
    for finding in report.findings.iter_mut().filter(|it| is_live && it.code == Code::W104) {
        finding.severity = Severity::Note;
    }
}

/// Derives each group's condition from the findings that remain after the last verification pass.
/// Also fills in each finding's group keys, and sorts the findings. If there are too many, the most
/// severe are kept.
pub(super) fn conclude(report: &mut VerifyReport) {
    let VerifyReport { findings, groups, omitted, .. } = report;
    let mut unattributed = Condition::Whole;
    for finding in findings.iter_mut() {
        let condition = match (finding.severity, finding.code) {
            (Severity::Error, code) if code.is_faulty_entry() => Condition::Lacking,
            (Severity::Error, _) => Condition::Corrupt,
            _ => Condition::Whole,
        };
        for number in &finding.numbers {
            if let Ok(at) = groups.binary_search_by_key(number, |group| group.number) {
                groups[at].condition = groups[at].condition.max(condition);
                finding.groups.push(groups[at].key);
            }
        }
        if finding.numbers.is_empty() {
            unattributed = unattributed.max(condition);
        }
    }
    // A finding that is not attributed to a group may affect any of them.
    for group in groups.iter_mut() {
        group.condition = group.condition.max(unattributed);
    }
    if findings.len() > FINDINGS_MAX {
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        *omitted += (findings.len() - FINDINGS_MAX) as u64;
        findings.truncate(FINDINGS_MAX);
    }
    findings.sort_by(|a, b| {
        (&a.file, a.offset, a.code, a.indexes).cmp(&(&b.file, b.offset, b.code, b.indexes))
    });
}
