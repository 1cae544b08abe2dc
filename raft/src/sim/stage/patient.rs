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

use super::{PatientBug, Stage, events::Event};
use crate::{
    boot,
    message::NodeId,
    repair::{LogRepair, RepairClient, RepairGoal, RepairResponse},
    sim::{
        machine::PACE,
        watch::{End, breach},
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
pub(in crate::sim) struct Bed {
    patient: Box<Patient>,
    progress: LogRepair,
    asker: RepairClient,
}

impl Stage {
    /// Creates a gap in a node's log, and restarts the node.
    pub(in crate::sim) fn tear(&mut self, id: NodeId) {
        let old = self.seats.values().any(|seat| seat.is_old);
        if !self.setting.heals || old || !self.can_spare(Some(id), None) {
            return;
        }
        let Some(seat) = self.seats.get(&id).filter(|seat| seat.owed.is_empty()) else { return };
        let settled = seat.machine.as_ref().filter(|machine| !machine.wants_sync());
        let Some(machine) = settled.filter(|_| !seat.disk_had_faults() && !seat.full) else {
            return;
        };
        let last = machine.log().last_id().map_or(0, |id| id.index);
        if last > self.checks.committed() + OPEN_MAX {
            return;
        }
        let mut tries = (0..TRIES_MAX).map(|_| self.rng.next_u64());
        let torn = tries.find_map(|choice| {
            let disk = seat.disk.kill_image();
            // Other kinds of fault cover damage that leaves no repairable gap.
            let leaves_gap = damage(&disk, choice) && has_gap(&disk, &self.setting.options);
            leaves_gap.then_some((disk, choice))
        });
        let Some((disk, choice)) = torn else { return };
        self.end(id, End::Kill);
        let aside = SimFs::new(choice);
        let Some(seat) = self.seats.get_mut(&id) else { return };
        (seat.disk, seat.torn) = (disk, Some(aside));
        self.torn += 1;
        self.checks.torn(id);
        self.trace.note(self.now, &[27, id], || format!("the log of node {id} has a gap"));
        self.setting.tracer.note(0, || What::fault("gap", [id]));
    }

    /// Examines the log of a starting node that had a gap. Returns false if the node cannot start
    /// yet, normally because it has entered recovery mode.
    pub(super) fn is_ready(&mut self, id: NodeId) -> bool {
        let Some(seat) = self.seats.get_mut(&id) else { return true };
        let Some(aside) = seat.torn.as_ref().map(SimFs::kill_image) else { return true };
        seat.torn = Some(aside.clone());
        match examine(&seat.disk, &aside, &self.setting.options) {
            Ok(Examined::Patient(patient)) => {
                let (progress, asker) = (LogRepair::default(), RepairClient::new(PACE));
                seat.life += 1;
                seat.bed = Some(Bed { patient, progress, asker });
                let life = seat.life;
                self.plan(self.now, Event::Nurse(id, life));
                false
            }
            // The repair completed before the process stopped.
            Ok(opened) => {
                let lost = match &opened {
                    Examined::Open(log, _) => boot::tail_lost_term(log),
                    _ => None,
                };
                (seat.torn, seat.forgetful) = (None, lost.is_some());
                self.checks.lost_end(id, lost);
                true
            }
            Err(error) if seat.disk_had_faults() || seat.cut_at.is_some() => {
                self.trace.note(self.now, &[id, 28], || format!("node {id} stays ill: {error}"));
                self.end(id, End::PowerCut);
                false
            }
            Err(error) => {
                self.judge(breach(15, format!("the log of node {id} is not mended: {error}")));
                false
            }
        }
    }

    /// Handles a tick of a node in recovery mode.
    pub(super) fn nurse(&mut self, id: NodeId, life: u64) {
        let Some(seat) = self.seats.get_mut(&id).filter(|seat| seat.life == life) else { return };
        let (Some(bed), tick) = (&mut seat.bed, seat.tick) else { return };
        bed.asker.tick();
        self.plan(self.now + tick, Event::Nurse(id, life));
        self.treat(id);
    }

    /// Requests the missing data, or finishes the repair if none is missing.
    fn treat(&mut self, id: NodeId) {
        let gives = |other: &NodeId| {
            let seat = &self.seats[other];
            *other != id && seat.machine.is_some() && !seat.amnesiac && self.are_linked(id, *other)
        };
        let peers: BTreeSet<NodeId> = self.ids().into_iter().filter(gives).collect();
        let Some(bed) = self.seats.get_mut(&id).and_then(|seat| seat.bed.as_mut()) else { return };
        let Some(want) = bed.patient.wants() else { return self.mended(id) };
        match bed.progress.next_request(&want) {
            Ok(ask) => {
                let questions = bed.asker.next_requests(
                    &peers,
                    &[],
                    &[RepairGoal { request: ask, only_peer: None }],
                );
                self.ask(id, questions);
            }
            Err(error) => self.judge(breach(23, format!("node {id}: {error}"))),
        }
    }

    /// Handles a repair response for a node in recovery mode.
    pub(super) fn treated(&mut self, id: NodeId, from: NodeId, give: RepairResponse) {
        let Some(seat) = self.seats.get_mut(&id) else { return };
        let Some(bed) = &mut seat.bed else { return };
        let Some((ask, mut give)) = bed.asker.on_response(from, give) else { return };
        if self.setting.patient_bug == Some(PatientBug::UncommittedCut) {
            give.commit = Index::MAX;
        }
        if let Err(error) = bed.progress.on_response(&mut bed.patient, (from, &ask, give)) {
            if !seat.disk_had_faults() && seat.cut_at.is_none() {
                let text = format!("node {id} cannot take an answer to {ask:?}: {error}");
                return self.judge(breach(23, text));
            }
            return self.end(id, End::PowerCut);
        }
        self.treat(id);
    }

    /// Repairs the log with the fetched data, and starts the node.
    fn mended(&mut self, id: NodeId) {
        let Some(seat) = self.seats.get_mut(&id) else { return };
        let Some(Bed { patient, progress, .. }) = seat.bed.take() else { return };
        let lost = patient.lost_end().then(|| patient.hard_state().term);
        let mut slots = boot::slots_after_repair(lost);
        if self.setting.patient_bug == Some(PatientBug::SlotsBelieved) {
            slots = lost.map(boot::tail_lost_slot).into_iter().collect();
        }
        match patient.mend(&slots) {
            Ok((log, _)) if !progress.is_applied_to(&log) => {
                self.judge(breach(23, format!("the log of node {id} is not what the others gave")));
            }
            Ok((log, _)) => {
                // The log may also have lost its tail before this repair.
                let lost = boot::tail_lost_term(&log);
                drop(log);
                (seat.torn, seat.forgetful, seat.knows_loss) = (None, lost.is_some(), false);
                self.trace.note(self.now, &[29, id], || format!("the log of node {id} is mended"));
                self.checks.lost_end(id, lost);
                self.start(id);
            }
            Err(_) if seat.disk_had_faults() || seat.cut_at.is_some() => {
                self.end(id, End::PowerCut);
            }
            Err(error) => {
                self.judge(breach(23, format!("the log of node {id} is not mended: {error}")));
            }
        }
    }

    /// Returns whether a node is in recovery mode. Its requests then skip the simulated handshake.
    pub(super) fn is_patient(&self, id: NodeId) -> bool {
        self.seats.get(&id).is_some_and(|seat| seat.bed.is_some())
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
    matches!(found, Ok(Examined::Patient(patient)) if !patient.vote_in_doubt())
}

fn examine(disk: &SimFs, aside: &SimFs, options: &Options) -> hardlog::Result<Examined> {
    let options = options.clone().create_if_missing(false);
    Log::examine_on(Arc::new(disk.clone()), Arc::new(aside.clone()), options)
}
