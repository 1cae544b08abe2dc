//! Verifies a log: reads its files and combines the results into one report.
//!
//! `chain` and `scan` read the segments, `analyze` combines the results, and `snapshots` checks the
//! snapshot files. If the log is in use, verification is repeated when it finds problems, and only
//! those that appear in every pass are reported.

use std::{collections::BTreeSet, time::Instant};

use crate::{
    directory::look,
    error::Result,
    fs::Fs,
    inspect::{
        analyze::{Analyzer, conclude},
        chain::{ChainScan, SegmentHeaders},
        finding::{Finding, ReadFailure, Severity},
        prefetch::ScannedSegment,
        report::VerifyReport,
        snapshots,
    },
};

/// The maximum number of passes over a log that is in use.
const PASSES_MAX: usize = 5;
/// The cap on the default number of reader threads.
const THREADS_MAX: usize = 8;

/// Options for [`verify`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct VerifyOptions {
    /// Read only what an open reads: segment headers, index files, the newest segment, and the
    /// headers and trailers of snapshots.
    pub quick: bool,
    /// Read snapshot files in full even if `quick` is set.
    pub whole_snapshots: bool,
    /// How many segments are read in parallel. 0 means one per processor, up to 8.
    pub threads: usize,
    /// The key of the group that the report's summary and segment rows describe, or `None` for the
    /// default log (group 0).
    pub group: Option<u64>,
}

impl VerifyOptions {
    /// Returns the default options, which read everything.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Reads only what an open reads.
    #[must_use]
    pub fn quick(mut self, quick: bool) -> Self {
        self.quick = quick;
        self
    }

    /// Reads snapshot files in full, even with [`VerifyOptions::quick`].
    #[must_use]
    pub fn whole_snapshots(mut self, whole: bool) -> Self {
        self.whole_snapshots = whole;
        self
    }

    /// Sets how many segments are read in parallel. The default, 0, means one per processor, up to
    /// 8. The result does not depend on it. Each thread uses two buffers of the largest batch size.
    #[must_use]
    pub fn threads(mut self, threads: usize) -> Self {
        self.threads = threads;
        self
    }

    /// Selects the group that the report's summary describes. All groups are verified regardless.
    #[must_use]
    pub fn group(mut self, key: Option<u64>) -> Self {
        self.group = key;
        self
    }

    fn thread_count(self) -> usize {
        match self.threads {
            0 => std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX),
            given => given,
        }
    }
}

/// The progress of a verification.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Progress<'a> {
    /// The name of the file that was just read.
    pub file: &'a str,
    /// The total size of the files read so far, in bytes.
    pub done: u64,
    /// The total size of the log's files, in bytes.
    pub total: u64,
}

/// Verifies the log in `fs` without modifying it. Calls `progress` after each file.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("n1");
/// use hardlog::{Entry, Log, Options, fs::disk::DiskFs, inspect};
///
/// let mut log = Log::create(&path, Options::new())?;
/// log.append(&[Entry::new(1, 1, "set x 1")])?;
/// log.close()?;
///
/// let fs = DiskFs::new(&path);
/// let report = inspect::verify(&fs, inspect::VerifyOptions::new(), &mut |_| {})?;
/// assert_eq!(report.outcome(), inspect::Outcome::Clean, "{report}");
/// # Ok::<(), hardlog::Error>(())
/// ```
///
/// # Errors
/// `NotALog`; `Io` if the directory cannot be listed; `Group` if the selected group does not exist.
/// All other problems are returned in the report.
pub fn verify(
    fs: &dyn Fs,
    options: VerifyOptions,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<VerifyReport> {
    verify_with_segments(fs, options, progress).map(|(report, _)| report)
}

/// Like [`verify`], but also returns the scanned segments of the chain, newest first.
pub(crate) fn verify_with_segments(
    fs: &dyn Fs,
    options: VerifyOptions,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<(VerifyReport, Vec<ScannedSegment>)> {
    let started = Instant::now();
    let (mut report, mut segments) = verify_once(fs, options, progress)?;
    for pass in 1..PASSES_MAX {
        // A segment that the writer deletes during a pass can cause a false warning. The same
        // warning cannot recur in the next pass, so warnings cause only one repetition.
        let has_warnings = pass == 1 && report.count(Severity::Warning) > 0;
        if !report.lock.may_be_live() || !(has_warnings || has_errors(&report)) {
            break;
        }
        // The writer creates, extends and deletes files during a pass, so errors must be confirmed.
        let (again, rescanned) = verify_once(fs, options, progress)?;
        (report, segments) = (keep_repeated_findings(&report, again), rescanned);
    }
    conclude(&mut report);
    report.took = started.elapsed();
    Ok((report, segments))
}

fn has_errors(report: &VerifyReport) -> bool {
    report.count(Severity::Error) > 0 || !report.troubles.is_empty()
}

/// Returns the report `again` without the warnings and errors that are absent from `before`.
fn keep_repeated_findings(before: &VerifyReport, mut again: VerifyReport) -> VerifyReport {
    let known: BTreeSet<_> = before.findings.iter().map(Finding::identity).collect();
    again.findings.retain(|finding| {
        finding.severity == Severity::Note || known.contains(&finding.identity())
    });
    again.troubles.retain(|trouble| {
        let (ReadFailure::Io { file, .. } | ReadFailure::NewerFormat { file, .. }) = trouble;
        before.troubles.iter().any(|older| older.concerns(file))
    });
    again
}

fn verify_once(
    fs: &dyn Fs,
    options: VerifyOptions,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<(VerifyReport, Vec<ScannedSegment>)> {
    let found = look(fs)?;
    let total = found.bytes();
    let mut done = 0;
    let mut read = |file: &str, len: u64| {
        done += len;
        progress(Progress { file, done, total });
    };
    let headers = SegmentHeaders::read(fs, &found);
    let threads = options.thread_count();
    let chain = ChainScan::walk(fs, &headers, options.quick, threads, &mut |path, len| {
        read(&path.file_name().unwrap_or_default().to_string_lossy(), len);
    });
    let mut analyzer = Analyzer::new(fs, &found, &chain, options.quick);
    analyzer.analyze(options.group)?;
    let ends_only = options.quick && !options.whole_snapshots;
    snapshots::check(fs, &found, &mut analyzer.report, ends_only, &mut read);
    let mut report = analyzer.finish();
    let after = fs.lock_state();
    if after.may_be_live() {
        report.lock = after;
    }
    Ok((report, chain.segments))
}
