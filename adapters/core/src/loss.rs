//! Decides what a log may have lost. Every start of a store or a `Node` asks here.

use hardlog::{DataLoss, Log, LogReader, internal::Client};

/// The metadata slot that names the adapter, and records whether a node is recovering. Unlike
/// `maybe_lost`, that is not cleared by a trim. The slot exists from a node's first start.
pub const RECOVERY_SLOT: u64 = Client::SLOT;

/// Whether [`RECOVERY_SLOT`] records a recovery.
pub(crate) fn is_recovering(log: &LogReader) -> bool {
    log.meta(RECOVERY_SLOT).is_some_and(|value| value.first().is_some_and(|flag| *flag != 0))
}

/// What a log may have lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// The log is complete.
    None,
    /// Writes at the end were dropped, as after any power cut. The plain store starts, and a `Node`
    /// restricts its voting.
    Tail,
    /// Synced data is missing, but no vote. Only a `Node` may start, and it restricts its voting.
    SyncedData,
    /// Synced data is missing, and may include a vote. Nothing may start on the log.
    Vote,
}

impl Loss {
    /// Reads the log's record of its losses.
    #[must_use]
    pub fn of(log: &Log) -> Self {
        Self::of_reader(&log.reader())
    }

    /// As [`Self::of`], without access to the log's handle.
    #[must_use]
    pub fn of_reader(log: &LogReader) -> Self {
        match log.data_loss() {
            // The plain store never acknowledges a tail, which counts only until it is trimmed.
            None | Some(DataLoss::UnprovenTail) => {
                if is_recovering(log) || log.maybe_lost().is_some() {
                    Self::Tail
                } else {
                    Self::None
                }
            }
            Some(DataLoss::SyncedData) => Self::SyncedData,
            Some(_) => Self::Vote,
        }
    }

    /// Returns the loss if it forbids a start, with or without the protection of a `Node`.
    #[must_use]
    pub fn forbidding_start(self, has_node: bool) -> Option<Self> {
        match self {
            Self::None | Self::Tail => None,
            // A `Node` restricts its voting until it has caught up.
            Self::SyncedData if has_node => None,
            Self::SyncedData | Self::Vote => Some(self),
        }
    }
}
