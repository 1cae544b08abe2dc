//! Tests of the read path. Cached locations and read-ahead skip lookups, but never the checksum.

mod batches;
mod replaced;
mod unwritten;

use std::{
    fs::OpenOptions,
    io::{Seek, SeekFrom, Write},
    path::Path,
};

use hardlog_effort::files::{edit, offset_of, with_extension};

use super::*;
use crate::{
    Batch, Groups, Log, OnDamage, Options, batch::BatchHeader, log::Ticket, options::ReadMode,
};

/// Number of entries in the sealed segment.
const COUNT: u64 = 100;

/// Creates a log whose sealed first segment has batches of one and of ten entries.
fn sealed_log(dir: &Path, on_damage: OnDamage) -> Log {
    let options = Options::new().segment_size(64 << 10).background(false);
    let options = options.read_mode(ReadMode::Positioned).on_damage(on_damage);
    let mut log = Log::create(dir.join("log"), options.clone()).unwrap();
    let mut next = 1;
    while next <= COUNT {
        let count = if next > 50 { 10 } else { 1 };
        let entries: Vec<Entry> =
            (next..next + count).map(|i| Entry::new(i, 1, payload(i))).collect();
        let _: Ticket = log.append(&entries).unwrap();
        next += count;
    }
    log.rotate_now().unwrap();
    // Reopen the log to empty the caches.
    log.close().unwrap();
    Log::open(dir.join("log"), options).unwrap().0
}

fn payload(index: Index) -> Vec<u8> {
    index.to_le_bytes().repeat(20)
}

/// Flips a bit in the payload `payload(index)`, in the segment file that contains it.
fn corrupt(dir: &Path, index: Index) {
    let wanted = payload(index);
    let mut segments = with_extension(&dir.join("log"), "wal").into_iter();
    let (at, path) = segments.find_map(|path| Some((offset_of(&path, &wanted)?, path))).unwrap();
    write_byte(&path, usize::try_from(at).unwrap(), wanted[0] ^ 1);
}

/// Replaces one byte of a file.
fn write_byte(path: &Path, at: usize, byte: u8) {
    let mut file = OpenOptions::new().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start(at as u64)).unwrap();
    file.write_all(&[byte]).unwrap();
}

#[test]
fn a_read_with_a_cached_location_still_verifies_the_checksum() {
    for index in [7, 64] {
        let dir = tempfile::tempdir().unwrap();
        let log = sealed_log(dir.path(), OnDamage::Faulty);
        assert_eq!(log.at(index).unwrap().payload, payload(index));
        assert!(
            log.reader().published.locations().unwrap().get(1, index).is_some(),
            "cached by the first read"
        );
        assert_eq!(log.at(index).unwrap().id, EntryId::new(index, 1));
        corrupt(dir.path(), index);
        assert!(matches!(log.at(index), Err(Error::Faulty { id }) if id.index == index));
        assert_eq!(log.at(index + 1).unwrap().payload, payload(index + 1));
    }
}

#[test]
fn locations_are_cached_per_row_and_only_for_sealed_segments() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = sealed_log(dir.path(), OnDamage::Refuse);
    log.append(&[Entry::new(COUNT + 1, 2, "new")]).unwrap();
    assert_eq!(log.at(COUNT + 1).unwrap().payload, "new");
    log.at(1).unwrap();
    let reader = log.reader();
    let locations = reader.published.locations().unwrap();
    assert!(locations.get(1, 5).is_some(), "in the row that was read");
    assert!(locations.get(1, 95).is_none(), "in another row");
    assert!((1..3).all(|segment| locations.get(segment, COUNT + 1).is_none()), "not sealed");
}

#[test]
fn an_iterator_yields_the_entries_before_the_corruption_then_one_error() {
    for index in [1, 7, 33, 64, 100] {
        let dir = tempfile::tempdir().unwrap();
        let log = sealed_log(dir.path(), OnDamage::Faulty);
        corrupt(dir.path(), index);
        let mut entries = log.entries(1..u64::MAX, u64::MAX);
        for before in 1..index {
            assert_eq!(entries.next().unwrap().unwrap().payload, payload(before));
        }
        let error = entries.next().unwrap();
        assert!(matches!(error, Err(Error::Faulty { id }) if id.index == index), "{error:?}");
        assert!(entries.next().is_none());
    }
}

#[test]
fn the_byte_limit_applies_to_entries_verified_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let log = sealed_log(dir.path(), OnDamage::Refuse);
    let len = payload(1).len() as u64;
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
        "deleted" => std::fs::remove_file(&path).unwrap(),
        "empty" => std::fs::write(&path, []).unwrap(),
        // The offset of the first row. Using it would misdirect the read.
        _ => edit(&path, |content| content[112 + 8] ^= 0x40),
    }
}

#[test]
fn rows_whose_index_file_was_lost_since_the_open_come_from_the_segment() {
    for how in ["deleted", "empty", "corrupt"] {
        for by_iterator in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let log = sealed_log(dir.path(), OnDamage::Refuse);
            damage_index(dir.path(), how);
            if !by_iterator {
                assert_eq!(log.at(7).unwrap().payload, payload(7), "{how}");
                assert_eq!(log.at(64).unwrap().payload, payload(64), "{how}");
            }
            let all: Vec<Entry> =
                log.entries(1..u64::MAX, u64::MAX).collect::<Result<_>>().unwrap();
            assert_eq!(all.len() as u64, COUNT, "{how}");
            assert_eq!(log.live_bytes(), COUNT * (160 + 16) + 24, "{how}");
        }
    }
}

#[test]
fn segment_bytes_include_padding_and_only_whole_segments() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().segment_size(256 << 10).background(false);
    let mut log = Log::create(dir.path().join("log"), options.clone()).unwrap();
    for index in 1..=25 {
        log.append(&[Entry::new(index, 1, "x")]).unwrap();
        log.sync().unwrap();
        log.marker_now().unwrap();
        if index % 10 == 0 {
            log.rotate_now().unwrap();
        }
    }
    let tens_of_pages = |log: &Log| {
        [1..26, 2..26, 1..20, 2..20, 21..26].map(|range| log.reader().segment_bytes(range) / 40_960)
    };
    assert_eq!(tens_of_pages(&log), [2, 1, 1, 0, 0]);
    log.close().unwrap();
    let (log, _) = Log::open(dir.path().join("log"), options).unwrap();
    assert_eq!(tens_of_pages(&log)[2..4], [1, 0]);
}

#[test]
fn corruption_is_reported_if_both_the_index_file_and_the_segment_are_unusable() {
    let dir = tempfile::tempdir().unwrap();
    let log = sealed_log(dir.path(), OnDamage::Refuse);
    damage_index(dir.path(), "deleted");
    // The entry table precedes the payloads, so this invalidates the batch header.
    let path = dir.path().join("log/00000000000000000001.wal");
    let content = std::fs::read(&path).unwrap();
    let at = content.windows(160).position(|window| window == payload(30)).unwrap();
    write_byte(&path, at - 1, content[at - 1] ^ 1);
    let file_and_reason = |e: Error| match e {
        Error::Corrupt(damage) => (damage.file, damage.reason),
        other => panic!("{other}"),
    };
    let expected = (path, Reason::BatchHead);
    assert_eq!(file_and_reason(log.at(7).unwrap_err()), expected);
    let mut entries = log.entries(1..u64::MAX, u64::MAX);
    assert_eq!(file_and_reason(entries.next().unwrap().unwrap_err()), expected);
    assert!(entries.next().is_none());
    assert_eq!(log.id_at(7).unwrap(), EntryId::new(7, 1), "ids need no rows");
    assert!(log.live_bytes() >= COUNT * 16);
}

#[test]
fn entries_after_a_corrupt_marker_are_readable() {
    const VOTES: u64 = 5;
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().segment_size(256 << 10).background(false);
    let mut log = Log::create(dir.path().join("log"), options.clone()).unwrap();
    // The short entries share a row, with the marker of a vote between them.
    for vote in 0..VOTES {
        log.append(&[Entry::new(3 * vote + 1, 1, vec![0; 4400])]).unwrap();
        log.append(&[Entry::new(3 * vote + 2, 1, "before")]).unwrap();
        log.save_vote(vote + 1, 1).unwrap();
        log.append(&[Entry::new(3 * vote + 3, 1, "after")]).unwrap();
    }
    log.rotate_now().unwrap();
    log.close().unwrap();

    let path = dir.path().join("log/00000000000000000001.wal");
    let intact = std::fs::read(&path).unwrap();
    let is_marker =
        |at: &usize| BatchHeader::peek_any(&intact[*at..]).is_some_and(|header| header.is_marker());
    let markers: Vec<usize> = (16384..intact.len()).step_by(4096).filter(is_marker).collect();
    assert_eq!(markers.len() as u64, VOTES);
    for at in markers {
        // Corrupt its first word, then its length.
        for byte in [at, at + 8] {
            write_byte(&path, byte, intact[byte] ^ 1);
            let (log, _) = Log::open(dir.path().join("log"), options.clone()).unwrap();
            let all = 1..3 * VOTES + 1;
            for index in all.clone() {
                assert_eq!(log.at(index).unwrap().id.index, index, "marker at {at}");
            }
            let read = log.entries(all.clone(), u64::MAX).map(|entry| entry.unwrap().id.index);
            assert_eq!(read.collect::<Vec<_>>(), all.collect::<Vec<_>>());
            write_byte(&path, byte, intact[byte]);
        }
    }
}

#[test]
fn large_payloads_are_read_from_memory_and_their_buffers_are_not_kept() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::create(dir.path().join("log"), Options::new().background(false)).unwrap();
    let lens = [10, 50_000, 0, 20, 50_000, 50_000, 30, 50_000];
    let entry = |(index, len)| Entry::new(index, 1, vec![u8::try_from(index).unwrap(); len]);
    let entries: Vec<Entry> = (1..).zip(lens).map(entry).collect();
    entries.chunks(7).for_each(|batch| _ = log.append(batch).unwrap());
    let by_index: Vec<Entry> = (1..=8).map(|index| log.at(index).unwrap()).collect();
    let by_iterator: Vec<Entry> = log.entries(1..9, u64::MAX).map(Result::unwrap).collect();
    for found in [by_index, by_iterator] {
        assert_eq!(found, entries);
    }
    assert!(entries.iter().all(|entry| entry.payload.is_empty() || entry.payload.is_unique()));
}

#[test]
fn payloads_in_a_batch_of_many_groups_are_verified() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().background(false).on_damage(OnDamage::Faulty);
    let groups = Groups::create(dir.path().join("log"), options.clone()).unwrap();
    let mut logs = groups.add_all(0..20).unwrap();
    // The payloads of the group `key` are unique, so that the test can find one in the file.
    let entries = |key: u64| (1..=5).map(move |i| Entry::new(i, 1, payload(100 * key + i)));
    let batches: Vec<Batch> =
        (0..20).map(|key| Batch::new().append(entries(key)).clone()).collect();
    groups.write(logs.iter_mut().zip(&batches)).unwrap();
    logs[0].rotate_now().unwrap();
    drop(logs);
    groups.close().unwrap();
    let (groups, _) = Groups::open(dir.path().join("log"), options).unwrap();
    corrupt(dir.path(), 1203);
    for key in 0..20 {
        let log = groups.get(key).unwrap();
        let found: Vec<_> = log.entries(1..6, u64::MAX).map(Result::ok).collect();
        let mut expected: Vec<_> = entries(key).map(Some).collect();
        if key == 12 {
            expected.splice(2.., [None]);
            assert!(matches!(log.at(3), Err(Error::Faulty { id }) if id.index == 3));
        }
        assert_eq!(found, expected, "group {key}");
    }
}
