//! Keeps reads from using a batch whose digest fails, and remembers which batches have passed.
//!
//! A read checks the CRC of its payload, which [does not show](crate::batch::digest) a lost sector.
//! The first read of a batch from the file therefore checks its digest too (`read::verify`), unless
//! the open or the scrubber has found the whole segment intact.
//!
//! INVARIANT: a batch is remembered only if all of its bytes came from the file. The ring says nothing
//! about what the disk has stored.
//!
//! INVARIANT: memory use is two bytes per page of a segment that is read before it is verified, and
//! one range per damaged batch. A check holds a long batch in memory only if that is damaged.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicU8, AtomicU16, AtomicU64, Ordering::Relaxed},
    },
};

use crate::{
    batch::{BatchHeader, PAGE, digest::Digest},
    fs::{SECTOR, disk::is_unreadable, lock_unpoisoned as lock, read_full, sectors::FailedRead},
    segment::{Segment, read_up_to, scan::CHUNK, whole_batch::WholeBatch},
};

/// The values of [`VerifiedBatches::state`].
const UNKNOWN: u8 = 0;
const INTACT: u8 = 1;
const DAMAGED: u8 = 2;
/// The unit of positions within a page. A batch is longer, so no two start in the same unit.
const UNIT: u64 = 32;
/// If the active segment grows by more after its first check, the later batches are not remembered.
const GROWTH_MAX: u64 = 256 << 20;

/// What is known about the digests of one segment's batches.
#[derive(Debug, Default)]
pub(crate) struct VerifiedBatches {
    /// See [`ReadContext::relies_on_digests`](super::scan::ReadContext::relies_on_digests).
    relies_on_digests: bool,
    state: AtomicU8,
    /// For each page, the start and the end of a range in which only verified batches start.
    pages: OnceLock<Box<[AtomicU16]>>,
    /// The end of each range that must not be read, by its offset.
    rejected: Mutex<BTreeMap<u64, u64>>,
    /// The last unreadable sector that a check has met, or 0.
    bad_sector: AtomicU64,
    /// Held while a long batch is checked, so that its other readers can use the result.
    long_check: Mutex<()>,
}

impl VerifiedBatches {
    pub(super) fn new(relies_on_digests: bool) -> Self {
        let state = AtomicU8::new(if relies_on_digests { UNKNOWN } else { INTACT });
        Self { relies_on_digests, state, ..Self::default() }
    }

    /// Records that all batches have passed, unless there has been a sign of damage.
    pub(crate) fn trust_all(&self) {
        // The exchange fails if the segment is damaged, which it must stay.
        let _ = self.state.compare_exchange(UNKNOWN, INTACT, Relaxed, Relaxed);
    }

    /// Has each batch checked again. It may have passed in the page cache, while the disk has lost it.
    pub(crate) fn check_again(&self) {
        if self.relies_on_digests {
            // The exchange fails if the segment is damaged, which it must stay.
            let _ = self.state.compare_exchange(INTACT, UNKNOWN, Relaxed, Relaxed);
            self.pages.get().into_iter().flatten().for_each(|page| page.store(0, Relaxed));
        }
    }

    /// Records a sign of damage, so that each batch is checked again.
    #[cold]
    pub(crate) fn distrust_all(&self) {
        if self.relies_on_digests {
            self.state.store(DAMAGED, Relaxed);
            self.check_again();
        }
    }

    /// Makes all reads of the batches in `range` fail.
    pub(crate) fn reject(&self, range: Range<u64>) {
        lock(&self.rejected).insert(range.start, range.end);
        self.state.store(DAMAGED, Relaxed);
    }

    /// Returns whether there has been a sign of damage.
    #[inline(always)]
    pub(crate) fn has_damage(&self) -> bool {
        self.state.load(Relaxed) == DAMAGED
    }

    /// Returns whether the batch at `offset` must not be read.
    pub(crate) fn is_rejected(&self, offset: u64) -> bool {
        self.has_damage()
            && lock(&self.rejected).range(..=offset).rev().any(|(_, &end)| offset < end)
    }

    /// Returns whether the CRCs of the batch at `offset` are known to suffice.
    #[inline(always)]
    pub(crate) fn contains(&self, offset: u64) -> bool {
        match self.state.load(Relaxed) {
            INTACT => true,
            UNKNOWN => self.has_passed(offset),
            _ => !self.is_rejected(offset) && self.has_passed(offset),
        }
    }

    #[inline]
    fn has_passed(&self, offset: u64) -> bool {
        let page = self.pages.get().and_then(|all| all.get(usize::try_from(offset / PAGE).ok()?));
        let [start, end] = page.map_or(0, |page| page.load(Relaxed)).to_le_bytes();
        (u64::from(start)..u64::from(end)).contains(&(offset % PAGE / UNIT))
    }

    /// Records that `batch` has passed, in a file of `file_len` bytes. That may displace other batches
    /// of its page, but never one that extends beyond the page, which can be long.
    fn insert(&self, batch: Range<u64>, file_len: u64) {
        let new = || (0..file_len.div_ceil(PAGE)).map(|_| AtomicU16::new(0)).collect();
        let at = usize::try_from(batch.start / PAGE).unwrap_or(usize::MAX);
        let Some(page) = self.pages.get_or_init(new).get(at) else { return };
        let page_start = batch.start - batch.start % PAGE;
        let unit = |offset: u64| ((offset - page_start).min(PAGE) / UNIT).to_le_bytes()[0];
        let own = [unit(batch.start), unit(batch.end)];
        let old = page.load(Relaxed).to_le_bytes();
        let range = if own[0] <= old[1] && old[0] <= own[1] && old[0] < old[1] {
            [own[0].min(old[0]), own[1].max(old[1])]
        } else if old[1] == unit(u64::MAX) {
            old
        } else {
            own
        };
        // If another thread stores a range meanwhile, one of the batches is checked again.
        page.store(u16::from_le_bytes(range), Relaxed);
    }
}

impl Segment {
    /// Returns whether `bytes` start with all of the batch at `offset`, and match its digest. Those
    /// from the offset `recent_from` on came from the ring. Does no I/O.
    #[inline(never)]
    pub(crate) fn check_bytes(&self, offset: u64, bytes: &[u8], recent_from: u64) -> bool {
        let Some(header) = BatchHeader::peek(bytes, self.header.salt, offset) else { return false };
        let Some(batch) = bytes.get(..header.len()) else { return false };
        let passes = !self.verified.is_rejected(offset)
            && self.read_context(0).matches_digest(&header, batch);
        let end = offset + batch.len() as u64;
        if passes && end <= recent_from {
            self.record_verified(offset..end);
        }
        passes
    }

    /// Records that `batch` matches its digest.
    #[inline]
    pub(crate) fn record_verified(&self, batch: Range<u64>) {
        if self.verified.state.load(Relaxed) != INTACT {
            let growth = if self.sealed().is_some() { 0 } else { GROWTH_MAX };
            // An index row cannot address more of a file.
            let len = self.preallocated_len().saturating_add(growth).min(u32::MAX.into());
            self.verified.insert(batch, len);
        }
    }

    /// Reads the batch at `offset`, even if it has passed before, and returns whether its CRCs suffice.
    ///
    /// # Errors
    /// Any part of the batch is unreadable.
    #[inline(never)]
    pub(crate) fn check_file(&self, offset: u64) -> io::Result<bool> {
        let (verified, contents) = (&self.verified, self.contents());
        if verified.is_rejected(offset) {
            return Ok(false);
        }
        let had_passed = verified.contains(offset);
        let context = self.batch_context(offset);
        let Some(header) = WholeBatch::header_at(&contents, context, offset)? else {
            return Ok(false);
        };
        let range = offset..offset + header.len() as u64;
        let is_long = header.len() > CHUNK;
        let _turn = is_long.then(|| lock(&verified.long_check));
        if verified.is_rejected(offset) || !had_passed && verified.contains(offset) {
            return Ok(verified.contains(offset));
        }
        // Otherwise each entry of a batch with a bad sector would read all of the batch.
        let bad_sector = verified.bad_sector.load(Relaxed);
        if range.contains(&bad_sector) {
            read_full(&contents, &mut [0; 1], bad_sector)?;
        }
        // A batch that starts before the ring is durable, even if the ring still has its end.
        let ends_in_ring = self.is_recent(range.end - 1);
        if (is_long || ends_in_ring) && !self.is_recent(offset) {
            match self.matches_in_steps(&header, offset) {
                Ok(true) => {
                    self.record_verified(range);
                    return Ok(true);
                }
                Err(e) if !is_unreadable(&e) => return Err(e),
                // The whole batch shows how much of it is lost.
                _ => {}
            }
        }
        let WholeBatch { bytes, bad_sector, .. } =
            WholeBatch::with_header(&contents, context, offset, header)?;
        if let Some(FailedRead { range: Range { start: at, .. }, source }) = bad_sector {
            debug_assert!(at == offset || at.is_multiple_of(SECTOR), "a sector starts at {at}");
            verified.bad_sector.store(at, Relaxed);
            return Err(source);
        }
        if !header.is_crc_valid(&bytes, context.salt, offset) {
            return Ok(false);
        }
        let passes = context.trusts_crcs(&header, &bytes);
        if !passes {
            verified.reject(range);
        } else if !ends_in_ring {
            self.record_verified(range);
        }
        Ok(passes)
    }

    /// Returns whether the file's copy of the batch at `offset` matches its header CRC and its digest.
    fn matches_in_steps(&self, header: &BatchHeader, offset: u64) -> io::Result<bool> {
        let (salt, len) = (self.header.salt, header.len());
        let mut step = read_up_to(&*self.file, offset, CHUNK.max(header.metadata_len()).min(len))?;
        if !header.is_crc_valid(&step, salt, offset) {
            return Ok(false);
        }
        let mut digest = Digest::new(salt);
        let mut done = 0;
        while !step.is_empty() {
            digest.add(&step);
            done += step.len();
            step.truncate(len - done);
            let read = read_full(&*self.file, &mut step, offset + done as u64)?;
            step.truncate(read);
        }
        Ok(done == len && (!self.header.has_digests || digest.finish() == header.digest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_batches_that_have_passed_count_and_a_long_one_is_never_displaced() {
        let bounds = [8192, 8232, 8280, 8320, 9000, 12_280, 20_000, 20_040];
        let batches: Vec<_> = bounds.windows(2).map(|pair| pair[0]..pair[1]).collect();
        for (first, step) in (0..7).flat_map(|first| (1..7).map(move |step| (first, step))) {
            let verified = VerifiedBatches::new(true);
            let mut passed = Vec::new();
            for batch in (0..7).map(|count| &batches[(first + count * step) % 7]) {
                verified.insert(batch.clone(), 1 << 16);
                passed.push(batch.start);
                for start in bounds {
                    assert!(passed.contains(&start) || !verified.contains(start), "{passed:?}");
                }
                assert_eq!(verified.contains(12_280), passed.contains(&12_280), "{passed:?}");
            }
            verified.distrust_all();
            verified.trust_all();
            assert!(!bounds.into_iter().any(|start| verified.contains(start)));
        }
    }
}
