//! The lists in a caller's batch. They hold the usual Ready without an allocation.

use std::{fmt, ops::Deref};

use super::{Op, one_or_many::OneOrMany};
use crate::entry::Entry;

/// A truncation, entries, and a hard state or a slot.
const INLINE_LEN: usize = 3;
/// Fills the unused inline places.
const UNUSED: Op<'static> = Op::AcknowledgeLoss;

/// The operations of a [`Batch`](super::Batch).
#[derive(Clone)]
pub(crate) enum OpList {
    Inline(u8, [Op<'static>; INLINE_LEN]),
    Heap(Vec<Op<'static>>),
}

impl OpList {
    #[inline(always)]
    pub(crate) fn push(&mut self, op: Op<'static>) {
        match self {
            Self::Inline(len, ops) if usize::from(*len) < INLINE_LEN => {
                // An unused place owns nothing.
                std::mem::forget(std::mem::replace(&mut ops[usize::from(*len)], op));
                *len += 1;
            }
            _ => self.push_to_heap(op),
        }
    }

    fn push_to_heap(&mut self, op: Op<'static>) {
        let mut ops = match std::mem::take(self) {
            Self::Inline(_, full) => {
                let mut ops = Vec::with_capacity(2 * INLINE_LEN);
                ops.extend(full);
                ops
            }
            Self::Heap(ops) => ops,
        };
        ops.push(op);
        *self = Self::Heap(ops);
    }

    #[inline(always)]
    pub(crate) fn last_mut(&mut self) -> Option<&mut Op<'static>> {
        match self {
            Self::Inline(len, ops) => ops[..usize::from(*len)].last_mut(),
            Self::Heap(ops) => ops.last_mut(),
        }
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        match self {
            Self::Inline(len, ops) => ops[..usize::from(std::mem::take(len))].fill_with(|| UNUSED),
            Self::Heap(_) => *self = Self::default(),
        }
    }

    /// Moves the operations of `other` to the end.
    pub(crate) fn append(&mut self, other: Self) {
        match other {
            Self::Inline(len, ops) => ops.into_iter().take(len.into()).for_each(|op| self.push(op)),
            Self::Heap(ops) => ops.into_iter().for_each(|op| self.push(op)),
        }
    }
}

impl Default for OpList {
    #[inline]
    fn default() -> Self {
        Self::Inline(0, [UNUSED; INLINE_LEN])
    }
}

impl Deref for OpList {
    type Target = [Op<'static>];

    #[inline]
    fn deref(&self) -> &Self::Target {
        match self {
            Self::Inline(len, ops) => &ops[..usize::from(*len)],
            Self::Heap(ops) => ops,
        }
    }
}

impl PartialEq for OpList {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for OpList {}

impl fmt::Debug for OpList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// The entries of one operation.
#[derive(Clone, Debug, Eq)]
pub(crate) enum EntryList<'a> {
    Borrowed(&'a [Entry]),
    Owned(OneOrMany<Entry>),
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
        Self::Owned(OneOrMany::Many(entries))
    }
}
