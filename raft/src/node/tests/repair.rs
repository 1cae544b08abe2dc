//! Corrupts the files of stopped nodes, and checks that the nodes repair them from each other.

use std::{
    fs,
    io::{ErrorKind, Read, Seek, SeekFrom, Write},
    net::TcpListener,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::Arc,
};

use hardlog::{
    Options,
    fs::{DiskFs, Fs},
    inspect::{self, VerifyOptions},
    internal::{self, DumpOptions, DumpRow as Row, layout::segment_name},
    repair::{self, ApplyOptions, RepairOptions},
};
use hardlog_effort::files::flip;

use super::{
    cluster::{Cluster, SEGMENT, read, until},
    membership::change,
    records::counters,
};
use crate::{
    Config, Error, NodeId, ProposeError,
    membership::{Change, Member},
    status::RecoveryState,
    types::RepairConfig,
};

/// Commands that fill several segments.
const LARGE: usize = 30;

/// Three nodes with the same entries and with repair from peers enabled.
fn cluster() -> Cluster {
    let mut cluster = Cluster::start(3);
    cluster.repair = RepairConfig::default();
    (0..30).for_each(|i| drop(cluster.write(&format!("command {i}."))));
    cluster.agree();
    (1..=3).for_each(|id| cluster.shutdown(id));
    cluster
}

/// Flips a bit in every copy of the payload that ends in `text` in a node's log.
pub(super) fn corrupt_payload(dir: &Path, text: &str) {
    let logs = fs::read_dir(dir.join("segments")).or_else(|_| fs::read_dir(dir)).unwrap();
    let mut found = 0;
    for file in logs.map(|file| file.unwrap().path()).filter(|path| path.is_file()) {
        let bytes = fs::read(&file).unwrap();
        let places: Vec<_> =
            (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes())).collect();
        found += places.len();
        for at in places {
            // Change only that byte, because the node may be running.
            let mut file = fs::File::options().write(true).open(&file).unwrap();
            file.seek(SeekFrom::Start(at as u64)).unwrap();
            file.write_all(&[bytes[at] ^ 1]).unwrap();
        }
    }
    assert!(found > 0, "{text:?} is nowhere in {}", dir.display());
}

/// Each node had faulty entries and fetched them from a peer.
pub(super) fn healed() -> Cluster {
    let mut cluster = cluster();
    for id in 1..=3 {
        corrupt_payload(&cluster.dir(id), &format!("command {id}."));
    }
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.write("end");
    until("all nodes are healthy", || {
        cluster.statuses().all(|s| s.standing == RecoveryState::Whole)
    });
    cluster.agree();
    cluster
}

#[test]
fn nodes_with_different_faulty_entries_repair_each_other() {
    let mut cluster = healed();
    let expected = (0..30).map(|i| format!("command {i}.")).chain(["end".to_owned()]);
    assert_eq!(cluster.commands(1), expected.collect::<Vec<_>>());
    // The repairs persist, even if the node restarts with repair disabled.
    (1..=3).for_each(|id| cluster.shutdown(id));
    cluster.repair = RepairConfig::off();
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.agree();
}

#[test]
fn a_node_reports_and_awaits_an_entry_that_only_a_stopped_peer_has() {
    let mut cluster = cluster();
    (1..=2).for_each(|id: NodeId| corrupt_payload(&cluster.dir(id), "command 5."));
    (1..=2).for_each(|id| cluster.restart(id));
    until("the missing entry is reported", || {
        (1..=2).all(|id| cluster.status(id).waits_for.is_some() && cluster.status(id).lacks == 1)
    });
    assert_eq!(cluster.status(1).standing, RecoveryState::Lacks);
    cluster.restart(3);
    until("all nodes are healthy", || {
        cluster.statuses().all(|s| s.standing == RecoveryState::Whole)
    });
    cluster.write("end");
    cluster.agree();
    assert_eq!(cluster.commands(1).len(), 31);
}

/// Nodes that hold 50 entries, most of them only in snapshots.
pub(super) fn with_snapshots() -> Cluster {
    let mut cluster = Cluster::with(3, Config::production(), 250);
    cluster.repair = RepairConfig::default();
    (0..50).for_each(|i| drop(cluster.write(&format!("command {i}."))));
    cluster.trim_through(25);
    cluster
}

pub(super) fn corrupt_snapshots(dir: &Path) {
    for file in fs::read_dir(dir.join("snapshots")).unwrap() {
        let path = file.unwrap().path();
        let mut file = match fs::File::options().read(true).write(true).open(path) {
            // A running node deletes its older snapshots in the background.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened.unwrap(),
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        let middle = bytes.len() / 2;
        // A snapshot that the node has just begun is still empty.
        let Some(&byte) = bytes.get(middle) else { continue };
        // Write in place, so that a file that is renamed or deleted meanwhile is not recreated.
        file.seek(SeekFrom::Start(middle as u64)).unwrap();
        file.write_all(&[byte ^ 1]).unwrap();
    }
}

#[test]
fn a_corrupt_snapshot_is_fetched_from_a_peer_even_without_a_leader() {
    let mut cluster = with_snapshots();
    let commands = cluster.commands(1);
    // One snapshot that is recent enough for all the logs.
    until("node 3 has taken a snapshot", || {
        cluster.handle(3).take_snapshot();
        cluster.status(3).snapshot == cluster.status(3).last
    });
    (1..=3).for_each(|id| cluster.kill(id));
    (1..=2).for_each(|id| corrupt_snapshots(&cluster.dir(id)));
    (1..=2).for_each(|id| cluster.restart(id));
    until("both nodes wait for the missing data", || {
        cluster.statuses().all(|status| status.standing == RecoveryState::Patient)
    });
    assert_eq!(read(&cluster.handle(1)), Err(ProposeError::NotLeader { leader: None }));
    cluster.restart(3);
    until("all nodes are healthy", || {
        cluster.statuses().all(|s| s.standing == RecoveryState::Whole)
    });
    cluster.write("end");
    cluster.agree();
    assert_eq!(cluster.commands(1), [commands, vec!["end".to_owned()]].concat());
}

/// Segment and offset of the batches that hold entries.
fn batches(dir: &Path) -> Vec<(u64, u64)> {
    let mut found = Vec::new();
    internal::dump(&DiskFs::new(dir), &DumpOptions::default(), &mut |row| {
        if let Row::Entry(entry) = row {
            found.push((entry.segment, entry.offset));
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    found.dedup();
    found
}

/// The segments of a log, oldest first.
pub(super) fn segments(dir: &Path) -> Vec<PathBuf> {
    let found = inspect::list_files(&DiskFs::new(dir)).unwrap();
    found.segments.keys().map(|segment| dir.join(segment_name(*segment))).collect()
}

/// Three nodes whose logs have several segments.
pub(super) fn with_segments() -> Cluster {
    filled(Cluster::start(3))
}

/// A voter and a learner whose logs have several segments.
pub(super) fn with_learner() -> Cluster {
    let mut cluster = Cluster::start(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = Member::at(listener.local_addr().unwrap());
    cluster.join(2, listener);
    let add = Change::AddLearner { id: 2, member, promote: false };
    until("the new node is added", || change(&cluster.handle(1), add.clone()).is_ok());
    // If the first counter were in the newest segment, losing that would look like a rollback.
    until("the voter has raised its rollback counter", || counters(&cluster.dir(1), 2).own > 0);
    filled(cluster)
}

pub(super) fn filled(mut cluster: Cluster) -> Cluster {
    cluster.repair = RepairConfig::default();
    let filler = "x".repeat(22_000);
    (0..LARGE).for_each(|i| drop(cluster.write(&format!("command {i}. {filler}"))));
    cluster.agree();
    let ids: Vec<_> = cluster.peers.keys().copied().collect();
    ids.into_iter().for_each(|id| cluster.shutdown(id));
    assert!(segments(&cluster.dir(1)).len() > 2);
    cluster
}

/// Corrupts the header of a batch with entries. Batches are counted backwards from the last, which
/// is 0.
pub(super) fn corrupt_header(dir: &Path, from_last: usize) {
    let places = batches(dir);
    let (segment, offset) = places[places.len() - 1 - from_last];
    flip(&dir.join(segment_name(segment)), offset + 17);
}

fn lose_newest_header(dir: &Path) {
    let newest = segments(dir).pop().unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    bytes[..8192].fill(0);
    fs::write(newest, bytes).unwrap();
}

fn repairs_all(mut cluster: Cluster) {
    (1..=3).for_each(|id| cluster.restart(id));
    until("all nodes are healthy", || {
        cluster.statuses().all(|s| s.standing == RecoveryState::Whole)
    });
    cluster.write("end");
    cluster.agree();
    assert_eq!(cluster.commands(1).len(), LARGE + 1);
    for id in 1..=3 {
        // The scrubber finds corruption that no read reaches. The next snapshot makes a segment
        // with a corrupt batch header obsolete.
        let disk = DiskFs::new(cluster.dir(id));
        until("no operator is needed", || {
            cluster.handle(id).take_snapshot();
            let report = inspect::verify(&disk, VerifyOptions::new(), &mut |_| {}).unwrap();
            report.outcome().code() <= 1
        });
    }
}

#[test]
fn entries_lost_to_a_corrupt_batch_header_are_fetched_from_peers() {
    let cluster = with_segments();
    for id in 1..=3 {
        let dir = cluster.dir(id);
        // Each node is corrupt in a different third of the log.
        corrupt_header(&dir, batches(&dir).len() * (2 * usize::try_from(id).unwrap() - 1) / 6);
    }
    repairs_all(cluster);
}

#[test]
fn a_missing_segment_is_fetched_from_peers() {
    let cluster = with_segments();
    fs::remove_file(&segments(&cluster.dir(2))[1]).unwrap();
    repairs_all(cluster);
}

#[cfg(unix)]
#[test]
fn a_repair_stays_in_its_directory_when_the_path_leads_elsewhere() {
    let mut cluster = with_segments();
    let [link, real, other] = [2, 100, 101].map(|id| cluster.dir(id));
    fs::remove_file(&segments(&link)[1]).unwrap();
    fs::rename(&link, &real).unwrap();
    std::os::unix::fs::symlink(&real, &link).unwrap();
    cluster.restart(2);
    assert_eq!(cluster.status(2).standing, RecoveryState::Patient);
    fs::remove_file(&link).unwrap();
    fs::create_dir(&other).unwrap();
    std::os::unix::fs::symlink(&other, &link).unwrap();
    [1, 3].into_iter().for_each(|id| cluster.restart(id));
    until("the node is repaired", || cluster.status(2).standing == RecoveryState::Whole);
    assert_eq!(fs::read_dir(other).unwrap().count(), 0);
}

#[test]
fn a_node_that_may_have_lost_a_vote_only_serves_repairs() {
    let mut cluster = with_segments();
    lose_newest_header(&cluster.dir(1));
    corrupt_payload(&cluster.dir(2), "command 7.");
    corrupt_payload(&cluster.dir(3), "command 7.");
    (1..=3).for_each(|id| cluster.restart(id));
    until("both peers are healthy", || {
        (2..=3).all(|id| cluster.status(id).standing == RecoveryState::Whole)
            && cluster.status(2).applied > LARGE as u64
    });
    cluster.write("end");
    assert_eq!(cluster.status(1).standing, RecoveryState::Replace);
    assert_eq!(cluster.status(1).term, 0, "the node must not participate in Raft");
    cluster.shutdown(1);
}

#[test]
fn a_snapshot_that_is_corrupted_while_its_node_runs_is_taken_again() {
    let mut cluster = with_snapshots();
    let lagging = 1 + cluster.leader() % 3;
    cluster.kill(lagging);
    (0..50).for_each(|i| drop(cluster.write(&format!("more {i}."))));
    cluster.trim_through(75);
    (1..=3).filter(|id| *id != lagging).for_each(|id| corrupt_snapshots(&cluster.dir(id)));
    cluster.restart(lagging);
    cluster.agree();
    assert_eq!(cluster.commands(lagging).len(), 100);
}

#[test]
fn a_recovering_node_can_be_stopped() {
    let mut cluster = with_snapshots();
    (1..=3).for_each(|id| cluster.shutdown(id));
    corrupt_snapshots(&cluster.dir(1));
    cluster.restart(1);
    assert_eq!(cluster.status(1).standing, RecoveryState::Patient);
    cluster.shutdown(1);
}

#[test]
fn a_node_with_repair_disabled_does_not_start_on_a_damaged_log() {
    let mut cluster = cluster();
    cluster.repair = RepairConfig::off();
    corrupt_payload(&cluster.dir(1), "command 5.");
    let refused = cluster.try_restart(1);
    assert!(matches!(refused, Err(Error::Log(_))), "{refused:?}");
}

#[test]
fn a_node_without_configured_peers_repairs_from_the_members_in_its_log() {
    let mut cluster = with_segments();
    (2..=3).for_each(|id| cluster.restart(id));
    let all = cluster.peers.clone();
    cluster.peers.retain(|id, _| *id == 1);
    corrupt_payload(&cluster.dir(1), "command 5.");
    cluster.restart(1);
    let is_healthy = |cluster: &Cluster| {
        let status = cluster.status(1);
        status.standing == RecoveryState::Whole && status.applied > LARGE as u64
    };
    until("the entry is repaired", || is_healthy(&cluster));
    cluster.shutdown(1);
    fs::remove_file(&segments(&cluster.dir(1))[1]).unwrap();
    cluster.restart(1);
    until("the snapshot file is repaired", || is_healthy(&cluster));
    cluster.peers = all;
    cluster.write("end");
    cluster.agree();
}

#[test]
fn a_leader_reports_the_members_under_repair() {
    let mut cluster = cluster();
    corrupt_payload(&cluster.dir(1), "command 5.");
    (1..=2).for_each(|id| cluster.restart(id));
    until("the leader reports that node 1 is under repair", || {
        cluster.handle(2).cluster().lacking == [1].into()
    });
    until("the repaired node is healthy", || cluster.status(1).standing == RecoveryState::Whole);
    until("no node needs a repair", || cluster.handle(2).cluster().lacking.is_empty());
}

#[test]
fn a_sole_voter_is_repaired_from_its_learner() {
    let mut cluster = with_learner();
    corrupt_payload(&cluster.dir(1), "command 5.");
    fs::remove_file(&segments(&cluster.dir(1))[1]).unwrap();
    (1..=2).for_each(|id| cluster.restart(id));
    until("the repaired node is healthy", || cluster.status(1).standing == RecoveryState::Whole);
    cluster.write("end");
    cluster.agree();
    assert_eq!(cluster.commands(1).len(), LARGE + 1);
}

#[test]
fn a_sole_voter_that_cannot_be_repaired_reports_the_next_step() {
    let faults: [(fn(&Path), _); 2] = [
        (|dir| corrupt_header(dir, 0), "the log has lost its tail, "),
        (lose_newest_header, "the log may have lost a vote, "),
    ];
    for (inject, why) in faults {
        let mut cluster = with_learner();
        let dir = cluster.dir(1);
        inject(&dir);
        let refused = cluster.try_restart(1).unwrap_err();
        assert!(matches!(refused, Error::OnlyVoter { .. }), "{refused}");
        let text = refused.to_string();
        assert!(text.starts_with(why) && text.contains("`wal-tool repair /"), "{text}");
        // Do what wal-tool would do next. The learner has every entry.
        let (log, learner): (Arc<dyn Fs>, _) =
            (Arc::new(DiskFs::new(&dir)), DiskFs::new(cluster.dir(2)));
        let repair_options = RepairOptions { replica: Some(&learner), ..RepairOptions::default() };
        let options = Options::new().segment_size(SEGMENT);
        repair::apply(&log, &repair_options, &ApplyOptions { options, ..ApplyOptions::default() })
            .unwrap();
        let (mut log, _) = hardlog::Log::open(&dir, cluster.config(1).log).unwrap();
        let needs_rescue = crate::restriction::is_vote_lost(&log);
        assert_eq!(needs_rescue, why.contains("vote"));
        if needs_rescue {
            crate::rescue::Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
        }
        log.close().unwrap();
        // A rescue removes the learner.
        let last = if needs_rescue { 1 } else { 2 };
        (1..=last).for_each(|id| cluster.restart(id));
        cluster.write("end");
        cluster.agree();
        assert_eq!(cluster.commands(last).len(), LARGE + 1);
    }
}

#[test]
fn a_recovering_node_reports_an_entry_that_only_stopped_peers_have() {
    let mut cluster = with_segments();
    fs::remove_file(&segments(&cluster.dir(2))[1]).unwrap();
    cluster.restart(2);
    until("node 2 waits for data from a peer", || cluster.status(2).waits_for.is_some());
    let status = cluster.status(2);
    assert!(status.standing == RecoveryState::Patient && status.lacks > 1, "{status:?}");
    (1..=3).filter(|id| *id != 2).for_each(|id| cluster.restart(id));
    until("the repaired node is healthy", || cluster.status(2).standing == RecoveryState::Whole);
    assert_eq!(cluster.status(2).waits_for, None);
    cluster.write("end");
    cluster.agree();
}

#[test]
fn a_node_that_started_alone_repairs_its_log_once_it_has_peers() {
    let mut cluster = Cluster::start(0);
    cluster.repair = RepairConfig::default();
    cluster.logs.insert(1, Options::new().recent_max(0));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    cluster.peers.insert(1, listener.local_addr().unwrap());
    cluster.move_to(1, listener);
    cluster.write("this one rots.");
    cluster.add_voter(2);
    cluster.write("later");
    cluster.agree();
    corrupt_payload(&cluster.dir(1), "this one rots.");
    cluster.add_voter(3);
    cluster.agree();
    assert_eq!(cluster.status(3).snapshot, 0, "the entry itself was repaired and sent");
}
