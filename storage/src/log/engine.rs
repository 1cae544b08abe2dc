//! What all handles on a directory share: the engine, its threads, and the lock.
//!
//! Above: `log`, whose handles keep it alive. Below: `write`, which does the work; `open`, which found it.
//! INVARIANT: the lock is held until nothing is written any more and the threads have ended.

use std::{
    any::Any,
    sync::{Arc, Mutex},
    thread::JoinHandle,
};

use super::test_hooks::ManualWorker;
use crate::{
    open::{Opened, report::RecoveryReport},
    write::{Wal, scrub, wake::Wake, worker},
};

/// A directory that is open. It ends with the last handle, and syncs nothing then.
#[derive(Debug)]
pub(crate) struct Engine {
    wal: Arc<Wal>,
    threads: Vec<JoinHandle<()>>,
    /// Stops the stall monitor.
    monitor_wake: Arc<Wake>,
    pub(super) manual_worker: Mutex<Option<ManualWorker>>,
    /// Held as long as the directory is open.
    _lock: Box<dyn Any + Send + Sync>,
}

impl Engine {
    /// Starts the threads for what was opened.
    pub(super) fn start(opened: Opened) -> (Arc<Self>, RecoveryReport) {
        let Opened { wal, lock, report } = opened;
        let wal = Arc::new(wal);
        let mut threads = Vec::new();
        let monitor_wake = Arc::<Wake>::default();
        if wal.options.has_threads() {
            let background = Arc::downgrade(&wal);
            threads.extend(spawn("hardlog-keeper", move || worker::run(&background)));
            let scrubber = Arc::downgrade(&wal);
            threads.extend(spawn("hardlog-scrub", move || scrub::run(&scrubber)));
            let (wal, wake) = (Arc::clone(&wal), Arc::clone(&monitor_wake));
            threads.extend(spawn("hardlog-monitor", move || super::monitor::run(&wal, &wake)));
        }
        let manual_worker = Mutex::default();
        (Arc::new(Self { wal, threads, monitor_wake, manual_worker, _lock: lock }), report)
    }

    pub(crate) const fn wal(&self) -> &Arc<Wal> {
        &self.wal
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.wal.shut_down();
        self.monitor_wake.stop();
        for thread in self.threads.drain(..) {
            // A thread that panicked has said so on stderr; nothing of the log depends on it.
            let _ = thread.join();
        }
        self.wal.snapshots.permit().revoke();
    }
}

/// Starts a thread; without it the log works all the same.
pub(super) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Option<JoinHandle<()>> {
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
    thread.inspect_err(|e| tracing::warn!(error = %e, name, "no thread")).ok()
}
