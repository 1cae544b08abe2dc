//! An encoded batch that references large payloads instead of copying them.
//!
//! `stream` writes the slices with one vectored write.

use bytes::Bytes;

use super::{PAGE, end_mark::END_TRAILER_LEN, places::Places};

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

/// Returns the room to leave in the buffer of a batch of `len` bytes for what is written after it:
/// a zero header, an end mark and, if the batch bypasses the write buffer, the rest of a page.
#[inline(always)]
pub(super) fn spare_capacity(len: usize) -> usize {
    let page = usize::try_from(PAGE).expect("a page fits in memory");
    END_TRAILER_LEN + if len >= LARGE_BATCH_LEN { page } else { 0 }
}

/// A batch that is ready to be written, plus any trailing bytes for the same write.
#[derive(Debug, Default)]
pub(crate) struct EncodedBatch {
    /// All bytes except the referenced payloads.
    pub(crate) copied: Vec<u8>,
    /// The referenced payloads in order, each with the offset in `copied` at which it belongs.
    referenced: Vec<(usize, Bytes)>,
    len: usize,
    pub(crate) places: Places,
}

impl From<Vec<u8>> for EncodedBatch {
    fn from(copied: Vec<u8>) -> Self {
        Self { len: copied.len(), copied, ..Self::default() }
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
        &mut self.copied
    }

    /// Appends a copy of `bytes`.
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.copied.extend_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Appends a payload, by reference if it is large and the slice limit allows it.
    #[inline(always)]
    pub(crate) fn payload(&mut self, payload: &Bytes) {
        if is_large_payload(payload) && self.referenced.len() < LARGE_PAYLOADS_MAX {
            self.reference(payload);
        } else {
            self.extend(payload);
        }
    }

    #[inline(never)]
    fn reference(&mut self, payload: &Bytes) {
        self.referenced.push((self.copied.len(), payload.clone()));
        self.len += payload.len();
    }

    /// Pads the batch with zeros to `len` bytes.
    ///
    /// # Panics
    /// If it is already longer than `len`.
    pub(crate) fn fill_to(&mut self, len: usize) {
        let padding = len.checked_sub(self.len).expect("padding cannot shorten a batch");
        self.copied.resize(self.copied.len() + padding, 0);
        self.len = len;
    }

    /// Returns the bytes of a batch that is shorter than [`LARGE_BATCH_LEN`].
    ///
    /// # Panics
    /// If the batch references a payload.
    pub(crate) fn as_contiguous(&self) -> &[u8] {
        assert!(self.referenced.is_empty(), "a batch of {} bytes is not contiguous", self.len);
        &self.copied
    }

    /// Converts the batch to one buffer, copying any referenced payloads.
    pub(crate) fn into_vec(self) -> Vec<u8> {
        if self.referenced.is_empty() {
            return self.copied;
        }
        let mut all = Vec::with_capacity(self.len);
        self.with_slices(&[], |slices| {
            for slice in slices {
                all.extend_from_slice(slice);
            }
        });
        all
    }

    /// Calls `write` with `before` followed by the slices of the batch.
    pub(crate) fn with_slices<T>(&self, before: &[u8], write: impl FnOnce(&[&[u8]]) -> T) -> T {
        debug_assert_eq!(
            self.copied.len() + self.referenced.iter().map(|(_, body)| body.len()).sum::<usize>(),
            self.len,
            "the slices do not add up to the batch"
        );
        if before.is_empty() && self.referenced.is_empty() {
            return write(&[&self.copied]);
        }
        let mut slices = Vec::with_capacity(2 * self.referenced.len() + 2);
        slices.push(before);
        let mut from = 0;
        for (at, payload) in &self.referenced {
            slices.extend([&self.copied[from..*at], payload]);
            from = *at;
        }
        slices.push(&self.copied[from..]);
        write(&slices)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn concatenated(batch: &EncodedBatch) -> Vec<u8> {
        batch.with_slices(&[], |slices| slices.iter().flat_map(|slice| slice.to_vec()).collect())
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
        assert_eq!((batch.len(), batch.with_slices(&[], |slices| slices.len())), (copy.len(), 8));
        assert_eq!(concatenated(&batch), copy);
        let payload = batch.referenced[0].1.as_ptr();
        assert_eq!(payload, large.as_ptr(), "not copied");
    }

    #[test]
    fn large_payloads_over_the_slice_limit_are_copied() {
        let large = Bytes::from(vec![3; LARGE_BATCH_LEN]);
        let mut batch = EncodedBatch::default();
        (0..2 * LARGE_PAYLOADS_MAX).for_each(|_| batch.payload(&large));
        assert!(batch.with_slices(&[], |slices| slices.len()) <= 1024);
        assert_eq!(concatenated(&batch), vec![3; 2 * LARGE_PAYLOADS_MAX * LARGE_BATCH_LEN]);
    }

    #[test]
    fn small_payloads_produce_one_slice() {
        let mut batch = EncodedBatch::from(vec![1, 2]);
        batch.payload(&Bytes::from_static(&[3]));
        assert_eq!(batch.with_slices(&[], |slices| slices.len()), 1);
    }
}
