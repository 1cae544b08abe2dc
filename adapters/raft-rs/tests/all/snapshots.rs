//! Creating, sending, installing and restoring snapshots.

use std::io::{Read, Write};

use hardlog::{
    SnapshotMark,
    fs::{
        Dir,
        sim::{EMFILE, Effect, Fault, SimFs, When},
    },
};
use hardlog_raft_rs::{
    Error, LogStorage, SnapshotData, Update,
    raft::{Error as RaftError, Storage, StorageError},
};

use super::fixtures::{
    all_entries, entry, hard_state, open, open_shared, options, snapshot, three_entries, voters,
    with_data,
};

fn mark_new_snapshot(
    storage: &mut LogStorage,
    index: u64,
    members: &[u64],
    data: &str,
) -> SnapshotMark {
    let mut file = storage.begin_snapshot(index, &voters(members)).unwrap();
    file.write_all(data.as_bytes()).unwrap();
    let mark = file.commit().unwrap();
    storage.mark_snapshot(mark).unwrap();
    mark
}

fn unavailable<T>() -> Result<T, RaftError> {
    Err(RaftError::Store(StorageError::SnapshotTemporarilyUnavailable))
}

#[test]
fn a_snapshot_is_unavailable_until_one_is_marked() {
    let mut storage = three_entries();
    storage.compact(4).unwrap();
    assert_eq!(storage.snapshot_wanted(), None);
    // The existing snapshot does not cover the compacted entries.
    assert_eq!(storage.snapshot(0, 2), unavailable());
    assert_eq!(storage.snapshot_wanted(), Some(0));
    assert_eq!(storage.snapshot(4, 2), unavailable());
    assert_eq!(storage.snapshot_wanted(), Some(4));

    let mut file = storage.begin_snapshot(3, &voters(&[1, 2, 3])).unwrap();
    file.write_all(b"three").unwrap();
    assert_eq!(storage.snapshot(0, 2), unavailable(), "the snapshot is not complete");
    let mark = file.commit().unwrap();
    assert_eq!(storage.snapshot(0, 2), unavailable(), "the snapshot is not marked");
    storage.mark_snapshot(mark).unwrap();
    assert_eq!(storage.snapshot(0, 2), Ok(snapshot(3, 3, &[1, 2, 3], "three")));
    assert_eq!(storage.snapshot(3, 2), Ok(snapshot(3, 3, &[1, 2, 3], "three")));
    assert_eq!(storage.snapshot_wanted(), Some(4), "a follower needs a later snapshot");
    assert_eq!(storage.snapshot(4, 2), unavailable());
    mark_new_snapshot(&mut storage, 5, &[1, 2], "five");
    assert_eq!(storage.snapshot_wanted(), None);
    assert_eq!(storage.snapshot(4, 2), Ok(snapshot(5, 5, &[1, 2], "five")));
}

#[test]
fn a_snapshot_requires_an_index_whose_term_is_known() {
    let storage = three_entries();
    assert!(storage.begin_snapshot(1, &voters(&[1])).is_err());
    assert!(storage.begin_snapshot(6, &voters(&[1])).is_err());
    assert!(storage.begin_snapshot(2, &voters(&[1])).is_ok(), "just before the first");
}

#[test]
fn a_mark_advances_membership_and_commit_but_never_reverts_them() {
    let mut storage = three_entries();
    let four = mark_new_snapshot(&mut storage, 4, &[1, 2], "four");
    assert_eq!(storage.conf_state().unwrap(), (4, voters(&[1, 2])));
    assert_eq!(storage.initial_state().unwrap().hard_state.commit, 4);
    // A membership change applied while the snapshot was being written.
    storage.save_conf_state(5, &voters(&[1, 2, 3, 4])).unwrap();
    storage.mark_snapshot(four).unwrap();
    assert_eq!(storage.conf_state().unwrap(), (5, voters(&[1, 2, 3, 4])));
    // An older snapshot that finishes late.
    let late = {
        let mut file = storage.begin_snapshot(3, &voters(&[9])).unwrap();
        file.write_all(b"late").unwrap();
        file.commit().unwrap()
    };
    storage.mark_snapshot(late).unwrap();
    assert_eq!(storage.log().snapshot_mark(), Some(four));
}

#[test]
fn a_restart_begins_with_the_marked_snapshot() {
    let disk = SimFs::new(3);
    let mut storage = open(&disk);
    assert!(storage.restore().unwrap().is_none());
    let new = snapshot(4, 4, &[1, 2, 3], "state");
    let update = Update { snapshot: Some(&new), entries: &[entry(5, 4)], ..Update::default() };
    storage.write(update).unwrap();
    storage.close().unwrap();

    let storage = open(&disk);
    let (meta, mut file) = storage.restore().unwrap().unwrap();
    let mut data = String::new();
    file.read_to_string(&mut data).unwrap();
    assert_eq!((&meta, data.as_str()), (new.get_metadata(), "state"));
    assert_eq!(storage.last_index(), Ok(5));
    assert_eq!(storage.snapshot(0, 2), Ok(new));
}

#[test]
fn rejected_snapshots_do_not_accumulate() {
    let mut storage = three_entries();
    mark_new_snapshot(&mut storage, 3, &[1], "marked");
    let mut storage = storage.with_snapshot_data(SnapshotData::InMessage { max: 4 });
    let [_, newest] = [4, 5].map(|index| {
        let mut file = storage.begin_snapshot(index, &voters(&[1])).unwrap();
        file.write_all(b"12345").unwrap();
        let mark = file.commit().unwrap();
        storage.mark_snapshot(mark).unwrap_err();
        mark
    });
    let files = storage.log().snapshots().list().unwrap();
    let indexes: Vec<_> = files.iter().map(|file| file.id.index).filter(|it| *it >= 3).collect();
    assert_eq!(indexes, [3, 5]);
    storage.with_snapshot_data(SnapshotData::Aside).mark_snapshot(newest).unwrap();
}

#[test]
fn a_snapshot_too_large_for_a_message_is_not_marked() {
    let mut storage = three_entries().with_snapshot_data(SnapshotData::InMessage { max: 4 });
    let mut file = storage.begin_snapshot(4, &voters(&[1])).unwrap();
    file.write_all(b"12345").unwrap();
    let mark = file.commit().unwrap();
    let refused = storage.mark_snapshot(mark);
    assert!(
        matches!(refused, Err(Error::Log(hardlog::Error::TooLarge { len: 5, max: 4 }))),
        "{refused:?}"
    );
    mark_new_snapshot(&mut storage, 5, &[1], "1234");
    assert!(storage.snapshot(0, 2).is_ok());
    // A lower limit after a restart must not make raft-rs panic.
    let storage = storage.with_snapshot_data(SnapshotData::InMessage { max: 3 });
    assert_eq!(storage.snapshot(0, 2), unavailable());
    assert_eq!(storage.snapshot_wanted(), Some(0));
}

#[test]
fn a_membership_that_is_older_than_the_snapshot_is_replaced_by_the_snapshots() {
    // A repair can revert the slot, and a log that `wal-tool snapshot import` creates has none.
    for has_older_membership in [true, false] {
        let mut leader = three_entries();
        mark_new_snapshot(&mut leader, 4, &[1, 2, 3, 4, 5], "state");
        let (_, file) = leader.restore().unwrap().unwrap();
        let disk = SimFs::new(8);
        let mut storage = open(&disk);
        if has_older_membership {
            storage.bootstrap(voters(&[1, 2, 3])).unwrap();
        }
        let log = storage.log_mut();
        let mark = log.snapshots().begin(file.id(), file.meta()).unwrap().commit().unwrap();
        let hard_state = hardlog::HardState { term: 4, vote: None, commit: 4 };
        let mut batch = hardlog::Batch::new();
        batch.reset(5, Some(file.id())).mark_snapshot(mark).save_hard_state(hard_state);
        log.write(&batch).unwrap();
        storage.close().unwrap();
        for _ in 0..2 {
            assert_eq!(open(&disk).conf_state().unwrap(), (4, voters(&[1, 2, 3, 4, 5])));
        }
    }
}

#[test]
fn a_snapshot_can_be_transferred_outside_the_message() {
    let mut leader = three_entries().with_snapshot_data(SnapshotData::Aside);
    mark_new_snapshot(&mut leader, 4, &[1, 2], "large");
    let message = leader.snapshot(0, 2).unwrap();
    assert_ne!(message.get_data(), b"large");

    let mut follower = open(&SimFs::new(8)).with_snapshot_data(SnapshotData::Aside);
    let update = Update { snapshot: Some(&message), ..Update::default() };
    assert!(follower.write(update).is_err(), "the snapshot file is missing");
    assert_eq!(follower.last_index(), Ok(0));
    let mut file = leader.restore().unwrap().unwrap().1;
    let mut received = follower.log().snapshots().receive(file.offer()).unwrap();
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).unwrap();
    received.write_chunk(0, &bytes).unwrap();
    received.commit().unwrap();
    follower.write(update).unwrap();
    assert_eq!(follower.last_index(), Ok(4));
    let (meta, mut file) = follower.restore().unwrap().unwrap();
    let mut data = String::new();
    file.read_to_string(&mut data).unwrap();
    assert_eq!((&meta, data.as_str()), (message.get_metadata(), "large"));
}

#[test]
fn a_follower_in_any_mode_refuses_a_snapshot_whose_data_was_left_aside() {
    let mut leader = three_entries().with_snapshot_data(SnapshotData::Aside);
    mark_new_snapshot(&mut leader, 4, &[1, 2], "state");
    let message = leader.snapshot(0, 2).unwrap();
    let update = Update { snapshot: Some(&message), ..Update::default() };
    for mode in [SnapshotData::default(), SnapshotData::Aside] {
        let mut follower = open(&SimFs::new(8)).with_snapshot_data(mode);
        let error = follower.write(update).unwrap_err().to_string();
        assert!(error.contains("SnapshotData::Aside"), "{error}");
        assert!(follower.last_index() == Ok(0) && follower.restore().unwrap().is_none());
    }
    let plain = open_shared(&SimFs::new(8)).unwrap();
    assert!(plain.save(update).is_err() && plain.last_index() == Ok(0));
}

#[test]
fn an_empty_state_is_installed_from_its_message() {
    let mut leader = three_entries();
    mark_new_snapshot(&mut leader, 4, &[1, 2], "");
    let message = leader.snapshot(0, 2).unwrap();
    let mut follower = open(&SimFs::new(8));
    follower.write(Update { snapshot: Some(&message), ..Update::default() }).unwrap();
    assert_eq!(follower.restore().unwrap().unwrap().1.len(), 0);
}

#[test]
fn a_corrupt_snapshot_causes_a_request_for_a_new_one() {
    use hardlog::fs::{Access, Dir, Fs};
    let disk = SimFs::new(4);
    let mut storage = open(&disk);
    storage.bootstrap(voters(&[1])).unwrap();
    mark_new_snapshot(&mut storage, 1, &[1], "state");
    assert!(storage.snapshot(0, 2).is_ok());
    let name = &disk.list(Dir::Snapshots).unwrap()[0].name;
    let file = disk.open(Dir::Snapshots, name, Access::ReadWrite).unwrap();
    let mut byte = [0];
    let at = file.len().unwrap() - 40;
    file.read_at(&mut byte, at).unwrap();
    file.write_at(&[byte[0] ^ 1], at).unwrap();
    assert_eq!(storage.snapshot(0, 2), unavailable());
    assert_eq!(storage.snapshot_wanted(), Some(0));
    mark_new_snapshot(&mut storage, 1, &[1], "state");
    assert_eq!(storage.snapshot(0, 2), Ok(snapshot(1, 1, &[1], "state")));
    assert_eq!(storage.snapshot_wanted(), None);
}

#[test]
fn a_member_added_after_the_snapshot_gets_a_new_one() {
    for is_change_saved in [true, false] {
        let mut storage = three_entries();
        mark_new_snapshot(&mut storage, 3, &[1, 2], "old");
        if is_change_saved {
            storage.save_conf_state(5, &(vec![1, 2], vec![7]).into()).unwrap();
        } else {
            storage.save_commit(5).unwrap();
        }
        assert!(storage.snapshot(0, 2).is_ok());
        assert_eq!(storage.snapshot(0, 7), unavailable());
        assert_eq!(storage.snapshot_wanted(), Some(5));
        mark_new_snapshot(&mut storage, 5, &[1, 2, 7], "new");
        assert_eq!(storage.snapshot(0, 7), Ok(snapshot(5, 5, &[1, 2, 7], "new")));
        assert_eq!(storage.snapshot_wanted(), None);
    }
}

#[test]
fn a_truncated_repeat_does_not_replace_the_installed_snapshot() {
    let mut storage = three_entries();
    for data in ["complete", "comp", ""] {
        let sent = snapshot(9, 6, &[1, 2], data);
        storage.write(Update { snapshot: Some(&sent), ..Update::default() }).unwrap();
        let file = storage.restore().unwrap().unwrap().1;
        assert_eq!(std::io::read_to_string(file).unwrap(), "complete");
    }
}

#[test]
fn a_shortage_does_not_let_a_repeat_replace_the_installed_snapshot() {
    for call in 0..20 {
        let disk = SimFs::new(1);
        let mut storage = open(&disk);
        let [complete, empty] = ["complete", ""].map(|data| snapshot(9, 6, &[1, 2], data));
        storage.write(Update { snapshot: Some(&complete), ..Update::default() }).unwrap();
        disk.inject(Fault::once(When::Any(disk.calls() + call), Effect::Fail(EMFILE)));
        drop(storage.write(Update { snapshot: Some(&empty), ..Update::default() }));
        disk.clear_faults();
        drop(storage);
        let file = open(&disk).restore().unwrap().unwrap().1;
        assert_eq!(std::io::read_to_string(file).unwrap(), "complete", "call {call}");
    }
}

#[test]
fn a_ready_with_a_snapshot_can_be_written_again_after_it_was_split() {
    let options = options().segment_size(4 << 20).batch_max(1 << 20);
    let log = hardlog::Log::create_on(std::sync::Arc::new(SimFs::new(1)), options).unwrap();
    let mut storage = LogStorage::new(log).unwrap();
    let data = "x".repeat(200_000);
    let entries: Vec<_> = (11..19).map(|index| with_data(index, 1, &data)).collect();
    let snapshot = snapshot(10, 1, &[1, 2, 3], "ten");
    // The first write leaves what a full disk leaves after some of the batches.
    for (count, commit) in [(6, 16), (8, 18), (8, 18)] {
        let hard_state = Some(&hard_state(1, 0, commit));
        storage
            .write(Update { snapshot: Some(&snapshot), entries: &entries[..count], hard_state })
            .unwrap();
        assert_eq!(storage.log().hard_state().commit, commit);
    }
    assert!(all_entries(&storage) == entries);
}

#[test]
fn a_lost_snapshot_falls_back_only_to_one_of_the_logs_own_entries() {
    let disk = SimFs::new(9);
    let mut storage = open(&disk);
    let before = snapshot(2, 1, &[1], "");
    storage.write(Update { snapshot: Some(&before), ..Update::default() }).unwrap();
    let mut entries = [entry(3, 1), entry(4, 2), entry(5, 2)];
    entries[0].sync_log = true;
    storage.write(Update { entries: &entries, ..Update::default() }).unwrap();
    let oldest = storage.begin_snapshot(3, &voters(&[1])).unwrap().commit().unwrap();
    let store = storage.log_mut().snapshots();
    let meta = store.open(oldest.id).unwrap().meta().clone();
    // An earlier release kept the snapshot of an entry that a repair had dropped.
    store.begin(hardlog::EntryId::new(4, 1), &meta).unwrap().commit().unwrap();
    mark_new_snapshot(&mut storage, 5, &[1], "state");
    let marked = disk.names(Dir::Snapshots).into_iter().max().unwrap();
    disk.flip_bit(Dir::Snapshots, &marked, 0, 0);
    assert_eq!(storage.restore().unwrap().unwrap().0.index, 3);
}

/// A repair leaves this state if damage destroyed the batch that marked the snapshot.
#[test]
fn a_commit_index_behind_the_snapshot_is_raised_at_the_start() {
    let mut log = hardlog::Log::create_on(std::sync::Arc::new(SimFs::new(1)), options()).unwrap();
    log.save_term(1).unwrap();
    log.append_commands(1, [""; 5]).unwrap();
    let mark = log.snapshots().begin(log.id_at(4).unwrap(), b"").unwrap().commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    log.trim_prefix(4).unwrap();
    assert_eq!(log.hard_state().commit, 0);
    assert_eq!(LogStorage::new(log).unwrap().initial_state().unwrap().hard_state.commit, 4);
}

#[test]
fn a_state_above_64_mib_is_marked_and_sent_by_default() {
    let dir = tempfile::tempdir().unwrap();
    let mut storage = LogStorage::new(hardlog::Log::create(&dir, options()).unwrap()).unwrap();
    storage.bootstrap(voters(&[1, 2])).unwrap();
    mark_new_snapshot(&mut storage, 1, &[1, 2], &"x".repeat(65 << 20));
    assert_eq!(storage.snapshot(0, 2).unwrap().data.len(), 65 << 20);
}

#[test]
fn a_snapshot_outside_the_message_is_verified_in_steps_before_it_is_offered_again() {
    for is_corrupt in [false, true] {
        let disk = SimFs::new(4);
        let mut storage = open(&disk).with_snapshot_data(SnapshotData::Aside);
        storage.bootstrap(voters(&[1, 2])).unwrap();
        mark_new_snapshot(&mut storage, 1, &[1, 2], &"x".repeat(10 << 20));
        if is_corrupt {
            disk.flip_bit(Dir::Snapshots, &disk.names(Dir::Snapshots)[0], 9 << 20, 0);
        }
        assert!(storage.snapshot(0, 2).is_ok());
        assert_eq!(storage.snapshot(0, 2), unavailable());
        assert_eq!(storage.snapshot_wanted(), None);
        assert_eq!(storage.snapshot(0, 2).is_err(), is_corrupt);
        assert_eq!(storage.snapshot_wanted().is_some(), is_corrupt);
        mark_new_snapshot(&mut storage, 1, &[1, 2], "new");
        assert!(storage.snapshot(0, 2).is_ok());
    }
}
