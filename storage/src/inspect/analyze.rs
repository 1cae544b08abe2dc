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

use self::log::{GroupAnalyses, GroupAnalysis, summary};
use crate::{
    batch::{groups::GroupNumber, hard_state::GroupHardState, state::LogState},
    directory::Inventory,
    entry::Index,
    error::{Error, GroupError, Result},
    fs::{Dir, Fs},
    inspect::{
        chain::SegmentHeaders,
        contribution::{Contribution, LiveRange, live_ranges},
        finding::{Code, Finding, Severity, Trouble},
        prefetch::ScannedSegment,
        report::{Condition, Contents, Role, SegmentReport, Summary, VerifyReport},
        scan::SegmentScan,
    },
    layout::{SegmentId, index_name, segment_name},
    segment::{length::LengthVerdict, segment_path, verdict::Verdict, walk::WalkEnd},
};

/// The maximum number of findings in a report. Further findings are only counted.
const FINDINGS_MAX: usize = 10_000;
/// The name prefix of preallocated segment files in `tmp/`.
const PREALLOCATED_PREFIX: &str = "spare-";

/// Builds a [`VerifyReport`] from the scanned segments.
pub(crate) struct Analyzer<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) live: bool,
    pub(crate) inventory: &'a Inventory,
    pub(crate) headers: &'a SegmentHeaders,
    /// The key of the selected group.
    pub(crate) group: Option<u64>,
    /// The report being built.
    pub(crate) report: VerifyReport,
}

impl Analyzer<'_> {
    fn push(&mut self, finding: Finding) {
        self.report.findings.push(finding);
    }

    /// Analyzes the segments of the chain, which are given newest first.
    ///
    /// # Errors
    /// `Group` if the selected group does not exist.
    pub(crate) fn analyze(&mut self, segments: &[ScannedSegment]) -> Result<()> {
        self.check_files(segments);
        let mut logs = segments.first().map_or_else(BTreeMap::new, |top| self.analyze_newest(top));
        let asked = match self.group {
            None => Some(0),
            Some(key) => {
                logs.iter().find(|(_, log)| log.key == Some(key)).map(|(&number, _)| number)
            }
        };
        let unknown = || Error::Group { key: self.group.unwrap_or(0), why: GroupError::Unknown };
        let asked = asked.ok_or_else(unknown)?;
        if let Some(log) = logs.get(&asked) {
            self.report.summary = log.summary.clone();
        }
        self.report.segments = self.locate_entries(segments, asked, &mut logs);
        for (at, scanned) in segments.iter().enumerate() {
            let newer = at.checked_sub(1).and_then(|at| segments.get(at));
            self.analyze_segment(scanned, newer, &mut logs);
        }
        if self.has_many() {
            for (number, log) in logs {
                match (&log.corruption, log.missing) {
                    (Some(corruption), _) => self.report_corrupt_group(number, corruption),
                    // When inspecting a single file, entries in other segments are not missing.
                    (None, Some(missing)) if !self.fs.is_part() => {
                        self.report_missing_entries(number, missing)
                    }
                    _ => {}
                }
                self.report.groups.push(log.into_report(number));
            }
        }
        Ok(())
    }

    /// Returns whether the directory is a multi-group store.
    fn has_many(&self) -> bool {
        self.headers.valid.values().next_back().is_some_and(|(top, _)| top.groups)
    }

    /// Analyzes one segment. All newer segments must have been analyzed already.
    fn analyze_segment(
        &mut self,
        scanned: &ScannedSegment,
        newer: Option<&ScannedSegment>,
        logs: &mut GroupAnalyses,
    ) {
        if let Some(scan) = &scanned.scan {
            let is_closed = |finding: &Finding| {
                // A corrupt header is harmless if the segment is indexed and all of the batch's
                // entries have been refilled.
                let hidden = scanned.indexed && finding.code == Code::W201;
                let log = logs.get(finding.numbers.first().unwrap_or(&0));
                let all = finding.indexes.filter(|_| hidden).zip(log);
                all.is_some_and(|((a, b), log)| (a..=b).all(|i| log.refilled.contains(&i)))
            };
            let attribution = self.gap_attribution(scanned, scan, newer);
            let found = scan.findings.list.iter().cloned().map(|finding| {
                let finding = self.attribute_gap(scanned, finding, (&attribution, logs));
                if is_closed(&finding) { finding.into_obsolete() } else { finding }
            });
            let found: Vec<Finding> = found.collect();
            self.report.findings.extend(found);
            self.report.omitted += scan.findings.omitted;
            self.check_last_seq(scanned, scan, newer);
        }
        for (&number, contribution) in &scanned.logs {
            let log = logs.get_mut(&number);
            if let Some(log) = &log {
                if log.corruption.is_none() {
                    self.check_entries_end(scanned, newer, (number, contribution));
                }
                for (id, finding) in &contribution.bad {
                    let finding = finding.clone();
                    self.push(if log.is_obsolete(id) { finding.into_obsolete() } else { finding });
                }
            } else {
                let dead =
                    contribution.bad.iter().map(|(_, finding)| finding.clone().into_obsolete());
                self.report.findings.extend(dead);
            }
            if let Some(log) = log {
                log.apply_segment(contribution);
            }
        }
    }

    /// Derives each group's state from the newest segment, and checks that segment's tail.
    fn analyze_newest(&mut self, top: &ScannedSegment) -> GroupAnalyses {
        let log_id = top.header.log_id;
        let unknown = |number| {
            let log_id = Some(log_id.of_group(number));
            GroupAnalysis {
                summary: Summary { log_id, ..Summary::default() },
                ..GroupAnalysis::default()
            }
        };
        let Some(scan) = &top.scan else { return GroupAnalyses::from([(0, unknown(0))]) };
        let others = scan.hard_states.others.iter();
        let all = others.map(|(&number, other)| {
            let analysis = GroupAnalysis { key: Some(other.created.key), ..unknown(number) };
            (number, (analysis, &other.hard_state, LogState::new(other.created.first)))
        });
        let group0 = (0, (unknown(0), &scan.hard_states.group0, LogState::default()));
        let all = [group0].into_iter().chain(all);
        if top.header.id != self.headers.newest {
            // The newest segment is unreadable, and the state in this older one is out of date.
            return all.map(|(number, (analysis, ..))| (number, analysis)).collect();
        }
        let path = segment_path(self.fs, top.header.id);
        let torn = scan.ending.filter(|ending| ending.verdict == Verdict::Unproven);
        if let Some(ending) = torn {
            self.report_unproven_tail(top, ending);
        }
        let analysis = |(number, (mut analysis, hard_state, begun)): (
            GroupNumber,
            (GroupAnalysis, &GroupHardState, _),
        )| {
            let log = scan.logs.get(&number);
            let mut state = log.map_or(begun, |log| log.current.clone());
            hard_state.copy_to(&mut state);
            if torn.is_some() && !self.live {
                state.mark_tail_lost();
            }
            // Keep only corruption recorded by an earlier open. This pass reports new damage.
            let corruption = scan.corrupt_groups.get(&number).copied();
            analysis.corruption =
                corruption.filter(|corruption| corruption.segment != top.header.id);
            // A group known only from batch headers after the end of valid data is empty.
            let known =
                log.map_or(number > 0 && !scan.may_hide_groups, |log| log.initial.is_some());
            analysis.summary = summary(&state, known, analysis.summary.log_id);
            if known && analysis.corruption.is_none() && log.is_none_or(|log| !log.lost) {
                self.check_consistency(number, &state, &path);
            }
            (number, analysis)
        };
        all.map(analysis).collect()
    }

    /// Reports an unproven tail: bytes after the last valid batch that may or may not have been
    /// durable.
    fn report_unproven_tail(&mut self, top: &ScannedSegment, ending: WalkEnd) {
        let severity = if self.live { Severity::Note } else { Severity::Warning };
        let mut detail = match ending.later_header_count {
            _ if self.live => "the running process may be in the middle of a write".to_owned(),
            0 if top.header.recycled => {
                "the segment is recycled and stale data follows its last batch; no record \
                 shows whether durable batches were lost"
                    .to_owned()
            }
            0 => "no later record shows that it was durable".to_owned(),
            n => format!(
                "no later record shows that it was durable; valid batch headers after it: {n}"
            ),
        };
        let path = segment_path(self.fs, top.header.id);
        // A live writer may have extended the file since its length was read.
        match ending.length.warning().filter(|_| !self.live) {
            Some(warning) if ending.length == LengthVerdict::Truncated => {
                self.push(
                    Finding::new(Code::W107, severity, &path)
                        .at(ending.valid_end, 0)
                        .with_detail(warning),
                );
            }
            Some(warning) => detail = format!("{detail}; {warning}"),
            None => {}
        }
        let finding = Finding::new(Code::W101, severity, path)
            .at(ending.valid_end, ending.dropped)
            .with_verdict(ending.verdict, ending.evidence)
            .with_detail(detail);
        self.push(finding);
    }

    /// Checks that the commit index, term and snapshot mark are consistent with the entries.
    fn check_consistency(&mut self, number: GroupNumber, state: &LogState, path: &Path) {
        let hs = state.hard_state;
        let finding = |code| Finding::new(code, Severity::Error, path).for_group(number);
        if hs.commit > 0 && hs.commit >= state.next {
            let detail = format!(
                "the commit index is {} but the log ends before entry {}",
                hs.commit, state.next
            );
            self.push(finding(Code::W403).with_detail(detail));
        }
        // A term of 0 means that the embedder keeps its hard state elsewhere.
        if let Some(last) = state.last_id().filter(|last| hs.term > 0 && last.term > hs.term) {
            let detail = format!(
                "the hard state has term {} but entry {} has term {}",
                hs.term, last.index, last.term
            );
            let indexes = Some((last.index, last.index));
            self.push(finding(Code::W404).entries(indexes, Some(last.term)).with_detail(detail));
        }
        if let Some(mark) = state.mark
            && mark.id.index.saturating_add(1) < state.first
        {
            let detail = format!(
                "the marked snapshot ends at entry {} but the log starts at {}",
                mark.id.index, state.first
            );
            let indexes = Some((mark.id.index + 1, state.first - 1));
            self.push(finding(Code::W504).entries(indexes, None).with_detail(detail));
        }
    }

    /// Checks that a sealed segment ends with the sequence number that its successor records.
    fn check_last_seq(
        &mut self,
        scanned: &ScannedSegment,
        scan: &SegmentScan,
        newer: Option<&ScannedSegment>,
    ) {
        let Some((sealed, ending)) = scanned.sealed.zip(scan.ending).filter(|_| newer.is_some())
        else {
            return;
        };
        if scan.findings.list.iter().all(|f| f.severity < Severity::Error)
            && ending.seq != sealed.last_seq
        {
            let detail = format!(
                "the last batch has sequence {} but the next segment records {}",
                ending.seq, sealed.last_seq
            );
            let path = segment_path(self.fs, scanned.header.id);
            self.push(
                Finding::new(Code::W205, Severity::Error, path)
                    .at(ending.valid_end, 0)
                    .with_detail(detail),
            );
        }
    }

    /// Checks that a group's entries in a scanned segment end where the next segment's begin.
    fn check_entries_end(
        &mut self,
        scanned: &ScannedSegment,
        newer: Option<&ScannedSegment>,
        (number, contribution): (GroupNumber, &Contribution),
    ) {
        // A multi-group index file does not record the index ranges at the start of its segment.
        let states = newer.filter(|newer| newer.scan.is_some() || !newer.header.groups);
        let begins = states.and_then(|newer| newer.logs.get(&number)?.initial_range);
        let next = begins.map(|(_, next)| next);
        if scanned.scan.is_none() {
            return;
        }
        if scanned.sealed.is_none() {
            self.name_missing(newer, (number, contribution), next);
        } else if let Some((ended, next)) =
            contribution.next.zip(next).filter(|(ended, next)| ended != next)
            // A repair starts its segment with an empty log if all older entries were trimmed.
            && !(ended < next && begins == Some((next, next)))
        {
            let detail =
                format!("the entries end before {ended} but the next segment continues at {next}");
            let path = segment_path(self.fs, scanned.header.id);
            self.push(
                Finding::new(Code::W401, Severity::Error, path)
                    .for_group(number)
                    .with_detail(detail),
            );
        }
    }

    /// Adds the indexes that a missing segment held to its finding. They are inferred from the
    /// neighboring segments.
    fn name_missing(
        &mut self,
        newer: Option<&ScannedSegment>,
        (number, contribution): (GroupNumber, &Contribution),
        next: Option<Index>,
    ) {
        let Some(named) = newer.and_then(|newer| newer.header.predecessor) else { return };
        let from = contribution.known_end();
        let Some(last) = next.and_then(|next| next.checked_sub(1)).filter(|last| from <= *last)
        else {
            return;
        };
        let path = segment_path(self.fs, named.id);
        let gone = self.report.findings.iter_mut().filter(|f| f.file == path && f.is_lost_file());
        gone.for_each(|finding| finding.affects_entries(number, (from, last)));
    }

    /// Builds the segment rows, and records where each group's live entries are stored.
    fn locate_entries(
        &self,
        segments: &[ScannedSegment],
        asked: GroupNumber,
        logs: &mut GroupAnalyses,
    ) -> Vec<SegmentReport> {
        let mut rows = self.rows(segments, asked);
        for (&number, log) in logs {
            let all = segments.iter().map(|scanned| scanned.logs.get(&number));
            let ranges = live_ranges(all, log.summary.window.unwrap_or((0, Index::MAX)));
            log.set_live_ranges(&ranges, |range| segments[range.segment_pos].header.id);
            let mut last = None;
            for LiveRange { segment_pos, first, next, .. } in &ranges {
                let id = segments[*segment_pos].header.id;
                let Ok(at) = rows.binary_search_by_key(&id, |row| row.id) else { continue };
                let (row, end) = (&mut rows[at], next - 1);
                if number == asked {
                    let live = row.live.map_or((*first, end), |(a, b)| (a.min(*first), b.max(end)));
                    row.live = Some(live);
                }
                row.needed.0 += usize::from(last.replace(segment_pos) != Some(segment_pos));
                row.needed.1 = row.needed.1.saturating_add(next - first);
            }
        }
        rows
    }

    /// Reports live entries that no segment holds. If an error already explains their loss, they
    /// are attributed to it instead.
    fn report_missing_entries(&mut self, number: GroupNumber, indexes: (Index, Index)) {
        let errors = || self.report.findings.iter().filter(|f| f.severity == Severity::Error);
        if errors().any(|finding| finding.numbers.contains(&number)) {
            return;
        }
        if errors().any(Finding::is_lost_file) {
            let gone = self.report.findings.iter_mut().filter(|finding| finding.is_lost_file());
            return gone.for_each(|finding| finding.affects_entries(number, indexes));
        }
        let path = segment_path(self.fs, self.headers.newest);
        let finding = Finding::new(Code::W401, Severity::Error, path).for_group(number);
        self.push(finding.entries(Some(indexes), None).with_detail("no segment holds them"));
    }

    /// Reports header problems, obsolete segments, temporary files and irregular files.
    fn check_files(&mut self, segments: &[ScannedSegment]) {
        let chain: BTreeSet<SegmentId> = segments.iter().map(|m| m.header.id).collect();
        let newest = chain.last().copied().unwrap_or(0);
        let leftover = if self.live { Severity::Note } else { Severity::Warning };
        self.report.troubles.extend(self.headers.troubles.iter().cloned());
        for (id, finding) in &self.headers.findings {
            let needed = chain.contains(id)
                || segments.iter().any(|m| has_predecessor(m, *id))
                || *id > newest;
            let mut finding = finding.clone();
            if !needed {
                finding = Finding { code: Code::W103, severity: leftover, ..finding };
            }
            self.push(finding);
        }
        let root = self.fs.root().to_path_buf();
        let mut left = |name: String, detail: &str| {
            let finding = Finding::new(Code::W103, leftover, root.join(name)).with_detail(detail);
            self.report.findings.push(finding);
        };
        for id in self.headers.valid.keys().filter(|id| !chain.contains(id)) {
            left(segment_name(*id), "obsolete segment: the next open deletes it");
        }
        // The index file of a missing but needed segment is evidence, not an obsolete file.
        let alone = |id: &&SegmentId| {
            !self.inventory.segments.contains_key(id)
                && !segments.iter().any(|m| has_predecessor(m, **id))
        };
        for id in self.inventory.indexes.keys().filter(alone) {
            left(index_name(*id), "an index file without its segment");
        }
        for (name, _) in &self.inventory.temporary {
            let named = name.contains('/');
            let path = if named { name.clone() } else { format!("{}/{name}", Dir::Tmp.name()) };
            left(path, "temporary file: the next open deletes it");
        }
        for finding in &mut self.report.findings {
            // It is normal for a writer to keep a preallocated segment and to leave it on exit.
            if finding.file_name().starts_with(PREALLOCATED_PREFIX) && finding.code == Code::W103 {
                finding.severity = Severity::Note;
                finding.detail = "preallocated for the next segment".to_owned();
            }
        }
        if self.inventory.segments.is_empty() {
            let detail = "the directory has log files but no segment";
            self.push(Finding::new(Code::W301, Severity::Error, root.clone()).with_detail(detail));
        }
        for name in &self.inventory.irregular {
            let file = root.join(name);
            let message = format!("{}: not a regular file", file.display());
            self.report.troubles.push(Trouble::Io { file, message });
        }
    }

    /// Builds a row for each segment, without the live ranges. The counts describe the group
    /// `asked` or, if no group of a multi-group store was selected, all groups.
    fn rows(&self, segments: &[ScannedSegment], asked: GroupNumber) -> Vec<SegmentReport> {
        let of_all = self.has_many() && self.group.is_none();
        let row = |(&id, &len): (&SegmentId, &u64)| {
            let header = self.headers.valid.get(&id).map(|(header, _)| header);
            let at = segments.iter().position(|scanned| scanned.header.id == id);
            let scanned = at.map(|at| &segments[at]);
            let log = scanned.and_then(|scanned| scanned.logs.get(&asked));
            let scan = scanned.and_then(|scanned| scanned.scan.as_ref());
            let ended = scan.and_then(|scan| scan.ending).map(|ending| ending.valid_end);
            let sealed = scanned.and_then(|scanned| scanned.sealed).map(|sealed| sealed.sealed_len);
            let contents = scan.zip(scanned).map(|(scan, scanned)| {
                let all = || scanned.logs.values().map(|log| log.contents);
                let counted = if of_all {
                    let (entries, bytes) =
                        (all().map(|c| c.entries).sum(), all().map(|c| c.bytes).sum());
                    Contents { entries, bytes, ..Contents::default() }
                } else {
                    log.map_or_else(Contents::default, |log| log.contents)
                };
                Contents { batches: scan.batches, markers: scan.markers, ..counted }
            });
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
                end: ended.or(sealed).unwrap_or(len),
                created: Duration::from_nanos(header.map_or(0, |header| header.created)),
                begins: log.and_then(|log| log.initial_range).map(|(_, next)| next),
                live: None,
                contents,
                indexed: scanned.is_some_and(|scanned| scanned.indexed),
                needed: (0, 0),
                last_seq: scanned.and_then(|scanned| scanned.sealed).map(|sealed| sealed.last_seq),
            }
        };
        self.inventory.segments.iter().map(row).collect()
    }

    /// Fills in each finding's group keys and each group's condition, and sorts the findings. If
    /// there are too many, the most severe are kept.
    pub(crate) fn finish(mut self) -> VerifyReport {
        let VerifyReport { findings, groups, omitted, .. } = &mut self.report;
        for finding in findings.iter_mut().filter(|f| self.live && f.code == Code::W104) {
            finding.severity = Severity::Note;
        }
        let many = !groups.is_empty();
        for finding in findings.iter_mut().filter(|_| many) {
            let condition = match (finding.severity, finding.code) {
                (Severity::Error, Code::W202) => Condition::Lacking,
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
                // The finding is not attributed to a group, so it may affect all of them.
                groups
                    .iter_mut()
                    .for_each(|group| group.condition = group.condition.max(condition));
            }
        }
        if findings.len() > FINDINGS_MAX {
            findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
            *omitted += (findings.len() - FINDINGS_MAX) as u64;
            findings.truncate(FINDINGS_MAX);
        }
        findings.sort_by(|a, b| {
            (&a.file, a.offset, a.code, a.indexes).cmp(&(&b.file, b.offset, b.code, b.indexes))
        });
        self.report
    }
}

/// Returns whether the segment's header names `id` as its predecessor.
fn has_predecessor(scanned: &ScannedSegment, id: SegmentId) -> bool {
    scanned.header.predecessor.is_some_and(|named| named.id == id)
}
