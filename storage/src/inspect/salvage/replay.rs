//! Replays a segment chain into the logs of a [`Salvage`], continuing past damage.
//!
//! The single-log and multi-group formats differ in how they show which group wrote a lost batch.
//! In a single-log segment, it was group 0. In a multi-group segment, each record of a group has a
//! *link* that identifies the group's previous batch, so the group's next record reveals the loss.
//! For a gap that no such record follows, [`GapAttribution`] decides which groups it may affect.
//!
//! INVARIANT: a group's hard state counts as known only if no lost batch can have changed it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
};

use super::{
    Salvage, SalvagedSegment,
    group::{GapSite, HiddenHardState, SalvagedLog},
};
use crate::{
    batch::{
        BadPayload,
        change::Change,
        decode_state_lossy,
        groups::{
            GroupNumber,
            attribution::{GapAttribution, GapImpact, LostRange},
            changes::{GroupChange, GroupChanges, RewriteRecord},
            corruption::GroupCorruption,
            hard_states::LatestHardStates,
            rows::StateRow,
        },
        state::LogState,
    },
    error::{Reason, Result},
    fs::Fs,
    group::index::load::read_sealed_end,
    inspect::{
        envelopes::{InvalidEntry, invalid_entries},
        prefetch::ScannedSegment,
    },
    layout::SegmentId,
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, SegmentHeader},
        length::LengthVerdict,
        scan::FoundBatch,
        verdict::Verdict,
        walk::{BadBody, Gap, WalkEnd, WalkEvent},
    },
};

/// How many group numbers to skip if a segment is lost. Groups may have been added in that segment,
/// and their numbers must not be reused.
const GROUP_NUMBERS_TO_SKIP: GroupNumber = 1 << 24;

/// Replays `chain`, which lists the segments newest first, into `store`.
pub(super) fn replay(fs: &dyn Fs, store: &mut Salvage, chain: &[ScannedSegment]) -> Result<()> {
    store.logs.insert(0, SalvagedLog::unknown(0));
    let mut is_predecessor_complete = false;
    let mut last_gap = None;
    for (position, scanned) in chain.iter().enumerate().rev() {
        let header = scanned.header;
        let previous = store.segments.last().map(|segment| segment.header.id);
        let missing = header.predecessor.map(|named| named.id).filter(|id| Some(*id) != previous);
        let mut replay = SegmentReplay {
            store,
            header,
            site: GapSite { segment: header.id, is_indexed: scanned.indexed_losses.is_some() },
            last_gap: missing.map(|segment| GapSite { segment, is_indexed: false }).or(last_gap),
            is_predecessor_complete,
            is_intact: true,
            has_state: None,
            state_gap: None,
            rows_read: BTreeSet::new(),
            hidden: HiddenHardState::default(),
            hiding_gap: None,
            attribution: GapAttribution::default(),
        };
        is_predecessor_complete = replay.run(fs, scanned, position == 0)?;
        last_gap = replay.last_gap;
    }
    Ok(())
}

/// The replay of one segment.
struct SegmentReplay<'a> {
    store: &'a mut Salvage,
    header: SegmentHeader,
    /// This segment, as the site of a gap.
    site: GapSite,
    /// The segment of the most recent gap.
    last_gap: Option<GapSite>,
    /// The previous segment was read up to the sealed length that this segment records.
    is_predecessor_complete: bool,
    /// No damage has been found in this segment so far.
    is_intact: bool,
    /// Whether this segment's State is readable, or `None` if that is not known yet.
    has_state: Option<bool>,
    /// The start offset of the first gap in this segment's State.
    state_gap: Option<u64>,
    /// The groups whose row in this segment's State was read.
    rows_read: BTreeSet<GroupNumber>,
    /// For a single log, the hard state updates that damage in this segment may hide.
    hidden: HiddenHardState,
    /// The start offset of the last gap that may hide a hard state update.
    hiding_gap: Option<u64>,
    attribution: GapAttribution,
}

impl SegmentReplay<'_> {
    /// Replays the segment. Returns whether it was read up to its sealed length, and has no gap
    /// that only the successor's State makes up for.
    fn run(&mut self, fs: &dyn Fs, scanned: &ScannedSegment, is_last: bool) -> Result<bool> {
        let header = self.header;
        // Only a sealed segment has an index file. If the last readable segment has one, it had a
        // successor, which is lost.
        let indexed =
            read_sealed_end(fs, &header)?.filter(|_| is_last && !self.store.is_newest_lost);
        self.store.is_newest_lost |= indexed.is_some();
        let sealed = scanned.sealed.or(indexed);
        let sealed_len = sealed.map(|sealed| sealed.sealed_len);
        let segment = SegmentFile::open(fs, header.id)?.sealed_by(sealed);
        let file_len = segment.len;
        let segment = segment.zero_extended(sealed_len);
        for log in self.store.logs.values_mut() {
            log.ledger.end_range();
            if let Some(seq) = log.last_write_seq.filter(|_| is_last) {
                // The state at the end of the previous segment replaces the group's row in this
                // segment's State, if that row turns out to be unreadable.
                log.initial = log.ledger.state.clone();
                log.initial_write_seq = seq;
            }
        }
        let (ending, latest) = segment.walk(sealed_len, true, |event| {
            event.report_to(header.id, &mut self.attribution);
            let invalid = invalid_entries(&self.store.codec, &header, &event);
            self.on_event(event);
            for InvalidEntry { number, id, .. } in invalid {
                // No disk fault explains an invalid envelope, so its checksum is not trusted.
                self.is_intact = false;
                self.log(number).ledger.mark_bad_payload(id, None);
            }
            ControlFlow::Continue(())
        })?;
        let is_complete = ending.verdict != Verdict::Corrupt
            && sealed.is_some_and(|s| ending.seq == s.last_seq && file_len >= s.sealed_len);
        let is_active = is_last && !self.store.is_newest_lost;
        let is_end_known =
            if is_last { is_active && ending.verdict != Verdict::Corrupt } else { is_complete };
        if !is_end_known {
            self.lose_batches();
        }
        self.apply_indexed_losses(scanned);
        self.infer_unmarked_groups();
        if is_last {
            let keyless = self.store.logs.values().filter(|log| log.key.is_none());
            self.store.keyless_groups = keyless.map(|log| log.number).collect();
        }
        // Drop destroyed groups, unless the damage hides which groups exist.
        if self.attribution.first_unattributed().is_none_or(|gap| gap.prev_seq.is_some()) {
            self.store.logs.retain(|number, _| *number == 0 || latest.others.contains_key(number));
        }
        if is_last {
            self.finish(&ending, &latest);
        }
        let store = &mut *self.store;
        store.last_seq = store.last_seq.max(ending.seq);
        let follows = store.segments.last().is_none_or(|before| before.sealed.is_some());
        let is_intact =
            self.is_intact && self.has_state == Some(true) && segment.copies == [true; 2];
        store.segments.push(SalvagedSegment {
            header,
            sealed: scanned.sealed,
            sealed_len,
            is_intact: is_intact && follows,
            has_trusted_index: scanned.indexed && scanned.scan.is_none(),
            end: ending.valid_end,
            last: store.group0().ledger.state.last,
        });
        Ok(is_complete && !self.site.is_indexed)
    }

    fn apply_indexed_losses(&mut self, scanned: &ScannedSegment) {
        for (number, loss) in scanned.indexed_losses.iter().flatten() {
            if let Some(log) = self.store.logs.get_mut(number) {
                log.apply_indexed_loss(self.header.id, loss);
                log.has_indexed_loss = true;
            }
        }
    }

    /// Finds the groups that this segment's State did not record as corrupt, without their rows.
    ///
    /// Only a repair records a lost vote, and it replaces a segment. If no id is skipped before
    /// this segment, a lost row therefore recorded one only if the predecessor's row did.
    fn infer_unmarked_groups(&mut self) {
        let SegmentHeader { id, predecessor, .. } = self.header;
        let adjacent =
            predecessor.map(|named| named.id).filter(|&it| Some(it) == id.checked_sub(1));
        for log in self.store.logs.values_mut().filter(|log| log.corruption.is_none()) {
            if self.state_gap.is_none() || adjacent.is_some() && log.unmarked_in == adjacent {
                log.unmarked_in = Some(id);
            }
        }
    }

    fn log(&mut self, number: GroupNumber) -> &mut SalvagedLog {
        self.store.logs.entry(number).or_insert_with(|| SalvagedLog::unknown(number))
    }

    fn on_event(&mut self, event: WalkEvent<'_>) {
        match event {
            WalkEvent::State(_, decoded) => {
                // `on_damaged_state` has already applied the rows of a batch with corrupt slots.
                let id = self.header.id;
                for row in decoded.rows {
                    // A stored cause names an older segment.
                    if row.corruption.is_none_or(|c| c.segment == id) {
                        self.log(row.number).unmarked_in = Some(id);
                    }
                    self.rows_read.insert(row.number);
                    if row.corruption.is_none_or(|c| c.segment != id) {
                        self.on_row(row);
                    }
                }
            }
            WalkEvent::Batch(at, _, changes) => self.on_batch(at, &changes, &[]),
            WalkEvent::BadBody(bad) if bad.at.state => self.on_damaged_state(&bad),
            WalkEvent::BadBody(bad) => {
                self.is_intact = false;
                self.on_batch(bad.at, &bad.changes, &bad.slots);
                for BadPayload { number, id, checksum, .. } in bad.payloads {
                    let crc = self.store.codec.plain_crc(checksum);
                    self.log(number).ledger.mark_bad_payload(id, Some(crc));
                }
            }
            WalkEvent::Gap(gap) => self.on_gap(&gap),
            WalkEvent::MarkersMissing { .. } => self.skip_bytes(),
            WalkEvent::NotZero { .. } => {}
        }
    }

    fn on_row(&mut self, row: StateRow<LogState>) {
        self.has_state = Some(true);
        let gap = self.last_gap;
        let header = self.header;
        let log = self.log(row.number);
        // A single-log segment has no links, and `lose_batches` has already recorded each of its
        // gaps. Clear the sequence number so that `apply_row` does not record one again.
        log.last_write_seq = log.last_write_seq.filter(|_| header.format.records_writers());
        // Only a row that could have recorded a corruption shows that no slot was lost.
        let has_all_slots = header.confines_damage() && row.corruption.is_none();
        let is_consistent = log.apply_row(row, gap);
        log.slots_doubtful &= !has_all_slots;
        self.is_intact &= is_consistent;
    }

    /// Applies the rows of a State batch that have corrupt slot values. The header checksum covers
    /// all their other fields. A corrupt slot keeps its value from the previous segment.
    fn on_damaged_state(&mut self, bad: &BadBody<'_>) {
        self.is_intact = false;
        let segment = self.header.id;
        // In a single log, the walk sends no `WalkEvent::State` for a damaged State, even if only
        // its padding is corrupt. The row of group 0 must therefore always be applied here.
        for &number in if self.header.confines_damage() { &bad.slots[..] } else { &[0] } {
            let Some(mut state) = decode_state_lossy(&bad.at.header, bad.bytes, number) else {
                continue;
            };
            let log = self.log(number);
            for (&key, slot) in log.ledger.state.slots.iter() {
                Arc::make_mut(&mut state.slots).entry(key).or_insert_with(|| slot.clone());
            }
            log.commit_seen = log.commit_seen.max(state.hard_state.commit);
            if !log.is_marked_corrupt {
                let _ = log.ledger.reconcile(&state);
            }
            log.initial = state;
            log.has_state = true;
            log.lose_slot(segment, bad.at.offset);
            self.has_state = Some(true);
            self.hidden.any = true;
        }
    }

    /// Applies a batch or marker. `bad_slots` lists the groups whose slot values in it are corrupt.
    fn on_batch(&mut self, at: &FoundBatch, all: &GroupChanges, bad_slots: &[GroupNumber]) {
        self.handle_missing_state();
        let segment = self.header.id;
        let seq = at.header.seq;
        let gap = self.last_gap;
        // The batches that a segment is created with are copies, also of a corrupt group's.
        let is_new_write = at.offset >= self.header.initial_synced_len;
        if let GroupChanges::Marker(summary) = all {
            for &(number, created) in &summary.created {
                self.log(number).create(created, summary.since.is_none());
            }
            for &(number, distance) in &summary.writers {
                self.log(number).check_link(seq, distance, gap);
            }
            for (number, hard_state) in &summary.hard_states {
                let term = hard_state.term_and_vote.map_or(0, |(term, _)| term);
                self.log(*number).ledger.confirm_term(term);
            }
            for number in &summary.destroyed {
                self.destroy(*number);
            }
        }
        if let GroupChanges::Rewritten(records) = all {
            for record in records.iter() {
                self.on_rewrite(record, at.offset);
            }
        }
        for GroupChange { number, link, created, changes, .. } in all.per_group() {
            let has_bad_slot = bad_slots.contains(number);
            // Slot values may be corrupt, but the header checksum covers all other changes.
            let is_valid = |change: &&Change| !has_bad_slot || !matches!(change, Change::Meta(..));
            self.hidden.observe(changes, at.header.is_marker() && !has_bad_slot);
            let log = self.log(*number);
            if at.header.is_marker() {
                for change in changes.iter() {
                    let Change::HardState(hard_state) = change else { continue };
                    log.ledger.confirm_term(hard_state.term);
                    // A marker's commit index is not applied, but still shows what was committed.
                    log.commit_seen = log.commit_seen.max(hard_state.commit);
                }
                continue;
            }
            for created in created.iter() {
                log.create(**created, false);
            }
            if *link != 0 {
                log.check_link(seq, *link, gap);
            }
            log.last_write_seq = Some(seq);
            if is_new_write && !log.is_marked_corrupt {
                // A corrupt group cannot be written to.
                log.unmarked_in = Some(segment);
            }
            let is_consistent =
                log.ledger.replay(changes.iter().filter(is_valid), segment, at.offset);
            log.commit_seen = log.commit_seen.max(log.ledger.state.hard_state.commit);
            if has_bad_slot {
                log.lose_slot(segment, at.offset);
            }
            self.is_intact &= is_consistent;
        }
        for group in all.per_group().iter().filter(|group| group.is_destroyed) {
            self.destroy(group.number);
        }
    }

    /// Forgets a destroyed group. Group 0 always exists.
    fn destroy(&mut self, number: GroupNumber) {
        if number != 0 {
            self.store.logs.remove(&number);
        }
    }

    fn on_rewrite(&mut self, record: &RewriteRecord, offset: u64) {
        let segment = self.header.id;
        let mut run = record.run();
        let codec = self.store.codec.clone();
        let SalvagedLog { ledger, is_marked_corrupt, .. } = self.log(record.number());
        // The background worker rewrites the entries that a corrupt group had before the damage,
        // even those that the group replaced in batches after the damage. Ignore the rewritten
        // copies of the replaced entries.
        if let Some(replaced) = ledger.replaced_from.filter(|_| *is_marked_corrupt) {
            run.count = run.count.min(replaced.saturating_sub(run.first.index));
        }
        if *is_marked_corrupt && run.count > 0 {
            ledger.distrust_moved(&run);
        }
        match *record {
            _ if run.count == 0 => return,
            RewriteRecord::Entries(..) => ledger.record_rewrite(&run, segment, offset),
            RewriteRecord::Lost(_, id, lost) => {
                ledger.mark_bad_payload(id, lost.checksum.map(|sum| codec.plain_crc(sum)))
            }
        }
        if !*is_marked_corrupt {
            ledger.confirm_rewritten(&run);
        }
    }

    fn on_gap(&mut self, gap: &Gap) {
        self.skip_bytes();
        self.last_gap = Some(self.site);
        if HiddenHardState::may_be_in(gap) {
            self.hidden = HiddenHardState::ALL;
            self.hiding_gap = Some(gap.from);
        }
        if gap.in_state || gap.from == BATCHES_OFFSET {
            self.state_gap.get_or_insert(gap.from);
        }
        if gap.from == BATCHES_OFFSET {
            self.handle_missing_state();
        }
        if gap.lost != Some(0) {
            self.lose_batches();
        }
    }

    /// Records unreadable bytes. No range of entries may span them.
    fn skip_bytes(&mut self) {
        self.is_intact = false;
        for log in self.store.logs.values_mut() {
            log.ledger.end_range();
        }
    }

    /// Records that batches were lost at the current position.
    fn lose_batches(&mut self) {
        let gap = Some(self.site);
        self.is_intact = false;
        self.last_gap = gap;
        // Otherwise the links in later records show which groups lost a batch.
        if !self.header.format.records_writers() {
            self.log(0).add_gap(gap);
        }
    }

    /// Handles the absence of State, if no row has been read by now. Each log keeps its state from
    /// the end of the previous segment, or else starts at the first entry found.
    fn handle_missing_state(&mut self) {
        if self.has_state.is_some() {
            return;
        }
        self.has_state = Some(false);
        if !self.store.segments.is_empty() || self.header.predecessor.is_some() {
            self.hidden = HiddenHardState::ALL;
            self.log(0).slots_doubtful |= !self.is_predecessor_complete;
        }
    }

    /// Determines each group's final hard state and losses after the newest segment has been read.
    fn finish(&mut self, ending: &WalkEnd, latest: &LatestHardStates) {
        let SegmentHeader { id: segment, format, predecessor, .. } = self.header;
        let mut shared = latest.shared;
        if self.store.is_newest_lost {
            let from = ending.valid_end;
            let prev_seq = Some(ending.seq);
            self.attribution.add_gap(LostRange { segment, from, to: u64::MAX, prev_seq });
            self.hidden = HiddenHardState::ALL;
            self.hiding_gap = Some(from);
        }
        if self.store.is_newest_lost || shared.next_group == 0 {
            shared.next_group = shared.next_group.saturating_add(GROUP_NUMBERS_TO_SKIP);
        }
        for (&number, live) in &latest.others {
            // A group that appears only after the end of valid data has an empty log.
            let log = self.log(number);
            log.create(live.created, log.key.is_some() || log.last_write_seq.is_some());
        }
        let mut logs = std::mem::take(&mut self.store.logs);
        // A key is added again only after its group was destroyed, even if that record is lost.
        let by_key: BTreeMap<_, _> = logs.values().map(|log| (log.key, log.number)).collect();
        logs.retain(|number, log| {
            *number == 0 || (log.key.is_some() && by_key[&log.key] == *number)
        });
        let older = self.store.segments.iter().map(|older| older.header.predecessor);
        let chain = older.chain([predecessor]).flatten().map(|named| named.id).collect();
        for (number, log) in &mut logs {
            if log.ledger.start_unknown {
                log.ledger.reset_as_lost(log.initial.first);
            }
            // Hard state from an older segment must never override that of the newest segment.
            let other = latest.others.get(number).map(|live| &live.hard_state);
            let newest = if *number == 0 { Some(&latest.group0) } else { other };
            if let Some(newest) = newest {
                newest.copy_to(&mut log.ledger.state);
            }
            let mut is_unproven = ending.verdict == Verdict::Unproven;
            if format.records_writers() {
                is_unproven |= self.attribute_damage(log, &chain);
                if !log.hidden.vote {
                    // No newer term is lost, so no leader has replaced the entries of this one.
                    log.confirm_latest_term();
                }
            } else {
                log.hidden = self.hidden;
                log.is_stateless = self.has_state != Some(true);
                is_unproven &= !self.store.is_newest_lost;
            }
            if ending.length == LengthVerdict::Truncated {
                log.hidden = HiddenHardState::ALL;
            }
            if is_unproven {
                log.ledger.state.mark_tail_lost();
                log.unproven = Some(log.ledger.state.first_uncommitted());
            }
            let HiddenHardState { vote, any } = log.hidden;
            debug_assert!(any || !vote, "group {number} has a known hard state but a hidden vote");
            debug_assert!(
                vote || format.records_writers() || !self.store.is_newest_lost,
                "the vote counts as known although the successor of segment {segment} is lost"
            );
        }
        self.store.logs = logs;
        self.store.shared = shared;
        self.store.has_unattributed_gap = self.attribution.first_unattributed().is_some();
    }

    /// Decides whether a group of a multi-group store is corrupt, and whether its hard state is
    /// known. `chain` lists the predecessors that the segments name. Returns whether the group may
    /// have written in an unattributed gap.
    fn attribute_damage(&self, log: &mut SalvagedLog, chain: &BTreeSet<SegmentId>) -> bool {
        // A marker that shows which groups wrote in a gap also repeats their hard state. Only an
        // unattributed gap can therefore hide a vote.
        let unattributed = self.attribution.first_unattributed();
        let may_hide_vote = unattributed.is_some_and(|gap| self.hiding_gap >= Some(gap.from));
        let impact = self.attribution.impact_on(log.number);
        // If an earlier open marked the group as corrupt, it stopped replaying the group at the
        // damage, so the group's last batches may be gone.
        let mut is_end_lost = log.is_marked_corrupt;
        match impact {
            GapImpact::Affected(gap) | GapImpact::Unknown(gap) if may_hide_vote => {
                log.corruption = Some(GroupCorruption::of_gap(&gap));
                is_end_lost = true;
            }
            GapImpact::Affected(LostRange { segment, from: offset, .. }) => {
                let reason = if log.has_state { Reason::MissingBatch } else { Reason::State };
                log.corruption.get_or_insert(GroupCorruption { segment, offset, reason });
                is_end_lost |= unattributed.is_some();
            }
            GapImpact::Unknown(_) | GapImpact::Unaffected => {}
        }
        if is_end_lost {
            log.add_gap(None);
        }
        let newest = self.header.id;
        let may_hide_mark = self.header.confines_damage()
            && !self.rows_read.contains(&log.number)
            && log.unmarked_in != Some(newest);
        if let Some(offset) = self.state_gap.filter(|_| may_hide_mark) {
            // A repair stores this cause, from which the next one infers the same doubt.
            log.corruption =
                Some(GroupCorruption { segment: newest, offset, reason: Reason::State });
        }
        if let Some(GroupCorruption { segment, reason, .. }) = log.corruption {
            // Both a repair and an open can mark a group as corrupt. If the vote may be lost, a
            // repair uses one of the reasons below and removes the damaged segment from the chain.
            // An open marks a group only if it knows the vote, and keeps the segment. A damaged
            // segment that is still in the chain therefore shows that the vote is known. Once the
            // segment has been reclaimed, the two cases look the same, and the vote counts as
            // possibly lost. So it does if the damage destroyed a row that may have held an earlier
            // cause, which the open could not see.
            let may_be_vote = matches!(reason, Reason::BatchHead | Reason::State | Reason::Meaning);
            let is_attributed = segment == self.header.id && !is_end_lost;
            let is_cause_lost = reason == Reason::State
                && self.header.confines_damage()
                && log.unmarked_in < Some(segment);
            let vote = is_cause_lost || may_be_vote && !is_attributed && !chain.contains(&segment);
            log.hidden = HiddenHardState { vote, any: vote || reason == Reason::Payload };
            log.slots_doubtful = true;
        }
        matches!(impact, GapImpact::Unknown(_))
    }
}
