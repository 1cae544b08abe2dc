//! The list of entries in a caller's batch.

use std::ops::Deref;

use super::OneOrMany;
use crate::entry::Entry;

/// The entries of one operation.
#[derive(Clone, Debug, Eq)]
pub(crate) enum EntryList<'a> {
    Borrowed(&'a [Entry]),
    Owned(OneOrMany<Entry>),
}

impl EntryList<'_> {
    /// Like `collect`, which is not inlined for the usual single entry.
    #[inline(always)]
    pub(crate) fn owned(entries: impl Iterator<Item = Entry>) -> Self {
        let mut list = OneOrMany::with_capacity(entries.size_hint().0);
        entries.for_each(|entry| list.push(entry));
        Self::Owned(list)
    }
}

impl Deref for EntryList<'_> {
    type Target = [Entry];

    #[inline]
    fn deref(&self) -> &[Entry] {
        match self {
            Self::Borrowed(entries) => entries,
            Self::Owned(entries) => entries,
        }
    }
}

impl PartialEq for EntryList<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<'a> From<&'a [Entry]> for EntryList<'a> {
    fn from(entries: &'a [Entry]) -> Self {
        Self::Borrowed(entries)
    }
}

impl From<Vec<Entry>> for EntryList<'_> {
    fn from(entries: Vec<Entry>) -> Self {
        Self::Owned(entries.into())
    }
}
