//! Keeps a large command out of the log unless the leader has allocated the disk space for it.
//!
//! An entry cannot be withdrawn. One that does not fit would block all later commands, although the
//! disk has room for those. A follower that cannot store an entry simply has a full disk.
//!
//! A refused command never fills the disk, so the refusal itself makes the node act as on a full one:
//! it takes a snapshot and trims all that the snapshot covers. If commands are still refused after
//! that, it also transfers its leadership. The interval between these *remedies* doubles, because a
//! command may fit on no node.

use hardlog::{Error as LogError, Index};

use super::Driver;
use crate::{apply_queue::Requester, config::Mutation};

/// A disk that has no room for a smaller command is simply full.
const LARGE_LEN_MIN: u64 = 1 << 20;
/// The interval after the first remedy.
const INTERVAL_TICKS: u64 = 100;
/// How often the interval is doubled at most.
const DOUBLINGS_MAX: usize = 4;
/// A lack of space has ended if no remedy follows this long after one was due.
const FORGET_TICKS: u64 = 2 * (INTERVAL_TICKS << DOUBLINGS_MAX);

#[derive(Debug, Default)]
pub(super) struct Room {
    /// The log has not answered the last reservation yet.
    pub(super) is_pending: bool,
    /// The index of the last large command.
    large_index: Option<Index>,
    /// The length of the last refused command.
    refused_len: u64,
    /// The remedies since a command of that length has had room.
    remedy_count: usize,
    next_remedy_tick: u64,
    /// A log that still has this entry retains none that a snapshot covers.
    pub(super) trim_through: Option<Index>,
}

impl Room {
    /// Forgets the commands of a term. The remedies outlast it, so that their rate stays bounded.
    pub(super) fn end_term(&mut self) {
        self.is_pending = false;
        self.large_index = None;
    }
}

/// Whether the log has room for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    Yes,
    /// Ask again soon.
    Pending,
    No,
}

impl Driver {
    /// Allocates the space for a command of `len` bytes, which the caller appends next if it fits.
    pub(super) fn reserve_room(&mut self, len: u64) -> Fit {
        let is_large = len >= LARGE_LEN_MIN;
        // A command that joins the batch of a large one must not make that too long for its space.
        let joins_large = self.room.large_index.is_some_and(|it| it >= self.log.next_log_index());
        if !is_large && !joins_large || self.core.config().has(Mutation::NoAdmissionControl) {
            return Fit::Yes;
        }
        let reserved = self.log.try_reserve(self.core.unsaved_bytes() + len);
        self.room.is_pending = match reserved {
            Err(LogError::WouldBlock) => true,
            Err(LogError::Full { .. }) => !is_large,
            _ => false,
        };
        match reserved {
            _ if self.room.is_pending => return Fit::Pending,
            Err(error @ LogError::Full { .. }) => {
                self.remedy_lack_of_room(len, &error);
                return Fit::No;
            }
            // Any other error concerns all commands, and their write reports it.
            Ok(()) | Err(_) => {}
        }
        if is_large {
            self.room.large_index = Some(self.core.last_id().index + 1);
            if len >= self.room.refused_len / 8 * 7 {
                self.room.remedy_count = 0;
            }
        }
        Fit::Yes
    }

    /// Handles a command that has run out of time. If the disk hangs in a reservation, no write or
    /// sync shows that.
    pub(super) fn end_reservation(&mut self, len: u64) {
        if std::mem::take(&mut self.room.is_pending) && len >= LARGE_LEN_MIN {
            self.remedy_lack_of_room(len, &"the disk has not allocated its space in time");
        }
    }

    fn remedy_lack_of_room(&mut self, len: u64, cause: &dyn std::fmt::Display) {
        let now = self.core.ticks();
        let room = &mut self.room;
        room.refused_len = len;
        let Some(idle_ticks) = now.checked_sub(room.next_remedy_tick) else { return };
        let earlier_count = if idle_ticks < FORGET_TICKS { room.remedy_count } else { 0 };
        room.remedy_count = earlier_count + 1;
        room.next_remedy_tick = now + (INTERVAL_TICKS << earlier_count.min(DOUBLINGS_MAX));
        tracing::warn!(
            "refused a command of {len} bytes: {cause}. Smaller commands continue, and the node \
             trims its log; if the refusals last, split the command or free some space"
        );
        self.stop_retaining(self.dispatched);
        if self.dispatched > self.snapshot_index() {
            self.applier.request_snapshot(Requester::Node);
        }
        if let Some(turn) = earlier_count.checked_sub(1) {
            self.hand_over_for_room(turn);
        }
    }

    /// Trims the entries up to `index` as soon as a snapshot covers them.
    pub(super) fn stop_retaining(&mut self, index: Index) {
        self.room.trim_through = self.room.trim_through.max(Some(index));
        self.trim_to_snapshot();
    }

    /// Transfers leadership to the voters in turn, because their disks may be just as full.
    fn hand_over_for_room(&mut self, turn: usize) {
        let Some(followers) = self.core.followers() else { return };
        let mut voters = self.core.transfer_targets();
        voters.retain(|id| followers.get(id).is_some_and(|peer| peer.has_caught_up()));
        voters.sort_unstable_by_key(|id| id.wrapping_sub(self.core.id()));
        let Some(to) = turn.checked_rem(voters.len()).map(|at| voters[at]) else { return };
        if self.core.transfer_leadership(Some(to)).is_ok() {
            tracing::warn!("the leader lacks disk space; transferring leadership to node {to}");
        }
    }
}
