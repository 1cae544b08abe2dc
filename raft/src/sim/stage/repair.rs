//! Delivers repair requests and responses.
//!
//! They use separate connections, and only between nodes with the newest protocol version. The
//! requesting node retries if a message is lost.

use hardlog::EntryId;

use super::{PatientBug, Stage, events::Event};
use crate::{
    config::Mutation,
    message::NodeId,
    repair::{RepairRequest, RepairResponse},
    sim::{
        machine::Process,
        network::{between, chance},
    },
};

impl Stage {
    /// Sends a node's repair requests.
    pub(super) fn send_repair_requests(
        &mut self,
        id: NodeId,
        repair_requests: Vec<(NodeId, RepairRequest)>,
    ) {
        let Some(generation) = self.hosts.get(&id).map(|host| host.generation) else { return };
        for (to, ask) in repair_requests {
            self.trace
                .note(self.now, &[id, to, 25], || format!("{id} -> {to} repair request: {ask:?}"));
            if let Some(at) = self.repair_arrival(id, to) {
                self.plan(at, Event::RepairRequest((id, generation), to, Box::new(ask)));
            }
        }
    }

    /// Returns the arrival time of a repair message, or `None` if it is lost.
    fn repair_arrival(&mut self, from: NodeId, to: NodeId) -> Option<u64> {
        let weather = &self.network.weather;
        let (delay, late, loss) = (weather.delay, weather.late, weather.loss);
        let delay = between(&mut self.rng, delay);
        let factor = if chance(&mut self.rng, late) { 1 + self.rng.next_u64() % 10 } else { 1 };
        let lost = chance(&mut self.rng, loss) || !self.are_linked(from, to);
        (!lost).then_some(self.now + delay * factor)
    }

    /// Delivers a repair request, altering it first if a planted bug calls for that.
    pub(super) fn deliver_repair_request(&mut self, by: Process, id: NodeId, ask: &RepairRequest) {
        let is_admitted = self.is_recovering(by.0) || self.ensure_connected(by, id);
        if !is_admitted || !self.are_linked(by.0, id) {
            return;
        }
        let any_stretch = self.setting.patient_bug == Some(PatientBug::AnyStretch);
        let any_entry = self.setting.config.has(Mutation::RefilledByIndex);
        let Some(machine) = self.machine(id) else { return };
        let mut ask = ask.clone();
        let log = machine.log();
        let own = |id: &mut EntryId| *id = log.id_at(id.index).unwrap_or(*id);
        match &mut ask {
            RepairRequest::Between { anchor, .. } if any_stretch => {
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
        machine.on_repair_request(by, &ask);
        self.round_soon(id);
    }

    /// Sends a node's repair responses.
    pub(super) fn send_repair_responses(
        &mut self,
        id: NodeId,
        repair_responses: Vec<(Process, RepairResponse)>,
    ) {
        for (to, give) in repair_responses {
            if let Some(at) = self.repair_arrival(id, to.0) {
                self.plan(at, Event::RepairResponse(id, to, Box::new(give)));
            }
        }
    }

    /// Delivers a repair response.
    pub(super) fn deliver_repair_response(
        &mut self,
        from: NodeId,
        (id, generation): Process,
        give: RepairResponse,
    ) {
        self.trace.note(self.now, &[from, id, 30], || {
            format!("{from} -> {id} repair response: {give:?}")
        });
        let there =
            self.hosts.get(&id).is_some_and(|host| host.generation == generation && !host.paused);
        if there && self.is_recovering(id) {
            self.on_log_repair_response(id, from, give);
        } else if let Some(machine) = self.machine(id).filter(|_| there) {
            machine.take(from, give);
            self.round_soon(id);
        }
    }
}
