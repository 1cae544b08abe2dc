//! A file system that counts its system calls, for the tests in `counted/`.

use std::sync::{Arc, Mutex, PoisonError};

use hardlog::fs::Fs;

use crate::intercept::{CallKind, Intercepted};

/// The number of calls of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calls {
    /// `pread`.
    pub reads: u64,
    /// `pwrite`.
    pub writes: u64,
    /// `fdatasync`, and `fsync` of directories.
    pub syncs: u64,
    /// All other calls.
    pub others: u64,
}

impl Calls {
    /// The total.
    #[must_use]
    pub const fn all(&self) -> u64 {
        self.reads + self.writes + self.syncs + self.others
    }
}

/// Counts the calls that are made through [`CountingFs::fs`].
#[derive(Debug)]
pub struct CountingFs {
    /// The file system to open the log on.
    pub fs: Arc<dyn Fs>,
    calls: Arc<Mutex<Calls>>,
}

impl CountingFs {
    /// Counts the calls that reach `inner`.
    #[must_use]
    pub fn new(inner: impl Fs + 'static) -> Self {
        let calls = Arc::<Mutex<Calls>>::default();
        let shared = Arc::clone(&calls);
        let fs = Intercepted::new(inner, move |kind| {
            let mut calls = shared.lock().unwrap_or_else(PoisonError::into_inner);
            match kind {
                CallKind::Read => calls.reads += 1,
                CallKind::Write => calls.writes += 1,
                CallKind::Sync => calls.syncs += 1,
                CallKind::Modify | CallKind::Query => calls.others += 1,
                CallKind::Unlock => {}
            }
            Ok(())
        });
        Self { fs: Arc::new(fs), calls }
    }

    /// Runs `work`, and returns its result and the calls that were made meanwhile.
    pub fn during<T>(&self, work: impl FnOnce() -> T) -> (T, Calls) {
        let take =
            || std::mem::take(&mut *self.calls.lock().unwrap_or_else(PoisonError::into_inner));
        take();
        (work(), take())
    }
}
