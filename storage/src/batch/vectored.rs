//! An encoded batch that references large payloads instead of copying them.
//!
//! `stream` writes the slices with one vectored write, and `read::batch_cache` keeps them for
//! readers.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use super::end_mark::END_TRAILER_LEN;

/// A batch of at least this length bypasses the write buffer, and a payload of at least this length
/// is referenced instead of copied.
pub(crate) const LARGE_BATCH_LEN: usize = 16 << 10;
/// The maximum number of referenced payloads per batch. Each adds two slices, and a vectored write
/// accepts at most 1024.
const LARGE_PAYLOADS_MAX: usize = 256;

/// Returns whether a payload is large enough to be referenced instead of copied.
pub(crate) fn is_large_payload(payload: &Bytes) -> bool {
    payload.len() >= LARGE_BATCH_LEN
}

/// A batch that is ready to be written, plus any trailing bytes for the same write.
#[derive(Debug, Default)]
pub(crate) struct EncodedBatch {
    /// All bytes except the referenced payloads.
    rest: Vec<u8>,
    /// The referenced payloads in order, each with the offset in `rest` at which it belongs.
    large: Vec<(usize, Bytes)>,
    len: usize,
}

impl From<Vec<u8>> for EncodedBatch {
    fn from(rest: Vec<u8>) -> Self {
        Self { len: rest.len(), rest, large: Vec::new() }
    }
}

impl EncodedBatch {
    /// Returns the total length, including referenced payloads.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the copied bytes, which start with the header and all sections. Offsets match those
    /// in the batch only up to the first referenced payload.
    pub(crate) fn prefix_mut(&mut self) -> &mut [u8] {
        &mut self.rest
    }

    /// Appends a copy of `bytes`.
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.rest.extend_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Appends a payload, by reference if it is large and the slice limit allows it.
    pub(crate) fn payload(&mut self, payload: &Bytes) {
        if !is_large_payload(payload) || self.large.len() == LARGE_PAYLOADS_MAX {
            return self.extend(payload);
        }
        self.large.push((self.rest.len(), payload.clone()));
        self.len += payload.len();
    }

    /// Pads the batch with zeros to `len` bytes.
    ///
    /// # Panics
    /// If it is already longer than `len`.
    pub(crate) fn fill_to(&mut self, len: usize) {
        let more = len.checked_sub(self.len).expect("padding cannot shorten a batch");
        self.rest.resize(self.rest.len() + more, 0);
        self.len = len;
    }

    /// Returns the bytes of a batch that is shorter than [`LARGE_BATCH_LEN`].
    ///
    /// # Panics
    /// If the batch references a payload.
    pub(crate) fn as_contiguous(&self) -> &[u8] {
        assert!(self.large.is_empty(), "a batch of {} bytes is not contiguous", self.len);
        &self.rest
    }

    /// Converts the batch to one buffer, copying any referenced payloads.
    pub(crate) fn into_vec(self) -> Vec<u8> {
        if self.large.is_empty() {
            return self.rest;
        }
        let mut all = Vec::with_capacity(self.len);
        self.with_slices(&[], |pieces| {
            pieces.iter().for_each(|piece| all.extend_from_slice(piece))
        });
        all
    }

    /// Calls `write` with `before` followed by the slices of the batch.
    pub(crate) fn with_slices<T>(&self, before: &[u8], write: impl FnOnce(&[&[u8]]) -> T) -> T {
        if before.is_empty() && self.large.is_empty() {
            return write(&[&self.rest]);
        }
        let mut pieces = Vec::with_capacity(2 * self.large.len() + 2);
        pieces.push(before);
        let mut from = 0;
        for (at, payload) in &self.large {
            pieces.extend([&self.rest[from..*at], payload]);
            from = *at;
        }
        pieces.push(&self.rest[from..]);
        write(&pieces)
    }

    /// Converts the first `len` bytes to the form that the batch cache stores.
    #[inline(always)]
    pub(crate) fn into_cached(mut self, len: usize) -> CachedBytes {
        if self.large.is_empty() {
            self.rest.truncate(len);
            // A marker in the same write grows the buffer by a page or more, but the cache accounts
            // only for `len`. The spare capacity of a plain batch is not worth a reallocation.
            if self.rest.capacity() > len + len / 4 + END_TRAILER_LEN {
                self.rest.shrink_to_fit();
            }
            return CachedBytes::Contiguous(self.rest.into());
        }
        let rest = Bytes::from(self.rest);
        let mut pieces = Vec::with_capacity(2 * self.large.len() + 1);
        let (mut from, mut left) = (0, len);
        for (at, payload) in self.large {
            left -= at - from + payload.len();
            pieces.extend([rest.slice(from..at), payload]);
            from = at;
        }
        pieces.push(rest.slice(from..from + left));
        CachedBytes::Vectored(len, Arc::new(Mutex::new(pieces)))
    }
}

/// The in-memory copy of a written batch.
#[derive(Clone, Debug)]
pub(crate) enum CachedBytes {
    Contiguous(Bytes),
    /// The total length and the slices. [`Self::contiguous`] concatenates them on first use.
    Vectored(usize, Arc<Mutex<Vec<Bytes>>>),
}

impl CachedBytes {
    pub(crate) const fn len(&self) -> usize {
        match self {
            Self::Contiguous(bytes) => bytes.len(),
            Self::Vectored(len, _) => *len,
        }
    }

    /// Returns the first slice, which includes at least the header and the sections.
    pub(crate) fn prefix(&self) -> Bytes {
        match self {
            Self::Contiguous(bytes) => bytes.clone(),
            Self::Vectored(_, pieces) => {
                pieces.lock().unwrap_or_else(PoisonError::into_inner)[0].clone()
            }
        }
    }

    /// Returns the `len` bytes at offset `from`, or `None` if no single slice contains them.
    pub(crate) fn payload(&self, mut from: usize, len: usize) -> Option<Bytes> {
        let of = |piece: &Bytes, from| {
            let to = usize::checked_add(from, len).filter(|to| *to <= piece.len())?;
            Some(piece.slice(from..to))
        };
        match self {
            Self::Contiguous(bytes) => of(bytes, from),
            Self::Vectored(_, pieces) => {
                let pieces = pieces.lock().unwrap_or_else(PoisonError::into_inner);
                pieces.iter().find_map(|piece| {
                    let found = of(piece, from);
                    from = from.checked_sub(piece.len()).unwrap_or(usize::MAX);
                    found
                })
            }
        }
    }

    /// Returns the complete batch, including padding, as one buffer.
    pub(crate) fn contiguous(&self) -> Bytes {
        match self {
            Self::Contiguous(bytes) => bytes.clone(),
            Self::Vectored(_, pieces) => {
                let mut pieces = pieces.lock().unwrap_or_else(PoisonError::into_inner);
                if pieces.len() > 1 {
                    *pieces = vec![pieces.concat().into()];
                }
                pieces[0].clone()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(batch: &EncodedBatch) -> Vec<u8> {
        batch.with_slices(&[], |pieces| pieces.iter().flat_map(|piece| piece.to_vec()).collect())
    }

    #[test]
    fn only_large_payloads_are_referenced_and_the_bytes_match_a_copy() {
        let small = Bytes::from(vec![1; LARGE_BATCH_LEN - 1]);
        let large = Bytes::from(vec![2; LARGE_BATCH_LEN]);
        let mut batch = EncodedBatch::from(vec![9; 40]);
        let mut copy = vec![9; 40];
        for payload in [&large, &small, &large, &large] {
            batch.payload(payload);
            copy.extend_from_slice(payload);
        }
        copy.resize(copy.len() + 7, 0);
        batch.fill_to(copy.len());
        assert_eq!((batch.len(), batch.with_slices(&[], |pieces| pieces.len())), (copy.len(), 8));
        assert_eq!(all(&batch), copy);
        let payload = batch.large[0].1.as_ptr();
        assert_eq!(payload, large.as_ptr(), "not copied");

        let cached = batch.into_cached(copy.len() - 3);
        assert_eq!(cached.len(), copy.len() - 3);
        assert_eq!(cached.prefix(), copy[..40]);
        let mut from = 40;
        for payload in [&large, &small, &large, &large] {
            assert_eq!(cached.payload(from, payload.len()).unwrap(), payload, "{from}");
            assert_eq!(cached.payload(from, payload.len() + LARGE_BATCH_LEN), None, "{from}");
            from += payload.len();
        }
        assert_eq!(
            cached.payload(40, LARGE_BATCH_LEN).unwrap().as_ptr(),
            large.as_ptr(),
            "not copied"
        );
        let whole = cached.clone().contiguous();
        assert_eq!(whole, copy[..copy.len() - 3]);
        assert_eq!(whole.as_ptr(), cached.contiguous().as_ptr(), "concatenated only once");
    }

    #[test]
    fn large_payloads_over_the_slice_limit_are_copied() {
        let large = Bytes::from(vec![3; LARGE_BATCH_LEN]);
        let mut batch = EncodedBatch::default();
        (0..2 * LARGE_PAYLOADS_MAX).for_each(|_| batch.payload(&large));
        assert!(batch.with_slices(&[], |pieces| pieces.len()) <= 1024);
        assert_eq!(all(&batch), vec![3; 2 * LARGE_PAYLOADS_MAX * LARGE_BATCH_LEN]);
    }

    #[test]
    fn small_payloads_produce_one_slice() {
        let mut batch = EncodedBatch::from(vec![1, 2]);
        batch.payload(&Bytes::from_static(&[3]));
        assert_eq!(batch.with_slices(&[], |pieces| pieces.len()), 1);
        assert_eq!(batch.into_cached(2).contiguous(), [1, 2][..]);
    }
}
