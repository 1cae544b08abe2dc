//! What is known of each entry of the window after a replay that went on past damage. Pure.
//!
//! ```text
//!   11..16 held (segment 2)   17 bad (id and CRC known)   18..20 missing   21..22 held (segment 3)
//! ```
//!
//! Above: `salvage`, which feeds it batch by batch from the oldest segment on. Below: nothing.
//! INVARIANT: the pieces cover `first..next` without a hole and without an overlap, in order.
//! INVARIANT (doubt): a batch that is lost may have truncated what stands before it. Such entries are
//! doubtful until something later confirms them, and a doubtful entry is never called whole.
//! What confirms: the commit index as of then (committed entries are never truncated); a later entry,
//! or a later term of the hard state, of the same term (an entry is only replaced by a leader of a
//! newer term, and by Log Matching an entry vouches for all before it).

use crate::{
    batch::{
        change::{AppendedRun, Change},
        state::LogState,
    },
    entry::{EntryId, Index, Term},
    layout::SegmentId,
};

/// Where the bytes of entries stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryLocation {
    pub(crate) segment: SegmentId,
    /// The batch of the first of them; the others follow without a hole.
    pub(crate) offset: u64,
    /// Which section of the batch holds the bytes.
    pub(crate) origin: Origin,
}

/// How bytes came to where they stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// With the batch that brought the entry.
    Append,
    /// With a refill.
    Refill,
    /// Carried from an older segment. All of the piece stands in that batch.
    Rewrite,
}

/// What is known of a stretch of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryStatus {
    /// Ids and bytes.
    Intact { term: Term, tag: u64, spot: EntryLocation },
    /// The id and the checksum of one entry; its bytes are bad.
    BadPayload { term: Term, tag: u64, crc: u32 },
    /// That they existed.
    Missing,
}

impl EntryStatus {
    pub(crate) fn id(&self, index: Index) -> Option<EntryId> {
        match *self {
            Self::Intact { term, tag, .. } | Self::BadPayload { term, tag, .. } => {
                Some(EntryId { index, term, tag })
            }
            Self::Missing => None,
        }
    }
}

/// Consecutive entries of which the same is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryRange {
    pub(crate) first: Index,
    pub(crate) last: Index,
    pub(crate) status: EntryStatus,
}

impl EntryRange {
    pub(crate) fn is_intact(&self) -> bool {
        matches!(self.status, EntryStatus::Intact { .. })
    }
}

/// Entries from `low` (included) to `high` (excluded) may have been replaced by one lost batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SuspectRange {
    low: Index,
    high: Index,
}

/// The window as far as it is known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// Everything that is not entries.
    pub(crate) state: LogState,
    pub(crate) ranges: Vec<EntryRange>,
    doubts: Vec<SuspectRange>,
    /// Behind damage: where the entries go on is not known.
    pub(crate) lost: bool,
    /// Where the window begins is not known yet.
    pub(crate) start_unknown: bool,
    /// The next entries begin a new piece.
    broken: bool,
    /// The commit index as it was before the first gap, if there is one.
    pub(crate) before_gap: Option<Index>,
}

impl Ledger {
    /// Before anything is known.
    pub(crate) fn unknown() -> Self {
        Self { start_unknown: true, ..Self::default() }
    }

    /// Neither a State nor an entry is left to say where the log stood: it is an empty one whose end is lost.
    pub(crate) fn reset_as_lost(&mut self) {
        (self.start_unknown, self.lost) = (false, true);
        (self.state.first, self.state.next) = (1, 1);
    }

    /// What is known of an entry of the window.
    pub(crate) fn range_at(&self, index: Index) -> Option<&EntryRange> {
        let at = self.ranges.partition_point(|piece| piece.last < index);
        self.ranges.get(at).filter(|piece| piece.first <= index)
    }

    pub(crate) fn id(&self, index: Index) -> Option<EntryId> {
        self.range_at(index)?.status.id(index)
    }

    /// Applies what a batch does. False where it does not fit what came before.
    pub(crate) fn replay(&mut self, changes: &[Change], segment: SegmentId, offset: u64) -> bool {
        let mut fits = true;
        for change in changes {
            let mut before = None;
            match change {
                Change::Entries(run) => {
                    fits &=
                        self.append(run, EntryLocation { segment, offset, origin: Origin::Append });
                    continue;
                }
                Change::Truncate(from) => {
                    if std::mem::take(&mut self.lost) {
                        self.meet(*from);
                    }
                    self.truncate(*from);
                    continue;
                }
                Change::Trim(to, prev) => {
                    before = prev.or_else(|| to.checked_sub(1).and_then(|at| self.id(at)));
                    self.trim(*to);
                }
                Change::Reset(..) => {
                    self.ranges.clear();
                    self.doubts.clear();
                    (self.lost, self.start_unknown) = (false, false);
                }
                Change::Refill(id) => {
                    let spot = EntryLocation { segment, offset, origin: Origin::Refill };
                    let known = EntryStatus::Intact { term: id.term, tag: id.tag, spot };
                    fits &= self.replace(*id, known);
                }
                Change::HardState(hs) => self.confirm_term(hs.term),
                Change::Meta(..) | Change::Mark(_) | Change::AcknowledgeLoss => {}
            }
            self.state.apply(change, before);
        }
        fits
    }

    /// The bytes of an entry that a batch brought or refilled are bad.
    pub(crate) fn mark_bad_payload(&mut self, id: EntryId, crc: u32) {
        let _ = self.replace(id, EntryStatus::BadPayload { term: id.term, tag: id.tag, crc });
    }

    fn append(&mut self, run: &AppendedRun, spot: EntryLocation) -> bool {
        let from = run.first.index;
        let mut fits = true;
        if std::mem::take(&mut self.start_unknown) {
            (self.state.first, self.state.next) = (from, from);
        }
        if from != self.state.next {
            fits = self.lost;
            if !fits {
                self.add_gap();
            }
            self.meet(from);
        }
        self.lost = false;
        self.confirm_term(run.first.term);
        let (term, tag) = (run.first.term, run.first.tag);
        let last = run.last();
        let goes_on = !std::mem::take(&mut self.broken)
            && matches!(self.ranges.last(), Some(EntryRange {
                last, status: EntryStatus::Intact { term: t, tag: g, spot: s }, ..
            }) if (*last + 1, *t, *g, s.segment, s.origin)
                == (from, term, tag, spot.segment, Origin::Append));
        match self.ranges.last_mut().filter(|_| goes_on) {
            Some(piece) => piece.last = last.index,
            None => {
                let known = EntryStatus::Intact { term, tag, spot };
                self.ranges.push(EntryRange { first: from, last: last.index, status: known });
            }
        }
        self.state.apply(&Change::Entries(*run), None);
        fits
    }

    /// The entries go on at `next`, whatever was known so far: those between are missing, those
    /// beyond were dropped by a lost batch.
    fn meet(&mut self, next: Index) {
        if next < self.state.next {
            self.truncate(next);
        } else if next > self.state.next {
            let (first, last) = (self.state.next, next - 1);
            self.ranges.push(EntryRange { first, last, status: EntryStatus::Missing });
            self.state.next = next;
            self.state.last = None;
        }
        self.broken = true;
    }

    fn truncate(&mut self, from: Index) {
        self.broken = true;
        if from >= self.state.next {
            return;
        }
        self.ranges.retain(|piece| piece.first < from);
        if let Some(piece) = self.ranges.last_mut() {
            piece.last = piece.last.min(from.saturating_sub(1));
        }
        let from = from.max(self.state.first);
        let last = from.checked_sub(1).and_then(|index| self.id(index));
        self.state.apply(&Change::Truncate(from), last);
        self.settle();
    }

    fn trim(&mut self, to: Index) {
        self.ranges.retain(|piece| piece.last >= to);
        if let Some(piece) = self.ranges.first_mut() {
            piece.first = piece.first.max(to);
        }
        self.doubts.iter_mut().for_each(|doubt| doubt.low = doubt.low.max(to));
        self.start_unknown = false;
        self.settle();
    }

    /// Doubt that concerns no entry any more is none.
    fn settle(&mut self) {
        let next = self.state.next;
        self.doubts.retain_mut(|doubt| {
            doubt.high = doubt.high.min(next);
            doubt.low < doubt.high
        });
    }

    /// Puts something else in the place of one entry, if it is the one that stands there.
    fn replace(&mut self, id: EntryId, known: EntryStatus) -> bool {
        self.broken = true;
        let at = self.range_at(id.index);
        if at.is_none_or(|piece| piece.status.id(id.index).is_some_and(|found| found != id)) {
            return false;
        }
        self.put(EntryRange { first: id.index, last: id.index, status: known });
        true
    }

    /// Entries of the window were carried to another place: only that one counts from now on.
    pub(crate) fn record_rewrite(&mut self, run: &AppendedRun, segment: SegmentId, offset: u64) {
        let LogState { first, next, .. } = self.state;
        let (from, to) = (run.first.index.max(first), run.last().index.min(next.saturating_sub(1)));
        if from <= to && first < next {
            self.broken = true;
            let (term, tag) = (run.first.term, run.first.tag);
            let known = EntryStatus::Intact {
                term,
                tag,
                spot: EntryLocation { segment, offset, origin: Origin::Rewrite },
            };
            self.put(EntryRange { first: from, last: to, status: known });
        }
    }

    /// Puts a piece in the place of what is known of its entries, which lie in the window.
    fn put(&mut self, new: EntryRange) {
        let from = self.ranges.partition_point(|piece| piece.last < new.first);
        let to = self.ranges.partition_point(|piece| piece.first <= new.last);
        let before = self.ranges.get(from).filter(|piece| piece.first < new.first);
        let before = before.map(|piece| EntryRange { last: new.first - 1, ..*piece });
        let after = to.checked_sub(1).and_then(|last| self.ranges.get(last));
        let after = after.filter(|piece| piece.last > new.last);
        let after = after.map(|piece| EntryRange { first: new.last + 1, ..*piece });
        let parts = before.into_iter().chain([new]).chain(after);
        self.ranges.splice(from..to.max(from), parts.collect::<Vec<_>>());
    }

    /// Batches are lost here.
    pub(crate) fn add_gap(&mut self) {
        (self.lost, self.broken) = (true, true);
        self.before_gap.get_or_insert(self.state.hard_state.commit);
        let (low, high) = (self.state.first_uncommitted(), self.state.next);
        self.doubts.push(SuspectRange { low, high });
        self.settle();
    }

    /// Something was skipped that changed nothing: the next entries begin a new piece.
    pub(crate) fn end_range(&mut self) {
        self.broken = true;
    }

    /// The log held this entry, says something later: so nothing up to it was dropped.
    fn confirm(&mut self, id: EntryId) {
        if self.id(id.index) == Some(id) {
            for doubt in self.doubts.iter_mut().filter(|doubt| id.index < doubt.high) {
                doubt.low = doubt.low.max(id.index + 1);
            }
            self.settle();
        }
        self.confirm_term(id.term);
    }

    /// The hard state, or an entry that comes later, has this term: entries of it were not replaced.
    pub(crate) fn confirm_term(&mut self, term: Term) {
        if term == 0 {
            return;
        }
        for at in 0..self.doubts.len() {
            let SuspectRange { low, high } = self.doubts[at];
            let newest = self.ranges.iter().rev().find_map(|piece| {
                let last = piece.last.min(high - 1);
                let inside = piece.first < high && last >= low;
                let same = piece.status.id(last).is_some_and(|id| id.term == term);
                (inside && same).then_some(last)
            });
            if let Some(last) = newest {
                self.doubts[at].low = last + 1;
            }
        }
        self.settle();
    }

    /// The State that begins a segment says how the log stood: what is known is held against it.
    /// False where the two differ and no damage explains it.
    pub(crate) fn reconcile(&mut self, said: &LogState) -> bool {
        let mut fits = true;
        let other = said.first < self.state.first || said.first >= self.state.next;
        if std::mem::take(&mut self.start_unknown) || other {
            fits = self.lost || self.ranges.is_empty();
            self.ranges.clear();
            self.doubts.clear();
            (self.state.first, self.state.next) = (said.first, said.first);
            self.lost |= fits;
        }
        self.trim(said.first);
        if said.next != self.state.next {
            fits &= self.lost;
            self.meet(said.next);
        }
        if let Some(last) = said.last {
            self.confirm(last);
        }
        self.confirm_term(said.hard_state.term);
        self.state = said.clone();
        self.lost = false;
        self.settle();
        fits
    }

    /// Whether more is wrong than the bytes of single entries.
    pub(crate) fn is_broken(&self) -> bool {
        let misses = |piece: &EntryRange| matches!(piece.status, EntryStatus::Missing);
        self.lost || !self.doubts.is_empty() || self.ranges.iter().any(misses)
    }

    /// Whether a lost batch may have replaced the entry.
    pub(crate) fn may_be_replaced(&self, index: Index) -> bool {
        self.doubts.iter().any(|doubt| (doubt.low..doubt.high).contains(&index))
    }

    /// The last index, from `at` on, of which as much is known as of `at`.
    pub(crate) fn same_status_until(&self, at: Index) -> Index {
        let piece = self.ranges.partition_point(|piece| piece.last < at);
        let end = match self.ranges.get(piece) {
            Some(piece) if piece.first <= at => piece.last,
            Some(piece) => piece.first - 1,
            None => Index::MAX - 1,
        };
        let edges = self.doubts.iter().flat_map(|doubt| [doubt.low, doubt.high]);
        edges.filter(|&edge| edge > at).fold(end, |end, edge| end.min(edge - 1))
    }

    /// The first index that is not whole: bad, missing or doubtful; `next` where all are.
    pub(crate) fn first_unusable(&self) -> Index {
        let bad = self.ranges.iter().find(|piece| !piece.is_intact());
        let bad = bad.map_or(self.state.next, |piece| piece.first);
        self.doubts.iter().fold(bad, |low, doubt| low.min(doubt.low))
    }
}

#[cfg(test)]
mod tests;
