//! Runs one operation through one interface, so that `run` can measure it as a whole process.
//!
//! All interfaces store the same entries. `write` creates the directory that the others need.

#![expect(clippy::print_stderr, reason = "it reports errors to the person who runs it")]

mod native;
mod openraft_store;
mod raft_node;
mod raft_rs;

use std::{error::Error, ops::Range, path::Path, process::ExitCode};

const USAGE: &str = "usage: interfaces INTERFACE write|open|read DIR ENTRIES; see the script `run`";
const ENTRY_LEN: usize = 200;
/// The entries, or the groups, of one synced write.
const BATCH_LEN: u64 = 32;
/// The entries of one read.
const RANGE_LEN: u64 = 50;
/// The entries of each group, where there are groups.
const GROUP_LEN: u64 = 100;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Write,
    Open,
    /// Opens the directory, and reads every entry.
    Read,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    run(&args)
        .inspect_err(|error| eprintln!("{error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run(args: &[&str]) -> Result {
    let [interface, operation, dir, count] = *args else { return Err(USAGE.into()) };
    let operation = match operation {
        "write" => Operation::Write,
        "open" => Operation::Open,
        "read" => Operation::Read,
        _ => return Err(USAGE.into()),
    };
    let run: fn(Operation, &Path, u64) -> Result = match interface {
        "log" => native::log,
        "groups" => native::groups,
        "raft-rs" => raft_rs::log,
        "raft-rs-groups" => raft_rs::groups,
        "openraft" => openraft_store::log,
        "raft" => raft_node::node,
        _ => return Err(USAGE.into()),
    };
    run(operation, Path::new(dir), count.parse()?)
}

/// Divides the numbers from 1 to `count` into ranges of `len`.
fn ranges(count: u64, len: u64) -> impl Iterator<Item = Range<u64>> {
    (0..count.div_ceil(len)).map(move |at| 1 + at * len..1 + count.min((at + 1) * len))
}

/// The command of every entry. No log compresses it.
fn command() -> &'static str {
    static BYTES: [u8; ENTRY_LEN] = [b'x'; ENTRY_LEN];
    str::from_utf8(&BYTES).expect("it is ASCII")
}

/// Fails unless a read of `range` has returned `len` entries.
fn check_len(range: &Range<u64>, len: usize) -> Result {
    let is_whole = len as u64 == range.end - range.start;
    if is_whole {
        Ok(())
    } else {
        Err(format!("a read of {range:?} returned {len} entries").into())
    }
}
