//! One segment file: its header, its bytes, its end, how far its space is prepared.
//!
//! ```text
//!   0        4096     8192                    off            fence          len
//!   │header  │header  │State│marker│batch│…   │ zeros written │ allocated?   │
//! ```
//!
//! Above: `write`, the chain of segments. Below: `fs`. A segment knows positions, not Raft.
//! INVARIANT: no batch is written beyond the fence: up to there the file has its space, and mostly zeros
//! that were written before, so that a sync need not allocate blocks. The fence moves only after the call
//! that prepares the space has returned.
//! A sealed segment rests: its file may be closed between reads, so descriptors do not grow with a log.
//! INVARIANT: a segment is mapped only after it was sealed and read whole in this process.

pub(crate) mod build;
pub(crate) mod codec;
pub(crate) mod evidence;
pub(crate) mod file;
pub(crate) mod header;
pub(crate) mod length;
pub(crate) mod page_checksums;
pub(crate) mod scan;
pub(crate) mod verdict;
pub(crate) mod walk;

use std::{
    io::IoSlice,
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use crate::{
    error::{Error, Result},
    fs::{Access, Dir, File, Fs, write_full},
    layout::{SegmentId, segment_name},
    segment::{header::SegmentHeader, page_checksums::PageChecksums, scan::ReadContext},
};

/// Zeros given to the disk at once while batches are written as well.
pub(crate) const FILL_STEP: u64 = 64 << 10;
/// Most zeros prepared at once.
const FILL_MAX: u64 = 1 << 20;

/// A segment file that has its name.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) header: SegmentHeader,
    pub(crate) file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    /// One past the last entry that stands in older segments, as State says; 0 where none does.
    pub(crate) older_end: u64,
    /// P, once there is a successor: nothing beyond counts.
    sealed_end: OnceLock<(u64, u64)>,
    preallocated_len: AtomicU64,
    /// The length that this process has allocated; 0 before the first allocation.
    allocated: AtomicU64,
    /// Held while space is prepared.
    filling: Mutex<()>,
    map: OnceLock<Bytes>,
    /// What stands behind the batches in a file that was used before, once somebody has read it.
    pub(crate) page_checksums: OnceLock<Arc<PageChecksums>>,
    /// Made by this process: then it is known that everything before the fence was written once.
    pub(crate) created_by_process: bool,
    /// Trimmed, and without its name: nobody need begin to read it.
    gone: AtomicBool,
    /// A write, a sync or a read of it failed.
    suspect: AtomicBool,
}

impl Segment {
    /// A segment whose space is prepared up to `fence`.
    pub(crate) fn new(
        header: SegmentHeader,
        (file, path): (Arc<dyn File>, PathBuf),
        older: u64,
        fence: u64,
    ) -> Self {
        Self {
            header,
            file,
            path,
            older_end: older,
            sealed_end: OnceLock::new(),
            preallocated_len: AtomicU64::new(fence),
            allocated: AtomicU64::new(0),
            filling: Mutex::new(()),
            map: OnceLock::new(),
            page_checksums: OnceLock::new(),
            created_by_process: false,
            gone: AtomicBool::new(false),
            suspect: AtomicBool::new(false),
        }
    }

    /// Says that a write, a sync or a read of the file failed: some of its sectors may be bad.
    pub(crate) fn mark_suspect(&self) {
        self.suspect.store(true, Ordering::Release);
    }

    /// Whether something of it failed.
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Acquire)
    }

    /// Says that the file is about to lose its name: those who read it ahead of need stop, all others
    /// read on.
    ///
    /// # Errors
    /// `Io` where they could not: the name must stay.
    pub(crate) fn mark_unlinked(&self) -> Result<()> {
        self.gone.store(true, Ordering::Release);
        self.file.hold().map_err(|e| Error::io("hold", &self.path, e))
    }

    /// Whether the file has lost its name.
    pub(crate) fn is_unlinked(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// The file, for another use. What is known of it is forgotten, its map let go.
    pub(crate) fn into_file(self) -> Arc<dyn File> {
        self.file
    }

    pub(crate) const fn id(&self) -> SegmentId {
        self.header.id
    }

    /// What reading its batches up to `end` needs to know.
    pub(crate) fn read_context(&self, end: u64) -> ReadContext {
        ReadContext::of(&self.header, end)
    }

    /// States that nothing beyond `end` counts any more, and the last sequence before it.
    pub(crate) fn seal(&self, end: u64, last_seq: u64) {
        let _ = self.sealed_end.set((end, last_seq));
        self.only_read();
    }

    /// The file is only read from now on.
    fn only_read(&self) {
        self.file.rest(Dir::Root, &segment_name(self.id()));
    }

    /// P and the last sequence before it, once the segment is sealed.
    pub(crate) fn sealed(&self) -> Option<(u64, u64)> {
        self.sealed_end.get().copied()
    }

    /// The mapped file, if it is mapped.
    pub(crate) fn mapped(&self) -> Option<&Bytes> {
        self.map.get()
    }

    /// Maps the file. The caller has read it whole, and it is sealed.
    pub(crate) fn map(&self) -> Result<()> {
        assert!(self.sealed().is_some(), "segment {} may still change", self.id());
        match self.file.map() {
            Ok(Some(bytes)) => {
                let _ = self.map.set(bytes);
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(e) => Err(Error::io("map", &self.path, e)),
        }
    }

    /// Writes the pieces behind each other, with one call; a short write is a failed one, never gone on with
    /// in this file.
    ///
    /// # Errors
    /// `Io`, `Full`: what the file holds there is unknown.
    ///
    /// # Panics
    /// Beyond the fence.
    pub(crate) fn write(&self, pieces: &[&[u8]], offset: u64) -> Result<()> {
        let len = pieces.iter().map(|piece| piece.len()).sum::<usize>();
        let (end, fence) = (offset + len as u64, self.preallocated_len());
        assert!(end <= fence, "write up to {end} beyond the fence {fence}");
        let written = match pieces {
            [all] => self.file.write_at(all, offset),
            _ => {
                let pieces: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
                self.file.write_pieces_at(&pieces, offset)
            }
        };
        match written {
            Ok(n) if n == len => Ok(()),
            Ok(_) => {
                let short = std::io::Error::from(std::io::ErrorKind::WriteZero);
                Err(Error::io("write (short) to", &self.path, short))
            }
            Err(e) => Err(Error::io("write to", &self.path, e)),
        }
    }

    /// What an end mark says of the pages from `offset` on, behind the last batch; 0 where that is not known.
    pub(crate) fn tail_checksum(&self, offset: u64) -> u32 {
        self.page_checksums.get().map_or(0, |sums| sums.at(offset))
    }

    /// How far the space is prepared.
    pub(crate) fn preallocated_len(&self) -> u64 {
        self.preallocated_len.load(Ordering::Acquire)
    }

    /// The disk space that the file occupies, including preallocated space.
    pub(crate) fn disk_len(&self) -> u64 {
        self.preallocated_len().max(self.allocated.load(Ordering::Relaxed))
    }

    /// Frees the preallocated space of a sealed segment from `len` on. Returns the bytes freed.
    pub(crate) fn release_tail(&self, fs: &dyn Fs, len: u64) -> std::io::Result<u64> {
        let _filling = self.filling.lock().unwrap_or_else(PoisonError::into_inner);
        let unused = self.disk_len().saturating_sub(len);
        let file = fs.open(Dir::Root, &segment_name(self.id()), Access::ReadWrite)?;
        // In a hard-linked copy of the directory, this may be the newest segment.
        if unused == 0 || !file.is_sole()? {
            return Ok(0);
        }
        // DURABILITY: no sync: nothing after the sealed length is read, so either length is valid.
        file.truncate(len)?;
        self.preallocated_len.fetch_min(len, Ordering::AcqRel);
        self.allocated.store(len, Ordering::Relaxed);
        Ok(unused)
    }

    /// Prepares space by `step` bytes, 1 MiB at most, towards `len`. Called by the
    /// writer and by the keeper.
    ///
    /// # Errors
    /// `Full` and its kin; the fence stays where it was.
    pub(crate) fn fill_step(&self, len: u64, step: u64) -> Result<()> {
        self.prepare(len, |from| {
            let to = len.min(from + step.min(FILL_MAX));
            // DURABILITY: no sync: nothing relies on these zeros; a later fdatasync of batches covers them.
            fill(&*self.file, from, to)?;
            Ok(to)
        })
    }

    /// Prepares space up to `to` in a file of `len` bytes, and writes no zeros: the file reads as zeros there
    /// all the same. The first sync of what is written there costs more.
    ///
    /// # Errors
    /// As [`Self::fill_step`].
    pub(crate) fn reserve(&self, len: u64, to: u64) -> Result<()> {
        self.prepare(len, |from| Ok(to.max(from)))
    }

    /// Gives the file `len` bytes of space, and moves the fence to where `fill` says.
    fn prepare(&self, len: u64, fill: impl FnOnce(u64) -> std::io::Result<u64>) -> Result<()> {
        let _filling = self.filling.lock().unwrap_or_else(PoisonError::into_inner);
        let from = self.preallocated_len();
        if from >= len || self.sealed().is_some() {
            return Ok(());
        }
        let wrap = |e| Error::io("prepare space in", &self.path, e);
        if self.disk_len() < len {
            self.file.allocate(len).map_err(wrap)?;
            self.allocated.store(len, Ordering::Relaxed);
        }
        self.preallocated_len.store(fill(from).map_err(wrap)?, Ordering::Release);
        if self.sealed().is_some() {
            self.only_read(); // sealed meanwhile
        }
        Ok(())
    }
}

/// `len` zeros, at most [`FILL_STEP`].
pub(crate) fn zeros(len: usize) -> &'static [u8] {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    &ZEROS[..len.min(ZEROS.len())]
}

/// Writes zeros over `from..to`, in pieces that end at multiples of [`FILL_STEP`]: so the system caches the file.
/// With smaller pieces, each later sync of 64 KiB takes a third longer; with larger ones, small syncs do.
pub(crate) fn fill(file: &dyn File, mut from: u64, to: u64) -> std::io::Result<()> {
    while from < to {
        let step = (FILL_STEP - from % FILL_STEP).min(to - from);
        write_full(file, zeros(usize::try_from(step).unwrap_or(usize::MAX)), from)?;
        from += step;
    }
    Ok(())
}

/// Path of a segment, for messages.
pub(crate) fn segment_path(fs: &dyn Fs, id: SegmentId) -> PathBuf {
    fs.root().join(Dir::Root.name()).join(segment_name(id))
}
