//! Disks that are full, fail or hang.

use std::sync::Arc;

use hardlog::{
    Entry, EntryId, Log, Options, SnapshotMark,
    fs::{
        Dir,
        sim::{Call, EIO, Effect, Fault, Model, SimFs, When},
    },
};

use super::{super::Output, cluster::TestCluster};
use crate::{
    Error, ProposeError, RoleName,
    message::{AppendReply, Body},
    node::startup,
    restriction::{self, Restriction},
    status::VotingRestriction,
    tasks::Report,
};

fn led() -> (TestCluster, u64) {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let leader = cluster.leader().expect("a leader should have been elected");
    (cluster, leader)
}

#[test]
fn a_leader_with_a_full_disk_steps_down_and_recovers_once_space_is_free() {
    let (mut cluster, leader) = led();
    let disk = cluster.machine(leader).disk.clone();
    disk.set_capacity(Some(disk.used()));
    for i in 0..200 {
        cluster.propose(leader, format!("{i}-{}", "x".repeat(8000)));
    }
    assert!(cluster.machine(leader).failed.is_none(), "{:?}", cluster.machine(leader).failed);
    // The followers show that they have space by committing the refused entry.
    cluster.rounds(10);
    assert_ne!(cluster.machine(leader).core().role(), RoleName::Leader);
    cluster.rounds(110);
    assert!(cluster.leader().is_some_and(|id| id != leader), "{:?} leads", cluster.leader());
    assert!(cluster.refused.lock().unwrap().contains(&ProposeError::Unknown));
    let term = cluster.machine(leader).core().term();
    let saved = cluster.machine(leader).driver.log().hard_state().term;
    assert_eq!(saved, term, "the node still takes part in elections");
    disk.set_capacity(None);
    cluster.settle("room");
    cluster.check();
}

#[test]
fn an_oversized_batch_deposes_the_leader_but_stops_no_node() {
    let (mut cluster, leader) = led();
    cluster.propose(leader, "x".repeat(600 << 10));
    cluster.rounds(3);
    for id in 1..=3 {
        assert!(cluster.machine(id).failed.is_none(), "{:?}", cluster.machine(id).failed);
    }
    assert_ne!(cluster.machine(leader).core().role(), RoleName::Leader);
    cluster.settle("after");
    assert!(cluster.state(1).contains(&"after".to_owned()));
    cluster.check();
}

#[test]
fn a_node_whose_disk_fails_stops_and_sends_no_replies() {
    let (mut cluster, leader) = led();
    let disk = cluster.machine(leader).disk.clone();
    let now = When::Kind(Call::Sync, disk.count(Call::Sync));
    disk.inject(Fault::from_then_on(now, Effect::Fail(EIO)));
    cluster.propose(leader, "lost".to_owned());
    cluster.rounds(3);
    disk.inject(Fault::from_then_on(
        When::Kind(Call::Write, disk.count(Call::Write)),
        Effect::Fail(EIO),
    ));
    cluster.propose(leader, "lost too".to_owned());
    cluster.rounds(1);
    let failed = cluster.machine(leader).failed.as_ref().expect("the node should have stopped");
    assert!(matches!(failed, Error::Log(_)), "{failed}");
    cluster.wire.clear();
    cluster.rounds(200);
    assert!(cluster.leader().is_some_and(|id| id != leader));
    // The disk works again, and the node restarts with its durable state.
    cluster.power_cut(leader, Model::Strict);
    cluster.settle("mended");
    cluster.check();
}

#[test]
fn a_failed_sync_stops_the_node_even_without_further_writes() {
    // Regression test: the node kept running, but never sent its deferred replies.
    let (mut cluster, leader) = led();
    let follower = 1 + leader % 3;
    let disk = cluster.machine(follower).disk.clone();
    cluster.propose(leader, "x".to_owned());
    for message in std::mem::take(&mut cluster.wire) {
        cluster.deliver(message);
    }
    disk.inject(Fault::from_then_on(When::Mutating(disk.ops()), Effect::Fail(EIO)));
    cluster.sync(follower);
    cluster.sync(follower);
    let failed = cluster.machine(follower).failed.as_ref().expect("the node should have stopped");
    assert!(matches!(failed, Error::Log(_)), "{failed}");
}

#[test]
fn a_leader_with_a_stalled_disk_steps_down() {
    let (mut cluster, leader) = led();
    cluster.propose(leader, "x".to_owned());
    // Time passes and messages flow, but the leader's disk does not answer.
    for _ in 0..150 {
        for id in 1..=3 {
            cluster.tick(id);
            if id != leader {
                cluster.sync(id);
            }
        }
        for message in std::mem::take(&mut cluster.wire) {
            cluster.deliver(message);
        }
    }
    assert_ne!(cluster.machine(leader).core().role(), RoleName::Leader);
    let other = cluster.leader().expect("another node is the leader");
    assert!(cluster.state(other).contains(&"x".to_owned()));
    cluster.settle("end");
    cluster.check();
}

#[test]
fn the_state_machine_restores_a_snapshot_only_after_its_mark_is_durable() {
    let mut cluster = TestCluster::new(3, 5, 400);
    cluster.settle("first");
    let leader = cluster.leader().expect("a leader should have been elected");
    let follower = 1 + leader % 3;
    cluster.cut = vec![follower];
    for i in 0..30 {
        cluster.propose(leader, format!("command {i}"));
        cluster.rounds(2);
    }
    assert!(cluster.machine(leader).driver.log().first_log_index() > 20, "nothing was trimmed");
    cluster.cut.clear();
    let mut installed = false;
    for _ in 0..2000 {
        let log = cluster.machine(follower).driver.log();
        installed = log.snapshot_mark().is_some() && log.first_log_index() > 20;
        if installed {
            break;
        }
        // The follower's disk syncs only until the mark is written. Everything else keeps running.
        for id in 1..=3 {
            cluster.tick(id);
            let pending = cluster.machine(follower).driver.install.is_some();
            if id != follower || !pending {
                cluster.sync(id);
            }
        }
        if let Some(message) = (!cluster.wire.is_empty()).then(|| cluster.wire.remove(0)) {
            cluster.deliver(message);
        }
    }
    assert!(installed, "no snapshot was installed");
    assert!(cluster.state(follower).len() < 5, "restored before the mark is durable");
    cluster.sync(follower);
    assert!(cluster.state(follower).len() > 20, "not restored after the mark is durable");
    cluster.settle("end");
    cluster.check();
}

#[test]
fn a_snapshot_that_was_being_written_while_a_newer_one_was_installed_is_not_marked() {
    // Regression test: the mark moved before the log's first entry, and the restart failed.
    let mut cluster = TestCluster::new(3, 5, 400);
    cluster.settle("first");
    let leader = cluster.leader().expect("a leader should have been elected");
    let follower = 1 + leader % 3;
    cluster.cut = vec![follower];
    for i in 0..30 {
        cluster.propose(leader, format!("command {i}"));
        cluster.rounds(2);
    }
    cluster.cut.clear();
    cluster.settle("second");
    let machine = cluster.machine(follower);
    let installed = machine.driver.log().snapshot_mark().expect("a snapshot was installed");
    assert!(machine.driver.log().first_log_index() > 20, "nothing was installed");
    let late = SnapshotMark { id: EntryId::new(3, 1), ..installed };
    machine
        .driver
        .report(Report::SnapshotTaken(late), &mut Output::default())
        .expect("the driver should accept the report");
    cluster.rounds(2);
    let marked = cluster
        .machine(follower)
        .driver
        .log()
        .snapshot_mark()
        .expect("the log should have a snapshot mark");
    assert!(marked.id.index >= installed.id.index, "{marked:?} is older than {installed:?}");
    cluster.kill(follower);
    cluster.settle("third");
    cluster.check();
}

#[test]
fn a_node_does_not_start_with_entries_that_are_not_durable() {
    // Regression test: a log without space for a new segment was opened read-only. The core assumed
    // that its entries were durable and acknowledged them, and a power cut then lost them.
    let options = || Options::new().background(false).segment_size(64 << 10);
    let disk = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(disk.clone()), options()).expect("the log should open");
    log.append(&[Entry::new(1, 1, "x")]).expect("the write should succeed");
    let killed = disk.kill_image();
    killed.names(Dir::Tmp).iter().for_each(|name| killed.remove_file(Dir::Tmp, name));
    killed.set_capacity(Some(0));
    let (log, report) =
        Log::open_on(Arc::new(killed.clone()), options()).expect("the log should open");
    assert!(report.read_only.is_some() && log.last_log_index() == Some(1), "{report}");
    assert!(startup::sync_recovered(&log).is_err(), "there is no space to make the log durable");
    killed.set_capacity(None);
    startup::sync_recovered(&log).expect("the sync should succeed once space is free");
    assert_eq!(log.durable(), log.written());
}

#[test]
fn a_node_started_on_a_full_disk_acknowledges_nothing_until_space_is_free() {
    let (mut cluster, leader) = led();
    let follower = 1 + leader % 3;
    cluster.propose(leader, "in the page cache".to_owned());
    for message in std::mem::take(&mut cluster.wire) {
        cluster.deliver(message);
    }
    let last = cluster.machine(follower).core().last_id();
    let disk = cluster.machine(follower).disk.kill_image();
    // Also remove the space that the log reserves for votes.
    disk.names(Dir::Tmp).iter().for_each(|name| disk.remove_file(Dir::Tmp, name));
    disk.set_capacity(Some(0));
    cluster.machines.remove(&follower);
    cluster.wire.retain(|message| message.from != follower && message.to != follower);
    cluster.boot(follower, disk.clone());
    assert_eq!(cluster.machine(follower).core().last_id(), last, "the log is readable");
    for _ in 0..100 {
        cluster.round();
        let binds = |body: &Body| !matches!(body, Body::PreVoteReply { .. } | Body::PreVote { .. });
        let sent = cluster.wire.iter().find(|m| m.from == follower && binds(&m.body));
        assert!(sent.is_none(), "{sent:?}");
    }
    let machine = cluster.machine(follower);
    assert!(machine.failed.is_none() && machine.core().disk_hangs(), "{:?}", machine.failed);
    disk.set_capacity(None);
    cluster.settle("room");
    assert!(!cluster.machine(follower).core().disk_hangs());
    cluster.check();
}

#[test]
fn after_an_accepted_loss_a_node_abstains_until_an_entry_of_a_later_term_commits() {
    let (mut cluster, leader) = led();
    let (follower, third) = (1 + leader % 3, 1 + (leader + 1) % 3);
    let disk = cluster.machine(follower).disk.kill_image();
    let options = Options::new().background(false).segment_size(1 << 20);
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options).expect("the log should open");
    restriction::record(&mut log, VotingRestriction::Abstain).expect("the write should succeed");
    drop(log);
    cluster.machines.remove(&follower);
    cluster.wire.clear();
    cluster.boot(follower, disk);
    // The leader is unreachable, so the third node needs the abstaining node's vote.
    cluster.cut = vec![leader];
    cluster.rounds(300);
    assert_ne!(
        cluster.machine(third).core().role(),
        RoleName::Leader,
        "the abstaining node must not vote"
    );
    let role = cluster.machine(follower).core().role();
    assert_eq!(role, RoleName::Follower, "the abstaining node must not campaign");
    cluster.kill(follower);
    cluster.rounds(100);
    assert_ne!(
        cluster.machine(third).core().role(),
        RoleName::Leader,
        "the node still abstains after a restart"
    );
    // The other two nodes commit an entry in a later term, after which it may vote again.
    cluster.cut.clear();
    cluster.settle("caught up");
    assert_eq!(Restriction::of(cluster.machine(follower).driver.log()), None);
    let leader = cluster.leader().expect("a leader should have been elected");
    let other = [leader, follower, third].into_iter().find(|id| *id != leader && *id != follower);
    if leader != follower {
        cluster.cut = vec![leader];
        cluster.rounds(300);
        let leads = |id| cluster.machines[&id].core().role() == RoleName::Leader;
        assert!(leads(follower) || other.is_some_and(leads), "its vote counts again");
    }
    cluster.check();
}

#[test]
fn a_sole_voter_continues_after_an_accepted_loss() {
    let mut cluster = TestCluster::new(1, 1, 1 << 30);
    cluster.settle("first");
    let disk = cluster.machine(1).disk.kill_image();
    let options = Options::new().background(false).segment_size(1 << 20);
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options).expect("the log should open");
    restriction::record(&mut log, VotingRestriction::Abstain).expect("the write should succeed");
    drop(log);
    cluster.machines.remove(&1);
    cluster.boot(1, disk);
    cluster.settle("second");
    assert_eq!(Restriction::of(cluster.machine(1).driver.log()), None);
}

#[test]
fn maybe_lost_is_cleared_once_the_log_matches_the_leaders_last_index() {
    let (mut cluster, leader) = led();
    let follower = 1 + leader % 3;
    let lost = |cluster: &mut TestCluster| cluster.machine(follower).driver.log().maybe_lost();
    for i in 0..50 {
        cluster.propose(leader, format!("unsynced {i} {}", "x".repeat(3000)));
        for message in std::mem::take(&mut cluster.wire) {
            cluster.deliver(message);
        }
        cluster.power_cut(follower, Model::Strict);
        if lost(&mut cluster).is_some() {
            break;
        }
        cluster.rounds(5);
    }
    assert!(lost(&mut cluster).is_some(), "no power cut caused maybe_lost");
    cluster.settle("in the same term");
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(lost(&mut cluster), None);
    cluster.check();
}

#[test]
fn acknowledgements_wait_for_the_rollback_check_after_a_start() {
    let (mut cluster, leader) = led();
    let follower = 1 + leader % 3;
    cluster.peers_answer = false;
    // If the peers do not respond, the node waits for the minimum election timeout.
    for (answered_at, promises_at) in [(None, 15..18), (Some(5), 5..8)] {
        cluster.kill(follower);
        cluster.propose(leader, format!("{answered_at:?}"));
        let (mut heartbeat, mut promise) = (None, None);
        for tick in 1..30 {
            if Some(tick) == answered_at {
                let counters = &cluster.machine(follower).driver.rollback_guard.counters;
                (1..=3).for_each(|peer| counters.mark_answered(peer));
            }
            (1..=3).for_each(|id| cluster.tick(id));
            (1..=3).for_each(|id| cluster.sync(id));
            for message in std::mem::take(&mut cluster.wire) {
                let first = match message.body {
                    Body::HeartbeatReply { .. } => &mut heartbeat,
                    Body::AppendReply(AppendReply::Accepted { .. }) => &mut promise,
                    _ => &mut None,
                };
                if message.from == follower {
                    first.get_or_insert(tick);
                }
                cluster.deliver(message);
            }
        }
        assert!(heartbeat.is_some_and(|tick| tick < 5), "{heartbeat:?}: the leader is answered");
        assert!(promise.is_some_and(|tick| promises_at.contains(&tick)), "{promise:?}");
    }
    cluster.settle("all is well");
    cluster.check();
}

#[test]
fn a_follower_whose_sync_hangs_keeps_few_replies_and_acknowledges_afterwards() {
    let mut cluster = TestCluster::new(3, 1, 1 << 20);
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    let hung = 1 + leader % 3;
    cluster.propose(leader, "unsynced".to_owned());
    for _ in 0..2000 {
        cluster.read(leader);
        while !cluster.wire.is_empty() {
            let message = cluster.wire.remove(0);
            cluster.deliver(message);
        }
        cluster.sync(6 - leader - hung);
    }
    let held = cluster.machine(hung).driver.deferred_replies.len();
    assert!((1..300).contains(&held), "{held} replies");
    cluster.sync(hung);
    for message in std::mem::take(&mut cluster.wire) {
        cluster.deliver(message);
    }
    let core = cluster.machine(leader).core();
    assert_eq!(core.followers().unwrap()[&hung].matched, core.last_id().index);
}
