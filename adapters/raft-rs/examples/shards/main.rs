//! A sharded key-value store on raft-rs and hardlog.
//!
//! Each shard is a Raft group that owns a key range and has a member in each of three processes.
//! The shards of a process share one log directory and its syncs. `node` implements a process, and
//! `network` the messages.
//!
//! This file contains the demonstration. It starts three nodes, writes, splits a shard, kills nodes
//! with SIGKILL, and checks every acknowledged write. With arguments, it runs one node or a client;
//! see [`USAGE`].

mod network;
pub(crate) mod node;

use std::{
    env,
    mem::DropGuard,
    path::Path,
    process::{self, Child, Command, Stdio},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

pub(crate) use network::ask;
use node::NODES;

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: shards                      the demonstration
       shards DIR init             create the logs of a new store in DIR
       shards DIR ID               run node 1, 2 or 3 until standard input closes
       shards DIR set KEY VALUE    send a request to the nodes in DIR
       shards DIR get KEY
       shards DIR split KEY SHARD  move a shard's keys from KEY on to the new shard SHARD";
const CLIENTS: usize = 8;
/// Writes per client.
const WRITES: usize = 60;

/// The process of a node. Dropping it sends SIGKILL, so the node cannot clean up.
pub(crate) type Process = DropGuard<Child, fn(Child)>;

/// The process exits when its standard input closes, so it never outlives its parent.
pub(crate) fn spawn(command: &mut Command) -> Result<Process> {
    let child = command.stdin(Stdio::piped()).spawn()?;
    Ok(Process::new(child, |mut child| drop(child.kill().and_then(|()| child.wait()))))
}

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "a program")]
fn main() -> Result {
    let args: Vec<String> = env::args().skip(1).collect();
    match &args[..] {
        [] => {
            let (program, dir) = (env::current_exe()?, tempfile::tempdir()?);
            demonstrate(dir.path(), |id| {
                spawn(Command::new(&program).arg(dir.path()).arg(id.to_string()))
            })
        }
        [dir, command] if command == "init" => init(Path::new(dir)),
        [dir, id] if NODES.iter().any(|node| node.to_string() == *id) => {
            node::run(Path::new(dir), id.parse()?)
        }
        [dir, request @ ..] if request.len() > 1 => {
            println!("{}", ask(Path::new(dir), &request.join(" "))?);
            Ok(())
        }
        _ => {
            eprintln!("{USAGE}");
            process::exit(2)
        }
    }
}

fn init(dir: &Path) -> Result {
    NODES.iter().try_for_each(|id| node::init(&dir.join(id.to_string())))
}

#[expect(clippy::print_stdout, reason = "a program")]
pub(crate) fn demonstrate(dir: &Path, start: impl Fn(u64) -> Result<Process>) -> Result {
    init(dir)?;
    let mut nodes = [Some(start(1)?), Some(start(2)?), Some(start(3)?)];
    println!("three nodes with three shards are up");

    let written = AtomicUsize::new(0);
    let wait_for = |count| {
        let deadline = Instant::now() + Duration::from_secs(60);
        while written.load(Ordering::Relaxed) < count {
            if Instant::now() > deadline {
                return Err("writes made no progress for 60 s");
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    };
    thread::scope(|scope| {
        let writers = scope.spawn(|| {
            for_each_key(|key| {
                // After any other answer the outcome is unknown, so retry.
                while ask(dir, &format!("set {key} value-of-{key}"))? != "ok" {}
                written.fetch_add(1, Ordering::Relaxed);
                Ok(())
            })
        });
        wait_for(80)?;
        while ask(dir, "split d 4")? != "ok" {}
        println!("shard 1 has split: the keys from d on are in shard 4 now");
        wait_for(160)?;
        nodes[0] = None;
        println!("node 1 is killed");
        wait_for(240)?;
        nodes[0] = Some(start(1)?);
        println!("node 1 is back");
        wait_for(320)?;
        nodes = [None, None, None];
        nodes = [Some(start(1)?), Some(start(2)?), Some(start(3)?)];
        println!("all three nodes were killed at once, and are back");
        writers.join().map_err(|_| "a writer panicked")?
    })?;

    // Any two nodes must be able to serve every write.
    nodes[1] = None;
    for_each_key(|key| {
        loop {
            let answer = ask(dir, &format!("get {key}"))?;
            if answer == format!("value value-of-{key}") {
                return Ok(());
            } else if answer.starts_with("value") {
                return Err(format!("{key} was acknowledged and is lost: {answer}").into());
            }
        }
    })?;
    println!("all {} acknowledged writes survived, in four shards", written.into_inner());
    Ok(())
}

/// Calls `work` on several threads, with keys that are spread over all shards.
fn for_each_key(work: impl Fn(&str) -> Result + Sync) -> Result {
    let client = |client| {
        (0..WRITES).try_for_each(|n| {
            let letter = char::from(b"adgjmpsvy"[n % 9]);
            work(&format!("{letter}-{client}-{n}"))
        })
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|n| scope.spawn(move || client(n))).collect();
        clients.into_iter().try_for_each(|client| client.join().map_err(|_| "a client panicked")?)
    })
}
