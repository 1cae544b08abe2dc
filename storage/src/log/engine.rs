//! The state that all handles to a directory share: the `Wal`, its threads and the directory lock.
//!
//! INVARIANT: the lock is held until all writes have stopped and the threads have exited.

use std::{
    any::Any,
    fmt, io,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{Sender, channel},
    },
    thread::{self, JoinHandle},
};

use super::test_hooks::ManualWorker;
use crate::{
    core::wake::Wake,
    error::{Error, Result},
    failures::report,
    fs::Fs,
    maintenance::scrub,
    open::{Opened, report::RecoveryReport},
    options::Options,
    write::{Wal, worker},
};

/// An open directory. It shuts down, without syncing, when the last handle is dropped.
pub(crate) struct Engine {
    wal: Arc<Wal>,
    threads: Threads,
    /// Started by the first `try_write` that needs it, or by the first `GroupWriter`.
    request_thread: Mutex<Option<JoinHandle<()>>>,
    /// Stops the stall monitor.
    monitor_wake: Arc<Wake>,
    pub(super) manual_worker: Mutex<Option<ManualWorker>>,
    /// Held as long as the directory is open.
    _lock: Box<dyn Any + Send + Sync>,
}

impl Engine {
    /// Starts the background threads, and then creates or opens the directory with `open`. In this
    /// order, a lack of threads leaves the directory unchanged.
    pub(super) fn start(
        fs: Arc<dyn Fs>,
        options: Options,
        open: impl FnOnce(Arc<dyn Fs>, Options) -> Result<Opened>,
    ) -> Result<(Arc<Self>, RecoveryReport)> {
        let monitor_wake = Arc::<Wake>::default();
        let mut threads = Threads::default();
        if options.has_threads() {
            threads.spawn_all(Arc::clone(&monitor_wake)).map_err(|e| {
                let advice = "raise the limit on threads or memory, or turn off `background`";
                let source = io::Error::new(e.kind(), format!("{e}; {advice}"));
                Error::io("start a background thread for", fs.root(), source)
            })?;
        }
        let Opened { wal, lock, report } = open(fs, options)?;
        let wal = Arc::new(wal);
        threads.run(&wal);
        let manual_worker = Mutex::default();
        let request_thread = Mutex::default();
        let engine =
            Self { wal, threads, request_thread, monitor_wake, manual_worker, _lock: lock };
        Ok((Arc::new(engine), report))
    }

    /// Starts the thread that serves `try_write` and syncs ahead, unless it is running. If that
    /// fails, the background worker does its work between rounds.
    pub(super) fn start_request_thread(&self) {
        // A forked child must not flush its parent's batches.
        if !self.wal.options.has_threads() || self.wal.check_process().is_err() {
            return;
        }
        let mut thread = self.request_thread.lock().unwrap_or_else(PoisonError::into_inner);
        if thread.is_some() {
            return;
        }
        let wal = Arc::clone(&self.wal);
        let builder = thread::Builder::new().name("hardlog-request".to_owned());
        match builder.spawn(move || wal.requests.run_thread()) {
            Ok(handle) => *thread = Some(handle),
            Err(e) => report(&*self.wal.fs, "start the request thread", &e),
        }
    }

    pub(crate) const fn wal(&self) -> &Arc<Wal> {
        &self.wal
    }
}

impl fmt::Debug for Engine {
    /// Omits the `Wal`, whose buffers and caches hold the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine")
            .field("path", &self.wal.fs.root())
            .field("durable", &self.wal.watermark.durable())
            .finish_non_exhaustive()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let request_thread = self.request_thread.get_mut().unwrap_or_else(PoisonError::into_inner);
        self.threads.handles.extend(request_thread.take());
        if self.wal.check_process().is_err() {
            // A forked child has no threads to join, and must not flush its parent's batches.
            return std::mem::forget(std::mem::take(&mut self.threads));
        }
        self.wal.shut_down();
        self.monitor_wake.stop();
        drop(std::mem::take(&mut self.threads));
        self.wal.snapshots.permit().revoke();
        self.wal.deleter.delete_spare_files_in_use();
        debug_assert!(
            self.wal.health.check_poison().is_err(),
            "{} still accepts writes as its lock is released",
            self.wal.fs.root().display()
        );
    }
}

/// The background threads of a directory. Dropping this waits for them to exit.
#[derive(Default)]
struct Threads {
    handles: Vec<JoinHandle<()>>,
    /// One for each thread that still waits for the `Wal`. It exits if this is dropped.
    waiting: Vec<Sender<Arc<Wal>>>,
}

impl Threads {
    fn spawn_all(&mut self, monitor_wake: Arc<Wake>) -> io::Result<()> {
        self.spawn("hardlog-keeper", worker::run)?;
        self.spawn("hardlog-scrub", |wal| scrub::run(wal))?;
        self.spawn("hardlog-monitor", move |wal| super::monitor::run(wal, &monitor_wake))
    }

    /// Starts a thread that calls `run` once the directory is open.
    fn spawn(&mut self, name: &str, run: impl FnOnce(&Wal) + Send + 'static) -> io::Result<()> {
        let (sender, opened) = channel::<Arc<Wal>>();
        let handle = thread::Builder::new().name(name.to_owned()).spawn(move || {
            if let Ok(wal) = opened.recv() {
                run(&wal);
            }
        })?;
        self.handles.push(handle);
        self.waiting.push(sender);
        Ok(())
    }

    fn run(&mut self, wal: &Arc<Wal>) {
        for thread in self.waiting.drain(..) {
            thread.send(Arc::clone(wal)).expect("the thread waits for this");
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.waiting.clear();
        for thread in self.handles.drain(..) {
            // The panic hook has already reported a panic, and durability does not depend on it.
            let _ = thread.join();
        }
    }
}

/// Starts a thread whose work the caller can do itself. A failure is only logged.
pub(super) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Option<JoinHandle<()>> {
    let thread = thread::Builder::new().name(name.to_owned()).spawn(run);
    thread.inspect_err(|e| tracing::warn!(error = %e, name, "failed to start a thread")).ok()
}
