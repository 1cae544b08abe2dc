//! The command `serve`: one node, until it is told to stop.
//!
//! It prints what a supervisor or an operator wants to find in the node's output: what recovery
//! found, where it listens, and why it stopped.

use std::{
    future::Future,
    io::{self, Read},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use hardlog_kv::{
    http,
    meters::Scrape,
    replica::raft::RaftReplica,
    server::Server,
    store::{Store, View},
};
use hardlog_raft::{
    Handle, Healing, Node, NodeConfig, RoleName, Standing,
    sessions::{self, Sessions},
    trace::{Header, Tracer},
    transport::{Security, Tls, TlsError},
};
use tokio::net::TcpListener;

use crate::{
    Failure,
    args::ServeArgs,
    output::Output,
    replace::Replace,
    settings::{self, NodeSettings},
    stop::StopSignals,
};

/// How long a node without a parent may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a leader that stops waits for another to take over.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node is asked whether it has failed.
const FAILURE_LOOK: Duration = Duration::from_millis(200);

/// Files and sockets that are not for clients: the log's, those between nodes, HTTP.
const FILES_KEPT: usize = 256;

/// After so many looks it is said which entry a node waits for.
const WAITS_TOLD: u32 = 25;

/// Runs the node.
pub(crate) fn run(args: ServeArgs) -> Result<(), Failure> {
    let (stop_with_stdin, broken_reads) = (args.stop_with_stdin, args.break_reads_for_tests);
    let settings = settings::gather(args.settings, args.config.as_deref(), std::env::vars_os())?;
    let output = Output::start(settings.id)?;
    let result = serve(settings, &output, stop_with_stdin, broken_reads);
    output.flush();
    result
}

fn serve(
    settings: NodeSettings,
    output: &Output,
    stop_with_stdin: bool,
    broken_reads: bool,
) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let _inside = runtime.enter();
    let stop = StopSignals::new()?;
    let end = stdin_end(stop_with_stdin)?;
    let scrape = Scrape::install()?;

    let store = Store::new();
    let view = store.view();
    let store = Sessions::new(store, sessions::Limits::default());
    let contacts = settings.hosts.contacts(&settings.peers);
    let config = node_config(&settings, output)?;
    let healing = if settings.heal { Healing::default() } else { Healing::off() };
    let node = Node::builder(config).contacts(contacts).healing(healing).policy(settings.policy);
    let node = node.start(store).map_err(|why| explained(why, &settings))?;
    if node.handle().status().standing == Standing::Whole {
        output.say(node.recovery_report());
    }
    let monitoring = match settings.http {
        Some(address) => Some(runtime.block_on(listener("HTTP", address))?),
        None => None,
    };
    if let Some(listener) = &monitoring {
        output.say(format!("http on {}", listener.local_addr()?));
    }
    // Whoever sees that the node listens finds in its output what recovery found.
    output.flush();
    let listener = runtime.block_on(listener("clients", settings.listen))?;
    output.say(format!("listening on {}", listener.local_addr()?));

    let mut replica = RaftReplica::new(node.handle());
    if broken_reads {
        output.say("READS ARE DELIBERATELY BROKEN: they do not confirm leadership");
        replica = replica.with_broken_reads();
    }
    let server = Arc::new(server(&settings, Arc::new(replica), view, output));
    let watched = Arc::clone(&server);
    runtime.spawn(async move { watched.watch_leader().await });
    if let Some(listener) = monitoring {
        let server = Arc::clone(&server);
        runtime.spawn(async move { http::run(&server, listener, scrape).await });
    }
    let why = runtime.block_on(async {
        tokio::select! {
            served = server.run(listener) => served.map(|()| "the listener closed"),
            () = stop.wait() => Ok("received a signal"),
            () = end => Ok("standard input was closed"),
            why = failure(node.handle(), &settings, output) => Err(io::Error::other(why)),
        }
    })?;
    // The listener is gone with `run`: nobody comes any more.
    output.say(format!("stopping: {why}"));
    if node.handle().status().role == RoleName::Leader {
        output.say(runtime.block_on(server.give_way(hand_over(&node.handle()))));
    }
    if !runtime.block_on(server.drain(settings.stop_timeout)) {
        output.say("some clients did not get their replies within stop-timeout");
    }
    // Connections end first, so that nothing is asked of a node that is gone.
    runtime.shutdown_background();
    node.shutdown()?;
    output.say("stopped");
    Ok(())
}

/// With what a person may do about it, where that is known.
fn explained(error: hardlog_raft::Error, settings: &NodeSettings) -> Failure {
    match error {
        hardlog_raft::Error::Disowned { by } => {
            Replace { settings, known_by: Some(by), gives: false }.to_string().into()
        }
        hardlog_raft::Error::VoteInDoubt => {
            Replace { settings, known_by: None, gives: false }.to_string().into()
        }
        hardlog_raft::Error::Log(hardlog::Error::NotALog { .. }) => {
            format!("{error}; use --create, but only for the very first start of a node").into()
        }
        other => other.into(),
    }
}

/// The node's side towards its clients.
fn server(
    settings: &NodeSettings,
    replica: Arc<RaftReplica>,
    view: View,
    output: &Output,
) -> Server {
    let room = u32::try_from(settings.unsaved_bytes_max() >> 10).unwrap_or(u32::MAX);
    let clients_max = open_files_permit(settings.clients_max);
    if clients_max < settings.clients_max {
        output.say(format!(
            "max-clients reduced to {clients_max} by the open file limit (ulimit -n)"
        ));
    }
    let server = Server::new(settings.id, replica, view, settings.peers.clone(), clients_max);
    server
        .with_write_room(room)
        .with_command_limit(settings.command_bytes_max())
        .with_bounds(settings.bounds)
}

/// Listens; where that fails, the address is what people need to know.
async fn listener(whom: &str, address: SocketAddr) -> Result<TcpListener, String> {
    TcpListener::bind(address)
        .await
        .map_err(|why| format!("cannot listen for {whom} on {address}: {why}"))
}

/// Hands the leadership to another node, so that clients need not wait for an election; what came
/// of it. Alone, or when nobody takes it in time, the node stops all the same.
async fn hand_over(node: &Handle) -> String {
    let (sender, done) = tokio::sync::oneshot::channel();
    // Whoever waits may have given up.
    node.transfer_leadership(None, move |result| {
        let _ = sender.send(result);
    });
    match tokio::time::timeout(HAND_OVER_TIMEOUT, done).await {
        Ok(Ok(Ok(to))) => format!("transferred leadership to node {to}"),
        Ok(Ok(Err(why))) => format!("could not transfer leadership: {why}"),
        Ok(Err(_)) | Err(_) => "leadership transfer timed out".to_owned(),
    }
}

/// Completes when the node has stopped by itself, with the reason: a process that goes on without
/// its node would only refuse its clients.
async fn failure(node: Handle, settings: &NodeSettings, output: &Output) -> String {
    let mut look = tokio::time::interval(FAILURE_LOOK);
    let (mut told, mut waits) = (false, None);
    loop {
        look.tick().await;
        let status = node.status();
        // The entry that nobody gives, and how often it was seen to be so.
        waits = status.waits_for.map(|entry| match waits {
            Some((before, looks)) if before == entry => (entry, looks + 1),
            _ => (entry, 0),
        });
        if let Some((entry, WAITS_TOLD)) = waits {
            output.say(format!(
                "waiting for entry {entry}, which no reachable peer has: start the nodes that are \
                 down"
            ));
        }
        let gives = status.error.is_none();
        let replace = Replace { settings, known_by: status.disowned_by, gives };
        match status.error {
            Some(_) if status.disowned_by.is_some() => return replace.to_string(),
            Some(why) => return why,
            None => {}
        }
        // It stays up: the others may need what it has.
        if status.standing == Standing::Replace && !std::mem::replace(&mut told, true) {
            output.say(replace);
        }
    }
}

fn node_config(settings: &NodeSettings, output: &Output) -> Result<NodeConfig, Failure> {
    let raft = hardlog_raft::Config {
        tick: settings.tick,
        command_bytes_max: settings.command_bytes_max(),
        unsaved_bytes_max: settings.unsaved_bytes_max(),
        append_bytes_max: settings.append_bytes_max(),
        joining: settings.join,
        abstain: settings.abstain,
        lease_drift_percent: settings.lease_drift_percent,
        keep_behind_bytes: settings.keep_behind_bytes,
        insecure: settings.insecure,
        ..hardlog_raft::Config::production()
    };
    let security = settings.tls.as_ref().map(|files| {
        let tls = Tls::from_files(&files.authority, &files.certificate, &files.key)?;
        tls.check(settings.id, settings.cluster)?;
        Ok::<_, TlsError>(Arc::new(tls) as Arc<dyn Security>)
    });
    // Certificates that no peer would accept are said before anything is begun.
    let security = security.transpose()?;
    Ok(NodeConfig {
        id: settings.id,
        cluster: settings.cluster,
        peers: settings.peers.iter().map(|(id, member)| (id, member.raft())).collect(),
        dir: settings.dir.clone(),
        raft,
        log: hardlog::Options::new()
            .create_if_missing(settings.create)
            .segment_size(settings.segment_bytes),
        snapshot_every_bytes: settings.snapshot_every_bytes,
        keep_behind: settings.keep_behind,
        listener: Some(raft_listener(settings.raft_listen)?),
        security,
        tracer: tracer(settings, output)?,
    })
}

/// As many clients as wanted, or as many as leave the log its files: with none to be had it could
/// not go on in a new one, and the node would stop.
fn open_files_permit(wanted: usize) -> usize {
    open_files_max().map_or(wanted, |most| wanted.min(most.saturating_sub(FILES_KEPT).max(1)))
}

/// How many files this process may have open, if the system bounds that.
#[cfg(unix)]
fn open_files_max() -> Option<usize> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current.and_then(|soft| usize::try_from(soft).ok())
}

/// Windows bounds none: a socket there is no file.
#[cfg(windows)]
fn open_files_max() -> Option<usize> {
    None
}

/// Where the other nodes connect.
fn raft_listener(address: SocketAddr) -> Result<std::net::TcpListener, String> {
    std::net::TcpListener::bind(address)
        .map_err(|why| format!("cannot listen for peers on {address}: {why}"))
}

/// Where the node tells what happens, if that is wanted.
fn tracer(settings: &NodeSettings, output: &Output) -> Result<Tracer, Failure> {
    let Some(path) = &settings.trace else { return Ok(Tracer::off()) };
    let nodes = settings.peers.iter().map(|(id, _)| id).collect();
    let (tracer, at) = Tracer::to_new_file(path, &Header::of_process("kv", nodes))
        .map_err(|why| format!("trace: {}: {why}", path.display()))?;
    output.say(format!("writing a trace to {}", at.display()));
    Ok(tracer)
}

/// Watches standard input from now on, if wanted; completes when it ends, else never.
///
/// The end means that the parent is gone. A node that then does not stop in an orderly way in time
/// is ended all the same: it must not outlive its cluster.
fn stdin_end(wanted: bool) -> io::Result<impl Future<Output = ()>> {
    let (sender, ended) = tokio::sync::oneshot::channel();
    // A thread of its own, since a blocked read cannot be given up.
    let watch = move |sender: tokio::sync::oneshot::Sender<()>| {
        let mut sink = [0; 64];
        while matches!(io::stdin().lock().read(&mut sink), Ok(read) if read > 0) {}
        let _ = sender.send(());
        std::thread::sleep(STOP_TIMEOUT);
        std::process::exit(1);
    };
    let mut kept = Some(sender);
    if wanted && let Some(sender) = kept.take() {
        std::thread::Builder::new().name("stdin".into()).spawn(move || watch(sender))?;
    }
    Ok(async move {
        let _ = ended.await;
        drop(kept);
    })
}
