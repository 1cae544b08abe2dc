//! The operator's steps on the directory of a stopped node: truncation, repair with an accepted
//! loss, rescue and restore.

use std::sync::Arc;

use hardlog::{Log, Term, fs::sim::SimFs, repair::RepairOptions};

use super::{SimCluster, log_repair, loss};
use crate::{
    boot,
    error::Error,
    message::NodeId,
    rescue::{Rescue, Restore, RestoreError},
    restriction::Restriction,
    sim::{network::chance, watch::End},
    status::VotingRestriction,
    trace::EventKind,
};

impl SimCluster {
    /// Makes a node lose entries through `wal-tool`, and restarts it with `abstain`.
    pub(in crate::sim) fn edit_offline(&mut self, id: NodeId) {
        if chance(&mut self.rng, 500) || self.repair_offline(id).is_none() {
            self.truncate_offline(id);
        }
    }

    /// Truncates a node's log at a random index. Returns whether it did.
    pub(in crate::sim) fn truncate_offline(&mut self, id: NodeId) -> bool {
        let Some((disk, from)) = self.choose_truncation(id) else { return false };
        let Some(log) = loss::truncate(&disk, &self.setting.options, from) else { return false };
        let term = log.hard_state().term;
        log.close().is_ok_and(|()| {
            self.restart_abstaining(id, disk, term);
            true
        })
    }

    /// Corrupts a node's log, and accepts the loss of entries that its repair reports.
    fn repair_offline(&mut self, id: NodeId) -> Option<()> {
        let choice = self.rng.next_u64();
        let host = self.expendable_host(id)?;
        let before = host.process.as_ref()?.log();
        let disk = host.disk.kill_image();
        log_repair::damage(&disk, choice).then_some(())?;
        let log = loss::accept_loss(&disk, &self.setting.options, RepairOptions::default())?;
        // A node that has lost its vote, its snapshot or every trace of a member is replaced.
        let members = |log: &Log| boot::members(|slot| log.meta(slot)).ok();
        let reason = Restriction::of(&log).map(|restriction| restriction.reason);
        let keeps_vote = reason != Some(VotingRestriction::LostVote);
        let keeps_snapshot = log.snapshot_mark() == before.snapshot_mark();
        (keeps_vote && keeps_snapshot && members(&log) == members(before)).then_some(())?;
        let term = log.hard_state().term;
        log.close().ok()?;
        self.restart_abstaining(id, disk, term);
        Some(())
    }

    fn restart_abstaining(&mut self, id: NodeId, disk: SimFs, term: Term) {
        self.stop_process(id, End::Kill);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.disk = disk;
        host.abstains = true;
        host.tail_lost = true;
        self.lost_ends += 1;
        self.checks.lost_end(id, Some(term));
        self.trace.note(self.now, &[35, id], || format!("node {id} loses entries offline"));
        self.setting.tracer.note(0, || EventKind::fault("lost-end", [id]));
    }

    /// Makes a stopped node the only member of its cluster.
    pub(in crate::sim) fn rescue(&mut self, id: NodeId) -> Result<(), Error> {
        self.is_forked = true;
        self.setting.tracer.note(0, || EventKind::mark("note", format!("node {id} is rescued")));
        let disk = Arc::new(self.hosts[&id].disk.clone());
        let (mut log, _) = Log::open_on(disk, self.setting.options.clone()).map_err(Error::Log)?;
        Rescue::plan(&log)?.apply(&mut log)?;
        log.close().map_err(Error::Log)
    }

    /// Restores a backup as a new cluster of one node, which is not started yet.
    pub(in crate::sim) fn restore(&mut self, backup: SimFs) -> Result<NodeId, RestoreError> {
        self.is_forked = true;
        let mut restore = Restore::plan_on(Arc::new(backup), None, &[])?;
        restore.id = self.add_host();
        restore.cluster = restore.source_cluster() + 1;
        let disk = Arc::new(self.hosts[&restore.id].disk.clone());
        restore.write_on(disk, self.setting.options.clone())?;
        self.hosts.entry(restore.id).and_modify(|host| {
            host.cluster = restore.cluster;
            host.configured = vec![restore.id];
            host.joining = false;
            host.initialized = true;
        });
        Ok(restore.id)
    }
}
