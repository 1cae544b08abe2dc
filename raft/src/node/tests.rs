//! Tests of complete nodes with real logs, in one process on loopback. Dropping a node kills it.

mod admission;
mod cluster;
mod copies;
mod crashes;
mod first_start;
mod futures;
mod joint;
mod leases;
mod limits;
mod membership;
mod metric_names;
mod mistakes;
mod modes;
mod moved;
mod on_disk;
mod records;
mod recovery_mode;
mod repair;
mod rescue;
mod restore;
mod retries;
mod safeguards;
mod single;
mod snapshot_ahead;
mod snapshots;
mod stalls;
mod start_commit;
mod traced;

use self::cluster::Cluster;
use crate::{ProposeError, RoleName};

#[test]
fn three_nodes_elect_a_leader_and_apply_the_same_commands() {
    let cluster = Cluster::start(3);
    let replies: Vec<_> = (0..50).map(|i| cluster.write(&format!("c{i}"))).collect();
    assert!(replies.is_sorted_by(|a, b| a < b), "each reply is the index: {replies:?}");
    cluster.agree();
    let leaders = cluster.statuses().filter(|status| status.role == RoleName::Leader).count();
    assert_eq!(leaders, 1);
}

#[test]
fn many_callers_share_batches_and_each_gets_its_own_reply() {
    let cluster = Cluster::start(3);
    cluster.write("first");
    std::thread::scope(|scope| {
        for caller in 0..16 {
            let cluster = &cluster;
            scope.spawn(move || {
                for i in 0..25 {
                    let command = format!("{caller}-{i}");
                    let reply = cluster.write(&command);
                    assert!(reply.ends_with(&command), "{reply} is not for {command}");
                }
            });
        }
    });
    cluster.agree();
    assert_eq!(cluster.commands(1).len(), 401);
}

#[test]
fn a_follower_redirects_requests_to_the_leader() {
    let cluster = Cluster::start(3);
    cluster.write("x");
    // The write needs only one follower, so the other may not have heard from the leader yet.
    cluster.agree();
    let leader = cluster.leader();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let refused = Err(ProposeError::NotLeader { leader: Some(leader) });
    assert_eq!(cluster::propose(&cluster.handle(follower), "y"), refused);
    assert_eq!(cluster::read(&cluster.handle(follower)), refused.map(|_: String| ()));
}

#[test]
fn a_command_for_one_term_is_refused_after_its_leader_is_elected_again() {
    let cluster = Cluster::start(3);
    let propose_in = |term, command: &'static str| {
        let (sender, result) = std::sync::mpsc::channel();
        let done = move |reply| drop(sender.send(reply));
        cluster.handle(1).propose_paced_in_term(term, command.into(), done);
        result.recv().unwrap()
    };
    cluster.lead(1);
    let earlier = cluster.status(1).term;
    cluster.lead(2);
    cluster.lead(1);
    assert!(matches!(propose_in(earlier, "stale"), Err(crate::ProposeError::NotLeader { .. })));
    cluster::until("a command is applied", || {
        propose_in(cluster.status(1).term, "current").is_ok()
    });
    assert!(!cluster.commands(1).contains(&"stale".to_owned()));
}

#[test]
fn a_read_sees_every_write_that_was_answered_before() {
    let cluster = Cluster::start(3);
    cluster.write("x");
    for i in 0..20 {
        let command = format!("r{i}");
        cluster.write(&command);
        let mut leader = 0;
        cluster::until("a leader serves the read", || {
            leader = cluster.leader();
            cluster::read(&cluster.handle(leader)).is_ok()
        });
        assert_eq!(cluster.commands(leader).last(), Some(&command));
    }
}

#[test]
fn a_leader_without_followers_answers_neither_writes_nor_reads() {
    // On a busy machine, the leader can step down before the write arrives.
    cluster::until("the write reaches the leader", || {
        let mut cluster = Cluster::start(3);
        cluster.write("x");
        let leader = cluster.leader();
        (1..=3).filter(|id| *id != leader).for_each(|id| cluster.kill(id));
        let read = cluster::read_later(&cluster.handle(leader));
        let write = cluster::propose_later(&cluster.handle(leader), "y");
        // Check-quorum makes it step down, which answers both.
        let read = read.recv_timeout(cluster::WAIT).unwrap();
        assert!(matches!(read, Err(ProposeError::NotLeader { .. })), "{read:?}");
        write.recv_timeout(cluster::WAIT).unwrap().unwrap_err() == ProposeError::Unknown
    });
}
