//! A write-ahead log without Raft, as in `docs/without-raft.md`.
//!
//! ```sh
//! cargo run -p hardlog --example without_raft -- DIR --init   # later runs omit --init
//! cargo run -p hardlog --example without_raft -- DIR --backup COPY
//! ```
//!
//! Each run replays the record that the previous one has left, and appends two more.

#![allow(clippy::print_stdout, reason = "an example, which is also built as test code")]

use hardlog::{DataLoss, Log, Options, backup::backup, fs::DiskFs, inspect::Outcome};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn run(dir: &str, init: bool, backup_dir: Option<&str>) -> Result<()> {
    if init {
        Log::create(dir, Options::new())?.close()?;
    }
    let (mut log, report) = Log::open(dir, Options::new())?;
    println!("{report}");
    match log.data_loss() {
        None => {}
        // The open dropped a torn write. Continue even if a full disk refuses this call.
        Some(DataLoss::UnprovenTail) => drop(log.acknowledge_loss()),
        _ => Err(format!("synced records may be missing; run wal-tool verify {dir}"))?,
    }

    // Replay the records that were not trimmed. The range can start at any of them, and the
    // second argument limits their bytes.
    for entry in log.entries(log.first_log_index()..log.next_log_index(), u64::MAX) {
        let entry = entry?;
        println!("replay {}: {:?}", entry.id.index, entry.payload);
    }

    let index = log.next_log_index();
    log.append_commands(0, ["put a 1", "put b 2"])?; // at `index` and `index + 1`, with term 0
    log.sync()?; // durable, so the client can be answered

    // Once your own files durably hold the effect of all records up to `index`, drop those.
    log.trim_prefix(index + 1)?;

    if let Some(backup_dir) = backup_dir {
        let copy = backup(&DiskFs::new(dir), &DiskFs::new(backup_dir), &mut |_file| {})?;
        if !matches!(copy.report.outcome_as_copy(), Outcome::Clean | Outcome::Heals) {
            return Err(format!("the log is damaged: {}", copy.report).into());
        }
    }
    Ok(log.close()?)
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args[..] {
        [dir] => run(dir, false, None),
        [dir, "--init"] => run(dir, true, None),
        [dir, "--backup", backup_dir] => run(dir, false, Some(backup_dir)),
        _ => Err("usage: without_raft DIR [--init | --backup COPY]".into()),
    };
    if let Err(error) = result {
        eprintln!("{error}");
        std::process::exit(1);
    }
}
