//! Tests of the read path. Cached locations and read-ahead skip lookups, but never the checksum.

use std::{
    fs::OpenOptions,
    io::{Seek, SeekFrom, Write},
    path::Path,
};

use super::*;
use crate::{
    Log, OnDamage, Options, ReadMode,
    batch::{BatchHeader, vectored::CachedBytes},
    log::Ticket,
};

/// Number of entries in the sealed segment.
const COUNT: u64 = 100;

/// Creates a log whose sealed first segment has batches of one and of ten entries.
fn sealed(dir: &Path, on_damage: OnDamage) -> Log {
    let options = Options::new().segment_size(64 << 10).background(false);
    let options = options.read_mode(ReadMode::Positioned).on_damage(on_damage);
    let mut log = Log::create(dir.join("log"), options.clone()).unwrap();
    let mut next = 1;
    while next <= COUNT {
        let count = if next > 50 { 10 } else { 1 };
        let entries: Vec<Entry> =
            (next..next + count).map(|i| Entry::new(i, 1, bytes(i))).collect();
        let _: Ticket = log.append(&entries).unwrap();
        next += count;
    }
    log.rotate_now().unwrap();
    // Reopen the log to empty the caches.
    log.close().unwrap();
    Log::open(dir.join("log"), options).unwrap().0
}

fn bytes(index: Index) -> Vec<u8> {
    index.to_le_bytes().repeat(20)
}

/// Flips a bit in the payload of `index`, in the file.
fn corrupt(dir: &Path, index: Index) {
    let path = dir.join("log/00000000000000000001.wal");
    let (content, payload) = (std::fs::read(&path).unwrap(), bytes(index));
    let at = content.windows(payload.len()).position(|window| window == payload).unwrap();
    put(&path, at, payload[0] ^ 1);
}

/// Replaces one byte of a file.
fn put(path: &Path, at: usize, byte: u8) {
    let mut file = OpenOptions::new().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start(at as u64)).unwrap();
    file.write_all(&[byte]).unwrap();
}

#[test]
fn a_read_with_a_cached_location_still_verifies_the_checksum() {
    for index in [7, 64] {
        let dir = tempfile::tempdir().unwrap();
        let log = sealed(dir.path(), OnDamage::Faulty);
        assert_eq!(log.at(index).unwrap().payload, bytes(index));
        assert!(
            log.reader().published.locations.get(1, index).is_some(),
            "cached by the first read"
        );
        assert_eq!(log.at(index).unwrap().id, EntryId::new(index, 1));
        corrupt(dir.path(), index);
        assert!(matches!(log.at(index), Err(Error::Faulty { id }) if id.index == index));
        assert_eq!(log.at(index + 1).unwrap().payload, bytes(index + 1));
    }
}

#[test]
fn locations_are_cached_per_row_and_only_for_sealed_segments() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = sealed(dir.path(), OnDamage::Refuse);
    log.append(&[Entry::new(COUNT + 1, 2, "new")]).unwrap();
    assert_eq!(log.at(COUNT + 1).unwrap().payload, "new");
    log.at(1).unwrap();
    let locations = &log.reader().published.locations;
    assert!(locations.get(1, 5).is_some(), "in the row that was read");
    assert!(locations.get(1, 95).is_none(), "in another");
    assert!((1..3).all(|segment| locations.get(segment, COUNT + 1).is_none()), "not sealed");
}

#[test]
fn an_iterator_yields_the_entries_before_the_corruption_then_one_error() {
    for index in [1, 7, 33, 64, 100] {
        let dir = tempfile::tempdir().unwrap();
        let log = sealed(dir.path(), OnDamage::Faulty);
        corrupt(dir.path(), index);
        let mut entries = log.entries(1..u64::MAX, u64::MAX);
        for before in 1..index {
            assert_eq!(entries.next().unwrap().unwrap().payload, bytes(before));
        }
        let error = entries.next().unwrap();
        assert!(matches!(error, Err(Error::Faulty { id }) if id.index == index), "{error:?}");
        assert!(entries.next().is_none());
    }
}

#[test]
fn the_byte_limit_applies_to_entries_verified_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let log = sealed(dir.path(), OnDamage::Refuse);
    let len = bytes(1).len() as u64;
    for (budget, count) in [(0, 1), (len, 1), (3 * len, 3), (4 * len - 1, 3), (70 * len, 70)] {
        let indexes = log.entries(51..u64::MAX, budget).map(|entry| entry.unwrap().id.index);
        let expected: Vec<Index> = (51..=COUNT).take(count).collect();
        assert_eq!(indexes.collect::<Vec<_>>(), expected, "{budget}");
    }
    let exact = log.entries(55..58, u64::MAX).map(|entry| entry.unwrap().id.index);
    assert_eq!(exact.collect::<Vec<_>>(), [55, 56, 57]);
}

/// Deletes, empties or corrupts the sealed segment's index file before its rows are loaded.
fn damage_index(dir: &Path, how: &str) {
    let path = dir.join("log/00000000000000000001.idx");
    match how {
        "gone" => std::fs::remove_file(&path).unwrap(),
        "empty" => std::fs::write(&path, []).unwrap(),
        _ => {
            let mut content = std::fs::read(&path).unwrap();
            // The offset of the first row. Using it would misdirect the read.
            content[112 + 8] ^= 0x40;
            std::fs::write(&path, content).unwrap();
        }
    }
}

#[test]
fn rows_whose_index_file_was_lost_since_the_open_come_from_the_segment() {
    for how in ["gone", "empty", "corrupt"] {
        for by_iterator in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let log = sealed(dir.path(), OnDamage::Refuse);
            damage_index(dir.path(), how);
            if !by_iterator {
                assert_eq!(log.at(7).unwrap().payload, bytes(7), "{how}");
                assert_eq!(log.at(64).unwrap().payload, bytes(64), "{how}");
            }
            let all: Vec<Entry> =
                log.entries(1..u64::MAX, u64::MAX).collect::<Result<_>>().unwrap();
            assert_eq!(all.len() as u64, COUNT, "{how}");
            assert_eq!(log.live_bytes(), COUNT * (160 + 16) + 24, "{how}");
        }
    }
}

#[test]
fn corruption_is_reported_if_both_the_index_file_and_the_segment_are_unusable() {
    let dir = tempfile::tempdir().unwrap();
    let log = sealed(dir.path(), OnDamage::Refuse);
    damage_index(dir.path(), "gone");
    // The entry table precedes the payloads, so this invalidates the batch header.
    let path = dir.path().join("log/00000000000000000001.wal");
    let content = std::fs::read(&path).unwrap();
    let payload = content.windows(160).position(|window| window == bytes(30)).unwrap();
    put(&path, payload - 1, content[payload - 1] ^ 1);
    let named = |e: Error| match e {
        Error::Corrupt(damage) => (damage.file, damage.reason),
        other => panic!("{other}"),
    };
    let expected = (path, Reason::BatchHead);
    assert_eq!(named(log.at(7).unwrap_err()), expected);
    let mut entries = log.entries(1..u64::MAX, u64::MAX);
    assert_eq!(named(entries.next().unwrap().unwrap_err()), expected);
    assert!(entries.next().is_none());
    assert_eq!(log.id_at(7).unwrap(), EntryId::new(7, 1), "ids need no rows");
    assert!(log.live_bytes() >= COUNT * 16);
}

#[test]
fn entries_after_a_corrupt_marker_are_readable() {
    const ROUNDS: u64 = 5;
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().segment_size(256 << 10).background(false);
    let mut log = Log::create(dir.path().join("log"), options.clone()).unwrap();
    // The short entries share a row, with the marker of a vote between them.
    for round in 0..ROUNDS {
        log.append(&[Entry::new(3 * round + 1, 1, vec![0; 4400])]).unwrap();
        log.append(&[Entry::new(3 * round + 2, 1, "before")]).unwrap();
        log.save_vote(round + 1, 1).unwrap();
        log.append(&[Entry::new(3 * round + 3, 1, "behind")]).unwrap();
    }
    log.rotate_now().unwrap();
    log.close().unwrap();

    let path = dir.path().join("log/00000000000000000001.wal");
    let intact = std::fs::read(&path).unwrap();
    let is_marker =
        |at: &usize| BatchHeader::peek_any(&intact[*at..]).is_some_and(|header| header.is_marker());
    let markers: Vec<usize> = (16384..intact.len()).step_by(4096).filter(is_marker).collect();
    assert_eq!(markers.len() as u64, ROUNDS);
    for at in markers {
        // Corrupt its first word, then its length.
        for byte in [at, at + 8] {
            put(&path, byte, intact[byte] ^ 1);
            let (log, _) = Log::open(dir.path().join("log"), options.clone()).unwrap();
            let all = 1..3 * ROUNDS + 1;
            for index in all.clone() {
                assert_eq!(log.at(index).unwrap().id.index, index, "marker at {at}");
            }
            let read = log.entries(all.clone(), u64::MAX).map(|entry| entry.unwrap().id.index);
            assert_eq!(read.collect::<Vec<_>>(), all.collect::<Vec<_>>());
            put(&path, byte, intact[byte]);
        }
    }
}

/// Counts the cached batches that still keep their large payloads in the caller's buffers.
fn vectored_count(log: &Log) -> usize {
    let (reader, mut count) = (log.reader(), 0);
    let _ =
        reader.published.shared.recent().find(log.incarnation(), 0..u64::MAX, u64::MAX, |batch| {
            let CachedBytes::Vectored(_, pieces) = &batch.bytes else { return None };
            count += usize::from(pieces.lock().unwrap().len() > 1);
            None::<()>
        });
    count
}

#[test]
fn only_an_iterator_makes_a_large_batch_contiguous() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::create(dir.path().join("log"), Options::new().background(false)).unwrap();
    let entry = |index| Entry::new(index, 1, vec![u8::try_from(index).unwrap(); 50_000]);
    let entries: Vec<Entry> = (1..=8).map(entry).collect();
    for entry in &entries {
        log.append(std::slice::from_ref(entry)).unwrap();
    }
    for entry in &entries {
        let found = log.at(entry.id.index).unwrap();
        assert_eq!((&found, found.payload.as_ptr()), (entry, entry.payload.as_ptr()));
    }
    assert_eq!(vectored_count(&log), 8);
    assert_eq!(log.entries(7..8, u64::MAX).map(Result::unwrap).collect::<Vec<_>>(), [entry(7)]);
    assert_eq!(vectored_count(&log), 7);
}
