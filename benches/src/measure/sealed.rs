//! Workloads on an existing log of any store: an open after a kill, random reads and a scan.
//!
//! A child process fills the log and is killed. Each open runs in another child process, so that its
//! memory can be measured.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    time::Instant,
};

use hardlog::Options;

use super::Plan;
use crate::{
    contender::Contender,
    data::{self, PAYLOAD, Rng, kill, print_and_wait},
    process::{grown_since, memory},
    rounds::Rounds,
    shape::Shape,
    stats::Samples,
    store::{Kind, Result, Store, Sync},
    trial::{Trial, median_of},
};

/// Internal flag for the child that fills a log. Arguments: store, bytes, shape, directory.
const FILL: &str = "--child-fill";
/// Internal flag for the child that opens a log. Arguments: store, last index, directory.
const OPEN: &str = "--child-open";

/// The payload bytes between syncs while a log is filled.
const SYNC_INTERVAL: u64 = 1 << 20;
/// The number of reads per timing sample.
const READS_PER_SAMPLE: u32 = 200;

/// The content of a log.
#[derive(Clone, Copy, Debug)]
pub struct Fill {
    /// The total payload size in bytes. It is a multiple of a batch.
    pub bytes: u64,
    /// The shape of each batch.
    pub batch: Shape,
}

impl Fill {
    /// Returns the index of the last entry.
    #[must_use]
    pub const fn last_index(&self) -> u64 {
        self.bytes / self.batch.len as u64
    }
}

/// Runs the child process that `words` asks for, or returns `None` if they do not ask for one.
/// Every program that uses this module must try this first.
#[must_use]
pub fn child(words: &[&str], dir: &Path, kinds: &[Kind]) -> Option<Result<()>> {
    let kind = kinds.iter().find(|kind| words.get(1) == Some(&kind.name))?;
    match *words {
        [FILL, _, bytes, batch] => {
            let fill = Fill { bytes: bytes.parse().ok()?, batch: batch.parse().ok()? };
            Some(fill_child(kind, fill, dir))
        }
        [OPEN, _, last] => Some(open_child(kind, last.parse().ok()?, dir)),
        _ => None,
    }
}

/// Fills a log in `dir` from a child process, and kills the child after its last sync.
///
/// # Errors
/// Fails if the child cannot fill the log.
pub fn fill_and_kill(kind: &Kind, fill: Fill, dir: &Path) -> Result<()> {
    let args = [FILL, kind.name, &fill.bytes.to_string(), &fill.batch.word()];
    let (process, _) = data::child(&args, dir)?;
    Ok(kill(process)?)
}

fn fill_child(kind: &Kind, fill: Fill, dir: &Path) -> Result<()> {
    let log = Contender::create(kind, dir, &Options::new(), None)?;
    let payloads = fill.batch.payloads();
    for written in (0..=fill.bytes).step_by(fill.batch.bytes()).skip(1) {
        log.append(&payloads, if written % SYNC_INTERVAL == 0 { Sync::Yes } else { Sync::No })?;
    }
    print_and_wait("filled");
    Ok(())
}

/// The cost of one open.
#[derive(Clone, Copy, Debug)]
pub struct Opened {
    /// The elapsed time.
    pub nanos: f64,
    /// The growth of peak memory in MiB, or NaN if the platform does not report it.
    pub mib: f64,
}

/// Opens the log in `dir` in a child process, checks that its last entry exists, and kills the child.
///
/// # Errors
/// Fails if the child cannot open the log.
pub fn open_and_kill(kind: &Kind, fill: Fill, dir: &Path) -> Result<Opened> {
    let (process, line) = data::child(&[OPEN, kind.name, &fill.last_index().to_string()], dir)?;
    kill(process)?;
    let (nanos, kib) = line.trim().split_once(' ').ok_or("the child process printed no result")?;
    Ok(Opened { nanos: nanos.parse()?, mib: kib.parse::<f64>()? / 1024.0 })
}

fn open_child(kind: &Kind, last_index: u64, dir: &Path) -> Result<()> {
    let before = memory().map(|(now, _)| now);
    let started = Instant::now();
    let store = (kind.open)(dir, &Options::new())?;
    let took = started.elapsed();
    let grown = grown_since(before);
    store.read(last_index)?;
    print_and_wait(&format!("{} {grown}", took.as_nanos()));
    Ok(())
}

/// The baseline for reads of [`PAYLOAD`] bytes.
#[derive(Debug)]
pub enum RawRead {
    /// A `pread` from a file of this length, which is in the page cache.
    File(File, u64),
    /// A checksum of bytes in memory.
    Memory(Vec<u8>),
}

impl RawRead {
    /// Reads from the file at `path`.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn file(path: &Path) -> Result<Self> {
        Ok(Self::File(File::open(path)?, fs::metadata(path)?.len()))
    }

    fn read(&self, place: u64) -> Result<()> {
        let offset = |len: u64| place % (len / PAYLOAD as u64) * PAYLOAD as u64;
        match self {
            Self::File(file, len) => file.read_exact_at(&mut [0; PAYLOAD], offset(*len))?,
            Self::Memory(bytes) => {
                let start = usize::try_from(offset(bytes.len() as u64))?;
                std::hint::black_box(crc32fast::hash(&bytes[start..start + PAYLOAD]));
            }
        }
        Ok(())
    }
}

/// Alternates between the baseline and reads of random entries up to `last_index`, after one round
/// of warm-up. Use [`nanos_per_read`] on the results.
///
/// # Errors
/// Returns any store or I/O error.
pub fn random_reads(
    plan: &Plan,
    store: &dyn Store,
    raw: &RawRead,
    last_index: u64,
) -> Result<Rounds<Trial>> {
    let mut rng = Rng::new(5);
    let mut round = |_| {
        let mut ours = Samples::default();
        let mut bare = Samples::default();
        for _ in 0..plan.pick(200, 1000) {
            let places: Vec<u64> = (0..READS_PER_SAMPLE).map(|_| rng.next_u64()).collect();
            ours.time(|| {
                places.iter().try_for_each(|at| store.read(1 + at % last_index).map(drop))
            })?;
            bare.time(|| places.iter().try_for_each(|&at| raw.read(at)))?;
        }
        Ok(vec![bare.into(), ours.into()])
    };
    round(0)?;
    plan.schedule().run_interleaved(round)
}

/// Returns the time of one read. It uses the median sample, to discard preempted samples.
#[must_use]
pub fn nanos_per_read(trials: &[Trial]) -> f64 {
    median_of(trials, |trial| trial.samples.percentile(0.5)) / f64::from(READS_PER_SAMPLE)
}

/// Reads the whole log in order, once per round. Returns the nanoseconds per entry of each round.
///
/// # Errors
/// Returns any error from the store. Fails if the scan is incomplete.
#[expect(clippy::cast_precision_loss, reason = "entry counts are far below 2^53")]
pub fn scans(plan: &Plan, store: &dyn Store, fill: Fill) -> Result<Vec<f64>> {
    let scan = |_| {
        let started = Instant::now();
        let bytes = store.scan(1, fill.last_index())?;
        if bytes != fill.bytes {
            return Err(format!("a scan returned {bytes} of {} bytes", fill.bytes).into());
        }
        Ok(started.elapsed().as_secs_f64() * 1e9 / fill.last_index() as f64)
    };
    (0..plan.rounds()).map(scan).collect()
}
