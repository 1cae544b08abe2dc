//! Packed batches on every read path, through damage, and in the accounting of disk space.

use std::sync::Arc;

use hardlog_effort::payloads::Payloads;

use super::{assert_entries, create, entry, plain};
use crate::{
    Batch, Entry, Error, GroupBatch, Groups, HardState, Log, Mode,
    batch::{BatchHeader, Format, HeaderParams, complete_header, crc, digest, packed::Blocks},
    fs::{
        Dir,
        sim::{Model, Rng, SimFs},
    },
    inspect::{self, Outcome, VerifyOptions},
    layout::segment_name,
    options::ReadMode,
    segment::{
        file::SegmentFile,
        walk::{WalkChecks, WalkEvent},
    },
};

/// Returns an entry of any length that may or may not compress.
fn random_entry(payloads: &Payloads, rng: &mut Rng, index: u64, term: u64) -> Entry {
    let len = [0, 20, 300, 300, 300, 2500, 9000, 20_000][rng.below(8)];
    Entry::new(index, term, payloads.of_len(rng.next_u64(), len))
}

/// Returns the offset and the bytes of the first batch of a segment that has blocks.
fn batch_with_blocks(fs: &SimFs, segment: u64) -> (u64, Vec<u8>) {
    let mut found = None;
    let file = SegmentFile::open(fs, segment).unwrap();
    let walked = file.walk(None, WalkChecks::Basic, |event| {
        if let WalkEvent::Batch(at, bytes, _) = event
            && !Blocks::of(bytes).is_empty()
        {
            found.get_or_insert((at.offset, bytes.to_vec()));
        }
        std::ops::ControlFlow::Continue(())
    });
    walked.unwrap();
    found.expect("the segment has a batch with blocks")
}

#[test]
fn interleaved_groups_read_back_through_truncations_rewrites_and_reopens() {
    for (seed, read_mode) in (0..6).zip([ReadMode::default(), ReadMode::Mapped].into_iter().cycle())
    {
        let rng = &mut Rng::new(seed);
        let payloads = Payloads::colliding(seed);
        let fs = Arc::new(SimFs::new(seed));
        let options = plain().segment_size(256 << 10).recent_max(64 << 10).read_mode(read_mode);
        let mut groups = Groups::create_on(fs.clone(), options.clone()).unwrap();
        drop(groups.add_all(0..5).unwrap());
        let mut model = vec![Vec::new(); 5];
        for term in 1..=24 {
            let mut batch = GroupBatch::new();
            for (key, entries) in (0..).zip(&mut model) {
                entries.truncate(entries.len().saturating_sub(rng.below(3)));
                let first = entries.len();
                let count = 1 + rng.below(4);
                entries.extend(
                    (first..first + count)
                        .map(|at| random_entry(&payloads, rng, at as u64 + 1, term)),
                );
                batch.replace_tail(key, entries[first..].to_vec());
            }
            groups.writer().write(&batch).unwrap();
            if rng.below(6) == 0 {
                groups.default_log().unwrap().rotate_now().unwrap();
                groups.carry_now().unwrap();
            }
            let live_bytes =
                |groups: &Groups| (0..5).map(|key| groups.get(key).unwrap().live_bytes()).collect();
            if term % 3 == 0 {
                let before: Vec<u64> = live_bytes(&groups);
                groups.close().unwrap();
                (groups, _) =
                    Groups::open_on(fs.clone(), options.clone().compression(term % 9 > 0)).unwrap();
                assert_eq!(live_bytes(&groups), before, "seed {seed}, term {term}");
                let log = groups.default_log().unwrap();
                for segment in log.wal().sealed_segments() {
                    log.wal().scrub(&segment, u64::MAX).unwrap();
                }
            }
            let key = rng.below(5);
            assert_entries(&groups.get(key as u64).unwrap(), &model[key]);
        }
        assert_eq!(groups.mode(), Mode::Compressed);
    }
}

/// A read decompressed only the start of a block, ignored the decoder's error, and trusted the CRC.
/// Records that end in their own CRC all have the same one, so it could return a neighbor.
#[test]
fn records_with_equal_crcs_in_a_shared_block_are_not_confused() {
    let rng = &mut Rng::new(1);
    let mut record = |index: u64| {
        let len = 200 + rng.below(800);
        let mut bytes = match rng.below(3) {
            0 => [&b"lease:"[..], &rng.next_u64().to_le_bytes()[..3]].concat(),
            1 => (0..len).map(|_| rng.next_u64().to_le_bytes()[0]).collect(),
            _ => vec![b'x'; len],
        };
        bytes.extend(crc::hash(&bytes).to_le_bytes());
        Entry::new(index, 1, bytes)
    };
    let model: Vec<Vec<_>> = (0..64).map(|_| (1..=40).map(&mut record).collect()).collect();
    let options = plain().segment_size(2 << 20).compression(true);
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    drop(groups.add_all(0..64).unwrap());
    for at in 0..40 {
        let mut batch = GroupBatch::new();
        for (key, entries) in (0..).zip(&model) {
            batch.replace_tail(key, [entries[at].clone()]);
        }
        groups.writer().write(&batch).unwrap();
    }
    for (key, entries) in (0..).zip(&model) {
        let log = groups.get(key).unwrap();
        for entry in entries {
            assert_eq!(log.at(entry.index()).unwrap(), *entry, "group {key}");
        }
    }
}

#[test]
fn a_large_batch_is_read_once_whether_in_pages_or_at_once() {
    let options = plain().segment_size(4 << 20).compression(true);
    let (fs, mut log) = create(&options);
    let entries: Vec<_> = (1..=4000).map(|index| entry(index, 1, 200)).collect();
    log.append(&entries).unwrap();
    log.rotate_now().unwrap();
    log.close().unwrap();
    let (log, _) = Log::open_on(fs.clone(), options).unwrap();
    let calls = fs.calls();
    assert!(log.entries(1..4001, u64::MAX).map(Result::unwrap).eq(entries.iter().cloned()));
    assert!(fs.calls() - calls < 12, "{} calls", fs.calls() - calls);
    for first in (1..4000).step_by(97) {
        let page = log.entries(first..4001, 10_000).map(Result::unwrap);
        assert!(
            page.eq(entries.iter().skip(usize::try_from(first).unwrap() - 1).take(50).cloned()),
            "{first}"
        );
    }
}

#[test]
fn a_damaged_block_makes_its_entries_faulty_until_they_are_refilled() {
    let options = plain().compression(true);
    let (fs, mut log) = create(&options);
    let entries: Vec<_> = (1..=12).map(|index| entry(index, 1, 2000)).collect();
    let hard_state = HardState { term: 1, vote: Some(2), commit: 12 };
    log.write(Batch::new().append(entries.clone()).save_hard_state(hard_state)).unwrap();
    log.close().unwrap();
    let (offset, bytes) = batch_with_blocks(&fs, 1);
    let second = Blocks::of(&bytes).iter().nth(1).unwrap();
    fs.flip_bit(Dir::Root, &segment_name(1), offset + second.stored.start as u64 + 9, 1);

    let (mut log, report) = Log::open_on(fs.clone(), options.clone()).unwrap();
    let lost = &entries[4..8];
    assert!(report.faulty.iter().eq(lost.iter().map(|entry| &entry.id)), "{report}");
    assert_eq!(log.hard_state(), hard_state);
    for entry in &entries {
        match log.at(entry.index()) {
            Err(Error::Faulty { id }) => assert!(id == entry.id && lost.contains(entry)),
            found => assert!(found.unwrap() == *entry && !lost.contains(entry)),
        }
    }
    assert!(log.refill(&entry(5, 1, 1999)).is_err(), "the checksum is still known");
    for entry in lost {
        log.refill(entry).unwrap();
    }
    assert_entries(&log, &entries);
    log.close().unwrap();
    assert_entries(&Log::open_on(fs, options.compression(false)).unwrap().0, &entries);
}

#[test]
fn a_block_that_was_wrong_before_its_checksum_is_found_by_a_read_and_by_verify() {
    let options = plain().compression(true);
    let (fs, mut log) = create(&options);
    log.append(&[entry(1, 1, 2000)]).unwrap();
    log.close().unwrap();
    let (offset, mut bytes) = batch_with_blocks(&fs, 1);
    let block = Blocks::of(&bytes).iter().next().unwrap();
    bytes[block.stored.start + 5] ^= 1;
    let forged = crc::hash(&bytes[block.stored]).to_le_bytes();
    let field = bytes.windows(4).position(|field| field == block.crc.to_le_bytes()).unwrap();
    bytes[field..field + 4].copy_from_slice(&forged);
    let header = BatchHeader::peek_any(&bytes).unwrap();
    let salt = SegmentFile::open(&*fs, 1).unwrap().header.salt;
    let BatchHeader { seq, durable, .. } = header;
    let digest = digest::of(salt, &[&bytes]);
    complete_header(&mut bytes, HeaderParams { salt, offset, seq, durable, marker: false, digest });
    assert!(Format::SingleLog.verify_bodies(Mode::Plain, &header, &bytes).is_ok());
    let mut file = fs.read_file(Dir::Root, &segment_name(1)).unwrap();
    file[usize::try_from(offset).unwrap()..][..bytes.len()].copy_from_slice(&bytes);
    fs.write_file(Dir::Root, &segment_name(1), &file);

    let report = inspect::verify(&*fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    assert_eq!(report.outcome(), Outcome::Damaged);
    let (log, _) = Log::open_on(fs, options).unwrap();
    assert!(matches!(log.at(1), Err(Error::Faulty { .. })));
}

/// An earlier release rejects the feature bit, so no crash may leave a packed batch without it.
#[test]
fn a_plain_log_has_the_feature_bit_before_its_first_packed_batch() {
    let (fs, mut log) = create(&plain());
    let entries = [entry(1, 1, 3000), entry(2, 1, 3000)];
    log.append(&entries[..1]).unwrap();
    log.close().unwrap();
    let expected = entries.clone();
    let mut rng = Rng::new(1);
    fs.on_step(move |fs, step| {
        for image in fs.crash_images(Model::Strict, 8, &mut rng) {
            let (log, report) = Log::open_on(Arc::new(image.fs), plain()).unwrap();
            let count = log.last_log_index().unwrap();
            assert!(count == 1 || report.mode == Mode::Compressed, "{step}");
            assert_entries(&log, &expected[..usize::try_from(count).unwrap()]);
        }
    });
    let (mut log, report) = Log::open_on(fs.clone(), plain().compression(true)).unwrap();
    assert_eq!((report.mode, log.mode()), (Mode::Compressed, Mode::Compressed));
    log.append(&entries[1..]).unwrap();
    assert!(log.live_bytes() < 3500);
    log.close().unwrap();
    fs.clear_hook();
    let (log, _) = Log::open_on(fs, plain()).unwrap();
    assert_eq!((log.mode(), log.last_log_index()), (Mode::Compressed, Some(2)));
}

#[test]
fn a_partly_trimmed_batch_counts_with_its_compressed_length() {
    let (_, mut log) = create(&plain().compression(true));
    log.append(&(1..=20).map(|index| entry(index, 1, 1000)).collect::<Vec<_>>()).unwrap();
    let whole = log.live_bytes();
    log.trim_prefix(11).unwrap();
    assert!((whole / 3..whole * 2 / 3).contains(&log.live_bytes()), "{whole}");
}

/// Counted with their plain length, the few live entries would seem to fill every segment.
#[test]
fn reclamation_follows_the_stored_size_of_the_live_entries() {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(fs.clone(), plain().compression(true)).unwrap();
    let mut logs = groups.add_all([1, 2]).unwrap();
    let rng = &mut Rng::new(1);
    let kept: Vec<_> = (1..=300).map(|index| entry(index, 1, 8000)).collect();
    for entry in &kept {
        let noise: Vec<u8> = (0..600).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        logs[0].append(std::slice::from_ref(entry)).unwrap();
        logs[1].append(&[Entry::new(entry.index(), 1, noise)]).unwrap();
        logs[1].trim_prefix(entry.index()).unwrap();
    }
    logs[0].reclaim().unwrap();
    let segments = fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count();
    assert!(segments <= 5, "{segments} segments hold {} bytes", logs[0].live_bytes());
    assert_entries(&logs[0], &kept);
}

/// Idle groups hold the oldest segment, so the disk stays full unless their entries are rewritten.
#[test]
#[ignore = "slow"]
fn a_rewrite_of_compressed_entries_fits_in_the_ballast() {
    const SEGMENT_LEN: u64 = 1 << 20;
    let rng = &mut Rng::new(1);
    let mut noise =
        |len| -> Vec<u8> { (0..len / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect() };
    // One command for many groups, and entries that shrink to a hundredth.
    for (group_count, entry_count, is_noise) in [(16, 1, true), (1, 50, false)] {
        let fs = Arc::new(SimFs::new(1));
        let options = plain().segment_size(SEGMENT_LEN).compression(true);
        let groups = Groups::create_on(fs.clone(), options).unwrap();
        drop(groups.add_all(0..=group_count).unwrap());
        let mut next = 1;
        let incarnation = || groups.default_log().unwrap().incarnation();
        let first = incarnation();
        while incarnation() == first {
            let payload = if is_noise { noise(504) } else { vec![0; 9000] };
            let entries = (next..next + entry_count).map(|at| Entry::new(at, 1, payload.clone()));
            let entries: Vec<_> = entries.collect();
            let mut batch = GroupBatch::new();
            for key in 1..=group_count {
                batch.replace_tail(key, entries.clone());
            }
            groups.writer().write(&batch).unwrap();
            next += entry_count;
        }
        fs.set_capacity(Some(12 * SEGMENT_LEN));
        let mut filler = groups.get(0).unwrap();
        while filler.append_commands(1, [noise(32 << 10)]).is_ok() {}
        filler.trim_prefix(filler.next_log_index()).unwrap();
        filler.sync().unwrap();
        filler.reclaim().unwrap();
        filler.append_commands(1, ["there is space again"]).unwrap();
        let idle = groups.get(group_count).unwrap();
        assert_eq!(idle.entries(1..next, u64::MAX).map(Result::unwrap).count() as u64, next - 1);
    }
}
