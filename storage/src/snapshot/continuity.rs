//! Decides whether a snapshot and a log belong together. Does no I/O.
//!
//! | Question | Answer |
//! |---|---|
//! | Is this the snapshot's entry? | [`Tags::is_same_entry`] |
//! | Does the log continue this snapshot? | [`Tags::continuation`], [`leaves_gap`], [`is_past_log`] |
//! | Which snapshot is used? | [`LogStart::bases`] |
//!
//! A start, the tools, a restore from a backup and a repair differ only in how they learn the log's
//! ids, and whether a file is intact.

use std::ops::Range;

use crate::{
    batch::SnapshotMark,
    clients::Client,
    entry::{EntryId, Index},
};

/// An entry's id, and where it was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KnownId {
    /// With the entry itself.
    Stored(EntryId),
    /// In a snapshot, a mark or the record of the entry before the log. It may lack the entry's
    /// tag, because a node that receives a snapshot may learn only the index and the term.
    Covered(EntryId),
}

impl KnownId {
    /// Describes an id of a log that starts at `first`.
    pub(crate) const fn in_log(id: EntryId, first: Index) -> Self {
        if id.index < first { Self::Covered(id) } else { Self::Stored(id) }
    }

    pub(crate) const fn id(self) -> EntryId {
        let (Self::Stored(id) | Self::Covered(id)) = self;
        id
    }
}

/// What the tags of a log's entries mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tags {
    /// Under openraft, each names a leader of the entry's term. So does tag 0, even in a snapshot.
    Leaders,
    /// Under raft-rs, each describes the kind of an entry. A term has one leader, and a snapshot has
    /// tag 0.
    Kinds,
    /// Either is possible: tags may name leaders, and a snapshot may omit its tag.
    Unknown,
}

/// What the entries at and after a snapshot's index show about their history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Continuation {
    /// They continue the snapshot, or there are none.
    Shown,
    /// Only another log or a payload can tell.
    Unknown,
    /// They are a deposed leader's, or the snapshot is of another history.
    Contradicted,
}

impl Tags {
    pub(crate) const fn of(client: Option<Client>) -> Self {
        match client {
            Some(Client::Openraft) => Self::Leaders,
            Some(Client::RaftRs) => Self::Kinds,
            Some(Client::Node | Client::Companion) | None => Self::Unknown,
        }
    }

    /// Returns the part of a stored entry's tag that may tell the leaders of one term apart.
    pub(crate) const fn leader_tag(self, id: EntryId) -> u64 {
        match self {
            Self::Kinds => 0,
            Self::Leaders | Self::Unknown => id.tag,
        }
    }

    /// Returns whether both ids describe one entry, as far as ids can show that.
    pub(crate) fn is_same_entry(self, a: KnownId, b: KnownId) -> bool {
        let [left, right] = [a.id(), b.id()];
        (left.index, left.term) == (right.index, right.term)
            && (left.tag == right.tag || self.is_tag_omitted(a, b))
    }

    /// Returns whether one leader created both entries, which then belong to one history. An
    /// application without terms gives every entry term 0, so that term shows nothing.
    pub(crate) fn have_same_leader(self, a: KnownId, b: KnownId) -> bool {
        a.id().term > 0 && self.may_have_same_leader(a, b)
    }

    /// Like [`Self::have_same_leader`], but term 0 counts like any other.
    pub(crate) fn may_have_same_leader(self, a: KnownId, b: KnownId) -> bool {
        a.id().term == b.id().term
            && (self.leader_tag(a.id()) == self.leader_tag(b.id()) || self.is_tag_omitted(a, b))
    }

    fn is_tag_omitted(self, a: KnownId, b: KnownId) -> bool {
        let may_lack_tag = |known| matches!(known, KnownId::Covered(EntryId { tag: 0, .. }));
        self != Self::Leaders && (may_lack_tag(a) || may_lack_tag(b))
    }

    /// Compares the committed entry `id` with `next`, the log's first known id at or after its
    /// index.
    pub(crate) fn continuation(self, id: KnownId, next: Option<KnownId>) -> Continuation {
        let Some(next) = next else { return Continuation::Shown };
        let is_contradicted = match next.id().index == id.id().index {
            true => !self.is_same_entry(id, next),
            false => next.id().term < id.id().term,
        };
        if is_contradicted {
            Continuation::Contradicted
        } else if self.have_same_leader(id, next) {
            Continuation::Shown
        } else {
            Continuation::Unknown
        }
    }
}

/// Returns whether entries are missing between the snapshot `id` and a log that starts at `first`.
/// That is no damage if the application's state is durable by itself.
#[must_use]
pub const fn leaves_gap(id: EntryId, first: Index) -> bool {
    id.index.saturating_add(1) < first
}

/// Returns whether a snapshot of entry `index` is newer than a log's entries, which end before
/// `next`, and than its `mark`. Once the log has grown, it would pass for one of the new entries.
pub(crate) fn is_past_log(index: Index, next: Index, mark: Option<SnapshotMark>) -> bool {
    index >= next && mark.is_none_or(|mark| index > mark.id.index)
}

/// Returns whether the snapshot `id` may cover entries that a log has lost with its end. Without
/// terms, no id shows whether a file continues the `surviving` entries.
pub(crate) fn may_cover_lost_entries(
    id: EntryId,
    surviving: Range<Index>,
    mark: Option<SnapshotMark>,
) -> bool {
    let confirmed_end = if id.term == 0 { surviving.start } else { surviving.end };
    is_past_log(id.index, confirmed_end, mark)
}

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
        !leaves_gap(id, self.first) && self.has_entry_of(id) != Some(false)
    }

    /// Returns the bases, newest first. `files` lists the snapshots, oldest first.
    ///
    /// A file that is newer than the mark is no base, because its installation may not have
    /// finished. The empty state is one only if the log can rebuild all that the mark covers.
    pub fn bases(&self, files: &[EntryId]) -> Vec<Base> {
        let is_base = |id: &&EntryId| match self.marked {
            Some(marked) if **id == marked => !leaves_gap(marked, self.first),
            Some(marked) => id.index < marked.index && self.follows(**id),
            None => false,
        };
        let snapshots = files.iter().rev().filter(is_base).copied().map(Base::Snapshot);
        snapshots.chain(self.is_complete().then_some(Base::Empty)).collect()
    }

    /// Returns whether the log has the last entry of the snapshot `id`, if its id there is known.
    ///
    /// It must be impossible that tag 0 denotes a deposed leader. That holds for a base, because both
    /// entries are then committed, and under hardlog-raft, which has no tags.
    pub fn has_entry_of(&self, id: EntryId) -> Option<bool> {
        let own = KnownId::in_log((self.id_at)(id.index)?, self.first);
        Some(Tags::Unknown.is_same_entry(KnownId::Covered(id), own))
    }

    /// Returns whether the log has every entry from its very first one to the marked snapshot's.
    /// Even entry 0 of term 0 may have been trimmed, or represent a snapshot of initial data.
    fn is_complete(&self) -> bool {
        self.first <= 1
            && self.first.checked_sub(1).and_then(&self.id_at).is_none()
            && self.marked.is_none_or(|id| self.has_entry_of(id) == Some(true))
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
    fn a_log_that_follows_entry_0_cannot_be_replayed_from_the_empty_state() {
        let id_at = |index| Some(EntryId::new(index, index.min(1)));
        for marked in [EntryId::default(), id(2)] {
            assert_eq!(LogStart { first: 1, marked: Some(marked), id_at }.bases(&[]), []);
        }
    }

    #[test]
    fn only_a_covered_id_may_lack_its_tag_and_never_under_openraft() {
        use KnownId::{Covered, Stored};
        let [plain, one, two] = [0, 1, 2].map(|tag| EntryId { tag, ..id(3) });
        for (a, b, is_same) in [
            (Covered(plain), Stored(one), true),
            (Covered(plain), Covered(one), true),
            (Covered(one), Stored(plain), false),
            (Covered(one), Covered(two), false),
            (Stored(plain), Stored(one), false),
            (Covered(EntryId::new(3, 2)), Stored(one), false),
        ] {
            for (a, b) in [(a, b), (b, a)] {
                assert_eq!(Tags::Unknown.is_same_entry(a, b), is_same, "{a:?} {b:?}");
                assert_eq!(Tags::Kinds.is_same_entry(a, b), is_same, "{a:?} {b:?}");
                assert_eq!(Tags::Kinds.have_same_leader(a, b), a.id().term == b.id().term);
                assert!(!Tags::Leaders.is_same_entry(a, b), "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn a_log_that_ends_before_its_mark_cannot_be_replayed_from_its_start() {
        let id_at = |index| (1..=2).contains(&index).then(|| id(index));
        assert_eq!(LogStart { first: 1, marked: Some(id(3)), id_at }.bases(&[]), []);
    }
}
