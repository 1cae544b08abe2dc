//! Tests with misbehaving clients. Their input must be rejected and their memory use bounded, while
//! a normal client is still served.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use hardlog::internal::Rng;
use hardlog_kv::{client::Connection, resp::Reply};

use crate::{
    harness::{TIMEOUT, TestCluster, info, until, write_with_retry},
    monitor::{get, http_address, metric},
};

/// The latency limit for the normal client, whose requests usually take a few milliseconds.
const LATENCY_MAX: Duration = Duration::from_secs(2);

fn connect(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Sends as much of `attack` as the server accepts, and reads until the connection closes.
fn send_and_read_to_end(address: SocketAddr, attack: &[u8]) -> String {
    let mut socket = connect(address);
    // The server may close the connection before everything is sent.
    let _ = socket.write_all(attack);
    let mut printed = Vec::new();
    match socket.read_to_end(&mut printed) {
        Ok(_) => {}
        // Closing a socket with unread input resets the connection.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
        Err(error) => panic!("{error}: the server did not close the connection"),
    }
    String::from_utf8_lossy(&printed).into_owned()
}

/// A normal client, with the node's memory use and term from before the bad input.
struct NormalClient {
    connection: Connection,
    http: SocketAddr,
    /// The node's resident memory in bytes.
    memory: f64,
    term: String,
    address: SocketAddr,
}

impl NormalClient {
    fn new(cluster: &TestCluster) -> Self {
        let leader = cluster.leader();
        let (address, http) = (cluster.address(leader), http_address(cluster, leader));
        let mut connection = Connection::open(address).unwrap();
        assert_eq!(connection.call(&["SET", "honest", "1"]).unwrap(), Reply::OK);
        let memory = metric(http, "process_resident_memory_bytes").unwrap();
        let term = info(address, "term").unwrap();
        Self { connection, http, memory, term, address }
    }

    /// Asserts that a write and a read succeed promptly.
    fn assert_served(&mut self) {
        let begun = Instant::now();
        assert_eq!(self.connection.call(&["SET", "honest", "2"]).unwrap(), Reply::OK);
        assert_eq!(self.connection.call(&["GET", "honest"]).unwrap(), Reply::text("2"));
        assert!(begun.elapsed() < LATENCY_MAX, "{:?}", begun.elapsed());
    }

    /// Waits until this is the only client. A closed connection counts against `max-clients` until
    /// the node notices that it has closed.
    fn wait_until_only_client(&self) {
        until("the other connections to close", || {
            (metric(self.http, "kv_clients").unwrap() == 1.0).then_some(())
        });
    }

    /// Asserts that the node's memory has grown by less than `mib` MiB.
    fn assert_memory_growth_below(&self, mib: f64) {
        let grown = metric(self.http, "process_resident_memory_bytes").unwrap() - self.memory;
        assert!(grown < mib * 1_048_576.0, "{:.1} MiB more", grown / 1_048_576.0);
    }

    /// Asserts that the client is served and that there was no election.
    fn assert_undisturbed(&mut self) {
        self.assert_served();
        assert_eq!(info(self.address, "term").unwrap(), self.term, "there was an election");
    }
}

#[test]
fn a_malformed_request_closes_only_its_own_connection() {
    let cluster = TestCluster::start();
    let mut normal = NormalClient::new(&cluster);
    let set = "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n";
    for (attack, refusal) in [
        ("*99999999999999999999\r\n".to_owned(), "invalid multibulk length"),
        ("*2147483647\r\n".to_owned(), "invalid multibulk length"),
        (format!("{set}$99999999999999999999\r\n"), "invalid bulk length"),
        (format!("{set}$536870912\r\n"), "invalid bulk length"),
        (format!("{set}$-1\r\n"), "invalid bulk length"),
        ("*1\r\n".repeat(100_000), "expected '$'"),
        (format!("*{}", "1".repeat(100_000)), "too big mbulk count string"),
        ("x".repeat(1 << 20), "too big inline request"),
        ("*2\r\n$3\r\nGETxx".to_owned(), "bulk string does not match its length"),
        ("POST / HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(), "this is not an HTTP server"),
    ] {
        let printed = send_and_read_to_end(normal.address, attack.as_bytes());
        let prefix = &attack[..attack.len().min(40)];
        // A reset caused by unread input may discard the reply.
        let lost = attack.len() > 1000 && printed.is_empty();
        let refused = printed.starts_with("-ERR Protocol error: ") && printed.contains(refusal);
        assert!(lost || refused, "{prefix:?}: {printed:?}");
        normal.assert_served();
    }
    normal.assert_memory_growth_below(24.0);
    normal.assert_undisturbed();
}

#[test]
fn garbage_from_many_connections_does_not_affect_other_clients() {
    let cluster = TestCluster::start();
    let mut normal = NormalClient::new(&cluster);
    // Shuffled protocol fragments reach deeper into the parser than random bytes.
    let parts: [&[u8]; 12] = [
        b"*3\r\n",
        b"*1\r\n",
        b"$3\r\n",
        b"SET",
        b"\r\n",
        b"$1\r\nk\r\n",
        b"*-1\r\n",
        b"$0\r\n",
        b"\0\xff",
        b"GET k\r\n",
        b"MULTI\r\n",
        b"EXEC\r\n",
    ];
    let mut rng = Rng::new(7);
    for round in 0..300 {
        let mut garbage = Vec::new();
        while garbage.len() < 2000 {
            if rng.below(4) == 0 && round % 2 == 0 {
                garbage.push(u8::try_from(rng.below(256)).unwrap());
            } else {
                garbage.extend(parts[rng.below(12)]);
            }
        }
        let mut socket = connect(normal.address);
        let _ = socket.write_all(&garbage);
        let _ = socket.shutdown(Shutdown::Write);
        let _ = socket.read_to_end(&mut Vec::new());
        if round % 50 == 0 {
            normal.assert_served();
        }
    }
    normal.assert_memory_growth_below(16.0);
    normal.assert_undisturbed();
}

#[test]
fn stalled_clients_use_bounded_memory_and_are_disconnected() {
    let bounds = ["--client-memory=16", "--client-timeout=2"];
    let cluster = TestCluster::start_with(&bounds);
    write_with_retry(&mut cluster.client(), &["SET", "large", &"v".repeat(1 << 20)]);
    let mut normal = NormalClient::new(&cluster);
    // Both kinds of client far exceed the memory budget: 40 GiB of unread replies, and 320 MiB of
    // incomplete values.
    let header = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n", 8 << 20);
    let mut stalled_clients = Vec::new();
    for _ in 0..40 {
        let mut never_reads = connect(normal.address);
        never_reads.write_all("GET large\r\n".repeat(1000).as_bytes()).unwrap();
        let mut slow = connect(normal.address);
        // The request may be rejected before it is fully sent.
        let _ = slow.write_all(header.as_bytes());
        let _ = slow.write_all(&[b'x'; 2 << 20]);
        stalled_clients.extend([never_reads, slow]);
        normal.assert_served();
    }
    let held = metric(normal.http, "kv_client_memory_bytes").unwrap();
    assert!(held <= 16.0 * 1_048_576.0, "{held}");
    // Allow for the per-connection allowance and allocator overhead in addition to the 16 MiB.
    normal.assert_memory_growth_below(64.0);
    until("stalled clients to be disconnected", || {
        normal.assert_served();
        let clients = metric(normal.http, "kv_clients").unwrap();
        let held = metric(normal.http, "kv_client_memory_bytes").unwrap();
        // Clients whose reads were rejected have no unsent replies, and may stay connected.
        (clients <= 41.0 && held == 0.0).then_some(())
    });
    normal.assert_undisturbed();
    drop(stalled_clients);
}

#[test]
fn excess_connections_are_rejected_without_affecting_other_clients() {
    let cluster = TestCluster::start_with(&["--max-clients=50"]);
    let mut normal = NormalClient::new(&cluster);
    normal.wait_until_only_client();
    // Open twice as many connections as `max-clients` allows, so that every place is taken.
    let idle_connections: Vec<_> = (0..100).map(|_| connect(normal.address)).collect();
    normal.assert_served();
    for _ in 0..100 {
        let mut printed = String::new();
        connect(normal.address).read_to_string(&mut printed).unwrap();
        assert!(printed.contains("max number of clients reached"), "{printed}");
    }
    drop(idle_connections);
    until("a new connection to be accepted", || {
        Connection::open(normal.address).ok()?.call(&["PING"]).ok()
    });
    normal.wait_until_only_client();
    normal.assert_memory_growth_below(16.0);
    normal.assert_undisturbed();
}

#[test]
fn monitoring_responds_despite_incomplete_and_malformed_requests() {
    let cluster = TestCluster::start();
    let mut normal = NormalClient::new(&cluster);
    let mut slow: Vec<_> = (0..200).map(|_| connect(normal.http)).collect();
    for socket in &mut slow {
        // The oldest connections may have been closed already.
        let _ = socket.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\nX-Slow: ");
    }
    let begun = Instant::now();
    assert_eq!(get(normal.http, "GET", "/healthz").0, 200);
    assert!(begun.elapsed() < LATENCY_MAX, "{:?}", begun.elapsed());
    for (attack, least, most) in [
        (b"GET / HTTP/1.1\r\n".to_vec(), 0, 0),
        ([&b"GET /"[..], &vec![b'x'; 1 << 20]].concat(), 400, 499),
        ([&b"GET /healthz HTTP/1.1\r\n"[..], &b"A: b\r\n".repeat(100_000)].concat(), 400, 499),
        (b"POST /status HTTP/1.1\r\nContent-Length: 99999999999999\r\n\r\n".to_vec(), 405, 405),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(), 400, 400),
        (b"GET / HTTP/9.9\r\n\r\n".to_vec(), 400, 505),
    ] {
        let mut socket = connect(normal.http);
        let _ = socket.write_all(&attack);
        let _ = socket.shutdown(Shutdown::Write);
        let mut printed = Vec::new();
        let _ = socket.read_to_end(&mut printed);
        let printed = String::from_utf8_lossy(&printed);
        let code = printed.split(' ').nth(1).map_or(0, |code| code.parse::<u16>().unwrap());
        let prefix = String::from_utf8_lossy(&attack[..attack.len().min(40)]).into_owned();
        assert!(code == 0 || (least..=most).contains(&code), "{prefix:?}: {printed}");
        assert_eq!(get(normal.http, "GET", "/healthz").0, 200);
    }
    // A request that is valid except for its length.
    let head = b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\nA: ";
    let mut long = connect(normal.http);
    let _ = long.write_all(&[&head[..], &vec![b'x'; 1 << 20], b"\r\n\r\n"].concat());
    let mut printed = Vec::new();
    let _ = long.read_to_end(&mut printed);
    // A reset caused by unread input may discard the reply.
    assert!(printed.is_empty() || printed.starts_with(b"HTTP/1.1 431"), "{printed:?}");
    normal.assert_memory_growth_below(16.0);
    normal.assert_undisturbed();
    drop(slow);
}
