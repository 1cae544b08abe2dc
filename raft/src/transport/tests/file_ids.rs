//! Only a peer that announces support gets the id of a snapshot's file.

use bytes::Bytes;
use hardlog::SnapshotOffer;

use super::{
    super::{
        greeting::SenderStatus,
        hello::{Hello, SUPPORTS_V4, VERSION_3, Verdict},
        repair_server::RequestHandler,
    },
    repair::{framed, start_with_handler},
    *,
};
use crate::{message::SnapshotChunk, repair::RepairData};

const WITH_ID: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xfffile id.meta";
const WITHOUT_ID: &[u8] = b"meta";
const REQUEST: RepairRequest = RepairRequest::Snapshot { min_index: 1, id: None, offset: 0 };

fn chunk(meta: &'static [u8]) -> SnapshotChunk {
    let offer = SnapshotOffer { id: EntryId::new(5, 1), meta: meta.into(), len: 9, crc: Some(7) };
    SnapshotChunk { offer, offset: 0, data: Bytes::from_static(b"data") }
}

fn message(meta: &'static [u8]) -> Message {
    Message { from: 1, to: 2, term: 1, body: Body::Snapshot(chunk(meta)) }
}

fn serve_chunk() -> RequestHandler {
    Box::new(|_, _| RepairResponse { commit: 5, data: RepairData::Snapshot(chunk(WITH_ID)) })
}

/// The hello of node 2.
fn hello(version: u16, purpose: Purpose, verdict: Verdict) -> Hello {
    let log_id = LogId([2; 16]);
    Hello { version, cluster: 7, from: 2, to: 1, log_id, incarnation: 1, purpose, verdict }
}

/// Exchanges greetings as an earlier release does, whose status lacks the flag.
fn greet_as_earlier_release(stream: &mut TcpStream) {
    let received = Greeting::read(stream).unwrap();
    let status = Some(SenderStatus::default());
    stream.write_all(&Greeting { status, ..received }.encode()).unwrap();
}

fn read_frame(stream: &mut TcpStream) -> Vec<u8> {
    let mut body = Vec::new();
    stream.set_read_timeout(Some(WAIT)).unwrap();
    frame::read(stream, &mut body, 1 << 20).unwrap();
    body
}

#[test]
fn a_follower_of_this_release_gets_the_id() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    let (_two, at_two) = start(&settings(2, &peers), b);
    one.send(message(WITH_ID));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), message(WITH_ID));
}

#[test]
fn a_repair_by_this_release_gets_the_id() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (mut one, responses) = start_with_handler(&settings(1, &peers), a, serve_chunk());
    let _two = start_with_handler(&settings(2, &peers), b, serve_chunk());
    one.send_repair_request(2, REQUEST);
    assert_eq!(responses.recv_timeout(WAIT).unwrap().data, RepairData::Snapshot(chunk(WITH_ID)));
}

#[test]
fn a_follower_of_an_earlier_release_gets_no_id() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    one.send(message(WITH_ID));
    let mut others = Vec::new();
    let mut stream = loop {
        let (mut stream, _) = b.accept().unwrap();
        let purpose = Hello::read(&mut stream).unwrap().purpose;
        hello(VERSION, purpose, Verdict::Welcome).write(&mut stream).unwrap();
        greet_as_earlier_release(&mut stream);
        if purpose == Channel::Snapshot.into() {
            break stream;
        }
        others.push(stream);
    };
    let received = Bincode::new(1 << 20).decode(&read_frame(&mut stream)).unwrap();
    assert_eq!(received, message(WITHOUT_ID));
}

#[test]
fn a_repair_by_an_earlier_release_gets_no_id() {
    let (a, b) = (listener(), listener());
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, b.local_addr().unwrap())]);
    let _one = start_with_handler(&settings(1, &peers), a, serve_chunk());
    let mut stream = TcpStream::connect(peers[&1]).unwrap();
    hello(VERSION_3, Purpose::Repair, SUPPORTS_V4).write(&mut stream).unwrap();
    Hello::read(&mut stream).unwrap();
    greet_as_earlier_release(&mut stream);
    stream.write_all(&framed(1, &REQUEST.encode().unwrap())).unwrap();
    let response = RepairResponse::decode(&read_frame(&mut stream), 1 << 20).unwrap();
    assert_eq!(response.data, RepairData::Snapshot(chunk(WITHOUT_ID)));
}
