//! Decides from which states a log can be replayed. Does no I/O.
//!
//! A start, a restore from a backup and a repair all choose among [`LogStart::bases`]. They differ
//! only in how they learn the log's ids and whether a file is intact.

use crate::entry::{EntryId, Index};

/// A state of the application on top of which a log's entries can be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// The state before the first entry, which needs no file.
    Empty,
    /// The snapshot that ends with this entry.
    Snapshot(EntryId),
}

impl Base {
    /// Returns the last entry that the state includes.
    #[must_use]
    pub const fn id(self) -> Option<EntryId> {
        match self {
            Self::Empty => None,
            Self::Snapshot(id) => Some(id),
        }
    }
}

/// The facts about a log that decide its bases.
#[derive(Clone, Copy, Debug)]
pub struct LogStart<F> {
    /// The first index of the log.
    pub first: Index,
    /// The snapshot that the log has marked.
    pub marked: Option<EntryId>,
    /// Returns the log's id at an index, which may be the one before `first`, if it is known.
    pub id_at: F,
}

impl<F: Fn(Index) -> Option<EntryId>> LogStart<F> {
    /// Returns whether the log follows the snapshot `id` without a gap, and is not known to hold
    /// another entry at its index.
    pub fn follows(&self, id: EntryId) -> bool {
        self.is_adjacent(id) && (self.id_at)(id.index).is_none_or(|own| own == id)
    }

    /// Returns the bases, newest first. `files` lists the snapshots, oldest first.
    ///
    /// A file that is newer than the mark is no base, because its installation may not have
    /// finished. The empty state is one only if the log can rebuild all that the mark covers.
    pub fn bases(&self, files: &[EntryId]) -> Vec<Base> {
        let is_base = |id: &&EntryId| match self.marked {
            Some(marked) if **id == marked => self.is_adjacent(marked),
            Some(marked) => id.index < marked.index && self.follows(**id),
            None => false,
        };
        let snapshots = files.iter().rev().filter(is_base).copied().map(Base::Snapshot);
        snapshots.chain(self.is_complete().then_some(Base::Empty)).collect()
    }

    const fn is_adjacent(&self, id: EntryId) -> bool {
        id.index.saturating_add(1) >= self.first
    }

    /// Returns whether the log has every entry from its very first one to the marked snapshot's.
    fn is_complete(&self) -> bool {
        let before_first = self.first.checked_sub(1).and_then(&self.id_at);
        // The id of a snapshot may lack the entry's tag.
        let is_held = |id: EntryId| (self.id_at)(id.index).is_some_and(|own| own.term == id.term);
        // Some applications describe the start of a new log as entry 0 of term 0.
        self.first <= 1
            && before_first.is_none_or(|id| id == EntryId::default())
            && self.marked.is_none_or(is_held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: Index = 4;

    fn id(index: Index) -> EntryId {
        EntryId::new(index, 1)
    }

    /// The model replays the log's entries on top of a state, and must arrive at the marked one.
    fn can_rebuild(base: Base, first: Index, marked: Index) -> bool {
        let (index, term) = base.id().map_or((0, 1), |id| (id.index, id.term));
        term == 1 && index <= marked && first <= index + 1
    }

    #[test]
    fn the_bases_of_every_small_log_are_the_states_that_rebuild_the_marked_one() {
        let ids = (1..=LAST).flat_map(|index| [id(index), EntryId::new(index, 2)]);
        let ids: Vec<_> = ids.collect();
        for first in 1..=LAST + 1 {
            let id_at = |index| (index > 0 && index + 1 >= first).then(|| id(index));
            for marked in 1..=LAST {
                let log = LogStart { first, marked: Some(id(marked)), id_at };
                for set in 0..1_u32 << ids.len() {
                    let chosen = ids.iter().enumerate().filter(|(bit, _)| set >> bit & 1 == 1);
                    let files: Vec<_> = chosen.map(|(_, id)| *id).collect();
                    let all = files.iter().rev().copied().map(Base::Snapshot).chain([Base::Empty]);
                    let usable = all.filter(|base| can_rebuild(*base, first, marked));
                    assert_eq!(log.bases(&files), usable.collect::<Vec<_>>(), "{first}, {marked}");
                }
            }
        }
    }

    #[test]
    fn a_log_without_a_mark_has_a_base_only_if_it_is_untrimmed() {
        let bases = |first| LogStart { first, marked: None, id_at: |_| None }.bases(&[id(1)]);
        assert_eq!(bases(1), [Base::Empty]);
        assert_eq!(bases(2), []);
    }

    #[test]
    fn a_log_that_ends_before_its_mark_cannot_be_replayed_from_its_start() {
        let id_at = |index| (1..=2).contains(&index).then(|| id(index));
        assert_eq!(LogStart { first: 1, marked: Some(id(3)), id_at }.bases(&[]), []);
    }
}
