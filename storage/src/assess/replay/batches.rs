//! Applies the records of one segment to the logs of their groups. Does no I/O.

use std::{ops::Range, slice};

use super::SegmentReplay;
use crate::{
    assess::{
        Request,
        chain::Writers,
        defect::{Defect, Scope},
        finding::{Code, Finding},
        group::{GapSite, HiddenHardState},
        ledger::{EntryLocation, Origin},
        records::{Batch, FaultyPayload, Record},
        site::Site,
    },
    batch::{
        Class, PAGE, SlotId,
        change::Change,
        groups::{
            GroupNumber,
            changes::{GroupChange, GroupChanges, RewriteRecord},
            rows::StateRow,
            summary::MarkerSummary,
        },
        hard_state::GroupHardState,
        state::LogState,
    },
    error::{Evidence, Reason},
    segment::{header::BATCHES_OFFSET, segment_path, walk::Gap},
};

impl SegmentReplay<'_> {
    pub(super) fn on_record(&mut self, record: &Record) {
        self.check_second_copy(record);
        match record {
            Record::State(rows) => {
                let omitted = std::mem::take(&mut self.omitted_slots);
                rows.iter().for_each(|row| self.on_row(row, &omitted));
            }
            Record::DamagedState(offset, slots) => self.on_damaged_state(*offset, slots),
            Record::Batch(batch) => self.on_batch(batch, &[]),
            Record::DamagedBatch(batch, bad_slots) => {
                self.is_intact = false;
                self.on_batch(batch, bad_slots);
            }
            &Record::Faulty(FaultyPayload { number, id, offset, origin, checksum }) => {
                self.is_intact = false;
                let crc = checksum.map(|checksum| self.store.codec.plain_crc(checksum));
                let location = EntryLocation { segment: self.header.id, offset, origin };
                self.log(number).ledger.mark_bad_payload(id, crc, location);
            }
            Record::Gap(gap) => self.on_gap(gap),
            Record::MarkersMissing => self.skip_bytes(),
        }
    }

    /// Notices if separate damage has destroyed a hard state update and the marker that repeats it.
    fn check_second_copy(&mut self, record: &Record) {
        let (may_be_marker, may_be_update) = match record {
            Record::DamagedBatch(batch, bad_slots) if batch.is_marker => {
                (!bad_slots.is_empty(), false)
            }
            Record::DamagedBatch(batch, bad_slots) => {
                let mut groups = batch.changes.per_group().iter();
                (false, groups.any(|it| has_group(bad_slots, it.number) && sets_promise(it)))
            }
            Record::Gap(gap) => (gap.from.is_multiple_of(PAGE), true),
            Record::MarkersMissing => (true, false),
            Record::State(_) | Record::DamagedState(..) | Record::Batch(_) => (false, false),
            // It describes the previous record.
            Record::Faulty(_) => return,
        };
        if self.depends_on_marker && may_be_marker {
            self.hidden = HiddenHardState::ALL;
            if let Record::DamagedBatch(marker, bad_slots) = record {
                let segment = self.header.id;
                for &(number, _) in bad_slots {
                    self.log(number).lose_slot(segment, marker.offset, Class::Promise);
                }
            }
        }
        self.depends_on_marker = may_be_update;
    }

    /// Applies a State row. An `omitted` slot keeps its value from the previous segment.
    fn on_row(&mut self, row: &StateRow<LogState>, omitted: &[SlotId]) {
        let header = self.header;
        let gap = self.last_gap;
        if row.corruption.is_none() {
            self.log(row.number).unmarked_in = Some(header.id);
        }
        self.rows_read.insert(row.number);
        self.has_state = Some(true);
        let log = self.log(row.number);
        if !header.format.records_writers() {
            // A single-log segment has no links, and `lose_batches` has already recorded each of
            // its gaps. Clear the sequence number so that `apply_row` does not record one again.
            log.last_write_seq = None;
        }
        let contradicted_end = log.end_contradicted_by(row);
        // A row repeats all slots, unless an open stopped replaying its group at the damage.
        let has_all_slots = row.corruption.is_none();
        let mut completed = row.clone();
        for (_, key) in omitted.iter().filter(|(number, _)| *number == row.number) {
            if let Some(slot) = log.ledger.state.slots.get(key) {
                completed.state.set_slot(*key, slot.clone());
            }
        }
        let is_consistent = log.apply_row(completed, gap);
        log.slots_doubtful &= !has_all_slots;
        self.is_intact &= is_consistent;
        if self.is_predecessor_complete
            && let Some(ended) = contradicted_end
            && let Some(older) = header.predecessor
        {
            let next = row.state.next;
            let detail =
                format!("the entries end before {ended} but the next segment continues at {next}");
            let finding =
                Finding::error(Code::W401, segment_path(self.request.fs, older.id), detail);
            let defect = Defect::within(older.id, finding.for_group(row.number));
            self.report(defect.destroying(Scope::Contradiction(row.number)));
        }
    }

    /// Notes the corrupt `slots` of a State batch, which count as lost unless they are replaced.
    fn on_damaged_state(&mut self, offset: u64, slots: &[SlotId]) {
        self.is_intact = false;
        self.hidden.any |= !slots.is_empty();
        self.bad_slots.extend(slots.iter().map(|&(number, _)| ((number, offset), Class::Promise)));
        self.omitted_slots = slots.to_vec();
    }

    /// Applies a batch or marker. The values of `bad_slots` in it are corrupt.
    fn on_batch(&mut self, batch: &Batch, bad_slots: &[SlotId]) {
        self.handle_missing_state();
        match &batch.changes {
            GroupChanges::Marker(summary) => self.on_marker(batch.seq, summary, bad_slots),
            GroupChanges::Rewritten(records) => {
                records.iter().for_each(|record| self.on_rewrite(record, batch.offset));
            }
            GroupChanges::Writes(groups) => {
                for group in groups.iter() {
                    let has_bad_slot = has_group(bad_slots, group.number);
                    self.hidden.observe(&group.changes, batch.is_marker && !has_bad_slot);
                    match batch.is_marker {
                        true => self.log(group.number).observe_marker(&group.changes),
                        false => self.on_write(batch, group, bad_slots),
                    }
                    if group.is_destroyed {
                        self.destroy(group.number);
                    }
                }
            }
        }
    }

    fn on_marker(
        &mut self,
        seq: u64,
        summary: &MarkerSummary<GroupHardState>,
        bad_slots: &[SlotId],
    ) {
        let gap = self.last_gap;
        for &(number, created) in &summary.created {
            if summary.since.is_none() {
                // A full marker lists all groups, and not only the new ones.
                self.log(number).identify(created);
            } else {
                self.log(number).create(created);
            }
        }
        for &(number, distance) in &summary.writers {
            self.log(number).check_link(seq, distance, gap);
        }
        for (number, hard_state) in &summary.hard_states {
            let term = hard_state.term_and_vote.map_or(0, |(term, _)| term);
            let log = self.log(*number);
            log.ledger.confirm_term(term);
            if has_group(bad_slots, *number) || log.is_marked_corrupt() {
                continue;
            }
            // The marker repeats the `Promise` slots whose values were corrupt.
            if let Some(damage) = &mut log.damage {
                damage.lost_slots = Class::Ordered;
            }
            for (_, class) in self.bad_slots.range_mut((*number, 0)..=(*number, u64::MAX)) {
                *class = Class::Ordered;
            }
        }
        for number in &summary.destroyed {
            self.destroy(*number);
        }
    }

    fn on_write(&mut self, batch: &Batch, group: &GroupChange, bad_slots: &[SlotId]) {
        let GroupChange { number, link, created, changes, .. } = group;
        let segment = self.header.id;
        let gap = self.last_gap;
        // The batches that a segment is created with are copies, also of a corrupt group's.
        let is_new_write = batch.offset >= self.header.initial_synced_len;
        let is_summary = self.request.is_summary;
        self.created.extend(created.as_ref().map(|_| *number));
        if created.is_none() && is_new_write {
            self.infer_lost_creation(*number);
        }
        let log = self.log(*number);
        if let Some(created) = created {
            log.create(**created);
        }
        if *link != 0 {
            log.check_link(batch.seq, *link, gap);
        }
        log.last_write_seq = Some(batch.last_seq);
        if is_new_write && !log.is_marked_corrupt() {
            // A corrupt group cannot be written to.
            log.unmarked_in = Some(segment);
        }
        let mut is_consistent = true;
        let mut conflicts = Vec::new();
        // Slot values may be corrupt, but the header checksum covers all other changes.
        let is_bad = |it: &Change| matches!(it, Change::Meta(key, _) if bad_slots.contains(&(*number, *key)));
        for change in changes.iter().filter(|it| !is_bad(it)) {
            conflicts.extend(log.conflict_with(change).map(|conflict| (change, conflict)));
            is_consistent &= log.ledger.replay(slice::from_ref(change), segment, batch.offset);
        }
        log.commit_seen = log.commit_seen.max(log.ledger.state.hard_state.commit);
        if is_summary {
            log.ledger.summarize();
        }
        if has_group(bad_slots, *number) {
            let class = if sets_promise(group) { Class::Promise } else { Class::Ordered };
            self.bad_slots.insert((*number, batch.offset), class);
        }
        self.is_intact &= is_consistent;
        for (change, conflict) in conflicts {
            self.report_conflict(*number, batch, change, conflict);
        }
    }

    fn report_conflict(
        &mut self,
        number: GroupNumber,
        batch: &Batch,
        change: &Change,
        (code, detail): (Code, String),
    ) {
        // A batch without a link does not reveal that its group has lost the one before.
        if self.has_gap {
            return;
        }
        let path = segment_path(self.request.fs, self.header.id);
        let mut finding = Finding::error(code, path, detail).for_group(number).at(batch.offset, 0);
        if let Change::Entries(run) = change {
            let last = run.last().index - batch.joined_count;
            finding = finding.entries(Some((run.first.index, last)), Some(run.first.term));
        }
        let scope = match code {
            Code::W402 => Scope::Contradiction(number),
            _ => Scope::Changes(Writers::of([number])),
        };
        let defect = Defect::within(self.header.id, finding).destroying(scope);
        self.report(defect.because(Reason::Entries, Evidence::Chain));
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
        let Request { codec, is_summary, .. } = self.request;
        let log = self.log(record.number());
        let is_marked_corrupt = log.is_marked_corrupt();
        let ledger = &mut log.ledger;
        // The background worker rewrites the entries that a corrupt group had before the damage,
        // even those that the group replaced in batches after the damage. Ignore the rewritten
        // copies of the replaced entries.
        if is_marked_corrupt && let Some(replaced) = ledger.replaced_from {
            run.count = run.count.min(replaced.saturating_sub(run.first.index));
        }
        if is_marked_corrupt && run.count > 0 {
            ledger.distrust_moved(&run);
        }
        match *record {
            _ if run.count == 0 => return,
            RewriteRecord::Entries(..) => ledger.record_rewrite(&run, segment, offset),
            RewriteRecord::Lost(_, id, lost) => {
                let location = EntryLocation { segment, offset, origin: Origin::Rewrite };
                let crc = lost.checksum.map(|sum| codec.plain_crc(sum));
                ledger.mark_bad_payload(id, crc, location);
            }
        }
        if !is_marked_corrupt {
            ledger.confirm_rewritten(&run);
        }
        if is_summary {
            ledger.summarize();
        }
    }

    fn on_gap(&mut self, gap: &Gap) {
        self.consult_index();
        self.skip_bytes();
        self.has_gap = true;
        self.last_gap = Some(self.gap_at(gap.from));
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
            self.lose_batches(gap.from..gap.to);
        }
    }

    /// Records unreadable bytes. No range of entries may span them.
    fn skip_bytes(&mut self) {
        self.is_intact = false;
        for log in self.store.logs.values_mut() {
            log.ledger.end_range();
        }
    }

    const fn gap_at(&self, offset: u64) -> GapSite {
        let site = Site { segment: self.header.id, offset };
        GapSite { site, is_indexed: self.segment.follows_index }
    }

    /// Records that batches were lost at the current position, within `offsets`.
    pub(super) fn lose_batches(&mut self, offsets: Range<u64>) {
        let gap = Some(self.gap_at(offsets.start));
        self.is_intact = false;
        self.last_gap = gap;
        self.store.segments_with_gaps.insert(self.header.id);
        // Otherwise the links in later records show which groups lost a batch.
        if !self.header.format.records_writers() {
            let log = self.log(0);
            log.add_gap(gap);
            log.ledger.record_lost_len(offsets.end.saturating_sub(offsets.start));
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
            // A repair moves the slots of the segments that it replaces into State.
            let is_adjacent = self.adjacent_predecessor().is_some();
            self.log(0).slots_doubtful |= !(self.is_predecessor_complete && is_adjacent);
        }
    }
}

fn sets_promise(group: &GroupChange) -> bool {
    let is_promise =
        |it: &Change| matches!(it, Change::Meta(_, slot) if slot.class == Class::Promise);
    group.changes.iter().any(is_promise)
}

fn has_group(slots: &[SlotId], number: GroupNumber) -> bool {
    slots.iter().any(|(of, _)| *of == number)
}
