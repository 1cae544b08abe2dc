//! Combines the segment scans into one report.
//!
//! Segments are visited from newest to oldest, because whether a corrupt payload is still live
//! depends on what newer segments truncated, trimmed, refilled or rewrote. The only I/O is in
//! `attribution`, which may read a successor's State again.

mod attribution;
mod log;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use self::{
    attribution::attribute_indexed_gap,
    log::{GroupAnalysis, summary},
};
use crate::{
    batch::{groups::GroupNumber, state::LogState},
    directory::Inventory,
    envelope::{Codec, Mode},
    error::{Error, GroupError, Result},
    fs::{Dir, Fs},
    hard_state::data_loss::DataLoss,
    inspect::{
        chain::ChainScan,
        contribution::{Contribution, LiveRange, first_missing_range, live_ranges},
        finding::{Code, Finding, ReadFailure, Severity},
        prefetch::ScannedSegment,
        report::{Condition, Contents, Role, SegmentReport, Summary, VerifyReport},
    },
    layout::{SegmentId, index_name, segment_name},
    segment::{header::SegmentHeader, length::LengthVerdict, segment_path, verdict::Verdict},
};

/// The maximum number of findings in a report. Further findings are only counted.
const FINDINGS_MAX: usize = 10_000;
/// The name prefix of preallocated segment files in `tmp/`.
const PREALLOCATED_PREFIX: &str = "spare-";

/// Builds a [`VerifyReport`] from the scanned segments.
pub(super) struct Analyzer<'a> {
    fs: &'a dyn Fs,
    inventory: &'a Inventory,
    chain: &'a ChainScan<'a>,
    codec: &'a Codec,
    /// Whether a process is known to have the log open.
    is_live: bool,
    /// All groups by number. Group 0 is always present.
    logs: BTreeMap<GroupNumber, GroupAnalysis>,
    /// The report being built.
    pub(super) report: VerifyReport,
}

impl<'a> Analyzer<'a> {
    pub(super) fn new(
        fs: &'a dyn Fs,
        inventory: &'a Inventory,
        chain: &'a ChainScan<'a>,
        codec: &'a Codec,
        quick: bool,
    ) -> Self {
        let encoding = chain.headers.newest_valid().map(|it| it.encoding).unwrap_or_default();
        let report = VerifyReport {
            path: inventory.path.clone(),
            lock: inventory.lock.clone(),
            summary: Summary::default(),
            groups: Vec::new(),
            segments: Vec::new(),
            snapshots: Vec::new(),
            findings: chain.findings.clone(),
            omitted: 0,
            troubles: [&chain.troubles[..], &chain.headers.troubles].concat(),
            foreign: inventory.foreign.clone(),
            bytes: inventory.bytes(),
            quick,
            cached: false,
            took: Duration::ZERO,
            mode: encoding.mode(),
            key_id: encoding.key_id(),
            unauthenticated: encoding.mode() == Mode::Encrypted && codec.mode() == Mode::Plain,
        };
        let logs = BTreeMap::from([(0, GroupAnalysis::default())]);
        Self { fs, inventory, chain, codec, is_live: inventory.lock.is_held(), logs, report }
    }

    fn push(&mut self, finding: Finding) {
        self.report.findings.push(finding);
    }

    /// Analyzes the chain. The summary and the segment rows describe the group with this `key`.
    ///
    /// # Errors
    /// `Group` if that group does not exist.
    pub(super) fn analyze(&mut self, key: Option<u64>) -> Result<()> {
        let ChainScan { segments, lost, .. } = self.chain;
        self.check_files();
        if let Some(newest) = segments.first() {
            self.analyze_newest(newest);
        }
        let Some((&selected, log)) = self.logs.iter().find(|(_, log)| log.key == key) else {
            return Err(Error::Group { key: key.unwrap_or(0), why: GroupError::Unknown });
        };
        self.report.summary = log.summary.clone();
        self.report.segments = self.segment_rows(selected);
        self.locate_entries(selected);
        for lost in lost.iter() {
            self.push(self.attribute_loss(lost));
        }
        for (at, scanned) in segments.iter().enumerate() {
            self.analyze_segment(scanned, at.checked_sub(1).map(|newer| &segments[newer]));
        }
        for (number, log) in std::mem::take(&mut self.logs) {
            self.check_group(number, &log);
            self.report.groups.push(log.into_report(number));
        }
        Ok(())
    }

    /// Returns the header of the newest readable segment.
    fn newest_header(&self) -> Option<&SegmentHeader> {
        self.chain.segments.first().map(|newest| &newest.header)
    }

    /// Returns whether the report has a row for each group.
    fn lists_groups(&self) -> bool {
        self.newest_header().is_some_and(|header| header.format.lists_groups())
    }

    /// Returns whether every existing segment of the chain could be read.
    fn has_all_segments(&self) -> bool {
        let were_read = self.chain.segments.iter().all(|scanned| !scanned.logs.is_empty());
        were_read && self.report.troubles.is_empty() && !self.fs.is_part()
    }

    /// Analyzes one segment. All newer segments must have been analyzed already.
    fn analyze_segment(&mut self, scanned: &ScannedSegment, newer: Option<&ScannedSegment>) {
        if let Some(scan) = &scanned.scan {
            let attribution = self.gap_attribution(scanned, scan, newer);
            let live_losses = self.groups_with_live_losses(scanned);
            for finding in scan.findings.list.iter().cloned() {
                if let Some(groups) = live_losses.as_ref().filter(|_| finding.is_gap()) {
                    self.push(attribute_indexed_gap(finding, groups));
                    continue;
                }
                let finding = self.attribute_gap(scanned, finding, &attribution);
                // A corrupt header is harmless if the segment is indexed and all of the batch's
                // entries have been refilled.
                let is_indexed = scanned.indexed && finding.code == Code::W201;
                let log = self.logs.get(finding.numbers.first().unwrap_or(&0));
                let is_refilled = finding.indexes.zip(log).is_some_and(|((first, last), log)| {
                    is_indexed && (first..=last).all(|index| log.refilled.contains(&index))
                });
                self.push(if is_refilled { finding.into_obsolete() } else { finding });
            }
            self.report.omitted += scan.findings.omitted;
        }
        for (&number, contribution) in &scanned.logs {
            if let Some(newer) = newer.filter(|_| scanned.scan.is_some())
                && let Some(log) = self.logs.get(&number)
                && log.corruption.is_none()
                && log.needs(scanned.header.id)
            {
                self.check_entries_end(scanned, newer, number, contribution);
            }
            let log = self.logs.get_mut(&number);
            for (id, finding) in contribution.bad.iter().cloned() {
                let is_obsolete = log.as_ref().is_none_or(|log| log.is_obsolete(&id));
                let finding = if is_obsolete { finding.into_obsolete() } else { finding };
                self.report.findings.push(finding);
            }
            if let Some(log) = log {
                log.apply_segment(contribution);
            }
        }
    }

    /// Derives each group's state from the newest readable segment, and checks that segment's tail.
    fn analyze_newest(&mut self, newest: &ScannedSegment) {
        let header = &newest.header;
        let path = segment_path(self.fs, newest.header.id);
        let others = newest.scan.iter().flat_map(|scan| &scan.hard_states.others);
        let keys = others.map(|(&number, group)| (number, Some(group.created.key)));
        for (number, key) in [(0, None)].into_iter().chain(keys) {
            let log = self.logs.entry(number).or_default();
            log.key = key;
            log.summary.log_id = Some(header.log_id.of_group(number));
        }
        // If a newer segment is unreadable, the state in this one is out of date.
        let Some(scan) = newest.scan.as_ref().filter(|_| header.id == self.chain.headers.newest)
        else {
            return;
        };
        let is_unproven = scan.ending.verdict == Verdict::Unproven;
        if is_unproven {
            let mut tail = Finding::unproven_tail(&path, header, &scan.ending, self.is_live);
            // A live writer may have extended the file since its length was read.
            match scan.ending.length.warning().filter(|_| !self.is_live) {
                Some(warning) if scan.ending.length == LengthVerdict::Truncated => {
                    self.push(Finding::warning(Code::W107, &path, warning).at(tail.offset, 0));
                }
                Some(warning) => tail.detail = format!("{}; {warning}", tail.detail),
                None => {}
            }
            self.push(tail);
        }
        let mut logs = std::mem::take(&mut self.logs);
        for (&number, log) in &mut logs {
            let added = scan.hard_states.others.get(&number);
            let replayed = scan.logs.get(&number);
            let empty =
                || added.map_or_else(LogState::default, |it| LogState::new(it.created.first));
            let mut state = replayed.map_or_else(empty, |replayed| replayed.current.clone());
            added.map_or(&scan.hard_states.group0, |added| &added.hard_state).copy_to(&mut state);
            if is_unproven && !self.is_live {
                state.mark_tail_lost();
                if scan.ending.length == LengthVerdict::Truncated {
                    state.record_loss(DataLoss::Vote);
                }
            }
            // Keep only corruption that an earlier open recorded. Damage in this segment is new,
            // and the scan reports it as a finding of its own.
            let corruption = scan.corrupt_groups.get(&number).copied();
            log.corruption = corruption.filter(|corruption| corruption.segment != header.id);
            // A group known only from batch headers after the end of valid data is empty.
            let is_known = replayed.map_or(!scan.may_hide_groups, |log| log.initial.is_some());
            log.summary = summary(&state, is_known, log.summary.log_id);
            let invalid_slots = match self.report.unauthenticated {
                true => Vec::new(),
                false => log.decode_slots(&state, self.codec),
            };
            if is_known && log.corruption.is_none() && replayed.is_none_or(|log| !log.lost) {
                self.check_consistency(number, &state, &path);
                for key in invalid_slots {
                    let detail = format!("the value of metadata slot {key} fails authentication");
                    self.push(Finding::error(Code::W204, &path, detail).for_group(number));
                }
            }
        }
        self.logs = logs;
    }

    /// Checks that the commit index, term and snapshot mark are consistent with the entries.
    fn check_consistency(&mut self, number: GroupNumber, state: &LogState, path: &Path) {
        let hs = state.hard_state;
        let finding = |code, detail: String| Finding::error(code, path, detail).for_group(number);
        if hs.commit > 0 && hs.commit >= state.next {
            let detail = format!(
                "the commit index is {} but the log ends before entry {}",
                hs.commit, state.next
            );
            self.push(finding(Code::W403, detail));
        }
        // A term of 0 means that the application keeps its hard state elsewhere.
        if let Some(last) = state.last_id().filter(|last| hs.term > 0 && last.term > hs.term) {
            let detail = format!(
                "the hard state has term {} but entry {} has term {}",
                hs.term, last.index, last.term
            );
            self.push(finding(Code::W404, detail).entry(last));
        }
        if let Some(mark) = state.mark
            && mark.id.index.saturating_add(1) < state.first
        {
            let detail = format!(
                "the marked snapshot ends at entry {} but the log starts at {}",
                mark.id.index, state.first
            );
            let indexes = Some((mark.id.index + 1, state.first - 1));
            self.push(finding(Code::W504, detail).entries(indexes, None));
        }
    }

    /// Checks that a group's entries in a scanned segment end where the next segment's begin.
    fn check_entries_end(
        &mut self,
        scanned: &ScannedSegment,
        newer: &ScannedSegment,
        number: GroupNumber,
        contribution: &Contribution,
    ) {
        let Some((first, next)) = newer.logs.get(&number).and_then(|log| log.initial_range) else {
            return;
        };
        if scanned.sealed.is_none() {
            // A segment between `scanned` and `newer` is lost. Add the indexes that the lost
            // segment held to the finding that reports the loss.
            let path = newer.header.predecessor.map(|lost| segment_path(self.fs, lost.id));
            let from = contribution.known_end();
            let about = |f: &&mut Finding| path.as_ref() == Some(&f.file) && f.numbers == [number];
            for finding in self.report.findings.iter_mut().filter(about) {
                finding.indexes = (from < next).then(|| (from, next - 1));
            }
        } else if let Some(ended) = contribution.next.filter(|&ended| ended != next)
            // A repair starts its segment with an empty log if all older entries were trimmed.
            && !(ended < next && first == next)
        {
            let detail =
                format!("the entries end before {ended} but the next segment continues at {next}");
            let path = segment_path(self.fs, scanned.header.id);
            self.push(Finding::error(Code::W401, path, detail).for_group(number));
        }
    }

    /// Records where each group's live entries are stored, in its analysis and in the segment rows.
    fn locate_entries(&mut self, selected: GroupNumber) {
        let segments = &self.chain.segments;
        let rows = &mut self.report.segments;
        for (&number, log) in &mut self.logs {
            let all = segments.iter().map(|scanned| scanned.logs.get(&number));
            let ranges = live_ranges(all, log.index_range());
            log.missing =
                log.summary.window.and_then(|_| first_missing_range(&ranges, log.index_range()));
            let mut previous = None;
            for &LiveRange { segment_pos, first, next, bytes, .. } in &ranges {
                let id = segments[segment_pos].header.id;
                log.oldest = Some(id.min(log.oldest.unwrap_or(id)));
                log.bytes += bytes;
                let Ok(at) = rows.binary_search_by_key(&id, |row| row.id) else { continue };
                let row = &mut rows[at];
                if number == selected {
                    // The ranges are in index order.
                    row.live = Some((row.live.map_or(first, |(first, _)| first), next - 1));
                }
                row.needed.0 += usize::from(previous.replace(id) != Some(id));
                row.needed.1 = row.needed.1.saturating_add(next - first);
            }
        }
    }

    /// Reports the files that are not part of the chain, and header problems within it.
    fn check_files(&mut self) {
        let ChainScan { headers, segments, lost, foreign, .. } = self.chain;
        let chain: BTreeSet<SegmentId> = segments.iter().map(|scanned| scanned.header.id).collect();
        let severity = if self.is_live { Severity::Note } else { Severity::Warning };
        let root = self.fs.root();
        let obsolete = |name, detail| Finding::new(Code::W103, severity, root.join(name), detail);
        let is_lost = |id| lost.iter().any(|lost| lost.segment == id && !chain.contains(&id));
        for &id in self.inventory.segments.keys().filter(|&&id| !is_lost(id)) {
            let is_obsolete = !chain.contains(&id) && Some(&id) < chain.last();
            let header_problem = headers.findings.get(&id).cloned();
            if foreign.contains(&id) {
                self.push(headers.foreign_log(self.fs, id));
            } else if !is_obsolete {
                self.report.findings.extend(header_problem);
            } else if header_problem.is_some() || headers.valid.contains_key(&id) {
                self.push(obsolete(segment_name(id), "obsolete segment: the next open deletes it"));
            }
        }
        // The index file of a missing but needed segment shows that the segment existed, so it is
        // not reported as obsolete.
        let records = segments.iter().filter_map(|scanned| scanned.header.predecessor);
        let named: BTreeSet<SegmentId> = records.map(|record| record.id).collect();
        for id in self.inventory.indexes.keys() {
            if !self.inventory.segments.contains_key(id) && !named.contains(id) {
                self.push(obsolete(index_name(*id), "an index file without its segment"));
            }
        }
        for (name, _) in &self.inventory.temporary {
            let dir = if name.contains('/') { Dir::Root } else { Dir::Tmp };
            let path = self.fs.file_path(dir, name);
            // It is normal for a writer to keep a preallocated segment and to leave it on exit.
            let (severity, detail) = match name.starts_with(PREALLOCATED_PREFIX) {
                true => (Severity::Note, "preallocated for the next segment"),
                false => (severity, "temporary file: the next open deletes it"),
            };
            self.push(Finding::new(Code::W103, severity, path, detail));
        }
        if self.inventory.segments.is_empty() {
            self.push(Finding::error(
                Code::W301,
                root,
                "the directory has log files but no segment",
            ));
        }
        for name in &self.inventory.irregular {
            let file = root.join(name);
            let message = format!("{}: not a regular file", file.display());
            self.report.troubles.push(ReadFailure::Io { file, message });
        }
    }

    /// Builds a row for each segment, without the live ranges. The counts describe the `selected`
    /// group or, if that is the default log of a multi-group store, all groups.
    fn segment_rows(&self, selected: GroupNumber) -> Vec<SegmentReport> {
        let counts_all = self.lists_groups() && selected == 0;
        let contents = |scanned: &ScannedSegment| {
            let all = || scanned.logs.values().map(|log| log.contents);
            let counted = if counts_all {
                let entries = all().map(|c| c.entries).sum();
                let bytes = all().map(|c| c.bytes).sum();
                Contents { entries, bytes, ..Contents::default() }
            } else {
                scanned.logs.get(&selected).map(|log| log.contents).unwrap_or_default()
            };
            let scan = scanned.scan.as_ref()?;
            Some(Contents { batches: scan.batches, markers: scan.markers, ..counted })
        };
        let row = |(&id, &len): (&SegmentId, &u64)| {
            let header = self.chain.headers.valid.get(&id).map(|(header, _)| header);
            let at = self.chain.segments.iter().position(|scanned| scanned.header.id == id);
            let scanned = at.map(|at| &self.chain.segments[at]);
            let sealed = scanned.and_then(|scanned| scanned.sealed);
            let ended = scanned.and_then(|scanned| Some(scanned.scan.as_ref()?.ending.valid_end));
            SegmentReport {
                id,
                file: segment_path(self.fs, id),
                role: match (at, header) {
                    (Some(0), _) => Role::Active,
                    (Some(_), _) => Role::Sealed,
                    (None, Some(_)) => Role::Leftover,
                    (None, None) => Role::Unreadable,
                },
                len,
                end: ended.or(sealed.map(|sealed| sealed.sealed_len)).unwrap_or(len),
                created: Duration::from_nanos(header.map_or(0, |header| header.created)),
                begins: scanned.and_then(|scanned| scanned.logs.get(&selected)?.begins()),
                live: None,
                contents: scanned.and_then(contents),
                indexed: scanned.is_some_and(|scanned| scanned.indexed),
                needed: (0, 0),
                last_seq: sealed.map(|sealed| sealed.last_seq),
            }
        };
        self.inventory.segments.iter().map(row).collect()
    }

    /// Returns the report of this pass. [`conclude`] completes it.
    pub(super) fn finish(mut self) -> VerifyReport {
        if !self.lists_groups() {
            self.report.groups.clear();
        }
        let verified = !self.report.quick && self.report.omitted == 0 && self.has_all_segments();
        for group in &mut self.report.groups {
            group.verified = verified;
        }
        // A running process writes index files in the background.
        for finding in
            self.report.findings.iter_mut().filter(|f| self.is_live && f.code == Code::W104)
        {
            finding.severity = Severity::Note;
        }
        self.report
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
