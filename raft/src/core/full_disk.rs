//! Keeps a leader with a full disk in office while no other node could do better.
//!
//! If all disks are full, a new leader could not commit the first entry of its term, and would serve
//! no reads. The current leader therefore keeps the entries that its log has refused in memory, as
//! during a slow write, and accepts no more. It still replicates them. If the followers store all of
//! them, they have space for a quorum without it. It then commits those entries and steps down.
//!
//! A follower that the leader cannot reach or bring up to date never stores them, whether it has
//! space or not. It counts as having space, or the leader could block a healthy majority forever.

use hardlog::Index;

use super::{Core, LogView, Role, leader::Leader};
use crate::message::NodeId;

/// A follower counts as unreachable after this many of the longest election timeouts. A restart
/// should take less, because reads stop if the leader steps down and its successor cannot commit.
const UNREACHABLE_TIMEOUTS: u32 = 4;

impl<L: LogView> Core<L> {
    /// Reports that the log has no space for the pending save. Returns whether the core keeps the
    /// save for another attempt. If not, the caller must call [`Core::abandon_unsaved`].
    pub(crate) fn wait_for_space(&mut self) -> bool {
        let number = self.saves.next_number();
        if let Role::Leader(leader) = &mut self.role {
            leader.refused_save = Some(number);
        }
        self.waits_for_space()
    }

    /// Whether this node leads, and its log has refused the pending save. It accepts no more entries
    /// then, or the followers might never hold all of them.
    pub(super) fn has_refused_save(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.refused_save == Some(self.saves.next_number())
    }

    /// Whether this node leads only to serve reads, until its pending save fits.
    pub(crate) fn waits_for_space(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let needed = self.commit.max(self.configurations.newest().index);
        self.has_refused_save()
            && leader.committed_in_term
            // Without a new entry, the followers could not show that they have space.
            && self.log.tail_bytes() > 0
            && needed < self.log.tail_start()
            && !self.followers_may_commit_alone(leader)
    }

    /// Reports that the snapshot which a follower needs cannot be read here.
    pub(crate) fn snapshot_unreadable(&mut self, to: NodeId) {
        self.snapshot_failed(to);
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get(&to)
        {
            leader.unserved.insert(to, peer.matched);
        }
    }

    /// Whether a quorum of the followers may have space for the refused entries.
    fn followers_may_commit_alone(&self, leader: &Leader) -> bool {
        let quiet_ticks_max = UNREACHABLE_TIMEOUTS.saturating_mul(self.config.election_ticks_max);
        let may_have_space = |id| {
            leader.peers.get(&id).is_some_and(|peer| {
                peer.matched >= self.log.last_index()
                    || peer.quiet_ticks() > quiet_ticks_max
                    || leader.unserved.get(&id) == Some(&peer.matched)
            })
        };
        self.membership().agreed(|id| u64::from(may_have_space(id))) == 1
    }

    /// Lowers the index that a quorum has `agreed` on, if it has only some of the refused entries.
    /// The followers may then be full too, and a commit would make this leader step down.
    pub(super) fn committable_index(&self, agreed: Index) -> Index {
        match self.waits_for_space() && agreed < self.last_id().index {
            true => agreed.min(self.log.tail_start() - 1),
            false => agreed,
        }
    }
}
