//! The value of a metadata slot.
//!
//! Some applications replace a short value in every batch of every group. Such a value is stored
//! inline, because allocating and freeing it would cost more than the rest of the write.

use std::{fmt, ops::Deref};

use bytes::Bytes;

const INLINE_LEN_MAX: usize = 47;

#[derive(Clone, Eq)]
pub(crate) enum SlotValue {
    Inline(InlineValue),
    Shared(Bytes),
}

/// The value, zeros, and the length in the last byte. The processor copies this in aligned words,
/// which is faster than with a separate length.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(align(8))]
pub(crate) struct InlineValue([u8; INLINE_LEN_MAX + 1]);

impl SlotValue {
    pub(crate) const EMPTY: Self = Self::Inline(InlineValue([0; INLINE_LEN_MAX + 1]));

    #[inline]
    pub(crate) fn copy_of(value: &[u8]) -> Self {
        let mut copy = Self::EMPTY;
        copy.fill(value);
        copy
    }

    /// Turns [`Self::EMPTY`] into a copy of `value`.
    #[inline(always)]
    pub(crate) fn fill(&mut self, value: &[u8]) {
        debug_assert!(self.is_empty(), "the bytes after an inline value must be zeros");
        if let Self::Inline(InlineValue([bytes @ .., len])) = self
            && let Some(used) = bytes.get_mut(..value.len())
            && let Ok(used_len) = u8::try_from(value.len())
        {
            used.copy_from_slice(value);
            *len = used_len;
        } else {
            *self = Self::Shared(Bytes::copy_from_slice(value));
        }
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Inline(..) => Bytes::copy_from_slice(self),
            Self::Shared(bytes) => bytes.clone(),
        }
    }
}

impl From<Bytes> for SlotValue {
    fn from(value: Bytes) -> Self {
        if value.len() <= INLINE_LEN_MAX { Self::copy_of(&value) } else { Self::Shared(value) }
    }
}

impl Deref for SlotValue {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline(InlineValue([bytes @ .., len])) => &bytes[..usize::from(*len)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl PartialEq for SlotValue {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl fmt::Debug for SlotValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_bytes().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_keeps_its_bytes_and_only_short_values_are_inline() {
        for len in 0..300 {
            let bytes: Bytes = (0..=u8::MAX).cycle().skip(1).take(len).collect();
            for value in [SlotValue::copy_of(&bytes), bytes.clone().into()] {
                assert_eq!((&*value, value.to_bytes()), (&*bytes, bytes.clone()));
                assert_eq!(matches!(value, SlotValue::Inline(..)), len <= 47);
            }
        }
    }
}
