//! Counts the instructions of each log operation under callgrind and checks them against limits.
//!
//! ```text
//!   this program ──▶ callgrind this program --case "scan, an entry" 3 DIR ─▶ total
//!                ╰─▶ callgrind this program --case "scan, an entry" 6 DIR ─▶ total
//!   (total of 6 − total of 3) ÷ 3 runs of the case ÷ operations of a run = instructions of one
//! ```
//!
//! Unlike timings, instruction counts do not depend on machine load, so they reveal a regression in
//! an append or a read even on a busy machine. Process startup and the setup of a case are
//! identical in both runs and cancel out. Kernel instructions are not counted; `tests/counted`
//! counts system calls instead.
//!
//! The limits are stored in `instructions.txt` next to this package's manifest. The check fails if
//! a count exceeds its limit by more than [`MARGIN`]. `--update` stores the current counts as the
//! new limits.
//!
//! glibc selects its `memcpy` implementation by CPU features, which would make counts differ
//! between machines, so the benchmark restricts glibc to baseline x86-64. On other platforms, or if
//! valgrind is missing, the program reports that it skipped the check.

use std::{
    env,
    fmt::Write as _,
    fs, hint,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use bytes::Bytes;
use hardlog::{Entry, GroupBatch, Groups, HardState, Log, LogReader, Options, options::ReadMode};
use hardlog_benches::data::{PAYLOAD, Rng, entries, link};

/// The fraction by which a count may exceed its limit.
const MARGIN: f64 = 0.10;
/// The number of entries in the log that the read cases use.
const READ: u64 = 4096;
/// The number of groups in a batch of Readys.
const READYS: u64 = 64;
/// Internal flag that runs a single case: `--case NAME RUNS DIR`.
const CASE: &str = "--case";

/// An operation whose instructions are counted.
struct Case {
    name: &'static str,
    /// The number of operations per run.
    operations: u64,
    /// The number of runs in the shorter of the two measurements.
    runs: u64,
    /// Sets up the case in the given directory, then runs it the given number of times.
    run: fn(&Path, u64),
}

const CASES: [Case; 8] = [
    Case { name: "append of 256 B", operations: 1, runs: 1000, run: |dir, n| append(dir, 1, n) },
    Case { name: "append of 64 x 256 B", operations: 1, runs: 100, run: |d, n| append(d, 64, n) },
    Case { name: "append of 256 B and sync", operations: 1, runs: 200, run: append_and_sync },
    Case { name: "Ready, 64 per batch", operations: READYS, runs: 400, run: readys },
    Case {
        name: "at, mapped",
        operations: READ,
        runs: 8,
        run: |dir, n| at(dir, n, ReadMode::Mapped),
    },
    Case {
        name: "at, positioned",
        operations: READ,
        runs: 8,
        run: |dir, n| at(dir, n, ReadMode::Positioned),
    },
    Case { name: "scan, an entry", operations: READ, runs: 3, run: scan },
    Case { name: "open of a small log", operations: 1, runs: 5, run: open },
];

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let outcome = match words.as_slice() {
        [CASE, name, runs, dir] => match (find(name), runs.parse()) {
            (Some(case), Ok(runs)) => {
                (case.run)(Path::new(dir), runs);
                Ok(true)
            }
            _ => Err(io::Error::other("no such case")),
        },
        [] => check(false),
        ["--update"] => check(true),
        _ => Err(io::Error::other("usage: instructions [--update]")),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("instructions: {e}");
            ExitCode::from(2)
        }
    }
}

fn find(name: &str) -> Option<&'static Case> {
    CASES.iter().find(|case| case.name == name)
}

// ---- counting

/// Counts all cases. Returns `false` if the check fails.
fn check(update: bool) -> io::Result<bool> {
    if let Some(why) = skip_reason() {
        eprintln!("instructions: SKIPPED, {why}");
        return Ok(env::var_os("HARDLOG_REQUIRE_PROGRAMS").is_none());
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("instructions.txt");
    let limits = limits(&fs::read_to_string(&file).unwrap_or_default())?;
    let counts = count_all()?;
    let mut out = io::stdout().lock();
    let mut over = Vec::new();
    for (case, count) in CASES.iter().zip(&counts) {
        let limit = limits.iter().find(|(name, _)| name == case.name).map(|(_, limit)| *limit);
        let verdict = verdict(*count, limit);
        let limit = limit.map_or("no".into(), |limit| limit.to_string());
        writeln!(out, "{:<26} {count:>9}   limit {limit:>9}   {}", case.name, verdict.text())?;
        if verdict == Verdict::Over {
            over.push(case.name);
        }
    }
    if update {
        fs::write(&file, text(&counts))?;
        writeln!(out, "written to {}", file.display())?;
    } else if !over.is_empty() {
        writeln!(
            out,
            "\nMore than {:.0} % over the limit: {}.\nIf this is intended, say why and run\n    \
             cargo run --release -p hardlog-benches --bin instructions -- --update",
            MARGIN * 100.0,
            over.join("; ")
        )?;
    }
    Ok(update || over.is_empty())
}

/// Returns the reason why this machine cannot run the check, if there is one.
fn skip_reason() -> Option<&'static str> {
    if !cfg!(all(target_arch = "x86_64", target_os = "linux")) {
        return Some("the limits apply only to x86-64 Linux");
    }
    let found = Command::new("valgrind").arg("--version").output().is_ok();
    (!found).then_some("valgrind is not installed")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Fine,
    Less,
    Over,
}

impl Verdict {
    const fn text(self) -> &'static str {
        match self {
            Self::Fine => "",
            Self::Less => "improved: run with --update to lower the limit",
            Self::Over => "OVER",
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "instruction counts are far below 2^53")]
fn verdict(count: u64, limit: Option<u64>) -> Verdict {
    match limit {
        Some(limit) if count as f64 > limit as f64 * (1.0 + MARGIN) => Verdict::Over,
        Some(limit) if (count as f64) < limit as f64 * (1.0 - MARGIN) => Verdict::Less,
        Some(_) => Verdict::Fine,
        None => Verdict::Over,
    }
}

/// Parses the `NAME: COUNT` lines of `instructions.txt`.
fn limits(text: &str) -> io::Result<Vec<(String, u64)>> {
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines
        .map(|line| {
            let limit = line
                .rsplit_once(": ")
                .and_then(|(name, count)| Some((name.to_owned(), count.trim().parse().ok()?)));
            limit.ok_or_else(|| io::Error::other(format!("invalid limit line: {line:?}")))
        })
        .collect()
}

fn text(counts: &[u64]) -> String {
    let mut text = String::from(
        "# Instructions of one operation, counted by callgrind in a release build on x86-64.\n\
         # Written by: cargo run --release -p hardlog-benches --bin instructions -- --update\n",
    );
    for (case, count) in CASES.iter().zip(counts) {
        let _ = writeln!(text, "{}: {count}", case.name);
    }
    text
}

/// Returns the instructions per operation for each case. The two measurements of a case run in
/// parallel, because each uses only one core.
fn count_all() -> io::Result<Vec<u64>> {
    CASES
        .iter()
        .map(|case| {
            let (once, twice) = std::thread::scope(|scope| {
                let twice = scope.spawn(|| total(case, case.runs * 2));
                (total(case, case.runs), twice.join().expect("counting does not panic"))
            });
            Ok((twice? - once?) / case.runs / case.operations)
        })
        .collect()
}

/// Returns the total instruction count of a process that runs `case` `runs` times.
fn total(case: &Case, runs: u64) -> io::Result<u64> {
    let dir = tempfile::tempdir_in(env::temp_dir())?;
    let out = dir.path().join("out");
    let status = Command::new("valgrind")
        .args(["--tool=callgrind", "-q"])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(env::current_exe()?)
        .args([CASE, case.name, &runs.to_string()])
        .arg(dir.path())
        .env("GLIBC_TUNABLES", "glibc.cpu.hwcaps=-AVX2,-AVX,-ERMS,-FSRM,-AVX512F,-AVX512VL")
        .status()?;
    let wrong = |what: &str| io::Error::other(format!("{}: {what}", case.name));
    if !status.success() {
        return Err(wrong(&format!("valgrind ended with {status}")));
    }
    let counted = fs::read_to_string(&out)?;
    let total = counted.lines().find_map(|line| line.strip_prefix("totals: "));
    total.and_then(|n| n.trim().parse().ok()).ok_or_else(|| wrong("no total in callgrind's output"))
}

// ---- benchmark cases

/// Disables background threads, so that only the calling thread's instructions are counted.
fn options() -> Options {
    Options::new().background(false)
}

fn append(dir: &Path, count: usize, runs: u64) {
    let log = &mut Log::create(dir.join("log"), options())
        .expect("the scratch directory should be writable");
    appends(log, count, runs, |_| ());
}

fn append_and_sync(dir: &Path, runs: u64) {
    let log = &mut Log::create(dir.join("log"), options())
        .expect("the scratch directory should be writable");
    appends(log, 1, runs, |log| log.sync().expect("benchmark I/O should succeed"));
}

fn appends(log: &mut Log, count: usize, runs: u64, after: impl Fn(&Log)) {
    let payload = Rng::new(1).bytes(PAYLOAD);
    for _ in 0..runs {
        let batch = entries(log.next_log_index(), count, &payload);
        log.append(&batch).expect("benchmark I/O should succeed");
        after(log);
    }
}

/// Writes batches by key, in which each group appends an entry and raises its commit index.
fn readys(dir: &Path, runs: u64) {
    let groups = Groups::create(dir.join("log"), options())
        .expect("the scratch directory should be writable");
    drop(groups.add_all(0..READYS).expect("benchmark I/O should succeed"));
    let writer = groups.writer();
    let payload = Rng::new(1).bytes(PAYLOAD);
    for index in 1..=runs {
        let mut batch = GroupBatch::new();
        for key in 0..READYS {
            batch.replace_tail(key, [Entry::new(index, 1, payload.clone())]);
            batch.group(key).save_hard_state(HardState { term: 1, vote: None, commit: index - 1 });
        }
        writer.write(&batch).expect("benchmark I/O should succeed");
    }
}

/// Creates and closes a log. After the next open, all its entries are in one sealed segment.
fn sealed(dir: &Path) -> PathBuf {
    let path = dir.join("log");
    let mut log = Log::create(&path, options()).expect("the scratch directory should be writable");
    appends(&mut log, 64, READ / 64, |_| ());
    log.close().expect("benchmark I/O should succeed");
    path
}

fn at(dir: &Path, runs: u64, mode: ReadMode) {
    let path = sealed(dir);
    let mapped = mode == ReadMode::Mapped;
    // A segment is mapped only after the scrubber has verified it, which is idle afterwards.
    let options = options().read_mode(mode).background(mapped).scrub_rate(u64::MAX);
    let (log, _) = Log::open(&path, options).expect("the log should be readable");
    if mapped {
        wait_until_mapped(&path, &log.reader());
    }
    let reader = log.reader();
    // Warm up: the first read of an entry looks up and caches its location.
    let mut rng = Rng::new(2);
    (1..=READ).for_each(|index| read(&reader, index));
    for _ in 0..runs * READ {
        read(&reader, 1 + rng.next_u64() % READ);
    }
}

fn read(reader: &LogReader, index: u64) {
    let payload: Bytes = reader.at(index).expect("the entry should be readable").payload;
    assert_eq!(hint::black_box(payload).len(), PAYLOAD);
}

fn wait_until_mapped(log: &Path, reader: &LogReader) {
    let (started, wanted) = (Instant::now(), format!("{}", log.display()));
    let mapped = || {
        let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
        maps.lines().any(|line| line.contains(&wanted) && line.contains(".wal"))
    };
    loop {
        // Polling is counted too, so sleep long enough that one poll almost always suffices.
        std::thread::sleep(Duration::from_millis(500));
        read(reader, 1);
        if mapped() {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "no segment was mapped in time");
    }
}

fn scan(dir: &Path, runs: u64) {
    let (log, _) = Log::open(sealed(dir), options()).expect("the log should be readable");
    for _ in 0..runs {
        let count = log.entries(1..u64::MAX, u64::MAX).fold(0, |count, entry| {
            assert_eq!(
                hint::black_box(entry.expect("the entry should be readable").payload).len(),
                PAYLOAD
            );
            count + 1
        });
        assert_eq!(count, READ);
    }
}

/// Opens a log that was not closed cleanly. It has four sealed segments of 256 KiB with index
/// files, and a tail segment of the same size.
fn open(dir: &Path, runs: u64) {
    let options = options().segment_size(256 << 10);
    let mut log = Log::create(dir.join("log"), options.clone())
        .expect("the scratch directory should be writable");
    appends(&mut log, 4, 800, |_| ());
    log.sync().expect("benchmark I/O should succeed");
    // A drop would write a marker, which a killed process does not.
    std::mem::forget(log);
    for run in 0..runs {
        let again = dir.join(format!("again-{run}"));
        link(&dir.join("log"), &again).expect("hard-linking the log should succeed");
        let (log, report) = Log::open(&again, options.clone()).expect("the log should be readable");
        assert!(report.scanned.is_empty() && report.window.1 == 3201, "{report:?}");
        drop(log);
    }
}
