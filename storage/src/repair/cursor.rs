//! Entries out of a salvaged log, in order of their index, each checked by its CRC. Where there are many groups,
//! it is the log of group 0.
//!
//! Above: whoever writes a log anew. Below: `scan`. Memory is one batch and one buffer.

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

/// Takes an entry; says whether it wants more.
pub(crate) type EntryVisitor<'a> = &'a mut dyn FnMut(Entry) -> Result<ControlFlow<()>>;

/// Calls `each` with the held entries of `first..=last`, in order, until it has enough. Those that are
/// not held are an error: the caller knows what is.
///
/// # Errors
/// `Io`; `Corrupt` where an entry is not there any more; whatever `each` returns.
pub(crate) fn read(
    (fs, log): (&dyn Fs, &Salvage),
    (first, last): (Index, Index),
    each: EntryVisitor<'_>,
) -> Result<()> {
    for piece in log.ledger.ranges.iter().filter(|p| p.first <= last && p.last >= first) {
        let wanted = (piece.first.max(first), piece.last.min(last));
        let EntryStatus::Intact { spot, .. } = piece.status else {
            let path = fs.root();
            return Err(Error::corrupt(path, 0, Reason::Payload, Evidence::Chain));
        };
        if read_piece((fs, log), (piece, spot), wanted, each)?.is_break() {
            break;
        }
    }
    Ok(())
}

fn read_piece(
    (fs, log): (&dyn Fs, &Salvage),
    (piece, spot): (&EntryRange, EntryLocation),
    (mut next, last): (Index, Index),
    each: EntryVisitor<'_>,
) -> Result<ControlFlow<()>> {
    let segment = SegmentFile::open_any(fs, spot.segment)?;
    let frame = segment.read_context(Some(log.end_of(spot.segment)));
    let lost = |offset, reason| Error::corrupt(&segment.path, offset, reason, Evidence::Chain);
    let mut head = [0; BATCH_HEADER_LEN];
    read_full(&*segment.file, &mut head, spot.offset).map_err(|e| segment.io(e))?;
    // The batch itself says which sequence to expect: only those behind it have to follow.
    let seq = BatchHeader::peek(&head, frame.salt, spot.offset).map_or(0, |head| head.seq);
    let mut scan = Scan::new(&*segment.file, frame, spot.offset, seq.wrapping_sub(1));
    while next <= last {
        let here = scan.offset;
        let (step, bytes) = scan.next().map_err(|e| segment.io(e))?;
        let (ScanStep::Batch(at) | ScanStep::BadBody(at)) = step else {
            return Err(lost(here, Reason::BatchHead));
        };
        let batch = Bytes::copy_from_slice(bytes);
        scan.skip_to(at.end(), at.header.seq);
        while next <= last
            && let Some(id) = piece.status.id(next)
            && let Some((body, crc)) = find(&at.header, &batch, id, spot.origin)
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
        if spot.origin != Origin::Append && next <= last {
            return Err(lost(at.offset, Reason::BatchHead));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Where the bytes of `wanted` lie in the batch, and their CRC: the last section that holds it counts.
fn find(
    head: &BatchHeader,
    batch: &Bytes,
    wanted: EntryId,
    by: Origin,
) -> Option<(Range<usize>, u32)> {
    let mut found = None;
    // What a single log writes reads the same: all of it is of group 0.
    for told in GroupSections::of(head, batch) {
        let GroupSection { number: 0, body: what, .. } = told.ok()? else { continue };
        let run = match (what, by) {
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
