//! Keeps the last bytes of the active segment in a ring, and serves reads from it.
//!
//! ```text
//!   file   │ State │ batch │ batch │ marker │ batch │ ba
//!   ring                  ╰───────────────────────────────────╯
//!                         ▲ start   ▲ needed from             ▲ the end of the last batch
//! ```
//!
//! The file may lack the newest batches, or have lost them in a failed writeback. Readers need no
//! rule for that, because they see the segment through [`Segment::contents`].
//!
//! INVARIANT: the bytes before the ring are durable and never written again. No read of the file
//! therefore meets a write that is in progress or has failed.
//! INVARIANT: the bytes after the sealed length stay in the ring for as long as an [`ActiveSegment`]
//! exists, because a version from before the rotation still looks for its last batches there.

use std::{
    collections::VecDeque,
    fmt, io,
    mem::take,
    ops::{Deref, Range},
    sync::{
        Arc, PoisonError, RwLockReadGuard, RwLockWriteGuard,
        atomic::Ordering::{AcqRel, Relaxed},
    },
};

use bytes::Bytes;

use super::Segment;
use crate::fs::{File, forward::read_only, read_full};

/// The most bytes that are copied under the lock at a time.
const STEP: usize = 256 << 10;
/// The ring grows by its length divided by this number. It uses all of its capacity in turn, so to
/// double it would waste more memory.
const GROWTH_DIVISOR: usize = 4;

/// Consecutive bytes of a segment. It has zeros for the padding before a marker.
pub(crate) struct Ring {
    /// The file offset of the first byte, or `u64::MAX` if the file alone has the segment.
    start: u64,
    bytes: VecDeque<u8>,
    /// The bytes from this offset on must stay.
    needed_from: u64,
    /// The bytes before that offset stay until the ring is longer than this.
    kept_len: u64,
    demand: Demand,
}

/// Decides how much of a queue's memory is kept for reuse. It holds the greatest length that the queue
/// needed before a sync, and the greatest that it needed twice. Both fade by 1/64 with each sync.
#[derive(Debug, Default)]
pub(crate) struct Demand([usize; 2]);

impl Demand {
    /// Frees the room beyond `floor` items, unless two recent syncs needed much of it. One burst thus
    /// keeps no memory, and a disk that stalls now and then does not make the queue grow each time.
    /// `need` is `None` outside of a sync, and no demand is then expected.
    pub(crate) fn shrink<T>(&mut self, queue: &mut VecDeque<T>, need: Option<usize>, floor: usize) {
        let [once, twice] = self.0.map(|len| len - len / 64);
        self.0 = need.map_or([0, 0], |need| [need.max(once), need.min(once).max(twice)]);
        let [_, expected] = self.0;
        if queue.capacity() > floor.max(4 * expected) {
            queue.shrink_to(floor.max(2 * expected));
        }
    }
}

impl Ring {
    pub(crate) const fn at(start: u64) -> Self {
        Self { start, bytes: VecDeque::new(), needed_from: 0, kept_len: 0, demand: Demand([0; 2]) }
    }

    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Adds the bytes of the file at `offset`, which is not before the end of the ring.
    #[inline]
    pub(crate) fn push(&mut self, offset: u64, bytes: &[u8]) {
        let end = offset + bytes.len() as u64;
        if self.len_to(end) > self.bytes.capacity() {
            self.make_room(end);
        }
        assert!(offset >= self.end(), "a write at {offset} overlaps {self:?}");
        self.bytes.resize(self.len_to(offset), 0);
        self.bytes.extend(bytes);
    }

    fn len_to(&self, offset: u64) -> usize {
        usize::try_from(offset - self.start).expect("the ring fits in memory")
    }

    #[cold]
    fn make_room(&mut self, end: u64) {
        self.evict_for(end);
        let len = self.len_to(end);
        // Some room beyond `kept_len` makes evictions rare.
        if len + len / (2 * GROWTH_DIVISOR) > self.bytes.capacity() {
            self.bytes.reserve_exact(len + len / GROWTH_DIVISOR - self.bytes.len());
        }
    }

    fn evict_for(&mut self, end: u64) {
        self.drop_before(self.needed_from.min(end.saturating_sub(self.kept_len)));
    }

    fn drop_before(&mut self, offset: u64) {
        let start = offset.clamp(self.start, self.end());
        self.bytes.drain(..self.len_to(start));
        self.start = start;
    }

    /// Fills `buf` with the bytes at `offset`, all of which the ring must have.
    fn copy(&self, offset: u64, buf: &mut [u8]) {
        let from = self.len_to(offset);
        let (front, back) = self.bytes.as_slices();
        let in_front = front.get(from..).unwrap_or_default();
        let (first, second) = buf.split_at_mut(in_front.len().min(buf.len()));
        first.copy_from_slice(&in_front[..first.len()]);
        second.copy_from_slice(&back[from.saturating_sub(front.len())..][..second.len()]);
    }
}

impl fmt::Debug for Ring {
    /// Omits the bytes, which are the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ring({}..{})", self.start, self.end())
    }
}

impl Segment {
    fn ring(&self) -> RwLockReadGuard<'_, Ring> {
        self.ring.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn ring_mut(&self) -> RwLockWriteGuard<'_, Ring> {
        self.ring.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives the segment its first recent bytes, before anyone reads it.
    pub(crate) fn set_recent(&self, ring: Ring) {
        *self.ring_mut() = ring;
    }

    /// Adds the first bytes of `slices`, which were written to the file `range` or will be.
    #[inline]
    pub(crate) fn push_recent(&self, slices: &[&[u8]], mut range: Range<u64>) {
        for piece in slices.iter().flat_map(|slice| slice.chunks(STEP)) {
            let len = piece.len().min(narrow(range.end - range.start));
            self.ring_mut().push(range.start, &piece[..len]);
            range.start += len as u64;
        }
    }

    /// Lets the ring drop the bytes before `needed_from`, as far as it would take more than `memory`.
    /// If the log `is_busy`, it keeps the room that later writes are expected to need.
    pub(crate) fn release_recent(&self, needed_from: u64, memory: u64, is_busy: bool) {
        let ring = &mut *self.ring_mut();
        let need = narrow(ring.end() - ring.needed_from.clamp(ring.start, ring.end()));
        // This leaves the room by which the ring grows.
        (ring.needed_from, ring.kept_len) = (needed_from, memory / 4 * 3);
        ring.evict_for(ring.end());
        ring.demand.shrink(&mut ring.bytes, is_busy.then_some(need), narrow(memory - memory / 16));
    }

    /// Drops the bytes before the sealed length, and gives the memory to `next` if it is then unused.
    pub(crate) fn pass_recent_to(&self, next: &Self) {
        let sealed = self.sealed().expect("only a sealed segment has a successor");
        let ring = &mut *self.ring_mut();
        ring.drop_before(sealed.len);
        let next = &mut *next.ring_mut();
        if ring.bytes.is_empty() && next.bytes.is_empty() {
            (next.bytes, next.demand) = (take(&mut ring.bytes), take(&mut ring.demand));
        }
    }

    /// Returns up to `len` bytes at `offset`, if they are in memory.
    pub(crate) fn recent(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        let left = self.is_recent(offset).then(|| self.ring().end().checked_sub(offset))??;
        let mut bytes = vec![0; len.min(narrow(left))];
        (self.copy_recent(&mut bytes, offset) == 0).then_some(bytes)
    }

    /// Whether the bytes from `offset` on are in memory.
    pub(crate) fn is_recent(&self, offset: u64) -> bool {
        self.ring().start <= offset
    }

    /// Fills the end of `buf` from the ring, and returns the length of the part before that. `buf`
    /// must not reach beyond the ring.
    fn copy_recent(&self, buf: &mut [u8], offset: u64) -> usize {
        let mut len = buf.len();
        while len > 0 {
            let ring = self.ring();
            let from = narrow(ring.start.saturating_sub(offset)).max(len.saturating_sub(STEP));
            if from >= len {
                break;
            }
            ring.copy(offset + from as u64, &mut buf[from..len]);
            len = from;
        }
        len
    }

    /// Returns how many bytes a read at `offset` may return.
    ///
    /// It stops at the sealed length, because later data is not part of the log. A read can still
    /// start there, because an earlier version may point into a tail that was copied.
    pub(crate) fn readable_len(&self, offset: u64) -> u64 {
        self.sealed_len_at(offset).unwrap_or_else(|| self.ring().end().saturating_sub(offset))
    }

    fn sealed_len_at(&self, offset: u64) -> Option<u64> {
        self.sealed().filter(|sealed| offset < sealed.len).map(|sealed| sealed.len - offset)
    }

    /// Reads up to `len` bytes of [`Self::contents`]. Also returns the offset from which they came
    /// from the ring, or `u64::MAX` if none did.
    #[inline]
    pub(crate) fn read_up_to(&self, offset: u64, len: usize) -> io::Result<(Vec<u8>, u64)> {
        let mut bytes = vec![0; len.min(narrow(self.readable_len(offset)))];
        let mut older_len = 0;
        let len = self.contents().read((&mut bytes, offset), |file, buf| {
            older_len = buf.len();
            read_full(file, buf, offset)
        })?;
        bytes.truncate(len);
        Ok((bytes, if older_len < len { offset + older_len as u64 } else { u64::MAX }))
    }

    /// The segment as it was written, whether or not its file has all of it.
    pub(crate) const fn contents(&self) -> Contents<'_> {
        Contents(self)
    }

    #[cfg(test)]
    pub(crate) fn ring_capacity(&self) -> usize {
        self.ring().bytes.capacity()
    }

    /// Empties the ring, so that reads go to the file.
    pub(crate) fn clear_recent(&self) {
        let ring = &mut *self.ring_mut();
        *ring = Ring::at(ring.end());
    }
}

fn narrow(len: u64) -> usize {
    usize::try_from(len).unwrap_or(usize::MAX)
}

/// See [`Segment::contents`].
#[derive(Debug)]
pub(crate) struct Contents<'a>(&'a Segment);

impl Contents<'_> {
    /// Takes what it can from the ring, and the bytes before that from `read`.
    #[inline(always)]
    fn read(
        &self,
        (buf, offset): (&mut [u8], u64),
        read: impl FnOnce(&dyn File, &mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let Self(segment) = self;
        let sealed_len = segment.sealed_len_at(offset);
        let len = buf.len().min(narrow(sealed_len.unwrap_or_else(|| segment.readable_len(offset))));
        let older_len = match sealed_len {
            Some(_) => len,
            None => segment.copy_recent(&mut buf[..len], offset),
        };
        let read_len = if older_len > 0 { read(&*segment.file, &mut buf[..older_len])? } else { 0 };
        Ok(if read_len < older_len { read_len } else { len })
    }
}

impl File for Contents<'_> {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read((buf, offset), |file, buf| file.read_at(buf, offset))
    }

    fn read_sectors(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read((buf, offset), |file, buf| file.read_sectors(buf, offset))
    }

    fn len(&self) -> io::Result<u64> {
        self.0.file.len()
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        Ok(None)
    }

    read_only!(File);
}

/// The segment that a version takes to be the active one, although it may have been sealed since.
#[derive(Debug)]
pub(crate) struct ActiveSegment(Arc<Segment>);

impl ActiveSegment {
    pub(crate) fn new(segment: Arc<Segment>) -> Self {
        segment.active_count.fetch_add(1, Relaxed);
        Self(segment)
    }
}

impl Clone for ActiveSegment {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(self))
    }
}

impl Deref for ActiveSegment {
    type Target = Arc<Segment>;

    fn deref(&self) -> &Arc<Segment> {
        &self.0
    }
}

impl Drop for ActiveSegment {
    fn drop(&mut self) {
        if self.active_count.fetch_sub(1, AcqRel) == 1 && self.sealed().is_some() {
            self.clear_recent();
        }
    }
}

#[cfg(test)]
mod tests;
