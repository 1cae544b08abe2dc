//! The rule that decides whether a batch is written, waits or fails. It is a pure function, and the
//! same for every kind of write and every caller.
//!
//! A write gets `Full` only if the kernel has just refused its space, and one of these holds:
//!
//! | Reason | Condition |
//! |---|---|
//! | No pass can help | The last one has seen the disk as it is, and no segment is being freed |
//! | Its passes have not helped | [`PASSES_MIN`] have left no room, and there is little new garbage |
//! | Other writes keep changing the disk, or taking its room | It has had [`PASSES_MAX`] passes |
//! | It cannot wait for a pass | It is a part of one, or its caller has another way to write it |
//!
//! A *pass* is one attempt to reclaim space on a full disk (`write::reclaim`).
//!
//! Others can outdate every pass before `try_write` returns to use it. If that has happened
//! [`PASSES_MAX`] times to a write that has had room, or to a long one, the call continues as a
//! blocking write. No other way has both a bounded number of attempts and the result of `write`.

use super::{ReclaimStep, SegmentStep, Step};
use crate::{
    core::{
        reserve::{
            SpaceRequest,
            waiters::{History, Verdict},
        },
        throttle::Backlog,
    },
    error::Error,
    layout::SegmentId,
    stream::{Room, health::CLOSED},
};

/// Any change of the disk gets a write this many passes.
const PASSES_MIN: u32 = 2;
/// No write gets more, so that other groups' trims cannot keep one waiting that never fits.
const PASSES_MAX: u32 = 8;

/// The state of the log, as far as it concerns one write.
pub(super) struct Situation {
    pub(super) room: Result<Room, Box<Obstacle>>,
    /// The reclamation that the throttle demands first.
    pub(super) backlog: Option<Backlog>,
    pub(super) active: SegmentId,
}

/// Why a write has no room.
pub(super) enum Obstacle {
    /// The kernel has refused the space, with this error.
    NoSpace(Error, Prospect),
    Failure(Error),
}

/// What reclamation could do for a write that has no space.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Prospect {
    pub(super) may_wait: bool,
    pub(super) is_closing: bool,
    pub(super) is_reclaiming: bool,
    /// The last pass has not seen the disk as it is, or has failed before this write asked for one.
    pub(super) has_changed: bool,
    /// That change is large: a segment is being freed, a hold has ended, or there is much new garbage.
    pub(super) has_much_garbage: bool,
    /// The write is an attempt of `try_write`.
    pub(super) is_attempt: bool,
    /// It is so long that a pass costs about as much, and there is any garbage since the last pass.
    pub(super) is_long_and_outdated: bool,
    pub(super) history: History,
}

pub(super) enum Admission {
    /// The batch has its space, and must be written before the lock is released.
    Write,
    After(Step),
    /// The attempts end, and this call decides again as a blocking write.
    Block,
    Refuse(Error),
}

/// Decides on a write.
#[inline(always)]
pub(super) fn decide(request: SpaceRequest, now: Situation) -> Admission {
    let after = |step| Admission::After(Step::Segment(step));
    if let Some(backlog) = now.backlog {
        return after_reclaiming(ReclaimStep::Backlog(backlog));
    }
    match now.room {
        Ok(Room::Here) => Admission::Write,
        Ok(Room::AfterSync) => after(SegmentStep::Sync),
        Ok(Room::AfterExtension(_)) => after(SegmentStep::Extension(request)),
        Ok(Room::InSuccessor) => after(SegmentStep::Rotation(now.active, request.class)),
        Ok(Room::AfterReclaim) => after_reclaiming(ReclaimStep::EndOfPass),
        Err(obstacle) => match *obstacle {
            Obstacle::NoSpace(full, prospect) => decide_without_space(request, full, prospect),
            Obstacle::Failure(error) => Admission::Refuse(error),
        },
    }
}

#[cold]
fn decide_without_space(request: SpaceRequest, full: Error, prospect: Prospect) -> Admission {
    let Prospect { history, has_much_garbage, .. } = prospect;
    if !prospect.may_wait {
        return Admission::Refuse(full);
    }
    // A close ends a pass early, which says nothing about the disk.
    if prospect.is_closing {
        return Admission::Refuse(Error::Poisoned { why: CLOSED.to_owned() });
    }
    // During a pass, entries are held back whether or not they would fit.
    if prospect.is_reclaiming {
        return after_reclaiming(ReclaimStep::EndOfPass);
    }
    let is_outdated = prospect.is_attempt && prospect.is_long_and_outdated;
    let has_much_garbage = has_much_garbage || is_outdated;
    let is_promising = has_much_garbage || history.verdict == Verdict::Room;
    let passes_max = if is_promising { PASSES_MAX } else { PASSES_MIN };
    let may_help = (prospect.has_changed || has_much_garbage) && history.pass_count < passes_max;
    // After a pass, the write no longer has to leave room for others.
    if may_help || history.verdict == Verdict::Pending || request.len.reserved > 0 {
        return after_reclaiming(ReclaimStep::Pass);
    }
    let is_overtaken = is_outdated || prospect.is_attempt && history.verdict == Verdict::Room;
    if is_overtaken && history.pass_count >= PASSES_MAX {
        return Admission::Block;
    }
    Admission::Refuse(full)
}

const fn after_reclaiming(step: ReclaimStep) -> Admission {
    Admission::After(Step::Reclaim(step))
}
