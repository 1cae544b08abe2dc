//! The file with which a log records the old store that it has replaced.
//!
//! The old path may outlive the old log and its marker, or appear only after a new member has
//! started, because the state machine keeps its files there. Data at that path is therefore an
//! error only if it is a store that has changed. The record names the path, so that a start with a corrected
//! one still finds the store that a wrong one has missed.
//!
//! It is a file because applications may use all the metadata slots that the adapters leave free.

use std::{
    fs, io,
    path::{Component, Path, PathBuf},
};

use hardlog::Log;

use super::{OldLog, Result, access::write_file, io_error, sync_parent};

/// The file's name in the log's directory.
pub(super) const ORIGIN_FILE: &str = "ORIGIN";

#[derive(Debug)]
pub(super) struct Origin {
    file: PathBuf,
    /// The old store's path relative to the log, so that both can move together.
    old_path: PathBuf,
    old_name: String,
}

impl Origin {
    pub(super) fn of(dir: &Path, old: &OldLog) -> Result<Self> {
        // Links are not followed, because they may be created or removed with the old store.
        let absolute = |path| std::path::absolute(path).map_err(io_error("resolve", path));
        let (dir, store) = (absolute(dir)?, absolute(&old.path)?);
        let shared = dir.components().zip(store.components()).take_while(|(a, b)| a == b).count();
        let up = dir.components().skip(shared).map(|_| Component::ParentDir);
        Ok(Self {
            old_path: up.chain(store.components().skip(shared)).collect(),
            old_name: old.name.clone().unwrap_or_default(),
            file: dir.join(ORIGIN_FILE),
        })
    }

    /// Whether `log` has replaced this old store. A torn or damaged file records nothing.
    pub(super) fn is_recorded(&self, log: &Log) -> Result<bool> {
        Ok(self.read()?.starts_with(&self.describe(log)))
    }

    fn read(&self) -> Result<Vec<u8>> {
        match fs::read(&self.file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read.map_err(io_error("read", &self.file)),
        }
    }

    /// Records that `log`, which is in `dir`, replaces this old store.
    pub(super) fn record(&self, dir: &Path, log: &Log) -> Result<()> {
        let contents = self.describe(log);
        if self.read()?.starts_with(&contents) {
            return Ok(());
        }
        // DURABILITY: the node may create files at the old path from now on. A start after a power
        // cut would take those for a store that was never migrated.
        let written = write_file(&self.file, &contents, dir);
        // A node must be able to start on a full disk, or it could not trim its log.
        if let Err(error) = written {
            let file = self.file.display();
            tracing::warn!(%file, %error, "cannot record the log's origin; the next start retries");
            return Ok(());
        }
        sync_parent(&self.file)
    }

    fn describe(&self, log: &Log) -> Vec<u8> {
        let (id, path, name) = (log.log_id(), self.old_path.display(), &self.old_name);
        format!("log {id}\nreplaces {path}\nname {name}\n").into_bytes()
    }
}
