//! Tests of repair requests and responses, with a fake peer for the protocol violations.

use hardlog::{Lack, Term};

use super::{
    super::{
        handshake::{Hello, Verdict},
        repair::RequestHandler,
    },
    *,
};
use crate::{repair::RepairData, rollback::CounterExchange};

fn wanted(index: u64) -> Lack {
    Lack::new(EntryId::new(index, 1), Some(crc32fast::hash(b"sound")))
}

fn give(index: u64) -> RepairResponse {
    let entries = vec![Entry::new(index, 1, "sound")];
    RepairResponse { commit: 4, given: RepairData::Entries { entries, without: vec![] } }
}

fn with(
    settings: &Settings,
    listener: TcpListener,
    answer: RequestHandler,
) -> (Transport, Receiver<RepairResponse>) {
    let (sender, taken) = channel();
    let sender = Mutex::new(sender);
    // The test may have dropped the receiver.
    let take = Arc::new(move |_, give| drop(sender.lock().unwrap().send(give)));
    let past = PeerContext {
        on_repair_request: answer,
        on_repair_response: take,
        ..PeerContext::default()
    };
    let deliver: Deliver = Arc::new(|_| true);
    (Transport::start_with_context(settings, listener, deliver, past).unwrap(), taken)
}

fn nothing() -> RequestHandler {
    PeerContext::default().on_repair_request
}

#[test]
fn what_a_node_lacks_is_given_also_after_the_giver_was_started_again() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let (mut one, taken) = with(&settings(1, &peers), a, nothing());
    let mut listener = Some(b);
    for incarnation in 1..=2 {
        let listener = listener.take().unwrap_or_else(|| TcpListener::bind(address).unwrap());
        let answer: RequestHandler = Box::new(|from, ask| match ask {
            RepairRequest::Entries(wanted) if from == 1 => give(wanted[0].id.index),
            other => panic!("node {from}: {other:?}"),
        });
        let (mut two, _) = with(&Settings { incarnation, ..settings(2, &peers) }, listener, answer);
        for index in 1..=3 {
            one.send_repair_request(2, RepairRequest::Entries(vec![wanted(index)])).unwrap();
            assert_eq!(taken.recv_timeout(WAIT).unwrap(), give(index));
        }
        two.shutdown();
        one.send_repair_request(2, RepairRequest::Entries(vec![wanted(9)])).unwrap();
        let silence = taken.recv_timeout(WAIT).unwrap();
        assert_eq!(silence.given, RepairData::Nothing, "nobody is there");
    }
    one.send_repair_request(9, RepairRequest::Entries(vec![wanted(9)])).unwrap();
    assert!(taken.recv_timeout(Duration::from_millis(50)).is_err(), "it is no peer");
}

fn framed(number: u64, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let fill = |to: &mut Vec<u8>| -> Result<(), ()> {
        to.extend(body);
        Ok(())
    };
    frame::append(&mut bytes, number, fill).unwrap();
    bytes
}

/// Accepts connections as node 2, and returns node 1's repair connection.
fn let_in(listener: &TcpListener) -> TcpStream {
    loop {
        let (mut stream, _) = listener.accept().unwrap();
        let hello = Hello::read(&mut stream).unwrap();
        let purpose = hello.purpose;
        let (cluster, from, to, log_id, incarnation) = (7, 2, 1, LogId([2; 16]), 1);
        let (version, verdict) = (VERSION, Verdict::Welcome);
        let reply = Hello { version, cluster, from, to, log_id, incarnation, purpose, verdict };
        reply.write(&mut stream).unwrap();
        stream.write_all(&CounterExchange::default().encode()).unwrap();
        CounterExchange::read(&mut stream).unwrap();
        if purpose == Purpose::Repair {
            return stream;
        }
    }
}

#[test]
fn an_answer_that_was_not_asked_for_ends_the_connection() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (mut one, taken) = with(&settings(1, &peers), a, nothing());
    let end = |term: Term| RepairResponse { commit: 0, given: RepairData::End { term, last: 1 } };
    for (number, give, why) in [
        (9, give(5), "an answer to nothing that was asked"),
        (2, give(6), "an answer that does not fit its question"),
        (3, end(1), "an answer that does not fit its question"),
    ] {
        one.send_repair_request(2, RepairRequest::Entries(vec![wanted(5)])).unwrap();
        let mut stream = let_in(&b);
        let mut body = Vec::new();
        frame::read(&mut stream, &mut body, 1 << 20).unwrap();
        assert_eq!(RepairRequest::decode(&body), Some(RepairRequest::Entries(vec![wanted(5)])));
        stream.write_all(&framed(number, &give.encode(1 << 20).unwrap())).unwrap();
        assert_eq!(taken.recv_timeout(WAIT).unwrap().given, RepairData::Nothing);
        assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0, "it is closed");
        assert_eq!(one.refusals().last, Some((Some(2), why.to_owned())));
    }
}

#[test]
fn a_question_that_nobody_asks_ends_the_connection_and_nobody_answers_it() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let answer: RequestHandler = Box::new(|from, ask| panic!("node {from}: {ask:?}"));
    let (two, _taken) = with(&settings(2, &peers), b, answer);
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT)).unwrap();
    let (cluster, from, to, log_id, incarnation) = (7, 1, 2, LogId([1; 16]), 1);
    let (version, verdict, purpose) = (3, Verdict::Certificate, Purpose::Repair);
    let hello = Hello { version, cluster, from, to, log_id, incarnation, purpose, verdict };
    hello.write(&mut stream).unwrap();
    assert_eq!(Hello::read(&mut stream).unwrap().verdict, Verdict::Welcome);
    stream.write_all(&CounterExchange::default().encode()).unwrap();
    CounterExchange::read(&mut stream).unwrap();
    let ask = RepairRequest::Entries(vec![wanted(5), wanted(5)]).encode().unwrap();
    stream.write_all(&framed(1, &ask)).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0, "it is closed");
    // The refusal is counted only after the connection is closed.
    while two.refusals().count == 0 {
        std::thread::yield_now();
    }
    assert_eq!(two.refusals().last, Some((Some(1), "a question that nobody asks".to_owned())));
}
