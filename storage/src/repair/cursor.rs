//! Reads the entries of a salvaged log in index order and verifies their checksums. In a
//! multi-group store, it reads group 0. Holds one batch and one read buffer in memory.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, Section,
        groups::read::{GroupSection, GroupSections, SectionBody},
    },
    entry::{Entry, EntryId, Index},
    error::{Error, Evidence, Reason, Result},
    fs::{Fs, read_full},
    repair::{
        ledger::{EntryLocation, EntryRange, EntryStatus, Origin},
        salvage::Salvage,
    },
    segment::{
        file::SegmentFile,
        scan::{Scan, ScanStep},
    },
};

/// A callback that receives each entry and returns whether to continue.
pub(crate) type EntryVisitor<'a> = &'a mut dyn FnMut(Entry) -> Result<ControlFlow<()>>;

/// Calls `each` for the entries in `first..=last`, in order, until it breaks. The caller must
/// request only entries that the ledger lists as intact.
///
/// # Errors
/// `Io`; `Corrupt` if an entry is not intact or can no longer be read; any error from `each`.
pub(crate) fn read(
    (fs, log): (&dyn Fs, &Salvage),
    (first, last): (Index, Index),
    each: EntryVisitor<'_>,
) -> Result<()> {
    for range in log.ledger.ranges.iter().filter(|p| p.first <= last && p.last >= first) {
        let wanted = (range.first.max(first), range.last.min(last));
        let EntryStatus::Intact { location, .. } = range.status else {
            let path = fs.root();
            return Err(Error::corrupt(path, 0, Reason::Payload, Evidence::Chain));
        };
        if read_range((fs, log), (range, location), wanted, each)?.is_break() {
            break;
        }
    }
    Ok(())
}

fn read_range(
    (fs, log): (&dyn Fs, &Salvage),
    (range, location): (&EntryRange, EntryLocation),
    (mut next, last): (Index, Index),
    each: EntryVisitor<'_>,
) -> Result<ControlFlow<()>> {
    let segment = SegmentFile::open_any(fs, location.segment)?;
    let context = segment.read_context(Some(log.end_of(location.segment)));
    let lost = |offset, reason| Error::corrupt(&segment.path, offset, reason, Evidence::Chain);
    let mut header = [0; BATCH_HEADER_LEN];
    read_full(&*segment.file, &mut header, location.offset).map_err(|e| segment.io(e))?;
    // Accept the first batch's sequence number as is. Only later batches must be consecutive.
    let seq =
        BatchHeader::peek(&header, context.salt, location.offset).map_or(0, |header| header.seq);
    let mut scan = Scan::new(&*segment.file, context, location.offset, seq.wrapping_sub(1));
    while next <= last {
        let here = scan.offset;
        let (step, bytes) = scan.next().map_err(|e| segment.io(e))?;
        let (ScanStep::Batch(at) | ScanStep::BadBody(at)) = step else {
            return Err(lost(here, Reason::BatchHead));
        };
        let batch = Bytes::copy_from_slice(bytes);
        scan.skip_to(at.end(), at.header.seq);
        while next <= last
            && let Some(id) = range.status.id(next)
            && let Some((body, crc)) = find(&at.header, &batch, id, location.origin)
        {
            let payload = batch.slice(body);
            if crc32fast::hash(&payload) != crc {
                return Err(lost(at.offset, Reason::Payload));
            }
            if each(Entry { id, payload })?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            next += 1;
        }
        if location.origin != Origin::Append && next <= last {
            return Err(lost(at.offset, Reason::BatchHead));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Returns the byte range and CRC of the payload of `wanted`. If several sections of the batch hold
/// the entry, the last one wins.
fn find(
    header: &BatchHeader,
    batch: &Bytes,
    wanted: EntryId,
    origin: Origin,
) -> Option<(Range<usize>, u32)> {
    let mut found = None;
    // The multi-group decoder also reads single-log batches, as sections of group 0.
    for section in GroupSections::of(header, batch) {
        let GroupSection { number: 0, body: content, .. } = section.ok()? else { continue };
        let run = match (content, origin) {
            (SectionBody::Log(Section::Entries(run)), Origin::Append)
            | (SectionBody::Rewrite(run), Origin::Rewrite) => run,
            (SectionBody::Log(Section::Refill { id, crc, body }), Origin::Refill)
                if id == wanted =>
            {
                found = Some((body, crc));
                continue;
            }
            _ => continue,
        };
        let i = wanted.index.checked_sub(run.first.index);
        let i = i.and_then(|i| u32::try_from(i).ok()).filter(|i| *i < run.count);
        if let Some(i) = i.filter(|_| run.id(wanted.index) == wanted) {
            found = Some(run.payload(i));
        }
    }
    found.filter(|(body, _)| batch.get(body.clone()).is_some())
}
