//! The I/O of a steady log without the log, which bounds the log's ratio to the raw baseline.
//!
//! The baseline writes whole pages into one zero-filled file. A log's writes start in the middle of
//! a page, and cycle through several files that were first filled by the same writes.

use std::{fs::File, hint::black_box, io, os::unix::fs::FileExt, path::Path, time::Instant};

use bytes::Bytes;

use super::Plan;
use crate::{
    contender::{Contender, TRIM_INTERVAL},
    raw::RawFile,
    stats::Samples,
    store::{HARDLOG, Result, Sync},
    table::{Figure, Quantity},
    trial::Trial,
};

/// A steady log cycles through at least this many segments.
const FILE_COUNT: usize = 3;
/// The batch header and the table entry of a batch with one entry.
const HEADER_LEN: usize = 96;
/// The zero header and the end mark, which the next write overwrites.
const TRAILER_LEN: usize = 64;
/// The contenders alternate after this many writes.
const TURN_LEN: usize = 100;

const WRITES: Quantity<Trial> = Quantity::new("writes", Trial::rate, |rate| format!("{rate:.0}/s"));

/// Files that are written in turn, as recycled segments are.
struct Cycle {
    files: Vec<File>,
    batch: Vec<u8>,
    batches_per_file: usize,
    count: usize,
}

impl Cycle {
    /// Creates the files in `dir`, fills them with batches of `payload` and syncs them.
    fn filled(dir: &Path, payload: &[u8]) -> io::Result<Self> {
        let create = |number: usize| File::create_new(dir.join(number.to_string()));
        let file_len = usize::try_from(TRIM_INTERVAL).map_err(io::Error::other)?;
        let mut cycle = Self {
            files: (0..FILE_COUNT).map(create).collect::<io::Result<_>>()?,
            batch: [&[1; HEADER_LEN], payload, &[0; TRAILER_LEN]].concat(),
            batches_per_file: file_len / (HEADER_LEN + payload.len()),
            count: 0,
        };
        for _ in 0..FILE_COUNT * cycle.batches_per_file {
            cycle.append()?;
        }
        cycle.files.iter().try_for_each(File::sync_all)?;
        Ok(cycle)
    }

    /// Writes the next batch, and returns the file that holds it.
    fn append(&mut self) -> io::Result<&File> {
        let file = &self.files[self.count / self.batches_per_file % FILE_COUNT];
        let offset = self.count % self.batches_per_file * (self.batch.len() - TRAILER_LEN);
        file.write_all_at(&self.batch, offset as u64)?;
        self.count += 1;
        Ok(file)
    }
}

/// Measures the rate of synced writes for each of the plan's shapes: unaligned raw writes, the same
/// with a checksum of each payload, and a steady log.
///
/// # Errors
/// Returns any error from the log or the raw files.
pub fn figures(plan: &Plan) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for shape in &plan.shapes {
        let scratch = plan.scratch()?;
        let payloads = shape.payloads();
        let mut cycle = Cycle::filled(scratch.path(), &payloads.concat())?;
        let mut raw = plan.raw_file(scratch.path())?;
        let log = Contender::steady(plan, &HARDLOG, scratch.path())?;
        let rounds = plan
            .schedule()
            .run_interleaved(|_| round(plan, &mut raw, &mut cycle, &log, &payloads))?;
        log.close()?;
        let names = ["unaligned raw files", "unaligned raw files with checksums", "steady log"];
        for (contender, name) in (1..).zip(names) {
            figures.push(WRITES.figure(&format!("{name}, {shape} + sync"), &rounds, contender));
        }
        figures.push(Figure::disturbance(&format!("unaligned, {shape}"), rounds.disturbance));
    }
    Ok(figures)
}

fn round(
    plan: &Plan,
    raw: &mut RawFile,
    cycle: &mut Cycle,
    log: &Contender,
    payloads: &[Bytes],
) -> Result<Vec<Trial>> {
    let payload = payloads.concat();
    let [mut aligned, mut unaligned, mut checksummed, mut logged] = <[Samples; 4]>::default();
    let started = Instant::now();
    while aligned.is_empty() || started.elapsed() < 4 * plan.span() {
        for _ in 0..TURN_LEN {
            aligned.time(|| raw.commit(&payload))?;
        }
        for _ in 0..TURN_LEN {
            unaligned.time(|| cycle.append()?.sync_data())?;
        }
        for _ in 0..TURN_LEN {
            checksummed.time(|| {
                black_box(payloads.iter().fold(0, |all, payload| all ^ crc32fast::hash(payload)));
                cycle.append()?.sync_data()
            })?;
        }
        for _ in 0..TURN_LEN {
            logged.time(|| log.append(payloads, Sync::Yes))?;
        }
    }
    Ok([aligned, unaligned, checksummed, logged].map(Trial::from).into())
}
