//! Tells a *shortage*, which is a lack of disk space, descriptors or memory, from a loss of data.
//!
//! A shortage says nothing about the stored data, and the call may succeed later. Every decision to
//! retry an error, or to take it for damage, is based on this module.

use std::io::{self, ErrorKind};

use super::disk::{is_out_of_descriptors, is_out_of_memory, is_unreadable};

/// Returns whether a file is missing, was replaced, is not a regular file or has unreadable sectors.
/// No other error may count as damage: a shortage or a denied permission says nothing about the data.
#[must_use]
pub fn shows_loss(error: &io::Error) -> bool {
    let is_irregular = error.kind() == ErrorKind::InvalidInput && error.raw_os_error().is_none();
    error.kind() == ErrorKind::NotFound || is_irregular || is_unreadable(error)
}

/// Returns whether an error means that there is no space: `ENOSPC`, `EDQUOT` or `EFBIG`.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// Returns whether an error is a full disk, `EMFILE`, `ENFILE` or `ENOMEM`.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    is_full(error) || lacks_descriptors_or_memory(error)
}

/// Returns whether an error is a shortage that deleting a file would not end.
pub(crate) fn lacks_descriptors_or_memory(error: &io::Error) -> bool {
    is_out_of_descriptors(error) || is_out_of_memory(error)
}

/// Returns whether a report of `free` bytes rules out allocating `len`. A report of 0 does not,
/// because it also comes from file systems that cannot tell.
pub(crate) const fn is_known_to_lack(free: u64, len: u64) -> bool {
    0 < free && free < len
}
