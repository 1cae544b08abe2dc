//! Delivers peer states and the followers' reports for `core::stall`.
//!
//! States are lost, duplicated and delayed like Raft messages.

use super::{SimCluster, events::Event};
use crate::{
    core::PeerState,
    message::{HandoverNotice, NodeId},
    sim::{network::Route, process::ProcessId},
};

impl SimCluster {
    pub(super) fn send_states(&mut self, from: NodeId) {
        let Some(host) = self.hosts.get_mut(&from) else { return };
        let Some(process) = &mut host.process else { return };
        let (states, generation) = (process.take_states(), host.generation);
        let backpressure = process.take_backpressure();
        let handover = process.take_handover_notices();
        if host.lost_state && self.setting.identity_checks {
            return;
        }
        let sender = ProcessId { node: from, generation };
        if let Some(to) = backpressure {
            let route = Route { from, to, reply: true };
            let arrivals = self.network.arrivals_on(route, self.now, &mut self.rng);
            for at in arrivals.into_iter().flatten() {
                self.schedule(at, Event::Backpressure(sender, to));
            }
        }
        for (to, notice) in handover {
            let route = Route { from, to, reply: notice != HandoverNotice::Offer };
            let arrivals = self.network.arrivals_on(route, self.now, &mut self.rng);
            for at in arrivals.into_iter().flatten() {
                self.schedule(at, Event::Handover(sender, to, notice));
            }
        }
        for (to, state) in states {
            let route = Route { from, to, reply: !state.wants_reply };
            let arrivals = self.network.arrivals_on(route, self.now, &mut self.rng);
            for at in arrivals.into_iter().flatten() {
                self.schedule(at, Event::State(sender, to, Box::new(state.clone())));
            }
        }
    }

    /// Reports the messages that are slowly arriving at a process, as its transport would.
    pub(super) fn report_arriving(&mut self, receiver: ProcessId) {
        let from = receiver.node;
        for to in self.network.slow_senders(from, self.now) {
            let route = Route { from, to, reply: true };
            let arrivals = self.network.arrivals_on(route, self.now, &mut self.rng);
            for at in arrivals.into_iter().flatten() {
                self.schedule(at, Event::Arriving(receiver, to));
            }
        }
    }

    fn receives_notice(&mut self, sender: ProcessId, to: NodeId) -> bool {
        self.network.is_link_up(sender.node, to) && self.ensure_connected(sender, to)
    }

    pub(super) fn deliver_backpressure(&mut self, sender: ProcessId, to: NodeId) {
        if self.receives_notice(sender, to)
            && let Some(process) = self.process(to)
        {
            process.on_backpressure(sender.node);
        }
    }

    pub(super) fn deliver_arriving(&mut self, sender: ProcessId, to: NodeId) {
        if self.receives_notice(sender, to)
            && let Some(process) = self.process(to)
        {
            process.on_arriving(sender.node);
        }
    }

    pub(super) fn deliver_handover(
        &mut self,
        sender: ProcessId,
        to: NodeId,
        notice: HandoverNotice,
    ) {
        if self.receives_notice(sender, to)
            && let Some(process) = self.process(to)
        {
            process.on_handover_notice(sender.node, notice);
        }
    }

    pub(super) fn deliver_state(&mut self, sender: ProcessId, to: NodeId, state: PeerState) {
        let from = sender.node;
        if !self.receives_notice(sender, to) {
            return;
        }
        self.trace.note(self.now, &[from, to, 31], || format!("{from} -> {to}: {state:?}"));
        if let Some(process) = self.process(to) {
            process.peer_state(from, state);
            self.round_soon(to);
        }
    }
}
