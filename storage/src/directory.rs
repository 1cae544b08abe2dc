//! Lists and classifies the files in a log directory, and takes the directory lock.
//!
//! Used by `open`, `inspect` and `repair`. Listing opens no file. While the log is in use, a
//! listing can be stale at once: a caller that fails to open a listed file must list again.

pub(crate) mod copy_mark;

use std::{
    any::Any,
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::PathBuf,
    sync::{Arc, PoisonError, RwLock},
};

pub(crate) use self::copy_mark::is_backup_copy;
pub(crate) use crate::layout::BALLAST;
use crate::{
    entry::{EntryId, Index, Term},
    error::{Error, Result, shell_quote},
    fs::{
        Dir, DirEntry, Fs, Kind, LockState, Process, StagingRole, is_known_to_lack, is_shortage,
        staging::UNFINISHED,
    },
    layout::{
        BACKUP_FILES, BACKUP_MANIFEST, BACKUP_MARKER, BALLAST_SCRATCH, Classified,
        RAFT_ENGINE_MARKER, STAGING_DIR, STAGING_LOCK, SegmentId, SnapshotName, classify,
        other_store, segment_name,
    },
};

impl dyn Fs + '_ {
    /// Like [`Fs::sync_dir`], with an error that names the directory.
    pub(crate) fn sync_names(&self, dir: Dir) -> Result<()> {
        // DURABILITY: each caller says what depends on the names.
        self.sync_dir(dir).map_err(|e| Error::io("sync", self.dir_path(dir), e))
    }
}

/// The contents of a log directory. Lengths are in bytes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Inventory {
    /// The directory.
    pub path: PathBuf,
    /// Whether a process holds the directory lock.
    pub lock: LockState,
    /// Segments and their lengths.
    pub segments: BTreeMap<SegmentId, u64>,
    /// Index files and their lengths.
    pub indexes: BTreeMap<SegmentId, u64>,
    /// Snapshot files of the default log (group 0) and their lengths, by index and term.
    pub snapshots: BTreeMap<(Index, Term), u64>,
    /// Snapshot files of the other groups and their lengths, by group number, index and term.
    pub group_snapshots: BTreeMap<(u32, Index, Term), u64>,
    /// Temporary files: the log's own files in `tmp/`, and unfinished snapshots, whose names are
    /// prefixed with `snapshots/`.
    pub temporary: Vec<(String, u64)>,
    /// Files in `quarantine/`.
    pub quarantined: Vec<(String, u64)>,
    /// Names that do not belong to a log. The library never modifies these files.
    pub foreign: Vec<String>,
    /// Segment names that are not regular files. They make an open fail.
    pub irregular: Vec<String>,
    /// The length of [`RAFT_ENGINE_MARKER`], if that file exists.
    pub(crate) marker_len: Option<u64>,
    /// Whether the directory is marked as a copy.
    #[doc(hidden)]
    pub is_backup_copy: bool,
}

/// Lists the directory of `fs`.
///
/// # Errors
/// `NotALog` if the directory is missing or contains no log files; `Io`.
pub fn list_files(fs: &dyn Fs) -> Result<Inventory> {
    let not_a_log = || Error::NotALog { path: fs.root().to_path_buf() };
    let found = Inventory::of(fs, fs.lock_state(), &Dir::ALL);
    let found = found.map_err(|e| if e.is_not_found() { not_a_log() } else { e })?;
    let has_snapshot = found.snapshot_files().next().is_some();
    let nothing = found.segments.is_empty() && found.indexes.is_empty() && !has_snapshot;
    if nothing && found.irregular.is_empty() { Err(not_a_log()) } else { Ok(found) }
}

impl Inventory {
    /// Returns the directory, the name and the length of each temporary file.
    pub(crate) fn temporary_files(&self) -> impl Iterator<Item = (Dir, &str, u64)> {
        self.temporary.iter().map(|(path, len)| match path.split_once('/') {
            Some((_, name)) => (Dir::Snapshots, name, *len),
            None => (Dir::Tmp, path.as_str(), *len),
        })
    }

    /// Lists only the directories in `dirs`.
    pub(crate) fn of(fs: &dyn Fs, lock: LockState, dirs: &[Dir]) -> Result<Self> {
        let mut found = Self { lock, path: fs.root().to_path_buf(), ..Self::default() };
        for &dir in dirs {
            for file in list(fs, dir)? {
                found.add(dir, file);
            }
        }
        found.foreign.sort_unstable();
        found.temporary.sort_unstable();
        Ok(found)
    }

    /// The total length of all segments, index files and snapshots.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let files = self.segments.values().chain(self.indexes.values());
        files.chain(self.snapshots.values()).chain(self.group_snapshots.values()).sum()
    }

    /// Returns whether the directory has the group's snapshot file for the entry `id`.
    pub(crate) fn has_snapshot(&self, number: u32, id: EntryId) -> bool {
        match number {
            0 => self.snapshots.contains_key(&(id.index, id.term)),
            _ => self.group_snapshots.contains_key(&(number, id.index, id.term)),
        }
    }

    /// The snapshot files of all groups and their lengths, in the order of [`SnapshotName`].
    pub(crate) fn snapshot_files(&self) -> impl Iterator<Item = (SnapshotName, u64)> {
        let group0 = self.snapshots.iter().map(|(&(index, term), len)| ((0, index, term), len));
        let all = group0.chain(self.group_snapshots.iter().map(|(key, len)| (*key, len)));
        all.map(|((group, index, term), len)| (SnapshotName { group, index, term }, *len))
    }

    fn add(&mut self, dir: Dir, found: DirEntry) {
        let DirEntry { name, kind, len } = found;
        match (classify(dir, &name), kind) {
            (Classified::Segment(id), Kind::File) => {
                self.segments.insert(id, len);
            }
            (Classified::Index(id), Kind::File) => {
                self.indexes.insert(id, len);
            }
            (Classified::Snapshot { index, term }, Kind::File) => {
                match SnapshotName::parse(&name).map_or(0, |name| name.group) {
                    0 => self.snapshots.insert((index, term), len),
                    group => self.group_snapshots.insert((group, index, term), len),
                };
            }
            (Classified::Segment(_), _) => self.irregular.push(name),
            // Every healthy log has ballast, so it is not reported as a leftover.
            (Classified::Temporary, Kind::File) if BALLAST.contains(&name.as_str()) => {}
            (Classified::Temporary | Classified::Lock, Kind::File) if name == BACKUP_MARKER => {
                self.is_backup_copy = true;
            }
            (Classified::Temporary, Kind::File | Kind::Other) => {
                let elsewhere = dir != Dir::Tmp;
                let name = if elsewhere { format!("{}/{name}", dir.name()) } else { name };
                self.temporary.push((name, len));
            }
            (Classified::Quarantined, Kind::File | Kind::Other) => {
                self.quarantined.push((name, len));
            }
            (Classified::Lock, Kind::File) if name == RAFT_ENGINE_MARKER => {
                self.marker_len = Some(len);
            }
            (Classified::Lock, _) | (Classified::Directory, Kind::Directory) => {}
            _ if dir == Dir::Root => self.foreign.push(name),
            _ => self.foreign.push(format!("{}/{name}", dir.name())),
        }
    }
}

/// Whether the directory contains a log or its remains. Snapshots, index files and renamed or
/// compressed segments count as remains, so that an open fails instead of creating a new log.
pub(crate) fn is_log(fs: &dyn Fs) -> Result<bool> {
    Ok(find_log_file(fs, &[Dir::Root, Dir::Snapshots])?.is_some())
}

/// Whether `len` bytes cannot be allocated. This tries it, because the reported free space omits
/// quotas and may be unknown. No other process may be writing to the directory.
pub(crate) fn lacks_space(fs: &dyn Fs, len: u64) -> bool {
    is_reported_to_lack(fs, len) || try_allocation(fs, len).is_err_and(|e| is_shortage(&e))
}

/// Whether the file system reports less than `len` free bytes. Its reserved blocks may still do.
pub(crate) fn is_reported_to_lack(fs: &dyn Fs, len: u64) -> bool {
    fs.free_space().is_ok_and(|free| is_known_to_lack(free, len))
}

/// Allocates `len` bytes and frees them again. No other process may be writing to the directory.
pub(crate) fn try_allocation(fs: &dyn Fs, len: u64) -> io::Result<()> {
    // DURABILITY: no sync: the next open deletes leftovers in tmp/.
    let _ = fs.unlink(Dir::Tmp, BALLAST_SCRATCH);
    let allocated = fs.create(Dir::Tmp, BALLAST_SCRATCH).and_then(|file| file.allocate(len));
    // If the file stays, the next probe or open deletes it.
    let _ = fs.unlink(Dir::Tmp, BALLAST_SCRATCH);
    allocated
}

/// Takes the exclusive directory lock.
///
/// # Errors
/// `Locked`, `Io`.
pub(crate) fn lock(fs: &dyn Fs) -> Result<Box<dyn Any + Send + Sync>> {
    fs.lock().map_err(|e| match e.kind() {
        ErrorKind::WouldBlock => Error::Locked { path: fs.root().into(), holder: fs.lock_holder() },
        _ => Error::io("lock", fs.root(), e),
    })
}

/// Permission to modify the directory, for handles that can outlive the directory lock.
///
/// The engine revokes the permit before it releases the lock, because another process may then open
/// the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct WritePermit {
    is_revoked: Arc<RwLock<bool>>,
    process: Process,
}

impl WritePermit {
    /// Runs `modify` unless the permit was revoked. A nested call could deadlock with
    /// [`Self::revoke`], so only a rotation may make one: the shutdown waits for that first.
    pub(crate) fn run<T>(&self, modify: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.process.check().map_err(io::Error::other)?;
        let is_revoked = self.is_revoked.read().unwrap_or_else(PoisonError::into_inner);
        if *is_revoked {
            return Err(io::Error::other("the log was closed; reopen it and use a new handle"));
        }
        modify()
    }

    /// Waits for running modifications and rejects all later ones.
    pub(crate) fn revoke(&self) {
        *self.is_revoked.write().unwrap_or_else(PoisonError::into_inner) = true;
    }
}

/// The name of a file that prevents creating a log in the directory, if there is one.
pub(crate) fn occupied(fs: &dyn Fs) -> Result<Option<String>> {
    find_log_file(fs, &[Dir::Root, Dir::Snapshots, Dir::Quarantine])
}

/// Fails if the directory holds files of another store. A node that started an empty log beside its
/// old one would forget its vote and its entries.
///
/// # Errors
/// `OtherStore`, `Io`.
pub(crate) fn check_no_other_store(fs: &dyn Fs) -> Result<()> {
    let entries = match list(fs, Dir::Root) {
        Err(e) if e.is_not_found() => return Ok(()),
        listed => listed?,
    };
    let files = entries.into_iter().filter(|entry| entry.kind != Kind::Directory);
    let mut files: Vec<String> = files.map(|entry| entry.name).collect();
    files.sort_unstable();
    let Some(store) = files.iter().find_map(|name| other_store(name)) else { return Ok(()) };
    files.retain(|name| other_store(name) == Some(store));
    Err(Error::OtherStore { path: fs.root().to_path_buf(), store, files })
}

/// Fails if the directory is the top of a backup. Whoever starts a node there expects its data.
///
/// # Errors
/// `Io`.
pub(crate) fn check_no_backup(fs: &dyn Fs) -> Result<()> {
    let entries = match list(fs, Dir::Root) {
        Err(e) if e.is_not_found() => return Ok(()),
        listed => listed?,
    };
    let has = |name| entries.iter().any(|entry| entry.name == name);
    if !has(BACKUP_MANIFEST) || !has(BACKUP_FILES) {
        return Ok(());
    }
    let why = format!(
        "it is a backup, with {BACKUP_MANIFEST} and {BACKUP_FILES}/; run `wal-tool restore {} \
         NEW-DIR`, and use the new directory",
        shell_quote(fs.root())
    );
    Err(Error::io("create a log in", fs.root(), io::Error::new(ErrorKind::AlreadyExists, why)))
}

/// Returns the name of the first file in `dirs` that holds data of a log. The root may be missing.
///
/// # Errors
/// `Io`, also if the directory is the output or the destination of an unfinished restore or import.
/// A node that started there would lack votes and entries.
fn find_log_file(fs: &dyn Fs, dirs: &[Dir]) -> Result<Option<String>> {
    let unfinished = |leftovers: &str| {
        let why = format!(
            "a restore or an import is running or was interrupted; repeat it, or else delete \
             {leftovers}{STAGING_DIR}*"
        );
        Err(Error::io("use", fs.root(), io::Error::other(why)))
    };
    let role = fs.staging_role();
    if role == Some(StagingRole::Output) {
        return Err(Error::io("use", fs.root(), io::Error::other(UNFINISHED)));
    }
    for &dir in dirs {
        let entries = match list(fs, dir) {
            Err(e) if e.is_not_found() => break,
            listed => listed?,
        };
        let has = |name| dir == Dir::Root && entries.iter().any(|entry| entry.name == name);
        let found = entries.iter().find(|entry| holds_log_data(dir, &entry.name));
        // Earlier releases of wal-tool have no lock, and may leave an empty directory beside a log.
        if has(STAGING_LOCK) || found.is_none() && has(STAGING_DIR) {
            return unfinished("everything in the directory, including the hidden ");
        }
        if let Some(entry) = found {
            return Ok(Some(entry.name.clone()));
        }
    }
    if role == Some(StagingRole::Destination) {
        return unfinished(&shell_quote(fs.root().components().as_path()));
    }
    Ok(None)
}

fn holds_log_data(dir: Dir, name: &str) -> bool {
    match classify(dir, name) {
        Classified::Segment(_)
        | Classified::Index(_)
        | Classified::Snapshot { .. }
        | Classified::Quarantined => true,
        Classified::Foreign => dir == Dir::Root && is_renamed_segment(name),
        Classified::Lock | Classified::Temporary | Classified::Directory => false,
    }
}

/// Whether `name` is a segment name with a suffix, as after compressing or renaming a segment.
fn is_renamed_segment(name: &str) -> bool {
    let front = name.get(..segment_name(0).len()).unwrap_or_default();
    front != name && matches!(classify(Dir::Root, front), Classified::Segment(_))
}

/// Lists one directory. A missing subdirectory counts as empty, because it is created on demand.
pub(crate) fn list(fs: &dyn Fs, dir: Dir) -> Result<Vec<DirEntry>> {
    match fs.list(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound && dir != Dir::Root => Ok(Vec::new()),
        other => other.map_err(|e| Error::io("list", fs.dir_path(dir), e)),
    }
}
