//! What a ledger records about a range of entries.

use crate::{
    assess::site::Site,
    batch::{change::AppendedRun, lone::LoneEntry},
    entry::{EntryId, Index, Term},
    layout::SegmentId,
};

/// The term and tag of readable entries whose ids are not known. No entry can have them.
pub(super) const UNKNOWN_ID: (Term, u64) = (Term::MAX, u64::MAX);

/// Where the payloads of a range of entries are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryLocation {
    pub(crate) segment: SegmentId,
    /// The offset of the batch at which reading starts. The entries are in that batch and the
    /// following ones, with no unreadable bytes in between. If the range comes from an index file,
    /// this is the start of the segment, and only the file's rows exclude truncated entries.
    pub(crate) offset: u64,
    /// The kind of section that holds the payloads.
    pub(crate) origin: Origin,
}

impl EntryLocation {
    pub(crate) const fn site(&self) -> Site {
        Site { segment: self.segment, offset: self.offset }
    }
}

/// The operation that wrote a payload to its current location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The original append.
    Append,
    /// A refill, which replaced a corrupt payload.
    Refill,
    /// A rewrite from an older segment. The entire range is in that one batch.
    Rewrite,
    /// The original append of one entry, which only the index file locates in its damaged batch.
    Lone(LoneEntry),
}

/// What is known about a range of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryStatus {
    /// The ids are known and the payloads are readable.
    Intact { term: Term, tag: u64, location: EntryLocation },
    /// A single entry whose payload is corrupt. Its id is known, and usually the CRC of its
    /// plaintext.
    BadPayload { term: Term, tag: u64, crc: Option<u32>, location: EntryLocation },
    /// The entries existed, but nothing else is known about them.
    Missing,
}

impl EntryStatus {
    pub(crate) fn id(&self, index: Index) -> Option<EntryId> {
        match *self {
            Self::Intact { term, tag, .. } | Self::BadPayload { term, tag, .. } => {
                ((term, tag) != UNKNOWN_ID).then_some(EntryId { index, term, tag })
            }
            Self::Missing => None,
        }
    }

    pub(crate) const fn location(&self) -> Option<EntryLocation> {
        match *self {
            Self::Intact { location, .. } | Self::BadPayload { location, .. } => Some(location),
            Self::Missing => None,
        }
    }
}

/// The payload bytes of some number of entries. It gives the average for any part of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PayloadSize {
    pub(super) bytes: u64,
    pub(super) count: u64,
    /// The ranges with other ids that were absorbed.
    absorbed: u64,
}

impl PayloadSize {
    pub(super) const fn new(bytes: u64, count: u64) -> Self {
        Self { bytes, count, absorbed: 0 }
    }
}

/// An inclusive range of entries with the same status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryRange {
    pub(crate) first: Index,
    pub(crate) last: Index,
    pub(crate) status: EntryStatus,
    /// The segment to which the entries were appended or last rewritten, or the gap in which they
    /// were lost. A refill does not change it, because an open still needs that segment's index.
    pub(crate) home: Site,
    pub(super) size: PayloadSize,
}

impl EntryRange {
    /// Returns the entries of `run`, which were appended or rewritten to `location`.
    pub(super) fn stored(run: &AppendedRun, location: EntryLocation) -> Self {
        let EntryId { index: first, term, tag } = run.first;
        let status = EntryStatus::Intact { term, tag, location };
        let size = PayloadSize::new(run.bytes, run.count);
        Self { first, last: run.last().index, status, home: Site::of(location.segment), size }
    }

    pub(super) fn missing(first: Index, last: Index, home: Site) -> Self {
        Self { first, last, status: EntryStatus::Missing, home, size: PayloadSize::default() }
    }

    pub(crate) const fn is_intact(&self) -> bool {
        matches!(self.status, EntryStatus::Intact { .. })
    }

    pub(crate) const fn is_lone(&self) -> bool {
        matches!(self.status.location(), Some(EntryLocation { origin: Origin::Lone(_), .. }))
    }

    /// Returns the entries `first..=last` of this range.
    pub(crate) const fn part(&self, first: Index, last: Index) -> Self {
        Self { first, last, ..*self }
    }

    /// Returns the number of entries.
    pub(crate) const fn count(&self) -> u64 {
        (self.last - self.first).saturating_add(1)
    }

    /// Estimates the total size of the payloads.
    pub(crate) fn bytes(&self) -> u64 {
        self.share_of(self.size.bytes)
    }

    /// Estimates the changes of term or tag, including one at the start.
    pub(crate) fn change_count(&self) -> u64 {
        self.share_of(self.size.absorbed).saturating_add(1)
    }

    /// The part of a total in `size` that belongs to the remaining entries.
    fn share_of(&self, total: u64) -> u64 {
        let part =
            u128::from(total) * u128::from(self.count()) / u128::from(self.size.count.max(1));
        u64::try_from(part).unwrap_or(u64::MAX)
    }

    /// Returns whether the entry `id`, appended to `segment`, can extend this range.
    pub(super) fn continues_with(&self, id: EntryId, segment: SegmentId) -> bool {
        let EntryStatus::Intact { location, .. } = self.status else { return false };
        (location.segment, location.origin) == (segment, Origin::Append)
            && self.status.id(self.last + 1) == Some(id)
    }

    /// Adds the entries up to `last`, which have this size.
    pub(super) fn extend(&mut self, last: Index, size: PayloadSize) {
        self.last = last;
        self.size.bytes = self.size.bytes.saturating_add(size.bytes);
        self.size.count = self.size.count.saturating_add(size.count);
    }

    /// Adds the range `next` and forgets the ids of both, if that loses nothing else of a summary.
    pub(super) fn absorb(&mut self, next: &Self) -> bool {
        let EntryStatus::Intact { location, .. } = self.status else { return false };
        let EntryStatus::Intact { location: other, .. } = next.status else { return false };
        let is_alike = other.segment == location.segment && next.is_lone() == self.is_lone();
        if !is_alike || next.home != self.home {
            return false;
        }
        let absorbed = self.change_count().saturating_add(next.change_count() - 1);
        self.size = PayloadSize { bytes: self.bytes(), count: self.count(), absorbed };
        self.extend(next.last, PayloadSize::new(next.bytes(), next.count()));
        let (term, tag) = UNKNOWN_ID;
        self.status = EntryStatus::Intact { term, tag, location };
        true
    }
}
