//! Nodes with different size limits.

use super::cluster::{Cluster, SEGMENT, propose, until};
use crate::{Config, ProposeError};

const LARGE_SEGMENT: u64 = 8 << 20;

fn restart(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.shutdown(*id);
        cluster.restart(*id);
    }
}

#[test]
fn a_command_is_replicated_by_and_to_nodes_with_a_lower_command_limit() {
    let low = Config {
        command_bytes_max: 1000,
        append_bytes_max: 1000,
        snapshot_chunk_bytes: 1000,
        ..Config::production()
    };
    let mut cluster = Cluster::with(3, low.clone(), 1 << 30);
    cluster.segment_size = LARGE_SEGMENT;
    restart(&mut cluster, &[2, 3]);
    cluster.config.command_bytes_max = 2 << 20;
    restart(&mut cluster, &[1]);
    cluster.lead(1);
    cluster.write("small");
    cluster.agree();
    cluster.shutdown(3);
    cluster.write(&"x".repeat(3 << 19));

    cluster.config = low;
    restart(&mut cluster, &[1, 2]);
    cluster.restart(3);
    cluster.write("after");
    cluster.agree();
}

#[test]
fn a_leader_with_larger_segments_sends_only_what_the_voters_can_store() {
    let mut cluster = Cluster::start(3);
    cluster.segment_size = LARGE_SEGMENT;
    restart(&mut cluster, &[1]);
    cluster.lead(1);
    cluster.write("small");
    cluster.agree();
    let large = "x".repeat(200 << 10);
    assert_eq!(propose(&cluster.handle(1), &large), Err(ProposeError::TooLarge));

    // Together, the entries that node 3 misses exceed a batch of its log.
    cluster.shutdown(3);
    for _ in 0..10 {
        cluster.write(&"y".repeat(30 << 10));
    }
    cluster.segment_size = SEGMENT;
    cluster.restart(3);
    until("node 3 has caught up", || cluster.commands(3).len() == 11);
}
