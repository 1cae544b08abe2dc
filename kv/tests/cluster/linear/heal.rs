//! Corrupts the logs of stopped nodes and checks that they are repaired from peers, while clients
//! record a history that must be linearizable.
//!
//! Each kind of damage is applied to each node in turn. Then all nodes are damaged at once in
//! different places, and one is killed again during its repair. `HARDLOG_HEAL_ROUNDS` sets the
//! number of rounds, and `HARDLOG_SEED` determines the locations.

use std::{
    fs, net::SocketAddr, ops::ControlFlow, path::Path, sync::atomic::AtomicBool, time::Duration,
};

use hardlog::{
    fs::{Dir, DiskFs, Fs},
    inspect::{self, Code, Finding, Severity, VerifyOptions},
    internal::{
        self, DumpOptions, DumpRow as Row, Rng,
        layout::{segment_name, snapshot_name},
    },
};
use hardlog_effort::{files::flip, setting};
use hardlog_kv::{client::Connection, resp::Reply};

use super::{Workers, equal_states};
use crate::harness::{TestCluster, info, stop_at_end, until, write_with_retry};

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// An entry's payload.
    Payload,
    /// A batch header, which identifies the batch's entries.
    Head,
    /// A snapshot.
    Snapshot,
    /// An entire sealed segment.
    Segment,
}

const KINDS: [Kind; 4] = [Kind::Payload, Kind::Head, Kind::Snapshot, Kind::Segment];

/// Damages a stopped node's log and describes the damage. `third` selects a third of the log, so
/// that different nodes lose different data.
fn damage(dir: &Path, kind: Kind, third: u64, rng: &mut Rng) -> String {
    let disk = DiskFs::new(dir);
    let found = inspect::list_files(&disk).unwrap();
    let (mut heads, mut payloads) = (Vec::new(), Vec::new());
    internal::dump(&disk, &DumpOptions::default(), &mut |row| {
        match row {
            Row::Batch(batch) => heads.push((batch.segment, batch.offset)),
            Row::Entry(entry) if entry.payload.len() > 1000 => {
                payloads.push((entry.segment, entry.offset, entry.payload.to_vec()));
            }
            _ => {}
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    let mut place = |len: usize| {
        let part = (len as u64 / 3).max(1);
        usize::try_from((third * part + rng.next_u64() % part).min(len as u64 - 1)).unwrap()
    };
    match kind {
        Kind::Payload => {
            let (segment, offset, payload) = &payloads[place(payloads.len())];
            let file = dir.join(segment_name(*segment));
            let bytes = fs::read(&file).unwrap();
            let from = usize::try_from(*offset).unwrap();
            let at = bytes[from..].windows(payload.len()).position(|some| some == payload).unwrap();
            flip(&file, offset + at as u64 + 500);
            format!("a payload at {offset:#x} of segment {segment}")
        }
        Kind::Head => {
            // Skip the last batches. Damage there would look like a torn write, which Raft handles.
            let (segment, offset) = heads[place(heads.len() - 20)];
            flip(&dir.join(segment_name(segment)), offset + 17);
            format!("the head at {offset:#x} of segment {segment}")
        }
        Kind::Snapshot => {
            let (index, term) = *found.snapshots.keys().next_back().unwrap();
            let file = dir.join(Dir::Snapshots.name()).join(snapshot_name(index, term));
            let len = fs::metadata(&file).unwrap().len();
            flip(&file, len / 2);
            format!("snapshot {index}")
        }
        Kind::Segment => {
            let sealed: Vec<_> = found.segments.keys().rev().skip(1).collect();
            let segment = *sealed[place(sealed.len())];
            fs::remove_file(dir.join(segment_name(segment))).unwrap();
            format!("all of segment {segment}")
        }
    }
}

fn snapshot(address: SocketAddr) {
    let taken = Connection::open(address).unwrap().call(&["RAFT", "SNAPSHOT"]);
    assert_eq!(taken.unwrap(), Reply::OK);
}

/// Writes several segments of distinguishable entries, and takes a snapshot on each node.
fn fill(cluster: &TestCluster) {
    let mut client = cluster.client();
    for n in 0..160 {
        let value = format!("{n:08} ").repeat(8000);
        write_with_retry(&mut client, &["SET", &format!("large-{}", n % 16), &value]);
    }
    cluster.settle();
    for (id, member) in cluster.nodes.members().iter() {
        snapshot(member.client());
        until("a snapshot", || (info(cluster.address(id), "snapshot")? != "0").then_some(()));
    }
}

/// Writes more entries to damage, because a repair may trim all those that a snapshot covers.
fn append_past_snapshots(cluster: &TestCluster) {
    let mut client = cluster.client();
    for n in 0..30 {
        write_with_retry(&mut client, &["SET", "later", &format!("{n:08} ").repeat(200)]);
    }
    cluster.settle();
}

/// Returns the findings that would need an operator. W201 is excluded: the corrupt header of a
/// sealed batch without entries remains until the log is trimmed past it, but no data is missing.
fn errors(dir: &Path) -> Vec<Finding> {
    let report = inspect::verify(&DiskFs::new(dir), VerifyOptions::new(), &mut |_| {}).unwrap();
    let matters =
        |finding: &Finding| finding.severity == Severity::Error && finding.code != Code::W201;
    report.findings.into_iter().filter(matters).collect()
}

/// Waits until all nodes are healthy. The scrubber finds damage in unread data within seconds.
fn await_healthy(cluster: &TestCluster) {
    for (id, _) in cluster.nodes.members().iter() {
        until("the node to become healthy", || {
            let healthy = info(cluster.address(id), "standing")? == "whole";
            (healthy && errors(&cluster.nodes.node_dir(id)).is_empty()).then_some(())
        });
    }
    cluster.settle();
}

#[test]
fn corruption_on_any_node_is_repaired_without_violating_linearizability() {
    let (rounds, seed) = (setting("HARDLOG_HEAL_ROUNDS", 1), setting("HARDLOG_SEED", 1));
    let mut cluster = TestCluster::start_with(&["--tick=20", "--segment=4"]);
    fill(&cluster);
    let (addresses, stop) = (cluster.nodes.addresses(), AtomicBool::new(false));
    let workers = Workers::new(&addresses, seed, &stop);
    let mut rng = Rng::new(seed);
    std::thread::scope(|scope| {
        workers.begin(scope);
        let end = stop_at_end(&stop);
        for _ in 0..rounds {
            for (kind, id) in KINDS.into_iter().flat_map(|kind| (1..=3).map(move |id| (kind, id))) {
                cluster.nodes.kill(id).unwrap();
                let what = damage(&cluster.nodes.node_dir(id), kind, id - 1, &mut rng);
                println!("node {id} lost {what}");
                cluster.nodes.start(id).unwrap();
                await_healthy(&cluster);
            }
            append_past_snapshots(&cluster);
            (1..=3).for_each(|id| cluster.nodes.kill(id).unwrap());
            for id in 1..=3 {
                let kind = KINDS[usize::try_from(id - 1).unwrap()];
                let what = damage(&cluster.nodes.node_dir(id), kind, id - 1, &mut rng);
                println!("with the others, node {id} lost {what}");
            }
            cluster.nodes.start_all().unwrap();
            // Interrupt node 3 while it is fetching its snapshot.
            cluster.nodes.kill(3).unwrap();
            cluster.nodes.start(3).unwrap();
            await_healthy(&cluster);
            std::thread::sleep(Duration::from_millis(500));
        }
        drop(end);
    });
    let (history, keys) = workers.finish();
    println!("seed {seed}, {rounds} rounds: {history}");
    history.check();
    equal_states(&cluster, &keys);
    let dirs: Vec<_> = (1..=3).map(|id| cluster.nodes.node_dir(id)).collect();
    cluster.nodes.stop_all().unwrap();
    let disks: Vec<_> = dirs.iter().map(DiskFs::new).collect();
    let disks: Vec<&dyn Fs> = disks.iter().map(|disk| disk as &dyn Fs).collect();
    let report = internal::diff(&disks, None, &[]).unwrap();
    assert!(report.is_consistent(), "{:?}", report.differences);
    for dir in dirs {
        assert!(errors(&dir).is_empty(), "unrepaired damage: {:#?}", errors(&dir));
    }
}
