//! Walks the segment chain from newest to oldest, continuing past missing or corrupt segments.
//!
//! Like an open, the walk follows each header's predecessor record and stops at the oldest needed
//! segment. If a predecessor is missing or does not match, an open fails. This walk instead reports
//! a finding and continues with the next older segment, whose sealed length is then unknown.
//! `prefetch` reads the segments in parallel.

use std::{collections::BTreeMap, path::Path};

use crate::{
    batch::BATCH_HEADER_LEN,
    directory::Inventory,
    entry::Index,
    error::Error,
    fs::{Access, Dir, Fs},
    group::{index::file::SegmentIdentity, retention},
    inspect::{
        contribution::Contribution,
        finding::{Code, Finding, Severity, Trouble},
        indexed::identity_of,
        prefetch::{ScanJob, ScanResult, ScannedSegment, with_prefetch},
    },
    layout::{SegmentId, index_name},
    segment::{
        file::SegmentFile,
        header::{Predecessor, SegmentHeader},
        segment_path,
    },
};

/// The headers of all segment files, and the findings about them. A finding is treated as damage
/// only if the chain needs its segment.
#[derive(Default)]
pub(crate) struct SegmentHeaders {
    pub(crate) valid: BTreeMap<SegmentId, (SegmentHeader, u64)>,
    pub(crate) findings: BTreeMap<SegmentId, Finding>,
    pub(crate) troubles: Vec<Trouble>,
    /// The id of the newest segment file, whether or not it is readable.
    pub(crate) newest: SegmentId,
}

impl SegmentHeaders {
    pub(crate) fn read(fs: &dyn Fs, found: &Inventory) -> Self {
        let newest = found.segments.keys().next_back().copied().unwrap_or(0);
        let mut headers = Self { newest, ..Self::default() };
        for &id in found.segments.keys() {
            let path = segment_path(fs, id);
            match SegmentFile::open_any(fs, id) {
                Ok(SegmentFile { header, len, copies, .. }) => {
                    headers.valid.insert(id, (header, len));
                    if let Some(bad) = copies.iter().position(|sound| !sound) {
                        let offset = bad as u64 * crate::batch::PAGE;
                        let finding = Finding::new(Code::W304, Severity::Warning, path)
                            .at(offset, BATCH_HEADER_LEN as u64)
                            .with_detail("one of the two copies is corrupt; the other is used");
                        headers.findings.insert(id, finding);
                    }
                }
                Err(Error::Corrupt(damage)) => {
                    let finding = Finding::new(Code::W304, Severity::Error, path)
                        .with_detail(damage.reason.to_string());
                    headers.findings.insert(id, finding);
                }
                // Removed since the directory was listed: if the chain needs it, it is missing.
                Err(e) if e.is_not_found() => {}
                Err(e) => headers.troubles.push(Trouble::new(path, e)),
            }
        }
        headers
    }

    /// Returns the segments that the walk will request if the chain is intact, in order.
    fn expected(&self) -> Vec<ScanJob> {
        let mut jobs = Vec::new();
        let mut next = self.valid.keys().next_back().map(|&top| (top, None));
        while let Some((id, sealed)) = next.take() {
            let Some(&(header, _)) = self.valid.get(&id) else { break };
            jobs.push(ScanJob { header, sealed });
            next = header.predecessor.filter(|p| p.id < id).map(|p| (p.id, Some(p)));
        }
        jobs
    }
}

/// The state and result of a walk along the segment chain.
pub(crate) struct ChainScan<'a> {
    fs: &'a dyn Fs,
    headers: &'a SegmentHeaders,
    /// Newest first.
    pub(crate) segments: Vec<ScannedSegment>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) troubles: Vec<Trouble>,
}

impl<'a> ChainScan<'a> {
    /// Walks the chain from the newest segment with a valid header. If `quick`, valid index files
    /// are trusted. Otherwise `threads` threads scan the segments. Calls `read` after each segment.
    pub(crate) fn walk(
        fs: &'a dyn Fs,
        headers: &'a SegmentHeaders,
        (quick, threads): (bool, usize),
        read: &mut dyn FnMut(&Path, u64),
    ) -> Self {
        let (segments, findings, troubles) = (Vec::new(), Vec::new(), Vec::new());
        let mut chain = Self { fs, headers, segments, findings, troubles };
        let jobs = headers.expected();
        let threads = if quick { 1 } else { threads };
        with_prefetch(fs, (&jobs, quick), threads, |ahead| chain.follow(ahead, read));
        chain
    }

    fn follow(
        &mut self,
        ahead: &mut dyn FnMut(ScanJob) -> ScanResult,
        read: &mut dyn FnMut(&Path, u64),
    ) {
        let mut next = self.headers.valid.keys().next_back().map(|&top| (top, None));
        let mut extent = None;
        while let Some((id, sealed)) = next.take() {
            let Some(&(header, len)) = self.headers.valid.get(&id) else { return };
            let got = ahead(ScanJob { header, sealed });
            self.findings.extend(got.finding);
            self.troubles.extend(got.trouble);
            let scanned = got.segment;
            self.check_index(&scanned);
            read(&segment_path(self.fs, id), len);
            let extent = extent.get_or_insert_with(|| ChainExtent::of(&scanned));
            if extent.beyond(&scanned)
                && let Some(predecessor) = header.predecessor
            {
                next = self.older(&header, predecessor, &scanned);
            }
            self.segments.push(scanned);
        }
    }

    /// Validates the predecessor `named`. Returns the segment to read next and, if it is that
    /// predecessor, its record.
    fn older(
        &mut self,
        header: &SegmentHeader,
        named: Predecessor,
        newer: &ScannedSegment,
    ) -> Option<(SegmentId, Option<Predecessor>)> {
        if self.fs.is_part() {
            return None;
        }
        let path = segment_path(self.fs, named.id);
        let older = self.headers.valid.range(..header.id);
        let same =
            |(_, (found, _)): &(&SegmentId, &(SegmentHeader, u64))| found.log_id == header.log_id;
        let fallback = older.rev().find(same).map(|(&id, _)| (id, None));
        let Some(&(found, len)) = self.headers.valid.get(&named.id) else {
            let known = self.headers.findings.contains_key(&named.id)
                || self.headers.troubles.iter().any(|trouble| trouble.concerns(&path));
            if !known {
                let group0 = newer.group0().filter(|_| !header.groups);
                let last = group0
                    .and_then(|group0| group0.initial_range)
                    .and_then(|(_, next)| next.checked_sub(1));
                let finding = Finding::new(Code::W301, Severity::Error, path).with_detail(format!(
                    "segment {} names it as its predecessor and needs it{}",
                    header.id,
                    last.map_or(String::new(), |last| format!(" for entries up to {last}"))
                ));
                self.findings.push(finding);
            }
            return fallback;
        };
        if found.log_id != header.log_id {
            let detail = format!("found log {}, expected {}", found.log_id, header.log_id);
            self.findings.push(Finding::new(Code::W303, Severity::Error, path).with_detail(detail));
            return fallback;
        }
        if found.salt != named.salt || named.id >= header.id {
            let detail =
                format!("not the file that segment {} names as its predecessor", header.id);
            self.findings.push(Finding::new(Code::W302, Severity::Error, path).with_detail(detail));
            return fallback.filter(|_| named.id < header.id);
        }
        if len < named.sealed_len {
            let detail = format!(
                "the file has {len} bytes, but segment {} records that {} were durable",
                header.id, named.sealed_len
            );
            let finding = Finding::new(Code::W302, Severity::Error, path);
            self.findings.push(finding.at(len, named.sealed_len - len).with_detail(detail));
        }
        Some((named.id, Some(named)))
    }

    /// Checks a segment's index file. A missing or corrupt one is rebuilt by the next open.
    fn check_index(&mut self, scanned: &ScannedSegment) {
        let id = scanned.header.id;
        let path = self.fs.root().join(index_name(id));
        let there = self.fs.open(Dir::Root, &index_name(id), Access::Read).is_ok();
        let detail = match (scanned.sealed.is_some(), scanned.indexed, there) {
            (true, true, _) | (false, _, false) => return,
            (true, false, true) if is_flagged_damaged(self.fs, scanned) => return,
            (true, false, true) => "it is corrupt or describes another segment",
            (true, false, false) => "it is missing",
            (false, ..) if id != self.headers.newest => return,
            (false, _, true) => return self.check_sealed_top(scanned, &path),
        };
        let finding = Finding::new(Code::W104, Severity::Warning, path)
            .with_detail(format!("{detail}: the next open rebuilds it from the segment"));
        self.findings.push(finding);
    }

    /// Checks an index file of the newest segment. Only sealed segments have one, so a matching
    /// index file shows that the successor is missing.
    fn check_sealed_top(&mut self, scanned: &ScannedSegment, path: &Path) {
        let id = scanned.header.id;
        let finding = if indexed_end(self.fs, &scanned.header).is_some() {
            let successor = segment_path(self.fs, id.saturating_add(1));
            Finding::new(Code::W301, Severity::Error, successor).with_detail(format!(
                "the index file {} shows that segment {id} was sealed, so a newer one existed",
                index_name(id)
            ))
        } else {
            Finding::new(Code::W104, Severity::Warning, path)
                .with_detail("it belongs to no sealed segment and will be rebuilt or deleted")
        };
        self.findings.push(finding);
    }
}

/// Returns whether the index file flags its segment as damaged, which forces a full scan.
fn is_flagged_damaged(fs: &dyn Fs, scanned: &ScannedSegment) -> bool {
    let sealed = scanned.sealed.map(|sealed| (sealed.sealed_len, sealed.last_seq));
    let identity = sealed.map(|sealed| SegmentIdentity::of(&scanned.header, sealed).damaged());
    identity.is_some() && identity_of(fs, &scanned.header) == identity
}

/// Returns the sealed length and last sequence number from the segment's index file. If no
/// successor records them too, the successor has been lost.
pub(crate) fn indexed_end(fs: &dyn Fs, header: &SegmentHeader) -> Option<Predecessor> {
    let found = identity_of(fs, header)?;
    let is_same = (found.log_id, found.salt) == (header.log_id, header.salt);
    let SegmentIdentity { id, salt, end, last_seq, .. } = found;
    is_same.then_some(Predecessor { id, salt, sealed_len: end, last_seq })
}

/// How far back the chain extends, under the same rules as an open.
#[derive(Clone, Copy)]
enum ChainExtent {
    /// For a single log: while older segments may hold entries from this first index on. If damage
    /// hides the first index, all segments are included.
    Entry(Option<Index>),
    /// For a multi-group store: back to the oldest needed segment, as recorded in the newest one.
    Segment(SegmentId),
}

impl ChainExtent {
    fn of(top: &ScannedSegment) -> Self {
        let scan = top.scan.as_ref();
        if top.header.groups {
            return Self::Segment(scan.map_or(0, |scan| scan.hard_states.shared.oldest_segment));
        }
        let group0 =
            scan.and_then(|scan| scan.logs.get(&0)).filter(|group0| group0.initial.is_some());
        Self::Entry(group0.map(|group0| group0.current.first))
    }

    /// Returns whether the chain includes a segment older than this one.
    fn beyond(self, scanned: &ScannedSegment) -> bool {
        let group0 = scanned.group0();
        match (self, group0.and_then(Contribution::older_end)) {
            (Self::Segment(oldest), _) => scanned.header.id > oldest,
            (Self::Entry(Some(first)), Some(older)) => retention::needs_older(
                older,
                first,
                group0.and_then(|group0| group0.lowest_truncation),
            ),
            (Self::Entry(_), _) => true,
        }
    }
}
