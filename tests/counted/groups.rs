//! Resource counts for multi-group directories. Groups must share writes and syncs, and the cost of
//! each group must stay small.

use allocation_counter::measure;
use hardlog::{Batch, Entry, Groups, Log, Options, Ticket, fs::sim::SimFs};
use hardlog_tests::counting::{Calls, CountingFs};

/// The memory limit in bytes for an idle group after an open.
const IDLE_GROUP_MAX: i64 = 1300;
/// The limit on the writes of an open, regardless of the number of groups.
const OPEN_WRITES_MAX: u64 = 32;

fn entry(log: &Log) -> Entry {
    Entry::new(log.next_log_index(), 1, vec![7; 256])
}

fn write_to_all(groups: &Groups, logs: &mut [Log]) -> Ticket {
    let mut batches: Vec<_> = logs.iter().map(|_| Batch::new()).collect();
    for (batch, log) in batches.iter_mut().zip(&*logs) {
        batch.append([entry(log)]);
    }
    groups.write(logs.iter_mut().zip(&batches)).expect("a healthy disk")
}

#[test]
fn one_fdatasync_serves_all_groups() {
    let fs = CountingFs::new(SimFs::new(11));
    let groups = Groups::create_on(fs.fs.clone(), crate::options().segment_size(4 << 20)).unwrap();
    let mut logs = groups.add_all(0..64).unwrap();
    // Warm up, so that the segment and the ballast are already allocated. The ballast grows until
    // two thirds of the segment are used.
    for _ in 0..138 {
        logs.iter_mut().for_each(|log| _ = log.append(&[entry(log)]).unwrap());
        logs[0].sync().unwrap();
    }
    let ((), calls) = fs.during(|| {
        let tickets: Vec<_> =
            logs.iter_mut().map(|log| log.append(&[entry(log)]).unwrap()).collect();
        for (log, ticket) in logs.iter().zip(tickets).rev() {
            log.syncer().wait(ticket).unwrap();
        }
    });
    assert_eq!(calls, Calls { writes: 64, syncs: 1, ..Calls::default() }, "as separate batches");

    // The first batch also starts its writeback, if the previous sync covered only one batch.
    for (count, others) in [(1, 0), (3, 1), (1, 0)] {
        let ((), calls) = fs.during(|| {
            let tickets: Vec<_> = (0..count).map(|_| write_to_all(&groups, &mut logs)).collect();
            for ticket in tickets {
                logs[63].syncer().wait(ticket).unwrap();
            }
        });
        assert_eq!(calls, Calls { reads: 0, writes: count, syncs: 1, others }, "as one batch");
    }
}

#[test]
fn an_idle_group_costs_an_open_little_memory_and_no_call() {
    let count: u64 = hardlog_effort::budget(2500, 10_000);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("store");
    // A short segment would stay in the ring, which has its own limit.
    let options = Options::new().recent_max(0).background(false);
    let groups = Groups::create(&dir, options.clone()).unwrap();
    let mut logs = groups.add_all(0..count).unwrap();
    for log in &mut logs {
        log.append(&[entry(log)]).unwrap();
    }
    drop(logs);
    groups.close().unwrap();

    let mut opened = None;
    let used = measure(|| opened = Some(Groups::open(&dir, options.clone()).unwrap().0));
    // The limit is for blocks of 4 KiB. The directory's buffers grow with the block, whatever the
    // number of groups.
    let block = hardlog::fs::Fs::block(&hardlog::fs::DiskFs::new(&dir));
    let padding = 4 * (block - 4096).cast_signed();
    let of_each = (used.bytes_current - padding) / count.cast_signed();
    println!("{of_each} bytes in memory for each of {count} groups, {} at most", used.bytes_max);
    assert!(of_each <= IDLE_GROUP_MAX, "{of_each}");
    drop(opened);

    let fs = CountingFs::new(hardlog::fs::DiskFs::new(&dir));
    let (_groups, calls) = fs.during(|| Groups::open_on(fs.fs.clone(), options).unwrap());
    println!("{calls:?}");
    assert!(calls.writes <= OPEN_WRITES_MAX && calls.syncs <= 4, "{calls:?}");
}
