//! The value of a metadata slot.
//!
//! Some applications replace a short value in every batch of every group. Such a value is stored
//! inline, because allocating and freeing it would cost more than the rest of the write.

use std::{fmt, ops::Deref, sync::Arc};

use bytes::Bytes;

const INLINE_LEN_MAX: usize = 47;

#[derive(Clone, Eq)]
pub(crate) enum SlotValue {
    Inline(InlineValue),
    Shared(Arc<[u8]>),
}

/// The value, zeros, and the length in the last byte. The processor copies this in aligned words,
/// which is faster than with a separate length.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(align(8))]
pub(crate) struct InlineValue([u8; INLINE_LEN_MAX + 1]);

impl SlotValue {
    #[inline(always)]
    pub(crate) fn copy_of(value: &[u8]) -> Self {
        let Some(len) = u8::try_from(value.len()).ok().filter(|_| value.len() <= INLINE_LEN_MAX)
        else {
            return Self::Shared(value.into());
        };
        let mut bytes = [0; INLINE_LEN_MAX + 1];
        bytes[..value.len()].copy_from_slice(value);
        bytes[INLINE_LEN_MAX] = len;
        Self::Inline(InlineValue(bytes))
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self)
    }

    /// Estimates the memory of the value outside of `Self`.
    pub(crate) fn allocated_len(&self) -> usize {
        /// The reference counts and the allocator's overhead.
        const OVERHEAD: usize = 32;
        if matches!(self, Self::Shared(_)) { OVERHEAD + self.len() } else { 0 }
    }
}

impl From<Bytes> for SlotValue {
    fn from(value: Bytes) -> Self {
        Self::copy_of(&value)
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
