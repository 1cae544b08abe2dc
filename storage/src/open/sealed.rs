//! Loads the sealed segments that recovery needs, each from its index file or by scanning it.
//!
//! `assess::chain` decides which segments those are. This module only reads, and only notes that
//! there is damage.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use crate::{
    assess::{
        chain::{ChainWalk, Link, OlderEntries},
        records::losses_in,
        stale_copy::reaches_sealed_end,
    },
    batch::groups::{GroupNumber, corruption::CorruptGroups},
    entry::Index,
    error::{Error, Evidence, Reason, Result},
    fs::{Fs, lock_unpoisoned},
    group::index::{
        IndexRow, SegmentIndex,
        file::{GroupListing, IndexFile, RowsInfo, SegmentIdentity},
        lazy_rows::{LazyRows, LoadRows},
        load::RowPages,
    },
    layout::SegmentId,
    open::{
        index_builders::{IndexBuilders, IndexWithRows},
        outline::{Condition, SegmentOutline, read_segment},
        replay::ReplayState,
    },
    segment::{Segment, file::SegmentFile, header::SegmentHeader, segment_path},
};

/// The sealed segments that the logs need, newest first.
#[derive(Default)]
pub(crate) struct Chain {
    pub(crate) segments: Vec<ChainSegment>,
    /// The oldest segment that is missing or entirely unusable.
    pub(crate) oldest_lost: Option<SegmentId>,
    /// Some segment is lost, damaged or flagged.
    pub(crate) is_damaged: bool,
    /// The first segment file outside the chain that belongs to another log.
    pub(crate) foreign: Option<SegmentId>,
}

/// A sealed segment of the chain.
pub(crate) struct ChainSegment {
    pub(crate) segment: Arc<Segment>,
    /// The new contents of the index file, if the file was missing or invalid and the segment was
    /// scanned.
    pub(crate) scanned: Option<Vec<(GroupNumber, SegmentIndex)>>,
    /// Whether the index file has the damage flag.
    pub(crate) is_flagged: bool,
    is_damaged: bool,
    /// The groups whose index of this segment is incomplete, because their replay stopped.
    pub(crate) stopped: CorruptGroups,
}

/// Loads the segments before `newest` and adds each to the index builders of the groups. `files`
/// lists the segment files in the directory.
///
/// # Errors
/// `NewerFormat`, `Io`.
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
                chain.is_damaged |= loaded.is_damaged;
                chain.segments.push(loaded);
                next
            }
            Err(Error::Corrupt(_)) => {
                chain.is_damaged = true;
                chain.oldest_lost = Some(link.record.id);
                walk.skip(&link)?.resume
            }
            Err(e) => return Err(e),
        };
    }
    let ids = chain.segments.iter().map(|sealed| sealed.segment.id());
    let ids: BTreeSet<SegmentId> = ids.chain([newest.id]).collect();
    chain.foreign = walk.foreign(&ids)?.first().copied();
    Ok((chain, builders))
}

/// A sealed segment whose header matches the record in its successor.
struct SealedSegment {
    fs: Arc<dyn Fs>,
    file: SegmentFile,
    link: Link,
    /// Groups whose corruption originates in this segment.
    corrupt_groups: CorruptGroups,
    row_pages: Mutex<RowPages>,
    /// Set if the index file has become unusable since the open. One scan serves all groups.
    scanned_rows: Mutex<Option<ScannedRows>>,
}

/// The index rows that a scan of a segment has found.
struct ScannedRows {
    rows: BTreeMap<GroupNumber, Vec<IndexRow>>,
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
        let missing =
            || Error::corrupt(segment_path(&**fs, id), 0, Reason::MissingSegment, Evidence::Chain);
        let file = match SegmentFile::open(&**fs, id) {
            Err(e) if e.is_not_found() => return Err(missing()),
            other => other?.sealed_by(Some(link.record)),
        };
        walk.check(&link, &file.header).map_err(|_| missing())?;
        if file.len < link.record.sealed_len {
            // The file is shorter than its sealed length. Only a multi-group segment is read up
            // to the end of the file.
            file.header.confine(missing)?;
        }
        let here = corrupt_groups.iter().filter(|(_, corruption)| corruption.segment == id);
        let corrupt_groups = here.map(|(&number, &corruption)| (number, corruption)).collect();
        Ok(Arc::new(Self {
            fs: Arc::clone(fs),
            file,
            link,
            corrupt_groups,
            row_pages: Mutex::default(),
            scanned_rows: Mutex::default(),
        }))
    }

    /// Reads the index file into `buf`. Scans the segment instead if that file is unusable, or if
    /// the segment ends early.
    fn load_index(self: Arc<Self>, buf: &mut Vec<u8>) -> Result<(ChainSegment, GroupIndexes)> {
        let file = &self.file;
        let record = &self.link.record;
        let identity = SegmentIdentity::new(&file.header, record.sealed_len, record.last_seq);
        let loaded = |older_end, is_damaged: bool| {
            let segment = self.segment(older_end);
            segment.seal(record.sealed_len, record.last_seq);
            let is_damaged = is_damaged || file.len < record.sealed_len;
            let stopped = CorruptGroups::new();
            ChainSegment { segment, scanned: None, is_flagged: false, is_damaged, stopped }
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
            let indexes = index.groups.into_iter().map(with_rows).collect();
            return Ok((ChainSegment { is_flagged, ..loaded(older_end, is_flagged) }, indexes));
        }
        let (outline, replayed) = self.scan()?;
        let scanned: Vec<_> = replayed.segment_indexes().collect();
        let indexes = scanned.iter().map(|(number, index)| (*number, (index.clone(), None)));
        let indexes = indexes.collect();
        let mut stopped = replayed.corrupt_groups;
        stopped.retain(|_, corruption| corruption.segment == record.id);
        let is_damaged = outline.condition != Condition::Intact || !stopped.is_empty();
        let loaded = loaded(outline.group0().end(), is_damaged);
        Ok((ChainSegment { scanned: Some(scanned), stopped, ..loaded }, indexes))
    }

    fn segment(&self, older_end: Index) -> Arc<Segment> {
        Arc::new(self.file.clone().into_segment(older_end))
    }

    /// Scans the segment up to its sealed length and replays it in isolation from older segments.
    fn scan(&self) -> Result<(SegmentOutline, ReplayState)> {
        let file = &self.file;
        let record = &self.link.record;
        let mut outline = read_segment(file, Some(record.sealed_len))?;
        if outline.ending.seq != record.last_seq {
            outline.condition = Condition::LostChanges;
        }
        if outline.condition == Condition::LostChanges {
            outline.mark_corrupt(record.id, self.corrupt_groups.clone());
            outline.mark_corrupt(record.id, losses_in(&*self.fs, file, Some(self.link))?);
        }
        let isolated = self.segment(outline.group0().end());
        let mut replayed = ReplayState::begin(&outline, IndexBuilders::of(&outline), isolated);
        outline.batches.iter().try_for_each(|batch| replayed.replay(&batch))?;
        Ok((outline, replayed))
    }

    fn read_rows(&self, rows: &RowsInfo) -> Result<Option<Vec<IndexRow>>> {
        lock_unpoisoned(&self.row_pages).read(&*self.fs, self.link.record.id, rows)
    }

    /// Returns the rows of one group from a scan of the segment.
    fn scan_rows(&self, number: GroupNumber) -> Result<Vec<IndexRow>> {
        let mut known = lock_unpoisoned(&self.scanned_rows);
        let scanned = match &mut *known {
            Some(scanned) => scanned,
            unknown => {
                let (_, replayed) = self.scan()?;
                let rows =
                    replayed.segment_indexes().map(|(number, it)| (number, it.rows)).collect();
                unknown.insert(ScannedRows { rows, corrupt_groups: replayed.corrupt_groups })
            }
        };
        // The replay of a group stops at a gap, and so may miss a truncation. If the group was
        // known to be corrupt there, its index file came from the same scan.
        if let Some(corruption) = scanned.corrupt_groups.get(&number)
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
        Ok(scanned.rows.get(&number).cloned().unwrap_or_default())
    }
}

impl LoadRows for SealedSegment {
    /// Scans the segment if the index file has been deleted or corrupted since the open, or cannot
    /// be read now.
    fn load(&self, number: GroupNumber, rows: &RowsInfo) -> Result<Vec<IndexRow>> {
        match self.read_rows(rows) {
            Ok(Some(rows)) => Ok(rows),
            Ok(None) => self.scan_rows(number),
            // The index file may be intact, so damage that stops the scan is no loss.
            Err(e) => self.scan_rows(number).map_err(|_| e),
        }
    }

    fn load_indexed(&self, rows: &RowsInfo) -> Option<Vec<IndexRow>> {
        // The rows are optional here. A read uses `load`, which reports the error.
        self.read_rows(rows).ok().flatten()
    }
}
