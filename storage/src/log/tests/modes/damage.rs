//! Destroyed and forged envelopes.

use std::ops::Range;

use super::*;
use crate::{
    batch::{HeaderParams, Section, complete_header, crc, digest},
    entry::FaultyEntry,
    error::Reason,
    layout::segment_name,
    segment::{
        file::SegmentFile,
        header::BATCHES_OFFSET,
        scan::{Scan, ScanStep},
    },
};

/// A stored payload or slot value: its group, and its index or key.
#[derive(Clone, Copy)]
enum Body {
    Entry(u32, u64),
    Slot(u32, u64),
}

impl Body {
    fn range_in(self, group: u32, section: &Section<'_>) -> Option<Range<usize>> {
        match (self, section) {
            (Self::Entry(number, _) | Self::Slot(number, _), _) if number != group => None,
            (Self::Entry(_, index), Section::Entries(run) | Section::Rewrite(run)) => {
                let i = u32::try_from(index.checked_sub(run.first.index)?).ok()?;
                (i < run.count).then(|| run.payload(i).0)
            }
            (Self::Entry(_, index), Section::Refill { id, body, .. }) => {
                (id.index == index).then(|| body.clone())
            }
            (Self::Slot(_, key), Section::Meta(slot)) => {
                (slot.key == key).then(|| slot.body.clone())
            }
            _ => None,
        }
    }

    /// Modifies the last copy in `segment`, and returns its old bytes. With `fixes_crcs`, the batch
    /// remains valid.
    fn edit(self, fs: &SimFs, segment: u64, fixes_crcs: bool, edit: impl Fn(&mut [u8])) -> Vec<u8> {
        let file = SegmentFile::open(fs, segment).unwrap();
        let context = file.read_context(None);
        let (mut scan, mut last) =
            (Scan::new(&*file.file, context, BATCHES_OFFSET, file.header.first_seq()), None);
        while let (ScanStep::Batch(at), bytes) = scan.next().unwrap() {
            let sections = context.format.sections(&at.header, bytes).flatten();
            let found = sections.filter_map(|found| self.range_in(found.number, &found.body));
            last = found.last().map(|range| (at, range)).or(last);
        }
        let (at, range) = last.expect("the segment holds the body");
        let mut all = fs.read_file(Dir::Root, &segment_name(segment)).unwrap();
        let batch = &mut all[usize::try_from(at.offset).unwrap()..];
        let old = batch[range.clone()].to_vec();
        edit(&mut batch[range.clone()]);
        if fixes_crcs {
            let [before, after] = [&old, &batch[range]].map(|body| crc::hash(body).to_le_bytes());
            let field = batch.windows(4).position(|found| found == before).unwrap();
            batch[field..field + 4].copy_from_slice(&after);
            let (salt, offset, marker) = (context.salt, at.offset, at.header.is_marker());
            let (seq, durable) = (at.header.seq, at.header.durable);
            let digest = digest::of(salt, &[&batch[..at.header.len()]]);
            complete_header(batch, HeaderParams { salt, offset, seq, durable, marker, digest });
        }
        fs.write_file(Dir::Root, &segment_name(segment), &all);
        old
    }

    /// Does as much damage as leaves the other bodies of the batch usable.
    fn destroy(self, fs: &SimFs, segment: u64) {
        match SegmentFile::open(fs, segment).unwrap().header.mode() {
            Mode::Encrypted => self.edit(fs, segment, false, |envelope| envelope.fill(0xee)),
            _ => self.edit(fs, segment, false, |body| body[0] = !body[0]),
        };
    }

    fn forge(self, fs: &SimFs, segment: u64) {
        self.edit(fs, segment, true, |envelope| envelope[2] ^= 1);
    }
}

/// Checks that `good` is the only faulty entry, and that only its original payload restores it.
fn assert_only_refilled_by(log: &mut Log, good: &Entry) {
    assert!(matches!(log.at(good.index()), Err(Error::Faulty { .. })));
    assert_eq!(log.faulty_entries(), [FaultyEntry::new(good.id, Some(crc::hash(&good.payload)))]);
    let wrong = Entry::with_id(good.id, entry(99, 1, good.payload.len()).payload);
    for refused in [log.refill(&wrong), log.write(Batch::new().refill(wrong.clone()))] {
        assert!(matches!(refused, Err(Error::Invalid(InvalidBatch::OtherBytes(_)))), "{refused:?}");
    }
    log.refill(good).unwrap();
    assert_eq!((log.at(good.index()).unwrap(), log.faulty_entries()), (good.clone(), Vec::new()));
}

/// Returns options that replace master key 1 with 2, and options with only the new key.
fn rotation(options: &Options) -> [Options; 2] {
    let is_encrypted = options.mode() == Mode::Encrypted;
    [&[2, 1][..], &[2]].map(|keys| if is_encrypted { with_keys(keys) } else { options.clone() })
}

#[test]
fn refill_rejects_wrong_bytes_after_an_envelope_and_then_its_refill_are_destroyed() {
    for options in envelope_modes() {
        let (fs, mut log) = create(&options);
        let entries: Vec<_> = (1..=3).map(|index| entry(index, 1, 700)).collect();
        log.append(&entries).unwrap();
        for options in rotation(&options) {
            let segment = log.incarnation();
            log.close().unwrap();
            Body::Entry(0, 2).destroy(&fs, segment);
            let report;
            (log, report) = Log::open_on(fs.clone(), options).unwrap();
            assert_eq!(report.faulty, [entries[1].id]);
            assert_only_refilled_by(&mut log, &entries[1]);
            assert_entries(&log, &entries);
        }
    }
}

#[test]
fn refill_rejects_wrong_bytes_after_rewrites_and_a_key_rotation() {
    for options in envelope_modes().into_iter().chain([plain()]) {
        let fs = Arc::new(SimFs::new(1));
        let groups = Groups::create_on(fs.clone(), options.clone()).unwrap();
        let [mut idle, mut busy] = groups.add_all([1, 2]).unwrap().try_into().unwrap();
        let entries: Vec<_> = (1..=3).map(|index| entry(index, 1, 700)).collect();
        idle.append(&entries).unwrap();
        idle.rotate_now().unwrap();
        groups.carry_now().unwrap();
        let damaged = idle.incarnation();
        for _ in 0..9 {
            // Slots are never compressed, so they fill the segments in every mode.
            (0..12).for_each(|_| _ = busy.save_meta(1, Class::Ordered, &[7; 4000]).unwrap());
            busy.rotate_now().unwrap();
        }
        Body::Entry(1, 2).destroy(&fs, damaged);
        groups.engine.wal().clear_caches();
        (0..12).for_each(|_| busy.reclaim().unwrap());
        assert!(!fs.names(Dir::Root).contains(&segment_name(damaged)), "the payload was abandoned");
        drop((idle, busy));
        groups.close().unwrap();
        let [both, new] = rotation(&options);
        let (groups, _) = Groups::open_on(fs.clone(), both).unwrap();
        // Rewrite the entry once more, now from the section without a payload.
        while groups.list()[0].oldest.is_some() {
            groups.carry_now().unwrap();
        }
        groups.default_log().unwrap().rotate_now().unwrap();
        groups.close().unwrap();
        let (groups, _) = Groups::open_on(fs.clone(), new).unwrap();
        let mut idle = groups.get(1).unwrap();
        assert_only_refilled_by(&mut idle, &entries[1]);
        assert_entries(&idle, &entries);
    }
}

#[test]
fn an_invalid_envelope_with_a_valid_crc_is_a_faulty_entry_and_not_a_torn_write() {
    for options in envelope_modes() {
        let (fs, mut log) = create(&options);
        let entries = [entry(1, 1, 700), entry(2, 1, 700)];
        log.append(&entries).unwrap();
        // No marker proves the batch durable, so a CRC mismatch would be taken for a torn write.
        drop(log);
        Body::Entry(0, 2).forge(&fs, 1);
        let refusing = options.clone().on_damage(OnDamage::Refuse);
        let (log, report) = Log::open_on(fs.clone(), refusing).unwrap();
        assert!(report.is_clean() && report.window == (1, 3), "{report}");
        let read: Vec<_> = log.entries(1..3, u64::MAX).collect();
        let [Ok(_), Err(Error::Corrupt(damage))] = &read[..] else { panic!("{read:?}") };
        assert_eq!((damage.reason, damage.indexes), (Reason::Envelope, Some((2, 2))));
        log.close().unwrap();
        // Whatever changed the envelope and its CRC may have changed its checksum as well.
        let (mut log, _) = Log::open_on(fs, options).unwrap();
        assert!(matches!(log.at(2), Err(Error::Faulty { .. })));
        assert_eq!(log.faulty_entries(), [FaultyEntry::new(entries[1].id, None)]);
        log.refill(&entries[1]).unwrap();
        assert_entries(&log, &entries);
    }
}

#[test]
fn an_envelope_is_valid_only_for_its_own_group_and_index() {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(fs.clone(), with_keys(&[1])).unwrap();
    for mut log in groups.add_all([1, 2]).unwrap() {
        log.append(&[entry(1, 1, 50), entry(2, 1, 50)]).unwrap();
    }
    let segment = groups.default_log().unwrap().incarnation();
    groups.close().unwrap();
    let envelope = Body::Entry(1, 1).edit(&fs, segment, true, |_| {});
    for other in [Body::Entry(1, 2), Body::Entry(2, 1)] {
        other.edit(&fs, segment, true, |own| own.copy_from_slice(&envelope));
    }
    let (groups, _) = Groups::open_on(fs, with_keys(&[1])).unwrap();
    let readable = |log: Log| [1, 2].map(|index| log.at(index).is_ok());
    assert_eq!(
        [1, 2].map(|key| readable(groups.get(key).unwrap())),
        [[true, false], [false, true]]
    );
}

#[test]
fn an_invalid_slot_envelope_stops_a_single_log_and_changes_nothing() {
    let (fs, mut log) = create(&with_keys(&[1]));
    log.save_meta(5, Class::Ordered, b"older").unwrap();
    log.save_meta(5, Class::Ordered, b"newer").unwrap();
    log.close().unwrap();
    Body::Slot(0, 5).forge(&fs, 1);
    let damage = keys::refusal(&fs, with_keys(&[1]));
    assert!(matches!(&damage, Error::Corrupt(damage) if damage.reason == Reason::Envelope));
}

#[test]
fn an_invalid_slot_envelope_stops_only_its_group() {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(fs.clone(), with_keys(&[1])).unwrap();
    for mut log in groups.add_all([1, 2]).unwrap() {
        log.save_meta(5, Class::Promise, b"older").unwrap();
        log.save_meta(5, Class::Promise, b"newer").unwrap();
    }
    let segment = groups.default_log().unwrap().incarnation();
    groups.close().unwrap();
    Body::Slot(2, 5).forge(&fs, segment);
    for _ in 0..3 {
        let (groups, report) = Groups::open_on(fs.clone(), with_keys(&[1])).unwrap();
        assert_eq!(groups.get(1).unwrap().meta(5).unwrap(), "newer");
        assert!(matches!(groups.get(2), Err(Error::Corrupt(_))), "{report}");
        groups.close().unwrap();
    }
    assert!(fs.names(Dir::Quarantine).contains(&segment_name(segment)));
}

#[test]
fn damage_in_a_long_batch_header_is_neither_returned_nor_rewritten() {
    const TERM: u64 = 0x1234_5678;
    // In every mode, the header of this batch is longer than 16 KiB.
    let len = |index| if index == 2 { 700 } else { 0 };
    let entries: Vec<_> = (1..=2100).map(|index| entry(index, TERM, len(index))).collect();
    let first_id = [1, TERM].map(u64::to_le_bytes).concat();
    for options in envelope_modes().into_iter().chain([plain()]) {
        for field in ["index", "term", "checksum"] {
            let fs = Arc::new(SimFs::new(1));
            let groups = Groups::create_on(fs.clone(), options.clone()).unwrap();
            let mut log = groups.add(1).unwrap();
            log.append(&entries).unwrap();
            let name = segment_name(log.incarnation());
            log.rotate_now().unwrap();
            let checksum = log.entries(2..3, 0).stored().next().unwrap().unwrap().checksum;
            let file = fs.read_file(Dir::Root, &name).unwrap();
            let find = |bytes: &[u8]| file.windows(bytes.len()).position(|at| at == bytes).unwrap();
            let at = match field {
                "index" => find(&first_id),
                "term" => find(&first_id) + 8,
                _ => find(&checksum.0[..log.mode().checksum_len().max(4)]),
            };
            fs.flip_bit(Dir::Root, &name, at as u64, 0);
            groups.engine.wal().clear_caches();
            groups.carry_now().unwrap();
            let (read, good) = (log.at(2), &entries[1]);
            let is_faulty = matches!(read, Err(Error::Faulty { id }) if id == good.id);
            assert!(is_faulty, "{field} in mode {}: {read:?}", log.mode());
            log.refill(good).unwrap();
            assert_eq!(log.at(2).unwrap(), *good);
        }
    }
}

/// An open does not authenticate the entries of the newest segment.
#[test]
fn a_forged_entry_in_the_active_segment_stays_listed_after_restarts() {
    let options = with_keys(&[1]);
    let (fs, mut log) = create(&options);
    log.append(&[entry(1, 1, 100)]).unwrap();
    log.save_vote(1, 1).unwrap();
    log.sync().unwrap();
    Body::Entry(0, 1).forge(&fs, log.incarnation());
    log.wal().clear_caches();
    assert!(log.at(1).is_err());
    for _ in 0..2 {
        log.close().unwrap();
        log = Log::open_on(fs.clone(), options.clone()).unwrap().0;
        assert_eq!(log.faulty_entries().len(), 1);
    }
}
