//! A peer that runs 0.1.6 or earlier is refused, whichever side opens the connection.

use super::*;

/// The version of an old node's reply, the verdict in its opening hello, and the length of its
/// greeting. All of the greeting's fields are zero, so it lacks the flag of 0.1.7.
const RELEASES: [(u16, Verdict, u16); 4] = [
    (VERSION_3, Verdict::Welcome, 0),
    (VERSION, SUPPORTS_V4, 16),
    (VERSION, SUPPORTS_V4, 21),
    (VERSION, SUPPORTS_V4, 38),
];

/// Returns one end of a connection on which the other end has sent `hello` and a greeting.
fn receive(hello: Hello, len: u16) -> (Box<dyn Wire>, TcpStream) {
    let listener = listener();
    let mut peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let body = vec![0; len.into()];
    let crc = crc32fast::hash(&body).to_le_bytes();
    hello.write(&mut peer).unwrap();
    peer.write_all(&[&len.to_le_bytes()[..], &crc, &body].concat()).unwrap();
    (Box::new(Socket::new(listener.accept().unwrap().0, WAIT).unwrap()), peer)
}

#[test]
fn an_old_peer_is_refused_with_the_advice_to_upgrade_through_0_1_7() {
    let one = Handshaker {
        cluster: 7,
        id: 1,
        log_id: LogId([1; 16]),
        incarnation: 1,
        peers: Mutex::new(handshake::Peers::new(Admission::only(1..=2), BTreeMap::new())),
        on_report: Box::new(|_| panic!("an old peer must be neither recorded nor believed")),
        counters: Arc::default(),
    };
    let hello = opening_hello(2, 1, Purpose::CONTROL);
    for (version, verdict, len) in RELEASES {
        let (mut wire, _peer) = receive(Hello { verdict, ..hello }, len);
        let accepted = one.accept(&mut wire).unwrap_err();
        let dialled = [Verdict::Welcome, Verdict::Log].map(|verdict| {
            let (mut wire, peer) = receive(Hello { version, verdict, ..hello }, len);
            one.initiate(&mut wire, 2, hello.purpose, peer.local_addr().unwrap()).unwrap_err()
        });
        for why in dialled.iter().chain([&accepted]).map(ToString::to_string) {
            assert!(why.starts_with("rejected node 2: it runs release 0.1.6"), "{len}: {why}");
            assert!(why.contains("Upgrade through 0.1.7"), "{why}");
        }
    }
}
