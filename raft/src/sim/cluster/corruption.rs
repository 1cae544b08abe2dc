//! Corrupts entry payloads (bit rot) on any number of nodes, but never the last intact copy.
//!
//! The simulator lists each corrupted entry in `Host::corrupt_entries`. It removes the entry only
//! after the node has restarted and no longer reports it as faulty, because the process that was
//! running during the fault may never have read the corrupt bytes.
//!
//! While an entry is listed, another member must keep an intact copy, and that member must be
//! *reliable*: it is running or will restart, and has lost neither votes nor entries. Every fault
//! or membership change that damages, removes or permanently stops a node therefore calls
//! `SimCluster::all_repairable` first.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use hardlog::{
    Entry, EntryId, Error, Index, Log, OnDamage, Options,
    fs::{Dir, sim::SimFs},
};

use super::{Host, SimCluster};
use crate::{
    core::Membership,
    message::NodeId,
    payload::Payload,
    sim::{network::chance, watch::End},
    trace::EventKind,
};

/// The maximum number of entries that one fault corrupts on a node.
const ENTRIES_MAX: usize = 4;
/// The minimum payload length. A shorter payload could match unrelated bytes in a file.
const BYTES_MIN: usize = 10;

impl SimCluster {
    /// Corrupts some payloads on node `id` or on all nodes, and usually restarts the affected ones.
    pub(in crate::sim) fn rot(&mut self, id: NodeId) {
        let ids = if chance(&mut self.rng, 400) { self.ids() } else { vec![id] };
        let restart = chance(&mut self.rng, 700);
        for id in ids {
            if self.corrupt_payloads(id) && restart {
                self.stop_process(id, End::Kill);
            }
        }
    }

    fn corrupt_payloads(&mut self, id: NodeId) -> bool {
        let Some(host) = self.hosts.get(&id).filter(|host| can_corrupt(host)) else { return false };
        let Some(process) = &host.process else { return false };
        let log = process.log();
        let first = log.first_log_index();
        let count = usize::try_from(log.next_log_index() - first).unwrap_or(0);
        // Often target the last entries, which may be uncommitted.
        let from = if chance(&mut self.rng, 500) { count.saturating_sub(ENTRIES_MAX) } else { 0 };
        let mut draw = |_| first + (from + self.rng.below(count - from)) as Index;
        let drawn: BTreeSet<Index> = (0..ENTRIES_MAX.min(count)).map(&mut draw).collect();
        self.corrupt_entries(id, drawn)
    }

    /// Corrupts those of the payloads at `indexes` that stay repairable. Returns whether it did.
    pub(in crate::sim) fn corrupt_entries(&mut self, id: NodeId, indexes: BTreeSet<Index>) -> bool {
        let Some(host) = self.hosts.get(&id).filter(|host| can_corrupt(host)) else { return false };
        let Some(process) = &host.process else { return false };
        let (log, disk) = (process.log(), host.disk.clone());
        let last = log.last_id();
        let entries = indexes.into_iter().filter_map(|index| log.at(index).ok());
        let may_rot = |entry: &Entry| {
            let long = entry.payload.len() >= BYTES_MIN;
            let is_command = matches!(Payload::of(entry), Ok(Payload::Command(_)));
            long && is_command && self.has_intact_copy(id, entry.id, None, None)
        };
        let chosen: Vec<Entry> = entries.filter(may_rot).collect();
        let payloads: Vec<Bytes> = chosen.iter().map(|entry| entry.payload.clone()).collect();
        let (places, at) = (find(&disk, &payloads), self.rng.next_u64());
        let flip = || {
            for (name, offset, len) in &places {
                disk.flip_bit(Dir::Root, name, offset + at % len, 3);
            }
        };
        flip();
        // Undo the fault unless only these entries become faulty. Corrupting a batch that is not
        // proven durable would lose the tail, and a retried command has the same payload in two
        // entries.
        let mut may_be_faulty = host.corrupt_entries.clone();
        may_be_faulty.extend(chosen.iter().map(|entry| entry.id));
        if chosen.is_empty() || !has_only_faulty(&disk, &self.setting.options, last, &may_be_faulty)
        {
            flip();
            return false;
        }
        let Some(host) = self.hosts.get_mut(&id) else { return false };
        host.corrupt_entries.extend(chosen.iter().map(|entry| entry.id));
        host.corrupted_in = host.generation;
        self.rotten += chosen.len() as u64;
        let indexes: Vec<Index> = chosen.iter().map(Entry::index).collect();
        self.trace
            .note(self.now, &[24, id], || format!("node {id}: corrupted entries {indexes:?}"));
        let detail = Some(format!("entries {indexes:?}").into());
        let what = || EventKind::Fault { what: "rot".into(), nodes: vec![id], detail };
        self.setting.tracer.note(0, what);
        true
    }

    /// Returns whether a reliable node other than `id` and `lost` can serve an intact copy of the
    /// entry, and is a member of every configuration in force and of `next`.
    fn has_intact_copy(
        &self,
        id: NodeId,
        entry: EntryId,
        lost: Option<NodeId>,
        next: Option<&Membership>,
    ) -> bool {
        // A joint configuration ends automatically, so consider its successor.
        let in_force = self.checks.memberships.in_force();
        let memberships: Vec<_> =
            in_force.into_iter().chain(next).map(Membership::leave_joint).collect();
        self.hosts.iter().any(|(other, host)| {
            let stays = *other != id && Some(*other) != lost && self.is_reliable(*other);
            let can_serve = !host.corrupt_entries.contains(&entry);
            stays
                && can_serve
                && self.checks.holds(*other, entry)
                && memberships.iter().all(|membership| membership.contains(*other))
        })
    }

    /// Returns whether all corrupted entries remain repairable without `lost` and under `next`.
    pub(super) fn all_repairable(&self, lost: Option<NodeId>, next: Option<&Membership>) -> bool {
        self.hosts.iter().all(|(id, host)| {
            host.corrupt_entries.is_empty()
                || Some(*id) == lost
                || !self.is_reliable(*id)
                || host
                    .corrupt_entries
                    .iter()
                    .all(|entry| self.has_intact_copy(*id, *entry, lost, next))
        })
    }

    /// Stops tracking the corrupted entries that a restarted process no longer reports as faulty.
    pub(in crate::sim) fn clear_repaired_entries(&mut self) {
        for host in self.hosts.values_mut().filter(|host| !host.corrupt_entries.is_empty()) {
            let (corrupted_in, generation) = (host.corrupted_in, host.generation);
            let synced = host.process.as_ref().filter(|process| !process.wants_sync());
            if corrupted_in != generation
                && let Some(process) = synced
            {
                let faulty = process.log().faulty_entries();
                host.corrupt_entries.retain(|id| faulty.iter().any(|faulty| faulty.id == *id));
            }
        }
    }
}

/// Returns whether a node knows a peer and has a fully synced disk without other faults.
fn can_corrupt(host: &Host) -> bool {
    let synced = host.process.as_ref().is_some_and(|process| !process.wants_sync());
    synced && host.knows_a_peer() && !host.disk_had_faults() && !host.retired && !host.full
}

/// Returns the file, offset and length of every copy of the payloads. A batch may have been written
/// more than once.
fn find(disk: &SimFs, payloads: &[Bytes]) -> Vec<(String, u64, u64)> {
    let mut places = Vec::new();
    for name in disk.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal")) {
        let bytes = disk.read_file(Dir::Root, &name).unwrap_or_default();
        for (at, word) in bytes.windows(8).enumerate() {
            for payload in payloads.iter().filter(|payload| payload[..8] == *word) {
                if bytes[at..].starts_with(payload) {
                    places.push((name.clone(), at as u64, payload.len() as u64));
                }
            }
        }
    }
    places
}

/// Returns whether recovery would find a log that ends at `last` and has no faulty entries other
/// than `entries`.
fn has_only_faulty(
    disk: &SimFs,
    options: &Options,
    last: Option<EntryId>,
    entries: &BTreeSet<EntryId>,
) -> bool {
    let (options, image) = (options.clone().on_damage(OnDamage::Faulty), disk.kill_image());
    // Delete the index files to force a scan, because the matched bytes may be in a batch header.
    let names = image.names(Dir::Root).into_iter();
    names
        .filter(|name| name.ends_with(".idx"))
        .for_each(|name| image.remove_file(Dir::Root, &name));
    let Ok((log, report)) = Log::open_on(Arc::new(image), options) else { return false };
    let mut range = log.first_log_index()..log.next_log_index();
    let is_known = |index| match log.at(index) {
        Err(Error::Faulty { id }) => entries.contains(&id),
        read => read.is_ok(),
    };
    log.last_id() == last && report.maybe_lost.is_none() && range.all(is_known)
}
