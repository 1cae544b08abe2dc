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

/// Why a group is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Damage {
    /// What a repair records if it leaves the group as it is.
    pub(super) cause: GroupCorruption,
    /// `Ordered` if every corrupt slot value is known to be of that class, or a later marker
    /// repeats it.
    pub(super) lost_slots: Class,
    /// An earlier open or repair recorded the group as corrupt in State.
    pub(super) is_marked: bool,
}
