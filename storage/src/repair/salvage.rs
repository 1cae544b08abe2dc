//! Extends the [`Assessment`] of a directory with what only a repair may assume.
//!
//! An open trusts nothing that it cannot read. A repair may also use the files that were preserved
//! for a corrupt group, and a snapshot whose mark is lost. It runs this on both the damaged
//! directory and the replica. Only reads.

mod waiting;

pub(crate) use crate::assess::entries::LogSource;
use crate::{
    assess::{AssessedLog, Assessment, Depth, Request, headers::SegmentHeaders},
    batch::{Class, SnapshotMark, change::Change, state::LogState},
    clients::{losses::RECOVERY_SLOT, openraft::OpenraftSlots},
    directory::{Inventory, list_files},
    entry::{EntryId, Index, LogId},
    envelope::{Codec, Mode},
    error::{Error, Evidence, Reason, Result, unless_lost},
    fs::Fs,
    inspect::envelopes::unlock,
    layout::{SegmentId, SnapshotName},
    options::Options,
    segment::{header::BATCHES_OFFSET, segment_path},
    snapshot::{
        SnapshotReader,
        continuity::{Continuation, leaves_gap},
    },
};

/// Reads the directory `fs`. Returns `Ok(None)` if no segment has a readable header.
///
/// # Errors
/// As [`extend`]; `Key` if the directory is encrypted and `options` lacks its master key.
pub(crate) fn salvage(
    fs: &dyn Fs,
    names: &Inventory,
    options: &Options,
) -> Result<Option<Assessment>> {
    let headers = SegmentHeaders::read(fs, names);
    let Some(newest) = headers.newest_valid() else { return Ok(None) };
    check_mode(fs, &headers)?;
    let codec = unlock(fs, newest, options)?;
    let request = Request::new(fs, names, &codec, Depth::Entries);
    extend(fs, names, request.run_with(headers, &mut |_, _| {}))
}

/// Turns a full assessment of `fs` into the result of [`salvage`].
///
/// # Errors
/// `Io`; `Corrupt` if the newest segment of an encrypted log is not encrypted.
pub(crate) fn extend(
    fs: &dyn Fs,
    names: &Inventory,
    mut store: Assessment,
) -> Result<Option<Assessment>> {
    let Some(newest) = store.segments.last().map(|segment| segment.header) else { return Ok(None) };
    check_mode(fs, &store.headers)?;
    if store.segments.iter().any(|segment| segment.counts.is_none()) {
        // A read error interrupted the replay.
        store.troubles.check()?;
    }
    waiting::reassess(fs, names, &mut store)?;
    let records_writers = newest.format.records_writers();
    for log in store.logs.values_mut() {
        if records_writers && log.hidden.vote {
            // A repair keeps these entries even if a newer term is lost. The group then has an
            // earlier state of its log, and reports `maybe_lost`.
            log.confirm_latest_leader();
        }
        log.drop_invalid_slots(&store.codec, store.log_id, newest.id);
        log.apply_committed_slot(&store.codec, store.log_id);
    }
    store.adopt_snapshot(fs, names)?;
    if store.may_hide_groups() {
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

/// A repair adopts the mode of the newest segment, and must never remove a log's encryption.
fn check_mode(fs: &dyn Fs, headers: &SegmentHeaders) -> Result<()> {
    let Some(newest) = headers.newest_valid() else { return Ok(()) };
    let mut of_this_log = headers.valid.values().filter(|(it, _)| it.log_id == newest.log_id);
    if newest.mode() != Mode::Encrypted && of_this_log.any(|(it, _)| it.mode() == Mode::Encrypted) {
        let path = segment_path(fs, newest.id);
        return Err(Error::corrupt(&path, 0, Reason::MixedModes, Evidence::Chain));
    }
    Ok(())
}

/// Assesses the directory as it is, without the additions of [`salvage`].
///
/// # Errors
/// `Io`, `NewerFormat`, `NotALog`.
pub(crate) fn read_store(fs: &dyn Fs, codec: &Codec) -> Result<Assessment> {
    Request::new(fs, &list_files(fs)?, codec, Depth::Entries).run().readable()
}

impl Assessment {
    /// Returns `self` if no read error occurred.
    ///
    /// # Errors
    /// `Io`, `NewerFormat`.
    pub(crate) fn readable(self) -> Result<Self> {
        self.troubles.check().map(|()| self)
    }

    /// Returns whether the damage may have destroyed every record of a group. The first group is
    /// added in a new segment, so the one before it still has the format of a single log.
    pub(crate) fn may_hide_groups(&self) -> bool {
        let lists_groups = self.newest().header.format.lists_groups();
        self.is_newest_lost || (lists_groups && self.has_unattributed_gap)
    }

    /// Returns whether `log` cannot be opened.
    pub(super) fn is_corrupt(&self, log: &AssessedLog) -> bool {
        log.corruption().is_some() || self.newly_corrupt.contains_key(&log.number)
    }

    /// Returns whether `log` may have lost more than payloads.
    pub(super) fn is_broken(&self, log: &AssessedLog) -> bool {
        self.is_corrupt(log) || log.ledger.has_missing() || log.ledger.is_uncertain()
    }

    /// Returns the log of the group with this key, or that of group 0 for `None`.
    pub(crate) fn find<'a>(&'a self, fs: &'a dyn Fs, key: Option<u64>) -> Option<LogSource<'a>> {
        let log = self.logs.values().find(|log| log.key == key)?;
        Some(LogSource::new(fs, self, log))
    }

    /// If the State that named the snapshot of a single log is lost, marks the newest intact
    /// snapshot that leaves no gap before the first entry, and trims the entries that it covers.
    /// This precedes planning, so that lost entries that the snapshot covers are neither requested
    /// from peers nor reported as a loss. Planning restores other lost marks without a trim.
    ///
    /// A snapshot file can exist without ever having been marked, so one that the log contradicts
    /// is ignored. Accepting it would drop the entries after it. If that cannot be told without a
    /// replica, the planning decides.
    fn adopt_snapshot(&mut self, fs: &dyn Fs, names: &Inventory) -> Result<()> {
        let log = self.group0();
        let state = &log.ledger.state;
        let is_mark_known = state.mark.is_some() || (log.has_state() && !log.slots_doubtful);
        if !log.is_stateless() || is_mark_known || state.first <= 1 {
            return Ok(());
        }
        let source = LogSource::new(fs, self, log);
        if let Some(mark) = source.covering_snapshot(names, |id| !log.may_contradict(id))? {
            let log = self.logs.get_mut(&0).expect("group 0 always exists");
            log.ledger.accept_snapshot(mark);
        }
        Ok(())
    }
}

impl AssessedLog {
    /// Returns whether the log's entry at the end of the snapshot `id` may be, or may have been,
    /// that of a deposed leader although no id shows it.
    pub(super) fn may_contradict(&self, id: EntryId) -> bool {
        let first = self.ledger.state.first;
        if self.has_committed(id.index) {
            return false;
        }
        if id.index >= first {
            return id.term == 0;
        }
        // A trimmed entry was committed, but a lost one need not have been.
        let may_be_lost = id.index + 1 == first && self.may_lack_first_entries;
        may_be_lost && self.ledger.continuation(id) != Continuation::Shown
    }

    /// Returns whether the log itself shows that its entries after the snapshot `id`, if any,
    /// continue that. Any two committed entries belong to one history.
    pub(super) fn is_shown_to_continue(&self, id: EntryId) -> bool {
        self.ledger.continuation(id) == Continuation::Shown
            || self.ledger.anchor(id.index).is_some_and(|next| self.has_committed(next.index))
    }

    /// Returns whether the log follows the snapshot `id`, but not its marked one. Earlier releases
    /// let a late snapshot replace the mark of a newer one.
    pub(super) fn is_gap_closed_by(&self, id: EntryId) -> bool {
        let LogState { first, next, mark, .. } = self.ledger.state;
        mark.is_some_and(|mark| leaves_gap(mark.id, first))
            && self.ledger.start(first).follows(id)
            && (id.index < first || id.index < next && self.has_committed(id.index))
    }

    /// Returns whether the commit index or the marked snapshot shows `index` as committed.
    pub(super) fn has_committed_or_marked(&self, index: Index) -> bool {
        let mark = self.ledger.state.mark;
        self.has_committed(index) || mark.is_some_and(|mark| index <= mark.id.index)
    }

    /// Drops the slots whose values fail authentication. `store_id` is the id of the directory.
    /// The group then counts as corrupt in the segment `newest`.
    fn drop_invalid_slots(&mut self, codec: &Codec, store_id: LogId, newest: SegmentId) {
        let log_id = store_id.of_group(self.number);
        let slots = self.ledger.state.slots.clone();
        for (key, slot) in slots.iter().filter(|(key, s)| s.decode(codec, log_id, **key).is_err()) {
            self.ledger.state.slots.remove(key);
            self.hidden.any = true;
            // A `Promise` slot may hold the application's vote, and either a record that it was lost.
            self.hidden.vote |= slot.class == Class::Promise || *key == RECOVERY_SLOT;
            self.lose_slot(newest, BATCHES_OFFSET, slot.class);
        }
    }

    /// Returns `None` unless this is a log of the openraft adapter.
    pub(super) fn openraft_slots(&self, codec: &Codec, store_id: LogId) -> Option<OpenraftSlots> {
        openraft_slots(&self.ledger.state, codec, store_id.of_group(self.number))
    }

    /// Uses the openraft adapter's committed id in place of the commit index that its log lacks. The
    /// slot outlives an entry that an earlier repair has dropped, so the log must not contradict it.
    fn apply_committed_slot(&mut self, codec: &Codec, store_id: LogId) {
        // The latest id may be that of a lost entry, which confirms nothing.
        let before_gap = self.ledger.slots_before_gap();
        if let Some(slot) = before_gap.and_then(|slots| slots.get(&OpenraftSlots::COMMITTED)) {
            let mut earlier = self.ledger.state.clone();
            earlier.set_slot(OpenraftSlots::COMMITTED, slot.clone());
            let slots = openraft_slots(&earlier, codec, store_id.of_group(self.number));
            if let Some(id) = slots.and_then(|slots| slots.committed) {
                self.ledger.confirm_through(id);
            }
        }
        let committed = self.openraft_slots(codec, store_id).and_then(|slots| slots.committed);
        if let Some(id) = committed.filter(|id| self.ledger.may_have_held(*id)) {
            self.ledger.confirm_through(id);
            self.commit_in_slot = Some(id);
            self.commit_seen = self.commit_seen.max(id.index);
            // openraft's logs start with entry 0, and a purge would have recorded its id.
            let LogState { first, prev, .. } = self.ledger.state;
            if self.ledger.may_lack_reset && first == 1 && prev.is_none() && id.term > 0 {
                self.ledger.lower_start_to(0);
            }
        }
    }

    /// Restores `prev`, the id of the entry before the first, if the State that recorded it is
    /// lost. If the snapshot covers the first entry, that entry is trimmed and becomes `prev`.
    pub(super) fn restore_prev(&mut self) {
        let LogState { first, prev, mark, .. } = self.ledger.state;
        // There is nothing to restore if no entry precedes the first, or if its id has survived.
        let Some(mark) = mark.filter(|_| first > 1 && prev.is_none()) else { return };
        if mark.id.index == first - 1 {
            self.ledger.state.prev = Some(mark.id);
        } else if mark.id.index >= first
            && let Some(id) = self.ledger.certain_id(first)
        {
            self.ledger.edit(&[Change::Trim(first + 1, Some(id))]);
        }
    }
}

fn openraft_slots(state: &LogState, codec: &Codec, log_id: LogId) -> Option<OpenraftSlots> {
    OpenraftSlots::detect(state.hard_state, |key| {
        let slot = state.slots.get(&key)?;
        Some((slot.class, slot.decode(codec, log_id, key).ok()?))
    })
}

/// A log under repair, and the same group in a replica.
#[derive(Clone, Copy)]
pub(super) struct LogPair<'a> {
    pub(super) local: LogSource<'a>,
    pub(super) replica: LogSource<'a>,
}

impl LogSource<'_> {
    pub(crate) fn open_snapshot(&self, id: EntryId) -> Result<SnapshotReader> {
        let name = SnapshotName::new(self.log.number, id).file_name();
        let mut reader = SnapshotReader::open(self.fs, self.log_id(), &name)?;
        reader.unlock(&self.store.codec).map(|()| reader)
    }

    /// Returns the newest intact snapshot of a single log that leaves no gap before the first entry,
    /// whose last entry the log may have held, and that `is_wanted`.
    pub(super) fn covering_snapshot(
        &self,
        names: &Inventory,
        is_wanted: impl Fn(EntryId) -> bool,
    ) -> Result<Option<SnapshotMark>> {
        let ledger = &self.log.ledger;
        let named = names.snapshots.keys().rev().map(|&(index, term)| EntryId::new(index, term));
        for id in named.filter(|id| !leaves_gap(*id, ledger.state.first)) {
            let mark = self.intact_snapshot(id)?.map(|reader| reader.mark());
            if mark.is_some_and(|mark| ledger.may_have_held(mark.id) && is_wanted(mark.id)) {
                return Ok(mark);
            }
        }
        Ok(None)
    }

    /// Opens a snapshot if its file exists and all of its checksums match.
    pub(crate) fn intact_snapshot(&self, id: EntryId) -> Result<Option<SnapshotReader>> {
        unless_lost(self.open_snapshot(id).and_then(|mut reader| reader.verify().map(|()| reader)))
    }
}
