//! Nodes that start on a log which was changed while they were stopped.

use std::{io::Write, sync::Arc};

use hardlog::{
    Batch, DataLoss, Entry, EntryId, Index, Log, Options,
    fs::{Access, Dir, Fs, sim::SimFs},
    repair::{self, ApplyOptions, RepairOptions},
};

use super::{
    cluster::TestCluster,
    repair::{SMALL_SEGMENTS, cluster, open},
};
use crate::{
    RoleName, boot,
    membership::{Change, Configuration, Member, Membership},
    message::NodeId,
    payload::Payload,
    restriction::{self, Restriction},
    status::{RecoveryState, VotingRestriction},
    transport::Admission,
};

/// A copy of the node's disk after `wal-tool truncate --after last`.
fn truncated(cluster: &mut TestCluster, id: NodeId, last: Index) -> SimFs {
    let disk = cluster.machine(id).disk.kill_image();
    let accept = Some(last + 1..=open(&disk).last_log_index().unwrap());
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let repair_options = RepairOptions { keep_to: Some(last), ..RepairOptions::default() };
    repair::apply(&fs, &repair_options, &ApplyOptions { accept, ..ApplyOptions::default() })
        .unwrap();
    disk
}

/// A copy of the node's disk after a change to `membership` was committed and then truncated.
fn with_lost_change(cluster: &mut TestCluster, id: NodeId, membership: Membership) -> SimFs {
    let last = cluster.machine(id).core().last_id();
    let index = last.index + 1;
    let mut batch = Batch::new();
    batch.append([Entry::new(index, last.term, Payload::membership(&membership))]);
    boot::put_past_members(&mut batch, &Vec::from_iter(membership.voters().iter()));
    boot::put_configurations(&mut batch, &[Configuration { index, membership }]);
    cluster.machine(id).driver.log_mut().write(&batch).unwrap();
    truncated(cluster, id, last.index)
}

fn restart_abstaining(cluster: &mut TestCluster, id: NodeId, disk: SimFs) {
    restriction::record(&mut open(&disk), VotingRestriction::Abstain).unwrap();
    cluster.restart(id, disk);
}

fn follower(cluster: &TestCluster) -> NodeId {
    1 + cluster.leader().unwrap() % 3
}

#[test]
fn abstaining_shows_in_the_status_and_ends_on_an_idle_cluster() {
    for repair_enabled in [false, true] {
        let mut cluster = cluster(SMALL_SEGMENTS);
        cluster.repair_enabled = repair_enabled;
        let id = follower(&cluster);
        let last = cluster.machine(id).core().last_id();
        let disk = cluster.machine(id).disk.kill_image();
        restart_abstaining(&mut cluster, id, disk);
        let status = cluster.status(id);
        assert_eq!(status.voting_restriction, Some(VotingRestriction::Abstain));
        assert_eq!(status.standing, RecoveryState::Forgetful);
        cluster.rounds(40);
        assert_eq!(cluster.machine(id).core().last_id(), last, "nothing was appended");
        cluster.kill(id);
        assert_eq!(cluster.status(id).voting_restriction, None);
        cluster.cut = vec![cluster.leader().unwrap()];
        cluster.rounds(120);
        assert!(cluster.leader().is_some_and(|leader| leader != cluster.cut[0]));
    }
}

#[test]
fn a_lost_vote_restricts_the_node_wherever_its_only_segment_is_cut() {
    const SEGMENT: &str = "00000000000000000001.wal";
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let mut lost_votes = 0;
    for len in (12 << 10..32 << 10).step_by(64) {
        let disk = cluster.machine(1).disk.kill_image();
        disk.open(Dir::Root, SEGMENT, Access::ReadWrite).unwrap().truncate(len).unwrap();
        let options = Options::new().segment_size(cluster.segment_size).background(false);
        let Ok((log, _)) = Log::open_on(Arc::new(disk), options) else { continue };
        if log.data_loss() == Some(DataLoss::Vote) {
            let reason = Restriction::of(&log).map(|restriction| restriction.reason);
            assert_eq!(reason, Some(VotingRestriction::LostVote), "{len} bytes");
            lost_votes += 1;
        }
    }
    assert!(lost_votes > 0);
}

#[test]
fn adopting_a_snapshot_past_the_lost_index_keeps_the_restriction() {
    let mut cluster = cluster(SMALL_SEGMENTS);
    let disk = truncated(&mut cluster, 1, 4);
    let mut log = open(&disk);
    let before = Restriction::of(&log).unwrap();
    let id = EntryId::new(6, log.hard_state().term);
    let mut writer = log.snapshots().begin(id, b"").unwrap();
    writer.write_all(b"state").unwrap();
    boot::adopt_snapshot(&mut log, id, Some(writer.commit().unwrap())).unwrap();
    drop(log);
    assert_eq!(Restriction::of(&open(&disk)), Some(before));
}

#[test]
fn adopting_a_snapshot_of_a_later_term_raises_the_stored_term() {
    let mut cluster = cluster(SMALL_SEGMENTS);
    let mut log = open(&cluster.machine(1).disk.kill_image());
    let id = EntryId::new(50, log.hard_state().term + 2);
    let mark = log.snapshots().begin(id, b"").unwrap().commit().unwrap();
    boot::adopt_snapshot(&mut log, id, Some(mark)).unwrap();
    assert_eq!((log.hard_state().term, log.hard_state().vote), (id.term, None));
}

#[test]
fn a_node_whose_log_lost_a_membership_change_catches_up() {
    let mut cluster = cluster(SMALL_SEGMENTS);
    let (leader, id) = (cluster.leader().unwrap(), follower(&cluster));
    let before = cluster.machine(id).core().last_id().index;
    let member = Member::at("127.0.0.1:1".parse().unwrap());
    assert!(cluster.change(leader, &Change::Update { id, member }));
    cluster.settle("after the change");
    let disk = truncated(&mut cluster, id, before);
    restart_abstaining(&mut cluster, id, disk);
    for _ in 0..2 {
        assert_eq!(cluster.machine(id).core().configurations()[0].index, 0);
        cluster.kill(id);
    }
    cluster.settle("caught up");
    let expected = cluster.machine(leader).core().configurations().to_vec();
    assert_eq!(cluster.machine(id).core().configurations(), expected);
    cluster.check();
}

#[test]
fn a_member_whose_addition_the_log_lost_does_not_count_as_removed() {
    let mut cluster = cluster(SMALL_SEGMENTS);
    let id = follower(&cluster);
    let last = cluster.machine(id).core().last_id();
    let membership = Membership::of_voters((1..=4).collect());
    let disk = with_lost_change(&mut cluster, id, membership);
    cluster.restart(id, disk);
    for _ in 0..2 {
        let core = cluster.machine(id).core();
        assert_eq!(core.last_id(), last);
        assert!(Admission::of(core, [], &Membership::default()).removed.is_empty());
        cluster.kill(id);
    }
}

#[test]
fn a_founder_that_lost_the_addition_of_other_voters_does_not_lead_alone() {
    let mut cluster = TestCluster::new(1, 1, SMALL_SEGMENTS);
    cluster.settle("alone");
    let mut disk = with_lost_change(&mut cluster, 1, Membership::of_voters((1..=3).collect()));
    for _ in 0..2 {
        restart_abstaining(&mut cluster, 1, disk);
        cluster.rounds(70);
        assert_eq!(cluster.machine(1).core().role(), RoleName::Follower);
        disk = cluster.machine(1).disk.kill_image();
    }
}

#[test]
fn a_complete_log_is_replayed_and_kept_until_its_corrupt_snapshot_is_replaced() {
    let mut cluster = TestCluster::new(1, 1, SMALL_SEGMENTS);
    cluster.retained_entries = 100;
    cluster.kill(1);
    cluster.settle("covered");
    cluster.snapshot(1);
    cluster.settle("after it");
    let disk = cluster.machine(1).disk.clone();
    for name in disk.names(Dir::Snapshots) {
        disk.flip_bit(Dir::Snapshots, &name, 20, 0);
    }
    cluster.retained_entries = 0;
    for _ in 0..2 {
        cluster.kill(1);
        assert!(cluster.machine(1).driver.trim_to_snapshot());
        cluster.rounds(40);
        assert_eq!(cluster.state(1), ["covered", "after it"]);
    }
    cluster.rounds(60);
    let log = cluster.machine(1).driver.log();
    log.snapshots().verify(log.snapshot_mark().unwrap().id).unwrap();
}
