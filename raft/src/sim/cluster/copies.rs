//! Wipes disks, rolls them back to earlier copies, and starts clones of running nodes.
//!
//! A wiped or rolled-back node cannot affect the cluster here: its messages are dropped and clients
//! avoid it. Every peer that knew a newer state of its disk must still reject it, regardless of
//! which peers it contacted first and how often it restarts (rule 21).

use std::{collections::BTreeSet, sync::Arc};

use hardlog::{Log, fs::sim::SimFs};

use super::{Host, SimCluster, handshake::perform_handshake};
use crate::{
    boot,
    membership::Configuration,
    message::NodeId,
    rollback::{CounterConfig, RollbackCounters},
    sim::{
        network::chance,
        null_machine::NullStateMachine,
        process::{NodeParams, NodeProcess, Start},
        watch::End,
    },
    trace::{EventKind, Tracer},
};

/// The number of ticks for which a clone runs.
const CLONE_TICKS: u32 = 60;

impl SimCluster {
    /// Returns the running, undamaged peers of `id` whose fully synced log satisfies `knows`.
    fn peers_matching(&self, id: NodeId, knows: impl Fn(NodeId, &Log) -> bool) -> BTreeSet<NodeId> {
        let others = self.hosts.iter().filter(|(other, host)| **other != id && !host.damaged);
        let running = others.filter_map(|(other, host)| Some((*other, host.process.as_ref()?)));
        let synced = running.filter(|(_, process)| !process.wants_sync());
        synced.filter(|(other, process)| knows(*other, process.log())).map(|(id, _)| id).collect()
    }

    /// Replaces a node's disk with an empty one and restarts it as a new node. Does so only if a
    /// peer has recorded the old disk, because the wipe is otherwise undetectable. Returns whether
    /// it did.
    pub(in crate::sim) fn wipe(&mut self, id: NodeId) -> bool {
        let Some(process) = self.hosts.get(&id).and_then(|host| host.process.as_ref()) else {
            return false;
        };
        let own = process.log().log_id();
        let seen =
            |log: &Log| boot::seen_peers(log).is_ok_and(|s| s.get(&id).is_some_and(|s| s.0 == own));
        let known_by = self.peers_matching(id, |_, log| seen(log));
        let disk = SimFs::new(self.rng.next_u64());
        self.replace_disk(id, disk, known_by, "wiped")
    }

    /// Performs the next step of a rollback fault: backs up the node's disk if it has no backup,
    /// and otherwise tries to restore the backup.
    pub(in crate::sim) fn back_up_or_roll_back(&mut self, id: NodeId) {
        if self.hosts.get(&id).is_some_and(|host| host.backup.is_some()) {
            self.roll_back(id);
        } else {
            self.back_up(id);
        }
    }

    /// Copies a node's disk for a later [`Self::roll_back`], if the node is running and synced.
    pub(super) fn back_up(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id).filter(|host| can_be_copied(host)) else { return };
        host.backup = Some(copy(&host.disk));
        // Let one peer miss the node's later activity.
        let ids = self.ids();
        let other = ids[self.rng.below(ids.len())];
        self.maybe_disconnect(id, BTreeSet::from([other]));
    }

    /// Restores the backup of a node's disk, if a peer has seen a higher rollback counter since the
    /// backup was taken. The node may have restarted any number of times in between. Returns
    /// whether the disk was rolled back.
    pub(super) fn roll_back(&mut self, id: NodeId) -> bool {
        let host = self.hosts.get_mut(&id).filter(|host| can_be_copied(host));
        let Some(backup) = host.and_then(|host| host.backup.take()) else { return false };
        let known_by = self.peers_with_newer_counter(id, &backup);
        if self.replace_disk(id, backup.kill_image(), known_by.clone(), "put-back") {
            // Let the rolled-back node first contact the peers that cannot detect it.
            self.maybe_disconnect(id, known_by);
            return true;
        }
        if chance(&mut self.rng, 500) {
            self.stop_process(id, End::Kill);
        }
        if let Some(host) = self.hosts.get_mut(&id) {
            host.backup = Some(backup);
        }
        false
    }

    /// Cuts the links between `id` and `others`, with a probability of one half.
    fn maybe_disconnect(&mut self, id: NodeId, others: BTreeSet<NodeId>) {
        if chance(&mut self.rng, 500) {
            for other in others.into_iter().filter(|other| *other != id) {
                self.network.cut(id, other);
                self.network.cut(other, id);
            }
        }
    }

    /// Returns the peers that have seen a higher counter from the node than `copy` stores for them.
    fn peers_with_newer_counter(&self, id: NodeId, copy: &SimFs) -> BTreeSet<NodeId> {
        let options = self.setting.options.clone();
        let Ok((log, _)) = Log::open_on(Arc::new(copy.kill_image()), options) else {
            return BTreeSet::new();
        };
        let (Ok(()), Ok(old)) = (log.sync(), RollbackCounters::of(&log, CounterConfig::default()))
        else {
            return BTreeSet::new();
        };
        self.peers_matching(id, |other, log| {
            let counters = RollbackCounters::of(log, CounterConfig::default());
            let heard = counters.map_or(0, |counters| counters.exchange_for(id).heard);
            heard > old.exchange_for(other).own
        })
    }

    fn replace_disk(
        &mut self,
        id: NodeId,
        disk: SimFs,
        known_by: BTreeSet<NodeId>,
        what: &'static str,
    ) -> bool {
        if known_by.is_empty() || !self.can_lose(Some(id), None) {
            return false;
        }
        self.stop_process(id, End::Kill);
        let Some(host) = self.hosts.get_mut(&id) else { return false };
        (host.disk, host.initialized) = (disk, what != "wiped");
        (host.lost_state, host.damaged) = (true, true);
        host.corrupt_entries.clear();
        host.staging = None;
        host.known_by = known_by;
        self.setting.tracer.note(0, || EventKind::fault(what, [id]));
        true
    }

    /// Runs a clone of a healthy node for a while, as if a copy had been started by mistake. The
    /// clone can connect to the peers, but they cannot connect to it. The original must be
    /// unaffected.
    pub(in crate::sim) fn start_clone(&mut self, id: NodeId) {
        let seed = self.rng.next_u64();
        let fresh = chance(&mut self.rng, 500);
        let healthy = |host: &&Host| can_be_copied(host) && !host.damaged;
        let Some(host) = self.hosts.get(&id).filter(healthy) else { return };
        let disk = match &host.backup {
            Some(backup) if !fresh => backup.kill_image(),
            _ => copy(&host.disk),
        };
        let Some(params) = self.params(id, seed) else { return };
        let started = NodeProcess::start(
            NodeParams {
                heals: false,
                disk,
                snapshot_every_bytes: u64::MAX,
                node_tracer: Tracer::off().of(id),
                ..params
            },
            Box::new(NullStateMachine),
        );
        let Ok(Start::Running(mut clone, _)) = started else { return };
        // The clone of a sole voter elects itself, and looks the same as the original.
        let alone = |c: &Configuration| c.membership.voters().iter().eq([id]);
        if clone.core().configurations().iter().any(alone) {
            return;
        }
        self.trace.note(self.now, &[id, 14], || format!("a copy of node {id} starts elsewhere"));
        self.setting.tracer.note(0, || EventKind::fault("copy-started", [id]));
        let mut connected = Vec::new();
        for (other, host) in &self.hosts {
            let Some(process) = host.process.as_ref().filter(|_| !host.paused) else { continue };
            if *other == id || !self.are_linked(id, *other) {
                continue;
            }
            if perform_handshake(&clone.handshaker, &process.handshaker, true).is_some() {
                return; // The peer rejects the outdated clone, which stops.
            }
            connected.push(clone.handshaker.counters.connected(*other));
        }
        for _ in 0..CLONE_TICKS {
            let _discarded = (clone.tick(), clone.round());
            clone.sync();
            for (to, number) in clone.take_counters() {
                if let Some(process) = self.hosts.get(&to).and_then(|host| host.process.as_ref()) {
                    process.handshaker.on_peer_counter(id, number);
                }
            }
        }
    }
}

/// Returns whether a node is running and fully synced. Otherwise a copy could be newer than the
/// state that the next power cut leaves.
fn can_be_copied(host: &Host) -> bool {
    host.process.as_ref().is_some_and(|process| !process.wants_sync())
}

/// Copies a disk without its capacity limit, because a log on a full disk would open read-only.
fn copy(disk: &SimFs) -> SimFs {
    let copy = disk.kill_image();
    copy.set_capacity(None);
    copy
}
