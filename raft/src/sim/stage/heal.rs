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
    pub(super) fn ask(&mut self, id: NodeId, asks: Vec<(NodeId, RepairRequest)>) {
        let Some(life) = self.seats.get(&id).map(|seat| seat.life) else { return };
        for (to, ask) in asks {
            self.trace.note(self.now, &[id, to, 25], || format!("{id} asks {to}: {ask:?}"));
            if let Some(at) = self.heals_at(id, to) {
                self.plan(at, Event::Ask((id, life), to, Box::new(ask)));
            }
        }
    }

    /// Returns the arrival time of a repair message, or `None` if it is lost.
    fn heals_at(&mut self, from: NodeId, to: NodeId) -> Option<u64> {
        let weather = &self.network.weather;
        let (delay, late, loss) = (weather.delay, weather.late, weather.loss);
        let delay = between(&mut self.rng, delay);
        let factor = if chance(&mut self.rng, late) { 1 + self.rng.next_u64() % 10 } else { 1 };
        let lost = chance(&mut self.rng, loss) || !self.are_linked(from, to);
        (!lost).then_some(self.now + delay * factor)
    }

    /// Delivers a repair request, altering it first if a planted bug calls for that.
    pub(super) fn asked(&mut self, by: Process, id: NodeId, ask: &RepairRequest) {
        let is_let_in = self.is_patient(by.0) || self.are_acquainted(by, id);
        if !is_let_in || !self.are_linked(by.0, id) {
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
        machine.answer(by, &ask);
        self.round_soon(id);
    }

    /// Sends a node's repair responses.
    pub(super) fn give(&mut self, id: NodeId, gives: Vec<(Process, RepairResponse)>) {
        for (to, give) in gives {
            if let Some(at) = self.heals_at(id, to.0) {
                self.plan(at, Event::Give(id, to, Box::new(give)));
            }
        }
    }

    /// Delivers a repair response.
    pub(super) fn given(&mut self, from: NodeId, (id, life): Process, give: RepairResponse) {
        self.trace.note(self.now, &[from, id, 30], || format!("{from} gives {id}: {give:?}"));
        let there = self.seats.get(&id).is_some_and(|seat| seat.life == life && !seat.paused);
        if there && self.is_patient(id) {
            self.treated(id, from, give);
        } else if let Some(machine) = self.machine(id).filter(|_| there) {
            machine.take(from, give);
            self.round_soon(id);
        }
    }
}
