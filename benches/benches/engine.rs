//! Criterion benchmarks that report absolute times, for comparing two commits.
//!
//! Run `cargo bench -p hardlog-benches --bench engine`. Use `cargo bench -- --detail` for tail
//! latencies and for a comparison with raw disk I/O on the same machine.

use std::{hint::black_box, path::Path, time::Duration};

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use hardlog::{Log, Options, options::ReadMode};
use hardlog_benches::{
    arrivals::Pace,
    contender::{Contender, TRIM_INTERVAL},
    data::{Content, PAYLOAD, Rng, entries, fill, link},
    raw::RawFile,
    store::HARDLOG,
    trial::Trial,
};
use tempfile::TempDir;

fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("the build's directory is writable")
}

fn new_log(dir: &Path) -> Log {
    Log::create(dir.join("log"), Options::new()).expect("the scratch directory should be writable")
}

fn append_and_sync(c: &mut Criterion) {
    let mut group = c.benchmark_group("append+sync");
    for (count, len) in [(1, 128), (1, 1024), (1, 4096), (1, 65536), (64, PAYLOAD)] {
        let dir = scratch();
        let mut log = new_log(dir.path());
        let payload = Rng::new(7).bytes(len);
        group.throughput(Throughput::Bytes((count * len) as u64));
        group.bench_function(format!("{count} x {len} B"), |b| {
            b.iter(|| {
                let batch = entries(log.next_log_index(), count, &payload);
                log.append(&batch).and_then(|_| log.sync()).expect("benchmark I/O should succeed");
            });
        });
        let mut raw = RawFile::create(&dir.path().join("raw"), 64 << 20)
            .expect("the disk should have free space");
        let joined = payload.repeat(count);
        group.bench_function(format!("{count} x {len} B, raw"), |b| {
            b.iter(|| {
                raw.append(&joined).and_then(|()| raw.sync()).expect("benchmark I/O should succeed")
            });
        });
    }
}

fn buffered(c: &mut Criterion) {
    let dir = scratch();
    let mut log = new_log(dir.path());
    let payload = Rng::new(7).bytes(PAYLOAD);
    let mut group = c.benchmark_group("append without sync");
    group.throughput(Throughput::Bytes(256 * PAYLOAD as u64));
    group.bench_function("256 x 256 B", |b| {
        b.iter_batched(
            || (),
            |()| {
                let batch = entries(log.next_log_index(), 256, &payload);
                log.append(&batch).expect("benchmark I/O should succeed")
            },
            BatchSize::SmallInput,
        );
    });
}

fn group_commit(c: &mut Criterion) {
    let mut group = c.benchmark_group("group commit");
    group.throughput(Throughput::Elements(1));
    for threads in [1, 8, 64] {
        let dir = scratch();
        let log = Contender::create(&HARDLOG, dir.path(), &Options::new(), Some(TRIM_INTERVAL));
        let log = log.expect("the log should be created");
        let payload = Rng::new(3).bytes(PAYLOAD);
        group.bench_function(format!("{threads} threads"), |b| {
            b.iter_custom(|iterations| {
                let span = Duration::from_millis(50);
                let trial = Trial::run_threads(dir.path(), span, threads, Pace::FullSpeed, &|| {
                    log.commit(&payload)
                });
                let trial = trial.expect("benchmark I/O should succeed");
                Duration::from_secs_f64(1.0 / trial.rate()).mul_f64(iterations as f64)
            });
        });
    }
}

/// Creates a closed log with 128 MiB of payload.
fn filled() -> (TempDir, Content) {
    let (dir, content) = (scratch(), Content { bytes: 128 << 20, batch: 64 });
    let log = fill(&dir.path().join("log"), content).expect("the disk should have free space");
    log.close().expect("benchmark I/O should succeed");
    (dir, content)
}

fn open_and_trim(c: &mut Criterion) {
    let (dir, content) = filled();
    let (log, copy) = (dir.path().join("log"), dir.path().join("copy"));
    // Opening a log does not modify existing segment files, so hard links serve as a fresh copy.
    let fresh = || {
        let _ = std::fs::remove_dir_all(&copy);
        link(&log, &copy).expect("hard-linking the log should succeed");
    };
    let options = || Options::new().background(false).scrub_rate(0);
    let mut group = c.benchmark_group("128 MiB");
    group.bench_function("open", |b| {
        b.iter_batched(
            fresh,
            |()| Log::open(&copy, options()).expect("the log should be readable"),
            BatchSize::PerIteration,
        );
    });
    group.bench_function("trim_prefix of half, and reclaim", |b| {
        b.iter_batched(
            || {
                fresh();
                Log::open(&copy, options()).expect("the log should be readable").0
            },
            |mut log| {
                log.trim_prefix(content.entries() / 2).expect("benchmark I/O should succeed");
                log.reclaim().expect("benchmark I/O should succeed");
                log
            },
            BatchSize::PerIteration,
        );
    });
}

fn reads(c: &mut Criterion) {
    let (dir, content) = filled();
    let mut group = c.benchmark_group("read");
    let options = Options::new().read_mode(ReadMode::Positioned).scrub_rate(0);
    let (log, _) = Log::open(dir.path().join("log"), options).expect("the log should be readable");
    let (reader, mut rng) = (log.reader(), Rng::new(5));
    group.throughput(Throughput::Elements(1));
    group.bench_function("random at 256 B, by position", |b| {
        b.iter(|| {
            reader.at(1 + rng.next_u64() % content.entries()).expect("the entry should be readable")
        });
    });
    group.throughput(Throughput::Elements(content.entries()));
    group.sample_size(10);
    group.bench_function("scan, by position", |b| {
        b.iter(|| reader.entries(1..u64::MAX, u64::MAX).map(black_box).count());
    });
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1));
    targets = append_and_sync, buffered, group_commit, open_and_trim, reads
}
criterion_main!(benches);
