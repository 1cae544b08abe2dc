//! The CLUSTER command: the subset of Redis Cluster that clients need to find the leader.
//!
//! Cluster-aware clients see one shard with all slots. The leader is its master, the other nodes
//! are its replicas, and an election looks like a failover. As in Redis, SLOTS omits unreachable
//! replicas, while SHARDS and NODES mark them as failed.
//!
//! Replies reflect this node's [`Topology`], which may be stale. A client that contacts the wrong
//! node gets `-MOVED`.

use bytes::Bytes;

use crate::{
    command::subcommand,
    replica::Status,
    resp::Reply,
    shared::Shared,
    slot::{SLOT_COUNT, host_port, slot},
    topology::{Health, Node, Topology},
};

/// Executes a CLUSTER subcommand.
pub(crate) fn answer(arguments: &[Bytes], shared: &Shared) -> Reply {
    let status = shared.replica.status();
    let topology = || Topology::now(&status, shared);
    match (subcommand(arguments).as_slice(), arguments.get(1..).unwrap_or_default()) {
        (b"INFO", []) => Reply::text(info(&status, shared)),
        (b"MYID", []) => Reply::text(node_name(status.id)),
        (b"KEYSLOT", [key]) => Reply::Integer(i64::from(slot(key))),
        (b"SLOTS", []) => Reply::Array(topology().iter().map(slots).collect()),
        (b"SHARDS", []) => Reply::Array(topology().iter().map(shard).collect()),
        (b"NODES", []) => {
            Reply::text(topology().map_or_else(String::new, |topology| nodes(&topology, &status)))
        }
        _ => Reply::error("ERR CLUSTER supports only INFO, MYID, KEYSLOT, SLOTS, SHARDS and NODES"),
    }
}

fn info(status: &Status, shared: &Shared) -> String {
    let (state, served, in_doubt) =
        if status.leader.is_some() { ("ok", SLOT_COUNT, 0) } else { ("fail", 0, SLOT_COUNT) };
    let (nodes, term) = (shared.members().len(), status.term);
    format!(
        "cluster_enabled:1\r\ncluster_state:{state}\r\ncluster_slots_assigned:{SLOT_COUNT}\r\n\
         cluster_slots_ok:{served}\r\ncluster_slots_pfail:{in_doubt}\r\ncluster_slots_fail:0\r\n\
         cluster_known_nodes:{nodes}\r\ncluster_size:1\r\ncluster_current_epoch:{term}\r\n\
         cluster_my_epoch:{term}\r\n"
    )
}

/// The reply to CLUSTER SLOTS: one range with all slots, listing the master first.
fn slots(topology: &Topology) -> Reply {
    let node = |node: &Node| {
        Reply::Array(vec![
            Reply::text(node.member.ip.to_string()),
            Reply::Integer(i64::from(node.member.client_port)),
            Reply::text(node_name(node.id)),
            Reply::Array(Vec::new()),
        ])
    };
    let mut range = slot_range();
    range.push(node(&topology.master));
    range.extend(topology.live_replicas().map(node));
    Reply::Array(range)
}

/// The reply to CLUSTER SHARDS, which includes unreachable nodes.
fn shard(topology: &Topology) -> Reply {
    let pair = |name: &str, value| (Reply::text(name), value);
    let node = |node: &Node| {
        let role = if node.id == topology.master.id { "master" } else { "replica" };
        let offset = i64::try_from(node.matched).unwrap_or(i64::MAX);
        let health = if node.health == Health::Dead { "fail" } else { "online" };
        Reply::Map(vec![
            pair("id", Reply::text(node_name(node.id))),
            pair("port", Reply::Integer(i64::from(node.member.client_port))),
            pair("ip", Reply::text(node.member.ip.to_string())),
            pair("endpoint", Reply::text(node.member.ip.to_string())),
            pair("role", Reply::text(role)),
            pair("replication-offset", Reply::Integer(offset)),
            pair("health", Reply::text(health)),
        ])
    };
    Reply::Map(vec![
        pair("slots", Reply::Array(slot_range())),
        pair("nodes", Reply::Array(topology.nodes().map(node).collect())),
    ])
}

fn slot_range() -> Vec<Reply> {
    vec![Reply::Integer(0), Reply::Integer(i64::from(SLOT_COUNT - 1))]
}

/// The reply to CLUSTER NODES: one line per node, in Redis's format.
fn nodes(topology: &Topology, status: &Status) -> String {
    let master = node_name(topology.master.id);
    let line = |node: &Node| {
        let myself = if node.id == status.id { "myself," } else { "" };
        let (role, of, slots) = match node.id == topology.master.id {
            true => ("master", "-", " 0-16383"),
            false => ("slave", master.as_str(), ""),
        };
        let (flag, link) = match node.health {
            Health::Online => ("", "connected"),
            Health::Doubtful => (",fail?", "disconnected"),
            Health::Dead => (",fail", "disconnected"),
        };
        let (name, address) = (node_name(node.id), host_port(node.member.client()));
        let (port, term) = (node.member.raft_port, status.term);
        format!("{name} {address}@{port} {myself}{role}{flag} {of} 0 0 {term} {link}{slots}\n")
    };
    topology.nodes().map(line).collect()
}

/// Formats a node id as the 40 hexadecimal digits that clients expect.
pub(crate) fn node_name(id: u64) -> String {
    format!("{id:040x}")
}

#[cfg(test)]
mod tests;
