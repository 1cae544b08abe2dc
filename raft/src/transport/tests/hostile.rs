//! A buggy or malicious peer is disconnected with a reason, and other peers are unaffected.

use std::time::Instant;

use hardlog_effort::holds_within;

use super::{
    super::{
        inbound::PENDING_HANDSHAKES_MAX,
        validate::{InvalidMessage, MessageValidator, NUMBER_MAX},
    },
    *,
};
use crate::message::{AppendReply, SnapshotChunk};

/// A node under test, to which the test sends raw bytes as a fake peer.
struct Fixture {
    two: Transport,
    at_two: Receiver<Message>,
    address: SocketAddr,
    peers: BTreeMap<NodeId, SocketAddr>,
}

fn fixture() -> Fixture {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let mut peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    peers.insert(3, listener().local_addr().unwrap());
    let (two, at_two) = start(&settings(2, &peers), b);
    Fixture { two, at_two, address, peers }
}

impl Fixture {
    /// Connects as node 2, for a fixture whose node under test is node 1.
    fn into_intruder(self, channel: Channel) -> (TcpStream, Self) {
        (self.handshake_as((2, 1), channel), self)
    }

    /// Connects as node 3 and completes the handshake.
    fn intruder(&self, channel: Channel) -> TcpStream {
        self.handshake_as((3, 2), channel)
    }

    fn handshake_as(&self, (from, to): (NodeId, NodeId), channel: Channel) -> TcpStream {
        connect(self.address, opening_hello(from, to, channel.into()))
    }

    /// Sends `bytes` as node 3, and returns node 2's reason for closing the connection.
    fn refused(&self, channel: Channel, bytes: &[u8]) -> String {
        let before = self.two.refusals().count;
        let mut stream = self.intruder(channel);
        // The node may close the connection before it has read everything.
        let _reset = stream.write_all(bytes);
        let mut rest = Vec::new();
        let _reset = stream.read_to_end(&mut rest);
        assert!(holds_within(WAIT, || self.two.refusals().count > before), "nothing was refused");
        let (peer, why) = self.two.refusals().last.expect("a refusal");
        assert_eq!(peer, Some(3), "{why}");
        why
    }

    fn assert_still_serving(&self) {
        let a = TcpListener::bind(self.peers[&1]);
        let a = a.unwrap_or_else(|_| listener());
        let (one, _at_one) = start(&settings(1, &self.peers), a);
        one.send(heartbeat(1, 2, 5));
        let started = Instant::now();
        while let Ok(message) = self.at_two.recv_timeout(WAIT) {
            if message == heartbeat(1, 2, 5) {
                return;
            }
            assert!(started.elapsed() < WAIT);
        }
        panic!("node 1's heartbeat did not arrive");
    }
}

fn framed(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::append(&mut bytes, 1, |to| Bincode::new(1 << 20).encode(message, to)).unwrap();
    bytes
}

#[test]
fn a_malformed_message_closes_the_connection_with_a_reason() {
    let fixture = fixture();
    let mut torn = framed(&heartbeat(3, 2, 1));
    *torn.last_mut().unwrap() ^= 1;
    assert!(fixture.refused(Channel::Control, &torn).contains("checksum"));
    let huge = [&u32::MAX.to_le_bytes()[..], &[0; 12]].concat();
    assert!(fixture.refused(Channel::Log, &huge).contains("4294967295 bytes"));
    let mut empty = Vec::new();
    frame::append(&mut empty, 1, |_| Ok::<(), ()>(())).unwrap();
    fixture.refused(Channel::Log, &empty);
    let other = framed(&heartbeat(1, 2, 1));
    assert!(fixture.refused(Channel::Control, &other).contains("claims to be from node 1"));
    let other = framed(&heartbeat(3, 1, 1));
    fixture.refused(Channel::Control, &other);
    fixture.assert_still_serving();
    assert!(fixture.at_two.try_recv().is_err(), "no invalid message may be delivered");
}

#[test]
fn a_decreasing_leader_term_closes_the_connection() {
    let fixture = fixture();
    let message_of = |term| Message { term, ..heartbeat(3, 2, 1) };
    let bytes = [framed(&message_of(5)), framed(&message_of(4))].concat();
    let why = fixture.refused(Channel::Control, &bytes);
    assert!(why.contains("leader term decreased from 5 to 4"), "{why}");
    assert_eq!(fixture.at_two.recv_timeout(WAIT).unwrap(), message_of(5));
    fixture.assert_still_serving();
}

#[test]
fn incomplete_handshakes_do_not_lock_out_peers() {
    let fixture = fixture();
    // Open more connections than the limit, and leave each handshake incomplete.
    let idle: Vec<TcpStream> = (0..3 * PENDING_HANDSHAKES_MAX)
        .map(|_| {
            let mut stream = TcpStream::connect(fixture.address).unwrap();
            stream.write_all(b"hlraft").unwrap();
            stream
        })
        .collect();
    fixture.assert_still_serving();
    drop(idle);
    // Sending one byte at a time does not extend the deadline.
    let mut slow = TcpStream::connect(fixture.address).unwrap();
    slow.set_read_timeout(Some(WAIT)).unwrap();
    let started = Instant::now();
    let ended = (0..100).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        slow.write_all(b"h").is_err()
    });
    assert!(ended && started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

#[test]
fn a_flood_of_messages_applies_backpressure_to_its_sender() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address), (3, address)]);
    let (gate_in, gate_out) = channel::<()>();
    let gate_out = Mutex::new(gate_out);
    let (sender, at_two) = channel();
    let deliver = Arc::new(move |message: Message| {
        if message.from == 3 {
            let _opened = gate_out.lock().unwrap().recv();
            return true;
        }
        sender.send(message).is_ok()
    });
    let two = Transport::start(&settings(2, &peers), b, deliver).unwrap();
    let fixture = Fixture { two, at_two, address, peers };
    let mut flood = fixture.intruder(Channel::Log);
    flood.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    let message = framed(&append(3, 2, 500_000));
    let taken = (0..200).take_while(|_| flood.write_all(&message).is_ok()).count();
    assert!(taken < 100, "{taken} messages of 500 kB were accepted");
    fixture.assert_still_serving();
    drop(gate_in);
}

#[test]
fn a_silent_handshake_times_out_but_an_established_connection_may_idle() {
    // Without an overall deadline, the first connection could block the channel indefinitely.
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (one, at_one) = start(&settings(1, &peers), a);
    b.set_nonblocking(true).unwrap();
    // Keep sending, so that the channel has a reason to connect.
    let accept = || {
        let started = Instant::now();
        loop {
            if let Ok((stream, _)) = b.accept() {
                stream.set_nonblocking(false).unwrap();
                return stream;
            }
            assert!(started.elapsed() < WAIT, "node 1 did not connect");
            one.send(heartbeat(1, 2, 0));
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    let mute = accept();
    let started = Instant::now();
    let stream = accept();
    let waited = started.elapsed();
    assert!((1..5).contains(&waited.as_secs()), "it tried again after {waited:?}");
    let (mut stream, _) = answer(stream, &settings(2, &peers), Verdict::Welcome);
    one.send(heartbeat(1, 2, 1));
    let mut body = Vec::new();
    stream.set_read_timeout(Some(WAIT)).unwrap();
    assert!(frame::read(&mut stream, &mut body, 1 << 20).unwrap().is_some());
    // Conversely, an established connection may be idle for longer than the handshake deadline.
    let mut silent = Fixture { two: one, at_two: at_one, address: peers[&1], peers: peers.clone() }
        .into_intruder(Channel::Control);
    std::thread::sleep(Duration::from_millis(2300));
    silent.0.write_all(&framed(&heartbeat(2, 1, 9))).unwrap();
    assert_eq!(silent.1.at_two.recv_timeout(WAIT).unwrap(), heartbeat(2, 1, 9));
    drop(mute);
}

#[test]
fn a_peer_that_stops_reading_has_a_bounded_queue_and_does_not_delay_others() {
    let (a, b, c) = (listener(), listener(), listener());
    let address = |l: &TcpListener| l.local_addr().unwrap();
    let peers = BTreeMap::from([(1, address(&a)), (2, address(&b)), (3, address(&c))]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    let (_two, at_two) = start(&settings(2, &peers), b);
    // Node 3 completes the handshake and then stops reading.
    let slow = std::thread::spawn(move || {
        let three = settings(3, &peers);
        let taken = (0..2).map(|_| answer(c.accept().unwrap().0, &three, Verdict::Welcome));
        taken.collect::<Vec<_>>()
    });
    let large = append(1, 3, 900_000);
    for _ in 0..100 {
        one.send(large.clone());
        std::thread::sleep(Duration::from_millis(1));
    }
    // Only a burst is counted. Over a longer time, the connection can fail, and each attempt to
    // reconnect then empties the queue without counting its messages as dropped.
    let before = one.dropped();
    (0..1000).for_each(|_| one.send(large.clone()));
    let dropped = one.dropped() - before;
    one.send(heartbeat(1, 2, 4));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 4));
    // The outbox holds 8 MiB, and the socket buffers a few more.
    assert!(dropped > 600, "{dropped} of 1000 were dropped");
    drop(slow.join().unwrap());
}

#[test]
fn an_invalid_hello_is_rejected_with_a_reason() {
    let fixture = fixture();
    let valid = opening_hello(3, 2, Channel::Log.into());
    let verdict_for = |hello: Hello| {
        let mut stream = TcpStream::connect(fixture.address).unwrap();
        stream.set_read_timeout(Some(WAIT)).unwrap();
        hello.write(&mut stream).unwrap();
        let verdict = Hello::read(&mut stream).unwrap().verdict;
        let _reset = stream.write_all(&Greeting::default().encode());
        // The node records the identity after it has answered, and before it closes the connection.
        let _closed = stream.shutdown(std::net::Shutdown::Write);
        let _reset = std::io::copy(&mut stream, &mut std::io::sink());
        verdict
    };
    assert_eq!(verdict_for(Hello { cluster: 8, ..valid }), Verdict::Cluster);
    assert_eq!(verdict_for(Hello { to: 1, ..valid }), Verdict::Node);
    assert_eq!(verdict_for(Hello { from: 9, ..valid }), Verdict::Stranger);
    assert_eq!(verdict_for(Hello { incarnation: 5, ..valid }), Verdict::Welcome);
    assert_eq!(
        verdict_for(Hello { log_id: LogId([4; 16]), incarnation: 6, ..valid }),
        Verdict::Log
    );
    // A refusal is recorded after its connection is closed, and could overtake the next one.
    let refusals = || fixture.two.refusals();
    assert!(holds_within(WAIT, || refusals().count >= 4), "{:?}", refusals());
    let mut other = Vec::new();
    valid.write(&mut other).unwrap();
    other[6] += 2;
    let mut stream = TcpStream::connect(fixture.address).unwrap();
    stream.write_all(&other).unwrap();
    let version = format!("unsupported protocol version {}; this node uses {VERSION}", VERSION + 1);
    let names_version = || refusals().last.is_some_and(|(_, why)| why == version);
    assert!(holds_within(WAIT, names_version), "{:?}", refusals());
    fixture.assert_still_serving();
}

#[test]
fn decreasing_or_out_of_range_indexes_close_the_connection() {
    let fixture = fixture();
    let message_of = |term, body| framed(&Message { from: 3, to: 2, term, body });
    let commits =
        [message_of(5, after((9, 5), &[], 8)), message_of(5, after((9, 5), &[], 7))].concat();
    let why = fixture.refused(Channel::Log, &commits);
    assert!(why.contains("commit index decreased from 8 to 7"), "{why}");
    let why = fixture.refused(Channel::Log, &message_of(5, after((u64::MAX, 5), &[], 0)));
    assert!(why.contains("out of range"), "{why}");
    let why = fixture.refused(Channel::Log, &message_of(5, after((8, 5), &[(10, 5)], 0)));
    assert!(why.contains("expected index 9 but got 10"), "{why}");
    fixture.assert_still_serving();
}

fn validate(bodies: impl IntoIterator<Item = (u64, Body)>) -> Result<(), InvalidMessage> {
    let mut validator = MessageValidator::default();
    bodies
        .into_iter()
        .try_for_each(|(term, body)| validator.check(&Message { from: 1, to: 2, term, body }))
}

fn entries(ids: &[(u64, u64)]) -> Vec<Entry> {
    ids.iter().map(|(index, term)| Entry::new(*index, *term, "x")).collect()
}

fn after(prev: (u64, u64), ids: &[(u64, u64)], commit: u64) -> Body {
    Body::Append { prev: EntryId::new(prev.0, prev.1), entries: entries(ids), commit }
}

#[test]
fn valid_messages_pass_validation() {
    let back = after((2, 1), &[(3, 1), (4, 6)], 9);
    let rejected = AppendReply::Rejected { prev: 7, conflict_term: None, conflict_index: 40 };
    let input = [
        (6, after((8, 5), &[(9, 5), (10, 6)], 7)),
        (6, back),
        (6, Body::AppendReply(AppendReply::Accepted { matched: 10 })),
        (5, Body::AppendReply(rejected)),
        (9, Body::PreVote { last: EntryId::new(10, 6) }),
        (6, Body::Heartbeat { commit: 2, round: 1 }),
        (7, after((10, 6), &[], 1)),
    ];
    assert_eq!(validate(input), Ok(()));
}

#[test]
fn invalid_messages_fail_with_the_matching_error() {
    let (term, index) = (1, 9);
    assert!(matches!(
        validate([(6, after((8, 5), &[(10, 5)], 0))]),
        Err(InvalidMessage::Gap { .. })
    ));
    let sinks = after((8, 5), &[(9, 6), (10, 5)], 0);
    assert!(matches!(validate([(6, sinks)]), Err(InvalidMessage::TermOfEntry { .. })));
    assert_eq!(
        validate([(6, after((8, 5), &[(9, term)], 0))]),
        Err(InvalidMessage::TermOfEntry { index, term, before: 5 })
    );
    let later = after((8, 5), &[(9, 7)], 0);
    assert!(matches!(validate([(6, later)]), Err(InvalidMessage::LaterThanLeader { .. })));
    let went_back = [(6, after((8, 5), &[], 4)), (6, after((8, 5), &[], 3))];
    assert_eq!(validate(went_back), Err(InvalidMessage::CommitWentBack { before: 4, now: 3 }));
    for number in [NUMBER_MAX, u64::MAX] {
        let last = EntryId::new(number, 1);
        let round = 0;
        let bodies = [
            Body::Vote { last, transfer: false },
            Body::PreVote { last: EntryId::new(1, number) },
            Body::Heartbeat { commit: number, round },
            Body::SnapshotReply { id: last, offset: 0 },
            Body::AppendReply(AppendReply::Accepted { matched: number }),
            after((number, 1), &[], 0),
            after((1, 1), &[], number),
        ];
        for body in bodies {
            let description = format!("{body:?}");
            assert!(
                matches!(validate([(3, body)]), Err(InvalidMessage::Number { .. })),
                "{description}"
            );
        }
        assert!(validate([(number, Body::VoteReply { granted: true })]).is_err());
    }
    assert!(validate([(6, after((u64::MAX, 1), &[(0, 1)], 0))]).is_err());
}

#[test]
fn a_chunk_lies_within_its_snapshot() {
    let chunk = |offset, len| {
        let id = EntryId::new(8, 3);
        let offer = hardlog::snapshot::SnapshotOffer { id, meta: vec![].into(), len: 9, crc: None };
        let data = vec![0; len].into();
        validate([(3, Body::Snapshot(SnapshotChunk { offer, offset, data }))])
    };
    assert_eq!(chunk(4, 5), Ok(()));
    assert!(chunk(4, 6).is_err());
    assert!(chunk(10, 0).is_err());
    assert!(chunk(u64::MAX, 1).is_err());
}
