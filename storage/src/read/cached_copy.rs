//! Reads an entry through the page cache, although its segment is read from the device.
//!
//! Once the scrubber has found damage beneath the page cache, ordinary reads fail so that the entry
//! can be refilled. The cached page may be the last good copy, so a rewrite still uses it.

use super::{
    check_in_range,
    lookup::{PayloadRef, Region},
    published::PublishedLog,
};
use crate::{
    batch::{packed::LastBlock, stored::StoredEntry},
    entry::Index,
    error::{Error, Result, unless_lost},
    fs::Fs,
    group::{Version, index::RowLocation},
    layout::SegmentId,
    segment::{Segment, whole_batch::WholeBatch},
};

/// The batch of the last entry that was read. It has no bytes if its digest has failed.
///
/// Pages can be evicted at any time, so payloads are taken only from the bytes that were verified.
#[derive(Default)]
pub(crate) struct LastBatch(Option<(SegmentId, Region)>);

impl PublishedLog {
    /// Returns the entry if ordinary reads of its segment bypass the page cache, and the page cache
    /// has an intact copy.
    ///
    /// # Errors
    /// `Io` if it is unknown whether there is such a copy.
    pub(crate) fn read_cached_copy(
        &self,
        fs: &dyn Fs,
        (version, index): (&Version, Index),
        last: &mut LastBatch,
    ) -> Result<Option<StoredEntry>> {
        let mut read = || {
            if let Some((segment, offset)) = version.index.refill_location(index) {
                let Some(segment) = segment.reopen_cached(fs)? else { return Ok(None) };
                let payload = self.find_refill(&segment, offset, index)?;
                return self.read_from_batch(&segment, &payload, last);
            }
            let location =
                check_in_range(version, index).and_then(|()| self.locate(version, index));
            // This does not depend on the page cache, so an ordinary read has the same error.
            let Ok(location) = location else { return Ok(None) };
            let Some(segment) = location.segment.reopen_cached(fs)? else { return Ok(None) };
            let payload =
                self.find_in_row(&RowLocation { segment: &segment, ..location }, index)?;
            self.read_from_batch(&segment, &payload, last)
        };
        unless_lost(read()).map(Option::flatten)
    }

    fn read_from_batch(
        &self,
        segment: &Segment,
        payload: &PayloadRef,
        LastBatch(last): &mut LastBatch,
    ) -> Result<Option<StoredEntry>> {
        let offset = payload.batch;
        last.take_if(|(id, region)| (*id, region.base) != (segment.id(), offset));
        if last.is_none() {
            let context = segment.batch_context(offset);
            let batch = WholeBatch::read(&*segment.file, context, offset);
            let batch = batch.map_err(|e| Error::io("read", &segment.path, e))?;
            let batch = batch.filter(|it| context.trusts_crcs(&it.header, &it.bytes));
            let bytes = batch.map(|it| it.bytes).unwrap_or_default();
            *last = Some((segment.id(), self.region(segment, bytes.into(), offset)));
        }
        let bytes = last.as_ref().and_then(|(_, region)| payload.bytes_in(region, false));
        Ok(payload.verified(&mut LastBlock::default(), || bytes.ok_or(())).ok().flatten())
    }
}
