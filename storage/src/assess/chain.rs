//! Walks the segment chain backwards, following the predecessor recorded in each segment header.
//!
//! An open (`open::sealed`) and `discover` both drive a [`ChainWalk`], so they classify every segment
//! file in the same way:
//!
//! | Class | Rule |
//! |---|---|
//! | Part of the log | The walk reaches it, and it is the file that its successor names |
//! | Lost | The walk reaches its name, but the file is missing, unreadable or another file |
//! | Foreign | It has the id of another log. An open refuses the directory |
//! | Obsolete | The walk does not reach it. An open deletes it |
//!
//! The caller reads each segment, because the two need different things from it.
//! After a lost segment, an open continues only where an index file records a sealed length.
//! An assessment also reads the segments in between, so that a repair can salvage their entries.
//!
//! An error that says nothing about a file, such as a lack of descriptors, fails the open.
//!
//! INVARIANT: segment ids decrease strictly along a walk, so it ends whatever the headers contain.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use crate::{
    batch::groups::{GroupNumber, SharedState},
    entry::{Index, LogId},
    envelope::Mode,
    error::{Reason, Result, unless_lost},
    fs::Fs,
    group::{index::load::read_sealed_end, retention::needs_older},
    layout::SegmentId,
    segment::{
        file::SegmentFile,
        header::{Predecessor, SegmentHeader},
        walk::{WalkChecks, WalkEvent},
    },
};

/// A position in the segment chain, and the rules for moving to older segments.
pub(crate) struct ChainWalk<'a> {
    fs: &'a dyn Fs,
    /// The segment files in the directory, with their lengths.
    files: &'a BTreeMap<SegmentId, u64>,
    log_id: LogId,
    mode: Mode,
    /// The oldest segment that recovery needs, if the format records it.
    oldest: Option<SegmentId>,
    /// The first index of group 0, or `None` if damage made it unreadable. Used if there is no
    /// `oldest`.
    first: Option<Index>,
}

/// The reference from a segment to its predecessor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) successor: SegmentId,
    pub(crate) record: Predecessor,
}

/// What a segment shows about the entries of group 0 in older segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OlderEntries {
    /// One past the last index of those entries, or 0 if there are none.
    pub(crate) end: Index,
    /// The lowest index from which the segment truncates the log.
    pub(crate) lowest_truncation: Option<Index>,
}

/// The consequences of a lost segment.
pub(crate) struct ChainBreak {
    /// The groups that wrote to the part of the log that recovery cannot reach.
    pub(crate) writers: Writers,
    /// The link at which recovery continues, if it needs an older segment and can trust one.
    pub(crate) resume: Option<Link>,
}

/// The groups that wrote a range of batches. `None` if they are unknown, so any group may have.
#[derive(Clone, Debug)]
pub(crate) struct Writers(Option<BTreeSet<GroupNumber>>);

impl<'a> ChainWalk<'a> {
    /// Prepares a walk from `newest`. `shared` and `first` are the values at that segment's end.
    pub(crate) fn new(
        fs: &'a dyn Fs,
        files: &'a BTreeMap<SegmentId, u64>,
        newest: &SegmentHeader,
        shared: SharedState,
        first: Option<Index>,
    ) -> Self {
        let oldest = newest.recorded(shared).map(|shared| shared.oldest_segment);
        Self { fs, files, log_id: newest.log_id, mode: newest.mode(), oldest, first }
    }

    /// Returns the link to follow from a segment, or `None` if the log needs no older one. `older`
    /// is `None` if damage made that information unreadable.
    pub(crate) fn next(&self, header: &SegmentHeader, older: Option<OlderEntries>) -> Option<Link> {
        let link = Link { successor: header.id, record: header.predecessor? };
        self.needs_before(header.id, older).then_some(link)
    }

    fn needs_before(&self, id: SegmentId, older: Option<OlderEntries>) -> bool {
        match (self.oldest, self.first.zip(older)) {
            (Some(oldest), _) => id > oldest,
            (None, Some((first, older))) => needs_older(older.end, first, older.lowest_truncation),
            (None, None) => true,
        }
    }

    /// Checks that `found` is the header of the segment that `link` names.
    pub(crate) fn check(&self, link: &Link, found: &SegmentHeader) -> Result<(), Reason> {
        if found.log_id != self.log_id {
            Err(Reason::ForeignLog)
        } else if found.mode() != self.mode {
            Err(Reason::MixedModes)
        } else if found.salt != link.record.salt || found.id >= link.successor {
            Err(Reason::MissingSegment)
        } else {
            Ok(())
        }
    }

    /// Steps over the lost segment that `link` names.
    pub(crate) fn skip(&self, link: &Link) -> Result<ChainBreak> {
        // If only the contents are damaged, the header still names the predecessor.
        let header = self.header(link.record.id)?.filter(|found| self.check(link, found).is_ok());
        let before = match header {
            Some(header) => header.predecessor,
            None => self.indexed_before(link)?,
        };
        let writers = match before {
            Some(before) => Writers::after(self.fs, before.last_seq, link)?,
            None => Writers::UNKNOWN,
        };
        let resume = before.map(|record| Link { successor: link.lost_id(), record });
        debug_assert!(
            resume.is_none_or(
                |next| next.successor < link.successor || next.lost_id() < link.lost_id()
            ),
            "the walk makes no progress from {link:?} to {resume:?}"
        );
        // If the older segments are obsolete, the walk ends here.
        let resume = resume.filter(|_| self.needs_before(link.lost_id(), None));
        Ok(ChainBreak { writers, resume })
    }

    /// Returns the sealed end of the newest segment before the lost one whose index file has it.
    fn indexed_before(&self, link: &Link) -> Result<Option<Predecessor>> {
        for (&id, _) in self.files.range(..link.lost_id()).rev() {
            if let Some(header) = self.header(id)?.filter(|found| found.log_id == self.log_id)
                && let Some(sealed) = read_sealed_end(self.fs, &header)?
                && sealed.id == id
                && let Some(sealed) = self.with_last_seq(sealed)?
            {
                return Ok(Some(sealed));
            }
        }
        Ok(None)
    }

    /// An index file with the damage flag has no last sequence number, so this scans its segment.
    /// Returns `None` if damage hides the last batch.
    fn with_last_seq(&self, sealed: Predecessor) -> Result<Option<Predecessor>> {
        if sealed.last_seq > 0 {
            return Ok(Some(sealed));
        }
        let scan = |file: SegmentFile| {
            file.walk(Some(sealed.sealed_len), WalkChecks::Basic, |_| ControlFlow::Continue(()))
        };
        let scanned = unless_lost(SegmentFile::open(self.fs, sealed.id).and_then(scan))?;
        let end = scanned.map(|(end, _)| end).filter(|end| end.valid_end == sealed.sealed_len);
        Ok(end.map(|end| Predecessor { last_seq: end.seq, ..sealed }))
    }

    /// Returns whether the log needs a segment before the lost one, and `found` may be one, whether
    /// or not its sealed length is known.
    pub(crate) fn may_precede(&self, link: &Link, found: &SegmentHeader) -> bool {
        let lost = link.lost_id();
        found.id < lost && found.log_id == self.log_id && self.needs_before(lost, None)
    }

    /// Returns the segments of other logs among the files that are not in `chain`, oldest first. If
    /// at least half of all files belong to other logs, the newest segment is probably the
    /// misplaced file, so it is added at the front of the list.
    pub(crate) fn foreign(&self, chain: &BTreeSet<SegmentId>) -> Result<Vec<SegmentId>> {
        let mut foreign = Vec::new();
        for &id in self.files.keys().filter(|id| !chain.contains(id)) {
            if self.header(id)?.is_some_and(|found| found.log_id != self.log_id) {
                foreign.push(id);
            }
        }
        if 2 * foreign.len() >= self.files.len()
            && let Some(&newest) = chain.last()
        {
            foreign.insert(0, newest);
        }
        Ok(foreign)
    }

    /// A media error may pass, so the open must retry before it deletes the file as obsolete.
    fn header(&self, id: SegmentId) -> Result<Option<SegmentHeader>> {
        match SegmentFile::open(self.fs, id) {
            Err(e) if e.is_unreadable() => Err(e),
            opened => unless_lost(opened.map(|file| file.header)),
        }
    }
}

impl Link {
    /// Returns the id below which a walk continues if the predecessor is lost.
    pub(super) fn lost_id(&self) -> SegmentId {
        self.record.id.min(self.successor)
    }
}

impl Writers {
    pub(crate) const UNKNOWN: Self = Self(None);

    /// Returns the groups that wrote after batch `seq` and before the successor in `link` began.
    pub(crate) fn after(fs: &dyn Fs, seq: u64, link: &Link) -> Result<Self> {
        let Some(rows) = last_write_seqs(fs, link.successor)? else { return Ok(Self::UNKNOWN) };
        Ok(Self::of(rows.into_iter().filter(|(_, last)| *last > seq).map(|(number, _)| number)))
    }

    pub(crate) fn of(groups: impl IntoIterator<Item = GroupNumber>) -> Self {
        Self(Some(groups.into_iter().collect()))
    }

    /// Adds further groups.
    pub(crate) fn and(self, groups: impl IntoIterator<Item = GroupNumber>) -> Self {
        self.0.map_or(Self::UNKNOWN, |known| Self::of(known.into_iter().chain(groups)))
    }

    pub(crate) const fn known(&self) -> Option<&BTreeSet<GroupNumber>> {
        self.0.as_ref()
    }

    pub(crate) const fn are_known(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn may_include(&self, number: GroupNumber) -> bool {
        self.0.as_ref().is_none_or(|writers| writers.contains(&number))
    }
}

/// Returns where to stop reading a segment whose successor is lost, or `None` for its last batch.
///
/// The successor had the copies of any batches after the sealed length, so the originals count again.
/// The last one may be a failed write whose ids were reused, unless a marker proves it durable.
pub(super) fn end_without_successor(
    fs: &dyn Fs,
    header: &SegmentHeader,
) -> Result<Option<Predecessor>> {
    let SegmentHeader { id, salt, initial_synced_len, .. } = *header;
    let (mut end, mut last_offset, mut is_damaged) = (None, 0, false);
    SegmentFile::open(fs, id)?.walk(None, WalkChecks::Basic, |event| {
        match event {
            WalkEvent::Batch(at, ..) if at.header.is_marker() => {
                end.take_if(|it: &mut Predecessor| at.header.durable > it.last_seq);
            }
            WalkEvent::Batch(at, ..) if at.offset >= initial_synced_len => {
                let last_seq = at.header.seq.saturating_sub(1);
                end = Some(Predecessor { id, salt, sealed_len: at.offset, last_seq });
                last_offset = at.offset;
            }
            WalkEvent::BadBody(_) | WalkEvent::Gap(_) => (end, is_damaged) = (None, true),
            _ => {}
        }
        ControlFlow::Continue(())
    })?;
    let sealed = read_sealed_end(fs, header)?;
    Ok(sealed.filter(|sealed| is_damaged || last_offset < sealed.sealed_len).or(end))
}

/// Returns each group's last write sequence number as of the start of a segment, or `None` if any
/// row of the segment's State is lost.
pub(super) fn last_write_seqs(
    fs: &dyn Fs,
    id: SegmentId,
) -> Result<Option<BTreeMap<GroupNumber, u64>>> {
    let Some(file) = unless_lost(SegmentFile::open(fs, id))? else { return Ok(None) };
    let mut rows = BTreeMap::new();
    let mut is_complete = false;
    let read = file.walk(None, WalkChecks::Basic, |event| {
        let state = match event {
            WalkEvent::State(_, state) => state,
            WalkEvent::BadBody(bad) if bad.at.state => return ControlFlow::Continue(()),
            _ => return ControlFlow::Break(()),
        };
        rows.extend(state.rows.iter().map(|row| (row.number, row.last_write_seq)));
        is_complete = state.is_last_batch();
        if is_complete { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    // The rows that were not read could belong to any group.
    Ok((unless_lost(read)?.is_some() && is_complete).then_some(rows))
}
