//! Decides whether a copy is the faulty entry, in a log without terms.
//!
//! All leaders' entries have the same id there, and may have the same CRC. Only the digest of the
//! entry's batch can tell them apart.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    entry::{Entry, Index},
    error::{Error, InvalidBatch, Result, unless_lost},
    group::Version,
    layout::SegmentId,
    read::published::PublishedLog,
    segment::{Segment, whole_batch::WholeBatch},
};

impl PublishedLog {
    /// Checks the `copies` of faulty entries that one write refills, if the log has no terms.
    ///
    /// # Errors
    /// `Invalid` for a copy that the digest does not confirm, unless its segment has no digests. `Io`.
    pub(crate) fn confirm_copies(&self, copies: &[&Entry]) -> Result<()> {
        let version = self.version();
        if version.state.last_term() > 0 {
            return Ok(());
        }
        let unconfirmed = |copy: &Entry| Error::Invalid(InvalidBatch::Unconfirmed(copy.id.index));
        let mut batches: BTreeMap<(SegmentId, u64), (&Segment, Vec<&Entry>)> = BTreeMap::new();
        for &copy in copies {
            let index = copy.id.index;
            if self.start_of_search(&version, index)?.0.header.has_digests {
                let found = unless_lost(self.find_payload(&version, index))?;
                let (segment, payload) = found.ok_or_else(|| unconfirmed(copy))?;
                let batch = batches.entry((segment.id(), payload.batch));
                batch.or_insert((segment, Vec::new())).1.push(copy);
            }
        }
        for ((_, offset), (segment, copies)) in batches {
            let originals = self.original_payloads(&version, (segment, offset), &copies)?;
            let differs = |copy: &&Entry| originals.get(&copy.id.index) != Some(&copy.payload);
            if let Some(copy) = copies.into_iter().find(differs) {
                return Err(unconfirmed(copy));
            }
        }
        Ok(())
    }

    /// Returns the payloads of a damaged batch that its digest confirms, with the help of `copies` and
    /// of earlier refills.
    fn original_payloads(
        &self,
        version: &Version,
        (segment, offset): (&Segment, u64),
        copies: &[&Entry],
    ) -> Result<BTreeMap<Index, Bytes>> {
        let batch = WholeBatch::read(&segment.contents(), segment.batch_context(offset), offset);
        let Some(batch) = batch.map_err(|e| Error::io("read", &segment.path, e))? else {
            return Ok(BTreeMap::new());
        };
        let mut known = BTreeMap::new();
        for index in batch.indexes_of(self.number) {
            if index >= version.state.first && version.index.refill_location(index).is_some() {
                let refill = unless_lost(self.try_read(version, index))?;
                known.extend(refill.map(|stored| (index, stored.entry.payload)));
            }
        }
        known.extend(copies.iter().map(|copy| (copy.id.index, copy.payload.clone())));
        let mut decoder = None;
        let decode =
            |stored| self.try_decode(stored, &mut decoder).map(|it| (it.id.index, it.payload));
        Ok(batch.original_entries(self.number, &known).into_iter().filter_map(decode).collect())
    }
}
