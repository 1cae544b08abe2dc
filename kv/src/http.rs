//! The HTTP monitoring endpoints. They give no access to keys or values.
//!
//! | path | response |
//! |---|---|
//! | `/status` | the node's status as JSON |
//! | `/metrics` | counters and timings for Prometheus ([`crate::meters`]) |
//! | `/healthz` | 200 if the node is serving, caught up and knows a leader; else 503 and a reason |
//! | `/readyz` | the same, for use as a readiness probe |
//! | `/livez` | 200 while the process responds, for use as a liveness probe |
//!
//! `/livez` ignores problems that a restart cannot fix, such as a lost quorum or a stalled disk. A
//! node that hits a fatal error exits by itself.
//!
//! Handlers read only published status and never wait for the node's threads or the store, so they
//! respond even while the log is stalled or a long batch is applied. The number of connections, the
//! header size and the header read time are limited, and request bodies are not read. At the
//! connection limit, the oldest connection is closed, so idle connections cannot lock out
//! monitoring.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use hardlog_raft::{internal::add_twins, status::WriteBlock};
use http_body_util::Full;
use hyper::{Method, Request, Response, StatusCode, body::Incoming, header, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use tokio::{
    net::{TcpListener, TcpStream},
    task::AbortHandle,
};

use crate::{
    certificates::Purpose,
    info,
    members::Member,
    meters::{Process, Scrape, Stats},
    replica::{RecoveryState, Role},
    server::Server,
    shared::Shared,
};

/// The maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 64;
/// The maximum size of a request's headers in bytes.
const HEADER_BYTES_MAX: usize = 16 << 10;
/// The timeout for receiving a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(300);
/// The Raft thread is considered stalled, most likely in disk I/O, if its loop has not run for this
/// long. It normally runs every tick, which is at most one second.
const SILENT_MAX: Duration = Duration::from_secs(3);
/// The interval at which histogram samples are aggregated.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Serves monitoring for `server` for as long as it is polled. Run it on another runtime than the
/// clients, whose reads block their threads while the store applies a batch.
///
/// # Errors
/// Fails only if the listener is permanently unusable.
pub async fn run(server: &Server, listener: TcpListener, scrape: Scrape) -> io::Result<()> {
    let shared = server.shared();
    let mut upkeep = tokio::time::interval(UPKEEP_INTERVAL);
    // Open connections, oldest first.
    let mut connections = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            _ = upkeep.tick() => {
                scrape.upkeep();
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        let socket = match accepted {
            Ok((socket, _)) => socket,
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
            // Transient errors: the client disconnected, or the process is out of file descriptors.
            Err(_) => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        let (shared, scrape) = (Arc::clone(&shared), scrape.clone());
        evict_oldest(&mut connections);
        let connection = tokio::spawn(async move {
            let connection = serve_connection(socket, shared, scrape);
            // An error or timeout affects only this connection.
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
        });
        connections.push_back(connection.abort_handle());
    }
}

/// Closes the oldest connections until there is space for a new one.
fn evict_oldest(connections: &mut VecDeque<AbortHandle>) {
    if connections.len() < CONNECTIONS_MAX {
        return;
    }
    connections.retain(|connection| !connection.is_finished());
    while connections.len() >= CONNECTIONS_MAX
        && let Some(oldest) = connections.pop_front()
    {
        oldest.abort();
    }
}

async fn serve_connection(
    socket: TcpStream,
    shared: Arc<Shared>,
    scrape: Scrape,
) -> Result<(), hyper::Error> {
    let service = service_fn(move |request: Request<Incoming>| {
        let response = answer(request.method(), request.uri().path(), &shared, &scrape);
        async { Ok::<_, Infallible>(response) }
    });
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), service)
        .await
}

fn answer(method: &Method, path: &str, shared: &Shared, scrape: &Scrape) -> Response<Full<Bytes>> {
    const TEXT: &str = "text/plain; charset=utf-8";
    if method != Method::GET && method != Method::HEAD {
        return response(
            StatusCode::METHOD_NOT_ALLOWED,
            TEXT,
            "only GET and HEAD are supported\n".to_owned(),
        );
    }
    match path {
        "/status" => response(StatusCode::OK, "application/json", status(shared)),
        "/metrics" => {
            let kind = "text/plain; version=0.0.4; charset=utf-8";
            response(StatusCode::OK, kind, scrape.text(&shared.stats(), &shared.certificates))
        }
        "/livez" => response(StatusCode::OK, TEXT, "ok\n".to_owned()),
        "/healthz" | "/readyz" => match why_not_ready(shared) {
            None => response(StatusCode::OK, TEXT, "ok\n".to_owned()),
            Some(why) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{why}\n")),
        },
        _ => {
            let text =
                "not found; try /status, /metrics, /healthz, /readyz and /livez\n".to_owned();
            response(StatusCode::NOT_FOUND, TEXT, text)
        }
    }
}

fn response(code: StatusCode, kind: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = code;
    let kind = header::HeaderValue::from_static(kind);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// Returns the reason why this node should not receive clients, if any.
fn why_not_ready(shared: &Shared) -> Option<String> {
    let progress = shared.replica.progress();
    if progress.removed {
        return Some("the node was removed from its cluster: stop it".to_owned());
    }
    // An expired Raft certificate does not affect readiness, because open connections keep working.
    if shared.certificates.has_expired(Purpose::Client) {
        return Some(
            "the client port's certificate has expired: renew it and restart the node".to_owned(),
        );
    }
    if !progress.awaited_voters.is_empty() {
        let limit = progress.grace_remaining.map(|rest| format!(" for {} s more", rest.as_secs()));
        return Some(format!(
            "no leader: waiting for node {}{}, because it may hold the only copy of entries lost \
             in a torn write. Start it, or accept that risk with RAFT ENDGRACE",
            progress.awaited_list(),
            limit.unwrap_or_default()
        ));
    }
    if let Some(why) = why_unhealthy(shared) {
        return Some(why.to_owned());
    }
    // A follower only redirects writes, so it stays ready until it has fallen behind.
    if let Some(why) = progress.why_writes_are_blocked()
        && shared.replica.status().role == Role::Leader
    {
        return Some(format!("the leader refuses writes, because {why}"));
    }
    (progress.catching_up || shared.view.summary().is_loading).then(|| {
        if let Some(why) = disk_full(shared) {
            return why.to_owned();
        }
        let target = progress.leader_commit.map(|commit| format!(" of {commit}"));
        let applied = shared.replica.status().applied;
        format!("the node is catching up: applied index {applied}{}", target.unwrap_or_default())
    })
}

/// Blames a full disk, if there is one, for a node's lack of progress.
fn disk_full(shared: &Shared) -> Option<&'static str> {
    let has_refused = shared.replica.progress().write_block == Some(WriteBlock::DiskFull);
    (has_refused || shared.disk_full.load(Ordering::Relaxed)).then_some(
        "the disk is full: the log has no room for a new segment. Free space on its file system",
    )
}

/// Returns the reason why the node cannot serve at all, if any.
fn why_unhealthy(shared: &Shared) -> Option<&'static str> {
    if shared.is_stopping() {
        return Some("the node is stopping");
    }
    let health = shared.replica.health();
    if health.disk_hangs {
        return Some("the disk has not completed a write or sync for too long");
    }
    if health.silent > SILENT_MAX {
        return Some(
            "the Raft thread is not making progress: its disk is stalled or the CPU is overloaded",
        );
    }
    let status = shared.replica.status();
    let damage = shared.replica.damage();
    // `Patient` is a node that is recovering, and `Replace` one that may have lost a vote. Neither
    // participates in Raft.
    match damage.standing {
        RecoveryState::Patient if damage.waits_for.is_some() => {
            return Some(
                "the node needs entries that no reachable peer has: start the nodes that are down",
            );
        }
        RecoveryState::Patient => {
            return disk_full(shared).or(Some("the node is repairing its log from peers"));
        }
        RecoveryState::Replace if damage.refused_by.is_some() => {
            return Some(
                "the node's disk was wiped or rolled back to an older copy: replace the node with \
                 the commands in its output",
            );
        }
        RecoveryState::Replace => {
            return Some(
                "the node may have lost a vote: replace it with the commands in its output",
            );
        }
        _ => {}
    }
    // A leader that loses its majority steps down, so this also covers an isolated leader.
    status.leader.is_none().then_some(match damage.waits_for {
        Some(_) => {
            "no leader is known, and this node needs an entry that no reachable peer has: start \
             the nodes that are down"
        }
        None if shared.certificates.has_expired(Purpose::Raft) => {
            "no leader is known, and the Raft port's certificate has expired: renew it and restart \
             the node"
        }
        None if shared.replica.progress().joining => {
            "no leader is known, and this node is not a member yet: add it with RAFT ADD"
        }
        None => disk_full(shared).unwrap_or(
            "no leader is known: this node reaches no majority. Check the other nodes, because it \
             may be cut off, or may have been removed while it was down",
        ),
    })
}

/// Lists the members and their addresses for `/status`.
fn members(shared: &Shared) -> Vec<serde_json::Value> {
    let describe = |(id, member): (u64, Member)| json!({ "id": id, "client": member.client().to_string(), "raft": member.raft().to_string() });
    shared.members().iter().map(describe).collect()
}

/// Renders `/status`. The field names are a stable API.
fn status(shared: &Shared) -> String {
    let Stats { status, damage, progress, keys, bytes, memory, .. } = shared.stats();
    let role = match status.role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
    };
    let health = shared.replica.health();
    let (mode, key_id) = shared.replica.log_mode().unzip();
    let expiries = shared.certificates.seconds_left();
    let expiries: BTreeMap<_, _> = expiries.map(|(purpose, left)| (purpose.name(), left)).collect();
    let mut object = json!({
        "id": status.id,
        "version": info::VERSION,
        "role": role,
        "term": status.term,
        "leader": status.leader,
        "commit": status.commit,
        "applied": status.applied,
        "log": {
            "first": status.first,
            "last": status.last,
            "incarnation": status.incarnation,
            "snapshot": status.snapshot,
            "mode": mode.map(|mode| mode.to_string()),
            "key_id": key_id.flatten().map(|id| id.to_string()),
        },
        "standing": damage.standing.name(),
        "lacks": damage.lacks,
        "waits_for": damage.waits_for,
        "voting_restriction": progress.voting_restriction.map(|reason| reason.name()),
        "maybe_lost": progress.maybe_lost,
        "awaited_voters": progress.awaited_voters,
        "grace_remaining_seconds": progress.grace_remaining.map(|rest| rest.as_secs()),
        "at_risk_from": progress.at_risk_from,
        "catching_up": progress.catching_up,
        "leader_commit": progress.leader_commit,
        "disk_slow": progress.disk_slow,
        "write_block": progress.write_block.map(WriteBlock::name),
        "removed": progress.removed,
        "certificate_expires_in_seconds": expiries,
        "keys": keys,
        "bytes": bytes,
        "memory_bytes": memory,
        "resident_bytes": Process::resident_bytes(),
        "clients": shared.connected(),
        "stopping": shared.is_stopping(),
        "healthy": why_not_ready(shared).is_none(),
        "disk_hangs": health.disk_hangs,
        "uptime_seconds": shared.started.elapsed().as_secs(),
        "members": members(shared),
    });
    add_twins(&mut object);
    format!("{object}\n")
}

#[cfg(test)]
mod tests;
