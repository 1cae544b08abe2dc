//! Handles Ctrl-C (and Ctrl-Break on Windows), exiting with code 130.
//!
//! ```text
//!   while reading                 exit immediately
//!   while creating a new output   remove the partial output, then exit    (CleanupGuard)
//!   while applying a plan         finish the plan, then exit              (deferred)
//! ```
//!
//! A second Ctrl-C also aborts a plan. That is safe, because a repair can be interrupted at any
//! point and then planned and applied again. SIGKILL cannot be handled, but the files it leaves are
//! recognisable by name (`.partial`, `tmp/`).
//!
//! INVARIANT: a partial output is never removed while it is being renamed into place, because both
//! operations hold the same mutex.

use std::{
    fs,
    io::{IsTerminal, Write, stderr},
    path::{Path, PathBuf},
    process,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

#[cfg(unix)]
use signal_hook::iterator::Signals;
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    low_level,
};

use crate::exit::INTERRUPTED;

static WORK: Mutex<Work> = Mutex::new(Work { unfinished: Vec::new(), whole: false, asked: false });

/// State shared with the signal-handling thread.
struct Work {
    unfinished: Vec<PathBuf>,
    whole: bool,
    asked: bool,
}

fn work() -> MutexGuard<'static, Work> {
    // The state remains consistent even if a thread panicked while holding the mutex.
    WORK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the signal-handling thread. If registration fails, the default action terminates the
/// process.
#[cfg(unix)]
pub(crate) fn listen() {
    let Ok(mut signals) = Signals::new([SIGINT, SIGTERM]) else { return };
    thread::spawn(move || {
        for signal in signals.forever() {
            heard(signal);
        }
    });
}

/// Starts the signal-handling thread. It polls a flag, because signal-hook has no blocking iterator
/// on Windows.
#[cfg(windows)]
pub(crate) fn listen() {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
        },
        time::Duration,
    };

    /// The C runtime's signal number for Ctrl-Break.
    const SIGBREAK: i32 = 21;
    const LOOK: Duration = Duration::from_millis(20);
    let came = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGBREAK] {
        // If registration fails, the default action terminates the process.
        let _ = signal_hook::flag::register(signal, Arc::clone(&came));
    }
    thread::spawn(move || {
        loop {
            if came.swap(false, Ordering::Relaxed) {
                heard(SIGINT);
            }
            thread::sleep(LOOK);
        }
    });
}

fn heard(signal: i32) {
    let mut work = work();
    if work.whole && !work.asked {
        work.asked = true;
        say("interrupted: finishing the current operation (interrupt again to abort it)");
        return;
    }
    for path in &work.unfinished {
        // Retry, because the main thread may still be adding files to the directory.
        let mut tries = 0..100;
        while fs::symlink_metadata(path).is_ok() && tries.next().is_some() {
            let gone = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            // Ignore errors: a leftover file is recognisable by its name.
            drop(gone);
        }
    }
    say("interrupted");
    if signal == SIGTERM {
        // Terminate as if no handler were installed.
        drop(low_level::emulate_default_handler(SIGTERM));
    }
    // Exit with the mutex held, so that the main thread cannot rename a partial output.
    process::exit(i32::from(INTERRUPTED));
}

fn say(text: &str) {
    // Erase the progress bar, if there is one.
    let clear = if stderr().is_terminal() { "\r\x1b[2K" } else { "" };
    // There is nowhere to report a failure to print.
    let _ = writeln!(stderr(), "{clear}wal-tool: {text}");
}

/// Runs `run`, deferring the first interrupt until it returns.
pub(crate) fn whole<T>(run: impl FnOnce() -> T) -> T {
    work().whole = true;
    let done = run();
    work().whole = false;
    done
}

/// Returns whether an interrupt was deferred.
pub(crate) fn asked() -> bool {
    work().asked
}

/// Registers a path to be removed if the process is interrupted while the guard exists.
#[derive(Debug)]
pub(crate) struct Unfinished(PathBuf);

impl Unfinished {
    pub(crate) fn new(path: &Path) -> Self {
        work().unfinished.push(path.to_path_buf());
        Self(path.to_path_buf())
    }

    /// Calls `name`, which renames the output into place, and unregisters the path under the same
    /// mutex.
    pub(crate) fn finish<T>(self, name: impl FnOnce() -> T) -> T {
        let mut work = work();
        let named = name();
        work.unfinished.retain(|path| *path != self.0);
        drop(work);
        named
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        work().unfinished.retain(|path| *path != self.0);
    }
}
