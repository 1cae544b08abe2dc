//! Power cuts that destroy synced entries and leave no evidence except `maybe_lost`.
//!
//! The fault stays within the conditions of the election rule's guarantee: no configuration entry
//! is lost, and another voter keeps every lost entry that is committed. A majority may lose entries
//! at once. The usual rules then check that no committed entry disappears.

use std::sync::Arc;

use hardlog::{
    Class, EntryId, Index, Log, Options, fs::sim::SimFs, internal::slots::MAYBE_LOST_SLOT,
};

use super::{SimCluster, loss};
use crate::{
    core::Membership,
    message::NodeId,
    restriction::Restriction,
    sim::{
        network::{between, chance},
        watch::End,
    },
    trace::EventKind,
};

/// Entries that one fault destroys at most.
const LOST_MAX: u64 = 12;

/// A loss from which a node has not recovered yet.
#[derive(Debug)]
pub(super) struct TornTail {
    /// The last entry before the loss. A leader may still count its acknowledgement.
    last: EntryId,
    membership: Membership,
}

impl SimCluster {
    /// Tears the log of one node and often kills the leader, or tears as many logs as possible.
    pub(in crate::sim) fn tear_tails(&mut self, id: NodeId) {
        if chance(&mut self.rng, 400) {
            let mut ids = self.ids();
            self.rng.shuffle(&mut ids);
            for id in ids {
                if self.tear_tail(id).is_none() {
                    self.cut_power_and_flag(id);
                }
            }
        } else if self.tear_tail(id).is_some()
            && let Some(leader) = self.leader().filter(|_| chance(&mut self.rng, 600))
        {
            let wait = between(&mut self.rng, 100_000, 2_500_000);
            self.stop_for(leader, End::Kill, wait);
        }
    }

    /// A power cut that loses nothing durable, but always leaves `maybe_lost`.
    pub(in crate::sim) fn cut_power_and_flag(&mut self, id: NodeId) {
        self.stop_process(id, End::PowerCut);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if let Some(disk) = flagged(&host.disk, &self.setting.options) {
            host.disk = disk;
        }
    }

    /// Destroys the last entries of a node and kills it, unless that would void the guarantee.
    pub(in crate::sim) fn tear_tail(&mut self, id: NodeId) -> Option<()> {
        let host = self.hosts.get(&id).filter(|host| host.cut_at.is_none())?;
        let process = host.process.as_ref()?;
        let (log, newest) = (process.log(), process.core().configurations().last()?);
        let last = log.last_id().filter(|last| *last == process.core().last_id())?;
        let kept = log.snapshot_mark().map_or(0, |mark| mark.id.index).max(newest.index).max(1);
        let from = (kept + 1).max(last.index.saturating_sub(self.rng.next_u64() % LOST_MAX));
        let committed = log.id_at(last.index.min(self.checks.verified_commit())).ok()?;
        let tail = TornTail { last, membership: newest.membership.clone() };
        if from > last.index || !self.leaves_a_copy(id, &tail, committed) {
            return None;
        }
        let (disk, term) = (host.disk.kill_image(), log.hard_state().term);
        let torn = loss::truncate(&disk, &self.setting.options, from)?;
        let only_entries = torn.metas() == log.metas() && torn.maybe_lost().is_some();
        torn.close().ok().filter(|()| only_entries)?;
        self.stop_process(id, End::Kill);
        let host = self.hosts.get_mut(&id)?;
        host.disk = disk.kill_image();
        host.torn_tails.push(tail);
        self.torn_tails += 1;
        self.checks.lost_end(id, Some(term));
        self.trace.note(self.now, &[32, id, from], || format!("node {id} loses entries {from}.."));
        self.setting.tracer.note(0, || EventKind::fault("lost-end", [id]));
        Some(())
    }

    /// Whether this loss and all unrecovered ones have an intact copy on a voter other than `id`.
    fn leaves_a_copy(&self, id: NodeId, new: &TornTail, committed: EntryId) -> bool {
        let has_copy = |tail: &TornTail, entry| {
            let mut voters = self.hosts.keys().filter(|other| tail.membership.is_voter(**other));
            voters.any(|other| *other != id && self.checks.holds(*other, entry))
        };
        let earlier: Vec<_> = self.hosts.values().flat_map(|host| &host.torn_tails).collect();
        // After a single loss, any quorum that commits the remaining entries has an intact voter.
        has_copy(new, if earlier.is_empty() { committed } else { new.last })
            && earlier.iter().all(|tail| has_copy(tail, tail.last))
    }

    /// Forgets the losses of a node that has durably cleared `maybe_lost`.
    pub(super) fn note_recovered_tail(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id).filter(|host| !host.torn_tails.is_empty()) else {
            return;
        };
        let synced = host.process.as_ref().filter(|process| !process.wants_sync());
        if synced.is_some_and(|process| Restriction::of(process.log()).is_none()) {
            host.torn_tails.clear();
            self.checks.lost_end(id, None);
        }
    }
}

fn flagged(disk: &SimFs, options: &Options) -> Option<SimFs> {
    let disk = disk.kill_image();
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options.clone()).ok()?;
    let index: Index = Restriction::of(&log)
        .and_then(|known| known.maybe_lost)
        .unwrap_or(log.hard_state().commit + 1);
    // A log that no node has used yet must stay empty.
    log.last_id()?;
    log.save_meta(MAYBE_LOST_SLOT, Class::Promise, &index.to_le_bytes()).ok()?;
    log.close().ok()?;
    Some(disk.kill_image())
}
