//! Server tests over loopback sockets, on ports that the OS chooses.

use std::{
    io::{BufReader, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
};

use hardlog_effort::holds_within;
use hardlog_raft::status::WriteBlock;
use tokio::time::{Instant, sleep_until};

use super::*;
use crate::{
    access::{DEFAULT_USER, Password, throttle::FAILURES_FREE},
    client::{Client, Connector},
    limits::VALUE_MAX,
    replica::{Progress, Refusal, fake::FakeReplica},
    tls::{ClientTls, Identity, ServerTls},
};

/// A server that stops when this is dropped.
struct Running {
    _runtime: tokio::runtime::Runtime,
    address: SocketAddr,
    shared: Arc<Shared>,
}

impl Running {
    /// Waits until at most `count` clients have a place. A client cannot observe its release.
    fn wait_for_clients(&self, count: usize, patience: Duration) {
        let has_room = || self.shared.connected() <= count;
        assert!(holds_within(patience, has_room), "more than {count} clients stay connected");
    }
}

fn start(clients_max: usize) -> Running {
    start_with(clients_max, |server| server)
}

fn start_with_password(clients_max: usize, timeout: Duration) -> Running {
    let password = Some(Password::new("data").unwrap());
    let access = Access { password, timeout, ..Access::default() };
    start_with(clients_max, |server| server.with_access(access))
}

fn start_with(clients_max: usize, configure: impl FnOnce(Server) -> Server) -> Running {
    start_on(Arc::default(), clients_max, configure)
}

fn start_on(
    replica: Arc<FakeReplica>,
    clients_max: usize,
    configure: impl FnOnce(Server) -> Server,
) -> Running {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let view = replica.view();
    let members = format!("1={address}@1").parse().unwrap();
    let server = configure(Server::new(1, replica, view, members, clients_max));
    let shared = server.shared();
    runtime.spawn(async move { server.run(listener).await });
    Running { _runtime: runtime, address, shared }
}

fn connect(running: &Running) -> TcpStream {
    let socket = TcpStream::connect(running.address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    socket
}

#[test]
fn a_client_that_sends_everything_before_it_reads_is_answered_in_order() {
    const COUNT: usize = 100_000;
    let running = start(10);
    let mut socket = connect(&running);
    socket.write_all("INCR n\r\n".repeat(COUNT).as_bytes()).unwrap();
    let mut from = BufReader::new(socket);
    for n in 1..=COUNT {
        assert_eq!(Reply::read(&mut from).unwrap(), Reply::Integer(i64::try_from(n).unwrap()));
    }
}

#[test]
fn the_largest_value_goes_in_and_out_and_a_larger_one_ends_the_connection() {
    let running = start(10);
    let mut socket = connect(&running);
    let value = vec![b'v'; VALUE_MAX];
    let header = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${VALUE_MAX}\r\n");
    socket.write_all(header.as_bytes()).unwrap();
    socket.write_all(&value).unwrap();
    socket.write_all(b"\r\nGET k\r\n").unwrap();
    let mut from = BufReader::new(socket.try_clone().unwrap());
    assert_eq!(Reply::read(&mut from).unwrap(), Reply::OK);
    assert_eq!(Reply::read(&mut from).unwrap(), Reply::Bulk(value.into()));
    let header = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n", VALUE_MAX + 1);
    socket.write_all(header.as_bytes()).unwrap();
    // Real clients send the whole request before they read the reply.
    socket.write_all(&vec![b'v'; VALUE_MAX + 3]).unwrap();
    let text = Reply::error(
        "ERR Protocol error: invalid bulk length: a value is limited to 8 MiB (8388608 bytes)",
    );
    assert_eq!(Reply::read(&mut from).unwrap(), text);
    assert_eq!(from.read(&mut [0]).unwrap(), 0);
}

#[test]
fn clients_beyond_the_limit_are_rejected_until_one_disconnects() {
    let running = start(1);
    let mut first = connect(&running);
    first.write_all(b"PING\r\n").unwrap();
    let pong = Reply::Simple("PONG".into());
    assert_eq!(Reply::read(&mut BufReader::new(&first)).unwrap(), pong);
    let mut refused = BufReader::new(connect(&running));
    let full = Reply::error("ERR max number of clients reached");
    assert_eq!(Reply::read(&mut refused).unwrap(), full);
    first.shutdown(Shutdown::Write).unwrap();
    assert_eq!(first.read(&mut [0]).unwrap(), 0);
    running.wait_for_clients(0, Duration::from_secs(20));
    assert_eq!(call(&connect(&running), "PING"), pong);
}

#[test]
fn a_blocked_leader_names_the_cause_and_releases_the_clients_that_have_left() {
    let replica = Arc::new(FakeReplica::default());
    let running = start_on(Arc::clone(&replica), 10, |server| server);
    let write_block = Some(WriteBlock::NoCommit);
    replica.set_progress(Progress { write_block, ..Progress::default() });
    replica.hold();
    let mut left = connect(&running);
    left.write_all(b"SET k v\r\n").unwrap();
    left.shutdown(Shutdown::Write).unwrap();
    assert_eq!(left.read(&mut [0]).unwrap(), 0);

    let replica = Arc::new(FakeReplica::default());
    let running = start_on(Arc::clone(&replica), 10, |server| server);
    replica.set_progress(Progress { write_block, ..Progress::default() });
    replica.refuse(Refusal::Busy);
    let mut refused = connect(&running);
    refused.write_all(b"SET k v\r\n").unwrap();
    let reply = format!("{:?}", Reply::read(&mut BufReader::new(refused)).unwrap());
    assert!(reply.contains("TRYAGAIN no majority is storing writes"), "{reply}");
}

#[test]
fn stalled_clients_are_disconnected_but_idle_ones_are_not() {
    let stall_max = Duration::from_millis(400);
    let bounds = Bounds { stall_max, ..Bounds::default() };
    let running = start_with(10, |server| server.with_bounds(bounds));
    let mut idle = connect(&running);
    idle.write_all(b"PING\r\n").unwrap();
    let mut non_reader = connect(&running);
    let value = "v".repeat(1 << 20);
    non_reader
        .write_all(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\n{value}\r\n").as_bytes())
        .unwrap();
    non_reader.write_all("GET k\r\n".repeat(64).as_bytes()).unwrap();
    let mut slow = connect(&running);
    slow.write_all(
        format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\n{}", &value[..9999]).as_bytes(),
    )
    .unwrap();
    // The incomplete request gets no reply, and the client that does not read gets only some
    // replies.
    assert!(!matches!(slow.read(&mut [0]), Ok(1..)), "an incomplete request was answered");
    // Reading earlier would end the stall. After four seconds, TCP itself would end the connection.
    running.wait_for_clients(1, Duration::from_secs(3));
    let mut rest = Vec::new();
    let _ = non_reader.read_to_end(&mut rest);
    assert!(rest.len() < 60 << 20, "{}", rest.len());
    let mut from = BufReader::new(idle.try_clone().unwrap());
    idle.write_all(b"PING\r\n").unwrap();
    for _ in 0..2 {
        assert_eq!(Reply::read(&mut from).unwrap(), Reply::Simple("PONG".into()));
    }
}

/// A request during the transfer must wait and then be redirected. If it succeeded, the client
/// would lose its connection without learning the new leader. If it were rejected, the client would
/// see an error.
#[test]
fn a_request_during_a_leadership_transfer_is_redirected() {
    // A successor with a slow disk announces itself long after this node has stepped down.
    for election_ms in [0, 500] {
        assert_redirected_after(Duration::from_millis(election_ms));
    }
}

fn assert_redirected_after(election: Duration) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let replica = Arc::new(FakeReplica::default());
    let members = format!("1={address}@1,2=127.0.0.1:7002@2").parse().unwrap();
    let server =
        Server::new(1, Arc::clone(&replica) as Arc<dyn Replica>, replica.view(), members, 9);
    let server = Arc::new(server);
    let running = Arc::clone(&server);
    runtime.spawn(async move { running.run(listener).await });
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let mut from = BufReader::new(socket.try_clone().unwrap());
    socket.write_all(b"PING\r\n").unwrap();
    assert_eq!(Reply::read(&mut from).unwrap(), Reply::Simple("PONG".into()));
    let (stepped_down, election_started) = tokio::sync::oneshot::channel();
    let elect = async {
        sleep_until(election_started.await.unwrap() + election).await;
        replica.refuse(Refusal::NotLeader { leader: Some(2) });
    };
    let redirect = server.redirect_clients(async {
        socket.write_all(b"SET foo 1\r\nGET foo\r\n").unwrap();
        // Give an incorrect server enough time to reply.
        tokio::time::sleep(Duration::from_millis(50)).await;
        replica.refuse(Refusal::NotLeader { leader: None });
        stepped_down.send(Instant::now()).unwrap();
        "handed over"
    });
    // The election is polled first, so that it precedes the timeout even if this thread is late.
    let ((), handed) = runtime.block_on(async { tokio::join!(biased; elect, redirect) });
    assert_eq!(handed, "handed over");
    for _ in 0..2 {
        let moved = Reply::error("MOVED 12182 127.0.0.1:7002");
        assert_eq!(Reply::read(&mut from).unwrap(), moved);
    }
    assert!(runtime.block_on(server.drain(Duration::from_secs(20))));
    assert_eq!(from.read(&mut [0]).unwrap(), 0);
}

fn call(mut socket: &TcpStream, request: &str) -> Reply {
    socket.write_all(format!("{request}\r\n").as_bytes()).unwrap();
    Reply::read(&mut BufReader::new(socket)).unwrap()
}

#[test]
fn unauthenticated_connections_do_not_lock_out_clients() {
    let running = start_with_password(2, Duration::from_secs(3600));
    let first = connect(&running);
    assert_eq!(call(&first, "AUTH data"), Reply::OK);
    let idle: Vec<_> = (0..PENDING_EXTRA + 10).map(|_| connect(&running)).collect();
    let second = connect(&running);
    assert_eq!(call(&second, "AUTH data"), Reply::OK);
    assert_eq!(call(&first, "PING"), Reply::Simple("PONG".into()));
    for mut evicted in &idle[..10] {
        assert_eq!(evicted.read(&mut [0]).unwrap(), 0);
    }
    assert_eq!(call(&idle[10], "AUTH data"), Reply::error("ERR max number of clients reached"));
}

#[test]
fn only_connections_that_are_not_authenticated_time_out() {
    let running = start_with_password(10, Duration::from_secs(1));
    let (client, mut reset) = (connect(&running), connect(&running));
    assert_eq!((call(&client, "AUTH data"), call(&reset, "AUTH data")), (Reply::OK, Reply::OK));
    assert_eq!(call(&reset, "RESET"), Reply::Simple("RESET".into()));
    assert_eq!(connect(&running).read(&mut [0]).unwrap(), 0);
    assert_eq!(reset.read(&mut [0]).unwrap(), 0);
    assert_eq!(call(&client, "PING"), Reply::Simple("PONG".into()));
}

#[test]
fn a_throttled_pipeline_is_answered_in_full() {
    let running = start_with_password(10, Duration::from_secs(3600));
    let mut socket = connect(&running);
    let requests = format!("{}{}AUTH data\r\nPING\r\n", "x\n".repeat(9000), "AUTH no\n".repeat(5));
    socket.write_all(requests.as_bytes()).unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    let replies = io::read_to_string(socket).unwrap();
    assert_eq!(
        (replies.matches("-NOAUTH").count(), replies.matches("-WRONGPASS").count()),
        (9000, 5)
    );
    assert!(replies.ends_with("+OK\r\n+PONG\r\n"));
}

#[test]
fn the_client_waits_for_a_throttled_reply_to_its_password() {
    let running = start_with_password(10, Duration::from_secs(3600));
    let socket = connect(&running);
    for _ in 0..FAILURES_FREE {
        assert_ne!(call(&socket, "AUTH wrong"), Reply::OK);
    }
    // Each address's share of the patience is shorter than the delay.
    let client = Client::new(vec![running.address; 50], Duration::from_secs(20)).with_deadline();
    let login = Connector::default().with_login(DEFAULT_USER, Password::new("data").unwrap());
    let reply = client.with_connector(login).call(&["PING"]).unwrap();
    assert_eq!(reply, Reply::Simple("PONG".into()));
}

#[test]
fn a_tls_client_that_closes_its_side_after_quit_gets_all_replies() {
    const LEN: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = (&dir.path().join("node.pem"), &dir.path().join("node.key"));
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(certificate, issued.cert.pem()).unwrap();
    std::fs::write(key, issued.signing_key.serialize_pem()).unwrap();
    let tls = Some(ServerTls::from_files(Identity { certificate, key }, None).unwrap());
    let running = start_with(10, |server| server.with_access(Access { tls, ..Access::default() }));
    let tls = ClientTls::from_files(certificate, None).unwrap();
    let mut stream = tls.connect(running.address.ip(), connect(&running)).unwrap();
    let value = format!("${LEN}\r\n{}\r\n", "v".repeat(LEN));
    stream.write_all(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{value}").as_bytes()).unwrap();
    stream.read_exact(&mut [0; "+OK\r\n".len()]).unwrap();
    stream.write_all(b"GET k\r\nQUIT\r\n").unwrap();
    // Once the reply begins, the server has seen QUIT and reads no more requests.
    stream.read_exact(&mut [0]).unwrap();
    stream.conn.send_close_notify();
    stream.flush().unwrap();
    assert!(io::read_to_string(stream).unwrap() == format!("{}+OK\r\n", &value[1..]));
}

#[cfg(target_os = "linux")]
#[test]
fn a_client_that_vanishes_loses_its_place_and_an_idle_one_does_not() {
    const BPF_RET: u16 = 0x06;
    let bounds = Bounds { stall_max: Duration::from_secs(1), ..Bounds::default() };
    let running = start_with(3, |server| server.with_bounds(bounds));
    let is_served = |mut socket: &TcpStream| {
        let pong = Some(Reply::Simple("PONG".into()));
        socket.write_all(b"PING\r\n").is_ok()
            && Reply::read(&mut BufReader::new(socket)).ok() == pong
    };
    let [idle, silent, mut asking] = [(); 3].map(|()| connect(&running));
    assert!(is_served(&idle) && is_served(&silent) && is_served(&asking));
    // These two receive no more packets, as if their machine had lost power.
    for socket in [&silent, &asking] {
        let socket = socket2::SockRef::from(socket);
        socket.set_tcp_quickack(true).unwrap();
        socket.attach_filter(&[socket2::SockFilter::new(BPF_RET, 0, 0, 0)]).unwrap();
    }
    asking.write_all(b"PING\r\n").unwrap();
    let attempts = (0..600).map(|_| {
        std::thread::sleep(Duration::from_millis(100));
        connect(&running)
    });
    let admitted: Vec<_> = attempts.filter(is_served).take(2).collect();
    assert_eq!(admitted.len(), 2);
    assert!(is_served(&idle));
}
