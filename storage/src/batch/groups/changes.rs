//! What a batch did to each group, without its payloads.
//!
//! A log that has no groups is that of group 0 alone: the same is said of its batches, so that whoever walks a
//! segment knows one kind.
//!
//! Above: `segment::codec` and whoever walks a segment. Below: `read`, `summary`. Pure.

use std::slice;

use super::{
    GroupNumber, NewGroup,
    read::{GroupSection, GroupSections, SectionBody},
    summary::{self, MarkerSummary},
};
use crate::{
    batch::{
        BatchHeader, DecodeError, Section,
        change::{AppendedRun, Change, Changes, change_of},
        hard_state::GroupHardState,
    },
    entry::EntryId,
};

/// What a batch did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GroupChanges {
    /// It changed one group. Nearly all do that and need no list.
    One(GroupChange),
    Many(Vec<GroupChange>),
    /// It carried entries, and did nothing else.
    Rewritten(Vec<RewriteRecord>),
    /// It is the marker of a directory with groups. That of a log without them changes promises.
    Marker(Box<MarkerSummary<GroupHardState>>),
}

/// What a batch did to one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupChange {
    pub(crate) number: GroupNumber,
    /// How many sequences before the group wrote, as [`ago`](super::seq_distance) counts them.
    pub(crate) link: u32,
    /// In a box, since hardly any batch creates a group.
    pub(crate) created: Option<Box<NewGroup>>,
    pub(crate) changes: Changes,
    pub(crate) is_destroyed: bool,
}

/// What was carried, of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RewriteRecord {
    Entries(GroupNumber, AppendedRun),
    /// An entry without its bytes, and their checksum, if that is known.
    Lost(GroupNumber, EntryId, Option<u32>),
}

impl RewriteRecord {
    pub(crate) const fn number(&self) -> GroupNumber {
        let (Self::Entries(number, _) | Self::Lost(number, ..)) = *self;
        number
    }

    /// The entries. Whoever reads a lost one where it stands now finds that its bytes are gone.
    pub(crate) const fn run(&self) -> AppendedRun {
        match *self {
            Self::Entries(_, run) => run,
            Self::Lost(_, first, _) => AppendedRun { first, count: 1, bytes: 0 },
        }
    }
}

impl GroupChanges {
    /// What a batch did to group 0 alone.
    pub(crate) fn for_group0(changes: Changes) -> Self {
        Self::One(GroupChange { changes, ..GroupChange::default() })
    }

    /// What it did to each group, in order.
    pub(crate) fn per_group(&self) -> &[GroupChange] {
        match self {
            Self::One(done) => slice::from_ref(done),
            Self::Many(all) => all,
            Self::Rewritten(_) | Self::Marker(_) => &[],
        }
    }

    /// The groups that it changed, or of which it says that they wrote.
    pub(crate) fn writers(&self) -> impl Iterator<Item = GroupNumber> {
        let listed = match self {
            Self::Marker(summary) => &summary.writers[..],
            _ => &[],
        };
        self.per_group()
            .iter()
            .map(|done| done.number)
            .chain(listed.iter().map(|(number, _)| *number))
    }

    /// What it changed in group 0.
    pub(crate) fn group0_changes(&self) -> &[Change] {
        let own = self.per_group().iter().find(|done| done.number == 0);
        own.map_or(&[], |done| &done.changes)
    }
}

/// What a batch did, in order; `bytes` is the whole batch, checked. It is no State.
///
/// # Errors
/// `DecodeError::Malformed` where the sections say what no writer writes.
pub(crate) fn decode_changes(
    head: &BatchHeader,
    bytes: &[u8],
) -> Result<GroupChanges, DecodeError> {
    if head.is_marker() {
        return summary::decode(head, bytes).map(|summary| GroupChanges::Marker(Box::new(summary)));
    }
    let (mut done, mut carried): (Vec<GroupChange>, Vec<RewriteRecord>) = (Vec::new(), Vec::new());
    for told in GroupSections::of(head, bytes) {
        let GroupSection { number, link, body: what } = told?;
        match what {
            SectionBody::Rewrite(run) => {
                carried.push(RewriteRecord::Entries(number, run.appended()))
            }
            SectionBody::RewriteLost(id, crc) => carried.push(RewriteRecord::Lost(number, id, crc)),
            SectionBody::StateRow(..) | SectionBody::Summary(_) => {
                return Err(DecodeError::Malformed);
            }
            SectionBody::Log(Section::Unknown) => {}
            SectionBody::Log(_) | SectionBody::Create(_) | SectionBody::Destroy => {
                if done.last().is_none_or(|last| last.number != number) {
                    done.push(GroupChange { number, link, ..GroupChange::default() });
                }
                let last = done.last_mut().expect("there is one now");
                last.add(link, &what, bytes)?;
            }
        }
    }
    match (done.pop(), carried.is_empty()) {
        (Some(one), true) if done.is_empty() => Ok(GroupChanges::One(one)),
        (Some(last), true) => {
            done.push(last);
            // All that a batch does to a group stands together.
            let mut numbers: Vec<GroupNumber> = done.iter().map(|done| done.number).collect();
            numbers.sort_unstable();
            let is_told_once = numbers.is_sorted_by(|a, b| a < b);
            if is_told_once { Ok(GroupChanges::Many(done)) } else { Err(DecodeError::Malformed) }
        }
        (None, true) => Ok(GroupChanges::Many(Vec::new())),
        (None, false) => Ok(GroupChanges::Rewritten(carried)),
        (Some(_), false) => Err(DecodeError::Malformed),
    }
}

impl GroupChange {
    fn add(&mut self, link: u32, what: &SectionBody<'_>, bytes: &[u8]) -> Result<(), DecodeError> {
        let is_first = self.created.is_none() && self.changes.is_empty();
        if self.is_destroyed || link != self.link {
            return Err(DecodeError::Malformed);
        }
        match what {
            // Group 0 is never created and never destroyed.
            SectionBody::Create(created) if is_first && self.number > 0 => {
                self.created = Some(Box::new(*created));
            }
            SectionBody::Destroy if self.number > 0 => self.is_destroyed = true,
            SectionBody::Log(section) => {
                let change = change_of(section, bytes)?;
                self.changes.push(change.ok_or(DecodeError::Malformed)?);
            }
            _ => return Err(DecodeError::Malformed),
        }
        Ok(())
    }
}
