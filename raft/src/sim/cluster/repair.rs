//! Delivers repair requests and responses.
//!
//! They use separate connections. The requesting node retries if a message is lost.

use hardlog::EntryId;

use super::{PatientBug, SimCluster, events::Event};
use crate::{
    config::Mutation,
    message::NodeId,
    repair::{RepairRequest, RepairResponse},
    sim::{
        network::{between, chance},
        process::ProcessId,
    },
};

impl SimCluster {
    /// Sends a node's repair requests.
    pub(super) fn send_repair_requests(
        &mut self,
        id: NodeId,
        repair_requests: Vec<(NodeId, RepairRequest)>,
    ) {
        let Some(generation) = self.hosts.get(&id).map(|host| host.generation) else { return };
        for (to, request) in repair_requests {
            self.trace.note(self.now, &[id, to, 25], || {
                format!("{id} -> {to} repair request: {request:?}")
            });
            if let Some(at) = self.repair_arrival(id, to) {
                let by = ProcessId { node: id, generation };
                self.schedule(at, Event::RepairRequest(by, to, Box::new(request)));
            }
        }
    }

    /// Returns the arrival time of a repair message, or `None` if it is lost.
    fn repair_arrival(&mut self, from: NodeId, to: NodeId) -> Option<u64> {
        let conditions = &self.network.conditions;
        let (late, loss) = (conditions.late, conditions.loss);
        let (min, max) = conditions.delay;
        let delay = between(&mut self.rng, min, max);
        let factor = if chance(&mut self.rng, late) { 1 + self.rng.next_u64() % 10 } else { 1 };
        let lost = chance(&mut self.rng, loss) || !self.are_linked(from, to);
        (!lost).then_some(self.now + delay * factor)
    }

    /// Delivers a repair request, altering it first if a planted bug calls for that.
    pub(super) fn deliver_repair_request(
        &mut self,
        by: ProcessId,
        id: NodeId,
        request: &RepairRequest,
    ) {
        if !self.ensure_connected(by, id) || !self.are_linked(by.node, id) {
            return;
        }
        if let Some(recovery) = self.hosts.get_mut(&id).and_then(|host| host.recovery.as_mut()) {
            let response = recovery.server.answer(request, 0);
            return self.send_repair_responses(id, vec![(by, response)]);
        }
        let skips_anchor_check = self.setting.patient_bug == Some(PatientBug::AnyStretch);
        let any_entry = self.setting.config.has(Mutation::RefilledByIndex);
        let Some(process) = self.process(id) else { return };
        let mut request = request.clone();
        let log = process.log();
        let own = |id: &mut EntryId| *id = log.id_at(id.index).unwrap_or(*id);
        match &mut request {
            RepairRequest::Between { anchor, .. } if skips_anchor_check => {
                // Anchor the request at the server's own entry, or its last one.
                anchor.index = anchor.index.min(log.next_log_index().saturating_sub(1));
                own(anchor);
            }
            RepairRequest::Entries(wanted) if any_entry => wanted.iter_mut().for_each(|wanted| {
                own(&mut wanted.id);
                wanted.checksum = None;
            }),
            _ => {}
        }
        process.on_repair_request(by, &request);
        self.round_soon(id);
    }

    /// Sends a node's repair responses.
    pub(super) fn send_repair_responses(
        &mut self,
        id: NodeId,
        repair_responses: Vec<(ProcessId, RepairResponse)>,
    ) {
        for (to, response) in repair_responses {
            let check = self.check_response_size(id, &response);
            self.record_check(check);
            if let Some(at) = self.repair_arrival(id, to.node) {
                self.schedule(at, Event::RepairResponse(id, to, Box::new(response)));
            }
        }
    }

    /// Delivers a repair response.
    pub(super) fn deliver_repair_response(
        &mut self,
        from: NodeId,
        to: ProcessId,
        response: RepairResponse,
    ) {
        let ProcessId { node: id, generation } = to;
        self.trace.note(self.now, &[from, id, 30], || {
            format!("{from} -> {id} repair response: {response:?}")
        });
        let is_available =
            self.hosts.get(&id).is_some_and(|host| host.generation == generation && !host.paused);
        if is_available && self.is_recovering(id) {
            self.on_recovery_response(id, from, response);
        } else if let Some(process) = self.process(id).filter(|_| is_available) {
            process.take(from, response);
            self.round_soon(id);
        }
    }
}
