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
//!           LOCK is removed
//! ```
//!
//! INVARIANT: before the commit, the files that raft-engine needs are unchanged, and
//! `converting/` can be deleted. From the commit on, raft-engine cannot open the directory.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use hardlog::{
    fs::{Dir, DiskFs, Fs},
    layout::{RAFT_ENGINE, RAFT_ENGINE_GUARD, RAFT_ENGINE_MARKER, other_store},
};
use hardlog_adapter_core::migration::access::create_log_dir;

use crate::{Config, Error, Result};

pub(crate) const LOCK: &str = "LOCK";
/// The subdirectory in which a conversion works, and the one in it that holds the new log.
pub(crate) const STAGING: &str = "converting";
pub(crate) const STAGED_LOG: &str = "log";
/// The subdirectory that keeps raft-engine's files after a conversion.
pub(crate) const ORIGINAL: &str = "raft-engine-original";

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

    #[cfg(feature = "convert")]
    pub(crate) fn only(main: &Path) -> Self {
        Self { main: main.to_owned(), spill: None }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Path> {
        [&self.main].into_iter().chain(&self.spill).map(PathBuf::as_path)
    }

    /// Returns one of raft-engine's files that await a conversion, if there are any.
    ///
    /// # Errors
    /// `Other` if the directory also holds a log; `Io`.
    pub(crate) fn find_unconverted(&self) -> Result<Option<PathBuf>> {
        let mut files = Vec::new();
        for dir in self.all() {
            files.extend(names(dir)?.iter().filter(|it| is_data(it)).map(|name| dir.join(name)));
        }
        let Some(file) = files.into_iter().filter(|path| !path.is_dir()).min() else {
            return Ok(None);
        };
        match hardlog::inspect::list_files(&DiskFs::new(&self.main)) {
            Err(hardlog::Error::NotALog { .. }) => Ok(Some(file)),
            Err(error) => Err(Error::from_log(error)),
            Ok(_) => Err(Error::other(format!(
                "cannot open {}: there are files of both hardlog and raft-engine, such as {}; move \
                 away those of the library that the node did not use last; if the directory was \
                 converted without its spill-dir, neither is complete, so replace the node",
                self.main.display(),
                file.display()
            ))),
        }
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

    /// The error for raft-engine's `file` in a build that cannot convert it.
    #[cfg(not(feature = "convert"))]
    pub(crate) fn needs_conversion(&self, file: &Path) -> Error {
        let dir = self.main.display();
        let spill = self.spill.as_ref().map(|dir| format!(" --spill-dir {}", dir.display()));
        Error::other(format!(
            "cannot open {dir}: it holds raft-engine's files, such as {}; run `hardlog-import \
             --in-place {dir}{}`, or enable the Cargo feature `convert` of hardlog-raft-engine",
            file.display(),
            spill.unwrap_or_default()
        ))
    }

    /// Fails if the directory, which holds no log, has held one.
    pub(crate) fn check_new(&self) -> Result<()> {
        let Some(guard) = self.all().map(|dir| dir.join(RAFT_ENGINE_GUARD)).find(|it| it.is_dir())
        else {
            return Ok(());
        };
        Err(Error::Corruption(format!(
            "cannot open {}: its log is missing; check the mount or restore the files, or delete \
             the directory {} to start as a new member",
            self.main.display(),
            guard.display()
        )))
    }

    /// Creates the guards and the marker, if they are missing.
    pub(crate) fn guard(&self) -> Result<()> {
        for dir in self.all() {
            let guard = dir.join(RAFT_ENGINE_GUARD);
            if !guard.is_dir() {
                fs::create_dir_all(dir).map_err(Error::io("create", dir))?;
                create_log_dir(&guard, dir).map_err(Error::io("create", &guard))?;
                // DURABILITY: the node may write from now on, and raft-engine must not miss that.
                sync(dir)?;
            }
        }
        self.mark()
    }

    fn mark(&self) -> Result<()> {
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
                "cannot convert {}: another process has locked it; wait for it, or stop it",
                self.main.display()
            ))),
        }
    }

    /// Completes a committed conversion, if there is one.
    pub(crate) fn resume(&self, step: Step<'_>) -> Result<()> {
        if !self.is_committed() {
            return Ok(());
        }
        let _lock = self.lock()?;
        if self.is_committed() { self.install(step) } else { Ok(()) }
    }

    /// Replaces raft-engine's files with the staged log. The caller holds the lock.
    pub(crate) fn install(&self, step: Step<'_>) -> Result<()> {
        // DURABILITY: raft-engine must not be able to start on a part of its files.
        sync(&self.main)?;
        step()?;
        self.mark()?;
        for dir in self.all().filter(|dir| dir.exists()) {
            move_original(dir, step)?;
        }
        step()?;
        self.guard()?;
        let staging = self.main.join(STAGING);
        move_contents(&staging.join(STAGED_LOG), &self.main, step)?;
        step()?;
        remove_tree(&staging)?;
        let lock = self.main.join(LOCK);
        step()?;
        fs::remove_dir(&lock).map_err(Error::io("remove", &lock))?;
        // DURABILITY: the log creates its own file of that name.
        sync(&self.main)
    }
}

fn is_data(name: &str) -> bool {
    other_store(name) == Some(RAFT_ENGINE)
}

/// Moves raft-engine's files, including its spare ones, into the subdirectory for them.
fn move_original(dir: &Path, step: Step<'_>) -> Result<()> {
    let original = dir.join(ORIGINAL);
    for name in names(dir)? {
        let from = dir.join(&name);
        if is_data(name.trim_end_matches(".reserved")) && !from.is_dir() {
            if !original.exists() {
                step()?;
                create_log_dir(&original, dir).map_err(Error::io("create", &original))?;
                // DURABILITY: the files must not move into a directory that a crash can undo.
                sync(dir)?;
            }
            step()?;
            fs::rename(&from, original.join(name)).map_err(Error::io("move", &from))?;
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
            step()?;
            fs::rename(&source, target).map_err(Error::io("move", &source))?;
        }
    }
    // DURABILITY: `from` is deleted next.
    sync(to)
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

pub(crate) fn remove_tree(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(Error::io("remove", dir)),
    }
}

pub(crate) fn sync(dir: &Path) -> Result<()> {
    // DURABILITY: each caller says what depends on the names.
    DiskFs::new(dir).sync_dir(Dir::Root).map_err(Error::io("sync", dir))
}
