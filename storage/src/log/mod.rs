//! The public API: [`Log`], [`Ticket`] and [`Syncer`], on top of `open`, `write` and `read`.
//!
//! One owner writes through `&mut Log`. Any number of [`LogReader`]s read concurrently, and any
//! thread can wait for a [`Ticket`] through a [`Syncer`].

mod appender;
mod engine;
mod future;
pub(crate) mod groups;
mod monitor;
mod syncer;
mod test_hooks;

// The methods of `Log` by task. Rustdoc lists them in the order of these modules.
mod lifecycle;

mod writing;

mod reading;

mod snapshots;

mod status;

mod damage;

use std::{fmt, sync::Arc};

use self::engine::Engine;
pub use self::{appender::Appender, future::Durable, syncer::Syncer};
use crate::{
    batch::Op,
    core::Wait,
    directory::check_no_other_store,
    error::{Error, Result},
    fs::Fs,
    open::{self, Opened, report::RecoveryReport},
    options::Options,
    read::{LogReader, published::PublishedLog},
    write::Wal,
};

/// Identifies a write. Tickets increase, and those up to [`Log::durable`] survive a crash.
///
/// A ticket is valid for all groups of the open directory that issued it. It is meaningless in any
/// other directory and after a reopen, which reuses the sequence numbers of lost writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket {
    seq: u64,
    /// The [`Wal::instance`] that issued the ticket.
    instance: u64,
}

impl Ticket {
    /// Returns the ticket of the batch `seq` in the directory of `wal`.
    fn new(wal: &Wal, seq: u64) -> Self {
        Self { seq, instance: wal.instance }
    }

    /// The batch's sequence number, which increases by one per batch in the directory.
    #[must_use]
    pub const fn sequence(self) -> u64 {
        self.seq
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ticket").field(&self.seq).finish()
    }
}

/// The durable log of one Raft server.
///
/// Writes are visible immediately and durable after [`Log::sync`] or [`Syncer::wait`]. After an I/O
/// error from a write or sync, the data may or may not survive a restart.
///
/// Dropping the last handle waits for I/O in progress and then releases the directory lock.
///
/// The methods are grouped by task: [opening and closing](#opening-and-closing),
/// [writing](#writing), [durability](#durability), [reading](#reading),
/// [snapshots and disk space](#snapshots-and-disk-space), [status](#status), and
/// [lost and faulty entries](#lost-and-faulty-entries). The [crate's page](crate#a-raft-persister)
/// shows how a Raft uses them.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("n1");
/// use hardlog::{Batch, Entry, HardState, Log, Options};
///
/// let mut log = Log::create(&path, Options::new())?;
/// let mut batch = Batch::new();
/// batch
///     .save_hard_state(HardState { term: 1, vote: Some(1), commit: 0 })
///     .append([Entry::new(1, 1, "set x 1"), Entry::new(2, 1, "set y 2")]);
/// log.write(&batch)?; // one write, all or nothing
/// log.sync()?; // now it survives a power cut
/// log.close()?;
///
/// let (log, report) = Log::open(&path, Options::new())?;
/// assert_eq!(log.at(2)?.payload, "set y 2");
/// assert_eq!(report.maybe_lost, None);
/// # Ok::<(), hardlog::Error>(())
/// ```
pub struct Log {
    reader: LogReader,
    engine: Arc<Engine>,
    /// Ensures that a log has only one handle.
    owner: Arc<()>,
}

impl Log {
    fn of_new((engine, report): (Arc<Engine>, RecoveryReport)) -> (Self, RecoveryReport) {
        let log = Self::of(&engine, Arc::clone(&engine.wal().group0))
            .expect("a new engine has no other handle");
        (log, report)
    }

    /// Acquires a group's handle. Fails if the group does not exist or its handle is in use.
    fn of(engine: &Arc<Engine>, published: Arc<PublishedLog>) -> Result<Self> {
        let owner = Arc::default();
        *published.lock_owner()? = Some(Arc::downgrade(&owner));
        Ok(Self { reader: LogReader { published }, engine: Arc::clone(engine), owner })
    }

    pub(crate) fn wal(&self) -> &Arc<Wal> {
        self.engine.wal()
    }

    fn put(&mut self, ops: &[Op<'_>]) -> Result<Ticket> {
        if ops.is_empty() {
            return Ok(self.written());
        }
        let seq = self.wal().write(&self.reader.published, ops, Wait::Yes)?;
        Ok(Ticket::new(self.wal(), seq))
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Log").field(&self.reader.published).finish()
    }
}

/// Opens the directory, or creates a log if there is none and the options allow it.
fn open_or_create(fs: Arc<dyn Fs>, options: Options, handle: open::OpenAs) -> Result<Opened> {
    let options = checked(&*fs, options)?;
    match open::open(Arc::clone(&fs), options.clone(), handle) {
        Err(Error::NotALog { .. }) if options.create_if_missing => {
            check_no_other_store(&*fs)?;
            open::create(fs, options)
        }
        opened => opened,
    }
}

/// Validates the options, and checks that the file system can sync.
fn checked(fs: &dyn Fs, options: Options) -> Result<Options> {
    let options = options.checked()?;
    fs.check_sync(options.weak_sync).map_err(|e| Error::io("sync", fs.root(), e))?;
    Ok(options)
}

#[cfg(test)]
mod tests;
