//! Verifies a log: reads its files and combines the results into one report.
//!
//! `assess` reads the segments, `summarize` presents the result, and `snapshots` checks the
//! snapshot files. If the log is in use, verification is repeated when it finds problems, and only
//! those that appear in every pass are reported.
//!
//! A full verification reads the device. A quick one reads the page cache, as an open does.
//!
//! INVARIANT: a pass that meets an I/O error which shows no loss, such as a shortage, fails with that
//! error. Every report comes from [`verify_once`], so none presents such an error as damage.

use std::{collections::BTreeSet, time::Instant};

use crate::{
    assess::{
        Assessment, Depth, Request,
        finding::{Finding, ReadFailure, Severity},
        headers::SegmentHeaders,
        unreadable,
    },
    directory::{Inventory, list_files},
    envelope::{Codec, MasterKey, Mode},
    error::Result,
    fs::{Fs, Uncached, reread::Reread},
    inspect::{
        envelopes::unlock,
        report::VerifyReport,
        snapshots::{self, SnapshotAccess},
        summarize::{conclude, finish, summarize},
    },
    layout::segment_name,
    options::Options,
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
/// Unless it is quick, it bypasses the page cache if it can; see [`VerifyReport::cached`].
///
/// Of an encrypted log, this verifies all checksums but no envelopes; see [`verify_with_keys`].
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("n1");
/// use hardlog::{Entry, Log, Options, fs::DiskFs, inspect};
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
/// `NotALog`; `Group` if the selected group does not exist; `Io` if the directory cannot be listed,
/// or a read fails for a reason that says nothing about the data, such as a
/// [shortage](crate::Error::is_shortage) or a denied permission. All other problems are returned in
/// the report.
pub fn verify(
    fs: &dyn Fs,
    options: VerifyOptions,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<VerifyReport> {
    verify_as_summary(fs, options, None, progress).map(|verified| verified.report)
}

/// Like [`verify`], but also authenticates the metadata slots of an encrypted log, and the entries
/// and snapshots that it reads in full. `keys` is ignored if the log is not encrypted.
///
/// # Errors
/// As [`verify`]; `Key` if the log is encrypted with a master key that is not in `keys`.
pub fn verify_with_keys(
    fs: &dyn Fs,
    options: VerifyOptions,
    keys: &[MasterKey],
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<VerifyReport> {
    verify_as_summary(fs, options, Some(keys), progress).map(|verified| verified.report)
}

/// A report, with the assessment and the list of files that it describes.
pub(crate) struct Verified {
    pub(crate) report: VerifyReport,
    /// Its codec decodes nothing if the report is [`unauthenticated`](VerifyReport::unauthenticated).
    pub(crate) assessment: Assessment,
    pub(crate) inventory: Inventory,
}

/// Runs [`verify_with_keys`], or [`verify`] if `keys` is `None`.
pub(super) fn verify_as_summary(
    fs: &dyn Fs,
    options: VerifyOptions,
    keys: Option<&[MasterKey]>,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Verified> {
    let disk = Reread::new(fs);
    let mut verified = repeat(|| verify_once(&disk, options, keys, true, progress))?;
    let Verified { report, assessment, .. } = &mut verified;
    let lost = disk.lost_ranges();
    report.unreadable_bytes = lost.iter().map(|(.., range)| range.end - range.start).sum();
    report.is_disk_failing = disk.has_given_up();
    let failure = unreadable::report(fs, assessment, lost, &mut report.findings);
    report.troubles.extend(failure);
    Ok(verified)
}

/// Like [`verify_with_keys`], for a caller that reads the entries that the assessment locates.
/// Bad sectors must look the same to both, so only `fs` itself retries reads.
pub(crate) fn verify_for_reading(
    fs: &dyn Fs,
    options: VerifyOptions,
    keys: &[MasterKey],
) -> Result<Verified> {
    repeat(|| verify_once(fs, options, Some(keys), false, &mut |_| {}))
}

/// Runs `verify_once` until its findings are confirmed.
fn repeat(mut verify_once: impl FnMut() -> Result<Verified>) -> Result<Verified> {
    let started = Instant::now();
    let mut verified = verify_once()?;
    for pass in 1..PASSES_MAX {
        let report = &verified.report;
        // A segment that the writer deletes during a pass can cause a false warning. The same
        // warning cannot recur in the next pass, so warnings cause only one repetition.
        let has_warnings = pass == 1 && report.count(Severity::Warning) > 0;
        let is_unconfirmed = report.lock.may_be_live() && (has_warnings || has_errors(report));
        if !is_unconfirmed && !is_outdated(&verified) {
            break;
        }
        // The writer creates, extends and deletes files during a pass, so errors must be confirmed.
        let again = verify_once()?;
        verified = Verified { report: keep_repeated_findings(report, again.report), ..again };
    }
    if is_outdated(&verified) {
        let file = verified.report.path.clone();
        let why = "the log started a new segment whenever it was read; try again";
        let message = format!("cannot read the end of {}: {why}", file.display());
        verified.report.troubles.push(ReadFailure::Io { file, message });
    }
    conclude(&mut verified.report);
    verified.report.took = started.elapsed();
    Ok(verified)
}

/// Returns whether the newest segment's last batches may be in a file that the listing missed,
/// because the writer changed the directory meanwhile, and no finding says so.
fn is_outdated(verified: &Verified) -> bool {
    verified.assessment.is_newest_lost && !has_errors(&verified.report)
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

/// `is_summary` is as for [`Request`].
fn verify_once(
    fs: &dyn Fs,
    options: VerifyOptions,
    keys: Option<&[MasterKey]>,
    is_summary: bool,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Verified> {
    let device = Uncached::new(fs);
    let quick_snapshots = options.quick && !options.whole_snapshots;
    let snapshot_fs: &dyn Fs = if quick_snapshots { fs } else { &device };
    let fs: &dyn Fs = if options.quick { fs } else { &device };
    let found = list_files(fs)?;
    let total = found.bytes();
    let mut done = 0;
    let mut read = |file: &str, len: u64| {
        done += len;
        progress(Progress { file, done, total });
    };
    let headers = SegmentHeaders::read(fs, &found);
    headers.troubles.check_obstacles()?;
    let codec = match headers.newest_valid() {
        Some(newest) if keys.is_some() || newest.mode() != Mode::Encrypted => {
            unlock(fs, newest, &Options::new().keys(keys.unwrap_or_default().iter().cloned()))?
        }
        _ => Codec::default(),
    };
    let threads = match options.threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX),
        given => given,
    };
    let depth = if options.quick { Depth::Quick } else { Depth::Entries };
    let request = Request { threads, is_summary, ..Request::new(fs, &found, &codec, depth) };
    let assessment = request.run_with(headers, &mut |id, len| read(&segment_name(id), len));
    assessment.troubles.check_obstacles()?;
    let mut report = summarize(fs, &found, &assessment, options.group)?;
    report.quick = options.quick;
    for name in &found.irregular {
        let file = fs.root().join(name);
        let message = format!("{}: not a regular file", file.display());
        report.troubles.push(ReadFailure::Io { file, message });
    }
    let access = SnapshotAccess { fs: snapshot_fs, codec: &codec, quick: quick_snapshots };
    snapshots::check(access, &found, &mut report, &mut read)?;
    finish(fs, &assessment, &mut report);
    report.cached = device.has_used_cache();
    let after = fs.lock_state();
    if after.may_be_live() {
        report.lock = after;
    }
    Ok(Verified { report, assessment, inventory: found })
}
