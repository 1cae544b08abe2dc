//! An application of raft-engine that logs the rows of tables, as a time-series database does.
//!
//! `tables DIR LOAD` runs a load in a new directory, and exits without dropping the engine. It prints
//! the bytes written, the CPU time of all threads and the peak disk usage. If the directory has data,
//! it instead reads all entries one by one, and prints the CPU time of that restart. It needs Linux.
//!
//! No write syncs. In each simulated minute, there are twelve calls of `sync` and one purge. A table
//! is flushed, which compacts its region, after 30 minutes, or if it is the largest one when the
//! unflushed rows reach the purge threshold.
//!
//! | Load | Writes | Purge threshold |
//! |---|---|---|
//! | `skewed` | Up to eight entries of 4 KB per batch. The busiest of 100 tables gets a fifth | 128 MiB |
//! | `large` | Single entries of 40 KB, evenly | 1 GiB |
//! | `small` | Single entries of 300 bytes, evenly | 1 GiB |
//! | `catalog` | Puts and deletions in one region | 1 GiB |

#![expect(clippy::print_stdout, reason = "it prints its result")]

use std::{error::Error, fs, io::Write, os::unix::fs::MetadataExt, path::Path};

use procfs::process::Process;
use protobuf::well_known_types::BytesValue;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};

const TABLE_COUNT: usize = 100;
const SYNCS_PER_MINUTE: usize = 12;
const FLUSH_MINUTES: usize = 30;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// An entry starts with its index.
struct Entries;

impl MessageExt for Entries {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        entry.value.first_chunk().map_or(0, |index| u64::from_le_bytes(*index))
    }
}

#[derive(Clone, Copy)]
struct Load {
    /// Entries have between half and one and a half times this length.
    entry_len: usize,
    entries_per_batch: usize,
    /// A uniform number below 1, raised to this power, selects the table.
    skew: u32,
    minute_len: usize,
    minutes: usize,
    threshold: usize,
}

const SKEWED: Load = Load {
    entry_len: 4000,
    entries_per_batch: 8,
    skew: 3,
    minute_len: 25_000 << 10,
    minutes: 40,
    threshold: 128 << 20,
};
const LARGE: Load = Load {
    entry_len: 40_000,
    entries_per_batch: 1,
    skew: 1,
    minute_len: 100 << 20,
    minutes: 50,
    threshold: 1 << 30,
};
const SMALL: Load = Load { entry_len: 300, minute_len: 2000 << 10, minutes: 30, ..LARGE };

#[derive(Clone, Copy, Default)]
struct Table {
    last_index: u64,
    unflushed_len: usize,
    flushed_minute: usize,
}

struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        (mixed >> 32) as usize % end
    }
}

fn main() -> Result<()> {
    let usage = "usage: tables DIR skewed|large|small|catalog";
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, name] = &args[..] else { return Err(usage.into()) };
    let load = match name.as_str() {
        "skewed" => SKEWED,
        "large" | "catalog" => LARGE,
        "small" => SMALL,
        _ => return Err(usage.into()),
    };
    let rows = rows()?;
    let started = cpu_millis()?;
    let engine = Engine::open(Config {
        dir: dir.clone(),
        target_file_size: ReadableSize(load.threshold as u64 / 8),
        purge_threshold: ReadableSize(load.threshold as u64),
        ..Config::default()
    })?;
    if engine.is_empty() {
        let peak = match name.as_str() {
            "catalog" => write_catalog(&engine)?,
            _ => write_tables(&engine, load, &rows)?,
        };
        let cpu = cpu_millis()? - started;
        let written = Process::myself()?.io()?.wchar >> 20;
        println!("written {written} MiB, CPU {cpu} ms, peak {} MiB", peak >> 20);
    } else {
        let count = read_all(&engine)?;
        println!("restart with {count} entries: CPU {} ms", cpu_millis()? - started);
    }
    std::process::exit(0)
}

/// Samples of 2,000 series, each with its labels.
fn rows() -> Result<Vec<u8>> {
    let mut random = Random(1);
    let mut rows = Vec::new();
    while rows.len() < 3 << 20 {
        let series = random.below(2000);
        let pod = Random(series as u64 / 4).below(1 << 20);
        write!(rows, "pod=checkout-{}-{pod:05x},", pod % 7 * 12_345)?;
        write!(rows, "instance=10.0.{}.{}:9100,", pod % 8, pod % 251)?;
        write!(rows, "stage=production,zone=west-{},core={}", pod % 3, series % 4)?;
        rows.extend((1_800_000_000_000 + rows.len() as u64 / 1000).to_le_bytes());
        rows.extend((random.below(100_000) as f64 / 100.0).to_le_bytes());
    }
    Ok(rows)
}

/// Returns the peak disk usage.
fn write_tables(engine: &Engine, load: Load, rows: &[u8]) -> Result<u64> {
    let mut random = Random(2);
    let mut tables = [Table::default(); TABLE_COUNT];
    let mut peak = 0;
    for minute in 1..=load.minutes {
        let flush = |region: usize, table: &mut Table| {
            engine.compact_to(region as u64, table.last_index + 1);
            *table = Table { unflushed_len: 0, flushed_minute: minute, ..*table };
        };
        for _ in 0..SYNCS_PER_MINUTE {
            let mut written = 0;
            while written < load.minute_len / SYNCS_PER_MINUTE {
                let (mut batch, len) = next_batch(load, rows, &mut tables, &mut random)?;
                engine.write(&mut batch, false)?;
                written += len;
            }
            while tables.iter().map(|table| table.unflushed_len).sum::<usize>() > load.threshold {
                let largest = tables.iter_mut().enumerate().max_by_key(|it| it.1.unflushed_len);
                let (region, table) = largest.expect("there are tables");
                flush(region, table);
            }
            engine.sync()?;
            peak = disk_usage(Path::new(engine.path())).max(peak);
        }
        for (region, table) in tables.iter_mut().enumerate() {
            if table.flushed_minute + FLUSH_MINUTES <= minute {
                flush(region, table);
            }
        }
        engine.purge_expired_files()?;
    }
    Ok(peak)
}

/// Returns a batch, and the length of its rows.
fn next_batch(
    load: Load,
    rows: &[u8],
    tables: &mut [Table],
    random: &mut Random,
) -> Result<(LogBatch, usize)> {
    let draw = |_| random.below(1000).pow(load.skew) / (1000_usize.pow(load.skew) / TABLE_COUNT);
    let mut regions: Vec<usize> = (0..load.entries_per_batch).map(draw).collect();
    regions.sort_unstable();
    regions.dedup();
    let mut batch = LogBatch::default();
    let mut total = 0;
    for region in regions {
        let len = load.entry_len / 2 + random.below(load.entry_len);
        let own = &rows[random.below(rows.len() - len)..][..len];
        let table = &mut tables[region];
        table.last_index += 1;
        table.unflushed_len += len;
        total += len;
        let value = [&table.last_index.to_le_bytes(), own].concat();
        let entry = BytesValue { value, ..BytesValue::default() };
        batch.add_entries::<Entries>(region as u64, &[entry])?;
    }
    Ok((batch, total))
}

/// Creates 10,000 tables in three recorded steps each, and drops the old ones. Returns the peak disk
/// usage.
fn write_catalog(engine: &Engine) -> Result<u64> {
    const STEPS: [(&str, usize); 3] = [("step/1", 25), ("step/2", 25), ("step/3", 25)];
    const RECORDS: [(&str, usize); 4] = [("info", 20), ("route", 3), ("name", 1), ("node", 2)];
    let write = |table: usize, kinds: &[(&str, usize)], is_put: bool| {
        let mut batch = LogBatch::default();
        for &(kind, column_count) in kinds {
            let key = format!("/catalog/{kind}/{table}").into_bytes();
            if is_put {
                batch.put(0, key, schema(table, column_count)?)?;
            } else {
                batch.delete(0, key);
            }
        }
        Result::Ok(engine.write(&mut batch, false)?)
    };
    let mut peak = 0;
    for table in 1..=10_000 {
        for step in STEPS {
            write(table, &[step], true)?;
        }
        write(table, &RECORDS, true)?;
        write(table, &STEPS, false)?;
        write(table.saturating_sub(TABLE_COUNT), &RECORDS, false)?;
        if table % 500 == 0 {
            peak = disk_usage(Path::new(engine.path())).max(peak);
            engine.purge_expired_files()?;
        }
    }
    Ok(peak)
}

fn schema(table: usize, column_count: usize) -> Result<Vec<u8>> {
    let mut random = Random(table as u64);
    let mut json = Vec::new();
    for _ in 0..column_count {
        write!(json, r#"{{"name":"label_{:x}","#, random.below(1 << 24))?;
        json.extend(br#""type":"string","nullable":true,"default":null,"comment":null},"#);
    }
    Ok(json)
}

/// Returns the number of entries.
fn read_all(engine: &Engine) -> Result<usize> {
    let mut count = 0;
    for region in engine.raft_groups() {
        let end = engine.last_index(region).map_or(0, |last| last + 1);
        for index in engine.first_index(region).unwrap_or(end)..end {
            count +=
                engine.fetch_entries_to::<Entries>(region, index, end, Some(1), &mut vec![])?;
        }
    }
    Ok(count)
}

fn cpu_millis() -> Result<u64> {
    let stat = Process::myself()?.stat()?;
    Ok((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second())
}

fn disk_usage(path: &Path) -> u64 {
    let inner = fs::read_dir(path).into_iter().flatten().flatten().map(|it| disk_usage(&it.path()));
    fs::metadata(path).map_or(0, |it| it.blocks() * 512) + inner.sum::<u64>()
}
