//! Fuzzing entry points for the code that parses files. Not part of the stable API.
//!
//! Each function accepts arbitrary bytes, must not panic or exceed the format's memory limits, and
//! asserts invariants of any input that it decodes. A fuzzer rarely produces a valid checksum, so
//! if the last input byte is odd, the checksums are recomputed first. The input then reaches the
//! checks of lengths, ordering and semantics.
//!
//! The targets in `tests/fuzz/` and a short smoke test call these functions, which run the codecs,
//! recovery and the log on a simulated disk.

use std::{
    ops::ControlFlow,
    sync::{Arc, OnceLock},
};

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;

use crate::{
    Entry, EntryId, Error, Groups, Log, OnDamage, Options,
    batch::{
        BATCH_HEADER_LEN, BatchHeader, Format, HeaderParams, PAGE, Section, complete_header,
        filter::filter_sections, groups::GroupNumber, is_state,
    },
    entry::LogId,
    envelope::{BlockCompressor, Codec, Context, Encoding, KeyBlock, MasterKey, Mode, Settings},
    fs::{Dir, Fs, sim::SimFs},
    group::index::{
        RowBounds, SegmentIndex,
        build::EntryIndexBuilder,
        file::{GroupListing, IndexContents, IndexFile, SegmentIdentity, prefix_len},
    },
    inspect::{
        LiveEntries, LiveItem, VerifyOptions,
        diff::diff,
        dump::{DumpOptions, dump},
        verify,
    },
    layout::{segment_name, snapshot_name},
    read::lookup::Region,
    repair::{RepairOptions, plan},
    segment::{
        Segment,
        header::{BATCHES_OFFSET, HEADER_LEN, SegmentHeader},
    },
    snapshot::{SnapshotReader, SnapshotStore},
};

/// The segment salt and file offset that a fuzzed batch is decoded with.
const SALT: u64 = 0x5EED;
const OFFSET: u64 = 8416;
/// The maximum number of entries read from one log.
const READ_MAX: usize = 256;
/// The header of the segment that a fuzzed index file describes.
const HEADER: SegmentHeader = SegmentHeader {
    log_id: LogId([0; 16]),
    id: 1,
    salt: 0,
    created: 0,
    batch_max: 0,
    predecessor: None,
    initial_synced_len: 0,
    recycled: false,
    has_sound_rows: false,
    guards_end: false,
    has_digests: false,
    format: Format::SingleLog,
    encoding: Encoding::Plain,
};

/// Decodes `data` as a batch.
pub fn batch(data: &[u8]) {
    let salt = SALT;
    let offset = OFFSET;
    let mut bytes = data.to_vec();
    if fixes_checksums(data) && bytes.len() >= BATCH_HEADER_LEN {
        fix_batch_header(&mut bytes, &SegmentHeader { salt, ..HEADER }, offset);
    }
    let Some(batch_header) = BatchHeader::peek(&bytes, salt, offset) else { return };
    let sections = bytes.get(BATCH_HEADER_LEN..batch_header.metadata_len());
    if !sections.is_some_and(|s| batch_header.is_plausible(s))
        || !batch_header.is_crc_valid(&bytes, salt, offset)
    {
        return;
    }
    for format in [Format::SingleLog, Format::Groups] {
        let intact = format.verify_bodies(Mode::Plain, &batch_header, &bytes).is_ok();
        assert!(!intact || batch_header.len() <= bytes.len(), "a verified batch exceeds the input");
        let changes = format.changes(&batch_header, &bytes);
        let state = format.state(&batch_header, &bytes);
        // The multi-group format also has rules for the combination of sections.
        if intact && format == Format::SingleLog {
            let decodes = changes.is_ok()
                && state.is_ok() == is_state(&bytes[BATCH_HEADER_LEN..batch_header.metadata_len()]);
            assert!(decodes, "a verified batch failed to decode");
        }
        let _ = format.bad_bodies(Mode::Plain, &batch_header, &bytes);
        if intact {
            copy_batch(&bytes);
        }
        let region = Region {
            bytes: bytes.clone().into(),
            base: offset,
            recent_from: u64::MAX,
            salt,
            format,
            mode: Mode::Plain,
            group: 0,
        };
        let bounds = RowBounds { end: u64::MAX, seq_max: u64::MAX };
        for index in [0, 1, u64::MAX - 1] {
            let _ = (region.find(offset, index, bounds), region.find_refill(offset, index));
        }
    }
}

/// Copies a verified batch as a repair does, which decompresses all of its blocks.
fn copy_batch(bytes: &[u8]) {
    let wanted = |_, section: &Section<'_>| !matches!(section, Section::State(_));
    for compressor in [None, Some(&BlockCompressor::default())] {
        let Some((copy, _)) = filter_sections(bytes, compressor, wanted) else { continue };
        assert!(copy.len() <= 255 * bytes.len(), "decompression exceeded its bound");
        assert!(Format::Groups.is_decodable(Mode::Plain, &copy), "the copy is malformed");
    }
}

/// Opens a log whose only segment file contains `data`.
pub fn segment(data: &[u8]) {
    let mut bytes = data.to_vec();
    if fixes_checksums(data) {
        fix_segment_checksums(&mut bytes);
    }
    let Ok(header) = SegmentHeader::decode(bytes.get(..8192).unwrap_or(&bytes)) else { return };
    let Some(sim) = empty_disk() else { return };
    sim.write_file(Dir::Root, &segment_name(header.id), &bytes);
    let options = Options::new().background(false).segment_size(64 << 10);
    for on_damage in [OnDamage::Refuse, OnDamage::Faulty] {
        let fs: Arc<dyn Fs> = Arc::new(sim.kill_image());
        let options = options.clone().on_damage(on_damage);
        let Ok((log, _)) = Log::open_on(Arc::clone(&fs), options.clone()) else { continue };
        let range = read(&log);
        drop(log);
        let again = Log::open_on(Arc::clone(&fs), options.clone());
        let again = again.ok().map(|(log, _)| read(&log));
        assert_eq!(again, Some(range), "reopening changed the index range");
        if header.format == Format::Groups {
            let (groups, _) =
                Groups::open_on(fs, options).expect("a log that opened also opens as groups");
            for info in groups.list().into_iter().take(READ_MAX) {
                // Two groups in fuzzed input may have the same key, so the lookup may fail.
                let _ = groups.get(info.key).map(|log| read(&log));
            }
        }
    }
}

/// Reads entries of `log` by index and by iterator. Returns its index range, `(first, next)`.
fn read(log: &Log) -> (u64, u64) {
    let first = log.first_log_index();
    let next = log.next_log_index();
    for index in (first..next).take(READ_MAX) {
        match log.at(index) {
            Ok(entry) => assert_eq!(Some(entry.id), log.id_at(index).ok(), "at {index}"),
            Err(Error::Faulty { id }) => assert_eq!(id.index, index, "wrong faulty entry"),
            Err(e) => panic!("entry {index} of a log that was opened: {e}"),
        }
    }
    for entry in log.entries(first..next, 1 << 20).take(READ_MAX) {
        let _ = entry.map(|entry| assert!((first..next).contains(&entry.index()), "out of range"));
    }
    (first, next)
}

/// Decodes `data` as an index file.
pub fn index(data: &[u8]) {
    let mut bytes = data.to_vec();
    let Some(end) = prefix_len(&bytes, bytes.len() as u64) else { return };
    if fixes_checksums(data) {
        let crc = crc32fast::hash(&bytes[..end - 4]);
        LE::write_u32(&mut bytes[end - 4..end], crc);
    }
    let Some((identity, groups)) = decode_index(&bytes) else { return };
    let format = if bytes[8] == 1 { Format::SingleLog } else { Format::Groups };
    let decoded = decode_index(&IndexContents::of(format, groups.clone()).encode(&identity));
    assert_eq!(decoded, Some((identity, groups.clone())), "the index did not round-trip");
    for (_, contents) in groups {
        check_lookups(contents, bytes.len());
    }
}

/// Decodes a whole index file, omitting the groups whose rows are invalid.
fn decode_index(bytes: &[u8]) -> Option<(SegmentIdentity, Vec<(GroupNumber, SegmentIndex)>)> {
    let len = bytes.len() as u64;
    let file = IndexFile::decode(&bytes[..prefix_len(bytes, len)?], len)?;
    let with_rows = |GroupListing { number, index, rows }| {
        Some((number, SegmentIndex { rows: rows.read_from_file(bytes)?, ..index }))
    };
    Some((file.identity, file.groups.into_iter().filter_map(with_rows).collect()))
}

/// Builds an entry index from a decoded index file of `len` bytes and checks lookups in it.
fn check_lookups(contents: SegmentIndex, len: usize) {
    let Some(segments) = segments() else { return };
    let next = contents.next;
    let first = contents.rows.first().map_or(next, |row| row.first);
    let indexes: Vec<u64> = contents.rows.iter().map(|row| row.first).collect();
    let [sealed, active] = segments;
    let mut builder = EntryIndexBuilder::new(u64::MAX);
    builder.add(&sealed, contents, None);
    let entry_index = builder.build(active);
    let _ = entry_index.covers(first, next);
    for index in indexes {
        let location = entry_index.find(index, next).ok().flatten();
        assert!(location.is_some_and(|s| s.row.first <= index && index < s.next), "row of {index}");
        let _ = (entry_index.id(index), entry_index.refill_location(index));
    }
    let locations = entry_index.row_locations(first, next).map_or(0, |locations| locations.len());
    assert!(locations <= len / 16, "more locations than rows");
}

/// Creates a simulated disk with the directories of a log and no files.
fn empty_disk() -> Option<SimFs> {
    let sim = SimFs::new(1);
    sim.make_dirs().ok().map(|()| sim)
}

/// Creates two empty segments for an entry index to refer to.
fn segments() -> Option<[Arc<Segment>; 2]> {
    let file = empty_disk()?.create(Dir::Tmp, "x").ok()?;
    let segment = |id| {
        let header = SegmentHeader { id, ..HEADER };
        Arc::new(Segment::new(header, Arc::clone(&file), "x".into(), 0, 0))
    };
    Some([segment(1), segment(2)])
}

/// Decodes `data` as an envelope, then encodes it as a payload, in each mode that the build has.
pub fn envelope(data: &[u8]) {
    static CODECS: OnceLock<Vec<Codec>> = OnceLock::new();
    let log_id = HEADER.log_id;
    let id = EntryId::new(7, 2);
    let codecs = CODECS.get_or_init(|| {
        let keys = [Arc::default(), MasterKey::generate().into_iter().collect()];
        let create = |keys| {
            Codec::create(
                &Settings {
                    keys,
                    compression: true,
                    creates_envelopes: true,
                    ..Settings::default()
                },
                log_id,
            )
            .ok()
        };
        keys.into_iter().filter_map(create).collect()
    });
    let _ = KeyBlock::decode(data);
    // The last byte is a flag in the other targets, so mutated inputs often have one byte too many.
    let bytes = Bytes::copy_from_slice(data);
    let inputs = [bytes.slice(..data.len().saturating_sub(1)), bytes];
    for (codec, input) in codecs.iter().flat_map(|codec| inputs.iter().map(move |i| (codec, i))) {
        let mut decoder = codec.decoder();
        let is_encrypted = codec.mode() == Mode::Encrypted;
        if let Ok(payload) = decoder.entry(log_id, id, input, None) {
            assert!(!is_encrypted, "a forged entry was accepted");
            assert!(payload.len() <= 255 * input.len(), "decompression exceeded its bound");
        }
        let slot = codec.decrypt(Context::slot(log_id, 1, false), input);
        assert!(!is_encrypted || slot.is_err(), "a forged slot was accepted");
        let stored = codec.encode_entry(log_id, &Entry::with_id(id, input.clone()));
        let stored = stored.expect("the system provides random bytes");
        let envelope = stored.envelope;
        let checksum = stored.checksum;
        let decoded = decoder.entry(log_id, id, &envelope, Some(checksum));
        assert_eq!(decoded.as_ref(), Ok(input), "the payload did not round-trip");
    }
}

/// Verifies and reads `data` as a snapshot file.
pub fn snapshot(data: &[u8]) {
    let mut bytes = data.to_vec();
    let log_id = LogId(*b"0123456789abcdef");
    if fixes_checksums(data) && bytes.len() >= 104 {
        bytes[40..56].copy_from_slice(&log_id.0);
        let crc = crc32fast::hash(&bytes[..100]);
        LE::write_u32(&mut bytes[100..104], crc);
    }
    let Some(words) = bytes.get(56..80) else { return };
    let word = |at| LE::read_u64(&words[at..at + 8]);
    let id = EntryId { index: word(0), term: word(8), tag: word(16) };
    let Some(sim) = empty_disk() else { return };
    sim.write_file(Dir::Snapshots, &snapshot_name(id.index, id.term), &bytes);
    // An encrypted file is verified without its key.
    let _ = SnapshotReader::open(&sim, log_id, &snapshot_name(id.index, id.term))
        .and_then(|mut reader| reader.verify());
    let store = SnapshotStore::new(Arc::new(sim), log_id, &Options::new());
    let verified = store.verify(id).is_ok();
    let read = store.open(id).and_then(|mut reader| {
        let mut payload = Vec::new();
        let read = std::io::Read::read_to_end(&mut reader, &mut payload);
        assert!(payload.len() <= bytes.len(), "the payload is longer than the file");
        read.map_err(|e| Error::io("read", "snapshot", e))
    });
    assert!(!verified || read.is_ok(), "a verified snapshot is unreadable: {read:?}");
    let _ = store.list();
}

/// Corrupts a valid log directory, one fault per eight bytes of `data`, then runs verify, dump,
/// diff and repair planning on it. If the log still opens, verify must report the same index range.
pub fn directory(data: &[u8]) {
    /// The maximum number of faults.
    const STEPS: usize = 24;
    let Some(intact) = intact_log() else { return };
    let disk = intact.kill_image();
    for step in data.as_chunks::<8>().0.iter().take(STEPS) {
        inject_fault(&disk, *step);
    }
    let reports = [true, false].map(|quick| {
        let options = VerifyOptions::new().quick(quick).threads(1);
        verify(&disk, options, &mut |_| {})
    });
    let mut rows = 0_u64;
    let _ = dump(&disk, &DumpOptions::default(), &mut |_| {
        rows += 1;
        assert!(rows < 1 << 16, "too many rows for the input size");
        ControlFlow::Continue(())
    });
    if let Ok(window) = LiveEntries::new(&disk) {
        let mut next = window.span().map_or(0, |(first, _)| first);
        let _ = window.entries(&disk, 0..=u64::MAX, &mut |row| {
            let (first, last) = match row {
                LiveItem::Entry(entry) => (entry.id.index, entry.id.index),
                LiveItem::Missing(span, _) => span,
            };
            assert!(first == next && last >= first, "expected {next}, got {first}..={last}");
            next = last.saturating_add(1);
            ControlFlow::Continue(())
        });
    }
    let _ = diff(&[&disk as &dyn Fs, intact], None, &[]);
    for replica in [None, Some(intact as &dyn Fs)] {
        let _ = plan(&disk, &RepairOptions { replica, ..RepairOptions::default() });
    }
    let options = Options::new().background(false).segment_size(32 << 10);
    if let Ok((log, opened)) = Log::open_on(Arc::new(disk.kill_image()), options) {
        for report in reports {
            let window = report.map(|report| report.summary.window);
            assert_eq!(window.ok().flatten(), Some(opened.window), "verify disagrees: {opened}");
        }
        drop(log);
    }
}

/// Returns a closed log of three segments with entries, votes, a truncation, a trim and a snapshot.
fn intact_log() -> Option<&'static SimFs> {
    static INTACT: OnceLock<Option<SimFs>> = OnceLock::new();
    let make = || -> crate::Result<SimFs> {
        let disk = SimFs::new(4);
        let options = Options::new().background(false).segment_size(32 << 10);
        let mut log = Log::create_on(Arc::new(disk.clone()), options)?;
        for index in 1..=50_u64 {
            let term = 1 + index / 20;
            log.save_hard_state(crate::HardState { term, vote: Some(1), commit: index / 2 })?;
            log.append(&[crate::Entry::new(index, term, vec![7; 900])])?;
            // DURABILITY: only needed so that later batch headers record this batch as durable.
            log.sync()?;
        }
        let mut snapshot = log.snapshots().begin(EntryId::new(9, 1), b"about")?;
        // `commit` reports a failed write.
        let _ = std::io::Write::write_all(&mut snapshot, &[5; 3000]);
        let mark = snapshot.commit()?;
        log.mark_snapshot(mark)?;
        log.trim_prefix(10)?;
        log.trim_tail(45)?;
        log.append(&[crate::Entry::new(45, 4, vec![8; 90])])?;
        log.close()?;
        Ok(disk)
    };
    INTACT.get_or_init(|| make().ok()).as_ref()
}

/// Injects one fault. `step` selects its kind, the file, the offset and the length.
fn inject_fault(disk: &SimFs, step: [u8; 8]) {
    const VALUES: [u64; 8] = [0, 1, 2, 1 << 16, 1 << 31, 1 << 40, u64::MAX - 1, u64::MAX];
    let mut files = Vec::new();
    for dir in [Dir::Root, Dir::Snapshots] {
        files.extend(disk.names(dir).into_iter().filter(|name| name != "LOCK").map(|n| (dir, n)));
    }
    let file = |pick: u8| files.get(usize::from(pick) % files.len().max(1));
    let (Some((dir, name)), Some(other)) = (file(step[1]), file(step[2])) else { return };
    let mut bytes = disk.read_file(*dir, name).unwrap_or_default();
    let len = bytes.len() as u64;
    // Half of the offsets fall among the first batches, where most of the structure is.
    let far = u64::from(LE::read_u16(&step[3..5]));
    let at = if far & 1 == 0 { far * 4 } else { BATCHES_OFFSET + far / 2 };
    let at = at.min(len.saturating_sub(1));
    let to = (at + u64::from(LE::read_u16(&step[5..7])).max(1)).min(len);
    let value = VALUES[usize::from(step[7] >> 1) % VALUES.len()];
    match step[0] % 10 {
        _ if len == 0 => disk.write_file(*dir, name, &step),
        0 => disk.flip_bit(*dir, name, at, u32::from(step[7] & 7)),
        1 => disk.zero(*dir, name, at..to),
        2 => disk.garble(*dir, name, at..to, u64::from(step[7])),
        3 => disk.truncate_file(*dir, name, at),
        4 => disk.remove_file(*dir, name),
        5 => disk.swap_files((*dir, name), (other.0, &other.1)),
        6 => disk.write_file(other.0, &other.1, &bytes),
        7 => disk.write_file(Dir::Root, &segment_name(u64::from(step[7])), &bytes),
        // Overwrite a field with a boundary value and recompute the header checksums.
        8 | 9 => {
            let at = usize::try_from(at & !7).unwrap_or(0);
            let at = if step[0] % 10 == 8 { (at % HEADER_LEN) & !7 } else { at };
            for at in [Some(at), (at < HEADER_LEN).then_some(at + 4096)].into_iter().flatten() {
                if let Some(field) = bytes.get_mut(at..at + 8) {
                    LE::write_u64(field, value);
                }
            }
            fix_segment_checksums(&mut bytes);
            disk.write_file(*dir, name, &bytes);
        }
        _ => {}
    }
}

fn fixes_checksums(data: &[u8]) -> bool {
    data.last().is_some_and(|last| last & 1 == 1)
}

/// Limits the sections length to the input, then recomputes the header's magic, CRC and digest.
fn fix_batch_header(bytes: &mut [u8], segment: &SegmentHeader, offset: u64) {
    let available = u32::try_from(bytes.len() - BATCH_HEADER_LEN).unwrap_or(u32::MAX);
    let sections_len = LE::read_u32(&bytes[8..12]);
    LE::write_u32(&mut bytes[8..12], sections_len % (available + 1));
    let seq = LE::read_u64(&bytes[16..24]);
    let durable = LE::read_u64(&bytes[24..32]);
    let marker = bytes[32] & 1 == 1;
    let batch = BatchHeader::peek_any(bytes).and_then(|header| bytes.get(..header.len()));
    let digest = batch.map_or(0, |batch| segment.digest(&[batch]));
    let salt = segment.salt;
    complete_header(bytes, HeaderParams { salt, offset, seq, durable, marker, digest });
}

/// Recomputes the CRCs of the segment header and of every batch header with a valid magic.
fn fix_segment_checksums(bytes: &mut [u8]) {
    for at in [0, usize::try_from(PAGE).unwrap_or(0)] {
        if let Some(copy) = bytes.get_mut(at..at + HEADER_LEN) {
            let crc = crc32fast::hash(&copy[..128]);
            LE::write_u32(&mut copy[128..132], crc);
        }
    }
    let Ok(header) = SegmentHeader::decode(bytes) else { return };
    let mut at = usize::try_from(BATCHES_OFFSET).unwrap_or(usize::MAX);
    while let Some(rest) = bytes.get_mut(at..).filter(|rest| rest.len() >= BATCH_HEADER_LEN) {
        let offset = at as u64;
        let batch_header = BatchHeader::peek(rest, header.salt, offset);
        if batch_header.is_some_and(|found| found.metadata_len() <= rest.len()) {
            fix_batch_header(rest, &header, offset);
        }
        at += 8;
    }
}
