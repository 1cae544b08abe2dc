//! The evidence that a replica's entry without a term is the one that the local log has lost.
//!
//! The digest of the damaged batch can confirm a copy. So can a backup, if it has that very batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use crate::{
    assess::{AssessedSegment, site::Site},
    entry::Index,
    error::Result,
    layout::SegmentId,
    repair::salvage::{LogPair, LogSource},
    segment::whole_batch::WholeBatch,
};

impl<'a> LogPair<'a> {
    /// Returns the corrupt local payloads without a term that are shown to equal the replica's.
    pub(super) fn identified_payloads(self) -> Result<BTreeSet<Index>> {
        let Self { local, replica } = self;
        let mut batches: BTreeMap<Site, Vec<Index>> = BTreeMap::new();
        for (id, location) in local.log.ledger.faulty_entries().filter(|(id, _)| id.term == 0) {
            batches.entry(location.site()).or_default().push(id.index);
        }
        let mut identified = BTreeSet::new();
        for (site, indexes) in batches {
            let in_both = self.segment_in_both(site.segment);
            let has_batch = in_both.is_some_and(|[_, theirs]| site.offset < theirs.end);
            // No later batch of the replica may have replaced the entry.
            let is_there = |at: Site| has_batch && at.segment == site.segment && at <= site;
            let is_held = |index: &&Index| start_of(replica, **index).is_some_and(is_there);
            identified.extend(indexes.iter().filter(is_held));
            identified.extend(self.confirmed_by_digest(site, &indexes)?);
        }
        Ok(identified)
    }

    /// Returns whether the replica is a backup that includes all lost batches, and has the entry
    /// `index` as it was after them.
    pub(super) fn has_lost_batches(self, index: Index) -> bool {
        let Self { local, replica } = self;
        let newest = local.log.lost_in.max(local.log.indexed_loss_in);
        let Some(id) = newest.or(local.store.lost_segments.last().copied()) else { return false };
        // If the file is lost, its successor still records its salt and its length.
        let mut records = local.store.segments.iter().filter_map(|it| it.header.predecessor);
        let is_named =
            records.find(|it| it.id == id).zip(replica.segment(id)).is_some_and(|(it, theirs)| {
                (it.salt, local.log_id()) == (theirs.header.salt, replica.log_id())
                    && it.sealed_len <= theirs.end
            });
        let is_held = self.segment_in_both(id).is_some_and(|[ours, theirs]| ours.end <= theirs.end);
        let mut starts = [local, replica].into_iter().filter_map(|log| start_of(log, index));
        (is_named || is_held) && starts.all(|start| start.segment <= id)
    }

    /// Returns those of `indexes`, the corrupt payloads of the batch at `site`, whose copies in the
    /// replica match the batch's digest.
    fn confirmed_by_digest(self, site: Site, indexes: &[Index]) -> Result<Vec<Index>> {
        let Self { local, replica } = self;
        let mut copies = BTreeMap::new();
        let all = replica.entries(indexes[0]..=indexes[indexes.len() - 1]);
        for range in all.ranges().filter(|range| range.is_intact()) {
            replica.entries(range.first..=range.last).read(&mut |entry| {
                if indexes.binary_search(&entry.id.index).is_ok() {
                    copies.insert(entry.id.index, entry.payload);
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        if copies.is_empty() || local.segment(site.segment).is_none() {
            return Ok(Vec::new());
        }
        let (file, sealed_len) = local.open_segment(site.segment)?;
        let batch = WholeBatch::read(&*file.file, file.read_context(sealed_len), site.offset);
        let Some(batch) = batch.map_err(|e| file.io(e))? else { return Ok(Vec::new()) };
        let mut decoder = local.store.codec.decoder();
        let stored = batch.original_entries(local.log.number, &copies).into_iter();
        let originals = stored.filter_map(|stored| local.decode(&mut decoder, stored).ok());
        let equal = originals.filter(|entry| copies.get(&entry.id.index) == Some(&entry.payload));
        Ok(equal.map(|entry| entry.id.index).collect())
    }

    /// Returns the local segment `id` and the replica's, if that is a backup of it.
    fn segment_in_both(self, id: SegmentId) -> Option<[&'a AssessedSegment; 2]> {
        // A header has the log's id and a random salt.
        let (ours, theirs) = self.local.segment(id).zip(self.replica.segment(id))?;
        let is_same_group = self.local.log.number == self.replica.log.number;
        (is_same_group && ours.header == theirs.header).then_some([ours, theirs])
    }
}

/// Returns the batch at which the range of the entry `index` starts.
fn start_of(log: LogSource<'_>, index: Index) -> Option<Site> {
    Some(log.log.ledger.range_at(index)?.status.location()?.site())
}
