//! The events of a node in recovery mode.

use hardlog::Index;

use super::{PatientBug, SimCluster, events::Event};
use crate::{
    error::Error,
    message::NodeId,
    repair::RepairResponse,
    sim::{
        recovery::Recovery,
        watch::{End, violation},
    },
};

impl SimCluster {
    /// Returns whether a node is in recovery mode.
    pub(super) fn is_recovering(&self, id: NodeId) -> bool {
        self.hosts.get(&id).is_some_and(|host| host.recovery.is_some())
    }

    fn recovery(&mut self, id: NodeId) -> Option<&mut Recovery> {
        self.hosts.get_mut(&id)?.recovery.as_deref_mut()
    }

    /// Handles a tick of a node in recovery mode.
    pub(super) fn tick_repair(&mut self, id: NodeId, generation: u64) {
        let Some(host) = self.hosts.get_mut(&id).filter(|host| host.generation == generation)
        else {
            return;
        };
        let Some(recovery) = &mut host.recovery else { return };
        recovery.client.tick();
        let next = self.now + host.tick;
        self.schedule(next, Event::RepairTick(id, generation));
        self.connect_to_peers(id);
        self.advance_recovery(id);
    }

    /// Handles a repair response for a node in recovery mode.
    pub(super) fn on_recovery_response(
        &mut self,
        id: NodeId,
        from: NodeId,
        response: RepairResponse,
    ) {
        let ignores_commit = self.setting.patient_bug == Some(PatientBug::UncommittedCut);
        let Some(recovery) = self.recovery(id) else { return };
        let Some((request, mut response)) = recovery.client.on_response(from, response) else {
            return;
        };
        if ignores_commit {
            response.commit = Index::MAX;
        }
        match recovery.store(from, &request, response) {
            Ok(()) => self.advance_recovery(id),
            Err(error) => self.on_recovery_failed(id, &error),
        }
    }

    /// Requests the missing data, or finishes the repair if none is missing.
    fn advance_recovery(&mut self, id: NodeId) {
        let Some(recovery) = self.recovery(id) else { return };
        match recovery.next_requests() {
            Ok(Some(requests)) => self.send_repair_requests(id, requests),
            Ok(None) => self.finish_recovery(id),
            Err(error) => self.on_recovery_failed(id, &error),
        }
    }

    /// Repairs the log with the fetched data, and starts the node on it.
    fn finish_recovery(&mut self, id: NodeId) {
        self.drop_connections(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(recovery) = host.recovery.take() else { return };
        host.handshakes.clear();
        host.connected.clear();
        let before = recovery.restriction;
        match recovery.finish() {
            Ok(after) if before.is_some() && after != before => {
                let what = format!("node {id}'s restriction changed from {before:?} to {after:?}");
                self.record_check(violation(28, what));
            }
            Ok(_) => {
                self.trace.note(self.now, &[29, id], || format!("node {id} repaired its log"));
                self.start(id);
            }
            Err(error) => self.on_recovery_failed(id, &error),
        }
    }

    /// Only a disk fault justifies an error in recovery mode (rule 23).
    fn on_recovery_failed(&mut self, id: NodeId, error: &Error) {
        let Some(host) = self.hosts.get(&id) else { return };
        let text = format!("node {id} failed to repair its log: {error}");
        if host.damaged {
            self.retire(id, &text);
        } else if host.faulted || host.cut_at.is_some() {
            self.stop_process(id, End::PowerCut);
        } else {
            self.record_check(violation(23, text));
        }
    }
}
