//! Compatibility with 0.1.0 at `8a02f55` (protocol version 3), using bytes captured from it.

use super::{
    super::hello::{Hello, SUPPORTS_V4, VERSION_3, Verdict},
    *,
};

/// The hello of node 2 in cluster 7 on the control channel to node 1. It is the same whether node 2
/// initiates or accepts the connection.
const HELLO: &str = "686c7261667403000700000000000000020000000000000001000000000000\
                     00ae6b91ed9f92398e9dd3121b336a06d301000000000000000000fab84bfa";

/// The frame that follows: a pre-vote request for term 1.
const PRE_VOTE: &str = "34000000e59dd3680000000000000000020000000000000001000000000000\
                        00010000000000000000000000000000000000000000000000000000000000\
                        000000000000";

fn bytes(hex: &str) -> Vec<u8> {
    let pair = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(pair).collect()
}

fn set_timeout(stream: &TcpStream) {
    stream.set_read_timeout(Some(WAIT)).unwrap();
}

#[test]
fn a_node_of_version_0_1_0_can_connect_and_send() {
    let (a, b) = (listener(), listener());
    let address = a.local_addr().unwrap();
    let peers = BTreeMap::from([(1, address), (2, b.local_addr().unwrap())]);
    let (_one, at_one) = start(&settings(1, &peers), a);
    let mut stream = TcpStream::connect(address).unwrap();
    set_timeout(&stream);
    stream.write_all(&bytes(HELLO)).unwrap();
    let mut answer = [0; 62];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(answer[..8], *b"hlraft\x03\x00");
    assert_eq!(Hello::read(&mut &answer[..]).unwrap().verdict, Verdict::Welcome);
    stream.write_all(&bytes(PRE_VOTE)).unwrap();
    let received = at_one.recv_timeout(WAIT).unwrap();
    let body = Body::PreVote { last: EntryId::default() };
    assert_eq!(received, Message { from: 2, to: 1, term: 1, body });
    stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let more = stream.read(&mut answer);
    assert!(more.is_err(), "nothing follows the hello: {more:?}");
}

#[test]
fn a_node_of_version_0_1_0_receives_only_version_3_data() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    let (mut stream, _) = b.accept().unwrap();
    set_timeout(&stream);
    let hello = Hello::read(&mut stream).unwrap();
    // 0.1.0 at `8a02f55` rejects other versions, and verdicts above 6.
    assert_eq!((hello.version, hello.verdict), (VERSION_3, SUPPORTS_V4));
    assert!(hello.verdict as u8 <= 6);
    stream.write_all(&bytes(HELLO)).unwrap();
    one.send_notice(2, Notice::Number(7));
    let mut frame = [0; 16];
    let pre_vote =
        Message { from: 1, to: 2, term: 1, body: Body::PreVote { last: EntryId::default() } };
    one.send(pre_vote.clone());
    stream.read_exact(&mut frame).unwrap();
    let mut body = vec![0; usize::from(frame[0])];
    stream.read_exact(&mut body).unwrap();
    let mut mirrored = bytes(PRE_VOTE)[16..].to_vec();
    (mirrored[0], mirrored[8]) = (1, 2);
    assert_eq!(body, mirrored, "the encoding must match that of 0.1.0 at 8a02f55");
}
