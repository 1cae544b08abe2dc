//! The files with which an old store records its migration.
//!
//! The *pending file* describes a copy on which no node has run. It is renamed to the *marker*
//! before a node may run, and the old store is stale from then on. Both lie with the old store, so
//! they are present whenever that could be copied again.
//!
//! An empty marker is the operator's statement that the node has not run on the store since.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hardlog::{Class, Log};

use super::{Result, access::write_file, io_error, staging_of, sync_parent, with_suffix};

/// The marker's name inside a directory, and the suffix of its name beside a file.
const MARKER: &str = "migrated-to-hardlog";

/// The log that `open_or_migrate` replaces. The path of the old store's file or directory converts
/// into it.
#[derive(Clone, Debug)]
pub struct OldLog {
    pub(super) path: PathBuf,
    pub(super) name: Option<String>,
}

impl OldLog {
    /// One of several logs in the store at `path`, each of which is migrated once. `name` becomes
    /// part of a file name. It must never change, because a new name allows another copy.
    pub fn named(path: impl AsRef<Path>, name: impl Into<String>) -> Self {
        Self { path: path.as_ref().to_owned(), name: Some(name.into()) }
    }
}

impl<P: AsRef<Path>> From<P> for OldLog {
    fn from(path: P) -> Self {
        Self { path: path.as_ref().to_owned(), name: None }
    }
}

/// The contents of a marker.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Mark {
    Missing,
    /// It is empty. That lets a node start if its store cannot be compared, but not if it differs.
    Vouched,
    Written(Vec<u8>),
}

impl Mark {
    /// Whether the marker is that of a migration whose copy was like `copy`, except for its id.
    pub(super) fn describes(&self, copy: &Log) -> bool {
        fn without_id(text: &[u8]) -> Option<&[u8]> {
            text.splitn(2, |byte| *byte == b'\n').nth(1)
        }
        matches!(self, Self::Written(text) if without_id(text) == without_id(&describe(copy)))
    }
}

#[derive(Debug)]
pub(super) struct Marker {
    pub(super) path: PathBuf,
    pending: PathBuf,
}

impl Marker {
    /// Returns `None` if there is no old store.
    pub(super) fn of(old: &OldLog) -> Result<Option<Self>> {
        let store = match fs::canonicalize(&old.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            resolved => resolved.map_err(io_error("resolve", &old.path))?,
        };
        let name = old.name.as_ref().map_or(MARKER.to_owned(), |name| format!("{name}.{MARKER}"));
        let path = if store.is_dir() {
            store.join(name)
        } else {
            with_suffix(&store, &format!(".{name}"))
        };
        Ok(Some(Self { pending: with_suffix(&path, ".pending"), path }))
    }

    pub(super) fn exists(&self) -> Result<bool> {
        self.path.try_exists().map_err(io_error("look for", &self.path))
    }

    pub(super) fn read(&self) -> Result<Mark> {
        match fs::read(&self.path) {
            Ok(text) if text.is_empty() => Ok(Mark::Vouched),
            Ok(text) => Ok(Mark::Written(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Mark::Missing),
            // The marker may belong to root. Without its text, the comparison is only stricter.
            Err(_) if self.exists()? => Ok(Mark::Written(Vec::new())),
            Err(error) => Err(io_error("read", &self.path)(error)),
        }
    }

    /// Whether the old store's path is a directory with nothing but markers and the log in `dir`.
    pub(super) fn is_in_empty_directory(&self, dir: &Path) -> bool {
        let own = [dir.to_owned(), staging_of(dir)].map(|path| fs::canonicalize(path).ok());
        let is_ours = |entry: io::Result<fs::DirEntry>| {
            entry.is_ok_and(|entry| {
                entry.file_name().to_string_lossy().ends_with(MARKER)
                    || own.contains(&Some(entry.path()))
            })
        };
        let names = self.path.parent().and_then(|dir| fs::read_dir(dir).ok());
        names.is_some_and(|mut names| names.all(is_ours))
    }

    /// Whether `log` is the pending copy, and has not gained an entry or a vote since.
    pub(super) fn is_pending(&self, log: &Log) -> Result<bool> {
        match fs::read(&self.pending) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            read => Ok(read.map_err(io_error("read", &self.pending))? == describe(log)),
        }
    }

    pub(super) fn set_pending(&self, dir: &Path, log: &Log) -> Result<()> {
        self.write_pending(dir, &describe(log))
    }

    /// Prepares to mark a store that `log` is no fresh copy of. Call [`Self::confirm`] next.
    pub(super) fn create(&self, dir: &Path, log: &Log) -> Result<()> {
        // This describes no copy, so a start after a crash does not discard the log.
        self.write_pending(dir, format!("log {}\n", log.log_id()).as_bytes())
    }

    /// The file gets the owner of the log in `dir`.
    fn write_pending(&self, dir: &Path, text: &[u8]) -> Result<()> {
        // DURABILITY: a start after a power cut would refuse a copy that this file does not
        // describe. That needs both its contents and its name.
        write_file(&self.pending, text, dir).map_err(io_error("write", &self.pending))?;
        sync_parent(&self.pending)
    }

    /// Turns the pending file into the marker, unless that exists.
    pub(super) fn confirm(&self) -> Result<()> {
        if !self.exists()? {
            fs::rename(&self.pending, &self.path).map_err(io_error("rename", &self.pending))?;
        }
        // DURABILITY: the node may vote from now on. Every start repeats this, because an earlier
        // one may have been killed before it.
        sync_parent(&self.path)
    }
}

/// The id of the log, and what a node changes when it votes or accepts an entry.
fn describe(log: &Log) -> Vec<u8> {
    let last = log.last_id().unwrap_or_default();
    let state = log.hard_state();
    let mut text = format!(
        "log {}\nlast entry {} {} {}\nvote {} {:?}\n",
        log.log_id(),
        log.next_log_index(),
        last.term,
        last.tag,
        state.term,
        state.vote
    );
    let promises = log.metas().into_iter().filter(|(_, class, _)| *class == Class::Promise);
    text.extend(promises.map(|(key, _, value)| format!("slot {key} {:?}\n", &value[..])));
    text.into_bytes()
}
