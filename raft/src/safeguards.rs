//! The rule that a node has its cluster's safeguards, unless an operator has dropped them.
//!
//! [`Protection::check`] decides for every way in which a node comes to run or to hold data:
//!
//! | The node | It needs the safeguards of | Caller |
//! |---|---|---|
//! | restarts, also after a repair, a rescue or a restore | the record in its log | `node::startup` |
//! | has no entries: a founder or a joining node | the members, and any node that sends it Raft messages | `node::safeguards` |
//! | has entries but no record, after an upgrade or a repair | the same, except their encryption | `node::safeguards` |
//! | is written by a restore | the backup | `rescue::restore` |
//!
//! A node with entries and a record is not compared with its peers, because a rolling restart
//! introduces a safeguard on one node after another. The record omits encryption, because an
//! encrypted log does not open without its key. In a log without entries, the dropped safeguards
//! follow it in the same slot.

use bytes::Bytes;
use hardlog::{Batch, Class, Log, internal::slots::SAFEGUARDS_SLOT};
use serde::{Deserialize, Serialize};

/// Ways in which a node protects its data.
// The order of the fields is part of the wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Safeguards {
    /// The encryption of its log.
    pub encryption: bool,
    /// The [bits of the application](crate::NodeBuilder::safeguards).
    pub application: u32,
}

impl Safeguards {
    pub(crate) const ALL: Self = Self { encryption: true, application: u32::MAX };

    pub(crate) fn with(self, other: Self) -> Self {
        Self {
            encryption: self.encryption || other.encryption,
            application: self.application | other.application,
        }
    }

    pub(crate) fn without(self, other: Self) -> Self {
        Self {
            encryption: self.encryption && !other.encryption,
            application: self.application & !other.application,
        }
    }

    /// The record in a log's slots. Earlier releases wrote none.
    pub(crate) fn stored(slot: impl Fn(u64) -> Option<Bytes>) -> Option<Self> {
        let application = u32::from_le_bytes(*slot(SAFEGUARDS_SLOT)?.first_chunk()?);
        Some(Self { encryption: false, application })
    }

    /// The safeguards that earlier starts have dropped, if the log still has no entries.
    pub(crate) fn dropped_earlier(log: &Log) -> Self {
        let value = log.meta(SAFEGUARDS_SLOT).filter(|_| log.next_log_index() == 1);
        match value.as_deref() {
            Some(&[_, _, _, _, a, b, c, d, encryption, ..]) => {
                Self { encryption: encryption != 0, application: u32::from_le_bytes([a, b, c, d]) }
            }
            _ => Self::default(),
        }
    }

    pub(crate) fn store(self, batch: &mut Batch) {
        // A promise slot, so that a log which loses its tail keeps the record.
        batch.save_meta(SAFEGUARDS_SLOT, Class::Promise, self.application.to_le_bytes().to_vec());
    }
}

/// The safeguards that a node has, and those that it may lack.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Protection {
    pub(crate) own: Safeguards,
    pub(crate) dropped: Safeguards,
}

impl Protection {
    /// Fails with those of `required` that the node neither has nor may lack.
    pub(crate) fn check(self, required: Safeguards) -> Result<(), Safeguards> {
        let lacking = required.without(self.own.with(self.dropped));
        if lacking == Safeguards::default() { Ok(()) } else { Err(lacking) }
    }

    /// Records the dropped safeguards in a log without entries, whose node is compared with its peers
    /// again at its next start. A repeated first start replaces what was recorded.
    pub(crate) fn keep_dropped(self, log: &mut Log, is_first_start: bool) -> hardlog::Result<()> {
        let (earlier, none) = (Safeguards::dropped_earlier(log), Safeguards::default());
        let kept = if is_first_start { none } else { earlier };
        let dropped = self.dropped.with(kept).without(self.own);
        if log.next_log_index() > 1 || dropped.with(earlier) == none {
            return Ok(());
        }
        let bits = [self.own.application, dropped.application].map(u32::to_le_bytes);
        let value = [bits.as_flattened(), &[u8::from(dropped.encryption)]].concat();
        // DURABILITY: sync, because the operator may stop the node and remove the setting at once.
        match log.save_meta(SAFEGUARDS_SLOT, Class::Promise, &value).and_then(|_| log.sync()) {
            // A node must be able to start on a full disk. The next start then needs the setting.
            Err(error) if error.is_shortage() => Ok(()),
            result => result,
        }
    }
}
