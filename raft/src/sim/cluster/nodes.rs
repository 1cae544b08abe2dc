//! Adds and retires nodes, and decides which nodes the cluster can afford to lose.

use hardlog::fs::sim::SimFs;

use super::{Host, SimCluster};
use crate::{core::Membership, message::NodeId, sim::network::between};

/// The maximum number of nodes that join in one run.
const JOINERS_MAX: usize = 6;
/// Ids above this belong to nodes that are never started.
const ABSENT_ID_BASE: NodeId = 1000;

impl SimCluster {
    /// Starts a new node with an empty disk and an unused id.
    pub(in crate::sim) fn add_node(&mut self) -> NodeId {
        let id = self.add_host();
        self.start(id);
        id
    }

    /// Adds a host with an empty disk and an unused id, without starting it.
    pub(in crate::sim) fn add_host(&mut self) -> NodeId {
        let id = self.hosts.keys().next_back().map_or(1, |last| last + 1);
        let disk = SimFs::new(self.rng.next_u64());
        let tick = u64::try_from(self.setting.config.tick.as_micros()).unwrap_or(u64::MAX);
        let (slow, fast) = self.setting.rates;
        let rate = match self.rng.below(4) {
            0 => slow,
            1 => fast,
            _ => between(&mut self.rng, slow, fast),
        };
        let joining = id > self.setting.size;
        let mut host = Host::new(disk, tick * rate / 1000, joining);
        host.configured = match joining {
            true => self.checks.memberships.members_in_force().into_iter().chain([id]).collect(),
            false => (1..=self.setting.size).collect(),
        };
        self.hosts.insert(id, host);
        id
    }

    /// Returns whether another node may be added in this run.
    pub(in crate::sim) fn can_add_node(&self) -> bool {
        self.hosts.len() < usize::try_from(self.setting.size).unwrap_or(0) + JOINERS_MAX
    }

    /// Allocates the id of a node that is never started.
    pub(in crate::sim) fn allocate_absent_id(&mut self) -> NodeId {
        self.absent_ids += 1;
        ABSENT_ID_BASE + self.absent_ids
    }

    /// Returns whether a node is running or will restart, and has kept its votes and its log.
    /// Corrupt payloads are tracked separately.
    pub(in crate::sim) fn is_reliable(&self, id: NodeId) -> bool {
        let reliable = |host: &Host| {
            let out = host.damaged || host.retired || host.stays_down;
            !out && !host.tail_lost && host.staging.is_none()
        };
        self.hosts.get(&id).is_some_and(reliable)
    }

    /// Returns whether the reliable nodes other than `lost` form a quorum of every configuration in
    /// force and of `next`, and hold an intact copy of every corrupted entry.
    pub(in crate::sim) fn can_lose(&self, lost: Option<NodeId>, next: Option<&Membership>) -> bool {
        let is_available = |id| Some(id) != lost && self.is_reliable(id);
        let may_catch_up = |id| {
            self.hosts
                .get(&id)
                .is_some_and(|host| !host.retired || self.seems_alive_to_a_leader(id))
        };
        self.checks.memberships.can_decide(next, &is_available, &may_catch_up)
            && self.all_repairable(lost, next)
    }

    /// Returns whether a leader has heard from a node so recently that it may still promote it.
    fn seems_alive_to_a_leader(&self, id: NodeId) -> bool {
        let processes = self.hosts.values().filter_map(|host| host.process.as_ref());
        let mut peers = processes.filter_map(|process| process.core().followers()?.get(&id));
        peers.any(|peer| peer.quiet_ticks() <= self.setting.config.election_ticks_max)
    }

    /// Retires each wiped or rolled-back node that a peer has rejected, or that no remaining peer
    /// can detect.
    pub(in crate::sim) fn retire_rejected(&mut self) {
        for id in self.ids() {
            let Some(host) = self.hosts.get(&id).filter(|host| host.lost_state) else { continue };
            let is_undetectable = !self.is_detectable(id);
            if !host.retired && (host.rejected_by_peer || is_undetectable) {
                self.retire(id, "its disk was wiped or rolled back");
            }
        }
    }

    /// Retires the nodes that are in no configuration in force: removed ones, and those never
    /// added.
    pub(in crate::sim) fn retire_non_members(&mut self) {
        let members = self.checks.memberships.members_in_force();
        for id in self.ids() {
            let off = self.hosts.get(&id).is_some_and(|host| host.retired);
            if !off && !members.contains(&id) {
                self.retire(id, "it is no longer a member");
            }
        }
    }
}
