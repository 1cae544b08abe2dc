//! The rule that decides whether a batch is written, waits or fails. It is a pure function, and the
//! same for every kind of write and every caller.
//!
//! A write gets `Full` only if the kernel has just refused its space. Before that, it waits for a
//! number of *passes*, the attempts to reclaim space on a full disk (`write::reclaim`):
//!
//! | [`Change`] since the last pass | A pass had left it room | Passes | After those, `try_write` |
//! |---|---|--:|---|
//! | None | no | 0 | fails |
//! | Small | no | 2 | fails |
//! | Large | no | 8 | fails |
//! | Outdating | no | 8 | blocks |
//! | None | yes | 0 | fails, or blocks if it has had 8 |
//! | Any other | yes | 8 | blocks |
//!
//! It blocks because others have outdated every pass before it returned to use that. No other way has
//! both a bounded number of attempts and the result of `write`.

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
    NoSpace {
        full: Error,
        prospect: Prospect,
        is_attempt: bool,
        history: History,
    },
    Failure(Error),
}

/// What reclamation could do for a write that has no space.
#[derive(Clone, Copy, Debug)]
pub(super) enum Prospect {
    /// The write is a part of a pass, or its caller has another way to write it.
    CannotWait,
    /// A close ends a pass early, which says nothing about the disk.
    Closing,
    /// During a pass, entries are held back whether or not they would fit.
    InPass,
    AfterPass(Change),
}

/// How the disk has changed since the last pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// That pass has not seen the disk as it is, or has failed before this write asked for one.
    Small,
    /// A segment is being freed, a hold has ended, or there is much new garbage.
    Large,
    /// There is new garbage, and the write is an attempt so long that a pass costs about as much.
    Outdating,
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
        Err(obstacle) => decide_without_room(request, *obstacle),
    }
}

#[cold]
fn decide_without_room(request: SpaceRequest, obstacle: Obstacle) -> Admission {
    let (full, prospect, is_attempt, history) = match obstacle {
        Obstacle::NoSpace { full, prospect, is_attempt, history } => {
            (full, prospect, is_attempt, history)
        }
        Obstacle::Failure(error) => return Admission::Refuse(error),
    };
    let change = match prospect {
        Prospect::CannotWait => return Admission::Refuse(full),
        Prospect::Closing => return Admission::Refuse(Error::Poisoned { why: CLOSED.to_owned() }),
        Prospect::InPass => return after_reclaiming(ReclaimStep::EndOfPass),
        Prospect::AfterPass(change) => change,
    };
    let (passes, may_block) = match (change, history.verdict == Verdict::Room) {
        (Change::None, had_room) => (0, had_room),
        (Change::Small, false) => (PASSES_MIN, false),
        (Change::Large, false) => (PASSES_MAX, false),
        (Change::Outdating, _) | (_, true) => (PASSES_MAX, true),
    };
    // A pass that the write has asked for may not have run yet. After one, the write no longer has
    // to leave room for others.
    let awaits_pass = history.verdict == Verdict::Pending || request.len.reserved > 0;
    if awaits_pass || history.pass_count < passes {
        after_reclaiming(ReclaimStep::Pass)
    } else if is_attempt && may_block && history.pass_count >= PASSES_MAX {
        Admission::Block
    } else {
        Admission::Refuse(full)
    }
}

const fn after_reclaiming(step: ReclaimStep) -> Admission {
    Admission::After(Step::Reclaim(step))
}
