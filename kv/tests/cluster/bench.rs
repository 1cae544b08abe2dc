//! Checks that redis-benchmark completes without errors. Its figures are printed but not asserted.

use std::process::Command;

use crate::harness::{TestCluster, has};

#[test]
fn redis_benchmark_runs_without_an_error() {
    if !has("redis-benchmark") {
        return;
    }
    let cluster = TestCluster::start();
    let leader = cluster.address(cluster.leader());
    // The last run exceeds the write limit by far. Clients must wait instead of being rejected.
    let runs = [
        ("set,get,incr,mset", "256", "3000", "1"),
        ("set,get,incr,mset", "256", "30000", "16"),
        ("set", "30000", "1000", "32"),
    ];
    for (commands, size, count, pipeline) in runs {
        let output = Command::new("redis-benchmark")
            .args(["-h", &leader.ip().to_string(), "-p", &leader.port().to_string()])
            .args(["-t", commands, "-c", "50", "-d", size, "-r", "1000", "-q"])
            .args(["-n", count, "-P", pipeline])
            .output()
            .unwrap();
        let (out, err) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{out}{err}");
        assert!(!out.contains("Error") && err.is_empty(), "{out}{err}");
        let figures: Vec<&str> =
            out.split(['\r', '\n']).filter(|line| line.contains("requests per second")).collect();
        assert_eq!(figures.len(), commands.split(',').count(), "{out}");
        println!("{size} bytes, pipeline {pipeline}: {figures:?}");
    }
}
