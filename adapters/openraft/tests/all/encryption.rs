//! The adapter on an encrypted log.

use std::path::Path;

use hardlog::{MasterKey, Options};
use hardlog_effort::files::contains;
use hardlog_openraft::{
    Bincode, SnapshotDigest, open_log,
    v0_10::{LogStore, StateMachine, receive_verified},
};
use openraft::{
    RaftLogReader, RaftSnapshotBuilder,
    storage::{IOFlushed, RaftLogStorage, RaftStateMachine},
    type_config::alias::VoteOf,
};

use crate::{
    app::{Advanced as C, Lines},
    log::entry,
    now,
};

/// A part of every entry's text.
const CANARY: &str = " of term 1";

fn options(keys: &[u8]) -> Options {
    let options = Options::new().segment_size(64 << 10).background(false).create_if_missing(true);
    options.keys(keys.iter().map(|byte| MasterKey::new([*byte; 32])))
}

fn open(dir: &Path, keys: &[u8]) -> (LogStore<C, Bincode>, StateMachine<C, Lines, Bincode>) {
    let store = LogStore::inline(open_log(dir, options(keys)).unwrap().0);
    let machine = StateMachine::open(&store, Lines::default()).unwrap();
    (store, machine)
}

#[test]
fn a_plain_leaders_snapshot_and_entries_are_stored_encrypted_and_survive_a_key_rotation() {
    let (plain, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_store, mut leader) = open(plain.path(), &[]);
    let applied = (0..100).map(|index| Ok((entry(1, 1, index), None)));
    now(leader.apply(futures_util::stream::iter(applied))).unwrap();
    let mut built = now(now(leader.get_snapshot_builder()).build_snapshot()).unwrap();
    let (digest, vote) = (SnapshotDigest::of(&built.snapshot), VoteOf::<C>::new(1, 1));
    {
        let (mut store, mut follower) = open(dir.path(), &[1]);
        let (snapshots, meta) = (follower.snapshots(), &built.meta);
        let file = receive_verified::<C, Bincode>(&snapshots, meta, digest, &mut built.snapshot);
        now(follower.install_snapshot(meta, file.unwrap())).unwrap();
        now(store.append([entry(1, 1, 100)], IOFlushed::noop())).unwrap();
        now(store.save_vote(&vote)).unwrap();
    }
    assert!(contains(plain.path(), CANARY) && !contains(dir.path(), CANARY));
    assert!(matches!(open_log(&dir, options(&[2])), Err(hardlog::Error::Key { .. })));
    for keys in [&[2, 1][..], &[2]] {
        let (mut store, mut follower) = open(dir.path(), keys);
        assert_eq!(*follower.app().read().unwrap(), *leader.app().read().unwrap());
        let current = now(follower.get_current_snapshot()).unwrap().unwrap();
        assert_eq!(SnapshotDigest::of(&current.snapshot), digest);
        let mut reader = now(store.get_log_reader());
        assert_eq!(now(reader.try_get_log_entries(..)).unwrap(), [entry(1, 1, 100)]);
        assert_eq!(now(reader.read_vote()).unwrap(), Some(vote));
    }
}
