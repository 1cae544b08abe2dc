//! A leader whose Raft thread is blocked, as it is in a write to a frozen file system.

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
