//! Measures how the chunk size used to zero-fill a raw file affects later synced writes to it.
//!
//! Linux caches a file in folios whose size follows the writes that first filled it, and each sync
//! walks the dirty folios. The output calls these chunks "pieces".

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::Path,
};

use super::Plan;
use crate::{
    shape::Shape,
    stats::{Samples, median},
    table::{Figure, Target, time},
    trial::cool_down,
};

const CHUNK_SIZES: [usize; 5] = [4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20];
/// The index in [`CHUNK_SIZES`] of the chunk size that the log uses. The others are compared with
/// it.
const LOG_CHUNK_SIZE_INDEX: usize = 2;
/// The size of each file in bytes.
const LEN: u64 = 32 << 20;
/// Overhead added to each write to imitate the log's batch header, so that writes start at
/// unaligned offsets. Like the log, the benchmark also pads each write to the end of its page.
const HEADER_LEN: usize = 96;
const PAGE: u64 = 4096;
/// The number of consecutive writes to one file before switching to the next.
const WRITES_PER_FILE: usize = 4;

/// Measures every batch shape against every chunk size.
#[must_use]
pub fn pieces(plan: &Plan) -> Vec<Figure> {
    let dir = plan.scratch();
    let make = |len: &usize| filled(&dir.path().join(len.to_string()), *len);
    let files: Vec<File> = CHUNK_SIZES
        .iter()
        .map(make)
        .collect::<io::Result<_>>()
        .expect("creating the test files should succeed");
    plan.shapes.iter().flat_map(|&shape| of(plan, shape, &files)).collect()
}

fn filled(path: &Path, piece: usize) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
    let zeros = vec![0; piece];
    for at in (0..LEN).step_by(piece) {
        file.write_all_at(&zeros, at)?;
    }
    file.sync_all()?;
    Ok(file)
}

fn of(plan: &Plan, shape: Shape, files: &[File]) -> Vec<Figure> {
    let bytes = vec![
        7;
        shape.bytes()
            + HEADER_LEN
            + 2 * usize::try_from(PAGE).expect("the page size fits in usize")
    ];
    let (mut at, mut all) = ([0; CHUNK_SIZES.len()], vec![Vec::new(); CHUNK_SIZES.len()]);
    for _ in 0..plan.rounds {
        cool_down();
        let mut round = vec![Samples::default(); CHUNK_SIZES.len()];
        let started = std::time::Instant::now();
        while started.elapsed() < plan.span() {
            for (file, (at, took)) in files.iter().zip(at.iter_mut().zip(&mut round)) {
                for _ in 0..WRITES_PER_FILE {
                    took.time(|| write(file, at, shape, &bytes))
                        .expect("benchmark I/O should succeed");
                }
            }
        }
        all.iter_mut().zip(round).for_each(|(all, took)| all.push(took.percentile(0.5)));
    }
    let took: Vec<f64> = all.into_iter().map(median).collect();
    let figure = |(piece, took_by): (&usize, &f64)| Figure {
        name: format!("{shape} + sync, file in pieces of {}: p50", Shape { count: 1, len: *piece }),
        engine: "–".into(),
        raw: time(*took_by),
        value: took_by / took[LOG_CHUNK_SIZE_INDEX],
        unit: "×",
        target: Target::ReportOnly,
    };
    CHUNK_SIZES.iter().zip(&took).map(figure).collect()
}

/// Writes at `at`, pads to a page boundary as the log does in a recycled segment, and syncs.
fn write(file: &File, at: &mut u64, shape: Shape, bytes: &[u8]) -> io::Result<()> {
    let mut end = *at + (shape.bytes() + HEADER_LEN) as u64;
    if end.next_multiple_of(PAGE) > LEN {
        (end, *at) = (end - *at, 0);
    }
    let len =
        usize::try_from(end.next_multiple_of(PAGE) - *at).expect("a write length fits in usize");
    file.write_all_at(&bytes[..len], *at)?;
    *at = end;
    file.sync_data()
}
