//! An operator's mistakes with addresses and directories, for `play::mistakes`.
//!
//! Unlike in `copies`, only the handshake keeps a node on the wrong directory from its peers.

use hardlog::fs::sim::SimFs;

use super::{SimCluster, handshake::perform_handshake};
use crate::{message::NodeId, sim::watch::End};

impl SimCluster {
    /// Makes a node dial the nodes of `other`, as if its settings had their addresses. Returns
    /// whether one of them and the node accepted each other.
    pub(in crate::sim) fn dial_cluster(&self, id: NodeId, other: &Self) -> bool {
        let Some(own) = self.hosts.get(&id).and_then(|host| host.handshaker()) else {
            return false;
        };
        let peers = other.hosts.iter().filter(|(peer, _)| **peer != id);
        let mut is_accepted = false;
        for peer in peers.filter_map(|(_, host)| host.handshaker()) {
            is_accepted |= perform_handshake(own, peer, true).is_none();
        }
        is_accepted
    }

    /// Restarts a node on another directory, or on an empty one for `None`. Returns the directory
    /// that it had. The node may stop or be rejected if `is_wrong` is set.
    pub(in crate::sim) fn restart_on(
        &mut self,
        id: NodeId,
        disk: Option<SimFs>,
        is_wrong: bool,
    ) -> SimFs {
        self.is_forked |= is_wrong;
        self.stop_process(id, End::Kill);
        let empty = SimFs::new(self.rng.next_u64());
        let host = self.hosts.get_mut(&id).expect("the caller names one of the hosts");
        host.initialized = disk.is_some();
        host.damaged = is_wrong;
        host.retired = false;
        // A power cut of the other directory did not touch this one, which may hold unsynced data.
        host.last_stop = End::Kill;
        let previous = std::mem::replace(&mut host.disk, disk.unwrap_or(empty));
        self.start(id);
        previous
    }
}
