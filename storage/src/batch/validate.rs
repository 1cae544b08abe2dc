//! Runs the reader's section parser on a batch before it is written.
//!
//! A batch with a valid checksum that the reader rejects makes the whole directory unreadable, so
//! the writer must refuse it first.

use super::{BatchHeader, Sections, groups::read::GroupSections};

/// Whether the reader accepts the sections of `batch`. Payloads need not be present.
///
/// `groups` selects the format in which each section names its group.
pub(crate) fn is_decodable(batch: &[u8], groups: bool) -> bool {
    BatchHeader::peek_any(batch).is_some_and(|header| match groups {
        true => GroupSections::of(&header, batch).all(|section| section.is_ok()),
        false => Sections::of(&header, batch).all(|section| section.is_ok()),
    })
}
