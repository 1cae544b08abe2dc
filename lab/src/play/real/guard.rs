//! Cleans up node processes and the temporary directory if the program receives a signal.
//!
//! A node normally exits when this process does, but a node suspended with SIGSTOP cannot. On
//! SIGINT, SIGTERM or SIGHUP, a thread therefore kills all nodes, removes the temporary directory
//! and exits with code 130.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// The polling interval for signals, and the delay between attempts to remove a directory.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of attempts to remove a directory. Removal can fail while a node still writes to it.
const REMOVAL_ATTEMPTS: u32 = 20;

/// A shared handle to the resources to clean up on a signal.
#[derive(Debug, Clone, Default)]
pub(crate) struct Guard(Arc<Mutex<Resources>>);

#[derive(Debug, Default)]
struct Resources {
    processes: Vec<u32>,
    directory: Option<PathBuf>,
    /// A hook to run before exiting, for example to restore the terminal.
    exit_hook: Option<fn()>,
}

impl Guard {
    /// Installs the signal handlers and starts the cleanup thread, which runs until the program
    /// exits.
    pub(crate) fn set() -> io::Result<Self> {
        let guard = Self::default();
        let signalled = Arc::<AtomicBool>::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&signalled))?;
        }
        let watched = guard.clone();
        let watch = move || {
            while !signalled.load(Ordering::Relaxed) {
                thread::sleep(POLL_INTERVAL);
            }
            watched.clear();
            std::process::exit(130);
        };
        thread::Builder::new().name("signals".to_owned()).spawn(watch)?;
        Ok(guard)
    }

    fn resources(&self) -> MutexGuard<'_, Resources> {
        // Each update is a single assignment, so the state is consistent even if the lock is
        // poisoned.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the list of processes to kill.
    pub(super) fn processes(&self, processes: Vec<u32>) {
        self.resources().processes = processes;
    }

    /// Sets the directory to remove.
    pub(super) fn directory(&self, directory: Option<PathBuf>) {
        self.resources().directory = directory;
    }

    /// Sets a hook to run before the program exits on a signal.
    pub(crate) fn on_exit(&self, exit_hook: fn()) {
        self.resources().exit_hook = Some(exit_hook);
    }

    fn clear(&self) {
        let mut resources = self.resources();
        let pids: Vec<Pid> = resources.processes.drain(..).filter_map(process).collect();
        for pid in &pids {
            // The process may have exited already.
            let _ = kill_process(*pid, Signal::KILL);
        }
        for pid in pids {
            // Another thread may have reaped the process already.
            let _ = waitpid(Some(pid), WaitOptions::empty());
        }
        if let Some(directory) = resources.directory.take() {
            remove(&directory);
        }
        if let Some(exit_hook) = resources.exit_hook.take() {
            exit_hook();
        }
    }
}

/// Converts a process ID to a `Pid`.
pub(super) fn process(number: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(number).ok()?)
}

/// Removes a directory, with retries. If all attempts fail, the directory is left in place.
pub(super) fn remove(directory: &Path) {
    for _ in 0..REMOVAL_ATTEMPTS {
        if fs::remove_dir_all(directory).is_ok() || !directory.exists() {
            return;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
