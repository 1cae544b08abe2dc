//! Time and memory needed to open a large log, after a kill and after a clean close.
//!
//! Each open runs in a dedicated child process. The time is also reported net of the time needed to
//! read the last segment file.

use std::{
    fs, io,
    path::Path,
    time::{Duration, Instant},
};

use hardlog::{Log, Options};

use super::Plan;
use crate::{
    data::{self, Content, child, kill, link, print_and_wait, segments},
    process::{grown_since, memory},
    raw::RawFile,
    shape::Shape,
    stats::median,
    table::{Figure, Target, time},
    workload::filled,
};

/// Internal flag: the child opens the log in the directory given as its last argument.
pub const OPEN: &str = "--child-open";
/// Internal flag: the child fills a log, reports completion and waits to be killed.
pub const FILL: &str = "--child-fill";
/// Internal flag: the child fills the log for [`restarted`] and waits to be killed.
pub const RESTART: &str = "--child-rest";

/// The content of the log for [`restarted`]: one and a half segments, which is enough to trigger
/// preallocation of the next segment.
const RESTART_CONTENT: (usize, Shape) = (96 << 20, Shape { count: 1, len: 4 << 10 });

/// Entry point of the [`FILL`] child process.
///
/// # Panics
/// Panics if the log cannot be filled.
pub fn fill_child(bytes: u64, batch: usize, dir: &Path) {
    let log = data::fill(dir, Content { bytes, batch }).expect("filling the log should succeed");
    print_and_wait("filled");
    drop(log);
}

/// Entry point of the [`RESTART`] child process.
///
/// # Panics
/// Panics if the log cannot be filled.
pub fn restart_child(dir: &Path) {
    let log =
        filled(dir, &Options::new(), RESTART_CONTENT).expect("filling the log should succeed");
    print_and_wait("filled");
    drop(log);
}

/// Entry point of the [`OPEN`] child process. Opens the log and prints the measurements.
///
/// # Panics
/// Panics if the log cannot be opened.
pub fn open_child(dir: &Path) {
    let last =
        segments(dir).ok().and_then(|mut found| found.pop()).expect("the log should be readable");
    let before = memory("VmRSS:");
    let (started, waited) = (Instant::now(), run_queue_time());
    let (log, report) = Log::open(dir, Options::new()).expect("the log should open");
    let took = started.elapsed().saturating_sub(run_queue_time().saturating_sub(waited));
    let grown = grown_since(before);
    let mut reads: Vec<f64> = (0..3).map(|_| time_file_read(&last).as_secs_f64() * 1e9).collect();
    reads.sort_unstable_by(f64::total_cmp);
    let entry_count = report.window.1 - report.window.0;
    let syncs = raw_syncs(dir).as_secs_f64() * 1e9;
    print_and_wait(&format!("{} {} {grown} {entry_count} {syncs}", took.as_nanos(), reads[1]));
    drop(log);
}

/// Returns the total time this thread has waited on a run queue. Measurements exclude that time.
fn run_queue_time() -> Duration {
    let stat = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = stat.split_whitespace().nth(1).and_then(|word| word.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

fn time_file_read(path: &Path) -> Duration {
    use std::os::unix::fs::FileExt;
    let file = fs::File::open(path).expect("the segment should be readable");
    let mut buf = vec![0; 256 << 10];
    let (started, mut at) = (Instant::now(), 0);
    while let Ok(n @ 1..) = file.read_at(&mut buf, at) {
        at += n as u64;
    }
    started.elapsed()
}

/// Times the syncs that any open requires: of the directory as it was found, of a new 1 MiB segment
/// file, and of the directory again after the rename.
fn raw_syncs(dir: &Path) -> Duration {
    let root = fs::File::open(dir).expect("the log's directory should open");
    let (started, waited) = (Instant::now(), run_queue_time());
    root.sync_all().expect("benchmark I/O should succeed");
    let made =
        RawFile::create(&dir.join("tmp/bare"), 1 << 20).expect("the disk should have free space");
    fs::rename(dir.join("tmp/bare"), dir.join("bare")).expect("the rename should succeed");
    root.sync_all().expect("benchmark I/O should succeed");
    let took = started.elapsed();
    drop(made);
    took.saturating_sub(run_queue_time().saturating_sub(waited))
}

/// The measurements that a child process reported for one open.
struct OpenSample {
    nanos: f64,
    read: f64,
    /// Growth of peak memory in KiB, or NaN if the platform does not report it.
    kib: f64,
    syncs: f64,
}

/// Copies the preallocated and recycled segments in `tmp/`. Hard links are unsuitable, because an
/// open may write to these files.
fn copy_preallocated(log: &Path, copy: &Path) -> io::Result<()> {
    fs::create_dir_all(copy.join("tmp"))?;
    for spare in fs::read_dir(log.join("tmp"))? {
        let spare = spare?;
        let to = copy.join("tmp").join(spare.file_name());
        fs::copy(spare.path(), &to)?;
        fs::File::open(to)?.sync_all()?;
    }
    Ok(())
}

fn open_once(log: &Path, scratch: &Path, entries: u64) -> OpenSample {
    let copy = scratch.join("copy");
    link(log, &copy).expect("hard-linking the log should succeed");
    copy_preallocated(log, &copy).expect("copying the preallocated segments should succeed");
    let (process, line) = child(&[OPEN], &copy).expect("the child opens the log");
    kill(process).expect("killing the child should succeed");
    fs::remove_dir_all(&copy).expect("the copy can be removed");
    let words: Vec<f64> = line.split_whitespace().filter_map(|w| w.parse().ok()).collect();
    let &[nanos, read, kib, entry_count, syncs] = words.as_slice() else {
        panic!("unexpected output from the child process: {line:?}")
    };
    #[expect(clippy::cast_precision_loss, reason = "entry counts are far below 2^53")]
    let expected = entries as f64;
    assert!((entry_count - expected).abs() < 0.5, "{entry_count} of {expected} entries were found");
    OpenSample { nanos, read, kib, syncs }
}

fn figures(what: &str, rounds: &[OpenSample], targets: (Target, Target)) -> Vec<Figure> {
    let median_of = |pick: fn(&OpenSample) -> f64| median(rounds.iter().map(pick).collect());
    let beyond = median_of(|o| o.nanos - o.read) / 1e6;
    let mib = median_of(|o| o.kib) / 1024.0;
    let mut all = vec![
        Figure {
            name: format!("{what}, beyond reading the last segment"),
            engine: time(median_of(|o| o.nanos)),
            raw: time(median_of(|o| o.read)),
            value: beyond,
            unit: "ms",
            target: targets.0,
        },
        Figure {
            name: format!("{what}, beyond that and its syncs"),
            engine: time(median_of(|o| o.nanos)),
            raw: time(median_of(|o| o.read + o.syncs)),
            value: median_of(|o| o.nanos - o.read - o.syncs) / 1e6,
            unit: "ms",
            target: Target::ReportOnly,
        },
    ];
    if mib.is_finite() {
        all.push(Figure {
            name: format!("{what}, memory"),
            engine: format!("{mib:.1} MiB"),
            raw: "–".into(),
            value: mib,
            unit: "MiB",
            target: targets.1,
        });
    }
    all
}

/// Measures opening `log`, which a killed process filled with `content`. Then closes the log
/// cleanly and measures again. The log is left closed.
#[must_use]
pub fn opened(plan: &Plan, log: &Path, content: Content) -> Vec<Figure> {
    let scratch = plan.scratch();
    let name = format!("{} MiB in batches of {}", content.bytes >> 20, content.batch);
    let rounds =
        || (0..plan.rounds.max(5)).map(|_| open_once(log, scratch.path(), content.entries()));
    let killed: Vec<OpenSample> = rounds().collect();
    let targets = (Target::AtMost(20.0), Target::AtMost(16.0));
    let mut all = figures(&format!("open after kill, {name}"), &killed, targets);
    let (engine, _) = Log::open(log, Options::new()).expect("the log should open");
    engine.close().expect("benchmark I/O should succeed");
    let closed: Vec<OpenSample> = rounds().collect();
    let targets = (Target::ReportOnly, Target::ReportOnly);
    all.extend(figures(&format!("open after close, {name}"), &closed, targets));
    all
}

/// Measures a typical server restart: opening a small log whose process was killed one second after
/// its last sync.
///
/// # Panics
/// Panics if the log cannot be filled or opened.
#[must_use]
pub fn restarted(plan: &Plan) -> Vec<Figure> {
    let scratch = plan.scratch();
    let log = scratch.path().join("log");
    let (process, _) = child(&[RESTART], &log).expect("the child fills the log");
    kill(process).expect("killing the child should succeed");
    let (bytes, shape) = RESTART_CONTENT;
    let entries = (bytes / shape.len) as u64;
    let rounds = (0..plan.rounds.max(9)).map(|_| open_once(&log, scratch.path(), entries));
    let name = format!("open after kill, {} MiB in entries of {shape}", bytes >> 20);
    figures(&name, &rounds.collect::<Vec<_>>(), (Target::ReportOnly, Target::ReportOnly))
}

/// Fills a log in `dir` from a child process, then kills the child.
///
/// # Panics
/// Panics if the child cannot fill the log or cannot be killed.
pub fn filled_and_killed(dir: &Path, content: Content) {
    let (bytes, batch) = (content.bytes.to_string(), content.batch.to_string());
    let (process, _) = child(&[FILL, &bytes, &batch], dir).expect("the child fills the log");
    kill(process).expect("killing the child should succeed");
}
