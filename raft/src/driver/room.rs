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
//! A log holds on to space that it does not need: it preallocates, recycles files, and frees trimmed
//! entries only with their whole segment. A full disk makes it give all of that up, but a refused
//! command never fills the disk. That space therefore counts as free, or the refusal would last.
//! For the same reason, a node trims its log if the space of its live entries would suffice. Trimmed
//! entries count only beyond the size of the snapshot that may be needed to free them, and only if
//! that fits. The node may have to recover from a full disk to use them.

use std::collections::BTreeMap;

use hardlog::{DiskUse, Index, Mode};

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
/// The `FreeSpace::bytes` of a node that cannot tell.
const UNKNOWN: u64 = 0;

#[derive(Debug, Default)]
pub(super) struct Room {
    voters: BTreeMap<NodeId, Voter>,
    /// The tick of the last requests, and the length that they named.
    asked: (u64, u64),
    /// The leader whose request is not answered yet, and the length that it named.
    request: Option<(NodeId, u64)>,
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
    /// A reply or a measurement is due.
    Awaited,
    /// It has room, or nothing is known.
    Assumed,
}

impl Driver {
    /// Whether the leader may append a command of `len` bytes.
    pub(super) fn check_room(&mut self, len: u64) -> Fit {
        if !self.needs_room_check(len) {
            return Fit::Assumed;
        }
        self.ask_voters(len);
        let own = self.core.id();
        let Some(space) = self.free_space(len) else { return Fit::Awaited };
        if self.lacks_room(space, len) {
            self.make_room(space, len);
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

    /// Keeps the replies recent while a command of `len` bytes waits for its turn. If it asked only
    /// then, the other queue would take that turn, and the replies could expire before the next.
    pub(super) fn prepare_room_check(&mut self, len: u64) {
        if self.needs_room_check(len) {
            self.ask_voters(len);
        }
    }

    fn needs_room_check(&self, len: u64) -> bool {
        len >= LARGE_LEN_MIN && !self.core.config().has(Mutation::NoAdmissionControl)
    }

    pub(crate) fn on_room_notice(&mut self, from: NodeId, notice: RoomNotice) {
        match notice {
            RoomNotice::Request { len } if self.core.leader() == Some(from) => {
                self.room.request = Some((from, len));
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
        self.answer_request();
        out.room.extend(std::mem::take(&mut self.room.outgoing));
        if self.core.role() != RoleName::Leader {
            self.room.voters.clear();
            self.room.asked = (0, 0);
        }
    }

    /// Leaves the request for a later round while the log waits for its disk.
    fn answer_request(&mut self) {
        let Some((leader, len)) = self.room.request else { return };
        let Some(space) = self.free_space(len) else { return };
        if self.lacks_room(space, len) {
            self.make_room(space, len);
        }
        self.room.request = None;
        self.room.outgoing.insert(leader, RoomNotice::Reply(space));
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

    /// An estimate, because `Log::live_bytes` may read from the disk.
    fn live_len(&self) -> u64 {
        let end = self.log.next_log_index();
        self.sizes.bytes_in(self.log.first_log_index()..end, end)
    }

    /// The size of the next snapshot if each entry since the last one has added to the state.
    fn snapshot_len_max(&self) -> u64 {
        let added = self.sizes.bytes_from(self.snapshot_index() + 1, self.log.next_log_index());
        self.log.snapshot_mark().map_or(0, |mark| mark.size).saturating_add(added)
    }

    /// Measures the room for a command of `len` bytes, or returns `None` if that would wait for the
    /// log. This asks the file system, but only for a write that will take far longer.
    fn free_space(&self, len: u64) -> Option<FreeSpace> {
        let space = |bytes| FreeSpace { bytes, next_index: self.log.next_log_index() };
        // A command's length does not tell how much space it takes once it is compressed.
        if self.log.mode() == Mode::Compressed {
            return Some(space(UNKNOWN));
        }
        let Ok(DiskUse { free, unused, sealing, written }) = self.syncer.try_disk_use() else {
            let space = space(self.syncer.free_space().unwrap_or(UNKNOWN));
            return (space.bytes != UNKNOWN && !self.lacks_room(space, len)).then_some(space);
        };
        let Some(free) = free else { return Some(space(UNKNOWN)) };
        // One live entry keeps its whole segment until another snapshot covers it.
        let snapshot_len = self.snapshot_len_max();
        let kept = snapshot_len.max(self.live_len());
        let trimmed = if snapshot_len <= free { written.saturating_sub(kept) } else { 0 };
        // With less free space, only a command that fits in the active segment passes.
        let free = free.saturating_sub(sealing);
        Some(space(free.saturating_add(unused + trimmed).max(UNKNOWN + 1)))
    }

    /// Whether `space` is too little for the entries that its log lacks, and then for a command.
    fn lacks_room(&self, space: FreeSpace, len: u64) -> bool {
        let end = self.log.next_log_index();
        let earlier = self.sizes.bytes_in(space.next_index..end, end) + self.core.unsaved_bytes();
        space.bytes != UNKNOWN && space.bytes < len.saturating_add(earlier + HEADROOM)
    }

    /// Trims the log, if that could add to `space` what the command needs.
    fn make_room(&mut self, space: FreeSpace, len: u64) {
        let bytes = space.bytes.saturating_add(self.live_len());
        if self.lacks_room(FreeSpace { bytes, ..space }, len) {
            return;
        }
        self.room.trim_through = Some(self.dispatched);
        // A snapshot may free nothing until the next one, so it must not take the space of smaller
        // commands, unless they have almost none anyway.
        let free = self.syncer.free_space().unwrap_or(0);
        if free <= HEADROOM || self.snapshot_len_max() <= free / 2 {
            self.trim_applied_entries();
        } else {
            self.trim_to_snapshot();
        }
    }

    fn log_refusal(&mut self, len: u64, nodes: &[NodeId]) {
        let now = self.core.ticks();
        if now < self.room.quiet_until {
            return;
        }
        self.room.quiet_until = now.saturating_add(self.times().horizon);
        tracing::warn!(
            "refused a command of {len} bytes: the log's disk on nodes {nodes:?} has too little free \
             space for it. Smaller commands continue; split the command, take a snapshot or free \
             some space"
        );
    }
}
