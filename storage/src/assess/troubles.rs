//! Collects the read errors of an assessment. Data that could not be read because of such an error
//! may still be intact, so it must not be treated as lost.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::finding::ReadFailure;
use crate::{
    error::{Error, Result},
    fs::Fs,
};

/// The files that could not be read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Troubles {
    /// One item for each file, except for those that a running writer has deleted meanwhile.
    pub(crate) list: Vec<ReadFailure>,
    /// The first error that makes the assessment incomplete, even if it is about a deleted file.
    first: Option<(PathBuf, Arc<Error>)>,
}

impl Troubles {
    pub(super) fn push(&mut self, file: PathBuf, error: Error) {
        if !error.is_not_found() && !self.concern(&file) {
            self.list.push(ReadFailure::new(file.clone(), &error));
        }
        self.first.get_or_insert_with(|| (file, Arc::new(error)));
    }

    /// Returns the value of `result`, or records its error.
    pub(super) fn value<T>(&mut self, fs: &dyn Fs, result: Result<T>) -> Option<T> {
        let record = |error: Error| {
            let file = match &error {
                Error::Io { path, .. } | Error::NewerFormat { path, .. } => path.clone(),
                _ => fs.root().to_path_buf(),
            };
            self.push(file, error);
        };
        result.map_err(record).ok()
    }

    pub(super) fn concern(&self, file: &Path) -> bool {
        self.list.iter().any(|trouble| trouble.concerns(file))
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// Fails with a copy of the first error.
    ///
    /// # Errors
    /// `Io`, `NewerFormat`.
    pub(crate) fn check(&self) -> Result<()> {
        let Some((file, error)) = &self.first else { return Ok(()) };
        Err(match &**error {
            Error::NewerFormat { path, found, supported } => Error::NewerFormat {
                path: path.clone(),
                found: found.clone(),
                supported: supported.clone(),
            },
            Error::Io { source, .. } => Error::io("read", file, copy_of(source)),
            other => Error::io("read", file, io::Error::other(other.to_string())),
        })
    }
}

/// Keeps the error number, by which callers tell a shortage from an unreadable sector.
fn copy_of(error: &io::Error) -> io::Error {
    let by_kind = || io::Error::new(error.kind(), error.to_string());
    error.raw_os_error().map_or_else(by_kind, io::Error::from_raw_os_error)
}
