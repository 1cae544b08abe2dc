//! The cost of reading one group, and of keeping recent batches, must not depend on other groups.

use std::path::Path;

use allocation_counter::measure;
use hardlog::{Batch, Entry, Groups, Log, Options, fs::DiskFs, repair::RepairOptions};
use hardlog_effort::budget;

const GROUPS: u64 = 1000;
const PAYLOAD_LEN: usize = 256;
/// The groups that the tests read.
const SAMPLE: [u64; 10] = [0, 101, 202, 303, 404, 505, 606, 707, 808, 999];

fn options() -> Options {
    Options::new().segment_size(4 << 20).recent_max(64 << 20).background(false)
}

fn entry(key: u64, index: u64) -> Entry {
    Entry::new(index, 1, [key, index].map(u64::to_le_bytes).concat().repeat(PAYLOAD_LEN / 16))
}

fn next_entries(key: u64, log: &Log, count: u64) -> Vec<Entry> {
    (0..count).map(|i| entry(key, log.next_log_index() + i)).collect()
}

/// Creates a directory in which groups, in a pseudo-random order, wrote batches of `count` entries.
fn interleaved(dir: &Path, batches: u64, count: u64) -> Groups {
    let groups = Groups::create(dir, options()).unwrap();
    let mut logs = groups.add_all(0..GROUPS).unwrap();
    let mut rng = hardlog::internal::Rng::new(1);
    for batch in 0..batches {
        // Every group writes at least once.
        let key = if batch < GROUPS { batch } else { rng.next_u64() % GROUPS };
        let log = &mut logs[usize::try_from(key).unwrap()];
        log.append(&next_entries(key, log, count)).unwrap();
    }
    groups
}

fn reopen(groups: Groups, dir: &Path) -> Groups {
    groups.close().unwrap();
    Groups::open(dir, options()).unwrap().0
}

/// Returns the bytes that this thread has read from files. Only Linux reports them.
pub(crate) fn bytes_read() -> u64 {
    if !cfg!(target_os = "linux") {
        return 0;
    }
    let io = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

fn by_iterator(log: &Log) -> Vec<Entry> {
    log.entries(1..u64::MAX, 1 << 20).map(Result::unwrap).collect()
}

fn by_index(log: &Log) -> Vec<Entry> {
    (1..log.next_log_index()).map(|index| log.at(index).unwrap()).collect()
}

/// The cost of reading the sample, in multiples of the payload bytes returned.
#[derive(Debug)]
struct ReadCost {
    read: f64,
    retained: f64,
}

/// Reads the sample from the groups that `open` returns, then closes the directory so that only the
/// returned payloads keep any memory alive.
fn cost(open: impl FnOnce() -> Groups, read: fn(&Log) -> Vec<Entry>) -> ReadCost {
    let groups = open();
    let logs: Vec<Log> = SAMPLE.map(|key| groups.get(key).unwrap()).into();
    let before = bytes_read();
    let mut results: Vec<Vec<Entry>> = logs.iter().map(read).collect();
    let read = bytes_read() - before;
    for ((key, log), entries) in SAMPLE.into_iter().zip(&logs).zip(&results) {
        let expected: Vec<_> = (1..log.next_log_index()).map(|index| entry(key, index)).collect();
        assert!(!entries.is_empty() && *entries == expected, "the entries of group {key}");
    }
    drop(logs);
    groups.close().unwrap();
    let returned = (results.iter().flatten().count() * PAYLOAD_LEN) as f64;
    let freed = -measure(|| results.iter_mut().for_each(Vec::clear)).bytes_current;
    ReadCost { read: read as f64 / returned, retained: freed as f64 / returned }
}

#[test]
fn reading_a_group_skips_the_batches_of_other_groups() {
    let mut costs = Vec::new();
    for (batches, count) in [(budget(4000, 16_000), 1), (budget(1500, 4000), 16)] {
        for (name, read) in [("entries", by_iterator as fn(&Log) -> _), ("at", by_index)] {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path().join("store");
            let cached = cost(|| interleaved(&dir, batches, count), read);
            let from_disk = cost(|| Groups::open(&dir, options()).unwrap().0, read);
            println!("{name}, batches of {count}: cached {cached:.2?}, from disk {from_disk:.2?}");
            costs.extend([cached, from_disk]);
        }
    }
    assert!(costs.iter().all(|cost| cost.read <= 4.0 && cost.retained <= 2.0), "{costs:.2?}");
}

#[test]
fn reading_a_group_skips_the_payloads_of_other_groups_in_the_same_batch() {
    let shared = |dir: &Path| {
        let groups = Groups::create(dir, options()).unwrap();
        let mut logs = groups.add_all(0..GROUPS).unwrap();
        // A read needs all sections of a batch, so limit the number of groups in each.
        for (first, logs) in (0..).step_by(50).zip(logs.chunks_mut(50)) {
            let mut batches = vec![Batch::new(); logs.len()];
            for ((key, log), batch) in (first..).zip(&*logs).zip(&mut batches) {
                batch.append(next_entries(key, log, 32));
            }
            groups.write(logs.iter_mut().zip(&batches)).unwrap();
        }
        groups
    };
    let dir = tempfile::tempdir().unwrap();
    for (name, read) in [("entries", by_iterator as fn(&Log) -> _), ("at", by_index)] {
        let cached = cost(|| shared(&dir.path().join(name)), read);
        assert!(cached.retained <= 2.0, "{name}: {cached:.2?}");
    }
    let dir = dir.path().join("reopened");
    let cold = cost(|| reopen(shared(&dir), &dir), by_iterator);
    let scrubbed = || {
        let (groups, _) = Groups::open(&dir, options()).unwrap();
        groups.default_log().unwrap().scrub_now();
        groups
    };
    let from_disk = cost(scrubbed, by_iterator);
    println!("cold {cold:.2?}, scrubbed {from_disk:.2?}");
    // The digest of a batch covers the entries of all 50 groups.
    assert!(cold.read <= 50.0 + 4.0 && cold.retained <= 2.0, "{cold:.2?}");
    assert!(from_disk.read <= 4.0 && from_disk.retained <= 2.0, "{from_disk:.2?}");
}

#[test]
fn a_vote_and_an_entry_cost_a_group_at_most_2_kib_beyond_the_cache_limit() {
    for recent_max in [256 << 10, 2 << 20] {
        let dir = tempfile::tempdir().unwrap();
        let mut open = None;
        let used = measure(|| {
            let options = Options::new().recent_max(recent_max).background(false);
            let groups = Groups::create(dir.path().join("store"), options).unwrap();
            let mut logs = groups.add_all(0..GROUPS).unwrap();
            logs.iter_mut().for_each(|log| _ = log.save_vote(1, 1).unwrap());
            logs.iter_mut().for_each(|log| _ = log.append(&[entry(0, 1)]).unwrap());
            logs[0].sync().unwrap();
            open = Some((groups, logs));
        });
        let used = u64::try_from(used.bytes_current).unwrap();
        println!("recent_max {recent_max}: {used} bytes for {GROUPS} groups");
        assert!(used <= recent_max + GROUPS * 2048, "{used} bytes with recent_max {recent_max}");
    }
}

#[test]
fn planning_a_repair_does_not_read_the_log_once_for_each_group() {
    const BATCHES: u64 = 3000;
    const COUNT: u64 = 16;
    let home = tempfile::tempdir().unwrap();
    let [damaged, replica] = ["damaged", "replica"].map(|name| home.path().join(name));
    for dir in [&damaged, &replica] {
        interleaved(dir, BATCHES, COUNT).close().unwrap();
    }
    std::fs::remove_file(damaged.join(hardlog::internal::layout::segment_name(3))).unwrap();
    let replica = DiskFs::new(replica);
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let before = bytes_read();
    let plan = hardlog::repair::plan(&DiskFs::new(damaged), &request).unwrap();
    let multiple = (bytes_read() - before) / (BATCHES * COUNT * PAYLOAD_LEN as u64);
    assert!(plan.groups.iter().filter(|group| group.rebuilt).count() > 100);
    assert!(multiple < 20, "the plan read the entries {multiple} times");
}
