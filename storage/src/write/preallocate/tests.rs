use super::*;
use crate::{
    Entry, Log, Options,
    fs::sim::{Call, SimFs},
};

const MIB: u64 = 1 << 20;

/// A log without background threads, on a disk that counts calls.
fn create() -> (SimFs, Log) {
    let fs = SimFs::new(3);
    let options = Options::new().segment_size(4 * MIB).background(false);
    let log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    (fs, log)
}

/// Appends and syncs until the last batch ends at or beyond `offset`.
fn fill_to(log: &mut Log, offset: u64) {
    while log.wal().writer().stream.offsets().end() < offset {
        let index = log.next_log_index();
        log.append(&[Entry::new(index, 1, vec![7; 16 << 10])]).unwrap();
        log.sync().unwrap();
    }
}

#[test]
fn the_next_file_is_filled_at_the_pace_of_the_writer_and_synced_once() {
    let (fs, mut log) = create();
    let mut preallocator = Preallocator::default();
    fill_to(&mut log, MIB);
    let writes = fs.count(Call::Write);
    preallocator.prepare_next_file(log.wal(), false).unwrap();
    assert_eq!(fs.count(Call::Write), writes, "too early");
    let (mut rounds, mut syncs, mut at) = (0, 0, 21 * MIB / 16);
    while !log.wal().writer().space.file_pool().is_ready() {
        fill_to(&mut log, at);
        at += FILL_STEP;
        let before = (fs.count(Call::Write), fs.count(Call::Sync));
        preallocator.prepare_next_file(log.wal(), false).unwrap();
        let fills = fs.count(Call::Write) - before.0;
        assert!(fills <= 4, "{fills} zero-fill writes in round {rounds}");
        syncs += fs.count(Call::Sync) - before.1;
        rounds += 1;
    }
    assert_eq!(syncs, 1);
    assert!((24..=36).contains(&rounds), "{rounds} rounds");
    assert!(
        log.wal().writer().stream.offsets().end() < 4 * MIB - MIB / 4,
        "complete before it is needed"
    );
}

#[test]
fn a_late_preallocation_syncs_after_every_256_kib() {
    let (fs, mut log) = create();
    fill_to(&mut log, 5 * MIB / 2);
    let (writes, syncs) = (fs.count(Call::Write), fs.count(Call::Sync));
    let due = next_file_due(log.wal(), false).unwrap();
    let mut late = Preallocator::default();
    late.prepare_next_file(log.wal(), false).unwrap();
    let to = late.partial.as_ref().unwrap().len;
    assert!((5 * MIB / 2..3 * MIB).contains(&to), "{to}");
    assert_eq!(fs.count(Call::Write) - writes, due.div_ceil(FILL_STEP));
    assert_eq!(fs.count(Call::Sync) - syncs, due / FILL_LEN);
    // Once the writer is idle, the rest is filled in one go.
    late.prepare_next_file(log.wal(), true).unwrap();
    assert!(log.wal().writer().space.file_pool().is_ready() && late.partial.is_none());
    assert_eq!(fs.count(Call::Sync) - syncs, due / FILL_LEN + (4 * MIB - to).div_ceil(FILL_LEN));
}

#[test]
fn the_fill_step_grows_with_the_backlog() {
    for idle in [false, true] {
        assert_eq!(fill_amount(1, idle), (FILL_STEP, false));
        assert_eq!(fill_amount(FILL_LEN - 1, idle), (FILL_STEP, false));
        assert_eq!(fill_amount(FILL_LEN, idle), (FILL_LEN, true));
        assert_eq!(fill_amount(LARGE_BACKLOG - 1, idle), (FILL_LEN, true));
    }
    assert_eq!(fill_amount(LARGE_BACKLOG, false), (FILL_LEN_MAX, true));
    assert_eq!(fill_amount(LARGE_BACKLOG, true), (FILL_LEN, true), "idle logs use small steps");
}

#[test]
fn the_first_batches_after_an_open_use_preallocated_space() {
    let (fs, mut log) = create();
    let writes = fs.count(Call::Write);
    log.append(&[Entry::new(1, 1, vec![7; 32 << 10])]).unwrap();
    assert_eq!(fs.count(Call::Write), writes + 1, "nothing but the batch");
}
