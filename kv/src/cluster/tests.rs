use super::*;
use crate::members::Member;

/// A master, a dead replica and a replica with an IPv6 address.
fn topology() -> Topology {
    let node = |id, address, health| {
        let member = Member::parse(address).unwrap();
        Node { id, member, health, matched: 5 }
    };
    Topology {
        master: node(2, "127.0.0.1:7002@17002", Health::Online),
        replicas: vec![
            node(1, "127.0.0.1:7001@17001", Health::Dead),
            node(3, "[::1]:7003@17003", Health::Online),
        ],
    }
}

#[test]
fn slots_omit_a_dead_replica() {
    let Reply::Array(range) = slots(&topology()) else { panic!("a range is a list") };
    let named = |node: &Reply| match node {
        Reply::Array(words) => (words[0].clone(), words[1].clone()),
        other => panic!("{other:?}"),
    };
    let nodes: Vec<_> = range[2..].iter().map(named).collect();
    let expected = [("127.0.0.1", 7002), ("::1", 7003)];
    assert_eq!(nodes, expected.map(|(ip, port)| (Reply::text(ip), Reply::Integer(port))));
}

#[test]
fn shards_mark_a_dead_replica() {
    let Reply::Map(shard) = shard(&topology()) else { panic!("a shard is a map") };
    let Reply::Array(nodes) = &shard[1].1 else { panic!("its nodes are a list") };
    let health = |node: &Reply| match node {
        Reply::Map(pairs) => pairs[6].clone(),
        other => panic!("{other:?}"),
    };
    let expected = ["online", "fail", "online"];
    let expected = expected.map(|health| (Reply::text("health"), Reply::text(health)));
    assert_eq!(nodes.iter().map(health).collect::<Vec<_>>(), expected);
}

#[test]
fn nodes_are_written_as_redis_writes_them() {
    let status = Status {
        id: 3,
        role: crate::replica::Role::Follower,
        term: 4,
        leader: Some(2),
        commit: 5,
        applied: 5,
        first: 1,
        last: 5,
        incarnation: 1,
        snapshot: 0,
    };
    let (one, two, three) = (node_name(1), node_name(2), node_name(3));
    let expected = format!(
        "{two} 127.0.0.1:7002@17002 master - 0 0 4 connected 0-16383\n\
         {one} 127.0.0.1:7001@17001 slave,fail {two} 0 0 4 disconnected\n\
         {three} ::1:7003@17003 myself,slave {two} 0 0 4 connected\n"
    );
    assert_eq!(nodes(&topology(), &status), expected);
}
