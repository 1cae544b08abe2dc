//! The error type, which has exactly raft-engine's variants because applications match all of them.

use std::{io, path::Path};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// The error type of this crate.
///
/// An `Io` or `Other` error of the log has the [`hardlog::Error`] as its source; see
/// [`hardlog::Error::find_in`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The call cannot be carried out, for example because its entries would leave a gap. Nothing
    /// was written.
    #[error("Invalid Argument: {0}")]
    InvalidArgument(String),
    /// Stored data is damaged or missing.
    #[error("Corruption: {0}")]
    Corruption(String),
    /// An operating system call failed. On a full disk, the kind is `StorageFull`, and the call can
    /// be repeated once there is space.
    #[error("IO Error: {0}")]
    Io(#[from] io::Error),
    /// Never returned by this crate.
    #[error("Codec Error: {0}")]
    Codec(#[from] CodecError),
    /// A message could not be encoded or decoded.
    #[error("Protobuf Error: {0}")]
    Protobuf(#[from] protobuf::ProtobufError),
    /// Never returned by this crate.
    #[error("TryAgain Error: {0}")]
    TryAgain(String),
    /// The range starts before the region's first entry.
    #[error("Entry Compacted")]
    EntryCompacted,
    /// The range ends after the region's last entry.
    #[error("Entry Not Found")]
    EntryNotFound,
    /// The batch would exceed 512 MiB. This is not about the disk.
    #[error("Full")]
    Full,
    /// Any other error, such as a locked directory or a missing key.
    #[error("Other Error: {0}")]
    Other(#[from] Box<dyn std::error::Error + Send + Sync>),
}

/// The contents of [`Error::Codec`]. It has no values.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {}

/// A directory is in use. Applications match raft-engine's words for that.
#[derive(Debug, thiserror::Error)]
#[error("Failed to lock file: {0}")]
struct Locked(#[source] Box<dyn std::error::Error + Send + Sync>);

impl Error {
    /// Converts an error of the log. A `From` would make `?` ambiguous in some applications.
    pub(crate) fn from_log(error: hardlog::Error) -> Self {
        use hardlog::Error as Log;
        match error {
            Log::Full { .. } => Self::Io(io::Error::new(io::ErrorKind::StorageFull, error)),
            Log::Io { .. } | Log::Poisoned { .. } => Self::Io(error.into()),
            Log::Corrupt(_) | Log::Faulty { .. } => Self::Corruption(format!(
                "{error}; run `wal-tool verify` on the directory, which names the next step"
            )),
            Log::Trimmed { .. } => Self::EntryCompacted,
            Log::BeyondEnd { .. } => Self::EntryNotFound,
            Log::TooLarge { .. } => {
                // `Full` has no room for the cause.
                tracing::warn!(%error, "cannot write a batch; split it");
                Self::Full
            }
            Log::Invalid(_) | Log::Options { .. } => Self::InvalidArgument(error.to_string()),
            Log::Locked { .. } => Self::locked(error),
            _ => Self::other(error),
        }
    }

    pub(crate) fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Other(error.into())
    }

    pub(crate) fn locked(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::other(Locked(cause.into()))
    }

    /// Returns a function that adds the operation and the path to an error of the system.
    pub(crate) fn io(op: &str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |e| Self::Io(io::Error::new(e.kind(), format!("cannot {op} {}: {e}", path.display())))
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io(e) if matches!(e.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
    }

    /// Whether a write was too large for a batch, a head or the disk.
    pub(crate) fn is_too_large(&self) -> bool {
        matches!(self, Self::Full) || self.is_disk_full()
    }
}
