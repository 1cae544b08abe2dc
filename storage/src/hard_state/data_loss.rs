//! The record that a log keeps of its own losses.
//!
//! State stores the record beside `maybe_lost`. Earlier releases had none; see `clients::losses`.

use crate::entry::Index;

/// What a log may have lost, in order of severity. A more severe loss includes the lesser ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum DataLoss {
    /// The last writes were dropped, and nothing shows that they had been synced. Any power cut can
    /// cause this. A repair also records it if it cannot show that the metadata slots are current,
    /// except in an added group without terms and `Promise` slots, where that is `SyncedData`.
    UnprovenTail,
    /// Synced data was destroyed or dropped, and no replica has made up for it. The vote is intact.
    SyncedData,
    /// A synced term or vote may be lost, so the node could vote twice in one term. The log was
    /// damaged, truncated or restored from a backup. It refuses new votes and changes of `Promise`
    /// slots until the loss is acknowledged.
    Vote,
}

/// The record of losses that a log takes over from the one that it was copied from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InheritedLoss {
    /// See [`Log::data_loss`](crate::Log::data_loss).
    pub loss: DataLoss,
    /// See [`Log::maybe_lost`](crate::Log::maybe_lost).
    pub maybe_lost: Option<Index>,
}

impl DataLoss {
    /// Returns the code in State. See "State" in `docs/format.md`.
    pub(crate) const fn encode(loss: Option<Self>) -> u8 {
        match loss {
            None => 0,
            Some(Self::UnprovenTail) => 1,
            Some(Self::SyncedData) => 2,
            Some(Self::Vote) => 3,
        }
    }

    /// A code of a later release counts as the most severe loss.
    pub(crate) const fn decode(code: u8) -> Option<Self> {
        match code {
            0 => None,
            1 => Some(Self::UnprovenTail),
            2 => Some(Self::SyncedData),
            3.. => Some(Self::Vote),
        }
    }
}
