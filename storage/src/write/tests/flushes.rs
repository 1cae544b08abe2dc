//! The syncs that run ahead of an application that does not sync.

use std::time::Instant;

use super::*;
use crate::GroupBatch;

const MIB: usize = 1 << 20;

/// The worker is stopped at the start of a round's tasks, as in one that never ends.
#[test]
fn a_group_writer_is_flushed_while_the_worker_is_busy() {
    let options = Options::new().write_window(8 << 20);
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    drop(groups.add(1).unwrap());
    let wal = Arc::clone(groups.engine.wal());
    let _stopped = wal.indexes.pause();
    let writer = groups.writer();
    let deadline = Instant::now() + Duration::from_secs(300);
    let mut indexes = 1..;
    // The worker could flush once before it stops.
    for _ in 0..2 {
        let durable = wal.watermark.durable();
        for index in indexes.by_ref().take(5) {
            let entry = Entry::new(index, 1, vec![7; MIB]);
            writer.write(GroupBatch::new().replace_tail(1, [entry])).unwrap();
        }
        while wal.watermark.durable() == durable {
            assert!(Instant::now() < deadline, "no thread flushes");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
fn syncs_become_shorter_toward_the_end_of_a_segment() {
    let options = options(32 << 20).write_window(u64::MAX).recent_max(u64::MAX / 2);
    let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    let first = log.incarnation();
    let mut unsynced = Vec::new();
    while log.incarnation() == first {
        unsynced.push(log.wal().writer().stream.offsets().unsynced() >> 20);
        log.append_commands(1, [vec![7; MIB]]).unwrap();
        log.wal().rotation.sync_ahead();
    }
    assert!(unsynced.iter().max() >= Some(&14), "{unsynced:?}");
    assert!(unsynced.iter().rev().take(3).all(|mib| *mib <= 3), "{unsynced:?}");
}

#[test]
fn rewrites_wake_the_request_thread_too() {
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options(16 << 20)).unwrap();
    let mut log = groups.add(1).unwrap();
    let source = log.incarnation();
    log.append_commands(1, vec![vec![7; MIB / 2]; 8]).unwrap();
    log.rotate_now().unwrap();
    let wal = log.wal();
    wal.indexes.finish_rotations();
    let wake = &wal.request_thread.wake;
    wake.wait(Duration::ZERO);
    assert!(!wake.is_woken());
    while wal.reclaimer().rewrite_readable(source).unwrap() > 0 {}
    assert!(wake.is_woken());
}

#[test]
fn unsynced_batches_may_exceed_the_cache_until_their_sync() {
    for (unsynced_max, needs_sync) in [(1 << 20, true), (4 << 20, false)] {
        let options = options(32 << 20).background(false).recent_max(0).unsynced_max(unsynced_max);
        let mut log = crate::Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let durable = log.durable();
        for _ in 0..256 {
            log.append_commands(1, [vec![7; 8 << 10]]).unwrap();
        }
        assert_eq!(log.durable() > durable, needs_sync);
        log.sync().unwrap();
        assert!(log.wal().writer().tail.memory_use() < 16 << 10);
    }
}
