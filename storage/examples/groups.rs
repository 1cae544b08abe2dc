//! Many Raft groups in one process, with one log each in a shared directory.
//!
//! ```sh
//! cargo run -p hardlog --example groups -- DIR --init   # later runs omit --init
//! ```

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use hardlog::{Batch, Entry, Groups, Options, Result};

/// The application chooses the keys, such as region, shard or tenant ids.
const LEFT: u64 = 7;
const RIGHT: u64 = 8;

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run() -> Result<()> {
    let dir = std::env::args().nth(1).expect("usage: groups DIR [--init]");
    // Create the directory and add a group only for a member that has never voted. A missing one
    // must otherwise be an error.
    if std::env::args().any(|arg| arg == "--init") {
        let groups = Groups::create(&dir, Options::new())?;
        groups.add_all([LEFT, RIGHT])?;
        groups.close()?;
    }

    // All groups write to the same file, so one sync serves all of them.
    let (groups, _report) = Groups::open(&dir, Options::new())?;
    let (mut left, mut right) = (groups.get(LEFT)?, groups.get(RIGHT)?);

    // Each handle is an ordinary `Log`, with independent entries, votes and snapshots.
    left.append(&[Entry::new(left.next_log_index(), 1, "set a 1")])?;

    // A shard split changes two groups. After a crash, both batches are present or neither is.
    let (mut shrink, mut grow) = (Batch::new(), Batch::new());
    shrink.append([Entry::new(left.next_log_index(), 1, "give m..z away")]);
    grow.append([Entry::new(right.next_log_index(), 1, "take m..z")]);
    let ticket = groups.write([(&mut left, &shrink), (&mut right, &grow)])?;

    // Acknowledge only after this returns. It also covers earlier writes of all other groups.
    right.syncer().wait(ticket)?;

    drop((left, right));
    groups.close()?;

    let (groups, report) = Groups::open(&dir, Options::new())?;
    println!("{report}");
    for group in groups.list() {
        let log = groups.get(group.key)?;
        for entry in log.entries(group.window.0..group.window.1, u64::MAX) {
            let entry = entry?;
            println!("group {}, entry {}: {:?}", group.key, entry.index(), entry.payload);
        }
    }

    // Removal fails while the group's handle exists. The key can be added again as an empty group.
    groups.remove(RIGHT)?;
    groups.close()
}
