//! Decides what a log may have lost. Every start of a store or a `Node` asks here.

use hardlog::{DataLoss, Log};

use crate::recovery::RECOVERY_SLOT;

/// What a log may have lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// The log is complete.
    None,
    /// Writes at the end were dropped, as after any power cut. The plain store starts, and a `Node`
    /// restricts its voting. The log records a repair that dropped entries in the same way.
    Tail,
    /// Synced data is missing, and may include a vote. Nothing may start on the log.
    Vote,
}

impl Loss {
    /// Reads the log's record of its losses, which [`open_log`](crate::open::open_log) completes.
    #[must_use]
    pub fn of(log: &Log) -> Self {
        match log.meta(RECOVERY_SLOT).as_deref() {
            _ if log.data_loss() == Some(DataLoss::Vote) => Self::Vote,
            None | Some([]) if log.maybe_lost().is_none() => Self::None,
            _ => Self::Tail,
        }
    }
}
