//! Tests of the checks at the end of a run, and of the scripted incidents.

use hardlog::fs::{
    Dir,
    sim::{ENOSPC, Effect, Fault, Rng, When},
};

use super::{Plan, Run, incidents::SECOND};
use crate::{
    config::Mutation,
    message::NodeId,
    sim::{
        cluster::{Setting, SimCluster},
        plan::Incident,
        scenario::{
            SETTLE_MILLIS, cluster_with_leader, commit, leader_and_followers, process,
            request_removal, run_for, setting, stall_syncs, take_snapshot,
        },
        watch::End,
    },
};

const COMMAND: &str = "the command that is corrupted";

/// Restarts a node with a corrupt copy of [`COMMAND`], and keeps it from reaching its peers.
fn restart_with_faulty_entry(cluster: &mut SimCluster, id: NodeId) {
    cluster.network.disconnected.push(id);
    cluster.stop_process(id, End::Kill);
    let disk = &cluster.hosts[&id].disk;
    for name in disk.names(Dir::Root) {
        let bytes = disk.read_file(Dir::Root, &name).unwrap();
        if let Some(at) = bytes.windows(COMMAND.len()).position(|at| at == COMMAND.as_bytes()) {
            disk.flip_bit(Dir::Root, &name, at as u64, 0);
        }
    }
    cluster.start(id);
    assert_eq!(process(cluster, id).log().faulty_entries().len(), 1);
}

/// A write stored a whole batch and still failed for lack of space. The node discarded the save, and
/// stopped before its log could seal that segment.
#[test]
fn a_save_whose_write_failed_may_be_recovered() {
    let mut cluster = cluster_with_leader(setting());
    let [_, follower, _] = leader_and_followers(&cluster);
    run_for(&mut cluster, SETTLE_MILLIS);
    let last = process(&mut cluster, follower).core().last_id().index;
    let host = cluster.hosts.get_mut(&follower).unwrap();
    let next = host.disk.ops();
    host.disk.inject(Fault::once(When::Mutating(next), Effect::DoneButFail(ENOSPC)));
    host.disk.inject(Fault::from_then_on(When::Mutating(next + 1), Effect::Fail(ENOSPC)));
    host.mark_faulted();
    commit(&mut cluster, "refused by one follower");
    assert_eq!(process(&mut cluster, follower).core().last_id().index, last);

    cluster.stop_process(follower, End::Kill);
    cluster.start(follower);
    assert_eq!(cluster.violation, None);
    assert_eq!(process(&mut cluster, follower).core().last_id().index, last + 1);
}

#[test]
fn only_members_must_have_repaired_their_faulty_entries() {
    for (is_removed, violated_rule) in [(true, None), (false, Some(23))] {
        let setting = Setting { heals: true, ..setting() };
        let mut cluster = cluster_with_leader(setting.clone());
        let [_, follower, _] = leader_and_followers(&cluster);
        commit(&mut cluster, COMMAND);
        commit(&mut cluster, "proves that the previous entry was durable");
        if is_removed {
            request_removal(&mut cluster, follower);
            run_for(&mut cluster, SETTLE_MILLIS);
        }
        restart_with_faulty_entry(&mut cluster, follower);
        run_for(&mut cluster, SETTLE_MILLIS);

        let plan = Plan { setting, ..Plan::draw(&mut Rng::new(0), None) };
        let mut run = Run { cluster, ..Run::new(plan, 0, 0) };
        run.check_logs_intact();
        assert_eq!(run.cluster.violation.map(|violation| violation.rule), violated_rule);
    }
}

#[test]
fn rescue_restore_and_edited_peers_have_their_expected_outcomes() {
    for incident in [Incident::Rescue, Incident::Restore, Incident::EditedPeers] {
        let mut rng = Rng::new(0);
        let mut plan = Plan::draw(&mut rng, None);
        plan.script(incident, &mut rng);
        let mut run = Run::new(plan, 0, 0);
        assert_eq!(run.run_incident(incident), Ok(()), "{incident:?}");
        assert_eq!(run.cluster.violation, None, "{incident:?}");
    }
}

#[test]
fn an_operators_mistake_with_one_node_harms_no_other() {
    let mistakes = [
        Incident::SecondCluster,
        Incident::WrongPeers,
        Incident::OldCopy,
        Incident::WipedDirectory,
    ];
    for seed in 0..hardlog_effort::setting("HARDLOG_MISTAKE_SEEDS", hardlog_effort::budget(1, 20)) {
        for incident in mistakes {
            let mut rng = Rng::new(seed);
            let mut plan = Plan::draw(&mut rng, None);
            plan.script(incident, &mut rng);
            let mut run = Run::new(plan, seed, rng.next_u64());
            let outcome = run.run_incident(incident);
            assert_eq!(run.cluster.violation, None, "{incident:?} with seed {seed}");
            assert_eq!(outcome, Ok(()), "{incident:?} with seed {seed}");
        }
    }
}

#[test]
fn a_leader_that_cannot_commit_yields_unless_no_other_could() {
    let run = |incident, seed, mutation| {
        let mut rng = Rng::new(seed);
        let mut plan = Plan::draw(&mut rng, None);
        plan.script(incident, &mut rng);
        plan.setting.config.mutation = mutation;
        let mut run = Run::new(plan, seed, rng.next_u64());
        let outcome = run.run_incident(incident);
        assert_eq!(run.cluster.violation, None, "{incident:?} with seed {seed}");
        outcome
    };
    let outages = [
        Incident::LeaderCannotSend,
        Incident::SlowUplink,
        Incident::FullLeaderWithFaultyEntry,
        Incident::CutOffBesideFullFollower,
    ];
    for seed in 0..hardlog_effort::budget(1, 20) {
        for incident in outages.into_iter().chain([Incident::FullMajority]) {
            assert_eq!(run(incident, seed, None), Ok(()), "{incident:?} with seed {seed}");
        }
    }
    for incident in outages {
        let outcome = run(incident, 0, Some(Mutation::NeverYields));
        let is_outage =
            outcome.is_err_and(|found| found.to_string().contains("no write completed"));
        assert!(is_outage, "{incident:?} passes although the leader never yields");
    }
}

/// A leader applied entries before its own sync, and lost them in a power cut. Its machine was then
/// ahead of the log and could take no snapshot, which a full log needs before it accepts entries.
#[test]
fn a_machine_on_disk_can_take_a_snapshot_after_a_power_cut_on_a_slow_leader() {
    for seed in 0..8 {
        let mut rng = Rng::new(seed);
        let mut plan = Plan::draw(&mut rng, None);
        plan.script(Incident::SlowLeader, &mut rng);
        plan.setting = setting();
        plan.machine_sync_every = Some(1);
        let mut run = Run::new(plan, seed, rng.next_u64());
        assert!(run.run_for(3 * SECOND) > 0);
        let [leader, ..] = leader_and_followers(&run.cluster);
        let until = run.cluster.now() + SECOND;
        stall_syncs(&mut run.cluster, leader, until);
        run.run_for(SECOND / 2);
        let core = process(&mut run.cluster, leader).core();
        assert!(core.commit() > core.durable_index(), "the followers should have committed more");

        let cluster = &mut run.cluster;
        cluster.network.disconnected.push(leader);
        cluster.stop_process(leader, End::PowerCut);
        run_for(cluster, 1000);
        cluster.start(leader);
        run_for(cluster, SETTLE_MILLIS);
        take_snapshot(cluster, leader);
        assert!(process(cluster, leader).log().snapshot_mark().is_some(), "seed {seed}");
    }
}
