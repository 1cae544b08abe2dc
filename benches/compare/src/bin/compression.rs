//! Compares hardlog, with and without compression, with raft-engine on JSON entries.
//!
//! `cargo run --release --bin compression -- [--quick] DIR`
//!
//! One writer syncs every batch, and trims the log so that it stays in steady state. hardlog
//! compresses each batch in blocks, and raft-engine as a whole if it has at least 8 KiB.
//!
//! The trials are short, so the zeros that hardlog writes in the background can count towards the
//! next store, and flatter hardlog. `groups --only sustained --compression yes` waits for them.

use std::{
    io::{self, Write},
    path::Path,
    thread,
    time::Duration,
};

use bytes::Bytes;
use compare::store::{Result, Sync, named};
use hardlog::Options;
use hardlog_benches::{
    contender::{Contender, TRIM_INTERVAL},
    data::Rng,
    rounds::in_turns,
    shape::Shape,
    store::HARDLOG,
    table::{decimal, heading, row, whole},
    trial::{Trial, median_of, median_ratio},
};

const NAMES: [&str; 3] = ["raft-engine", "hardlog, compressed", "hardlog, plain"];
const ROUNDS: usize = 5;
const SHAPES: [Shape; 3] = [
    Shape { count: 1, len: 64 << 10 },
    Shape { count: 16, len: 4 << 10 },
    Shape { count: 64, len: 256 },
];
/// The number of different batches of each shape.
const BATCHES: usize = 64;

fn create(contender: usize, dir: &Path) -> Result<Contender> {
    let kind = named(NAMES[contender]).unwrap_or(HARDLOG);
    Contender::create(&kind, dir, &Options::new().compression(contender == 1), Some(TRIM_INTERVAL))
}

fn batches(shape: Shape) -> Vec<Vec<Bytes>> {
    let mut rng = Rng::new(5);
    (0..BATCHES).map(|_| (0..shape.count).map(|_| rng.json(shape.len)).collect()).collect()
}

/// Gives each log one trial per round, rotating which one runs first.
fn measure(
    logs: &[Contender],
    shape: Shape,
    dir: &Path,
    span: Duration,
) -> Result<[Vec<Trial>; 3]> {
    let batches = batches(shape);
    let mut batches = batches.iter().cycle();
    in_turns(ROUNDS, |contender| {
        let log = &logs[contender];
        let write = || log.append(batches.next().ok_or("there are no batches")?, Sync::Yes);
        let trial = Trial::run(dir, span, write)?;
        // A trial is shorter than raft-engine's purge interval.
        log.reclaim()?;
        thread::sleep(span / 5);
        Ok(trial)
    })
}

fn main() -> Result<()> {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    // The full run fills each log until it has reclaimed files, even after compression.
    let (span, fills, dir) = match args.as_slice() {
        [dir] if !dir.as_encoded_bytes().starts_with(b"-") => (Duration::from_millis(500), 16, dir),
        [flag, dir] if flag == "--quick" => (Duration::from_millis(50), 1, dir),
        _ => return Err("usage: compression [--quick] DIR".into()),
    };
    let (scratch, filling) = (tempfile::tempdir_in(dir)?, batches(SHAPES[0]));
    let mut logs = Vec::new();
    for contender in 0..NAMES.len() {
        let log = create(contender, &scratch.path().join(contender.to_string()))?;
        for _ in 0..fills {
            let mut batches =
                filling.iter().cycle().take(usize::try_from(TRIM_INTERVAL)? / SHAPES[0].bytes());
            batches.try_for_each(|batch| log.append(batch, Sync::Yes))?;
            log.reclaim()?;
        }
        logs.push(log);
    }
    let mut out = io::stdout();
    let columns = ["writes/s", "÷ raft-engine", "device bytes ÷ payload", "÷ raft-engine"];
    writeln!(out, "{}", heading(&["JSON entries", "store"], &columns))?;
    for shape in SHAPES {
        let all = measure(&logs, shape, scratch.path(), span)?;
        let bytes = |trial: &Trial| trial.device_per_write(|device| device.bytes);
        for (name, trials) in NAMES.iter().zip(&all) {
            let cells = [
                whole(median_of(trials, Trial::rate)),
                decimal(median_ratio(trials, &all[0], Trial::rate)),
                decimal(median_of(trials, bytes) / shape.bytes() as f64),
                decimal(median_ratio(trials, &all[0], bytes)),
            ];
            writeln!(out, "{}", row(&[&shape.to_string(), name], &cells))?;
        }
    }
    Ok(())
}
