//! Supplies a ledger's ids to [`continuity`](crate::snapshot::continuity), which compares them with
//! those of a snapshot or of another log.

use super::Ledger;
use crate::{
    clients::Client,
    entry::{EntryId, Index},
    snapshot::continuity::{Continuation, KnownId, LogStart, Tags},
};

impl Ledger {
    /// Returns the client that has marked the log. Without its key, an encrypted log has no mark.
    pub(crate) fn client(&self) -> Option<Client> {
        Client::of(|key| self.state.slots.get(&key)?.decode(&self.codec, self.log_id, key).ok())
    }

    pub(crate) fn tags(&self) -> Tags {
        Tags::of(self.client())
    }

    /// Returns whether one leader created both of these stored entries.
    pub(crate) fn have_same_leader(&self, a: EntryId, b: EntryId) -> bool {
        self.tags().have_same_leader(KnownId::Stored(a), KnownId::Stored(b))
    }

    /// Returns the certain id at `index`, which may also be the one before the first entry.
    pub(crate) fn known_id(&self, index: Index) -> Option<KnownId> {
        let prev = self.state.prev.filter(|prev| prev.index == index);
        self.certain_id(index).map(KnownId::Stored).or(prev.map(KnownId::Covered))
    }

    /// Returns whether the log has the entry `id`, unless its id at that index is unknown.
    pub(crate) fn has_entry(&self, id: KnownId) -> Option<bool> {
        Some(self.tags().is_same_entry(id, self.known_id(id.id().index)?))
    }

    /// Returns the log's own id for the last entry of the snapshot `id`, even if that is suspect.
    pub(crate) fn entry_of(&self, id: EntryId) -> Option<EntryId> {
        let is_same = |own| self.tags().is_same_entry(KnownId::Covered(id), KnownId::Stored(own));
        self.id(id.index).filter(|own| is_same(*own))
    }

    /// Confirms the entries up to `id`, which the log has trimmed or covered with a snapshot.
    pub(super) fn confirm_covered(&mut self, id: Option<EntryId>) {
        let id = id.filter(|id| id.term > 0 && !self.suspects.is_empty());
        if let Some(own) = id.and_then(|id| self.entry_of(id)) {
            self.confirm_through(own);
            for suspect in &mut self.suspects {
                suspect.continues = suspect.continues.max(Some(own.index));
            }
        }
    }

    /// Returns what the entries from the end of the snapshot `id` on show about their history.
    pub(crate) fn continuation(&self, id: EntryId) -> Continuation {
        self.tags().continuation(KnownId::Covered(id), self.anchor(id.index).map(KnownId::Stored))
    }

    /// Returns whether the surviving records allow that the log holds or has trimmed the last entry
    /// of the snapshot `id`.
    pub(crate) fn may_have_held(&self, id: EntryId) -> bool {
        match self.has_entry(KnownId::Covered(id)) {
            Some(is_same) => is_same,
            None if id.index >= self.state.next => self.is_end_lost,
            None => self.continuation(id) != Continuation::Contradicted,
        }
    }

    /// Describes the start of the log once it is trimmed to `first`, for the choice of a snapshot.
    pub(crate) fn start(&self, first: Index) -> LogStart<impl Fn(Index) -> Option<EntryId>> {
        let prev = self.state.prev;
        let id_at = move |index| prev.filter(|prev| prev.index == index).or_else(|| self.id(index));
        LogStart { first, marked: self.state.mark.map(|mark| mark.id), id_at }
    }
}
