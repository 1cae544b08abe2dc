//! Builds a new cluster from the backup of one node.
//!
//! The backup is only read. One snapshot and the entries after it are copied into a new log, which
//! [`Rescue`] then turns into a single-node cluster. The new log has its own log id and cluster id.
//! Old membership entries become no-ops, so it holds no address of the original cluster, and every
//! command keeps its index.
//!
//! INVARIANT: a node refuses to start on the result of an interrupted restore. The new log starts
//! at index 0 until it has a term, and its identity is written last.

use std::{
    collections::hash_map::RandomState, hash::BuildHasher, io, ops::ControlFlow, path::Path,
    sync::Arc,
};

use hardlog::{
    Batch, Class, DataLoss, Entry, EntryId, HardState, Index, Log, MasterKey, Mode, Options,
    SnapshotStore,
    fs::{DiskFs, Fs},
    inspect::{LiveEntries, LiveItem, Outcome, VerifyReport},
    internal::{
        Base, LogStart,
        slots::{DISOWNED_SLOT, FIRST_MEMBERS_SLOT},
    },
};

use super::{Rescue, stored};
use crate::{
    Error, NodeId, boot, identity,
    membership::{Configuration, Member, Membership},
    payload::Payload,
    safeguards::{Protection, Safeguards},
};

/// An upper bound on the bytes that an entry adds to a batch besides its payload.
const ENTRY_OVERHEAD: u64 = 64;
/// Entries are copied in batches of about this size.
const BATCH_BYTES: u64 = 1 << 20;

/// A verified plan to restore a backup as a new single-node cluster.
///
/// ```no_run
/// use hardlog_raft::{LogOptions, rescue::Restore};
///
/// let restore = Restore::plan("backup/log", None)?;
/// restore.write_to("data", LogOptions::new())?;
/// println!("start node {} of cluster {}, then add nodes", restore.id, restore.cluster);
/// # Ok::<(), hardlog_raft::rescue::RestoreError>(())
/// ```
pub struct Restore {
    /// The id of the new node, 1 by default.
    pub id: NodeId,
    /// The id of the new cluster, random by default. It must differ from the original's.
    pub cluster: u64,
    /// Whether an encrypted backup may be written to a log that is not encrypted. False by default.
    pub drops_encryption: bool,
    /// The [bits of the application](crate::NodeBuilder::safeguards) that the new node must have or
    /// drop: those that the backup records. If it has no record, as after a snapshot import or in
    /// release 0.2.0, they are unknown and this is `None`. The node then starts with any settings,
    /// so set the bits that the original may have had.
    pub safeguards: Option<u32>,
    source_cluster: u64,
    index: Index,
    /// The snapshot to start from, or index 0 to replay the log from its beginning.
    base: EntryId,
    source: Arc<dyn Fs>,
    entries: LiveEntries,
    snapshots: SnapshotStore,
}

/// Why a backup was not restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup does not contain the state as of that index.
    #[error(
        "index {index} is not in the backup: the earliest reachable index is {earliest} and the \
         latest is {latest}; choose one in that range, or use another backup"
    )]
    OutOfRange {
        /// The requested index.
        index: Index,
        /// The start of the range that can be restored.
        earliest: Index,
        /// The end of that range, inclusive.
        latest: Index,
    },
    /// Data that the restore needs is corrupt or missing.
    #[error("the backup is corrupt: {0}; check it with `wal-tool verify`, or use another backup")]
    Corrupt(String),
    /// The backup was not written by a node of this crate.
    #[error("the backup names no node and cluster; only logs of hardlog-raft can be restored")]
    NotANode,
    /// The new node id is 0, or the new cluster id is the original's.
    #[error("the new cluster id must differ from the original's, and the node id must not be 0")]
    Identity,
    /// Reading the backup or writing the new log failed.
    #[error(transparent)]
    Log(#[from] hardlog::Error),
    /// Copying the snapshot failed.
    #[error("cannot copy the snapshot: {0}")]
    Snapshot(#[source] io::Error),
    /// The new log could not be made a single-node cluster.
    #[error(transparent)]
    Rescue(#[from] Error),
    /// The backup's log was cut short, lost entries or was rolled back, and no index was given.
    #[error(
        "the backup's log was truncated, rolled back or marked as incomplete, so acknowledged \
         writes after entry {last} may be missing; use another copy, or accept the loss by \
         restoring to index {last}"
    )]
    Truncated {
        /// The last entry that remains.
        last: Index,
    },
    /// The backup is encrypted, and the new log would not be.
    #[error(
        "cannot restore an encrypted backup without a key for the new log: it would expose the \
         data. Put a key into the options, or set `Restore::drops_encryption`"
    )]
    DropsEncryption,
}

impl Restore {
    /// Verifies that the log in `backup` contains the state as of `index`. Writes nothing.
    ///
    /// `index` defaults to the last entry, not to the stored commit index, which can lag behind
    /// acknowledged writes. The last entries may therefore be writes that were never acknowledged.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn plan(backup: impl AsRef<Path>, index: Option<Index>) -> Result<Self, RestoreError> {
        Self::plan_with_keys(backup, index, &[])
    }

    /// As [`Restore::plan`], for a backup that may be encrypted under one of `keys`. The keys are
    /// used only for reading: the options of [`Restore::write_to`] decide the new log's mode.
    ///
    /// # Errors
    /// See [`RestoreError`]. A missing or wrong key is `Log` with [`hardlog::Error::Key`].
    pub fn plan_with_keys(
        backup: impl AsRef<Path>,
        index: Option<Index>,
        keys: &[MasterKey],
    ) -> Result<Self, RestoreError> {
        Self::plan_on(Arc::new(DiskFs::new(backup.as_ref())), index, keys)
    }

    pub(crate) fn plan_on(
        source: Arc<dyn Fs>,
        index: Option<Index>,
        keys: &[MasterKey],
    ) -> Result<Self, RestoreError> {
        let entries = LiveEntries::with_keys(&*source, None, keys)?;
        let (report, summary) = (entries.report(), &entries.report().summary);
        // Corruption may hide the end of the log, but it cannot have changed a committed prefix.
        let trusted = matches!(report.outcome(), Outcome::Clean | Outcome::Heals)
            || index.is_some_and(|index| index <= summary.hard_state.commit);
        let (Some(log_id), Some((first, next)), true) = (summary.log_id, summary.window, trusted)
        else {
            return Err(RestoreError::Corrupt(report.to_string()));
        };
        let owner = summary.slot(identity::NODE_SLOT).and_then(|value| identity::decode(&value));
        let snapshots = stored::snapshots(&source, log_id, report.mode, keys);
        if index.is_none() {
            if lacks_acknowledged_data(report) {
                return Err(RestoreError::Truncated { last: next.saturating_sub(1) });
            }
            stored::check_end(&entries, &*source, &snapshots).map_err(|error| match error {
                Error::Log(error) => RestoreError::Log(error),
                other => other.into(),
            })?;
        }
        let source_cluster = match owner {
            Some((_, cluster)) => cluster,
            // An imported snapshot or a repair can leave a node's log without an owner.
            None if names_members(&snapshots)? => 0,
            None => return Err(RestoreError::NotANode),
        };
        let marked = summary.mark.map(|mark| mark.id);
        let bases = stored::with_ids(&entries, &*source, |id_at| {
            intact_bases(&snapshots, &LogStart { first, marked, id_at })
        })??;
        let (Some(oldest), Some(newest)) = (bases.first(), bases.last()) else {
            let why = format!("no intact snapshot covers the entries before {first}");
            return Err(RestoreError::Corrupt(why));
        };
        let (earliest, latest) = (oldest.index, newest.index.max(next.saturating_sub(1)));
        let index = index.unwrap_or(latest);
        let base = bases.iter().rfind(|base| (base.index..=latest).contains(&index));
        let base = *base.ok_or(RestoreError::OutOfRange { index, earliest, latest })?;
        let cluster = RandomState::new().hash_one(source_cluster);
        let plan = Self {
            id: 1,
            cluster,
            drops_encryption: false,
            safeguards: Safeguards::stored(|slot| summary.slot(slot)).map(|it| it.application),
            source_cluster,
            index,
            base,
            source,
            entries,
            snapshots,
        };
        plan.for_each_entry(|_| Ok(()))?;
        Ok(plan)
    }

    /// The index of the last entry that is restored.
    #[must_use]
    pub fn index(&self) -> Index {
        self.index
    }

    /// The id of the cluster that the backup was taken from, or 0 if its log has lost that.
    #[must_use]
    pub fn source_cluster(&self) -> u64 {
        self.source_cluster
    }

    /// Whether the backup's log names its node. After a snapshot import or a repair it may not.
    #[must_use]
    pub fn has_owner(&self) -> bool {
        let value = self.entries.report().summary.slot(identity::NODE_SLOT);
        value.is_some_and(|value| identity::decode(&value).is_some())
    }

    /// Whether the backup is plain, compressed or encrypted.
    #[must_use]
    pub fn source_mode(&self) -> Mode {
        self.entries.report().mode
    }

    /// Creates the new node's log in `dir`, which must not hold a log. After a failure, empty the
    /// directory and try again. The new log is encrypted if `options` has keys, which an encrypted
    /// backup requires unless [`Restore::drops_encryption`] is set.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn write_to(&self, dir: impl AsRef<Path>, options: Options) -> Result<(), RestoreError> {
        self.write_on(Arc::new(DiskFs::new(dir.as_ref())), options)
    }

    pub(crate) fn write_on(&self, fs: Arc<dyn Fs>, options: Options) -> Result<(), RestoreError> {
        let Self { id, cluster, .. } = *self;
        if id == 0 || cluster == self.source_cluster {
            return Err(RestoreError::Identity);
        }
        // The new log records the application's bits, which its node then checks.
        let only = |encryption| Safeguards { encryption, application: 0 };
        let (own, dropped) = (only(!options.master_keys().is_empty()), only(self.drops_encryption));
        let checked =
            Protection { own, dropped }.check(only(self.source_mode() == Mode::Encrypted));
        checked.map_err(|_| RestoreError::DropsEncryption)?;
        // The node records its address when it first leads.
        let membership = Membership::of([(id, Member::default())]);
        let mut log = Log::create_on(fs, options.first_index(0))?;
        self.copy_base(&mut log, &membership)?;
        self.copy_entries(&mut log)?;
        let rescue = Rescue { id, cluster, others: Vec::new(), last: log.last_id(), membership };
        rescue.apply(&mut log)?;
        identity::claim(&mut log, id, cluster)?;
        Ok(log.close()?)
    }

    fn copy_base(&self, log: &mut Log, membership: &Membership) -> Result<(), RestoreError> {
        let snapshot = Some(self.base).filter(|base| base.index > 0);
        let term = self.entries.report().summary.hard_state.term.max(self.base.term).max(1);
        let mut batch = Batch::new();
        batch.reset(self.base.index + 1, snapshot);
        batch.save_hard_state(HardState { term, vote: None, commit: self.base.index });
        batch.save_meta(FIRST_MEMBERS_SLOT, Class::Ordered, membership.encode());
        if let Some(application) = self.safeguards {
            Safeguards { encryption: false, application }.store(&mut batch);
        }
        if let Some(id) = snapshot {
            let configuration = Configuration { index: id.index, membership: membership.clone() };
            let mut writer = log.snapshots().begin(id, &configuration.encode())?;
            io::copy(&mut self.snapshots.open(id)?, &mut writer).map_err(RestoreError::Snapshot)?;
            // DURABILITY: the file is synced and renamed before the log records its mark.
            batch.mark_snapshot(writer.commit()?);
        }
        // DURABILITY: the rescue syncs this and the entries before the identity is written.
        log.write(&batch)?;
        Ok(())
    }

    fn copy_entries(&self, log: &mut Log) -> Result<(), RestoreError> {
        let bytes_max = BATCH_BYTES.min(log.batch_max() / 2);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        self.for_each_entry(|mut entry| {
            if Payload::is_membership(&entry) {
                entry.payload = Payload::no_op();
            }
            let len = entry.payload.len() as u64 + ENTRY_OVERHEAD;
            if bytes > 0 && bytes + len > bytes_max {
                log.append(&std::mem::take(&mut batch))?;
                bytes = 0;
            }
            bytes += len;
            batch.push(entry);
            Ok(())
        })?;
        if !batch.is_empty() {
            log.append(&batch)?;
        }
        Ok(())
    }

    /// Visits the entries after the base, up to the restored index.
    fn for_each_entry(
        &self,
        mut visit: impl FnMut(Entry) -> hardlog::Result<()>,
    ) -> Result<(), RestoreError> {
        let (mut next, mut result) = (self.base.index + 1, Ok(()));
        self.entries.entries(&*self.source, next..=self.index, &mut |row| match row {
            LiveItem::Entry(entry) if entry.sound && entry.id.index == next && result.is_ok() => {
                result = visit(Entry::new(next, entry.id.term, entry.payload.to_vec()));
                next += 1;
                ControlFlow::Continue(())
            }
            _ => ControlFlow::Break(()),
        })?;
        result?;
        if next <= self.index {
            return Err(RestoreError::Corrupt(format!("entry {next} cannot be read")));
        }
        Ok(())
    }
}

impl std::fmt::Debug for Restore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restore")
            .field("id", &self.id)
            .field("cluster", &self.cluster)
            .field("index", &self.index)
            .finish_non_exhaustive()
    }
}

/// Whether the log is known to have lost data, or a peer has found it rolled back.
fn lacks_acknowledged_data(report: &VerifyReport) -> bool {
    report.data_loss() >= Some(DataLoss::SyncedData)
        || report.summary.slot(DISOWNED_SLOT).is_some_and(|rejection| !rejection.is_empty())
}

fn names_members(snapshots: &SnapshotStore) -> hardlog::Result<bool> {
    let files = boot::readable_snapshots(snapshots, |_| true)?;
    Ok(files.iter().any(|(id, meta)| boot::configuration_of(meta, id.index).is_ok()))
}

/// The states from which the log can be replayed, oldest first. Index 0 is the empty state.
fn intact_bases(
    snapshots: &SnapshotStore,
    log: &LogStart<impl Fn(Index) -> Option<EntryId>>,
) -> hardlog::Result<Vec<EntryId>> {
    let files: Vec<_> = snapshots.list()?.into_iter().map(|snapshot| snapshot.id).collect();
    let mut intact = Vec::new();
    for base in log.bases(&files).into_iter().rev().map(Base::id) {
        if base.map_or(Ok(true), |id| boot::is_intact(snapshots, id))? {
            intact.push(base.unwrap_or_default());
        }
    }
    Ok(intact)
}
