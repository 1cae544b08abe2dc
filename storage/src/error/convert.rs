//! Conversions between [`Error`] and `std::io::Error`, for use with the standard I/O traits.
//!
//! INVARIANT: corruption stays recognizable in both directions, even if another library has wrapped
//! the error. Callers rely on this to choose between repairing and restarting a node.

use std::io::{self, ErrorKind};

use super::{Error, GroupError};

impl Error {
    /// Finds a hardlog error in `error` or in its chain of sources.
    ///
    /// ```
    /// use std::io;
    /// use hardlog::{Error, Log, Options};
    ///
    /// let failed: io::Error = Log::open("/nowhere", Options::new()).unwrap_err().into();
    /// let wrapped = io::Error::other(failed);
    /// assert!(matches!(Error::find_in(&wrapped), Some(Error::NotALog { .. })));
    /// ```
    #[must_use]
    pub fn find_in<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        if let Some(ours) = error.downcast_ref::<Self>() {
            let (Self::Io { source, .. } | Self::Full { source, .. }) = ours else {
                return Some(ours);
            };
            // An I/O error may itself wrap a more specific hardlog error.
            return Self::find_in(source).or(Some(ours));
        }
        // `io::Error::source` skips the wrapped error, so use `get_ref`.
        match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(inner) => Self::find_in(inner),
            None => Self::find_in(error.source()?),
        }
    }

    /// Copies the error of a write, for each caller that it concerns.
    pub(crate) fn duplicate(&self) -> Self {
        let copy = |source: &io::Error| match source.raw_os_error() {
            Some(code) => io::Error::from_raw_os_error(code),
            None => io::Error::new(source.kind(), source.to_string()),
        };
        match self {
            Self::Io { op, path, source } => {
                Self::Io { op, path: path.clone(), source: copy(source) }
            }
            Self::Full { op, path, source } => {
                Self::Full { op, path: path.clone(), source: copy(source) }
            }
            Self::Invalid(invalid) => Self::Invalid(*invalid),
            &Self::TooLarge { len, max } => Self::TooLarge { len, max },
            Self::Poisoned { why } => Self::Poisoned { why: why.clone() },
            // Writes and syncs return no other errors.
            other => Self::Poisoned { why: other.to_string() },
        }
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::Io { source, .. } | Self::Full { source, .. } => source.kind(),
            Self::Corrupt(_) | Self::Faulty { .. } => ErrorKind::InvalidData,
            Self::Trimmed { .. }
            | Self::BeyondEnd { .. }
            | Self::TooLarge { .. }
            | Self::HardState(_)
            | Self::Invalid(_)
            | Self::UnknownTicket { .. }
            | Self::Options { .. }
            | Self::Key { .. } => ErrorKind::InvalidInput,
            Self::Locked { .. } => ErrorKind::ResourceBusy,
            Self::Poisoned { .. } => ErrorKind::Other,
            Self::WouldBlock => ErrorKind::WouldBlock,
            Self::Exists { .. } | Self::OtherStore { .. } => ErrorKind::AlreadyExists,
            Self::NotALog { .. } => ErrorKind::NotFound,
            Self::Group { why, .. } => match why {
                GroupError::Exists => ErrorKind::AlreadyExists,
                GroupError::Unknown => ErrorKind::NotFound,
                GroupError::InUse => ErrorKind::ResourceBusy,
                GroupError::MaybeLost => ErrorKind::InvalidInput,
            },
            Self::NewerFormat { .. } => ErrorKind::Unsupported,
        }
    }
}

impl From<Error> for io::Error {
    /// Keeps the kind of an operating system error, and uses `InvalidData` for corruption.
    /// Converting back returns the original error.
    fn from(error: Error) -> Self {
        Self::new(error.kind(), error)
    }
}

impl From<io::Error> for Error {
    /// Unwraps a hardlog error. Corruption is also recognized inside other wrappers. Any other
    /// error becomes [`Error::Io`] or [`Error::Full`], without a path.
    fn from(error: io::Error) -> Self {
        error.downcast::<Self>().unwrap_or_else(|error| match Self::find_in(&error) {
            Some(Self::Corrupt(damage)) => Self::Corrupt(damage.clone()),
            Some(Self::Faulty { id }) => Self::Faulty { id: *id },
            _ => Self::io("", "", error),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        entry::EntryId,
        error::{Evidence, Reason},
    };

    fn damage() -> Error {
        Error::corrupt("n1/7.wal", 8192, Reason::Payload, Evidence::SealedEnd(9000))
            .with_entries(Some((3, 4)))
    }

    /// Another library's error that has a hardlog error as its source.
    #[derive(Debug, thiserror::Error)]
    #[error("a library failed")]
    struct Library(#[source] io::Error);

    #[test]
    fn corruption_is_recognized_through_every_wrapper() {
        let message = damage().to_string();
        let faulty = || Error::Faulty { id: EntryId::new(7, 2) };
        let wraps: [fn(Error) -> io::Error; 4] = [
            io::Error::from,
            |e| io::Error::other(io::Error::from(e)),
            |e| io::Error::other(Library(e.into())),
            |e| Error::io("read", "a/file", io::Error::from(e)).into(),
        ];
        for (at, wrap) in wraps.iter().enumerate() {
            let wrapped = wrap(damage());
            assert!(matches!(Error::find_in(&wrapped), Some(Error::Corrupt(_))), "{at}");
            let back = Error::from(wrapped);
            let ours = Error::find_in(&back).expect("itself at least");
            assert!(matches!(ours, Error::Corrupt(_)), "{at}: {back:?}");
            assert_eq!(ours.to_string(), message, "{at}");
            let back = Error::from(wrap(faulty()));
            assert!(matches!(Error::find_in(&back), Some(Error::Faulty { .. })), "{at}: {back:?}");
        }
        assert_eq!(io::Error::from(damage()).kind(), ErrorKind::InvalidData);
    }

    #[test]
    fn os_errors_keep_their_kind_and_print_no_empty_path() {
        let gone = || io::Error::from(ErrorKind::NotFound);
        let error = Error::from(gone());
        assert_eq!(error.to_string(), gone().to_string());
        assert!(matches!(error, Error::Io { .. }), "{error:?}");
        assert_eq!(io::Error::from(error).kind(), ErrorKind::NotFound);
        let full = Error::from(io::Error::from(ErrorKind::StorageFull));
        assert!(matches!(full, Error::Full { .. }), "{full:?}");
        assert_eq!(io::Error::from(full).kind(), ErrorKind::StorageFull);
        let named = Error::io("open", "n1", gone());
        assert_eq!(named.to_string(), format!("open n1: {}", gone()));
        assert!(Error::find_in(&gone()).is_none());
    }
}
