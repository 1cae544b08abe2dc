//! Wipes disks, rolls them back to earlier copies, and starts clones of running nodes.
//!
//! A wiped or rolled-back node cannot affect the cluster here: its messages are dropped and clients
//! avoid it. Every peer that knew a newer state of its disk must still reject it, regardless of
//! which peers it contacted first and how often it restarts (rule 21).

use std::{collections::BTreeSet, sync::Arc};

use hardlog::{Log, fs::sim::SimFs};

use super::{Seat, Stage, meeting::shake_hands};
use crate::{
    boot,
    membership::Configuration,
    message::NodeId,
    rollback::{CounterConfig, RollbackCounters},
    sim::{
        copy::Nobody,
        machine::{Birth, Machine},
        network::chance,
        watch::End,
    },
    trace::{Tracer, What},
    transport::VERSION,
};

/// The number of ticks for which a clone runs.
const BESIDE_TICKS: u32 = 60;

impl Stage {
    /// Returns the running, undamaged peers of `id` whose fully synced log satisfies `knows`.
    fn who_knows(&self, id: NodeId, knows: impl Fn(NodeId, &Log) -> bool) -> BTreeSet<NodeId> {
        let others = self.seats.iter().filter(|(other, seat)| **other != id && !seat.damaged);
        let running = others.filter_map(|(other, seat)| Some((*other, seat.machine.as_ref()?)));
        let sure = running.filter(|(_, machine)| !machine.wants_sync());
        sure.filter(|(other, machine)| knows(*other, machine.log())).map(|(id, _)| id).collect()
    }

    /// Replaces a node's disk with an empty one and restarts it as a new node. Does so only if a
    /// peer has recorded the old disk, because the wipe is otherwise undetectable. Returns whether
    /// it did.
    pub(in crate::sim) fn wipe(&mut self, id: NodeId) -> bool {
        let Some(machine) = self.seats.get(&id).and_then(|seat| seat.machine.as_ref()) else {
            return false;
        };
        let own = machine.log().log_id();
        let seen =
            |log: &Log| boot::seen_peers(log).is_ok_and(|s| s.get(&id).is_some_and(|s| s.0 == own));
        let known_by = self.who_knows(id, |_, log| seen(log));
        let disk = SimFs::new(self.rng.next_u64());
        self.replace_disk(id, disk, known_by, "wiped")
    }

    /// Copies a node's disk or, if a copy exists and a peer has since seen a higher rollback
    /// counter, restores that copy. The node may have restarted any number of times in between.
    /// Returns whether the disk was rolled back.
    pub(in crate::sim) fn roll_back(&mut self, id: NodeId) -> bool {
        let Some(seat) = self.seats.get_mut(&id).filter(|seat| can_be_copied(seat)) else {
            return false;
        };
        let Some(backup) = seat.backup.take() else {
            seat.backup = Some(copy(&seat.disk));
            // Let one peer miss the node's later activity.
            let ids = self.ids();
            let other = ids[self.rng.below(ids.len())];
            self.part(id, BTreeSet::from([other]));
            return false;
        };
        let known_by = self.who_knows_newer(id, &backup);
        if self.replace_disk(id, backup.kill_image(), known_by.clone(), "put-back") {
            // Let the rolled-back node first contact the peers that cannot detect it.
            self.part(id, known_by);
            return true;
        }
        if chance(&mut self.rng, 500) {
            self.end(id, End::Kill);
        }
        if let Some(seat) = self.seats.get_mut(&id) {
            seat.backup = Some(backup);
        }
        false
    }

    /// Cuts the links between `id` and `others`, with a probability of one half.
    fn part(&mut self, id: NodeId, others: BTreeSet<NodeId>) {
        if chance(&mut self.rng, 500) {
            for other in others.into_iter().filter(|other| *other != id) {
                self.network.cut(id, other);
                self.network.cut(other, id);
            }
        }
    }

    /// Returns the peers that have seen a higher counter from the node than `copy` stores for them.
    fn who_knows_newer(&self, id: NodeId, copy: &SimFs) -> BTreeSet<NodeId> {
        let options = self.setting.options.clone();
        let Ok((log, _)) = Log::open_on(Arc::new(copy.kill_image()), options) else {
            return BTreeSet::new();
        };
        let (Ok(()), Ok(old)) = (log.sync(), RollbackCounters::of(&log, CounterConfig::default()))
        else {
            return BTreeSet::new();
        };
        self.who_knows(id, |other, log| {
            let numbers = RollbackCounters::of(log, CounterConfig::default());
            let heard = numbers.map_or(0, |numbers| numbers.exchange_for(id).heard);
            let both_speak = !self.seats[&id].is_old && !self.seats[&other].is_old;
            both_speak && heard > old.exchange_for(other).own
        })
    }

    fn replace_disk(
        &mut self,
        id: NodeId,
        disk: SimFs,
        known_by: BTreeSet<NodeId>,
        what: &'static str,
    ) -> bool {
        if known_by.is_empty() || !self.can_spare(Some(id), None) {
            return false;
        }
        self.end(id, End::Kill);
        let Some(seat) = self.seats.get_mut(&id) else { return false };
        (seat.disk, seat.born) = (disk, what != "wiped");
        (seat.amnesiac, seat.damaged) = (true, true);
        seat.owed.clear();
        seat.known_by = known_by;
        self.setting.tracer.note(0, || What::fault(what, [id]));
        true
    }

    /// Runs a clone of a healthy node for a while, as if a copy had been started by mistake. The
    /// clone can connect to the peers, but they cannot connect to it. The original must be
    /// unaffected.
    pub(in crate::sim) fn start_beside(&mut self, id: NodeId) {
        let seed = self.rng.next_u64();
        let fresh = chance(&mut self.rng, 500);
        let sound = |seat: &&Seat| can_be_copied(seat) && !seat.damaged && !seat.is_old;
        let Some(seat) = self.seats.get(&id).filter(sound) else { return };
        let disk = match &seat.backup {
            Some(backup) if !fresh => backup.kill_image(),
            _ => copy(&seat.disk),
        };
        let born = Machine::start(Birth {
            id,
            voters: Vec::new(),
            config: self.setting.config.clone(),
            options: self.setting.options.clone(),
            heals: false,
            policy: self.setting.policy,
            disk,
            machine: Box::new(Nobody),
            seed,
            snapshot_every_bytes: u64::MAX,
            keep_behind: 0,
            pace: self.setting.pace(seed),
            voice: Tracer::off().of(id),
        });
        let Ok((mut beside, _)) = born else { return };
        // The clone of a sole voter elects itself, and cannot be told from the original.
        let alone = |c: &Configuration| c.membership.voters().iter().eq([id]);
        if beside.core().configurations().iter().any(alone) {
            return;
        }
        self.trace.note(self.now, &[id, 14], || format!("a copy of node {id} starts elsewhere"));
        self.setting.tracer.note(0, || What::fault("copy-started", [id]));
        let mut connected = Vec::new();
        for (other, seat) in &self.seats {
            let Some(machine) = seat.machine.as_ref().filter(|_| !seat.paused) else { continue };
            if *other == id || seat.is_old || !self.are_linked(id, *other) {
                continue;
            }
            if shake_hands(&beside.acquaintance, &machine.acquaintance, VERSION).is_some() {
                return; // The peer rejects the outdated clone, which stops.
            }
            connected.push(beside.acquaintance.counters.connected(*other));
        }
        for _ in 0..BESIDE_TICKS {
            let _unheard = (beside.tick(), beside.round());
            beside.sync();
            for (to, number) in beside.take_numbers() {
                if let Some(machine) = self.seats.get(&to).and_then(|seat| seat.machine.as_ref()) {
                    machine.acquaintance.counters.on_peer_counter(id, number);
                }
            }
        }
    }
}

/// Returns whether a node is running and fully synced. Otherwise a copy could be newer than the
/// state that the next power cut leaves.
fn can_be_copied(seat: &Seat) -> bool {
    seat.machine.as_ref().is_some_and(|machine| !machine.wants_sync())
}

/// Copies a disk without its capacity limit, because a log on a full disk would open read-only.
fn copy(disk: &SimFs) -> SimFs {
    let copy = disk.kill_image();
    copy.set_capacity(None);
    copy
}
