//! Tests writing and reading snapshots, and provides fixtures for the submodules.

mod choice;
mod crash;
mod damage;
#[cfg(feature = "encryption")]
mod encrypted;
mod groups;
mod receive;
mod writeback;

use std::io::{self, Read, Seek, SeekFrom, Write};

use hardlog_effort::budget;
use proptest::prelude::*;

use super::*;
use crate::{
    entry::{Index, LogId},
    envelope::Codec,
    error::{Evidence, InvalidBatch, Reason, Result},
    fs::{
        Dir, DirEntry, Fs,
        sim::{Call, EIO, ENOSPC, Effect, Fault, SimFs, When},
    },
    layout::{self, SnapshotName},
    options::Options,
};

pub(super) const LOG: LogId = LogId(*b"0123456789abcdef");
/// The chunk size in these tests.
pub(super) const CHUNK: usize = 4096;

/// Returns an empty disk that has the log's directories.
pub(super) fn disk() -> SimFs {
    let fs = SimFs::new(1);
    fs.make_dirs().unwrap();
    fs
}

/// Returns the contents of a file in `snapshots/`.
pub(super) fn contents(fs: &SimFs, name: &str) -> Vec<u8> {
    fs.read_file(Dir::Snapshots, name).unwrap()
}

/// Lets the next `calls` calls succeed, and fails the one after them with `errno`.
pub(super) fn fail_after(fs: &SimFs, calls: u64, errno: i32) {
    fs.inject(Fault::once(When::Any(fs.calls() + calls), Effect::Fail(errno)));
}

pub(super) fn store(fs: &SimFs) -> SnapshotStore {
    let options = Options::new().snapshot_chunk(u32::try_from(CHUNK).unwrap());
    SnapshotStore::new(Arc::new(fs.clone()), LOG, &options)
}

/// Returns a payload whose chunks all differ.
pub(super) fn payload(len: usize) -> Vec<u8> {
    (0..len).map(|i| u8::try_from((i * 7 + i / 251) % 256).unwrap()).collect()
}

pub(super) fn put(store: &SnapshotStore, id: EntryId, bytes: &[u8]) -> SnapshotMark {
    let mut writer = store.begin(id, b"meta").unwrap();
    writer.write_all(bytes).unwrap();
    writer.commit().unwrap()
}

pub(super) fn get(store: &SnapshotStore, id: EntryId) -> Result<Vec<u8>> {
    let mut reader = store.open(id)?;
    let (mut out, mut buf) = (Vec::new(), vec![0; 1000]);
    loop {
        match reader.read_at(&mut buf, out.len() as u64)? {
            0 => return Ok(out),
            n => out.extend_from_slice(&buf[..n]),
        }
    }
}

pub(super) fn name(id: EntryId) -> String {
    layout::snapshot_name(id.index, id.term)
}

#[test]
fn payload_round_trips_at_chunk_boundaries() {
    for len in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK, 5 * CHUNK + 17] {
        let fs = disk();
        let store = store(&fs);
        let id = EntryId { index: 40, term: 5, tag: 9 };
        let mark = put(&store, id, &payload(len));
        assert_eq!(mark.id, id);
        assert_eq!(get(&store, id).unwrap(), payload(len), "{len} bytes");

        let reader = store.open(id).unwrap();
        assert_eq!((reader.id(), reader.len(), &reader.meta()[..]), (id, len as u64, &b"meta"[..]));
        assert_eq!((reader.mark(), reader.is_empty()), (mark, len == 0));
        let info = store.verify(id).unwrap();
        let file = contents(&fs, &name(id));
        assert_eq!((info.file_len, info.len), (file.len() as u64, len as u64));
        let before_trailer = &file[..file.len() - format::TRAILER_LEN];
        assert_eq!((mark.size, mark.crc), (info.file_len, crc32fast::hash(before_trailer)));
        assert_eq!(reader.offer().crc, Some(crc32fast::hash(&payload(len))));
        assert_eq!(fs.names(Dir::Snapshots), [name(id)], "no temporary file remains");
    }
}

#[test]
fn a_copy_has_the_same_file_id_and_a_new_file_has_another() {
    let (fs, copy) = (disk(), disk());
    let id = EntryId::new(40, 5);
    let file_id = |fs: &SimFs| store(fs).open(id).unwrap().file_id();
    put(&store(&fs), id, b"payload");
    copy.write_file(Dir::Snapshots, &name(id), &contents(&fs, &name(id)));
    assert_eq!(file_id(&fs), file_id(&copy));
    put(&store(&fs), id, b"payload");
    assert_ne!(file_id(&fs), file_id(&copy));
}

#[test]
fn short_writes_are_continued() {
    let fs = disk();
    fs.inject(Fault::from_then_on(When::Kind(Call::Write, 0), Effect::Short(50)));
    let store = store(&fs);
    let id = EntryId::new(40, 5);
    let mark = put(&store, id, &payload(CHUNK + 17));
    assert!(fs.count(Call::Write) >= mark.size / 50);
    assert_eq!(get(&store, id).unwrap(), payload(CHUNK + 17));
    assert_eq!(store.verify(id).unwrap().mark, Some(mark));
}

/// Compares every byte of the file with the hex dump in `docs/format.md`.
#[test]
fn file_matches_the_documented_example() {
    /// The first random number of a disk with this seed is the example's salt.
    const SEED: u64 = 0xCD36_DA00_563C_5EF6;
    let fs = SimFs::new(SEED);
    fs.make_dirs().unwrap();
    let id = EntryId { index: 40, term: 5, tag: 0 };
    put(&store(&fs), id, b"hello");
    let file = contents(&fs, "00000000000000000040-0000000005.snap");
    let hex: Vec<String> = file
        .chunks(16)
        .map(|row| row.iter().map(|b| format!("{b:02x}")).collect::<Vec<_>>().join(" "))
        .collect();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/format.md");
    let document = std::fs::read_to_string(path).unwrap();
    for (i, row) in hex.iter().enumerate() {
        let row = format!("{:04x}  {row}", i * 16);
        assert!(document.contains(&row), "docs/format.md must show:\n{}", hex.join("\n"));
    }
}

#[test]
fn metadata_has_a_limit_and_may_be_empty() {
    let fs = disk();
    let store = store(&fs);
    let id = EntryId::new(1, 1);
    let meta = vec![7; SNAPSHOT_META_MAX];
    store.begin(id, &meta).unwrap().commit().unwrap();
    assert_eq!(store.open(id).unwrap().meta()[..], meta[..]);
    store.begin(id, b"").unwrap().commit().unwrap();
    assert_eq!(store.open(id).unwrap().meta().len(), 0);

    let before = fs.calls();
    let refused = store.begin(id, &vec![7; SNAPSHOT_META_MAX + 1]).unwrap_err();
    assert!(matches!(refused, Error::TooLarge { len: 65_537, max: 65_536 }), "{refused}");
    let refused = store.begin(EntryId::new(u64::MAX, 1), b"").unwrap_err();
    assert!(matches!(refused, Error::Invalid(InvalidBatch::IndexSpace)), "{refused}");
    assert_eq!(fs.calls(), before, "no file system call was made");
}

#[test]
fn boundary_ids_round_trip() {
    let fs = disk();
    let store = store(&fs);
    for id in [
        EntryId::default(),
        EntryId { index: u64::MAX - 1, term: u64::MAX, tag: u64::MAX },
        EntryId { index: 0, term: u64::MAX, tag: 0 },
    ] {
        put(&store, id, b"x");
        assert_eq!(store.verify(id).unwrap().id, id);
    }
    assert_eq!(store.list().unwrap().len(), 3);
}

#[test]
fn different_index_term_or_tag_is_not_found() {
    let fs = disk();
    let store = store(&fs);
    let id = EntryId { index: 40, term: 5, tag: 1 };
    put(&store, id, b"x");
    for absent in [EntryId { tag: 2, ..id }, EntryId { index: 41, ..id }, EntryId { term: 6, ..id }]
    {
        assert!(store.open(absent).unwrap_err().is_not_found());
        assert!(store.verify(absent).unwrap_err().is_not_found());
    }
}

#[test]
fn reader_survives_replacement_and_deletion_of_its_file() {
    let fs = disk();
    let store = store(&fs);
    let id = EntryId::new(40, 5);
    put(&store, id, &payload(3 * CHUNK));
    let mut old = store.open(id).unwrap();
    put(&store, id, b"new");
    fs.unlink(Dir::Snapshots, &name(id)).unwrap();
    let mut read = Vec::new();
    old.read_to_end(&mut read).unwrap();
    assert_eq!(read, payload(3 * CHUNK));
}

#[test]
fn dropped_writer_deletes_its_file_and_keeps_the_old_snapshot() {
    let fs = disk();
    let store = store(&fs);
    let id = EntryId::new(40, 5);
    put(&store, id, b"old");
    let mut writer = store.begin(id, b"").unwrap();
    writer.write_all(&payload(2 * CHUNK)).unwrap();
    assert_eq!(fs.names(Dir::Snapshots).len(), 2);
    drop(writer);
    assert_eq!(fs.names(Dir::Snapshots), [name(id)]);
    assert_eq!(get(&store, id).unwrap(), b"old");
}

#[test]
fn concurrent_writers_use_different_temporary_names() {
    let fs = disk();
    let id = EntryId::new(40, 5);
    let first = store(&fs).begin(id, b"").unwrap();
    let second = store(&fs).begin(id, b"").unwrap();
    assert_eq!(fs.names(Dir::Snapshots).len(), 2);
    first.commit().unwrap();
    second.commit().unwrap();
    assert_eq!(fs.names(Dir::Snapshots), [name(id)]);
}

/// The file of a killed writer is not listed as a snapshot, and an open deletes it.
#[test]
fn unfinished_file_is_not_listed_and_is_cleaned_up() {
    let fs = disk();
    let store = store(&fs);
    let (done, half) = (EntryId::new(40, 5), EntryId::new(50, 5));
    put(&store, done, b"done");
    let mut writer = store.begin(half, b"").unwrap();
    writer.write_all(&payload(2 * CHUNK)).unwrap();
    std::mem::forget(writer);
    fs.write_file(Dir::Snapshots, "notes.part", &[1]);
    let part = format!("{}.1.part", name(half));
    assert_eq!(fs.names(Dir::Snapshots), [name(done), part.clone(), "notes.part".to_owned()]);
    assert_eq!(store.list().unwrap().len(), 1);
    assert_eq!(store.remove_older(EntryId::new(99, 9), 1).unwrap(), 1);
    let removed = crate::open::remove_temporary(&fs, Dir::Snapshots, |_, _| false).unwrap();
    assert_eq!(removed, [format!("snapshots/{part}")]);
    assert_eq!(fs.names(Dir::Snapshots), ["notes.part"]);
}

#[test]
fn seeking_before_the_start_is_an_error_and_past_the_end_reads_nothing() {
    let fs = disk();
    let store = store(&fs);
    let id = EntryId::new(40, 5);
    put(&store, id, &payload(CHUNK + 1));
    let mut reader = store.open(id).unwrap();
    assert!(reader.seek(SeekFrom::End(-5000)).is_err());
    assert!(reader.seek(SeekFrom::Current(-1)).is_err());
    assert_eq!(reader.seek(SeekFrom::Start(u64::MAX)).unwrap(), u64::MAX);
    assert!(reader.seek(SeekFrom::Current(1)).is_err());
    assert_eq!(reader.read(&mut [0; 10]).unwrap(), 0);
    assert_eq!(reader.seek(SeekFrom::End(-1)).unwrap(), CHUNK as u64);
    assert_eq!(reader.read(&mut [0; 10]).unwrap(), 1);
}

#[derive(Clone, Debug)]
enum Step {
    Read(usize),
    Start(u64),
    End(i64),
    Current(i64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        (0usize..10_000).prop_map(Step::Read),
        (0u64..30_000).prop_map(Step::Start),
        (-30_000i64..100).prop_map(Step::End),
        (-9_000i64..9_000).prop_map(Step::Current),
    ];
    prop::collection::vec(step, 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(budget(8, 64)))]

    /// A reader behaves like a `Cursor` over the payload, regardless of the write sizes.
    #[test]
    fn reader_behaves_like_a_cursor(
        len in 0usize..25_000,
        piece in 1usize..9_000,
        steps in steps(),
    ) {
        let fs = disk();
        let store = store(&fs);
        let id = EntryId::new(40, 5);
        let bytes = payload(len);
        let mut writer = store.begin(id, b"m").unwrap();
        bytes.chunks(piece).for_each(|piece| writer.write_all(piece).unwrap());
        writer.commit().unwrap();
        let mut reader = store.open(id).unwrap();
        let mut model = std::io::Cursor::new(&bytes);
        for step in steps {
            let to = match step {
                Step::Start(at) => SeekFrom::Start(at),
                Step::End(by) => SeekFrom::End(by),
                Step::Current(by) => SeekFrom::Current(by),
                Step::Read(n) => {
                    let (mut a, mut b) = (Vec::new(), Vec::new());
                    reader.by_ref().take(n as u64).read_to_end(&mut a).unwrap();
                    model.by_ref().take(n as u64).read_to_end(&mut b).unwrap();
                    prop_assert_eq!(a, b);
                    continue;
                }
            };
            prop_assert_eq!(reader.seek(to).ok(), model.seek(to).ok());
        }
    }
}
