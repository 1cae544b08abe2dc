//! Tests that corrupt snapshot data is reported, is never returned, and never causes a panic.

use super::*;
use crate::snapshot::format::{HEADER_LEN, TRAILER_LEN};

const ID: EntryId = EntryId { index: 40, term: 5, tag: 1 };

/// Returns a store whose snapshot has one full and one short chunk, and the contents of its file.
fn small() -> (SimFs, SnapshotStore, Vec<u8>) {
    let fs = disk();
    let store = store(&fs);
    put(&store, ID, &payload(CHUNK + 100));
    let file = contents(&fs, &name(ID));
    (fs, store, file)
}

fn with(fs: &SimFs, bytes: &[u8]) {
    fs.write_file(Dir::Snapshots, &name(ID), bytes);
}

/// Returns the positions to damage among `count`, of which each byte has `per_byte`. A quick run
/// has one in every byte near the file's ends, where the fields are, and a sample in between.
fn positions(count: usize, per_byte: usize) -> impl Iterator<Item = usize> {
    const FIELDS_LEN: usize = 160;
    const STRIDE: usize = 37;
    let is_full = hardlog_effort::is_full();
    let middle = FIELDS_LEN..count / per_byte - FIELDS_LEN;
    (0..count).filter(move |position| {
        let byte = position / per_byte;
        let is_sampled = !middle.contains(&byte) || byte.is_multiple_of(STRIDE);
        is_full || is_sampled && position % per_byte == byte % per_byte
    })
}

fn reason(error: &Error) -> Reason {
    match error {
        Error::Corrupt(damage) => damage.reason,
        other => panic!("{other}"),
    }
}

fn offset(error: &Error) -> u64 {
    match error {
        Error::Corrupt(damage) => damage.offset,
        other => panic!("{other}"),
    }
}

#[test]
fn every_bit_flip_is_detected_and_located() {
    let (fs, store, file) = small();
    let chunk_1 = HEADER_LEN + 4 + 8 + CHUNK;
    let trailer = file.len() - TRAILER_LEN;
    for bit in positions(file.len() * 8, 8) {
        let mut bad = file.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        with(&fs, &bad);
        let error = store.verify(ID).unwrap_err();
        let expected = match bit / 8 {
            byte if byte < HEADER_LEN => 0,
            byte if byte < HEADER_LEN + 4 => HEADER_LEN,
            byte if byte < chunk_1 => HEADER_LEN + 4,
            byte if byte < trailer => chunk_1,
            _ => trailer,
        };
        assert_eq!((reason(&error), offset(&error)), (Reason::Snapshot, expected as u64), "{bit}");
    }
}

#[test]
fn reader_returns_intact_chunks_but_no_byte_of_a_corrupt_one() {
    let (fs, store, mut file) = small();
    let chunk_1 = HEADER_LEN + 4 + 8 + CHUNK;
    file[chunk_1 + 8 + 99] ^= 0x80;
    with(&fs, &file);
    let mut reader = store.open(ID).unwrap();
    let mut read = Vec::new();
    let error = reader.read_to_end(&mut read).unwrap_err();
    assert_eq!(read, payload(CHUNK));
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    let inner = error.get_ref().unwrap().downcast_ref::<Error>().unwrap();
    assert_eq!(offset(inner), chunk_1 as u64);
    // The intact chunk is still readable after the error.
    assert_eq!(reader.read_at(&mut [0; 10], 5).unwrap(), 10);
    assert_eq!(reason(&reader.read_at(&mut [0; 10], CHUNK as u64).unwrap_err()), Reason::Snapshot);
}

#[test]
fn every_shorter_or_longer_file_is_noticed_at_open() {
    let (fs, store, file) = small();
    for len in positions(file.len(), 1) {
        with(&fs, &file[..len]);
        assert_eq!(reason(&store.open(ID).unwrap_err()), Reason::Snapshot, "cut to {len}");
        assert!(store.list().unwrap()[0].damage.is_some());
    }
    for more in [&[0][..], &file[file.len() - TRAILER_LEN..]] {
        let longer = [&file[..], more].concat();
        with(&fs, &longer);
        assert_eq!(reason(&store.open(ID).unwrap_err()), Reason::Snapshot);
    }
}

#[test]
fn every_zeroed_sector_is_noticed() {
    let (fs, store, file) = small();
    for start in (0..file.len()).step_by(512) {
        let mut bad = file.clone();
        let end = file.len().min(start + 512);
        bad[start..end].fill(0);
        with(&fs, &bad);
        assert_eq!(reason(&store.verify(ID).unwrap_err()), Reason::Snapshot, "sector at {start}");
    }
}

/// A chunk is valid only at its own offset in its own file, so an ordinary read detects a stale or
/// misdirected block without a call to `verify`.
#[test]
fn chunks_that_moved_or_belong_to_another_file_are_noticed_when_read() {
    let fs = disk();
    let store = store(&fs);
    let one = [payload(CHUNK), vec![1; CHUNK], vec![2; CHUNK]].concat();
    put(&store, ID, &one);
    let old = contents(&fs, &name(ID));
    put(&store, ID, &one);
    let new = contents(&fs, &name(ID));
    let (at, step) = (HEADER_LEN + 4, CHUNK + 8);

    let mut swapped = new.clone();
    swapped.copy_within(at + step..at + 2 * step, at + 2 * step);
    swapped[at + step..at + 2 * step].copy_from_slice(&new[at + 2 * step..at + 3 * step]);
    with(&fs, &swapped);
    assert_eq!(offset(&get(&store, ID).unwrap_err()), (at + step) as u64);

    let mut stale = new.clone();
    stale[at..at + step].copy_from_slice(&old[at..at + step]);
    with(&fs, &stale);
    assert_eq!(offset(&get(&store, ID).unwrap_err()), at as u64);

    let mut stale = new.clone();
    let trailer = new.len() - TRAILER_LEN;
    stale[trailer..].copy_from_slice(&old[trailer..]);
    with(&fs, &stale);
    assert_eq!(offset(&store.open(ID).unwrap_err()), trailer as u64);
}

#[test]
fn another_logs_snapshot_and_another_entrys_file_are_refused() {
    let (fs, store, file) = small();
    let other = SnapshotStore::new(Arc::new(fs.clone()), LogId([9; 16]), &Options::new());
    assert_eq!(reason(&other.open(ID).unwrap_err()), Reason::ForeignLog);
    assert_eq!(reason(other.list().unwrap()[0].damage.as_ref().unwrap()), Reason::ForeignLog);
    let renamed = EntryId { index: 41, ..ID };
    fs.write_file(Dir::Snapshots, &name(renamed), &file);
    assert_eq!(reason(&store.open(renamed).unwrap_err()), Reason::Snapshot);
    assert_eq!(store.list().unwrap().len(), 2);
}

/// Records that end in their own CRC can replace each other without changing any CRC around them.
#[test]
fn a_record_with_the_same_crc_cannot_replace_another() {
    let record = |id| hardlog_effort::payloads::Payloads::colliding(1).incompressible(id, 64);
    let (fs, store, _) = small();
    let mut writer = store.begin(ID, &record(1)).unwrap();
    std::io::Write::write_all(&mut writer, &record(2)).unwrap();
    writer.commit().unwrap();
    let file = fs.read_file(Dir::Snapshots, &name(ID)).unwrap();
    for lost in [record(1), record(2)] {
        let mut bad = file.clone();
        let at = file.windows(64).position(|it| it == lost).unwrap();
        bad[at..at + 64].copy_from_slice(&record(3));
        assert_eq!(crc32fast::hash(&bad), crc32fast::hash(&file));
        with(&fs, &bad);
        assert_eq!(reason(&store.verify(ID).unwrap_err()), Reason::Snapshot);
    }
}

/// Applies `change` to the file's header and recomputes the header CRC.
fn forged(file: &[u8], change: impl Fn(&mut [u8])) -> Vec<u8> {
    let mut bad = file.to_vec();
    change(&mut bad[..100]);
    let crc = crc32fast::hash(&bad[..100]);
    bad[100..104].copy_from_slice(&crc.to_le_bytes()[..]);
    bad
}

#[test]
fn forged_headers_are_rejected_before_allocation() {
    let (fs, store, file) = small();
    for (at, value) in [(88, u32::MAX), (88, 0), (92, u32::MAX), (92, 65_537)] {
        with(
            &fs,
            &forged(&file, |header| header[at..at + 4].copy_from_slice(&value.to_le_bytes())),
        );
        assert_eq!(reason(&store.open(ID).unwrap_err()), Reason::Meaning, "{at} {value}");
    }
    // Index `u64::MAX` is reserved so that one past the last index is representable.
    with(&fs, &forged(&file, |header| header[56..64].fill(0xFF)));
    assert_eq!(reason(&store.open(ID).unwrap_err()), Reason::Meaning);
    // This metadata length is within the limit but extends past the end of the file.
    with(&fs, &forged(&file, |header| header[92..96].copy_from_slice(&65_536u32.to_le_bytes())));
    assert_eq!(reason(&store.open(ID).unwrap_err()), Reason::Snapshot);
    for (at, found) in [(8, "2.0"), (24, "1.0, features 0x2")] {
        with(&fs, &forged(&file, |header| header[at] = 2));
        match store.open(ID).unwrap_err() {
            Error::NewerFormat { found: version, .. } => {
                assert!(version.starts_with(found), "{version}")
            }
            other => panic!("{other}"),
        }
    }
    // A newer minor version is accepted. Only the trailer fails, because the header CRC changed.
    with(&fs, &forged(&file, |header| header[10] = 3));
    assert_eq!(reason(&store.open(ID).unwrap_err()), Reason::Snapshot, "only the trailer fails");
}

#[test]
fn hostile_trailers_are_refused_by_arithmetic_that_cannot_overflow() {
    let (fs, store, file) = small();
    let (_, header_crc) = format::SnapshotHeader::decode(&file, "file".as_ref()).unwrap();
    let trailer = file.len() - TRAILER_LEN;
    for byte_count in [0, CHUNK as u64, u64::MAX, u64::MAX - 4096, i64::MAX as u64] {
        for chunk_count in [0, 1, 2, u64::MAX] {
            let forged = format::Trailer { chunk_count, byte_count, payload_crc: 0, file_crc: 0 };
            let mut bad = file.clone();
            bad[trailer..].copy_from_slice(&forged.encode(header_crc));
            with(&fs, &bad);
            assert_eq!(reason(&store.open(ID).unwrap_err()), Reason::Snapshot);
        }
    }
}

#[test]
fn wrong_trailer_count_fails_open_and_wrong_crc_fails_verify() {
    let (fs, store, file) = small();
    let (_, header_crc) = format::SnapshotHeader::decode(&file, "file".as_ref()).unwrap();
    let at = file.len() - TRAILER_LEN;
    let good = format::Trailer::decode(&file[at..], header_crc).unwrap();
    let put = |trailer: format::Trailer| {
        let forged = [&file[..at], &trailer.encode(header_crc)].concat();
        with(&fs, &forged);
    };
    put(format::Trailer { chunk_count: 3, ..good });
    assert_eq!(offset(&store.open(ID).unwrap_err()), at as u64);
    for bad in [
        format::Trailer { payload_crc: !good.payload_crc, ..good },
        format::Trailer { file_crc: !good.file_crc, ..good },
    ] {
        put(bad);
        assert_eq!(get(&store, ID).unwrap(), payload(CHUNK + 100), "each chunk is good");
        assert_eq!(offset(&store.verify(ID).unwrap_err()), at as u64);
    }
}

#[test]
fn list_includes_damaged_snapshots_and_ignores_other_files() {
    let (fs, store, mut file) = small();
    file[0] = b'?';
    let bad = EntryId::new(30, 5);
    fs.write_file(Dir::Snapshots, &name(bad), &file);
    fs.write_file(Dir::Snapshots, "notes.txt", &[1]);
    fs.write_file(Dir::Snapshots, "40-5.snap", &[1]);
    let list = store.list().unwrap();
    let rows: Vec<_> = list.iter().map(|info| (info.id, info.damage.is_some())).collect();
    assert_eq!(rows, [(bad, true), (ID, false)]);
    assert_eq!((list[0].mark, list[1].mark.unwrap().id), (None, ID));
}

#[test]
fn an_unreadable_sector_is_an_io_error_and_is_not_remembered() {
    let (fs, store, _) = small();
    let mut reader = store.open(ID).unwrap();
    fs.inject(Fault::from_then_on(When::Kind(Call::Read, 0), Effect::Fail(EIO)));
    assert!(matches!(reader.read_at(&mut [0; 9], 0), Err(Error::Io { .. })));
    let kind = io::Error::from_raw_os_error(EIO).kind();
    assert_eq!(reader.read(&mut [0; 9]).unwrap_err().kind(), kind);
    assert!(matches!(store.verify(ID), Err(Error::Io { .. })));
    fs.clear_faults();
    assert_eq!(reader.read_at(&mut [0; 9], 0).unwrap(), 9);
}
