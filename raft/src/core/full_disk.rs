//! Lets a leader with a full disk keep serving reads.
//!
//! If all disks are full, a new leader could not commit the first entry of its term, and would serve
//! no reads. The current leader therefore keeps the entries that its log has refused in memory, as
//! during a slow write, and accepts no more. It still replicates them.
//!
//! If the followers store all of them, they are committed. The leader cannot apply entries that its
//! log lacks, so it then discards them like any node with a full disk. If the followers do not store
//! them, `stall` decides whether it stays.

use hardlog::Index;

use super::{Core, LogView, Role};

impl<L: LogView> Core<L> {
    /// Reports that the log has no space for the pending save. Returns whether the core can
    /// continue, and offers the save again if it needs it. If not, the caller must call
    /// [`Core::abandon_unsaved`].
    pub(crate) fn wait_for_space(&mut self) -> bool {
        // A leader needs no refill in order to lead, and can fetch it again.
        if matches!(self.role, Role::Leader(_)) && self.log.is_clean() {
            self.faulty.abandon();
            if !self.is_dirty() {
                return true;
            }
        }
        let number = self.saves.next_number();
        if let Role::Leader(leader) = &mut self.role {
            leader.refused_save = Some(number);
        }
        self.waits_for_space()
    }

    /// Whether this node leads, and its log has refused the pending save. It accepts no more entries
    /// then, or the followers might never hold all of them.
    pub(crate) fn has_refused_save(&self) -> bool {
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
