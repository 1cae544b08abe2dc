use super::*;
use crate::{
    certificates::Certificates,
    replica::{Damage, Health, Progress, Refusal, fake::FakeReplica},
    server::Server,
};

fn node() -> (Arc<FakeReplica>, Server) {
    let replica = Arc::new(FakeReplica::default());
    let server = replica.server();
    (replica, server)
}

#[test]
fn a_stalled_disk_or_thread_is_unhealthy_even_with_a_leader() {
    let (replica, server) = node();
    let shared = server.shared();
    let problem = || why_unhealthy(&shared).unwrap_or("healthy");
    assert_eq!(problem(), "healthy");
    replica.set_health(Health { disk_hangs: true, silent: Duration::ZERO });
    assert!(problem().contains("disk"), "{}", problem());
    assert!(status(&shared).contains("\"healthy\":false"));
    replica.set_health(Health { disk_hangs: false, silent: SILENT_MAX + Duration::from_millis(1) });
    assert!(problem().contains("thread"), "{}", problem());
    replica.set_health(Health { disk_hangs: false, silent: Duration::from_secs(1) });
    assert_eq!(problem(), "healthy", "a tick may last a second");
}

#[test]
fn a_large_id_is_also_a_string() {
    let replica = Arc::new(FakeReplica::default());
    let (id, view) = (u64::MAX - 1, replica.view());
    let server = Server::new(id, replica, view, format!("{id}=127.0.0.1:1@2").parse().unwrap(), 1);
    let status = status(&server.shared());
    assert!(status.contains(&format!(r#""id":{id},"id_text":"{id}""#)), "{status}");
}

#[test]
fn a_damaged_node_reports_why_it_is_unhealthy() {
    let (replica, server) = node();
    let problem = || why_unhealthy(&server.shared()).unwrap_or("healthy");
    replica.set_damage(Damage { standing: RecoveryState::Patient, ..Damage::default() });
    assert!(problem().contains("repairing its log"), "{}", problem());
    replica.set_damage(Damage { standing: RecoveryState::Replace, ..Damage::default() });
    assert!(problem().contains("lost a vote"), "{}", problem());
    replica.set_damage(Damage {
        standing: RecoveryState::Replace,
        refused_by: Some(2),
        ..Damage::default()
    });
    assert!(problem().contains("rolled back"), "{}", problem());
}

#[test]
fn a_node_is_unhealthy_without_a_leader_and_while_stopping() {
    let (replica, server) = node();
    let shared = server.shared();
    replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert_eq!(why_unhealthy(&shared), None, "another node is the leader");
    replica.refuse(Refusal::NotLeader { leader: None });
    assert!(why_unhealthy(&shared).is_some_and(|why| why.contains("no leader")));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    assert!(runtime.block_on(server.drain(Duration::from_secs(1))));
    assert!(why_unhealthy(&shared).is_some_and(|why| why.contains("stopping")));
}

#[test]
fn a_node_is_not_ready_while_it_is_far_behind_or_loads_a_snapshot() {
    let (replica, server) = node();
    let reason = || why_not_ready(&server.shared());
    replica.set_progress(Progress {
        catching_up: true,
        leader_commit: Some(9),
        ..Progress::default()
    });
    assert_eq!(reason().unwrap(), "the node is catching up: applied index 0 of 9");
    replica.set_progress(Progress::default());
    assert_eq!(reason(), None);
    replica.reinstall(1).unwrap_err();
    assert!(reason().unwrap().contains("catching up"));
}

#[test]
fn a_node_outside_the_membership_does_not_blame_the_majority() {
    let (replica, server) = node();
    replica.refuse(Refusal::NotLeader { leader: None });
    for (progress, part) in [
        (Progress { removed: true, ..Progress::default() }, "was removed"),
        (Progress { joining: true, ..Progress::default() }, "RAFT ADD"),
    ] {
        replica.set_progress(progress);
        let why = why_not_ready(&server.shared()).unwrap();
        assert!(why.contains(part) && !why.contains("majority"), "{why}");
    }
}

#[test]
fn an_expired_certificate_fails_readiness_once_it_keeps_clients_from_being_served() {
    let (_, server) = node();
    let shared = server.with_certificates(Certificates::expired(Purpose::Client)).shared();
    assert!(why_not_ready(&shared).unwrap().contains("client port's certificate has expired"));
    assert!(status(&shared).contains(r#""certificate_expires_in_seconds":{"client":-"#));
    let (replica, server) = node();
    let shared = server.with_certificates(Certificates::expired(Purpose::Raft)).shared();
    assert_eq!(why_not_ready(&shared), None);
    replica.refuse(Refusal::NotLeader { leader: None });
    assert!(why_not_ready(&shared).unwrap().contains("Raft port's certificate has expired"));
}

#[test]
fn monitoring_does_not_wait_for_a_batch_that_is_being_applied() {
    let store = crate::store::Store::new();
    let members = "1=127.0.0.1:7001@1".parse().unwrap();
    let shared =
        Server::new(1, Arc::new(FakeReplica::default()), store.view(), members, 1).shared();
    store.update(|keyspace| keyspace.insert(b"k", b"v"));
    let (sender, answered) = std::sync::mpsc::channel();
    let status = store.update(|_| {
        std::thread::spawn(move || sender.send(status(&shared)));
        answered.recv_timeout(Duration::from_secs(20)).unwrap()
    });
    assert!(status.contains(r#""healthy":true"#) && status.contains(r#""keys":1"#), "{status}");
}

#[test]
fn a_node_that_is_not_ready_blames_its_full_disk() {
    let (replica, server) = node();
    let shared = server.shared();
    let blames_disk = || why_not_ready(&shared).unwrap().starts_with("the disk is full");
    shared.disk_full.store(true, Ordering::Relaxed);
    assert_eq!(why_not_ready(&shared), None, "the active segment may still have room");
    replica.set_progress(Progress { catching_up: true, ..Progress::default() });
    assert!(blames_disk());
    replica.refuse(Refusal::NotLeader { leader: None });
    assert!(blames_disk());
    replica.set_damage(Damage { standing: RecoveryState::Patient, ..Damage::default() });
    assert!(blames_disk());
}

#[test]
fn a_leader_that_refuses_writes_is_not_ready_and_says_why() {
    let (replica, server) = node();
    let shared = server.shared();
    let write_block = Some(WriteBlock::DiskFull);
    replica.set_progress(Progress { write_block, ..Progress::default() });
    assert!(why_not_ready(&shared).unwrap().contains("disk is full"));
    assert!(status(&shared).contains(r#""write_block":"disk_full""#));
    assert!(info::raft(&shared).contains("write_block:disk_full"));
    replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert_eq!(why_not_ready(&shared), None, "a follower can still redirect");
}
