//! The error type, in three families: I/O failures, corruption, and requests that cannot be met.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::{
    Damage, Evidence, GroupError, HardStateError, InvalidBatch, KeyError, Reason, shell::printable,
};
use crate::entry::{EntryId, Index};

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error type of this crate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    // ---- I/O failures
    /// An operating system call failed. A failed write or sync may still have taken effect.
    #[error("{}{source}", io_prefix(op, path))]
    Io {
        /// The operation. Empty if the error was converted from an `io::Error`.
        op: &'static str,
        /// The file or directory. Empty if the error was converted from an `io::Error`.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Out of space: `ENOSPC`, a quota or a file size limit. Reads, votes and trims still work
    /// within the log's reserve, and appends resume once space is available.
    #[error("{}out of space: {source}", io_prefix(op, path))]
    Full {
        /// The operation.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error, or the reason why the log refused the write.
        source: io::Error,
    },

    // ---- corruption
    /// Data that was durable is damaged. Nothing was changed on disk.
    #[error(fmt = std::fmt::Display::fmt)]
    Corrupt(Box<Damage>),
    /// The entry's id is known, but its payload is damaged (`OnDamage::Faulty`). Fetch the entry
    /// from a peer and pass it to `Log::refill`.
    #[error("entry {} of term {} is faulty: its payload is damaged", id.index, id.term)]
    Faulty {
        /// The entry's id.
        id: EntryId,
    },

    // ---- requests that cannot be met
    /// The index is before the first entry.
    #[error("index {index} was trimmed: the first index is {first}")]
    Trimmed {
        /// The requested index.
        index: Index,
        /// The log's first index.
        first: Index,
    },
    /// The index is after the last entry.
    #[error("index {index} is beyond the end of the log: the next index is {next}")]
    BeyondEnd {
        /// The requested index.
        index: Index,
        /// One past the last entry.
        next: Index,
    },
    /// The directory is already open, in this process or in another one.
    #[error("{} is locked{}", printable(path), holder.as_ref().map(|h| format!(" by {h}")).unwrap_or_default())]
    Locked {
        /// The log's directory.
        path: PathBuf,
        /// The holder's description from the lock file.
        holder: Option<String>,
    },
    /// The entry or batch exceeds [`Options::batch_max`](crate::Options::batch_max), or other data
    /// exceeds its own size limit. Nothing was written.
    #[error(
        "entry or batch too large: {len} bytes, the limit is {max} \
         (for entries, see Options::batch_max)"
    )]
    TooLarge {
        /// Bytes needed.
        len: u64,
        /// Bytes allowed.
        max: u64,
    },
    /// The log was closed, or could not recover from a failed write or sync. Reads still work;
    /// reopen the log to write. A forked child gets this error from its parent's log.
    #[error("the log stopped after an earlier failure ({why}); reopen it")]
    Poisoned {
        /// The first failure.
        why: String,
    },
    /// `try_write` would have had to wait.
    #[error("the write would block; retry later")]
    WouldBlock,
    /// The ticket is from another directory, or from an earlier open of this one.
    #[error(
        "cannot wait for ticket {sequence}: the log in {} did not issue it since it was opened; use \
         the syncer of the log that returned the ticket",
        printable(path)
    )]
    UnknownTicket {
        /// The directory of the log that was asked to wait.
        path: PathBuf,
        /// The ticket's sequence number.
        sequence: u64,
    },
    /// The directory already contains a log, or the remains of one.
    #[error("{} already holds a log ({})", printable(path), found.escape_debug())]
    Exists {
        /// The directory.
        path: PathBuf,
        /// The name of a file that was found.
        found: String,
    },
    /// `Options::create_if_missing` found no log, but the files of another store.
    #[error(
        "cannot create a log in {}: it holds files of {store} ({}); migrate that data first, or \
         use another directory",
        printable(path), first_names(files).escape_debug()
    )]
    OtherStore {
        /// The directory.
        path: PathBuf,
        /// The name of the store.
        store: &'static str,
        /// The names of its files, sorted.
        files: Vec<String>,
    },
    /// There is no log in the directory.
    #[error("{} holds no log", printable(path))]
    NotALog {
        /// The directory.
        path: PathBuf,
    },
    /// The file was written by a newer version.
    #[error(
        "{}: format {found} is newer than {supported}, the newest this version reads",
        printable(path)
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: String,
        /// The newest format version that this release reads.
        supported: String,
    },
    /// The change would violate Raft's rules for term, vote or commit index.
    #[error("invalid hard state change: {0}")]
    HardState(HardStateError),
    /// The batch is inconsistent with the log's contents. Nothing was written.
    #[error("invalid batch: {0}")]
    Invalid(InvalidBatch),
    /// An option is out of range, or the directory's mode or this build cannot support it.
    #[error("{what}")]
    Options {
        /// The option and its valid range.
        what: &'static str,
    },
    /// A group cannot be opened, written to, added or removed.
    #[error("group {key}: {why}")]
    Group {
        /// The group's key.
        key: u64,
        /// The cause.
        why: GroupError,
    },
    /// A master key is missing or wrong, or a key file is unusable. Nothing was changed on disk.
    /// This is not corruption, and must not start a repair.
    #[error("{}: {why}", printable(path))]
    Key {
        /// The encrypted file or the key file.
        path: PathBuf,
        /// The cause.
        why: KeyError,
    },
}

/// The prefix of an I/O error message: the operation and the path.
fn io_prefix(op: &str, path: &Path) -> String {
    if op.is_empty() { String::new() } else { format!("{op} {}: ", printable(path)) }
}

/// Lists the first few of `names`, and counts the others.
fn first_names(names: &[String]) -> String {
    const LISTED_MAX: usize = 4;
    match names.split_at_checked(LISTED_MAX) {
        Some((listed, more @ [_, ..])) => format!("{} and {} more", listed.join(", "), more.len()),
        _ => names.join(", "),
    }
}

/// The cause of an [`Error::Full`] for entries that arrive during a pass.
#[derive(Debug, thiserror::Error)]
#[error("space is being reclaimed; retry")]
pub(crate) struct Reclaiming;

impl Error {
    /// Whether entries were refused during a pass.
    pub(crate) fn is_reclaiming(&self) -> bool {
        let Self::Full { source, .. } = self else { return false };
        source.get_ref().is_some_and(|cause| cause.is::<Reclaiming>())
    }

    /// Returns whether the cause is a lack of disk space, file descriptors or memory. The log is
    /// intact, and the call can be repeated without a reopen.
    #[must_use]
    pub fn is_shortage(&self) -> bool {
        match self {
            Self::Full { .. } => true,
            Self::Io { source, .. }
            | Self::Key { why: super::KeyError::Unreadable(source), .. } => {
                crate::fs::is_shortage(source)
                    || Self::find_in(source).is_some_and(Self::is_shortage)
            }
            _ => false,
        }
    }

    /// Wraps an operating system error as `Full` or `Io`.
    pub(crate) fn io(op: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        if crate::fs::is_full(&source) {
            Self::Full { op, path, source }
        } else {
            Self::Io { op, path, source }
        }
    }

    /// Corruption without an index range. [`Self::with_entries`] adds one.
    pub(crate) fn corrupt(
        file: impl Into<PathBuf>,
        offset: u64,
        reason: Reason,
        evidence: Evidence,
    ) -> Self {
        Self::Corrupt(Box::new(Damage::new(file.into(), offset, reason, evidence)))
    }

    /// Changes the details of corruption, and leaves any other error as it is.
    pub(crate) fn with_damage(mut self, change: impl FnOnce(&mut Damage)) -> Self {
        if let Self::Corrupt(damage) = &mut self {
            change(damage);
        }
        self
    }

    /// Sets the first and last affected index.
    pub(crate) fn with_entries(self, indexes: Option<(Index, Index)>) -> Self {
        self.with_damage(|damage| damage.indexes = indexes)
    }

    /// Records how the file differs from the expected segment.
    pub(crate) fn with_mismatch(self, how: &str) -> Self {
        self.with_damage(|damage| damage.mismatch = Some(how.to_owned()))
    }

    /// Whether the error reports a missing file or directory.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the disk failed to read a sector.
    pub(crate) fn is_unreadable(&self) -> bool {
        matches!(self, Self::Io { source, .. } if crate::fs::disk::is_unreadable(source))
    }

    /// Returns whether a file is corrupt, missing or on unreadable sectors. No other error may count
    /// as damage.
    #[doc(hidden)]
    #[must_use]
    pub fn shows_loss(&self) -> bool {
        let Self::Io { source, .. } = self else { return matches!(self, Self::Corrupt(_)) };
        crate::fs::shows_loss(source)
    }
}
