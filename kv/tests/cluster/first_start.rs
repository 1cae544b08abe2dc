//! `create` works for a node's first start only, wherever it is set.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Command, Stdio},
};

use hardlog_effort::KillOnDrop;
use hardlog_kv::{client::Client, resp::Reply};

use crate::{
    harness::{PROGRAM, TIMEOUT, temp_dir, write_with_retry},
    members::free,
};

/// A single node. It stops when its standard input is closed, which `Command::output` does at once.
fn serve(root: &Path, address: SocketAddr, flags: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.current_dir(root).args(["serve", "--id=1", "--dir=log", "--segment=4"]);
    command.arg(format!("--peers=1={address}@0")).arg("--stop-with-stdin").args(flags);
    command
}

fn run(mut command: Command) -> KillOnDrop {
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    KillOnDrop(command.spawn().unwrap())
}

fn assert_fails(command: &mut Command, why: &str) {
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && text.contains(why), "{command:?}: {text}");
}

#[test]
fn a_failed_first_start_can_be_repeated_and_a_successful_one_cannot() {
    let (root, address) = (temp_dir(), SocketAddr::from(([127, 0, 0, 1], free())));
    let serve = |flags: &[&str]| serve(root.path(), address, flags);
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    for port in ["listen", "raft-listen", "http"] {
        let taken = format!("--{port}={}", other.local_addr().unwrap());
        assert_fails(&mut serve(&["--create", &taken]), "cannot listen");
        assert!(!root.path().join("log").exists(), "{port}");
    }
    let node = run(serve(&["--create"]));
    write_with_retry(&mut Client::new(vec![address], TIMEOUT), &["SET", "paid", "yes"]);
    drop(node);

    fs::write(root.path().join("node.toml"), "create = true").unwrap();
    for flags in [&["--create"][..], &["--create", "--join"], &["--config=node.toml"]] {
        assert_fails(&mut serve(flags), "already used");
    }
    assert_fails(serve(&[]).env("HARDLOG_KV_CREATE", "true"), "already used");

    fs::rename(root.path().join("log"), root.path().join("unmounted")).unwrap();
    assert_fails(&mut serve(&["--join", "--abstain"]), "holds no log");
    fs::rename(root.path().join("unmounted"), root.path().join("log")).unwrap();
    let _node = run(serve(&[]));
    let reply = Client::new(vec![address], TIMEOUT).call(&["GET", "paid"]);
    assert_eq!(reply.unwrap(), Reply::text("yes"));
}
