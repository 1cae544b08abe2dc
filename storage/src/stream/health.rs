//! Whether an open directory accepts writes. Writes, waits, `Log::halted` and the report of the
//! open all read this one state.
//!
//! ```text
//!   writable ── a write or sync fails ──▶ unwritable ── a successor exists ──▶ writable
//!       ╰────── unknown outcome, or close ────┴──▶ poisoned
//! ```
//!
//! The directory is *halted* in both other states. If the active segment is *unwritable*, the next
//! write or the background worker tries to create a successor.
//!
//! INVARIANT: a poisoned directory stays poisoned, with its first reason.

use std::sync::PoisonError;

use super::primitives::{AtomicU8, Mutex, MutexGuard, Ordering};
use crate::error::{Error, Result};

/// Why a closed log rejects writes.
pub(crate) const CLOSED: &str = "the log was closed";

const WRITABLE: u8 = 0;
const UNWRITABLE: u8 = 1;
const POISONED: u8 = 2;

/// The health of one directory. No method waits for I/O.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// Changes only while `reason` is locked.
    state: AtomicU8,
    reason: Mutex<String>,
}

impl Health {
    #[inline(always)]
    pub(crate) fn is_halted(&self) -> bool {
        self.state.load(Ordering::Acquire) != WRITABLE
    }

    /// The failure that currently prevents writes, if any.
    pub(crate) fn halted(&self) -> Option<String> {
        let reason = self.reason();
        self.is_halted().then(|| reason.clone())
    }

    /// Fails if the directory is poisoned, but not if only its active segment is unwritable.
    #[inline(always)]
    pub(crate) fn check_poison(&self) -> Result<()> {
        match self.state.load(Ordering::Acquire) {
            POISONED => Err(self.poisoned()),
            _ => Ok(()),
        }
    }

    /// Stops all writes to the active segment. The caller holds the writer lock.
    pub(crate) fn mark_unwritable(&self, why: String) {
        self.change(UNWRITABLE, why);
    }

    /// Records that a new segment is active.
    pub(crate) fn mark_writable(&self) {
        self.change(WRITABLE, String::new());
    }

    /// Stops all writes until the log is reopened, and returns the error that they get.
    pub(crate) fn poison(&self, why: String) -> Error {
        self.change(POISONED, why);
        self.poisoned()
    }

    #[cold]
    fn poisoned(&self) -> Error {
        Error::Poisoned { why: self.reason().clone() }
    }

    fn change(&self, state: u8, why: String) {
        let mut reason = self.reason();
        if self.state.load(Ordering::Acquire) != POISONED {
            *reason = why;
            self.state.store(state, Ordering::Release);
        }
    }

    fn reason(&self) -> MutexGuard<'_, String> {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
