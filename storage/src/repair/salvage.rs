//! Reads a log that an open refuses: what each entry of the window is worth, whatever is damaged.
//!
//! The chain is walked backwards once to know which segments belong to it (as `inspect` does it), then
//! replayed forwards into a [`Ledger`], past every gap. Where damage hides what a batch did, what
//! comes later says how the log stood: the State of the next segment, the next entries.
//!
//! In a directory of many groups `groups` does that, and this is the log of group 0.
//!
//! Above: `repair`, for the log itself and for a replica. Below: `inspect::chain`, `segment::walk`, `ledger`.
//! Reads only, takes no lock, maps nothing. Memory follows the number of segments, truncations and
//! changes of term, not the entries.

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

/// A segment of the chain, after its replay.
#[derive(Clone, Debug)]
pub(crate) struct SalvagedSegment {
    pub(crate) header: SegmentHeader,
    /// What its successor says of it.
    pub(crate) sealed: Option<Predecessor>,
    /// Nothing at all is wrong in it, and it fits what came before.
    pub(crate) is_intact: bool,
    /// Where its batches end.
    pub(crate) end: u64,
    /// The log as of its end.
    pub(crate) after: LogState,
}

/// A log as far as it can be read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Salvage {
    pub(crate) log_id: LogId,
    /// Oldest first.
    pub(crate) segments: Vec<SalvagedSegment>,
    pub(crate) ledger: Ledger,
    /// The newest promises found anywhere in the newest segment.
    pub(crate) hard_state: GroupHardState,
    /// The newest State cannot be read: it may have said that entries were lost before.
    pub(crate) is_stateless: bool,
    /// What may be lost of the promises.
    pub(crate) hidden: HiddenHardState,
    /// Lost batches, or a State that nothing else tells of, may have held newer metadata.
    pub(crate) slots_doubtful: bool,
    /// Highest commit index that anything valid states.
    pub(crate) commit_seen: u64,
    /// The verdict on the end is unproven: from here on entries may be lost.
    pub(crate) unproven: Option<u64>,
    /// Highest sequence of a batch that counts.
    pub(crate) last_seq: u64,
    /// Where the newest segment's batches end.
    pub(crate) valid_end: u64,
    /// Largest batch that any segment allows.
    pub(crate) batch_max: u64,
    /// All groups, where there are many.
    pub(crate) groups: Option<Box<SalvagedGroups>>,
    /// Something could not be read: what is missing for that reason is not lost.
    trouble: Option<Trouble>,
}

/// Promises that damage in the newest segment may hide. Those of older segments stand in its State.
///
/// A batch that changes a promise and the marker behind it are in one write, and never in one page. So
/// damage within a page hides only one of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HiddenHardState {
    /// A newer term or vote.
    pub(crate) vote: bool,
    /// Any newer promise.
    pub(crate) any: bool,
}

impl HiddenHardState {
    pub(super) const ALL: Self = Self { vote: true, any: true };

    /// Damage from `from` to the next valid head.
    fn damage(&mut self, from: u64, to: u64) {
        // State holds all promises, and the marker behind it too.
        if from == BATCHES_OFFSET || from / PAGE != to.saturating_sub(1).max(from) / PAGE {
            *self = Self::ALL;
        }
    }

    /// A marker repeats all promises, and a hard state the term and the vote.
    fn hear(&mut self, changes: &[Change], is_marker: bool) {
        if is_marker {
            *self = Self::default();
        } else if changes.iter().any(|change| matches!(change, Change::HardState(_))) {
            self.vote = false;
        }
    }
}

/// Reads the log in `fs`; `Ok(None)` where no header of a segment can be read.
pub(crate) fn salvage(fs: &dyn Fs, names: &Inventory) -> Result<Option<Salvage>> {
    let headers = SegmentHeaders::read(fs, names);
    let Some((top, _)) = headers.valid.values().next_back() else { return Ok(None) };
    let chain = ChainScan::walk(fs, &headers, (true, 1), &mut |_, _| {});
    let trouble = headers.troubles.first().or(chain.troubles.first()).cloned();
    let ledger = Ledger::unknown();
    let found = Salvage { log_id: top.log_id, ledger, trouble, ..Salvage::default() };
    if top.groups {
        let is_newest = top.id == headers.newest;
        let mut own = groups::salvage(fs, found, (&chain.segments, is_newest))?;
        own.find_prev();
        return Ok(Some(own));
    }
    let mut replay = SalvageReplay {
        fs,
        found,
        header: *top,
        is_intact: true,
        begun: false,
        joined: false,
        stated: false,
        hidden: HiddenHardState::default(),
    };
    for member in chain.segments.iter().rev() {
        replay.part(member, member.header.id == top.id, headers.newest)?;
    }
    let mut salvaged = replay.found;
    if salvaged.ledger.start_unknown {
        salvaged.ledger.reset_as_lost();
    }
    // A promise of an older segment never replaces one of the newest.
    salvaged.hard_state.clone().copy_to(&mut salvaged.ledger.state);
    salvaged.find_snapshot(fs, names);
    salvaged.find_prev();
    Ok(Some(salvaged))
}

struct SalvageReplay<'a> {
    fs: &'a dyn Fs,
    found: Salvage,
    /// The segment on its way into the ledger.
    header: SegmentHeader,
    /// Nothing is wrong in it so far.
    is_intact: bool,
    /// Its State was met, or is given up.
    begun: bool,
    /// The segment before was read to the end that this one states.
    joined: bool,
    /// Its State was met.
    stated: bool,
    /// Promises that damage in this one may hide.
    hidden: HiddenHardState,
}

impl SalvageReplay<'_> {
    fn part(&mut self, member: &ScannedSegment, is_top: bool, newest: SegmentId) -> Result<()> {
        let ScannedSegment { header, sealed: stated, .. } = *member;
        let is_newest = is_top && header.id == newest;
        let gone = indexed_end(self.fs, &header).filter(|_| is_newest);
        let sealed = stated.or(gone);
        let segment = SegmentFile::open(self.fs, header.id)?.sealed_by(sealed);
        (self.header, self.is_intact, self.begun) = (header, segment.copies == [true; 2], false);
        (self.hidden, self.stated) = (HiddenHardState::default(), false);
        let (ending, heard) =
            segment.walk(sealed.map(|sealed| sealed.sealed_len), true, |met| {
                self.met(met);
                ControlFlow::Continue(())
            })?;
        let found = &mut self.found;
        found.batch_max = found.batch_max.max(header.batch_max);
        found.last_seq = found.last_seq.max(ending.seq);
        let whole = sealed.is_some_and(|s| ending.seq == s.last_seq && segment.len >= s.sealed_len);
        let unread = ending.verdict == Verdict::Corrupt;
        let joins = found.segments.last().is_none_or(|part| part.sealed.is_some());
        let mut sound = self.is_intact && self.begun && joins;
        if (sealed.is_some() && !whole) || gone.is_some() || (!is_top && sealed.is_none()) || unread
        {
            found.ledger.add_gap();
            found.slots_doubtful = true;
            sound = false;
        }
        if is_top {
            (found.hard_state, found.valid_end) =
                (heard.group0, ending.valid_end.max(header.initial_synced_len));
            found.hidden = if ending.length == LengthVerdict::Truncated {
                HiddenHardState::ALL
            } else {
                self.hidden
            };
            found.is_stateless = !self.stated;
            if gone.is_some() || !is_newest {
                // What the newest segment said is gone with it.
                found.ledger.add_gap();
                (found.hidden, found.slots_doubtful) = (HiddenHardState::ALL, true);
            } else if ending.verdict == Verdict::Unproven {
                found.ledger.state.mark_tail_lost();
                found.unproven = Some(found.ledger.state.first_uncommitted());
            }
        }
        self.joined = whole && !unread;
        let (end, after) = (ending.valid_end, found.ledger.state.clone());
        found.segments.push(SalvagedSegment {
            header,
            sealed: stated,
            is_intact: sound,
            end,
            after,
        });
        Ok(())
    }

    fn met(&mut self, met: WalkEvent<'_>) {
        match met {
            WalkEvent::State(_, stated) => {
                let state = stated.group0();
                (self.begun, self.stated) = (true, true);
                self.found.commit_seen = self.found.commit_seen.max(state.hard_state.commit);
                self.is_intact &= self.found.ledger.reconcile(&state);
            }
            WalkEvent::Batch(at, _, deeds) => {
                let changes = deeds.group0_changes();
                if !self.begun {
                    self.without_state();
                }
                self.hidden.hear(changes, at.header.is_marker());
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
                // What a marker says of the commit index is no change, and still what was known.
                self.found.commit_seen = self.found.commit_seen.max(hs.commit);
            }
        }
    }

    fn batch(&mut self, offset: u64, changes: &[Change]) {
        self.is_intact &= self.found.ledger.replay(changes, self.header.id, offset);
        let commit = self.found.ledger.state.hard_state.commit;
        self.found.commit_seen = self.found.commit_seen.max(commit);
    }

    /// Values of slots are bad, and everything else stands in the head of State.
    fn state_without_slots(&mut self, mut state: LogState) {
        (self.begun, self.stated, self.is_intact) = (true, true, false);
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

    /// State cannot be read: the log stands as the segment before left it, or where the entries
    /// begin if there is none.
    fn without_state(&mut self) {
        self.begun = true;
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
        // Without a head behind it nobody knows how far it went: the file may be cut.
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
        if !self.begun {
            self.without_state();
        }
        let changes = bad.changes.group0_changes();
        // The values of slots may be bad, term and vote stand in the head.
        self.hidden.hear(changes, bad.at.header.is_marker() && bad.only_payloads_bad);
        if bad.at.header.is_marker() {
            return self.marker(changes);
        }
        if bad.only_payloads_bad {
            self.batch(bad.at.offset, changes);
        } else {
            // A slot's value is bad; which slot it was, and everything else, stands in the head.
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
    /// The log, if all of it could be read.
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

    /// Where the State is lost that named the snapshot before the window, the newest sound one takes its place.
    fn find_snapshot(&mut self, fs: &dyn Fs, found: &Inventory) {
        let state = &self.ledger.state;
        if !self.is_stateless || state.mark.is_some() || state.first <= 1 {
            return;
        }
        let before = state.first - 1;
        let reaches = found.snapshots.keys().rev().take_while(|(index, _)| *index >= before);
        let sound = reaches.filter_map(|&(index, term)| {
            let name = snapshot_name(index, term);
            let mut reader = SnapshotReader::open(fs, self.log_id, &name).ok()?;
            reader.verify().ok().map(|()| reader.mark())
        });
        if let Some(mark) = { sound }.next() {
            accept_snapshot(&mut self.ledger, mark);
        }
    }

    /// Where the State is lost that named the entry before the window, the log begins one entry later, if a
    /// snapshot covers that.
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

    /// The commit index that counts no entry that damage may have replaced.
    pub(crate) fn safe_commit(&self) -> u64 {
        self.ledger.before_gap.unwrap_or(self.ledger.state.hard_state.commit)
    }

    /// Where the entries of `id` are to be read to: its end, as far as it counts.
    pub(crate) fn end_of(&self, id: SegmentId) -> u64 {
        let part = self.segments.iter().find(|part| part.header.id == id);
        part.and_then(|part| part.sealed).map_or(u64::MAX, |sealed| sealed.sealed_len)
    }
}
