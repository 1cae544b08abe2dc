//! Decides whether a command fits the log and its disk.
//!
//! A leader cannot refuse an entry that it has accepted. One that is larger than the free space
//! would block it, and the client's retry would block the next leader, although both have room for
//! all other commands.

use std::{
    io,
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use hardlog::{Error, Log, Result, Syncer};

/// Bytes of a batch reserved for its header, the hard state and the entry around a command.
const ENTRY_OVERHEAD: u64 = 1024;
/// A disk that has no room for a smaller write is simply full, which is a shortage.
const LARGE_LEN_MIN: u64 = 1 << 20;
/// The age at which a small write measures the free space again.
const AGE_MAX: Duration = Duration::from_millis(100);

/// The size limit of a log, and the latest measurement of its free space.
#[derive(Debug)]
pub struct Space {
    syncer: Syncer,
    large_batch_max: u64,
    measured: Mutex<Option<Measurement>>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    /// 0 if the file system cannot tell.
    free: u64,
    at: Instant,
}

impl Space {
    /// Measures nothing yet.
    #[must_use]
    pub fn new(log: &Log) -> Self {
        let large_batch_max = log.large_batch_max();
        Self { syncer: log.syncer(), large_batch_max, measured: Mutex::default() }
    }

    /// Asks the file system for its free space.
    pub fn measure(&self) {
        let free = self.syncer.free_space().unwrap_or(0);
        *self.measured() = Some(Measurement { free, at: Instant::now() });
    }

    /// Keeps the measurement current after an attempt to write `len` bytes.
    pub fn measure_after_write(&self, len: u64) {
        let is_recent = self.measured().is_some_and(|last| last.at.elapsed() < AGE_MAX);
        if is_large(len) || !is_recent {
            self.measure();
        }
    }

    /// Checks a command of `len` bytes against the limit and the latest measurement. Does no I/O.
    ///
    /// # Errors
    /// `TooLarge`, `Full`.
    pub fn check(&self, len: u64) -> Result<()> {
        check_limit(len, self.large_batch_max)?;
        let free = self.measured().map_or(0, |last| last.free);
        let needed = needed_for(len);
        if !is_large(len) || free == 0 || needed <= free {
            return Ok(());
        }
        let why = format!(
            "cannot accept a command of {len} bytes: it needs {needed} free bytes, but the log's \
             disk has {free}; split the command or free some space"
        );
        let source = io::Error::new(io::ErrorKind::StorageFull, why);
        Err(Error::Full { op: "", path: PathBuf::new(), source })
    }

    fn measured(&self) -> MutexGuard<'_, Option<Measurement>> {
        self.measured.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether [`Space::check`] compares a command of `len` bytes with the free space.
#[must_use]
pub fn is_large(len: u64) -> bool {
    len >= LARGE_LEN_MIN
}

/// Checks that the entry of a command of `len` bytes fits a batch of `batch_max` bytes.
///
/// # Errors
/// `TooLarge`.
pub fn check_limit(len: u64, batch_max: u64) -> Result<()> {
    let max = batch_max.saturating_sub(ENTRY_OVERHEAD);
    if len > max { Err(Error::TooLarge { len, max }) } else { Ok(()) }
}

/// Adds the needed space to the `Full` of a large write, because that disk may look far from full.
#[must_use]
pub fn with_needed_space(error: Error, len: u64) -> Error {
    match error {
        Error::Full { op, path, source } if is_large(len) => {
            let why = format!("{source}; the write needs up to {} free bytes", needed_for(len));
            Error::Full { op, path, source: io::Error::new(source.kind(), why) }
        }
        other => other,
    }
}

/// A segment is an eighth longer than its batches, and grows in steps.
fn needed_for(len: u64) -> u64 {
    len + len / 4 + LARGE_LEN_MIN
}
