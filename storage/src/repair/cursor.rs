//! Reads the entries of a salvaged log in index order and verifies their checksums. Holds one
//! batch and one read buffer in memory.

use std::ops::{ControlFlow, Range, RangeInclusive};

use bytes::Bytes;

use crate::{
    assess::ledger::{EntryRange, EntryStatus, Origin},
    batch::{
        BATCH_HEADER_LEN, BatchHeader, GroupSection, GroupSections, Section, groups::GroupNumber,
        stored::StoredEntry,
    },
    entry::{Entry, EntryId, Index},
    envelope::PlainChecksum,
    error::{Error, Evidence, Reason, Result},
    fs::read_full,
    repair::salvage::LogSource,
    segment::scan::{Scan, ScanStep},
};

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
    for range in source.log.ledger.ranges.iter().filter(|p| p.first <= last && p.last >= first) {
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
    let EntryRange { first: mut next, last, status: EntryStatus::Intact { location, .. }, .. } =
        range
    else {
        return Err(Error::corrupt(source.fs.root(), 0, Reason::Payload, Evidence::Chain));
    };
    let (segment, end) = source.open_segment(location.segment)?;
    let context = segment.read_context(end.or(Some(u64::MAX)));
    let corrupt = |offset, reason| Error::corrupt(&segment.path, offset, reason, Evidence::Chain);
    if segment.header.mode() != source.store.codec.mode() {
        return Err(corrupt(0, Reason::MixedModes));
    }
    let mut header = [0; BATCH_HEADER_LEN];
    read_full(&*segment.file, &mut header, location.offset).map_err(|e| segment.io(e))?;
    // The scan starts in the middle of the segment, where the expected sequence number is not
    // known. Take it from the first batch's own header. Later batches must be consecutive.
    let seq =
        BatchHeader::peek(&header, context.salt, location.offset).map_or(0, |header| header.seq);
    let mut scan = Scan::new(&*segment.file, context, location.offset, seq.wrapping_sub(1));
    while next <= last {
        let scan_offset = scan.offset;
        let (step, bytes) = scan.next().map_err(|e| segment.io(e))?;
        let (ScanStep::Batch(at) | ScanStep::BadBody(at)) = step else {
            return Err(corrupt(scan_offset, Reason::BatchHead));
        };
        // Most batches of a multi-group segment hold no wanted entry and need no copy.
        let mut copy = None;
        let sections = own_sections(&at.header, bytes, source.log.number);
        while next <= last
            && let Some(id) = range.status.id(next)
            && let Some(Payload { body, crc, checksum }) =
                find_payload(&sections, id, location.origin)
            && bytes.get(body.clone()).is_some()
        {
            let payload = copy.get_or_insert_with(|| Bytes::copy_from_slice(bytes)).slice(body);
            if crc32fast::hash(&payload) != crc {
                return Err(corrupt(at.offset, Reason::Payload));
            }
            if each(StoredEntry { entry: Entry { id, payload }, checksum })?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            next += 1;
        }
        scan.skip_to(at.end(), at.header.seq);
        // A refilled or rewritten range is stored in one batch, so it cannot continue in the next.
        if location.origin != Origin::Append && next <= last {
            return Err(corrupt(at.offset, Reason::BatchHead));
        }
    }
    Ok(ControlFlow::Continue(()))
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
        own.extend((number == group).then_some(body));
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
