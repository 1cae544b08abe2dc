//! Reads a log that is too damaged to open, and determines the status of each entry.
//!
//! The segment chain is first walked from newest to oldest to find its segments, as `inspect` does.
//! The segments are then replayed from oldest to newest into a [`Ledger`], continuing past every
//! gap. If a batch is unreadable, its effect is inferred from later data: the State batch of the
//! next segment, or the next entries.
//!
//! In a multi-group store, the `groups` module does the replay and the result describes group 0.
//!
//! Repair runs this on both the damaged log and the replica. It only reads, takes no lock and maps
//! no file. Memory use grows with the number of segments, truncations and term changes, not with
//! the number of entries.

use std::ops::ControlFlow;

use crate::{
    batch::{
        BadPayload, PAGE,
        change::Change,
        hard_state::GroupHardState,
        state::{LogState, decode_state_lossy},
    },
    directory::Inventory,
    entry::LogId,
    error::{Error, Result},
    fs::Fs,
    inspect::{
        Trouble,
        chain::{ChainScan, SegmentHeaders, indexed_end},
        prefetch::ScannedSegment,
    },
    layout::{SegmentId, snapshot_name},
    repair::{
        groups::{self, SalvagedGroups},
        ledger::Ledger,
        peer_entries::accept_snapshot,
    },
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, Predecessor, SegmentHeader},
        length::LengthVerdict,
        verdict::Verdict,
        walk::{BadBody, Gap, WalkEvent},
    },
    snapshot::SnapshotReader,
};

/// A segment of the chain after it has been replayed.
#[derive(Clone, Debug)]
pub(crate) struct SalvagedSegment {
    pub(crate) header: SegmentHeader,
    /// The successor's record of this segment, including its sealed length.
    pub(crate) sealed: Option<Predecessor>,
    /// The segment has no damage and is consistent with the segments before it.
    pub(crate) is_intact: bool,
    /// The offset at which its valid data ends.
    pub(crate) end: u64,
    /// The state of the log at the end of this segment.
    pub(crate) after: LogState,
}

/// Everything that could be read from a possibly damaged log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Salvage {
    pub(crate) log_id: LogId,
    /// Oldest first.
    pub(crate) segments: Vec<SalvagedSegment>,
    pub(crate) ledger: Ledger,
    /// The latest hard state found anywhere in the newest segment.
    pub(crate) hard_state: GroupHardState,
    /// The newest segment's State is unreadable. It may have recorded an earlier loss of entries.
    pub(crate) is_stateless: bool,
    /// Which parts of the hard state may have been lost.
    pub(crate) hidden: HiddenHardState,
    /// Lost batches or an unreadable State may have held newer metadata slot values.
    pub(crate) slots_doubtful: bool,
    /// The highest commit index in any valid record.
    pub(crate) commit_seen: u64,
    /// Set if the tail is unproven: entries from this index on may have been lost.
    pub(crate) unproven: Option<u64>,
    /// The highest sequence number of a valid batch.
    pub(crate) last_seq: u64,
    /// The end of valid data in the newest segment.
    pub(crate) valid_end: u64,
    /// The largest batch size limit among the segment headers.
    pub(crate) batch_max: u64,
    /// All groups, if this is a multi-group store.
    pub(crate) groups: Option<Box<SalvagedGroups>>,
    /// The first read error, if any. Data that is missing because of it must not be treated as
    /// lost.
    trouble: Option<Trouble>,
}

/// The hard state updates that damage in the newest segment may hide. Damage in older segments
/// hides none, because the newest segment's State repeats the hard state.
///
/// A batch that changes the hard state and the marker that repeats it are written together but
/// never share a page. Damage confined to one page therefore destroys at most one of the two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HiddenHardState {
    /// A newer term or vote may be lost.
    pub(crate) vote: bool,
    /// Some newer hard state may be lost: the term, the vote or a `Class::Promise` slot.
    pub(crate) any: bool,
}

impl HiddenHardState {
    pub(super) const ALL: Self = Self { vote: true, any: true };

    /// Records damage from offset `from` up to the next valid batch header at `to`.
    fn damage(&mut self, from: u64, to: u64) {
        // Both copies may be gone if the damage starts in State or spans several pages.
        if from == BATCHES_OFFSET || from / PAGE != to.saturating_sub(1).max(from) / PAGE {
            *self = Self::ALL;
        }
    }

    /// Clears the flags that a later batch resolves. A marker repeats the entire hard state; a hard
    /// state section repeats only the term and vote.
    fn observe(&mut self, changes: &[Change], is_marker: bool) {
        if is_marker {
            *self = Self::default();
        } else if changes.iter().any(|change| matches!(change, Change::HardState(_))) {
            self.vote = false;
        }
    }
}

/// Reads the log in `fs`. Returns `Ok(None)` if no segment has a readable header.
pub(crate) fn salvage(fs: &dyn Fs, names: &Inventory) -> Result<Option<Salvage>> {
    let mut headers = SegmentHeaders::read(fs, names);
    if headers.valid.len() > 1
        && let Some(newest) = headers.valid.last_entry()
        && newest.get().0.groups
        && groups::lacks_state(fs, *newest.key())?
    {
        // Only the segment before it still lists the groups, as when both headers are lost.
        newest.remove();
    }
    let Some((top, _)) = headers.valid.values().next_back() else { return Ok(None) };
    let chain = ChainScan::walk(fs, &headers, (true, 1), &mut |_, _| {});
    let trouble = headers.troubles.first().or(chain.troubles.first()).cloned();
    let ledger = Ledger::unknown();
    let found = Salvage { log_id: top.log_id, ledger, trouble, ..Salvage::default() };
    if top.groups {
        let is_newest = top.id == headers.newest;
        let mut salvaged = groups::salvage(fs, found, (&chain.segments, is_newest))?;
        salvaged.find_prev();
        return Ok(Some(salvaged));
    }
    let mut replay = SalvageReplay {
        fs,
        found,
        header: *top,
        is_intact: true,
        state_handled: false,
        joined: false,
        state_read: false,
        hidden: HiddenHardState::default(),
    };
    for scanned in chain.segments.iter().rev() {
        replay.replay_segment(scanned, scanned.header.id == top.id, headers.newest)?;
    }
    let mut salvaged = replay.found;
    if salvaged.ledger.start_unknown {
        salvaged.ledger.reset_as_lost();
    }
    // Hard state from an older segment must never override that of the newest segment.
    salvaged.hard_state.clone().copy_to(&mut salvaged.ledger.state);
    salvaged.find_snapshot(fs, names);
    salvaged.find_prev();
    Ok(Some(salvaged))
}

struct SalvageReplay<'a> {
    fs: &'a dyn Fs,
    found: Salvage,
    /// The header of the segment being replayed.
    header: SegmentHeader,
    /// No damage has been found in this segment so far.
    is_intact: bool,
    /// This segment's State has been read, or has been found unreadable.
    state_handled: bool,
    /// The previous segment was read up to the sealed length that this segment records.
    joined: bool,
    /// This segment's State has been read.
    state_read: bool,
    /// The hard state updates that damage in this segment may hide.
    hidden: HiddenHardState,
}

impl SalvageReplay<'_> {
    fn replay_segment(
        &mut self,
        scanned: &ScannedSegment,
        is_top: bool,
        newest: SegmentId,
    ) -> Result<()> {
        let ScannedSegment { header, sealed: stated, .. } = *scanned;
        let is_newest = is_top && header.id == newest;
        let sealed_by_index = indexed_end(self.fs, &header).filter(|_| is_newest);
        let sealed = stated.or(sealed_by_index);
        let segment = SegmentFile::open(self.fs, header.id)?.sealed_by(sealed);
        (self.header, self.is_intact, self.state_handled) =
            (header, segment.copies == [true; 2], false);
        (self.hidden, self.state_read) = (HiddenHardState::default(), false);
        let (ending, latest) =
            segment.walk(sealed.map(|sealed| sealed.sealed_len), true, |event| {
                self.on_event(event);
                ControlFlow::Continue(())
            })?;
        let found = &mut self.found;
        found.batch_max = found.batch_max.max(header.batch_max);
        found.last_seq = found.last_seq.max(ending.seq);
        let is_complete =
            sealed.is_some_and(|s| ending.seq == s.last_seq && segment.len >= s.sealed_len);
        let unread = ending.verdict == Verdict::Corrupt;
        let joins = found.segments.last().is_none_or(|part| part.sealed.is_some());
        let mut intact = self.is_intact && self.state_handled && joins;
        if (sealed.is_some() && !is_complete)
            || sealed_by_index.is_some()
            || (!is_top && sealed.is_none())
            || unread
        {
            found.ledger.add_gap();
            found.slots_doubtful = true;
            intact = false;
        }
        if is_top {
            (found.hard_state, found.valid_end) =
                (latest.group0, ending.valid_end.max(header.initial_synced_len));
            found.hidden = if ending.length == LengthVerdict::Truncated {
                HiddenHardState::ALL
            } else {
                self.hidden
            };
            found.is_stateless = !self.state_read;
            if sealed_by_index.is_some() || !is_newest {
                // The newest segment is missing or unreadable, so its updates are lost.
                found.ledger.add_gap();
                (found.hidden, found.slots_doubtful) = (HiddenHardState::ALL, true);
            } else if ending.verdict == Verdict::Unproven {
                found.ledger.state.mark_tail_lost();
                found.unproven = Some(found.ledger.state.first_uncommitted());
            }
        }
        self.joined = is_complete && !unread;
        let (end, after) = (ending.valid_end, found.ledger.state.clone());
        found.segments.push(SalvagedSegment {
            header,
            sealed: stated,
            is_intact: intact,
            end,
            after,
        });
        Ok(())
    }

    fn on_event(&mut self, event: WalkEvent<'_>) {
        match event {
            WalkEvent::State(_, stated) => {
                let state = stated.group0();
                (self.state_handled, self.state_read) = (true, true);
                self.found.commit_seen = self.found.commit_seen.max(state.hard_state.commit);
                self.is_intact &= self.found.ledger.reconcile(&state);
            }
            WalkEvent::Batch(at, _, group_changes) => {
                let changes = group_changes.group0_changes();
                if !self.state_handled {
                    self.without_state();
                }
                self.hidden.observe(changes, at.header.is_marker());
                if at.header.is_marker() {
                    self.marker(changes);
                } else {
                    self.batch(at.offset, changes);
                }
            }
            WalkEvent::BadBody(bad) => self.bad_body(bad),
            WalkEvent::Gap(gap) => self.gap(&gap),
            WalkEvent::MarkersMissing { .. } => {
                self.found.ledger.end_range();
                self.is_intact = false;
            }
            WalkEvent::NotZero { .. } => {}
        }
    }

    fn marker(&mut self, changes: &[Change]) {
        for change in changes {
            if let Change::HardState(hs) = change {
                self.found.ledger.confirm_term(hs.term);
                // A marker's commit index is not applied, but still shows what was committed.
                self.found.commit_seen = self.found.commit_seen.max(hs.commit);
            }
        }
    }

    fn batch(&mut self, offset: u64, changes: &[Change]) {
        self.is_intact &= self.found.ledger.replay(changes, self.header.id, offset);
        let commit = self.found.ledger.state.hard_state.commit;
        self.found.commit_seen = self.found.commit_seen.max(commit);
    }

    /// Applies a State batch with corrupt slot values. All its other fields are covered by the
    /// header checksum and are valid. Corrupt slots keep their values from the previous segment.
    fn state_without_slots(&mut self, mut state: LogState) {
        (self.state_handled, self.state_read, self.is_intact) = (true, true, false);
        for (key, slot) in self.found.ledger.state.slots.iter() {
            if !state.slots.contains_key(key) {
                state.set_slot(*key, slot.clone());
            }
        }
        self.found.commit_seen = self.found.commit_seen.max(state.hard_state.commit);
        let _ = self.found.ledger.reconcile(&state);
        self.found.slots_doubtful = true;
        self.hidden = HiddenHardState { vote: false, any: true };
    }

    /// Handles an unreadable State. The log keeps its state from the end of the previous segment.
    /// If there is none, the log starts at the first entry found.
    fn without_state(&mut self) {
        self.state_handled = true;
        self.is_intact = false;
        let first_of_all = self.found.segments.is_empty() && self.header.predecessor.is_none();
        if !self.joined && !first_of_all {
            self.found.slots_doubtful = true;
        }
        if !first_of_all {
            self.hidden = HiddenHardState::ALL;
        }
        self.found.ledger.end_range();
    }

    fn gap(&mut self, gap: &Gap) {
        self.is_intact = false;
        // Without a later valid header, the extent is unknown: the file may have been truncated.
        self.hidden.damage(gap.from, gap.next_seq.map_or(u64::MAX, |_| gap.to));
        if gap.from == BATCHES_OFFSET {
            self.without_state();
        }
        if gap.lost == Some(0) {
            return self.found.ledger.end_range();
        }
        self.found.ledger.add_gap();
        self.found.slots_doubtful = true;
    }

    fn bad_body(&mut self, bad: BadBody<'_>) {
        self.is_intact = false;
        if bad.at.state {
            return match decode_state_lossy(&bad.at.header, bad.bytes) {
                Some(state) => self.state_without_slots(state),
                None => self.without_state(),
            };
        }
        if !self.state_handled {
            self.without_state();
        }
        let changes = bad.changes.group0_changes();
        // Slot values may be corrupt, but the header checksum covers the term and vote.
        self.hidden.observe(changes, bad.at.header.is_marker() && bad.only_payloads_bad);
        if bad.at.header.is_marker() {
            return self.marker(changes);
        }
        if bad.only_payloads_bad {
            self.batch(bad.at.offset, changes);
        } else {
            // A slot value is corrupt. Apply the other changes, which the header checksum covers.
            let others = changes.iter().filter(|change| !matches!(change, Change::Meta(..)));
            self.batch(bad.at.offset, &others.cloned().collect::<Vec<_>>());
            self.found.slots_doubtful = true;
        }
        for BadPayload { id, stored, .. } in bad.payloads {
            self.found.ledger.mark_bad_payload(id, stored);
        }
    }
}

impl Salvage {
    /// Returns `self` if no read error occurred.
    ///
    /// # Errors
    /// `Io`, `NewerFormat`.
    pub(crate) fn readable(self) -> Result<Self> {
        match self.trouble {
            None => Ok(self),
            Some(Trouble::Io { file, message }) => {
                Err(Error::io("read", file, std::io::Error::other(message)))
            }
            Some(Trouble::NewerFormat { file: path, found, supported }) => {
                Err(Error::NewerFormat { path, found, supported })
            }
        }
    }

    /// If the State that named the snapshot is lost, marks the newest intact snapshot that leaves
    /// no gap before the first entry.
    fn find_snapshot(&mut self, fs: &dyn Fs, found: &Inventory) {
        let state = &self.ledger.state;
        if !self.is_stateless || state.mark.is_some() || state.first <= 1 {
            return;
        }
        let before = state.first - 1;
        let candidates = found.snapshots.keys().rev().take_while(|(index, _)| *index >= before);
        let intact = candidates.filter_map(|&(index, term)| {
            let name = snapshot_name(index, term);
            let mut reader = SnapshotReader::open(fs, self.log_id, &name).ok()?;
            reader.verify().ok().map(|()| reader.mark())
        });
        if let Some(mark) = { intact }.next() {
            accept_snapshot(&mut self.ledger, mark);
        }
    }

    /// Restores `prev`, the id of the entry before the first, if the State that recorded it is
    /// lost. If the snapshot covers the first entry, that entry is trimmed and becomes `prev`.
    fn find_prev(&mut self) {
        let LogState { first, prev, mark, .. } = self.ledger.state;
        let Some(mark) = mark.filter(|_| first > 1 && prev.is_none()) else { return };
        if mark.id.index == first - 1 {
            self.ledger.state.prev = Some(mark.id);
        } else if mark.id.index >= first
            && let Some(id) = self.ledger.id(first).filter(|_| !self.ledger.may_be_replaced(first))
        {
            let _ = self.ledger.replay(&[Change::Trim(first + 1, Some(id))], 0, 0);
        }
    }

    /// Returns a commit index that covers no entry that a lost batch may have replaced.
    pub(crate) fn safe_commit(&self) -> u64 {
        self.ledger.before_gap.unwrap_or(self.ledger.state.hard_state.commit)
    }

    /// Returns the offset up to which segment `id` may be read: its sealed length, or `u64::MAX` if
    /// that is unknown.
    pub(crate) fn end_of(&self, id: SegmentId) -> u64 {
        let part = self.segments.iter().find(|part| part.header.id == id);
        part.and_then(|part| part.sealed).map_or(u64::MAX, |sealed| sealed.sealed_len)
    }
}
