//! Workloads on an existing log: open after a kill and after a clean close (time and memory),
//! random reads, a scan, trimming the first half, and truncating the tail followed by an append.
//!
//! A child process fills the log and is killed. Each open runs in another child process, on a copy.
//! Random reads cover the oldest tenth of the log and are compared with a `pread` of the same size.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Instant,
};

use bytes::Bytes;
use hardlog_benches::{
    data::{Rng, child, kill, print_and_wait},
    disk,
    process::{grown_since, memory},
    raw::RawFile,
    stats::{Samples, median},
    table::time,
};

use super::{Contender, Plan};
use crate::{
    store::{Kind, Result, Sync, named},
    table::{ResultTable, Row},
};

/// Internal flag for the child that fills a log. Arguments: store, MiB, directory.
pub const FILL: &str = "--child-fill";
/// Internal flag for the child that opens a log. It takes the same arguments as [`FILL`].
pub const OPEN: &str = "--child-open";

/// The payload size in bytes.
const LEN: usize = 256;
/// The number of entries per batch.
const BATCH: usize = 64;
/// The number of entries per MiB of payload.
const PER_MIB: u64 = (1 << 20) / LEN as u64;
/// The number of reads per timing sample.
const READS: usize = 100;

/// The measurements of one store. Each vector has one value per round.
#[derive(Default)]
struct Figures {
    abort: Vec<f64>,
    abort_mib: Vec<f64>,
    close: Vec<f64>,
    close_mib: Vec<f64>,
    read: Vec<f64>,
    pread: Vec<f64>,
    scan: Vec<f64>,
    prefix: Vec<f64>,
    prefix_freed: Vec<f64>,
    tail: Vec<f64>,
    mib: f64,
}

/// Entry point of the [`FILL`] child: fills a log, reports completion and waits to be killed.
///
/// # Errors
/// Returns any error from the store.
pub fn fill_child(name: &str, mib: u64, dir: &Path) -> Result<()> {
    let mut store = Contender::create(&kind(name)?, dir)?;
    let payloads = Rng(1).payloads(BATCH, LEN);
    while store.next <= mib * PER_MIB {
        let sync =
            if store.next % PER_MIB == PER_MIB - BATCH as u64 + 1 { Sync::Yes } else { Sync::No };
        store.append(&payloads, sync)?;
    }
    print_and_wait("filled");
    Ok(())
}

/// Entry point of the [`OPEN`] child: opens a log, prints the elapsed time and the growth of peak
/// memory, and waits to be killed.
///
/// # Errors
/// Returns any error from the store.
pub fn open_child(name: &str, mib: u64, dir: &Path) -> Result<()> {
    let before = memory("VmRSS:");
    let started = Instant::now();
    let store = (kind(name)?.open)(dir, &hardlog::Options::new())?;
    let took = started.elapsed();
    let grown = grown_since(before);
    store.read(mib * PER_MIB)?;
    print_and_wait(&format!("{} {grown}", took.as_nanos()));
    Ok(())
}

fn kind(name: &str) -> Result<Kind> {
    named(name).ok_or_else(|| "no such store".into())
}

/// Runs all workloads of this module and returns their result tables.
///
/// # Errors
/// Returns any store or I/O error.
pub fn run(plan: &Plan) -> Result<Vec<ResultTable>> {
    let mib = plan.mib();
    let mut all = Vec::new();
    for kind in &plan.kinds {
        plan.note(&format!("{mib} MiB in {}", kind.name));
        all.push((kind.name, one(plan, kind, mib)?));
    }
    Ok(tables(mib, &all))
}

fn one(plan: &Plan, kind: &Kind, mib: u64) -> Result<Figures> {
    let scratch = plan.scratch()?;
    let mut figures = Figures::default();
    let (filler, _) = child(&[FILL, kind.name, &mib.to_string()], scratch.path())?;
    kill(filler)?;
    let dir = scratch.path().join(kind.name);
    let copy = scratch.path().join("copy");
    for _ in 0..plan.rounds {
        let (nanos, kib) = opened(kind, mib, &dir, &copy)?;
        figures.abort.push(nanos);
        figures.abort_mib.push(kib / 1024.0);
    }
    (kind.open)(&dir, &hardlog::Options::new())?.close()?;
    for _ in 0..plan.rounds {
        let (nanos, kib) = opened(kind, mib, &dir, &copy)?;
        figures.close.push(nanos);
        figures.close_mib.push(kib / 1024.0);
    }
    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    let used = disk::used(&dir)? as f64;
    figures.mib = used / f64::from(1 << 20);
    reads(plan, kind, mib, &dir, &mut figures)?;
    for _ in 0..plan.rounds {
        trims(kind, mib, &dir, &copy, &mut figures)?;
    }
    Ok(figures)
}

/// Opens a copy of `dir` in a child process. Returns the nanoseconds and the memory growth in KiB.
fn opened(kind: &Kind, mib: u64, dir: &Path, copy: &Path) -> Result<(f64, f64)> {
    disk::copy(dir, copy)?;
    let (process, line) = child(&[OPEN, kind.name, &mib.to_string()], copy)?;
    kill(process)?;
    fs::remove_dir_all(copy)?;
    let mut words = line.split_whitespace().map(str::parse);
    match (words.next(), words.next()) {
        (Some(Ok(nanos)), Some(Ok(kib))) => Ok((nanos, kib)),
        _ => Err(format!("unexpected output from the child process: {line:?}").into()),
    }
}

fn reads(plan: &Plan, kind: &Kind, mib: u64, dir: &Path, figures: &mut Figures) -> Result<()> {
    let store = (kind.open)(dir, &hardlog::Options::new())?;
    let bare = RawRead::create(&dir.with_extension("bare"))?;
    let (range, last) = ((mib * PER_MIB / 10).max(1), mib * PER_MIB);
    let mut rng = Rng(5);
    for _ in 0..plan.rounds {
        let mut took = (Samples::default(), Samples::default());
        for _ in 0..plan.pick(20, 200) {
            let places: Vec<u64> = (0..READS).map(|_| rng.next_u64()).collect();
            took.0.time(|| places.iter().try_for_each(|p| store.read(1 + p % range).map(drop)))?;
            took.1.time(|| places.iter().try_for_each(|p| bare.read(*p)))?;
        }
        #[expect(clippy::cast_precision_loss, reason = "a small constant")]
        let each = READS as f64;
        figures.read.push(took.0.percentile(0.5) / each);
        figures.pread.push(took.1.percentile(0.5) / each);
        let started = Instant::now();
        let sum = store.scan(1, last)?;
        if sum != last * LEN as u64 {
            return Err(format!("incomplete scan: {} returned {sum} bytes", kind.name).into());
        }
        #[expect(clippy::cast_precision_loss, reason = "entry counts are far below 2^53")]
        figures.scan.push(last as f64 / started.elapsed().as_secs_f64());
    }
    store.close()
}

/// The read baseline: payload-sized `pread` calls on a file in the page cache.
struct RawRead(fs::File);

impl RawRead {
    /// The file size in bytes.
    const SIZE: u64 = 64 << 20;

    fn create(path: &PathBuf) -> Result<Self> {
        drop(RawFile::create(path, Self::SIZE)?);
        Ok(Self(fs::File::open(path)?))
    }

    fn read(&self, place: u64) -> Result<()> {
        let mut buf = [0; LEN];
        let at = place % (Self::SIZE / LEN as u64) * LEN as u64;
        self.0.read_exact_at(&mut buf, at)?;
        std::hint::black_box(buf);
        Ok(())
    }
}

fn trims(kind: &Kind, mib: u64, dir: &Path, copy: &Path, figures: &mut Figures) -> Result<()> {
    disk::copy(dir, copy)?;
    let store = (kind.open)(copy, &hardlog::Options::new())?;
    let (last, payloads) = (mib * PER_MIB, Rng(3).payloads(16, LEN));
    let payloads: &[Bytes] = &payloads;
    store.append(last + 1, &payloads[..1], Sync::Yes)?;
    let from = last - 1000;
    let started = Instant::now();
    store.trim_tail(from)?;
    store.append(from, payloads, Sync::Yes)?;
    figures.tail.push(nanos(started));
    let before = disk::used(copy)?;
    let started = Instant::now();
    store.trim_prefix(last / 2, Sync::Yes)?;
    figures.prefix.push(nanos(started));
    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    figures.prefix_freed.push(1.0 - disk::used(copy)? as f64 / before as f64);
    // Check that the new first and last entries are readable.
    store.read(last / 2)?;
    store.read(from + 15)?;
    store.close()?;
    Ok(fs::remove_dir_all(copy)?)
}

fn nanos(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e9
}

/// Selects one store's cells and per-round values for a result table.
type Pick<'a> = &'a dyn Fn(&Figures) -> (Vec<String>, Vec<f64>);

/// Builds the result tables. Only random reads are reported as a ratio, because the other
/// operations have no raw baseline that applies to all stores.
fn tables(mib: u64, all: &[(&'static str, Figures)]) -> Vec<ResultTable> {
    let median_of = |values: &[f64]| median(values.to_vec());
    let table = |name: String, columns, ratio, row: Pick<'_>| {
        let rows = all.iter().map(|(name, figures)| {
            let (cells, ratios) = row(figures);
            Row { name, cells, ratios }
        });
        ResultTable { name, columns, ratio, rows: rows.collect() }
    };
    let ms = |values: &[f64]| values.iter().map(|nanos| nanos / 1e6).collect::<Vec<_>>();
    let memory = |values: &[f64]| vec![format!("{:.1} MiB", median_of(values))];
    vec![
        table(format!("open {mib} MiB after an abort"), &["memory"], "ms", &|f| {
            (memory(&f.abort_mib), ms(&f.abort))
        }),
        table(format!("open {mib} MiB after a close"), &["memory"], "ms", &|f| {
            (memory(&f.close_mib), ms(&f.close))
        }),
        table("random read 256 B".into(), &["each"], "÷ raw pread", &|f| {
            let quotients = f.read.iter().zip(&f.pread).map(|(ours, raw)| ours / raw);
            (vec![time(median_of(&f.read))], quotients.collect())
        }),
        table("scan".into(), &[], "million entries/s", &|f| {
            (Vec::new(), f.scan.iter().map(|rate| rate / 1e6).collect())
        }),
        table(
            format!("trim_prefix of half of {mib} MiB"),
            &["on disk", "given back"],
            "ms",
            &|f| {
                let freed = format!("{:.0} %", 100.0 * median_of(&f.prefix_freed));
                (vec![format!("{:.0} MiB", f.mib), freed], ms(&f.prefix))
            },
        ),
        table("trim_tail of 1000, append 16, sync".into(), &[], "ms", &|f| {
            (Vec::new(), ms(&f.tail))
        }),
    ]
}
