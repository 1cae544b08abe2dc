//! What the scrubber reads, and when.

mod snapshots;

use std::cell::Cell;

use super::{
    schedule::{RESCRUB_INTERVAL, RETRY_INTERVAL},
    *,
};
use crate::{
    Entry, Groups, Log, OnDamage, Options, fs::sim::SimFs, layout::SegmentId,
    segment::scan::test_segment::CountingFile,
};

impl Core {
    pub(crate) fn scrub(&self, segment: &Segment, rate: u64) -> Result<()> {
        Scrubber::new(self).scrub(segment, rate)
    }
}

impl Scrubber<'_> {
    fn scrub(&self, segment: &Segment, rate: u64) -> Result<()> {
        let (file, _) = self.open(segment).expect("the segment can be opened");
        self.scrub_file(segment, &*file, rate)
    }
}

fn entry(index: u64) -> Entry {
    Entry::new(index, 1, format!("payload {index:0>300}"))
}

/// Returns a reopened log whose entries 1 to 5 are in segment 1, one per batch.
fn reopened_log(fs: &SimFs) -> Log {
    let options = Options::new().segment_size(64 << 10).background(false);
    let options = options.on_damage(OnDamage::Faulty);
    let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    for index in 1..=5 {
        log.append(&[entry(index)]).unwrap();
        log.sync().unwrap();
    }
    log.rotate_now().unwrap();
    log.close().unwrap();
    Log::open_on(Arc::new(fs.clone()), options).unwrap().0
}

#[test]
fn damage_beneath_a_cached_page_makes_its_entry_faulty_until_it_is_refilled() {
    // The byte before a payload belongs to the batch's metadata.
    for distance in [0, 1] {
        let fs = SimFs::new(1);
        let mut log = reopened_log(&fs);
        let offset = payload_offset(&fs, 1, 3);
        fs.corrupt_below_cache(Dir::Root, &segment_name(1), offset - distance);

        log.scrub_now();
        let faulty: Vec<_> = log.faulty_entries().iter().map(|fault| fault.id).collect();
        assert_eq!(faulty, [entry(3).id], "{distance} bytes before the payload");
        log.refill(&entry(3)).unwrap();
        assert!(log.faulty_entries().is_empty());
        assert_eq!(log.at(3).unwrap(), entry(3));
    }
}

#[test]
fn a_lack_of_descriptors_postpones_the_scrub() {
    use crate::fs::sim::{Call, EMFILE, Effect, Fault, When};

    let fs = SimFs::new(1);
    let log = reopened_log(&fs);
    let segment = log.wal().sealed_segments().remove(0);
    fs.inject(Fault::once(When::Kind(Call::Open, fs.count(Call::Open)), Effect::Fail(EMFILE)));
    assert_eq!(Scrubber::new(log.wal()).scrub_and_report(&segment), Coverage::Postponed);
    assert!(!segment.is_suspect());
    assert_eq!(Scrubber::new(log.wal()).scrub_and_report(&segment), Coverage::Device);
}

#[test]
fn a_scrubber_keeps_no_segment_of_a_removed_group_open() {
    let options = Options::new().segment_size(64 << 10).background(false);
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    let mut log = groups.add(1).unwrap();
    log.append(&[entry(1)]).unwrap();
    let published = Arc::downgrade(&groups.engine.wal().logs()[1]);
    let _scrubber = Scrubber::new(groups.engine.wal());
    drop(log);
    groups.remove(1).unwrap();
    groups.default_log().unwrap().rotate_now().unwrap();
    assert_eq!(published.strong_count(), 0);
}

#[test]
fn a_slow_scrub_ends_when_its_segment_is_deleted() {
    let options = Options::new().segment_size(1 << 20).background(false);
    let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    log.append_commands(1, [vec![7; 200 << 10]]).unwrap();
    log.rotate_now().unwrap();
    let segment = log.wal().sealed_segments().remove(0);
    let scrubber = Scrubber::new(log.wal());
    std::thread::scope(|scope| {
        // At this rate, the first pause would last for days.
        let scrub = scope.spawn(|| scrubber.scrub(&segment, 1));
        std::thread::sleep(PAUSE / 2);
        segment.mark_unlinked().unwrap();
        scrub.join().unwrap().unwrap();
    });
}

#[test]
fn the_rate_also_limits_the_scrubs_of_small_segments() {
    let fs = SimFs::new(1);
    let mut log = reopened_log(&fs);
    log.append(&[entry(6)]).unwrap();
    log.rotate_now().unwrap();
    let sealed: Vec<_> = log.wal().sealed_segments().iter().map(|it| it.id()).collect();
    log.close().unwrap();
    for (id, index) in [(1, 3), (*sealed.last().unwrap(), 6)] {
        let offset = payload_offset(&fs, id, index);
        fs.corrupt_below_cache(Dir::Root, &segment_name(id), offset);
    }
    // At this rate, the second segment is due in hours.
    let options = Options::new().segment_size(64 << 10).on_damage(OnDamage::Faulty).scrub_rate(1);
    let (log, _) = Log::open_on(Arc::new(fs), options).unwrap();
    while log.faulty_entries().is_empty() {
        std::thread::sleep(PAUSE / 10);
    }
    std::thread::sleep(PAUSE);
    assert_eq!(log.faulty_entries().len(), 1);
}

#[test]
fn a_scrub_reads_each_byte_once() {
    for payload_len in [4000, 67_000, 140_000] {
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(2 << 20).background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        for _ in 0..1_000_000 / payload_len {
            log.append_commands(1, [vec![7; payload_len]]).unwrap();
        }
        log.rotate_now().unwrap();
        let segment = log.wal().sealed_segments().remove(0);
        let bytes = fs.read_file(Dir::Root, &segment_name(segment.id())).unwrap();
        let file = CountingFile { bytes, ..CountingFile::default() };
        Scrubber::new(log.wal()).scrub_file(&segment, &file, u64::MAX).unwrap();
        assert_eq!(file.read.into_inner(), segment.sealed().unwrap().len - BATCHES_OFFSET);
    }
}

/// Scrubs every segment that is due at `now`, and returns their IDs.
fn scrub_due(schedule: &mut Schedule, sealed: &[SegmentId], now: Instant) -> Vec<SegmentId> {
    let mut scrubbed = Vec::new();
    while let Some(&id) = schedule.next_due(sealed, |id| *id, now) {
        schedule.record_scrub(id, now);
        scrubbed.push(id);
    }
    scrubbed
}

#[test]
fn while_the_log_outpaces_the_scrubber_only_old_and_suspect_segments_are_due() {
    let start = Instant::now();
    let second = |count| start + Duration::from_secs(count);
    let mut schedule = Schedule::default();
    schedule.is_outpaced = true;
    assert!(scrub_due(&mut schedule, &[1, 2], start).is_empty() && schedule.is_behind());
    schedule.make_due(3);
    assert_eq!(scrub_due(&mut schedule, &[1, 2, 3, 4], second(20)), [3]);
    assert_eq!(scrub_due(&mut schedule, &[2, 3, 4], second(30)), [2]);
    schedule.is_outpaced = false;
    assert_eq!(scrub_due(&mut schedule, &[2, 3, 4, 5], second(31)), [4, 5]);

    let mut rate = schedule::WriteRate::default();
    let rates =
        [(0, 0), (1, 800), (2, 800), (3, 1400)].map(|(at, len)| rate.update(len, second(at)));
    assert_eq!(rates, [0, 800, 400, 600]);
}

#[test]
fn a_segment_is_due_when_it_is_sealed_when_it_is_suspect_and_after_each_interval() {
    let start = Instant::now();
    let later = start + RETRY_INTERVAL;
    let mut schedule = Schedule::default();
    assert_eq!(scrub_due(&mut schedule, &[1, 2, 3], start), [1, 2, 3]);
    // Segment 1 was deleted, and segment 5 is still active.
    [1, 3, 5].into_iter().for_each(|id| schedule.make_due(id));
    assert_eq!(scrub_due(&mut schedule, &[2, 3, 4], later), [3, 4]);
    assert_eq!(schedule.oldest_scrub(), Some(start));
    assert_eq!(scrub_due(&mut schedule, &[2, 3, 4, 5], later), [5]);
    assert_eq!(scrub_due(&mut schedule, &[2, 3, 4, 5], start + RESCRUB_INTERVAL), [2]);
    assert_eq!(scrub_due(&mut schedule, &[2, 4, 5], later + RESCRUB_INTERVAL), [4, 5]);
    assert!(scrub_due(&mut schedule, &[], later + RESCRUB_INTERVAL).is_empty());
    assert_eq!(schedule.oldest_scrub(), None);
}

#[test]
fn a_postponed_segment_does_not_hold_up_the_others() {
    let start = Instant::now();
    let mut schedule = Schedule::default();
    assert_eq!(schedule.next_due(&[1, 2], |id| *id, start), Some(&1));
    schedule.postpone(1, start);
    assert_eq!(scrub_due(&mut schedule, &[1, 2], start), [2]);
    assert!(schedule.is_behind());
    assert_eq!(scrub_due(&mut schedule, &[1, 2], start + RETRY_INTERVAL), [1]);
    assert!(!schedule.is_behind());
}

#[test]
fn a_pass_looks_at_a_logarithmic_number_of_segments_for_each_one() {
    const COUNT: u64 = 2048;
    let sealed: Vec<SegmentId> = (1..=COUNT).collect();
    let looked_at = Cell::new(0);
    let id_of = |id: &SegmentId| {
        looked_at.set(looked_at.get() + 1);
        *id
    };
    let now = Instant::now();
    let mut schedule = Schedule::default();
    while let Some(&id) = schedule.next_due(&sealed, id_of, now) {
        schedule.record_scrub(id, now);
    }
    assert!(looked_at.get() < 4 * COUNT * u64::from(COUNT.ilog2()), "{}", looked_at.get());
}

/// Returns the offset of the payload of entry `index` in a segment.
fn payload_offset(fs: &SimFs, segment: SegmentId, index: u64) -> u64 {
    let bytes = fs.read_file(Dir::Root, &segment_name(segment)).unwrap();
    let payload = entry(index).payload;
    bytes.windows(payload.len()).position(|found| found == payload).unwrap() as u64
}

fn faulty_indexes(log: &Log) -> Vec<u64> {
    log.faulty_entries().iter().map(|fault| fault.id.index).collect()
}

#[test]
fn damage_is_remembered_although_the_ring_or_the_page_cache_has_a_good_copy() {
    // The byte before a payload belongs to the batch's metadata.
    for (recent_max, distance) in [(1 << 20, 0), (1 << 20, 1), (0, 0), (0, 1)] {
        let what = format!("recent_max {recent_max}, {distance} bytes before the payload");
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(64 << 10).background(false);
        let options = options.on_damage(OnDamage::Faulty).recent_max(recent_max);
        let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        (1..=5).for_each(|index| _ = log.append(&[entry(index)]).unwrap());
        log.rotate_now().unwrap();
        fs.corrupt_below_cache(Dir::Root, &segment_name(1), payload_offset(&fs, 1, 5) - distance);

        log.scrub_now();
        for restarts in 0..3 {
            assert_eq!(faulty_indexes(&log), [5], "{what}, {restarts} restarts");
            log.close().unwrap();
            log = Log::open_on(Arc::new(fs.clone()), options.clone()).unwrap().0;
        }
        log.refill(&entry(5)).unwrap();
        assert_eq!(log.at(5).unwrap(), entry(5), "{what}");
    }
}

#[test]
fn a_rewrite_saves_the_entries_that_only_the_page_cache_still_has() {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(64 << 10).recent_max(0).background(false);
    let groups = crate::Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut lagging = groups.add(1).unwrap();
    let mut busy = groups.add(2).unwrap();
    lagging.append(&(1..=5).map(entry).collect::<Vec<_>>()).unwrap();
    let segment = lagging.incarnation();
    lagging.rotate_now().unwrap();
    // Entry 3 is lost in the page cache too.
    let name = segment_name(segment);
    fs.flip_bit(Dir::Root, &name, payload_offset(&fs, segment, 3), 0);
    for index in [2, 4] {
        fs.corrupt_below_cache(Dir::Root, &name, payload_offset(&fs, segment, index));
    }
    lagging.scrub_now();
    assert_eq!(faulty_indexes(&lagging), [2, 3, 4]);

    for _ in 0..40 {
        busy.append_commands(1, [vec![7; 20_000]]).unwrap();
        busy.trim_prefix(busy.next_log_index()).unwrap();
        busy.reclaim().unwrap();
    }
    assert_eq!(fs.read_file(Dir::Root, &name), None);
    assert_eq!(faulty_indexes(&lagging), [3]);
    for index in [1, 2, 4, 5] {
        assert_eq!(lagging.at(index).unwrap(), entry(index));
    }
}

/// Linux reports these errors of the medium as `EIO` through the page cache, but not to direct I/O.
#[cfg(target_os = "linux")]
#[test]
fn a_medium_error_makes_an_entry_faulty() {
    use crate::fs::sim::{Call, Effect, Fault, When};

    for errno in [libc::ENODATA, libc::EILSEQ] {
        let fs = SimFs::new(1);
        let mut log = reopened_log(&fs);
        log.at(1).unwrap();
        let next_read = When::Kind(Call::Read, fs.count(Call::Read));
        fs.inject(Fault::from_then_on(next_read, Effect::Fail(errno)));
        log.scrub_now();
        log.wal().group0.resolve_failed_reads(|_| {});
        assert_eq!(faulty_indexes(&log), [1, 2, 3, 4, 5], "errno {errno}");
        log.refill(&entry(3)).unwrap();
    }
}
