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
        IndexUse,
        chain::{ChainWalk, Link, OlderEntries},
        records::losses_in,
    },
    batch::groups::{GroupNumber, corruption::CorruptGroups},
    entry::Index,
    error::{Error, Evidence, Reason, Result},
    fs::{Fs, Uncached, lock_unpoisoned},
    group::index::{
        IndexRow, SegmentIndex,
        file::{GroupListing, IndexContents, IndexFile, RowsInfo},
        lazy_rows::{LazyRows, LoadRows},
        load::RowWindow,
    },
    layout::SegmentId,
    open::batch_list::{Keep, Totals},
    open::{
        early_replay::read_and_replay,
        index_builders::{IndexBuilders, IndexWithRows},
        outline::{Condition, SegmentOutline},
        replay::ReplayState,
    },
    segment::{
        Segment,
        file::SegmentFile,
        header::{Predecessor, SegmentHeader},
        segment_path,
    },
};

/// The sealed segments that the logs need, newest first.
#[derive(Default)]
pub(crate) struct Chain {
    pub(crate) segments: Vec<ChainSegment>,
    /// The oldest segment that is missing or entirely unusable.
    pub(crate) oldest_lost: Option<SegmentId>,
    /// The first segment file outside the chain that belongs to another log.
    pub(crate) foreign: Option<SegmentId>,
}

/// A sealed segment of the chain.
pub(crate) struct ChainSegment {
    pub(crate) segment: Arc<Segment>,
    /// The new contents of the index file, if the file was missing or invalid and the segment was
    /// scanned.
    pub(crate) scanned: Option<Vec<(GroupNumber, SegmentIndex)>>,
    pub(crate) index: IndexUse,
    /// The lowest index from which the segment truncates group 0.
    lowest_truncation: Option<Index>,
    is_damaged: bool,
    /// The groups whose index of this segment is incomplete, because their replay stopped.
    pub(crate) stopped: CorruptGroups,
}

impl Chain {
    /// Whether some segment is lost or damaged. A damage flag does not count, because it stops no
    /// group.
    pub(super) fn is_damaged(&self) -> bool {
        self.oldest_lost.is_some() || self.segments.iter().any(|sealed| sealed.is_damaged)
    }

    /// Takes a chain that was loaded before the end of `newest` was known. Returns the segments that
    /// [`load_chain`] would load for the complete `outline`, if it misses none and the others are
    /// undamaged.
    pub(crate) fn confirmed(
        mut self,
        fs: &dyn Fs,
        files: &BTreeMap<SegmentId, u64>,
        newest: &SegmentHeader,
        outline: &SegmentOutline,
    ) -> Option<Self> {
        let (walk, mut next) = begin_walk(fs, files, newest, outline);
        let mut count = 0;
        while let Some(link) = next {
            let id = link.record.id;
            let is_named =
                |it: &&ChainSegment| it.segment.id() == id && self.oldest_lost < Some(id);
            next = self.segments.get(count).filter(is_named)?.next_link(&walk);
            count += 1;
        }
        let drops_damage = self.segments.drain(count..).any(|sealed| sealed.is_damaged);
        (!drops_damage).then_some(Self { oldest_lost: None, ..self })
    }
}

impl ChainSegment {
    fn next_link(&self, walk: &ChainWalk<'_>) -> Option<Link> {
        let end = self.segment.older_end;
        let older = OlderEntries { end, lowest_truncation: self.lowest_truncation };
        walk.next(&self.segment.header, Some(older))
    }
}

/// Returns a walk from `newest`, and its first link.
fn begin_walk<'a>(
    fs: &'a dyn Fs,
    files: &'a BTreeMap<SegmentId, u64>,
    newest: &SegmentHeader,
    outline: &SegmentOutline,
) -> (ChainWalk<'a>, Option<Link>) {
    let Totals { first, lowest_truncation, .. } = outline.batches.totals;
    let first = first.unwrap_or(outline.group0().first);
    let walk = ChainWalk::new(fs, files, newest, outline.hard_states.shared, Some(first));
    let older = OlderEntries { end: outline.group0().end(), lowest_truncation };
    let link = walk.next(newest, Some(older));
    (walk, link)
}

/// Loads the segments before `newest`, and returns them with the logs at its start. `files` lists
/// the segment files in the directory.
///
/// # Errors
/// `NewerFormat`, `Io`.
pub(crate) fn load_chain(
    fs: &Arc<dyn Fs>,
    files: &BTreeMap<SegmentId, u64>,
    newest: &SegmentFile,
    outline: &SegmentOutline,
) -> Result<(Chain, ReplayState)> {
    let (walk, mut next) = begin_walk(&**fs, files, &newest.header, outline);
    let mut chain = Chain::default();
    let mut builders = IndexBuilders::of(outline);
    let corrupt_groups = outline.all_corrupt_groups();
    let mut buf = Vec::new();
    while let Some(link) = next {
        let sealed = SealedSegment::open(fs, &walk, link, &corrupt_groups);
        next = match sealed.and_then(|sealed| sealed.load_index(&mut buf)) {
            Ok((mut loaded, indexes)) => {
                let group0 = indexes.first().map(|(_, (index, _))| index);
                loaded.lowest_truncation = group0.and_then(|index| index.lowest_truncation);
                let next = loaded.next_link(&walk);
                builders.add(&loaded.segment, indexes);
                chain.segments.push(loaded);
                next
            }
            Err(Error::Corrupt(_)) => {
                chain.oldest_lost = Some(link.record.id);
                walk.skip(&link)?.resume
            }
            Err(e) => return Err(e),
        };
    }
    let ids = chain.segments.iter().map(|sealed| sealed.segment.id());
    let ids: BTreeSet<SegmentId> = ids.chain([newest.header.id]).collect();
    chain.foreign = walk.foreign(&ids)?.first().copied();
    Ok((chain, ReplayState::begin(outline, builders, newest)))
}

/// Returns the contents of the index file of the segment that `record` names, if a scan reads all
/// of it and finds no damage. It reads the device, because a cached page can hide a bad sector
/// until the next reboot.
pub(super) fn rebuild_index(fs: &dyn Fs, record: Predecessor) -> Option<IndexContents> {
    let file = SegmentFile::open(&Uncached::new(fs), record.id).ok()?.sealed_by(Some(record));
    let (outline, mut replayed) = scan(&file, record, |_| Ok(())).ok()?;
    (outline.condition == Condition::Intact)
        .then(|| IndexContents::of(file.header.format, replayed.take_indexes().collect()))
}

/// Scans `file` up to its sealed length and replays it in isolation from older segments. If changes
/// are lost, `mark_corrupt` first names the groups whose replay must stop.
fn scan(
    file: &SegmentFile,
    record: Predecessor,
    mark_corrupt: impl FnOnce(&mut SegmentOutline) -> Result<()>,
) -> Result<(SegmentOutline, ReplayState)> {
    let sealed = Some(record.sealed_len);
    let begin =
        |outline: &SegmentOutline| ReplayState::begin(outline, IndexBuilders::of(outline), file);
    let (mut outline, mut early) =
        read_and_replay(file, sealed, Keep::NOTHING, |outline| Some(begin(outline)))?;
    if outline.ending.seq != record.last_seq {
        outline.condition = Condition::LostChanges;
        early = None;
    }
    if outline.condition == Condition::LostChanges {
        mark_corrupt(&mut outline)?;
    }
    let is_early = early.is_some();
    let mut replayed = early.unwrap_or_else(|| begin(&outline));
    if !is_early {
        outline.read_released(file, sealed, |batch| replayed.replay(batch))?;
    }
    outline.batches.kept.iter().try_for_each(|batch| replayed.replay(batch))?;
    Ok((outline, replayed))
}

/// A sealed segment whose header matches the record in its successor.
struct SealedSegment {
    fs: Arc<dyn Fs>,
    file: SegmentFile,
    link: Link,
    /// Groups whose corruption originates in this segment.
    corrupt_groups: CorruptGroups,
    row_window: Mutex<RowWindow>,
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
            row_window: Mutex::default(),
            scanned_rows: Mutex::default(),
        }))
    }

    /// Reads the index file into `buf`. Scans the segment instead if that file is unusable, or if
    /// the segment ends early.
    fn load_index(self: Arc<Self>, buf: &mut Vec<u8>) -> Result<(ChainSegment, GroupIndexes)> {
        let file = &self.file;
        let record = &self.link.record;
        let loaded = |older_end, is_damaged: bool| {
            let segment = Arc::new(file.clone().into_segment(older_end));
            segment.seal(record.sealed_len, record.last_seq);
            ChainSegment {
                segment,
                scanned: None,
                index: IndexUse::None,
                lowest_truncation: None,
                is_damaged: is_damaged || file.len < record.sealed_len,
                stopped: CorruptGroups::new(),
            }
        };
        if let Some(index) = IndexFile::read_into(&*self.fs, record.id, buf)?
            && let index_use = IndexUse::of(&index, file, record)?
            && index_use.is_used()
        {
            let with_rows = |GroupListing { number, index, rows }| {
                let lazy = || Arc::new(LazyRows::new(number, rows, Arc::clone(&self) as _));
                (number, (index, (rows.first < rows.next).then(lazy)))
            };
            let older_end = file.retention_state(record.sealed_len)?.map_or(0, |state| state.end());
            let loaded = loaded(older_end, index_use == IndexUse::Zeroed);
            let indexes = index.groups.into_iter().map(with_rows).collect();
            return Ok((ChainSegment { index: index_use, ..loaded }, indexes));
        }
        let (outline, mut replayed) = self.scan()?;
        let scanned: Vec<_> = replayed.take_indexes().collect();
        let indexes = scanned.iter().map(|(number, index)| (*number, (index.clone(), None)));
        let indexes = indexes.collect();
        let mut stopped = replayed.corrupt_groups;
        stopped.retain(|_, corruption| corruption.segment == record.id);
        let is_damaged = outline.condition != Condition::Intact || !stopped.is_empty();
        let loaded = loaded(outline.group0().end(), is_damaged);
        if !is_damaged {
            loaded.segment.verified.trust_all();
        }
        Ok((ChainSegment { scanned: Some(scanned), stopped, ..loaded }, indexes))
    }

    fn scan(&self) -> Result<(SegmentOutline, ReplayState)> {
        let record = self.link.record;
        scan(&self.file, record, |outline| {
            outline.mark_corrupt(record.id, self.corrupt_groups.clone());
            outline.mark_corrupt(record.id, losses_in(&*self.fs, &self.file, Some(self.link))?);
            Ok(())
        })
    }
}

impl LoadRows for SealedSegment {
    fn read_rows(&self, rows: &RowsInfo) -> Result<Option<Vec<IndexRow>>> {
        lock_unpoisoned(&self.row_window).read(&*self.fs, self.link.record.id, rows)
    }

    fn scan_rows(&self, number: GroupNumber) -> Result<Vec<IndexRow>> {
        let mut known = lock_unpoisoned(&self.scanned_rows);
        let scanned = match &mut *known {
            Some(scanned) => scanned,
            unknown => {
                let (_, mut replayed) = self.scan()?;
                let rows = replayed.take_indexes().map(|(number, it)| (number, it.rows)).collect();
                unknown.insert(ScannedRows { rows, corrupt_groups: replayed.corrupt_groups })
            }
        };
        // The replay of a group stops at a gap, and so may miss a truncation. If the group was
        // known to be corrupt there, its index file came from the same scan.
        if let Some(corruption) = scanned.corrupt_groups.get(&number)
            && corruption.segment == self.link.record.id
            && !self.corrupt_groups.contains_key(&number)
        {
            let (path, offset) = (&self.file.path, corruption.offset);
            return Err(Error::corrupt(path, offset, Reason::BatchHead, Evidence::Sealed));
        }
        Ok(scanned.rows.get(&number).cloned().unwrap_or_default())
    }
}
