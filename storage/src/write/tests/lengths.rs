//! A segment is longer than the configured size if a batch or the State of the groups needs that.

use super::*;
use crate::{
    Class, DataLoss,
    fs::sim::{Model, Rng},
};

#[test]
fn only_the_default_batch_limit_depends_on_the_segment_size() {
    let limit = |options| Log::create_on(Arc::new(SimFs::new(1)), options).unwrap().batch_max();
    assert_eq!(limit(options(32 << 10)), 16 << 10);
    assert_eq!(limit(options(1 << 30)), 32 << 20);
    assert_eq!(limit(options(32 << 10).batch_max(32 << 20)), 32 << 20);
    assert_eq!(limit(options(32 << 10).batch_max(u64::MAX)), 512 << 20);
}

/// Each batch is so much longer than the last that it extends the same segment. If a power cut
/// undoes that extension, the file must not look truncated.
#[test]
fn long_batches_survive_power_cuts_in_small_segments() {
    let options = || options(32 << 10).batch_max(u64::MAX);
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    for (count, len) in (0..).zip([100_000, 500_000, 10, 200_000]) {
        log.append_commands(1, [vec![7; len]]).unwrap();
        let limit = hardlog_effort::budget(4, 40);
        for image in fs.crash_images(Model::Strict, limit, &mut Rng::new(count)) {
            let (log, _) = Log::open_on(Arc::new(image.fs), options()).unwrap();
            assert_ne!(log.data_loss(), Some(DataLoss::Vote), "entry {count}");
            assert!((1..=count).all(|index| log.at(index).is_ok()));
        }
        log.sync().unwrap();
    }
    // A process with the default limit reads them too.
    log.close().unwrap();
    let (log, _) = Log::open_on(Arc::new(fs), Options::new().background(false)).unwrap();
    assert_eq!(log.at(2).unwrap().payload.len(), 500_000);
}

#[test]
fn state_takes_at_most_an_eighth_of_a_full_segment() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options(64 << 10)).unwrap();
    let mut logs = groups.add_all(0..500).unwrap();
    for log in &mut logs {
        log.save_meta(1, Class::Ordered, &[7; 32]).unwrap();
    }
    let last = logs[0].incarnation() + 3;
    while logs[0].incarnation() < last {
        logs[0].append_commands(1, [vec![7; 20_000]]).unwrap();
    }
    for segment in logs[0].wal().sealed_segments().iter().rev().take(2) {
        let state_len = segment.header.initial_synced_len - crate::segment::header::BATCHES_OFFSET;
        let len = segment.sealed().unwrap().len;
        assert!(state_len > 150_000 && 8 * state_len <= len + 20_000, "{state_len} of {len}");
    }
}

#[test]
fn a_large_segment_size_applies_between_8_and_32_times_the_state() {
    let len = |group_count, large_size| {
        let options = options(64 << 10).background(false).large_segment_size(large_size);
        let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        drop(groups.add_all(0..group_count).unwrap());
        groups.engine.wal().segment_len()
    };
    assert_eq!(len(2, u64::MAX), 64 << 10);
    let usual = len(500, 0);
    assert_eq!(len(500, usual / 2), usual);
    assert!((2 * usual..3 * usual).contains(&len(500, 2 * usual)));
    assert!((3 * usual..=4 * usual).contains(&len(500, u64::MAX)));
}

#[test]
fn removing_groups_in_any_order_leaves_the_others_in_theirs() {
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options(1 << 20)).unwrap();
    drop(groups.add_all([5, 1, 9, 3, 7, 2]).unwrap());
    groups.remove_all([2, 9, 5]).unwrap();
    let numbers: Vec<_> = groups.engine.wal().logs().iter().map(|log| log.number).collect();
    assert_eq!(numbers, [0, 2, 4, 5]);
}

#[test]
fn only_many_groups_on_a_fast_disk_skip_the_zeros_for_syncs_of_24_kib() {
    let cases = [
        (2000, 150, true, 0),
        (2000, 800, false, 0),
        (10, 150, false, 0),
        (2000, 150, true, 8 << 20),
    ];
    for (count, micros, skips, large_size) in cases {
        let options = Options::new().segment_size(1 << 20).large_segment_size(large_size);
        let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let mut log = groups.add_all(0..count).unwrap().remove(0);
        for _ in 0..60 {
            log.append_commands(1, [vec![7; 24 << 10]]).unwrap();
            log.sync().unwrap();
        }
        let stream = &mut log.wal().writer().stream;
        for at in 0..2000 {
            // Single syncs that are much faster or slower do not decide.
            let micros = match at % 100 {
                0 => 5,
                1..20 => 9000,
                _ => micros,
            };
            stream.record_sync_time(Duration::from_micros(micros));
        }
        assert_eq!(stream.has_large_syncs(), skips, "{count} groups, syncs of {micros} µs");
        assert_eq!(stream.fills_active(0), !skips || large_size > 0);
        assert!(!stream.fills_active(96 << 10));
    }
}

#[test]
fn only_the_first_write_to_a_page_with_earlier_contents_is_padded() {
    for syncs in [true, false] {
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(8 << 20).background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        let mut append = |count| {
            for _ in 0..count {
                log.append_commands(1, [vec![7; 1000]]).unwrap();
                // Only a log with short syncs zero-fills its file.
                syncs.then(|| log.sync().unwrap());
            }
        };
        append(200);
        fs.record_steps();
        append(40);
        let writes = fs.steps().into_iter().filter(|step| step.call == Call::Write);
        let padded: Vec<_> = writes.filter(|step| (1200..8192).contains(&step.len)).collect();
        assert!(padded.iter().all(|step| (step.offset + step.len).is_multiple_of(4096)));
        assert!(
            if syncs { (8..=12).contains(&padded.len()) } else { padded.is_empty() },
            "{padded:?}"
        );
    }
}
