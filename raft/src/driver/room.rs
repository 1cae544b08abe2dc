//! Keeps a large command out of the log if the leader or a quorum has no disk space for it.
//!
//! An entry cannot be withdrawn. One that does not fit would block all later commands and every
//! transfer of leadership, although the disks have room for those.
//!
//! Before a leader appends a large command, it measures its own disk and asks the other voters for
//! theirs. The command waits for the replies of a quorum, but at most for the shortest election
//! timeout. A voter without a recent reply is assumed to have room. One that has let a request
//! expire, as an earlier release does, is not waited for again until it replies. One that is down
//! cannot make up for a voter that lacks the room.
//!
//! A log preallocates and recycles files. A full disk makes it give that space up, but a refused
//! command never fills the disk, so it counts as free. The space of trimmed or applied entries does
//! not count until `make_room` has freed it.

use std::collections::BTreeMap;

use hardlog::{DiskUse, Index, Mode};

use super::{Driver, Output, make_room::MakingRoom};
use crate::{
    config::Mutation,
    core::RoleName,
    message::{FreeSpace, NodeId, RoomNotice},
};

/// A disk that has no room for a smaller command is simply full.
const LARGE_LEN_MIN: u64 = 1 << 20;
/// What a log needs beyond the entries: the reserve of a new segment, and room for later writes.
const HEADROOM: u64 = 5 << 19;
/// For this long, the check of a refused command is repeated without the command. Only a check tells
/// a node that every member has the entries that were written during its trial.
const REPEAT_TICKS: u64 = 300;
/// The `FreeSpace::bytes` of a node that cannot tell.
const UNKNOWN: u64 = 0;

#[derive(Debug, Default)]
pub(super) struct Room {
    voters: BTreeMap<NodeId, Voter>,
    /// The tick of the last requests, and the length that they named.
    asked: (u64, u64),
    /// The leader whose request is not answered yet, with that request's `len` and `replicated`.
    request: Option<(NodeId, u64, Option<Index>)>,
    outgoing: BTreeMap<NodeId, RoomNotice>,
    pub(super) making: MakingRoom,
    /// The length of the last refused command, and the tick until which its check is repeated.
    refused: (u64, u64),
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
        let Some(lacking) = self.find_lacking(len) else { return Fit::Awaited };
        if lacking.is_empty() {
            return Fit::Assumed;
        }
        self.room.refused = (len, self.core.ticks() + REPEAT_TICKS);
        self.log_refusal(len, &lacking);
        Fit::Lacking
    }

    pub(super) fn repeat_room_check(&mut self) {
        let (len, end_tick) = self.room.refused;
        let now = self.core.ticks();
        let is_due =
            now < end_tick && now.is_multiple_of(self.core.config().election_ticks_min.into());
        if is_due && self.core.role() == RoleName::Leader {
            self.find_lacking(len);
        }
    }

    /// Returns the nodes whose disks keep a command out of the log, or `None` if that is not known yet.
    fn find_lacking(&mut self, len: u64) -> Option<Vec<NodeId>> {
        self.ask_voters(len);
        let own = self.core.id();
        if let Some(missing) = self.missing_len(self.free_space(len)?, len) {
            self.make_room(missing, self.replicated_index());
            return Some(vec![own]);
        }
        let fit_of = |id| if id == own { Fit::Assumed } else { self.fit_of_voter(id, len) };
        let (down, mut lacking): (Vec<_>, Vec<_>) =
            self.core.voters().into_iter().partition(|id| self.is_down(*id));
        let worst = lacking.iter().map(|id| fit_of(*id)).min().unwrap_or(Fit::Assumed);
        lacking.retain(|id| fit_of(*id) == Fit::Lacking);
        let fit_of = |id| if down.contains(&id) { worst } else { fit_of(id) };
        let agreed = self.core.membership().agreed(|id| fit_of(id) as u64);
        if agreed == Fit::Lacking as u64 {
            return Some(lacking);
        }
        (agreed == Fit::Assumed as u64).then(Vec::new)
    }

    fn is_down(&self, id: NodeId) -> bool {
        let peer = self.core.followers().and_then(|all| all.get(&id));
        peer.is_some_and(|peer| peer.quiet_ticks() >= self.core.config().election_ticks_min)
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
            RoomNotice::Request { len, replicated } if self.core.leader() == Some(from) => {
                self.room.request = Some((from, len, replicated));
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
        let Some((leader, len, replicated)) = self.room.request else { return };
        let Some(space) = self.free_space(len) else { return };
        if let Some(missing) = self.missing_len(space, len) {
            self.make_room(missing, replicated);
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
        let replicated = self.replicated_index();
        for id in self.core.voters() {
            self.room.voters.entry(id).or_default().asked_tick.get_or_insert(now);
            self.room.outgoing.insert(id, RoomNotice::Request { len, replicated });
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

    /// The last entry that every member has, if all have caught up with this leader and still respond.
    fn replicated_index(&self) -> Option<Index> {
        let quiet_max = 2 * self.core.config().heartbeat_ticks;
        let mut followers = self.core.followers().into_iter().flatten();
        followers.try_fold(self.core.last_id().index, |index, (_, peer)| {
            (peer.has_caught_up() && peer.quiet_ticks() <= quiet_max)
                .then(|| index.min(peer.matched))
        })
    }

    /// Measures the room for a command of `len` bytes, or returns `None` if that would wait for the
    /// log. This asks the file system, but only for a write that will take far longer.
    fn free_space(&self, len: u64) -> Option<FreeSpace> {
        let space = |bytes| FreeSpace { bytes, next_index: self.log.next_log_index() };
        // A command's length does not tell how much space it takes once it is compressed.
        if self.log.mode() == Mode::Compressed {
            return Some(space(UNKNOWN));
        }
        let Ok(DiskUse { free, unused, sealing, .. }) = self.syncer.try_disk_use() else {
            let space = space(self.syncer.free_space().unwrap_or(UNKNOWN));
            return (space.bytes != UNKNOWN && !self.lacks_room(space, len)).then_some(space);
        };
        let Some(free) = free else { return Some(space(UNKNOWN)) };
        // With less free space, only a command that fits in the active segment passes.
        let free = free.saturating_sub(sealing);
        Some(space(free.saturating_add(unused).max(UNKNOWN + 1)))
    }

    /// By how much `space` is too little for the entries that its log lacks, and then for a command.
    fn missing_len(&self, space: FreeSpace, len: u64) -> Option<u64> {
        let end = self.log.next_log_index();
        let earlier = self.sizes.bytes_in(space.next_index..end, end) + self.core.unsaved_bytes();
        let missing = len.saturating_add(earlier + HEADROOM).saturating_sub(space.bytes);
        (space.bytes != UNKNOWN && missing > 0).then_some(missing)
    }

    fn lacks_room(&self, space: FreeSpace, len: u64) -> bool {
        self.missing_len(space, len).is_some()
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
