//! The `serve` command: runs one node until it is told to stop.
//!
//! It prints the recovery report, the listening addresses and the reason for stopping.

use std::{
    collections::BTreeMap,
    future::Future,
    io::{self, Read},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use hardlog::internal::printable;
use hardlog_kv::{
    access::{Access, safeguard_settings},
    certificates::{Certificates, Purpose, check_for_clients},
    http,
    limits::PENDING_EXTRA,
    members::Member,
    meters::Scrape,
    replica::raft::RaftReplica,
    server::Server,
    store::{Machine, Store, View},
};
use hardlog_raft::{
    Handle, Node, NodeConfig, RoleName,
    status::RecoveryState,
    trace::{Header, Tracer},
    transport::{Security, Tls, TlsError},
    types::{RepairConfig, Safeguards},
};
use tokio::{
    net::{TcpListener, TcpSocket},
    runtime::Runtime,
};

use crate::{
    Failure,
    args::ServeArgs,
    file_limit,
    output::Output,
    own_address,
    replace::Replace,
    settings::{self, NodeSettings},
    stop::StopSignals,
};

/// How long an orphaned node may take to stop before the process exits anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a stopping leader waits for the leadership transfer.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval at which the node is checked for failure.
const FAILURE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The node reports that it is waiting for an entry that no peer can supply once this many
/// consecutive polls have found it waiting for the same entry.
const POLLS_BEFORE_REPORT: u32 = 25;

/// The space that a log needs for its ballast files, besides a new segment, to accept entries again.
const BALLAST_BYTES: u64 = 2 << 20;

/// The connections that may wait to be accepted on a port.
const LISTEN_BACKLOG: u32 = 128;

/// Runs the node.
pub(crate) fn run(args: ServeArgs) -> Result<(), Failure> {
    let (stop_with_stdin, broken_reads) = (args.stop_with_stdin, args.break_reads_for_tests);
    let settings =
        settings::from_sources(args.settings, args.config.as_deref(), std::env::vars_os())?;
    let output = Output::start(settings.id, settings.log_level)?;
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
    // The recorder buffers samples until the monitoring server aggregates them.
    let scrape = settings.http.map(|_| Scrape::install()).transpose()?;

    // Report unusable passwords and certificates before creating any files.
    let access = settings.access.load()?;
    for warning in settings.exposure_warnings() {
        tracing::warn!("{warning}");
    }

    check_founders(&settings)?;

    let store = Store::new();
    let view = store.view();
    let store = Machine::new(store, settings.bounds.client_memory);
    let contacts = settings.hosts.contacts(&settings.peers);
    let tls = raft_tls(&settings)?;
    let certificates = certificates(&settings, tls.as_ref(), &access)?;
    // Bind before the node starts. If it had used its log, a first start could not be repeated.
    let client_port = Port::bind("clients", settings.listen)?;
    let http_port = settings.http.map(|address| Port::bind("HTTP", address)).transpose()?;
    let config = node_config(&settings, tls, output)?;
    let repair = if settings.heal { RepairConfig::default() } else { RepairConfig::off() };
    let node = Node::builder(config).contacts(contacts).repair(repair).policy(settings.policy);
    let node = node.safeguards(access.safeguards()).drop_safeguards(settings.drop_safeguards);
    let node = node.start(store).map_err(|why| with_next_step(why, &settings))?;
    if node.handle().status().standing == RecoveryState::Whole {
        output.print(node.recovery_report());
    }
    let monitoring = http_port.map(monitoring_listener).transpose()?;
    if let Some((_, listener)) = &monitoring {
        output.print(format!("http on {}", listener.local_addr()?));
    }
    // Flush first, so that the recovery report is in the output once the port accepts connections.
    output.flush();
    let listener = client_port.listen()?;
    output.print(format!("listening on {}", listener.local_addr()?));

    let mut replica = RaftReplica::new(node.handle());
    if broken_reads {
        output.print("READS ARE DELIBERATELY BROKEN: they do not confirm leadership");
        replica = replica.with_broken_reads();
    }
    let server = server(&settings, access, Arc::new(replica), view);
    let server = Arc::new(server.with_certificates(certificates.clone()));
    server.watch_disk(settings.dir.clone(), settings.segment_bytes + BALLAST_BYTES)?;
    runtime.spawn(certificates.watch());
    own_address::follow(settings.id, &settings.addresses(), node.handle())?;
    let watched = Arc::clone(&server);
    runtime.spawn(async move { watched.watch_leader().await });
    let monitoring = monitoring.zip(scrape).map(|((runtime, listener), scrape)| {
        let server = Arc::clone(&server);
        runtime.spawn(async move { http::run(&server, listener, scrape).await });
        runtime
    });
    let why = runtime.block_on(async {
        tokio::select! {
            served = server.run(listener) => served.map(|()| "the listener closed"),
            () = stop.wait() => Ok("received a signal"),
            () = end => Ok("standard input was closed"),
            why = failure(node.handle(), &settings, output) => Err(io::Error::other(why)),
        }
    })?;
    // Dropping the `run` future closed the listener, so no new clients arrive.
    output.print(format!("stopping: {why}"));
    if node.handle().status().role == RoleName::Leader {
        output.print(runtime.block_on(server.redirect_clients(hand_over(&node.handle()))));
    }
    if !runtime.block_on(server.drain(settings.stop_timeout)) {
        output.print("some clients did not get their replies within stop-timeout");
    }
    // Shut down the connections first, so that they send no requests to a stopped node.
    runtime.shutdown_background();
    drop(monitoring);
    node.shutdown()?;
    output.print("stopped");
    Ok(())
}

/// Refuses to found a cluster in which two members share an address. The list of any other node may
/// still name a member that was replaced at its address.
fn check_founders(settings: &NodeSettings) -> Result<(), Failure> {
    let Some((ids, address)) = shared_address(settings) else { return Ok(()) };
    if !settings.create || settings.join {
        return Ok(());
    }
    let [first, second] = ids;
    Err(format!(
        "cannot create a cluster: peers lists the address {address} for both node {first} and node \
         {second}; give each node its own address"
    )
    .into())
}

/// Returns two nodes that have the same host and port. Unresolved names are compared as text.
fn shared_address(settings: &NodeSettings) -> Option<([u64; 2], String)> {
    let mut owners = BTreeMap::new();
    for (id, host) in settings.hosts.iter() {
        let placed = settings.peers.get(id).filter(Member::is_placed);
        for port in [host.client_port, host.raft_port] {
            let address = match placed {
                Some(member) => SocketAddr::new(member.ip, port).to_string(),
                None => format!("{}:{port}", host.name.to_ascii_lowercase()),
            };
            if let Some(other) = owners.insert(address.clone(), id).filter(|other| *other != id) {
                return Some(([other, id], address));
            }
        }
    }
    None
}

/// Adds the operator's next step to a startup error, if one is known.
fn with_next_step(error: hardlog_raft::Error, settings: &NodeSettings) -> Failure {
    match error {
        hardlog_raft::Error::Disowned { by } => {
            Replace { settings, known_by: Some(by), serves_repairs: false }.to_string().into()
        }
        hardlog_raft::Error::VoteInDoubt => {
            Replace { settings, known_by: None, serves_repairs: false }.to_string().into()
        }
        hardlog_raft::Error::Log(hardlog::Error::NotALog { .. }) => {
            format!("{error}; use --create, but only for the very first start of a node").into()
        }
        hardlog_raft::Error::UsedLog => format!(
            "cannot create a log in {}: it holds a log that was already used. To start its node, \
             remove --create, HARDLOG_KV_CREATE and the config file's `create`: with that setting, \
             a node that has lost its directory would start empty",
            printable(&settings.dir)
        )
        .into(),
        hardlog_raft::Error::DropsSafeguards { application } => {
            let names = safeguard_settings(Safeguards { encryption: false, application }).join(",");
            let application = application | settings.drop_safeguards.application;
            let all = safeguard_settings(Safeguards { encryption: false, application }).join(",");
            format!(
                "cannot start on the log in {}: the node would expose the data, because it lacks \
                 settings that protected it ({names}). Set them again or, to run without them, \
                 start once with --drop-safeguards {all} (for the `cluster` command, with \
                 HARDLOG_KV_DROP_SAFEGUARDS={all})",
                printable(&settings.dir)
            )
            .into()
        }
        hardlog_raft::Error::Log(error @ hardlog::Error::Key { .. }) => {
            settings::encryption::explain(error)
        }
        other => other.into(),
    }
}

/// Loads and checks the certificates for the Raft port.
fn raft_tls(settings: &NodeSettings) -> Result<Option<Tls>, Failure> {
    let Some(files) = &settings.tls else { return Ok(None) };
    for file in [&files.authority, &files.certificate, &files.key] {
        settings::environment::check_file(file)?;
    }
    let tls = Tls::from_files(&files.authority, &files.certificate, &files.key)?;
    tls.check(settings.id, settings.cluster)?;
    Ok(Some(tls))
}

/// Checks the client port's certificate, and notes when each of the node's certificates expires.
/// It reads no file again, because a file may be a pipe or may have been replaced.
fn certificates(
    settings: &NodeSettings,
    raft: Option<&Tls>,
    access: &Access,
) -> Result<Certificates, TlsError> {
    let mut certificates = Certificates::default();
    if let (Some(files), Some(tls)) = (&settings.tls, raft) {
        certificates.add_loaded(Purpose::Raft, &files.certificate, tls.chain())?;
        certificates.add_loaded(Purpose::RaftAuthority, &files.authority, tls.authorities())?;
    }
    let Some(tls) = &access.tls else { return Ok(certificates) };
    if let Some(file) = &settings.access.client_tls_certificate {
        let own = settings.peers.get(settings.id).filter(|own| own.is_placed());
        check_for_clients(file, tls.chain(), own.map(|own| own.ip))?;
        certificates.add_loaded(Purpose::Client, file, tls.chain())?;
    }
    if let Some(file) = &settings.access.client_tls_authority {
        certificates.add_loaded(Purpose::ClientAuthority, file, tls.authorities())?;
    }
    Ok(certificates)
}

/// Creates the client-facing server.
fn server(
    settings: &NodeSettings,
    access: Access,
    replica: Arc<RaftReplica>,
    view: View,
) -> Server {
    let write_kib = u32::try_from(settings.unsaved_bytes_max() >> 10).unwrap_or(u32::MAX);
    let pending = if access.is_restricted() { PENDING_EXTRA } else { 0 };
    let (clients_max, warning) =
        file_limit::clients_max(settings.clients_max, file_limit::RESERVED + pending);
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
    }
    let server = Server::new(settings.id, replica, view, settings.peers.clone(), clients_max);
    server
        .with_write_limit(write_kib)
        .with_command_limit(settings.command_bytes_max())
        .with_bounds(settings.bounds)
        .with_access(access)
}

/// Listens on the monitoring port on a runtime of its own, so that busy clients cannot delay a probe.
fn monitoring_listener(port: Port) -> Result<(Runtime, TcpListener), Failure> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).thread_name("monitoring").enable_all().build()?;
    let listener = runtime.block_on(async { port.listen() })?;
    Ok((runtime, listener))
}

/// A bound socket that refuses connections until the node can answer them.
struct Port {
    socket: TcpSocket,
    /// The start of an error message.
    failure: String,
}

impl Port {
    fn bind(purpose: &str, address: SocketAddr) -> Result<Self, String> {
        let failure = format!("cannot listen for {purpose} on {address}");
        let bind = || {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // On Windows, this option would take the port from another program.
            socket.set_reuseaddr(cfg!(unix))?;
            socket.bind(address).map(|()| socket)
        };
        let socket = bind().map_err(|why: io::Error| format!("{failure}: {why}"))?;
        Ok(Self { socket, failure })
    }

    fn listen(self) -> Result<TcpListener, String> {
        self.socket.listen(LISTEN_BACKLOG).map_err(|why| format!("{}: {why}", self.failure))
    }
}

/// Transfers leadership so that clients need not wait for an election, and describes the result.
/// The node stops even if the transfer fails or times out.
async fn hand_over(node: &Handle) -> String {
    let (sender, done) = tokio::sync::oneshot::channel();
    // The receiver may have timed out.
    node.transfer_leadership(None, move |result| {
        let _ = sender.send(result);
    });
    match tokio::time::timeout(HAND_OVER_TIMEOUT, done).await {
        Ok(Ok(Ok(to))) => format!("transferred leadership to node {to}"),
        Ok(Ok(Err(why))) => format!("could not transfer leadership: {why}"),
        Ok(Err(_)) | Err(_) => "leadership transfer timed out".to_owned(),
    }
}

/// Completes with the reason when the node has failed. The process should then exit, because it
/// could only reject clients. Until then, reports conditions that need an operator.
async fn failure(node: Handle, settings: &NodeSettings, output: &Output) -> String {
    let mut poll = tokio::time::interval(FAILURE_POLL_INTERVAL);
    let (mut reported, mut missing_entry_wait) = (false, None);
    loop {
        poll.tick().await;
        let status = node.status();
        // The entry that no peer can supply, and for how many polls that has been the case.
        missing_entry_wait = status.waits_for.map(|entry| match missing_entry_wait {
            Some((before, polls)) if before == entry => (entry, polls + 1),
            _ => (entry, 0),
        });
        if let Some((entry, POLLS_BEFORE_REPORT)) = missing_entry_wait {
            output.print(format!(
                "waiting for entry {entry}, which no reachable peer has: start the nodes that are \
                 down"
            ));
        }
        let serves_repairs = status.error.is_none();
        let replace = Replace { settings, known_by: status.disowned_by, serves_repairs };
        match status.error {
            Some(_) if status.disowned_by.is_some() => return replace.to_string(),
            Some(why) => return why,
            None => {}
        }
        // Keep running, because peers may need this node's data for their repairs.
        if status.standing == RecoveryState::Replace && !std::mem::replace(&mut reported, true) {
            output.print(replace);
        }
    }
}

fn node_config(
    settings: &NodeSettings,
    tls: Option<Tls>,
    output: &Output,
) -> Result<NodeConfig, Failure> {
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
    // Report unusable keys before creating any files.
    let keys = settings.key_files.load(&settings.dir)?;
    Ok(NodeConfig {
        id: settings.id,
        cluster: settings.cluster,
        peers: settings.peers.iter().map(|(id, member)| (id, member.raft())).collect(),
        dir: settings.dir.clone(),
        raft,
        log: hardlog::Options::new()
            .create_if_missing(settings.create)
            .segment_size(settings.segment_bytes)
            .compression(settings.compression)
            .keys(keys),
        snapshot_every_bytes: settings.snapshot_every_bytes,
        keep_behind: settings.keep_behind,
        listener: Some(raft_listener(settings.raft_listen)?),
        security: tls.map(|tls| Arc::new(tls) as Arc<dyn Security>),
        tracer: tracer(settings, output)?,
    })
}

/// Binds the listener for peers.
fn raft_listener(address: SocketAddr) -> Result<std::net::TcpListener, String> {
    std::net::TcpListener::bind(address)
        .map_err(|why| format!("cannot listen for peers on {address}: {why}"))
}

/// Opens the trace file, if one is configured.
fn tracer(settings: &NodeSettings, output: &Output) -> Result<Tracer, Failure> {
    let Some(path) = &settings.trace else { return Ok(Tracer::off()) };
    let nodes = settings.peers.iter().map(|(id, _)| id).collect();
    let (tracer, at) = Tracer::to_new_file(path, &Header::of_process("kv", nodes))
        .map_err(|why| format!("trace: {}: {why}", printable(path)))?;
    output.print(format!("writing a trace to {}", printable(&at)));
    Ok(tracer)
}

/// Returns a future that completes when standard input is closed, or never if `wanted` is false.
///
/// A closed input means that the parent has exited or wants the node to stop. If the graceful
/// shutdown then takes too long, the process exits anyway, so that it does not outlive its parent.
fn stdin_end(wanted: bool) -> io::Result<impl Future<Output = ()>> {
    let (sender, ended) = tokio::sync::oneshot::channel();
    // Use a dedicated thread, because a blocking read cannot be cancelled.
    let watch = move |sender: tokio::sync::oneshot::Sender<()>| {
        let mut sink = [0; 64];
        while matches!(io::stdin().lock().read(&mut sink), Ok(read) if read > 0) {}
        let _ = sender.send(());
        std::thread::sleep(STOP_TIMEOUT);
        std::process::exit(1);
    };
    // If no thread takes the sender, the future keeps it alive and therefore never completes.
    let mut unused_sender = Some(sender);
    if wanted && let Some(sender) = unused_sender.take() {
        std::thread::Builder::new().name("stdin".into()).spawn(move || watch(sender))?;
    }
    Ok(async move {
        let _ = ended.await;
        drop(unused_sender);
    })
}
