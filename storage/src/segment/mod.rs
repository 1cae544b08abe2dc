//! A segment file in an open log: writing, preallocation, sealing and memory mapping.
//!
//! ```text
//!   0        4096     8192                    write offset   preallocated length   file length
//!   │header  │header  │State│marker│batch│…   │ zero-filled  │ possibly allocated  │
//! ```
//!
//! `write` manages the chain of segments. A segment deals in byte offsets and knows nothing about
//! Raft. A sealed segment's file may be closed between reads, so the number of open file
//! descriptors does not grow with the log.
//!
//! INVARIANT: no batch is written past the preallocated length. That space is allocated and usually
//! zero-filled, so a sync does not have to allocate blocks. The preallocated length grows only
//! after the call that prepares the space has returned.
//!
//! INVARIANT: a segment is mapped only after it is sealed and this process has read all of it.

mod amended;
pub(crate) mod build;
pub(crate) mod deleted;

pub(crate) mod evidence;
pub(crate) mod file;
pub(crate) mod flipped;
pub(crate) mod header;
pub(crate) mod length;
pub(crate) mod lone;
mod read_ahead;
pub(crate) mod recent;
pub(crate) mod scan;
mod unreadable;
pub(crate) mod verdict;
mod verified;
pub(crate) mod walk;
pub(crate) mod whole_batch;

use std::{
    io::{ErrorKind, IoSlice},
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock, RwLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;

use crate::{
    batch::PAGE,
    error::{Error, Result},
    fs::{Access, Dir, File, Fs, lock_unpoisoned, read_full, write_full},
    layout::{SegmentId, segment_name},
    segment::{
        build::BuiltSegment, header::SegmentHeader, read_ahead::ScatteredReads, recent::Ring,
        scan::ReadContext, verified::VerifiedBatches,
    },
};

/// The size of one zero-fill write, small enough to interleave with batch writes.
pub(crate) const FILL_STEP: u64 = 64 << 10;
/// The maximum number of bytes zero-filled in one step.
const FILL_MAX: u64 = 1 << 20;

/// See [`Segment::whole_batch_len`].
const SHORT_BATCH_LEN_MAX: usize = 6 << 10;

/// A segment file that has been renamed into the log directory.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) header: SegmentHeader,
    pub(crate) file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    /// One past group 0's last index at the start of this segment, as State records it, or 0 if
    /// that log was empty. Older segments contain no live entry from this index on.
    pub(crate) older_end: u64,
    /// Set once a successor exists.
    sealed_end: OnceLock<SealedEnd>,
    preallocated_len: AtomicU64,
    /// The length that this process has allocated; 0 before the first allocation. Once the segment
    /// is sealed, it also covers space that a recycled file already had.
    allocated: AtomicU64,
    /// Serializes changes to the preallocated space.
    filling: Mutex<()>,
    /// The file is at least this long after any crash.
    synced_len: AtomicU64,
    /// Held during a sync. It keeps the first error, which the kernel reports only once.
    sync_error: Mutex<Option<(ErrorKind, String)>>,
    /// Whether reads may map the file, because the scrubber has verified it.
    is_mappable: AtomicBool,
    /// The result of the first attempt to map the file.
    map: OnceLock<Option<Bytes>>,
    /// Whether reads must go to the device, and so may not use `map`.
    bypasses_cache: AtomicBool,
    scattered_reads: ScatteredReads,
    /// See [`Self::record_end`].
    mean_batch_len: AtomicU64,
    ring: RwLock<Ring>,
    /// The number of [`recent::ActiveSegment`]s.
    active_count: AtomicUsize,
    pub(crate) verified: VerifiedBatches,
    /// Whether this process created the segment, and so prepared all of its preallocated space.
    pub(crate) created_by_process: bool,
    /// Whether the segment was trimmed and its name is being removed. The scrubber skips it.
    unlinked: AtomicBool,
    /// Whether a write, sync or read of the file has failed.
    suspect: AtomicBool,
    pub(crate) closer: deleted::Closer,
}

/// The point at which a segment was sealed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SealedEnd {
    /// The sealed length. Later bytes are not part of the log.
    pub(crate) len: u64,
    /// The sequence number of the last batch before `len`.
    pub(crate) last_seq: u64,
}

impl Segment {
    /// Creates a segment with the given `older_end` and preallocated length.
    pub(crate) fn new(
        header: SegmentHeader,
        file: Arc<dyn File>,
        path: PathBuf,
        older_end: u64,
        preallocated_len: u64,
    ) -> Self {
        Self {
            header,
            file,
            path,
            older_end,
            sealed_end: OnceLock::new(),
            preallocated_len: AtomicU64::new(preallocated_len),
            allocated: AtomicU64::new(0),
            filling: Mutex::new(()),
            synced_len: AtomicU64::new(preallocated_len),
            sync_error: Mutex::new(None),
            is_mappable: AtomicBool::new(false),
            map: OnceLock::new(),
            bypasses_cache: AtomicBool::new(false),
            scattered_reads: ScatteredReads::default(),
            mean_batch_len: AtomicU64::new(0),
            ring: RwLock::new(Ring::at(u64::MAX)),
            active_count: AtomicUsize::new(0),
            verified: VerifiedBatches::new(ReadContext::of(&header, 0).relies_on_digests()),
            created_by_process: false,
            unlinked: AtomicBool::new(false),
            suspect: AtomicBool::new(false),
            closer: deleted::Closer::default(),
        }
    }

    /// Creates the segment that this process has built. Its preallocated space is synced with the
    /// file, before the rename.
    pub(crate) fn created(built: BuiltSegment, older_end: u64) -> Self {
        let BuiltSegment { header, file, path, preallocated_len, .. } = built;
        let segment = Self::new(header, file, path, older_end, preallocated_len);
        Self { created_by_process: true, ..segment }
    }

    /// Makes the completed writes and the length of the file durable.
    ///
    /// # Errors
    /// `Io` or `Full`, also if an earlier sync has failed, because its pages may be lost.
    pub(crate) fn sync(&self) -> Result<()> {
        let mut first_error = lock_unpoisoned(&self.sync_error);
        let len = self.disk_len();
        let synced = match &*first_error {
            Some((kind, text)) => Err(std::io::Error::new(*kind, text.clone())),
            // DURABILITY: each caller documents the guarantee that relies on this call.
            None => self.file.sync(),
        };
        if let Err(error) = synced {
            *first_error = Some((error.kind(), error.to_string()));
            self.mark_suspect();
            return Err(Error::io("sync", &self.path, error));
        }
        self.synced_len.fetch_max(len, Ordering::AcqRel);
        Ok(())
    }

    /// Returns a length that the file has after any crash.
    pub(crate) fn synced_len(&self) -> u64 {
        self.synced_len.load(Ordering::Acquire)
    }

    /// Records that a write, sync or read failed, so the file may have bad sectors.
    pub(crate) fn mark_suspect(&self) {
        self.suspect.store(true, Ordering::Release);
    }

    /// Returns whether [`Self::mark_suspect`] has been called.
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Acquire)
    }

    /// Prepares for the removal of the file's name. The scrubber stops, and the file is kept open
    /// so that other readers can continue.
    ///
    /// # Errors
    /// `Io` if the file cannot be kept open. The caller must then not remove it.
    pub(crate) fn mark_unlinked(&self) -> Result<()> {
        self.unlinked.store(true, Ordering::Release);
        self.file.hold().map_err(|e| Error::io("hold", &self.path, e))
    }

    /// Returns whether [`Self::mark_unlinked`] has been called.
    pub(crate) fn is_unlinked(&self) -> bool {
        self.unlinked.load(Ordering::Acquire)
    }

    /// Returns the file for recycling, and drops the segment's metadata and memory map.
    pub(crate) fn into_file(self) -> Arc<dyn File> {
        self.file
    }

    pub(crate) const fn id(&self) -> SegmentId {
        self.header.id
    }

    /// Returns the parameters for reading this segment's batches up to offset `end`.
    pub(crate) fn read_context(&self, end: u64) -> ReadContext {
        ReadContext::of(&self.header, end)
    }

    /// Returns the parameters for reading the batch at `offset`.
    pub(crate) fn batch_context(&self, offset: u64) -> ReadContext {
        self.read_context(offset.saturating_add(self.readable_len(offset)))
    }

    /// Records the sealed length `len` and the sequence number of the last batch before it.
    pub(crate) fn seal(&self, len: u64, last_seq: u64) {
        let is_first = self.sealed_end.set(SealedEnd { len, last_seq }).is_ok();
        debug_assert!(is_first, "segment {} is sealed again, at {len}", self.id());
        self.record_end(len, last_seq);
        if self.created_by_process {
            // Its pages will leave the cache, and the disk may have lost one of their writes.
            self.verified.check_again();
        }
        // A recycled file can be longer than the part that this process has prepared.
        if self.created_by_process && self.header.recycled {
            // After an error, the usage is only underestimated.
            self.allocated.fetch_max(self.file.len().unwrap_or(0), Ordering::Relaxed);
        }
        self.mark_read_only();
    }

    /// Records that the batches up to `last_seq` end at `end`, for [`Self::whole_batch_len`].
    pub(crate) fn record_end(&self, end: u64, last_seq: u64) {
        let count = last_seq.saturating_sub(self.header.first_seq());
        let len = end.saturating_sub(self.header.initial_synced_len);
        self.mean_batch_len.store(len.checked_div(count).unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the length of a read that probably covers a whole batch, if the segment's batches are
    /// short, and yet much longer than the reader's `own_len`. That takes less time than two reads.
    pub(crate) fn whole_batch_len(&self, own_len: usize) -> Option<usize> {
        let mean = usize::try_from(self.mean_batch_len.load(Ordering::Relaxed)).ok()?;
        (mean / 2 > own_len && mean <= SHORT_BATCH_LEN_MAX).then_some(2 * mean)
    }

    /// Marks the file as read-only, which allows the file system layer to close it between reads.
    fn mark_read_only(&self) {
        self.file.rest(Dir::Root, &segment_name(self.id()));
    }

    /// Returns the point at which the segment was sealed, if it has been.
    pub(crate) fn sealed(&self) -> Option<SealedEnd> {
        self.sealed_end.get().copied()
    }

    /// Returns the memory map, if reads may use one. The first such call maps the file.
    #[inline(always)]
    pub(crate) fn mapped(&self) -> Option<&Bytes> {
        if !self.is_mappable.load(Ordering::Acquire) || self.bypasses_cache.load(Ordering::Relaxed)
        {
            return None;
        }
        self.map.get_or_init(|| self.map()).as_ref()
    }

    /// Announces a small read at `offset`, which may start reading the data around it.
    pub(crate) fn record_scattered_read(&self, offset: u64) {
        if let Some(sealed) = self.sealed()
            && !self.bypasses_cache.load(Ordering::Relaxed)
            && let Some(range) = self.scattered_reads.record(sealed.len, offset)
        {
            self.file.read_ahead(range.start, range.end - range.start);
        }
    }

    /// Makes later reads use no memory map and, if the backend allows it, no cached page.
    pub(crate) fn bypass_cache(&self) {
        self.bypasses_cache.store(true, Ordering::Relaxed);
        self.file.bypass_cache();
        self.verified.distrust_all();
    }

    /// Returns a second handle whose reads use the page cache, or `None` if those of this one do.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn reopen_cached(&self, fs: &dyn Fs) -> Result<Option<Arc<Self>>> {
        if !self.bypasses_cache.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let file = fs.open(Dir::Root, &segment_name(self.id()), Access::Read);
        let file = file.map_err(|e| Error::io("open", &self.path, e))?;
        let path = self.path.clone();
        let reopened = Self::new(self.header, file, path, self.older_end, self.preallocated_len());
        Ok(Some(Arc::new(Self { sealed_end: self.sealed_end.clone(), ..reopened })))
    }

    /// Lets reads map the sealed file. The caller must have read all of its data.
    pub(crate) fn allow_mapping(&self) {
        assert!(self.sealed().is_some(), "segment {} is mapped before it is sealed", self.id());
        self.is_mappable.store(true, Ordering::Release);
    }

    /// Maps the file up to its sealed length. A failure says nothing about the data, and reads then
    /// continue without a map.
    #[cold]
    fn map(&self) -> Option<Bytes> {
        let mapped = self.file.map().inspect_err(|error| {
            tracing::warn!(segment = self.id(), %error, "failed to map a segment; using pread");
        });
        let mut bytes = mapped.ok()??;
        bytes.truncate(usize::try_from(self.sealed()?.len).unwrap_or(usize::MAX));
        Some(bytes)
    }

    /// Writes `pieces` contiguously at `offset` with one call. A short write is treated as a
    /// failure and is never resumed in this file.
    ///
    /// # Errors
    /// `Io` or `Full`. The contents of the range are then unknown.
    ///
    /// # Panics
    /// If the write ends past the preallocated length.
    pub(crate) fn write(&self, pieces: &[&[u8]], offset: u64) -> Result<()> {
        let len = pieces.iter().map(|piece| piece.len()).sum::<usize>();
        let end = offset + len as u64;
        let limit = self.preallocated_len();
        assert!(end <= limit, "write end {end} exceeds the preallocated length {limit}");
        debug_assert!(end < self.synced_len(), "write end {end} leaves no durable spare page");
        let id = self.id();
        debug_assert!(self.sealed().is_none(), "a write at {offset} to sealed segment {id}");
        let written = match pieces {
            [all] => self.file.write_at(all, offset),
            _ => {
                let pieces: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
                self.file.write_pieces_at(&pieces, offset)
            }
        };
        let error = match written {
            Ok(n) if n == len => return Ok(()),
            // A write to a regular file is cut short by a lack of space, for example if it needs new
            // blocks because a copy shares the old ones. Any other cause fails the next attempt.
            Ok(n) => {
                let detail = format!("no space for more than {n} of {len} bytes");
                std::io::Error::new(ErrorKind::StorageFull, detail)
            }
            Err(e) => e,
        };
        Err(Error::io("write to", &self.path, error))
    }

    /// Returns the offset up to which batches may be written.
    pub(crate) fn preallocated_len(&self) -> u64 {
        self.preallocated_len.load(Ordering::Acquire)
    }

    /// The disk space that the file occupies, including preallocated space.
    pub(crate) fn disk_len(&self) -> u64 {
        self.preallocated_len().max(self.allocated.load(Ordering::Relaxed))
    }

    /// The bytes that [`Self::release_tail`] would free.
    pub(crate) fn unused_len(&self, fs: &dyn Fs, keep: u64) -> u64 {
        // The sealed length may come from a damaged header.
        let end = self.sealed().map_or(u64::MAX, |sealed| sealed.len.saturating_add(keep + PAGE));
        end.checked_next_multiple_of(fs.block())
            .map_or(0, |len| self.disk_len().saturating_sub(len))
    }

    /// Shortens a sealed segment to its data, `keep` more bytes and one page. Returns the bytes
    /// freed. The successor's name must be durable, and no other thread may be deleting the file.
    pub(crate) fn release_tail(&self, fs: &dyn Fs, keep: u64) -> std::io::Result<u64> {
        let _filling = lock_unpoisoned(&self.filling);
        let unused = self.unused_len(fs, keep);
        if unused == 0 || self.is_unlinked() {
            return Ok(0);
        }
        let file = fs.open(Dir::Root, &segment_name(self.id()), Access::ReadWrite)?;
        // Do not shorten a file that has another hard link. In a hard-linked copy of the directory
        // it may be the newest segment, which could then appear to be truncated.
        if !file.is_sole()? {
            return Ok(0);
        }
        let len = self.disk_len() - unused;
        // A closed file may be recognized by its length, so keep it open while that changes.
        self.file.hold()?;
        // DURABILITY: no sync: nothing after the sealed length is read, so either length is valid.
        let truncated = file.truncate(len);
        self.mark_read_only();
        truncated?;
        self.preallocated_len.fetch_min(len, Ordering::AcqRel);
        self.allocated.store(len, Ordering::Relaxed);
        Ok(unused)
    }

    /// Zero-fills up to `step` more bytes, at most 1 MiB, toward a total length of `len`. The
    /// writer and the background worker both call this.
    ///
    /// # Errors
    /// `Full` or `Io`. The preallocated length is then unchanged.
    pub(crate) fn fill_step(&self, len: u64, step: u64) -> Result<()> {
        self.prepare(len, |from| {
            let to = len.min(from + step.min(FILL_MAX));
            // DURABILITY: no sync. Nothing depends on the zeros; a later batch sync covers them.
            fill(&*self.file, from, to)?;
            Ok(to)
        })
    }

    /// Allocates `len` bytes and raises the preallocated length to `to` without zero-filling. The
    /// space still reads as zeros, but the first sync of data written there is slower.
    ///
    /// # Errors
    /// As [`Self::fill_step`].
    pub(crate) fn reserve(&self, len: u64, to: u64) -> Result<()> {
        self.prepare(len, |from| Ok(to.max(from)))
    }

    /// Allocates `len` bytes, then sets the preallocated length to the offset that `fill` returns.
    fn prepare(&self, len: u64, fill: impl FnOnce(u64) -> std::io::Result<u64>) -> Result<()> {
        let _filling = lock_unpoisoned(&self.filling);
        let from = self.preallocated_len();
        if from >= len || self.sealed().is_some() {
            return Ok(());
        }
        let wrap = |e| Error::io("prepare space in", &self.path, e);
        if self.disk_len() < len {
            self.file.allocate(len).map_err(wrap)?;
            self.allocated.store(len, Ordering::Relaxed);
        }
        let to = fill(from).map_err(wrap)?;
        debug_assert!((from..=len).contains(&to), "preallocated to {to}, outside {from}..={len}");
        self.preallocated_len.store(to, Ordering::Release);
        if self.sealed().is_some() {
            self.mark_read_only(); // Another thread sealed the segment during the fill.
        }
        Ok(())
    }
}

/// Returns `len` zero bytes, but at most [`FILL_STEP`].
pub(crate) fn zeros(len: usize) -> &'static [u8] {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    &ZEROS[..len.min(ZEROS.len())]
}

/// Zero-fills `from..to` with writes that end at multiples of [`FILL_STEP`].
///
/// The write size determines the units in which the kernel caches the file. Smaller writes make
/// later 64 KiB syncs about a third slower, and larger writes slow down small syncs.
pub(crate) fn fill(file: &dyn File, mut from: u64, to: u64) -> std::io::Result<()> {
    while from < to {
        let step = (FILL_STEP - from % FILL_STEP).min(to - from);
        write_full(file, zeros(usize::try_from(step).unwrap_or(usize::MAX)), from)?;
        from += step;
    }
    Ok(())
}

/// Reads `len` bytes at `offset`, or fewer at the end of the file.
pub(crate) fn read_up_to(file: &dyn File, offset: u64, len: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let read = read_full(file, &mut bytes, offset)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Returns the path of a segment, for error messages.
pub(crate) fn segment_path(fs: &dyn Fs, id: SegmentId) -> PathBuf {
    fs.file_path(Dir::Root, &segment_name(id))
}
