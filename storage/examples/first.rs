//! The example in the README. Run it with `--init` the first time.

#![allow(clippy::print_stdout, reason = "an example, which is also built as test code")]

use hardlog::{Log, Options};

fn run() -> hardlog::Result<()> {
    // Create the log only on a node's first start. A missing log must otherwise be an error.
    if std::env::args().any(|arg| arg == "--init") {
        Log::create("data/log", Options::new())?.close()?;
    }
    let (mut log, report) = Log::open("data/log", Options::new())?;
    println!("{report}");

    log.save_vote(1, 1)?; // term 1, node 1
    let x = log.next_log_index();
    let ticket = log.append_commands(1, ["set x 1", "set y 2", "set z 3"])?; // not durable yet
    log.syncer().wait(ticket)?; // durable; concurrent waiters share one sync

    log.trim_tail(x + 2)?; // drops "set z 3", as after a conflict with the leader
    log.trim_prefix(x + 1)?; // drops "set x 1", as after a snapshot
    assert_eq!(log.first_log_index(), x + 1);
    assert_eq!(log.last_log_index(), Some(x + 1));
    assert_eq!(log.at(x + 1)?.payload, "set y 2");
    log.close()
}

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}"); // `{:?}` would hide the cause and the next step
        std::process::exit(1);
    }
}
