//! Reads the segments of the chain from newest to oldest, and reports the links that are broken.
//!
//! `open::chain` decides which segments belong to the log, as it does for an open. After a lost
//! segment, this module continues with the next older one, whose sealed length is then unknown.
//! `prefetch` reads the segments in parallel.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use crate::{
    batch::{BATCH_HEADER_LEN, PAGE},
    directory::Inventory,
    error::{Error, Reason, Result},
    fs::Fs,
    group::index::load::read_sealed_end,
    inspect::{
        finding::{Code, Finding, ReadFailure, Severity},
        indexed_gaps,
        prefetch::{ScanDepth, ScanJob, ScanResult, ScannedSegment, with_prefetch},
    },
    layout::{SegmentId, index_name},
    open::chain::{ChainWalk, Link, Mismatch, Writers},
    segment::{
        file::SegmentFile,
        header::{Predecessor, SegmentHeader},
        segment_path,
        verdict::Verdict,
    },
};

/// The headers of all segment files, and the findings about them. A finding is treated as damage
/// only if the chain needs its segment.
#[derive(Default)]
pub(crate) struct SegmentHeaders {
    /// All segment files, with their lengths.
    files: BTreeMap<SegmentId, u64>,
    /// The segments that have an index file.
    indexes: BTreeSet<SegmentId>,
    pub(crate) valid: BTreeMap<SegmentId, (SegmentHeader, u64)>,
    pub(crate) findings: BTreeMap<SegmentId, Finding>,
    pub(crate) troubles: Vec<ReadFailure>,
    /// The id of the newest segment file, whether or not it is readable.
    pub(crate) newest: SegmentId,
}

impl SegmentHeaders {
    pub(crate) fn read(fs: &dyn Fs, inventory: &Inventory) -> Self {
        let newest = inventory.segments.keys().next_back().copied().unwrap_or(0);
        let indexes = inventory.indexes.keys().copied().collect();
        let mut headers =
            Self { files: inventory.segments.clone(), indexes, newest, ..Self::default() };
        for &id in inventory.segments.keys() {
            let path = segment_path(fs, id);
            match SegmentFile::open(fs, id) {
                Ok(SegmentFile { header, len, copies, .. }) => {
                    headers.valid.insert(id, (header, len));
                    if let Some(bad) = copies.iter().position(|is_valid| !is_valid) {
                        let detail = "one of the two copies is corrupt; the other is used";
                        let finding = Finding::warning(Code::W304, path, detail);
                        let finding = finding.at(bad as u64 * PAGE, BATCH_HEADER_LEN as u64);
                        headers.findings.insert(id, finding);
                    }
                }
                Err(Error::Corrupt(damage)) => {
                    headers.findings.insert(id, Finding::error(Code::W304, path, damage.reason));
                }
                // Removed since the directory was listed: if the chain needs it, it is missing.
                Err(e) if e.is_not_found() => {}
                Err(e) => headers.troubles.push(ReadFailure::new(path, e)),
            }
        }
        headers
    }

    /// Returns the header of the newest readable segment.
    pub(crate) fn newest_valid(&self) -> Option<&SegmentHeader> {
        self.valid.values().next_back().map(|(header, _)| header)
    }

    /// Returns the finding for a segment that [`ChainWalk`] classifies as foreign.
    pub(super) fn foreign_log(&self, fs: &dyn Fs, id: SegmentId) -> Finding {
        let log_id = |found: Option<&(SegmentHeader, u64)>| {
            found.map(|(header, _)| header.log_id).unwrap_or_default()
        };
        let found = log_id(self.valid.get(&id));
        let expected = log_id(self.valid.values().next_back());
        let detail = match found == expected {
            true => format!("found log {found}, but at least half of the segments have another id"),
            false => format!("found log {found}, expected {expected}"),
        };
        Finding::error(Code::W303, segment_path(fs, id), detail)
    }

    fn job(&self, id: SegmentId, sealed: Option<Predecessor>) -> Option<ScanJob> {
        self.valid.get(&id).map(|&(header, len)| ScanJob { header, len, sealed })
    }

    /// Returns the segments that the walk will request if the chain is intact, in order.
    fn expected(&self) -> Vec<ScanJob> {
        let newest = self.valid.keys().next_back().and_then(|&id| self.job(id, None));
        let older = |job: &ScanJob| {
            let record = job.header.predecessor.filter(|record| record.id < job.header.id)?;
            self.job(record.id, Some(record))
        };
        std::iter::successors(newest, older).collect()
    }
}

/// The state and result of a walk along the segment chain.
pub(crate) struct ChainScan<'a> {
    fs: &'a dyn Fs,
    pub(super) headers: &'a SegmentHeaders,
    /// Newest first.
    pub(crate) segments: Vec<ScannedSegment>,
    pub(super) lost: Vec<LostBatches>,
    /// See [`ChainWalk::foreign`].
    pub(super) foreign: Vec<SegmentId>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) troubles: Vec<ReadFailure>,
}

/// A segment that is lost, or whose last batches are. `analyze` decides which groups need them.
pub(super) struct LostBatches {
    pub(super) segment: SegmentId,
    pub(super) finding: Finding,
    pub(super) writers: Writers,
}

impl<'a> ChainScan<'a> {
    /// Walks the chain from the newest segment with a valid header. A full scan uses `threads`
    /// threads. Calls `read` after each segment.
    pub(crate) fn walk(
        fs: &'a dyn Fs,
        headers: &'a SegmentHeaders,
        depth: ScanDepth<'_>,
        threads: usize,
        read: &mut dyn FnMut(&Path, u64),
    ) -> Self {
        let mut chain = Self {
            fs,
            headers,
            segments: Vec::new(),
            lost: Vec::new(),
            foreign: Vec::new(),
            findings: Vec::new(),
            troubles: Vec::new(),
        };
        let jobs = headers.expected();
        let threads = if depth.is_quick() { 1 } else { threads };
        with_prefetch(fs, &jobs, depth, threads, |prefetched| {
            chain.follow(jobs.first().copied(), &mut |job| {
                let result = prefetched(job);
                read(&segment_path(fs, job.header.id), job.len);
                result
            });
        });
        chain
    }

    fn follow(&mut self, mut next: Option<ScanJob>, scan: &mut dyn FnMut(ScanJob) -> ScanResult) {
        let mut walk = None;
        let mut successor = 0;
        while let Some(job) = next {
            let (mut scanned, result) = scan(job);
            if let Err(e) = result {
                self.report_error(job.header.id, e);
            }
            if let Some(newest) = self.segments.first() {
                let resolved = indexed_gaps::resolve(self.fs, &mut scanned, newest);
                self.or_report(resolved);
            }
            self.check_index(&scanned);
            if let Some(record) = job.sealed {
                self.check_end(&scanned, job.len, &Link { successor, record });
            }
            let walk = walk.get_or_insert_with(|| self.start_walk(&scanned));
            let link = walk.next(&job.header, scanned.older_entries());
            // If only one segment file is being inspected, do not follow its predecessor link.
            next = link.filter(|_| !self.fs.is_part()).and_then(|link| self.resolve(walk, &link));
            successor = job.header.id;
            self.segments.push(scanned);
        }
        let chain = self.segments.iter().map(|scanned| scanned.header.id).collect();
        self.foreign = walk.and_then(|it| self.or_report(it.foreign(&chain))).unwrap_or_default();
    }

    /// Returns the value, or records the error unless one is already recorded for its file.
    fn or_report<T>(&mut self, result: Result<T>) -> Option<T> {
        let report = |error: Error| {
            let path = match &error {
                Error::Io { path, .. } | Error::NewerFormat { path, .. } => path.clone(),
                _ => self.fs.root().to_path_buf(),
            };
            if !self.troubles.iter().chain(&self.headers.troubles).any(|it| it.concerns(&path)) {
                self.troubles.push(ReadFailure::new(path, error));
            }
        };
        result.map_err(report).ok()
    }

    fn start_walk(&self, newest: &ScannedSegment) -> ChainWalk<'a> {
        let scan = newest.scan.as_ref();
        let shared = scan.map(|scan| scan.hard_states.shared).unwrap_or_default();
        let group0 = scan.and_then(|scan| scan.logs.get(&0)).filter(|log| log.initial.is_some());
        let first = group0.map(|log| log.current.first);
        ChainWalk::new(self.fs, &self.headers.files, &newest.header, shared, first)
    }

    fn report_error(&mut self, id: SegmentId, error: Error) {
        let path = segment_path(self.fs, id);
        match error {
            Error::Corrupt(damage) if damage.reason == Reason::State => {
                let finding = Finding::error(Code::W201, path, damage.reason).for_group(0);
                let finding = finding.with_verdict(Verdict::Corrupt, damage.evidence);
                self.findings.push(finding.at(damage.offset, 0));
            }
            // The segment was deleted by a trim after its header was read.
            e if e.is_not_found() => {}
            e => self.troubles.push(ReadFailure::new(path, e)),
        }
    }

    /// Returns the segment that `link` names or, if that is lost, the next older one.
    fn resolve(&mut self, walk: &ChainWalk<'_>, link: &Link) -> Option<ScanJob> {
        let segment = link.record.id;
        let successor = link.successor;
        let path = segment_path(self.fs, segment);
        let named = format!("the file that segment {successor} names as its predecessor");
        let finding = match self.headers.job(segment, Some(link.record)) {
            Some(job) => match walk.check(link, &job.header) {
                Ok(()) => return Some(job),
                Err(Mismatch::OtherSegment | Mismatch::MixedModes) => {
                    Some(Finding::error(Code::W302, &path, format!("not {named}")))
                }
                Err(Mismatch::ForeignLog) => Some(self.headers.foreign_log(self.fs, segment)),
            },
            // The file could not be read, so it may be intact.
            None if self.headers.troubles.iter().any(|trouble| trouble.concerns(&path)) => None,
            None => {
                let bad_header = self.headers.findings.get(&segment).cloned();
                bad_header.or_else(|| Some(Finding::error(Code::W301, &path, named)))
            }
        };
        if let Some(finding) = finding {
            let writers = self.or_report(walk.skip(link)).map_or(Writers::UNKNOWN, |it| it.writers);
            self.lost.push(LostBatches { segment, finding, writers });
        }
        let headers = self.headers.valid.values().map(|(header, _)| header);
        self.headers.job(walk.newest_before(link, headers)?, None)
    }

    /// Checks that a sealed segment of `len` bytes ends where its successor records.
    fn check_end(&mut self, scanned: &ScannedSegment, len: u64, link: &Link) {
        let Link { successor, record: Predecessor { id, sealed_len, last_seq, .. } } = *link;
        let first_seq = scanned.header.predecessor.map_or(0, |record| record.last_seq);
        let seq = scanned.scan.as_ref().map_or(first_seq, |scan| scan.ending.seq);
        let mut report = |code, detail: String, offset, len| {
            let finding = Finding::error(code, segment_path(self.fs, id), detail).at(offset, len);
            let writers = Writers::after(self.fs, seq, link);
            let writers = self.or_report(writers).unwrap_or(Writers::UNKNOWN);
            self.lost.push(LostBatches { segment: id, finding, writers });
        };
        if len < sealed_len {
            let detail = format!(
                "the file has {len} bytes, but segment {successor} records that {sealed_len} were \
                 durable"
            );
            report(Code::W302, detail, len, sealed_len - len);
        }
        if let Some(scan) = scanned.scan.as_ref().filter(|_| seq != last_seq)
            && scan.findings.list.iter().all(|finding| finding.severity < Severity::Error)
        {
            let detail = format!(
                "the last batch has sequence {seq} but the next segment records {last_seq}"
            );
            report(Code::W205, detail, scan.ending.valid_end, 0);
        }
    }

    /// Checks a segment's index file. A missing or corrupt one is rebuilt by the next open.
    fn check_index(&mut self, scanned: &ScannedSegment) {
        let id = scanned.header.id;
        let name = index_name(scanned.header.id);
        if scanned.indexed || (scanned.sealed.is_none() && id != self.headers.newest) {
            return;
        }
        let Some(sealed_end) = self.or_report(read_sealed_end(self.fs, &scanned.header)) else {
            return;
        };
        let exists = self.headers.indexes.contains(&id);
        let warning = |detail| Finding::warning(Code::W104, self.fs.root().join(&name), detail);
        let rebuilt = |why| warning(format!("{why}: the next open rebuilds it from the segment"));
        let finding = match (scanned.sealed, sealed_end) {
            (Some(_), _) if exists => rebuilt("it is corrupt or describes another segment"),
            (Some(_), _) => rebuilt("it is missing"),
            // Only a sealed segment has an index file, so the successor is missing.
            (None, Some(_)) => {
                let detail = format!(
                    "the index file {name} shows that segment {id} was sealed, so a newer one \
                     existed"
                );
                Finding::error(Code::W301, segment_path(self.fs, id.saturating_add(1)), detail)
            }
            (None, None) if exists => {
                warning("it belongs to no sealed segment and will be rebuilt or deleted".to_owned())
            }
            (None, None) => return,
        };
        self.findings.push(finding);
    }
}
