//! Loads the sealed segments that recovery needs, each from its index file or by scanning it.
//!
//! `chain` decides which segments those are. This module only reads.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    batch::groups::{
        GroupNumber,
        attribution::{GapImpact, LostRange},
        corruption::{CorruptGroups, GroupCorruption},
    },
    entry::Index,
    error::{Error, Evidence, Reason, Result, unless_lost},
    fs::Fs,
    group::index::{
        IndexRow, SegmentIndex,
        file::{GroupListing, IndexFile, RowsInfo, SegmentIdentity},
        lazy_rows::{LazyRows, LoadRows},
        load::read_rows,
    },
    layout::SegmentId,
    open::{
        chain::{ChainBreak, ChainWalk, Link, Mismatch, OlderEntries, Writers, observe_successor},
        index_builders::{IndexBuilders, IndexWithRows},
        outline::{BadBatch, SegmentOutline, read_segment},
        replay::ReplayState,
        report::MissingMarkers,
        tail::reaches_sealed_end,
    },
    segment::{Segment, file::SegmentFile, header::SegmentHeader, segment_path},
};

/// The sealed segments that the logs need, newest first.
#[derive(Default)]
pub(crate) struct Chain {
    pub(crate) segments: Vec<ChainSegment>,
    pub(crate) lost: Vec<LostSegment>,
}

/// A sealed segment of the chain.
pub(crate) struct ChainSegment {
    pub(crate) segment: Arc<Segment>,
    /// The new contents of the index file, if the file was missing or invalid and the segment was
    /// scanned.
    pub(crate) scanned: Option<Vec<(GroupNumber, SegmentIndex)>>,
    /// Whether the index file has the damage flag.
    pub(crate) is_flagged: bool,
    pub(crate) damage: SegmentDamage,
}

/// The damage that a scan found in a sealed segment.
#[derive(Default)]
pub(crate) struct SegmentDamage {
    pub(crate) bad: Vec<BadBatch>,
    pub(crate) missing_markers: Vec<MissingMarkers>,
    /// Groups that lost data in this segment.
    pub(crate) corrupt_groups: CorruptGroups,
    /// Whether a scan misses batches that the index file describes.
    pub(crate) needs_index: bool,
}

/// A segment of the chain that is missing or entirely unusable.
pub(crate) struct LostSegment {
    pub(crate) corruption: GroupCorruption,
    pub(crate) writers: Writers,
}

/// Loads the segments before `newest` and adds each to the index builders of the groups. `files`
/// lists the segment files in the directory.
///
/// # Errors
/// `Corrupt` if a file belongs to another log or has another mode, or for damage that cannot be
/// [confined](SegmentHeader::confine) to some groups. `Io`.
pub(crate) fn load_chain(
    fs: &Arc<dyn Fs>,
    files: &BTreeMap<SegmentId, u64>,
    newest: &SegmentHeader,
    outline: &SegmentOutline,
) -> Result<(Chain, IndexBuilders)> {
    let (first, lowest_truncation) = outline.first_index_and_truncation();
    let walk = ChainWalk::new(&**fs, files, newest, outline.hard_states.shared, Some(first));
    let mut chain = Chain::default();
    let mut builders = IndexBuilders::of(outline);
    let corrupt_groups = outline.all_corrupt_groups();
    let mut buf = Vec::new();
    let older = OlderEntries { end: outline.group0().end(), lowest_truncation };
    let mut next = walk.next(newest, Some(older));
    while let Some(link) = next {
        let sealed = SealedSegment::open(fs, &walk, link, &corrupt_groups);
        next = match sealed.and_then(|sealed| sealed.load_index(&mut buf)) {
            Ok((loaded, indexes)) => {
                let segment = &loaded.segment;
                let group0 = indexes.first().map(|(_, (index, _))| index);
                let lowest_truncation = group0.and_then(|index| index.lowest_truncation);
                let older = OlderEntries { end: segment.older_end, lowest_truncation };
                let next = walk.next(&segment.header, Some(older));
                builders.add(segment, indexes);
                chain.segments.push(loaded);
                next
            }
            Err(Error::Corrupt(damage))
                if !matches!(damage.reason, Reason::Meaning | Reason::MixedModes) =>
            {
                let segment = link.record.id;
                let offset = damage.offset;
                let reason = damage.reason;
                newest.confine(|| Error::Corrupt(damage))?;
                let ChainBreak { writers, resume } = walk.skip(&link)?;
                let corruption = GroupCorruption { segment, offset, reason };
                chain.lost.push(LostSegment { corruption, writers });
                resume
            }
            Err(e) => return Err(e),
        };
    }
    // The open is about to delete the segment files outside the chain. Fail if one of them belongs
    // to another log, because that file must not be deleted.
    let ids = chain.segments.iter().map(|sealed| sealed.segment.id());
    let ids: BTreeSet<SegmentId> = ids.chain([newest.id]).collect();
    match walk.foreign(&ids)?.first() {
        Some(&id) => Err(chain_error(&**fs, id, Reason::ForeignLog)),
        None => Ok((chain, builders)),
    }
}

fn chain_error(fs: &dyn Fs, id: SegmentId, reason: Reason) -> Error {
    Error::corrupt(segment_path(fs, id), 0, reason, Evidence::Chain)
}

/// A sealed segment whose header matches the record in its successor.
struct SealedSegment {
    fs: Arc<dyn Fs>,
    file: SegmentFile,
    link: Link,
    /// Groups whose corruption originates in this segment.
    corrupt_groups: CorruptGroups,
}

/// A segment's index for each group, starting with group 0.
type GroupIndexes = Vec<(GroupNumber, IndexWithRows)>;

impl SealedSegment {
    /// Opens the segment that `link` names. `corrupt_groups` lists the groups that the newest
    /// segment records as corrupt.
    fn open(
        fs: &Arc<dyn Fs>,
        walk: &ChainWalk<'_>,
        link: Link,
        corrupt_groups: &CorruptGroups,
    ) -> Result<Arc<Self>> {
        let id = link.record.id;
        let missing = || chain_error(&**fs, id, Reason::MissingSegment);
        let file = match SegmentFile::open(&**fs, id) {
            Err(e) if e.is_not_found() => return Err(missing()),
            other => other?.sealed_by(Some(link.record)),
        };
        walk.check(&link, &file.header).map_err(|mismatch| match mismatch {
            Mismatch::ForeignLog => chain_error(&**fs, id, Reason::ForeignLog),
            Mismatch::MixedModes => chain_error(&**fs, id, Reason::MixedModes),
            Mismatch::OtherSegment => missing(),
        })?;
        if file.len < link.record.sealed_len {
            // The file is shorter than its sealed length. A single log fails here; a multi-group
            // segment is read up to the end of the file.
            file.header.confine(missing)?;
        }
        let here = corrupt_groups.iter().filter(|(_, corruption)| corruption.segment == id);
        let corrupt_groups = here.map(|(&number, &corruption)| (number, corruption)).collect();
        Ok(Arc::new(Self { fs: Arc::clone(fs), file, link, corrupt_groups }))
    }

    /// Reads the index file into `buf`. Scans the segment instead if that file is unusable, or if
    /// the segment ends early.
    fn load_index(self: Arc<Self>, buf: &mut Vec<u8>) -> Result<(ChainSegment, GroupIndexes)> {
        let file = &self.file;
        let record = &self.link.record;
        let identity = SegmentIdentity::new(&file.header, record.sealed_len, record.last_seq);
        let loaded = |older_end, scanned, damage| {
            let segment = self.segment(older_end);
            segment.seal(record.sealed_len, record.last_seq);
            ChainSegment { segment, scanned, is_flagged: false, damage }
        };
        if let Some(index) = IndexFile::read_into(&*self.fs, record.id, buf)?
            // The zeros that make a segment look like a stale copy may be damage that was repaired.
            && (index.describes(&identity.damaged())
                || index.describes(&identity) && reaches_sealed_end(file, index.last, record)?)
        {
            let with_rows = |GroupListing { number, index, rows }| {
                let lazy = || Arc::new(LazyRows::new(number, rows, Arc::clone(&self) as _));
                (number, (index, (rows.first < rows.next).then(lazy)))
            };
            let older_end = file.retention_state(record.sealed_len)?.map_or(0, |state| state.end());
            let is_flagged = index.identity != identity;
            let damage =
                if is_flagged { self.find_bad_payloads()? } else { SegmentDamage::default() };
            let indexes = index.groups.into_iter().map(with_rows).collect();
            return Ok((ChainSegment { is_flagged, ..loaded(older_end, None, damage) }, indexes));
        }
        let (outline, replayed) = self.scan()?;
        let scanned: Vec<_> = replayed.segment_indexes().collect();
        let indexes = scanned.iter().map(|(number, index)| (*number, (index.clone(), None)));
        let indexes = indexes.collect();
        let mut corrupt_groups = replayed.corrupt_groups;
        corrupt_groups.retain(|_, corruption| corruption.segment == record.id);
        let older_end = outline.group0().end();
        let SegmentOutline { bad, missing_markers, .. } = outline;
        let damage = SegmentDamage { bad, missing_markers, corrupt_groups, needs_index: false };
        Ok((loaded(older_end, Some(scanned), damage), indexes))
    }

    /// Scans a segment that its index file describes, for the payloads that `OnDamage::Refuse` must
    /// reject. Other damage cannot fail the open, because the index file still locates every entry.
    fn find_bad_payloads(&self) -> Result<SegmentDamage> {
        let record = &self.link.record;
        let Some(outline) = unless_lost(read_segment(&self.file, Some(record.sealed_len)))? else {
            return Ok(SegmentDamage { needs_index: true, ..SegmentDamage::default() });
        };
        let needs_index = outline.lost.is_any() || outline.ending.seq != record.last_seq;
        let SegmentOutline { bad, missing_markers, .. } = outline;
        Ok(SegmentDamage { bad, missing_markers, needs_index, ..SegmentDamage::default() })
    }

    fn segment(&self, older_end: Index) -> Arc<Segment> {
        Arc::new(self.file.clone().into_segment(older_end))
    }

    /// Scans the segment up to its sealed length and replays it in isolation from older segments.
    fn scan(&self) -> Result<(SegmentOutline, ReplayState)> {
        let file = &self.file;
        let record = &self.link.record;
        let mut outline = read_segment(file, Some(record.sealed_len))?;
        let from = outline.ending.valid_end;
        let to = record.sealed_len;
        let seq = outline.ending.seq;
        if seq != record.last_seq {
            let evidence = Evidence::SealedEnd(to);
            file.header
                .confine(|| Error::corrupt(&file.path, from, Reason::MissingBatch, evidence))?;
            outline.lost.gaps.push(LostRange { segment: record.id, from, to, prev_seq: Some(seq) });
        }
        if outline.lost.is_any() {
            self.mark_lost_groups(&mut outline)?;
        }
        let isolated = self.segment(outline.group0().end());
        let mut replayed = ReplayState::begin(&outline, IndexBuilders::of(&outline), isolated);
        outline.batches.iter().try_for_each(|batch| replayed.replay(&batch))?;
        Ok((outline, replayed))
    }

    /// Marks the groups that lost batches in this segment's gaps, using the last write sequence
    /// numbers in the successor's State.
    fn mark_lost_groups(&self, outline: &mut SegmentOutline) -> Result<()> {
        let mut attribution = outline.gap_attribution();
        observe_successor(&*self.fs, self.link.successor, &mut attribution)?;
        let of_gap = |(number, impact)| match impact {
            GapImpact::Unaffected => None,
            GapImpact::Affected(gap) | GapImpact::Unknown(gap) => {
                Some((number, GroupCorruption::of_gap(&gap)))
            }
        };
        let affected = attribution.impacts().filter_map(of_gap);
        outline.mark_corrupt(self.link.record.id, affected.chain(self.corrupt_groups.clone()));
        Ok(())
    }

    /// Scans the segment for the rows of one group.
    fn scan_rows(&self, number: GroupNumber) -> Result<Vec<IndexRow>> {
        let (_, replayed) = self.scan()?;
        // The replay of a group stops at a gap, and so may miss a truncation. If the group was
        // known to be corrupt there, its index file came from the same scan.
        if let Some(corruption) = replayed.corrupt_groups.get(&number)
            && corruption.segment == self.link.record.id
            && !self.corrupt_groups.contains_key(&number)
        {
            let path = &self.file.path;
            return Err(Error::corrupt(
                path,
                corruption.offset,
                Reason::BatchHead,
                Evidence::Sealed,
            ));
        }
        Ok(replayed.get(number).map(|log| log.active_index().rows).unwrap_or_default())
    }
}

impl LoadRows for SealedSegment {
    /// Scans the segment if the index file has been deleted or corrupted since the open, or cannot
    /// be read now.
    fn load(&self, number: GroupNumber, rows: &RowsInfo) -> Result<Vec<IndexRow>> {
        match read_rows(&*self.fs, self.link.record.id, rows) {
            Ok(Some(rows)) => Ok(rows),
            Ok(None) => self.scan_rows(number),
            // The index file may be intact, so damage that stops the scan is no loss.
            Err(e) => self.scan_rows(number).map_err(|_| e),
        }
    }

    fn load_indexed(&self, rows: &RowsInfo) -> Option<Vec<IndexRow>> {
        read_rows(&*self.fs, self.link.record.id, rows).ok().flatten()
    }
}
