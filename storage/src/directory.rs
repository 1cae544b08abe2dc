//! A log's directory: the names in it, sorted out, and its lock.
//!
//! Above: `open`, `inspect`, `repair`. Below: `layout`, the `Fs`. Opens no file.
//! On a live log the answer is of yesterday as soon as it is given: a name that is listed may be gone
//! when it is opened, and whoever meets that looks again.

use std::{
    any::Any,
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::PathBuf,
    sync::{Arc, PoisonError, RwLock},
};

use crate::{
    entry::{Index, Term},
    error::{Error, Result},
    fs::{Dir, Found, Fs, Kind, LockState},
    layout::{Classified, SegmentId, classify, segment_name, snapshot_of},
};

/// Files in `tmp/` that keep space for the log on a full disk (`stream::ballast`). Whoever
/// looks there takes them for space prepared for a segment, as it is.
pub(crate) const BALLAST: [&str; 3] = ["spare-ballast-1", "spare-ballast-2", "spare-ballast-3"];

/// What is in a log's directory. Lengths are in bytes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Inventory {
    /// The directory.
    pub path: PathBuf,
    /// Who has it open.
    pub lock: LockState,
    /// Segments and their lengths.
    pub segments: BTreeMap<SegmentId, u64>,
    /// Index files and their lengths.
    pub indexes: BTreeMap<SegmentId, u64>,
    /// Snapshot files of the log that every directory has, by index and term, and their lengths.
    pub snapshots: BTreeMap<(Index, Term), u64>,
    /// Those of groups that were added, which stand behind the number of their group.
    pub group_snapshots: BTreeMap<(u32, Index, Term), u64>,
    /// Unfinished work, or its leavings: files in `tmp/`, and those in `snapshots/`, which have that in
    /// front of their names.
    pub temporary: Vec<(String, u64)>,
    /// Files that a repair set aside.
    pub quarantined: Vec<(String, u64)>,
    /// Names that are none of a log's: left alone by everybody.
    pub foreign: Vec<String>,
    /// Names of segments that stand for something else than a regular file: an open refuses.
    pub irregular: Vec<String>,
}

/// Lists the directory of `fs`.
///
/// # Errors
/// `NotALog` where there is no directory, or nothing of a log in it; `Io`.
pub fn look(fs: &dyn Fs) -> Result<Inventory> {
    let not_a_log = || Error::NotALog { path: fs.root().to_path_buf() };
    let lock = fs.lock_state();
    let found = match Inventory::of(fs, lock, &Dir::ALL) {
        Err(e) if e.is_not_found() => return Err(not_a_log()),
        other => other?,
    };
    let nothing =
        found.segments.is_empty() && found.indexes.is_empty() && found.snapshots.is_empty();
    if nothing && found.irregular.is_empty() { Err(not_a_log()) } else { Ok(found) }
}

impl Inventory {
    /// What is in `dirs`, which are all that anybody asks for.
    pub(crate) fn of(fs: &dyn Fs, lock: LockState, dirs: &[Dir]) -> Result<Self> {
        let mut found = Self {
            lock,
            path: fs.root().to_path_buf(),
            segments: BTreeMap::new(),
            indexes: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            group_snapshots: BTreeMap::new(),
            temporary: Vec::new(),
            quarantined: Vec::new(),
            foreign: Vec::new(),
            irregular: Vec::new(),
        };
        for &dir in dirs {
            list(fs, dir)?.into_iter().for_each(|name| found.sort_in(dir, name));
        }
        found.foreign.sort_unstable();
        found.temporary.sort_unstable();
        Ok(found)
    }

    /// Bytes of all files of the log.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let files = self.segments.values().chain(self.indexes.values());
        files.chain(self.snapshots.values()).chain(self.group_snapshots.values()).sum()
    }

    fn sort_in(&mut self, dir: Dir, found: Found) {
        let Found { name, kind, len } = found;
        match (classify(dir, &name), kind) {
            (Classified::Segment(id), Kind::File) => drop(self.segments.insert(id, len)),
            (Classified::Index(id), Kind::File) => drop(self.indexes.insert(id, len)),
            (Classified::Snapshot { index, term }, Kind::File) => {
                match snapshot_of(&name).map_or(0, |(group, ..)| group) {
                    0 => self.snapshots.insert((index, term), len),
                    group => self.group_snapshots.insert((group, index, term), len),
                };
            }
            (Classified::Segment(_), _) => self.irregular.push(name),
            // A part of each log that is well.
            (Classified::Temporary, Kind::File) if BALLAST.contains(&name.as_str()) => {}
            (Classified::Temporary, Kind::File | Kind::Other) => {
                let elsewhere = dir != Dir::Tmp;
                let name = if elsewhere { format!("{}/{name}", dir.name()) } else { name };
                self.temporary.push((name, len));
            }
            (Classified::Quarantined, Kind::File | Kind::Other) => {
                self.quarantined.push((name, len));
            }
            (Classified::Lock, _) | (Classified::Directory, Kind::Directory) => {}
            _ if dir == Dir::Root => self.foreign.push(name),
            _ => self.foreign.push(format!("{}/{name}", dir.name())),
        }
    }
}

/// Whether there is a log. Snapshots, index files or packed segments alone are the remains of one: open
/// refuses then.
pub(crate) fn is_log(fs: &dyn Fs) -> Result<bool> {
    let root = match list(fs, Dir::Root) {
        Err(e) if e.is_not_found() => return Ok(false),
        other => other?,
    };
    let ours = |c: Classified| matches!(c, Classified::Segment(_) | Classified::Index(_));
    if root.iter().any(|f| ours(classify(Dir::Root, &f.name)) || hides_segment(&f.name)) {
        return Ok(true);
    }
    let snapshot =
        |f: &Found| matches!(classify(Dir::Snapshots, &f.name), Classified::Snapshot { .. });
    Ok(list(fs, Dir::Snapshots)?.iter().any(snapshot))
}

/// Takes the log for this process.
///
/// # Errors
/// `Locked`, `Io`.
pub(crate) fn lock(fs: &dyn Fs) -> Result<Box<dyn Any + Send + Sync>> {
    fs.lock().map_err(|e| {
        if e.kind() == ErrorKind::WouldBlock {
            Error::Locked { path: fs.root().to_path_buf(), holder: fs.lock_holder() }
        } else {
            Error::io("lock", fs.root(), e)
        }
    })
}

/// Permission to modify the directory, for handles that can outlive the directory lock.
///
/// The engine revokes it before it releases the lock, because another owner may then open the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct WritePermit {
    is_revoked: Arc<RwLock<bool>>,
}

impl WritePermit {
    /// Runs `modify` unless the permit was revoked. Calls must not be nested.
    pub(crate) fn run<T>(&self, modify: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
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

/// What makes a directory no place for a new log.
pub(crate) fn occupied(fs: &dyn Fs) -> Result<Option<String>> {
    for dir in [Dir::Root, Dir::Snapshots, Dir::Quarantine] {
        for Found { name, .. } in list(fs, dir)? {
            match classify(dir, &name) {
                Classified::Segment(_)
                | Classified::Index(_)
                | Classified::Snapshot { .. }
                | Classified::Quarantined => return Ok(Some(name)),
                Classified::Foreign if dir == Dir::Root && hides_segment(&name) => {
                    return Ok(Some(name));
                }
                Classified::Lock
                | Classified::Temporary
                | Classified::Directory
                | Classified::Foreign => {}
            }
        }
    }
    Ok(None)
}

/// Whether a foreign name is that of a segment with something behind it: somebody has packed or renamed
/// the file.
fn hides_segment(name: &str) -> bool {
    let front = name.get(..segment_name(0).len()).unwrap_or_default();
    front != name && matches!(classify(Dir::Root, front), Classified::Segment(_))
}

/// The names in one folder. Those that a log makes when it needs them may be missing.
pub(crate) fn list(fs: &dyn Fs, dir: Dir) -> Result<Vec<Found>> {
    match fs.list(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound && dir != Dir::Root => Ok(Vec::new()),
        other => other.map_err(|e| Error::io("list", fs.root().join(dir.name()), e)),
    }
}
