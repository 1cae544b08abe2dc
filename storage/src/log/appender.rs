//! Entries from many threads: each waits for its own, and all that wait share one write and one sync.
//!
//! Above: the embedder. Below: `stream::rounds`, which gathers them; `write`.

use std::{
    io,
    sync::{Arc, Weak},
};

use bytes::Bytes;

use super::Log;
use crate::{
    batch::{RUN_OVERHEAD_MAX, entry_len},
    entry::{Entry, EntryId, Term},
    error::{Error, Result},
    read::published::PublishedLog,
    stream::write_queue::WriteQueue,
    write::Wal,
};

/// Appends entries from any number of threads, each of which waits until its own is durable.
///
/// What waits at the same time is a *round*: one batch, one write, one sync, and all are woken together.
/// So more threads make more commits a second, not more syncs. Clones of an appender share their rounds;
/// make one, and clone it.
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
/// log.trim_before(41)?; // the log still belongs to its owner
/// log.close()?;
/// # Ok::<(), hardlog::Error>(())
/// ```
///
/// # The log meanwhile
///
/// The [`Log`] stays with its owner, and all of its calls work: trims, votes, snapshot marks, reads. Each
/// write of the owner comes between two rounds. An entry of the owner can find its index taken, and is
/// refused as [`Misfit::Gap`](crate::error::Misfit::Gap).
///
/// An appender belongs to the term in which it was made: that of [`Log::hard_state`], or of the last
/// entry if that is later. Once the log is in a later term, each commit fails with
/// [`Misfit::TermWentBack`](crate::error::Misfit::TermWentBack) and writes nothing. So a leader that was
/// deposed appends nothing behind its successor's entries, and a follower truncates in peace.
/// Who truncates without a new term lets the commits end first: a thread may else be told that its entry
/// is durable when it has just been dropped.
///
/// # Errors of a round
///
/// Ok always means durable. If the write or the sync fails, everybody in the round gets the error.
///
/// | what happens | what `commit` returns |
/// |---|---|
/// | an entry fits no batch | `TooLarge`, before it joins a round: nobody else notices |
/// | the disk is full | `Full`; later rounds go on once there is room |
/// | a sync fails | Ok if the log could write everything again to a new segment; else `Poisoned` |
/// | the log is closed or dropped | Ok for what was written before, `Poisoned` for the rest |
/// | the thread that writes for a round panics | `Poisoned`, and the log stops until it is opened again |
///
/// After an error other than `TooLarge` and `Invalid` the entry may be in the log or not, as after any
/// failed write.
#[derive(Clone, Debug)]
pub struct Appender(Arc<AppenderInner>);

#[derive(Debug)]
struct AppenderInner {
    wal: Arc<Wal>,
    log: Arc<PublishedLog>,
    /// The log's handle.
    owner: Weak<()>,
    term: Term,
    /// Each round is told the id of its first entry.
    queue: WriteQueue<Entry, EntryId>,
}

impl Log {
    /// A handle with which many threads append entries of the log's present term: see [`Appender`].
    #[must_use]
    pub fn appender(&self) -> Appender {
        let last = self.last_id().map_or(0, |id| id.term);
        let term = self.hard_state().term.max(last);
        let rounds = WriteQueue::new(self.batch_max() - RUN_OVERHEAD_MAX);
        let (wal, log) = (Arc::clone(self.wal()), Arc::clone(&self.reader.published));
        let owner = Arc::downgrade(&self.owner);
        Appender(Arc::new(AppenderInner { wal, log, owner, term, queue: rounds }))
    }
}

impl Appender {
    /// Appends an entry behind the last one, waits until it is durable, and gives its id.
    ///
    /// # Errors
    /// `TooLarge` for an entry that fits no batch, `Invalid` once the log is in a later term: nothing was
    /// written. `Full`, `Io`, `Poisoned`: whether the entry survives is unknown.
    pub fn commit(&self, payload: impl Into<Bytes>) -> Result<EntryId> {
        let AppenderInner { wal, log, owner, term, queue: rounds } = &*self.0;
        let entry = Entry::new(0, *term, payload); // it gets its index when the round is written
        let size = entry_len(&entry);
        let (len, max) = (RUN_OVERHEAD_MAX + size, wal.options.batch_max);
        if len > max {
            return Err(Error::TooLarge { len, max });
        }
        let (round, place) =
            rounds.join((entry, size), |entries| write(wal, (log, owner), entries));
        match round.outcome() {
            Ok(first) => Ok(EntryId { index: first.index + place as u64, ..*first }),
            Err(e) => Err(again(e)),
        }
    }

    /// The term of its entries.
    #[must_use]
    pub fn term(&self) -> Term {
        self.0.term
    }
}

/// Makes a round durable; returns the id of its first entry.
fn write(
    wal: &Wal,
    to: (&Arc<PublishedLog>, &Weak<()>),
    mut entries: Vec<Entry>,
) -> Result<EntryId> {
    let unfinished = PoisonOnPanic(wal);
    let written = wal.write_next(to, &mut entries).and_then(|seq| match wal.sync() {
        // The log was closed meanwhile, and its last sync took the round along.
        Err(_) if wal.watermark.durable() >= seq => Ok(()),
        synced => synced,
    });
    std::mem::forget(unfinished);
    written.map(|()| entries[0].id)
}

/// Stops the log, should the thread that writes panic: nobody knows how far it came.
struct PoisonOnPanic<'a>(&'a Wal);

impl Drop for PoisonOnPanic<'_> {
    fn drop(&mut self) {
        let mut writer = self.0.writer();
        self.0.poison(&mut writer, "a thread panicked while it wrote".to_owned());
    }
}

/// The same error for one more of those whom it concerns.
fn again(error: &Error) -> Error {
    let copy = |source: &io::Error| match source.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(source.kind(), source.to_string()),
    };
    match error {
        Error::Io { op, path, source } => {
            Error::Io { op, path: path.clone(), source: copy(source) }
        }
        Error::Full { op, path, source } => {
            Error::Full { op, path: path.clone(), source: copy(source) }
        }
        Error::Invalid(misfit) => Error::Invalid(*misfit),
        Error::Poisoned { why } => Error::Poisoned { why: why.clone() },
        // No write and no sync ends in another one.
        other => Error::Poisoned { why: other.to_string() },
    }
}

#[cfg(test)]
mod tests;
