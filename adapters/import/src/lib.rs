//! Copies each group of a raft-engine directory into hardlog, and verifies the copy.
//!
//! ```text
//!  FROM (raft-engine) ──▶ TO.partial/GROUP/  ── all verified, synced ──▶ rename ──▶ TO/GROUP/
//!                   or ─▶ TO.partial/groups/ ── the same ──▶ TO, one directory for all groups
//! ```
//!
//! The import reads raft-engine's files and writes through `hardlog-raft-rs`, as a node would. It
//! copies no snapshots and no state machine, because raft-engine stores neither. [`join_logs`]
//! imports single hardlog logs in the same way. [`copy_regions`] and [`convert_in_place`] instead
//! keep all entries and key-values as they are, for `hardlog-raft-engine`. [`check`] predicts such
//! a conversion, and [`revert`] undoes it.
//!
//! INVARIANT: FROM is never written; see `convert::source` in `hardlog-raft-engine`.
//!
//! INVARIANT: TO appears only after every new log has been closed, reopened and compared with the
//! source. A failed run removes `TO.partial`; only a killed run leaves it.
//!
//! INVARIANT: FROM stays usable, so `publish` marks each log in TO as a copy, which refuses to vote,
//! unless the caller declares a move.
//!
//! INVARIANT: a group is copied completely or not at all, because a node must not lose its vote or
//! an acknowledged entry. An inconsistent group fails the import. A group for which raft-engine
//! lacks required data is skipped and reported, and the others are copied.

mod export;
mod join;
mod regions;
mod source;
mod target;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hardlog::{
    MasterKey, Options,
    fs::DiskFs,
    internal::{location::has_segment, mark_as_copy, printable, unmark_copy},
};
use hardlog_adapter_core::migration::access;
use hardlog_raft_engine::convert::SourceError;
pub use join::{join_logs, join_logs_with};
pub use regions::{check, convert_in_place, copy_regions, revert, revert_stepwise};
pub use source::{Group, StateKey};
use source::{Source, members_of};
use target::GroupCopy;

/// The suffix of the directory that holds an unfinished copy.
const PARTIAL: &str = ".partial";

/// The source and target of an import.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The raft-engine directory. Its node must be stopped.
    pub from: PathBuf,
    /// A directory that is missing or empty. Its parent must exist.
    pub to: PathBuf,
    /// The key and format of each group's hard state.
    pub state: StateKey,
    /// Key of each group's encoded `ConfState`, if it is kept in raft-engine.
    pub members_key: Option<Vec<u8>>,
    /// The voters of every group that has no membership stored under `members_key`.
    pub voters: Vec<u64>,
}

/// Optional settings in addition to a [`Plan`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ImportOptions {
    /// raft-engine's second directory (`spill-dir` in its configuration), if the node has one.
    pub spill_dir: Option<PathBuf>,
    /// The node's `target-file-size` in bytes, unless it is raft-engine's default.
    pub target_file_size: Option<u64>,
    /// The node's `purge-threshold`, likewise. Both decide the size of the new files.
    pub purge_threshold: Option<u64>,
    /// The last committed entries of groups that have compacted all committed entries.
    pub committed: Vec<Committed>,
    /// Writes one [`hardlog::Groups`] directory instead of one directory per group. A group's
    /// number becomes its key.
    pub together: bool,
    /// Encrypts the new logs with this master key.
    pub key: Option<MasterKey>,
    /// Compresses the entries of the new logs.
    pub compression: bool,
    /// For [`join_logs_with`] and [`revert`]: the master keys of encrypted logs, besides `key`.
    pub source_keys: Vec<MasterKey>,
    /// For [`join_logs_with`] and [`revert`]: allows an unencrypted copy of an encrypted log.
    pub plaintext: bool,
    /// Lets the new logs vote. The source must never run again, because the two could vote
    /// differently in one term. [`convert_in_place`] and [`revert`] retire their source themselves.
    pub is_move: bool,
}

impl ImportOptions {
    /// The default settings for a node with this `spill-dir`, or for one without. The caller must know
    /// that, because the newest files may be there, and nothing in the main directory shows it.
    #[must_use]
    pub const fn new(spill_dir: Option<PathBuf>) -> Self {
        Self {
            spill_dir,
            target_file_size: None,
            purge_threshold: None,
            committed: Vec::new(),
            together: false,
            key: None,
            compression: false,
            source_keys: Vec::new(),
            plaintext: false,
            is_move: false,
        }
    }

    /// The options for creating and reopening the new logs.
    fn target(&self) -> Options {
        Options::new().compression(self.compression).keys(self.key.clone())
    }
}

/// The id of a group's last committed entry. Raft needs it, but raft-engine no longer stores the
/// term once the entry is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The group, or `None` for every group whose last committed entry has this index.
    pub group: Option<u64>,
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
}

/// A group that was skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The group's number.
    pub group: u64,
    /// The reason.
    pub why: String,
}

/// An error that prevented all or part of an import.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// raft-engine failed to read the source.
    #[error("raft-engine: {0}")]
    Source(#[from] raft_engine::Error),
    /// The conversion for `hardlog-raft-engine` failed, or the source lacks its rewrite queue.
    #[error(transparent)]
    Conversion(hardlog_raft_engine::Error),
    /// A group's log could not be written or read.
    #[error("group {group}: {source}")]
    Log {
        /// The group's number.
        group: u64,
        /// The error from the log or the adapter.
        source: hardlog_raft_rs::Error,
    },
    /// The directory of a new log could not be created, opened, closed or marked.
    #[error("{}: {source}", printable(path))]
    Groups {
        /// The directory.
        path: PathBuf,
        /// The error from the log.
        source: hardlog::Error,
    },
    /// A group's data in raft-engine is not a valid Raft state.
    #[error("group {group}: {why}")]
    Group {
        /// The group's number.
        group: u64,
        /// The inconsistency.
        why: String,
    },
    /// The new log differs from the source.
    #[error(
        "group {group}: verification failed: {what} differs from the source; check the target disk"
    )]
    Differs {
        /// The group's number.
        group: u64,
        /// The part that differs.
        what: String,
    },
    /// A file system operation failed.
    #[error("{}: {source}", printable(path))]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The source is not a raft-engine directory.
    #[error("{} contains no raft-engine files", printable(.0))]
    NoSource(PathBuf),
    /// The source contains no logs.
    #[error("{} contains no log directory named by a group number", printable(.0))]
    NoLogs(PathBuf),
    /// The target directory is not empty.
    #[error("{}", not_empty(.0))]
    NotEmpty(PathBuf),
    /// The target is inside a source directory, which must not be written.
    #[error("{} is inside the source directory; choose a target outside it", printable(.0))]
    InSource(PathBuf),
    /// A running node has the source open.
    #[error("{} is in use: stop its node first", printable(.0))]
    InUse(PathBuf),
    /// Both directories have data under one file number, so they are not those of one engine.
    #[error(
        "{} does not follow {}: they have the same number; check the path of the spill-dir",
        printable(next),
        printable(file)
    )]
    NotInOrder {
        /// The file in the main directory.
        file: PathBuf,
        /// The file in the second directory.
        next: PathBuf,
    },
    /// A file has no valid raft-engine header, for example because it is encrypted.
    #[error("{} cannot be read: it is encrypted, corrupt, or in a newer format", printable(.0))]
    Unreadable(PathBuf),
    /// Some groups were skipped. All others, if any, were imported.
    #[error("{}", lines(refused))]
    Refused {
        /// The skipped groups.
        refused: Vec<Refusal>,
        /// The imported groups.
        imported: Vec<Group>,
    },
    /// A source log is encrypted, and the target would not be.
    #[error(
        "{} is encrypted, but the target would not be; pass --key-file to encrypt the target, or \
         --plaintext to store the data unencrypted", printable(.0)
    )]
    WouldDecrypt(PathBuf),
    /// A batch is damaged, and raft-engine would silently drop the intact batches after it.
    #[error(
        "{} is corrupt at offset {offset}, and intact batches follow; raft-engine would drop them \
         with their entries and votes; if the node lost power before it had synced them, start it \
         once with raft-engine and retry; otherwise replace it with a new member",
        printable(file)
    )]
    Corrupt {
        /// The last file of a queue.
        file: PathBuf,
        /// The offset of the damaged batch.
        offset: u64,
    },
    /// The last batch of a queue has its full length but is damaged, so it may have been synced.
    #[error(
        "{} has a damaged last batch at offset {offset}; if the node crashed or lost power, start \
         it, stop it cleanly and retry; otherwise it has lost synced data, so replace it with a \
         new member",
        printable(file)
    )]
    LastBatchDamaged {
        /// The last file of a queue.
        file: PathBuf,
        /// The offset of the damaged batch.
        offset: u64,
    },
}

impl From<SourceError> for Error {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Engine(error) => Self::Source(error),
            SourceError::Io { path, source } => Self::Io { path, source },
            SourceError::NoSource(dir) => Self::NoSource(dir),
            SourceError::InUse(dir) => Self::InUse(dir),
            SourceError::NotInOrder { file, next } => Self::NotInOrder { file, next },
            missing @ SourceError::NoRewriteQueue(_) => {
                Self::Conversion(hardlog_raft_engine::Error::Corruption(missing.to_string()))
            }
            SourceError::Unreadable(file) => Self::Unreadable(file),
            SourceError::Corrupt { file, offset } => Self::Corrupt { file, offset },
            SourceError::LastBatchDamaged { file, offset } => {
                Self::LastBatchDamaged { file, offset }
            }
        }
    }
}

fn not_empty(dir: &Path) -> String {
    let dir = printable(dir);
    let is_partial = dir.ends_with(PARTIAL);
    let why =
        if is_partial { ": an earlier import was interrupted; remove it and retry" } else { "" };
    format!("{dir} is not empty{why}")
}

fn lines(refused: &[Refusal]) -> String {
    let lines = refused.iter().map(|Refusal { group, why }| format!("group {group}: {why}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Result of an import.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// [`import_with`], with [`ImportOptions::new`].
///
/// # Errors
/// As [`import_with`].
pub fn import(plan: &Plan, spill_dir: Option<PathBuf>) -> Result<Vec<Group>> {
    import_with(plan, &ImportOptions::new(spill_dir))
}

/// Copies all groups and verifies them, without writing to the source. Groups with neither entries
/// nor a hard state, such as a store's own records, are skipped. Use [`import_reporting`] to learn
/// which key-value records are not copied.
///
/// # Errors
/// `Refused` if some groups were skipped; `plan.to` then contains the others. After any other
/// error, `plan.to` is unchanged.
pub fn import_with(plan: &Plan, options: &ImportOptions) -> Result<Vec<Group>> {
    import_reporting(plan, options, &mut |_, _| {})
}

/// As [`import_with`], and calls `skipped` with the group and the key of every key-value record
/// that is not copied. A log stores only the hard state and the membership, so the application must
/// move these records itself before it deletes the source.
///
/// # Errors
/// As [`import_with`].
pub fn import_reporting(
    plan: &Plan,
    options: &ImportOptions,
    skipped: &mut dyn FnMut(u64, &[u8]),
) -> Result<Vec<Group>> {
    let from: Vec<&Path> =
        [&plan.from].into_iter().chain(&options.spill_dir).map(|d| &**d).collect();
    with_partial_dir(&plan.to, &from, |partial| import_into(partial, &from, plan, options, skipped))
}

/// Runs `work` in a temporary sibling of `to`, and removes that directory if `work` fails.
fn with_partial_dir<T>(
    to: &Path,
    from: &[&Path],
    work: impl FnOnce(&Path) -> Result<T>,
) -> Result<T> {
    let mut name = to.file_name().unwrap_or_default().to_os_string();
    name.push(PARTIAL);
    let partial = to.with_file_name(name);
    for dir in [to, &partial] {
        if dir.exists() && !entries(dir)?.is_empty() {
            return Err(Error::NotEmpty(dir.to_owned()));
        }
    }
    check_outside(to, from)?;
    if let Err(e) = fs::metadata(parent_of(to)) {
        let why = format!("cannot use its parent: {e}; mount the volume, or create the parent");
        return Err(io_error(to, io::Error::new(e.kind(), why)));
    }
    let done = work(&partial);
    if done.is_err() {
        // A partial copy is useless, and may be the reason why the disk is full.
        let _ = fs::remove_dir_all(&partial);
    }
    done
}

fn import_into(
    partial: &Path,
    from: &[&Path],
    plan: &Plan,
    options: &ImportOptions,
    skipped: &mut dyn FnMut(u64, &[u8]),
) -> Result<Vec<Group>> {
    let source = Source::open(from, &regions::config(&plan.from, options)?)?;
    fs::create_dir_all(partial).map_err(|e| io_error(partial, e))?;
    let (mut copies, mut refused) = (Vec::new(), Vec::new());
    for id in source.groups() {
        let found = source.group(id, &plan.state, &options.committed)?;
        source.each_key(id, |key| {
            let is_raft_state =
                key == plan.state.bytes() || Some(key) == plan.members_key.as_deref();
            if found.is_none() || !is_raft_state {
                skipped(id, key);
            }
        });
        let found = match found {
            None => continue,
            Some(Err(why)) => {
                refused.push(Refusal { group: id, why });
                continue;
            }
            Some(Ok(found)) => found,
        };
        copies.push(GroupCopy { members: members_of(&source, id, plan)?, found });
    }
    // The target is created unless every group that was found had to be skipped.
    let should_publish = !copies.is_empty() || refused.is_empty();
    let built = if should_publish && options.together {
        create_log_dir(&partial.join("groups"), &plan.to)?;
        target::copy_together(&source, &copies, partial, &options.target())?
    } else {
        for name in copies.iter().map(|copy| copy.found.group.id.to_string()) {
            create_log_dir(&partial.join(&name), &plan.to.join(&name))?;
        }
        target::copy_separately(&source, &copies, partial, &options.target())?;
        partial.to_owned()
    };
    if should_publish {
        publish(&built, &plan.to, options)?;
    }
    if built != partial || !should_publish {
        fs::remove_dir(partial).map_err(|e| io_error(partial, e))?;
    }
    let imported = copies.into_iter().map(|copy| copy.found.group).collect();
    if refused.is_empty() { Ok(imported) } else { Err(Error::Refused { refused, imported }) }
}

/// Fails if `to` is inside one of the source directories.
fn check_outside(to: &Path, from: &[&Path]) -> Result<()> {
    let real = |dir: &Path| fs::canonicalize(dir).map_err(|e| io_error(dir, e));
    let parent = to.ancestors().skip(1).find(|dir| dir.exists()).unwrap_or(Path::new("."));
    let parent = real(parent)?;
    for dir in from {
        if parent.starts_with(real(dir)?) {
            return Err(Error::InSource(to.to_owned()));
        }
    }
    Ok(())
}

/// Creates the directory of a log that will be published as `target`, with the owner of that place.
fn create_log_dir(dir: &Path, target: &Path) -> Result<()> {
    access::create_log_dir(dir, target).map_err(|e| io_error(dir, e))
}

fn parent_of(dir: &Path) -> &Path {
    dir.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))
}

/// Decides whether the finished logs may vote, and renames their directory to `to`, durably.
fn publish(partial: &Path, to: &Path, options: &ImportOptions) -> Result<()> {
    let logs = match has_segment(partial) {
        true => vec![partial.to_owned()],
        false => entries(partial)?.iter().map(|name| partial.join(name)).collect(),
    };
    for path in logs {
        let fs = DiskFs::new(&path);
        let marked = if options.is_move { unmark_copy(&fs) } else { mark_as_copy(&fs).map(drop) };
        marked.map_err(|source| Error::Groups { path, source })?;
    }
    let sync = |dir: &Path| {
        let opened = fs::File::open(dir);
        opened.and_then(|dir| dir.sync_all()).map_err(|e| io_error(dir, e))
    };
    access::inherit_access(partial, to).map_err(|e| io_error(partial, e))?;
    // DURABILITY: syncs the directory's entries before the rename, and its parent afterwards. The
    // logs were synced when they were closed.
    sync(partial)?;
    fs::rename(partial, to).map_err(|e| io_error(to, e))?;
    sync(parent_of(to))
}

fn entries(dir: &Path) -> Result<Vec<String>> {
    let listed = fs::read_dir(dir).map_err(|e| io_error(dir, e))?;
    let name = |entry: io::Result<fs::DirEntry>| {
        Ok(entry.map_err(|e| io_error(dir, e))?.file_name().to_string_lossy().into_owned())
    };
    listed.map(name).collect()
}

fn io_error(path: &Path, source: io::Error) -> Error {
    Error::Io { path: path.to_owned(), source }
}
