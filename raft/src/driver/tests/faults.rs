//! Disks that are full, fail or hang.

use std::sync::Arc;

use hardlog::{
    Entry, EntryId, Log, Options, SnapshotMark,
    fs::{
        Dir,
        sim::{Call, EIO, Effect, Fault, Model, SimFs, When},
    },
};

use super::{super::Output, rig::Rig};
use crate::{
    Error, ProposeError, RoleName, boot,
    message::{AppendReply, Body},
    node::start,
    tasks::Report,
};

fn led() -> (Rig, u64) {
    let mut rig = Rig::new(3, 1, 1 << 30);
    rig.settle("first");
    let leader = rig.leader().expect("a leader should have been elected");
    (rig, leader)
}

#[test]
fn a_leader_with_a_full_disk_steps_down_and_recovers_once_space_is_free() {
    let (mut rig, leader) = led();
    let disk = rig.machine(leader).disk.clone();
    disk.set_capacity(Some(disk.used()));
    for i in 0..200 {
        rig.propose(leader, format!("{i}-{}", "x".repeat(8000)));
    }
    assert!(rig.machine(leader).failed.is_none(), "{:?}", rig.machine(leader).failed);
    assert_ne!(rig.machine(leader).core().role(), RoleName::Leader);
    rig.rounds(120);
    assert!(rig.leader().is_some_and(|id| id != leader), "{:?} leads", rig.leader());
    assert!(rig.refused.lock().unwrap().contains(&ProposeError::Unknown));
    let term = rig.machine(leader).core().term();
    let saved = rig.machine(leader).driver.log().hard_state().term;
    assert_eq!(saved, term, "the node still takes part in elections");
    disk.set_capacity(None);
    rig.settle("room");
    rig.check();
}

#[test]
fn an_oversized_batch_deposes_the_leader_but_stops_no_node() {
    let (mut rig, leader) = led();
    rig.propose(leader, "x".repeat(600 << 10));
    rig.rounds(3);
    for id in 1..=3 {
        assert!(rig.machine(id).failed.is_none(), "{:?}", rig.machine(id).failed);
    }
    assert_ne!(rig.machine(leader).core().role(), RoleName::Leader);
    rig.settle("after");
    assert!(rig.state(1).contains(&"after".to_owned()));
    rig.check();
}

#[test]
fn a_node_whose_disk_fails_stops_and_sends_no_replies() {
    let (mut rig, leader) = led();
    let disk = rig.machine(leader).disk.clone();
    let now = When::Kind(Call::Sync, disk.count(Call::Sync));
    disk.inject(Fault::from_then_on(now, Effect::Fail(EIO)));
    rig.propose(leader, "lost".to_owned());
    rig.rounds(3);
    disk.inject(Fault::from_then_on(
        When::Kind(Call::Write, disk.count(Call::Write)),
        Effect::Fail(EIO),
    ));
    rig.propose(leader, "lost too".to_owned());
    rig.rounds(1);
    let failed = rig.machine(leader).failed.as_ref().expect("the node should have stopped");
    assert!(matches!(failed, Error::Log(_)), "{failed}");
    rig.wire.clear();
    rig.rounds(200);
    assert!(rig.leader().is_some_and(|id| id != leader));
    // The disk works again, and the node restarts with its durable state.
    rig.power_cut(leader, Model::Strict);
    rig.settle("mended");
    rig.check();
}

#[test]
fn a_failed_sync_stops_the_node_even_without_further_writes() {
    // Regression test: the node kept running, but never sent its deferred replies.
    let (mut rig, leader) = led();
    let follower = 1 + leader % 3;
    let disk = rig.machine(follower).disk.clone();
    rig.propose(leader, "x".to_owned());
    for message in std::mem::take(&mut rig.wire) {
        rig.deliver(message);
    }
    disk.inject(Fault::from_then_on(When::Mutating(disk.ops()), Effect::Fail(EIO)));
    rig.sync(follower);
    rig.sync(follower);
    let failed = rig.machine(follower).failed.as_ref().expect("the node should have stopped");
    assert!(matches!(failed, Error::Log(_)), "{failed}");
}

#[test]
fn a_leader_with_a_stalled_disk_steps_down() {
    let (mut rig, leader) = led();
    rig.propose(leader, "x".to_owned());
    // Time passes and messages flow, but the leader's disk does not answer.
    for _ in 0..150 {
        for id in 1..=3 {
            rig.tick(id);
            if id != leader {
                rig.sync(id);
            }
        }
        for message in std::mem::take(&mut rig.wire) {
            rig.deliver(message);
        }
    }
    assert_ne!(rig.machine(leader).core().role(), RoleName::Leader);
    let other = rig.leader().expect("another node is the leader");
    assert!(rig.state(other).contains(&"x".to_owned()));
    rig.settle("end");
    rig.check();
}

#[test]
fn the_state_machine_restores_a_snapshot_only_after_its_mark_is_durable() {
    let mut rig = Rig::new(3, 5, 400);
    rig.settle("first");
    let leader = rig.leader().expect("a leader should have been elected");
    let follower = 1 + leader % 3;
    rig.cut = vec![follower];
    for i in 0..30 {
        rig.propose(leader, format!("command {i}"));
        rig.rounds(2);
    }
    assert!(rig.machine(leader).driver.log().first_log_index() > 20, "nothing was trimmed");
    rig.cut.clear();
    let mut installed = false;
    for _ in 0..2000 {
        let log = rig.machine(follower).driver.log();
        installed = log.snapshot_mark().is_some() && log.first_log_index() > 20;
        if installed {
            break;
        }
        // The follower's disk syncs only until the mark is written. Everything else keeps running.
        for id in 1..=3 {
            rig.tick(id);
            let pending = rig.machine(follower).driver.install.is_some();
            if id != follower || !pending {
                rig.sync(id);
            }
        }
        if let Some(message) = (!rig.wire.is_empty()).then(|| rig.wire.remove(0)) {
            rig.deliver(message);
        }
    }
    assert!(installed, "no snapshot was installed");
    assert!(rig.state(follower).len() < 5, "restored before the mark is durable");
    rig.sync(follower);
    assert!(rig.state(follower).len() > 20, "not restored after the mark is durable");
    rig.settle("end");
    rig.check();
}

#[test]
fn a_snapshot_that_was_being_written_while_a_newer_one_was_installed_is_not_marked() {
    // Regression test: the mark moved before the log's first entry, and the restart failed.
    let mut rig = Rig::new(3, 5, 400);
    rig.settle("first");
    let leader = rig.leader().expect("a leader should have been elected");
    let follower = 1 + leader % 3;
    rig.cut = vec![follower];
    for i in 0..30 {
        rig.propose(leader, format!("command {i}"));
        rig.rounds(2);
    }
    rig.cut.clear();
    rig.settle("second");
    let machine = rig.machine(follower);
    let installed = machine.driver.log().snapshot_mark().expect("a snapshot was installed");
    assert!(machine.driver.log().first_log_index() > 20, "nothing was installed");
    let late = SnapshotMark { id: EntryId::new(3, 1), ..installed };
    machine
        .driver
        .report(Report::SnapshotTaken(late), &mut Output::default())
        .expect("the driver should accept the report");
    rig.rounds(2);
    let marked = rig
        .machine(follower)
        .driver
        .log()
        .snapshot_mark()
        .expect("the log should have a snapshot mark");
    assert!(marked.id.index >= installed.id.index, "{marked:?} is older than {installed:?}");
    rig.kill(follower);
    rig.settle("third");
    rig.check();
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
    assert!(start::sync_recovered(&log).is_err(), "there is no space to make the log durable");
    killed.set_capacity(None);
    start::sync_recovered(&log).expect("the sync should succeed once space is free");
    assert_eq!(log.durable(), log.written());
}

#[test]
fn a_node_started_on_a_full_disk_acknowledges_nothing_until_space_is_free() {
    let (mut rig, leader) = led();
    let follower = 1 + leader % 3;
    rig.propose(leader, "in the page cache".to_owned());
    for message in std::mem::take(&mut rig.wire) {
        rig.deliver(message);
    }
    let last = rig.machine(follower).core().last_id();
    let disk = rig.machine(follower).disk.kill_image();
    // Also remove the space that the log reserves for votes.
    disk.names(Dir::Tmp).iter().for_each(|name| disk.remove_file(Dir::Tmp, name));
    disk.set_capacity(Some(0));
    rig.machines.remove(&follower);
    rig.wire.retain(|message| message.from != follower && message.to != follower);
    rig.boot(follower, disk.clone());
    assert_eq!(rig.machine(follower).core().last_id(), last, "the log is readable");
    for _ in 0..100 {
        rig.round();
        let binds = |body: &Body| !matches!(body, Body::PreVoteReply { .. } | Body::PreVote { .. });
        let sent = rig.wire.iter().find(|m| m.from == follower && binds(&m.body));
        assert!(sent.is_none(), "{sent:?}");
    }
    let machine = rig.machine(follower);
    assert!(machine.failed.is_none() && machine.core().disk_hangs(), "{:?}", machine.failed);
    disk.set_capacity(None);
    rig.settle("room");
    assert!(!rig.machine(follower).core().disk_hangs());
    rig.check();
}

#[test]
fn after_an_accepted_loss_a_node_abstains_until_an_entry_of_a_later_term_commits() {
    let (mut rig, leader) = led();
    let (follower, third) = (1 + leader % 3, 1 + (leader + 1) % 3);
    let disk = rig.machine(follower).disk.kill_image();
    let options = Options::new().background(false).segment_size(1 << 20);
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options).expect("the log should open");
    boot::abstain(&mut log).expect("the write should succeed");
    drop(log);
    rig.machines.remove(&follower);
    rig.wire.clear();
    rig.boot(follower, disk);
    // The leader is unreachable, so the third node needs the abstaining node's vote.
    rig.cut = vec![leader];
    rig.rounds(300);
    assert_ne!(
        rig.machine(third).core().role(),
        RoleName::Leader,
        "the abstaining node must not vote"
    );
    let role = rig.machine(follower).core().role();
    assert_eq!(role, RoleName::Follower, "the abstaining node must not campaign");
    rig.kill(follower);
    rig.rounds(100);
    assert_ne!(
        rig.machine(third).core().role(),
        RoleName::Leader,
        "the node still abstains after a restart"
    );
    // The other two nodes commit an entry in a later term, after which it may vote again.
    rig.cut.clear();
    rig.settle("caught up");
    assert!(!boot::abstains(rig.machine(follower).driver.log()));
    let leader = rig.leader().expect("a leader should have been elected");
    let other = [leader, follower, third].into_iter().find(|id| *id != leader && *id != follower);
    if leader != follower {
        rig.cut = vec![leader];
        rig.rounds(300);
        let leads = |id| rig.machines[&id].core().role() == RoleName::Leader;
        assert!(leads(follower) || other.is_some_and(leads), "its vote counts again");
    }
    rig.check();
}

#[test]
fn a_sole_voter_continues_after_an_accepted_loss() {
    let mut rig = Rig::new(1, 1, 1 << 30);
    rig.settle("first");
    let disk = rig.machine(1).disk.kill_image();
    let options = Options::new().background(false).segment_size(1 << 20);
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options).expect("the log should open");
    boot::abstain(&mut log).expect("the write should succeed");
    drop(log);
    rig.machines.remove(&1);
    rig.boot(1, disk);
    rig.settle("second");
    assert!(!boot::abstains(rig.machine(1).driver.log()));
}

#[test]
fn maybe_lost_is_cleared_once_the_log_matches_the_leaders_last_index() {
    let (mut rig, leader) = led();
    let follower = 1 + leader % 3;
    let lost = |rig: &mut Rig| rig.machine(follower).driver.log().maybe_lost();
    for i in 0..50 {
        rig.propose(leader, format!("unsynced {i} {}", "x".repeat(3000)));
        for message in std::mem::take(&mut rig.wire) {
            rig.deliver(message);
        }
        rig.power_cut(follower, Model::Strict);
        if lost(&mut rig).is_some() {
            break;
        }
        rig.rounds(5);
    }
    assert!(lost(&mut rig).is_some(), "no power cut caused maybe_lost");
    rig.settle("in the same term");
    assert_eq!(rig.leader(), Some(leader));
    assert_eq!(lost(&mut rig), None);
    rig.check();
}

#[test]
fn acknowledgements_wait_for_the_rollback_check_after_a_start() {
    let (mut rig, leader) = led();
    let follower = 1 + leader % 3;
    rig.peers_answer = false;
    // If the peers do not respond, the node waits for the minimum election timeout.
    for (answered_at, promises_at) in [(None, 15..18), (Some(5), 5..8)] {
        rig.kill(follower);
        rig.propose(leader, format!("{answered_at:?}"));
        let (mut heartbeat, mut promise) = (None, None);
        for tick in 1..30 {
            if Some(tick) == answered_at {
                let counters = &rig.machine(follower).driver.rollback_guard.counters;
                (1..=3).for_each(|peer| counters.mark_answered(peer));
            }
            (1..=3).for_each(|id| rig.tick(id));
            (1..=3).for_each(|id| rig.sync(id));
            for message in std::mem::take(&mut rig.wire) {
                let first = match message.body {
                    Body::HeartbeatReply { .. } => &mut heartbeat,
                    Body::AppendReply(AppendReply::Accepted { .. }) => &mut promise,
                    _ => &mut None,
                };
                if message.from == follower {
                    first.get_or_insert(tick);
                }
                rig.deliver(message);
            }
        }
        assert!(heartbeat.is_some_and(|tick| tick < 5), "{heartbeat:?}: the leader is answered");
        assert!(promise.is_some_and(|tick| promises_at.contains(&tick)), "{promise:?}");
    }
    rig.settle("all is well");
    rig.check();
}
