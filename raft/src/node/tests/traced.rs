//! The trace events of running nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{Cluster, temp_dir, until};
use crate::trace::{Event, EventKind, Header, Reader, Role, Tracer};

/// Three nodes that are traced from their second start on.
fn traced(path: &std::path::Path) -> Cluster {
    let mut cluster = Cluster::start(3);
    let header = Header::of_process("test", vec![1, 2, 3]);
    cluster.tracer = Tracer::to_file(path, &header).unwrap();
    for id in 1..=3 {
        cluster.shutdown(id);
    }
    for id in 1..=3 {
        cluster.restart(id);
    }
    cluster
}

fn events(path: &std::path::Path) -> Vec<Event> {
    let bytes = std::fs::read(path).unwrap();
    Reader::new(&bytes[..]).unwrap().map(Result::unwrap).collect()
}

#[test]
fn the_trace_has_both_ends_of_messages_and_the_roles_and_log_of_every_node() {
    let dir = temp_dir();
    let path = dir.path().join("trace");
    let mut cluster = traced(&path);
    (0..30).for_each(|i| drop(cluster.write(&format!("{i}"))));
    let killed = cluster.leader();
    cluster.kill(killed);
    cluster.write("another leader");
    cluster.restart(killed);
    cluster.agree();
    let leader = cluster.leader();
    until("the last commit is traced", || {
        let last = cluster.status(leader).commit;
        events(&path)
            .iter()
            .any(|e| matches!(e.what, EventKind::Commit { index, .. } if index == last))
    });
    // A node publishes its applied index before it traces it.
    let applied = cluster.status(leader).applied;
    until("every node has traced its last apply", || {
        let is_last =
            |e: &&Event| matches!(e.what, EventKind::Apply { last, .. } if last == applied);
        events(&path).iter().filter(is_last).count() == 3
    });
    // A follower that lags gets the writes in fewer messages.
    until("enough messages have arrived", || {
        events(&path).iter().filter(|e| matches!(e.what, EventKind::Recv { .. })).count() > 100
    });
    let events = events(&path);
    let mut sent = BTreeMap::new();
    let (mut arrived, mut leaders) = (0, BTreeSet::new());
    let (mut synced, mut applied) = (BTreeSet::new(), BTreeMap::new());
    for Event { node, what, .. } in &events {
        match what {
            EventKind::Send(message) => {
                let before = sent.insert(message.m, (*node, message.to, message.kind.clone()));
                assert_eq!(before, None, "message {} is sent twice", message.m);
            }
            EventKind::Recv { m, from, kind } => {
                assert_eq!(sent.get(m), Some(&(*from, *node, kind.clone())));
                arrived += 1;
            }
            EventKind::Role { term, role: Role::Leader, .. } => {
                assert!(leaders.insert(*term), "two leaders of term {term}");
            }
            EventKind::Sync { .. } => drop(synced.insert(*node)),
            EventKind::Recover { verdict, .. } => {
                assert_eq!(verdict, "clean-end");
                applied.remove(node);
            }
            EventKind::Apply { first, last } => {
                let before = applied.insert(*node, *last).unwrap_or(first - 1);
                assert_eq!(before + 1, *first, "node {node}");
            }
            _ => {}
        }
    }
    assert!(arrived > 100 && leaders.len() >= 2, "{arrived} {leaders:?}");
    assert_eq!(synced.len(), 3);
    let last = cluster.status(leader).applied;
    assert_eq!(applied, BTreeMap::from([(1, last), (2, last), (3, last)]));
}
