//! Creates output directories and files under a temporary name, and moves them into place once they
//! are complete and durable.
//!
//! ```text
//!   new directory     n1.partial/… ─▶ n1         one rename
//!   empty directory   n1/.partial/… ─▶ n1/…      file by file, newest segment first
//!   new file          out.partial ─▶ out         one rename
//! ```
//!
//! An existing empty directory is filled in place, because it may be a mount point or the only
//! location that the user can write to. The output then belongs to that directory's owner.
//!
//! Complete output that cannot be moved into place is kept under its temporary name. What a killed
//! command leaves is removed by the next one with the same destination; see [`claim`].
//!
//! INVARIANT: existing files are never replaced. Incomplete output never has the final name, except
//! while an existing directory is being filled; the engine refuses to open such a partial log.
//!
//! INVARIANT: a log that is moved into place is marked as a copy, unless the operator has declared
//! a move. Every command that creates a log passes [`StagedDir::commit`] or its sibling.
//!
//! INVARIANT: output is never created inside a log directory, where it would be lost together with
//! the log that it may have to replace.

mod claim;

use std::{
    ffi::{OsStr, OsString},
    fs,
    io::{self, BufWriter, Write},
    path::{Component, Path, PathBuf, absolute},
    sync::Arc,
};

use hardlog::{
    fs::{Dir, DiskFs, Fs},
    internal::{
        StagingRole,
        layout::{Classified, STAGING_DIR, STAGING_LOCK, classify},
        location::has_segment,
        mark_as_copy, rename, shell_quote, unmark_copy,
    },
};

use self::claim::Claim;
use crate::base::{
    exit::Failure,
    interrupt::{CleanupGuard, OnInterrupt},
};

/// A directory that some file systems create in their root.
const LOST_AND_FOUND: &str = "lost+found";

/// Fails if `destination` is inside a log directory or another command's unfinished output,
/// including through symlinks or relative paths.
pub(crate) fn outside(destination: &Path) -> Result<(), Failure> {
    if DiskFs::new(destination).staging_role() == Some(StagingRole::Output) {
        return Err(Failure::Refused(format!(
            "{} is part of the output of a command that is running or was interrupted, and would \
             be deleted with it; choose another path",
            destination.display()
        )));
    }
    enclosing_log(destination).map_or(Ok(()), |log| Err(inside(&log, destination)))
}

/// Fails if `destination` is among the snapshots of `log`. If a symlink leads to them, only the log
/// tells their directory from a folder of copies.
pub(crate) fn outside_snapshots(log: &Path, destination: &Path) -> Result<(), Failure> {
    let snapshots = fs::canonicalize(log.join(Dir::Snapshots.name())).ok();
    match snapshots.zip(existing_part(destination)) {
        Some((snapshots, real)) if real.starts_with(&snapshots) => Err(inside(log, destination)),
        _ => Ok(()),
    }
}

fn inside(log: &Path, destination: &Path) -> Failure {
    Failure::Refused(format!(
        "{} is inside the log {} and would be lost with it; choose a path outside the log",
        destination.display(),
        log.display()
    ))
}

/// Resolves the longest prefix of `path` that exists.
fn existing_part(path: &Path) -> Option<PathBuf> {
    absolute(path).ok()?.ancestors().find_map(|above| fs::canonicalize(above).ok())
}

/// Returns the log directory that contains `destination`, which need not exist yet.
fn enclosing_log(destination: &Path) -> Option<PathBuf> {
    let unresolved = absolute(destination).ok()?;
    let real = existing_part(destination).into_iter().flat_map(|real| {
        // If `destination` exists, the first ancestor is `destination` itself, which is skipped.
        let itself = usize::from(fs::metadata(destination).is_ok());
        real.ancestors().skip(itself).map(Path::to_path_buf).collect::<Vec<_>>()
    });
    // Also check the unresolved path: a symlink inside a log may point elsewhere, but its target is
    // still part of the log.
    let has_parent_component = unresolved.components().any(|part| part == Component::ParentDir);
    let unresolved =
        unresolved.ancestors().skip(1).filter(|_| !has_parent_component).map(Path::to_path_buf);
    real.chain(unresolved).find(|dir| has_log_files(dir))
}

/// Returns whether `dir` contains segment or index files.
fn has_log_files(dir: &Path) -> bool {
    let Ok(names) = fs::read_dir(dir) else { return false };
    names.flatten().any(|entry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        matches!(classify(Dir::Root, &name), Classified::Segment(_) | Classified::Index(_))
    })
}

/// Returns whether `dir` is missing, empty, or has only the unfinished output of a command.
pub(crate) fn is_vacant(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(_) => !has_other_files(dir) || dir.join(STAGING_LOCK).exists(),
        Err(e) => e.kind() == io::ErrorKind::NotFound,
    }
}

/// Returns whether `dir` has files apart from those of staging and of its file system.
fn has_other_files(dir: &Path) -> bool {
    let mut names = fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.file_name());
    names.any(|name| [STAGING_DIR, STAGING_LOCK, LOST_AND_FOUND].iter().all(|own| name != *own))
}

/// Removes what a killed command has left beside `destination`, if that has appeared since.
pub(crate) fn clean_up_beside(destination: &Path) {
    if let Ok(real) = fs::canonicalize(destination) {
        // Ignore errors: that output is not in the way, and its parent need not be writable.
        drop(claim::clean_up(&partial(&real)));
    }
}

/// A directory under construction. It is removed if dropped before [`StagedDir::commit`].
#[derive(Debug)]
pub(crate) struct StagedDir {
    destination: PathBuf,
    partial: PathBuf,
    /// Whether the destination already exists and must be filled in place.
    in_place: bool,
    /// Dropped before `claim`. An interrupt removes the output and so makes the command fail, which
    /// must not then remove `claim` too.
    cleanup: Option<CleanupGuard>,
    claim: Claim,
}

impl StagedDir {
    /// Creates the staging directory for `destination`, which must be missing or empty.
    pub(crate) fn new(destination: &Path) -> Result<Self, Failure> {
        outside(destination)?;
        let in_place = match fs::read_dir(destination) {
            Ok(_) => true,
            Err(e) if e.kind() == io::ErrorKind::NotFound => false,
            Err(e) => return Err(Failure::Io(format!("list {}: {e}", destination.display()))),
        };
        clean_up_beside(destination);
        let partial = if in_place { destination.join(STAGING_DIR) } else { partial(destination) };
        claim::clean_up(&partial)?;
        if has_other_files(destination) {
            let mut text =
                format!("{} is not empty; refusing to overwrite it", destination.display());
            if destination.join(STAGING_LOCK).exists() {
                text.push_str(&format!(
                    "; it has other files beside those of an interrupted command; move them away, \
                     or, if that command's files are gone or in use, delete {}*",
                    shell_quote(&partial)
                ));
            }
            return Err(Failure::Refused(text));
        }
        let claim = Claim::take(&partial, Failure::Refused, OnInterrupt::Keep)?;
        let (cleanup, ()) = CleanupGuard::create(&partial, || make_dir(&partial))
            .map_err(|e| Failure::Io(format!("create {}: {e}", partial.display())))?;
        // The engine gives new files the owner of their directory. A user who may not change the
        // owner keeps the output, as with `cp`.
        #[cfg(unix)]
        if in_place {
            drop(copy_owner(destination, Path::new(STAGING_DIR)));
        }
        Ok(Self {
            destination: destination.to_path_buf(),
            partial,
            in_place,
            cleanup: Some(cleanup),
            claim,
        })
    }

    /// Returns the staging directory, in which the caller writes its files.
    pub(crate) fn path(&self) -> &Path {
        &self.partial
    }

    /// Returns the only backend with which the engine opens a log in the staging directory.
    pub(crate) fn fs(&self) -> Arc<dyn Fs> {
        Arc::new(DiskFs::for_own_output(&self.partial))
    }

    /// Creates a subdirectory that has the owner of the staging directory, and returns its path.
    pub(crate) fn make_subdir(&self, name: &str) -> Result<PathBuf, Failure> {
        let path = self.partial.join(name);
        make_dir(&path).map_err(|e| Failure::Io(format!("create {}: {e}", path.display())))?;
        #[cfg(unix)]
        if self.in_place {
            drop(copy_owner(&self.destination, &Path::new(STAGING_DIR).join(name)));
        }
        Ok(path)
    }

    /// Moves the staged files into place and makes the move durable. If they are a log, it refuses
    /// to vote, because its source can.
    pub(crate) fn commit(self) -> Result<(), Failure> {
        if has_segment(&self.partial) {
            mark_as_copy(&*self.fs())?;
        }
        self.publish()
    }

    /// Like [`Self::commit`], for a log whose source is retired. It keeps its right to vote.
    pub(crate) fn commit_move(self) -> Result<(), Failure> {
        unmark_copy(&*self.fs())?;
        self.publish()
    }

    fn publish(mut self) -> Result<(), Failure> {
        let failed = |e: io::Error| {
            Failure::Io(format!("move the output to {}: {e}", self.destination.display()))
        };
        // DURABILITY: the caller has synced the file contents. This sync persists their directory
        // entries, and the claim's release persists the rename.
        sync_dir(&self.partial).map_err(failed)?;
        let Some(cleanup) = self.cleanup.take() else { return Ok(()) };
        // An interrupt also waits for the release, so that complete output is never left claimed.
        cleanup.finish(|| {
            let renamed = match self.in_place {
                true => move_up(&self.partial, &self.destination, &mut self.claim),
                false => rename(&self.partial, &self.destination),
            };
            renamed.map_err(|e| not_moved(&self.partial, &self.destination, &e))?;
            self.claim.release().map_err(failed)
        })
    }
}

impl Drop for StagedDir {
    fn drop(&mut self) {
        // The removal needs descriptors, and a lack of those may be why the command failed.
        if self.cleanup.is_some()
            && fs::remove_dir_all(&self.partial).is_err()
            && self.partial.exists()
        {
            self.claim.abandon();
        }
    }
}

fn not_moved(partial: &Path, destination: &Path, error: &io::Error) -> Failure {
    let (partial, destination) = (partial.display(), destination.display());
    Failure::Io(format!(
        "move the output to {destination}: {error}; it is complete and was kept in {partial}; move \
         or remove it"
    ))
}

/// Gives the directory `below`, a path relative to `top`, the owner and group of `top`. Follows no
/// symlink below `top`, where that owner could have planted one.
#[cfg(unix)]
fn copy_owner(top: &Path, below: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, fchown};

    use rustix::{
        fs::{Access, AtFlags, Mode, OFlags},
        io::Errno,
    };

    let mut dir = fs::File::open(top)?;
    let owner = dir.metadata()?;
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    for name in below {
        dir = rustix::fs::openat(&dir, name, flags, Mode::empty())?.into();
    }
    let creator = dir.metadata()?;
    fchown(&dir, Some(owner.uid()), Some(owner.gid()))?;
    // Root in a container may be able to change owners, but not to ignore permissions.
    if rustix::fs::accessat(&dir, ".", Access::WRITE_OK, AtFlags::EACCESS) == Err(Errno::ACCESS) {
        fchown(&dir, Some(creator.uid()), Some(creator.gid()))?;
    }
    Ok(())
}

/// Moves the contents of `from` into its parent `to`. If a move fails, moves the others back.
fn move_up(from: &Path, to: &Path, claim: &mut Claim) -> io::Result<()> {
    // Only an open may create this file in `to`; see `claim`. Not every output has one.
    drop(fs::remove_file(from.join("LOCK")));
    let mut names = Vec::new();
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        names.push((entry.file_type()?.is_dir(), entry.file_name()));
    }
    // Move directories first and then the newest segment, so that a release that does not know
    // claims also refuses to open the result of an interrupted move.
    names.sort_unstable_by(|a, b| b.cmp(a));
    claim.list(&names.iter().map(|(_, name)| name).collect::<Vec<_>>())?;
    let newest = names.iter().map(|(_, name)| name).find(|name| is_segment(name));
    let mut moved: Vec<&OsString> = Vec::new();
    let done = names.iter().try_for_each(|(_, name)| {
        rename(from.join(name), to.join(name))?;
        moved.push(name);
        // DURABILITY: persist the newest segment's name first. Without that segment, the older ones
        // would look like a valid but shorter log.
        if newest == Some(name) { sync_dir(to) } else { Ok(()) }
    });
    if done.is_err() {
        // Stop at an error, so that the newest segment stays and the engine refuses the rest.
        drop(moved.iter().rev().try_for_each(|name| rename(to.join(name), from.join(name))));
        return done;
    }
    // Ignore errors: the directory is empty, and the engine ignores it.
    drop(fs::remove_dir(from));
    // DURABILITY: persist the new directory entries before the claim is released.
    sync_dir(to)
}

fn is_segment(name: &OsStr) -> bool {
    matches!(classify(Dir::Root, &name.to_string_lossy()), Classified::Segment(_))
}

/// Returns the staging path next to `destination`: `n1.partial` for `n1`.
fn partial(destination: &Path) -> PathBuf {
    let mut name = destination.file_name().unwrap_or(OsStr::new("")).to_os_string();
    name.push(".partial");
    destination.with_file_name(name)
}

/// Creates a directory that only its owner can access, as the engine does, because entries may
/// be stored unencrypted. On Windows it inherits its parent's permissions.
fn make_dir(dir: &Path) -> io::Result<()> {
    #[cfg(unix)]
    let created =
        std::os::unix::fs::DirBuilderExt::mode(&mut fs::DirBuilder::new(), 0o700).create(dir);
    #[cfg(windows)]
    let created = fs::create_dir(dir);
    created
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    DiskFs::new(dir).sync_dir(Dir::Root)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))
}

/// A file under construction. It is removed if dropped before [`StagedFile::commit`].
#[derive(Debug)]
pub(crate) struct StagedFile {
    destination: PathBuf,
    partial: PathBuf,
    to: BufWriter<fs::File>,
    cleanup: Option<CleanupGuard>,
    claim: Claim,
}

impl StagedFile {
    /// Size of the write buffer, in bytes.
    const BUFFER: usize = 256 << 10;

    /// Creates the staging file for `destination`, which must not exist. On Unix, only the owner
    /// can read it, because every such file can hold stored data.
    pub(crate) fn new(destination: &Path) -> Result<Self, Failure> {
        outside(destination)?;
        let partial = partial(destination);
        claim::clean_up(&partial)?;
        if fs::symlink_metadata(destination).is_ok() {
            let text =
                format!("{} already exists; refusing to overwrite it", destination.display());
            return Err(Failure::Refused(text));
        }
        let claim = Claim::take(&partial, Failure::Io, OnInterrupt::Remove)?;
        let mut options = fs::OpenOptions::new();
        options.write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let (cleanup, file) = CleanupGuard::create(&partial, || options.open(&partial))
            .map_err(|e| Failure::Io(format!("create {}: {e}", partial.display())))?;
        let to = BufWriter::with_capacity(Self::BUFFER, file);
        Ok(Self {
            destination: destination.to_path_buf(),
            partial,
            to,
            cleanup: Some(cleanup),
            claim,
        })
    }

    /// Syncs the file and renames it into place.
    pub(crate) fn commit(mut self) -> Result<(), Failure> {
        let failed =
            |e: io::Error| Failure::Io(format!("write {}: {e}", self.destination.display()));
        self.to.flush().map_err(failed)?;
        // DURABILITY: sync the contents before the rename, so that the final name never refers to a
        // partial file.
        self.to.get_ref().sync_all().map_err(failed)?;
        if let Some(cleanup) = self.cleanup.take() {
            let renamed = cleanup.finish(|| rename(&self.partial, &self.destination));
            renamed.map_err(|e| not_moved(&self.partial, &self.destination, &e))?;
        }
        self.claim.release().map_err(failed)
    }
}

impl Write for StagedFile {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.to.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if self.cleanup.is_some() {
            // Ignore errors: a leftover file is recognisable by its name.
            let _ = fs::remove_file(&self.partial);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_output_is_kept_if_it_cannot_be_moved_into_place() {
        for in_place in [false, true] {
            let home = tempfile::tempdir().unwrap();
            let destination = home.path().join("n1");
            if in_place {
                fs::create_dir(&destination).unwrap();
            }
            let staged = StagedDir::new(&destination).unwrap();
            let files = ["a", "b"].map(|name| staged.path().join(name));
            files.iter().for_each(|file| fs::write(file, "data").unwrap());
            fs::create_dir_all(destination.join("a/obstacle")).unwrap();
            let (_, message) = staged.commit().unwrap_err().code_and_message();
            assert!(files.iter().all(|file| file.exists()), "{message:?}");
            assert!(message.unwrap().contains(".partial"));
        }
    }
}
