//! Tests of repair requests and responses, with a fake peer for the protocol violations.

use hardlog::{Term, types::FaultyEntry};

use super::{super::repair_server::RequestHandler, *};
use crate::repair::RepairData;

fn wanted(index: u64) -> FaultyEntry {
    FaultyEntry::new(EntryId::new(index, 1), Some(crc32fast::hash(b"sound")))
}

fn response(index: u64) -> RepairResponse {
    let entries = vec![Entry::new(index, 1, "sound")];
    RepairResponse { commit: 4, data: RepairData::Entries { entries, unavailable: vec![] } }
}

pub(super) fn start_with_handler(
    settings: &Settings,
    listener: TcpListener,
    on_repair_request: RequestHandler,
) -> (Transport, Receiver<RepairResponse>) {
    let (sender, responses) = channel();
    let sender = Mutex::new(sender);
    // The test may have dropped the receiver.
    let on_repair_response =
        Arc::new(move |_, response| drop(sender.lock().unwrap().send(response)));
    let context = PeerContext { on_repair_request, on_repair_response, ..PeerContext::default() };
    let deliver: Deliver = Arc::new(|_| true);
    (Transport::start_with_context(settings, listener, deliver, context).unwrap(), responses)
}

fn nothing() -> RequestHandler {
    PeerContext::default().on_repair_request
}

#[test]
fn repair_requests_are_served_before_and_after_the_server_restarts() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let (mut one, responses) = start_with_handler(&settings(1, &peers), a, nothing());
    let mut listener = Some(b);
    for incarnation in 1..=2 {
        let listener = listener.take().unwrap_or_else(|| TcpListener::bind(address).unwrap());
        let on_repair_request: RequestHandler = Box::new(|from, request| match request {
            RepairRequest::Entries(wanted) if from == 1 => response(wanted[0].id.index),
            other => panic!("node {from}: {other:?}"),
        });
        let (mut two, _) = start_with_handler(
            &Settings { incarnation, ..settings(2, &peers) },
            listener,
            on_repair_request,
        );
        for index in 1..=3 {
            one.send_repair_request(2, RepairRequest::Entries(vec![wanted(index)]));
            assert_eq!(responses.recv_timeout(WAIT).unwrap(), response(index));
        }
        two.shutdown();
        one.send_repair_request(2, RepairRequest::Entries(vec![wanted(9)]));
        let silence = responses.recv_timeout(WAIT).unwrap();
        assert_eq!(silence.data, RepairData::Nothing, "the peer is down");
    }
    one.send_repair_request(9, RepairRequest::Entries(vec![wanted(9)]));
    assert!(responses.recv_timeout(Duration::from_millis(50)).is_err(), "node 9 is not a peer");
}

pub(super) fn framed(number: u64, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let fill = |to: &mut Vec<u8>| -> Result<(), ()> {
        to.extend(body);
        Ok(())
    };
    frame::append(&mut bytes, number, fill).unwrap();
    bytes
}

/// Accepts connections as node 2, and returns node 1's repair connection.
fn accept_repair(listener: &TcpListener) -> TcpStream {
    loop {
        let (stream, hello) =
            answer(listener.accept().unwrap().0, &settings(2, &BTreeMap::new()), Verdict::Welcome);
        if hello.purpose == Purpose::Repair {
            return stream;
        }
    }
}

#[test]
fn a_mismatched_repair_response_closes_the_connection() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (mut one, responses) = start_with_handler(&settings(1, &peers), a, nothing());
    let end = |term: Term| RepairResponse { commit: 0, data: RepairData::End { term, last: 1 } };
    for (number, response, why) in [
        (9, response(5), "repair response has an unexpected number"),
        (2, response(6), "repair response does not match the request"),
        (3, end(1), "repair response does not match the request"),
    ] {
        one.send_repair_request(2, RepairRequest::Entries(vec![wanted(5)]));
        let mut stream = accept_repair(&b);
        let mut body = Vec::new();
        frame::read(&mut stream, &mut body, 1 << 20).unwrap();
        assert_eq!(RepairRequest::decode(&body), Some(RepairRequest::Entries(vec![wanted(5)])));
        stream.write_all(&framed(number, &response.encode(1 << 20).unwrap())).unwrap();
        assert_eq!(responses.recv_timeout(WAIT).unwrap().data, RepairData::Nothing);
        assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0, "the connection must be closed");
        assert_eq!(one.refusals().last, Some((Some(2), why.to_owned())));
    }
}

#[test]
fn an_invalid_repair_request_closes_the_connection_without_a_response() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let on_repair_request: RequestHandler =
        Box::new(|from, request| panic!("node {from}: {request:?}"));
    let (two, _responses) = start_with_handler(&settings(2, &peers), b, on_repair_request);
    let mut stream = connect(address, opening_hello(1, 2, Purpose::Repair));
    let request = RepairRequest::Entries(vec![wanted(5), wanted(5)]).encode().unwrap();
    stream.write_all(&framed(1, &request)).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0, "the connection must be closed");
    // The refusal is counted only after the connection is closed.
    while two.refusals().count == 0 {
        std::thread::yield_now();
    }
    assert_eq!(two.refusals().last, Some((Some(1), "invalid repair request".to_owned())));
}
