//! Stores the membership, and ensures that every member has all of it.
//!
//! raft-rs's entries hold changes, not memberships. A node that applies them to an outdated or empty
//! membership counts the wrong majority, and can lead beside the real leader.

use hardlog::{Batch, Class, Index, Ticket};
use tikv_raft::eraftpb::ConfState;

use crate::{
    convert, error::Result, storage::LogStorage, view::CONF_STATE_SLOT, write::raise_commit,
};

impl LogStorage {
    /// Writes the membership that results from applying the change at `index`, and waits until it
    /// is durable. Does nothing if the stored membership is newer.
    ///
    /// At start-up, which lasts until the first Ready is written, it also does nothing if the log
    /// has no change between the stored membership and `index`. A state machine that has skipped
    /// a replayed change would otherwise restore its older membership.
    ///
    /// # Errors
    /// `Invalid` if the encoding exceeds 4 KiB (about a thousand members); `HardState` if `index`
    /// is past the last entry; `Full`, `Io`, `Poisoned`.
    pub fn save_conf_state(&mut self, index: Index, members: &ConfState) -> Result<Ticket> {
        let Some(ticket) = self.write_conf_state(index, members)? else {
            return Ok(self.log.written());
        };
        // DURABILITY: a removed voter may be shut down from now on. A node that forgot the change
        // could need that voter to learn it again.
        self.log.syncer().wait(ticket)?;
        Ok(ticket)
    }

    /// As [`Self::save_conf_state`], without the sync. Returns `None` if it writes nothing.
    pub(crate) fn write_conf_state(
        &mut self,
        index: Index,
        members: &ConfState,
    ) -> Result<Option<Ticket>> {
        if index < self.conf_state()?.0 {
            return Ok(None);
        }
        if self.is_starting && !self.is_possible_membership(index, members)? {
            tracing::warn!(
                index,
                ?members,
                "ignored a membership that no change in the log explains; keeping the stored one"
            );
            return Ok(None);
        }
        let mut batch = Batch::new();
        raise_commit(&mut batch, &self.log, index);
        batch.save_meta(
            CONF_STATE_SLOT,
            Class::Ordered,
            convert::encode_membership(index, members),
        );
        self.sync_ticket = self.log.write(&batch)?;
        Ok(Some(self.sync_ticket))
    }

    /// Whether the log allows `members` to succeed the stored membership as of `index`.
    pub(crate) fn is_possible_membership(&self, index: Index, members: &ConfState) -> Result<bool> {
        let (stored_at, stored) = self.conf_state()?;
        if stored == ConfState::default() || is_same(&stored, members) {
            return Ok(index >= stored_at);
        }
        if index <= stored_at {
            return Ok(false);
        }
        // No membership is older than the founders, and the change may have been compacted.
        if stored_at == 0 && self.log.first_log_index() > 1 {
            return Ok(true);
        }
        let known = self.log.first_log_index().saturating_sub(1)..self.log.next_log_index();
        let mut since = (stored_at + 1).max(known.start)..=index;
        Ok(!known.contains(&index) || since.any(|index| self.view.is_change(index)))
    }
}

/// Compares two memberships, whose lists raft-rs leaves in any order.
fn is_same(left: &ConfState, right: &ConfState) -> bool {
    let sorted = |members: &ConfState| {
        let mut members = members.clone();
        members.voters.sort_unstable();
        members.learners.sort_unstable();
        members.voters_outgoing.sort_unstable();
        members.learners_next.sort_unstable();
        members
    };
    sorted(left) == sorted(right)
}
