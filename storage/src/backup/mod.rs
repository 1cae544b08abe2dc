//! Online and incremental backup, and restore.
//!
//! ```text
//!   pin ─▶ newest segment ─▶ snapshots ─▶ older segments ─▶ index files ─▶ unpin ─▶ verify
//! ```
//!
//! A backup [pins](Fs::pin) the source, so that the writer defers deleting and recycling files. It
//! never blocks the writer, and it keeps only a few files open. Correctness does not depend on the
//! pin: the finished copy is verified in full, and the backup starts over if the copy is damaged
//! while the source is not, or if it ends too early (`completeness`). A damaged source is copied
//! with its damage, and the result says so.
//!
//! Files are copied and verified as they are stored, so an encrypted log needs no key.
//!
//! The copy and any linked files are checked on the device. Sealed segments and snapshots are read
//! from the device too, so that they do not fill the page cache. After a read error or a damaged
//! copy they are read through that cache, which may still hold the contents of a sector that has
//! gone bad. A sector that stays unreadable is copied as garbage, which the verification judges.
//!
//! INVARIANT: the source is never modified, and no existing file in the target is overwritten.
//! INVARIANT: a file gets its final name in the target only after its contents are durable.
//! INVARIANT: the name of the newest segment is durable before any other segment is copied. An
//! interrupted copy therefore lacks files that it refers to, and cannot pass for a shorter log.

mod completeness;
pub(crate) mod copy;
pub(crate) mod location;
pub(crate) mod source;
mod transfer;

use std::{
    io,
    path::{Component, Path},
};

use self::{
    copy::FileLocation,
    source::{describe_mark, pin},
    transfer::{BackupAttempt, LinkableFiles},
};
use crate::{
    directory::{Inventory, copy_mark::mark_as_copy, list_files},
    error::{Error, Result},
    fs::{Dir, Fs, Uncached, reread::Reread},
    inspect::{Code, Outcome, VerifyOptions, VerifyReport, verify},
    layout::{BACKUP_MARKER, BACKUP_MARKER_TEXT, RAFT_ENGINE_MARKER, index_name, segment_name},
};

/// How often a backup tries to produce a copy that verifies.
const ATTEMPTS_MAX: usize = 5;

/// A file that was copied.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopiedFile {
    /// The directory that holds the file.
    pub dir: Dir,
    /// The file name.
    pub name: String,
    /// The length in bytes.
    pub len: u64,
    /// The CRC-32 of the contents.
    pub crc: u32,
}

impl CopiedFile {
    /// Describes a file of an earlier backup, for example from its manifest.
    #[must_use]
    pub fn new(dir: Dir, name: impl Into<String>, len: u64, crc: u32) -> Self {
        Self { dir, name: name.into(), len, crc }
    }

    /// Returns the location of this file, or of its original, in `fs`.
    pub(crate) fn at<'a>(&'a self, fs: &'a dyn Fs) -> FileLocation<'a> {
        FileLocation::new(fs, self.dir, &self.name)
    }
}

/// The result of a backup or restore.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Backup {
    /// The files, in the order in which they were copied. The last one of a backup is the mark
    /// that keeps it from voting, and a further copy needs it like the others.
    pub files: Vec<CopiedFile>,
    /// How many of the files were linked from an earlier backup instead of copied.
    pub shared: usize,
    /// The state of the log. If the outcome is `Clean` or `Heals`, this is the full verification
    /// of the copy. Any other outcome means that the source is damaged, and so is the copy.
    pub report: VerifyReport,
}

impl Backup {
    /// Returns the total size of the files in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.len).sum()
    }
}

/// An earlier backup of the same log. Files that have not changed since then need no copy.
#[derive(Clone, Copy)]
pub struct BaseBackup<'a> {
    /// The directory of the earlier backup.
    pub fs: &'a dyn Fs,
    /// Its files, with the lengths and checksums recorded when it was made.
    pub files: &'a [CopiedFile],
    /// Hard-links one of its files into the new backup. If this fails, the file is copied.
    pub link: &'a dyn Fn(Dir, &str) -> io::Result<()>,
}

impl std::fmt::Debug for BaseBackup<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BaseBackup").field("fs", &self.fs).finish_non_exhaustive()
    }
}

/// Copies the log in `from` to `to`, creating the directory, and verifies the copy. Calls
/// `progress` after each file.
///
/// This or another process may be writing to the log. The copy holds everything that was synced
/// before the call. Check [`Backup::report`]: a damaged log is copied too. The copy lacks all later
/// votes, so its first open records [`DataLoss::Vote`](crate::DataLoss::Vote).
///
/// ```
/// use hardlog::{Log, Options, backup::backup, fs::DiskFs, inspect::Outcome};
///
/// # let temp_dir = tempfile::tempdir()?;
/// # let (dir, backup_dir) = (temp_dir.path().join("log"), temp_dir.path().join("backup"));
/// let mut log = Log::create(&dir, Options::new())?;
/// log.append_commands(1, ["set x 1"])?;
/// log.sync()?;
///
/// let copy = backup(&DiskFs::new(&dir), &DiskFs::new(&backup_dir), &mut |_file| {})?;
/// assert!(matches!(copy.report.outcome_as_copy(), Outcome::Clean | Outcome::Heals));
/// # Ok::<(), hardlog::Error>(())
/// ```
///
/// # Errors
/// `Exists` if `to` is not empty; `NotALog`; `Full`. `Io` if a call fails, if `to` lies inside
/// `from`, or if no attempt produced a copy that verifies. Files may remain in `to` after an error.
pub fn backup(from: &dyn Fs, to: &dyn Fs, progress: &mut dyn FnMut(&CopiedFile)) -> Result<Backup> {
    backup_since(from, to, None, progress)
}

/// Like [`backup`], but links the unchanged files of an `earlier` backup instead of copying them.
/// Each such file is checked against its recorded checksum first. The result is a complete backup.
///
/// # Errors
/// As [`backup`].
pub fn backup_since(
    from: &dyn Fs,
    to: &dyn Fs,
    earlier: Option<BaseBackup<'_>>,
    progress: &mut dyn FnMut(&CopiedFile),
) -> Result<Backup> {
    let mark = prepare_target(from, to)?;
    let mut linkable = earlier.map(LinkableFiles::new);
    let mut failure = String::new();
    let device = Uncached::new(from);
    let mut has_seen_damage = false;
    for _ in 0..ATTEMPTS_MAX {
        let pin = pin(from);
        let disk = Reread::new(from);
        let from: &dyn Fs = &disk;
        let source = verify(from, VerifyOptions::new().quick(true), &mut |_| {})?;
        has_seen_damage |= !is_usable(&source);
        let mut transfer = BackupAttempt {
            from,
            device: (!has_seen_damage).then_some(&device),
            to,
            linkable: linkable.as_ref(),
            progress: &mut *progress,
            files: Vec::new(),
            linked_count: 0,
            durable_newest: None,
        };
        let copied = transfer.run(&source);
        let BackupAttempt { mut files, linked_count: shared, .. } = transfer;
        let pin_error = pin.err(); // Releases the pin.
        failure = match copied {
            Err(error) if error.is_not_found() => explain_deletion(&error, pin_error),
            Err(error) => return Err(error),
            Ok(()) => {
                let has_garbage = !disk.lost_ranges().is_empty();
                let copy = verify(to, VerifyOptions::new(), &mut |_| {})?;
                if let Some(why) = completeness::shortfall(&source, &copy) {
                    why
                } else if is_usable(&copy) {
                    progress(files.push_mut(mark));
                    let report = combine(source, copy, has_garbage);
                    return Ok(Backup { files, shared, report });
                } else if has_seen_damage && let Some(source) = confirm_damage(from, shared)? {
                    progress(files.push_mut(mark));
                    let report = combine(source, copy, has_garbage);
                    return Ok(Backup { files, shared, report });
                } else {
                    has_seen_damage = true;
                    linkable = None;
                    explain_damage(&copy, pin_error)
                }
            }
        };
        tracing::warn!(log = %from.root().display(), failure, "discarding a backup attempt");
        discard(to, &files)?;
    }
    let why = io::Error::other(format!("gave up after {ATTEMPTS_MAX} attempts: {failure}"));
    Err(Error::io("back up", from.root(), why))
}

/// Verifies the source of a damaged copy. Returns `None` if the copy may have damage that its
/// source lacks.
fn confirm_damage(from: &dyn Fs, linked_count: usize) -> Result<Option<VerifyReport>> {
    let _pin = pin(from);
    // One thread, like all other reads of the source. The calls then have a fixed order, so a
    // backup of a simulated disk is repeatable.
    let source = verify(from, VerifyOptions::new().threads(1), &mut |_| {})?;
    // A file that was linked from the earlier backup can have damage of its own, if the log was
    // damaged when that backup was made.
    Ok((!is_usable(&source) && linked_count == 0).then_some(source))
}

/// Returns the report of a backup: the full verification of the `copy`, with the paths and the lock
/// state of its `source`. That of the source is used instead if it shows damage that the copy hides,
/// or has confirmed the damage of the copy.
fn combine(source: VerifyReport, mut copy: VerifyReport, has_garbage: bool) -> VerifyReport {
    let cached = source.cached || copy.cached;
    let is_lost =
        |it: &VerifyReport| matches!(it.outcome_as_copy(), Outcome::Damaged | Outcome::NewerFormat);
    let hides_damage = is_lost(&source) && !(is_usable(&source) && is_lost(&copy));
    // Only the copy can show whether the source's bad sectors matter.
    if !has_garbage && (hides_damage || !is_usable(&copy)) {
        return VerifyReport { cached, ..source };
    }
    let VerifyReport { path, lock, is_backup_copy, .. } = source;
    let findings = copy.findings.iter_mut().map(|finding| &mut finding.file);
    for file in findings.chain(copy.segments.iter_mut().map(|segment| &mut segment.file)) {
        if let Ok(name) = file.strip_prefix(&copy.path) {
            *file = path.join(name);
        }
    }
    VerifyReport { path, lock, cached, is_backup_copy, ..copy }
}

/// Copies the backup in `from` to `to` byte for byte, and verifies the result. Calls `progress`
/// after each file.
///
/// If the backup is unchanged, [`Backup::files`] holds the same files as when it was made, though
/// in another order. [`Backup::report`] describes the restored log, whose first open records
/// [`DataLoss::Vote`](crate::DataLoss::Vote).
///
/// # Errors
/// `Exists` if `to` is not empty; `NotALog`; `Full`; `Io`. Files may remain in `to` after an error.
pub fn restore(
    from: &dyn Fs,
    to: &dyn Fs,
    progress: &mut dyn FnMut(&CopiedFile),
) -> Result<Backup> {
    prepare_target(from, to)?;
    let from = &Uncached::new(from);
    let mut files = Vec::new();
    copy_in_order(to, files_in_copy_order(&list_files(from)?), |file| {
        let copied = file.at(from).copy_checked(to, None)?;
        progress(&copied);
        files.push(copied);
        Ok(())
    })?;
    if let Some(mark) = describe_mark(from)? {
        progress(files.push_mut(mark));
    }
    Ok(Backup { files, shared: 0, report: verify(to, VerifyOptions::new(), &mut |_| {})? })
}

/// Checks that `to` is empty and outside `from`, creates it, and marks it as a copy. Returns the
/// file of that mark.
fn prepare_target(from: &dyn Fs, to: &dyn Fs) -> Result<CopiedFile> {
    if is_below(to.root(), from.root()) {
        let why =
            io::Error::new(io::ErrorKind::InvalidInput, "the target is inside the log directory");
        return Err(Error::io("back up to", to.root(), why));
    }
    let mut entries = Vec::new();
    for dir in Dir::ALL {
        match to.list(dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            listed => entries.extend(listed.map_err(|e| Error::io("list", to.root(), e))?),
        }
    }
    let is_subdirectory = |name: &str| Dir::ALL.iter().any(|dir| dir.name() == name);
    if let Some(file) = entries.into_iter().find(|it| !is_subdirectory(&it.name)) {
        return Err(Error::Exists { path: to.root().to_path_buf(), found: file.name });
    }
    to.make_dirs().map_err(|e| Error::io("make", to.root(), e))?;
    mark_as_copy(to)?;
    let text = BACKUP_MARKER_TEXT;
    Ok(CopiedFile::new(Dir::Root, BACKUP_MARKER, text.len() as u64, crc32fast::hash(text)))
}

fn is_usable(report: &VerifyReport) -> bool {
    matches!(report.outcome(), Outcome::Clean | Outcome::Heals)
}

fn explain_damage(copy: &VerifyReport, pin_error: Option<io::Error>) -> String {
    match copy.findings.iter().find(|f| matches!(f.code, Code::W301 | Code::W502)) {
        Some(missing) => explain_deletion(missing, pin_error),
        None => format!("the copy does not verify ({copy}); check the target disk"),
    }
}

fn explain_deletion(symptom: &dyn std::fmt::Display, pin_error: Option<io::Error>) -> String {
    let cause = match pin_error {
        Some(error) => format!("the log could not be pinned ({error}); stop the writer"),
        None => "a writer does this if its disk is full or if it runs on another host; free disk \
                 space or stop the writer"
            .to_owned(),
    };
    format!(
        "the writer deleted or shortened a file that the backup needs ({symptom}): {cause}, then \
         try again"
    )
}

/// Deletes the files of a failed attempt, of which the first is the newest segment.
fn discard(to: &dyn Fs, files: &[CopiedFile]) -> Result<()> {
    let (newest, rest) = files.split_at(files.len().min(1));
    for part in [rest, newest] {
        for file in part {
            to.unlink(file.dir, &file.name).map_err(|e| file.at(to).error("unlink", e))?;
        }
        // DURABILITY: delete the newest segment last, or the rest could pass for a shorter log.
        sync_all_names(to)?;
    }
    Ok(())
}

/// Returns whether `inner` is strictly inside `outer`, comparing the paths lexically.
fn is_below(inner: &Path, outer: &Path) -> bool {
    let rest = inner.strip_prefix(outer).unwrap_or(Path::new(""));
    // A path such as `log/../kept` is outside `log`.
    rest != Path::new("") && rest.components().all(|part| part != Component::ParentDir)
}

/// Returns the files of a log in the order required for a safe copy, in two phases: first the
/// snapshots and the newest segment, then the older segments (newest first) and the other files.
/// It reads none of them, so their checksums are 0.
pub(crate) fn files_in_copy_order(found: &Inventory) -> [Vec<CopiedFile>; 2] {
    let file = |dir, name, len| CopiedFile { dir, name, len, crc: 0 };
    let snapshots = found.snapshot_files();
    let snapshots = snapshots.map(|(name, len)| file(Dir::Snapshots, name.file_name(), len));
    let segments = found.segments.iter().rev();
    let mut segments = segments.map(|(&id, &len)| file(Dir::Root, segment_name(id), len));
    let indexes = found.indexes.iter().map(|(&id, &len)| file(Dir::Root, index_name(id), len));
    let marker = found.marker_len.map(|len| file(Dir::Root, RAFT_ENGINE_MARKER.to_owned(), len));
    [snapshots.chain(segments.next()).collect(), segments.chain(indexes).chain(marker).collect()]
}

/// Calls `put` for each file of [`files_in_copy_order`], and syncs the directories after each
/// phase. `put` must give a file its final name only after its contents are durable.
///
/// # Errors
/// Any error from `put`; `Io` if a sync fails.
pub(crate) fn copy_in_order(
    to: &dyn Fs,
    [first, rest]: [Vec<CopiedFile>; 2],
    mut put: impl FnMut(&CopiedFile) -> Result<()>,
) -> Result<()> {
    first.iter().try_for_each(&mut put)?;
    // DURABILITY: without the newest segment, the older ones would pass for a shorter log.
    to.sync_names(Dir::Root)?;
    rest.iter().try_for_each(put)?;
    sync_all_names(to)
}

fn sync_all_names(to: &dyn Fs) -> Result<()> {
    // DURABILITY: a backup that was reported, or that a repair relies on, survives a power cut.
    [Dir::Root, Dir::Snapshots].into_iter().try_for_each(|dir| to.sync_names(dir))
}

#[cfg(test)]
mod tests;
