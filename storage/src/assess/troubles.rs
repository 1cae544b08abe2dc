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
    /// The first I/O error that shows no loss, such as a shortage or a denied permission.
    obstacle: Option<SavedError>,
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
        let (Error::Io { source, .. } | Error::Full { source, .. }) = error else {
            let failure = ReadFailure::new(file, error);
            return Self { failure, kind: ErrorKind::Other, code: None };
        };
        let failure = ReadFailure::Io { file, message: source.to_string() };
        Self { failure, kind: source.kind(), code: source.raw_os_error() }
    }

    fn into_error(self) -> Error {
        match self.failure {
            ReadFailure::NewerFormat { file: path, found, supported } => {
                Error::NewerFormat { path, found, supported }
            }
            ReadFailure::Io { file, message } => {
                let of_system = self.code.map(io::Error::from_raw_os_error);
                let source = of_system.unwrap_or_else(|| io::Error::new(self.kind, message));
                Error::io("read", file, source)
            }
        }
    }
}

/// Returns whether `error` is an I/O error that says nothing about the data. What is found after
/// one may only be its consequence, so no report may be made.
pub(crate) fn is_obstacle(error: &Error) -> bool {
    match error {
        // The engine's own finding that a file has changed between two reads is of this kind. It
        // belongs in the report, which is repeated if a writer may be the cause.
        Error::Io { source, .. } if source.kind() == ErrorKind::Other => error.is_shortage(),
        Error::Io { .. } | Error::Full { .. } => !error.shows_loss(),
        _ => false,
    }
}

impl Troubles {
    pub(super) fn push(&mut self, file: PathBuf, error: Error) {
        if !error.is_not_found() && !self.concern(&file) {
            self.list.push(ReadFailure::new(file.clone(), &error));
        }
        if is_obstacle(&error) {
            self.obstacle.get_or_insert_with(|| SavedError::of(file.clone(), &error));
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
        self.first.clone().map_or(Ok(()), |saved| Err(saved.into_error()))
    }

    /// Fails with a copy of the first [obstacle](is_obstacle).
    ///
    /// # Errors
    /// `Io`, `Full`.
    pub(crate) fn check_obstacles(&self) -> Result<()> {
        self.obstacle.clone().map_or(Ok(()), |saved| Err(saved.into_error()))
    }
}
