//! Holes: entries whose ids are known and whose bytes are bad. What a node that has some may do.
//!
//! Elections compare ids, so votes go on as if nothing had happened. But
//! - the log counts as ended before the first hole above the commit index. The leader hears that,
//!   and sends the entry again;
//! - nobody campaigns who has a hole that is not applied, also if the leader hands over: it could
//!   serve nobody. A committed entry keeps its id on its majority, so no log without it wins;
//! - a leader waits for bytes that it has to send. After an election timeout it steps aside, unless
//!   the entry is applied: then a snapshot takes its place.
//!
//! Bytes come with the leader's AppendEntries, or from any other node. They go into the log with the
//! next save, and promises about them wait for that like any other.
//!
//! Above: the roles, and the driver, which asks the log what it lacks. Below: the log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use hardlog::{Entry, Index, Lack};

use super::{Core, LogView, Role, log_view::entry_bytes};
use crate::{config::Mutation, durable::SaveNumber};

#[derive(Debug, Default)]
pub(super) struct FaultyEntries {
    /// Somebody fetches what is lacking. Else a node with a hole behaves as if it would stay for ever.
    repair_enabled: bool,
    /// What the log lacks, as it last said.
    entries: BTreeMap<Index, Lack>,
    /// Bytes that the next save carries.
    pending_refills: BTreeMap<Index, Entry>,
    /// Refills that are written and not durable.
    written: VecDeque<(SaveNumber, Index)>,
    /// Up to where the state machine stands.
    applied: Index,
}

impl FaultyEntries {
    /// Whether the bytes of the entry at `index` are known to be bad.
    pub(super) fn contains(&self, index: Index) -> bool {
        self.entries.contains_key(&index)
    }

    pub(super) fn has_pending_refills(&self) -> bool {
        !self.pending_refills.is_empty()
    }

    /// Bytes that wait to be written.
    pub(super) fn bytes(&self) -> u64 {
        self.pending_refills.values().map(entry_bytes).sum()
    }

    /// The log took the save.
    pub(super) fn saved(&mut self, number: SaveNumber) {
        for index in std::mem::take(&mut self.pending_refills).into_keys() {
            self.entries.remove(&index);
            self.written.push_back((number, index));
        }
    }

    pub(super) fn durable(&mut self, number: SaveNumber) {
        while self.written.front().is_some_and(|(written, _)| *written <= number) {
            self.written.pop_front();
        }
    }

    /// The log did not take the save.
    pub(super) fn abandon(&mut self) {
        self.pending_refills.clear();
    }
}

impl<L: LogView> Core<L> {
    // ---- the driver's side

    /// What the log lacks now, and up to where entries are applied. To be said at the start, after
    /// each save that replaces entries, and whenever the log finds more.
    pub(crate) fn set_faulty_entries(&mut self, lacks: &[Lack], applied: Index) {
        let holes = &mut self.faulty;
        (holes.repair_enabled, holes.applied) = (true, applied);
        holes.entries = lacks.iter().map(|lack| (lack.id.index, *lack)).collect();
        let lacking = &holes.entries;
        holes
            .pending_refills
            .retain(|index, entry| lacking.get(index).is_some_and(|l| l.id == entry.id));
    }

    /// Entries are applied up to there. To be said at each tick while anything is lacking.
    pub(crate) fn set_applied(&mut self, index: Index) {
        self.faulty.applied = index;
    }

    /// Takes the bytes of an entry from whoever had them. False if the log does not lack them: the
    /// answer came late, or was wrong.
    pub(crate) fn refill(&mut self, entry: &Entry) -> bool {
        let Some(lack) = self.faulty.entries.get(&entry.index()) else { return false };
        let known = self.faulty.pending_refills.contains_key(&entry.index());
        // All that waits is one batch. What has no room now is asked for again.
        let room = self.unsaved_bytes() < self.config.unsaved_bytes_max;
        if known || !room || !self.log.is_written(entry.index()) {
            return false;
        }
        let mut entry = entry.clone();
        if self.config.has(Mutation::RefilledByIndex) {
            entry.id = lack.id;
        } else if !lack.fits(&entry) {
            return false;
        }
        self.faulty.pending_refills.insert(entry.index(), entry);
        true
    }

    /// The refills that belong to the save of the last [`Ready`](crate::Ready).
    pub(crate) fn refills(&self) -> Vec<Entry> {
        self.faulty.pending_refills.values().cloned().collect()
    }

    /// Their indexes.
    pub(crate) fn refilled_indexes(&self) -> BTreeSet<Index> {
        self.faulty.pending_refills.keys().copied().collect()
    }

    /// Followers have waited for an election timeout for an entry that is applied here and cannot be
    /// read: a snapshot has to take its place.
    pub(crate) fn wants_snapshot(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.stuck_ticks > self.config.election_ticks_max
    }

    // ---- what it may do

    /// The first entry above the commit index whose bytes are bad, and not about to be written.
    pub(super) fn first_faulty_uncommitted(&self) -> Option<Index> {
        if self.faulty.entries.is_empty() || self.config.has(Mutation::HoleAcknowledged) {
            return None;
        }
        let above = self.faulty.entries.range(self.commit + 1..).map(|(index, _)| *index);
        let open = |index: &Index| !self.faulty.pending_refills.contains_key(index);
        above.filter(open).find(|index| self.log.is_written(*index))
    }

    /// Up to where the log as it is now is durable here, with all its bytes.
    pub(super) fn intact_index(&self) -> Index {
        let holes = &self.faulty;
        let durable = self.saves.durable_index();
        if holes.entries.is_empty() && holes.written.is_empty() {
            return durable;
        }
        let lacking = holes.entries.range(self.commit + 1..).map(|(index, _)| *index);
        let lacking = lacking.filter(|index| self.log.is_written(*index));
        let written = holes.written.iter().map(|(_, index)| *index);
        let first = lacking.chain(written.filter(|index| *index > self.commit)).min();
        first.map_or(durable, |index| durable.min(index - 1))
    }

    /// Whether there is a hole that the state machine has not passed.
    pub(super) fn has_unapplied_faulty(&self) -> bool {
        let mut ahead = self.faulty.entries.range(self.faulty.applied + 1..);
        ahead.any(|(index, _)| self.log.is_written(*index))
    }

    /// Those of the entries that the log holds by their ids only.
    pub(super) fn faulty_among(&self, entries: &[Entry]) -> Vec<Entry> {
        let lacking = &self.faulty.entries;
        if lacking.is_empty() {
            return Vec::new();
        }
        entries.iter().filter(|entry| lacking.contains_key(&entry.index())).cloned().collect()
    }

    // ---- a leader

    /// A leader found out whether it can read what its followers need; `unreadable` is the first
    /// entry that it cannot.
    pub(super) fn set_unreadable(&mut self, unreadable: Option<Index>) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.unreadable = unreadable;
        if unreadable.is_some() && !self.faulty.repair_enabled {
            // Whoever holds it, or never had it, can go on; this node cannot bring anybody past it.
            self.become_follower(self.term, None, "it cannot read an entry that others need");
            self.pause();
        }
    }

    /// Time passes for a leader. False if it lacked an entry for too long, and leads no more.
    pub(super) fn tick_faulty_leader(&mut self) -> bool {
        let lacks = self.has_unapplied_faulty();
        let alone = self.voters().is_empty();
        let Role::Leader(leader) = &mut self.role else { return false };
        let ahead = leader.unreadable.is_some_and(|index| index > self.faulty.applied);
        let stuck = lacks || leader.unreadable.is_some();
        leader.stuck_ticks = if stuck { leader.stuck_ticks.saturating_add(1) } else { 0 };
        if alone || !(lacks || ahead) || leader.stuck_ticks <= self.config.election_ticks_max {
            return true;
        }
        self.become_follower(self.term, None, "it lacks an entry that nobody gives it");
        if !lacks {
            self.pause();
        }
        false
    }
}
