//! Repair from peers, for a log that fails to open because damage has destroyed entries.
//!
//! A starting node calls [`Log::examine`], which returns a [`DamagedLog`] if the log is damaged.
//! The node requests [`DamagedLog::missing`] from its peers and passes the replies to
//! [`DamagedLog::stage`], which stores them in a *staging log*. [`DamagedLog::repair`] then runs a
//! normal repair with the staging log as the replica. The staging log has its own directory and
//! survives restarts, so a node makes progress even if it restarts often.
//!
//! The *anchor* is the first trusted local entry after a range of missing entries. A peer that
//! holds the anchor also holds the missing entries; see `peer_entries`.
//!
//! INVARIANT: the damaged log is not modified before `repair`, whose only commit point is a rename.
//! An interrupted `repair` is planned again, with the same result.
//!
//! INVARIANT: hard state is never taken from a peer or guessed. If a vote may have been lost, the
//! log is not repaired.

mod staging;

use std::{any::Any, fmt, path::Path, sync::Arc};

use bytes::Bytes;

use self::staging::delete_staging_log;
use crate::{
    Batch,
    assess::{Assessment, ledger::Ledger},
    directory::{self, Inventory, list_files},
    entry::{Entry, EntryId, Index, LogId},
    error::{Error, InvalidBatch, Result, unless_lost},
    fs::{Fs, disk::DiskFs},
    hard_state::HardState,
    layout::{PEER_REPAIR_DIR, SegmentId},
    log::Log,
    open::report::RecoveryReport,
    options::{OnDamage, Options},
    read::LogReader,
    repair::{
        ApplyOptions, Refusal, RepairError, RepairOptions, RepairRequest,
        apply::execute,
        opened::open_log,
        peer_entries::{MissingData, depends_on_termless_id, next_want},
        reader::reader,
        retry_reads,
        salvage::{LogSource, salvage},
    },
    snapshot::{
        SnapshotOffer, SnapshotReceiver, SnapshotStore,
        continuity::{KnownId, leaves_gap},
    },
};

/// The result of [`Log::examine`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Examined {
    /// The log was opened.
    Open(Log, Box<RecoveryReport>),
    /// The log is damaged and must be repaired from peers before it can be opened.
    Patient(Box<DamagedLog>),
}

/// A damaged log that awaits repair from peers. It is locked and has not been modified.
///
/// Call [`DamagedLog::missing`] and supply the requested data until it returns `None`, then call
/// [`DamagedLog::repair`]. See [`Log::examine`].
pub struct DamagedLog {
    /// The log's directory, as the caller supplied it.
    disk: Arc<dyn Fs>,
    /// The same directory, with unreadable sectors treated as corrupt.
    fs: Arc<dyn Fs>,
    /// The directory of the staging log.
    staging: Arc<dyn Fs>,
    options: Options,
    lock: Box<dyn Any + Send + Sync>,
    /// The error with which the open failed.
    why: Error,
    /// The highest id of any segment or index file.
    newest: SegmentId,
    /// The damaged log as it is on disk.
    salvaged: Assessment,
    /// The salvaged ledger, updated with the entries received from peers.
    ledger: Ledger,
    /// The staging log, which is created when the first reply arrives.
    staged: Option<Log>,
    /// The log needs a snapshot that is missing or corrupt.
    needs_snapshot: bool,
    /// The entry that the cluster committed in place of the anchor, if any.
    committed: Option<EntryId>,
}

/// # Opening a damaged log
impl Log {
    /// Opens the log or, if it is damaged, returns a [`DamagedLog`] that repairs it from peers.
    ///
    /// Corrupt payloads of individual entries do not prevent opening; [`Log::faulty_entries`] lists
    /// them. Neither does a missing snapshot; see [`RecoveryReport::lost_snapshot`].
    ///
    /// Data from peers is staged in the log's `healing` subdirectory until the repair completes.
    /// It has the log's mode and master keys.
    ///
    /// A multi-group directory that fails to open cannot be repaired this way, and neither can
    /// lost entries of term 0, because their ids identify no leader. Repair those from a
    /// peer's directory with `wal-tool repair DIR --from-replica OTHER`, or call
    /// [`repair::apply`](crate::repair::apply()) with [`RepairOptions::replica`].
    ///
    /// # Errors
    /// `NotALog`, `Locked`, `NewerFormat`, `Key`, `Io`, `Full`. `Corrupt` if no segment header is
    /// readable, or if the log fails to open and peers cannot repair it.
    pub fn examine(dir: impl AsRef<Path>, options: Options) -> Result<Examined> {
        // It is created later, when the process may have another working directory.
        let staging = dir.as_ref().join(PEER_REPAIR_DIR);
        let staging = DiskFs::new(std::path::absolute(&staging).unwrap_or(staging));
        Self::examine_on(Arc::new(DiskFs::new(dir.as_ref())), Arc::new(staging), options)
    }

    /// Like [`Log::examine`], on any file system. `staging` is a separate directory in which data
    /// from peers is staged.
    ///
    /// # Errors
    /// As [`Log::examine`].
    pub fn examine_on(fs: Arc<dyn Fs>, staging: Arc<dyn Fs>, options: Options) -> Result<Examined> {
        let mut options = options.on_damage(OnDamage::Faulty);
        options.open_arguments.allows_lost_snapshot = true;
        match Self::open_on(Arc::clone(&fs), options.clone()) {
            Ok((log, report)) => {
                delete_staging_log(&*staging)?;
                Ok(Examined::Open(log, Box::new(report)))
            }
            Err(why @ Error::Corrupt(_)) => {
                Ok(Examined::Patient(Box::new(DamagedLog::new(fs, staging, options, why)?)))
            }
            Err(e) => Err(e),
        }
    }
}

impl DamagedLog {
    /// Locks and reads the log in `disk`, whose open failed with the error `why`. Returns that
    /// error if peers cannot repair the log.
    fn new(disk: Arc<dyn Fs>, staging: Arc<dyn Fs>, options: Options, why: Error) -> Result<Self> {
        let fs = retry_reads(Arc::clone(&disk));
        let lock = directory::lock(&*fs)?;
        let names = list_files(&*fs)?;
        let Some(salvaged) = salvage(&*fs, &names, &options)? else { return Err(why) };
        // With groups, the repair could mark others as corrupt, which an operator has to review.
        let has_groups = salvaged.newest().header.confines_damage();
        let ledger = &salvaged.group0().ledger;
        // Only a replica's first index can show that a log has never had an entry 0.
        if has_groups || depends_on_termless_id(ledger) || ledger.lacks_entry_zero() {
            return Err(why.with_damage(|damage| damage.needs_offline_repair = true));
        }
        let salvaged = salvaged.readable()?;
        let newest = names.segments.keys().chain(names.indexes.keys()).max();
        let mut damaged = Self {
            disk,
            fs,
            staging,
            options,
            lock,
            why,
            newest: newest.copied().unwrap_or(0),
            ledger: salvaged.group0().ledger.clone(),
            salvaged,
            staged: None,
            needs_snapshot: false,
            committed: None,
        };
        damaged.needs_snapshot = damaged.is_snapshot_lost(&names)?;
        damaged.resume()?;
        Ok(damaged)
    }

    /// Returns the error that prevents the log from opening.
    #[must_use]
    pub fn cause(&self) -> &Error {
        &self.why
    }

    /// Returns the id of the log.
    #[must_use]
    pub fn log_id(&self) -> LogId {
        self.salvaged.log_id
    }

    /// Returns the id of the newest known segment, like [`Log::incarnation`].
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.newest
    }

    /// Returns the term, the vote, and the commit index from before the first gap. A later commit
    /// index could cover entries that the lost batches replaced.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        let log = self.salvaged.group0();
        HardState { commit: log.safe_commit(), ..log.ledger.state.hard_state }
    }

    /// Returns the value of a metadata slot. Unless its class is `Promise`, it may be out of date.
    #[must_use]
    pub fn meta(&self, key: u64) -> Option<Bytes> {
        // The salvage has dropped the slots that cannot be decoded.
        let slot = self.salvaged.group0().ledger.state.slots.get(&key)?;
        slot.decode(&self.salvaged.codec, self.salvaged.log_id, key).ok()
    }

    /// Returns whether a newer vote may have been lost. If so, the log cannot be repaired from
    /// peers, but it can still serve its intact entries.
    #[must_use]
    pub fn vote_maybe_lost(&self) -> bool {
        self.salvaged.group0().hidden.vote
    }

    /// Returns whether the log may have lost entries at its end whose ids are unknown. The node may
    /// have acknowledged them.
    #[must_use]
    pub fn lost_end(&self) -> bool {
        let (log, state) = (self.salvaged.group0(), &self.ledger.state);
        let last = state.next.checked_sub(1).filter(|last| *last >= state.first);
        let is_staged = |last| self.staged.as_ref().is_some_and(|log| log.next_log_index() > last);
        // The damage may also have destroyed an unproven tail. A commit index past the end shows
        // that committed entries were lost earlier.
        let is_short = log.commit_seen >= state.next && !is_staged(log.commit_seen);
        let is_end_unknown = self.ledger.is_end_lost || log.unproven.is_some() || is_short;
        is_end_unknown
            || last.is_some_and(|last| self.ledger.certain_id(last).is_none() && !is_staged(last))
    }

    /// Returns what to request from peers next. `None` means that nothing more can be requested,
    /// and that [`DamagedLog::repair`] should be called.
    #[must_use]
    pub fn missing(&self) -> Option<MissingData> {
        if self.needs_snapshot {
            let reaches = self.ledger.state.first.saturating_sub(1);
            return Some(MissingData::Snapshot { reaches });
        }
        let from = self.staged.as_ref().map_or(0, Log::next_log_index);
        if let Some(anchor) = self.committed.filter(|id| id.index >= from) {
            let from = if from == 0 { self.ledger.state.next } else { from };
            return Some(if from == anchor.index {
                MissingData::Entry(crate::entry::FaultyEntry::new(anchor, None))
            } else {
                MissingData::Between { from, anchor }
            });
        }
        let store = &self.salvaged;
        next_want(&self.ledger, from, store.group0().openraft_slots(&store.codec, store.log_id))
    }

    /// Returns the first known entry after the gap that contains `index`. A peer that supplies a
    /// snapshot ending at `index` must confirm that this entry follows it.
    ///
    /// Returns `None` if no entry follows the gap, or if the id at `index` is known, in which case
    /// [`DamagedLog::install`] compares the ids itself.
    #[must_use]
    pub fn entry_after_gap(&self, index: Index) -> Option<EntryId> {
        let known_id = self.ledger.certain_id(index);
        let is_gap = index >= self.ledger.state.first && known_id.is_none();
        if is_gap { self.ledger.anchor(index) } else { None }
    }

    /// Returns whether the log needs a snapshot and has no usable one.
    fn is_snapshot_lost(&self, names: &Inventory) -> Result<bool> {
        let state = &self.salvaged.group0().ledger.state;
        // A log that still starts with its first entry can do without its snapshot.
        if state.first <= 1 && state.prev.is_none() {
            return Ok(false);
        }
        Ok(match state.mark {
            // A trim has survived, but not the newer mark that preceded it.
            Some(mark) if leaves_gap(mark.id, state.first) => {
                let source = LogSource::new(&*self.fs, &self.salvaged, self.salvaged.group0());
                source.covering_snapshot(names, |id| id.index < state.next)?.is_none()
            }
            Some(mark) => {
                let id_at = |index| self.ledger.known_id(index).map(KnownId::id);
                let usable = self.snapshots().usable_matching(mark.id, state.first, id_at);
                unless_lost(usable)?.is_none()
            }
            None => self.salvaged.group0().is_stateless(),
        })
    }

    /// Stores entries received from a peer. They must be in order, starting at the first requested
    /// index. They are durable when this call returns.
    ///
    /// # Errors
    /// `Invalid` if an entry is not the next one needed; the entries before it are stored. `Full`,
    /// `Io`.
    pub fn stage(&mut self, entries: &[Entry]) -> Result<()> {
        for entry in entries {
            let id = entry.id;
            let fits = match self.missing() {
                Some(MissingData::Between { from, anchor }) => {
                    id.index == from && (self.term_before(from)..=anchor.term).contains(&id.term)
                }
                Some(MissingData::Entry(fault)) => fault.matches(entry),
                _ => false,
            };
            if !fits {
                return Err(Error::Invalid(InvalidBatch::NotFaulty(id.index)));
            }
            self.stage_local_entries(id.index)?;
            self.staging_log(id.index)?.append(std::slice::from_ref(entry))?;
            self.ledger.accept_entry(KnownId::Stored(id));
        }
        let next = self.staged.as_ref().map_or(0, Log::next_log_index);
        if let Some(committed) = self.committed.take_if(|id| id.index < next) {
            self.staging_log(next)?.save_commit(committed.index)?;
        } else if self.ledger.is_usable(next) {
            // Stage the anchor too, because it confirms the entries before it.
            self.stage_local_entries(next + 1)?;
        }
        // DURABILITY: after a restart, the repair resumes from the synced entries.
        self.staged.as_ref().map_or(Ok(()), Log::sync)
    }

    /// Reports that no peer holds the requested anchor (see [`MissingData::Between`]), and that a
    /// peer has *committed* this entry, which is at the anchor's index or has a later term and a
    /// lower index. The peers' entries then replace all local entries that were not committed
    /// before the gap.
    ///
    /// # Errors
    /// `Io` if the entries staged for the old anchor cannot be deleted.
    pub fn replace(&mut self, committed: EntryId) -> Result<()> {
        if let Some(log) = self.staged.take() {
            drop(log);
            delete_staging_log(&*self.staging)?;
        }
        self.roll_back_for(committed);
        Ok(())
    }

    /// Drops the uncommitted and unusable entries, and makes `committed` the anchor. A peer that
    /// holds it can supply all entries before it.
    fn roll_back_for(&mut self, committed: EntryId) {
        let log = self.salvaged.group0();
        self.ledger = log.ledger.clone();
        let first_dropped = log.safe_commit().saturating_add(1).min(self.ledger.first_unusable());
        self.ledger.accept_truncation(first_dropped);
        self.committed = Some(committed);
    }

    /// Starts receiving a snapshot from a peer. Pass the finished receiver to
    /// [`DamagedLog::install`].
    ///
    /// # Errors
    /// `Full`, `Io`.
    pub fn receive(&mut self, offer: SnapshotOffer) -> Result<SnapshotReceiver> {
        // Start the staging log at the first needed index, so that an incomplete snapshot does not
        // count as progress.
        let from = match self.missing() {
            Some(MissingData::Between { from, .. }) => from,
            Some(MissingData::Entry(fault)) => fault.id.index,
            _ => self.ledger.state.first,
        };
        self.staging_log(from)?.snapshots().receive(offer)
    }

    /// Installs a fully received snapshot. The entries that it covers are trimmed and no longer
    /// need repair.
    ///
    /// # Errors
    /// `Invalid` if the snapshot does not match the offer; `Full`, `Io`.
    pub fn install(&mut self, received: SnapshotReceiver) -> Result<()> {
        let mark = received.commit()?;
        let next = mark.id.index.saturating_add(1);
        let mut batch = Batch::new();
        let log = self.staging_log(next)?;
        log.write(batch.reset(next, Some(mark.id)).mark_snapshot(mark))?;
        // DURABILITY: after a restart, the repair resumes from the installed snapshot.
        log.sync()?;
        self.ledger.accept_snapshot(mark);
        self.needs_snapshot = false;
        Ok(())
    }

    /// Returns a reader over the intact entries, for serving requests from peers.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if a segment can no longer be opened.
    pub fn reader(&self) -> Result<LogReader> {
        reader(&*self.fs, &self.salvaged, &self.options)
    }

    /// Returns the log's snapshot store.
    #[must_use]
    pub fn snapshots(&self) -> SnapshotStore {
        SnapshotStore::new(Arc::clone(&self.fs), self.salvaged.log_id, &self.options)
            .with_codec(self.salvaged.codec.clone())
    }

    /// Replaces the damaged data with the data from peers, and opens the log. `promises` are
    /// metadata slots to store with [`Class::Promise`](crate::Class::Promise), atomically with the
    /// repair.
    ///
    /// Peers supply no metadata. If a lost batch may have changed an ordered slot, the log reports
    /// [`Log::maybe_lost`]. `hardlog-raft` records that itself instead.
    ///
    /// After an error, call [`Log::examine`] again. The staged data is kept.
    ///
    /// # Errors
    /// `Refused` if a vote may be lost, if data is still needed from peers, or if the repair does
    /// not fit in one segment; `Full` if the disk has no room for it; `Io`, `Diverged`.
    pub fn repair(self, promises: &[(u64, Bytes)]) -> Result<(Log, RecoveryReport), RepairError> {
        let refuse = |why: &str| Err(Refusal::Hopeless(why.to_owned()).into());
        if self.vote_maybe_lost() {
            return refuse("cannot repair from peers: a vote may be lost");
        }
        if self.missing().is_some() {
            return refuse("cannot repair from peers: some data has not been received yet");
        }
        debug_assert_eq!(
            self.ledger.state.hard_state,
            self.salvaged.group0().ledger.state.hard_state,
            "data from peers has changed the hard state"
        );
        let loses_end = self.lost_end();
        let Self { disk, fs, staging, options, lock, staged, .. } = self;
        // Release the lock before planning. Planning verifies the log, and verification would take
        // the lock as a sign of a running writer and read the log several times.
        drop(lock);
        let replica = staged.is_some().then_some(&*staging);
        staged.map_or(Ok(()), Log::close)?;
        let repair_options = RepairOptions { replica, ..RepairOptions::default() };
        let request =
            RepairRequest { peer_slots: Some(promises), ..repair_options.for_group(None) };
        let plan = request.plan_with(&*fs, &options)?;
        plan.check_possible()?;
        if plan.loss.is_some() && !loses_end {
            return refuse("cannot repair from peers: entries would be lost");
        }
        let how = ApplyOptions { options, ..ApplyOptions::default() };
        execute(&fs, &repair_options, &plan, &how)?;
        let opened = open_log(&disk, plan.work.as_deref(), &how.options)?;
        delete_staging_log(&*staging)?;
        Ok(opened)
    }

    /// Returns the term of the entry before `index`, or 0 if it is unknown.
    fn term_before(&self, index: Index) -> u64 {
        let staged = self.staged.as_ref().and_then(Log::last_id);
        let before = index.checked_sub(1).and_then(|before| self.ledger.id(before));
        staged.filter(|id| id.index + 1 == index).or(before).map_or(0, |id| id.term)
    }
}

impl fmt::Debug for DamagedLog {
    /// Omits the salvaged state, which holds the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DamagedLog")
            .field("path", &self.disk.root())
            .field("why", &self.why)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
