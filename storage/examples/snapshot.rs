//! Takes a snapshot, trims the log, and restores the state at the next start.
//!
//! ```sh
//! cargo run -p hardlog --example snapshot -- DIR --init   # later runs omit --init
//! ```
//!
//! The state is the sum of all payload lengths. Each run continues from the previous one.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::io::{Read, Write};

use hardlog::{Batch, Entry, Log, Options, Result, types::Index};

/// The state machine, and the last entry that it has applied.
#[derive(Debug, Default)]
struct Sum {
    total: u64,
    applied: Index,
}

impl Sum {
    /// Loads the newest snapshot, if there is one, and applies the entries after it.
    fn restore(log: &Log) -> Result<Self> {
        let mut sum = Self::default();
        if let Some(mark) = log.snapshot_mark() {
            let mut number = [0; 8];
            let mut snapshot = log.snapshots().open(mark.id)?;
            snapshot.read_exact(&mut number)?;
            sum = Self { total: u64::from_le_bytes(number), applied: mark.id.index };
            println!("snapshot of entry {}: {}", sum.applied, sum.total);
        }
        sum.apply(log)?;
        Ok(sum)
    }

    /// Applies the entries after the last applied one.
    fn apply(&mut self, log: &Log) -> Result<()> {
        for entry in log.entries(self.applied + 1..log.next_log_index(), u64::MAX) {
            let entry = entry?;
            self.total += entry.payload.len() as u64;
            self.applied = entry.id.index;
        }
        Ok(())
    }

    /// Writes a snapshot and trims the entries that it covers.
    fn save(&self, log: &mut Log) -> Result<()> {
        let mut snapshot = log.snapshots().begin(log.id_at(self.applied)?, b"")?;
        snapshot.write_all(&self.total.to_le_bytes())?;
        let mark = snapshot.commit()?; // durable, but the log does not refer to it yet
        let mut batch = Batch::new();
        batch.mark_snapshot(mark).trim_prefix(self.applied + 1);
        let ticket = log.write(&batch)?; // the mark and the trim are atomic
        log.syncer().wait(ticket)
    }
}

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run() -> Result<()> {
    let dir = std::env::args().nth(1).expect("usage: snapshot DIR [--init]");
    // Create the log only on a node's first start. A missing log must otherwise be an error.
    if std::env::args().any(|arg| arg == "--init") {
        Log::create(&dir, Options::new())?.close()?;
    }
    let (mut log, _report) = Log::open(&dir, Options::new())?;
    let mut sum = Sum::restore(&log)?;
    println!("restored: {sum:?}");

    let next = log.next_log_index();
    log.append(&[Entry::new(next, 1, "five!"), Entry::new(next + 1, 1, "seven!!")])?;
    log.sync()?;
    sum.apply(&log)?;
    println!("applied:  {sum:?}");

    sum.save(&mut log)?;
    println!("the log begins at {}", log.first_log_index());
    log.close()
}
