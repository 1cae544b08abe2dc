//! The *ledger* records the status of every entry (intact, corrupt payload or missing) while a
//! damaged log is replayed.
//!
//! ```text
//! 11..16 intact   17 bad payload (id and CRC known)   18..20 missing   21..22 intact
//! ```
//!
//! `replay` feeds the ledger batch by batch, starting at the oldest segment. There is no I/O here.
//!
//! INVARIANT: `ranges` is sorted and covers every index in `first..next` exactly once, whatever
//! records are replayed.
//!
//! INVARIANT: a lost batch may have truncated the entries before it. Those entries are *suspect*,
//! and are not usable until one of the following confirms them:
//!
//! - The commit index at the time of the gap. Only a repair drops committed entries, and it removes
//!   them from the chain or records that in two segments.
//! - A later entry or hard state of the same leader. Only a newer leader replaces entries, and by
//!   Log Matching a confirmed entry confirms all entries before it. Except under raft-rs, tags may
//!   tell the leaders of one term apart, so a hard state confirms only entries without a tag.

mod accept;
mod listings;
mod lost_removals;
mod range;
mod rewrites;
mod snapshots;
mod trimmed;

use std::ops::Range;

use self::range::PayloadSize;
pub(crate) use self::range::{EntryLocation, EntryRange, EntryStatus, Origin};
use crate::{
    assess::site::Site,
    batch::{
        change::{AppendedRun, Change},
        slots::Slots,
        state::LogState,
    },
    entry::LogId,
    entry::{EntryId, Index, Term},
    envelope::Codec,
    layout::SegmentId,
};

/// A summary keeps the ids of at least this many of the newest ranges.
const EXACT_RANGES: usize = 2048;

/// The entries `low..high`, which the lost batches of one gap may have replaced.
#[derive(Clone, Debug, Default)]
struct SuspectRange {
    low: Index,
    high: Index,
    /// The slots at the gap. `None` for rewritten entries, which the log may not have held together.
    slots: Option<Slots>,
    /// The entries are known to continue the log's snapshots up to this index.
    continues: Option<Index>,
}

/// The reconstructed state of a log and the status of each of its entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// The index range, hard state, slots and snapshot mark.
    pub(crate) state: LogState,
    pub(crate) ranges: Vec<EntryRange>,
    suspects: Vec<SuspectRange>,
    /// Batches were lost, and no later record has yet shown the next index.
    pub(crate) is_end_lost: bool,
    /// The first index is not known yet.
    pub(crate) start_unknown: bool,
    /// The next append must start a new range instead of extending the last one.
    start_new_range: bool,
    /// The commit index that the log had when the replay reached the first gap, or `None` if there
    /// was no gap.
    pub(crate) commit_before_gap: Option<Index>,
    /// The log had no entry at a gap, and no later State shows where it starts.
    pub(crate) may_lack_reset: bool,
    /// The lowest index from which the log was truncated after a gap.
    pub(crate) replaced_from: Option<Index>,
    /// The gap in which entries that turn out to be missing were lost.
    pub(super) last_gap: Site,
    /// The last entry before the oldest State that was read.
    last_before_chain: Option<EntryId>,
    /// The length of the longest gap, if the gaps are in the single-log format.
    lost_len_max: Option<u64>,
    /// The number of ranges that [`Self::summarize`] last left.
    summarized_len: usize,
    trimmed: trimmed::TrimmedEntries,
    /// The codec and the id with which the slots are decoded.
    codec: Codec,
    log_id: LogId,
}

impl Ledger {
    /// Returns a ledger whose first index is not known yet.
    pub(crate) fn unknown() -> Self {
        Self { start_unknown: true, ..Self::default() }
    }

    /// Lets the ledger decode the slots of the log with this id.
    pub(crate) fn with_codec(self, codec: &Codec, log_id: LogId) -> Self {
        Self { codec: codec.clone(), log_id, ..self }
    }

    /// Makes this an empty log that starts at `first` and may have lost any number of entries. Used
    /// if neither a State nor an entry survives.
    pub(crate) fn reset_as_lost(&mut self, first: Index) {
        self.start_at(first);
        self.is_end_lost = true;
    }

    /// Makes this an empty log that starts at `first`. Even a log with an unknown start can have a
    /// range, because a truncation shows that entries are missing.
    fn start_at(&mut self, first: Index) {
        self.start_unknown = false;
        self.ranges.clear();
        self.state.first = first;
        self.state.next = first;
    }

    /// Moves the start of the log down to `first`. The entries in between are missing.
    pub(crate) fn lower_start_to(&mut self, first: Index) {
        if first < self.state.first {
            let last = self.state.first - 1;
            self.ranges.insert(0, EntryRange::missing(first, last, Site::default()));
            self.state.first = first;
        }
    }

    /// Moves the start of the log up to `first`. The id of the entry before it is not known.
    pub(crate) fn raise_start_to(&mut self, first: Index) {
        debug_assert!(self.state.first < first, "the log already starts at {}", self.state.first);
        self.trim(first);
        self.state.apply(&Change::Trim(first, None), None);
        self.assert_bounds();
    }

    /// Returns the range that contains `index`.
    pub(crate) fn range_at(&self, index: Index) -> Option<&EntryRange> {
        let at = self.ranges.partition_point(|range| range.last < index);
        self.ranges.get(at).filter(|range| range.first <= index)
    }

    /// Returns the part of each range that lies within `indexes`.
    pub(crate) fn parts(&self, indexes: Range<Index>) -> impl Iterator<Item = EntryRange> {
        let Range { start, end } = indexes;
        let from = self.ranges.partition_point(|range| range.last < start);
        let ranges = self.ranges[from..].iter().take_while(move |it| it.first.max(start) < end);
        ranges.map(move |it| it.part(it.first.max(start), it.last.min(end - 1)))
    }

    pub(crate) fn id(&self, index: Index) -> Option<EntryId> {
        self.range_at(index)?.status.id(index)
    }

    /// Returns the status of the entry at `index`. A suspect entry counts as missing.
    fn certain_status(&self, index: Index) -> EntryStatus {
        let range = self.range_at(index).filter(|_| !self.may_be_replaced(index));
        range.map_or(EntryStatus::Missing, |range| range.status)
    }

    /// Returns the id of the entry at `index`, unless a lost batch may have replaced that entry.
    pub(crate) fn certain_id(&self, index: Index) -> Option<EntryId> {
        self.certain_status(index).id(index)
    }

    /// Returns ranges that cover the log from `from` to its end. Suspect entries count as missing.
    pub(crate) fn certain_ranges(&self, from: Index) -> impl Iterator<Item = EntryRange> {
        let range_from = |first: Index| {
            let last = self.same_status_until(first);
            let status = self.certain_status(first);
            debug_assert!(
                first >= self.state.next || self.certain_status(last) == status,
                "entries {first}..={last} do not all have the status {status:?}"
            );
            Some(EntryRange { first, last, status, ..*self.range_at(first)? })
        };
        let first = range_from(from.max(self.state.first));
        std::iter::successors(first, move |range| range_from(range.last.checked_add(1)?))
    }

    /// Returns whether the entry at `index` is intact and not suspect.
    pub(crate) fn is_usable(&self, index: Index) -> bool {
        matches!(self.certain_status(index), EntryStatus::Intact { .. })
    }

    /// Returns whether all entries in `first..=last` are intact and not suspect.
    pub(crate) fn are_usable(&self, first: Index, last: Index) -> bool {
        let from = self.ranges.partition_point(|range| range.last < first);
        let mut ranges = self.ranges[from..].iter().take_while(|range| range.first <= last);
        (self.state.first <= first && last < self.state.next)
            && ranges.all(EntryRange::is_intact)
            && self.suspects.iter().all(|suspect| suspect.high <= first || last < suspect.low)
    }

    /// Applies the changes of one batch. Returns false if they are inconsistent with the ledger.
    pub(crate) fn replay(&mut self, changes: &[Change], segment: SegmentId, offset: u64) -> bool {
        let mut is_consistent = true;
        for change in changes {
            let mut before = None;
            match change {
                Change::Entries(run) => {
                    is_consistent &=
                        self.append(run, EntryLocation { segment, offset, origin: Origin::Append });
                    continue;
                }
                Change::Truncate(from) => {
                    if std::mem::take(&mut self.is_end_lost) {
                        self.move_end_to(*from);
                    }
                    self.truncate(*from);
                    continue;
                }
                Change::Trim(to, prev) => {
                    self.confirm_covered(*prev);
                    before = prev.or_else(|| to.checked_sub(1).and_then(|at| self.id(at)));
                    self.trim(*to);
                }
                Change::Reset(..) => {
                    self.ranges.clear();
                    self.suspects.clear();
                    self.replaced_from = self.commit_before_gap.map(|_| 0);
                    self.is_end_lost = false;
                    self.start_unknown = false;
                }
                Change::Refill(id) => is_consistent &= self.refill(*id, segment, offset),
                Change::HardState(hs) => self.confirm_term(hs.term),
                Change::Mark(mark) => self.confirm_covered(Some(mark.id)),
                Change::Meta(..) | Change::AcknowledgeLoss => {}
            }
            self.state.apply(change, before);
        }
        self.assert_bounds();
        is_consistent
    }

    fn refill(&mut self, id: EntryId, segment: SegmentId, offset: u64) -> bool {
        let location = EntryLocation { segment, offset, origin: Origin::Refill };
        self.replace(id, EntryStatus::Intact { term: id.term, tag: id.tag, location })
    }

    /// Records that the payload which was written to `location` is corrupt.
    pub(crate) fn mark_bad_payload(
        &mut self,
        id: EntryId,
        crc: Option<u32>,
        location: EntryLocation,
    ) {
        // If the entry was trimmed or replaced, the damage does not matter.
        let _ =
            self.replace(id, EntryStatus::BadPayload { term: id.term, tag: id.tag, crc, location });
    }

    /// Returns the entries whose payloads are corrupt.
    pub(crate) fn faulty_entries(&self) -> impl Iterator<Item = (EntryId, EntryLocation)> {
        let faulty = self.ranges.iter().filter(|range| !range.is_intact());
        faulty.filter_map(|range| range.status.id(range.first).zip(range.status.location()))
    }

    /// Returns whether one of `indexes` is live, not lone, and not written again after `segment`.
    pub(super) fn has_written_by(&self, indexes: Range<Index>, segment: SegmentId) -> bool {
        let written_in = |range: &EntryRange| {
            range.status.location().map_or(range.home.segment, |it| it.segment)
        };
        self.parts(indexes).any(|range| written_in(&range) <= segment && !range.is_lone())
    }

    /// Joins old ranges that differ only in their ids, so that their number does not grow with the
    /// number of entries.
    pub(super) fn summarize(&mut self) {
        self.forget_trimmed();
        if self.ranges.len() < 2 * self.summarized_len.max(EXACT_RANGES) {
            return;
        }
        let exact = self.ranges.split_off(self.ranges.len() - EXACT_RANGES);
        self.ranges.dedup_by(|next, range| range.absorb(next));
        self.ranges.extend(exact);
        self.summarized_len = self.ranges.len();
    }

    fn append(&mut self, run: &AppendedRun, location: EntryLocation) -> bool {
        let from = run.first.index;
        let mut is_consistent = true;
        if self.start_unknown {
            self.start_at(from);
        }
        if from < self.state.first {
            // A lost batch reset the log, so its start can only be inferred from this append.
            self.state.prev = None;
        }
        if from != self.state.next {
            is_consistent = self.is_end_lost;
            if !is_consistent {
                self.add_gap();
            }
            self.move_end_to(from);
        }
        self.is_end_lost = false;
        self.confirm_leader(run.first);
        let may_extend = !std::mem::take(&mut self.start_new_range);
        match self.ranges.last_mut() {
            Some(range) if may_extend && range.continues_with(run.first, location.segment) => {
                range.extend(run.last().index, PayloadSize::new(run.bytes, run.count));
            }
            _ => self.ranges.push(EntryRange::stored(run, location)),
        }
        self.state.apply(&Change::Entries(*run), None);
        is_consistent
    }

    /// Moves the end of the log to `next`. If that is higher, the entries in between are missing.
    /// If it is lower, a lost batch truncated the log.
    fn move_end_to(&mut self, next: Index) {
        if next < self.state.next {
            self.truncate(next);
        } else if next > self.state.next {
            self.ranges.push(EntryRange::missing(self.state.next, next - 1, self.last_gap));
            self.state.next = next;
            self.state.last = None;
        }
        self.start_new_range = true;
    }

    /// Drops the entries from `from` on. Unlike a replayed truncation, this does not show where the
    /// log ends, so it can repeat a lost one.
    pub(crate) fn truncate(&mut self, from: Index) {
        self.start_new_range = true;
        if from >= self.state.next {
            return;
        }
        if self.commit_before_gap.is_some() {
            self.replaced_from = Some(self.replaced_from.map_or(from, |lowest| lowest.min(from)));
        }
        self.ranges.truncate(self.ranges.partition_point(|range| range.first < from));
        if let Some(range) = self.ranges.last_mut() {
            range.last = range.last.min(from.saturating_sub(1));
        }
        if self.state.prev.is_none() {
            // Without a State, the first index was only inferred from the first append.
            self.state.first = self.state.first.min(from);
        }
        let from = from.max(self.state.first);
        let last = from.checked_sub(1).and_then(|index| self.id(index));
        self.state.apply(&Change::Truncate(from), last);
        self.prune_suspects();
    }

    fn trim(&mut self, to: Index) {
        // An inferred first index can be too high.
        self.lower_start_to(to);
        self.remember_trimmed(to);
        self.ranges.drain(..self.ranges.partition_point(|range| range.last < to));
        if let Some(range) = self.ranges.first_mut() {
            range.first = range.first.max(to);
        }
        for suspect in &mut self.suspects {
            suspect.low = suspect.low.max(to);
        }
        // A trim shows where the log starts, but not where it ends.
        self.is_end_lost |= std::mem::take(&mut self.start_unknown);
        self.prune_suspects();
    }

    /// Clamps the suspect ranges to the end of the log and drops the empty ones.
    fn prune_suspects(&mut self) {
        let next = self.state.next;
        self.suspects.retain_mut(|suspect| {
            suspect.high = suspect.high.min(next);
            suspect.low < suspect.high
        });
    }

    /// Sets the status of the entry `id`. Returns false if its index is out of range or holds a
    /// different entry.
    fn replace(&mut self, id: EntryId, status: EntryStatus) -> bool {
        self.start_new_range = true;
        let fits = |range: &EntryRange| range.status.id(id.index).is_none_or(|found| found == id);
        let Some(old) = self.range_at(id.index).copied().filter(fits) else { return false };
        let rewrite = status.location().filter(|location| location.origin == Origin::Rewrite);
        let home = rewrite.map_or(old.home, |location| Site::of(location.segment));
        self.put(EntryRange { first: id.index, last: id.index, status, home, ..old });
        true
    }

    /// Inserts `new`, splitting the ranges it overlaps. It must lie within the log's index range.
    fn put(&mut self, new: EntryRange) {
        let LogState { first, next, .. } = self.state;
        debug_assert!(first <= new.first && new.last < next, "{new:?} is not in {first}..{next}");
        let from = self.ranges.partition_point(|range| range.last < new.first);
        let to = self.ranges.partition_point(|range| range.first <= new.last).max(from);
        let old = &self.ranges[from..to];
        let before = old.first().filter(|range| range.first < new.first);
        let before = before.map(|range| range.part(range.first, new.first - 1));
        let after = old.last().filter(|range| range.last > new.last);
        let after = after.map(|range| range.part(new.last + 1, range.last));
        self.ranges.splice(from..to, before.into_iter().chain([new]).chain(after));
    }

    /// Records that batches were lost at this point, which makes all uncommitted entries suspect.
    pub(crate) fn add_gap(&mut self) {
        self.add_indexed_gap();
        let low = self.state.first_uncommitted();
        let high = self.state.next;
        let continues = self.state.mark.map(|mark| mark.id.index);
        let slots = Some(self.state.slots.clone());
        self.suspects.push(SuspectRange { low, high, slots, continues });
        self.may_lack_reset |= self.ranges.is_empty();
        self.prune_suspects();
    }

    /// Records that batches were lost, but makes no entry suspect. The caller learns from an index
    /// file which entries they appended or replaced, and passes those to [`Self::mark_missing`].
    pub(crate) fn add_indexed_gap(&mut self) {
        self.is_end_lost = true;
        self.start_new_range = true;
        self.commit_before_gap.get_or_insert(self.state.hard_state.commit);
    }

    /// Marks the entries in `indexes` as missing, as far as the log has them.
    pub(crate) fn mark_missing(&mut self, indexes: Range<Index>) {
        let first = indexes.start.max(self.state.first);
        let end = indexes.end.min(self.state.next);
        if first < end {
            self.put(EntryRange::missing(first, end - 1, self.last_gap));
        }
    }

    /// Starts a new range at the next append, after skipping bytes that held no changes.
    pub(crate) fn end_range(&mut self) {
        self.start_new_range = true;
    }

    /// Confirms the entries up to `id`, which no lost batch has replaced, if the log has that entry.
    pub(crate) fn confirm_through(&mut self, id: EntryId) {
        if self.id(id.index) == Some(id) {
            for suspect in self.suspects.iter_mut().filter(|suspect| id.index < suspect.high) {
                suspect.low = suspect.low.max(id.index + 1);
            }
            self.prune_suspects();
        }
    }

    /// Records that a later hard state has this term.
    pub(crate) fn confirm_term(&mut self, term: Term) {
        self.confirm_leader(EntryId::new(0, term));
    }

    /// Confirms the entries of the leader that created `later`, because no other has followed it.
    pub(crate) fn confirm_leader(&mut self, later: EntryId) {
        if later.term == 0 {
            return;
        }
        for at in 0..self.suspects.len() {
            let SuspectRange { low, high, .. } = self.suspects[at];
            debug_assert!(low < high, "the suspect range {low}..{high} is empty");
            let ids = self.parts(low..high).filter_map(|range| range.status.id(range.last));
            let newest = ids.filter(|id| self.have_same_leader(*id, later)).last();
            self.suspects[at].low = newest.map_or(low, |id| id.index + 1);
        }
        self.prune_suspects();
    }

    /// Reconciles the ledger with the State batch at the start of a segment, and adopts that state.
    /// Returns false if the two differ and no earlier damage explains the difference.
    pub(crate) fn reconcile(&mut self, recorded: &LogState) -> bool {
        let mut is_consistent = true;
        self.may_lack_reset = false;
        self.confirm_covered(recorded.prev);
        self.confirm_covered(recorded.mark.map(|mark| mark.id));
        let starts_outside_range =
            recorded.first < self.state.first || recorded.first >= self.state.next;
        if self.start_unknown || starts_outside_range {
            self.last_before_chain = recorded.last;
            is_consistent = self.is_end_lost || self.ranges.is_empty();
            self.start_at(recorded.first);
            self.suspects.clear();
            self.is_end_lost |= is_consistent;
        }
        self.trim(recorded.first);
        if recorded.next != self.state.next {
            is_consistent &= self.is_end_lost;
            self.move_end_to(recorded.next);
        }
        if let Some(last) = recorded.last {
            // Without terms, an entry that replaced this one has the same id.
            if last.term > 0 {
                self.confirm_through(last);
            }
            self.confirm_leader(last);
            self.drop_replaced(last);
        }
        self.confirm_term(recorded.hard_state.term);
        self.state = recorded.clone();
        self.is_end_lost = false;
        self.prune_suspects();
        self.assert_coverage();
        is_consistent
    }

    /// Marks the last entry as missing if it is suspect, and State has another id for it.
    fn drop_replaced(&mut self, last: EntryId) {
        let is_other = self.id(last.index).is_some_and(|own| own != last);
        if is_other && self.may_be_replaced(last.index) {
            self.mark_missing(last.index..self.state.next);
            for suspect in &mut self.suspects {
                suspect.high = suspect.high.min(last.index);
            }
            self.prune_suspects();
        }
    }

    /// Returns whether the log has entries of which not even the id is known.
    pub(crate) fn has_missing(&self) -> bool {
        self.ranges.iter().any(|range| range.status == EntryStatus::Missing)
    }

    /// Returns whether lost batches may have appended or replaced entries unnoticed.
    pub(crate) fn is_uncertain(&self) -> bool {
        self.is_end_lost || !self.suspects.is_empty()
    }

    /// Returns whether a lost batch may have replaced the entry at `index`.
    fn may_be_replaced(&self, index: Index) -> bool {
        self.suspects.iter().any(|suspect| (suspect.low..suspect.high).contains(&index))
    }

    /// Returns the last index of the stretch that starts at `at` and crosses no boundary of an
    /// entry range or a suspect range. All of its entries have the same status, and either all or
    /// none of them are suspect.
    pub(crate) fn same_status_until(&self, at: Index) -> Index {
        let range = self.ranges.partition_point(|range| range.last < at);
        let end = match self.ranges.get(range) {
            Some(range) if range.first <= at => range.last,
            Some(range) => range.first - 1,
            None => Index::MAX - 1,
        };
        let edges = self.suspects.iter().flat_map(|suspect| [suspect.low, suspect.high]);
        edges.filter(|&edge| edge > at).fold(end, |end, edge| end.min(edge - 1))
    }

    /// Returns the first index that is corrupt, missing or suspect, or `next` if there is none.
    pub(crate) fn first_unusable(&self) -> Index {
        self.assert_coverage();
        let unusable = self.certain_ranges(0).find(|range| !range.is_intact());
        unusable.map_or(self.state.next, |range| range.first)
    }

    /// Asserts that the ranges start and end where the log does. Takes constant time.
    fn assert_bounds(&self) {
        let LogState { first, next, .. } = self.state;
        let ends = self.ranges.first().zip(self.ranges.last());
        debug_assert_eq!(
            ends.map_or(first..first, |(front, back)| front.first..back.last + 1),
            first..next,
            "the ranges do not span the log"
        );
    }

    /// Asserts that the ranges cover each index of the log once. Takes linear time.
    fn assert_coverage(&self) {
        self.assert_bounds();
        debug_assert_eq!(
            self.ranges.iter().find(|range| range.first > range.last),
            None,
            "a range is empty"
        );
        debug_assert_eq!(
            self.ranges.windows(2).find(|pair| pair[0].last + 1 != pair[1].first),
            None,
            "two ranges are not adjacent"
        );
    }
}

#[cfg(test)]
mod tests;
