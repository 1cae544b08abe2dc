//! Forces a single-node cluster after a permanent loss of quorum.

use std::{fs, net::TcpListener, sync::Arc};

use hardlog::{
    Class, Entry, HardState, Log, Options,
    fs::sim::{Model, Rng, SimFs},
    internal::slots::DISOWNED_SLOT,
};

use super::{
    cluster::{Cluster, Journal, until},
    membership::change,
};
use crate::{
    Error, NodeId, RoleName,
    boot::Boot,
    identity,
    membership::{Change, Member, Membership},
    origin::Origin,
    payload::Payload,
    rescue::Rescue,
    restriction,
    status::VotingRestriction,
};

fn open(cluster: &Cluster, id: NodeId) -> Log {
    let config = cluster.config(id);
    Log::open(config.dir, config.log).unwrap().0
}

#[test]
fn a_rescued_node_continues_alone_and_new_nodes_join_it() {
    let mut cluster = Cluster::with(3, crate::Config::production(), 1000);
    (0..100).for_each(|i| drop(cluster.write(&format!("command {i}."))));
    cluster.agree();
    let kept = cluster.commands(1);
    (1..=3).for_each(|id| cluster.shutdown(id));
    (2..=3).for_each(|id| fs::remove_dir_all(cluster.dir(id)).unwrap());

    // It may also have lost votes, and have been rejected by a peer for that.
    let mut log = open(&cluster, 1);
    restriction::record(&mut log, VotingRestriction::LostVote).unwrap();
    log.save_meta(DISOWNED_SLOT, Class::Promise, &3_u64.to_le_bytes()).unwrap();
    let term = log.hard_state().term;
    let rescue = Rescue::plan(&log).unwrap();
    assert_eq!((rescue.id, rescue.cluster, &rescue.others[..]), (1, 7, &[2, 3][..]));
    assert_eq!(rescue.last, log.last_id());
    drop(log);
    assert!(matches!(cluster.try_restart(1), Err(Error::Disowned { by: 3 })));
    let mut log = open(&cluster, 1);
    rescue.apply(&mut log).unwrap();
    assert!(log.hard_state().term > term + 999_999);
    drop(log);

    cluster.restart(1);
    cluster.write("alone");
    assert_eq!((cluster.leader(), cluster.status(1).role), (1, RoleName::Leader));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = Member::at(listener.local_addr().unwrap());
    cluster.join(4, listener);
    let add = Change::AddLearner { id: 4, member, promote: true };
    until("the new node is added", || change(&cluster.handle(1), add.clone()).is_ok());
    cluster.write("both");
    cluster.agree();
    assert_eq!(cluster.commands(4), [kept, vec!["alone".into(), "both".into()]].concat());
}

#[test]
fn a_rescue_rejects_a_log_without_a_node_id() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::create(dir.path().join("log"), hardlog::Options::new()).unwrap();
    assert!(matches!(Rescue::plan(&log), Err(Error::Nameless)));
}

#[test]
fn a_rescued_node_reuses_no_index_that_a_lost_entry_may_have_had() {
    let mut cluster = Cluster::start(3);
    cluster.write("kept");
    cluster.agree();
    let survivor = 1 + cluster.leader() % 3;
    cluster.shutdown(survivor);
    (0..5).for_each(|_| drop(cluster.write("lost")));
    let lost = cluster.status(cluster.leader()).last;
    (1..=3).for_each(|id| cluster.kill(id));
    let mut log = open(&cluster, survivor);
    Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
    drop(log);
    let mut expected = vec!["kept"];
    let mut indexes = Vec::new();
    for _ in 0..3 {
        cluster.kill(survivor);
        cluster.restart(survivor);
        let reply = cluster.write("new");
        indexes.push(reply.strip_suffix(" new").unwrap().parse::<u64>().unwrap());
        expected.push("new");
        assert_eq!(cluster.commands(survivor), expected);
    }
    assert!(indexes[0] > lost && indexes[2] - indexes[0] == 4, "{indexes:?} after {lost}");
}

fn simulated_options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

/// Loads node 1 of three, and returns its applied index, its commands and its origin.
fn load(disk: &SimFs) -> Result<(u64, Vec<String>, Option<Origin>), Error> {
    let opened = Log::open_on(Arc::new(disk.clone()), simulated_options());
    let (mut log, _) = opened.map_err(Error::Log)?;
    let mut journal = Journal::default();
    let founders = Membership::of_voters((1..=3).collect());
    let boot = Boot::load(&mut journal, &mut log, 1, &founders)?;
    let commands = journal.0.lock().unwrap().clone();
    Ok((boot.applied, commands, Origin::stored(|slot| log.meta(slot))))
}

#[test]
fn the_first_start_after_a_rescue_survives_power_cuts_and_a_full_disk() {
    let rescued = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(rescued.clone()), simulated_options()).unwrap();
    identity::establish(&mut log, 1, 7).unwrap();
    log.save_hard_state(HardState { term: 1, vote: Some(1), commit: 0 }).unwrap();
    log.append(&[Entry::new(1, 1, Payload::command(b"kept"))]).unwrap();
    Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
    log.close().unwrap();
    let complete = rescued.kill_image();
    let expected = load(&complete).unwrap();
    assert!(expected.0 > 1_000_000 && expected.2.is_some_and(Origin::is_rescued));
    assert_eq!(expected.1, ["kept"]);

    let mut rng = Rng::new(1);
    for cut in 0..=complete.ops() {
        let disk = rescued.kill_image();
        disk.cut_at(cut);
        let _interrupted = load(&disk);
        let images = disk.crash_images(Model::Strict, hardlog_effort::budget(2, 16), &mut rng);
        for image in images.filter(|image| image.harmed.is_none()) {
            assert_eq!(load(&image.fs).unwrap(), expected, "cut at {cut}");
        }
    }

    let disk = rescued.kill_image();
    disk.set_capacity(Some(0));
    assert!(matches!(load(&disk), Err(Error::Log(hardlog::Error::Full { .. }))));
    disk.set_capacity(None);
    assert_eq!(load(&disk).unwrap(), expected);
}
