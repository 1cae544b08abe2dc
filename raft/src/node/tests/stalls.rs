//! A leader whose Raft thread is blocked, as it is in a write to a frozen file system, or whose
//! apply thread is.

use std::sync::mpsc::channel;

use super::cluster::{Cluster, WAIT, propose, propose_later, read, read_later, until};
use crate::{Handle, ProposeError, RoleName};

/// Blocks the leader's Raft thread in a callback, until the result is dropped.
fn block(handle: &Handle) -> impl Sized + use<> {
    let (release, released) = channel::<()>();
    let (entered, blocked) = channel();
    let wait = move |_| {
        entered.send(()).unwrap();
        released.recv().unwrap_err();
    };
    handle.submit("blocker".into(), wait, drop);
    blocked.recv_timeout(WAIT).unwrap();
    release
}

#[test]
fn a_blocked_leader_redirects_new_requests_and_never_proposes_them() {
    let cluster = Cluster::start(3);
    cluster.write("before");
    let old = cluster.leader();
    let handle = cluster.handle(old);
    let blocked = block(&handle);
    assert!(matches!(propose(&handle, "refused"), Err(ProposeError::NotLeader { .. })));
    assert_eq!(handle.status().role, RoleName::Follower);
    until("the blocked node names the new leader", || {
        let leader = Some(cluster.leader());
        read(&handle) == Err(ProposeError::NotLeader { leader }) && handle.status().leader == leader
    });
    cluster.write("after");
    drop(blocked);
    cluster.agree();
    let commands = cluster.commands(old);
    assert!(commands.contains(&"after".into()) && !commands.contains(&"refused".into()));
}

#[test]
fn a_blocked_leader_reports_an_unknown_outcome_for_writes_that_it_has_proposed() {
    let config = crate::Config { check_quorum: false, ..crate::Config::production() };
    let mut cluster = Cluster::with(2, config, 1 << 30);
    cluster.write("before");
    let leader = cluster.leader();
    let handle = cluster.handle(leader);
    cluster.kill(3 - leader);
    let last = handle.status().last;
    let (read, write) = (read_later(&handle), propose_later(&handle, "proposed"));
    until("the write is appended", || handle.status().last > last);
    let _blocked = block(&handle);
    assert_eq!(write.recv_timeout(WAIT), Ok(Err(ProposeError::Unknown)));
    assert_eq!(read.recv_timeout(WAIT), Ok(Err(ProposeError::NotLeader { leader: None })));
}

/// Blocks the leader's apply thread in the callback of a command, until the result is dropped.
fn block_apply_thread(handle: &Handle) -> impl Sized + use<> {
    let (release, released) = channel::<()>();
    let (entered, blocked) = channel();
    handle.propose("blocker".into(), move |result| {
        entered.send(result).unwrap();
        released.recv().unwrap_err();
    });
    blocked.recv_timeout(WAIT).unwrap().unwrap();
    release
}

#[test]
fn a_leader_that_is_blocked_in_a_callback_is_replaced() {
    let cluster = Cluster::start(3);
    cluster.write("before");
    let old = cluster.leader();
    let _blocked = block_apply_thread(&cluster.handle(old));
    until("another node leads", || cluster.leader() != old);
}

#[test]
fn waiting_commands_do_not_use_up_the_limit_for_reads() {
    let config = crate::Config { pending_max: 5, ..crate::Config::production() };
    let cluster = Cluster::with(1, config, 1 << 30);
    cluster.write("before");
    let handle = cluster.handle(1);
    let blocked = block_apply_thread(&handle);
    let writes: Vec<_> = (0..6).map(|_| propose_later(&handle, "waits")).collect();
    let reads: Vec<_> = (0..6).map(|_| read_later(&handle)).collect();
    drop(blocked);
    assert_eq!(writes[5].recv_timeout(WAIT), Ok(Err(ProposeError::Busy)));
    assert_eq!(reads[0].recv_timeout(WAIT), Ok(Ok(())));
    assert_eq!(reads[5].recv_timeout(WAIT), Ok(Err(ProposeError::Busy)));
}

#[test]
fn a_shutdown_leaves_unapplied_commands_to_the_next_start() {
    let mut cluster = Cluster::start(1);
    cluster.write("before");
    let handle = cluster.handle(1);
    let blocked = block_apply_thread(&handle);
    let applied = handle.status().applied;
    let write = propose_later(&handle, "unapplied");
    until("the command is committed", || handle.status().commit > applied);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.shutdown(1));
        let answer = write.recv_timeout(WAIT);
        drop(blocked);
        assert_eq!(answer, Ok(Err(ProposeError::Unknown)));
    });
    assert_eq!(handle.status().applied, applied);
    cluster.restart(1);
    cluster.write("after");
    assert_eq!(cluster.commands(1), ["before", "blocker", "unapplied", "after"]);
}
