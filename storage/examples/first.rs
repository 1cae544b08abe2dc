//! The example in the README. Run it with `--init` the first time.

#![expect(clippy::print_stdout, reason = "an example")]

use hardlog::{Log, Options};

fn main() -> hardlog::Result<()> {
    // Create the log only on a node's first start. A missing log must otherwise be an error.
    if std::env::args().any(|arg| arg == "--init") {
        Log::create("data/log", Options::new())?.close()?;
    }
    let (mut log, report) = Log::open("data/log", Options::new())?;
    println!("{report}");

    log.save_vote(1, 1)?; // term 1, node 1
    let ticket = log.append_commands(1, ["set x 1", "set y 2"])?; // visible, but not durable yet
    log.syncer().wait(ticket)?; // durable; concurrent waiters share one sync
    assert_eq!(log.at(log.next_log_index() - 1)?.payload, "set y 2");
    log.close()
}
