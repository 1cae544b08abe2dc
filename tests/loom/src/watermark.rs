//! Model checks of the watermark. `Disk` models the log as counts of written and durable batches.

use loom::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use crate::{
    error::{Error, Result},
    explore,
    stream::{health::Health, watermark::Watermark},
};

pub(crate) struct Disk {
    pub(crate) watermark: Watermark,
    health: std::sync::Arc<Health>,
    written: AtomicU64,
    /// The batches on the device. The watermark must never exceed this.
    pub(crate) durable: AtomicU64,
    /// Serializes syncs, as in the log. Holds how many more succeed, and what happens after that.
    sync_lock: Mutex<(u64, AfterGoodSyncs)>,
}

#[derive(Clone, Copy)]
pub(crate) enum AfterGoodSyncs {
    /// The device fails permanently.
    Fail,
    /// The disk is full for one sync and then recovers.
    Full,
}

impl Disk {
    pub(crate) fn new(good: u64, then: AfterGoodSyncs) -> Arc<Self> {
        let health = std::sync::Arc::default();
        Arc::new(Self {
            watermark: Watermark::new(0, std::sync::Arc::clone(&health)),
            health,
            written: AtomicU64::new(0),
            durable: AtomicU64::new(0),
            sync_lock: Mutex::new((good, then)),
        })
    }

    pub(crate) fn good() -> Arc<Self> {
        Self::new(u64::MAX, AfterGoodSyncs::Fail)
    }

    pub(crate) fn write(&self) -> u64 {
        self.written.fetch_add(1, Ordering::AcqRel) + 1
    }

    pub(crate) fn sync(&self) -> Result<()> {
        let mut sync_lock = self.sync_lock.lock().unwrap();
        let seq = self.written.load(Ordering::Acquire);
        match *sync_lock {
            (0, AfterGoodSyncs::Fail) => return Err(self.health.poison("broken".to_owned())),
            (0, AfterGoodSyncs::Full) => {
                *sync_lock = (u64::MAX, AfterGoodSyncs::Fail);
                return Err(Error::Full);
            }
            (good, then) => *sync_lock = (good - 1, then),
        }
        self.durable.fetch_max(seq, Ordering::AcqRel);
        self.watermark.advance(seq);
        Ok(())
    }

    /// Writes and waits, and checks that Ok means durable.
    pub(crate) fn write_and_wait(&self) -> Result<()> {
        let ticket = self.write();
        let result = self.watermark.wait(ticket, &|| self.sync());
        if result.is_ok() {
            assert!(self.durable.load(Ordering::Acquire) >= ticket, "not on the device");
            assert!(self.watermark.durable() >= ticket, "below the watermark");
        }
        result
    }
}

/// Writes and waits on `n` new threads and on this one, and returns all results.
fn all_write_and_wait(disk: &Arc<Disk>, n: usize) -> Vec<Result<()>> {
    let threads: Vec<_> = (0..n)
        .map(|_| {
            let disk = Arc::clone(disk);
            thread::spawn(move || disk.write_and_wait())
        })
        .collect();
    let mut results = vec![disk.write_and_wait()];
    results.extend(threads.into_iter().map(|thread| thread.join().unwrap()));
    results
}

#[test]
fn ok_means_durable_for_two_waiters() {
    explore(None, || {
        let disk = Disk::good();
        assert!(all_write_and_wait(&disk, 1).iter().all(Result::is_ok));
        assert_eq!(disk.durable.load(Ordering::Acquire), 2);
    });
}

#[test]
fn leadership_is_handed_off_among_three_waiters() {
    explore(Some(2), || {
        let disk = Disk::good();
        assert!(all_write_and_wait(&disk, 2).iter().all(Result::is_ok));
    });
}

#[test]
fn a_failure_reaches_every_waiter_that_is_not_durable() {
    for good in [0, 1] {
        explore(Some(2), move || {
            let disk = Disk::new(good, AfterGoodSyncs::Fail);
            let results = all_write_and_wait(&disk, 2);
            let failed = results.iter().filter(|result| result.is_err()).count();
            let durable = disk.durable.load(Ordering::Acquire);
            assert_eq!(failed as u64, 3 - durable, "{results:?} with {durable} durable");
        });
    }
}

#[test]
fn a_full_disk_fails_at_most_one_waiter() {
    explore(Some(2), || {
        let disk = Disk::new(0, AfterGoodSyncs::Full);
        let results = all_write_and_wait(&disk, 2);
        let full = results.iter().filter(|result| matches!(result, Err(Error::Full))).count();
        let ok = results.iter().filter(|result| result.is_ok()).count();
        // The next sync may cover a waiter whose own sync failed, before it checks the watermark.
        assert!(full <= 1 && full + ok == 3, "{results:?}");
    });
}

#[test]
fn a_direct_sync_also_serves_the_waiters() {
    explore(Some(2), || {
        let disk = Disk::good();
        let other = Arc::clone(&disk);
        let syncs = thread::spawn(move || other.sync().unwrap());
        assert!(all_write_and_wait(&disk, 1).iter().all(Result::is_ok));
        syncs.join().unwrap();
    });
}

/// Starts the sync thread, which takes over at two waiters under loom.
fn start_sync_thread(disk: &Arc<Disk>) -> thread::JoinHandle<()> {
    assert!(disk.watermark.notify(0, Box::new(drop)), "the first callback claims the thread");
    let disk = Arc::clone(disk);
    thread::spawn(move || disk.watermark.run_thread(&|| disk.sync()))
}

#[test]
fn the_sync_thread_leads_under_contention_and_exits_on_close() {
    explore(Some(2), || {
        let disk = Disk::good();
        let sync_thread = start_sync_thread(&disk);
        assert!(all_write_and_wait(&disk, 2).iter().all(Result::is_ok));
        assert!(!disk.watermark.is_awaited());
        disk.watermark.close();
        sync_thread.join().unwrap();
        assert!(!disk.watermark.claim_thread_if_contended());
    });
}

#[test]
fn a_failed_sync_of_the_sync_thread_reaches_every_waiter_that_is_not_durable() {
    for then in [AfterGoodSyncs::Fail, AfterGoodSyncs::Full] {
        explore(Some(2), move || {
            let disk = Disk::new(1, then);
            let sync_thread = start_sync_thread(&disk);
            let results = all_write_and_wait(&disk, 2);
            let failed = results.iter().filter(|result| result.is_err()).count() as u64;
            let durable = disk.durable.load(Ordering::Acquire);
            match then {
                AfterGoodSyncs::Fail => {
                    assert_eq!(failed, 3 - durable, "{results:?}, {durable} durable")
                }
                AfterGoodSyncs::Full => assert!(failed <= 1, "{results:?}"),
            }
            disk.watermark.close();
            sync_thread.join().unwrap();
        });
    }
}

#[test]
fn closing_wakes_all_waiters() {
    explore(Some(2), || {
        let disk = Disk::good();
        let other = Arc::clone(&disk);
        let closes = thread::spawn(move || other.watermark.close());
        for result in all_write_and_wait(&disk, 1) {
            match result {
                Ok(()) => {}
                Err(Error::Poisoned { why }) => assert!(why.contains("closed"), "{why}"),
                Err(Error::Full) => panic!("the disk was never full"),
            }
        }
        closes.join().unwrap();
    });
}

type Calls = Arc<Mutex<Vec<(u64, bool)>>>;

/// Registers a callback that records its ticket and whether it succeeded.
fn notify(disk: &Arc<Disk>, calls: &Calls) -> u64 {
    let ticket = disk.write();
    let (disk_too, calls) = (Arc::clone(disk), Arc::clone(calls));
    let callback = move |result: Result<()>| {
        let durable = disk_too.durable.load(Ordering::Acquire) >= ticket;
        assert!(result.is_err() || durable, "{ticket} is not on the device");
        calls.lock().unwrap().push((ticket, result.is_ok()));
    };
    disk.watermark.notify(ticket, Box::new(callback));
    ticket
}

#[test]
fn callbacks_run_in_order_once_and_after_durability() {
    explore(Some(2), || {
        let (disk, calls) = (Disk::good(), Calls::default());
        let sync_thread = start_sync_thread(&disk);
        notify(&disk, &calls);
        let last = notify(&disk, &calls);
        disk.watermark.wait(last, &|| disk.sync()).unwrap();
        disk.watermark.close();
        sync_thread.join().unwrap();
        assert_eq!(*calls.lock().unwrap(), [(1, true), (2, true)]);
    });
}

#[test]
fn each_callback_runs_once_when_the_disk_fails_or_the_log_is_closed() {
    for good in [0, 1] {
        explore(Some(2), move || {
            let (disk, calls) = (Disk::new(good, AfterGoodSyncs::Fail), Calls::default());
            let sync_thread = start_sync_thread(&disk);
            notify(&disk, &calls);
            notify(&disk, &calls);
            disk.watermark.close();
            sync_thread.join().unwrap();
            let calls = calls.lock().unwrap();
            let tickets: Vec<u64> = calls.iter().map(|call| call.0).collect();
            assert_eq!(tickets, [1, 2]);
        });
    }
}

#[test]
fn a_full_disk_fails_one_callback_but_not_the_next() {
    explore(Some(2), || {
        let (disk, calls) = (Disk::new(0, AfterGoodSyncs::Full), Calls::default());
        let sync_thread = start_sync_thread(&disk);
        notify(&disk, &calls);
        let last = notify(&disk, &calls);
        // Either this thread or the sync thread hits the full disk. The second wait succeeds.
        let mine = disk.watermark.wait(last, &|| disk.sync());
        if mine.is_err() {
            disk.watermark.wait(last, &|| disk.sync()).unwrap();
        }
        disk.watermark.close();
        sync_thread.join().unwrap();
        let calls = calls.lock().unwrap();
        let tickets: Vec<u64> = calls.iter().map(|call| call.0).collect();
        assert_eq!(tickets, [1, 2]);
        let failed = calls.iter().filter(|call| !call.1).count() + usize::from(mine.is_err());
        assert!(failed <= 1, "{calls:?}");
    });
}

#[test]
fn a_callback_runs_while_the_sync_thread_takes_over() {
    explore(Some(1), || {
        let (disk, calls) = (Disk::good(), Calls::default());
        let sync_thread = start_sync_thread(&disk);
        let spawn = |_| {
            let disk = Arc::clone(&disk);
            thread::spawn(move || disk.write_and_wait().unwrap())
        };
        let waiters = [(); 2].map(spawn);
        let ticket = notify(&disk, &calls);
        disk.write_and_wait().unwrap();
        for waiter in waiters {
            waiter.join().unwrap();
        }
        disk.watermark.close();
        sync_thread.join().unwrap();
        assert_eq!(*calls.lock().unwrap(), [(ticket, true)]);
    });
}
