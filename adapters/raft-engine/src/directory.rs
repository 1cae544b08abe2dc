//! Keeps raft-engine's files and the log from being mistaken for each other.
//!
//! Both libraries start empty in a directory without their own files, and a node that does so
//! forgets its vote. This crate therefore refuses raft-engine's files, and leaves a *guard* that
//! makes raft-engine fail: a directory with the name of the first file that it would create.
//! Some applications open a store only if they find a `.raftlog` file, so there is also an empty
//! *marker* file with that extension.
//!
//! A conversion (see `convert`) ends with these steps. Each can be repeated after a crash.
//!
//! ```text
//!  commit   LOCK becomes a directory, so neither library nor a tool can lock the directory
//!  install  the marker is created
//!           *.raftlog, *.rewrite ──▶ raft-engine-original/
//!           the guard is created
//!           converting/log/* ──▶ the directory itself
//!           LOCK becomes a file again
//! ```
//!
//! INVARIANT: before the commit, the files that raft-engine needs are unchanged, and
//! `converting/` can be deleted. From the commit on, raft-engine cannot open the directory.
//!
//! INVARIANT: these steps need no free space. Each new file and directory already exists under its
//! *staged name*, and a *padding* file holds the space by which the directories may grow. Only the
//! conversions of earlier releases lack them.
//!
//! `convert::revert` takes these steps backwards. Its commit turns the marker into a directory.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use hardlog::{
    fs::{Dir, DiskFs, Fs},
    internal::layout::{RAFT_ENGINE, RAFT_ENGINE_GUARD, RAFT_ENGINE_MARKER, other_store},
};
use hardlog_adapter_core::migration::access::create_log_dir;

use crate::{Config, Error, Result, command::Suggestion};

pub(crate) const LOCK: &str = "LOCK";
/// The subdirectory in which a conversion works, and the one in it that holds the new log.
pub(crate) const STAGING: &str = "converting";
pub(crate) const STAGED_LOG: &str = "log";
/// An empty directory in [`STAGING`], which records that a `spill-dir` takes part.
const USES_SPILL: &str = "uses-spill-dir";
/// The subdirectory that keeps raft-engine's files after a conversion.
pub(crate) const ORIGINAL: &str = "raft-engine-original";
/// The list of the originals that may be deleted; see `originals`.
pub(crate) const VERIFIED: &str = "verified";
/// The subdirectory in which a revert writes raft-engine's files.
pub(crate) const STAGED_REVERT: &str = "raft-engine-staged";
pub(crate) const PADDING: &str = "padding";
/// With its staged name, the subdirectory in which a conversion tries its operations.
pub(crate) const REHEARSAL: &str = "rehearsal";

/// Called before each change that a conversion makes to a directory. Tests fail or copy it there.
pub(crate) type Step<'a> = &'a mut dyn FnMut() -> io::Result<()>;

/// A locked file or directory. Closing it would not release the lock while a child process that
/// another thread is starting shares the descriptor.
pub(crate) struct FileLock(pub(crate) File);

impl Drop for FileLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// The directories of a configuration.
#[derive(Clone)]
pub(crate) struct Directories {
    pub(crate) main: PathBuf,
    spill: Option<PathBuf>,
}

impl Directories {
    pub(crate) fn of(config: &Config) -> Result<Self> {
        if config.dir.is_empty() {
            let why = "cannot open the log: the configuration names no directory; set `dir`";
            return Err(Error::InvalidArgument(why.to_owned()));
        }
        let spill = config.spill_dir.as_ref().filter(|dir| !dir.is_empty()).map(PathBuf::from);
        Ok(Self { main: PathBuf::from(&config.dir), spill })
    }

    pub(crate) fn only(main: &Path) -> Self {
        Self { main: main.to_owned(), spill: None }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Path> {
        [&self.main].into_iter().chain(&self.spill).map(PathBuf::as_path)
    }

    /// raft-engine's files, without its spare ones and the originals.
    pub(crate) fn data_files(&self) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for dir in self.all() {
            files.extend(names(dir)?.iter().filter(|it| is_data(it)).map(|name| dir.join(name)));
        }
        files.retain(|path| !path.is_dir());
        Ok(files)
    }

    /// Returns one of raft-engine's files that await a conversion, if there are any.
    ///
    /// # Errors
    /// `Other` if the directory also holds a log; `Io`.
    pub(crate) fn find_unconverted(&self) -> Result<Option<PathBuf>> {
        let Some(file) = self.data_files()?.into_iter().min() else {
            return Ok(None);
        };
        if !self.has_log()? {
            return Ok(Some(file));
        }
        Err(Error::other(format!(
            "cannot open {}: there are files of both hardlog and raft-engine, such as {}; if the \
             directory was converted without its spill-dir and nothing was written since, move \
             away any numbered .raftlog or .rewrite file in the directory itself, and put the \
             originals back with {}; after a write, replace the node; in other cases, move away \
             the files of the library that the node did not use last",
            self.main.display(),
            file.display(),
            Suggestion::new("hardlog-import --revert", &self.main)
                .option("--spill-dir", self.spill.as_deref().or(Some(Path::new("SPILL"))))
        )))
    }

    pub(crate) fn has_log(&self) -> Result<bool> {
        match hardlog::inspect::list_files(&DiskFs::new(&self.main)) {
            Err(hardlog::Error::NotALog { .. }) => Ok(false),
            listed => listed.map(|_| true).map_err(Error::from_log),
        }
    }

    /// Whether a committed conversion has left out the files in the `spill-dir`.
    pub(crate) fn is_spill_forgotten(&self) -> Result<bool> {
        let Some(spill) = &self.spill else { return Ok(false) };
        let guards = [RAFT_ENGINE_GUARD, &staged_name(RAFT_ENGINE_GUARD)];
        Ok(guards.iter().any(|name| self.main.join(name).is_dir())
            && !self.has_spill_guard()
            && names(spill)?.iter().any(|name| is_data(name))
            && (self.is_committed() || self.has_log()?))
    }

    /// Whether the `spill-dir` has a guard. One staged by an abandoned attempt does not count.
    fn has_spill_guard(&self) -> bool {
        self.spill.as_ref().is_some_and(|spill| {
            let is_staged = spill.join(staged_name(RAFT_ENGINE_GUARD)).is_dir();
            spill.join(RAFT_ENGINE_GUARD).is_dir() || (is_staged && self.spill_record().exists())
        })
    }

    fn spill_record(&self) -> PathBuf {
        self.main.join(STAGING).join(USES_SPILL)
    }

    /// Creates the staging directory, which the caller syncs. Returns the place for the log in it.
    #[cfg(feature = "convert")]
    pub(crate) fn create_staging(
        &self,
        mut create: impl FnMut(&Path, &str) -> Result<PathBuf>,
    ) -> Result<PathBuf> {
        let staging = create(&self.main, STAGING)?;
        if self.spill.is_some() {
            create(&staging, USES_SPILL)?;
        }
        create(&staging, STAGED_LOG)
    }

    /// Removes everything that has a staged name.
    pub(crate) fn remove_staged(&self) -> Result<()> {
        for dir in self.all() {
            for name in [ORIGINAL, RAFT_ENGINE_GUARD, RAFT_ENGINE_MARKER, LOCK, PADDING, REHEARSAL]
            {
                remove_tree(&dir.join(staged_name(name)))?;
            }
        }
        Ok(())
    }

    /// Removes the copy of an interrupted revert, and the files that raft-engine prefills before it
    /// fails on the guard. The caller holds the lock of the log.
    pub(crate) fn remove_leftovers(&self) -> Result<()> {
        // DURABILITY: no sync, because the next open removes them again.
        remove_tree(&self.main.join(STAGED_REVERT))?;
        self.remove_staged()?;
        for dir in self.all() {
            let is_spare = |name: &String| name.strip_suffix(".reserved").is_some_and(is_data);
            for path in names(dir)?.into_iter().filter(is_spare).map(|name| dir.join(name)) {
                fs::remove_file(&path).map_err(Error::io("remove", &path))?;
            }
        }
        Ok(())
    }

    /// The directories to convert.
    ///
    /// # Errors
    /// `Other` if raft-engine has left no trace in one of them, although each of its opens creates
    /// `LOCK` in both. Some of its files may be on a volume that is not mounted. A conversion that
    /// was killed during its commit has left the staging directory instead of `LOCK`.
    #[cfg(feature = "convert")]
    pub(crate) fn sources(&self) -> Result<Vec<&Path>> {
        for dir in self.all() {
            if !names(dir)?.iter().any(|name| name == LOCK || name == STAGING || is_data(name)) {
                return Err(Error::other(format!(
                    "cannot convert {}: {} has no files of raft-engine; mount it, or correct `dir` \
                     and `spill-dir` if raft-engine has never run with it",
                    self.main.display(),
                    dir.display()
                )));
            }
        }
        Ok(self.all().collect())
    }

    /// The command of `hardlog-import` that begins with `start`, for these directories.
    pub(crate) fn suggest(&self, start: &'static str) -> Suggestion {
        let command = Suggestion::new(start, &self.main).option("--spill-dir", self.spill.as_ref());
        if self.spill.is_some() { command } else { command.flag("--no-spill-dir") }
    }

    /// The error for raft-engine's `file` in a build that cannot convert it.
    #[cfg(not(feature = "convert"))]
    pub(crate) fn needs_conversion(&self, file: &Path, is_encrypted: bool) -> Error {
        Error::other(format!(
            "cannot open {}: it holds raft-engine's files, such as {}; run {}, or enable the Cargo \
             feature `convert` of hardlog-raft-engine",
            self.main.display(),
            file.display(),
            self.suggest("hardlog-import --in-place").key(is_encrypted, None)
        ))
    }

    /// Creates the directories for a new log. Fails if they have held one, or if a parent is missing,
    /// because the data may then be on a volume that is not mounted.
    pub(crate) fn prepare_new(&self) -> Result<()> {
        let main = self.main.display();
        if let Some(guard) =
            self.all().map(|dir| dir.join(RAFT_ENGINE_GUARD)).find(|it| it.is_dir())
        {
            return Err(Error::Corruption(format!(
                "cannot open {main}: its log is missing; check the mount or restore the files, or \
                 delete the directory {} to start as a new member",
                guard.display()
            )));
        }
        for dir in self.all() {
            if !create_last(dir)? {
                let why = "its parent is missing; mount the volume or correct the path, or create \
                           the parent for a new node";
                return Err(Error::io("create", dir)(io::Error::new(ErrorKind::NotFound, why)));
            }
        }
        Ok(())
    }

    /// Creates the guards and the marker, if they are missing.
    pub(crate) fn guard(&self) -> Result<()> {
        for dir in self.all() {
            let guard = dir.join(RAFT_ENGINE_GUARD);
            // raft-engine cannot start without the parent of its `spill-dir` either.
            if !guard.is_dir() && create_last(dir)? {
                create_log_dir(&guard, dir).map_err(Error::io("create", &guard))?;
                // DURABILITY: the node may write from now on, and raft-engine must not miss that.
                sync(dir)?;
            }
        }
        self.mark()
    }

    pub(crate) fn mark(&self) -> Result<()> {
        let fs = DiskFs::new(&self.main);
        let marker = self.main.join(RAFT_ENGINE_MARKER);
        if marker.is_file() {
            return Ok(());
        }
        fs.create(Dir::Root, RAFT_ENGINE_MARKER).map_err(Error::io("create", &marker))?;
        // DURABILITY: without it, some applications would not open the store after a crash. The
        // file has no contents to sync.
        sync(&self.main)
    }

    /// Whether a conversion is committed but not installed.
    pub(crate) fn is_committed(&self) -> bool {
        self.main.join(LOCK).is_dir()
    }

    /// Excludes other conversions and the log, which also locks the directory itself.
    pub(crate) fn lock(&self) -> Result<FileLock> {
        let dir = File::open(&self.main).map_err(Error::io("open", &self.main))?;
        match dir.try_lock() {
            Ok(()) => Ok(FileLock(dir)),
            Err(TryLockError::Error(e)) => Err(Error::io("lock", &self.main)(e)),
            Err(TryLockError::WouldBlock) => Err(Error::locked(format!(
                "cannot change {}: another process has locked it; wait for it, or stop it",
                self.main.display()
            ))),
        }
    }

    /// Whether a revert is committed but not finished. This overrides [`Self::is_committed`].
    pub(crate) fn is_reverted(&self) -> bool {
        self.main.join(RAFT_ENGINE_MARKER).is_dir()
    }

    /// Completes a committed conversion or revert, if there is one.
    pub(crate) fn resume(&self, step: Step<'_>) -> Result<()> {
        if !self.is_committed() && !self.is_reverted() {
            return Ok(());
        }
        let _lock = self.lock()?;
        self.resume_locked(step)
    }

    pub(crate) fn resume_locked(&self, step: Step<'_>) -> Result<()> {
        if self.is_reverted() {
            return self.finish_revert(step);
        }
        if self.is_committed() { self.install(step) } else { Ok(()) }
    }

    /// Deletes the log that a revert has replaced, and admits raft-engine. The caller holds the lock.
    pub(crate) fn finish_revert(&self, step: Step<'_>) -> Result<()> {
        // DURABILITY: without the commit, the next open would install a part of the log.
        sync(&self.main)?;
        step()?;
        self.remove_staged()?;
        for dir in self.all() {
            remove_emptied_originals(dir, step)?;
            // DURABILITY: nothing would remove these after the marker.
            if dir.exists() {
                sync(dir)?;
            }
        }
        let dirs = [STAGING, LOCK, RAFT_ENGINE_MARKER].map(|name| self.main.join(name));
        for dir in dirs.into_iter().filter(|it| it.is_dir()) {
            step()?;
            remove_tree(&dir)?;
            // DURABILITY: the marker must outlast `LOCK`, which alone would commit a conversion.
            sync(&self.main)?;
        }
        Ok(())
    }

    /// Replaces raft-engine's files with the staged log. The caller holds the lock.
    pub(crate) fn install(&self, step: Step<'_>) -> Result<()> {
        // Any file that stayed in the `spill-dir` would hide those of a later revert.
        if self.spill_record().exists() && !self.has_spill_guard() {
            return Err(Error::other(format!(
                "cannot resume the conversion or revert of {}: the spill-dir with which it began \
                 is missing; mount it, and set `spill-dir` or pass --spill-dir; if it is \
                 permanently lost, delete {}, because the log has all data",
                self.main.display(),
                self.spill_record().display()
            )));
        }
        if self.is_spill_forgotten()? {
            // Those files stay in place, so that an open refuses the incomplete log.
            return Self::only(&self.main).install(step);
        }
        match self.try_install(step) {
            Err(error) if error.is_disk_full() => {}
            installed => return installed,
        }
        for dir in self.all().filter(|dir| dir.exists()) {
            remove_tree(&dir.join(staged_name(PADDING)))?;
            // DURABILITY: some file systems reuse the space only after this.
            sync(dir)?;
        }
        self.try_install(step)
    }

    fn try_install(&self, step: Step<'_>) -> Result<()> {
        // DURABILITY: raft-engine must not be able to start on a part of its files.
        sync(&self.main)?;
        unstage(&self.main, RAFT_ENGINE_MARKER, step)?;
        step()?;
        self.mark()?;
        for dir in self.all().filter(|dir| dir.exists()) {
            unstage(dir, ORIGINAL, step)?;
            move_original(dir, step)?;
            unstage(dir, RAFT_ENGINE_GUARD, step)?;
        }
        step()?;
        self.guard()?;
        let staging = self.main.join(STAGING);
        move_contents(&staging.join(STAGED_LOG), &self.main, step)?;
        step()?;
        remove_tree(&staging)?;
        self.remove_staged()?;
        let lock = self.main.join(LOCK);
        step()?;
        fs::remove_dir(&lock).map_err(Error::io("remove", &lock))?;
        // The next open would create the file too, but the disk may be full by then.
        let _ = DiskFs::new(&self.main).create(Dir::Root, LOCK);
        // DURABILITY: the log needs that name for its own file.
        sync(&self.main)
    }
}

/// Creates a private directory unless it exists. Returns false if its parent is missing.
fn create_last(dir: &Path) -> Result<bool> {
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    // DURABILITY: no sync. A new log syncs the parent, and the next open guards a `spill-dir` again.
    match builder.create(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) if !dir.is_dir() => Err(Error::io("create", dir)(e)),
        _ => Ok(true),
    }
}

pub(crate) fn is_data(name: &str) -> bool {
    other_store(name) == Some(RAFT_ENGINE)
}

/// The name under which a file or a directory waits until it is needed.
pub(crate) fn staged_name(name: &str) -> String {
    format!("staged-{name}")
}

/// Gives `name` to what is staged for it, unless that name is taken. Returns whether it has.
fn unstage(dir: &Path, name: &str, step: Step<'_>) -> Result<bool> {
    let staged = dir.join(staged_name(name));
    let target = dir.join(name);
    if !staged.exists() || target.exists() {
        return Ok(false);
    }
    rename(&staged, &target, step)?;
    // DURABILITY: the next steps rely on that name.
    sync(dir).map(|()| true)
}

/// Whether the subdirectory for the originals holds more than their list.
pub(crate) fn has_originals(dir: &Path) -> Result<bool> {
    Ok(names(&dir.join(ORIGINAL))?.iter().any(|name| name != VERIFIED))
}

pub(crate) fn remove_emptied_originals(dir: &Path, step: Step<'_>) -> Result<()> {
    if has_originals(dir)? {
        return Ok(());
    }
    step()?;
    remove_tree(&dir.join(ORIGINAL))
}

/// Moves raft-engine's files, including its spare ones, into the subdirectory for them.
fn move_original(dir: &Path, step: Step<'_>) -> Result<()> {
    let original = dir.join(ORIGINAL);
    for name in names(dir)? {
        let from = dir.join(&name);
        if is_data(name.trim_end_matches(".reserved")) && !from.is_dir() {
            if !original.exists() {
                create_dir(dir, ORIGINAL, step)?;
                // DURABILITY: the files must not move into a directory that a crash can undo.
                sync(dir)?;
            }
            rename(&from, &original.join(name), step)?;
        }
    }
    // DURABILITY: the files must be in their new place, and only there, before the log is.
    if original.exists() {
        sync(&original)?;
    }
    sync(dir)
}

/// Moves the files of a log. Subdirectories are merged, because the application may have its own.
fn move_contents(from: &Path, to: &Path, step: Step<'_>) -> Result<()> {
    for name in names(from)?.into_iter().filter(|name| name != LOCK) {
        let source = from.join(&name);
        let target = to.join(name);
        if source.is_dir() && target.is_dir() {
            move_contents(&source, &target, step)?;
        } else {
            rename(&source, &target, step)?;
        }
    }
    // DURABILITY: `from` is deleted next.
    sync(to)
}

/// Checks that raft-engine's files can be kept in `dir`.
#[cfg(feature = "convert")]
pub(crate) fn check_no_originals(dir: &Path) -> Result<()> {
    let original = dir.join(ORIGINAL);
    if !has_originals(dir)? {
        return Ok(());
    }
    Err(Error::other(format!(
        "cannot convert {}: {} holds the files of an earlier conversion; move them away",
        dir.display(),
        original.display()
    )))
}

/// Creates a subdirectory with the owner of `dir`, unless it exists. Returns its path.
pub(crate) fn create_dir(dir: &Path, name: &str, step: Step<'_>) -> Result<PathBuf> {
    let new = dir.join(name);
    step()?;
    create_log_dir(&new, dir).map_err(Error::io("create", &new))?;
    Ok(new)
}

/// Replaces any file with a directory. This fails if raft-engine creates the file in between.
#[cfg(feature = "convert")]
pub(crate) fn replace_with_dir(dir: &Path, name: &str, step: Step<'_>) -> Result<()> {
    let path = dir.join(name);
    if path.exists() {
        step()?;
        fs::remove_file(&path).map_err(Error::io("remove", &path))?;
    }
    if unstage(dir, name, step)? {
        return Ok(());
    }
    step()?;
    fs::create_dir(&path).map_err(Error::io("create", &path))
}

/// Moves a file or a directory. overlayfs cannot rename a directory of a lower layer, so that is
/// rebuilt, and a crash can leave its contents divided between both names.
pub(crate) fn rename(from: &Path, to: &Path, step: Step<'_>) -> Result<()> {
    step()?;
    match fs::rename(from, to) {
        Err(e) if e.kind() == ErrorKind::CrossesDevices => {}
        renamed => return renamed.map_err(Error::io("move", from)),
    }
    if !from.is_dir() {
        let why = format!(
            "{} is on a separate mount, or in another project; unmount it or correct the \
             project id, and try again",
            to.display()
        );
        return Err(Error::io("move", from)(io::Error::new(ErrorKind::CrossesDevices, why)));
    }
    create_log_dir(to, from).map_err(Error::io("create", to))?;
    // DURABILITY: a crash must leave at least one of the names, and files must not move into a
    // directory that it can undo.
    to.parent().map_or(Ok(()), sync)?;
    for name in names(from)? {
        rename(&from.join(&name), &to.join(name), step)?;
    }
    // DURABILITY: `from` is deleted next.
    sync(to)?;
    step()?;
    fs::remove_dir(from).map_err(Error::io("remove", from))
}

/// The names in a directory, sorted. A missing directory has none.
pub(crate) fn names(dir: &Path) -> Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into());
    let listed = match fs::read_dir(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.and_then(|entries| entries.map(name).collect()),
    };
    let mut names: Vec<String> = listed.map_err(Error::io("list", dir))?;
    names.sort_unstable();
    Ok(names)
}

/// Removes a file or a directory, if it exists.
pub(crate) fn remove_tree(path: &Path) -> Result<()> {
    let removed = match path.is_dir() {
        // An empty directory that root has left need not be readable.
        true => fs::remove_dir(path).or_else(|_| fs::remove_dir_all(path)),
        false => fs::remove_file(path),
    };
    match removed {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(Error::io("remove", path)),
    }
}

/// Syncs a directory. The tests of power cuts follow the events of this function and the next.
pub(crate) fn sync(dir: &Path) -> Result<()> {
    // DURABILITY: each caller says what depends on the names.
    DiskFs::new(dir).sync_dir(Dir::Root).map_err(Error::io("sync", dir))?;
    tracing::trace!("synced {}", dir.display());
    Ok(())
}

#[cfg(feature = "convert")]
pub(crate) fn sync_file(path: &Path) -> Result<()> {
    // DURABILITY: the caller says what depends on the contents.
    File::open(path).and_then(|file| file.sync_all()).map_err(Error::io("sync", path))?;
    tracing::trace!("synced {}", path.display());
    Ok(())
}
