//! Replays a segment chain into the logs of an [`Assessment`], continuing past damage.
//!
//! The single-log and multi-group formats differ in how they show which group wrote a lost batch.
//! In a single-log segment, it was group 0. In a multi-group segment, each record of a group has a
//! *link* that identifies the group's previous batch, so the group's next record reveals the loss.
//! If a batch is unreadable, its effect is inferred from later data: the State of the next segment,
//! or the next entries.
//!
//! `batches` applies the records of a segment, and `ending` the end of the newest one.

mod batches;
mod ending;

use std::collections::{BTreeMap, BTreeSet};

use super::{
    AssessedLog, AssessedSegment, Assessment, Depth, IndexUse, Request,
    defect::Defect,
    discover::Chain,
    finding::ReadFailure,
    group::{GapSite, HiddenHardState},
    indexed_gaps::check_rows,
    newest::NewestRecords,
    prefetch::{Prefetcher, with_prefetch},
    records::{DEFECTS_MAX, SegmentScan},
    site::Site,
    standing::Start,
};
use crate::{
    batch::{Class, SlotId, groups::GroupNumber},
    error::Error,
    fs::disk::is_unreadable,
    group::index::file::IndexFile,
    layout::SegmentId,
    segment::{header::SegmentHeader, verdict::Verdict},
};

/// Replays `chain` into `store`. Calls `progress` with the id and the length of each segment.
pub(super) fn replay(
    request: Request<'_>,
    store: &mut Assessment,
    chain: Chain,
    progress: &mut dyn FnMut(SegmentId, u64),
) {
    let Chain { older, newest, records, scan } = chain;
    store.logs.insert(0, AssessedLog::unknown(0, &store.codec, store.log_id));
    let mut before = Predecessors::default();
    with_prefetch(request, &older, |reader| {
        for segment in &older {
            before = SegmentReplay::new(request, store, segment, before).replay_sealed(reader);
            progress(segment.header.id, segment.len);
        }
    });
    SegmentReplay::new(request, store, &newest, before).replay_newest(records, scan);
    progress(newest.header.id, newest.len);
}

/// What the replay of a segment needs to know about the older ones.
#[derive(Clone, Copy, Default)]
struct Predecessors {
    /// The previous segment was read up to its sealed length, and has no gap that only the next
    /// State makes up for.
    is_complete: bool,
    /// The most recent gap.
    last_gap: Option<GapSite>,
}

/// The replay of one segment.
struct SegmentReplay<'a> {
    request: Request<'a>,
    store: &'a mut Assessment,
    segment: AssessedSegment,
    header: SegmentHeader,
    /// The most recent gap.
    last_gap: Option<GapSite>,
    /// See [`Predecessors::is_complete`].
    is_predecessor_complete: bool,
    /// No damage has been found in this segment so far.
    is_intact: bool,
    has_gap: bool,
    /// The number of defects that the replay itself has found in this segment.
    defect_count: usize,
    /// Whether this segment's State is readable, or `None` if that is not known yet.
    has_state: Option<bool>,
    /// The start offset of the first gap in this segment's State.
    state_gap: Option<u64>,
    /// The groups whose row in this segment's State was read.
    rows_read: BTreeSet<GroupNumber>,
    /// The groups that a batch of this segment has added.
    created: BTreeSet<GroupNumber>,
    /// The groups that a lost batch of this sealed segment has added.
    created_in_gap: BTreeSet<GroupNumber>,
    /// For a single log, the hard state updates that damage in this segment may hide.
    hidden: HiddenHardState,
    /// The start offset of the last gap that may hide a hard state update.
    hiding_gap: Option<u64>,
    /// The previous record may have lost a hard state update, whose only other copy is the marker
    /// that follows it.
    depends_on_marker: bool,
    /// The class of the corrupt slot values in this segment, by group and batch offset.
    bad_slots: BTreeMap<(GroupNumber, u64), Class>,
    /// The corrupt slots that the next rows of State omit.
    omitted_slots: Vec<SlotId>,
}

impl<'a> SegmentReplay<'a> {
    fn new(
        request: Request<'a>,
        store: &'a mut Assessment,
        segment: &AssessedSegment,
        before: Predecessors,
    ) -> Self {
        let header = segment.header;
        let previous = store.segments.last().map(|segment| segment.header.id);
        let missing = header.predecessor.map(|named| named.id).filter(|id| Some(*id) != previous);
        let missing = missing.map(|id| GapSite { site: Site::of(id), is_indexed: false });
        Self {
            request,
            store,
            segment: segment.clone(),
            header,
            last_gap: missing.or(before.last_gap),
            is_predecessor_complete: before.is_complete,
            is_intact: true,
            has_gap: false,
            defect_count: 0,
            has_state: None,
            state_gap: None,
            rows_read: BTreeSet::new(),
            created: BTreeSet::new(),
            created_in_gap: BTreeSet::new(),
            hidden: HiddenHardState::default(),
            hiding_gap: None,
            depends_on_marker: false,
            bad_slots: BTreeMap::new(),
            omitted_slots: Vec::new(),
        }
    }

    fn replay_sealed(mut self, reader: &mut Prefetcher<'_>) -> Predecessors {
        let Request { fs, depth, .. } = self.request;
        let segment = self.segment.clone();
        let is_quick = depth == Depth::Quick;
        // Only a scan shows which groups have lost batches with the end of the file.
        let is_cut = segment.sealed_len.is_some_and(|sealed_len| segment.len < sealed_len);
        if is_quick
            && !is_cut
            && segment.index == IndexUse::Trusted
            && let Some(index) = self.read_index()
        {
            return self.apply_index(&index);
        }
        let scan = reader.read(&segment, &mut |record| self.on_record(record));
        // An open does not depend on the sectors of a flagged segment.
        if is_quick
            && segment.index.needs_search()
            && let Err(error @ Error::Io { source, path, .. }) = &scan
            && is_unreadable(source)
            && let Some(index) = self.read_index()
        {
            self.store.troubles.list.push(ReadFailure::new(path.clone(), error));
            return self.apply_index(&index);
        }
        let scan = self.store.troubles.value(fs, scan);
        self.end_sealed(scan)
    }

    fn read_index(&mut self) -> Option<IndexFile> {
        let fs = self.request.fs;
        self.store.troubles.value(fs, IndexFile::read(fs, self.header.id)).flatten()
    }

    /// Replays a sealed segment from its index file.
    fn apply_index(mut self, index: &IndexFile) -> Predecessors {
        let is_summary = self.request.is_summary;
        let id = self.header.id;
        let last_gap = self.last_gap;
        self.store.logs.values_mut().for_each(|log| log.skip_batches());
        for listing in &index.groups {
            let log = self.log(listing.number);
            log.skip_batches();
            log.expect_loss_in(last_gap);
            log.ledger.apply_listing(id, listing);
            if is_summary {
                log.ledger.summarize();
            }
            self.segment.groups.entry(listing.number).or_default().observe_listing(listing);
        }
        self.store.segments.push(AssessedSegment { is_intact: true, ..self.segment });
        Predecessors { is_complete: true, last_gap }
    }

    /// Ends the replay of a sealed segment. `scan` is `None` after a read error.
    fn end_sealed(mut self, scan: Option<SegmentScan>) -> Predecessors {
        let is_complete = scan.as_ref().zip(self.segment.sealed()).is_some_and(|(scan, sealed)| {
            self.segment.has_successor
                && scan.ending.verdict != Verdict::Corrupt
                && scan.ending.seq == sealed.last_seq
                && scan.len >= sealed.sealed_len
        });
        self.lose_slots(scan.as_ref());
        if !is_complete {
            self.consult_index();
            self.lose_batches(scan.as_ref().map_or(0, |scan| scan.ending.valid_end)..u64::MAX);
        }
        self.apply_indexed_losses();
        self.locate_lost_rewrites();
        let before = Predecessors {
            is_complete: is_complete && !self.segment.follows_index,
            last_gap: self.last_gap,
        };
        if let Some(scan) = &scan {
            self.infer_unmarked_groups();
            self.drop_destroyed_groups(scan);
        }
        self.end(scan);
        before
    }

    fn replay_newest(mut self, records: Option<NewestRecords>, scan: Option<SegmentScan>) {
        for log in self.store.logs.values_mut() {
            if let Some(seq) = log.last_write_seq {
                // The state at the end of the previous segment replaces the group's row in this
                // segment's State, if that row turns out to be unreadable.
                log.initial = log.ledger.state.clone();
                log.initial_write_seq = seq;
            }
        }
        let replayed = records.into_iter().try_for_each(|all| all.replay(|it| self.on_record(it)));
        let complete = self.store.troubles.value(self.request.fs, replayed).and(scan);
        let unread = SegmentScan::default();
        let scan = complete.as_ref().unwrap_or(&unread);
        self.lose_slots(complete.as_ref());
        self.store.is_newest_lost |= complete.is_none();
        // If a newer segment is unreadable, the state in this one is out of date.
        if complete.is_some() && self.header.id == self.store.headers.newest {
            self.store.ending = Some(scan.ending);
            self.store.recorded_corrupt.clone_from(&scan.recorded_corrupt);
        }
        if self.store.is_newest_lost || scan.ending.verdict == Verdict::Corrupt {
            self.lose_batches(scan.ending.valid_end..u64::MAX);
        }
        self.infer_unmarked_groups();
        let keyless = self.store.logs.values().filter(|log| log.key.is_none());
        self.store.keyless_groups = keyless.map(|log| log.number).collect();
        self.drop_destroyed_groups(scan);
        self.finish(scan);
        self.end(complete);
    }

    /// Drops the destroyed groups, unless the damage hides which groups exist.
    fn drop_destroyed_groups(&mut self, scan: &SegmentScan) {
        if scan.attribution.first_unattributed().is_none_or(|gap| gap.prev_seq.is_some()) {
            let exists =
                |number: GroupNumber| number == 0 || scan.latest.others.contains_key(&number);
            let logs = &mut self.store.logs;
            logs.retain(|number, _| exists(*number) || self.created_in_gap.contains(number));
        }
    }

    /// Handles a group that has written to this segment, if neither State nor a readable record
    /// has introduced it. A gap then hides its creation and the marker that repeats it.
    fn infer_lost_creation(&mut self, number: GroupNumber) {
        let has_all_rows = self.has_state == Some(true) && self.state_gap.is_none();
        // Only a successor's State can supply the group's key.
        if !(self.has_gap && has_all_rows && self.segment.has_successor) || number == 0 {
            return;
        }
        let gap = self.last_gap;
        let log = self.log(number);
        if log.key.is_none() && log.ledger.start_unknown {
            // Any earlier entry was in the gap. That State also shows where the log starts.
            log.ledger.reset_as_lost(0);
            log.start = log.start.max(Start::Provisional);
            log.expect_loss_in(gap);
            self.created_in_gap.insert(number);
        }
    }

    /// Adds the segment to the assessment.
    fn end(self, scan: Option<SegmentScan>) {
        let Self { store, mut segment, .. } = self;
        if let Some(scan) = scan {
            let follows = store.segments.last().is_none_or(|before| before.has_successor);
            let is_whole = self.has_state == Some(true) && scan.has_both_headers;
            segment.is_intact = self.is_intact && is_whole && follows;
            segment.end = scan.ending.valid_end;
            segment.groups_with_replaced_slot = scan.bad_slots.replaced_in;
            segment.counts = Some(scan.counts);
            segment.groups = scan.groups;
            store.last_seq = store.last_seq.max(scan.ending.seq);
            store.defects.extend(scan.defects);
            store.omitted += scan.omitted;
        }
        segment.last = store.group0().ledger.state.last;
        store.segments.push(segment);
    }

    /// Records the loss of the corrupt slot values that no later batch of the segment has replaced.
    fn lose_slots(&mut self, scan: Option<&SegmentScan>) {
        for (&(number, offset), &class) in &self.bad_slots {
            if scan.is_none_or(|scan| scan.bad_slots.is_latest(number, offset))
                && let Some(log) = self.store.logs.get_mut(&number)
            {
                log.lose_slot(self.header.id, offset, class);
            }
        }
    }

    /// Learns from the index file what a damaged segment has lost. Only the first call reads.
    fn consult_index(&mut self) {
        let Some(is_trusted) = self.segment.is_index_trusted.take() else { return };
        let fs = self.request.fs;
        let losses = self.store.troubles.value(fs, check_rows(fs, &self.segment)).flatten();
        self.segment.follows_index = is_trusted && losses.is_some();
        self.segment.indexed_losses = losses;
    }

    fn locate_lost_rewrites(&mut self) {
        let is_indexed = self.segment.index.is_used();
        let gap = self.last_gap.filter(|gap| is_indexed && gap.site.segment == self.header.id);
        let Some(GapSite { site, .. }) = gap else { return };
        for listing in self.read_index().iter().flat_map(|index| &index.groups) {
            if let Some(log) = self.store.logs.get_mut(&listing.number) {
                log.ledger.locate_lost_rewrites(listing, site);
            }
        }
    }

    fn apply_indexed_losses(&mut self) {
        if !self.segment.follows_index {
            return;
        }
        for (number, loss) in self.segment.indexed_losses.iter().flatten() {
            if loss.entries().next().is_some() && !self.store.logs.contains_key(number) {
                let log = AssessedLog::unknown(*number, &self.store.codec, self.store.log_id);
                self.store.logs.insert(*number, log);
                self.created_in_gap.insert(*number);
            }
            if let Some(log) = self.store.logs.get_mut(number) {
                log.expect_loss_in(self.last_gap);
                log.apply_indexed_loss(self.header.id, loss);
            }
        }
    }

    /// Finds the groups that this segment's State did not record as corrupt, without their rows.
    ///
    /// The header may show that no row did. Otherwise, only a repair records a lost vote, and it
    /// replaces a segment. If no id is skipped before this segment, a lost row therefore recorded
    /// one only if the predecessor's row did.
    fn infer_unmarked_groups(&mut self) {
        let SegmentHeader { id, has_sound_rows, .. } = self.header;
        let adjacent = self.adjacent_predecessor();
        for log in self.store.logs.values_mut().filter(|log| log.corruption().is_none()) {
            let follows_unmarked = adjacent.is_some() && log.unmarked_in == adjacent;
            if self.state_gap.is_none() || has_sound_rows || follows_unmarked {
                log.unmarked_in = Some(id);
            }
        }
    }

    /// Returns the predecessor if no id is skipped, which shows that no repair came in between.
    fn adjacent_predecessor(&self) -> Option<SegmentId> {
        let SegmentHeader { id, predecessor, .. } = self.header;
        predecessor.map(|named| named.id).filter(|&it| Some(it) == id.checked_sub(1))
    }

    fn log(&mut self, number: GroupNumber) -> &mut AssessedLog {
        let Assessment { logs, codec, log_id, .. } = &mut *self.store;
        logs.entry(number).or_insert_with(|| AssessedLog::unknown(number, codec, *log_id))
    }

    fn report(&mut self, defect: Defect) {
        self.defect_count += 1;
        if self.defect_count <= DEFECTS_MAX {
            self.store.defects.push(defect);
        } else {
            self.store.omitted += 1;
        }
    }
}
