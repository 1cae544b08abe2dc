//! The demonstration. It kills three processes one by one and then all at once, while a client
//! writes. It then corrupts an entry in one node's log.

use std::{
    cmp::Reverse,
    error::Error,
    fs, io,
    mem::DropGuard,
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use hardlog::{
    fs::DiskFs,
    inspect::{self, Severity, VerifyOptions},
};
use tokio::{net::TcpSocket, time::sleep};

use crate::{
    network::{Request, ask},
    store::Set,
};

/// A node's process, which is killed on drop.
type Running = DropGuard<Child, fn(Child)>;

/// Sends SIGKILL, so the node cannot clean up. The system releases its directory lock.
fn kill_node(node: &mut Child) -> io::Result<()> {
    node.kill()?;
    node.wait().map(drop)
}

fn start(index: usize, dir: &Path, addrs: &[SocketAddr]) -> io::Result<Running> {
    let list: Vec<String> = addrs.iter().map(SocketAddr::to_string).collect();
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["node", &(index + 1).to_string()]);
    command.arg(dir.join(format!("n{}", index + 1))).arg(list.join(","));
    Ok(Running::new(command.stderr(Stdio::null()).spawn()?, |mut node| drop(kill_node(&mut node))))
}

#[expect(clippy::print_stdout, reason = "a program")]
pub(crate) async fn run(dir: &Path) -> Result<(), Box<dyn Error>> {
    // These sockets are bound but never listen. They reserve each node's port while it is down.
    let reserve = |_| {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
        Ok::<_, io::Error>(socket)
    };
    let reserved = (0..3).map(reserve).collect::<io::Result<Vec<_>>>()?;
    let addrs = reserved.iter().map(|s| s.local_addr()).collect::<io::Result<Vec<_>>>()?;
    (1..=3).try_for_each(|id| crate::node::init(&dir.join(format!("n{id}"))))?;
    let mut nodes = (0..3).map(|i| start(i, dir, &addrs)).collect::<io::Result<Vec<_>>>()?;
    println!("three nodes at {addrs:?}, their logs in {}", dir.display());

    let run = std::process::id();
    let written = AtomicU64::new(0);
    let write = async {
        loop {
            let n = written.load(Ordering::Relaxed);
            let set = Set { key: format!("{run}-{n}"), value: n.to_string() };
            match ask(&addrs, Request::Set(set)).await {
                Ok(()) => written.store(n + 1, Ordering::Relaxed),
                Err(e) => break e,
            }
        }
    };
    let kill = async {
        // Kills one node six times and then all nodes, each time while a write is in progress.
        for victims in [&[0][..], &[1], &[2], &[0], &[1], &[2], &[0, 1, 2]] {
            let before = written.load(Ordering::Relaxed);
            while written.load(Ordering::Relaxed) < before + 40 {
                sleep(Duration::from_millis(1)).await;
            }
            victims.iter().try_for_each(|victim| kill_node(&mut nodes[*victim]))?;
            println!("killed {victims:?} after {} writes", written.load(Ordering::Relaxed));
            for &victim in victims {
                nodes[victim] = start(victim, dir, &addrs)?;
            }
        }
        Ok::<_, io::Error>(())
    };
    tokio::select! {
        failed = write => return Err(failed.into()),
        killed = kill => killed?,
    }
    let written = written.into_inner();
    for n in 0..written {
        let found: Option<String> = ask(&addrs, Request::Get(format!("{run}-{n}"))).await?;
        if found != Some(n.to_string()) {
            return Err(format!("write {n} was acknowledged and is lost: {found:?}").into());
        }
    }
    println!("all {written} acknowledged writes survived");

    let dir = dir.join("n1");
    kill_node(&mut nodes[0])?;
    corrupt(&dir, &format!("{run}-{}", written - 20))?;
    if !is_damaged(&dir)? {
        return Err("verification did not detect the flipped bit".into());
    }
    nodes[0] = start(0, &dir.with_file_name(""), &addrs)?;
    for _ in 0..200 {
        if !is_damaged(&dir)? {
            println!("node 1 repaired a corrupt entry from a peer");
            return Ok(());
        }
        sleep(Duration::from_millis(50)).await;
    }
    Err("node 1 did not repair its log".into())
}

/// Flips a bit in the entry that contains `key`, in the newest segment that has it.
fn corrupt(dir: &Path, key: &str) -> Result<(), Box<dyn Error>> {
    let mut files = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| file.path().extension().is_some_and(|extension| extension == "wal"));
    files.sort_by_key(|file| Reverse(file.file_name()));
    for file in files {
        let mut bytes = fs::read(file.path())?;
        if let Some(at) = bytes.windows(key.len()).rposition(|window| window == key.as_bytes()) {
            bytes[at] ^= 1;
            return Ok(fs::write(file.path(), bytes)?);
        }
    }
    Err(format!("{key} is not in the log").into())
}

/// Whether verification finds corruption in live data. The log may be open.
fn is_damaged(dir: &Path) -> hardlog::Result<bool> {
    let report = inspect::verify(&DiskFs::new(dir), VerifyOptions::new(), &mut |_| {})?;
    Ok(report.count(Severity::Error) > 0)
}
