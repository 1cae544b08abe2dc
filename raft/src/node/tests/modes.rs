//! Clusters whose nodes have plain, compressed and encrypted logs.

use std::{
    collections::BTreeMap,
    fs,
    net::TcpListener,
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use hardlog::{
    Error as LogError, Index, MasterKey, Mode, Options,
    fs::DiskFs,
    inspect,
    internal::{self, DumpOptions, DumpRow as Row, layout::segment_name},
};
use hardlog_effort::files::{flip, walk};

use super::{
    cluster::{Cluster, Journal, propose_later, until},
    membership::change,
    repair::{corrupt_snapshots, segments},
};
use crate::{
    AdminError, Config, Error, Node, NodeConfig, NodeId,
    core::Refused,
    membership::{Change, Member},
    rescue::{Restore, RestoreError},
    status::RecoveryState,
    trace::{Header, Tracer},
    types::RepairConfig,
};

const CANARY: &str = "canary-4f1c";
const NEVER: u64 = 1 << 30;
/// The length of a command of which about 17 fill a segment.
const LARGE_LEN: usize = 15_000;

fn key(byte: u8) -> MasterKey {
    MasterKey::new([byte; 32])
}

fn encrypted(keys: &[u8]) -> Options {
    Options::new().keys(keys.iter().copied().map(key))
}

/// Node 1 is plain and node 2 is compressed. Nodes 3 and 4 are encrypted under different keys, and
/// node 4 also compresses.
fn mixed(snapshot_every_bytes: u64) -> Cluster {
    let compressed = Options::new().compression(true);
    let logs = [Options::new(), compressed];
    let mut cluster = Cluster::with_logs(&logs, Config::production(), snapshot_every_bytes);
    cluster.repair = RepairConfig::default();
    cluster.logs.extend([(3, encrypted(&[3])), (4, encrypted(&[4]).compression(true))]);
    [3, 4].into_iter().for_each(|id| cluster.add_voter(id));
    let modes = [Mode::Plain, Mode::Compressed, Mode::Encrypted, Mode::Encrypted];
    assert!(cluster.statuses().map(|status| status.mode).eq(modes.map(Some)));
    cluster
}

/// Commits compressible commands that hold the canary, and returns their indexes.
fn write(cluster: &Cluster, count: usize, len: usize) -> Vec<Index> {
    let command = |i| format!("{i} {}", CANARY.repeat(len / CANARY.len()));
    let indexes = (0..count).map(|i| cluster.write(&command(i))[..9].parse().unwrap()).collect();
    cluster.agree();
    indexes
}

fn await_health(cluster: &Cluster) {
    until("all nodes are healthy", || {
        cluster.statuses().all(|s| s.standing == RecoveryState::Whole)
    });
    cluster.write("end");
    cluster.agree();
}

/// The contents of all files below `dir`, except those that a running node deletes meanwhile.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = walk(dir, |_| true).into_iter();
    paths.filter_map(|path| fs::read(&path).ok().map(|bytes| (path, bytes))).collect()
}

fn has_canary(dir: &Path) -> bool {
    files(dir).values().any(|bytes| String::from_utf8_lossy(bytes).contains(CANARY))
}

fn assert_canary_only_in_unencrypted_logs(cluster: &Cluster) {
    assert_eq!([1, 2, 3, 4].map(|id| has_canary(&cluster.dir(id))), [true, true, false, false]);
}

/// The segment file of each entry, and an offset within its stored bytes.
fn stored_entries(dir: &Path) -> BTreeMap<Index, (PathBuf, u64)> {
    let mut found = BTreeMap::new();
    let mut options = DumpOptions::default();
    options.stored = true;
    internal::dump(&DiskFs::new(dir), &options, &mut |row| {
        if let Row::Entry(entry) = row {
            let file = dir.join(segment_name(entry.segment));
            let (offset, len) = entry.stored_at;
            found.insert(entry.id.index, (file, offset + len / 2));
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    found
}

/// Flips a bit in the stored bytes of an entry.
fn corrupt_entry(dir: &Path, index: Index) {
    let (file, offset) = stored_entries(dir).remove(&index).unwrap();
    flip(&file, offset);
}

#[test]
fn each_mode_supplies_faulty_entries_to_every_other() {
    let mut cluster = mixed(NEVER);
    // No two commands of this length share a compressed block.
    let indexes = write(&cluster, 8, 5000);
    let commands = cluster.commands(1);
    (1..=4).for_each(|id| cluster.shutdown(id));
    // Each of four entries stays intact on only one node.
    for (intact, index) in (1..=4).zip(indexes) {
        (1..=4).filter(|id| *id != intact).for_each(|id| corrupt_entry(&cluster.dir(id), index));
    }
    let trace = Tracer::to_file(cluster.dir(3).join("trace"), &Header::of_process("test", vec![]));
    cluster.tracer = trace.unwrap();
    cluster.restart(1);
    assert_eq!(cluster.status(1).mode, Some(Mode::Plain));
    until("node 1 reports its faulty entries", || cluster.status(1).lacks > 0);
    (2..=4).for_each(|id| cluster.restart(id));
    await_health(&cluster);
    assert_eq!(cluster.commands(3)[..8], commands);
    write(&cluster, 1, 100);
    (1..=4).for_each(|id| cluster.shutdown(id));
    assert_canary_only_in_unencrypted_logs(&cluster);
}

#[test]
fn each_mode_supplies_a_snapshot_to_every_other() {
    let mut cluster = mixed(NEVER);
    for intact in 1..=4 {
        write(&cluster, 8, LARGE_LEN);
        let commands = cluster.commands(1);
        until("all logs are trimmed", || {
            (1..=4).for_each(|id| cluster.handle(id).take_snapshot());
            cluster.statuses().all(|status| status.first > status.last)
        });
        (1..=4).for_each(|id| cluster.shutdown(id));
        (1..=4).filter(|id| *id != intact).for_each(|id| corrupt_snapshots(&cluster.dir(id)));
        (1..=4).for_each(|id| cluster.restart(id));
        await_health(&cluster);
        assert!(cluster.commands(intact).starts_with(&commands));
    }
    assert_canary_only_in_unencrypted_logs(&cluster);
}

#[test]
fn a_lagging_follower_of_each_mode_installs_the_leaders_snapshot() {
    let mut cluster = mixed(5000);
    for lagging in 1..=4 {
        write(&cluster, 1, 100);
        let last = cluster.status(lagging).last;
        cluster.shutdown(lagging);
        // A leader retains entries for a follower that it has recently heard from.
        (1..=4).filter(|id| *id != lagging).for_each(|id| cluster.shutdown(id));
        (1..=4).filter(|id| *id != lagging).for_each(|id| cluster.restart(id));
        until("the entries that it needs are trimmed", || {
            write(&cluster, 3, 2000);
            cluster.statuses().all(|status| status.first > last + 1)
        });
        cluster.restart(lagging);
        cluster.agree();
    }
    assert_canary_only_in_unencrypted_logs(&cluster);
}

#[test]
fn entries_of_a_missing_segment_are_encrypted_while_they_are_staged() {
    let mut cluster = mixed(NEVER);
    write(&cluster, 45, LARGE_LEN);
    (1..=4).for_each(|id| cluster.shutdown(id));
    // How many entries a segment holds depends on how the follower has batched them.
    let missing = &segments(&cluster.dir(3))[1];
    let mut lost = stored_entries(&cluster.dir(3));
    lost.retain(|_, (file, _)| file == missing);
    fs::remove_file(missing).unwrap();
    // The repair stops at an entry in the middle of that segment until node 4 is started.
    let awaited = *lost.keys().nth(lost.len() / 2).unwrap();
    (1..=2).for_each(|id| corrupt_entry(&cluster.dir(id), awaited));
    (1..=3).for_each(|id| cluster.restart(id));
    let staging = cluster.dir(3).join("healing");
    until("entries are staged", || {
        let report = inspect::verify(&DiskFs::new(&staging), <_>::default(), &mut |_| {});
        report.is_ok_and(|report| report.summary.window.is_some_and(|(_, next)| next == awaited))
    });
    assert_eq!(
        (cluster.status(3).standing, cluster.status(3).mode),
        (RecoveryState::Patient, None)
    );
    assert!(!has_canary(&cluster.dir(3)));
    cluster.restart(4);
    await_health(&cluster);
    assert_eq!(cluster.status(3).key_id, Some(key(3).id()));
    assert_canary_only_in_unencrypted_logs(&cluster);
}

#[test]
fn a_key_error_stops_the_node_before_any_repair_even_if_the_log_is_damaged() {
    let mut cluster = mixed(NEVER);
    let indexes = write(&cluster, 45, LARGE_LEN);
    cluster.shutdown(3);
    corrupt_entry(&cluster.dir(3), indexes[0]);
    fs::remove_file(&segments(&cluster.dir(3))[1]).unwrap();
    let before = files(&cluster.dir(3));
    for (keys, repair) in [&[][..], &[4]].into_iter().flat_map(|k| [(k, true), (k, false)]) {
        cluster.logs.insert(3, encrypted(keys));
        cluster.repair = if repair { RepairConfig::default() } else { RepairConfig::off() };
        let error = cluster.try_restart(3).unwrap_err();
        assert!(matches!(error, Error::Log(LogError::Key { .. })), "{error}");
        assert!(error.to_string().contains(&key(3).id().to_string()), "{error}");
        assert!(files(&cluster.dir(3)) == before, "{error}");
    }
    // A repair also rotates the master key.
    cluster.logs.insert(3, encrypted(&[5, 3]));
    cluster.repair = RepairConfig::default();
    cluster.restart(3);
    await_health(&cluster);
    assert_eq!(cluster.status(3).key_id, Some(key(5).id()));
}

/// Adds an encrypted learner, as node 2, to a cluster of one node.
fn add_encrypted_learner(cluster: &mut Cluster) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = Member::at(listener.local_addr().unwrap());
    cluster.logs.insert(2, encrypted(&[2]));
    cluster.join(2, listener);
    let add = Change::AddLearner { id: 2, member, promote: false };
    until("the new node is added", || change(&cluster.handle(1), add.clone()).is_ok());
}

#[test]
fn a_plain_leader_adds_no_plain_node_once_a_member_is_encrypted() {
    let mut cluster = Cluster::start(1);
    cluster.write("x");
    add_encrypted_learner(&mut cluster);
    cluster.agree();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = Member::at(listener.local_addr().unwrap());
    cluster.join(3, listener);
    let leader = cluster.handle(1);
    let is_refused_with = |expected: Refused| {
        let add = Change::AddLearner { id: 3, member: member.clone(), promote: false };
        change(&leader, add).expect_err("the node is plain") == AdminError::Refused(expected)
    };
    let lacks_key = Refused::LacksSafeguards { id: 3, encryption: true, application: 0 };
    until("the node is known to lack a key", || is_refused_with(lacks_key));
    cluster.shutdown(3);
    until("a stopped node proves nothing", || is_refused_with(Refused::SafeguardsUnknown(3)));
}

#[test]
fn a_plain_founder_of_an_encrypted_cluster_stops_before_it_stores_an_entry() {
    let logs = [encrypted(&[1]), encrypted(&[1]), Options::new()];
    let mut cluster = Cluster::with_logs(&logs, Config::production(), NEVER);
    // It starts together with the others, and then beside a running cluster.
    for is_late in [false, true] {
        if is_late {
            cluster.restart(3);
        }
        let has_stopped = || cluster.status(3).error.is_some_and(|it| it.contains("encryption"));
        until("the plain node stops", has_stopped);
        assert_eq!(cluster.status(3).last, 0);
        cluster.kill(3);
        cluster.write(CANARY);
        assert!(!has_canary(&cluster.dir(3)));
    }
}

#[test]
fn an_encrypted_follower_stores_whatever_a_plain_leader_sends() {
    let mut cluster = Cluster::start(1);
    let limits = cluster.config(1).raft;
    cluster.write(&"x".repeat(usize::try_from(limits.command_bytes_max).unwrap()));
    // Encrypted, one AppendEntries of these entries is larger than the batch limit.
    for _ in 0..hardlog_effort::budget(15, 50) {
        let replies: Vec<_> = (0..200).map(|_| propose_later(&cluster.handle(1), "x")).collect();
        replies.iter().for_each(|reply| drop(reply.recv().unwrap().unwrap()));
    }
    add_encrypted_learner(&mut cluster);
    cluster.agree();
    assert_eq!(cluster.commands(2).len(), hardlog_effort::budget(3001, 10_001));
}

#[test]
fn an_encrypted_node_finds_its_peers_in_its_damaged_log() {
    let mut cluster = Cluster::with_logs(&[encrypted(&[1])], Config::production(), NEVER);
    cluster.repair = RepairConfig::default();
    add_encrypted_learner(&mut cluster);
    let indexes = write(&cluster, 3, 100);
    cluster.shutdown(1);
    corrupt_entry(&cluster.dir(1), indexes[0]);
    // Only the encrypted membership slot says that there is a node to repair from.
    cluster.peers.retain(|id: &NodeId, _| *id == 1);
    cluster.restart(1);
    await_health(&cluster);
}

#[test]
fn an_encrypted_backup_is_restored_under_another_key() {
    let mut cluster = Cluster::with_logs(&[encrypted(&[1])], Config::production(), 1000);
    write(&cluster, 1, 2000);
    until("there is a snapshot", || cluster.status(1).snapshot > 0);
    write(&cluster, 1, 100);
    let commands = cluster.commands(1);
    cluster.shutdown(1);
    for keys in [&[][..], &[key(2)]] {
        let error = Restore::plan_with_keys(cluster.dir(1), None, keys).unwrap_err();
        assert!(matches!(error, RestoreError::Log(LogError::Key { .. })), "{error}");
    }
    let mut restore = Restore::plan_with_keys(cluster.dir(1), None, &[key(2), key(1)]).unwrap();
    cluster.logs.insert(1, encrypted(&[2]));
    let (dir, listener) = (cluster.dir(9), TcpListener::bind("127.0.0.1:0").unwrap());
    let refused = restore.write_to(&dir, Options::new()).unwrap_err();
    assert!(matches!(refused, RestoreError::DropsEncryption) && !dir.exists(), "{refused}");
    restore.write_to(&dir, cluster.config(1).log).unwrap();
    assert!(!has_canary(&dir));
    restore.drops_encryption = true;
    restore.write_to(cluster.dir(10), Options::new().segment_size(1 << 20)).unwrap();
    assert!(has_canary(&cluster.dir(10)));
    let (peers, journal) = ([(1, listener.local_addr().unwrap())].into(), Journal::default());
    let (listener, config) = (Some(listener), cluster.config(1));
    let config = NodeConfig { cluster: restore.cluster, peers, dir, listener, ..config };
    let _node = Node::start(config, journal.clone()).unwrap();
    until("the commands are applied", || *journal.0.lock().unwrap() == commands);
}
