//! The adapter on an encrypted log.

use hardlog::{MasterKey, Options};
use hardlog_effort::files::contains;
use hardlog_raft_rs::{LogStorage, Update, open_log, raft::Storage};

use super::fixtures::{all_entries, hard_state, options, snapshot, voters, with_data};

const CANARY: &str = "canary-4f1c";

fn encrypted(keys: &[u8]) -> Options {
    options().compression(true).keys(keys.iter().map(|byte| MasterKey::new([*byte; 32])))
}

#[test]
fn a_ready_is_stored_encrypted_and_read_back_after_a_key_rotation() {
    let data = CANARY.repeat(100);
    let (received, entries) = (snapshot(4, 4, &[1, 2, 3], &data), [with_data(5, 4, &data)]);
    let written = |options| {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = LogStorage::new(open_log(&dir, options).unwrap().0).unwrap();
        let (snapshot, hard_state) = (Some(&received), Some(&hard_state(4, 2, 5)));
        storage.write(Update { snapshot, entries: &entries, hard_state }).unwrap();
        storage.close().unwrap();
        dir
    };
    let dir = written(encrypted(&[1]));
    assert!(contains(written(options()).path(), CANARY) && !contains(dir.path(), CANARY));
    assert!(matches!(open_log(&dir, encrypted(&[2])), Err(hardlog::Error::Key { .. })));
    for keys in [&[2, 1][..], &[2]] {
        let storage = LogStorage::new(open_log(&dir, encrypted(keys)).unwrap().0).unwrap();
        let state = storage.initial_state().unwrap();
        assert_eq!((state.hard_state, state.conf_state), (hard_state(4, 2, 5), voters(&[1, 2, 3])));
        assert_eq!(all_entries(&storage), entries);
        assert_eq!(storage.snapshot(0, 2).unwrap(), received);
        storage.close().unwrap();
    }
}
