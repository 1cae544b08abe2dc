//! Injects faults into a running cluster.
//!
//! Arbitrary corruption is limited to so few disks that the others form a majority of every
//! configuration in force, so the cluster must remain able to make progress. Other faults may
//! affect all nodes at once.

use hardlog::fs::{
    Dir,
    sim::{Call, EIO, ENOSPC, Effect, Fault, SimFs, When},
};

use super::{
    Micros,
    cluster::SimCluster,
    network::{between, chance},
    plan::Kind,
    watch::End,
};
use crate::{call::AdminRequest, message::NodeId, trace::EventKind};

impl SimCluster {
    /// Injects a fault of the given kind, choosing its target at random.
    pub(super) fn inject_fault(&mut self, kind: Kind) {
        let ids = self.ids();
        let id = ids[self.rng.below(ids.len())];
        let digest_input = [20, kind as u64, id];
        self.trace
            .note(self.now(), &digest_input, || format!("fault: {kind:?} (candidate node {id})"));
        let cuts = self.network.cuts();
        self.clear_repaired_entries();
        match kind {
            Kind::Partition => self.partition(&ids, id),
            Kind::Link => self.cut_links(&ids, id),
            Kind::Clog => {
                let other = ids[self.rng.below(ids.len())];
                let until = self.now() + between(&mut self.rng, 50_000, 2_000_000);
                self.network.clog(id, other, until);
            }
            Kind::Heal => self.network.heal(),
            Kind::Power => self.stop_process(id, End::PowerCut),
            Kind::Kill => self.stop_process(id, End::Kill),
            Kind::Leader => self.fail_leader(&ids),
            Kind::Many => self.stop_many(&ids),
            Kind::Cut => self.cut_power_soon(id),
            Kind::Pause => {
                let length = between(&mut self.rng, 20_000, 2_000_000);
                self.pause(id, length);
            }
            Kind::Stall => self.stall_any_thread(id),
            Kind::Absence => {
                let length = between(&mut self.rng, 2_000_000, 6_000_000);
                self.stop_for(id, End::Kill, length);
            }
            Kind::Offline => self.edit_offline(id),
            Kind::SnapshotRot => self.corrupt_snapshots(id),
            Kind::Slow => self.slow(id),
            Kind::Fail => self.fail_a_call(id),
            Kind::Full => self.fill(id),
            Kind::Damage => self.damage(id),
            Kind::Rot => self.rot(id),
            Kind::LostEnd => self.lose_tail(id),
            Kind::TornTail => self.tear_tails(id),
            Kind::Gap => self.tear(id),
            Kind::Mend => ids.iter().for_each(|id| self.clear_disk_faults(*id)),
            Kind::Snapshots => self.snapshots(&ids),
            Kind::Wipe => drop(self.wipe(id)),
            Kind::RollBack => self.back_up_or_roll_back(id),
            Kind::Beside => self.start_clone(id),
            // `Operator` handles these.
            Kind::Members | Kind::Transfer => {}
        }
        if self.network.cuts() != cuts {
            ids.iter().for_each(|id| self.connect_to_peers(*id));
        }
        self.trace_fault(kind, id, &cuts);
    }

    // ---- the network

    fn partition(&mut self, ids: &[NodeId], alone: NodeId) {
        self.network.heal();
        let halves = chance(&mut self.rng, 400);
        let mut here = vec![alone];
        for id in ids.iter().filter(|id| **id != alone) {
            if halves && chance(&mut self.rng, 500) {
                here.push(*id);
            }
        }
        for from in ids {
            for to in ids {
                if here.contains(from) != here.contains(to) {
                    self.network.cut(*from, *to);
                }
            }
        }
    }

    fn cut_links(&mut self, ids: &[NodeId], id: NodeId) {
        let other = ids[self.rng.below(ids.len())];
        match self.rng.below(4) {
            0 => self.network.cut(id, other),
            1 => {
                self.network.cut(id, other);
                self.network.cut(other, id);
            }
            2 => ids.iter().for_each(|to| self.network.cut(id, *to)),
            _ => ids.iter().for_each(|from| self.network.cut(*from, id)),
        }
    }

    // ---- processes

    fn fail_leader(&mut self, ids: &[NodeId]) {
        let Some(leader) = self.leader() else { return };
        match self.rng.below(6) {
            0 | 1 => self.stop_process(leader, End::Kill),
            2 => self.stop_process(leader, End::PowerCut),
            3 => {
                let length = between(&mut self.rng, 500_000, 1_500_000);
                self.pause(leader, length);
            }
            _ => ids.iter().for_each(|to| self.network.cut(leader, *to)),
        }
    }

    fn stop_many(&mut self, ids: &[NodeId]) {
        let end = if chance(&mut self.rng, 700) { End::PowerCut } else { End::Kill };
        let all = chance(&mut self.rng, 500);
        for id in ids {
            if all || chance(&mut self.rng, 500) {
                self.stop_process(*id, end);
            }
        }
    }

    fn cut_power_soon(&mut self, id: NodeId) {
        let calls = self.rng.next_u64() % 25;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.cut_at.is_some_and(|at| at <= host.disk.ops()) {
            // The power is already off.
            return;
        }
        let at = host.disk.ops() + calls;
        host.disk.cut_at(at);
        host.cut_at = Some(at);
    }

    // ---- disks

    fn slow(&mut self, id: NodeId) {
        let hangs = chance(&mut self.rng, 500);
        let factor = 1 + self.rng.next_u64() % 50;
        let until = self.now() + between(&mut self.rng, 200_000, 4_000_000);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if hangs {
            host.hangs_until = until;
        } else {
            host.slowness = factor;
        }
    }

    fn fail_a_call(&mut self, id: NodeId) {
        let which = self.rng.below(7);
        let calls_ahead = self.rng.next_u64() % 20;
        let lasting = chance(&mut self.rng, 200);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let disk = &host.disk;
        let when = match which {
            0 | 1 => When::Kind(Call::Sync, disk.count(Call::Sync) + calls_ahead % 4),
            2 => When::Kind(Call::Write, disk.count(Call::Write) + calls_ahead % 8),
            3 => When::Kind(Call::Read, disk.count(Call::Read) + calls_ahead),
            _ => When::Mutating(disk.ops() + calls_ahead),
        };
        let effect = match which {
            0 | 3 | 4 => Effect::Fail(EIO),
            1 | 5 => Effect::DoneButFail(EIO),
            2 => Effect::Short(100),
            _ => Effect::Torn(600, EIO),
        };
        disk.inject(Fault { when, effect, lasting });
        host.mark_faulted();
    }

    fn fill(&mut self, id: NodeId) {
        let room = self.rng.next_u64() % 60_000;
        let by_error = chance(&mut self.rng, 300);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let disk = &host.disk;
        if by_error {
            let when = When::Mutating(disk.ops() + room % 30);
            disk.inject(Fault::once(when, Effect::Fail(ENOSPC)));
        } else {
            disk.set_capacity(Some(disk.used() + room));
        }
        host.mark_faulted();
    }

    /// Ends a disk's slowness, capacity limit and I/O errors. Corruption remains.
    pub(super) fn clear_disk_faults(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        (host.slowness, host.sync_delay) = (1, 0);
        host.disk.set_capacity(None);
        if host.cut_at.is_none() {
            host.disk.clear_faults();
        }
    }

    /// Requests a snapshot on every running node.
    fn snapshots(&mut self, ids: &[NodeId]) {
        for id in ids {
            if let Some(process) = self.process(*id) {
                process.admin_request(AdminRequest::Snapshot);
                self.after_admin_request(*id);
            }
        }
    }

    // ---- corruption

    fn damage(&mut self, id: NodeId) {
        // The remaining nodes must form a majority, so that committed data survives.
        if !self.can_lose(Some(id), None) {
            return;
        }
        let (how, at) = (self.rng.below(6), self.rng.next_u64());
        // Without a record of the node's state, the checks cannot note that it was damaged.
        let host = self.hosts.get_mut(&id).filter(|_| self.checks.has_record_of(id));
        let Some(host) = host else { return };
        let disk = &host.disk.clone();
        let dir = if at.is_multiple_of(5) { Dir::Snapshots } else { Dir::Root };
        let files: Vec<String> =
            disk.names(dir).into_iter().filter(|name| name != "LOCK").collect();
        let Some(name) = files.get(usize::try_from(at >> 32).unwrap_or(0) % files.len().max(1))
        else {
            return;
        };
        let len = disk.read_file(dir, name).map_or(0, |bytes| bytes.len() as u64);
        if len < 1024 {
            return;
        }
        host.damaged = true;
        host.mark_faulted();
        let offset = (at >> 8) % (len - 512);
        match how {
            0 => disk.flip_bit(dir, name, offset, 3),
            1 => disk.make_unreadable(dir, name, offset / 512),
            2 => disk.garble(dir, name, offset..offset + 300, at),
            3 => disk.zero(dir, name, offset / 512 * 512..offset / 512 * 512 + 512),
            4 => {
                let next = When::Kind(Call::Write, disk.count(Call::Write));
                disk.inject(Fault::once(next, Effect::Lie));
            }
            _ => {
                // A misdirected write: one write is lost, and an unrelated sector is overwritten.
                let next = When::Kind(Call::Write, disk.count(Call::Write));
                disk.inject(Fault::once(next, Effect::Lie));
                misdirect_write(disk, dir, name, offset / 512, at >> 16);
            }
        }
        self.checks.mark_corrupted(id);
    }

    /// Ends all faults. Crashed nodes restart and retired nodes stay down. Nodes whose disks
    /// suffered arbitrary corruption, as opposed to repairable damage, are retired.
    pub(super) fn end_of_faults(&mut self, conditions: super::network::NetworkConditions) {
        self.trace.note(self.now(), &[21], || "faults stop".to_owned());
        self.setting.tracer.note(0, || EventKind::mark("note", "faults stop"));
        let cuts = self.network.cuts();
        self.network.heal();
        self.trace_links(&cuts);
        self.network.conditions = conditions;
        self.ids().into_iter().for_each(|id| self.connect_to_peers(id));
        for id in self.ids() {
            self.clear_disk_faults(id);
            let now: Micros = self.now();
            if self
                .hosts
                .get(&id)
                .is_some_and(|host| host.damaged && !host.retired && !host.lost_state)
            {
                self.retire(id, "its disk is damaged");
            }
            let Some(host) = self.hosts.get_mut(&id) else { continue };
            host.hangs_until = host.hangs_until.min(now + 1);
            if host.cut_at.is_some() {
                self.stop_process(id, End::PowerCut);
            } else if !host.corrupt_entries.is_empty() && host.process.is_some() {
                // Restart the node so that recovery finds corruption that no read has hit yet.
                self.stop_process(id, End::Kill);
            }
        }
    }
}

/// Overwrites one sector of a file with a copy of another.
fn misdirect_write(disk: &SimFs, dir: Dir, name: &str, sector: u64, choice: u64) {
    let Some(mut bytes) = disk.read_file(dir, name) else { return };
    let sectors = bytes.len() / 512;
    let place = |number: u64| usize::try_from(number).unwrap_or(0) % sectors.max(1) * 512;
    let (to, from) = (place(sector), place(choice));
    bytes.copy_within(from..from + 512, to);
    disk.write_file(dir, name, &bytes);
}
