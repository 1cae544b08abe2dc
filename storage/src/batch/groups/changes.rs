//! The changes that a batch makes to each group, without the payloads.
//!
//! A single log is represented as group 0, so code that walks a segment handles both formats with
//! one type. This module does no I/O.

use super::{
    GroupNumber, NewGroup,
    summary::{self, MarkerSummary},
};
use crate::{
    batch::{
        BatchHeader, DecodeError, GroupSection, GroupSections, OneOrMany, Section, SlotId,
        change::{AppendedRun, Change, Changes},
        hard_state::GroupHardState,
        packed::Blocks,
        stored::Lost,
    },
    entry::EntryId,
};

/// The decoded effect of one batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GroupChanges {
    /// The changes to each group that wrote the batch, in order.
    Writes(OneOrMany<GroupChange>),
    /// Entries rewritten from an old segment. Such a batch contains nothing else.
    Rewritten(Vec<RewriteRecord>),
    /// A multi-group marker. A single-log marker decodes as a write of its hard state.
    Marker(Box<MarkerSummary<GroupHardState>>),
}

/// The effect of a batch on one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupChange {
    pub(crate) number: GroupNumber,
    /// The [distance](super::seq_distance) from this batch to the group's previous one.
    pub(crate) link: u32,
    /// Boxed because few batches create a group.
    pub(crate) created: Option<Box<NewGroup>>,
    pub(crate) changes: Changes,
    pub(crate) is_destroyed: bool,
}

/// Rewritten entries of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RewriteRecord {
    Entries(GroupNumber, AppendedRun),
    /// An entry whose payload was unreadable.
    Lost(GroupNumber, EntryId, Lost),
}

impl RewriteRecord {
    pub(crate) const fn number(&self) -> GroupNumber {
        let (Self::Entries(number, _) | Self::Lost(number, ..)) = *self;
        number
    }

    /// Returns the entries. A lost entry has no payload bytes, and reading it reports it as faulty.
    pub(crate) const fn run(&self) -> AppendedRun {
        match *self {
            Self::Entries(_, run) => run,
            Self::Lost(_, first, _) => AppendedRun::new(first, 1, 0),
        }
    }
}

impl GroupChanges {
    /// Wraps changes that apply only to group 0.
    pub(crate) fn for_group0(changes: Changes) -> Self {
        Self::Writes([GroupChange { changes, ..GroupChange::default() }].into())
    }

    /// Removes every [`Change::AcknowledgeLoss`], the change that clears `maybe_lost`.
    pub(crate) fn remove_acknowledgements(&mut self) {
        let Self::Writes(groups) = self else { return };
        for group in groups.iter_mut() {
            group.changes.retain(|change| *change != Change::AcknowledgeLoss);
        }
    }

    /// Returns these changes without the values of the slots `bad`.
    pub(crate) fn without_slots(mut self, bad: &[SlotId]) -> Self {
        if let Self::Writes(groups) = &mut self {
            for GroupChange { number, changes, .. } in groups.iter_mut() {
                changes.retain(
                    |it| !matches!(it, Change::Meta(key, _) if bad.contains(&(*number, *key))),
                );
            }
        }
        self
    }

    /// Returns the changes to each group, in order. Rewrites and multi-group markers have none.
    pub(crate) fn per_group(&self) -> &[GroupChange] {
        match self {
            Self::Writes(groups) => groups,
            Self::Rewritten(_) | Self::Marker(_) => &[],
        }
    }

    /// Returns the groups that the batch changes or, for a marker, lists as having written.
    pub(crate) fn writers(&self) -> impl Iterator<Item = GroupNumber> {
        let listed = match self {
            Self::Marker(summary) => &summary.writers[..],
            _ => &[],
        };
        self.per_group()
            .iter()
            .map(|group| group.number)
            .chain(listed.iter().map(|(number, _)| *number))
    }
}

/// Decodes the changes of a complete, verified multi-group batch.
///
/// # Errors
/// `DecodeError::Malformed` if a section violates the format or the batch is State.
pub(crate) fn decode_changes(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<GroupChanges, DecodeError> {
    if header.is_marker() {
        return summary::decode(header, bytes)
            .map(|summary| GroupChanges::Marker(Box::new(summary)));
    }
    let mut groups = OneOrMany::<GroupChange>::default();
    let mut rewritten = Vec::new();
    for section in GroupSections::of(header, bytes) {
        let GroupSection { number, link, body } = section?;
        match body {
            Section::Rewrite(run) => {
                rewritten.push(RewriteRecord::Entries(number, run.appended()));
            }
            Section::RewriteLost(id, lost) => {
                rewritten.push(RewriteRecord::Lost(number, id, lost));
            }
            Section::Unknown => {}
            _ => {
                if groups.last().is_none_or(|last| last.number != number) {
                    groups.push(GroupChange { number, link, ..GroupChange::default() });
                }
                let last = groups.last_mut().expect("pushed above if it was missing");
                last.add(link, &body, header, bytes)?;
            }
        }
    }
    match (groups.is_empty(), rewritten.is_empty()) {
        (_, true) if are_distinct(&groups) => Ok(GroupChanges::Writes(groups)),
        (true, false) => Ok(GroupChanges::Rewritten(rewritten)),
        _ => Err(DecodeError::Malformed),
    }
}

/// Returns whether each group occurs once, which means that its sections are contiguous.
fn are_distinct(groups: &[GroupChange]) -> bool {
    let mut numbers: OneOrMany<_> = groups.iter().map(|group| group.number).collect();
    numbers.sort_unstable();
    numbers.is_sorted_by(|a, b| a < b)
}

impl GroupChange {
    fn add(
        &mut self,
        link: u32,
        body: &Section<'_>,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<(), DecodeError> {
        let is_first = self.created.is_none() && self.changes.is_empty();
        if self.is_destroyed || link != self.link {
            return Err(DecodeError::Malformed);
        }
        match body {
            // Group 0 is never created and never destroyed.
            Section::Create(created) if is_first && self.number > 0 => {
                self.created = Some(Box::new(*created));
            }
            Section::Destroy if self.number > 0 => self.is_destroyed = true,
            Section::Entries(run) => {
                let run = run.indexed(header, Blocks::of(bytes), self.number);
                self.changes.push(Change::Entries(run));
            }
            _ => self.changes.push(body.change(bytes)?.ok_or(DecodeError::Malformed)?),
        }
        Ok(())
    }
}
