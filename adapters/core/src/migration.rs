//! Builds a log directory from another store, verifies it and publishes it with one rename.
//!
//! ```text
//! source ── adapter ──▶ DIR.migrating ── close, reopen, compare ── rename ──▶ DIR
//! ```
//!
//! INVARIANT: `DIR` holds a log only if every copy was finished, synced and read back. A node
//! started on a partial copy could vote twice or forget acknowledged entries.
//!
//! INVARIANT: the log votes only if its source is retired: by the marker of `open_or_migrate`, or by
//! the caller of [`Migration::finish_move`].

#[doc(hidden)]
pub mod access;
mod marker;
mod once;
mod origin;
mod record;
mod unrecorded;

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use hardlog::{
    Class, Entry, Groups, HardState, Index, Log, Options,
    fs::{DiskFs, Fs},
    internal::mark_as_copy,
};

pub use self::marker::OldLog;
#[doc(hidden)]
pub use self::{once::MigrateOnce, record::StoreState, unrecorded::lacks_entry};

/// Bytes of entries read at a time during verification.
const CHUNK_LEN: u64 = 4 << 20;
/// The name of a log directory's lock file.
const LOCK_FILE: &str = "LOCK";

type BoxError = Box<dyn std::error::Error + Send + Sync>;
type Result<T> = std::result::Result<T, MigrationError>;

/// Why a migration failed. The source is unchanged in every case.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MigrationError {
    /// The target directory is not empty.
    #[error(
        "cannot migrate into {}: it is not empty; if an earlier migration created it and the node \
         has not run on the old store since, open it instead", .0.display()
    )]
    TargetExists(PathBuf),
    /// The source failed, is inconsistent, changed during the copy, or cannot be encoded.
    #[error("cannot copy the source log: {0}")]
    Source(#[source] BoxError),
    /// The new log could not be written or read.
    #[error("cannot build the new log: {0}")]
    Target(#[from] hardlog::Error),
    /// A directory operation failed.
    #[error("cannot {op} {}: {source}", path.display())]
    Io {
        /// The operation.
        op: &'static str,
        /// The directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The copy of this group (`None` for a single log) read back differently.
    #[error("verification of the new log failed (group: {0:?}); check the disk and migrate again")]
    Mismatch(Option<u64>),
    /// [`Migration::finish`] was called without a copy, or after a failed one.
    #[error(
        "cannot finish the migration: a copy failed or nothing was copied; start a new migration"
    )]
    Incomplete,
    /// The source of a `migrate` has never held an entry or a vote.
    #[error(
        "cannot migrate: the source has no entries and no vote; check that the old store was \
         opened at the right path, or call Log::create for a new member"
    )]
    EmptySource,
    /// `open_or_migrate` found no log, although the old store was already migrated.
    #[error(
        "cannot open {}: it holds no log, and the old store is stale because it was already \
         migrated, as {} records; check the path and the mount, or replace this member",
        dir.display(), marker.display()
    )]
    AlreadyMigrated {
        /// The directory of the missing log.
        dir: PathBuf,
        /// The file that records the migration.
        marker: PathBuf,
    },
    /// `open_or_migrate` could not open the log.
    #[error("cannot open the log: {0}")]
    Open(#[source] hardlog::Error),
    /// `open_or_migrate` found a log, and an old store with data that it has not marked as migrated.
    #[error(
        "cannot open {}: the old store also has data, and nothing records that this log replaced \
         it; if the node last ran on the old store, move this log away and start again, and if the \
         log is a copy on which the node has run since, create the empty file {}; otherwise replace \
         this member",
        dir.display(), marker.display()
    )]
    NotMigrated {
        /// The directory of the log.
        dir: PathBuf,
        /// The missing file that would record the migration.
        marker: PathBuf,
    },
    /// The `copy` function of `open_or_migrate` has copied a group.
    #[error(
        "cannot migrate a group at start-up: open_or_migrate opens a single log; pass None as the \
         group, or use Migration for many groups"
    )]
    NotSingleLog,
    /// `open_or_migrate` found that the old store has changed since its migration.
    #[error(
        "cannot open {}: the old store that it replaced has other entries or another vote than \
         were copied, as after a rollback; if the node never reached its peers or clients on this \
         log, move the log away, delete {} if it exists, and start again; if it has not run on the \
         old store since the migration, delete the old log's entries, vote and commit index, but \
         not the state machine's data; otherwise replace this member",
        dir.display(), marker.display()
    )]
    OldStoreAhead {
        /// The directory of the log.
        dir: PathBuf,
        /// The file that records the migration. It may be missing.
        marker: PathBuf,
    },
    /// `open_or_migrate` could not check whether the old store has changed.
    #[error(
        "cannot compare {} with the old store that it replaced: {source}; remove the cause and start \
         again, or, if there is no old store or the node has not run on it since this log was \
         created, make {} an empty file; otherwise replace this member",
        dir.display(), marker.display()
    )]
    NotCompared {
        /// The directory of the log.
        dir: PathBuf,
        /// The file that records the migration. It may be missing.
        marker: PathBuf,
        /// Why the old store could not be read or compared.
        source: BoxError,
    },
    /// `open_or_migrate` found a file of the old store's kind among the log's files.
    #[error(
        "cannot open {}: it holds {name}, which is not a file of the log but has a namesake in the \
         old store, so an old release may have run in this directory; if one has, replace this \
         member; otherwise move one of the two files away",
        dir.display()
    )]
    OldStoreInLog {
        /// The directory of the log.
        dir: PathBuf,
        /// The name that exists in both directories.
        name: String,
    },
}

impl MigrationError {
    /// Wraps an error of the source store.
    pub fn from_source(error: impl Into<BoxError>) -> Self {
        Self::Source(error.into())
    }
}

/// A log directory under construction. Fill it with the adapter's `copy_log`, then call
/// [`finish`](Self::finish). Dropping it discards the copy. All methods block on the disk.
#[derive(Debug)]
pub struct Migration {
    /// A comparison creates this only if it needs a copy, so that it works on a full disk.
    staged: Option<Staged>,
    target: PathBuf,
    options: Options,
    /// The number of copies that were begun. If it exceeds the length of `finished`, one failed.
    started_count: usize,
    finished: Vec<CopiedLog>,
    /// The state of the single log's source.
    source: Option<StoreState>,
    purpose: Purpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// The copy becomes the log.
    Publish,
    /// The copy is compared with an existing log, and then discarded.
    CompareCopy,
    /// Only the source's state is needed.
    CompareState,
}

/// The copy in its temporary directory.
#[derive(Debug)]
struct Staged {
    /// Declared before `staging`, so that the files are closed before they are removed.
    groups: Groups,
    staging: Staging,
}

impl Staged {
    fn create(target: &Path, options: &Options) -> Result<Self> {
        let staging = staging_of(target);
        if staging.exists() {
            discard_unfinished(&staging)?;
        }
        access::create_log_dir(&staging, target).map_err(io_error("create", &staging))?;
        let groups = Groups::create(&staging, options.clone()).inspect_err(|error| {
            // A node may start after all, and need the space. Other errors include a rival's lock.
            if error.is_shortage() {
                drop(Staging(staging.clone()));
            }
        })?;
        Ok(Self { groups, staging: Staging(staging) })
    }
}

/// What a migration has copied from one source.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopiedLog {
    /// The key of the group, or `None` for the directory's single log.
    pub group: Option<u64>,
    /// The indexes of the copied entries.
    pub entries: Range<Index>,
    /// Whether the source had never held an entry or a vote.
    pub is_empty: bool,
    digest: u64,
}

/// The temporary directory, which is removed unless it was renamed.
#[derive(Debug)]
struct Staging(PathBuf);

impl Drop for Staging {
    fn drop(&mut self) {
        // If this fails, the next migration removes the directory.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Migration {
    /// Starts a migration into `dir`, which must be missing or empty and not a mount point. The
    /// copy is built in the sibling `<dir>.migrating`, replacing that of an interrupted migration.
    /// If root runs it, the log belongs to the owner of `dir`, or else of its parent.
    ///
    /// # Errors
    /// `TargetExists`; `Io` if another migration into `dir` is running; `Target`.
    pub fn begin(dir: impl AsRef<Path>, options: Options) -> Result<Self> {
        let dir = dir.as_ref();
        let target = resolve(dir)?;
        match fs::read_dir(&target).map(|mut names| names.next().is_some()) {
            Ok(true) => return Err(MigrationError::TargetExists(target)),
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(io_error("list", dir)(e)),
            _ => {}
        }
        let mut migration = Self::new(target, options, Purpose::Publish);
        migration.staged()?;
        Ok(migration)
    }

    fn new(target: PathBuf, options: Options, purpose: Purpose) -> Self {
        let finished = Vec::new();
        Self { staged: None, target, options, started_count: 0, finished, source: None, purpose }
    }

    fn staged(&mut self) -> Result<&Staged> {
        let staged = match self.staged.take() {
            Some(staged) => staged,
            None => Staged::create(&self.target, &self.options)?,
        };
        Ok(self.staged.insert(staged))
    }

    /// For adapters: whether the copy is only compared with an existing log, and then discarded.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_comparison(&self) -> bool {
        !matches!(self.purpose, Purpose::Publish)
    }

    /// For adapters: takes the result of reading a source's state, before [`Self::start_log`].
    /// Returns whether the source must be copied too.
    ///
    /// # Errors
    /// That of `state`.
    #[doc(hidden)]
    pub fn note_source(&mut self, group: Option<u64>, state: Result<StoreState>) -> Result<bool> {
        let state = state.inspect_err(|_| self.started_count += 1)?;
        if group.is_some() {
            return Ok(true);
        }
        let needs_copy = match self.purpose {
            Purpose::Publish => true,
            Purpose::CompareCopy => !state.is_unused(),
            Purpose::CompareState => false,
        };
        self.source = Some(state);
        Ok(needs_copy)
    }

    /// For adapters: starts the copy of one group, or of the directory's single log for `None`.
    ///
    /// # Errors
    /// `Target` if the group exists or cannot be created.
    #[doc(hidden)]
    pub fn start_log(&mut self, group: Option<u64>) -> Result<LogCopy<'_>> {
        self.started_count += 1;
        let groups = &self.staged()?.groups;
        let log = group.map_or_else(|| groups.default_log(), |key| groups.add(key))?;
        Ok(LogCopy { migration: self, group, log, hasher: DefaultHasher::new() })
    }

    /// The logs that have been copied so far.
    #[must_use]
    pub fn copied(&self) -> &[CopiedLog] {
        &self.finished
    }

    /// Fails with `EmptySource` if no source has ever held an entry or a vote. A
    /// store that is opened at a wrong path is usually created empty, and a node that started on
    /// its copy could vote twice.
    fn check_not_empty(&self) -> Result<()> {
        let is_empty = self.finished.iter().all(|copied| copied.is_empty);
        if is_empty { Err(MigrationError::EmptySource) } else { Ok(()) }
    }

    fn check_complete(&self) -> Result<()> {
        let is_complete = !self.finished.is_empty() && self.finished.len() == self.started_count;
        if is_complete { Ok(()) } else { Err(MigrationError::Incomplete) }
    }

    /// Syncs the copy, reopens and verifies it, and renames it to the target directory. The source
    /// can still vote, so the first open of the copy records a lost vote, as for a backup. To replace
    /// the source, call [`finish_move`](Self::finish_move) instead.
    ///
    /// # Errors
    /// `Incomplete`, `EmptySource`, `Mismatch`, `Target`, `Io`. The target then holds no log, unless only the
    /// final directory sync failed, in which case it is complete.
    pub fn finish(self) -> Result<()> {
        self.check_complete().and(self.check_not_empty())?;
        self.publish(mark_as_copy)
    }

    /// Like [`finish`](Self::finish), but the new log votes. The source must never run again,
    /// because the two could vote differently in one term.
    ///
    /// # Errors
    /// As [`finish`](Self::finish).
    pub fn finish_move(self) -> Result<()> {
        self.check_complete().and(self.check_not_empty())?;
        self.publish(|_| Ok(()))
    }

    fn publish(self, mark: fn(&dyn Fs) -> hardlog::Result<()>) -> Result<()> {
        self.check_complete()?;
        let Self { staged, target, options, finished, .. } = self;
        let Staged { groups, staging } = staged.ok_or(MigrationError::Incomplete)?;
        // DURABILITY: syncs every group before the directory gets its name.
        groups.close()?;
        let (groups, _) = Groups::open(&staging.0, options)?;
        for CopiedLog { group, digest, .. } in finished {
            let log = group.map_or_else(|| groups.default_log(), |key| groups.get(key))?;
            if read_digest(&log)? != digest {
                return Err(MigrationError::Mismatch(group));
            }
        }
        groups.close()?;
        mark(&DiskFs::new(&staging.0))?;
        if target.exists() {
            fs::remove_dir(&target).map_err(io_error("replace", &target))?;
        }
        fs::rename(&staging.0, &target).map_err(io_error("rename", &staging.0))?;
        // DURABILITY: if a power cut undid the rename after the node had voted, a second migration
        // would restore the old vote.
        sync_parent(&target)
    }
}

/// One log that an adapter is copying.
#[derive(Debug)]
pub struct LogCopy<'a> {
    migration: &'a mut Migration,
    group: Option<u64>,
    log: Log,
    hasher: DefaultHasher,
}

impl LogCopy<'_> {
    /// The new log, for writing everything except entries.
    pub fn log(&mut self) -> &mut Log {
        &mut self.log
    }

    /// Appends the next entries of the source.
    ///
    /// # Errors
    /// `Source` if there are none or they leave an index gap; `Target`.
    pub fn append(&mut self, entries: &[Entry]) -> Result<()> {
        let next = self.log.next_log_index();
        let missing = |index| MigrationError::from_source(format!("entry {index} is missing"));
        if entries.is_empty() {
            return Err(missing(next));
        }
        let gap = entries.iter().zip(next..).find(|(entry, index)| entry.index() != *index);
        if let Some((_, index)) = gap {
            return Err(missing(index));
        }
        entries.iter().for_each(|entry| hash_entry(entry, &mut self.hasher));
        crate::append_any_size(&mut self.log, entries)?;
        Ok(())
    }

    /// Declares this log complete.
    pub fn finish(self) {
        let digest = finish_digest(&self.log, self.hasher);
        let entries = self.log.first_log_index()..self.log.next_log_index();
        let has_vote = self.log.hard_state() != HardState::default()
            || self.log.metas().iter().any(|(_, class, _)| *class == Class::Promise);
        let is_empty = self.log.last_id().is_none() && !has_vote;
        tracing::info!(group = ?self.group, ?entries, has_vote, "copied a log");
        self.migration.finished.push(CopiedLog { group: self.group, entries, is_empty, digest });
    }
}

/// Follows symbolic links, also if an interrupted migration has removed the directory at their end.
fn resolve(dir: &Path) -> Result<PathBuf> {
    /// Linux's limit for a chain of links.
    const LINKS_MAX: usize = 40;
    if let Ok(existing) = fs::canonicalize(dir) {
        return Ok(existing);
    }
    let mut path = std::path::absolute(dir).map_err(io_error("resolve", dir))?;
    for _ in 0..LINKS_MAX {
        // With a trailing separator, the system would follow the link itself.
        path = path.components().collect();
        let Ok(target) = fs::read_link(&path) else { break };
        path.pop();
        path.push(target);
    }
    Ok(path)
}

fn staging_of(target: &Path) -> PathBuf {
    with_suffix(target, ".migrating")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}

/// Empties the directory of an interrupted migration. The directory and its lock file stay, because
/// Windows cannot delete them while they are locked.
fn discard_unfinished(staging: &Path) -> Result<()> {
    let lock = DiskFs::new(staging).lock();
    let _lock = lock.map_err(io_error("take over the migration in", staging))?;
    for entry in fs::read_dir(staging).map_err(io_error("list", staging))? {
        let entry = entry.map_err(io_error("list", staging))?;
        if entry.file_name() == LOCK_FILE {
            continue;
        }
        let path = entry.path();
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let removed = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(io_error("remove", &path))?;
    }
    Ok(())
}

/// Makes the name `path` durable.
fn sync_parent(path: &Path) -> Result<()> {
    let parent = path.parent().unwrap_or(path);
    // DURABILITY: each caller says what depends on the name.
    DiskFs::new(parent).sync_dir(hardlog::fs::Dir::Root).map_err(io_error("sync", parent))
}

fn read_digest(log: &Log) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    let (mut next, end) = (log.first_log_index(), log.next_log_index());
    while next < end {
        for entry in log.entries(next..end, CHUNK_LEN) {
            hash_entry(&entry?, &mut hasher);
            next += 1;
        }
    }
    if let Some(mark) = log.snapshot_mark() {
        log.snapshots().verify(mark.id)?;
    }
    Ok(finish_digest(log, hasher))
}

fn hash_entry(entry: &Entry, hasher: &mut DefaultHasher) {
    (entry.id, &entry.payload).hash(hasher);
}

fn finish_digest(log: &Log, mut hasher: DefaultHasher) -> u64 {
    (log.prev_id(), log.next_log_index(), log.hard_state()).hash(&mut hasher);
    (log.metas(), log.snapshot_mark(), log.maybe_lost()).hash(&mut hasher);
    hasher.finish()
}

fn io_error(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> MigrationError {
    move |source| MigrationError::Io { op, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests;
