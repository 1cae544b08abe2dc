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
    envelope::Codec,
    error::Result,
    fs::Fs,
    group::index::file::{IndexFile, SegmentIdentity},
    inspect::{
        contribution::{Contribution, IndexedLoss},
        scan::{SegmentScan, scan_segment},
    },
    open::{chain::OlderEntries, tail::reaches_sealed_end},
    segment::{
        file::SegmentFile,
        header::{Predecessor, SegmentHeader},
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
    /// Whether it has a valid index file.
    pub(crate) indexed: bool,
    /// What each group has lost in unreadable batches, if a flagged index file shows that.
    pub(crate) indexed_losses: Option<BTreeMap<GroupNumber, IndexedLoss>>,
}

impl ScannedSegment {
    /// Returns which entries of group 0 this segment expects the older segments to hold, if its
    /// State was read.
    pub(super) fn older_entries(&self) -> Option<OlderEntries> {
        let Contribution { initial_range, lowest_truncation, .. } = *self.logs.get(&0)?;
        let end = initial_range.map(|(first, next)| if first == next { 0 } else { next })?;
        Some(OlderEntries { end, lowest_truncation })
    }
}

/// A segment to scan, with its successor's record of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScanJob {
    pub(crate) header: SegmentHeader,
    /// The length of the file.
    pub(crate) len: u64,
    pub(crate) sealed: Option<Predecessor>,
}

/// How much of each segment is read.
#[derive(Clone, Copy)]
pub(crate) enum ScanDepth<'a> {
    /// Like an open: valid index files are trusted, and no entry is decoded.
    Quick,
    /// Every batch is read, and every entry is decoded with this codec.
    Full(&'a Codec),
}

impl ScanDepth<'_> {
    pub(super) const fn is_quick(self) -> bool {
        matches!(self, Self::Quick)
    }
}

/// What a [`ScanJob`] found, and the error that ended it early.
pub(crate) type ScanResult = (ScannedSegment, Result<()>);

/// Calls `work` with a function that returns the result of a job, while `threads` threads process
/// `jobs` in advance.
pub(crate) fn with_prefetch(
    fs: &dyn Fs,
    jobs: &[ScanJob],
    depth: ScanDepth<'_>,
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
            // If the thread cannot be started, its channel is closed and the caller does its jobs.
            let _ = thread::Builder::new().spawn_scoped(scope, move || {
                for job in jobs.iter().skip(number).step_by(threads) {
                    if to.send(read(fs, *job, depth)).is_err() {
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
            let (scanned, result) = got.unwrap_or_else(|| read(fs, job, depth));
            debug_assert!(
                scanned.header == job.header && scanned.sealed == job.sealed,
                "requested segment {} and received segment {}",
                job.header.id,
                scanned.header.id
            );
            debug_assert!(
                job.sealed.is_none() || scanned.scan.iter().all(|scan| scan.logs.is_empty()),
                "the per-group state of sealed segment {} was kept",
                job.header.id
            );
            (scanned, result)
        });
    });
}

/// Scans one segment. A quick scan uses its index file instead whenever an open would.
fn read(fs: &dyn Fs, job: ScanJob, depth: ScanDepth<'_>) -> ScanResult {
    let ScanJob { header, sealed, .. } = job;
    let (index, index_result) = match read_index(fs, job, depth.is_quick()) {
        Ok(index) => (index, Ok(())),
        Err(e) => (None, Err(e)),
    };
    let logs = BTreeMap::new();
    let indexed = index.is_some();
    // An open reads a segment with the damage flag, although it uses the index file.
    let index = index.filter(|index| index.identity != index.identity.damaged());
    let mut scanned =
        ScannedSegment { header, sealed, logs, scan: None, indexed, indexed_losses: None };
    let result = match depth {
        ScanDepth::Quick => fill(fs, &mut scanned, index, &Codec::default()),
        ScanDepth::Full(codec) => fill(fs, &mut scanned, None, codec),
    };
    (scanned, result.and(index_result))
}

/// Returns the index file of a sealed segment, if it is valid.
fn read_index(fs: &dyn Fs, job: ScanJob, is_quick: bool) -> Result<Option<IndexFile>> {
    let Some(sealed) = job.sealed else { return Ok(None) };
    let Some(index) = IndexFile::read(fs, job.header.id)? else { return Ok(None) };
    let identity = SegmentIdentity::new(&job.header, sealed.sealed_len, sealed.last_seq);
    let is_of_segment = index.describes(&identity) || index.describes(&identity.damaged());
    // An open reads the rows only on first use, so a quick verification skips them too.
    let is_valid = is_of_segment && (is_quick || index.are_rows_valid(fs)?);
    Ok(is_valid.then_some(index))
}

fn fill(
    fs: &dyn Fs,
    scanned: &mut ScannedSegment,
    index: Option<IndexFile>,
    codec: &Codec,
) -> Result<()> {
    let file = SegmentFile::open(fs, scanned.header.id)?.sealed_by(scanned.sealed);
    if let Some((index, sealed)) = index.zip(scanned.sealed)
        && reaches_sealed_end(&file, index.last, &sealed)?
    {
        let listings = index.groups.into_iter();
        scanned.logs = listings.map(|group| (group.number, Contribution::listed(group))).collect();
        if let Some(state) = file.retention_state(sealed.sealed_len)? {
            scanned.logs.entry(0).or_default().initial_range = Some((state.first, state.next));
        }
        return Ok(());
    }
    let mut scan = scan_segment(&file, scanned.sealed.map(|sealed| sealed.sealed_len), codec)?;
    scanned.logs = scan.contributions();
    if scanned.sealed.is_some() {
        // Per-group state is needed only for the newest segment, so free it.
        scan.logs.clear();
    }
    scanned.scan = Some(scan);
    Ok(())
}
