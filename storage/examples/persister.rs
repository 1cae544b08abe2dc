//! The storage of a small Raft node: term, vote and entries are durable before the node replies.
//!
//! ```sh
//! cargo run -p hardlog --example persister -- DIR --init   # later runs omit --init
//! ```
//!
//! Each run reopens the log, votes for itself in the next term and saves two commands as a leader.
//! Then, as a follower, it replaces the second one with the next leader's entry. If you kill it at
//! any point, the next run finds every change that it had printed.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use hardlog::{DataLoss, Entry, Log, Options, Result};

/// A Raft node's persistent state.
struct Persister {
    log: Log,
}

impl Persister {
    fn open(dir: &str) -> Result<Self> {
        let (mut log, report) = Log::open(dir, Options::new())?;
        println!("{report}");
        match log.data_loss() {
            None => {}
            // A power cut has torn the last write. If the disk can be trusted, it was never synced.
            // A full disk may refuse the call, which must not stop the start.
            Some(DataLoss::UnprovenTail) => drop(log.acknowledge_loss()),
            Some(_) => {
                let advice = "the log has lost synced data, so this node must not vote";
                return Err(std::io::Error::other(advice).into());
            }
        }
        Ok(Self { log })
    }

    /// Call before granting or requesting a vote.
    fn save_vote(&mut self, term: u64, vote: u64) -> Result<()> {
        self.log.save_vote(term, vote)?;
        self.log.sync()
    }

    /// Call before a leader counts itself toward the quorum for these commands.
    fn save_commands(&mut self, term: u64, commands: &[&'static str]) -> Result<()> {
        let ticket = self.log.append_commands(term, commands.iter().copied())?;
        self.log.syncer().wait(ticket)
    }

    /// Call before a follower replies to AppendEntries. Conflicting entries are replaced in one
    /// atomic batch.
    fn save_entries(&mut self, from_leader: Vec<Entry>) -> Result<()> {
        let ticket = self.log.write(&self.log.reconcile(from_leader))?;
        self.log.syncer().wait(ticket)
    }
}

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run() -> Result<()> {
    let dir = std::env::args().nth(1).expect("usage: persister DIR [--init]");
    // Create the log only on a node's first start. A missing log must otherwise be an error.
    if std::env::args().any(|arg| arg == "--init") {
        Log::create(&dir, Options::new())?.close()?;
    }
    let mut node = Persister::open(&dir)?;
    for entry in node.log.entries(node.log.first_log_index()..node.log.next_log_index(), u64::MAX) {
        let entry = entry?;
        println!("found {} of term {}: {:?}", entry.id.index, entry.id.term, entry.payload);
    }

    let term = node.log.hard_state().term + 1;
    node.save_vote(term, 1)?;
    println!("term {term}: voted for node 1");

    let first = node.log.next_log_index();
    node.save_commands(term, &["set x 1", "set y 2"])?;
    println!("leader: saved entries {first} and {}", first + 1);
    node.log.save_commit(first)?; // needs no sync, because a leader sends it again

    // The next leader never received the second command.
    let term = term + 1;
    node.log.save_term(term)?;
    node.save_entries(vec![
        Entry::new(first, term - 1, "set x 1"),
        Entry::new(first + 1, term, "set z 3"),
    ])?;
    println!("follower: entry {} now has term {term}", first + 1);
    node.log.close()
}
