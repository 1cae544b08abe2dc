//! Group commit: many threads each wait for their entry, and share writes and syncs.
//!
//! ```sh
//! cargo run --release -p hardlog --example group_commit -- DIR --init   # later runs omit --init
//! ```

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::{
    thread,
    time::{Duration, Instant},
};

use hardlog::{Log, Options, Result, types::Appender};

const WRITES: u32 = 200;

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run() -> Result<()> {
    let dir = std::env::args().nth(1).expect("usage: group_commit DIR [--init]");
    // Create the log only on a node's first start. A missing log must otherwise be an error.
    if std::env::args().any(|arg| arg == "--init") {
        Log::create(&dir, Options::new())?.close()?;
    }
    let (log, _report) = Log::open(&dir, Options::new())?;
    let appender = log.appender();
    for threads in [1, 4, 16, 64] {
        let elapsed = write_from(threads, &appender)?;
        let writes = f64::from(threads * WRITES);
        println!(
            "{threads:>3} threads: {:>8.0} durable writes a second",
            writes / elapsed.as_secs_f64()
        );
    }
    log.close()
}

/// Commits [`WRITES`] entries from each thread and returns the elapsed time.
fn write_from(threads: u32, appender: &Appender) -> Result<Duration> {
    let started = Instant::now();
    thread::scope(|scope| {
        let work = || (0..WRITES).try_for_each(|_| appender.commit("a command").map(drop));
        let running: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        running.into_iter().try_for_each(|thread| thread.join().expect("no thread panicked"))
    })?;
    Ok(started.elapsed())
}
