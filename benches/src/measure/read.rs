//! Random reads and scans of sealed segments, with memory-mapped and positioned reads.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::Path,
    time::{Duration, Instant},
};

use hardlog::{Log, LogReader, Options, ReadMode};

use super::Plan;
use crate::{
    data::{Content, PAYLOAD, Rng, segments},
    stats::{Samples, median},
    table::{Figure, Target, time},
};

/// The number of reads per timing sample.
const READS_PER_SAMPLE: usize = 200;

/// The read workloads, in the order of their results.
const READS: [&str; 3] =
    ["random at 256 B of a sealed segment", "random at 256 B of the whole log", "scan"];

/// Measures random reads and scans in both read modes, and the cost of positioned reads relative to
/// mapped reads. The log must be closed, and is closed again on return.
#[must_use]
pub fn reads(plan: &Plan, log: &Path, content: Content) -> Vec<Figure> {
    let (mut all, mut took) = (Vec::new(), Vec::new());
    // Detecting that the segments are mapped requires `/proc`, so mapped reads are Linux-only.
    let modes = [ReadMode::Mapped, ReadMode::Positioned];
    for mode in modes.into_iter().skip(usize::from(!cfg!(target_os = "linux"))) {
        let rate = if mode == ReadMode::Mapped { u64::MAX } else { 0 };
        let options = Options::new().read_mode(mode).scrub_rate(rate);
        let (engine, _) = Log::open(log, options).expect("the log should open");
        if mode == ReadMode::Mapped {
            wait_until_mapped(log);
        }
        let reader = engine.reader();
        let scanned = scan(plan, &reader, log, content, mode);
        for (figure, nanos) in at(plan, &reader, log, content, mode).into_iter().chain([scanned]) {
            all.push(figure);
            took.push(nanos);
        }
        drop(reader);
        engine.close().expect("benchmark I/O should succeed");
    }
    let (mapped, positioned) = took.split_at(READS.len());
    let costs = READS.iter().zip(mapped.iter().zip(positioned));
    all.extend(costs.map(|(what, (mapped, positioned))| Figure {
        name: format!("{what}, positioned over mapped, batches of {}", content.batch),
        engine: time(*positioned),
        raw: time(*mapped),
        value: positioned / mapped,
        unit: "×",
        target: Target::ReportOnly,
    }));
    all
}

/// Waits until all sealed segments are mapped. The scrubber maps each one after verifying it.
fn wait_until_mapped(log: &Path) {
    let sealed = segments(log).expect("the log should be readable").len() - 1;
    let (started, wanted) = (Instant::now(), format!("{}", log.display()));
    loop {
        let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
        let mapped = maps.lines().filter(|l| l.contains(&wanted) && l.contains(".wal")).count();
        if mapped >= sealed {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(120), "{mapped} of {sealed} are mapped");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Measures random reads within one sealed segment and across the entire log. Returns each table
/// row with its time per read in nanoseconds.
fn at(
    plan: &Plan,
    reader: &LogReader,
    log: &Path,
    content: Content,
    mode: ReadMode,
) -> Vec<(Figure, f64)> {
    let segment = segments(log).expect("the log should be readable")[0].clone();
    // A conservative count of the entries in the first 64 MiB segment, allowing for its reserved
    // space and for batch headers.
    let one = (60 << 20) / (PAYLOAD as u64 + 16 + 96 / content.batch as u64);
    let mut bare = RawRead::new(&segment, mode);
    let label = if mode == ReadMode::Mapped { "mapped" } else { "positioned" };
    let mut figures = Vec::new();
    for (range, where_) in [(one, "a sealed segment"), (content.entries(), "the whole log")] {
        let mut rounds = Vec::new();
        for round in 0..=plan.rounds {
            let both = time_reads(reader, &mut bare, (range, round as u64), plan.pick(200, 1000));
            if round > 0 {
                rounds.push(both);
            }
        }
        let ours = median(rounds.iter().map(|r| r.0).collect());
        let limit = median(rounds.iter().map(|r| r.1).collect());
        let of_segment = range == one;
        let (value, unit, target) = match mode {
            ReadMode::Mapped => (ours, "ns", Target::AtMost(300.0)),
            ReadMode::Positioned => (ours / limit, "×", Target::AtMost(1.3)),
        };
        let figure = Figure {
            name: format!("random at 256 B of {where_}, {label}, batches of {}", content.batch),
            engine: time(ours),
            raw: time(limit),
            value,
            unit,
            target: if of_segment { target } else { Target::ReportOnly },
        };
        figures.push((figure, ours));
    }
    figures
}

/// The read baseline: a `pread` of one payload, or a checksum of one payload in memory.
enum RawRead {
    File(fs::File, Box<[u8; PAYLOAD]>, u64),
    Memory(Vec<u8>),
}

impl RawRead {
    fn new(segment: &Path, mode: ReadMode) -> Self {
        match mode {
            ReadMode::Mapped => {
                Self::Memory(fs::read(segment).expect("the segment should be readable"))
            }
            ReadMode::Positioned => {
                let file = fs::File::open(segment).expect("the segment should be readable");
                let len = file.metadata().expect("the segment's metadata should be readable").len();
                Self::File(file, Box::new([0; PAYLOAD]), len)
            }
        }
    }

    fn read(&mut self, place: u64) {
        let at = |len: u64| place % (len / PAYLOAD as u64) * PAYLOAD as u64;
        match self {
            Self::File(file, buf, len) => {
                let read =
                    file.read_at(&mut buf[..], at(*len)).expect("benchmark I/O should succeed");
                assert_eq!(read, PAYLOAD);
            }
            Self::Memory(bytes) => {
                let at = usize::try_from(at(bytes.len() as u64))
                    .expect("the offset is within the buffer");
                std::hint::black_box(crc32fast::hash(&bytes[at..at + PAYLOAD]));
            }
        }
    }
}

/// Returns the nanoseconds per read for the log and for the baseline, measured alternately. Uses
/// the median sample, to discard samples during which the thread was preempted.
#[expect(clippy::cast_precision_loss, reason = "a small constant")]
fn time_reads(
    reader: &LogReader,
    bare: &mut RawRead,
    (range, seed): (u64, u64),
    trials: usize,
) -> (f64, f64) {
    let mut rng = Rng(seed);
    let mut took = (Samples::default(), Samples::default());
    for _ in 0..trials {
        let places: Vec<u64> = (0..READS_PER_SAMPLE).map(|_| rng.next_u64()).collect();
        took.0.time(|| {
            for place in &places {
                let entry = reader.at(1 + place % range).expect("the entry should be readable");
                assert_eq!(entry.payload.len(), PAYLOAD);
            }
        });
        took.1.time(|| {
            for place in &places {
                bare.read(*place);
            }
        });
    }
    (
        took.0.percentile(0.5) / READS_PER_SAMPLE as f64,
        took.1.percentile(0.5) / READS_PER_SAMPLE as f64,
    )
}

/// Scans all entries with checksum verification. Returns the table row and the nanoseconds per
/// entry. Uses the median over runs of 2,048 entries, to discard runs that were preempted.
#[expect(clippy::cast_precision_loss, reason = "entry counts are far below 2^53")]
fn scan(
    plan: &Plan,
    reader: &LogReader,
    log: &Path,
    content: Content,
    mode: ReadMode,
) -> (Figure, f64) {
    const ENTRIES_PER_SAMPLE: usize = 1 << 11;
    let mut rounds = Vec::new();
    let mut sums = Samples::default();
    let bytes = fs::read(&segments(log).expect("the log should be readable")[0])
        .expect("the segment should be readable");
    for _ in 0..plan.rounds {
        let mut took = Samples::default();
        let mut entries = reader.entries(1..u64::MAX, u64::MAX);
        let mut count = 0;
        while count < content.entries() {
            let read = took.time(|| {
                let chunk = entries.by_ref().take(ENTRIES_PER_SAMPLE);
                chunk.fold(0, |count, entry| {
                    assert_eq!(entry.expect("the entry should be readable").payload.len(), PAYLOAD);
                    count + 1
                })
            });
            assert!(read > 0, "the log ends after {count} entries");
            count += read;
        }
        assert_eq!(count, content.entries());
        for chunk in bytes.chunks_exact(ENTRIES_PER_SAMPLE * PAYLOAD) {
            sums.time(|| {
                for payload in chunk.chunks_exact(PAYLOAD) {
                    std::hint::black_box(crc32fast::hash(payload));
                }
            });
        }
        rounds.push(ENTRIES_PER_SAMPLE as f64 * 1e3 / took.percentile(0.5));
    }
    let (value, batch) = (median(rounds), content.batch);
    let (label, target) = match mode {
        ReadMode::Mapped if batch > 1 => ("mapped", Target::AtLeast(15.0)),
        ReadMode::Mapped => ("mapped", Target::ReportOnly),
        ReadMode::Positioned => ("positioned", Target::ReportOnly),
    };
    let figure = Figure {
        name: format!("scan, {label}, batches of {batch}"),
        engine: time(1e3 / value),
        raw: time(sums.percentile(0.5) / ENTRIES_PER_SAMPLE as f64),
        value,
        unit: "M/s",
        target,
    };
    (figure, 1e3 / value)
}
