//! The state that all handles to a directory share: the `Wal`, its threads and the directory lock.
//!
//! INVARIANT: the lock is held until all writes have stopped and the threads have exited.

use std::{
    any::Any,
    fmt, io,
    sync::{Arc, Mutex, mpsc::channel},
    thread::{self, JoinHandle},
    time::Instant,
};

use super::monitor::Watch;
use crate::{
    error::{Error, Result},
    fs::Fs,
    open::{Opened, report::RecoveryReport},
    options::Options,
    write::{
        Wal,
        worker::{self, Worker},
    },
};

/// An open directory. It shuts down, without syncing, when the last handle is dropped.
pub(crate) struct Engine {
    wal: Arc<Wal>,
    /// The background worker's thread, and the log's registration with the stall monitor.
    background: Option<(JoinHandle<()>, Watch)>,
    /// The state of the worker's tasks if the application's calls run them.
    pub(super) worker: Mutex<Worker>,
    /// Held as long as the directory is open.
    _lock: Box<dyn Any + Send + Sync>,
}

impl Engine {
    /// Starts the threads that must always run, and then creates or opens the directory with `open`.
    /// In this order, a lack of threads leaves the directory unchanged.
    pub(super) fn start(
        fs: Arc<dyn Fs>,
        options: Options,
        open: impl FnOnce(Arc<dyn Fs>, Options) -> Result<Opened>,
    ) -> Result<(Arc<Self>, RecoveryReport)> {
        let (sender, opened) = channel::<Arc<Wal>>();
        let start_threads = || {
            let watch = Watch::new()?;
            // If the open fails, the thread exits because the sender is dropped.
            let run = move || opened.iter().take(1).for_each(|wal| worker::run(&wal));
            Ok((thread::Builder::new().name("hardlog-keeper".to_owned()).spawn(run)?, watch))
        };
        let background = options.has_threads().then(start_threads).transpose();
        let background = background.map_err(|e: io::Error| {
            let advice = "raise the limit on threads or memory, or turn off `background`";
            let source = io::Error::new(e.kind(), format!("{e}; {advice}"));
            Error::io("start a background thread for", fs.root(), source)
        })?;
        let Opened { wal, lock, report } = open(fs, options)?;
        let wal = Arc::new(wal);
        if let Some((_, watch)) = &background {
            watch.begin(&wal);
            wal.request_thread.assign("hardlog-request", &wal, |wal| wal.requests.run());
            wal.scrub_thread.assign("hardlog-scrub", &wal, |wal| wal.scrubs.run(wal));
            sender.send(Arc::clone(&wal)).expect("the thread waits for this");
        }
        let worker = Mutex::new(Worker::new(Instant::now()));
        Ok((Arc::new(Self { wal, background, worker, _lock: lock }), report))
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
        let background = self.background.take();
        if self.wal.check_process().is_err() {
            // A forked child has no threads to join, and must not flush its parent's batches.
            return std::mem::forget(background);
        }
        self.wal.shut_down();
        // The panic hook has already reported a panic, and durability does not depend on the worker.
        let _ = background.map(|(worker, _watch)| worker.join());
        self.wal.request_thread.join();
        self.wal.scrub_thread.join();
        self.wal.snapshots.permit().revoke();
        // The next open would empty these files, although an iterator may still read one.
        self.wal.writer().space.file_pool.release_all();
        debug_assert!(
            self.wal.health.check_poison().is_err(),
            "{} still accepts writes as its lock is released",
            self.wal.fs.root().display()
        );
    }
}
