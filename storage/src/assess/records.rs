//! Reads one segment into the records that the replay needs, and lists its defects.
//!
//! The result depends on no other segment's records, so segments can be read in parallel.
//!
//! INVARIANT: apart from the records, which the caller receives one by one, memory use does not
//! grow with the length of the file.

mod bad_slots;
mod losses;

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;

use self::bad_slots::BadSlots;
pub(crate) use self::losses::losses_in;
use super::{
    chain::{Link, Writers},
    contents::{Contents, GroupContents},
    defect::{Defect, Scope},
    finding::{Code, Finding},
    ledger::Origin,
    stored_entry::{PayloadRef, StoredEntry},
};
use crate::{
    batch::{
        BadPayload, OneOrMany, Payloads, Section, SlotId,
        change::Change,
        groups::{
            GroupNumber,
            attribution::GapAttribution,
            changes::{GroupChange, GroupChanges, RewriteRecord},
            corruption::CorruptGroups,
            hard_states::LatestHardStates,
            rows::StateRow,
        },
        state::LogState,
    },
    entry::EntryId,
    envelope::{Codec, Mode, PlainChecksum},
    error::{Reason, Result},
    fs::Fs,
    segment::{
        file::SegmentFile,
        header::Predecessor,
        scan::FoundBatch,
        walk::{BadBody, Gap, GapCause, WalkChecks, WalkEnd, WalkEvent},
    },
};

/// The most defects of a segment that are kept, of those that lose batches and of the others.
pub(super) const DEFECTS_MAX: usize = 1000;

/// A part of a segment, without its payloads.
#[derive(Clone, Debug)]
pub(super) enum Record {
    /// The rows of a State batch.
    State(Vec<StateRow<LogState>>),
    /// The offset of a damaged State batch, and its corrupt slots. The next record has its rows.
    DamagedState(u64, Vec<SlotId>),
    Batch(Batch),
    /// A batch with corrupt bodies, and the slots whose values in it are corrupt.
    DamagedBatch(Box<Batch>, Vec<SlotId>),
    /// An unreadable entry of the batch before this record.
    Faulty(FaultyPayload),
    Gap(Box<Gap>),
    /// Unreadable bytes that held only markers.
    MarkersMissing,
}

/// A batch or a marker. Consecutive batches that only continue one run of entries are joined.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) offset: u64,
    pub(super) seq: u64,
    /// The sequence number of the last batch that was joined to this one.
    pub(super) last_seq: u64,
    /// The number of entries in the batches that were joined to this one.
    pub(super) joined_count: u64,
    pub(super) is_marker: bool,
    pub(super) changes: GroupChanges,
}

/// An entry whose payload is corrupt or cannot be decoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultyPayload {
    pub(super) number: GroupNumber,
    pub(super) id: EntryId,
    pub(super) offset: u64,
    pub(super) origin: Origin,
    /// `None` for an invalid envelope. No disk fault explains one, so its checksum is not trusted.
    pub(super) checksum: Option<PlainChecksum>,
}

/// What is known about a segment once all of its records have been read.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentScan {
    pub(super) ending: WalkEnd,
    /// The groups that exist and their latest hard states.
    pub(super) latest: LatestHardStates,
    /// What the segment itself shows about the groups that wrote in its gaps.
    pub(super) attribution: GapAttribution,
    pub(crate) defects: Vec<Defect>,
    pub(super) omitted: u64,
    pub(super) counts: Contents,
    pub(super) groups: BTreeMap<GroupNumber, GroupContents>,
    /// The groups that State records as corrupt.
    pub(super) recorded_corrupt: CorruptGroups,
    pub(super) has_gap: bool,
    pub(super) bad_slots: BadSlots,
    /// The length of the file.
    pub(super) len: u64,
    pub(super) has_both_headers: bool,
    /// The sequence number of the last batch that lies wholly inside the file.
    last_whole_seq: u64,
    /// The groups with rewritten entries in the batch at which the file was cut.
    cut_rewrites: Vec<GroupNumber>,
}

/// Receives each record, and returns whether to continue.
pub(super) type RecordVisitor<'a> = &'a mut dyn FnMut(Record) -> ControlFlow<()>;

/// Reads a segment, up to the sealed length if `link` is its successor's reference to it. Entries
/// are decoded with `codec`.
///
/// # Errors
/// `Io`.
pub(super) fn read_linked(
    fs: &dyn Fs,
    file: SegmentFile,
    link: Option<Link>,
    codec: &Codec,
    each: RecordVisitor<'_>,
) -> Result<SegmentScan> {
    let mut scan = read(file.clone(), link.map(|link| link.record), codec, each)?;
    if let Some(link) = link {
        scan.bad_slots.excuse_replaced(&mut scan.defects, true);
        scan.consult_successor(fs, &file, &link)?;
    }
    Ok(scan)
}

/// Like [`read_linked`], without the evidence in a successor.
///
/// # Errors
/// `Io`.
pub(super) fn read(
    file: SegmentFile,
    sealed: Option<Predecessor>,
    codec: &Codec,
    each: RecordVisitor<'_>,
) -> Result<SegmentScan> {
    let sealed_len = sealed.map(|sealed| sealed.sealed_len);
    let scan = SegmentScan {
        groups: BTreeMap::from([(0, GroupContents::default())]),
        len: file.len,
        has_both_headers: file.copies == [true; 2],
        last_whole_seq: file.header.first_seq(),
        ..SegmentScan::default()
    };
    let file = &file.sealed_by(sealed).zero_extended(sealed_len);
    let flow = ControlFlow::Continue(());
    let mut reader = Reader { file, codec, each, flow, pending: None, kept: [0; 2], scan };
    reader.scan.attribution.begin_segment();
    let (ending, latest) = file.walk(sealed_len, WalkChecks::Thorough, |event| {
        reader.on_event(event);
        reader.flow
    })?;
    reader.flush();
    let mut scan = SegmentScan { ending, latest, ..reader.scan };
    // Unlike `retain`, this builds a tree with full nodes. The assessment keeps one per segment.
    let kept = scan.groups.into_iter().filter(|(number, it)| *number == 0 || it.is_changed);
    scan.groups = BTreeMap::from_iter(kept);
    scan.bad_slots.excuse_replaced(&mut scan.defects, false);
    scan.attribute_gaps(&file.header, None);
    Ok(scan)
}

/// Like [`read`] without decoding, for a caller that needs no record.
///
/// # Errors
/// `Io`.
pub(crate) fn scan(file: SegmentFile, sealed: Option<Predecessor>) -> Result<SegmentScan> {
    read(file, sealed, &Codec::default(), &mut |_| ControlFlow::Continue(()))
}

struct Reader<'a, 'e> {
    file: &'a SegmentFile,
    codec: &'a Codec,
    each: RecordVisitor<'e>,
    flow: ControlFlow<()>,
    /// The last batch, which the next one may continue.
    pending: Option<Batch>,
    /// The number of defects that were kept: those that lose no batch, and the others.
    kept: [usize; 2],
    scan: SegmentScan,
}

impl Reader<'_, '_> {
    fn on_event(&mut self, event: WalkEvent<'_>) {
        let SegmentFile { header, path, .. } = self.file;
        let event = match event {
            // Such a gap would otherwise count as unattributed, although no group wrote in it.
            WalkEvent::Gap(gap) if header.confines_damage() && gap.held_only_markers() => {
                WalkEvent::MarkersMissing { from: gap.from, to: gap.to, evidence: gap.evidence }
            }
            event => event,
        };
        event.report_to(header.id, &mut self.scan.attribution);
        match event {
            WalkEvent::State(_, state) => self.on_state(state.rows),
            WalkEvent::Batch(at, bytes, changes) => {
                self.on_batch(at, changes);
                self.check_entries(at, bytes);
            }
            WalkEvent::BadBody(bad @ BadBody { at, bytes, .. }) => {
                self.on_bad_body(bad);
                self.check_entries(at, bytes);
            }
            WalkEvent::Gap(gap) => self.on_gap(gap),
            WalkEvent::MarkersMissing { from, to, evidence } => {
                self.report(self.defect(Finding::markers_missing(path, from, to, evidence)));
                self.emit(Record::MarkersMissing);
            }
            WalkEvent::NotZero { from, to } => {
                self.report(self.defect(Finding::nonzero_padding(path, from, to)));
            }
        }
    }

    /// Decodes all entries of a batch, and reports those whose stored bytes match their CRC, but
    /// cannot be decrypted or decompressed.
    fn check_entries(&mut self, at: &FoundBatch, bytes: &[u8]) {
        let SegmentFile { header, path, .. } = self.file;
        let has_envelopes = self.codec.mode() != Mode::Plain;
        // The walk has already checked the payloads of a batch with a damaged block.
        let has_unchecked_blocks = at.bodies.is_ok() && Payloads::of(bytes).has_blocks();
        if !has_envelopes && !has_unchecked_blocks {
            return;
        }
        let copy = Bytes::copy_from_slice(bytes);
        let mut payloads = Payloads::of(&copy);
        let mut decoder = self.codec.decoder();
        let offset = at.offset;
        // The walk reports a malformed batch as a gap instead.
        for section in header.format.sections(&at.header, bytes).map_while(Result::ok) {
            let number = section.number;
            let log_id = header.log_id.of_group(number);
            let origin = match section.body {
                Section::Rewrite(_) => Origin::Rewrite,
                Section::Refill { .. } => Origin::Refill,
                _ => Origin::Append,
            };
            let mut check = |entry| {
                let entry = StoredEntry::read(at, &mut payloads, entry);
                let StoredEntry { id, payload, checksum, is_intact, .. } = entry;
                let mut decode =
                    || decoder.entry(log_id, id, &copy.slice_ref(payload), Some(checksum));
                let is_invalid =
                    if has_unchecked_blocks { !is_intact } else { is_intact && decode().is_err() };
                if is_invalid {
                    self.report_payload(number, id, Finding::invalid_envelope(path, at, id));
                    let faulty = FaultyPayload { number, id, offset, origin, checksum: None };
                    self.emit(Record::Faulty(faulty));
                }
            };
            if let Section::Entries(run) | Section::Rewrite(run) = &section.body {
                (0..run.count).for_each(|i| check(PayloadRef::in_run(run, i)));
            } else if let Some(refill) = PayloadRef::in_refill(&section.body) {
                check(refill);
            }
        }
    }

    fn on_state(&mut self, mut rows: Vec<StateRow<LogState>>) {
        for StateRow { number, state, corruption, .. } in &rows {
            self.scan.groups.insert(*number, GroupContents::starting_with(state.first, state.next));
            self.scan.recorded_corrupt.extend(corruption.map(|cause| (*number, cause)));
            self.scan.bad_slots.observe_row(*number, state);
        }
        // The record may wait for the replay.
        rows.shrink_to_fit();
        self.emit(Record::State(rows));
    }

    fn on_batch(&mut self, at: &FoundBatch, changes: GroupChanges) {
        let batch = self.count(at, changes, &[]);
        if !self.join(&batch) {
            self.flush();
            self.pending = Some(batch);
        }
    }

    /// Extends the pending batch, if both only append to one group and `next` continues the run.
    fn join(&mut self, next: &Batch) -> bool {
        let header = &self.file.header;
        let Some(pending) = &mut self.pending else { return false };
        let GroupChanges::Writes(groups) = &mut pending.changes else { return false };
        let [group] = &mut groups[..] else { return false };
        let [Change::Entries(joined)] = &mut group.changes[..] else { return false };
        let [added] = next.changes.per_group() else { return false };
        let [Change::Entries(run)] = added.changes[..] else { return false };
        let last = joined.last();
        let continues = group.number == added.number
            && !(group.is_destroyed || added.is_destroyed || added.created.is_some())
            && !(pending.is_marker || next.is_marker)
            && pending.offset >= header.initial_synced_len
            && added.link == u32::from(header.format.records_writers())
            && last.index.checked_add(1).map(|index| EntryId { index, ..last }) == Some(run.first);
        if continues {
            joined.count += run.count;
            joined.bytes += run.bytes;
            pending.last_seq = next.seq;
            pending.joined_count += run.count;
        }
        continues
    }

    /// Adds a batch to the segment's counts. The slots `bad` have a corrupt value in it.
    fn count(&mut self, at: &FoundBatch, changes: GroupChanges, bad: &[SlotId]) -> Batch {
        let is_marker = at.header.is_marker();
        let seq = at.header.seq;
        let is_whole = at.end() <= self.scan.len;
        if is_whole {
            self.scan.last_whole_seq = seq;
        }
        if is_marker {
            self.scan.counts.markers += 1;
        } else {
            self.scan.counts.batches += 1;
            let is_copied = at.end() <= self.file.header.initial_synced_len;
            self.scan.bad_slots.observe(at.offset, is_copied, &changes, bad);
            for group in changes.per_group().iter() {
                let first = group.created.as_ref().map(|created| created.first);
                let new =
                    || first.map(|it| GroupContents::starting_with(it, it)).unwrap_or_default();
                let contents = self.scan.groups.entry(group.number).or_insert_with(new);
                group.changes.iter().for_each(|change| contents.observe(change));
            }
        }
        if let GroupChanges::Rewritten(records) = &changes {
            for record in records {
                self.scan.groups.entry(record.number()).or_default().is_changed = true;
                if !is_whole {
                    self.scan.cut_rewrites.push(record.number());
                }
                if let RewriteRecord::Lost(number, id, _) = *record {
                    let detail = "the payload was already unreadable when the entry was rewritten";
                    let finding = Finding::error(Code::W202, &self.file.path, detail);
                    self.report_payload(number, id, finding.at(at.offset, 0));
                }
            }
        }
        Batch { offset: at.offset, seq, last_seq: seq, joined_count: 0, is_marker, changes }
    }

    fn on_bad_body(&mut self, bad: BadBody<'_>) {
        let BadBody { at, changes, payloads, only_payloads_bad, slots, evidence, .. } = bad;
        let path = &self.file.path;
        let finding = |code| Finding::bad_body(code, path, at, evidence);
        if !only_payloads_bad {
            self.report_bad_slots(at, &slots, finding(Code::W201));
        } else if payloads.is_empty() {
            let detail = "only the padding is damaged";
            self.report(self.defect(finding(Code::W105).into_obsolete().with_detail(detail)));
        }
        if at.state {
            self.scan.bad_slots.observe_damaged_state(at.offset, &slots);
            return self.emit(Record::DamagedState(at.offset, slots));
        }
        let mut faulty = Vec::new();
        for BadPayload { number, id, stored, computed, checksum, is_replaced } in payloads {
            let origin = origin_of(&changes, number, id);
            let suffix = if origin == Origin::Refill { ", in the refilled payload" } else { "" };
            let detail = match stored == computed {
                true => format!("the checksum matches, but the batch's digest does not{suffix}"),
                false => format!("stored {stored:08x} computed {computed:08x}{suffix}"),
            };
            self.report_payload(number, id, finding(Code::W202).with_detail(detail));
            if !is_replaced {
                let checksum = Some(checksum);
                faulty.push(FaultyPayload { number, id, offset: at.offset, origin, checksum });
            }
        }
        let batch = self.count(at, changes, &slots);
        self.emit(Record::DamagedBatch(Box::new(batch), slots));
        faulty.into_iter().for_each(|payload| self.emit(Record::Faulty(payload)));
    }

    fn report_bad_slots(&mut self, at: &FoundBatch, slots: &[SlotId], finding: Finding) {
        let groups = slots.iter().map(|(number, _)| *number);
        let finding = finding.with_detail("checksum mismatch in a metadata value");
        let is_confined = self.file.header.confines_damage();
        if is_confined && at.header.is_marker() {
            // A marker only repeats data that is also stored elsewhere.
            let finding = Finding { numbers: groups.collect(), ..finding };
            return self.report(self.defect(finding.into_obsolete()));
        }
        let reason = match (at.state, is_confined) {
            (true, _) => Reason::State,
            (false, true) => Reason::Payload,
            (false, false) => Reason::BatchHead,
        };
        let scope = Scope::Changes(Writers::of(groups));
        let position = self.scan.defects.len();
        self.report(Defect { reason, scope, ..self.defect(finding) });
        if !at.header.is_marker() {
            self.scan.bad_slots.defects.extend(position..self.scan.defects.len());
        }
    }

    fn on_gap(&mut self, gap: Gap) {
        let count = gap.next_seq.map_or(0, |next| next.saturating_sub(gap.seq));
        let mut finding = Finding::gap(&self.file.path, &gap);
        if count > 0 {
            let lost = if count == 1 { "batch is" } else { "batches are" };
            finding.detail.push_str(&format!("; {count} {lost} lost"));
        }
        // `attribute_gaps` finds the writers.
        let (reason, scope) = match gap.cause {
            GapCause::Malformed => (Reason::Meaning, Scope::Invalid(Writers::UNKNOWN)),
            GapCause::NoState => (Reason::State, Scope::Changes(Writers::UNKNOWN)),
            _ if gap.in_state => (Reason::State, Scope::Batches(Writers::UNKNOWN)),
            _ => (Reason::BatchHead, Scope::Batches(Writers::UNKNOWN)),
        };
        self.report(Defect { reason, scope, ..self.defect(finding) });
        self.scan.has_gap = true;
        self.emit(Record::Gap(Box::new(gap)));
    }

    fn defect(&self, finding: Finding) -> Defect {
        Defect::within(self.file.header.id, finding)
    }

    fn report_payload(&mut self, number: GroupNumber, id: EntryId, finding: Finding) {
        let defect = self.defect(finding.entry(id).for_group(number));
        let scope = Scope::Payload(number, id);
        self.report(Defect { reason: Reason::Payload, scope, ..defect });
    }

    fn report(&mut self, mut defect: Defect) {
        let loses_changes = defect.scope.writers().is_some();
        let kept = &mut self.kept[usize::from(loses_changes)];
        if *kept == DEFECTS_MAX {
            self.scan.omitted += 1;
            return;
        }
        *kept += 1;
        if loses_changes && *kept == DEFECTS_MAX {
            // Later defects are omitted, so assume that this one affects every group.
            defect.scope = Scope::Changes(Writers::UNKNOWN);
        }
        self.scan.defects.push(defect);
    }

    fn emit(&mut self, record: Record) {
        self.flush();
        self.send(record);
    }

    fn flush(&mut self) {
        if let Some(batch) = self.pending.take() {
            self.send(Record::Batch(batch));
        }
    }

    fn send(&mut self, record: Record) {
        if self.flow.is_continue() {
            self.flow = (self.each)(record);
        }
    }
}

impl Record {
    /// Estimates the memory that the record takes.
    pub(super) fn memory_use(&self) -> usize {
        let of_row = |row: &StateRow<LogState>| {
            size_of_val(row) + row.state.slots.values().map(|it| it.value.len()).sum::<usize>()
        };
        size_of::<Self>()
            + match self {
                Self::State(rows) => rows.iter().map(of_row).sum(),
                Self::Batch(batch) => batch.heap_use(),
                Self::DamagedBatch(batch, _) => batch.heap_use(),
                Self::DamagedState(..) | Self::Faulty(_) | Self::Gap(_) | Self::MarkersMissing => 0,
            }
    }
}

impl Batch {
    fn heap_use(&self) -> usize {
        let of_change = |change: &Change| match change {
            Change::Meta(_, slot) => slot.value.len(),
            _ => 0,
        };
        let of_group = |it: &GroupChange| heap_use_of(&it.changes, of_change);
        match &self.changes {
            GroupChanges::Writes(groups) => heap_use_of(groups, of_group),
            GroupChanges::Rewritten(records) => size_of_val(&records[..]),
            GroupChanges::Marker(it) => {
                size_of_val(&**it) + size_of_val(&it.writers[..]) + size_of_val(&it.hard_states[..])
            }
        }
    }
}

/// Returns the heap memory of a list, given that of each item. A single item is stored inline.
fn heap_use_of<T>(list: &OneOrMany<T>, of_item: impl Fn(&T) -> usize) -> usize {
    let own = if list.spilled() { list.capacity() * size_of::<T>() } else { 0 };
    own + list.iter().map(of_item).sum::<usize>()
}

/// Returns the kind of section in which a batch holds the payload of an entry.
fn origin_of(changes: &GroupChanges, number: GroupNumber, id: EntryId) -> Origin {
    let mut own = changes.per_group().iter().filter(|group| group.number == number);
    match changes {
        GroupChanges::Rewritten(_) => Origin::Rewrite,
        _ if own.any(|group| group.changes.contains(&Change::Refill(id))) => Origin::Refill,
        _ => Origin::Append,
    }
}
