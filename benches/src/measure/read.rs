//! The detailed results for random reads and scans of a hardlog's sealed segments, with
//! memory-mapped and positioned reads.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use hardlog::{Options, options::ReadMode};

use super::{
    Plan,
    sealed::{Fill, RawRead, nanos_per_read, random_reads, scans},
};
use crate::{
    data::{PAYLOAD, segments},
    rounds::RAW,
    stats::{Samples, median},
    store::{HARDLOG, Result, Store},
    table::{Figure, Target, time},
};

/// The read workloads, in the order of their results.
const READS: [&str; 3] =
    ["random at 256 B of a sealed segment", "random at 256 B of the whole log", "scan"];
const MAP_TIMEOUT: Duration = Duration::from_secs(120);

/// Measures random reads and scans in both read modes, and the cost of positioned reads relative to
/// mapped reads. The log must be closed, and is closed again on return.
///
/// # Errors
/// Returns any store or I/O error.
pub fn reads(plan: &Plan, log: &Path, fill: Fill) -> Result<Vec<Figure>> {
    let mut all = Vec::new();
    let mut took = Vec::new();
    let segment = segments(log)?.into_iter().next().ok_or("the log has no segment")?;
    // Detecting that the segments are mapped requires `/proc`, so mapped reads are Linux-only.
    for is_mapped in [true, false].into_iter().skip(usize::from(!cfg!(target_os = "linux"))) {
        let options = if is_mapped {
            Options::new().read_mode(ReadMode::Mapped).scrub_rate(u64::MAX)
        } else {
            Options::new().read_mode(ReadMode::Positioned).scrub_rate(0)
        };
        let store = (HARDLOG.open)(log, &options)?;
        if is_mapped {
            wait_until_mapped(log, &*store, fill.last_index())?;
        }
        let reader = Reader { plan, store: &*store, segment: &segment, fill, is_mapped };
        let (scan, scan_nanos) = reader.scan()?;
        took.extend(reader.random(&mut all)?);
        took.push(scan_nanos);
        all.push(scan);
        store.close()?;
    }
    let (mapped, positioned) = took.split_at(READS.len());
    let costs = READS.iter().zip(mapped.iter().zip(positioned));
    all.extend(costs.map(|(what, (mapped, positioned))| Figure {
        name: format!("{what}, positioned over mapped, batches of {}", fill.batch.count),
        engine: time(*positioned),
        raw: time(*mapped),
        value: positioned / mapped,
        unit: "×",
        target: Target::ReportOnly,
    }));
    Ok(all)
}

/// Waits until all sealed segments are mapped. A read maps one once the scrubber has verified it.
fn wait_until_mapped(log: &Path, store: &dyn Store, last_index: u64) -> Result<()> {
    /// The entries in about 1 MiB, so that each segment gets a read.
    const STRIDE: usize = (1 << 20) / PAYLOAD;
    let sealed = segments(log)?.len() - 1;
    let started = Instant::now();
    let wanted = log.display().to_string();
    loop {
        for index in (1..=last_index).step_by(STRIDE).chain([last_index]) {
            store.read(index)?;
        }
        let maps = fs::read_to_string("/proc/self/maps")?;
        let mapped = maps.lines().filter(|l| l.contains(&wanted) && l.contains(".wal")).count();
        if mapped >= sealed {
            return Ok(());
        }
        if started.elapsed() > MAP_TIMEOUT {
            return Err(format!("only {mapped} of {sealed} segments were mapped").into());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A log that is open in one read mode.
struct Reader<'a> {
    plan: &'a Plan,
    store: &'a dyn Store,
    /// The first segment, which the baselines read.
    segment: &'a Path,
    fill: Fill,
    is_mapped: bool,
}

impl Reader<'_> {
    fn name(&self, what: &str) -> String {
        let mode = if self.is_mapped { "mapped" } else { "positioned" };
        format!("{what}, {mode}, batches of {}", self.fill.batch.count)
    }

    /// Adds the rows for random reads within one sealed segment and across the entire log. Returns
    /// the nanoseconds per read of both.
    fn random(&self, figures: &mut Vec<Figure>) -> Result<Vec<f64>> {
        // A conservative count of the entries in the first 64 MiB segment, allowing for its
        // reserved space and for batch headers.
        let in_segment = (60 << 20) / (PAYLOAD + 16 + 96 / self.fill.batch.count) as u64;
        let raw = if self.is_mapped {
            RawRead::Memory(fs::read(self.segment)?)
        } else {
            RawRead::file(self.segment)?
        };
        let mut took = Vec::new();
        for (what, last_index) in READS.into_iter().zip([in_segment, self.fill.last_index()]) {
            let rounds = random_reads(self.plan, self.store, &raw, last_index)?;
            let ours = nanos_per_read(&rounds.by_contender[1]);
            let limit = nanos_per_read(&rounds.by_contender[RAW]);
            let (value, unit, target) = if self.is_mapped {
                (ours, "ns", Target::AtMost(300.0))
            } else {
                (ours / limit, "×", Target::AtMost(1.3))
            };
            figures.push(Figure {
                name: self.name(what),
                engine: time(ours),
                raw: time(limit),
                value,
                unit,
                target: if last_index == in_segment { target } else { Target::ReportOnly },
            });
            figures.push(Figure::disturbance(&self.name(what), rounds.disturbance));
            took.push(ours);
        }
        Ok(took)
    }

    /// Returns the row for a scan and its nanoseconds per entry, beside those of a checksum.
    #[expect(clippy::cast_precision_loss, reason = "a small constant")]
    fn scan(&self) -> Result<(Figure, f64)> {
        const ENTRIES_PER_SAMPLE: usize = 1 << 11;
        let nanos = median(scans(self.plan, self.store, self.fill)?);
        let mut sums = Samples::default();
        for chunk in fs::read(self.segment)?.as_chunks::<{ ENTRIES_PER_SAMPLE * PAYLOAD }>().0 {
            sums.time(|| {
                for payload in chunk.as_chunks::<PAYLOAD>().0 {
                    std::hint::black_box(crc32fast::hash(payload));
                }
            });
        }
        let has_target = self.is_mapped && self.fill.batch.count > 1;
        let figure = Figure {
            name: self.name("scan"),
            engine: time(nanos),
            raw: time(sums.percentile(0.5) / ENTRIES_PER_SAMPLE as f64),
            value: 1e3 / nanos,
            unit: "M/s",
            target: if has_target { Target::AtLeast(15.0) } else { Target::ReportOnly },
        };
        Ok((figure, nanos))
    }
}
