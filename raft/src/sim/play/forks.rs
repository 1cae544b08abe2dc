//! Scripted incidents in which an operator starts a second history: a rescue, a restore, and new
//! nodes with other founders. The rules that compare nodes do not apply, so each script checks its
//! whole outcome (rule 24), and the run ends with it.

use std::sync::{Arc, mpsc::channel};

use hardlog::Index;

use super::{
    Run,
    incidents::{SECOND, expect},
};
use crate::{
    call::{AdminRequest, Call},
    core::Change,
    member::Member,
    message::NodeId,
    sim::{
        lock,
        network::chance,
        register_machine,
        watch::{Check, End, Violation, violation},
    },
};

/// A rescued node must continue beyond this index, which no lost entry can have had.
const FIRST_INDEX_AFTER_RESCUE: Index = 1_000_000_000_000;

impl Run {
    /// All nodes fail, and one is rescued. Some of the old members then return by themselves.
    pub(super) fn rescue(&mut self, leader: NodeId) -> Check {
        let mut id = self.others(leader)[0];
        if chance(&mut self.cluster.rng, 500) {
            id = self.grow(leader)?;
            self.run_for(SECOND / 2);
        }
        let applied = self.last_command(id);
        let old = self.others(id);
        self.cluster.ids().into_iter().for_each(|node| self.stop(node));
        self.cluster.rescue(id).or_else(|error| violation(24, format!("no rescue: {error}")))?;
        self.start_rescued(id, applied)?;
        for node in &old[..=self.cluster.rng.below(old.len())] {
            self.cluster.start(*node);
        }
        self.idle_for(2 * SECOND);
        expect(self.write_on(id).is_some(), "the rescued node stopped serving")?;
        self.grow(id)?;
        let mut returned = old.iter().filter_map(|node| self.cluster.hosts[node].process.as_ref());
        let is_apart = returned.all(|node| node.core().last_id().index < FIRST_INDEX_AFTER_RESCUE);
        expect(is_apart, "an old member joined the rescued cluster")
    }

    /// A backup is restored beside its running cluster, as in a drill.
    pub(super) fn restore(&mut self, leader: NodeId) -> Check {
        let source = self.others(leader)[0];
        self.idle_for(SECOND / 10);
        let applied = self.last_command(source);
        let backup = self.cluster.hosts[&source].disk.kill_image();
        self.run_for(SECOND / 2);
        let restored = self.cluster.restore(backup);
        let id = restored.or_else(|error| violation(24, format!("no restore: {error}")))?;
        self.start_rescued(id, applied)?;
        self.grow(id)?;
        let index = self.write_on(leader);
        let is_unaffected = index.is_some_and(|index| index < FIRST_INDEX_AFTER_RESCUE);
        expect(is_unaffected, format!("a write to the original cluster returned {index:?}"))
    }

    /// The operator tries to grow a cluster of one node by editing its peers, and by starting the
    /// new nodes as founders.
    pub(super) fn edited_peers(&mut self, founder: NodeId) -> Check {
        self.cluster.is_forked = true;
        self.stop(founder);
        let new = [self.cluster.add_host(), self.cluster.add_host()];
        let all = self.cluster.ids();
        for host in self.cluster.hosts.values_mut() {
            host.configured.clone_from(&all);
            host.joining = false;
        }
        all.iter().for_each(|id| self.cluster.start(*id));
        self.idle_for(2 * SECOND);
        let have_stopped = new.iter().all(|id| self.cluster.hosts[id].retired);
        expect(have_stopped, "nodes with other founders run beside the cluster")?;
        expect(self.write_on(founder).is_some(), "the founder stopped serving")
    }

    /// Starts a rescued or restored node, which must still have the command at index `applied`.
    fn start_rescued(&mut self, id: NodeId, applied: Index) -> Check {
        self.cluster.start(id);
        if chance(&mut self.cluster.rng, 500) {
            self.cluster.hosts.entry(id).and_modify(|host| host.stays_down = true);
            self.cluster.stop_process(id, End::PowerCut);
            self.cluster.start(id);
        }
        self.idle_for(SECOND);
        let found = self.last_command(id);
        expect(found >= applied, format!("node {id} went back from {applied} to {found}"))?;
        let index = self.write_on(id);
        let has_skipped = index.is_some_and(|index| index > FIRST_INDEX_AFTER_RESCUE);
        expect(has_skipped, format!("the first write to node {id} returned {index:?}"))
    }

    /// Adds a new voter to the cluster of `leader`, and returns its id once it has caught up.
    fn grow(&mut self, leader: NodeId) -> Result<NodeId, Violation> {
        let id = self.cluster.add_host();
        let cluster = self.cluster.hosts[&leader].cluster;
        let process = self.cluster.process(leader);
        let members = process.iter().flat_map(|node| node.core().membership().members().keys());
        let configured = members.copied().chain([id]).collect();
        self.cluster.hosts.entry(id).and_modify(|host| {
            host.cluster = cluster;
            host.configured = configured;
        });
        self.cluster.start(id);
        let change = Change::AddLearner { id, member: Member::default(), promote: true };
        self.admin_request(
            leader,
            AdminRequest::Change(change, Call::new(&Arc::default(), |_| {})),
        );
        self.idle_for(SECOND);
        let is_voter =
            self.cluster.process(id).is_some_and(|node| node.core().membership().is_voter(id));
        let is_current = self.last_command(id) == self.last_command(leader);
        expect(is_voter && is_current, format!("node {id} did not join node {leader}"))?;
        Ok(id)
    }

    /// The index of the last command in a node's state machine.
    fn last_command(&self, id: NodeId) -> Index {
        lock(&self.node_registers).get(&id).map_or(0, |registers| lock(registers).last)
    }

    /// Writes to one node while the clients pause. Returns the index if the write succeeds.
    pub(super) fn write_on(&mut self, id: NodeId) -> Option<Index> {
        let (sender, answers) = channel();
        let command = register_machine::filler(0);
        self.cluster.process(id)?.propose(&command, move |result| {
            let _too_late = sender.send(result);
        });
        self.cluster.round(id);
        self.idle_for(SECOND / 10);
        Some(Index::from_le_bytes(*answers.try_recv().ok()?.ok()?.first_chunk()?))
    }
}
