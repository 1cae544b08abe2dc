//! Reads the wanted entries of any number of logs in one forward pass over their segments.
//!
//! INVARIANT: memory use is one batch, one read buffer and the wanted ranges of the ledgers.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use bytes::Bytes;

use super::{LogSource, Wanted};
use crate::{
    assess::{
        ledger::{EntryLocation, EntryRange, EntryStatus, Origin},
        stored_entry::PayloadRef,
    },
    batch::{
        BATCH_HEADER_LEN, BatchHeader, GroupSection, GroupSections, Payloads, Section,
        groups::GroupNumber, replaced::RunSearch, stored::StoredEntry,
    },
    entry::{Entry, EntryId, Index},
    error::{Error, Evidence, Reason, Result},
    fs::read_full,
    layout::SegmentId,
    segment::{
        file::SegmentFile,
        scan::{BufferedReader, FoundBatch, next_batch},
    },
};

/// The unread entries of one intact range.
struct Cursor {
    /// The position of its request.
    request: usize,
    number: GroupNumber,
    range: EntryRange,
    location: EntryLocation,
}

/// Receives the position of a request and one of its entries.
type Visitor<'a, E> = &'a mut dyn FnMut(usize, StoredEntry) -> Result<(), E>;

/// Calls `each` for the wanted entries, in file order, until it fails.
pub(super) fn read<E: From<Error>>(wanted: &[Wanted<'_>], each: Visitor<'_, E>) -> Result<(), E> {
    // A replica, and the files that were preserved for a corrupt group, have their own segment ids.
    // A set of files is identified by the number of the first request that reads it.
    let mut file_sets = BTreeMap::new();
    let mut segments: BTreeMap<(usize, SegmentId), Vec<Cursor>> = BTreeMap::new();
    for (request, entries) in wanted.iter().enumerate() {
        let LogSource { store, log, .. } = entries.source;
        let identity = (std::ptr::from_ref(store), log.preserved.as_ref().map(Arc::as_ptr));
        let files = *file_sets.entry(identity).or_insert(request);
        for range in entries.ranges() {
            let EntryStatus::Intact { location, .. } = range.status else {
                return Err(entries.source.corrupt(Reason::Payload).into());
            };
            let cursor = Cursor { request, number: log.number, range, location };
            segments.entry((files, location.segment)).or_default().push(cursor);
        }
    }
    for ((files, id), mut cursors) in segments {
        let source = wanted[files].source;
        let (segment, sealed_len) = source.open_segment(id)?;
        let mut pass = SegmentPass { segment: &segment, started: BTreeMap::new(), each };
        if segment.header.mode() != source.store.codec.mode() {
            return Err(pass.corrupt(0, Reason::MixedModes).into());
        }
        cursors.sort_by_key(|cursor| cursor.location.offset);
        pass.take_lone(&mut cursors)?;
        pass.run(sealed_len, cursors)?;
    }
    Ok(())
}

struct SegmentPass<'a, E> {
    segment: &'a SegmentFile,
    /// The cursors whose location the pass has reached, by group, next index and request.
    started: BTreeMap<(GroupNumber, Index, usize), Cursor>,
    each: Visitor<'a, E>,
}

impl<E: From<Error>> SegmentPass<'_, E> {
    /// Passes on the entries whose batch headers are damaged, and removes their cursors.
    fn take_lone(&mut self, cursors: &mut Vec<Cursor>) -> Result<(), E> {
        for &Cursor { request, range, location, .. } in &*cursors {
            let Origin::Lone(lone) = location.origin else { continue };
            let payload = self.segment.read_lone(location.offset, lone)?;
            let Some((id, payload)) = range.status.id(range.first).zip(payload) else {
                return Err(self.corrupt(location.offset, Reason::Payload).into());
            };
            (self.each)(request, StoredEntry::plain(Entry { id, payload }))?;
        }
        cursors.retain(|cursor| !cursor.range.is_lone());
        Ok(())
    }

    /// `cursors` is sorted by offset.
    fn run(&mut self, sealed_len: Option<u64>, cursors: Vec<Cursor>) -> Result<(), E> {
        let segment = self.segment;
        let mut context = segment.read_context(sealed_len);
        context.end = context.end.min(self.known_end(&cursors)?.unwrap_or(u64::MAX));
        let mut reader = BufferedReader::new(&*segment.file, context.end);
        let mut waiting = cursors.into_iter().peekable();
        let mut offset = 0;
        while let Some(unfinished) = self.started.values().next().or(waiting.peek()) {
            let start = unfinished.location.offset;
            // This skips the gaps in which only other groups have lost batches.
            let found = next_batch(&mut reader, &context, offset.max(start));
            let Some(at) = found.map_err(|e| segment.io(e))? else {
                return Err(self.corrupt(start, Reason::BatchHead).into());
            };
            while let Some(cursor) = waiting.next_if(|it| it.location.offset <= at.offset) {
                self.keep(cursor);
            }
            let bytes = reader.get(at.offset, at.header.len()).map_err(|e| segment.io(e))?;
            self.visit(&at, bytes)?;
            offset = at.end();
        }
        Ok(())
    }

    /// Returns where reading ahead can stop, if each range is a refill or a rewrite, and so lies in
    /// one batch.
    fn known_end(&self, cursors: &[Cursor]) -> Result<Option<u64>> {
        let are_copies = cursors.iter().all(|cursor| cursor.location.origin != Origin::Append);
        let Some(last) = cursors.last().filter(|_| are_copies) else { return Ok(None) };
        let offset = last.location.offset;
        let mut bytes = [0; BATCH_HEADER_LEN];
        read_full(&*self.segment.file, &mut bytes, offset).map_err(|e| self.segment.io(e))?;
        let header = BatchHeader::peek(&bytes, self.segment.header.salt, offset);
        Ok(header.map(|header| offset + header.len() as u64))
    }

    fn keep(&mut self, cursor: Cursor) {
        self.started.insert((cursor.number, cursor.range.first, cursor.request), cursor);
    }

    /// Passes on the entries of a batch. It follows the order of the sections, so that each block
    /// is decompressed once.
    fn visit(&mut self, at: &FoundBatch, bytes: &[u8]) -> Result<(), E> {
        let mut by_group: BTreeMap<GroupNumber, Vec<Section<'_>>> = BTreeMap::new();
        let mut in_order = Vec::new();
        // The multi-group decoder also reads single-log batches, as sections of group 0.
        for section in GroupSections::of(&at.header, bytes) {
            let Ok(GroupSection { number, body, .. }) = section else {
                // The assessment has treated a malformed batch as a gap.
                return Ok(());
            };
            if let Some((first, last)) = indexes_in(&body).map(RangeInclusive::into_inner) {
                in_order.push((number, first, 0)..=(number, last, usize::MAX));
                by_group.entry(number).or_default().push(body);
            }
        }
        let mut payloads = Payloads::of(bytes);
        for keys in in_order {
            let due: Vec<_> = self.started.range(keys).map(|(key, _)| *key).collect();
            for key in due {
                let cursor = self.started.remove(&key).expect("only its own step moves a cursor");
                let sections = &by_group[&cursor.number];
                self.advance(cursor, at, sections, &mut payloads)?;
            }
        }
        Ok(())
    }

    /// Passes on the next entries of `cursor`, as far as its group's `sections` hold them.
    fn advance(
        &mut self,
        mut cursor: Cursor,
        at: &FoundBatch,
        sections: &[Section<'_>],
        payloads: &mut Payloads<'_>,
    ) -> Result<(), E> {
        let origin = cursor.location.origin;
        while let Some(id) = cursor.range.status.id(cursor.range.first)
            && let Some(PayloadRef { body, crc, checksum, .. }) = find_payload(sections, id, origin)
        {
            let payload = payloads.get(body).filter(|payload| crc32fast::hash(payload) == crc);
            let Some(payload) = payload.map(Bytes::copy_from_slice) else {
                return Err(self.corrupt(at.offset, Reason::Payload).into());
            };
            (self.each)(cursor.request, StoredEntry { entry: Entry { id, payload }, checksum })?;
            if id.index == cursor.range.last {
                return Ok(());
            }
            cursor.range.first += 1;
        }
        self.keep(cursor);
        Ok(())
    }

    fn corrupt(&self, offset: u64, reason: Reason) -> Error {
        Error::corrupt(&self.segment.path, offset, reason, Evidence::Chain)
    }
}

/// Returns the entries whose payloads a section holds.
fn indexes_in(section: &Section<'_>) -> Option<RangeInclusive<Index>> {
    let indexes = match section {
        Section::Entries(run) | Section::Rewrite(run) => run.first.index..=run.last(),
        Section::Refill { id, .. } => id.index..=id.index,
        _ => return None,
    };
    (!indexes.is_empty()).then_some(indexes)
}

/// Finds the payload of `wanted` among one group's sections of a batch.
fn find_payload(sections: &[Section<'_>], wanted: EntryId, origin: Origin) -> Option<PayloadRef> {
    let mut search = RunSearch::new(wanted.index);
    let mut last_refill = None;
    for section in sections {
        match (section, origin) {
            (Section::Entries(run), Origin::Append) | (Section::Rewrite(run), Origin::Rewrite) => {
                search.push(run, || run);
            }
            (Section::Refill { id, .. }, Origin::Refill) if *id == wanted => {
                last_refill = PayloadRef::in_refill(section);
            }
            _ => {}
        }
    }
    last_refill.or_else(|| {
        let (run, _) = search.finish().filter(|(run, _)| run.id(wanted.index) == wanted)?;
        let i = u32::try_from(wanted.index - run.first.index).ok()?;
        Some(PayloadRef::in_run(run, i))
    })
}
