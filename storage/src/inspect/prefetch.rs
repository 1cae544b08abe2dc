//! Reads segments on several threads, in the order in which the walk along the chain wants them, and
//! never further ahead than a few.
//!
//! ```text
//!   jobs, newest first ─▶ │ 9 │ 8 │ 7 │ 6 │ 5 │ …
//!                          taken  ready  being read  not begun: at most so many ahead
//! ```
//!
//! Above: `chain`, which takes the results one by one and may stop before the end. Below: `tally`, and
//! the index files.
//! INVARIANT: memory is that of the segments in flight: two buffers and one tally for each.
//! INVARIANT: a result depends on the segment alone, so the number of threads changes nothing.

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

/// A segment of the chain.
pub(crate) struct ScannedSegment {
    pub(crate) header: SegmentHeader,
    /// What the successor says of it; None for the newest, or where that is not known.
    pub(crate) sealed: Option<Predecessor>,
    /// What it brought to each group: to group 0 always, and to others if it changed them.
    pub(crate) logs: BTreeMap<GroupNumber, Contribution>,
    /// None where the index file was believed. How each log stands is there only without a successor.
    pub(crate) scan: Option<SegmentScan>,
    pub(crate) indexed: bool,
}

impl ScannedSegment {
    /// What it brought to group 0.
    pub(crate) fn group0(&self) -> Option<&Contribution> {
        self.logs.get(&0)
    }
}

/// A segment to be read, and what its successor says of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScanJob {
    pub(crate) header: SegmentHeader,
    pub(crate) sealed: Option<Predecessor>,
}

/// What came of a job.
pub(crate) struct ScanResult {
    pub(crate) segment: ScannedSegment,
    pub(crate) finding: Option<Finding>,
    pub(crate) trouble: Option<Trouble>,
}

/// Calls `work` with a function that gives the result of a job, while `threads` threads read `jobs` ahead.
pub(crate) fn with_prefetch(
    fs: &dyn Fs,
    (jobs, quick): (&[ScanJob], bool),
    threads: usize,
    work: impl FnOnce(&mut dyn FnMut(ScanJob) -> ScanResult),
) {
    let threads = threads.min(jobs.len());
    // One alone would only be waited for.
    let threads = if threads < 2 { 0 } else { threads };
    thread::scope(|scope| {
        let readers = (0..threads).map(|number| {
            // Without room: a thread keeps its result, and reads no further, until that is taken.
            let (to, from) = sync_channel(0);
            scope.spawn(move || {
                for job in jobs.iter().skip(number).step_by(threads) {
                    if to.send(read(fs, *job, quick)).is_err() {
                        // `work` has ended.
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
            // The chain may go another way than its headers promised.
            got.unwrap_or_else(|| read(fs, job, quick))
        });
    });
}

/// Reads one segment, or its index file and State where that is enough.
fn read(fs: &dyn Fs, job: ScanJob, quick: bool) -> ScanResult {
    let ScanJob { header, sealed } = job;
    let path = segment_path(fs, header.id);
    let indexed = sealed.and_then(|sealed| read_indexed(fs, &header, &sealed, !quick));
    let mut member = ScannedSegment {
        header,
        sealed,
        logs: BTreeMap::new(),
        scan: None,
        indexed: indexed.is_some(),
    };
    let (mut finding, mut trouble) = (None, None);
    let believed = indexed.filter(|indexed| {
        quick && sealed.is_some_and(|sealed| indexed.reaches_sealed_end(fs, &sealed))
    });
    match fill(fs, &mut member, believed) {
        Ok(()) => {}
        Err(Error::Corrupt(damage)) if damage.reason == Reason::State => {
            let found = Finding::new(Code::W201, Severity::Error, path)
                .at(damage.offset, 0)
                .with_verdict(crate::Verdict::Corrupt, damage.evidence)
                .with_detail(damage.reason.to_string());
            finding = Some(found);
        }
        // Trimmed since its header was read.
        Err(e) if e.is_not_found() => {}
        Err(e) => trouble = Some(Trouble::new(path, e)),
    }
    ScanResult { segment: member, finding, trouble }
}

fn fill(
    fs: &dyn Fs,
    member: &mut ScannedSegment,
    indexed: Option<IndexFileContents>,
) -> crate::Result<()> {
    let segment = SegmentFile::open_any(fs, member.header.id)?.sealed_by(member.sealed);
    let sealed = member.sealed.map(|sealed| sealed.sealed_len);
    if let Some(indexed) = indexed {
        member.logs = indexed.logs;
        if !member.header.groups {
            // Where many groups write, nobody asks an older segment how they stood when it began.
            let state = segment.state(sealed)?;
            let own = member.logs.entry(0).or_default();
            own.initial_range = Some((state.first, state.next));
        }
        return Ok(());
    }
    let mut tally = scan_segment(&segment, sealed)?;
    member.logs = tally.contributions();
    if sealed.is_some() {
        // Only the newest segment is asked how each log stands.
        tally.logs.clear();
    }
    member.scan = Some(tally);
    Ok(())
}
