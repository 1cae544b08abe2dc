//! Reports a stalled disk: a query on each handle, a gauge and a warning.
//!
//! The monitor has its own thread because the other threads block on a stalled disk. It does no I/O
//! and takes no lock of a log, so one thread serves all logs of the process.
//!
//! It also stands in for a sync thread that cannot be started. No other thread can: the caller may
//! hold a lock that its callback takes, and closing a log waits for the worker.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use super::Syncer;
use crate::{
    core::wake::OnDemandThread,
    fs::{Process, lock_unpoisoned as lock},
    metrics,
    stream::stall::PendingIo,
    write::Wal,
};

/// The age at which the first warning is logged. Warnings repeat whenever the age has doubled.
const STALL: Duration = Duration::from_secs(1);

static CURRENT: Mutex<Option<Arc<Monitor>>> = Mutex::new(None);

/// A log with its directory and its pending I/O, once it is open.
type Watched = OnceLock<(Weak<Wal>, PathBuf, Arc<PendingIo>)>;

/// The monitor watches a log for as long as this exists, or a [`Syncer`] of the log.
pub(super) struct Watch(Arc<Watched>);

impl Watch {
    /// Starts the monitor's thread, unless it is running.
    pub(super) fn new() -> io::Result<Self> {
        let monitor = Monitor::current();
        let watched = Arc::default();
        lock(&monitor.logs).push((Arc::clone(&watched), STALL));
        monitor.thread.assign("hardlog-monitor", &monitor, Monitor::run);
        monitor.thread.run().map(|()| Self(watched))
    }

    pub(super) fn begin(&self, wal: &Arc<Wal>) {
        let pending_io = Arc::clone(&wal.read_shared.pending_io);
        self.0.get_or_init(|| (Arc::downgrade(wal), wal.fs.root().to_owned(), pending_io));
    }
}

/// Has the monitor's thread serve the queued callbacks of a watched log.
pub(super) fn serve_callbacks(wal: &Arc<Wal>) {
    let monitor = Monitor::current();
    let mut unserved = lock(&monitor.unserved);
    if !unserved.iter().any(|other| Arc::ptr_eq(other, wal)) {
        unserved.push(Arc::clone(wal));
    }
    monitor.thread.wake.now();
}

#[derive(Default)]
struct Monitor {
    process: Process,
    /// Each log, with the age at which its next warning is due.
    logs: Mutex<Vec<(Arc<Watched>, Duration)>>,
    /// The logs whose sync thread could not be started.
    unserved: Mutex<Vec<Arc<Wal>>>,
    thread: Arc<OnDemandThread>,
}

impl Monitor {
    fn current() -> Arc<Self> {
        let mut current = lock(&CURRENT);
        // A forked child lacks the thread of its parent's monitor, which may have held a lock.
        current.take_if(|monitor| monitor.process.check().is_err());
        Arc::clone(current.get_or_insert_default())
    }

    /// Runs until no log is watched.
    fn run(&self) {
        while !lock(&self.logs).is_empty() {
            let unserved = std::mem::take(&mut *lock(&self.unserved));
            for wal in unserved {
                wal.watermark.serve_callbacks(&|| wal.sync());
            }
            let age = self.check();
            metrics::set(metrics::OLDEST_PENDING_IO, age);
            // I/O that has not started yet cannot count as stalled any sooner.
            self.thread.wake.wait(if age.is_zero() { STALL } else { STALL / 2 });
        }
    }

    /// Logs the warnings that are due, and returns the age of the oldest I/O of all logs.
    fn check(&self) -> Duration {
        let mut oldest = Duration::ZERO;
        let mut stalled = Vec::new();
        lock(&self.logs).retain_mut(|(watched, threshold)| {
            let has_watch = Arc::strong_count(watched) > 1;
            let Some((wal, root, pending_io)) = watched.get() else { return has_watch };
            let age = pending_io.oldest().unwrap_or_default();
            if age >= *threshold {
                stalled.push((root.clone(), age));
                *threshold = 2 * age;
            } else if age < STALL {
                *threshold = STALL;
            }
            oldest = oldest.max(age);
            has_watch || wal.strong_count() > 0
        });
        // The subscriber may write to the stalled disk, which must not block the open of another log.
        for (root, age) in stalled {
            let log = root.display();
            tracing::warn!(%log, ?age, "a write or sync is stalled and blocks commits; check the disk");
        }
        oldest
    }
}

impl Syncer {
    /// See [`LogReader::oldest_pending_io`](crate::LogReader::oldest_pending_io).
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<Duration> {
        self.wal.read_shared.pending_io.oldest()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::{
        Log, Options, failures::test_events::EventCounter, fs::sim::SimFs, stream::stall::IoSlot,
    };

    #[test]
    fn a_stall_of_one_log_is_reported_once_whatever_the_others_do() {
        let options = Options::new().segment_size(64 << 10).background(false);
        let log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let monitor = Monitor::default();
        let [closed, opening, stalled, idle] = [(); 4].map(|()| Watch(Arc::default()));
        let all = [&closed, &opening, &stalled, &idle];
        // The first warning is due at any age.
        let first = Duration::from_nanos(1);
        lock(&monitor.logs).extend(all.map(|watch| (Arc::clone(&watch.0), first)));
        drop(closed);
        stalled.begin(log.wal());
        idle.0.set((Weak::new(), PathBuf::new(), Arc::new(PendingIo::new()))).unwrap();
        let io = log.wal().read_shared.pending_io.begin(IoSlot::Sync);
        std::thread::sleep(Duration::from_millis(1));
        let warnings = EventCounter::new(tracing::Level::WARN);
        warnings.observe(|| assert!(!monitor.check().is_zero()));
        drop(io);
        warnings.observe(|| assert!(monitor.check().is_zero()));
        assert_eq!((warnings.take(), lock(&monitor.logs).len()), (1, 3));
    }

    #[test]
    fn every_call_of_a_write_sync_or_rotation_is_visible_while_it_runs() {
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(256 << 10).background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        let (reader, (observe, observed)) = (log.reader(), channel());
        // The hook runs inside the call, with the engine's locks held.
        fs.on_step(move |_, step| {
            observe.send((step.to_string(), reader.oldest_pending_io())).unwrap();
        });
        while log.incarnation() < 4 {
            log.append_commands(1, [vec![7; 9000]]).unwrap();
            log.trim_prefix(log.next_log_index() - 1).unwrap();
            log.reclaim().unwrap();
            assert_eq!(log.oldest_pending_io(), None);
        }
        fs.clear_hook();
        let steps: Vec<_> = observed.try_iter().collect();
        assert!(steps.len() > 100);
        assert_eq!(steps.iter().find(|(_, age)| age.is_none()), None);
    }
}
