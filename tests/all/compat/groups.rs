//! Format compatibility for multi-group directories. The fixtures are in `tests/fixtures/groups/`.
//! The independent reader, `tests/fixtures/groups.py`, was written from "Groups" in
//! `docs/format.md`.

use std::{fs, io::Write, path::Path, sync::Arc};

use hardlog::{
    Batch, Class, EntryId, Error, Groups, HardState, Log, OnDamage, Options, Result,
    fs::{Dir, DiskFs, Fs, sim::SimFs},
};

use super::{
    FixtureBuilder, PAYLOAD_OFFSET, about, append, end, entries, entry, find, list_fixtures, load,
    number_or_dash, place, read_by_python, store,
};

const BUILDERS: [FixtureBuilder; 5] = [
    ("all-kinds", all_kinds),
    ("carried-without-its-bytes", carried_without_its_bytes),
    ("created-beyond-the-end", created_beyond_the_end),
    ("faulty-entry", faulty_entry),
    ("corrupt-group", corrupt_group),
];

#[test]
fn the_engine_and_a_second_reader_read_each_fixture_as_it_was_written() {
    for (name, path) in list_fixtures("groups", BUILDERS.len()) {
        let (data, expected) =
            (path.join("data"), fs::read_to_string(path.join("expected.txt")).unwrap());
        let sim = load(&data);
        assert_eq!(dump(&sim), expected, "{name}");
        let dir = tempfile::tempdir().unwrap();
        store(&sim, dir.path());
        assert_eq!(dump_of(Arc::new(DiskFs::new(dir.path()))), expected, "{name}, on disk");
        let Some(read) = read_by_python("groups.py", &data) else { return };
        assert_eq!(read, expected, "{name}");
    }
}

#[test]
#[ignore = "slow"]
fn the_second_reader_reads_what_the_engine_writes_today() {
    let tmp = Path::new(env!("CARGO_TARGET_TMPDIR")).join("compat-groups");
    for (name, make) in BUILDERS {
        let dir = tmp.join(name);
        let _ = fs::remove_dir_all(&dir);
        let sim = make();
        store(&sim, &dir);
        let Some(read) = read_by_python("groups.py", &dir) else { return };
        assert_eq!(read, dump(&sim), "{name}");
    }
}

/// Dumps a copy of the directory in the output format of the Python reader.
fn dump(sim: &SimFs) -> String {
    dump_of(Arc::new(sim.kill_image()))
}

fn dump_of(fs: Arc<dyn Fs>) -> String {
    dump_with(fs, options())
}

pub(super) fn dump_with(fs: Arc<dyn Fs>, options: Options) -> String {
    let (groups, report) = Groups::open_on(fs, options).unwrap();
    let mut lines = vec![end(&report)];
    lines.extend(group("-", groups.default_log()));
    for info in groups.list() {
        lines.extend(group(&info.key.to_string(), groups.get(info.key)));
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

fn group(key: &str, log: Result<Log>) -> Vec<String> {
    let log = match log {
        Err(Error::Corrupt(damage)) => {
            return vec![format!("group {key} corrupt {}", place(&damage))];
        }
        log => log.unwrap(),
    };
    let mut lines = vec![format!("group {key} log {}", log.log_id())];
    lines.extend(about(&log));
    lines.push(format!("maybe_lost {}", number_or_dash(log.maybe_lost())));
    lines.extend(entries(&log));
    lines
}

// ---- fixture generators

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false).on_damage(OnDamage::Faulty)
}

/// Creates a directory that starts as a single log and then gains groups 7 and 8.
fn created(seed: u64) -> (SimFs, Groups, [Log; 3]) {
    let sim = SimFs::new(seed);
    let groups = Groups::create_on(Arc::new(sim.clone()), options()).unwrap();
    let mut own = groups.default_log().unwrap();
    append(&mut own, 1..4, 1, 30);
    let logs = [own, groups.add(7).unwrap(), groups.add(8).unwrap()];
    (sim, groups, logs)
}

/// Every kind of section, entries rewritten from deleted segments, a removed group, and a group
/// that was removed and added again under the same key.
pub(super) fn all_kinds() -> SimFs {
    let (sim, groups, [mut own, mut left, mut right]) = created(21);
    append(&mut right, 1..6, 1, 200);
    left.save_hard_state(HardState { term: 2, vote: Some(3), commit: 0 }).unwrap();
    left.save_meta(1, Class::Promise, b"a vote of the embedder").unwrap();
    append(&mut left, 1..40, 2, 900);
    let mut gone = groups.add(9).unwrap();
    append(&mut gone, 1..9, 5, 100);
    drop(gone);
    groups.remove(9).unwrap();
    // Rewrite the first entries of the default log and of group 8, and delete the old segments.
    own.rotate_now().unwrap();
    (0..2).for_each(|_| groups.carry_now().unwrap());
    own.rotate_now().unwrap();
    let mut back = groups.add(9).unwrap();
    append(&mut back, 1..3, 1, 50);
    drop(groups.add(10).unwrap());
    groups.remove(10).unwrap();

    let mut file = left.snapshots().begin(EntryId::new(30, 2), b"members 1 2 3").unwrap();
    file.write_all(b"the state of the machine as of entry 30").unwrap();
    let mark = file.commit().unwrap();
    let (mut shrink, mut grow) = (Batch::new(), Batch::new());
    shrink.mark_snapshot(mark).trim_prefix(20).trim_tail(38).save_meta(
        2,
        Class::Ordered,
        "ordered",
    );
    grow.append([entry(6, 3, 10), entry(7, 3, 0)]);
    groups.write([(&mut left, &shrink), (&mut right, &grow)]).unwrap();
    let mut refill = Batch::new();
    refill.refill(entry(2, 1, 200));
    right.write(&refill).unwrap();
    right.acknowledge_loss().unwrap();
    back.reset(100, Some(EntryId::new(99, 4))).unwrap();
    own.save_vote(4, 1).unwrap();
    groups.close().unwrap();
    assert!(!sim.names(Dir::Root).contains(&hardlog::internal::layout::segment_name(2)));
    sim
}

/// An unproven batch of group 7 is lost. Recovery drops the later batches, but keeps the group that
/// one of them created.
fn created_beyond_the_end() -> SimFs {
    let (sim, groups, [_own, mut left, mut right]) = created(22);
    append(&mut right, 1..3, 1, 100);
    right.sync().unwrap();
    append(&mut left, 1..4, 1, 100);
    right.save_vote(6, 2).unwrap();
    drop(groups.add(9).unwrap());
    let killed = sim.kill_image();
    let (name, at) = find(&killed, &entry(3, 1, 100));
    let header = at - PAYLOAD_OFFSET;
    killed.zero(Dir::Root, &name, header..header + 8);
    killed
}

fn faulty_entry() -> SimFs {
    let (sim, groups, [_own, mut left, mut right]) = created(23);
    append(&mut left, 1..4, 1, 100);
    append(&mut right, 1..6, 2, 100);
    groups.close().unwrap();
    let (name, at) = find(&sim, &entry(3, 2, 100));
    sim.flip_bit(Dir::Root, &name, at + 50, 0);
    sim
}

/// Entry 2 of group 8 is unreadable and blocks reclamation until it is rewritten without its
/// payload. Its segment is quarantined.
fn carried_without_its_bytes() -> SimFs {
    let (sim, groups, [_own, _left, mut right]) = created(25);
    append(&mut right, 1..4, 1, 100);
    groups.close().unwrap();
    let (name, at) = find(&sim, &entry(2, 1, 100));
    sim.flip_bit(Dir::Root, &name, at + 50, 0);
    let opened = Arc::new(sim.kill_image());
    let (groups, _) = Groups::open_on(opened.clone(), options()).unwrap();
    let mut own = groups.default_log().unwrap();
    for index in 4..1000 {
        append(&mut own, index..index + 1, 1, 1000);
        own.trim_prefix(index).unwrap();
        own.reclaim().unwrap();
    }
    groups.close().unwrap();
    assert_eq!(opened.names(Dir::Quarantine), [name]);
    opened.kill_image()
}

/// Group 8 lost a batch, which State records. The damaged segment has been deleted.
fn corrupt_group() -> SimFs {
    let (sim, groups, [_own, mut left, mut right]) = created(24);
    append(&mut left, 1..4, 1, 100);
    append(&mut right, 1..6, 2, 100);
    groups.close().unwrap();
    let (name, at) = find(&sim, &entry(3, 2, 100));
    sim.flip_bit(Dir::Root, &name, at - PAYLOAD_OFFSET + 9, 3);
    let opened = Arc::new(sim.kill_image());
    let (groups, _) = Groups::open_on(opened.clone(), options()).unwrap();
    (0..2).for_each(|_| groups.carry_now().unwrap());
    let mut own = groups.default_log().unwrap();
    own.rotate_now().unwrap();
    append(&mut own, 4..6, 1, 40);
    groups.close().unwrap();
    opened.kill_image()
}
