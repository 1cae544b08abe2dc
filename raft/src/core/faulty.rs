//! Rules for a node with faulty entries, whose ids are known but whose payloads are corrupt.
//!
//! Elections compare only ids, so the node votes as usual. However:
//! - It reports to the leader that its log ends before the first uncommitted faulty entry, so the
//!   leader sends that entry again.
//! - It does not campaign, even for a leadership transfer, while a faulty entry is unapplied,
//!   because it could not serve clients. A committed entry keeps its id on a majority, so no node
//!   without it can win.
//! - A leader waits for the repair of an entry that it has to send. If the entry is already applied,
//!   it sends a snapshot instead after an election timeout. `stall` ends a wait that stops commits.
//!
//! Payloads arrive in the leader's AppendEntries or from any other node. They are written with the
//! next save, and acknowledged only once that save is durable.
//!
//! The driver gets the list of faulty entries from the log and passes it to the core.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use hardlog::{Entry, Index, types::FaultyEntry};

use super::{Core, LogView, Role};
use crate::{config::Mutation, durable::SaveNumber, log_view::entry_bytes};

#[derive(Clone, Debug, Default)]
pub(super) struct FaultyEntries {
    /// Repair from peers is enabled. Otherwise the node treats faulty entries as permanent.
    repair_enabled: bool,
    /// The faulty entries, as last reported by the log.
    entries: BTreeMap<Index, FaultyEntry>,
    /// Payloads to be written with the next save.
    pending_refills: BTreeMap<Index, Entry>,
    /// Refills that are written and not durable.
    written: VecDeque<(SaveNumber, Index)>,
    /// The state machine's applied index.
    applied: Index,
}

impl FaultyEntries {
    /// Whether the entry at `index` is known to be faulty.
    pub(super) fn contains(&self, index: Index) -> bool {
        self.entries.contains_key(&index)
    }

    pub(super) fn has_pending_refills(&self) -> bool {
        !self.pending_refills.is_empty()
    }

    /// The size of the pending refills.
    pub(super) fn bytes(&self) -> u64 {
        self.pending_refills.values().map(entry_bytes).sum()
    }

    /// Records that the pending refills were written with save `number`.
    pub(super) fn saved(&mut self, number: SaveNumber) {
        for index in std::mem::take(&mut self.pending_refills).into_keys() {
            self.entries.remove(&index);
            self.written.push_back((number, index));
        }
    }

    /// Records that all saves up to `number`, and so their refills, are durable.
    pub(super) fn durable(&mut self, number: SaveNumber) {
        while self.written.front().is_some_and(|(written, _)| *written <= number) {
            self.written.pop_front();
        }
    }

    /// Discards the pending refills, because their save could not be written.
    pub(super) fn abandon(&mut self) {
        self.pending_refills.clear();
    }
}

impl<L: LogView> Core<L> {
    // ---- called by the driver

    /// Sets the faulty entries and the applied index. Call it at startup, after each save that
    /// replaces entries, and whenever the log detects more faulty entries.
    pub(crate) fn set_faulty_entries(&mut self, faults: &[FaultyEntry], applied: Index) {
        let faulty = &mut self.faulty;
        (faulty.repair_enabled, faulty.applied) = (true, applied);
        faulty.entries = faults.iter().map(|fault| (fault.id.index, *fault)).collect();
        let corrupt = &faulty.entries;
        faulty
            .pending_refills
            .retain(|index, entry| corrupt.get(index).is_some_and(|l| l.id == entry.id));
    }

    /// Sets the applied index. Call it on each tick while there are faulty entries.
    pub(crate) fn set_applied(&mut self, index: Index) {
        self.faulty.applied = index;
    }

    /// Queues `entry` as a refill. Returns false if it is not needed, does not match the faulty
    /// entry, or does not fit in the next save.
    pub(crate) fn refill(&mut self, entry: &Entry) -> bool {
        let Some(fault) = self.faulty.entries.get(&entry.index()) else { return false };
        let known = self.faulty.pending_refills.contains_key(&entry.index());
        // A save is one batch, so its size is limited. A dropped refill is requested again.
        let has_space = self.unsaved_bytes() < self.config.unsaved_bytes_max;
        if known || !has_space || !self.log.is_written(entry.index()) {
            return false;
        }
        let mut entry = entry.clone();
        if self.config.has(Mutation::RefilledByIndex) {
            entry.id = fault.id;
        } else if !fault.matches(&entry) {
            return false;
        }
        self.faulty.pending_refills.insert(entry.index(), entry);
        true
    }

    /// The refills that belong to the save of the last [`Ready`](crate::core::Ready).
    pub(crate) fn refills(&self) -> Vec<Entry> {
        self.faulty.pending_refills.values().cloned().collect()
    }

    /// The indexes of [`Self::refills`].
    pub(crate) fn refilled_indexes(&self) -> BTreeSet<Index> {
        self.faulty.pending_refills.keys().copied().collect()
    }

    /// Whether this leader has been unable to read a needed entry for an election timeout. If the
    /// entry is applied, a snapshot has to replace it.
    pub(crate) fn wants_snapshot(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.unreadable_ticks > self.config.election_ticks_max
    }

    // ---- restrictions

    /// The first faulty entry after the commit index that has no pending refill.
    pub(super) fn first_faulty_uncommitted(&self) -> Option<Index> {
        if self.faulty.entries.is_empty() || self.config.has(Mutation::HoleAcknowledged) {
            return None;
        }
        let above = self.faulty.entries.range(self.commit + 1..).map(|(index, _)| *index);
        let lacks_refill = |index: &Index| !self.faulty.pending_refills.contains_key(index);
        above.filter(lacks_refill).find(|index| self.log.is_written(*index))
    }

    /// The index up to which the log is durable and has no uncommitted faulty entry.
    pub(super) fn intact_index(&self) -> Index {
        let faulty = &self.faulty;
        let durable = self.saves.durable_index();
        if faulty.entries.is_empty() && faulty.written.is_empty() {
            return durable;
        }
        let corrupt = faulty.entries.range(self.commit + 1..).map(|(index, _)| *index);
        let corrupt = corrupt.filter(|index| self.log.is_written(*index));
        let written = faulty.written.iter().map(|(_, index)| *index);
        let first = corrupt.chain(written.filter(|index| *index > self.commit)).min();
        first.map_or(durable, |index| durable.min(index - 1))
    }

    /// Whether a faulty entry has yet to be applied.
    pub(crate) fn has_unapplied_faulty(&self) -> bool {
        self.first_unapplied_faulty().is_some()
    }

    fn first_unapplied_faulty(&self) -> Option<Index> {
        let ahead = self.faulty.entries.range(self.faulty.applied + 1..);
        ahead.map(|(index, _)| *index).find(|index| self.log.is_written(*index))
    }

    /// Returns those of `entries` whose index is faulty in the local log.
    pub(super) fn faulty_among(&self, entries: &[Entry]) -> Vec<Entry> {
        let corrupt = &self.faulty.entries;
        if corrupt.is_empty() {
            return Vec::new();
        }
        entries.iter().filter(|entry| corrupt.contains_key(&entry.index())).cloned().collect()
    }

    // ---- leaders

    /// The first faulty entry that this leader cannot get past by itself: its state machine needs
    /// it, or a voter does and no snapshot will replace it.
    pub(super) fn first_blocking_faulty(&self) -> Option<Index> {
        match &self.role {
            Role::Leader(leader) if !self.faulty.repair_enabled => leader.unreadable,
            _ => self.first_unapplied_faulty(),
        }
    }
}
