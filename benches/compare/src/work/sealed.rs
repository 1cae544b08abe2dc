//! The tables for an existing log: open after a kill and after a clean close, random reads in its
//! oldest tenth, a scan, trimming the first half, and truncating the tail followed by an append.

use std::{fs, path::Path, time::Instant};

use hardlog_benches::{
    data::{PAYLOAD, Rng},
    disk,
    measure::{
        Plan,
        sealed::{
            Fill, RawRead, fill_and_kill, nanos_per_read, open_and_kill, random_reads, scans,
        },
    },
    raw::RawFile,
    rounds::RAW,
    shape::Shape,
    stats::median,
    table::{mebibytes, time},
};

use super::{Comparison, note};
use crate::{
    store::{Kind, Result, Sync},
    table::{ResultTable, Row},
};

const BATCH: Shape = Shape { count: 64, len: PAYLOAD };
/// The size of the file that the read baseline uses.
const RAW_LEN: u64 = 64 << 20;
/// The numbers of entries that the tail truncation removes and appends.
const TRUNCATED: u64 = 1000;
const APPENDED: usize = 16;

/// Runs all workloads of this module and returns their result tables. Only random reads are reported
/// as a ratio, because the other operations have no raw baseline that applies to all stores.
///
/// # Errors
/// Returns any store or I/O error.
pub fn run(of: &Comparison) -> Result<Vec<ResultTable>> {
    let mib = of.mib();
    let fill = Fill { bytes: mib << 20, batch: BATCH };
    let table =
        |name: String, columns, ratio| ResultTable { name, columns, ratio, rows: Vec::new() };
    let mut tables = vec![
        table(format!("open {mib} MiB after a kill"), &["memory"], "ms"),
        table(format!("open {mib} MiB after a close"), &["memory"], "ms"),
        table("random read 256 B".into(), &["each", "rounds"], "÷ raw pread"),
        table("scan".into(), &[], "million entries/s"),
        table(format!("trim_prefix of half of {mib} MiB"), &["on disk", "given back"], "ms"),
        table(format!("trim_tail of {TRUNCATED}, append {APPENDED}, sync"), &[], "ms"),
    ];
    for kind in &of.kinds {
        note(&format!("{mib} MiB in {}", kind.name));
        let scratch = of.plan.scratch()?;
        let log = Sealed { plan: &of.plan, kind, fill, dir: &scratch.path().join("log") };
        fill_and_kill(kind, fill, log.dir)?;
        let mut rows = vec![log.opens()?];
        (kind.open)(log.dir, &of.plan.options)?.close()?;
        rows.push(log.opens()?);
        rows.extend(log.reads()?);
        rows.extend(log.trims()?);
        tables.iter_mut().zip(rows).for_each(|(table, row)| table.rows.push(row));
    }
    Ok(tables)
}

/// A filled log. Measurements that change it use a copy.
struct Sealed<'a> {
    plan: &'a Plan,
    kind: &'a Kind,
    fill: Fill,
    dir: &'a Path,
}

impl Sealed<'_> {
    fn row(&self, cells: Vec<String>, ratios: Vec<f64>) -> Row {
        Row { name: self.kind.name, cells, ratios }
    }

    fn opens(&self) -> Result<Row> {
        let copy = self.dir.with_extension("copy");
        let mut millis = Vec::new();
        let mut memory = Vec::new();
        for _ in 0..self.plan.rounds() {
            disk::copy(self.dir, &copy)?;
            let opened = open_and_kill(self.kind, self.fill, &copy)?;
            fs::remove_dir_all(&copy)?;
            millis.push(opened.nanos / 1e6);
            memory.push(opened.mib);
        }
        Ok(self.row(vec![format!("{:.1} MiB", median(memory))], millis))
    }

    /// Returns the rows for random reads and for the scan.
    fn reads(&self) -> Result<[Row; 2]> {
        let store = (self.kind.open)(self.dir, &self.plan.options)?;
        let path = self.dir.with_extension("raw");
        RawFile::create(&path, RAW_LEN)?;
        let raw = RawRead::file(&path)?;
        let rounds = random_reads(self.plan, &*store, &raw, self.fill.last_index() / 10)?;
        let ours = &rounds.by_contender[1];
        let pairs = ours.chunks(1).zip(rounds.by_contender[RAW].chunks(1));
        let ratios = pairs.map(|(ours, raw)| nanos_per_read(ours) / nanos_per_read(raw)).collect();
        let cells = vec![time(nanos_per_read(ours)), rounds.disturbance.to_string()];
        let rates = scans(self.plan, &*store, self.fill)?.iter().map(|nanos| 1e3 / nanos).collect();
        store.close()?;
        Ok([self.row(cells, ratios), self.row(Vec::new(), rates)])
    }

    /// Returns the rows for trimming the first half and for truncating the tail.
    fn trims(&self) -> Result<[Row; 2]> {
        let copy = self.dir.with_extension("copy");
        let last = self.fill.last_index();
        let payloads = Rng::new(3).payloads(APPENDED, PAYLOAD);
        let mut prefix = Vec::new();
        let mut freed = Vec::new();
        let mut tail = Vec::new();
        for _ in 0..self.plan.rounds() {
            disk::copy(self.dir, &copy)?;
            let store = (self.kind.open)(&copy, &self.plan.options)?;
            store.append(last + 1, &payloads[..1], Sync::Yes)?;
            let from = last - TRUNCATED;
            let started = Instant::now();
            store.trim_tail(from)?;
            store.append(from, &payloads, Sync::Yes)?;
            tail.push(started.elapsed().as_secs_f64() * 1e3);

            let before = disk::used(&copy)?;
            let started = Instant::now();
            store.trim_prefix(last / 2, Sync::Yes)?;
            prefix.push(started.elapsed().as_secs_f64() * 1e3);
            freed.push(1.0 - disk::used(&copy)? as f64 / before as f64);
            // Check that the new first and last entries are readable.
            store.read(last / 2)?;
            store.read(from + APPENDED as u64 - 1)?;
            store.close()?;
            fs::remove_dir_all(&copy)?;
        }
        let used = mebibytes(disk::used(self.dir)? as f64);
        let cells = vec![used, format!("{:.0} %", 100.0 * median(freed))];
        Ok([self.row(cells, prefix), self.row(Vec::new(), tail)])
    }
}
