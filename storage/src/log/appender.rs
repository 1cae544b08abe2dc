//! Appends from many threads, with group commit.
//!
//! Entries wait in the same queue as syncs (`stream::watermark`), and the thread that leads the
//! next sync writes them.

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
};

use bytes::Bytes;

use super::Log;
use crate::{
    batch::{RUN_OVERHEAD_MAX, entry_len},
    core::Wait,
    entry::{EntryId, Term},
    envelope::{Content, Mode},
    error::{Error, Result},
    stream::watermark::{EntryWriter, WrittenEntries},
    write::{
        Wal,
        append::AppendTarget,
        encode::{ALWAYS_STORABLE_LEN, Unindexed},
    },
};

/// Appends entries from any number of threads, each of which waits until its own is durable.
///
/// Concurrent commits form a *write group*, which shares one batch, one write and one sync. More
/// threads therefore increase throughput without increasing the number of syncs. Only clones of
/// the same appender share write groups, so create one appender and clone it.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("n1");
/// use hardlog::{Log, Options, Result};
///
/// let mut log = Log::create(&path, Options::new())?;
/// log.save_term(1)?; // its entries get this term
/// let appender = log.appender();
/// let threads: Vec<_> = (0..8)
///     .map(|client| {
///         let appender = appender.clone();
///         std::thread::spawn(move || -> Result<()> {
///             for n in 0..10 {
///                 let id = appender.commit(format!("set {client} {n}"))?;
///                 assert_eq!(id.term, 1); // and the entry survives a power cut
///             }
///             Ok(())
///         })
///     })
///     .collect();
/// for thread in threads {
///     thread.join().expect("no panic")?;
/// }
/// assert_eq!(log.last_log_index(), Some(80));
/// log.trim_prefix(41)?; // the log still belongs to its owner
/// log.close()?;
/// # Ok::<(), hardlog::Error>(())
/// ```
///
/// # Using the log concurrently
///
/// All methods of the [`Log`] remain usable, and its writes are ordered between write groups. An
/// append through the `Log` fails with [`InvalidBatch::Gap`](crate::error::InvalidBatch::Gap) if an
/// appender has taken its index.
///
/// An appender is bound to the term in which it was created: the later of [`Log::hard_state`]'s
/// term and the last entry's. Once the log is in a later term, every commit fails with
/// [`InvalidBatch::TermWentBack`](crate::error::InvalidBatch::TermWentBack) and writes nothing, so
/// a deposed leader cannot append after its successor's entries. Before truncating within the same
/// term, wait for all pending `commit` calls to return. Otherwise one may succeed for a truncated
/// entry.
///
/// # Errors
///
/// `Ok` always means durable. If a write fails, the whole write group gets the error. If it has to
/// wait for reclamation, each thread waits and writes by itself, so that other syncs continue.
///
/// | event | result of `commit` |
/// |---|---|
/// | the entry exceeds the batch limit | `TooLarge`; other threads are unaffected |
/// | the disk is full | `Full`; later commits succeed once space is available |
/// | a sync fails | `Ok` if the log could rewrite the data to a new segment, otherwise an error |
/// | the log is closed or dropped | `Ok` if the entry was already durable, otherwise `Poisoned` |
/// | the writing thread panics | `Poisoned`; the log must be reopened |
///
/// After an error other than `TooLarge` or `Invalid`, the entry may or may not be in the log.
#[derive(Clone)]
pub struct Appender(Arc<AppenderInner>);

struct AppenderInner {
    wal: Arc<Wal>,
    target: AppendTarget,
}

impl Appender {
    /// Creates an appender for the current term of `log`.
    pub(super) fn new(log: &Log) -> Self {
        let last = log.last_id().map_or(0, |id| id.term);
        let term = log.hard_state().term.max(last);
        let wal = Arc::clone(log.wal());
        let owner = Arc::downgrade(&log.owner);
        let log = Arc::clone(&log.reader.published);
        Self(Arc::new(AppenderInner { wal, target: AppendTarget { log, owner, term } }))
    }

    /// Appends an entry, waits until it is durable, and returns its id.
    ///
    /// # Errors
    /// `TooLarge` if the entry exceeds the batch limit, or `Invalid` if the log is in a later term;
    /// nothing was written. After `Full`, `Io` or `Poisoned`, the entry may or may not survive.
    pub fn commit(&self, payload: impl Into<Bytes>) -> Result<EntryId> {
        let wal = &self.0.wal;
        wal.check_process()?;
        let payload = payload.into();
        let len = RUN_OVERHEAD_MAX + entry_len(payload.len());
        let max = wal.options.batch_max;
        if len > max {
            return Err(Error::TooLarge { len, max });
        }
        // Each thread compresses its own entry. The leader of the write group encrypts it,
        // because the envelope is bound to the index.
        let entry = wal.codec().compress(payload);
        let sync = || poison_on_panic(wal, || wal.sync());
        let index = match wal.watermark.commit(&self.0, entry.clone(), &sync) {
            // Every sync waits for the leader of a commit group, so that never waits for reclamation.
            Err(e) if matches!(*e, Error::WouldBlock) => {
                let written = self.0.write_entries(vec![entry], Wait::Yes)?;
                wal.watermark.wait(written.seq, &sync).map(|()| written.first_index)
            }
            index => index.map_err(|e| e.duplicate()),
        };
        index.map(|index| EntryId::new(index, self.term()))
    }

    /// The term of its entries.
    #[must_use]
    pub fn term(&self) -> Term {
        self.0.target.term
    }
}

impl fmt::Debug for Appender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Appender")
            .field("log", &self.0.target.log)
            .field("term", &self.0.target.term)
            .finish_non_exhaustive()
    }
}

impl EntryWriter for AppenderInner {
    fn len_of(&self, entry: &Content) -> u64 {
        entry_len(entry.plain_len())
    }

    fn len_max(&self) -> u64 {
        let storable =
            if self.target.log.mode == Mode::Plain { u64::MAX } else { ALWAYS_STORABLE_LEN };
        self.wal.options.batch_max.min(storable) - RUN_OVERHEAD_MAX
    }

    fn write(&self, entries: Vec<Content>) -> Result<WrittenEntries> {
        self.write_entries(entries, Wait::UnlessReclaiming)
    }
}

impl AppenderInner {
    fn write_entries(&self, entries: Vec<Content>, wait: Wait) -> Result<WrittenEntries> {
        let Self { wal, target } = self;
        let entries = Unindexed::new(target.log.mode, entries);
        let (seq, first_index) = poison_on_panic(wal, || wal.write_next(target, entries, wait))?;
        Ok(WrittenEntries { seq, first_index })
    }
}

/// Poisons the log if `operation` panics, because the state of the write is then unknown.
fn poison_on_panic<T>(wal: &Wal, operation: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(operation)).unwrap_or_else(|panic| {
        wal.writer().stream.poison("a thread panicked during a write".to_owned());
        resume_unwind(panic)
    })
}

#[cfg(test)]
mod tests;
