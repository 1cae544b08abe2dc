//! The directories that each release has written with `tests/fixtures/releases/writer.rs`.

use hardlog_raft_engine::{Config, Engine, LogBatch, MessageExt};
use protobuf::well_known_types::Empty;

/// The entries of raft-rs, as the unknown fields of an empty message.
struct Entries;

impl MessageExt for Entries {
    type Entry = Empty;

    fn index(entry: &Empty) -> u64 {
        entry.unknown_fields.get(3).unwrap().varint[0]
    }
}

fn entry(index: u64) -> Empty {
    let term = if index < 8 { 2 } else { 3 };
    let mut entry = Empty::new();
    let fields = &mut entry.unknown_fields;
    fields.add_varint(2, term);
    fields.add_varint(3, index);
    fields.add_length_delimited(4, format!("entry {index} of term {term};").repeat(50).into());
    fields.add_length_delimited(6, "context".into());
    entry
}

#[test]
fn the_directory_of_every_release_opens_and_grows() {
    let root = tempfile::tempdir().unwrap();
    for home in hardlog_effort::unpack_releases("raft-engine", 4, root.path()) {
        for (last, id) in [(9, 0), (9, 7), (10, 0), (10, 7)] {
            let dir = home.join("raft-engine").to_str().unwrap().to_owned();
            let engine = Engine::open(Config { dir, ..Config::default() }).unwrap();
            let mut regions = engine.raft_groups();
            regions.sort_unstable();
            assert_eq!(regions, [0, 7]);
            assert_eq!((engine.first_index(id), engine.last_index(id)), (Some(5), Some(last)));
            for index in 5..=last {
                assert_eq!(engine.get_entry::<Entries>(id, index).unwrap(), Some(entry(index)));
            }
            let values = ["vote", "deleted", "large"].map(|key| engine.get(id, key.as_bytes()));
            assert_eq!(values, [Some("node 2".into()), None, Some(vec![7; 9000])]);
            let mut batch = LogBatch::default();
            batch.add_entries::<Entries>(id, &[entry(last + 1)]).unwrap();
            engine.write(&mut batch, true).unwrap();
            engine.close().unwrap();
        }
    }
}
