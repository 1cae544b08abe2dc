//! What a damaged log wants of its peers, and what their entries change in it. Pure.
//!
//! ```text
//!   1..9 held   10..12 missing   13..20 held: 13 is the anchor
//!               ╰ wanted: 10..12, of somebody who holds 13 (Log Matching: then all before it is equal)
//! ```
//!
//! Above: `patient`, and `plan`, which must come to the same. Below: `ledger`.

use crate::{
    batch::{SnapshotMark, change::Change},
    entry::{EntryId, Index, Lack},
    repair::ledger::{EntryStatus, Ledger},
};

/// What peers are asked for next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Want {
    /// The entries from `from` up to `anchor`, which is not among them. Only who holds the anchor can
    /// give them.
    Between {
        /// The first of them.
        from: Index,
        /// The first entry behind the gap that is known here.
        anchor: EntryId,
    },
    /// One entry whose id is known.
    Entry(Lack),
    /// A snapshot that covers at least the entry `reaches`.
    Snapshot {
        /// The last entry before the log.
        reaches: Index,
    },
}

/// What `ours` wants from index `from` on, where everything before is whole by now. None also where
/// the end is lost: nothing behind it says who could give it.
pub(crate) fn next_want(ours: &Ledger, from: Index) -> Option<Want> {
    let mut at = from.max(ours.state.first);
    while at < ours.state.next {
        let is_sure = !ours.may_be_replaced(at);
        match ours.range_at(at).map(|piece| piece.status) {
            Some(EntryStatus::Intact { .. }) if is_sure => at = ours.same_status_until(at) + 1,
            Some(EntryStatus::BadPayload { crc, .. }) if is_sure => {
                return ours.id(at).map(|id| Want::Entry(Lack::new(id, Some(crc))));
            }
            _ => return anchor(ours, at).map(|anchor| Want::Between { from: at, anchor }),
        }
    }
    None
}

/// The first entry behind `at` that surely stood there.
pub(crate) fn anchor(ours: &Ledger, mut at: Index) -> Option<EntryId> {
    while at < ours.state.next {
        if let Some(id) = ours.id(at).filter(|_| !ours.may_be_replaced(at)) {
            return Some(id);
        }
        at = ours.same_status_until(at) + 1;
    }
    None
}

/// Takes over what the log `theirs` of given entries says of `ours`.
pub(crate) fn accept(ours: &mut Ledger, theirs: &Ledger) {
    if let Some(mark) = theirs.state.mark {
        accept_snapshot(ours, mark);
    }
    let mut at = theirs.state.first.max(ours.state.first);
    while at < theirs.state.next.min(ours.state.next) {
        let last = theirs.same_status_until(at).min(ours.same_status_until(at));
        if let Some(id) = theirs.id(at) {
            accept_entry(ours, id);
        }
        at = last + 1;
    }
}

/// The snapshot covers all that stood before its end.
pub(crate) fn accept_snapshot(ours: &mut Ledger, mark: SnapshotMark) {
    accept_entry(ours, mark.id);
    let trim = Change::Trim(mark.id.index.saturating_add(1), Some(mark.id));
    let _ = ours.replay(&[trim, Change::Mark(mark)], 0, 0);
}

/// Where another entry stood, it goes with all behind it: peers give such a one only if it is committed.
pub(crate) fn accept_entry(ours: &mut Ledger, id: EntryId) {
    if ours.id(id.index).is_some_and(|own| own != id) && !ours.may_be_replaced(id.index) {
        truncate(ours, id.index);
    }
}

/// Drops everything from `from` on: others have committed something else there, so nothing is lost.
pub(crate) fn truncate(ours: &mut Ledger, from: Index) {
    let _ = ours.replay(&[Change::Truncate(from.max(ours.state.first))], 0, 0);
}
