//! The example from the README. Each run appends to the same log.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use hardlog::{Log, Options};

fn main() -> hardlog::Result<()> {
    // Opens the log, or begins one, and says what it has found.
    let (mut log, report) = Log::open("data/log", Options::new().create_if_missing(true))?;
    println!("{report}");

    let next = log.next_log_index();
    log.save_vote(1, 1)?; // in term 1, for node 1
    let ticket = log.append_commands(1, ["set x 1", "set y 2"])?; // visible, not durable yet
    log.syncer().wait(ticket)?; // durable, and all before it; many threads share one sync

    let reader = log.reader(); // for any number of threads
    assert_eq!(reader.at(next + 1)?.payload, "set y 2");
    log.close()
}
