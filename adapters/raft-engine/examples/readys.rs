//! An application of raft-engine that writes batched Readys, as a multi-Raft store does.
//!
//! `readys DIR REGIONS THREADS MIB sync|nosync` checks what earlier runs have left in `DIR`. It then
//! appends `MIB` MiB of entries as a warm-up, appends as many again, and exits without dropping the
//! engine. It prints the time of the restart, the rate after the warm-up, and the peaks of disk usage
//! and memory. It needs Linux.
//!
//! The workload is `sustained` of `docs/benchmarking.md`. Each batch has 64 Readys, each with an
//! entry of 256 bytes of metrics rows and a put of 30. A region with 200 entries is compacted to 50,
//! and another thread purges once a second.

#![expect(clippy::print_stdout, reason = "it prints its result")]

use std::{
    error::Error,
    fs,
    num::NonZeroUsize,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use protobuf::well_known_types::BytesValue;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};

const READYS_PER_BATCH: u64 = 64;
const ENTRY_LEN: usize = 256;
const STATE_KEY: &[u8] = &[1];
const ENTRIES_MAX: u64 = 200;
const ENTRIES_KEPT: u64 = 50;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// An entry starts with its index.
struct Entries;

impl MessageExt for Entries {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        entry.value.first_chunk().map_or(0, |index| u64::from_le_bytes(*index))
    }
}

/// The indexes of a region's entries.
#[derive(Clone, Copy)]
struct Region {
    id: u64,
    first: u64,
    next: u64,
}

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, region_count, thread_count, mib, sync] = &args[..] else {
        return Err("usage: readys DIR REGIONS THREADS MIB sync|nosync".into());
    };
    let region_count: u64 = region_count.parse()?;
    let thread_count: NonZeroUsize = thread_count.parse()?;
    let started = Instant::now();
    let engine = Engine::open(Config {
        dir: dir.clone(),
        target_file_size: ReadableSize::mb(64),
        purge_threshold: ReadableSize::mb(256.max(region_count / 20)),
        ..Config::default()
    })?;
    let opened = started.elapsed().as_millis();
    let mut regions: Vec<_> =
        (0..region_count).map(|id| check(&engine, id)).collect::<Result<_>>()?;
    let found: u64 = regions.iter().map(|region| region.next - 1).sum();
    println!(
        "found {found} Readys: open {opened} ms, read by {} ms",
        started.elapsed().as_millis()
    );
    let count = (mib.parse::<u64>()? << 20) / ENTRY_LEN as u64;
    if count == 0 {
        return Ok(());
    }
    let mut peak = 0;
    let mut run = || {
        let started = Instant::now();
        let regions_per_thread = regions.len().div_ceil(thread_count.get()).max(1);
        let share = count / thread_count.get() as u64;
        thread::scope(|scope| {
            let engine = &engine;
            let (_running, stopped) = mpsc::channel();
            scope.spawn(|| purge(engine, stopped, &mut peak));
            let spawn = |own| scope.spawn(move || write(engine, own, share, sync == "sync"));
            let writers: Vec<_> = regions.chunks_mut(regions_per_thread).map(spawn).collect();
            writers.into_iter().try_for_each(|writer| writer.join().expect("no writer panics"))
        })?;
        Result::Ok(started.elapsed())
    };
    run()?;
    let rate = count as f64 / run()?.as_secs_f64();
    let memory = procfs::process::Process::myself()?.status()?.vmhwm.unwrap_or(0) >> 10;
    println!("{rate:.0}/s; MiB on disk {}, in memory {memory}", peak >> 20);
    std::process::exit(0)
}

fn disk_usage(path: &Path) -> u64 {
    let inner = fs::read_dir(path).into_iter().flatten().flatten().map(|it| disk_usage(&it.path()));
    fs::metadata(path).map_or(0, |it| it.blocks() * 512) + inner.sum::<u64>()
}

fn random(seed: u64) -> u64 {
    let mixed = (seed ^ seed >> 31).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed ^ mixed >> 29).wrapping_mul(0xBF58_476D_1CE4_E5B9)
}

fn fill(entry: &mut BytesValue, id: u64, index: u64) {
    entry.value.clear();
    entry.value.extend(index.to_le_bytes());
    while entry.value.len() < ENTRY_LEN {
        let drawn = random(id << 40 | index << 8 | entry.value.len() as u64).to_le_bytes();
        entry.value.extend_from_slice(b"cpu,stage=production,service=checkout,host=web-");
        entry.value.push(b'a' + drawn[7] % 26);
        entry.value.extend_from_slice(b" load=");
        entry.value.extend(drawn);
    }
    entry.value.truncate(ENTRY_LEN);
}

fn state(last_index: u64) -> Vec<u8> {
    [&last_index.to_le_bytes()[..], &[7; 22]].concat()
}

/// Checks a region's entries against its state.
fn check(engine: &Engine, id: u64) -> Result<Region> {
    let first = engine.first_index(id).unwrap_or(1);
    let last = engine.last_index(id);
    let next = last.map_or(1, |last| last + 1);
    let mut entries = Vec::new();
    engine.fetch_entries_to::<Entries>(id, first, next, None, &mut entries)?;
    let mut expected = BytesValue::default();
    let is_intact = entries.iter().zip(first..).all(|(entry, index)| {
        fill(&mut expected, id, index);
        *entry == expected
    });
    if !is_intact || engine.get(id, STATE_KEY) != last.map(state) {
        return Err(format!("region {id} differs from what was written").into());
    }
    Ok(Region { id, first, next })
}

fn write(engine: &Engine, regions: &mut [Region], count: u64, sync: bool) -> Result<()> {
    let mut batch = LogBatch::default();
    let mut entry = [BytesValue::default()];
    let seed: u64 = regions.iter().map(|region| region.next).sum();
    for number in 1..=count {
        let draw = u128::from(random(seed + number) >> 32);
        let at = usize::try_from((draw.pow(2) * regions.len() as u128) >> 64)?;
        let region = &mut regions[at];
        let id = region.id;
        fill(&mut entry[0], id, region.next);
        batch.add_entries::<Entries>(id, &entry)?;
        batch.put(id, STATE_KEY.to_vec(), state(region.next))?;
        region.next += 1;
        if region.next - region.first >= ENTRIES_MAX {
            region.first = region.next - ENTRIES_KEPT;
            batch.add_command(id, Command::Compact { index: region.first });
        }
        if number % READYS_PER_BATCH == 0 || number == count {
            engine.write(&mut batch, sync)?;
        }
    }
    Ok(())
}

/// The regions that a purge names are not compacted, so that both crates get the same writes.
fn purge(engine: &Engine, stopped: Receiver<()>, peak: &mut u64) {
    let is_running = |_: &u64| {
        stopped.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout)
    };
    for tick in (1..).take_while(is_running) {
        *peak = disk_usage(Path::new(engine.path())).max(*peak);
        if tick % 10 == 0 {
            engine.purge_expired_files().expect("the purge succeeds");
        }
    }
}
