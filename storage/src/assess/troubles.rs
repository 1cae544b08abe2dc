//! Collects the read errors of an assessment. Data that could not be read because of such an error
//! may still be intact, so it must not be treated as lost.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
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
    first: Option<SavedError>,
}

/// What is needed to raise an error again. Unlike an `io::Error`, it can be cloned, and keeps the
/// public types that hold it unwind safe.
#[derive(Clone, Debug)]
struct SavedError {
    failure: ReadFailure,
    kind: ErrorKind,
    /// By this number, callers tell a shortage from an unreadable sector.
    code: Option<i32>,
}

impl SavedError {
    fn of(file: PathBuf, error: &Error) -> Self {
        let Error::Io { source, .. } = error else {
            let failure = ReadFailure::new(file, error);
            return Self { failure, kind: ErrorKind::Other, code: None };
        };
        let failure = ReadFailure::Io { file, message: source.to_string() };
        Self { failure, kind: source.kind(), code: source.raw_os_error() }
    }
}

impl Troubles {
    pub(super) fn push(&mut self, file: PathBuf, error: Error) {
        if !error.is_not_found() && !self.concern(&file) {
            self.list.push(ReadFailure::new(file.clone(), &error));
        }
        self.first.get_or_insert_with(|| SavedError::of(file, &error));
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
        let Some(SavedError { failure, kind, code }) = self.first.clone() else { return Ok(()) };
        match failure {
            ReadFailure::NewerFormat { file: path, found, supported } => {
                Err(Error::NewerFormat { path, found, supported })
            }
            ReadFailure::Io { file, message } => {
                let of_system = code.map(io::Error::from_raw_os_error);
                let source = of_system.unwrap_or_else(|| io::Error::new(kind, message));
                Err(Error::io("read", file, source))
            }
        }
    }
}
