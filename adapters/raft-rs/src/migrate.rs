//! Migration from any raft-rs `Storage`.
//!
//! The source is only read. `Storage::snapshot` is never called, because many stores start to build
//! a snapshot there. `hardlog_adapter_core::migration` verifies and publishes the copy.

use std::{
    io::Write,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use hardlog::{
    Batch, Class, EntryId, HardState, Index, Log, Options, RecoveryReport, SnapshotMark,
    internal::Client,
};
use hardlog_adapter_core::migration::{MigrateOnce, Migration, MigrationError, OldLog, StoreState};
use tikv_raft::{
    GetEntriesContext, Storage, StorageError,
    eraftpb::{ConfState, Snapshot},
};

use crate::{convert, view::CONF_STATE_SLOT};

/// Limits of one read from the source.
const CHUNK_LEN: u64 = 4 << 20;
const CHUNK_ENTRY_COUNT: u64 = 1024;

type Result<T> = std::result::Result<T, MigrationError>;

/// The store of a stopped node, and what the `Storage` trait does not tell about it.
#[derive(Debug)]
pub struct Source<'a, S> {
    storage: &'a S,
    applied: Index,
    snapshot: Option<&'a Snapshot>,
}

impl<'a, S: Storage> Source<'a, S> {
    /// `applied` is the index as of which the storage's `ConfState` is valid: the value that the
    /// node passes as `Config::applied`.
    pub fn new(storage: &'a S, applied: Index) -> Self {
        Self { storage, applied, snapshot: None }
    }

    /// Also stores this snapshot, for a state machine that starts from
    /// [`LogStorage::restore`](crate::LogStorage::restore). It must cover all compacted entries.
    #[must_use]
    pub fn with_snapshot(self, snapshot: &'a Snapshot) -> Self {
        Self { snapshot: Some(snapshot), ..self }
    }

    /// Leaves out what the state machine may have reached on the new log, which is no sign of an
    /// inconsistent store.
    fn for_comparison(&self) -> Result<Self> {
        let last = self.storage.last_index().map_err(MigrationError::from_source)?;
        Ok(Self::new(self.storage, if self.applied <= last { self.applied } else { 0 }))
    }

    fn snapshot_id(&self) -> Option<EntryId> {
        self.snapshot.map(Snapshot::get_metadata).map(|meta| EntryId::new(meta.index, meta.term))
    }

    /// Unlike [`Self::state`], this does not depend on the state machine, which runs on after the
    /// migration.
    fn store_state(&self) -> tikv_raft::Result<StoreState> {
        let stored = self.storage.initial_state()?.hard_state;
        let index = self.storage.last_index()?;
        let term = match (index > 0).then(|| self.storage.term(index)).transpose() {
            Err(tikv_raft::Error::Store(StorageError::Compacted)) => Some(0),
            term => term?,
        };
        let vote = [stored.term, stored.vote];
        Ok(StoreState {
            last: term.map(|term| EntryId::new(index, term)),
            vote: (vote != [0, 0]).then(|| vote.map(u64::to_le_bytes).concat()),
            commit: Some(stored.commit).filter(|commit| *commit > 0),
            has_entries: self.storage.first_index()?.max(1) <= index,
        })
    }

    fn state(&self) -> tikv_raft::Result<State> {
        let initial = self.storage.initial_state()?;
        let (first, last) = (self.storage.first_index()?.max(1), self.storage.last_index()?);
        let prev = match (first > 1).then(|| self.storage.term(first - 1)).transpose() {
            Ok(term) => term.map(|term| EntryId::new(first - 1, term)),
            // `MemStorage` and stores modelled on it forget this term when they compact.
            Err(tikv_raft::Error::Store(StorageError::Compacted)) => {
                self.snapshot_id().filter(|id| id.index == first - 1)
            }
            Err(error) => return Err(error),
        };
        let mut hard_state = convert::hard_state(&initial.hard_state);
        // Stores need not sync the commit index, but applied entries are known to be committed.
        let covered = self.snapshot_id().map_or(0, |id| id.index);
        hard_state.commit = hard_state.commit.max(self.applied).max(covered).max(first - 1);
        Ok(State { first, last, prev, hard_state, members: initial.conf_state })
    }
}

#[derive(PartialEq)]
struct State {
    first: Index,
    last: Index,
    prev: Option<EntryId>,
    hard_state: HardState,
    members: ConfState,
}

/// Copies entries, hard state and membership into a new log in `dir`. The directory appears
/// atomically once the copy is durable and verified; open it with `open_log`.
///
/// The old store can still vote, so the copy refuses to. To replace the old store, use
/// [`open_or_migrate`], or [`copy_log`] and [`Migration::finish_move`].
///
/// # Errors
/// See [`MigrationError`].
pub fn migrate<S: Storage>(
    source: &Source<'_, S>,
    dir: impl AsRef<Path>,
    options: Options,
) -> Result<()> {
    let mut migration = Migration::begin(dir, options)?;
    copy_log(source, &mut migration, None)?;
    migration.finish()
}

/// As [`open_log`](crate::open_log), but first migrates the old store if `dir` holds no log yet. Call
/// it at every start. `old` is the old store's file or directory. `copy` is called for as long
/// as that exists, to notice a rollback; it opens that store and passes it to [`copy_log`], with
/// `None` as the group. If it finds no store, it returns `Ok` without that call.
///
/// The call can be killed at any step. Before it returns, it creates the file `migrated-to-hardlog`
/// in `old`, or with that suffix beside it, and then never copies that store again. Until then
/// the node may go back to the old store. Without old data, it creates a log only with
/// `Options::create_if_missing`.
///
/// # Errors
/// `AlreadyMigrated` if the log is missing after a migration; `NotMigrated` if there is a log and
/// an unmarked old store with data; `OldStoreAhead` after a rollback; the other variants of
/// [`MigrationError`].
pub fn open_or_migrate(
    dir: impl AsRef<Path>,
    options: Options,
    old: impl Into<OldLog>,
    copy: impl FnOnce(&mut Migration) -> Result<()>,
) -> Result<(Log, RecoveryReport)> {
    let mut once = MigrateOnce::begin(dir.as_ref(), options, old)?;
    let copied = catch_unwind(AssertUnwindSafe(|| once.migration().map_or(Ok(()), copy)));
    let copied = copied.unwrap_or_else(|panic| Err(once.error_of_panic(panic)));
    once.finish_after(copied, |_, _| false)
}

/// Adds one log to a migration: as the group with this key, or as the single log for `None`.
///
/// # Errors
/// See [`MigrationError`]. The migration cannot be finished after an error.
pub fn copy_log<S: Storage>(
    source: &Source<'_, S>,
    migration: &mut Migration,
    group: Option<u64>,
) -> Result<()> {
    if !migration.note_source(group, source.store_state().map_err(MigrationError::from_source))? {
        return Ok(());
    }
    let is_comparison = migration.is_comparison();
    let mut copy = migration.start_log(group)?;
    let source = if is_comparison { &source.for_comparison()? } else { source };
    let state = source.state().map_err(MigrationError::from_source)?;
    let State { first, last, prev, hard_state: HardState { commit, .. }, .. } = state;
    if commit > last {
        return invalid(format!(
            "entry {commit} is committed or applied, but the log ends at {last}"
        ));
    }
    if prev.is_none() && (1..first).contains(&commit) && !is_comparison {
        return invalid(format!(
            "the term of compacted entry {commit} is unknown; pass its snapshot to \
             Source::with_snapshot"
        ));
    }
    copy.log().reset(first, prev)?;
    while copy.log().next_log_index() <= last {
        let next = copy.log().next_log_index();
        let end = next.saturating_add(CHUNK_ENTRY_COUNT).min(last.saturating_add(1));
        let entries = source.storage.entries(next, end, CHUNK_LEN, GetEntriesContext::empty(false));
        let entries = entries.map_err(MigrationError::from_source)?;
        copy.append(&entries.iter().map(convert::to_log).collect::<Vec<_>>())?;
    }
    let mut batch = Batch::new();
    batch.save_hard_state(state.hard_state);
    batch.save_meta(Client::SLOT, Class::Ordered, Client::RaftRs.mark(false));
    if state.members != ConfState::default() {
        let members = convert::encode_membership(source.applied, &state.members);
        batch.save_meta(CONF_STATE_SLOT, Class::Ordered, members);
    }
    if let Some(snapshot) = source.snapshot {
        batch.mark_snapshot(write_snapshot(copy.log(), snapshot)?);
    }
    copy.log().write(&batch)?;
    if source.state().map_err(MigrationError::from_source)? != state {
        return invalid("it changed during the copy; stop the node first".to_owned());
    }
    copy.finish();
    Ok(())
}

fn write_snapshot(log: &Log, snapshot: &Snapshot) -> Result<SnapshotMark> {
    let meta = snapshot.get_metadata();
    let (index, term) = (meta.index, meta.term);
    if log.term_at(index).ok() != Some(term) {
        return invalid(format!("it does not continue the snapshot at index {index}, term {term}"));
    }
    let members = convert::encode_membership(index, meta.get_conf_state());
    let mut file = log.snapshots().begin(EntryId::new(index, term), &members)?;
    file.write_all(snapshot.get_data()).map_err(hardlog::Error::from)?;
    Ok(file.commit()?)
}

fn invalid<T>(why: String) -> Result<T> {
    Err(MigrationError::from_source(why))
}
