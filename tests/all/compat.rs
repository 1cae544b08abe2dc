//! Checks that released on-disk formats stay readable. Each directory in `tests/fixtures/v1/` has
//! an expected dump, which both the engine and an independent reader must produce.
//!
//! That reader, `tests/fixtures/reader.py`, was written from `docs/format.md` alone. It must also
//! read what the engine writes today. Fixtures are added but never changed.

mod digests;
mod envelopes;
mod groups;
mod guarded_end;
mod packed;
mod snapshot_digests;
mod staged;

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use hardlog::{
    Batch, Class, Entry, EntryId, Error, HardState, Log, OnDamage, Options, RecoveryReport,
    error::Damage,
    fs::{Dir, DiskFs, Fs, sim::SimFs},
};
use hardlog_effort::files::{list, name};

const READER_LINES: usize = 240;

/// The directory that holds the fixtures of a kind.
fn fixtures(kind: &str) -> PathBuf {
    hardlog_tests::repository().join("tests/fixtures").join(kind)
}

/// Lists the fixtures of a kind by name. There must be at least `count`.
fn list_fixtures(kind: &str, count: usize) -> Vec<(String, PathBuf)> {
    let paths = list(&fixtures(kind)).into_iter();
    let found: Vec<_> = paths.map(|path| (name(&path).to_owned(), path)).collect();
    assert!(found.len() >= count, "fixtures are missing: {found:?}");
    found
}

#[test]
fn the_engine_reads_every_fixture_as_it_was_written() {
    for (name, path) in list_fixtures("v1", BUILDERS.len()) {
        let expected = fs::read_to_string(path.join("expected.txt")).unwrap();
        assert_eq!(dump(&load(&path.join("data"))), expected, "{name}");
    }
}

/// A log can be moved to another machine, including one with larger blocks than it was written for.
#[test]
fn fixtures_read_the_same_with_any_block_size() {
    for (name, path) in list_fixtures("v1", BUILDERS.len()) {
        let expected = fs::read_to_string(path.join("expected.txt")).unwrap();
        let sim = load(&path.join("data"));
        for block in [16 << 10, 64 << 10] {
            sim.set_block(block, block);
            assert_eq!(dump(&sim), expected, "{name}, blocks of {block}");
        }
        let dir = tempfile::tempdir().unwrap();
        store(&sim, dir.path());
        assert_eq!(dump_of(Arc::new(DiskFs::new(dir.path()))), expected, "{name}, on disk");
    }
}

#[test]
#[ignore = "slow"]
fn a_reader_written_from_the_document_alone_agrees() {
    for (name, path) in list_fixtures("v1", BUILDERS.len()) {
        let expected = fs::read_to_string(path.join("expected.txt")).unwrap();
        let Some(read) = read_by_python("reader.py", &path.join("data")) else { return };
        assert_eq!(read, expected, "{name}");
    }
}

#[test]
#[ignore = "slow"]
fn the_reader_reads_what_the_engine_writes_today() {
    let tmp = Path::new(env!("CARGO_TARGET_TMPDIR")).join("compat");
    for (name, make) in BUILDERS {
        let dir = tmp.join(name);
        let _ = fs::remove_dir_all(&dir);
        let sim = make();
        store(&sim, &dir);
        let Some(read) = read_by_python("reader.py", &dir) else { return };
        assert_eq!(read, dump(&sim), "{name}");
    }
}

#[test]
fn the_independent_reader_stays_short() {
    let text = fs::read_to_string(hardlog_tests::repository().join("tests/fixtures/reader.py"));
    let lines = text.unwrap().lines().count();
    assert!(lines < READER_LINES, "{lines} lines");
}

fn read_by_python(script: &str, dir: &Path) -> Option<String> {
    let script = hardlog_tests::repository().join("tests/fixtures").join(script);
    match Command::new("python3").arg("-B").arg(script).arg(dir).output() {
        Ok(output)
            if String::from_utf8_lossy(&output.stderr).contains("No module named 'xxhash'") =>
        {
            hardlog_effort::report_skipped("compat: python3 lacks the module xxhash");
            None
        }
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{}: {stderr}", dir.display());
            Some(String::from_utf8(output.stdout).unwrap())
        }
        Err(e) => {
            hardlog_effort::report_skipped(&format!("compat: python3 cannot be run: {e}"));
            None
        }
    }
}

// ---- directories on disk and in memory

const DIRS: [Dir; 2] = [Dir::Root, Dir::Snapshots];

fn store(sim: &SimFs, to: &Path) {
    for dir in DIRS {
        fs::create_dir_all(to.join(dir.name())).unwrap();
        for name in sim.names(dir).iter().filter(|name| name.contains('.')) {
            let bytes = sim.read_file(dir, name).unwrap();
            fs::write(to.join(dir.name()).join(name), bytes).unwrap();
        }
    }
}

fn load(from: &Path) -> SimFs {
    let sim = SimFs::new(0);
    sim.make_dirs().unwrap();
    for dir in DIRS {
        // Git does not store empty directories.
        let Ok(entries) = fs::read_dir(from.join(dir.name())) else { continue };
        for path in entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
            let name = path.file_name().unwrap().to_str().unwrap();
            sim.write_file(dir, name, &fs::read(&path).unwrap());
        }
    }
    sim
}

/// Dumps a copy of the log in the output format of the Python reader.
fn dump(sim: &SimFs) -> String {
    dump_of(Arc::new(sim.kill_image()))
}

/// Like [`dump`], but opens `fs` itself, which modifies it.
fn dump_of(fs: Arc<dyn Fs>) -> String {
    dump_with(fs, options())
}

fn dump_with(fs: Arc<dyn Fs>, options: Options) -> String {
    let (log, report) = match Log::open_on(fs, options.on_damage(OnDamage::Faulty)) {
        Ok(opened) => opened,
        Err(Error::Corrupt(damage)) => return format!("corrupt {}\n", place(&damage)),
        Err(e) => panic!("{e}"),
    };
    let mut lines = vec![format!("log {}", log.log_id())];
    lines.extend(about(&log));
    lines.extend([format!("maybe_lost {}", number_or_dash(report.maybe_lost)), end(&report)]);
    lines.extend(entries(&log));
    lines.iter().map(|line| format!("{line}\n")).collect()
}

fn number_or_dash(value: Option<u64>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

fn format_id(id: &EntryId) -> String {
    format!("{} {} {}", id.index, id.term, id.tag)
}

/// Formats the file name and offset.
fn place(damage: &Damage) -> String {
    format!("{} {}", damage.file.file_name().unwrap().to_str().unwrap(), damage.offset)
}

fn end(report: &RecoveryReport) -> String {
    let (path, x) = report.end.as_ref().unwrap();
    let name = path.file_name().unwrap().to_str().unwrap();
    format!("end {name} {x} row {}", report.row.unwrap() as u8)
}

/// Formats the index range, hard state, slots and snapshot mark.
fn about(log: &Log) -> Vec<String> {
    let hs = log.hard_state();
    let mut lines = vec![
        format!("window {} {}", log.first_log_index(), log.next_log_index()),
        format!("prev {}", log.prev_id().as_ref().map_or("-".to_owned(), format_id)),
        format!("hard {} {} {}", hs.term, number_or_dash(hs.vote), hs.commit),
    ];
    for (key, _, value) in log.metas() {
        let hex = value.iter().map(|b| format!("{b:02x}")).collect::<String>();
        lines.push(format!("slot {key} {hex}"));
    }
    let mark = log
        .snapshot_mark()
        .map(|mark| format!("{} {} {}", format_id(&mark.id), mark.size, mark.crc));
    lines.push(format!("mark {}", mark.unwrap_or("-".to_owned())));
    lines
}

fn entries(log: &Log) -> Vec<String> {
    let line = |index| match log.at(index) {
        Ok(Entry { id, payload }) => {
            format!("entry {} {} {}", format_id(&id), payload.len(), crc32fast::hash(&payload))
        }
        Err(Error::Faulty { id }) => format!("faulty {}", format_id(&id)),
        Err(e) => panic!("{index}: {e}"),
    };
    (log.first_log_index()..log.next_log_index()).map(line).collect()
}

// ---- fixture generators

type FixtureBuilder = (&'static str, fn() -> SimFs);

const BUILDERS: [FixtureBuilder; 15] = [
    ("empty", empty),
    ("all-kinds", all_kinds),
    ("reset", reset),
    ("trimmed", trimmed),
    ("trimmed-past-the-end", trimmed_past_the_end),
    ("torn-tail", torn_tail),
    ("reopened", reopened),
    ("promise-beyond-the-end", promise_beyond_the_end),
    ("missing-marker", missing_marker),
    ("rotten-payload", rotten_payload),
    ("rotten-head", rotten_head),
    // The stored fixture of this name predates end marks, and those of the next have a checksum.
    ("reused-file", reused_file),
    ("end-mark", reused_file),
    ("end-mark-without-sum", reused_file),
    ("lost-vote", lost_vote),
];

fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false)
}

fn created(seed: u64) -> (SimFs, Log) {
    let sim = SimFs::new(seed);
    let log = Log::create_on(Arc::new(sim.clone()), options()).unwrap();
    (sim, log)
}

/// Returns an entry with a `len`-byte payload that includes its index, so that [`find`] finds it.
fn entry(index: u64, term: u64, len: usize) -> Entry {
    let text = format!("entry {index} of term {term};");
    let payload: Vec<u8> = text.bytes().cycle().take(len).collect();
    Entry::new(index, term, payload)
}

fn append(log: &mut Log, indexes: std::ops::Range<u64>, term: u64, len: usize) {
    for index in indexes {
        log.append(&[entry(index, term, len)]).unwrap();
    }
}

/// The newest segment and the offset of the payload of an entry in it.
fn find(sim: &SimFs, wanted: &Entry) -> (String, u64) {
    let names = sim.names(Dir::Root);
    let segments = names.iter().filter(|name| name.ends_with(".wal"));
    let newest = segments.max().unwrap();
    let bytes = sim.read_file(Dir::Root, newest).unwrap();
    let len = wanted.payload.len();
    let at = bytes.windows(len).position(|window| window == &wanted.payload[..]).unwrap();
    (newest.clone(), at as u64)
}

/// The distance from the start of a single-entry batch to its payload.
const PAYLOAD_OFFSET: u64 = 40 + 16 + 32 + 8;

fn empty() -> SimFs {
    created(1).0
}

fn all_kinds() -> SimFs {
    let (sim, mut log) = created(2);
    let hs = HardState { term: 1, vote: Some(0), commit: 0 };
    log.save_hard_state(hs).unwrap();
    log.save_meta(1, Class::Promise, b"a vote of the embedder").unwrap();
    log.save_meta(2, Class::Ordered, b"").unwrap();
    log.append(&(1u8..15).map(|i| entry(i.into(), 1, usize::from(i) * 20)).collect::<Vec<_>>())
        .unwrap();
    log.append(&[Entry::new(15, 1, ""), entry(16, 1, 30)]).unwrap();
    log.trim_tail(16).unwrap();
    let mut batch = Batch::new();
    let tagged = |index, tag| Entry { id: EntryId { index, term: 2, tag }, ..entry(index, 2, 50) };
    batch
        .save_hard_state(HardState { term: 2, vote: None, commit: 9 })
        .trim_tail(12)
        .append([tagged(12, 7), tagged(13, 7), tagged(14, 8)])
        .save_meta(2, Class::Ordered, "ordered");
    log.write(&batch).unwrap();
    log.sync().unwrap();
    let mut batch = Batch::new();
    batch.refill(entry(9, 1, 180));
    log.write(&batch).unwrap();
    log.acknowledge_loss().unwrap();
    let mut snapshot = log.snapshots().begin(EntryId::new(8, 1), b"members 1 2 3").unwrap();
    snapshot.write_all(b"the state of the machine as of entry 8").unwrap();
    let mark = snapshot.commit().unwrap();
    let mut batch = Batch::new();
    batch.mark_snapshot(mark).trim_prefix(6);
    log.write(&batch).unwrap();
    append(&mut log, 15..75, 2, 700);
    log.save_hard_state(HardState { term: 3, vote: Some(u64::MAX), commit: 70 }).unwrap();
    log.close().unwrap();
    sim
}

fn reset() -> SimFs {
    let (sim, mut log) = created(3);
    append(&mut log, 1..40, 1, 900);
    let mut batch = Batch::new();
    batch
        .reset(101, Some(EntryId { index: 100, term: 5, tag: 6 }))
        .save_hard_state(HardState { term: 5, vote: None, commit: 100 })
        .append([entry(101, 5, 10), entry(102, 5, 0)]);
    log.write(&batch).unwrap();
    log.sync().unwrap();
    sim
}

fn trimmed() -> SimFs {
    let (sim, mut log) = created(4);
    append(&mut log, 1..70, 1, 900);
    log.trim_prefix(50).unwrap();
    log.reclaim().unwrap();
    append(&mut log, 70..72, 4, 10);
    log.sync().unwrap();
    assert!(!sim.names(Dir::Root).contains(&hardlog::internal::layout::segment_name(1)));
    sim
}

fn trimmed_past_the_end() -> SimFs {
    let (sim, mut log) = created(5);
    append(&mut log, 1..40, 1, 900);
    log.trim_prefix(500).unwrap();
    log.sync().unwrap();
    sim
}

/// Entries 1 to 10 are durable. Entry 12 lost a sector, and the intact entry 13 is dropped with it.
fn torn_tail() -> SimFs {
    let (sim, mut log) = created(6);
    append(&mut log, 1..11, 1, 100);
    log.save_hard_state(HardState { term: 1, vote: Some(3), commit: 7 }).unwrap();
    log.sync().unwrap();
    append(&mut log, 11..14, 1, 2000);
    let killed = sim.kill_image();
    let (name, at) = find(&killed, &entry(12, 1, 2000));
    let sector = at.next_multiple_of(512);
    killed.zero(Dir::Root, &name, sector..sector + 512);
    killed
}

/// A log whose State records a lost vote, and no `maybe_lost`.
fn lost_vote() -> SimFs {
    let sim = torn_tail();
    let (name, at) = find(&sim, &entry(11, 1, 2000));
    sim.truncate_file(Dir::Root, &name, at + 3);
    let (mut log, _) = Log::open_on(Arc::new(sim.clone()), options()).unwrap();
    log.trim_prefix(10).unwrap();
    log.rotate_now().unwrap();
    log.close().unwrap();
    sim
}

#[test]
fn only_the_fixture_with_a_record_of_lost_data_reports_one() {
    let mut refused = Vec::new();
    for (name, path) in list_fixtures("v1", BUILDERS.len()) {
        let Ok((log, _)) = Log::open_on(Arc::new(load(&path.join("data"))), options()) else {
            refused.push(name);
            continue;
        };
        let tail = log.maybe_lost().map(|_| hardlog::DataLoss::UnprovenTail);
        let expected = if name == "lost-vote" { Some(hardlog::DataLoss::Vote) } else { tail };
        assert_eq!(log.data_loss(), expected, "{name}");
    }
    assert!(2 * refused.len() < BUILDERS.len(), "{refused:?} do not open");
    assert!(refused.iter().all(|name| *name != "lost-vote"));
}

/// The torn log after two opens: unproven batches were copied, and `maybe_lost` is still set.
fn reopened() -> SimFs {
    let sim = torn_tail();
    let (mut log, _) = Log::open_on(Arc::new(sim.clone()), options()).unwrap();
    append(&mut log, 12..20, 2, 300);
    let killed = sim.kill_image();
    let (mut log, report) = Log::open_on(Arc::new(killed.clone()), options()).unwrap();
    assert_eq!((report.batches_again, report.maybe_lost), (8, Some(8)), "{report}");
    append(&mut log, 20..21, 2, 300);
    log.close().unwrap();
    killed
}

/// A vote follows a torn batch. Recovery drops the batch but keeps the vote.
fn promise_beyond_the_end() -> SimFs {
    let (sim, mut log) = created(7);
    append(&mut log, 1..4, 1, 100);
    log.sync().unwrap();
    append(&mut log, 4..5, 1, 100);
    log.save_hard_state(HardState { term: 9, vote: Some(2), commit: 4 }).unwrap();
    log.save_meta(3, Class::Promise, b"beyond").unwrap();
    let killed = sim.kill_image();
    let (name, at) = find(&killed, &entry(4, 1, 100));
    killed.flip_bit(Dir::Root, &name, at - PAYLOAD_OFFSET + 9, 3);
    killed
}

/// The marker after a vote is zeroed, and a later batch records the vote as durable.
fn missing_marker() -> SimFs {
    let (sim, mut log) = created(8);
    append(&mut log, 1..2, 1, 100);
    log.save_hard_state(HardState { term: 4, vote: Some(2), commit: 1 }).unwrap();
    log.sync().unwrap();
    append(&mut log, 2..3, 4, 100);
    log.sync().unwrap();
    append(&mut log, 3..4, 4, 100);
    log.close().unwrap();
    let (name, at) = find(&sim, &entry(2, 4, 100));
    let end = at - PAYLOAD_OFFSET;
    sim.zero(Dir::Root, &name, end / 4096 * 4096..end);
    sim
}

fn rotten_payload() -> SimFs {
    let (sim, mut log) = created(9);
    log.append(&(1..6).map(|i| entry(i, 1, 100)).collect::<Vec<_>>()).unwrap();
    log.close().unwrap();
    let (name, at) = find(&sim, &entry(3, 1, 100));
    sim.flip_bit(Dir::Root, &name, at + 50, 0);
    sim
}

fn rotten_head() -> SimFs {
    let (sim, mut log) = created(10);
    append(&mut log, 1..6, 1, 100);
    log.close().unwrap();
    let (name, at) = find(&sim, &entry(3, 1, 100));
    sim.flip_bit(Dir::Root, &name, at - PAYLOAD_OFFSET + 9, 3);
    sim
}

/// Killed while the active segment was a recycled file, with stale batches that include a vote.
fn reused_file() -> SimFs {
    let sim = SimFs::new(11);
    let options = options().reuse_files(1);
    let mut log = Log::create_on(Arc::new(sim.clone()), options).unwrap();
    append(&mut log, 1..10, 1, 900);
    log.save_hard_state(HardState { term: 2, vote: Some(7), commit: 3 }).unwrap();
    append(&mut log, 10..40, 2, 900);
    log.trim_prefix(39).unwrap();
    log.reclaim().unwrap();
    log.rotate_now().unwrap();
    log.save_hard_state(HardState { term: 3, vote: None, commit: 39 }).unwrap();
    log.rotate_now().unwrap();
    append(&mut log, 40..43, 3, 500);
    log.sync().unwrap();
    let (name, _) = find(&sim, &entry(42, 3, 500));
    let bytes = sim.read_file(Dir::Root, &name).unwrap();
    assert!(hardlog_tests::evidence::is_recycled(&bytes));
    assert!(bytes.windows(18).any(|window| window == b"entry 8 of term 1;"), "no stale data");
    sim
}
