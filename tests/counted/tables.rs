//! A write must not copy the index, and the versions in undo records count toward the memory limit.

use allocation_counter::measure;
use hardlog::{Batch, Class, Entry, EntryId, Groups, Log, Options};

const RECENT_MAX: u64 = 512 << 10;
/// The number of writes in each test, and of items in the table that they change.
const WRITES: u64 = 2000;
/// The bytes that a write may allocate, including the buffers in which a refill reads the old
/// entry. A copy of the table takes at least twice as many.
const ALLOCATED_MAX: u64 = 12 << 10;
/// The bytes by which a write may grow the index itself.
const INDEXED_MAX: u64 = 48;

fn options() -> Options {
    Options::new().segment_size(4 << 20).recent_max(RECENT_MAX).background(false)
}

/// Returns an entry whose tag differs from its neighbors'.
fn tagged(index: u64) -> Entry {
    Entry::with_id(EntryId { index, term: 1, tag: index % 2 }, vec![7; 20])
}

fn append_tagged(log: &mut Log) {
    let entries: Vec<Entry> = (1..=WRITES).map(tagged).collect();
    log.append(&entries).unwrap();
}

/// Calls `write` with the numbers from 1 to [`WRITES`], and checks the memory that this takes.
fn assert_cheap(log: &mut Log, write: impl Fn(&mut Log, u64)) {
    let used = measure(|| {
        for number in 1..=WRITES {
            write(log, number);
            if number % 200 == 0 {
                log.sync().unwrap();
            }
        }
    });
    println!("{used:?}");
    assert!(used.bytes_total <= WRITES * ALLOCATED_MAX, "{used:?}");
    assert!(used.bytes_current <= (RECENT_MAX + WRITES * INDEXED_MAX).cast_signed(), "{used:?}");
}

fn with_log(test: impl FnOnce(&mut Log)) {
    let dir = tempfile::tempdir().unwrap();
    test(&mut Log::create(dir.path().join("log"), options()).unwrap());
}

#[test]
fn appends_with_alternating_tags_share_the_index() {
    with_log(|log| assert_cheap(log, |log, index| _ = log.append(&[tagged(index)]).unwrap()));
}

#[test]
fn truncations_share_the_index() {
    let replace_last = |log: &mut Log, index| {
        let mut batch = Batch::new();
        batch.trim_tail(index).append([index, index + 1].map(|at| Entry::new(at, 1, "x")));
        log.write(&batch).unwrap();
    };
    with_log(|log| assert_cheap(log, replace_last));
}

#[test]
fn trims_share_the_index() {
    with_log(|log| {
        append_tagged(log);
        assert_cheap(log, |log, index| _ = log.trim_prefix(index).unwrap());
    });
}

#[test]
fn refills_share_the_index() {
    let entry = |index| Entry::new(index, 1, "x");
    with_log(|log| {
        let entries: Vec<Entry> = (1..=WRITES).map(entry).collect();
        entries.chunks(50).for_each(|entries| _ = log.append(entries).unwrap());
        assert_cheap(log, |log, index| _ = log.write(Batch::new().refill(entry(index))).unwrap());
    });
}

#[test]
fn trims_of_rewritten_entries_share_the_index() {
    let dir = tempfile::tempdir().unwrap();
    let groups = Groups::create(dir.path().join("store"), options()).unwrap();
    let mut log = groups.add(1).unwrap();
    append_tagged(&mut log);
    log.rotate_now().unwrap();
    groups.carry_now().unwrap();
    assert_eq!(groups.list()[0].oldest, None, "all entries were rewritten");
    assert_cheap(&mut log, |log, index| _ = log.trim_prefix(index).unwrap());
}

#[test]
fn replaced_metadata_slots_count_toward_the_cache_limit() {
    let save = |log: &mut Log, number| {
        log.save_meta(number % 16, Class::Ordered, &[7; 1000]).unwrap();
    };
    with_log(|log| assert_cheap(log, save));
}

#[test]
fn a_sync_shrinks_the_cache_to_its_limit_after_a_burst() {
    with_log(|log| {
        let used = measure(|| {
            (0..2 * WRITES).for_each(|_| _ = log.append_commands(1, ["x"]).unwrap());
            log.sync().unwrap();
        });
        assert!(
            (RECENT_MAX / 2..=RECENT_MAX).contains(&used.bytes_current.cast_unsigned()),
            "{used:?}"
        );
    });
}

#[test]
fn batches_that_the_application_never_syncs_stay_within_the_cache_limit() {
    const LIMIT: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::create(dir.path().join("log"), options().unsynced_max(LIMIT)).unwrap();
    let used = measure(|| (1..=WRITES).for_each(|index| _ = log.append(&[tagged(index)]).unwrap()));
    assert!(used.bytes_max <= LIMIT + RECENT_MAX + WRITES * INDEXED_MAX, "{used:?}");
}
