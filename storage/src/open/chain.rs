//! Walks the segment chain backwards, following the predecessor recorded in each segment header.
//!
//! In a single-log store, the walk stops once older segments cannot contain live entries. In a
//! multi-group store, it stops at the oldest segment recorded in State or a marker. A missing
//! segment that the chain needs is corruption. A segment outside the chain is an obsolete file.
//!
//! This module only reads.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
};

use crate::{
    batch::{
        change::Change,
        groups::{
            GroupNumber,
            attribution::{GapImpact, LostRange},
            corruption::{CorruptGroups, GroupCorruption},
        },
    },
    entry::{Index, LogId},
    error::{Error, Evidence, Reason, Result},
    fs::Fs,
    group::{
        index::{
            IndexRow, SegmentIndex,
            file::{SegmentIdentity, VerifiedIndexFile},
            groups::{GroupListing, RowsInfo},
            lazy_rows::{LazyRows, LoadRows},
            load::{read_index, read_index_into, read_prefix, read_rows},
        },
        retention::needs_older,
    },
    layout::SegmentId,
    open::{
        index_builders::{IndexBuilders, IndexWithRows},
        outline::{BadBatch, SegmentOutline, read_segment},
        replay::ReplayState,
        report::MissingMarkers,
        tail::ends_early,
    },
    segment::{
        Segment,
        file::SegmentFile,
        header::{BATCHES_OFFSET, Predecessor, SegmentHeader},
        segment_path,
        walk::WalkEvent,
    },
};

/// A sealed segment of the chain.
pub(crate) struct ChainSegment {
    pub(crate) segment: Arc<Segment>,
    pub(crate) identity: SegmentIdentity,
    /// The new contents of the index file, if that was missing or invalid and the segment was
    /// scanned.
    pub(crate) scanned: Option<Vec<(GroupNumber, SegmentIndex)>>,
    pub(crate) bad: Vec<BadBatch>,
    pub(crate) missing_markers: Vec<MissingMarkers>,
    /// Groups that lost data in this segment.
    pub(crate) corrupt_groups: CorruptGroups,
}

/// The sealed segments that the logs need, newest first.
pub(crate) struct Chain {
    pub(crate) links: Vec<ChainSegment>,
    /// Segments that are missing or entirely unreadable. Always empty in a single-log store.
    pub(crate) breaks: Vec<ChainBreak>,
}

/// A missing or unreadable segment in the chain.
pub(crate) struct ChainBreak {
    pub(crate) corruption: GroupCorruption,
    /// The groups that wrote to the segment, or `None` if they cannot be determined.
    pub(crate) affected_groups: Option<BTreeSet<GroupNumber>>,
}

/// Returns the log's first index and the lowest truncation point, according to the newest segment.
fn first_index_and_truncation(outline: &SegmentOutline) -> (Index, Option<Index>) {
    let (mut first, mut cut) = (outline.group0.state.first, None);
    for change in outline.batches.group0_changes() {
        match *change {
            Change::Trim(to, _) => first = to,
            Change::Reset(to, _) => (first, cut) = (to, Some(0)),
            Change::Truncate(from) => cut = Some(cut.map_or(from, |c: Index| c.min(from))),
            _ => {}
        }
    }
    (first, cut)
}

/// Walks the chain backwards from `newest` and adds each segment to the index builders of the
/// groups. `segments` lists the segment files in the directory.
///
/// # Errors
/// `Corrupt` if a segment of a single log is missing, corrupt or belongs to another log. `Io`.
pub(crate) fn follow_chain(
    fs: &Arc<dyn Fs>,
    segments: &BTreeMap<SegmentId, u64>,
    newest: &SegmentHeader,
    outline: &SegmentOutline,
) -> Result<(Chain, IndexBuilders)> {
    let (first, mut cut) = first_index_and_truncation(outline);
    let (mut links, mut breaks, mut buf) = (Vec::new(), Vec::new(), Vec::new());
    let mut builders = IndexBuilders::of(outline);
    let (mut id, mut next, mut older) = (newest.id, newest.predecessor, outline.group0.state.end());
    let (oldest, corrupt_groups) =
        (outline.hard_states.shared.oldest_segment, outline.all_corrupt_groups());
    while if newest.groups { id > oldest } else { needs_older(older, first, cut) } {
        let Some(predecessor) = next else { break };
        let successor =
            SuccessorInfo { id, log_id: newest.log_id, corrupt_groups: &corrupt_groups };
        match link(fs, &successor, &predecessor, &mut buf) {
            Err(Error::Corrupt(damage)) if newest.groups && damage.reason != Reason::Meaning => {
                let segment = predecessor.id;
                let file = SegmentFile::open_any(&**fs, segment).ok();
                next = match file.filter(|file| file.header.salt == predecessor.salt) {
                    Some(file) => file.header.predecessor,
                    None => indexed_predecessor(&**fs, segments, (newest.log_id, segment)),
                };
                let affected = last_write_seqs(&**fs, id).zip(next).map(|(rows, before)| {
                    let wrote_there = |(_, last_write_seq): &(GroupNumber, u64)| {
                        *last_write_seq > before.last_seq
                    };
                    rows.into_iter().filter(wrote_there).map(|(number, _)| number).collect()
                });
                let corruption =
                    GroupCorruption { segment, offset: damage.offset, reason: damage.reason };
                breaks.push(ChainBreak { corruption, affected_groups: affected });
                id = segment;
            }
            link => {
                let (link, indexes) = link?;
                cut = indexes.first().and_then(|(_, (group0, _))| group0.lowest_truncation);
                let segment = &link.segment;
                (id, next, older) = (segment.id(), segment.header.predecessor, segment.older_end);
                builders.add(segment, indexes);
                links.push(link);
            }
        }
    }
    Ok((Chain { links, breaks }, builders))
}

/// Returns the newest segment before `missing` whose sealed length is known from its index file.
fn indexed_predecessor(
    fs: &dyn Fs,
    segments: &BTreeMap<SegmentId, u64>,
    (log_id, missing): (LogId, SegmentId),
) -> Option<Predecessor> {
    let sealed = |id: SegmentId| {
        let identity = read_prefix(fs, id).map(|prefix| prefix.identity);
        let identity = identity.or_else(|| read_index(fs, id).map(|(identity, _)| identity));
        let SegmentIdentity { salt, end, last_seq, .. } = identity?;
        let header = SegmentFile::open_any(fs, id).ok()?.header;
        // The index file of a segment with corrupt payloads records no last sequence number.
        let is_match = (header.log_id, header.salt) == (log_id, salt) && last_seq > 0;
        is_match.then_some(Predecessor { id, salt, sealed_len: end, last_seq })
    };
    segments.range(..missing).rev().find_map(|(&id, _)| sealed(id))
}

/// Returns each group's last write sequence number as of the start of a segment, or `None` if any
/// part of the segment's State is corrupt.
fn last_write_seqs(fs: &dyn Fs, id: SegmentId) -> Option<Vec<(GroupNumber, u64)>> {
    let (mut rows, mut is_complete) = (Vec::new(), false);
    let read = SegmentFile::open_any(fs, id).ok()?.walk(None, false, |event| {
        let WalkEvent::State(_, state) = event else { return ControlFlow::Break(()) };
        rows.extend(state.rows.iter().map(|row| (row.number, row.last_write_seq)));
        is_complete = state.shared.is_some();
        if is_complete { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    read.ok().filter(|_| is_complete).map(|_| rows)
}

/// The context needed to read a sealed segment: its successor and the log.
struct SuccessorInfo<'a> {
    id: SegmentId,
    log_id: LogId,
    /// Groups that the newest segment shows to be corrupt.
    corrupt_groups: &'a CorruptGroups,
}

fn link(
    fs: &Arc<dyn Fs>,
    successor: &SuccessorInfo<'_>,
    predecessor: &Predecessor,
    buf: &mut Vec<u8>,
) -> Result<(ChainSegment, Vec<(GroupNumber, IndexWithRows)>)> {
    let path = segment_path(&**fs, predecessor.id);
    let missing = |reason| Error::corrupt(&path, 0, reason, Evidence::Chain);
    let found = match SegmentFile::open_any(&**fs, predecessor.id) {
        Err(e) if e.is_not_found() => return Err(missing(Reason::MissingSegment)),
        other => other?.sealed_by(Some(*predecessor)),
    };
    let header = found.header;
    if header.log_id != successor.log_id {
        return Err(missing(Reason::ForeignLog));
    }
    // In a multi-group store, a truncated file is read as far as it goes.
    if header.salt != predecessor.salt || (!header.groups && found.len < predecessor.sealed_len) {
        return Err(missing(Reason::MissingSegment));
    }
    let identity = SegmentIdentity::of(&header, (predecessor.sealed_len, predecessor.last_seq));
    let here = |corruption: &GroupCorruption| corruption.segment == header.id;
    let corrupt_groups = successor.corrupt_groups.iter().filter(|(_, corruption)| here(corruption));
    let sealed = Arc::new(SealedSegment {
        fs: Arc::clone(fs),
        found,
        predecessor: *predecessor,
        identity,
        successor: successor.id,
        corrupt_groups: corrupt_groups.map(|(&number, &corruption)| (number, corruption)).collect(),
    });
    let indexed = if header.groups { sealed.group_indexes() } else { sealed.index(buf)? };
    let is_scanned = indexed.is_none();
    let SealedContents { end, logs, bad, missing_markers, corrupt_groups } =
        indexed.map_or_else(|| sealed.scanned(), Ok)?;
    let summaries = || logs.iter().map(|(number, (summary, _))| (*number, summary.clone()));
    let scanned = is_scanned.then(|| summaries().collect());
    let file = (Arc::clone(&sealed.found.file), path);
    let segment = Segment::new(header, file, end, sealed.found.len);
    segment.seal(predecessor.sealed_len, predecessor.last_seq);
    let segment = Arc::new(segment);
    Ok((ChainSegment { segment, identity, scanned, bad, missing_markers, corrupt_groups }, logs))
}

/// A sealed segment whose header matches the record in its successor.
struct SealedSegment {
    fs: Arc<dyn Fs>,
    found: SegmentFile,
    predecessor: Predecessor,
    identity: SegmentIdentity,
    successor: SegmentId,
    /// Groups whose corruption originates in this segment.
    corrupt_groups: CorruptGroups,
}

/// The result of reading a sealed segment or its index file.
struct SealedContents {
    /// One past the last entry of group 0 in older segments.
    end: Index,
    /// The segment's index for each group, starting with group 0.
    logs: Vec<(GroupNumber, IndexWithRows)>,
    bad: Vec<BadBatch>,
    missing_markers: Vec<MissingMarkers>,
    corrupt_groups: CorruptGroups,
}

impl LoadRows for SealedSegment {
    fn load(&self, number: GroupNumber, about: &RowsInfo) -> Result<Vec<IndexRow>> {
        if self.found.header.groups { self.rows_of(number, about) } else { self.rows() }
    }
}

impl SealedSegment {
    /// Reads the single-log index file. Returns `None` if it is unusable or the segment ends early.
    fn index(self: &Arc<Self>, buf: &mut Vec<u8>) -> Result<Option<SealedContents>> {
        let found = read_index_into(&*self.fs, self.identity.id, buf);
        let fits = |index: &VerifiedIndexFile<'_>| {
            index.identity == self.identity && self.is_complete(index.last_offset())
        };
        let Some(checked) = found.filter(fits) else { return Ok(None) };
        // A single log's segment consists almost entirely of payloads, so use its length.
        let rows = checked.entries().map(|entries| RowsInfo::of_log(entries, self.identity.end));
        let end = self.found.state(Some(self.identity.end))?.end();
        Ok(Some(SealedContents {
            end,
            logs: vec![(0, (checked.without_rows(), rows.map(|rows| self.lazy_rows(0, rows))))],
            bad: Vec::new(),
            missing_markers: Vec::new(),
            corrupt_groups: CorruptGroups::new(),
        }))
    }

    /// Like [`Self::index`], for a multi-group segment.
    fn group_indexes(self: &Arc<Self>) -> Option<SealedContents> {
        let prefix = read_prefix(&*self.fs, self.identity.id)?;
        let last = Some(prefix.last).filter(|&last| last > 0);
        if prefix.identity != self.identity || !self.is_complete(last) {
            return None;
        }
        let with_rows = |GroupListing { number, index: summary, rows }| {
            let has_rows = rows.first < rows.next;
            (number, (summary, has_rows.then(|| self.lazy_rows(number, rows))))
        };
        let is_ours = prefix.groups.first().is_some_and(|group| group.number == 0);
        // `end` is unused in a multi-group store.
        let (end, logs) = (0, prefix.groups.into_iter().map(with_rows).collect());
        let (bad, missing_markers, corrupt_groups) = (Vec::new(), Vec::new(), CorruptGroups::new());
        is_ours.then_some(SealedContents { end, logs, bad, missing_markers, corrupt_groups })
    }

    fn lazy_rows(self: &Arc<Self>, number: GroupNumber, rows: RowsInfo) -> Arc<LazyRows> {
        Arc::new(LazyRows::new(number, rows, Arc::clone(self) as Arc<dyn LoadRows>))
    }

    /// Builds the contents by scanning all batches.
    fn scanned(&self) -> Result<SealedContents> {
        let (outline, replayed) = self.scan()?;
        let group0 = std::iter::once((0, replayed.group0.active_index()));
        let all = group0.chain(replayed.segment_indexes());
        Ok(SealedContents {
            end: outline.group0.state.end(),
            logs: all.map(|(number, summary)| (number, (summary, None))).collect(),
            bad: outline.bad,
            missing_markers: outline.missing_markers,
            corrupt_groups: replayed
                .corrupt_groups
                .into_iter()
                .filter(|(_, h)| h.segment == self.identity.id)
                .collect(),
        })
    }

    /// Returns whether the batches reach the sealed length. If not, the caller scans the segment to
    /// find out what is missing.
    fn is_complete(&self, last: Option<u64>) -> bool {
        // Ignore I/O errors here. A later read of the same bytes reports them.
        !ends_early(&self.found, last.unwrap_or(BATCHES_OFFSET), &self.predecessor).unwrap_or(false)
    }

    /// Loads the rows of a single log from the index file, or from the segment if the index file
    /// has been deleted or corrupted since the open.
    fn rows(&self) -> Result<Vec<IndexRow>> {
        let mut buf = Vec::new();
        let indexed = read_index_into(&*self.fs, self.identity.id, &mut buf);
        let same = |found: &VerifiedIndexFile<'_>| {
            [self.identity, self.identity.damaged()].contains(&found.identity)
        };
        match indexed.filter(same) {
            Some(checked) => Ok(checked.rows()),
            None => self.scan().map(|(_, replayed)| replayed.group0.active_index().rows),
        }
    }

    /// Like [`Self::rows`], for one group of a multi-group store.
    fn rows_of(&self, number: GroupNumber, rows: &RowsInfo) -> Result<Vec<IndexRow>> {
        if let Some(rows) = read_rows(&*self.fs, self.identity.id, rows) {
            return Ok(rows);
        }
        let (_, replayed) = self.scan()?;
        Ok(replayed.get(number).map(|log| log.active_index().rows).unwrap_or_default())
    }

    /// Scans the segment up to its sealed length and replays it in isolation from older segments.
    fn scan(&self) -> Result<(SegmentOutline, ReplayState)> {
        let Self { found, predecessor, .. } = self;
        let SegmentFile { file, path, header, .. } = found;
        let mut outline = read_segment(found, Some(predecessor.sealed_len))?;
        let is_short = outline.ending.seq != predecessor.last_seq;
        if is_short && !header.groups {
            let evidence = Evidence::SealedEnd(predecessor.sealed_len);
            return Err(Error::corrupt(
                path,
                outline.ending.valid_end,
                Reason::MissingBatch,
                evidence,
            ));
        }
        if is_short || outline.lost.is_any() {
            self.mark_lost_groups(&mut outline, is_short);
        }
        let end = outline.group0.state.end();
        let isolated = Segment::new(*header, (Arc::clone(file), path.clone()), end, 0);
        let mut replayed =
            ReplayState::begin(&outline, IndexBuilders::of(&outline), Arc::new(isolated));
        for item in outline.batches.iter() {
            replayed.replay(&item, path)?;
        }
        Ok((outline, replayed))
    }

    /// Marks the groups that lost batches in this segment's gaps, using the last write sequence
    /// numbers in the successor's State.
    fn mark_lost_groups(&self, outline: &mut SegmentOutline, is_short: bool) {
        let (segment, end) = (self.identity.id, self.predecessor.sealed_len);
        if is_short {
            let (from, before) = (outline.ending.valid_end, Some(outline.ending.seq));
            outline.lost.gaps.push(LostRange { segment, from, to: end, prev_seq: before });
        }
        let mut attribution = outline.gap_attribution();
        if let Some(rows) = last_write_seqs(&*self.fs, self.successor) {
            attribution.begin_segment();
            rows.into_iter().for_each(|(number, last_write_seq)| {
                attribution.observe_row(number, last_write_seq)
            });
            attribution.end_state();
        }
        let of_gap = |(number, impact)| match impact {
            GapImpact::Unaffected => None,
            GapImpact::Affected(gap) | GapImpact::Unknown(gap) => {
                Some((number, GroupCorruption::of_gap(&gap)))
            }
        };
        let affected: Vec<_> = attribution.impacts().filter_map(of_gap).collect();
        let known = self.corrupt_groups.iter().map(|(&number, &corruption)| (number, corruption));
        outline.mark_corrupt(segment, affected.into_iter().chain(known));
    }
}
