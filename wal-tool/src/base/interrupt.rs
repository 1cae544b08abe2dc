//! Handles SIGTERM, and Ctrl-C (or Ctrl-Break on Windows), which exits with code 130.
//!
//! ```text
//!   while reading                 exit immediately
//!   while creating a new output   remove the partial output, then exit    (CleanupGuard)
//!   while applying a plan         finish the plan, then exit              (deferred)
//! ```
//!
//! The claim of an unfinished directory stays, as after SIGKILL. Without it, a service could create
//! an empty log in place of the one that was being restored.
//!
//! A second Ctrl-C also aborts a plan. That is safe, because a repair can be interrupted at any
//! point and then planned and applied again. SIGKILL cannot be handled, but the files it leaves are
//! recognisable by name (`.partial`, `tmp/`).
//!
//! INVARIANT: a partial output is never removed while it is being renamed into place, because both
//! operations hold the same mutex.

use std::{
    fs,
    io::{self, IsTerminal, Write, stderr},
    path::{Path, PathBuf},
    process,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

#[cfg(unix)]
use hardlog::internal::shell_quote;
use signal_hook::iterator::Signals;
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    low_level,
};

use crate::base::exit::INTERRUPTED;

static STATE: Mutex<State> =
    Mutex::new(State { cleanup: Vec::new(), deferring: false, requested: false });

/// State shared with the signal-handling thread.
struct State {
    /// The partial outputs and their claims.
    cleanup: Vec<(PathBuf, OnInterrupt)>,
    /// Whether a plan is being applied, so that the first interrupt must wait for it.
    deferring: bool,
    /// Whether an interrupt arrived while `deferring` was set.
    requested: bool,
}

/// What an interrupt does with a registered path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnInterrupt {
    Remove,
    /// The path is a claim that keeps its destination unusable, and the user is told so.
    Keep,
}

fn state() -> MutexGuard<'static, State> {
    // The state remains consistent even if a thread panicked while holding the mutex.
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the signal-handling thread. If that or the registration fails, the default action
/// terminates the process.
#[cfg(unix)]
pub(crate) fn listen() {
    let (sender, registered) = std::sync::mpsc::channel::<Signals>();
    let handle_signals = move || {
        if let Ok(mut signals) = registered.recv() {
            signals.forever().for_each(on_signal);
        }
    };
    // Register last, because signals that no thread handles would be ignored.
    if thread::Builder::new().spawn(handle_signals).is_ok()
        && let Ok(signals) = Signals::new([SIGINT, SIGTERM])
    {
        let _ = sender.send(signals);
    }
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
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    let received = Arc::new(AtomicBool::new(false));
    let polled = Arc::clone(&received);
    let poll = move || {
        loop {
            if polled.swap(false, Ordering::Relaxed) {
                on_signal(SIGINT);
            }
            thread::sleep(POLL_INTERVAL);
        }
    };
    // Without the thread, or if registration fails, the default action terminates the process.
    if thread::Builder::new().spawn(poll).is_ok() {
        for signal in [SIGINT, SIGBREAK] {
            let _ = signal_hook::flag::register(signal, Arc::clone(&received));
        }
    }
}

fn on_signal(signal: i32) {
    let mut state = state();
    if state.deferring && !state.requested {
        state.requested = true;
        report("interrupted: finishing the current operation (interrupt again to abort it)");
        return;
    }
    // A claim must outlive the output that it covers, which is registered after it.
    let paths = |action| state.cleanup.iter().filter(move |it| it.1 == action).map(|it| &it.0);
    for path in paths(OnInterrupt::Remove).rev() {
        // Retry, because the main thread may still be adding files to the directory.
        let mut tries = 0..100;
        while fs::symlink_metadata(path).is_ok() && tries.next().is_some() {
            let removed =
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            // Ignore errors: a leftover file is recognisable by its name.
            drop(removed);
        }
    }
    match paths(OnInterrupt::Keep).find(|claim| claim.exists()) {
        Some(claim) => report(&format!(
            "interrupted: no log can be opened or created in the destination until you repeat the \
             command, or delete {}",
            shell_quote(claim)
        )),
        None => report("interrupted"),
    }
    if signal == SIGTERM {
        // Terminate as if no handler were installed.
        drop(low_level::emulate_default_handler(SIGTERM));
    }
    // Exit with the mutex held, so that the main thread cannot rename a partial output.
    process::exit(i32::from(INTERRUPTED));
}

fn report(text: &str) {
    // Erase the progress bar, if there is one.
    let clear = if stderr().is_terminal() { "\r\x1b[2K" } else { "" };
    // There is nowhere to report a failure to print.
    let _ = writeln!(stderr(), "{clear}wal-tool: {text}");
}

/// Runs `run`, deferring the first interrupt until it returns.
pub(crate) fn deferred<T>(run: impl FnOnce() -> T) -> T {
    state().deferring = true;
    let done = run();
    state().deferring = false;
    done
}

/// Returns whether an interrupt was deferred.
pub(crate) fn was_requested() -> bool {
    state().requested
}

/// Registers a path for an interrupt while the guard exists. Once an interrupt is being handled,
/// dropping the guard blocks until the process exits.
#[derive(Debug)]
pub(crate) struct CleanupGuard(PathBuf);

impl CleanupGuard {
    /// Calls `create`, which creates `path`, and registers the path under the same mutex. An
    /// interrupt therefore removes the new path, but never one that already existed.
    pub(crate) fn create<T>(
        path: &Path,
        create: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<(Self, T)> {
        Self::create_with(path, OnInterrupt::Remove, create)
    }

    /// Like [`Self::create`], with a choice of what an interrupt does.
    pub(crate) fn create_with<T>(
        path: &Path,
        action: OnInterrupt,
        create: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<(Self, T)> {
        let mut state = state();
        let created = create()?;
        state.cleanup.push((path.to_path_buf(), action));
        drop(state);
        Ok((Self(path.to_path_buf()), created))
    }

    /// Calls `name`, which renames the output into place, and unregisters the path under the same
    /// mutex.
    pub(crate) fn finish<T>(self, name: impl FnOnce() -> T) -> T {
        let mut state = state();
        let named = name();
        state.cleanup.retain(|(path, _)| *path != self.0);
        drop(state);
        named
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        state().cleanup.retain(|(path, _)| *path != self.0);
    }
}
