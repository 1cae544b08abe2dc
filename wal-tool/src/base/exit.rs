//! Exit codes, and the failures that map to them.
//!
//! The codes mean the same for every command. They are a stable API, because scripts compare them.

use std::io;

use hardlog::{Error, error::KeyError, repair::RepairError};

/// The result of a command: an exit code, or a failure whose variant determines the exit code.
pub(crate) type CommandResult = Result<u8, Failure>;

/// No problems were found.
pub(crate) const CLEAN: u8 = 0;
/// The only problems found are ones that the next open recovers from automatically.
pub(crate) const HEALS: u8 = 1;
/// The arguments are invalid.
pub(crate) const USAGE: u8 = 2;
/// The log has damage that an open cannot recover from, or replicas contradict each other.
pub(crate) const DAMAGED: u8 = 3;
/// An I/O operation failed, or the path does not contain a log.
pub(crate) const UNREADABLE: u8 = 4;
/// The command needs to write, but another process has the log open.
pub(crate) const LOCKED: u8 = 5;
/// A safety check refused the operation.
pub(crate) const REFUSED: u8 = 6;
/// The log was written in a newer format.
pub(crate) const NEWER: u8 = 7;
/// The master key of an encrypted log is missing or wrong, or a key file is unusable.
pub(crate) const KEY: u8 = 8;

/// The command was interrupted by a signal.
pub(crate) const INTERRUPTED: u8 = 130;

/// Printed after the long help of every command.
pub(crate) const CODES: &str = "\
Exit codes:
  0    clean
  1    the log opens: after a torn write, with a loss, or with corrupt groups;
       or a comparison is inconclusive
  2    invalid arguments
  3    damage that needs peers or a repair, or replicas conflict
  4    I/O error, or not a log
  5    the command needs to write, but another process has the log open
  6    refused for safety; nothing was changed
  7    written by a newer version
  8    the master key is missing or wrong; nothing was changed
  130  interrupted
A closed pipe is not a failure, and does not hide the verdict.";

/// The reason why a command failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The storage engine returned an error.
    Log(Error),
    /// The output could not be written.
    Output(io::Error),
    /// An I/O operation outside the engine failed, for example on an export or a manifest.
    Io(String),
    /// The arguments are invalid.
    Usage(String),
    /// The requested data is damaged.
    Damaged(String),
    /// The operation is unsafe, or its input was rejected.
    Refused(String),
    /// The command needs a master key, and none was given.
    Key(String),
}

impl Failure {
    /// Returns whether the reader of the output has gone.
    pub(crate) fn is_closed_pipe(&self) -> bool {
        matches!(self, Self::Output(e) if e.kind() == io::ErrorKind::BrokenPipe)
    }

    /// Returns the exit code and the message for standard error. A closed pipe has no message.
    pub(crate) fn code_and_message(&self) -> (u8, Option<String>) {
        let (code, text) = match self {
            _ if self.is_closed_pipe() => return (CLEAN, None),
            Self::Output(e) => (UNREADABLE, format!("cannot write the output: {e}")),
            Self::Io(text) => (UNREADABLE, text.clone()),
            Self::Usage(text) => (USAGE, text.clone()),
            Self::Damaged(text) => (DAMAGED, text.clone()),
            Self::Refused(text) => (REFUSED, text.clone()),
            Self::Key(text) => (KEY, text.clone()),
            Self::Log(e @ Error::Key { why: KeyError::Missing { .. }, .. }) => {
                (KEY, format!("{e} (--key-file FILE)"))
            }
            Self::Log(e @ Error::Key { .. }) => (KEY, e.to_string()),
            Self::Log(e @ Error::NewerFormat { .. }) => (NEWER, e.to_string()),
            Self::Log(e @ Error::Locked { .. }) => (LOCKED, e.to_string()),
            Self::Log(e @ Error::Corrupt(_)) => (DAMAGED, e.to_string()),
            Self::Log(e @ Error::Exists { .. }) => (REFUSED, e.to_string()),
            Self::Log(e) => (UNREADABLE, e.to_string()),
        };
        (code, Some(text))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Log(error)
    }
}

impl From<RepairError> for Failure {
    fn from(error: RepairError) -> Self {
        match error {
            RepairError::Log(error) => Self::Log(error),
            RepairError::Diverged(_) => Self::Damaged(error.to_string()),
            error => Self::Refused(error.to_string()),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}
