//! Injects gaps by corrupting a batch header or deleting a sealed segment. The node then enters
//! recovery mode, fetches the missing entries from its peers, repairs its log and starts. The
//! repair uses the engine's [`Patient`] and the production `LogRepair`.
//!
//! Until then the node is treated like one that lost its disk. The fault is therefore injected only
//! if the other nodes form a majority and can prove which entries the gap held.

use std::{collections::BTreeSet, sync::Arc};

use hardlog::{
    Index, Log, Options,
    fs::{Dir, sim::SimFs},
    repair::{Examined, Patient},
};

use super::{PatientBug, SimCluster, events::Event};
use crate::{
    boot,
    message::NodeId,
    repair::{LogRepair, RepairClient, RepairGoal, RepairResponse},
    restriction,
    sim::{
        process::REPAIR_RATE,
        watch::{End, violation},
    },
    trace::What,
};

/// The maximum number of uncommitted entries at the end of the log. Each write by the other nodes
/// resolves one of them.
const OPEN_MAX: u64 = 3;

/// The number of locations to try in order to produce a gap.
const TRIES_MAX: usize = 4;
/// The size of the region at the end of a segment that is corrupted more often, because peers may
/// not have its entries, or may have them with another term.
const END_BYTES: u64 = 4096;

/// A log that cannot be opened, and the progress of its repair.
pub(in crate::sim) struct PendingRepair {
    damaged_log: Box<Patient>,
    progress: LogRepair,
    client: RepairClient,
}

impl SimCluster {
    /// Creates a gap in a node's log, and restarts the node.
    pub(in crate::sim) fn tear(&mut self, id: NodeId) {
        let old = self.hosts.values().any(|host| host.uses_protocol_3);
        if !self.setting.heals || old || !self.can_lose(Some(id), None) {
            return;
        }
        let Some(host) = self.hosts.get(&id).filter(|host| host.corrupt_entries.is_empty()) else {
            return;
        };
        let synced = host.process.as_ref().filter(|process| !process.wants_sync());
        let Some(process) = synced.filter(|_| !host.disk_had_faults() && !host.full) else {
            return;
        };
        let last = process.log().last_id().map_or(0, |id| id.index);
        if last > self.checks.committed() + OPEN_MAX {
            return;
        }
        let mut tries = (0..TRIES_MAX).map(|_| self.rng.next_u64());
        let torn = tries.find_map(|choice| {
            let disk = host.disk.kill_image();
            // Other kinds of fault cover damage that leaves no repairable gap.
            let leaves_gap = damage(&disk, choice) && has_gap(&disk, &self.setting.options);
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
        self.setting.tracer.note(0, || What::fault("gap", [id]));
    }

    /// Examines the log of a starting node that had a gap. Returns false if the node cannot start
    /// yet, normally because it has entered recovery mode.
    pub(super) fn is_ready(&mut self, id: NodeId) -> bool {
        let Some(host) = self.hosts.get_mut(&id) else { return true };
        let Some(staging) = host.staging.as_ref().map(SimFs::kill_image) else { return true };
        host.staging = Some(staging.clone());
        match examine(&host.disk, &staging, &self.setting.options) {
            Ok(Examined::Patient(damaged_log)) => {
                let (progress, client) = (LogRepair::default(), RepairClient::new(REPAIR_RATE));
                host.generation += 1;
                host.pending_repair = Some(PendingRepair { damaged_log, progress, client });
                let generation = host.generation;
                self.schedule(self.now, Event::RepairTick(id, generation));
                false
            }
            // The repair completed before the process stopped.
            Ok(opened) => {
                let lost = match &opened {
                    Examined::Open(log, _) => restriction::tail_lost_term(log),
                    _ => None,
                };
                (host.staging, host.tail_lost) = (None, lost.is_some());
                self.checks.lost_end(id, lost);
                true
            }
            Err(error) if host.disk_had_faults() || host.cut_at.is_some() => {
                self.trace.note(self.now, &[id, 28], || {
                    format!("node {id} cannot examine its log: {error}")
                });
                self.stop_process(id, End::PowerCut);
                false
            }
            Err(error) => {
                self.record_check(violation(
                    15,
                    format!("node {id} failed to repair its log: {error}"),
                ));
                false
            }
        }
    }

    /// Handles a tick of a node in recovery mode.
    pub(super) fn tick_repair(&mut self, id: NodeId, generation: u64) {
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.generation == generation)
        else {
            return;
        };
        let (Some(pending_repair), tick) = (&mut host.pending_repair, host.tick) else { return };
        pending_repair.client.tick();
        self.schedule(self.now + tick, Event::RepairTick(id, generation));
        self.advance_repair(id);
    }

    /// Requests the missing data, or finishes the repair if none is missing.
    fn advance_repair(&mut self, id: NodeId) {
        let can_serve = |other: &NodeId| {
            let host = &self.hosts[other];
            *other != id
                && host.process.is_some()
                && !host.lost_state
                && self.are_linked(id, *other)
        };
        let peers: BTreeSet<NodeId> = self.ids().into_iter().filter(can_serve).collect();
        let Some(pending_repair) =
            self.hosts.get_mut(&id).and_then(|host| host.pending_repair.as_mut())
        else {
            return;
        };
        let Some(want) = pending_repair.damaged_log.wants() else { return self.finish_repair(id) };
        match pending_repair.progress.next_request(&want) {
            Ok(request) => {
                let requests = pending_repair.client.next_requests(
                    &peers,
                    &[],
                    &[RepairGoal { request, only_peer: None }],
                );
                self.send_repair_requests(id, requests);
            }
            Err(error) => self.record_check(violation(23, format!("node {id}: {error}"))),
        }
    }

    /// Handles a repair response for a node in recovery mode.
    pub(super) fn on_log_repair_response(
        &mut self,
        id: NodeId,
        from: NodeId,
        response: RepairResponse,
    ) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(pending_repair) = &mut host.pending_repair else { return };
        let Some((request, mut response)) = pending_repair.client.on_response(from, response)
        else {
            return;
        };
        if self.setting.patient_bug == Some(PatientBug::UncommittedCut) {
            response.commit = Index::MAX;
        }
        if let Err(error) = pending_repair.progress.on_response(
            &mut pending_repair.damaged_log,
            from,
            &request,
            response,
        ) {
            if !host.disk_had_faults() && host.cut_at.is_none() {
                let text = format!("node {id} cannot store the response to {request:?}: {error}");
                return self.record_check(violation(23, text));
            }
            return self.stop_process(id, End::PowerCut);
        }
        self.advance_repair(id);
    }

    /// Repairs the log with the fetched data, and starts the node.
    fn finish_repair(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(PendingRepair { damaged_log, progress, .. }) = host.pending_repair.take() else {
            return;
        };
        let lost = damaged_log.lost_end().then(|| damaged_log.hard_state().term);
        let mut slots = boot::slots_after_repair(lost);
        if self.setting.patient_bug == Some(PatientBug::SlotsBelieved) {
            slots.retain(|(slot, _)| *slot != hardlog::hard_state::slots::MENDED_SLOT);
        }
        match damaged_log.mend(&slots) {
            Ok((log, _)) if !progress.is_applied_to(&log) => {
                self.record_check(violation(
                    23,
                    format!("node {id}'s log differs from the fetched data"),
                ));
            }
            Ok((log, _)) => {
                // The log may also have lost its tail before this repair.
                let lost = restriction::tail_lost_term(&log);
                drop(log);
                (host.staging, host.tail_lost, host.knows_loss) = (None, lost.is_some(), false);
                self.trace.note(self.now, &[29, id], || format!("node {id} repaired its log"));
                self.checks.lost_end(id, lost);
                self.start(id);
            }
            Err(_) if host.disk_had_faults() || host.cut_at.is_some() => {
                self.stop_process(id, End::PowerCut);
            }
            Err(error) => {
                self.record_check(violation(
                    23,
                    format!("node {id} failed to repair its log: {error}"),
                ));
            }
        }
    }

    /// Returns whether a node is in recovery mode. Its requests then skip the simulated handshake.
    pub(super) fn is_recovering(&self, id: NodeId) -> bool {
        self.hosts.get(&id).is_some_and(|host| host.pending_repair.is_some())
    }
}

/// Deletes a sealed segment or corrupts 64 bytes of a segment. Returns false if no target exists.
fn damage(disk: &SimFs, choice: u64) -> bool {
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

/// Returns whether the log needs a repair from peers and has not lost its vote.
fn has_gap(disk: &SimFs, options: &Options) -> bool {
    let found = examine(&disk.kill_image(), &SimFs::new(0), options);
    matches!(found, Ok(Examined::Patient(damaged_log)) if !damaged_log.vote_in_doubt())
}

fn examine(disk: &SimFs, staging: &SimFs, options: &Options) -> hardlog::Result<Examined> {
    let options = options.clone().create_if_missing(false);
    Log::examine_on(Arc::new(disk.clone()), Arc::new(staging.clone()), options)
}
