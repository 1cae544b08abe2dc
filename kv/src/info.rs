//! The text of INFO: sections of `name:value` lines.
//!
//! Fields that also exist in Redis have the same meaning, because tools and client libraries rely
//! on them. The other fields are specific to hardlog-kv. Redis fields with no equivalent are
//! omitted.
//!
//! INVARIANT: a name comes before any name that it is a prefix of (`used_memory` before
//! `used_memory_rss`), because redis-cli uses the first substring match.

use std::{
    fmt::{Result, Write as _},
    sync::atomic::Ordering,
};

use bytes::Bytes;

use crate::{
    meters::{Process, Stats},
    replica::{Damage, Role, Status},
    shared::Shared,
    topology::{Health, Topology},
};

/// The version of this program.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The Redis version whose commands this server implements a subset of.
const REDIS_VERSION: &str = "7.0.0";

const SECTIONS: [&str; 8] =
    ["server", "clients", "memory", "stats", "replication", "log", "cluster", "keyspace"];

/// Renders the requested sections, or all of them. As in Redis, unknown sections are ignored.
pub(crate) fn text(requested: &[Bytes], shared: &Shared) -> String {
    let means_all = |name: &Bytes| {
        [&b"all"[..], b"everything", b"default"].iter().any(|all| name.eq_ignore_ascii_case(all))
    };
    let all = requested.is_empty() || requested.iter().any(means_all);
    let wanted = |section: &str| {
        all || requested.iter().any(|name| name.eq_ignore_ascii_case(section.as_bytes()))
    };
    let status = shared.replica.status();
    let mut out = String::new();
    for section in SECTIONS.into_iter().filter(|section| wanted(section)) {
        if !out.is_empty() {
            out.push_str("\r\n");
        }
        // Writing into a String cannot fail.
        let _ = match section {
            "server" => server(&mut out, &status, shared),
            "clients" => clients(&mut out, shared),
            "memory" => memory(&mut out, shared),
            "stats" => stats(&mut out, shared),
            "replication" => replication(&mut out, &status, shared),
            "log" => log(&mut out, &status, shared),
            // Client libraries check this before they request the slot map.
            "cluster" => write!(out, "# Cluster\r\ncluster_enabled:1\r\n"),
            _ => keyspace(&mut out, shared),
        };
    }
    out
}

/// Renders RAFT INFO: the Raft status and the log section. Unlike in INFO, `role` is the Raft role.
pub(crate) fn raft(shared: &Shared) -> String {
    let status = shared.replica.status();
    let mut out = format!("# Replication\r\nrole:{}\r\n", role_name(status.role));
    // Writing into a String cannot fail.
    let _ = raft_status(&mut out, &status, shared);
    out.push_str("\r\n");
    let _ = log(&mut out, &status, shared);
    out
}

fn server(out: &mut String, status: &Status, shared: &Shared) -> Result {
    write!(out, "# Server\r\nhardlog_version:{VERSION}\r\nredis_version:{REDIS_VERSION}\r\n")?;
    write!(out, "redis_mode:cluster\r\nprocess_id:{}\r\n", std::process::id())?;
    write!(out, "node_id:{}\r\n", status.id)?;
    if let Some(member) = shared.members().get(status.id) {
        write!(out, "tcp_port:{}\r\n", member.client_port)?;
    }
    write!(out, "uptime_in_seconds:{}\r\n", shared.started.elapsed().as_secs())
}

fn clients(out: &mut String, shared: &Shared) -> Result {
    let (now, max) = (shared.connected(), shared.clients_max);
    // There are no blocking commands.
    write!(out, "# Clients\r\nconnected_clients:{now}\r\nmaxclients:{max}\r\nblocked_clients:0\r\n")
}

/// As in Redis, `used_memory` includes overhead. Only `used_memory_dataset` counts against
/// `maxmemory`.
fn memory(out: &mut String, shared: &Shared) -> Result {
    let max = if shared.data_max == u64::MAX { 0 } else { shared.data_max };
    let Stats { memory, bytes, .. } = shared.stats();
    write!(out, "# Memory\r\nused_memory:{memory}\r\nused_memory_dataset:{bytes}\r\n")?;
    write!(out, "used_memory_overhead:{}\r\n", memory - bytes)?;
    if let Some(process) = Process::read() {
        write!(out, "used_memory_rss:{}\r\n", process.resident_bytes)?;
    }
    write!(out, "maxmemory:{max}\r\nmaxmemory_policy:noeviction\r\n")
}

fn stats(out: &mut String, shared: &Shared) -> Result {
    let meters = &shared.meters;
    write!(
        out,
        "# Stats\r\ntotal_connections_received:{}\r\ntotal_commands_processed:{}\r\n\
         rejected_connections:{}\r\n",
        meters.connections.load(Ordering::Relaxed),
        meters.commands.load(Ordering::Relaxed),
        meters.rejected.load(Ordering::Relaxed),
    )
}

fn replication(out: &mut String, status: &Status, shared: &Shared) -> Result {
    let is_leader = status.role == Role::Leader;
    write!(out, "# Replication\r\nrole:{}\r\n", if is_leader { "master" } else { "slave" })?;
    if let Some(topology) = Topology::now(status, shared) {
        if is_leader { slaves(out, &topology)? } else { master(out, status, &topology)? }
    }
    raft_status(out, status, shared)
}

fn slaves(out: &mut String, topology: &Topology) -> Result {
    write!(out, "connected_slaves:{}\r\n", topology.live_replicas().count())?;
    for (n, node) in topology.live_replicas().enumerate() {
        let (member, offset) = (node.member, node.matched);
        let (ip, port) = (member.ip, member.client_port);
        write!(out, "slave{n}:ip={ip},port={port},state=online,offset={offset},lag=0\r\n")?;
    }
    write!(out, "master_repl_offset:{}\r\n", topology.master.matched)
}

fn master(out: &mut String, status: &Status, topology: &Topology) -> Result {
    let member = topology.master.member;
    let known = status.leader.is_some() && topology.master.health == Health::Online;
    let link = if known { "up" } else { "down" };
    write!(out, "master_host:{}\r\nmaster_port:{}\r\n", member.ip, member.client_port)?;
    write!(out, "master_link_status:{link}\r\nslave_repl_offset:{}\r\n", status.applied)?;
    write!(out, "slave_read_only:1\r\nconnected_slaves:0\r\n")
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
    }
}

/// Writes the node's Raft status and recovery state.
fn raft_status(out: &mut String, status: &Status, shared: &Shared) -> Result {
    write!(out, "raft_role:{}\r\n", role_name(status.role))?;
    write!(out, "term:{}\r\nleader:{}\r\n", status.term, status.leader.unwrap_or(0))?;
    if let Some(address) = status.leader.and_then(|id| shared.members().client(id)) {
        write!(out, "leader_address:{address}\r\n")?;
    }
    write!(out, "commit:{}\r\napplied:{}\r\n", status.commit, status.applied)?;
    let Damage { standing, lacks, waits_for, .. } = shared.replica.damage();
    write!(out, "standing:{}\r\nlacks:{lacks}\r\n", standing.name())?;
    write!(out, "waits_for:{}\r\n", waits_for.unwrap_or(0))?;
    let progress = shared.replica.progress();
    let restriction = progress.voting_restriction.map_or("none", |reason| reason.name());
    write!(out, "voting_restriction:{restriction}\r\n")?;
    write!(out, "maybe_lost:{}\r\n", progress.maybe_lost.unwrap_or(0))?;
    write!(out, "awaited_voters:{}\r\n", progress.awaited_list())?;
    if let Some(remaining) = progress.grace_remaining {
        write!(out, "grace_remaining_seconds:{}\r\n", remaining.as_secs())?;
    }
    write!(out, "at_risk_from:{}\r\n", progress.at_risk_from.unwrap_or(0))?;
    write!(out, "catching_up:{}\r\n", u8::from(progress.catching_up))?;
    write!(out, "disk_slow:{}\r\n", u8::from(progress.disk_slow))?;
    let write_block = progress.write_block.map_or("none", |block| block.name());
    write!(out, "write_block:{write_block}\r\n")?;
    write!(out, "removed:{}\r\n", u8::from(progress.removed))
}

fn log(out: &mut String, status: &Status, shared: &Shared) -> Result {
    let (first, last, incarnation) = (status.first, status.last, status.incarnation);
    write!(out, "# Log\r\nfirst:{first}\r\nlast:{last}\r\nincarnation:{incarnation}\r\n")?;
    write!(out, "snapshot:{}\r\n", status.snapshot)?;
    let Some((mode, key_id)) = shared.replica.log_mode() else { return Ok(()) };
    write!(out, "mode:{mode}\r\n")?;
    key_id.map_or(Ok(()), |id| write!(out, "key_id:{id}\r\n"))
}

fn keyspace(out: &mut String, shared: &Shared) -> Result {
    let Stats { keys, bytes, .. } = shared.stats();
    write!(out, "# Keyspace\r\ndb0:keys={keys},expires=0,avg_ttl=0\r\nbytes:{bytes}\r\n")
}
