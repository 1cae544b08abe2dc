//! Group commit from many threads, through either an `Appender` or a `Syncer`.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hardlog::{Appender, Entry, Log, Result, Syncer};

use crate::workload::Trimmer;

/// The number of entries between checks for a segment rotation, which triggers a trim.
const TRIM_CHECK_INTERVAL: u64 = 1024;

/// A log shared by committing threads, and the payload that they append.
#[derive(Debug)]
pub struct LogGroup {
    log: Mutex<(Log, Trimmer)>,
    appender: Appender,
    syncer: Syncer,
    payload: Bytes,
}

impl LogGroup {
    /// Wraps `log`. Each commit appends `payload`.
    #[must_use]
    pub fn new(log: Log, trimmer: Trimmer, payload: Bytes) -> Self {
        let (appender, syncer) = (log.appender(), log.syncer());
        Self { log: Mutex::new((log, trimmer)), appender, syncer, payload }
    }

    /// Commits one entry through the [`Appender`] and returns once it is durable.
    ///
    /// # Errors
    /// Returns any error from the log.
    pub fn commit(&self) -> Result<()> {
        let id = self.appender.commit(self.payload.clone())?;
        if id.index % TRIM_CHECK_INTERVAL == 0 {
            let (log, trimmer) = &mut *self.log();
            trimmer.trim_if_rotated(log)?;
        }
        Ok(())
    }

    /// Appends one entry under a mutex, then releases the mutex and waits on the [`Syncer`] until
    /// the entry is durable.
    ///
    /// # Errors
    /// Returns any error from the log.
    pub fn commit_by_ticket(&self) -> Result<()> {
        let ticket = {
            let (log, trimmer) = &mut *self.log();
            let index = log.next_log_index();
            if index % TRIM_CHECK_INTERVAL == 0 {
                trimmer.trim_if_rotated(log)?;
            }
            log.append(&[Entry::new(index, 1, self.payload.clone())])?
        };
        self.syncer.wait(ticket)
    }

    fn log(&self) -> MutexGuard<'_, (Log, Trimmer)> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
