//! Format compatibility for compressed and encrypted directories. The fixtures are in
//! `tests/fixtures/envelopes/`, and the encrypted ones open with [`CURRENT_KEY`] alone.

use std::{
    fs,
    io::{Read, Write},
    sync::Arc,
};

use hardlog::{
    Batch, Class, Entry, EntryId, Groups, Log, MasterKey, Mode, Options,
    fs::{Dir, DiskFs, Fs, sim::SimFs},
};
use hardlog_tests::evidence;

use super::{append, entry, fixtures, groups, list_fixtures, load, options, store};

const FIRST_KEY: [u8; 32] = *b"the first key of the fixtures...";
const CURRENT_KEY: [u8; 32] = *b"the second key of the fixtures..";

/// The incompatible feature bits.
const GROUPS: u64 = 1;
const ENVELOPES: u64 = 2;
const ENCRYPTED: u64 = 4;

const SNAPSHOT_ID: EntryId = EntryId::new(3, 1);
const SNAPSHOT_META: &[u8] = b"members 1 2 3";

#[test]
fn each_fixture_reads_as_it_was_written() {
    for (name, path) in list_fixtures("envelopes", 3) {
        let expected = fs::read_to_string(path.join("expected.txt")).unwrap();
        let sim = load(&path.join("data"));
        assert_eq!(dump(&sim), expected, "{name}");
        let dir = tempfile::tempdir().unwrap();
        store(&sim, dir.path());
        let on_disk = dump_of(Arc::new(DiskFs::new(dir.path())), features(&sim));
        assert_eq!(on_disk, expected, "{name}, on disk");
    }
}

/// Compares the fixtures with the data that was written, which `expected.txt` only summarizes.
#[test]
fn each_fixture_has_its_feature_bits_and_its_contents() {
    let cases = [
        ("compressed", Mode::Compressed, ENVELOPES),
        ("encrypted", Mode::Encrypted, ENVELOPES | ENCRYPTED),
        ("encrypted-groups", Mode::Encrypted, GROUPS | ENVELOPES | ENCRYPTED),
    ];
    for (name, mode, bits) in cases {
        let sim = load(&fixtures("envelopes").join(name).join("data"));
        assert_eq!(features(&sim), bits, "{name}");
        let (groups, report) = Groups::open_on(Arc::new(sim), options_for(bits)).unwrap();
        assert_eq!(report.mode, mode, "{name}");
        let log = if bits & GROUPS == 0 { groups.default_log() } else { groups.get(7) }.unwrap();
        let found: Vec<Entry> = log.entries(2..8, u64::MAX).map(Result::unwrap).collect();
        let lens = [(2, 0), (3, 100), (4, 3000), (5, 600), (6, 600), (7, 30)];
        assert_eq!(found, lens.map(|(index, len)| entry(index, 1, len)), "{name}");
        assert_eq!(log.meta(1).unwrap(), "a promise", "{name}");
        assert_eq!(log.meta(2).unwrap(), "", "{name}");
        let (mut snapshot, mut payload) = (log.snapshots().open(SNAPSHOT_ID).unwrap(), Vec::new());
        snapshot.read_to_end(&mut payload).unwrap();
        assert_eq!(snapshot.meta(), SNAPSHOT_META, "{name}");
        assert!(payload == snapshot_payload(), "{name}");
    }
}

#[test]
fn a_compressed_directory_of_an_earlier_release_keeps_its_envelopes() {
    let sim = load(&fixtures("envelopes").join("compressed/data"));
    let (mut log, _) = Log::open_on(Arc::new(sim.clone()), options().compression(true)).unwrap();
    let before = log.live_bytes();
    append(&mut log, 8..9, 1, 3000);
    assert!(log.live_bytes() - before < 300);
    log.close().unwrap();
    assert_eq!(features(&sim), ENVELOPES | evidence::DIGESTS);
    let (log, _) = Log::open_on(Arc::new(sim), options()).unwrap();
    assert_eq!(log.at(8).unwrap(), entry(8, 1, 3000));
}

/// The incompatible feature bits of the newest segment.
pub(super) fn features(sim: &SimFs) -> u64 {
    let newest = evidence::segments(sim).pop().unwrap();
    evidence::incompatible_features(&sim.read_file(Dir::Root, &newest.name).unwrap()).unwrap()
}

pub(super) fn options_for(features: u64) -> Options {
    options().keys((features & ENCRYPTED != 0).then(|| MasterKey::new(CURRENT_KEY)))
}

fn dump(sim: &SimFs) -> String {
    dump_of(Arc::new(sim.kill_image()), features(sim))
}

fn dump_of(fs: Arc<dyn Fs>, features: u64) -> String {
    let dump_with = if features & GROUPS == 0 { super::dump_with } else { groups::dump_with };
    dump_with(fs, options_for(features))
}

// ---- fixture generators

fn with_keys(keys: &[[u8; 32]]) -> Options {
    options().snapshot_chunk(4096).keys(keys.iter().copied().map(MasterKey::new))
}

/// It spans two chunks.
fn snapshot_payload() -> Vec<u8> {
    b"the state of the machine;".repeat(200)
}

/// Writes entries that are too short to compress, one that is compressed, a refill, slots and a
/// snapshot.
fn write_first_session(log: &mut Log) {
    log.save_vote(1, 2).unwrap();
    log.append(&[entry(1, 1, 10), entry(2, 1, 0), entry(3, 1, 100), entry(4, 1, 3000)]).unwrap();
    log.save_meta(1, Class::Promise, b"a promise").unwrap();
    log.save_meta(2, Class::Ordered, b"").unwrap();
    log.write(Batch::new().refill(entry(4, 1, 3000))).unwrap();
    let mut snapshot = log.snapshots().begin(SNAPSHOT_ID, SNAPSHOT_META).unwrap();
    snapshot.write_all(&snapshot_payload()).unwrap();
    log.write(Batch::new().mark_snapshot(snapshot.commit().unwrap()).trim_prefix(2)).unwrap();
}

/// Runs without compression.
fn write_second_session(log: &mut Log) {
    append(log, 5..7, 1, 600);
    append(log, 7..8, 1, 30);
}

/// The first segment and the snapshot have the key block of a master key that was rotated out.
pub(super) fn encrypted() -> SimFs {
    let sim = SimFs::new(32);
    let (first, second) = (with_keys(&[FIRST_KEY]), with_keys(&[CURRENT_KEY, FIRST_KEY]));
    let mut log = Log::create_on(Arc::new(sim.clone()), first.compression(true)).unwrap();
    write_first_session(&mut log);
    log.close().unwrap();
    let (mut log, _) = Log::open_on(Arc::new(sim.clone()), second.carry(false)).unwrap();
    write_second_session(&mut log);
    log.close().unwrap();
    sim
}
