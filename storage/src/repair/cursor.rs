//! Reads the entries of a salvaged log in index order and verifies their checksums. Holds one
//! batch and one read buffer in memory, and for groups the offsets of the batches.

use std::ops::{ControlFlow, Range, RangeInclusive};

use bytes::Bytes;

use crate::{
    assess::ledger::{EntryLocation, EntryRange, EntryStatus, Origin},
    batch::{
        BATCH_HEADER_LEN, BatchHeader, GroupSection, GroupSections, Payloads, Section,
        groups::GroupNumber, header_field, stored::StoredEntry,
    },
    entry::{Entry, EntryId, Index},
    envelope::PlainChecksum,
    error::{Error, Evidence, Reason, Result},
    fs::read_full,
    repair::salvage::LogSource,
    segment::{
        appends::BatchPart,
        file::SegmentFile,
        scan::{BufferedReader, ReadContext, Scan, ScanStep},
    },
};

/// Fewer bytes between two wanted batches are read with them, to save a system call.
const SKIP_MIN: u32 = 8 << 10;

/// A callback that receives each entry and returns whether to continue.
pub(crate) type EntryVisitor<'a, T> = &'a mut dyn FnMut(T) -> Result<ControlFlow<()>>;

/// Calls `each` for the entries in `indexes`, in order, until it breaks. The caller must
/// request only entries that the ledger lists as intact.
///
/// # Errors
/// `Io`; `Corrupt` if an entry is not intact or can no longer be read; any error from `each`.
pub(crate) fn read(
    source: LogSource<'_>,
    indexes: RangeInclusive<Index>,
    each: EntryVisitor<'_, Entry>,
) -> Result<()> {
    let mut decoder = source.store.codec.decoder();
    let log_id = source.log_id();
    read_stored(source, indexes, &mut |StoredEntry { entry, checksum }| {
        let payload = decoder.entry(log_id, entry.id, &entry.payload, Some(checksum));
        let invalid = |_| Error::corrupt(source.fs.root(), 0, Reason::Envelope, Evidence::Chain);
        each(Entry { id: entry.id, payload: payload.map_err(invalid)? })
    })
}

/// Like [`read`], but yields the stored bytes without decoding them.
pub(crate) fn read_stored(
    source: LogSource<'_>,
    indexes: RangeInclusive<Index>,
    each: EntryVisitor<'_, StoredEntry>,
) -> Result<()> {
    let (first, last) = indexes.into_inner();
    let ranges = &source.log.ledger.ranges;
    let from = ranges.partition_point(|range| range.last < first);
    for range in ranges[from..].iter().take_while(|range| range.first <= last) {
        let first = range.first.max(first);
        let last = range.last.min(last);
        if read_range(source, range.part(first, last), each)?.is_break() {
            break;
        }
    }
    Ok(())
}

fn read_range(
    source: LogSource<'_>,
    range: EntryRange,
    each: EntryVisitor<'_, StoredEntry>,
) -> Result<ControlFlow<()>> {
    let EntryStatus::Intact { location, .. } = range.status else {
        return Err(Error::corrupt(source.fs.root(), 0, Reason::Payload, Evidence::Chain));
    };
    let (segment, sealed_len) = source.open_segment(location.segment)?;
    let number = source.log.number;
    let mut reader = RangeReader { segment: &segment, number, range, next: range.first, each };
    if segment.header.mode() != source.store.codec.mode() {
        return Err(reader.corrupt(0, Reason::MixedModes));
    }
    let flow = if location.origin != Origin::Refill && segment.header.format.records_writers() {
        let cache = source.log.preserved.as_ref().map_or(&source.store.appends, |it| &it.appends);
        let appends = cache.of(&segment, sealed_len)?;
        let parts = appends.get(&number).map_or(&[][..], Vec::as_slice);
        let parts = &parts[parts.partition_point(|part| u64::from(part.batch) < location.offset)..];
        // A rewritten range is stored in one batch, so do not read ahead.
        let count =
            if location.origin == Origin::Append { parts.len() } else { parts.len().min(1) };
        reader.read_listed(&parts[..count], location.origin)?
    } else {
        reader.read_consecutive(segment.read_context(sealed_len.or(Some(u64::MAX))), location)?
    };
    if flow.is_continue() && reader.next <= range.last {
        return Err(reader.corrupt(location.offset, Reason::BatchHead));
    }
    Ok(flow)
}

/// Passes the entries of one intact range to a visitor.
struct RangeReader<'a, 'e> {
    segment: &'a SegmentFile,
    number: GroupNumber,
    range: EntryRange,
    /// The next entry to pass on.
    next: Index,
    each: EntryVisitor<'e, StoredEntry>,
}

impl RangeReader<'_, '_> {
    /// Reads the batches from `location` on.
    fn read_consecutive(
        &mut self,
        context: ReadContext,
        location: EntryLocation,
    ) -> Result<ControlFlow<()>> {
        let segment = self.segment;
        let mut header = [0; BATCH_HEADER_LEN];
        read_full(&*segment.file, &mut header, location.offset).map_err(|e| segment.io(e))?;
        // The scan starts in the middle of the segment, where the expected sequence number is not
        // known. Take it from the first batch's own header. Later batches must be consecutive.
        let first = BatchHeader::peek(&header, context.salt, location.offset);
        let mut context = context;
        if location.origin != Origin::Append
            && let Some(first) = first
        {
            // A refilled or rewritten range is stored in one batch, so do not read ahead.
            context.end = context.end.min(location.offset + first.len() as u64);
        }
        let seq = first.map_or(0, |first| first.seq).wrapping_sub(1);
        let mut scan = Scan::new(&*segment.file, context, location.offset, seq);
        while self.next <= self.range.last {
            let offset = scan.offset;
            let (step, bytes) = scan.next().map_err(|e| segment.io(e))?;
            let (ScanStep::Batch(at) | ScanStep::BadBody(at)) = step else {
                return Err(self.corrupt(offset, Reason::BatchHead));
            };
            if self.visit(at.offset, &at.header, bytes, location.origin)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            scan.skip_to(at.end(), at.header.seq);
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Reads only `parts`, and so skips most of the data of other groups.
    fn read_listed(&mut self, parts: &[BatchPart], origin: Origin) -> Result<ControlFlow<()>> {
        let segment = self.segment;
        let is_near = |a: &Range<u32>, b: &Range<u32>| b.start.saturating_sub(a.end) < SKIP_MIN;
        let is_compact = |part: &BatchPart| is_near(&part.sections, &part.bodies);
        let are_near =
            |a: &BatchPart, b: &BatchPart| is_near(&a.bodies, &b.sections) && is_compact(b);
        let mut bytes = Vec::new();
        for nearby in parts.chunk_by(are_near) {
            let end = nearby.last().map_or(0, |last| last.bodies.end.into());
            let mut buffer = BufferedReader::new(&*segment.file, end);
            for part in nearby {
                if self.next > self.range.last {
                    return Ok(ControlFlow::Continue(()));
                }
                // The part is decoded as a batch of its own.
                bytes.clear();
                bytes.resize(BATCH_HEADER_LEN, 0);
                let mut apart = BufferedReader::new(&*segment.file, part.sections.end.into());
                let reader = if is_compact(part) { &mut buffer } else { &mut apart };
                let sections = reader.get(part.sections.start.into(), part.sections.len());
                bytes.extend_from_slice(sections.map_err(|e| segment.io(e))?);
                if crc32fast::hash(&bytes[BATCH_HEADER_LEN..]) != part.sections_crc {
                    return Err(self.corrupt(part.batch.into(), Reason::BatchHead));
                }
                let bodies = buffer.get(part.bodies.start.into(), part.bodies.len());
                bytes.extend_from_slice(bodies.map_err(|e| segment.io(e))?);
                let sections_len = part.sections.end - part.sections.start;
                let body_len = part.bodies.end - part.bodies.start;
                bytes[header_field::SECTIONS_LEN].copy_from_slice(&sections_len.to_le_bytes());
                let header = BatchHeader { sections_len, body_len, seq: 0, durable: 0, flags: 0 };
                if self.visit(part.batch.into(), &header, &bytes, origin)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Passes on the next entries, as far as the batch holds them.
    fn visit(
        &mut self,
        offset: u64,
        header: &BatchHeader,
        bytes: &[u8],
        origin: Origin,
    ) -> Result<ControlFlow<()>> {
        let mut payloads = Payloads::of(bytes);
        let sections = own_sections(header, bytes, self.number);
        while self.next <= self.range.last
            && let Some(id) = self.range.status.id(self.next)
            && let Some(Payload { body, crc, checksum }) = find_payload(&sections, id, origin)
        {
            let payload = payloads.get(body).filter(|payload| crc32fast::hash(payload) == crc);
            let Some(payload) = payload.map(Bytes::copy_from_slice) else {
                return Err(self.corrupt(offset, Reason::Payload));
            };
            if (self.each)(StoredEntry { entry: Entry { id, payload }, checksum })?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            self.next += 1;
        }
        Ok(ControlFlow::Continue(()))
    }

    fn corrupt(&self, offset: u64, reason: Reason) -> Error {
        Error::corrupt(&self.segment.path, offset, reason, Evidence::Chain)
    }
}

/// The position of a stored payload in its batch, and its checksums.
struct Payload {
    body: Range<usize>,
    /// The CRC of the stored bytes.
    crc: u32,
    checksum: PlainChecksum,
}

/// Decodes the sections that `group` has in a batch. Returns none if any section is malformed.
fn own_sections<'a>(header: &BatchHeader, batch: &'a [u8], group: GroupNumber) -> Vec<Section<'a>> {
    let mut own = Vec::new();
    // The multi-group decoder also reads single-log batches, as sections of group 0.
    for section in GroupSections::of(header, batch) {
        let Ok(GroupSection { number, body, .. }) = section else { return Vec::new() };
        if number == group {
            own.push(body);
        }
    }
    own
}

/// Finds the payload of `wanted`. If several sections of the batch hold it, the last one wins.
fn find_payload(sections: &[Section<'_>], wanted: EntryId, origin: Origin) -> Option<Payload> {
    sections.iter().rev().find_map(|section| match (section, origin) {
        (Section::Entries(run), Origin::Append) | (Section::Rewrite(run), Origin::Rewrite) => {
            let i = u32::try_from(wanted.index.checked_sub(run.first.index)?).ok()?;
            (i < run.count && run.id(wanted.index) == wanted).then(|| {
                let (body, crc) = run.payload(i);
                Payload { body, crc, checksum: run.checksum(i) }
            })
        }
        (Section::Refill { id, crc, body, checksum, .. }, Origin::Refill) if *id == wanted => {
            Some(Payload { body: body.clone(), crc: *crc, checksum: *checksum })
        }
        _ => None,
    })
}
