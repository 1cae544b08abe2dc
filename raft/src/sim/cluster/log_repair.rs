//! Injects damage that needs recovery mode: corrupt snapshots, or a gap from a corrupt batch header
//! or a deleted segment. The node fetches the missing data from its peers before it starts.
//!
//! Until then the node is treated like one that lost its disk. The fault is therefore injected only
//! if the other nodes form a majority and can prove which entries the gap held.

use std::sync::Arc;

use hardlog::{
    Index, Log, Options,
    fs::{Dir, sim::SimFs},
    repair::{DamagedLog, Examined, MissingData},
};

use super::{Host, SimCluster};
use crate::{message::NodeId, sim::watch::End, trace::EventKind};

/// The maximum number of uncommitted entries at the end of the log. Each write by the other nodes
/// resolves one of them.
const OPEN_MAX: u64 = 3;

/// The number of locations to try in order to produce a gap.
const TRIES_MAX: usize = 4;
/// The same for a gap at a given entry.
const AIMED_TRIES_MAX: usize = 200;
/// The size of the region at the end of a segment that is corrupted more often, because peers may
/// not have its entries, or may have them with another term.
const END_BYTES: u64 = 4096;

impl SimCluster {
    /// Returns the host if it can be given damage that needs recovery mode.
    fn host_that_can_recover(&self, id: NodeId) -> Option<&Host> {
        let host = self.expendable_host(id).filter(|host| host.knows_a_peer() && !host.full)?;
        self.setting.heals.then_some(host)
    }

    /// Corrupts all snapshots of a node, and restarts it. Sometimes its log is truncated too.
    pub(in crate::sim) fn corrupt_snapshots(&mut self, id: NodeId) {
        let Some(host) = self.host_that_can_recover(id) else { return };
        if host.disk.names(Dir::Snapshots).is_empty() {
            return;
        }
        let choice = self.rng.next_u64();
        if choice & 1 == 0 || !self.truncate_offline(id) {
            self.stop_process(id, End::Kill);
            self.checks.torn(id);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        for name in host.disk.names(Dir::Snapshots) {
            host.disk.flip_bit(Dir::Snapshots, &name, 0, 0);
        }
        host.staging = Some(SimFs::new(choice));
        self.checks.mark_snapshot_corrupted(id);
        self.trace.note(self.now, &[33, id], || format!("the snapshots of node {id} are corrupt"));
        let detail = Some("its snapshots".into());
        self.setting.tracer.note(0, || EventKind::Fault {
            what: "rot".into(),
            nodes: vec![id],
            detail,
        });
    }

    /// Creates a gap in a node's log, and restarts the node.
    pub(in crate::sim) fn tear(&mut self, id: NodeId) {
        self.tear_where(id, TRIES_MAX, |_| true);
    }

    /// Like [`Self::tear`], with a gap that includes entry `index`.
    pub(in crate::sim) fn tear_at(&mut self, id: NodeId, index: Index) {
        self.tear_where(id, AIMED_TRIES_MAX, |damaged| {
            matches!(damaged.missing(), Some(MissingData::Between { from, anchor }) if (from..anchor.index).contains(&index))
        });
    }

    fn tear_where(&mut self, id: NodeId, tries: usize, fits: impl Fn(&DamagedLog) -> bool) {
        let Some(host) = self.host_that_can_recover(id) else { return };
        let last = host.process.as_ref().and_then(|process| process.log().last_id());
        if last.map_or(0, |id| id.index) > self.checks.committed() + OPEN_MAX {
            return;
        }
        let host = &self.hosts[&id];
        let mut tries = (0..tries).map(|_| self.rng.next_u64());
        let torn = tries.find_map(|choice| {
            let disk = host.disk.kill_image();
            // Other kinds of fault cover damage that leaves no repairable gap.
            let leaves_gap = damage(&disk, choice)
                && with_gap(&disk, &self.setting.options).is_some_and(|log| fits(&log));
            leaves_gap.then_some((disk, choice))
        });
        let Some((disk, choice)) = torn else { return };
        self.stop_process(id, End::Kill);
        let staging = SimFs::new(choice);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        (host.disk, host.staging) = (disk, Some(staging));
        self.torn += 1;
        self.checks.torn(id);
        self.trace.note(self.now, &[27, id], || format!("the log of node {id} has a gap"));
        self.setting.tracer.note(0, || EventKind::fault("gap", [id]));
    }
}

/// Deletes a sealed segment or corrupts 64 bytes of a segment. Returns false if no target exists.
pub(super) fn damage(disk: &SimFs, choice: u64) -> bool {
    let names = disk.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal"));
    let names: Vec<String> = names.collect();
    let pick = usize::try_from(choice >> 40).unwrap_or(0);
    if choice.is_multiple_of(3) {
        let Some((_, sealed)) = names.split_last().filter(|(_, sealed)| !sealed.is_empty()) else {
            return false;
        };
        disk.remove_file(Dir::Root, &sealed[pick % sealed.len()]);
        return true;
    }
    let name = &names[pick % names.len()];
    let bytes = disk.read_file(Dir::Root, name).unwrap_or_default();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
    if used < 100 {
        return false;
    }
    let from = if choice & 1 == 0 { 0 } else { used.saturating_sub(END_BYTES) };
    let at = from + (choice >> 8) % (used - from - 64);
    disk.garble(Dir::Root, name, at..at + 64, choice);
    true
}

/// Returns the log if it needs a repair from peers and has not lost its vote.
fn with_gap(disk: &SimFs, options: &Options) -> Option<Box<DamagedLog>> {
    let options = options.clone().create_if_missing(false);
    let found = Log::examine_on(Arc::new(disk.kill_image()), Arc::new(SimFs::new(0)), options);
    let Ok(Examined::Patient(damaged)) = found else { return None };
    (!damaged.vote_maybe_lost()).then_some(damaged)
}
