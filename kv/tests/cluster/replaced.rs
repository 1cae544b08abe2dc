//! Tests a node that must be replaced because its disk was rolled back to an older copy.

use std::{fs, ops::ControlFlow, path::Path, time::Duration};

use hardlog::{
    fs::DiskFs,
    inspect::{self, VerifyOptions},
    internal::{self, DumpOptions, DumpRow as Row, layout::segment_name, slots::NUMBERS_SLOT},
};
use hardlog_effort::files::copy_dir;
use hardlog_kv::{client::Connection, resp::Reply};

use crate::{
    harness::{TestCluster, info, until},
    monitor::{get, http_address, metric},
};

/// Returns the rollback counters that a log holds for `peer`: its own, and the highest received.
fn counters(dir: &Path, peer: u64) -> Option<(u64, u64)> {
    let report = inspect::verify(&DiskFs::new(dir), VerifyOptions::new(), &mut |_| {}).ok()?;
    let slot = report.summary.slot(NUMBERS_SLOT)?;
    // One number precedes the rows.
    let (rows, _) = slot.get(8..)?.as_chunks::<8>().0.as_chunks::<3>();
    let mut rows = rows.iter().map(|row| row.map(u64::from_le_bytes));
    rows.find_map(|[id, own, heard]| (id == peer).then_some((own, heard)))
}

/// Waits until a peer can tell that `kept` is an older copy of the directory of node 1.
pub(crate) fn await_outdated(cluster: &TestCluster, kept: &Path) {
    let old = [2, 3].map(|peer| (peer, counters(kept, peer).map_or(0, |(own, _)| own)));
    until("a peer to store a newer counter", || {
        old.into_iter().find(|(peer, old)| {
            counters(&cluster.nodes.node_dir(*peer), 1).is_some_and(|(_, heard)| heard > *old)
        })
    });
}

/// Flips a bit of the entry that holds `text`.
fn corrupt(dir: &Path, text: &str) {
    let mut found = None;
    internal::dump(&DiskFs::new(dir), &DumpOptions::default(), &mut |row| {
        if let Row::Entry(entry) = row
            && entry.payload.windows(text.len()).any(|some| some == text.as_bytes())
        {
            found = Some((entry.segment, usize::try_from(entry.offset).unwrap()));
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    let (segment, from) = found.unwrap();
    let file = dir.join(segment_name(segment));
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes[from..].windows(text.len()).position(|some| some == text.as_bytes()).unwrap();
    bytes[from + at] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[test]
fn a_rolled_back_node_stays_up_and_serves_the_only_intact_copy() {
    let mut cluster = TestCluster::start();
    let mut client = cluster.client();
    for n in 0..9 {
        let value = format!("the value of {n}");
        assert_eq!(client.call(&["SET", &format!("key-{n}"), &value]).unwrap(), Reply::OK);
    }
    cluster.settle();
    cluster.nodes.stop_all().unwrap();
    let dir = cluster.nodes.node_dir(1);
    let kept = dir.with_extension("kept");
    copy_dir(&dir, &kept);
    cluster.nodes.start_all().unwrap();
    assert_eq!(cluster.client().call(&["SET", "later", "x"]).unwrap(), Reply::OK);
    cluster.settle();
    await_outdated(&cluster, &kept);
    cluster.nodes.stop_all().unwrap();
    fs::remove_dir_all(&dir).unwrap();
    copy_dir(&kept, &dir);
    for id in 2..=3 {
        corrupt(&cluster.nodes.node_dir(id), "the value of 5");
    }
    cluster.nodes.start_all().unwrap();

    let read = cluster.client().call(&["GET", "key-5"]).unwrap();
    assert_eq!(read, Reply::text("the value of 5"));
    assert_eq!(cluster.client().call(&["GET", "later"]).unwrap(), Reply::text("x"));
    let is_replaced = |cluster: &TestCluster| {
        let address = cluster.address(1);
        until("the replace state", || (info(address, "standing")? == "replace").then_some(()));
        let http = http_address(cluster, 1);
        for path in ["/readyz", "/healthz"] {
            let (code, why) = get(http, "GET", path);
            assert!(code == 503 && why.contains("rolled back to an older copy"), "{path}: {why}");
        }
        assert_eq!(get(http, "GET", "/livez").0, 200);
        assert!(get(http, "GET", "/status").1.contains("\"standing\":\"replace\""));
        assert_eq!(metric(http, "raft_server_standing{standing=\"replace\"}"), Some(1.0));
        let mut node = Connection::open(address).unwrap();
        node.call(&["READONLY"]).unwrap();
        let old = node.call(&["GET", "key-1"]).unwrap();
        assert!(matches!(&old, Reply::Error(why) if why.starts_with(b"CLUSTERDOWN")), "{old:?}");
    };
    is_replaced(&cluster);
    for part in
        ["older copy of its disk", "serve --id 1001", "RAFT ADD 1001 NEW", "RAFT REMOVE 1\n"]
    {
        cluster.await_output(1, part);
    }
    // The node does not count toward a majority, even after a restart.
    for id in 1..=3 {
        cluster.nodes.kill(id).unwrap();
    }
    cluster.nodes.start(1).unwrap();
    cluster.nodes.start(2).unwrap();
    is_replaced(&cluster);
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(info(cluster.address(2), "leader").as_deref(), Some("0"));
    cluster.nodes.start(3).unwrap();
    assert_eq!(cluster.client().call(&["SET", "without", "it"]).unwrap(), Reply::OK);
}
