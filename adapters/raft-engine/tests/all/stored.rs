//! The directories that each release has written with `tests/fixtures/releases/writer.rs`, and
//! `tests/fixtures/key-values`, which has the links and trailers that no release up to 0.1.7 writes.

use std::path::Path;

use hardlog::Groups;
use hardlog_adapter_core::key_values::{HEAD_SLOT, Header};
use hardlog_effort::files::copy_dir;
use hardlog_raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};
use protobuf::well_known_types::Empty;

use crate::model::{self, Model, Op, append, put};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/key-values");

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
        for (last, id) in [(9, 0), (9, 7), (10, 0), (10, 7), (11, 0), (11, 7)] {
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
            // The first append keeps the old link to the companion, and this put replaces it.
            assert_eq!(engine.get(id, b"new"), (last == 11).then(|| vec![8; 300]));
            if last == 10 {
                batch.put(id, "new".into(), vec![8; 300]).unwrap();
            }
            batch.add_entries::<Entries>(id, &[entry(last + 1)]).unwrap();
            engine.write(&mut batch, true).unwrap();
            engine.close().unwrap();
        }
    }
}

/// Region 1 has entries, of which it has replaced one, and region 2 has none.
fn fixture_batches() -> Vec<Vec<(u64, Op)>> {
    let in_both = |op: Op| vec![(1, op.clone()), (2, op)];
    vec![
        vec![(1, append(1..4, 10)), (1, put("vote", 1, 8)), (2, put("vote", 1, 8))],
        [in_both(put("a", 1, 300)), in_both(put("b", 1, 300)), in_both(put("c", 1, 300))].concat(),
        vec![(1, append(3..5, 20))],
        in_both(put("a", 2, 300)),
        in_both(Op::Delete("b".into())),
    ]
}

fn open(dir: &Path) -> Engine {
    let dir = dir.to_str().unwrap().to_owned();
    Engine::open(Config { dir, target_file_size: ReadableSize::kb(32), ..Config::default() })
        .unwrap()
}

#[test]
fn both_kinds_of_link_are_read_as_they_were_written_and_refused_by_older_releases() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("copy");
    copy_dir(FIXTURE.as_ref(), &dir);
    let mut expected = Model::default();
    fixture_batches().iter().for_each(|ops| expected.apply(ops));
    assert!(Model::read(&open(&dir)) == expected);
    let (groups, _) = Groups::open(&dir, model::options()).unwrap();
    // Releases up to 0.1.7 refuse a head with bit 3.
    for (id, flags, replacements) in [(1, 0b1101, 1), (2, 0b1001, 0)] {
        let head = groups.get(id).unwrap().meta(HEAD_SLOT).unwrap();
        let link = Header::decode(&head).unwrap().0.companion.unwrap();
        assert_eq!((head[0], link.replacements), (flags, replacements));
    }
}

#[test]
#[ignore = "writes the fixture if it is missing"]
fn make_fixture() {
    if !Path::new(FIXTURE).exists() {
        let root = tempfile::tempdir().unwrap();
        let engine = open(root.path());
        fixture_batches().iter().for_each(|ops| _ = model::write(&engine, ops, true).unwrap());
        engine.close().unwrap();
        std::fs::create_dir(FIXTURE).unwrap();
        for file in hardlog_effort::files::with_extension(root.path(), "wal") {
            std::fs::copy(&file, Path::new(FIXTURE).join(file.file_name().unwrap())).unwrap();
        }
    }
}
