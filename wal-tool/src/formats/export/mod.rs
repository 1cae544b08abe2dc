//! The format of `export` and `snapshot export`: one JSON object on each line.
//!
//! ```text
//!   export                                  export --all-groups       snapshot export
//!   "header"                                "groups"                  "header"
//!   "snapshot" and "piece"s, if it has one  the default log           "snapshot" and "piece"s
//!   an "entry" for each index               for each group: "group"   "end"
//!   "end"                                     and its log
//! ```
//!
//! INVARIANT: each line has sorted keys and no spacing. The reader restores that form before it
//! computes the checksum, so an export survives other programs' formatting.

pub(crate) mod reader;
pub(crate) mod writer;

use hardlog::{
    Class, DataLoss,
    inspect::{Summary, VerifyReport},
};
use serde::{Deserialize, Serialize};

use crate::report::json::{self, Base64, Crc, Id};

/// The row that starts an export, or a log in it. It names the format.
#[derive(Serialize, Deserialize)]
#[serde(tag = "schema")]
pub(crate) enum Opening {
    #[serde(rename = "wal-tool.export.groups/1")]
    Groups(GroupsHeader),
    #[serde(rename = "wal-tool.export/1")]
    Log(LogHeader),
    #[serde(rename = "wal-tool.snapshot.export/1")]
    Snapshot(SnapshotHeader),
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "row", rename = "groups")]
pub(crate) struct GroupsHeader {
    /// The number of groups that follow the default log.
    pub(crate) count: u64,
}

/// The state of a log, apart from its entries.
#[derive(Serialize, Deserialize)]
#[serde(tag = "row", rename = "header")]
pub(crate) struct LogHeader {
    pub(crate) first: u64,
    pub(crate) next: u64,
    /// The entry before the first one.
    pub(crate) prev: Option<Id>,
    pub(crate) term: u64,
    pub(crate) vote: Option<u64>,
    pub(crate) commit: u64,
    pub(crate) meta: Vec<Slot>,
    /// The last entry of the marked snapshot.
    pub(crate) snapshot: Option<Id>,
    pub(crate) maybe_lost: Option<u64>,
    /// One of the names in [`json::LOSSES`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) data_loss: Option<String>,
}

impl LogHeader {
    /// Describes a log that has the entries from `first` to before `next`.
    pub(crate) fn new(report: &VerifyReport, summary: &Summary, (first, next): (u64, u64)) -> Self {
        // Not even `import --move` can make up for the votes that these exports lack.
        let is_stale = report.is_backup_copy || report.lock.may_be_live();
        let loss = summary.data_loss().max(is_stale.then_some(DataLoss::Vote));
        let slots = summary.meta.iter().map(|(key, class, value)| Slot {
            key: *key,
            promise: *class == Class::Promise,
            base64: Base64(value.to_vec()),
        });
        Self {
            first,
            next,
            prev: summary.prev.map(Id::from),
            term: summary.hard_state.term,
            vote: summary.hard_state.vote,
            commit: summary.hard_state.commit,
            meta: slots.collect(),
            snapshot: summary.mark.map(|mark| mark.id.into()),
            maybe_lost: summary.maybe_lost,
            data_loss: loss.map(|loss| json::loss_name(loss).to_owned()),
        }
    }
}

/// A metadata slot.
#[derive(Serialize, Deserialize)]
pub(crate) struct Slot {
    pub(crate) key: u64,
    pub(crate) promise: bool,
    pub(crate) base64: Base64,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "row", rename = "header")]
pub(crate) struct SnapshotHeader {
    /// The last entry that the snapshot covers.
    pub(crate) id: Id,
}

/// A row after an [`Opening`].
#[derive(Serialize, Deserialize)]
#[serde(tag = "row", rename_all = "lowercase")]
pub(crate) enum Row {
    /// The log of the group with this key follows.
    Group { key: u64 },
    /// Pieces with `len` bytes in all follow.
    Snapshot { len: u64, meta: Base64 },
    /// The next part of a snapshot's payload.
    Piece { base64: Base64 },
    /// An entry and its payload.
    Entry { index: u64, term: u64, tag: u64, base64: Base64 },
    /// These entries could not be read.
    Missing { first: u64, last: u64 },
    /// The end of a log or a snapshot.
    End(End),
    /// Any other row, such as an opening.
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct End {
    schema: String,
    /// The exit code of the export so far.
    pub(crate) exit: u8,
    /// The length of all preceding lines.
    bytes: u64,
    /// The checksum of all preceding lines.
    crc: Crc,
    /// The number of entries, unless only a snapshot was exported.
    #[serde(skip_serializing_if = "Option::is_none")]
    entries: Option<u64>,
}
