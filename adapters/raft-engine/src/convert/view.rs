//! Builds a writable view of a raft-engine directory, so that the original is never modified.
//!
//! raft-engine has no read-only mode. It creates a lock file, and truncates any unreadable tail of
//! the last file of each queue. A conversion therefore opens it on a separate directory:
//!
//! ```text
//!  FROM/…01.raftlog   ◀── symbolic link ── VIEW/…01.raftlog
//!  SPILL/…02.raftlog  ◀── symbolic link ── VIEW/…02.raftlog
//!  FROM/…03.raftlog   ─── copy ──────────▶ VIEW/…03.raftlog    the last of its queue
//! ```
//!
//! At most two files are copied, each of 128 MB by default. The copies take no space if the file
//! system can share their blocks.
//!
//! INVARIANT: only the copies are opened for writing. Hard links are not used, because a write
//! through one would reach the source, and creating one changes the source file's ctime.
//!
//! INVARIANT: files that raft-engine would silently skip or truncate are rejected first: those
//! before a gap in the numbering, and those with an unreadable header. What it truncates from the
//! copies is checked after the open. The exception is a gap that a purge explains; see `gap`.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Read},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::{
    error::{Result, SourceError, io_error},
    gap,
    tail::{self, HEADER_LEN, MAGIC},
};
use crate::Config;

/// The file extensions of the two queues, and of the files that wait for reuse.
const ENDINGS: [&str; 3] = ["raftlog", "rewrite", "raftlog.reserved"];

/// The view's directory, which is removed on drop.
#[derive(Debug)]
pub struct View {
    dir: PathBuf,
    /// The source files that were copied.
    copied: Vec<QueueFile>,
    /// Prevents the node that owns the source from starting.
    _locks: Vec<File>,
}

/// The number and path of a file in a queue.
pub(super) type QueueFile = (u64, PathBuf);

impl View {
    /// Creates a view of `from` in the new directory `dir`. `config` has the sizes with which
    /// raft-engine has written it.
    ///
    /// # Errors
    /// `NoSource`, `InUse`, `NotInOrder`, `NoRewriteQueue` or `Unreadable`, before anything is
    /// created; `Io`.
    pub fn new(from: &[&Path], dir: &Path, config: &Config) -> Result<Self> {
        let locks = from.iter().filter_map(|dir| lock(dir).transpose());
        let locks = locks.collect::<Result<_>>()?;
        let mut view = Self { _locks: locks, dir: dir.to_owned(), copied: Vec::new() };
        let [appended, rewritten, reserved] = list(from)?;
        let purged_count = gap::purged_count(&appended, &rewritten, reserved.len(), config)?;
        let mut queues = [appended, rewritten];
        if purged_count > 0 {
            queues[0].drain(..purged_count);
            tracing::warn!(first = ?queues[0][0].1, "ignoring the purged files before this one");
        }
        queues.iter().try_for_each(|files| check(files))?;
        // Every open of raft-engine creates a `.rewrite` file, and no purge deletes the last one.
        if let ([(2.., first), ..], []) = (&queues[0][..], &queues[1][..]) {
            return Err(SourceError::NoRewriteQueue(first.clone()));
        }
        fs::create_dir_all(dir).map_err(|e| io_error(dir, e))?;
        for files in queues {
            let last = files.last().map(|(number, _)| *number);
            for (number, path) in &files {
                let here = dir.join(path.file_name().unwrap_or_default());
                let created = if Some(*number) == last {
                    view.copied.push((*number, path.clone()));
                    copy(path, &here)
                } else {
                    fs::canonicalize(path).and_then(|path| symlink(path, &here))
                };
                created.map_err(|e| io_error(path, e))?;
            }
        }
        Ok(view)
    }

    /// Opens raft-engine on the view, and checks that it has cut no synced batch from the copies.
    /// Drop the engine before the view.
    ///
    /// # Errors
    /// `Engine`, `Corrupt`, `LastBatchDamaged`, `Io`.
    pub fn open(&self) -> Result<raft_engine::Engine> {
        let dir = self.dir.to_string_lossy().into_owned();
        // With more threads, raft-engine applies a compaction before an earlier truncation. It then
        // brings back replaced entries, or panics.
        let config = raft_engine::Config { dir, recovery_threads: 1, ..Default::default() };
        let engine = raft_engine::Engine::open(config)?;
        for (number, path) in &self.copied {
            let here = self.dir.join(path.file_name().unwrap_or_default());
            let kept = fs::metadata(&here).map_err(|e| io_error(&here, e))?.len();
            tail::check(path, *number, kept)?;
        }
        Ok(engine)
    }

    /// Removes the view's directory. Unlike a drop, this reports errors.
    ///
    /// # Errors
    /// `Io`.
    pub fn remove(self) -> Result<()> {
        fs::remove_dir_all(&self.dir).map_err(|e| io_error(&self.dir, e))
    }
}

impl Drop for View {
    fn drop(&mut self) {
        // Either `remove` has run, or an earlier error is being reported.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// The files with each of the [`ENDINGS`], in order.
fn list(from: &[&Path]) -> Result<[Vec<QueueFile>; 3]> {
    let mut queues = ENDINGS.map(|_| Vec::new());
    for dir in from {
        for entry in fs::read_dir(dir).map_err(|e| io_error(dir, e))? {
            let entry = entry.map_err(|e| io_error(dir, e))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((number, ending)) = name.split_once('.') else { continue };
            let queue = ENDINGS.iter().position(|queue| *queue == ending);
            if let (Some(queue), Ok(number)) = (queue, number.parse())
                && !entry.path().is_dir()
            {
                queues[queue].push((number, dir.join(name)));
            }
        }
    }
    if queues[0].is_empty() {
        return Err(SourceError::NoSource(
            from.first().map(|dir| dir.to_path_buf()).unwrap_or_default(),
        ));
    }
    queues.iter_mut().for_each(|files| files.sort());
    Ok(queues)
}

/// Takes a shared lock on the `LOCK` file of raft-engine or hardlog, without writing to it. Returns
/// `None` if there is no such file, as in a copy.
///
/// # Errors
/// `InUse`, `Io`.
pub fn lock(dir: &Path) -> Result<Option<File>> {
    let path = dir.join("LOCK");
    let file = match File::open(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(|e| io_error(&path, e))?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(SourceError::InUse(dir.to_owned())),
        Err(TryLockError::Error(e)) => Err(io_error(&path, e)),
    }
}

/// Checks that a queue's files are numbered consecutively and have valid headers.
fn check(files: &[QueueFile]) -> Result<()> {
    // The last gap is named, because raft-engine ignores all files before that one.
    for pair in files.windows(2).rev() {
        let [(before, file), (after, next)] = pair else { continue };
        if before.checked_add(1) != Some(*after) {
            return Err(SourceError::NotInOrder { file: file.clone(), next: next.clone() });
        }
    }
    for (at, (_, path)) in files.iter().enumerate() {
        let readable = has_header(path, at + 1 == files.len()).map_err(|e| io_error(path, e))?;
        if !readable {
            return Err(SourceError::Unreadable(path.clone()));
        }
    }
    Ok(())
}

/// Whether a file has a raft-engine header. The last file may instead be preallocated and all
/// zeros.
fn has_header(path: &Path, is_last: bool) -> io::Result<bool> {
    let mut file = File::open(path)?;
    let mut header = Vec::new();
    file.by_ref().take(HEADER_LEN as u64).read_to_end(&mut header)?;
    if let Some(version) = header.strip_prefix(MAGIC)
        && let Ok(version) = version.try_into()
    {
        return Ok(matches!(u64::from_be_bytes(version), 1 | 2));
    }
    let mut zeros = header.iter().all(|byte| *byte == 0);
    let mut chunk = vec![0; 64 << 10];
    while is_last && zeros {
        match file.read(&mut chunk)? {
            0 => return Ok(true),
            len => zeros = chunk[..len].iter().all(|byte| *byte == 0),
        }
    }
    Ok(false)
}

/// Copies a file's contents without its permissions, so that the copy is writable.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    io::copy(&mut File::open(from)?, &mut File::create_new(to)?).map(drop)
}
