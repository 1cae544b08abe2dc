//! Format compatibility for packed batches. The fixtures are in `tests/fixtures/packed/`. The
//! independent reader, `tests/fixtures/groups.py`, reads those that have groups.

use std::{fs, io::Write, sync::Arc};

use hardlog::{
    Batch, Class, Entry, EntryId, GroupBatch, Groups, HardState, OnDamage, Options,
    fs::{Dir, sim::SimFs},
};
use hardlog_tests::mode::noise;

use super::{entry, envelopes::features, find, groups, list_fixtures, load, read_by_python, store};

/// The incompatible feature bits.
const GROUPS: u64 = 1;
const PACKED: u64 = 8;

#[test]
fn the_engine_and_a_second_reader_read_each_fixture_as_it_was_written() {
    for (name, path) in list_fixtures("packed", 5) {
        let expected = fs::read_to_string(path.join("expected.txt")).unwrap();
        let sim = load(&path.join("data"));
        assert_eq!(features(&sim) & !GROUPS, PACKED, "{name}");
        assert_eq!(dump(&sim), expected, "{name}");
        let faulty = expected.lines().filter(|line| line.starts_with("faulty")).count();
        assert_eq!(faulty, if name == "damaged-block" { 4 } else { 0 }, "{name}");
        if features(&sim) & GROUPS != 0
            && let Some(read) = read_by_python("groups.py", &path.join("data"))
        {
            assert_eq!(read, expected, "{name}");
        }
    }
}

#[test]
fn the_fixtures_with_groups_have_the_bit_for_sound_rows() {
    const COMPATIBLE_FEATURES: usize = 16;
    const SOUND_ROWS: u8 = 2;
    for (name, path) in list_fixtures("packed", 5) {
        let sim = load(&path.join("data"));
        let newest = hardlog_tests::evidence::segments(&sim).pop().unwrap();
        let header = sim.read_file(Dir::Root, &newest.name).unwrap();
        let has_bit = header[COMPATIBLE_FEATURES] & SOUND_ROWS != 0;
        assert_eq!(has_bit, features(&sim) & GROUPS != 0, "{name}");
    }
}

#[test]
fn the_second_reader_reads_what_the_engine_writes_today() {
    for sim in [all_kinds(), damaged_block(), slot_patches()] {
        let dir = tempfile::tempdir().unwrap();
        store(&sim, dir.path());
        let Some(read) = read_by_python("groups.py", dir.path()) else { return };
        assert_eq!(read, dump(&sim));
    }
}

#[test]
fn an_index_file_of_version_3_locates_entries_without_their_batch_header() {
    let mut fixtures = list_fixtures("packed", 5).into_iter();
    let sim = load(&fixtures.find(|(name, _)| *name == "lone-entries").unwrap().1.join("data"));
    let (groups, _) = Groups::open_on(Arc::new(sim.clone()), options()).unwrap();
    for segment in hardlog_tests::evidence::segments(&sim) {
        for header in &segment.headers {
            // This is the CRC of the header. A read may check the magic before it.
            sim.flip_bit(Dir::Root, &segment.name, header.at as u64 + 4, 0);
        }
    }
    for (key, index) in (1..=12).flat_map(|key| [(key, 1), (key, 2)]) {
        assert_eq!(groups.get(key).unwrap().at(index).unwrap(), lone_entry(key, index));
    }
}

fn dump(sim: &SimFs) -> String {
    let dump_with = if features(sim) & GROUPS == 0 { super::dump_with } else { groups::dump_with };
    dump_with(Arc::new(sim.kill_image()), options())
}

// ---- fixture generators

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false).on_damage(OnDamage::Faulty)
}

fn created(seed: u64) -> (SimFs, Groups) {
    let sim = SimFs::new(seed);
    let groups = Groups::create_on(Arc::new(sim.clone()), options().compression(true)).unwrap();
    drop(groups.add_all(1..=12).unwrap());
    (sim, groups)
}

/// Every kind of compact section that an undamaged log has, in batches with compressed and
/// uncompressed blocks and without blocks.
pub(super) fn all_kinds() -> SimFs {
    let (sim, groups) = created(42);
    let mut batch = GroupBatch::new();
    for key in 1..=12 {
        let noisy = Entry::new(2, 1, noise(key, if key == 5 { 9000 } else { 10 }));
        batch.replace_tail(key, [entry(1, 1, 700), noisy, entry(3, 1, 0), entry(4, 1, 40)]);
        batch.group(key).save_meta(u64::MAX - 1, Class::Ordered, "a slot between payloads");
    }
    groups.writer().write(&batch).unwrap();
    let mut log = groups.get(3).unwrap();
    log.rotate_now().unwrap();
    (0..2).for_each(|_| groups.carry_now().unwrap());
    let mut snapshot = log.snapshots().begin(EntryId::new(2, 1), b"members").unwrap();
    snapshot.write_all(b"the state of the machine").unwrap();
    let tagged = Entry { id: EntryId { index: 4, term: 2, tag: u64::MAX }, ..entry(4, 2, 900) };
    let mut batch = Batch::new();
    batch
        .save_hard_state(HardState { term: 2, vote: Some(u64::MAX), commit: 3 })
        .refill(entry(1, 1, 700))
        .mark_snapshot(snapshot.commit().unwrap())
        .trim_tail(4)
        .append([tagged])
        .save_meta(1, Class::Promise, "a promise")
        .acknowledge_loss();
    log.write(&batch).unwrap();
    drop(log);
    let mut batch = GroupBatch::new();
    for key in 4..=9 {
        batch.group(key).trim_prefix(2).append([entry(5, 1, 20)]);
    }
    batch.group(10).reset(1 << 40, Some(EntryId::new((1 << 40) - 1, 7)));
    groups.writer().write(&batch).unwrap();
    groups.remove_all([1, 2, 6, 7, 8, 9, 11, 12]).unwrap();
    groups.close().unwrap();
    sim
}

/// One bit is flipped in the block of group 6. In the fixture, groups 5 to 8 share that block, which
/// the format allows.
fn damaged_block() -> SimFs {
    let (sim, groups) = created(43);
    let literal = Entry::new(1, 1, noise(1, 30));
    let mut batch = GroupBatch::new();
    for key in 1..=12 {
        let prefix = if key == 6 { &literal.payload[..] } else { &[] };
        let payload = [prefix, &entry(key, 1, 1900).payload].concat();
        batch.replace_tail(key, [Entry::new(1, 1, payload)]);
    }
    groups.writer().write(&batch).unwrap();
    groups.close().unwrap();
    let (name, at) = find(&sim, &literal);
    sim.flip_bit(Dir::Root, &name, at + 7, 2);
    sim
}

/// Only the entries with index 2 compress.
fn lone_entry(key: u64, index: u64) -> Entry {
    Entry::new(index, 1, noise(key, 400).repeat(usize::try_from(index).unwrap()))
}

/// Slot values that are as long as their base, longer, shorter or empty. That of group 7 is a new base.
fn slot_patches() -> SimFs {
    let (sim, groups) = created(45);
    let mut batch = GroupBatch::new();
    for key in 1..=12 {
        let value = match key {
            3 => String::new(),
            ..7 => format!("term 5, commit {}, voted for node 2", 10_000 / key / key),
            _ => format!("a value of another kind, for the group {key}"),
        };
        batch.group(key).append([entry(1, 1, 100)]).save_meta(9, Class::Ordered, value);
    }
    groups.writer().write(&batch).unwrap();
    groups.close().unwrap();
    sim
}
