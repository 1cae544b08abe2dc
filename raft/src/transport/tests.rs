//! Tests of the transport between two or three nodes on loopback.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::mpsc::{Receiver, channel},
    time::Duration,
};

use hardlog::{Entry, EntryId};

use self::ports::listener;
use super::{
    hello::{Hello, SUPPORTS_V4, VERSION_3, Verdict},
    *,
};
use crate::{tasks::Report, trace::Tracer};

mod dead_connections;
mod hostile;
mod old_peers;
pub(crate) mod ports;
mod reconnect;
mod repair;
#[cfg(feature = "tls")]
mod tls;

const WAIT: Duration = Duration::from_secs(10);

fn settings(id: NodeId, peers: &BTreeMap<NodeId, SocketAddr>) -> Settings {
    Settings {
        id,
        cluster: 7,
        log_id: LogId([u8::try_from(id).unwrap(); 16]),
        incarnation: 1,
        peers: peers.clone(),
        message_bytes_max: 1 << 20,
        outbox_bytes_max: 8 << 20,
        security: None,
        insecure: false,
        tracer: Tracer::off(),
    }
}

fn start(settings: &Settings, listener: TcpListener) -> (Transport, Receiver<Message>) {
    let (sender, receiver) = channel();
    let deliver = Arc::new(move |message| sender.send(message).is_ok());
    (Transport::start(settings, listener, deliver).unwrap(), receiver)
}

/// The hello with which node `from` opens a connection.
fn opening_hello(from: NodeId, to: NodeId, purpose: Purpose) -> Hello {
    let Settings { cluster, log_id, incarnation, .. } = settings(from, &BTreeMap::new());
    let (version, verdict) = (VERSION_3, SUPPORTS_V4);
    Hello { version, cluster, from, to, log_id, incarnation, purpose, verdict }
}

/// Opens a connection with `hello`, and completes the handshake.
fn connect(address: SocketAddr, hello: Hello) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT)).unwrap();
    hello.write(&mut stream).unwrap();
    assert_eq!(Hello::read(&mut stream).unwrap().verdict, Verdict::Welcome);
    stream.write_all(&Greeting::default().encode()).unwrap();
    Greeting::read(&mut stream, hello.to).unwrap();
    stream
}

/// Replies to an accepted connection as node `of`, and exchanges greetings as `verdict` requires.
fn answer(mut stream: TcpStream, of: &Settings, verdict: Verdict) -> (TcpStream, Hello) {
    let hello = Hello::read(&mut stream).unwrap();
    let own = opening_hello(of.id, hello.from, hello.purpose);
    Hello { version: VERSION, log_id: of.log_id, verdict, ..own }.write(&mut stream).unwrap();
    if verdict == Verdict::Welcome {
        Greeting::read(&mut stream, hello.from).unwrap();
    }
    let _closed_by_a_rejection = stream.write_all(&Greeting::default().encode());
    (stream, hello)
}

/// An address that is not a loopback one, but can reach nothing except `listener`.
fn non_loopback_address(listener: &TcpListener) -> SocketAddr {
    (std::net::Ipv4Addr::UNSPECIFIED, listener.local_addr().unwrap().port()).into()
}

fn heartbeat(from: NodeId, to: NodeId, round: u64) -> Message {
    Message { from, to, term: 1, body: Body::Heartbeat { commit: 0, round } }
}

fn append(from: NodeId, to: NodeId, len: usize) -> Message {
    let entries = vec![Entry::new(1, 1, vec![7; len])];
    Message {
        from,
        to,
        term: 1,
        body: Body::Append { prev: EntryId::default(), entries, commit: 0 },
    }
}

#[test]
fn messages_arrive_in_order_in_both_directions() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (one, at_one) = start(&settings(1, &peers), a);
    let (two, at_two) = start(&settings(2, &peers), b);
    for round in 0..100 {
        one.send(heartbeat(1, 2, round));
        two.send(heartbeat(2, 1, round));
    }
    for round in 0..100 {
        assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, round));
        assert_eq!(at_one.recv_timeout(WAIT).unwrap(), heartbeat(2, 1, round));
    }
    one.send(append(1, 2, 900_000));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), append(1, 2, 900_000));
}

#[test]
fn a_peer_that_starts_late_or_restarts_is_reached() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    drop(b);
    one.send(heartbeat(1, 2, 0));
    for incarnation in 1..4 {
        let settings = Settings { incarnation, ..settings(2, &peers) };
        let (mut two, at_two) = start(&settings, TcpListener::bind(address).unwrap());
        let arrived = (0..500).any(|round| {
            one.send(heartbeat(1, 2, round));
            at_two.recv_timeout(Duration::from_millis(20)).is_ok()
        });
        assert!(arrived, "incarnation {incarnation}");
        two.shutdown();
    }
}

#[test]
fn a_node_with_a_wiped_disk_is_refused() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let (one, at_one) = start(&settings(1, &peers), a);
    let (mut two, at_two) = start(&settings(2, &peers), b);
    two.send(heartbeat(2, 1, 1));
    assert_eq!(at_one.recv_timeout(WAIT).unwrap(), heartbeat(2, 1, 1));
    two.shutdown();
    drop(at_two);
    let wiped = Settings { log_id: LogId([9; 16]), ..settings(2, &peers) };
    let (two, at_two) = start(&wiped, TcpListener::bind(address).unwrap());
    for round in 0..10 {
        one.send(heartbeat(1, 2, round));
        two.send(heartbeat(2, 1, round));
        assert!(at_one.recv_timeout(Duration::from_millis(20)).is_err());
    }
    assert!(at_two.try_recv().is_err(), "the wiped node must receive no messages");
}

#[test]
fn hostile_bytes_end_their_own_connection_only() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let (two, at_two) = start(&settings(2, &peers), b);
    for bytes in [&[b'G'; 70][..], &[0; 62], &[0xff; 200]] {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(bytes).unwrap();
        stream.set_read_timeout(Some(WAIT)).unwrap();
        let mut answer = Vec::new();
        // Closing with unread input may appear as a reset or as the end of the stream.
        let _reset = stream.read_to_end(&mut answer);
        assert!(answer.is_empty());
    }
    let (one, _at_one) = start(&settings(1, &peers), a);
    one.send(heartbeat(1, 2, 5));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 5));
    drop(two);
}

#[test]
fn a_heartbeat_overtakes_blocked_entries() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    let (sender, at_two) = channel();
    let (gate_in, gate_out) = channel::<()>();
    let gate_out = Mutex::new(gate_out);
    // Node 2 blocks on entries until `gate_in` is dropped.
    let deliver = Arc::new(move |message: Message| {
        if matches!(message.body, Body::Append { .. }) {
            let _opened = gate_out.lock().unwrap().recv();
        }
        sender.send(message).is_ok()
    });
    let two = Transport::start(&settings(2, &peers), b, deliver).unwrap();
    for _ in 0..30 {
        one.send(append(1, 2, 900_000));
    }
    one.send(heartbeat(1, 2, 1));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 1));
    drop(gate_in);
    drop((one, two));
}

#[test]
fn a_non_loopback_address_is_rejected_unless_insecure_is_set() {
    let a = listener();
    let b = listener();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, non_loopback_address(&b))]);
    let deliver: Deliver = Arc::new(|_| true);
    let refused = Transport::start(&settings(1, &peers), a, Arc::clone(&deliver));
    assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidInput);
    let insecure = Settings { insecure: true, ..settings(1, &peers) };
    assert!(Transport::start(&insecure, listener(), deliver).is_ok());
}

#[test]
fn a_peer_that_moves_to_a_non_loopback_address_is_skipped() {
    let a = listener();
    let own = a.local_addr().unwrap();
    let deliver: Deliver = Arc::new(|_| true);
    let mut one = Transport::start(&settings(1, &BTreeMap::from([(1, own)])), a, deliver).unwrap();
    let b = listener();
    let away = non_loopback_address(&b);
    one.set_peers(&BTreeMap::from([(1, own), (2, away)])).unwrap();
    assert!(one.outboxes.is_empty(), "the peer must have no outbox");
}

#[test]
fn a_connection_that_is_invalidated_during_its_handshake_is_not_used() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    let (two, _at_two) = start(&settings(2, &peers), b);
    let manual = listener();
    let endpoints = vec![Endpoint::At(manual.local_addr().unwrap())];
    let route = Arc::new(Route::new(endpoints, Vec::new()));
    let dialler = one.dialler(2, Arc::clone(&route), Purpose::CONTROL);
    for is_invalidated in [true, false] {
        std::thread::scope(|scope| {
            let dialling = scope.spawn(|| dialler.is_current(&mut dialler.dial().unwrap()));
            let socket = Socket::new(manual.accept().unwrap().0, WAIT).unwrap();
            if is_invalidated {
                route.invalidate_connections();
            }
            let mut wire: Box<dyn Wire> = Box::new(socket);
            two.handshaker.accept(&mut wire).unwrap();
            assert_eq!(dialling.join().unwrap(), !is_invalidated);
        });
    }
}

#[test]
fn nodes_handshake_before_any_message_is_sent() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (sender, seen) = channel();
    let mut transports = Vec::new();
    for (id, listener) in [(1, a), (2, b)] {
        let sender = Mutex::new(sender.clone());
        let on_report = move |report| {
            let Report::PeerSeen { peer, incarnation, .. } = report else { panic!("{report:?}") };
            sender.lock().unwrap().send((id, peer, incarnation)).unwrap();
        };
        let context = PeerContext { on_report: Box::new(on_report), ..PeerContext::default() };
        let deliver: Deliver = Arc::new(|_| true);
        let started =
            Transport::start_with_context(&settings(id, &peers), listener, deliver, context);
        transports.push(started.unwrap());
    }
    let mut both = [seen.recv_timeout(WAIT).unwrap(), seen.recv_timeout(WAIT).unwrap()];
    both.sort_unstable();
    assert_eq!(both, [(1, 2, 1), (2, 1, 1)]);
}

#[test]
fn peers_can_be_added_and_removed_at_runtime() {
    let (a, b) = (listener(), listener());
    let (at_a, at_b) = (a.local_addr().unwrap(), b.local_addr().unwrap());
    let both = BTreeMap::from([(1, at_a), (2, at_b)]);
    let (mut one, _at_one) = start(&settings(1, &BTreeMap::from([(1, at_a)])), a);
    let (two, at_two) = start(&settings(2, &both), b);
    one.send(heartbeat(1, 2, 1));
    one.set_peers(&both).unwrap();
    one.send(heartbeat(1, 2, 2));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 2), "round 1 had no route");
    one.set_peers(&BTreeMap::from([(1, at_a)])).unwrap();
    one.send(heartbeat(1, 2, 3));
    assert!(at_two.recv_timeout(Duration::from_millis(100)).is_err(), "node 2 was removed");
    drop(two);
}
