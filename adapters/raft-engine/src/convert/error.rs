//! The errors of reading raft-engine's files.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::Error;

/// Why raft-engine's files cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// A batch or an entry is damaged, and raft-engine fails on it too.
    #[error("raft-engine: {0}")]
    Engine(#[from] raft_engine::Error),
    /// A file system operation has failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The directory has no `.raftlog` file.
    #[error("{} contains no .raftlog file; check the path", .0.display())]
    NoSource(PathBuf),
    /// A running node has the directory open.
    #[error("{} is in use: stop its node first", .0.display())]
    InUse(PathBuf),
    /// Both directories have data under one file number, so they are not those of one engine.
    #[error(
        "{} does not follow {}: they have the same number; check the path of the spill-dir",
        next.display(), file.display()
    )]
    NotInOrder {
        /// The file in the main directory.
        file: PathBuf,
        /// The file in the second directory.
        next: PathBuf,
    },
    /// Older files were purged, and the queue to which a purge moves their live data is missing.
    #[error(
        "there is no .rewrite file, although the files before {} were purged, so the votes and \
         entries of idle regions may be missing; restore it, or replace the node with a new member",
        .0.display()
    )]
    NoRewriteQueue(PathBuf),
    /// A file has no valid header.
    #[error("{} cannot be read: it is encrypted, corrupt, or in a newer format", .0.display())]
    Unreadable(PathBuf),
    /// A batch is damaged, and raft-engine would silently drop the intact batches after it.
    #[error(
        "{} is corrupt at offset {offset}, and intact batches follow; raft-engine would drop them \
         with their entries and votes; if the node lost power before it had synced them, start it \
         once with raft-engine and retry; otherwise replace it with a new member",
        file.display()
    )]
    Corrupt {
        /// The last file of a queue.
        file: PathBuf,
        /// The offset of the damaged batch.
        offset: u64,
    },
    /// The last batch of a queue has its full length but is damaged, so it may have been synced.
    #[error(
        "{} has a damaged last batch at offset {offset}; if the node crashed or lost power, start \
         it once with raft-engine, stop it cleanly and retry; otherwise it has lost synced data, \
         so replace it with a new member", file.display()
    )]
    LastBatchDamaged {
        /// The last file of a queue.
        file: PathBuf,
        /// The offset of the damaged batch.
        offset: u64,
    },
}

impl SourceError {
    pub(super) fn into_error(self) -> Error {
        let text = format!("cannot convert the files of raft-engine: {self}");
        match self {
            Self::Io { source, .. } => Error::Io(io::Error::new(source.kind(), text)),
            Self::NoSource(_) => Error::other(text),
            Self::InUse(_) => Error::locked(text),
            _ => Error::Corruption(text),
        }
    }
}

pub(super) type Result<T> = std::result::Result<T, SourceError>;

pub(super) fn damaged(path: &Path, offset: u64, why: &str) -> SourceError {
    SourceError::Engine(raft_engine::Error::Corruption(format!(
        "cannot read {} at offset {offset}: {why}; restore the file, or replace the node",
        path.display()
    )))
}

pub(super) fn io_error(path: &Path, source: io::Error) -> SourceError {
    SourceError::Io { path: path.to_owned(), source }
}
