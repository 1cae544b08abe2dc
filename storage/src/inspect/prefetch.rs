//! Scans segments in parallel, in the order in which `chain` will request them (newest first).
//!
//! Each thread holds at most one finished result, so the threads stay only a few segments ahead of
//! the consumer, which may stop early.
//!
//! INVARIANT: memory use is two buffers and one scan result for each segment in flight.
//! INVARIANT: a result depends only on its segment, so the thread count does not affect it.

use std::{collections::BTreeMap, sync::mpsc::sync_channel, thread};

use crate::{
    batch::groups::GroupNumber,
    error::{Error, Reason},
    fs::Fs,
    inspect::{
        contribution::Contribution,
        finding::{Code, Finding, Severity, Trouble},
        indexed::{IndexFileContents, read_indexed},
        scan::{SegmentScan, scan_segment},
    },
    segment::{
        file::SegmentFile,
        header::{Predecessor, SegmentHeader},
        segment_path,
    },
};

/// A segment of the chain, after its contents or its index file have been read.
pub(crate) struct ScannedSegment {
    pub(crate) header: SegmentHeader,
    /// The successor's record of this segment. `None` for the newest segment, or if unknown.
    pub(crate) sealed: Option<Predecessor>,
    /// The segment's contribution to each group that it changed.
    pub(crate) logs: BTreeMap<GroupNumber, Contribution>,
    /// `None` if the index file was used instead, or if the scan failed. The per-group state in it
    /// is kept only if `sealed` is `None`.
    pub(crate) scan: Option<SegmentScan>,
    pub(crate) indexed: bool,
}

impl ScannedSegment {
    /// Returns the segment's contribution to group 0.
    pub(crate) fn group0(&self) -> Option<&Contribution> {
        self.logs.get(&0)
    }
}

/// A segment to scan, with its successor's record of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScanJob {
    pub(crate) header: SegmentHeader,
    pub(crate) sealed: Option<Predecessor>,
}

/// The result of a [`ScanJob`].
pub(crate) struct ScanResult {
    pub(crate) segment: ScannedSegment,
    pub(crate) finding: Option<Finding>,
    pub(crate) trouble: Option<Trouble>,
}

/// Calls `work` with a function that returns the result of a job, while `threads` threads process
/// `jobs` in advance.
pub(crate) fn with_prefetch(
    fs: &dyn Fs,
    (jobs, quick): (&[ScanJob], bool),
    threads: usize,
    work: impl FnOnce(&mut dyn FnMut(ScanJob) -> ScanResult),
) {
    let threads = threads.min(jobs.len());
    // A single worker gains nothing, because the caller would only wait for it.
    let threads = if threads < 2 { 0 } else { threads };
    thread::scope(|scope| {
        let readers = (0..threads).map(|number| {
            // A rendezvous channel: the thread blocks until its result has been received.
            let (to, from) = sync_channel(0);
            scope.spawn(move || {
                for job in jobs.iter().skip(number).step_by(threads) {
                    if to.send(read(fs, *job, quick)).is_err() {
                        // `work` has returned.
                        return;
                    }
                }
            });
            from
        });
        let readers: Vec<_> = readers.collect();
        let mut expected = jobs.iter().zip(readers.iter().cycle()).peekable();
        work(&mut |job| {
            let ready = expected.next_if(|(next, _)| **next == job);
            let got = ready.and_then(|(_, reader)| reader.recv().ok());
            // If the chain is damaged, the caller may request a job that was not predicted.
            got.unwrap_or_else(|| read(fs, job, quick))
        });
    });
}

/// Scans one segment. If `quick`, a valid index file is used instead.
fn read(fs: &dyn Fs, job: ScanJob, quick: bool) -> ScanResult {
    let ScanJob { header, sealed } = job;
    let path = segment_path(fs, header.id);
    let indexed = sealed.and_then(|sealed| read_indexed(fs, &header, &sealed, !quick));
    let mut scanned = ScannedSegment {
        header,
        sealed,
        logs: BTreeMap::new(),
        scan: None,
        indexed: indexed.is_some(),
    };
    let (mut finding, mut trouble) = (None, None);
    let trusted = indexed.filter(|indexed| {
        quick && sealed.is_some_and(|sealed| indexed.reaches_sealed_end(fs, &sealed))
    });
    match fill(fs, &mut scanned, trusted) {
        Ok(()) => {}
        Err(Error::Corrupt(damage)) if damage.reason == Reason::State => {
            let found = Finding::new(Code::W201, Severity::Error, path)
                .at(damage.offset, 0)
                .with_verdict(crate::Verdict::Corrupt, damage.evidence)
                .with_detail(damage.reason.to_string());
            finding = Some(found);
        }
        // The segment was deleted by a trim after its header was read.
        Err(e) if e.is_not_found() => {}
        Err(e) => trouble = Some(Trouble::new(path, e)),
    }
    ScanResult { segment: scanned, finding, trouble }
}

fn fill(
    fs: &dyn Fs,
    scanned: &mut ScannedSegment,
    indexed: Option<IndexFileContents>,
) -> crate::Result<()> {
    let segment = SegmentFile::open_any(fs, scanned.header.id)?.sealed_by(scanned.sealed);
    let sealed = scanned.sealed.map(|sealed| sealed.sealed_len);
    if let Some(indexed) = indexed {
        scanned.logs = indexed.logs;
        if !scanned.header.groups {
            // Read State for the initial range. A multi-group store needs it only when scanning.
            let state = segment.state(sealed)?;
            let group0 = scanned.logs.entry(0).or_default();
            group0.initial_range = Some((state.first, state.next));
        }
        return Ok(());
    }
    let mut scan = scan_segment(&segment, sealed)?;
    scanned.logs = scan.contributions();
    if sealed.is_some() {
        // Per-group state is needed only for the newest segment, so free it.
        scan.logs.clear();
    }
    scanned.scan = Some(scan);
    Ok(())
}
