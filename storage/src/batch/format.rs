//! States what each format can record, and decodes whole batches. A single log decodes as a
//! directory whose only group is group 0, so callers handle both formats with the same code.

use super::{
    Format,
    change::Changes,
    decode::{BatchHeader, DecodeError, Section},
    groups::{
        SharedState,
        changes::{GroupChanges, decode_changes},
        rows::{self, DecodedState, StateRow},
    },
};

impl Format {
    /// Whether a batch can hold entries that were rewritten from an older segment.
    pub(crate) fn can_rewrite(self) -> bool {
        self == Self::Groups
    }

    /// Whether State names the oldest segment that an open reads, so that only a new segment can
    /// release older ones. Otherwise an open derives that segment from the trims and truncations.
    pub(crate) fn records_oldest_segment(self) -> bool {
        self == Self::Groups
    }

    /// Whether batches and markers record when each group last wrote, so that recovery can tell
    /// which groups a gap affects.
    pub(crate) fn records_writers(self) -> bool {
        self == Self::Groups
    }

    /// Whether State lists the groups with their keys. Only then do reports have a row per group.
    pub(crate) fn lists_groups(self) -> bool {
        self == Self::Groups
    }
}

/// In these methods, `bytes` is a complete, verified batch. They return `DecodeError::Malformed` if
/// a section violates the format.
impl Format {
    /// Decodes the changes of a batch or marker.
    pub(crate) fn changes(
        self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<GroupChanges, DecodeError> {
        if self == Self::Groups {
            return decode_changes(header, bytes);
        }
        let mut changes = Changes::default();
        for section in self.sections(header, bytes) {
            if let Some(change) = section?.body.change(bytes)? {
                changes.push(change);
            }
        }
        Ok(GroupChanges::for_group0(changes))
    }

    /// Returns whether another State batch follows this one, which then ends with a row.
    pub(crate) fn continues_state(self, header: &BatchHeader, bytes: &[u8]) -> bool {
        let last = self.sections(header, bytes).last();
        self == Self::Groups
            && last.is_some_and(|it| it.is_ok_and(|it| matches!(it.body, Section::State(_))))
    }

    /// Decodes a State batch. Any other batch is `DecodeError::Malformed`.
    pub(crate) fn state(
        self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<DecodedState, DecodeError> {
        if self == Self::Groups {
            return rows::decode_state(header, bytes);
        }
        let first = self.sections(header, bytes).next().ok_or(DecodeError::Malformed)??;
        let Section::State(section) = first.body else { return Err(DecodeError::Malformed) };
        let state = section.with_slots(bytes)?;
        let row = StateRow { last_write_seq: header.seq, state, ..StateRow::default() };
        Ok(DecodedState { rows: vec![row], shared: Some(SharedState::default()) })
    }
}
