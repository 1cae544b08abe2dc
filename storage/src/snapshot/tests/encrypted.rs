//! Tests encrypted snapshots. Forged files have valid CRCs, so only authentication rejects them.

use super::*;
use crate::{
    Log, MasterKey,
    snapshot::format::{CHUNK_HEADER_LEN, HEADER_LEN, SnapshotHeader, TRAILER_LEN, Trailer},
};

const ID: EntryId = EntryId { index: 40, term: 5, tag: 9 };
/// The payload bytes in one chunk.
const PER_CHUNK: usize = CHUNK - 41;

fn options(keys: &[u8]) -> Options {
    let keys = keys.iter().map(|&byte| MasterKey::new([byte; 32]));
    Options::new().snapshot_chunk(4096).segment_size(32 << 10).background(false).keys(keys)
}

fn encrypted(fs: &SimFs) -> SnapshotStore {
    store(fs).with_codec(Codec::create(&options(&[1]).envelope, LOG).unwrap())
}

fn without_key(fs: &SimFs) -> Result<SnapshotReader> {
    SnapshotReader::open(fs, LOG, &name(ID))
}

/// The fields of an encrypted file, without its CRCs.
#[derive(Clone)]
struct Parts {
    header: SnapshotHeader,
    meta: Vec<u8>,
    chunks: Vec<Vec<u8>>,
    closing: Vec<u8>,
}

impl Parts {
    fn of(file: &[u8]) -> Self {
        let (header, _) = SnapshotHeader::decode(file, "file".as_ref()).unwrap();
        let (meta, rest) =
            file[HEADER_LEN..file.len() - TRAILER_LEN].split_at(header.meta_len as usize);
        let (chunks, closing) = rest.split_at(rest.len() - header.closing_len());
        let chunks =
            chunks.chunks(CHUNK_HEADER_LEN + CHUNK).map(|c| c[CHUNK_HEADER_LEN..].to_vec());
        Self { header, meta: meta.to_vec(), chunks: chunks.collect(), closing: closing.to_vec() }
    }

    fn file(mut self) -> Vec<u8> {
        self.header.meta_crc = crc32fast::hash(&self.meta);
        let (front, header_crc) = self.header.encode();
        let mut file = [&front[..], &self.meta].concat();
        for (chunk, number) in self.chunks.iter().zip(0..) {
            file.extend(self.header.chunk_header(header_crc, number, chunk).0);
            file.extend(chunk);
        }
        file.extend(&self.closing);
        let stored = self.chunks.concat();
        let trailer = Trailer {
            chunk_count: self.chunks.len() as u64,
            byte_count: stored.len() as u64,
            payload_crc: crc32fast::hash(&stored),
            file_crc: crc32fast::hash(&file),
        };
        [&file[..], &trailer.encode(header_crc)].concat()
    }
}

#[test]
fn payload_round_trips_at_chunk_boundaries_and_verifies_without_a_key() {
    for len in [0, 1, PER_CHUNK - 1, PER_CHUNK, PER_CHUNK + 1, CHUNK, 3 * PER_CHUNK, 5 * CHUNK] {
        let fs = disk();
        let (store, bytes) = (encrypted(&fs), payload(len));
        let mark = put(&store, ID, &bytes);
        assert_eq!(get(&store, ID).unwrap(), bytes, "{len} bytes");
        let (meta, crc) = (Bytes::from("meta"), Some(crc32fast::hash(&bytes)));
        let mut reader = store.open(ID).unwrap();
        assert_eq!(reader.offer(), SnapshotOffer { id: ID, meta, len: len as u64, crc });
        for (at, &byte) in bytes.iter().enumerate().rev().step_by(1013) {
            let mut buf = [0];
            assert_eq!((reader.read_at(&mut buf, at as u64).unwrap(), buf), (1, [byte]));
        }
        assert_eq!(store.verify(ID).unwrap().mark, Some(mark));

        let mut locked = without_key(&fs).unwrap();
        locked.verify().unwrap();
        assert_eq!((locked.mark(), locked.len(), locked.offer().crc), (mark, len as u64, None));
        assert!(matches!(locked.read_at(&mut [0], 0), Err(Error::Key { .. })));
    }
}

#[test]
fn metadata_keeps_its_limit() {
    let (store, meta) = (encrypted(&disk()), vec![7; SNAPSHOT_META_MAX + 1]);
    store.begin(ID, &meta[1..]).unwrap().commit().unwrap();
    assert_eq!(store.open(ID).unwrap().meta()[..], meta[1..]);
    assert!(matches!(store.begin(ID, &meta), Err(Error::TooLarge { .. })));
}

#[test]
fn resumed_transfer_writes_no_plaintext_even_to_its_temporary_file() {
    let (fs, bytes) = (disk(), b"canary".repeat(3000));
    let (store, crc) = (encrypted(&fs), Some(crc32fast::hash(&bytes)));
    let offer = SnapshotOffer { id: ID, meta: "canary".into(), len: bytes.len() as u64, crc };
    let check_files = || {
        let file = contents(&fs, &fs.names(Dir::Snapshots)[0]);
        assert!(file.len() > 2 * CHUNK && !file.windows(6).any(|part| part == b"canary"));
    };
    let mut receiver = store.receive(offer.clone()).unwrap();
    assert_eq!(receiver.write_chunk(0, &bytes[..10_000]).unwrap(), 10_000);
    check_files();
    assert_eq!(receiver.write_chunk(7000, &bytes[7000..]).unwrap(), offer.len);
    receiver.commit().unwrap();
    check_files();
    assert_eq!((store.open(ID).unwrap().offer(), get(&store, ID).unwrap()), (offer, bytes));
}

#[test]
fn reordered_foreign_and_missing_parts_are_rejected() {
    type Forge = fn(&mut Parts, &Parts);
    let fs = disk();
    let store = encrypted(&fs);
    // Two files with the same id, contents and data key.
    let [other, good] = [(); 2].map(|()| {
        put(&store, ID, &payload(3 * PER_CHUNK));
        Parts::of(&contents(&fs, &name(ID)))
    });
    assert_eq!(good.clone().file(), contents(&fs, &name(ID)));
    let forgeries: [(&str, bool, Forge); 9] = [
        ("reordered chunks", true, |file, _| file.chunks.swap(0, 1)),
        ("repeated chunk", true, |file, _| file.chunks[2] = file.chunks[1].clone()),
        ("foreign chunk", true, |file, other| file.chunks[1] = other.chunks[1].clone()),
        ("modified chunk", true, |file, _| file.chunks[2][100] ^= 1),
        ("missing last chunk", false, |file, _| file.chunks.truncate(2)),
        ("no chunks", false, |file, _| file.chunks.clear()),
        ("foreign metadata", false, |file, other| file.meta = other.meta.clone()),
        ("foreign closing envelope", false, |file, other| file.closing = other.closing.clone()),
        ("other salt", false, |file, _| file.header.salt ^= 1),
    ];
    for (what, opens, forge) in forgeries {
        let mut parts = good.clone();
        forge(&mut parts, &other);
        fs.write_file(Dir::Snapshots, &name(ID), &parts.file());
        without_key(&fs).unwrap().verify().unwrap();
        assert_eq!(store.open(ID).is_ok(), opens, "{what}");
        assert!(matches!(get(&store, ID), Err(Error::Corrupt(_))), "{what}");
        assert!(matches!(store.verify(ID), Err(Error::Corrupt(_))), "{what}");
    }
    let mut parts = good;
    parts.chunks[2].truncate(40);
    fs.write_file(Dir::Snapshots, &name(ID), &parts.file());
    assert!(matches!(without_key(&fs), Err(Error::Corrupt(_))), "a chunk without payload");
}

#[test]
fn damage_to_any_byte_is_detected_without_a_key() {
    let fs = disk();
    put(&encrypted(&fs), ID, b"payload");
    let good = contents(&fs, &name(ID));
    for at in 0..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 4;
        for file in [flipped, good[..at].to_vec()] {
            fs.write_file(Dir::Snapshots, &name(ID), &file);
            let verified = without_key(&fs).and_then(|mut reader| reader.verify());
            assert!(matches!(verified, Err(Error::Corrupt(_))), "byte {at}: {verified:?}");
        }
    }
}

#[test]
fn file_of_another_mode_or_group_is_rejected() {
    let fs = disk();
    let (plain, encrypted) = (store(&fs).with_codec(Codec::default()), encrypted(&fs));
    for (writer, reader) in [(&plain, &encrypted), (&encrypted, &plain)] {
        put(writer, ID, b"payload");
        let error = reader.open(ID).unwrap_err();
        assert!(matches!(&error, Error::Corrupt(d) if d.reason == Reason::MixedModes), "{error}");
    }
    let group = encrypted.of_group(3);
    put(&group, ID, b"group 3");
    assert_eq!(get(&group, ID).unwrap(), b"group 3");
    let mut moved =
        Parts::of(&contents(&fs, &SnapshotName::new(3, EntryId::new(40, 5)).file_name()));
    moved.header.log_id = LOG;
    fs.write_file(Dir::Snapshots, &name(ID), &moved.file());
    assert!(matches!(encrypted.open(ID), Err(Error::Corrupt(_))));
}

#[test]
fn store_of_a_closed_log_finds_the_data_key_in_a_segment_or_else_in_the_snapshot() {
    let disk = SimFs::new(1);
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let log = Log::create_on(Arc::clone(&fs), options(&[1])).unwrap();
    let log_id = log.snapshots().log_id;
    put(&log.snapshots(), ID, b"old");
    log.close().unwrap();
    Log::open_on(Arc::clone(&fs), options(&[2, 1])).unwrap().0.close().unwrap();

    let store = |keys: &[u8]| SnapshotStore::new(Arc::clone(&fs), log_id, &options(keys));
    let newer = EntryId::new(50, 5);
    assert_eq!(get(&store(&[2]), ID).unwrap(), b"old", "written under the retired key");
    put(&store(&[2]), newer, b"new");
    for keys in [&[][..], &[3]] {
        assert!(matches!(store(keys).open(ID), Err(Error::Key { .. })));
        assert!(matches!(store(keys).begin(ID, b""), Err(Error::Key { .. })));
    }

    disk.names(Dir::Root).iter().for_each(|name| disk.remove_file(Dir::Root, name));
    assert_eq!(get(&store(&[1]), ID).unwrap(), b"old");
    assert_eq!(get(&store(&[2]), newer).unwrap(), b"new");
    assert!(matches!(store(&[1]).usable(newer, 0), Err(Error::Key { .. })), "no fallback");
    assert!(matches!(store(&[2]).begin(ID, b""), Err(Error::NotALog { .. })));
}
