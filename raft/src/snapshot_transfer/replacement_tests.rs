//! A sender replaces its snapshot during a transfer, with one that has an equal offer.

use std::{
    io::{Read, Write},
    time::Instant,
};

use hardlog::{Entry, Log, Options, fs::sim::SimFs};

use super::*;
use crate::{
    membership::{Configuration, Membership},
    repair::{RepairData, RepairRequest, RepairServer},
};

const ID: EntryId = EntryId::new(1, 1);
/// The length of a record, and of a chunk.
const RECORD_LEN: u64 = 5;

struct Node {
    id: NodeId,
    log: Log,
    worker: SnapshotTransferWorker,
    server: RepairServer,
}

impl Node {
    fn new(id: NodeId) -> Self {
        Self::create_on(id, SimFs::new(id))
    }

    fn create_on(id: NodeId, disk: SimFs) -> Self {
        let options = Options::new().background(false).segment_size(64 << 10);
        let disk = Arc::new(disk);
        let (mut log, _) = Log::open_on(disk, options.create_if_missing(true)).unwrap();
        log.append(&[Entry::new(1, 1, "")]).unwrap();
        Self::start(id, log)
    }

    fn start(id: NodeId, log: Log) -> Self {
        let inbox = Arc::new(Inbox::new(1 << 20));
        let worker = SnapshotTransferWorker::new(log.snapshots(), inbox, RECORD_LEN);
        let server = RepairServer::new(log.reader(), log.snapshots(), 0, RECORD_LEN);
        Self { id, log, worker, server }
    }

    /// Writes a snapshot in which each key is followed by its CRC-32.
    fn write(&self, keys: &str) {
        let membership = Membership::of_voters([1, 2, 3].into_iter().collect());
        let meta = Configuration { index: 0, membership }.encode();
        let mut writer = self.log.snapshots().begin(ID, &meta).unwrap();
        for key in keys.bytes() {
            writer.write_all(&[key]).unwrap();
            writer.write_all(&crc32fast::hash(&[key]).to_le_bytes()).unwrap();
        }
        writer.commit().unwrap();
    }

    fn keys(&self) -> String {
        let mut bytes = Vec::new();
        self.log.snapshots().open(ID).unwrap().read_to_end(&mut bytes).unwrap();
        bytes.into_iter().step_by(RECORD_LEN.try_into().unwrap()).map(char::from).collect()
    }

    fn work(&mut self, task: TransferTask) -> Report {
        self.worker.work(task);
        self.worker.inbox.take(Instant::now(), false).reports.remove(0)
    }

    fn close_files(&mut self) {
        self.worker.sending.clear();
        self.server.close_snapshot();
    }

    fn chunk(&mut self, to: NodeId, offset: u64, is_repair: bool) -> SnapshotChunk {
        if is_repair {
            let request = RepairRequest::Snapshot { min_index: 1, id: Some(ID), offset };
            let response = self.server.answer(&request, 0);
            assert!(request.is_answered_by(&response));
            let RepairData::Snapshot(chunk) = response.data else { panic!("{response:?}") };
            return chunk;
        }
        self.work(TransferTask::Offer { to, id: ID });
        let report = self.work(TransferTask::SendChunk { to, id: ID, offset });
        let Report::ChunkRead { chunk, .. } = report else { panic!("{report:?}") };
        chunk
    }

    /// Sends one chunk. Returns the offset that `to` wants next, unless it has the whole snapshot.
    fn send(&mut self, to: &mut Self, offset: u64, is_repair: bool) -> Option<u64> {
        let chunk = self.chunk(to.id, offset, is_repair);
        match to.work(TransferTask::Received { from: self.id, chunk }) {
            Report::ChunkStored { offset, .. } => Some(offset),
            _ => None,
        }
    }

    /// Completes the transfer from `offset`, and returns the keys that arrived.
    fn finish(&mut self, to: &mut Self, offset: u64, is_repair: bool) -> String {
        let unfinished = (0..4).try_fold(offset, |offset, _| self.send(to, offset, is_repair));
        assert_eq!(unfinished, None);
        let meta = |node: &Self| node.log.snapshots().open(ID).unwrap().offer().meta;
        assert_eq!(meta(to), meta(self), "the id of the file is not stored");
        to.keys()
    }
}

/// Returns a sender of "abc", and a receiver that has the first record.
fn begin(is_repair: bool) -> [Node; 2] {
    let [mut sender, mut receiver] = [1, 2].map(Node::new);
    sender.write("abc");
    assert_eq!(sender.send(&mut receiver, 0, is_repair), Some(RECORD_LEN));
    [sender, receiver]
}

#[test]
fn a_transfer_starts_over_if_the_file_was_replaced() {
    let cases = [(false, false), (false, true), (true, false), (true, true)];
    let received = cases.map(|(is_repair, restarts)| {
        let [mut sender, mut receiver] = begin(is_repair);
        sender.close_files();
        sender.write("cba");
        if restarts {
            sender = Node::start(sender.id, sender.log);
        }
        let _lost = sender.chunk(receiver.id, RECORD_LEN, is_repair);
        let _for_another_peer = sender.chunk(3, 0, is_repair);
        sender.finish(&mut receiver, RECORD_LEN, is_repair)
    });
    assert_eq!(received, ["cba"; 4]);
}

/// The sender took a first chunk that it had sent for one that the receiver had stored.
#[test]
fn a_transfer_starts_over_if_the_first_chunk_of_the_new_file_is_lost() {
    for is_repair in [false, true] {
        let [mut sender, mut receiver] = begin(is_repair);
        sender.close_files();
        sender.write("cba");
        let _lost = sender.chunk(receiver.id, 0, is_repair);
        assert_eq!(sender.finish(&mut receiver, RECORD_LEN, is_repair), "cba");
    }
}

/// The id of a file was its CRC.
#[test]
fn a_transfer_starts_over_if_the_new_file_has_the_same_crc() {
    for is_repair in [false, true] {
        let [sender, mut receiver] = begin(is_repair);
        // A disk with the same seed draws the same salt.
        let mut twin = Node::create_on(sender.id, SimFs::new(sender.id));
        twin.write("cba");
        let offer = |node: &Node| node.log.snapshots().open(ID).unwrap().offer();
        assert_eq!(offer(&twin), offer(&sender));
        assert_eq!(twin.finish(&mut receiver, RECORD_LEN, is_repair), "cba");
    }
}

/// After a refusal, a repair requests offset 0 while the worker still has the partial file.
#[test]
fn a_first_chunk_discards_the_partial_file() {
    let [mut sender, mut receiver] = begin(true);
    sender.close_files();
    sender.write("cba");
    assert_eq!(sender.finish(&mut receiver, 0, true), "cba");
}

#[test]
fn a_leaders_transfer_does_not_continue_a_repairs_download() {
    let [mut sender, mut receiver] = begin(false);
    sender.write("acb");
    sender.send(&mut receiver, 0, true);
    sender.send(&mut receiver, RECORD_LEN, true);
    assert_eq!(sender.finish(&mut receiver, 2 * RECORD_LEN, false), "abc");
}

#[test]
fn a_transfer_resumes_after_a_repeated_first_chunk_and_a_restart_of_the_sender() {
    let [mut sender, mut receiver] = begin(false);
    sender.send(&mut receiver, RECORD_LEN, false);
    let mut sender = Node::start(sender.id, sender.log);
    assert_eq!(sender.send(&mut receiver, 0, false), Some(2 * RECORD_LEN));
    assert_eq!(sender.send(&mut receiver, 2 * RECORD_LEN, false), None);
    assert_eq!(receiver.keys(), "abc");
}

#[test]
fn two_peers_resume_their_transfers_of_an_unchanged_file() {
    for is_repair in [false, true] {
        let [mut sender, first] = begin(is_repair);
        let mut second = Node::new(3);
        sender.send(&mut second, 0, is_repair);
        for mut peer in [first, second] {
            sender.close_files();
            assert_eq!(sender.send(&mut peer, RECORD_LEN, is_repair), Some(2 * RECORD_LEN));
            assert_eq!(sender.finish(&mut peer, 2 * RECORD_LEN, is_repair), "abc");
        }
    }
}
