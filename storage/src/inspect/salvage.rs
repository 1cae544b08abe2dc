//! Reads a directory that may be too damaged to open, and determines the status of each entry of
//! each group. A single log is read as a store whose only group is group 0.
//!
//! The segment chain is first walked from newest to oldest to find its segments, as `verify` does.
//! `replay` then feeds the segments from oldest to newest into one [`Ledger`] per group, continuing
//! past every gap. If a batch is unreadable, its effect is inferred from later data: the State of
//! the next segment, or the next entries.
//!
//! Repair runs this on both the damaged directory and the replica, and `live_entries` on a log that
//! has lost batches. It only reads, takes no lock and maps no file. Memory use grows with the
//! number of groups, segments, truncations and term changes, not with the number of entries.

mod group;
mod replay;
mod waiting;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

pub(crate) use self::group::SalvagedLog;
use crate::{
    batch::groups::{GroupNumber, SharedState},
    directory::{Inventory, list_files},
    entry::{EntryId, LogId},
    envelope::{Codec, Mode},
    error::{Error, Evidence, Reason, Result, unless_lost},
    fs::Fs,
    inspect::{
        ReadFailure,
        chain::{ChainScan, SegmentHeaders},
        envelopes::unlock,
        indexed_gaps,
        ledger::{Ledger, accept::accept_snapshot},
        overlay::Overlay,
        prefetch::ScanDepth,
    },
    layout::{SegmentId, SnapshotName},
    options::Options,
    segment::{
        file::SegmentFile,
        header::{Predecessor, SegmentHeader},
        segment_path,
        walk::WalkEvent,
    },
    snapshot::SnapshotReader,
};

/// Everything that could be read from a possibly damaged directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Salvage {
    pub(crate) log_id: LogId,
    pub(crate) codec: Codec,
    /// Oldest first, and never empty.
    pub(crate) segments: Vec<SalvagedSegment>,
    /// The live groups by number. Group 0 is always present.
    pub(crate) logs: BTreeMap<GroupNumber, SalvagedLog>,
    /// The state that belongs to no group.
    pub(crate) shared: SharedState,
    /// A newer segment than the last of `segments` existed, but is missing or unreadable.
    pub(crate) is_newest_lost: bool,
    /// Some lost batches cannot be attributed to a group, so an open refuses all groups.
    pub(crate) has_unattributed_gap: bool,
    /// The groups that batches or snapshot files name, but whose keys were lost in an unattributed
    /// gap. They are not in `logs`, although nothing shows that they were removed.
    pub(crate) keyless_groups: BTreeSet<GroupNumber>,
    /// The highest sequence number of a valid batch.
    pub(crate) last_seq: u64,
    /// The first read error, if any. Data that could not be read because of such an error may still
    /// be intact, so it must not be treated as lost.
    read_failure: Option<ReadFailure>,
}

/// A segment of the chain after it has been replayed.
#[derive(Clone, Debug)]
pub(crate) struct SalvagedSegment {
    pub(crate) header: SegmentHeader,
    /// The successor's record of this segment.
    pub(crate) sealed: Option<Predecessor>,
    /// The sealed length according to the successor or, if that is lost, the index file.
    pub(crate) sealed_len: Option<u64>,
    /// The segment has no damage and is consistent with the segments before it.
    pub(crate) is_intact: bool,
    /// An open would read the segment's index file instead of scanning the segment.
    pub(crate) has_trusted_index: bool,
    /// The offset at which its valid data ends.
    pub(crate) end: u64,
    /// The id of the last entry of group 0 at the end of this segment, if there is one.
    pub(crate) last: Option<EntryId>,
}

/// One group's log in a salvaged directory, with everything that is needed to read it.
#[derive(Clone, Copy)]
pub(crate) struct LogSource<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) store: &'a Salvage,
    pub(crate) log: &'a SalvagedLog,
}

/// Reads the directory `fs`. Returns `Ok(None)` if no segment has a readable header.
///
/// # Errors
/// `Io`; `Key` if the directory is encrypted and `options` lacks its master key. `Corrupt` if the
/// newest segment of an encrypted log is not encrypted.
pub(crate) fn salvage(
    fs: &dyn Fs,
    names: &Inventory,
    options: &Options,
) -> Result<Option<Salvage>> {
    let headers = SegmentHeaders::read(fs, names);
    let Some(newest) = headers.newest_valid() else { return Ok(None) };
    // A repair adopts the mode of the newest segment, and must never remove a log's encryption.
    let mut of_this_log = headers.valid.values().filter(|(it, _)| it.log_id == newest.log_id);
    if newest.mode() != Mode::Encrypted && of_this_log.any(|(it, _)| it.mode() == Mode::Encrypted) {
        let path = segment_path(fs, newest.id);
        return Err(Error::corrupt(&path, 0, Reason::MixedModes, Evidence::Chain));
    }
    let codec = unlock(fs, newest, options)?;
    let Some(mut store) = replay_chain(fs, headers, codec)? else { return Ok(None) };
    waiting::reassess(fs, names, &mut store)?;
    let newest = store.newest().header.id;
    let records_writers = store.newest().header.format.records_writers();
    for log in store.logs.values_mut() {
        if records_writers && log.hidden.vote {
            // A repair keeps these entries even if a newer term is lost. The group then has an
            // earlier state of its log, and reports `maybe_lost`.
            log.confirm_latest_term();
        }
        log.drop_invalid_slots(&store.codec, store.log_id, newest)?;
    }
    store.adopt_snapshot(fs, names)?;
    if records_writers && store.has_unattributed_gap {
        store.keyless_groups.extend(names.group_snapshots.keys().map(|(number, ..)| *number));
        store.keyless_groups.retain(|number| !store.logs.contains_key(number));
    } else {
        store.keyless_groups.clear();
    }
    for log in store.logs.values_mut() {
        log.restore_prev();
    }
    Ok(Some(store))
}

/// Returns the ledger of one group, or an empty one if no record of the group is readable. Decodes
/// nothing, and so needs no key.
///
/// # Errors
/// `Io`, `NewerFormat`, `NotALog`.
pub(super) fn read_ledger(fs: &dyn Fs, group: GroupNumber) -> Result<Ledger> {
    let log = read_store(fs, Codec::default())?.logs.remove(&group);
    Ok(log.map(|log| log.ledger).unwrap_or_default())
}

/// Replays the directory as it is, without the inferences that [`salvage`] adds for a repair. The
/// result has no segment and no log if no header is readable.
///
/// # Errors
/// `Io`, `NewerFormat`, `NotALog`.
pub(crate) fn read_store(fs: &dyn Fs, codec: Codec) -> Result<Salvage> {
    let headers = SegmentHeaders::read(fs, &list_files(fs)?);
    // A file that could not be read says nothing about the entries.
    let read_failure = headers.troubles.first().cloned();
    let store = replay_chain(fs, headers, codec)?;
    store.unwrap_or_else(|| Salvage { read_failure, ..Salvage::default() }).readable()
}

/// Replays the chain that ends with the newest usable segment, if there is one.
fn replay_chain(fs: &dyn Fs, mut headers: SegmentHeaders, codec: Codec) -> Result<Option<Salvage>> {
    if headers.valid.len() > 1
        && let Some(newest) = headers.valid.last_entry()
        && newest.get().0.format.lists_groups()
        && lacks_state(fs, *newest.key())?
    {
        // The newest segment no longer shows which groups exist; only its predecessor does. Treat
        // the newest segment as lost, as if both copies of its header were corrupt.
        newest.remove();
    }
    let Some((newest_header, _)) = headers.valid.values().next_back() else { return Ok(None) };
    let mut chain = ChainScan::walk(fs, &headers, ScanDepth::Quick, 1, &mut |_, _| {});
    let read_failure = headers.troubles.first().or(chain.troubles.first()).cloned();
    let mut store =
        Salvage { log_id: newest_header.log_id, codec, read_failure, ..Salvage::default() };
    store.is_newest_lost = newest_header.id != headers.newest;
    let blank = store.clone();
    replay::replay(fs, &mut store, &chain.segments)?;
    // No index file makes up for a lost segment, which stops the groups that need it.
    let is_linked = chain.segments.iter().skip(1).all(|scanned| scanned.sealed.is_some());
    if is_linked && store.should_consult_indexes() {
        let mut has_news = false;
        for (scanned, replayed) in chain.segments.iter_mut().rev().zip(&store.segments) {
            if !replayed.is_intact && scanned.indexed_losses.is_none() {
                scanned.indexed_losses = indexed_gaps::losses(fs, scanned)?;
                has_news |= scanned.indexed_losses.is_some();
            }
        }
        if has_news {
            store = blank;
            replay::replay(fs, &mut store, &chain.segments)?;
        }
    }
    Ok(Some(store))
}

/// Returns whether a multi-group segment has lost both the end of its State and its first marker.
fn lacks_state(fs: &dyn Fs, id: SegmentId) -> Result<bool> {
    let (_, found) = SegmentFile::open(fs, id)?.walk(None, true, |event| match event {
        WalkEvent::State(_, state) if state.shared.is_some() => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    })?;
    // The end of the State and a marker both record the next group number, which is at least 1. A
    // value of 0 therefore means that neither was read.
    Ok(found.shared.next_group == 0)
}

impl Salvage {
    /// Returns `self` if no read error occurred.
    ///
    /// # Errors
    /// `Io`, `NewerFormat`.
    pub(crate) fn readable(self) -> Result<Self> {
        match self.read_failure {
            None => Ok(self),
            Some(ReadFailure::Io { file, message }) => {
                Err(Error::io("read", file, std::io::Error::other(message)))
            }
            Some(ReadFailure::NewerFormat { file: path, found, supported }) => {
                Err(Error::NewerFormat { path, found, supported })
            }
        }
    }

    /// Returns whether entries are in doubt that an open may serve through an index file. An open
    /// that finds a group corrupt rebuilds such a file from the damaged segment, so the newest
    /// segment must show that this has not happened.
    fn should_consult_indexes(&self) -> bool {
        !self.is_newest_lost
            && self.logs.values().all(|log| log.corruption.is_none())
            && self.logs.values().any(|log| log.ledger.is_uncertain())
    }

    /// Returns the newest readable segment.
    pub(crate) fn newest(&self) -> &SalvagedSegment {
        self.segments.last().expect("a salvage starts from a readable segment")
    }

    pub(crate) fn segment(&self, id: SegmentId) -> Option<&SalvagedSegment> {
        self.segments.iter().find(|segment| segment.header.id == id)
    }

    pub(crate) fn group0(&self) -> &SalvagedLog {
        &self.logs[&0]
    }

    /// Returns the log of the group with this key, or that of group 0 for `None`.
    pub(crate) fn find<'a>(&'a self, fs: &'a dyn Fs, key: Option<u64>) -> Option<LogSource<'a>> {
        let log = self.logs.values().find(|log| log.key == key)?;
        Some(LogSource { fs, store: self, log })
    }

    /// If the State that named the snapshot of a single log is lost, marks the newest intact
    /// snapshot that leaves no gap before the first entry, and trims the entries that it covers.
    /// This precedes planning, so that lost entries that the snapshot covers are neither requested
    /// from peers nor reported as a loss. Planning restores other lost marks without a trim.
    ///
    /// A snapshot file can exist without ever having been marked, so one that the log contradicts
    /// is ignored. Accepting it would drop the entries after it.
    fn adopt_snapshot(&mut self, fs: &dyn Fs, names: &Inventory) -> Result<()> {
        let log = self.group0();
        let state = &log.ledger.state;
        let is_mark_known = state.mark.is_some() || (log.has_state && !log.slots_doubtful);
        if !log.is_stateless || is_mark_known || state.first <= 1 {
            return Ok(());
        }
        let source = LogSource { fs, store: self, log };
        for (&(index, term), _) in names.snapshots.range((state.first - 1, 0)..).rev() {
            let mark = source.intact_snapshot(EntryId::new(index, term))?.map(|it| it.mark());
            if let Some(mark) = mark.filter(|mark| log.ledger.may_have_held(mark.id)) {
                let log = self.logs.get_mut(&0).expect("group 0 always exists");
                accept_snapshot(&mut log.ledger, mark);
                break;
            }
        }
        Ok(())
    }
}

impl LogSource<'_> {
    /// Returns the id that the group's snapshot files carry.
    pub(crate) fn log_id(&self) -> LogId {
        self.store.log_id.of_group(self.log.number)
    }

    /// Opens a segment in which the ledger locates entries. Also returns its sealed length.
    pub(crate) fn open_segment(&self, id: SegmentId) -> Result<(SegmentFile, Option<u64>)> {
        let (file, sealed_len) = match &self.log.preserved {
            None => {
                let sealed_len = self.store.segment(id).and_then(|segment| segment.sealed_len);
                (SegmentFile::open(self.fs, id)?, sealed_len)
            }
            Some(preserved) => {
                let fs = Overlay { fs: self.fs, files: &preserved.files };
                (SegmentFile::open(&fs, id)?, preserved.sealed_lens.get(&id).copied())
            }
        };
        Ok((file.zero_extended(sealed_len), sealed_len))
    }

    pub(crate) fn snapshot_name(&self, id: EntryId) -> String {
        SnapshotName::new(self.log.number, id).file_name()
    }

    pub(crate) fn open_snapshot(&self, id: EntryId) -> Result<SnapshotReader> {
        let mut reader = SnapshotReader::open(self.fs, self.log_id(), &self.snapshot_name(id))?;
        reader.unlock(&self.store.codec).map(|()| reader)
    }

    /// Opens a snapshot if its file exists and all of its checksums match.
    pub(crate) fn intact_snapshot(&self, id: EntryId) -> Result<Option<SnapshotReader>> {
        unless_lost(self.open_snapshot(id).and_then(|mut reader| reader.verify().map(|()| reader)))
    }
}
