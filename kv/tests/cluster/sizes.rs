//! Runs a cluster with default settings on volumes of many sizes. It mounts them, so run it as root:
//!
//! ```sh
//! unshare --mount cargo test --release -p hardlog-kv --test cluster sizes:: -- --ignored --nocapture
//! ```

use std::{
    collections::BTreeSet,
    path::Path,
    time::{Duration, Instant},
};

use hardlog_effort::{Mount, holds_within};
use hardlog_kv::{client::Client, resp::Reply};

use crate::harness::{TestCluster, info_fields, temp_dir};

/// A cluster has stopped if it acknowledges no write for this long.
const STOPPED_AFTER: Duration = Duration::from_secs(30);
/// The bytes that each run writes, which is more than the largest volume holds.
const WRITTEN_LEN: usize = 400 << 20;

fn mount_tmpfs(dir: &Path, mib: u64) -> Mount {
    std::fs::create_dir_all(dir).unwrap();
    Mount::new(&["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"], dir).unwrap()
}

/// Whether the cluster takes all writes of `value_len` bytes to `key_count` keys, and every running
/// node stores them.
fn keeps_writing(mib: u64, value_len: usize, key_count: usize, is_one_down: bool) -> bool {
    let mut volumes = Vec::new();
    let mut cluster = TestCluster::start_prepared(
        temp_dir(),
        |_| Vec::new(),
        |_, nodes| volumes.extend((1..=3).map(|id| mount_tmpfs(&nodes.node_dir(id), mib))),
    );
    if is_one_down {
        cluster.nodes.kill(1 + cluster.leader() % 3).unwrap();
    }
    let mut client = Client::new(cluster.nodes.addresses(), Duration::from_secs(3));
    let value = "v".repeat(value_len);
    let is_complete = (0..WRITTEN_LEN / value_len).all(|n| {
        let (key, started) = ((n % key_count).to_string(), Instant::now());
        while !client.call(&["SET", &key, &value]).is_ok_and(|reply| reply == Reply::OK) {
            if started.elapsed() > STOPPED_AFTER {
                return false;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        true
    });
    let have_caught_up = || {
        let running = (1..=3).filter(|id| cluster.nodes.process_id(*id).is_some());
        let last = |id| info_fields(cluster.address(id))?.remove("last");
        running.map(last).collect::<BTreeSet<_>>().len() == 1
    };
    let works = is_complete && holds_within(STOPPED_AFTER, have_caught_up);
    drop(volumes);
    works
}

#[test]
#[ignore = "needs root, and takes minutes"]
fn no_volume_stops_the_cluster_if_a_smaller_one_does_not() {
    let mut failures = Vec::new();
    for (value_len, key_count, is_one_down) in
        [(1_100_000, 1, true), (200_000, 25, false), (2_000_000, 9, false), (500_000, 36, false)]
    {
        let sizes = (60..100).step_by(5).chain((100..=300).step_by(20));
        let works = |mib| (mib, keeps_writing(mib, value_len, key_count, is_one_down));
        let results: Vec<_> = sizes.map(works).collect();
        println!("values of {value_len} bytes: {results:?}");
        if !results.is_sorted_by_key(|(_, works)| *works) || !results[results.len() - 1].1 {
            failures.push(value_len);
        }
    }
    assert!(failures.is_empty(), "with values of {failures:?} bytes");
}
