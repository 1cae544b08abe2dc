//! The changes that a batch makes to a log, without the payloads.
//!
//! A caller's ops and a batch read from a file convert to the same [`Change`] values, so writes and
//! recovery share the validation in `group::rules`. This module does no I/O.

use std::{ops::Deref, slice};

use crate::{
    batch::{BatchHeader, DecodeError, Op, Section, Sections, Slot, SnapshotMark},
    entry::{Entry, EntryId, Index},
    error::Result,
    hard_state::HardState,
};

/// Consecutive entries with the same term and tag that one batch appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppendedRun {
    pub(crate) first: EntryId,
    pub(crate) count: u64,
    /// The total length of the payloads.
    pub(crate) bytes: u64,
}

impl AppendedRun {
    pub(crate) fn last(&self) -> EntryId {
        EntryId { index: self.first.index + (self.count - 1), ..self.first }
    }
}

/// One change that a batch makes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Entries(AppendedRun),
    Truncate(Index),
    Trim(Index, Option<EntryId>),
    Reset(Index, Option<EntryId>),
    HardState(HardState),
    Meta(u64, Slot),
    Mark(SnapshotMark),
    Refill(EntryId),
    AcknowledgeLoss,
}

/// The changes of one batch, in order. `One` avoids an allocation for the common plain append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Changes {
    One(Change),
    Many(Vec<Change>),
}

impl Default for Changes {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl Changes {
    pub(super) fn push(&mut self, change: Change) {
        match self {
            Self::Many(list) if list.is_empty() => *self = Self::One(change),
            Self::Many(list) => list.push(change),
            Self::One(first) => *self = Self::Many(vec![first.clone(), change]),
        }
    }
}

impl Deref for Changes {
    type Target = [Change];

    fn deref(&self) -> &[Change] {
        match self {
            Self::One(change) => slice::from_ref(change),
            Self::Many(changes) => changes,
        }
    }
}

/// Converts a caller's ops to changes.
pub(crate) fn changes_of_ops(ops: &[Op<'_>]) -> Changes {
    let mut changes = Changes::default();
    for op in ops {
        let change = match op {
            Op::Entries(entries) => {
                let is_consecutive = |a: &Entry, b: &Entry| {
                    b.id == EntryId { index: a.id.index.wrapping_add(1), ..a.id }
                };
                for run in entries.chunk_by(is_consecutive) {
                    changes.push(Change::Entries(AppendedRun {
                        first: run[0].id,
                        count: run.len() as u64,
                        bytes: run.iter().map(|entry| entry.payload.len() as u64).sum(),
                    }));
                }
                continue;
            }
            Op::HardState(hs) => Change::HardState(*hs),
            Op::Meta { key, class, value } => {
                Change::Meta(*key, Slot { class: *class, value: value.clone() })
            }
            Op::TruncateFrom(from) => Change::Truncate(*from),
            Op::TrimBefore { first, prev } => Change::Trim(*first, *prev),
            Op::Reset { first, prev } => Change::Reset(*first, *prev),
            Op::SnapshotMark(mark) => Change::Mark(*mark),
            Op::Refill(entry) => Change::Refill(entry.id),
            Op::AcknowledgeLoss => Change::AcknowledgeLoss,
        };
        changes.push(change);
    }
    changes
}

/// Decodes the changes of a complete, verified batch. A State section yields no change.
///
/// # Errors
/// `DecodeError::Malformed` if a section violates the format.
pub(crate) fn changes_of_batch(header: &BatchHeader, bytes: &[u8]) -> Result<Changes, DecodeError> {
    let mut changes = Changes::default();
    for section in Sections::of(header, bytes) {
        if let Some(change) = change_of(&section?, bytes)? {
            changes.push(change);
        }
    }
    Ok(changes)
}

/// Converts one section of the batch `bytes` to a change. State and unknown sections have none.
pub(super) fn change_of(
    section: &Section<'_>,
    bytes: &[u8],
) -> Result<Option<Change>, DecodeError> {
    Ok(Some(match section {
        Section::Entries(run) => Change::Entries(run.appended()),
        Section::HardState(hs) => Change::HardState(*hs),
        Section::Meta(slot) => Change::Meta(slot.key, slot.value(bytes)?),
        Section::TruncateFrom(from) => Change::Truncate(*from),
        Section::TrimBefore(first, prev) => Change::Trim(*first, *prev),
        Section::Reset(first, prev) => Change::Reset(*first, *prev),
        Section::SnapshotMark(mark) => Change::Mark(*mark),
        Section::Refill { id, .. } => Change::Refill(*id),
        Section::AcknowledgeLoss => Change::AcknowledgeLoss,
        Section::State(_) | Section::Unknown => return Ok(None),
    }))
}
