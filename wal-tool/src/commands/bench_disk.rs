//! `bench-disk`: measures the latency of a write followed by fdatasync.
//!
//! The benchmark writes one temporary file and then removes it. In a log directory, the file is
//! created in `tmp/`, which the engine cleans up on open. All I/O uses the engine's `Fs`, so the
//! system calls are the same as the engine's.

mod mount;

use std::{
    io,
    path::PathBuf,
    time::{Duration, Instant},
};

use hardlog::fs::{Dir, DiskFs, File, Fs};
use serde_json::json;

use self::mount::Mount;
use crate::base::{
    exit::{CLEAN, CommandResult, Failure},
    interrupt::CleanupGuard,
    number,
    out::{Out, Style},
    table::{Align, Table, bar},
};

/// Size of each write in bytes, equivalent to a small batch.
const WRITE_LEN: usize = 4096;
/// Size of the test file. Unlike a log, the benchmark wraps around to bound its disk usage.
const FILE_LEN: u64 = 16 << 20;
/// A sync faster than this cannot have reached a disk.
const REAL_SYNC_MIN: Duration = Duration::from_micros(10);
/// The p99 commit latency that Raft implementations usually recommend.
const SUITABLE_P99: Duration = Duration::from_millis(10);
/// The p99 latency from which a disk is reported as unsuitable for Raft, and not just as slow.
const USABLE_P99: Duration = Duration::from_millis(50);
/// Half a rotation of the fastest hard disk, a lower bound on its median sync latency.
const HALF_ROTATION: Duration = Duration::from_millis(2);

/// Measure write and fdatasync latency and assess the disk for Raft. Writes a test file.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A directory on the disk to measure. It may be a log directory, even one that is in use.
    pub(crate) dir: PathBuf,
    /// Duration in seconds.
    #[arg(long, default_value_t = 3.0)]
    pub(crate) seconds: f64,
}

/// Latency samples, sorted in ascending order.
struct Samples {
    /// A write and its sync.
    write_and_sync: Vec<Duration>,
    /// The sync alone.
    sync: Vec<Duration>,
}

pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    let limit = Duration::try_from_secs_f64(args.seconds.clamp(0.05, 600.0))
        .map_err(|_| Failure::Usage("--seconds must be a number".to_owned()))?;
    let fs = DiskFs::new(&args.dir);
    let failed = |e: io::Error| Failure::Io(format!("bench {}: {e}", args.dir.display()));
    let names = fs.list(Dir::Root).map_err(failed)?;
    let dir = if names.iter().any(|found| found.name == "tmp") { Dir::Tmp } else { Dir::Root };
    let name = format!("wal-tool-bench-{}", std::process::id());
    let path = fs.root().join(dir.name()).join(&name);
    let (cleanup, file) = CleanupGuard::create(&path, || fs.create(dir, &name)).map_err(failed)?;
    out.spinner("measuring");
    let samples = measure(&*file, limit);
    out.clear_progress();
    fs.unlink(dir, &name).map_err(failed)?;
    drop(cleanup);
    let samples = samples.map_err(failed)?;
    let times = Percentiles::of(&samples);
    let mount = Mount::of(&args.dir);
    let verdict = DiskVerdict::of(&times, &mount);
    if out.human() {
        human(&samples, &times, &mount, &verdict, out)?;
    } else {
        let known = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        out.object(&json!({
            "schema": "wal-tool.bench-disk/1",
            "exit": CLEAN,
            "dir": args.dir.display().to_string(),
            "bytes": WRITE_LEN,
            "count": samples.write_and_sync.len(),
            "p50_us": micros(times.p50),
            "p99_us": micros(times.p99),
            "max_us": micros(times.max),
            "sync_p50_us": micros(times.sync),
            "file_system": known(&mount.kind),
            "device": known(&mount.device),
            "rotating": mount.rotating,
            "verdict": verdict.word,
            "says": verdict.message,
            "election_timeout_ms": verdict.election.map(|time| micros(time) / 1000),
            "histogram": histogram(&samples.write_and_sync)
                .into_iter()
                .map(|(below, count)| json!({ "below_us": below, "count": count }))
                .collect::<Vec<_>>(),
        }))?;
    }
    Ok(CLEAN)
}

/// The statistics on which the verdict is based.
struct Percentiles {
    p50: Duration,
    p99: Duration,
    max: Duration,
    /// Median latency of the sync alone.
    sync: Duration,
}

impl Percentiles {
    fn of(samples: &Samples) -> Self {
        Self {
            p50: percentile(&samples.write_and_sync, 50),
            p99: percentile(&samples.write_and_sync, 99),
            max: samples.write_and_sync.last().copied().unwrap_or_default(),
            sync: percentile(&samples.sync, 50),
        }
    }
}

fn measure(file: &dyn File, limit: Duration) -> io::Result<Samples> {
    let mut bytes = vec![0; WRITE_LEN];
    // Zero-fill the file first, as the engine does for a preallocated segment.
    for offset in (0..FILE_LEN).step_by(WRITE_LEN) {
        file.write_at(&bytes, offset)?;
    }
    // DURABILITY: flush the zero-fill, so that each measured sync covers exactly one write.
    file.sync()?;
    let (mut write_and_sync, mut sync) = (Vec::new(), Vec::new());
    let (start, mut offset) = (Instant::now(), 0);
    while start.elapsed() < limit {
        bytes.fill(u8::try_from(write_and_sync.len() % 251).unwrap_or(0));
        let at = Instant::now();
        file.write_at(&bytes, offset)?;
        let written = Instant::now();
        // DURABILITY: this is the sync being measured; the data has no value.
        file.sync()?;
        sync.push(written.elapsed());
        write_and_sync.push(at.elapsed());
        offset = (offset + WRITE_LEN as u64) % FILE_LEN;
    }
    write_and_sync.sort_unstable();
    sync.sort_unstable();
    Ok(Samples { write_and_sync, sync })
}

/// Returns a percentile of the sorted samples, using the nearest-rank method.
fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    let rank = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(rank).copied().unwrap_or_default()
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Returns the non-empty power-of-two buckets as (exclusive upper bound in microseconds, count).
fn histogram(sorted: &[Duration]) -> Vec<(u64, u64)> {
    let mut rows: Vec<(u64, u64)> = Vec::new();
    for time in sorted {
        let below = (micros(*time) + 1).next_power_of_two();
        match rows.last_mut() {
            Some((last, count)) if *last == below => *count += 1,
            _ => rows.push((below, 1)),
        }
    }
    rows
}

/// An assessment of the measurements.
struct DiskVerdict {
    /// The `verdict` value in JSON output.
    word: &'static str,
    style: Style,
    message: String,
    /// The recommended minimum election timeout.
    election: Option<Duration>,
}

impl DiskVerdict {
    fn of(times: &Percentiles, mount: &Mount) -> Self {
        let sync = format_duration(times.sync);
        if mount.is_memory() || times.sync < REAL_SYNC_MIN {
            let why = match mount.is_memory() {
                true => format!(
                    "This is {}, an in-memory file system that a power cut erases.",
                    mount.kind
                ),
                false => format!(
                    "A sync returns after {sync}, faster than any disk can respond. The storage \
                     is memory, or a disk, virtual machine or library ignores syncs."
                ),
            };
            let message = format!(
                "{why} Do not run Raft on it if power can fail: votes and entries would be lost."
            );
            return Self { word: "no sync", style: Style::Bad, message, election: None };
        }
        let election = election(times.p99);
        let (word, style, mut message) = if times.p99 < SUITABLE_P99 {
            let message = format!(
                "Suitable for Raft: 99% of commits are durable within {}. Use an election timeout \
                 of at least {}. The latency is plausible for a real disk, but no measurement can \
                 prove that a sync is durable.",
                format_duration(times.p99),
                format_duration(election)
            );
            ("fit", Style::Good, message)
        } else if times.p99 < USABLE_P99 {
            let message = format!(
                "Usable: set an election timeout of at least {}, and keep other programs off this \
                 disk.",
                format_duration(election)
            );
            ("slow", Style::Warn, message)
        } else {
            let message = "Not suitable for Raft: syncs this slow cause leaders to lose their \
                        followers. Check for other programs that use this disk, or use a \
                        different disk.";
            ("unfit", Style::Bad, message.to_owned())
        };
        if mount.rotating == Some(true) && times.sync < HALF_ROTATION {
            message.push_str(&format!(
                " The kernel reports a rotational disk, which cannot sync in {sync}. In a virtual \
                 machine the report is unreliable. A physical disk this fast is using its write \
                 cache, which a power cut erases unless it has backup power (hdparm -W 0 \
                 disables the cache)."
            ));
        }
        if mount.is_remote() {
            message.push_str(&format!(
                " On {}, durability depends on how the server handles syncs.",
                mount.kind
            ));
        }
        let election = (word != "unfit").then_some(election);
        Self { word, style, message, election }
    }
}

/// Recommends an election timeout: ten times the p99 latency, at least 100 ms, rounded up to a
/// multiple of 50 ms.
fn election(p99: Duration) -> Duration {
    let ms = (p99 * 10).as_millis().max(100).next_multiple_of(50);
    Duration::from_millis(u64::try_from(ms).unwrap_or(u64::MAX))
}

/// Formats a duration in a suitable unit.
fn format_duration(time: Duration) -> String {
    let us = micros(time);
    match us {
        0..1000 => format!("{us} us"),
        1000..100_000 => format!("{}.{} ms", us / 1000, us % 1000 / 100),
        100_000..10_000_000 => format!("{} ms", us / 1000),
        _ => format!("{} s", us / 1_000_000),
    }
}

fn human(
    samples: &Samples,
    times: &Percentiles,
    mount: &Mount,
    verdict: &DiskVerdict,
    out: &mut Out,
) -> io::Result<()> {
    let rows = histogram(&samples.write_and_sync);
    let largest_count = rows.iter().map(|(_, count)| *count).max().unwrap_or(0);
    let mut table =
        Table::new(&[("below", Align::Right), ("writes", Align::Right), ("", Align::Left)]);
    let mut next = rows.first().map_or(1, |(below, _)| *below);
    for (below, count) in rows {
        // Print empty buckets too, so that gaps in the distribution are visible.
        while next < below {
            table.row(vec![
                format_duration(Duration::from_micros(next)),
                "0".to_owned(),
                String::new(),
            ]);
            next *= 2;
        }
        let row = format_duration(Duration::from_micros(below));
        table.row(vec![row, count.to_string(), bar(count, largest_count, 40)]);
        next = below.saturating_mul(2);
    }
    table.print(out)?;
    let count = number::count(samples.write_and_sync.len() as u64, "write");
    let Percentiles { p50, p99, max, sync } = times;
    out.line(&format!(
        "  {count} of 4 KiB with fdatasync: p50 {}, p99 {}, slowest {}",
        format_duration(*p50),
        format_duration(*p99),
        format_duration(*max)
    ))?;
    let on = match mount.kind.is_empty() {
        true => String::new(),
        false => format!("; {} on {}", mount.kind, mount.device),
    };
    out.paragraph("  ", &format!("the sync alone: p50 {}{on}", format_duration(*sync)))?;
    let word = out.styled(verdict.style, &verdict.word.to_uppercase());
    out.line(&format!("RESULT  {word}"))?;
    out.paragraph("  ", &verdict.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    fn times(p99: u64, sync: u64) -> Percentiles {
        Percentiles { p50: us(p99 / 2), p99: us(p99), max: us(p99 * 2), sync: us(sync) }
    }

    fn on(kind: &str, rotating: bool) -> Mount {
        Mount { kind: kind.to_owned(), device: "x".to_owned(), rotating: Some(rotating) }
    }

    #[test]
    fn the_verdict_depends_on_p99_and_median_sync_latency() {
        let disk = on("ext4", false);
        let of = |p99, sync| {
            let verdict = DiskVerdict::of(&times(p99, sync), &disk);
            (verdict.word, verdict.election)
        };
        assert_eq!(of(20, 3), ("no sync", None));
        assert_eq!(of(900, 300), ("fit", Some(us(100_000))));
        assert_eq!(of(20_100, 300), ("slow", Some(us(250_000))));
        assert_eq!(of(90_000, 300), ("unfit", None));
    }

    #[test]
    fn memory_remote_and_implausibly_fast_rotational_disks_are_flagged() {
        let memory = DiskVerdict::of(&times(20_000, 3000), &on("tmpfs", false));
        assert_eq!(
            (memory.word, memory.message.contains("tmpfs, an in-memory")),
            ("no sync", true)
        );
        let message = |sync, rotating| {
            let verdict = DiskVerdict::of(&times(9000, sync), &on("ext4", rotating));
            verdict.message.contains("a rotational disk")
        };
        assert_eq!(
            [message(300, true), message(8000, true), message(300, false)],
            [true, false, false]
        );
        assert!(
            DiskVerdict::of(&times(9000, 300), &on("nfs4", false)).message.contains("the server")
        );
    }

    #[test]
    fn durations_use_a_suitable_unit() {
        let all = [0, 999, 1000, 12_345, 250_000, 12_000_000].map(|time| format_duration(us(time)));
        assert_eq!(all, ["0 us", "999 us", "1.0 ms", "12.3 ms", "250 ms", "12 s"]);
    }

    #[test]
    fn the_histogram_counts_each_sample_once() {
        let times = [us(0), us(1), us(3), us(3), us(4), us(1000)];
        assert_eq!(histogram(&times), [(1, 1), (2, 1), (4, 2), (8, 1), (1024, 1)]);
        assert_eq!(
            (percentile(&times, 50), percentile(&times, 99), percentile(&[], 50)),
            (us(3), us(1000), us(0))
        );
    }
}
