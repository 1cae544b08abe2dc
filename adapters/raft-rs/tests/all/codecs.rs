//! A log that was written with one of raft-rs's codecs opens with the other.
//!
//! A program has only one codec, so the stored bytes of both are fixed here. Each build must write
//! its own and read both. They differ only in the membership, whose lists prost packs.

use std::io::{Write, read_to_string};

use hardlog::{Batch, Class, EntryId, HardState, fs::sim::SimFs};
use hardlog_raft_rs::{
    CONF_STATE_SLOT, LogStorage, Update,
    raft::{
        Storage,
        eraftpb::{ConfState, Entry, EntryType, Snapshot},
    },
};

use crate::fixtures::{all_entries, hard_state, new_storage, open, snapshot, with_data};

/// [`members`] as of index 9.
const PROTOBUF_MEMBERS: &[u8] =
    b"\x09\0\0\0\0\0\0\0\x08\x01\x08\x02\x08\xAC\x02\x10\x04\x18\x01\x18\x05\x20\x05\x28\x01";
const PROST_MEMBERS: &[u8] =
    b"\x09\0\0\0\0\0\0\0\x0A\x04\x01\x02\xAC\x02\x12\x01\x04\x1A\x02\x01\x05\x22\x01\x05\x28\x01";

fn members() -> ConfState {
    let mut members = ConfState::from(([1, 2, 300], [4]));
    members.voters_outgoing = vec![1, 5];
    members.learners_next = vec![5];
    members.auto_leave = true;
    members
}

fn sent_snapshot(data: &str) -> Snapshot {
    let mut sent = snapshot(9, 6, &[], data);
    sent.mut_metadata().set_conf_state(members());
    sent
}

fn entries() -> [Entry; 2] {
    let mut change = with_data(11, 7, "change");
    change.set_entry_type(EntryType::EntryConfChangeV2);
    change.context = "id".into();
    [with_data(10, 7, "set"), change]
}

/// The stored form of [`entries`].
fn stored_entries() -> [hardlog::Entry; 2] {
    [(10, 0, &b"set"[..]), (11, 0x102, b"\x02\0\0\0idchange")].map(|(index, tag, payload)| {
        hardlog::Entry { id: EntryId { index, term: 7, tag }, payload: payload.into() }
    })
}

/// Writes a log without the adapter's conversions, and reopens it.
fn open_log_with(stored_members: &'static [u8]) -> LogStorage {
    let disk = SimFs::new(1);
    let mut storage = open(&disk);
    let id = EntryId::new(9, 6);
    let mut file = storage.log().snapshots().begin(id, stored_members).unwrap();
    file.write_all(b"state").unwrap();
    let mut batch = Batch::new();
    batch.reset(10, Some(id)).mark_snapshot(file.commit().unwrap());
    batch.save_meta(CONF_STATE_SLOT, Class::Ordered, stored_members).append(stored_entries());
    batch.save_hard_state(HardState { term: 7, vote: Some(2), commit: 10 });
    storage.log_mut().write(&batch).unwrap();
    storage.close().unwrap();
    open(&disk)
}

#[test]
fn this_codec_writes_its_fixture() {
    let mut storage = new_storage();
    let sent = sent_snapshot("state");
    storage.write(Update { snapshot: Some(&sent), entries: &entries(), hard_state: None }).unwrap();
    let expected = if cfg!(feature = "prost-codec") { PROST_MEMBERS } else { PROTOBUF_MEMBERS };
    assert_eq!(storage.log().meta(CONF_STATE_SLOT).unwrap(), expected);
    assert_eq!(storage.restore().unwrap().unwrap().1.meta(), expected);
    assert_eq!([10, 11].map(|index| storage.log().at(index).unwrap()), stored_entries());
}

#[test]
fn the_log_of_either_codec_opens() {
    for stored_members in [PROTOBUF_MEMBERS, PROST_MEMBERS] {
        let storage = open_log_with(stored_members);
        assert_eq!(storage.conf_state().unwrap(), (9, members()));
        assert_eq!(storage.initial_state().unwrap().hard_state, hard_state(7, 2, 10));
        assert_eq!(all_entries(&storage), entries());
        assert_eq!(storage.snapshot(0, 2), Ok(sent_snapshot("state")));
    }
}

#[test]
fn a_truncated_repeat_does_not_replace_the_snapshot_of_either_codec() {
    for stored_members in [PROTOBUF_MEMBERS, PROST_MEMBERS] {
        let mut storage = open_log_with(stored_members);
        storage.write(Update { snapshot: Some(&sent_snapshot("")), ..Update::default() }).unwrap();
        assert_eq!(read_to_string(storage.restore().unwrap().unwrap().1).unwrap(), "state");
        assert_eq!(all_entries(&storage), entries(), "a committed entry must stay");
    }
}
