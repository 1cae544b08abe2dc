//! A server in a separate process, so that SIGKILL can crash it. It runs a real node on a real
//! directory, and is controlled over a socket.
//!
//! ```text
//!   processes ── requests ──▶ control ──▶ Handle          one line per request and response
//!   processes ◀── applied commands ── Reporter (the state machine)
//! ```
//! The process is this test binary, running one test that does nothing unless an environment
//! variable is set. It exits when the control socket closes, so it cannot outlive the test.

use std::{
    collections::BTreeMap,
    env,
    fmt::Write as _,
    io::{self, BufRead, BufReader, BufWriter, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    process::exit,
    str::FromStr,
    sync::mpsc::channel,
    time::Duration,
};

use bytes::Bytes;
use hardlog::{Options, fs::DiskFs, inspect::list_files};
use hardlog_raft::{
    Command, Config, FrozenSnapshot, Handle, Node, NodeConfig, NodeId, RoleName, StateMachine,
    membership::{Change, Member},
    trace::{Header, Tracer},
};

/// Bytes of a segment.
const SEGMENT: u64 = 1 << 20;
/// The environment variable that holds the server's encoded arguments.
pub(super) const SERVER_ARGS: &str = "HARDLOG_SUITE_SERVER";
/// The environment variable that holds the server's directory.
pub(super) const DIR: &str = "HARDLOG_SUITE_DIR";
/// The name of the test that runs the server.
pub(super) const TEST: &str = "suites::real::server::a_server_runs_until_it_is_killed";

/// A server's startup arguments, encoded as one line of numbers and addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServerArgs {
    pub(super) control: SocketAddr,
    pub(super) id: NodeId,
    pub(super) tick: Duration,
    pub(super) heartbeat_ticks: u32,
    pub(super) election_ticks: (u32, u32),
    pub(super) snapshot_every_bytes: u64,
    pub(super) keep_behind: u64,
    pub(super) joining: bool,
    pub(super) peers: BTreeMap<NodeId, SocketAddr>,
}

impl ServerArgs {
    pub(super) fn encode(&self) -> String {
        let mut line = format!(
            "{} {} {} {} {} {} {} {} {}",
            self.control,
            self.id,
            self.tick.as_micros(),
            self.heartbeat_ticks,
            self.election_ticks.0,
            self.election_ticks.1,
            self.snapshot_every_bytes,
            self.keep_behind,
            u8::from(self.joining),
        );
        for (id, address) in &self.peers {
            write!(line, " {id} {address}").expect("writing to a string cannot fail");
        }
        line
    }

    fn decode(line: &str) -> Option<Self> {
        fn next<T: FromStr>(words: &mut std::str::SplitWhitespace<'_>) -> Option<T> {
            words.next()?.parse().ok()
        }
        let words = &mut line.split_whitespace();
        let mut server_args = Self {
            control: next(words)?,
            id: next(words)?,
            tick: Duration::from_micros(next(words)?),
            heartbeat_ticks: next(words)?,
            election_ticks: (next(words)?, next(words)?),
            snapshot_every_bytes: next(words)?,
            keep_behind: next(words)?,
            joining: next::<u8>(words)? == 1,
            peers: BTreeMap::new(),
        };
        while let Some(id) = next(words) {
            server_args.peers.insert(id, next(words)?);
        }
        Some(server_args)
    }

    fn config(&self, dir: PathBuf, listener: TcpListener) -> io::Result<NodeConfig> {
        let nodes = self.peers.keys().copied().collect();
        // The trace is stored next to the directory, with a new file for each start.
        let trace = dir.with_extension("ndjson");
        let (tracer, _) = Tracer::to_new_file(trace, &Header::of_process("suite", nodes))?;
        let raft = Config {
            tick: self.tick,
            heartbeat_ticks: self.heartbeat_ticks,
            election_ticks_min: self.election_ticks.0,
            election_ticks_max: self.election_ticks.1,
            joining: self.joining,
            ..Config::classic()
        }
        .within_batch(SEGMENT / 2);
        let is_new = matches!(list_files(&DiskFs::new(&dir)), Err(hardlog::Error::NotALog { .. }));
        Ok(NodeConfig {
            id: self.id,
            cluster: 7,
            peers: self.peers.clone(),
            log: Options::new().create_if_missing(is_new).segment_size(SEGMENT),
            dir,
            raft,
            snapshot_every_bytes: self.snapshot_every_bytes,
            keep_behind: self.keep_behind,
            listener: Some(listener),
            security: None,
            tracer,
        })
    }
}

/// A state machine that stores its commands and reports each to the test.
struct Reporter {
    applied: BTreeMap<u64, Bytes>,
    to: BufWriter<TcpStream>,
}

impl Reporter {
    fn report(&mut self, what: &str) {
        // Ignore errors, because the test may have finished.
        let _over = self.to.write_all(what.as_bytes()).and_then(|()| self.to.flush());
    }
}

impl StateMachine for Reporter {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let line =
            |command: &Command| format!("a {} {}\n", command.index, hex::encode(&command.data));
        let text: String = commands.iter().map(line).collect();
        self.report(&text);
        let own = |command: &Command| (command.index, Bytes::copy_from_slice(&command.data));
        self.applied.extend(commands.iter().map(own));
        commands.iter().map(|_| Bytes::new()).collect()
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(Frozen(self.applied.clone()))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let mut text = String::new();
        from.read_to_string(&mut text)?;
        let entry = |line: &str| {
            let (index, data) = line.strip_prefix("r ")?.split_once(' ')?;
            Some((index.parse().ok()?, hex::decode(data).ok()?.into()))
        };
        let entries: Option<BTreeMap<_, _>> = text.lines().map(entry).collect();
        self.applied = entries.ok_or(io::ErrorKind::InvalidData)?;
        self.report(&format!("c\n{text}"));
        Ok(())
    }
}

struct Frozen(BTreeMap<u64, Bytes>);

impl FrozenSnapshot for Frozen {
    fn write_to(&self, to: &mut dyn Write) -> io::Result<()> {
        self.0.iter().try_for_each(|(index, data)| writeln!(to, "r {index} {}", hex::encode(data)))
    }
}

fn serve(server_args: &ServerArgs, dir: PathBuf) -> io::Result<()> {
    let mut control = TcpStream::connect(server_args.control)?;
    control.set_nodelay(true)?;
    control.write_all(b"control\n")?;
    let mut reports = TcpStream::connect(server_args.control)?;
    reports.set_nodelay(true)?;
    reports.write_all(b"applied\n")?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    writeln!(control, "{}", listener.local_addr()?)?;
    // A peer dials back as soon as this node connects, so the proxy must know the address first.
    let mut requests = BufReader::new(control.try_clone()?);
    let mut line = String::new();
    requests.read_line(&mut line)?;
    let machine = Reporter { applied: BTreeMap::new(), to: BufWriter::new(reports) };
    let node =
        Node::start(server_args.config(dir, listener)?, machine).map_err(io::Error::other)?;
    let handle = node.handle();
    control.write_all(b"started\n")?;
    loop {
        line.clear();
        if requests.read_line(&mut line)? == 0 {
            // The test has finished. Skip a clean shutdown, because the directory is discarded.
            exit(0);
        }
        let answer = execute(&handle, line.trim_end()).unwrap_or_else(|| "what?".to_owned());
        control.write_all(format!("{answer}\n").as_bytes())?;
    }
}

/// Executes a control request and returns the response.
fn execute(handle: &Handle, request: &str) -> Option<String> {
    let (verb, rest) = request.split_once(' ').unwrap_or((request, ""));
    Some(match verb {
        "state" => {
            let status = handle.status();
            let leads = u8::from(status.role == RoleName::Leader);
            let error = status.error.unwrap_or_default().replace('\n', " ");
            let numbers = (status.snapshot, handle.log_bytes());
            format!("{} {leads} {} {} {error}", status.term, numbers.0, numbers.1)
        }
        "submit" => submit(handle, hex::decode(rest).ok()?.into()),
        "voters" => {
            let membership = handle.cluster().membership;
            membership.voters().iter().map(|id| format!("{id} ")).collect()
        }
        "add" => {
            let (id, address) = rest.split_once(' ')?;
            let (id, member) = (id.parse().ok()?, Member::at(address.parse().ok()?));
            handle.change_membership(Change::AddLearner { id, member, promote: true }, |_| {});
            "told".to_owned()
        }
        "remove" => {
            handle.change_membership(Change::Remove { id: rest.parse().ok()? }, |_| {});
            "told".to_owned()
        }
        _ => return None,
    })
}

/// Proposes a command. Returns its index and term, or an empty string if it was rejected.
fn submit(handle: &Handle, command: Bytes) -> String {
    let (placed, place) = channel();
    let refused = placed.clone();
    handle.submit(
        command,
        move |id| drop(placed.send(format!("{} {}", id.index, id.term))),
        move |_| drop(refused.send(String::new())),
    );
    place.recv().unwrap_or_default()
}

#[test]
#[ignore = "the real-time suites start this server as a separate process"]
fn a_server_runs_until_it_is_killed() {
    let Ok(server_args) = env::var(SERVER_ARGS) else { return };
    let server_args = ServerArgs::decode(&server_args).expect("the server arguments should decode");
    let dir = env::var_os(DIR).expect("the directory variable should be set").into();
    // The test has exited or the node failed to start. In the latter case, the test reports it.
    if let Err(error) = serve(&server_args, dir) {
        eprintln!("server {}: {error}", server_args.id);
        exit(1);
    }
}

#[test]
fn server_arguments_round_trip() {
    let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let server_args = ServerArgs {
        control: address(1),
        id: 2,
        tick: Duration::from_micros(6666),
        heartbeat_ticks: 3,
        election_ticks: (15, 30),
        snapshot_every_bytes: 330,
        keep_behind: 5,
        joining: true,
        peers: [(1, address(7)), (2, address(8))].into(),
    };
    assert_eq!(ServerArgs::decode(&server_args.encode()), Some(server_args));
    assert_eq!(ServerArgs::decode("127.0.0.1:1 2 3"), None);
}
