//! Delivers peer states and the followers' reports for `core::stall`, and models the nodes of
//! earlier releases that know nothing of them.
//!
//! States are lost, duplicated and delayed like Raft messages. A node of an earlier release is the
//! current code with a grace period of zero, whose states are dropped in both directions.

use std::time::Duration;

use hardlog::fs::sim::Rng;

use super::{Host, SimCluster, events::Event};
use crate::{
    config::Policy,
    core::PeerState,
    message::{HandoverNotice, NodeId},
    sim::{
        network::{Route, chance},
        process::ProcessId,
    },
};

/// Starts at which a node of an earlier release is upgraded, in thousandths.
const UPGRADES: u64 = 300;

impl Host {
    pub(super) fn maybe_upgrade(&mut self, rng: &mut Rng) {
        if self.is_earlier_release && chance(rng, UPGRADES) {
            (self.uses_protocol_3, self.is_earlier_release) = (false, false);
        }
    }

    /// The policy of this node in a cluster whose upgraded nodes use `upgraded`.
    pub(super) fn policy(&self, upgraded: Policy) -> Policy {
        let legacy = Policy {
            maybe_lost_grace: Some(Duration::ZERO),
            slow_leader_transfer: false,
            ..Policy::default()
        };
        if self.is_earlier_release { legacy } else { upgraded }
    }
}

impl SimCluster {
    pub(super) fn send_states(&mut self, from: NodeId) {
        let Some(host) = self.hosts.get_mut(&from) else { return };
        let Some(process) = &mut host.process else { return };
        let (states, generation) = (process.take_states(), host.generation);
        let backpressure = process.take_backpressure();
        let handover = process.take_handover_notices();
        if host.is_earlier_release || host.lost_state && self.setting.identity_checks {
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
        if self.hosts.get(&from).is_none_or(|host| host.is_earlier_release) {
            return;
        }
        for to in self.network.slow_senders(from, self.now) {
            let route = Route { from, to, reply: true };
            let arrivals = self.network.arrivals_on(route, self.now, &mut self.rng);
            for at in arrivals.into_iter().flatten() {
                self.schedule(at, Event::Arriving(receiver, to));
            }
        }
    }

    /// Tells a leader which of its followers report no arriving messages, as its node would.
    pub(super) fn assume_arrivals(&mut self, id: NodeId) {
        let earlier = self.hosts.iter().filter(|(_, host)| host.is_earlier_release);
        let earlier: Vec<_> = earlier.map(|(id, _)| *id).collect();
        if !earlier.contains(&id)
            && let Some(process) = self.process(id)
        {
            earlier.into_iter().for_each(|at| process.assume_arriving(at));
        }
    }

    fn receives_notice(&mut self, sender: ProcessId, to: NodeId) -> bool {
        let understands = self.hosts.get(&to).is_some_and(|host| !host.is_earlier_release);
        understands && self.network.is_link_up(sender.node, to) && self.ensure_connected(sender, to)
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
