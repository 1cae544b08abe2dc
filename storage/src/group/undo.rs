//! Records how to return a group's log to its version before a batch.
//!
//! A rotation after a failed write needs each group's log as of the point at which the segment is
//! sealed, so the writer keeps an [`Undo`] for each group of each batch. Most batches only move
//! the ends of a log. Their record is a few numbers, which lets the writer update the version in
//! place instead of copying it.

use std::sync::Arc;

use crate::{
    batch::slots::Slots,
    entry::{EntryId, Index},
    group::{Effect, Version, index::IndexEnd},
    hard_state::HardState,
};

/// What one batch replaced in one group.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "the large variant is the usual one")]
pub(crate) enum Undo {
    /// The whole version. For a group that the batch creates, it is an empty log.
    Version(Arc<Version>),
    /// The batch changed nothing but these fields.
    Ends(VersionEnds),
}

/// The parts of a version that an append in the last term, a trim, a hard state or a slot can change.
///
/// The sealed spans that a trim has dropped are not restored. The successor repeats that trim before
/// anyone can read its index.
#[derive(Clone, Debug)]
pub(crate) struct VersionEnds {
    first: Index,
    prev: Option<EntryId>,
    next: Index,
    last: Option<EntryId>,
    hard_state: HardState,
    /// The slots that the batch replaced.
    slots: Slots,
    seq: u64,
    index: IndexEnd,
}

impl Undo {
    /// Returns the record for applying `effect` to `before`. If the group `has_record` of these slots
    /// since the last point at which the segment could be sealed, it may need no other.
    #[inline(always)]
    pub(crate) fn of(before: &Arc<Version>, effect: &Effect, has_record: bool) -> Option<Self> {
        let Version { state, index, seq } = &**before;
        if !effect.moves_only_the_ends(before) {
            return Some(Self::Version(Arc::clone(before)));
        }
        if has_record {
            return None;
        }
        let replaced = |key: &u64| Some((*key, state.slots.get(key)?.clone()));
        Some(Self::Ends(VersionEnds {
            first: state.first,
            prev: state.prev,
            next: state.next,
            last: state.last,
            hard_state: state.hard_state,
            slots: effect.after.slots.keys().filter_map(replaced).collect(),
            seq: *seq,
            index: index.end(),
        }))
    }

    /// Whether this record restores every slot that `effect` sets.
    pub(crate) fn has_slots_of(&self, effect: &Effect) -> bool {
        let Self::Ends(end) = self else { return true };
        effect.after.slots.keys().all(|key| end.slots.get(key).is_some())
    }

    /// Returns the version, if the record holds one.
    pub(crate) const fn version(&self) -> Option<&Arc<Version>> {
        match self {
            Self::Version(version) => Some(version),
            Self::Ends(_) => None,
        }
    }

    /// Returns the version before a group's batches. `records` holds the records of all of its
    /// batches since then, oldest first, and `newest` is its current version.
    pub(crate) fn revert(records: &[&Self], newest: &Arc<Version>) -> Version {
        // Between the first record and this version, only the ends of the log have moved.
        let later = records.iter().find_map(|record| record.version()).unwrap_or(newest);
        let mut version = Version::clone(later);
        let count = records.iter().take_while(|record| record.version().is_none()).count();
        for record in records[..count].iter().rev() {
            let Self::Ends(end) = record else { continue };
            version.state.first = end.first;
            version.state.prev = end.prev;
            version.state.next = end.next;
            version.state.last = end.last;
            version.state.hard_state = end.hard_state;
            version.state.slots.take_from(&mut end.slots.clone());
            version.seq = end.seq;
            version.index.restore_end(end.index);
        }
        version
    }

    /// Estimates the memory of the record, including its place in a list.
    pub(crate) fn memory_use(&self) -> usize {
        /// The numbers of the batch and of the group.
        const NUMBER_LEN: usize = 16;
        /// A version, and the nodes of its tables that the next one has copied.
        const VERSION_LEN: usize = 3 << 10;
        let referenced = match self {
            Self::Version(version) => VERSION_LEN + version.state.slots.allocated_len(),
            Self::Ends(end) => end.slots.allocated_len(),
        };
        NUMBER_LEN + size_of::<Self>() + referenced
    }
}

#[cfg(test)]
mod tests;
