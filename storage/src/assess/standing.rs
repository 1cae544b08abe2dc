//! The states that an assessed log can be in. Does no I/O.

use crate::batch::{Class, groups::corruption::GroupCorruption};

/// How the first index of a log is known, from the weakest evidence to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Start {
    /// From the first entries that were found.
    #[default]
    Inferred,
    /// The group's creation is lost, so its log starts at 0 until a row or a marker shows more.
    Provisional,
    /// From the group's row in a State, or from the Create section that added it.
    Recorded,
}

/// What the newest segment shows about a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum InNewest {
    /// The segment is unreadable, or damage hides the group's index range.
    #[default]
    Unknown,
    /// The State of a single log is unreadable. It may have recorded a loss of entries.
    StateLost,
    /// The segment shows the group's index range.
    Current,
}

/// Whether a group is corrupt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Health {
    #[default]
    Sound,
    /// The replay has found damage that no State records yet.
    Damaged(Damage),
    /// An earlier open or repair recorded the group as corrupt in State.
    Marked(Damage),
}

/// Why a group is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Damage {
    /// What a repair records if it leaves the group as it is.
    pub(super) cause: GroupCorruption,
    /// `Ordered` if every corrupt slot value is known to be of that class, or a later marker
    /// repeats it.
    pub(super) lost_slots: Class,
}

impl Health {
    pub(super) const fn damage(self) -> Option<Damage> {
        match self {
            Self::Sound => None,
            Self::Damaged(damage) | Self::Marked(damage) => Some(damage),
        }
    }

    /// Applies a State row, which records `cause` if the group is corrupt.
    pub(super) fn mark(&mut self, cause: Option<GroupCorruption>) {
        let lost_slots = self.damage().map_or(Class::Promise, |damage| damage.lost_slots);
        *self = cause.map_or(Self::Sound, |cause| Self::Marked(Damage { cause, lost_slots }));
    }

    /// Records damage. An earlier cause stays.
    pub(super) fn add_cause(&mut self, cause: GroupCorruption) {
        if *self == Self::Sound {
            *self = Self::Damaged(Damage { cause, lost_slots: Class::Promise });
        }
    }

    /// Records damage that is worse than any earlier cause.
    pub(super) fn replace_cause(&mut self, cause: GroupCorruption) {
        match self {
            Self::Sound => self.add_cause(cause),
            Self::Damaged(damage) | Self::Marked(damage) => damage.cause = cause,
        }
    }

    /// Records a corrupt slot value. An earlier cause stays.
    pub(super) fn lose_slot(&mut self, cause: GroupCorruption, class: Class) {
        match self {
            Self::Sound => *self = Self::Damaged(Damage { cause, lost_slots: class }),
            Self::Damaged(damage) | Self::Marked(damage) => {
                if class == Class::Promise {
                    damage.lost_slots = class;
                }
            }
        }
    }
}
