//! The logs that each release has written with `tests/fixtures/releases/writer.rs`.

use std::io::read_to_string;

use hardlog::{Log, Options};
use hardlog_effort::unpack_releases;
use hardlog_raft_rs::{
    LogStorage, Update, open_groups, open_log,
    raft::{
        GetEntriesContext, Storage,
        eraftpb::{ConfState, Entry},
    },
};

use crate::fixtures::hard_state;

fn entry(index: u64) -> Entry {
    let term = if index < 8 { 2 } else { 3 };
    let data = format!("entry {index} of term {term};").repeat(50).into_bytes().into();
    Entry { index, term, data, context: b"context".to_vec().into(), ..Entry::default() }
}

fn check_and_append(log: Log, last: u64) {
    let mut storage = LogStorage::new(log).unwrap();
    assert_eq!(storage.initial_state().unwrap().hard_state, hard_state(3, 2, 7));
    assert_eq!(storage.conf_state().unwrap(), (6, ConfState::from(([1, 2, 3], [4]))));
    let range = (storage.first_index(), storage.last_index(), storage.term(4));
    assert_eq!(range, (Ok(5), Ok(last), Ok(2)));
    let entries = storage.entries(5, last + 1, None, GetEntriesContext::empty(false));
    assert_eq!(entries, Ok((5..=last).map(entry).collect()));
    let (meta, data) = storage.restore().unwrap().unwrap();
    assert_eq!((meta.index, meta.term, read_to_string(data).unwrap()), (5, 2, "state".into()));
    assert_eq!(meta.get_conf_state(), &ConfState::from(([1, 2, 3], [])));
    storage.write(Update { entries: &[entry(last + 1)], ..Update::default() }).unwrap();
    storage.close().unwrap();
}

#[test]
fn the_logs_of_every_release_open_and_grow() {
    let root = tempfile::tempdir().unwrap();
    for home in unpack_releases("raft-rs", 9, root.path()) {
        for last in [9, 10] {
            check_and_append(open_log(home.join("raft-rs"), Options::new()).unwrap().0, last);
        }
    }
    for home in unpack_releases("raft-rs-groups", 8, root.path()) {
        for (last, key) in [(9, 7), (9, 8), (10, 7), (10, 8)] {
            let (groups, _) = open_groups(home.join("raft-rs-groups"), Options::new()).unwrap();
            check_and_append(groups.get(key).unwrap(), last);
            groups.close().unwrap();
        }
    }
}
