//! The state of the disk, and what it means for a write that does not fit and for the worker.
//!
//! A *pass* is one attempt to reclaim space on a full disk. The last four states are *full*.
//!
//! | State | Event | Next state |
//! |---|---|---|
//! | `Available` | `BallastShort` | `Low` |
//! | `Low` | `BallastComplete` | `Available` |
//! | `Available`, `Low` | `GrowthLimited` | `Tight` |
//! | `Tight` | `ShrinkConsidered` | `Low` |
//! | `Available`, `Low`, `Tight` | `AllocationFailed` | `Full` |
//! | Any | `PassBegan` | `Reclaiming` |
//! | `Reclaiming` | `Changed` | `Reclaiming`, outdated |
//! | `Reclaiming` | `PassEnded` | `Full` if outdated, otherwise `Exhausted` or `Blocked` |
//! | `Exhausted`, `Blocked` | `Changed` | `Full` |
//! | `Full`, `Exhausted`, `Blocked` | `EntriesFit` | `Tight` |
//! | `Full`, `Exhausted`, `Blocked` | `GrowthFits` | `Available` |
//!
//! Any other event changes nothing. `core::reserve` holds the state, and reports all events.
//!
//! INVARIANT: a write is refused only after a pass has seen the disk as it is. The state is not
//! stored, so each process runs that pass, however soon it exits after a refusal.

use super::plan::Free;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum DiskState {
    #[default]
    Available,
    /// The ballast may be waiting for space, so no file is preallocated for the next segment.
    Low,
    /// Like `Low`, and the active segment could not grow as usual, so a small log should shrink.
    Tight,
    /// An allocation has failed, and a pass is due.
    Full,
    /// A pass is running. It is outdated if it may have missed a change.
    Reclaiming { is_outdated: bool },
    /// The planner found nothing more to do with this much free space.
    Exhausted(Free),
    /// A pass could not finish.
    Blocked(Obstacle),
}

/// What has stopped a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Obstacle {
    Hold,
    /// This many spare bytes in the ballast were too few for the next step.
    Space(i64),
    /// A failed read or another error. Nothing announces its end.
    Error,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskEvent {
    BallastShort,
    BallastComplete,
    /// The active segment got less space than it asked for.
    GrowthLimited,
    ShrinkConsidered,
    AllocationFailed,
    PassBegan,
    PassEnded(Result<Free, Obstacle>),
    /// Data was released, or there is less free space than the last pass has assumed.
    Changed,
    /// The ballast is complete, and a batch of entries has been given room.
    EntriesFit,
    /// The ballast is complete, and the active segment could grow as usual.
    GrowthFits,
}

impl DiskState {
    /// The table of transitions.
    #[must_use]
    pub(crate) const fn after(self, event: DiskEvent) -> Self {
        use DiskEvent as Event;
        match (self, event) {
            (Self::Available, Event::BallastShort) => Self::Low,
            (Self::Low, Event::BallastComplete) => Self::Available,
            (Self::Available | Self::Low, Event::GrowthLimited) => Self::Tight,
            (Self::Tight, Event::ShrinkConsidered) => Self::Low,
            (Self::Available | Self::Low | Self::Tight, Event::AllocationFailed) => Self::Full,
            (_, Event::PassBegan) => Self::Reclaiming { is_outdated: false },
            (Self::Reclaiming { .. }, Event::Changed) => Self::Reclaiming { is_outdated: true },
            (Self::Reclaiming { is_outdated: true }, Event::PassEnded(_)) => Self::Full,
            (Self::Reclaiming { .. }, Event::PassEnded(Ok(free))) => Self::Exhausted(free),
            (Self::Reclaiming { .. }, Event::PassEnded(Err(obstacle))) => Self::Blocked(obstacle),
            (Self::Exhausted(_) | Self::Blocked(_), Event::Changed) => Self::Full,
            (Self::Full | Self::Exhausted(_) | Self::Blocked(_), Event::EntriesFit) => Self::Tight,
            (Self::Full | Self::Exhausted(_) | Self::Blocked(_), Event::GrowthFits) => {
                Self::Available
            }
            _ => self,
        }
    }

    /// Whether writes are admitted by the rules for the ballast.
    pub(crate) const fn is_full(self) -> bool {
        !matches!(self, Self::Available | Self::Low | Self::Tight)
    }

    pub(crate) const fn is_reclaiming(self) -> bool {
        matches!(self, Self::Reclaiming { .. })
    }

    /// Whether a pass may free space. If so, the worker runs one, and writes that do not fit wait
    /// for it. Otherwise the worker rests.
    ///
    /// `spare` is the spare bytes in the ballast, and `retries_errors` whether the caller is
    /// willing to repeat a pass that has failed.
    pub(crate) const fn needs_pass(self, is_held: bool, spare: i64, retries_errors: bool) -> bool {
        match self {
            Self::Available | Self::Low | Self::Tight | Self::Exhausted(_) => false,
            Self::Full | Self::Reclaiming { .. } => true,
            Self::Blocked(Obstacle::Hold) => !is_held,
            Self::Blocked(Obstacle::Space(too_few)) => spare > too_few,
            Self::Blocked(Obstacle::Error) => retries_errors,
        }
    }
}
