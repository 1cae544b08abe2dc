//! A sharded key-value store of three processes on openraft and hardlog.
//!
//! Each shard is a Raft group that owns a key range and has a member in every process. The shards
//! of a process share one log directory, its syncs, and the connections. `store` defines a shard's
//! state, `node` one process, and `network` the messages.
//!
//! This file contains the demonstration. It starts three nodes, writes, splits a shard, kills nodes
//! with SIGKILL, and checks every acknowledged write.

mod network;
mod node;
mod store;

use std::{
    env,
    error::Error,
    io,
    mem::DropGuard,
    net::SocketAddr,
    path::Path,
    process::{self, Command as Program, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::{net::TcpSocket, time::sleep};

use crate::{
    network::{Request, ask_leader},
    store::Command,
};

const USAGE: &str = "usage:
                                   the demonstration
  init DIR                         create the logs of a new node
  node ID DIR ADDR,ADDR,ADDR       run node ID (1 to 3) of the store at these addresses
  set ADDR,ADDR,ADDR KEY VALUE     write
  get ADDR,ADDR,ADDR KEY           read
  split ADDR,ADDR,ADDR KEY SHARD   move a shard's keys from KEY on to the new shard SHARD";

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

fn addrs(list: &str) -> Result<Vec<SocketAddr>> {
    Ok(list.split(',').map(str::parse).collect::<std::result::Result<_, _>>()?)
}

#[tokio::main(flavor = "current_thread")]
#[expect(clippy::print_stdout, clippy::print_stderr, reason = "a program")]
async fn main() -> Result {
    let args: Vec<String> = env::args().skip(1).collect();
    let command = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => return demonstrate(tempfile::tempdir()?.path()).await,
        ["init", dir] => return node::init(Path::new(dir)),
        ["node", id, dir, list] => return node::run(id.parse()?, dir, &addrs(list)?).await,
        ["get", list, key] => {
            let value: Option<String> =
                ask_leader(&addrs(list)?, Request::Get(key.to_owned())).await?;
            println!("{}", value.unwrap_or_default());
            return Ok(());
        }
        ["set", _, key, value] => Command::Set { key: key.to_owned(), value: value.to_owned() },
        ["split", _, at, child] => Command::Split { at: at.to_owned(), child: child.parse()? },
        _ => {
            eprintln!("{USAGE}");
            process::exit(2)
        }
    };
    Ok(ask_leader(&addrs(&args[1])?, Request::Do(command)).await?)
}

/// Starts a node. Dropping the result sends SIGKILL, so the node cannot clean up.
fn start(id: usize, dir: &Path, addrs: &[SocketAddr]) -> io::Result<impl Drop + use<>> {
    let list: Vec<String> = addrs.iter().map(SocketAddr::to_string).collect();
    let mut program = Program::new(env::current_exe()?);
    program.args(["node", &id.to_string()]).arg(dir.join(id.to_string())).arg(list.join(","));
    let child = program.stderr(Stdio::null()).spawn()?;
    Ok(DropGuard::new(child, |mut child| drop(child.kill().and_then(|()| child.wait()))))
}

#[expect(clippy::print_stdout, reason = "a program")]
async fn demonstrate(dir: &Path) -> Result {
    // These sockets are bound but never listen. They reserve each node's port while it is down.
    let reserve = |_| {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
        Ok::<_, io::Error>(socket)
    };
    let reserved = (0..3).map(reserve).collect::<io::Result<Vec<_>>>()?;
    let addrs = reserved.iter().map(TcpSocket::local_addr).collect::<io::Result<Vec<_>>>()?;
    let start_all = || (1..=3).map(|id| start(id, dir, &addrs)).collect::<io::Result<Vec<_>>>();
    (1..=3).try_for_each(|id| node::init(&dir.join(id.to_string())))?;
    let mut nodes = start_all()?;
    println!("three nodes with three shards are up");

    let written = AtomicU64::new(0);
    let write = async {
        loop {
            let n = written.load(Ordering::Relaxed);
            let set = Command::Set { key: key(n), value: n.to_string() };
            match ask_leader(&addrs, Request::Do(set)).await {
                Ok(()) => written.store(n + 1, Ordering::Relaxed),
                Err(e) => break e,
            }
        }
    };
    let more = async |count| {
        let until = written.load(Ordering::Relaxed) + count;
        while written.load(Ordering::Relaxed) < until {
            sleep(Duration::from_millis(1)).await;
        }
    };
    let disturb = async {
        more(30).await;
        let split = Command::Split { at: "d".to_owned(), child: 4 };
        ask_leader::<()>(&addrs, Request::Do(split)).await?;
        println!("shard 1 has split: the keys from d on are in shard 4 now");
        more(30).await;
        drop(nodes.remove(0));
        println!("node 1 is killed");
        more(30).await;
        nodes.insert(0, start(1, dir, &addrs)?);
        println!("node 1 is back");
        more(30).await;
        nodes.clear();
        nodes = start_all()?;
        println!("all three nodes were killed at once, and are back");
        more(30).await;
        Ok::<_, io::Error>(())
    };
    tokio::select! {
        failed = write => return Err(failed.into()),
        done = disturb => done?,
    }

    // Any two nodes must be able to serve every write.
    drop(nodes.remove(1));
    let written = written.into_inner();
    for n in 0..written {
        let found: Option<String> = ask_leader(&addrs, Request::Get(key(n))).await?;
        if found != Some(n.to_string()) {
            return Err(format!("{} was acknowledged and is lost: {found:?}", key(n)).into());
        }
    }
    println!("all {written} acknowledged writes survived, in four shards");
    Ok(())
}

/// Returns keys that are spread over all shards.
fn key(n: u64) -> String {
    let letter = ["a", "d", "g", "j", "m", "p", "s", "v", "y"][usize::try_from(n % 9).unwrap_or(0)];
    format!("{letter}-{n}")
}
