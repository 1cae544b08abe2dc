//! Tests a node whose disk is full while it repairs its log from peers.

use std::{
    fs,
    process::{Command, Stdio},
};

use hardlog::{fs::DiskFs, inspect, internal::layout::segment_name};
use hardlog_effort::{KillOnDrop, skipped};

use crate::harness::{PROGRAM, TestCluster, info, until, write_with_retry};

#[test]
fn a_repair_waits_for_disk_space_and_descriptors() {
    if Command::new("prlimit").arg("--version").output().is_err() {
        return skipped("prlimit (util-linux has it)");
    }
    let mut cluster = TestCluster::start_with(&["--segment=4"]);
    let mut client = cluster.client();
    for n in 0..60 {
        write_with_retry(
            &mut client,
            &["SET", &format!("key-{n}"), &format!("{n:08} ").repeat(20_000)],
        );
    }
    cluster.settle();
    cluster.nodes.kill(2).unwrap();
    let dir = cluster.nodes.node_dir(2);
    let segments = inspect::list_files(&DiskFs::new(&dir)).unwrap().segments;
    fs::remove_file(dir.join(segment_name(*segments.keys().nth(1).unwrap()))).unwrap();

    // Limit files to less than a segment. The log treats the resulting error as a full disk.
    let limits = "trap '' XFSZ; ulimit -S -f 2000; exec \"$0\" \"$@\"";
    let output = cluster.nodes.node_output(2);
    let out = fs::File::options().append(true).open(&output).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", limits, PROGRAM]).args(cluster.nodes.serve_arguments(2));
    let node = command.stdin(Stdio::null()).stdout(out.try_clone().unwrap()).stderr(out).spawn();
    let mut node = KillOnDrop(node.unwrap());
    until("the full-disk message", || {
        assert!(node.0.try_wait().unwrap().is_none(), "{}", fs::read_to_string(&output).unwrap());
        fs::read_to_string(&output).unwrap().contains("waiting for space").then_some(())
    });
    // The repair starts before the node listens for clients.
    assert_eq!(until("the node", || info(cluster.address(2), "standing")), "patient");
    let process = node.0.id().to_string();
    let set_limit = |limit| {
        assert!(
            Command::new("prlimit").args(["--pid", &process, limit]).status().unwrap().success()
        );
    };
    set_limit("--nofile=3:");
    set_limit("--fsize=unlimited:");
    until("the message about descriptors", || {
        let text = fs::read_to_string(&output).unwrap();
        assert!(node.0.try_wait().unwrap().is_none(), "{text}");
        text.contains("to continue the recovery").then_some(())
    });
    set_limit("--nofile=1024:");
    until("the repair", || (info(cluster.address(2), "standing")? == "whole").then_some(()));
    write_with_retry(&mut cluster.client(), &["SET", "end", "1"]);
}
