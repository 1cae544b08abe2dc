//! Measures how the costs of a single log scale with log size, entry size and segment size.
//!
//! Each data point uses two kinds of child process: one fills a log and is killed, and the other
//! opens a copy and takes the measurements.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Instant,
};

use bytes::Bytes;
use hardlog::{Entry, Log, Options};
use hardlog_benches::{
    data::{Rng, child, kill, link, print_and_wait},
    process::{grown_since, memory},
    raw::RawFile,
    stats::{Samples, median},
};

use crate::store::Result;

/// Internal flag for the child that fills a log.
pub const FILL: &str = "--growth-fill";
/// Internal flag for the child that opens a log and measures it.
pub const MEASURE: &str = "--growth-look";

/// The dimensions of a log to measure.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The total payload size in bytes, or the number of entries if `entry` is 0.
    pub size: u64,
    /// The size of each payload in bytes.
    pub entry: u64,
    /// The segment size in bytes.
    pub segment: u64,
}

/// The measurements for one [`Shape`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// The time to open the log after a kill, in milliseconds.
    pub open_ms: f64,
    /// `open_ms` minus the time needed to read the last segment file.
    pub beyond_ms: f64,
    /// The growth of peak resident memory during the open, in MiB.
    pub open_mib: f64,
    /// The latency of a verified, positioned read of a random entry, in nanoseconds.
    pub at_ns: f64,
    /// The latency of appending and syncing one entry, in microseconds.
    pub append_us: f64,
    /// The latency of writing and syncing the same payload to a preallocated raw file.
    pub raw_us: f64,
    /// The time to trim half of the log and sync, excluding background work, in milliseconds.
    pub trim_ms: f64,
}

impl Shape {
    fn options(self) -> Options {
        let options = Options::new().segment_size(self.segment).scrub_rate(0);
        let bounded = options.batch_max((self.segment / 2).min(32 << 20));
        bounded.write_window((self.segment / 2).clamp(1 << 20, 32 << 20))
    }

    fn entries(self) -> u64 {
        (self.size / self.entry.max(1)).max(1)
    }

    /// Returns the entries per batch: as many as fit in 256 KiB, between 1 and 1,024.
    fn batch(self) -> u64 {
        ((256 << 10) / self.entry.max(256)).clamp(1, 1024)
    }

    fn words(self) -> [String; 3] {
        [self.size, self.entry, self.segment].map(|number| number.to_string())
    }

    /// Parses a shape from a child process's arguments.
    ///
    /// # Errors
    /// Fails if an argument is not a number.
    pub fn parse(words: &[&str; 3]) -> Result<Self> {
        let [size, entry, segment] = words.map(str::parse::<u64>);
        Ok(Self { size: size?, entry: entry?, segment: segment? })
    }
}

/// Entry point of the [`FILL`] child: fills a log, reports completion and waits to be killed.
///
/// # Errors
/// Returns any error from the log.
pub fn fill_child(shape: Shape, dir: &Path) -> Result<()> {
    let mut log = Log::create(dir, shape.options())?;
    let payload = Rng(1).bytes(usize::try_from(shape.entry)?);
    let mut unsynced = 0;
    while log.next_log_index() <= shape.entries() {
        let count = shape.batch().min(shape.entries() + 1 - log.next_log_index());
        log.append(&batch(log.next_log_index(), count, &payload))?;
        unsynced += count * (shape.entry + 64);
        if unsynced > 4 << 20 {
            log.sync()?;
            unsynced = 0;
        }
    }
    log.sync()?;
    print_and_wait("filled");
    Ok(())
}

fn batch(first: u64, count: u64, payload: &Bytes) -> Vec<Entry> {
    (first..first + count).map(|index| Entry::new(index, 1, payload.clone())).collect()
}

/// Entry point of the [`MEASURE`] child: times open, reads, appends and a trim, and prints the
/// results.
///
/// # Errors
/// Returns any log or I/O error.
pub fn measure_child(shape: Shape, dir: &Path) -> Result<()> {
    let last = last_segment(dir)?;
    let before = memory("VmRSS:");
    let started = Instant::now();
    let (mut log, _) = Log::open(dir, shape.options())?;
    let open = millis(started);
    let grown = grown_since(before);
    let read = median((0..3).map(|_| time_file_read(&last)).collect::<Result<_>>()?);
    let at = reads(&log, shape)?;
    let (append, raw) = appends(&mut log, shape, dir)?;
    let started = Instant::now();
    log.trim_prefix(shape.entries() / 2 + 1)?;
    log.sync()?;
    let trim = millis(started);
    print_and_wait(&format!("{open} {} {grown} {at} {append} {raw} {trim}", open - read));
    Ok(())
}

fn last_segment(dir: &Path) -> Result<PathBuf> {
    let mut found = hardlog_benches::data::segments(dir)?;
    found.pop().ok_or_else(|| "no segment".into())
}

/// Returns the milliseconds needed to read the entire file.
fn time_file_read(path: &Path) -> Result<f64> {
    let (file, mut buf, mut at) = (fs::File::open(path)?, vec![0; 256 << 10], 0);
    let started = Instant::now();
    while let n @ 1.. = file.read_at(&mut buf, at)? {
        at += n as u64;
    }
    Ok(millis(started))
}

fn millis(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}

/// Returns the nanoseconds per random read, from the median of 100 samples.
fn reads(log: &Log, shape: Shape) -> Result<f64> {
    let (mut rng, reader) = (Rng(3), log.reader());
    let each = if shape.entry > 64 << 10 { 5 } else { 50 };
    let mut took = Samples::default();
    for _ in 0..100 {
        let places: Vec<u64> = (0..each).map(|_| 1 + rng.next_u64() % shape.entries()).collect();
        took.time(|| places.iter().try_for_each(|index| reader.at(*index).map(drop)))?;
    }
    Ok(took.percentile(0.5) / f64::from(each))
}

/// Returns the median microseconds of a synced append and of a raw write, measured alternately.
fn appends(log: &mut Log, shape: Shape, dir: &Path) -> Result<(f64, f64)> {
    let payload = Rng(5).bytes(usize::try_from(shape.entry)?);
    let path = dir.with_extension("raw");
    let mut raw = RawFile::create(&path, 64 << 20)?;
    // An empty write leaves nothing to sync, so the baseline for an empty entry writes one byte.
    let bytes = if payload.is_empty() { &b"\0"[..] } else { &payload };
    let (mut ours, mut bare) = (Samples::default(), Samples::default());
    let count = if shape.entry > 1 << 20 { 15 } else { 60 };
    for iteration in 0..count {
        let entry = [Entry::new(log.next_log_index(), 1, payload.clone())];
        ours.time(|| log.append(&entry).and_then(|_| log.sync()))?;
        bare.time(|| raw.append(bytes).and_then(|()| raw.sync()))?;
        if iteration == 4 {
            // Discard the first samples, which were taken before the segment was preallocated.
            (ours, bare) = (Samples::default(), Samples::default());
        }
    }
    fs::remove_file(path)?;
    Ok((ours.percentile(0.5) / 1e3, bare.percentile(0.5) / 1e3))
}

/// Measures a log of the given shape in a subdirectory of `dir`. Returns medians over `rounds`.
///
/// # Errors
/// Returns any log or I/O error.
pub fn cost(dir: &Path, shape: Shape, rounds: usize) -> Result<Cost> {
    let scratch = tempfile::tempdir_in(dir)?;
    let (log, copy) = (scratch.path().join("log"), scratch.path().join("copy"));
    let [size, entry, segment] = shape.words();
    kill(child(&[FILL, &size, &entry, &segment], &log)?.0)?;
    let mut all = vec![Vec::new(); 7];
    for _ in 0..rounds {
        link(&log, &copy)?;
        let (process, line) = child(&[MEASURE, &size, &entry, &segment], &copy)?;
        kill(process)?;
        fs::remove_dir_all(&copy)?;
        let words = line.split_whitespace().map(str::parse::<f64>);
        let found = words.collect::<Result<Vec<f64>, _>>()?;
        if found.len() != all.len() {
            return Err(format!("unexpected output from the child process: {line:?}").into());
        }
        all.iter_mut().zip(found).for_each(|(values, value)| values.push(value));
    }
    let mut medians = all.into_iter().map(median);
    let mut next = || medians.next().unwrap_or(f64::NAN);
    Ok(Cost {
        open_ms: next(),
        beyond_ms: next(),
        open_mib: next() / 1024.0,
        at_ns: next(),
        append_us: next(),
        raw_us: next(),
        trim_ms: next(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shape_round_trips_through_arguments_and_never_has_an_empty_batch() {
        for entry in [0, 1, 256, 64 << 10, 16 << 20] {
            let shape = Shape { size: 1 << 20, entry, segment: 64 << 20 };
            let words = shape.words();
            let [size, len, segment] = &words;
            let parsed = Shape::parse(&[size, len, segment]).unwrap();
            assert_eq!((parsed.size, parsed.entry, parsed.segment), (1 << 20, entry, 64 << 20));
            assert!(shape.batch() >= 1 && shape.entries() >= 1);
        }
        assert!(Shape::parse(&["1", "x", "3"]).is_err());
    }
}
