//! Tells the process that opened a log from its forked children, without a system call.
//!
//! A child shares the log's descriptors, but has its own copy of the write offset, so its
//! writes would overwrite those of its parent. It also lacks the log's threads, and the locks that
//! they held at the fork stay locked.

#[cfg(unix)]
use super::disk::fork::{fork_count, watch_forks};

#[cfg(not(unix))]
const fn fork_count() -> usize {
    0
}

#[cfg(not(unix))]
const fn watch_forks() {}

/// The process in which this value was created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process {
    fork_count: usize,
}

impl Default for Process {
    fn default() -> Self {
        watch_forks();
        Self { fork_count: fork_count() }
    }
}

impl Process {
    /// Fails with the reason if the caller is a forked child of that process.
    #[inline(always)]
    pub(crate) fn check(self) -> Result<(), &'static str> {
        if fork_count() == self.fork_count {
            return Ok(());
        }
        Err("a forked child cannot use or lock its parent's log; make the program fork first")
    }
}
