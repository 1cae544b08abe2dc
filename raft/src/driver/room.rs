//! Keeps a large command out of the log if the leader or a quorum has no disk space for it.
//!
//! An entry cannot be withdrawn. One that does not fit would block all later commands and every
//! transfer of leadership, although the disks have room for those.
//!
//! Before a leader appends a large command, it measures its own disk and asks the other voters for
//! theirs. The command waits for the replies of a quorum, but at most for the shortest election
//! timeout. A voter without a recent reply is assumed to have room. One that has let a request
//! expire, as an earlier release does, is not waited for again until it replies.
//!
//! A node that lacks the room trims its log as it would on a full disk, so a retry may succeed.

use std::collections::BTreeMap;

use hardlog::Index;

use super::{Driver, Output};
use crate::{
    config::Mutation,
    core::RoleName,
    message::{FreeSpace, NodeId, RoomNotice},
};

/// A disk that has no room for a smaller command is simply full.
const LARGE_LEN_MIN: u64 = 1 << 20;
/// What a log needs beyond the entries: the reserve of a new segment, and room for later writes.
const HEADROOM: u64 = 5 << 19;

#[derive(Debug, Default)]
pub(super) struct Room {
    voters: BTreeMap<NodeId, Voter>,
    /// The tick of the last requests, and the length that they named.
    asked: (u64, u64),
    outgoing: BTreeMap<NodeId, RoomNotice>,
    /// No entry up to this index is retained once a snapshot covers it.
    pub(super) trim_through: Option<Index>,
    /// No refusal is logged before this tick.
    quiet_until: u64,
}

#[derive(Debug, Default)]
struct Voter {
    /// The latest reply, and the tick of its arrival.
    reply: Option<(FreeSpace, u64)>,
    /// The tick of the first request since then.
    asked_tick: Option<u64>,
}

/// Whether a disk has room for a command. The order lets a quorum agree on one of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    Lacking,
    /// A reply is due.
    Awaited,
    /// It has room, or nothing is known.
    Assumed,
}

impl Driver {
    /// Whether the leader may append a command of `len` bytes.
    pub(super) fn check_room(&mut self, len: u64) -> Fit {
        if len < LARGE_LEN_MIN || self.core.config().has(Mutation::NoAdmissionControl) {
            return Fit::Assumed;
        }
        self.ask_voters(len);
        let own = self.core.id();
        let space = self.free_space();
        if self.lacks_room(space, len) {
            self.make_room(len);
            self.log_refusal(len, &[own]);
            return Fit::Lacking;
        }
        let fit_of = |id| if id == own { Fit::Assumed } else { self.fit_of_voter(id, len) };
        let agreed = self.core.membership().agreed(|id| fit_of(id) as u64);
        if agreed == Fit::Lacking as u64 {
            let mut voters = self.core.voters();
            voters.retain(|id| fit_of(*id) == Fit::Lacking);
            self.log_refusal(len, &Vec::from_iter(voters));
            return Fit::Lacking;
        }
        if agreed == Fit::Awaited as u64 { Fit::Awaited } else { Fit::Assumed }
    }

    pub(crate) fn on_room_notice(&mut self, from: NodeId, notice: RoomNotice) {
        match notice {
            RoomNotice::Request { len } if self.core.leader() == Some(from) => {
                let space = self.free_space();
                if self.lacks_room(space, len) {
                    self.make_room(len);
                }
                self.room.outgoing.insert(from, RoomNotice::Reply(space));
            }
            RoomNotice::Request { .. } => {}
            RoomNotice::Reply(space) => {
                let reply = Some((space, self.core.ticks()));
                let answered = |voter: &mut Voter| *voter = Voter { reply, asked_tick: None };
                self.room.voters.entry(from).and_modify(answered);
            }
        }
    }

    pub(super) fn send_room_notices(&mut self, out: &mut Output) {
        out.room.extend(std::mem::take(&mut self.room.outgoing));
        if self.core.role() != RoleName::Leader {
            self.room.voters.clear();
            self.room.asked = (0, 0);
        }
    }

    /// Asks once per heartbeat interval, so that a stream of large commands waits only once.
    fn ask_voters(&mut self, len: u64) {
        let now = self.core.ticks();
        let (asked_tick, asked_len) = self.room.asked;
        if len <= asked_len && now - asked_tick < self.core.config().heartbeat_ticks.into() {
            return;
        }
        self.room.asked = (now, len);
        for id in self.core.voters() {
            self.room.voters.entry(id).or_default().asked_tick.get_or_insert(now);
            self.room.outgoing.insert(id, RoomNotice::Request { len });
        }
    }

    fn fit_of_voter(&self, id: NodeId, len: u64) -> Fit {
        let ticks_max = u64::from(self.core.config().election_ticks_min);
        let is_recent = |tick: u64| self.core.ticks() - tick < ticks_max;
        match self.room.voters.get(&id) {
            Some(Voter { reply: Some((space, tick)), .. }) if is_recent(*tick) => {
                if self.lacks_room(*space, len) { Fit::Lacking } else { Fit::Assumed }
            }
            Some(Voter { asked_tick: Some(tick), .. }) if is_recent(*tick) => Fit::Awaited,
            _ => Fit::Assumed,
        }
    }

    /// This asks the file system, but only for a write that will take far longer.
    fn free_space(&self) -> FreeSpace {
        let bytes = self.syncer.free_space().unwrap_or(0);
        FreeSpace { bytes, next_index: self.log.next_log_index() }
    }

    /// Whether `space` is too little for the entries that its log lacks, and then for a command.
    fn lacks_room(&self, space: FreeSpace, len: u64) -> bool {
        let end = self.log.next_log_index();
        let earlier = self.sizes.bytes_in(space.next_index..end, end) + self.core.unsaved_bytes();
        space.bytes > 0 && space.bytes < len.saturating_add(earlier + HEADROOM)
    }

    /// Takes a snapshot and trims the log, if that could free as much as the command needs.
    fn make_room(&mut self, len: u64) {
        if self.log.live_bytes() < len {
            return;
        }
        self.room.trim_through = Some(self.dispatched);
        self.trim_applied_entries();
    }

    fn log_refusal(&mut self, len: u64, nodes: &[NodeId]) {
        let now = self.core.ticks();
        if now < self.room.quiet_until {
            return;
        }
        self.room.quiet_until = now.saturating_add(self.times().horizon);
        tracing::warn!(
            "refused a command of {len} bytes: the log's disk on nodes {nodes:?} has too little free \
             space for it. Smaller commands continue; split the command or free some space"
        );
    }
}
