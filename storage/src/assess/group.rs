//! What the assessment knows about one group, and the effect of each record on it. Does no I/O.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    AssessedSegment,
    finding::Code,
    indexed_gaps::IndexedLoss,
    ledger::{EntryLocation, Ledger, Origin},
    site::Site,
    standing::{Damage, InNewest, Start},
};
use crate::{
    batch::{
        Class, PAGE,
        change::Change,
        groups::{
            GroupNumber, NewGroup, corruption::GroupCorruption, rows::StateRow, seq_distance,
        },
        hard_state::GroupHardState,
        state::LogState,
    },
    entry::{EntryId, Index, LogId},
    envelope::Codec,
    error::{Evidence, Reason},
    fs::overlay::RootFiles,
    hard_state::data_loss::DataLoss,
    layout::SegmentId,
    segment::{header::BATCHES_OFFSET, walk::Gap},
    snapshot::continuity::leaves_gap,
};

/// The assessed log of one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct AssessedLog {
    pub(crate) number: GroupNumber,
    /// `None` for group 0, and during the replay for a group whose key is not known yet.
    pub(crate) key: Option<u64>,
    /// The entries and the final state, including the latest hard state.
    pub(crate) ledger: Ledger,
    /// The state at the start of the newest segment.
    pub(crate) initial: LogState,
    /// The sequence number of the group's last batch before the newest segment.
    pub(crate) initial_write_seq: u64,
    /// The sequence number of the group's last batch, or `None` before the group's first record.
    pub(super) last_write_seq: Option<u64>,
    pub(super) start: Start,
    pub(super) in_newest: InNewest,
    /// Set if the group is corrupt.
    pub(super) damage: Option<Damage>,
    /// Which parts of the hard state may have been lost.
    pub(crate) hidden: HiddenHardState,
    /// Lost batches or an unreadable State may have held newer metadata slot values.
    pub(crate) slots_doubtful: bool,
    /// The highest commit index in any valid record.
    pub(crate) commit_seen: u64,
    /// The committed id in the slot of the openraft adapter. Only a repair reads it.
    pub(crate) commit_in_slot: Option<EntryId>,
    /// Set if the tail is unproven: entries from this index on may have been lost.
    pub(crate) unproven: Option<u64>,
    /// What the group may have lost after the valid data, and its `maybe_lost` apart from that.
    tail: Option<(DataLoss, Option<Index>)>,
    /// The newest segment whose State is known not to record the group as corrupt, even if the
    /// group's row is lost. Any other lost row may have been the only record of a lost vote.
    pub(super) unmarked_in: Option<SegmentId>,
    /// The newest segment in which the group lost a batch that no index file describes.
    pub(crate) lost_in: Option<SegmentId>,
    /// The first index is only inferred, and a lost batch may have held the entries before it.
    pub(crate) may_lack_first_entries: bool,
    /// The newest segment in which the group may have lost a batch that an index file describes.
    pub(crate) indexed_loss_in: Option<SegmentId>,
    /// A synced batch of the newest segment is lost, and nothing shows whether it was this group's.
    pub(crate) may_be_in_gap: bool,
    /// Set if the ledger locates the entries in preserved files instead of the current segments.
    pub(crate) preserved: Option<Arc<PreservedFiles>>,
}

/// The segments of the directory at the time when a group was found corrupt.
#[derive(Debug)]
pub(crate) struct PreservedFiles {
    pub(crate) files: RootFiles,
    /// Their chain, oldest first.
    pub(crate) segments: Vec<AssessedSegment>,
}

/// A place at which batches are lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct GapSite {
    pub(super) site: Site,
    /// The index file shows what they held; see `indexed_gaps`.
    pub(super) is_indexed: bool,
}

/// The hard state updates that damage in the newest segment may hide. Damage in older segments
/// hides none, because the newest segment's State repeats the hard state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HiddenHardState {
    /// A newer term or vote may be lost.
    pub(crate) vote: bool,
    /// Some newer hard state may be lost: the term, the vote or a `Class::Promise` slot.
    pub(crate) any: bool,
}

impl HiddenHardState {
    pub(super) const ALL: Self = Self { vote: true, any: true };

    /// Returns whether `gap` can have destroyed both copies of a hard state update.
    ///
    /// A batch that changes the hard state and the marker that repeats it are written together but
    /// never share a page. Damage confined to one page therefore destroys at most one of the two.
    pub(super) fn may_be_in(gap: &Gap) -> bool {
        if matches!(gap.evidence, Evidence::FlippedBit { .. }) {
            return false;
        }
        // Without a later valid header, the extent is unknown: the file may have been truncated.
        let last = gap.next_seq.map_or(u64::MAX, |_| gap.to.saturating_sub(1).max(gap.from));
        gap.in_state || gap.from == BATCHES_OFFSET || gap.from / PAGE != last / PAGE
    }

    /// Clears the flags that a later single-log batch resolves. A marker repeats the entire hard
    /// state; a hard state section repeats only the term and vote. If its term is 0, the
    /// application keeps them elsewhere, possibly in a slot.
    pub(super) fn observe(&mut self, changes: &[Change], is_marker: bool) {
        if is_marker {
            *self = Self::default();
        } else if changes.iter().any(|it| matches!(it, Change::HardState(hs) if hs.term > 0)) {
            self.vote = false;
        }
    }
}

impl AssessedLog {
    /// Returns a log about which nothing is known yet.
    pub(super) fn unknown(number: GroupNumber, codec: &Codec, store_id: LogId) -> Box<Self> {
        let ledger = Ledger::unknown().with_codec(codec, store_id.of_group(number));
        Box::new(Self { number, ledger, initial: LogState::new(1), ..Self::default() })
    }

    /// Returns whether a record gives the first index, which is otherwise only inferred.
    pub(crate) fn has_state(&self) -> bool {
        self.start == Start::Recorded
    }

    /// Returns whether the newest segment is readable, and shows the group's index range.
    pub(crate) fn is_current(&self) -> bool {
        self.in_newest == InNewest::Current
    }

    /// Returns whether this is a single log whose newest State is unreadable.
    pub(crate) fn is_stateless(&self) -> bool {
        self.in_newest == InNewest::StateLost
    }

    /// Returns the cause that a repair records if it leaves the group as it is.
    pub(crate) fn corruption(&self) -> Option<GroupCorruption> {
        self.damage.map(|damage| damage.cause)
    }

    /// Returns whether an earlier open or repair recorded the group as corrupt in State.
    pub(crate) const fn is_marked_corrupt(&self) -> bool {
        matches!(self.damage, Some(Damage { is_marked: true, .. }))
    }

    /// Takes over what the current segments record about the group from `current`.
    pub(crate) fn take_place_of(&mut self, current: &mut Self) {
        self.initial = std::mem::take(&mut current.initial);
        self.initial_write_seq = current.initial_write_seq;
        self.damage = current.damage;
    }

    /// Applies a Create section that shows only that the group exists, as in a full marker.
    pub(super) fn identify(&mut self, created: NewGroup) {
        self.key = Some(created.key);
        if self.ledger.start_unknown {
            self.initial = LogState::new(created.first);
        }
        if self.start != Start::Provisional {
            return;
        }
        self.start = Start::Inferred;
        if self.ledger.state.first < created.first {
            self.ledger.raise_start_to(created.first);
            self.initial.apply(&Change::Trim(created.first, None), None);
        }
    }

    /// Applies the Create section that added the group, which starts with an empty log.
    pub(super) fn create(&mut self, created: NewGroup) {
        self.identify(created);
        if self.ledger.start_unknown {
            // The ledger has no known start that the empty log could contradict.
            let _ = self.ledger.reconcile(&self.initial);
            self.last_write_seq = Some(0);
            self.start = Start::Recorded;
        }
    }

    /// Applies a State row. Returns false if the row contradicts the batches replayed so far. If
    /// the row shows that the group lost a batch, the loss is attributed to `gap`.
    ///
    /// An open stops replaying a corrupt group at the damage, and guesses the index range if the row
    /// itself was lost. The group's rows in later segments repeat the state at which it stopped.
    ///
    /// | Row | Compared with the replayed batches | Its index range is |
    /// |---|---|---|
    /// | Not corrupt | Any age | Applied |
    /// | Corrupt | Newer | Applied |
    /// | Corrupt | The same age | Applied only if it is no guess and the start is not recorded yet |
    /// | Corrupt | Older | Ignored |
    pub(super) fn apply_row(&mut self, row: StateRow<LogState>, gap: Option<GapSite>) -> bool {
        let StateRow { number, key, last_write_seq, corruption, state } = row;
        self.key = (number != 0).then_some(key);
        let lost_slots = self.damage.map_or(Class::Promise, |damage| damage.lost_slots);
        self.damage = corruption.map(|cause| Damage { cause, lost_slots, is_marked: true });
        self.commit_seen = self.commit_seen.max(state.hard_state.commit);
        let is_guess = corruption.is_some_and(|found| found.reason == Reason::State);
        let is_superseded = |known: u64| {
            known > last_write_seq || known == last_write_seq && (self.has_state() || is_guess)
        };
        let is_stale = corruption.is_some() && self.last_write_seq.is_some_and(is_superseded);
        let mut is_consistent = true;
        if !is_stale {
            if self.last_write_seq.replace(last_write_seq).is_some_and(|s| s != last_write_seq) {
                self.add_gap(gap);
            }
            self.expect_loss_in(gap);
            if !self.has_state() {
                // The start was only inferred, so a lower one does not show a lost reset.
                self.ledger.lower_start_to(state.first);
            }
            is_consistent = self.ledger.reconcile(&state);
            if !is_guess {
                self.start = Start::Recorded;
            }
        }
        // Even a row that is ignored has the newest record of losses.
        self.ledger.state.loss = state.loss;
        self.initial = state;
        self.initial_write_seq = last_write_seq;
        is_consistent
    }

    /// Checks a link: the record with sequence number `seq` states that the group's previous batch
    /// has the sequence number `seq - distance`. If the last batch read for this group is another
    /// one, the group lost a batch, and the loss is attributed to `gap`.
    pub(super) fn check_link(&mut self, seq: u64, distance: u32, gap: Option<GapSite>) {
        if self.last_write_seq.is_some_and(|known| seq_distance(seq, known) == distance) {
            return;
        }
        if self.last_write_seq.replace(seq.saturating_sub(distance.into())).is_some() {
            self.add_gap(gap);
        }
    }

    /// Returns the end of the entries so far, if `row` continues elsewhere without an explanation.
    pub(super) fn end_contradicted_by(&self, row: &StateRow<LogState>) -> Option<Index> {
        let ended = self.ledger.state.next;
        let LogState { first, next, .. } = row.state;
        let is_end_known = self.is_end_known()
            && row.corruption.is_none()
            && self.last_write_seq.is_none_or(|seq| seq == row.last_write_seq);
        // A repair starts its segment with an empty log if all older entries were trimmed.
        let is_restart = ended < next && first == next;
        (is_end_known && ended != next && !is_restart).then_some(ended)
    }

    /// Describes why no writer can have made `change` to the log so far.
    pub(super) fn conflict_with(&self, change: &Change) -> Option<(Code, String)> {
        let state = &self.ledger.state;
        let LogState { first, next, .. } = *state;
        // A lost batch can have moved the start.
        let is_start_known = self.has_state() && self.ledger.commit_before_gap.is_none();
        let outside = |what, index| {
            format!("found {what} {index} in a log with first index {first} and next index {next}")
        };
        match *change {
            _ if !self.is_end_known() => None,
            Change::Entries(run) if run.first.index != next => {
                Some((Code::W401, format!("found entry {}, expected {next}", run.first.index)))
            }
            Change::Entries(run) if run.first.term < state.last_term() => Some((
                Code::W402,
                format!("term {} after term {}", run.first.term, state.last_term()),
            )),
            Change::Truncate(from) if is_start_known && !(first..=next).contains(&from) => {
                Some((Code::W401, outside("a truncation from", from)))
            }
            Change::Trim(to, _) if is_start_known && to < first => {
                Some((Code::W401, outside("a trim to", to)))
            }
            _ => None,
        }
    }

    const fn is_end_known(&self) -> bool {
        !(self.ledger.start_unknown || self.ledger.is_end_lost || self.is_marked_corrupt())
    }

    /// Applies a marker of a single log.
    pub(super) fn observe_marker(&mut self, changes: &[Change]) {
        for change in changes {
            let Change::HardState(hard_state) = change else { continue };
            self.ledger.confirm_term(hard_state.term);
            // A marker's commit index is not applied, but still shows what was committed.
            self.commit_seen = self.commit_seen.max(hard_state.commit);
        }
    }

    /// Records that the batches of a segment are not read, so only the next State shows the bounds
    /// of the log.
    pub(super) fn skip_batches(&mut self) {
        self.last_write_seq = None;
        if self.has_state() {
            self.start = Start::Inferred;
        }
        self.ledger.is_end_lost = true;
    }

    /// Attributes the entries that turn out to be missing next to `gap`.
    pub(super) fn expect_loss_in(&mut self, gap: Option<GapSite>) {
        self.ledger.last_gap = gap.map_or(self.ledger.last_gap, |gap| gap.site);
    }

    /// Records what the group may have lost after the valid data of the newest segment.
    pub(super) fn lose_tail(&mut self, loss: Option<DataLoss>) {
        let Some(loss) = loss else { return };
        if loss == DataLoss::Vote {
            self.hidden = HiddenHardState::ALL;
        }
        self.tail = Some((loss, self.ledger.state.maybe_lost));
        self.ledger.state.mark_tail_lost();
        self.unproven = Some(self.ledger.state.first_uncommitted());
    }

    /// Returns the state that an open continues from. It replays no batch of a corrupt group.
    pub(super) const fn recorded_state(&self) -> &LogState {
        if self.is_marked_corrupt() { &self.initial } else { &self.ledger.state }
    }

    /// Returns the state that an open recovers.
    pub(crate) fn recovered_state(&self) -> LogState {
        let mut state = self.state_with_latest_promises();
        if let Some((loss, _)) = self.tail {
            state.mark_tail_lost();
            if loss == DataLoss::Vote {
                state.record_loss(loss);
            }
        }
        state
    }

    /// Returns the state of a log that a process has open. An incomplete batch at its end is a
    /// write in progress.
    pub(crate) fn live_state(&self) -> LogState {
        let mut state = self.state_with_latest_promises();
        if !self.is_marked_corrupt()
            && let Some((_, maybe_lost)) = self.tail
        {
            state.maybe_lost = maybe_lost;
        }
        state
    }

    fn state_with_latest_promises(&self) -> LogState {
        let mut state = self.recorded_state().clone();
        GroupHardState::of(&self.ledger.state).copy_to(&mut state);
        state
    }

    /// Returns whether anything shows that the log was ever written to, even if that batch is lost.
    /// Most applications with groups never use the default log, whose damage then costs nothing.
    pub(crate) fn is_used(&self) -> bool {
        let state = &self.ledger.state;
        let has_metadata =
            state.hard_state.term > 0 || state.mark.is_some() || !state.slots.is_empty();
        has_metadata || state.first < state.next || self.last_write_seq.is_some_and(|seq| seq > 0)
    }

    /// Returns whether the application has trimmed entries that its marked snapshot does not cover.
    /// A gap that arose after lost batches does not show that, because those may have held a mark.
    pub(crate) fn trims_past_snapshots(&self) -> bool {
        let has_gap =
            |state: &LogState| state.mark.is_some_and(|it| leaves_gap(it.id, state.first));
        has_gap(&self.initial) || !self.slots_doubtful && has_gap(&self.ledger.state)
    }

    /// Records that the group lost batches at the current position.
    pub(super) fn add_gap(&mut self, gap: Option<GapSite>) {
        self.expect_loss_in(gap);
        if gap.is_some_and(|gap| gap.is_indexed) {
            return self.ledger.add_indexed_gap();
        }
        self.ledger.add_gap();
        self.slots_doubtful = true;
        self.lost_in = self.lost_in.max(gap.map(|gap| gap.site.segment));
    }

    /// Prepares the repair of a group that [may have lost a batch](Self::may_be_in_gap). With a
    /// replica it counts as damaged, so that it gets its entries back. Without one it stays usable.
    pub(crate) fn assume_loss_in_gap(&mut self, has_replica: bool) {
        self.ledger.state.record_loss(DataLoss::SyncedData);
        if has_replica {
            self.add_gap(None);
            self.ledger.confirm_term(self.ledger.state.hard_state.term);
        }
    }

    /// Marks the entries that the lost batches of `segment` appended as missing, after its replay.
    pub(super) fn apply_indexed_loss(&mut self, segment: SegmentId, loss: &IndexedLoss) {
        self.indexed_loss_in = self.indexed_loss_in.max(Some(segment));
        for range in loss.entries().filter(|range| !range.is_empty()) {
            self.ledger.widen_to_lost(range, !self.has_state());
        }
        for range in &loss.appended {
            let mut start = range.start;
            for (&index, &offset) in loss.refills.range(range.clone()) {
                let refill = EntryLocation { segment, offset, origin: Origin::Refill };
                let intact = self.ledger.range_at(index).filter(|range| range.is_intact());
                if intact.is_some_and(|range| range.status.location() == Some(refill)) {
                    self.ledger.mark_missing(start..index);
                    start = index + 1;
                }
            }
            self.ledger.mark_missing(start..range.end);
        }
        for &(id, offset, lone) in &loss.survivors {
            self.ledger.put_lone(id, Site { segment, offset }, lone);
        }
    }

    /// Records that the batch at this position holds a corrupt slot value of the group. `class` is
    /// `Promise` unless the slot is known to be `Ordered`.
    pub(crate) fn lose_slot(&mut self, segment: SegmentId, offset: u64, class: Class) {
        self.slots_doubtful = true;
        let cause = GroupCorruption { segment, offset, reason: Reason::Payload };
        let damage =
            self.damage.get_or_insert(Damage { cause, lost_slots: class, is_marked: false });
        if class == Class::Promise {
            damage.lost_slots = class;
        }
    }

    /// Records damage. An earlier cause stays.
    pub(super) fn add_cause(&mut self, cause: GroupCorruption) -> &mut Damage {
        self.damage.get_or_insert(Damage { cause, lost_slots: Class::Promise, is_marked: false })
    }

    /// Records damage that is worse than any earlier cause.
    pub(super) fn replace_cause(&mut self, cause: GroupCorruption) {
        self.add_cause(cause).cause = cause;
    }

    /// Confirms the entries of the latest leader that is known.
    pub(crate) fn confirm_latest_leader(&mut self) {
        let state = &self.ledger.state;
        if let Some(last) = state.last_id().filter(|last| last.term >= state.hard_state.term) {
            self.ledger.confirm_leader(last);
        } else {
            self.ledger.confirm_term(state.hard_state.term);
        }
    }

    /// Returns the commit index that the log ends with, wherever it is stored.
    pub(crate) fn commit(&self) -> Index {
        self.ledger.state.hard_state.commit.max(self.commit_in_slot.map_or(0, |id| id.index))
    }

    /// Returns whether a record shows `index` as committed. Commit index 0 shows no entry.
    pub(crate) const fn has_committed(&self, index: Index) -> bool {
        self.commit_seen > 0 && index <= self.commit_seen
    }

    /// Returns the segments that hold the intact entries up to and including `last`.
    pub(crate) fn segments_up_to(&self, last: Index) -> BTreeSet<SegmentId> {
        let intact = self.ledger.parts(0..last.saturating_add(1)).filter(|it| it.is_intact());
        intact.filter_map(|range| Some(range.status.location()?.segment)).collect()
    }

    /// Returns a commit index that covers no entry that a lost batch may have replaced.
    pub(crate) fn safe_commit(&self) -> u64 {
        self.ledger.commit_before_gap.unwrap_or(self.ledger.state.hard_state.commit)
    }
}
