//! Determines which groups are corrupt, and keeps what is known about them.
//!
//! ```text
//!   gaps ─▶ find the groups that wrote there ─▶ mark them corrupt; keep their earlier state
//!                                            ╰▶ groups unknown: the open fails
//! ```
//!
//! Used by `open` and `sealed`, on top of `batch::groups::attribution`. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    outline::SegmentOutline,
    replay::ReplayState,
    sealed::{Chain, LostSegment},
};
use crate::{
    batch::{
        groups::{
            GroupNumber,
            attribution::{GapAttribution, LostRange},
            corruption::{CorruptGroups, GroupCorruption},
            hard_states::LiveGroup,
            rows::StateRow,
        },
        hard_state::GroupHardState,
        state::LogState,
    },
    directory::Inventory,
    entry::{EntryId, Index},
    envelope::{Codec, Mode},
    error::{Error, Evidence, Reason, Result},
    fs::{Dir, Fs},
    group::Version,
    layout::{SegmentId, snapshot_name},
    segment::{Segment, file::SegmentFile, segment_path},
};

impl SegmentOutline {
    /// Collects the evidence about which groups wrote the batches that are missing in this segment.
    pub(super) fn gap_attribution(&self) -> GapAttribution {
        let mut attribution = GapAttribution::default();
        attribution.begin_segment();
        for row in self.rows.values().filter(|row| row.number != 0 || !self.lost.group0_row) {
            attribution.observe_row(row.number, row.last_write_seq);
        }
        let mut gaps = self.lost.gaps.iter().copied().peekable();
        while let Some(gap) = gaps.next_if(|gap| gap.prev_seq.is_none()) {
            attribution.add_gap(gap);
        }
        attribution.end_state();
        let mut markers = self.lost.markers.iter().peekable();
        for item in self.batches.iter() {
            while let Some(gap) = gaps.next_if(|gap| gap.from <= item.offset) {
                attribution.add_gap(gap);
            }
            if let Some(changes) = &item.changes {
                attribution.observe(item.seq, changes);
            }
            if let Some((_, marker)) = markers.next_if(|(offset, _)| *offset == item.offset) {
                attribution.observe(item.seq, marker);
            }
        }
        for gap in gaps {
            attribution.add_gap(gap);
        }
        attribution
    }

    /// Marks the groups that lost batches in the gaps of the newest segment.
    ///
    /// # Errors
    /// `Corrupt` if the groups that wrote in a gap cannot be determined.
    pub(super) fn attribute_gaps(&mut self, found: &SegmentFile) -> Result<()> {
        if !self.lost.is_any() {
            return Ok(());
        }
        let attribution = self.gap_attribution();
        if let Some(gap) = attribution.first_unattributed() {
            let default_cause = (Reason::State, Evidence::BornEnd(found.header.initial_synced_len));
            let (reason, evidence) = self.lost.first.unwrap_or(default_cause);
            return Err(Error::corrupt(&found.path, gap.from, reason, evidence).unattributed());
        }
        let affected = attribution
            .affected_groups()
            .iter()
            .map(|(&number, gap)| (number, GroupCorruption::of_gap(gap)));
        self.mark_corrupt(found.header.id, affected);
        Ok(())
    }

    /// Marks the `affected` groups as corrupt, along with those that have a corrupt metadata slot.
    /// If a group's State row is lost, builds a substitute from what is still known.
    pub(super) fn mark_corrupt(
        &mut self,
        segment: SegmentId,
        affected: impl IntoIterator<Item = (GroupNumber, GroupCorruption)>,
    ) {
        let slots = self.lost.slots.iter().map(|&(number, offset)| {
            (number, GroupCorruption { segment, offset, reason: Reason::Payload })
        });
        for (number, corruption) in affected.into_iter().chain(slots) {
            let known = self.corrupt_groups.entry(number).or_insert(corruption);
            *known = if corruption.offset < known.offset { corruption } else { *known };
        }
        let row = |number, key, first: Index, hard_state: &GroupHardState| {
            let mut state = LogState::new(first);
            hard_state.copy_to(&mut state);
            StateRow { number, key, state, ..StateRow::default() }
        };
        if self.lost.group0_row {
            self.rows.insert(0, row(0, 0, 1, &self.hard_states.group0));
            let at = self.lost.gaps.first().map(GroupCorruption::of_gap);
            self.corrupt_groups.extend(at.map(|corruption| (0, corruption)));
            self.lost.rows.push(0);
        }
        for (&number, corruption) in
            self.corrupt_groups.iter().filter(|(_, corruption)| corruption.reason == Reason::State)
        {
            let Some(LiveGroup { created, hard_state }) = self.hard_states.others.get(&number)
            else {
                continue;
            };
            if corruption.segment == segment && !self.rows.contains_key(&number) {
                self.rows.insert(number, row(number, created.key, created.first, hard_state));
                self.lost.rows.push(number);
            }
        }
    }

    /// Returns the groups marked corrupt by their State rows or by [`Self::mark_corrupt`].
    pub(super) fn all_corrupt_groups(&self) -> CorruptGroups {
        let recorded = self.rows.values().filter_map(|row| Some((row.number, row.corruption?)));
        let mut all = self.corrupt_groups.clone();
        // A group that was corrupt already keeps its first cause.
        all.extend(recorded);
        all
    }
}

impl GroupCorruption {
    /// Returns the corruption to record for a group that lost data in `gap`.
    pub(crate) const fn of_gap(gap: &LostRange) -> Self {
        let reason = if gap.prev_seq.is_none() { Reason::State } else { Reason::BatchHead };
        Self { segment: gap.segment, offset: gap.from, reason }
    }
}

impl Inventory {
    /// Returns whether the directory has the group's snapshot file for the entry `id`.
    pub(crate) fn has_snapshot(&self, number: GroupNumber, id: EntryId) -> bool {
        match number {
            0 => self.snapshots.contains_key(&(id.index, id.term)),
            _ => self.group_snapshots.contains_key(&(number, id.index, id.term)),
        }
    }
}

impl ReplayState {
    /// Marks a group as corrupt if it depends on a corrupt part of a sealed segment. Returns the
    /// number of corruptions that affect no live data.
    pub(super) fn check_sealed(&mut self, chain: &Chain) -> usize {
        let mut harmless = 0;
        for (&number, &corruption) in
            chain.segments.iter().flat_map(|sealed| &sealed.damage.corrupt_groups)
        {
            self.mark_corrupt(corruption, |other| other == number);
            harmless += usize::from(!self.corrupt_groups.contains_key(&number));
        }
        for LostSegment { corruption, writers } in &chain.lost {
            self.mark_corrupt(*corruption, |number| writers.may_include(number));
        }
        harmless
    }

    /// Marks each group selected by `is_affected` as corrupt if it is missing entries or has live
    /// entries in or before the corrupt segment. Newer segments fully describe the other groups.
    fn mark_corrupt(
        &mut self,
        corruption: GroupCorruption,
        is_affected: impl Fn(GroupNumber) -> bool,
    ) {
        let affected = self.select(|number, Version { state, index, .. }| {
            let is_old = || index.oldest().is_some_and(|oldest| oldest <= corruption.segment);
            is_affected(number) && (is_old() || !index.covers(state.first, state.next))
        });
        self.mark_all(affected, corruption);
    }

    /// Marks the groups that are missing entries as corrupt. `offset` is the end of valid data.
    ///
    /// # Errors
    /// `Corrupt` if there is such a group and the format cannot mark it.
    pub(super) fn check_entries(&mut self, offset: u64) -> Result<()> {
        let incomplete = self.select(|_, log| !log.index.covers(log.state.first, log.state.next));
        let Segment { header, path, .. } = &*self.segment;
        let reason = Reason::Entries;
        if let Some(log) = incomplete.first().and_then(|&number| self.get(number)) {
            let indexes = log.state.next.checked_sub(1).map(|last| (log.state.first, last));
            let corrupt = || Error::corrupt(path, offset, reason, Evidence::Chain);
            header.confine(|| corrupt().with_entries(indexes))?;
        }
        self.mark_all(incomplete, GroupCorruption { segment: header.id, offset, reason });
        Ok(())
    }

    /// Marks a group as corrupt if the current value of one of its slots fails authentication. An
    /// older value is not used instead, because the slot may hold a vote. `offset` is the end of
    /// valid data.
    ///
    /// # Errors
    /// As [`Self::check_entries`].
    pub(super) fn check_slots(&mut self, codec: &Codec, offset: u64) -> Result<()> {
        if codec.mode() != Mode::Encrypted {
            return Ok(());
        }
        let Segment { header, path, .. } = &*self.segment;
        let reason = Reason::Envelope;
        let affected = self.select(|number, log| {
            let log_id = header.log_id.of_group(number);
            log.state.slots.iter().any(|(&key, slot)| slot.decode(codec, log_id, key).is_err())
        });
        if !affected.is_empty() {
            header.confine(|| Error::corrupt(path, offset, reason, Evidence::ValidChecksum))?;
        }
        self.mark_all(affected, GroupCorruption { segment: header.id, offset, reason });
        Ok(())
    }

    /// Marks a group as corrupt if the file that its snapshot mark names is missing. Such a group
    /// is corrupt only while the file is missing, because this cause is not stored in State.
    ///
    /// # Errors
    /// As [`Self::check_entries`].
    pub(super) fn check_snapshots(&mut self, fs: &dyn Fs, inventory: &Inventory) -> Result<()> {
        let affected = self.select(|number, log| {
            log.state.mark.is_some_and(|mark| !inventory.has_snapshot(number, mark.id))
        });
        if !affected.is_empty() {
            self.segment.header.confine(|| self.missing_snapshot(fs))?;
        }
        let segment = self.segment.id();
        let reason = Reason::MissingSnapshot;
        self.mark_all(affected, GroupCorruption { segment, offset: 0, reason });
        Ok(())
    }

    fn select(&self, is_selected: impl Fn(GroupNumber, &Version) -> bool) -> Vec<GroupNumber> {
        self.iter().filter_map(|(number, log)| is_selected(number, log).then_some(number)).collect()
    }

    /// Marks the groups as corrupt. A group that is corrupt already keeps its first cause.
    fn mark_all(&mut self, numbers: Vec<GroupNumber>, corruption: GroupCorruption) {
        for number in numbers {
            self.corrupt_groups.entry(number).or_insert(corruption);
        }
    }

    /// Fails if group 0 is corrupt.
    pub(super) fn check_group0(&self, fs: &dyn Fs) -> Result<()> {
        let Some(corruption) = self.corrupt_groups.get(&0) else { return Ok(()) };
        if corruption.reason == Reason::MissingSnapshot {
            return Err(self.missing_snapshot(fs));
        }
        let path = segment_path(fs, corruption.segment);
        Err(Error::corrupt(path, corruption.offset, corruption.reason, Evidence::Noted))
    }

    /// Returns the error for a missing marked snapshot of group 0.
    fn missing_snapshot(&self, fs: &dyn Fs) -> Error {
        let id = self.group0().mark.unwrap_or_default().id;
        let path = fs.file_path(Dir::Snapshots, &snapshot_name(id.index, id.term));
        Error::corrupt(&path, 0, Reason::MissingSnapshot, Evidence::Marked)
    }

    /// Returns the groups whose corruption the next State will be the first to record.
    pub(super) fn newly_corrupt(&self, outline: &SegmentOutline) -> CorruptGroups {
        let mut groups = self.corrupt_groups.clone();
        groups.retain(|number, corruption| {
            let known = outline.rows.get(number).and_then(|row| row.corruption);
            corruption.is_permanent()
                && (corruption.segment == self.segment.id() || known != Some(*corruption))
        });
        groups
    }

    /// Returns the segments to preserve in `quarantine/`: those with newly found corruption, and
    /// those that a missing segment has cut off from the chain. `segments` lists the existing
    /// files.
    pub(super) fn segments_to_quarantine(
        &self,
        outline: &SegmentOutline,
        chain: &Chain,
        segments: &BTreeMap<SegmentId, u64>,
    ) -> BTreeSet<SegmentId> {
        let mut quarantined: BTreeSet<SegmentId> =
            self.newly_corrupt(outline).values().map(|corruption| corruption.segment).collect();
        if let Some(last) = chain.lost.last() {
            let in_chain: BTreeSet<_> = chain.segments.iter().map(|it| it.segment.id()).collect();
            let oldest = outline.hard_states.shared.oldest_segment.min(last.corruption.segment);
            let before = segments.range(oldest..last.corruption.segment).map(|(&id, _)| id);
            quarantined.extend(before.filter(|id| !in_chain.contains(id)));
        }
        quarantined.retain(|id| segments.contains_key(id));
        quarantined
    }
}
