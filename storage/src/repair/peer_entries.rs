//! Determines what a damaged log needs from its peers, and applies their replies to the ledger.
//!
//! ```text
//!   1..9 intact   10..12 missing   13..20 intact
//!                 ╰ request 10..12 from a peer that holds entry 13, the anchor
//! ```
//!
//! The *anchor* is the first entry after the missing ones whose id is known and which no lost batch
//! can have replaced. By Log Matching, any peer that holds the anchor also holds the entries that
//! preceded it in the local log.
//!
//! `damaged_log` and `plan` both use these functions, because they must arrive at the same ledger.
//! This module does no I/O.

use crate::{
    assess::ledger::{EntryStatus, Ledger},
    clients::openraft::OpenraftSlots,
    entry::{EntryId, FaultyEntry, Index},
    snapshot::continuity::KnownId,
};

/// The next data that a damaged log needs from its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissingData {
    /// The entries from `from` up to, but excluding, `anchor`. Only a peer that holds the anchor
    /// can supply them.
    Between {
        /// The index of the first missing entry.
        from: Index,
        /// The first entry after the gap whose id is known locally.
        anchor: EntryId,
    },
    /// A single entry whose id is known.
    Entry(FaultyEntry),
    /// A snapshot that covers at least the index `reaches`.
    Snapshot {
        /// The index just before the first entry of the log.
        reaches: Index,
    },
}

/// Returns the next request for `ours`, assuming that all entries before `from` are repaired.
/// Returns `None` if nothing is missing, or if no anchor follows the gap to validate a reply.
pub(crate) fn next_want(
    ours: &Ledger,
    from: Index,
    slots: Option<OpenraftSlots>,
) -> Option<MissingData> {
    let unusable = ours.certain_ranges(from).find(|range| !range.is_intact())?;
    let from = unusable.first;
    match unusable.status {
        EntryStatus::BadPayload { crc, .. } => {
            let faulty = FaultyEntry::new(ours.id(from)?, crc);
            Some(MissingData::Entry(OpenraftSlots::for_peers(slots, faulty)))
        }
        _ => Some(MissingData::Between { from, anchor: ours.anchor(from)? }),
    }
}

/// Returns whether a request for `ours` would identify an entry only by an id with term 0. A
/// deposed leader has the same ids, and may have the same CRCs, so its reply could not be told from
/// the right one.
pub(crate) fn depends_on_termless_id(ours: &Ledger) -> bool {
    let mut unusable = ours.certain_ranges(0).filter(|range| !range.is_intact());
    unusable.any(|range| ours.anchor(range.first).is_some_and(|id| id.term == 0))
}

/// Applies the snapshot and the entries of the staging log `theirs` to `ours`.
pub(crate) fn accept(ours: &mut Ledger, theirs: &Ledger) {
    if let Some(mark) = theirs.state.mark {
        ours.accept_snapshot(mark);
    }
    let mut at = theirs.state.first.max(ours.state.first);
    while at < theirs.state.next.min(ours.state.next) {
        let last = theirs.same_status_until(at).min(ours.same_status_until(at));
        if let Some(id) = theirs.id(at) {
            ours.accept_entry(KnownId::Stored(id));
        }
        at = last + 1;
    }
}
