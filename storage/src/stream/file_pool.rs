//! The preallocated and recycled files for future segments (see `Options::reuse_files`).
//!
//! ```text
//!   7.wal is trimmed ─▶ rename to tmp/spare-of-7.wal ─▶ sync the directory ─▶ wait for readers
//!     ─▶ zero its headers ─▶ ready
//! ```
//!
//! Every block of a recycled file has been written before, so it needs no zero-filling, which
//! halves the bytes written. Old batches cannot pass for new ones, because each batch header's
//! checksum includes the segment's salt, and old payloads cannot because of the batch's digest. An
//! end mark identifies the end of the valid data (see docs/format.md).
//!
//! INVARIANT: a file is changed only after the removal of its old name is durable. Otherwise a
//! crash could leave a segment's name on another segment's data.
//! INVARIANT: a file is not changed while this process can read it. Readers, the scrubber and
//! the index writer keep a reference to the `Segment`, and `File::is_sole` detects mapped payloads.
//! It also detects a second hard link, which belongs to a copy of the log. Mapped payloads and
//! iterators can outlive the log and a later open cannot detect them, so it recycles no older file.
//! INVARIANT: the headers are zeroed first, so that another process that has the file open can
//! detect the reuse (see `backup`).

use std::{
    io,
    sync::{Arc, Weak},
};

use crate::{
    failures::report,
    fs::{Dir, Fs, SyncPoint, write_full},
    layout::{SegmentId, segment_name, trimmed_name},
    metrics,
    options::Options,
    segment::{
        Segment,
        build::BlankFile,
        deleted::{Pace, empty},
        header::BATCHES_OFFSET,
        zeros,
    },
};

/// Files in `tmp/` that may become segments.
#[derive(Debug)]
pub(crate) struct FilePool {
    fs: Arc<dyn Fs>,
    options: Options,
    /// The length of the longest file that is worth keeping; 0 in a small log.
    pub(crate) file_len_max: u64,
    /// Files that are ready for use. The last one is used first.
    pub(crate) ready: Vec<BlankFile>,
    /// Files of trimmed segments, oldest first.
    waiting: Vec<TrimmedFile>,
    /// The file that the background worker is preparing. The worker writes to a clone without a
    /// lock, so it must check whether the file has been released meanwhile.
    pub(crate) partial: Option<BlankFile>,
}

/// The file of a trimmed segment.
#[derive(Debug)]
pub(crate) struct TrimmedFile {
    name: String,
    segment: Arc<Segment>,
    /// Whether the rename is durable; see [`FilePool::synced`].
    is_synced: bool,
}

impl TrimmedFile {
    pub(crate) fn delete(self, fs: &dyn Fs, options: &Options, pace: Pace) {
        remove(fs, &self.name);
        let file = Arc::clone(&self.segment.file);
        if let Err(e) = self.segment.free(fs, options, file, pace) {
            report(fs, "delete a segment", &e);
        }
    }

    fn has_reader(&self) -> bool {
        Arc::strong_count(&self.segment) > 1
    }
}

impl FilePool {
    pub(crate) fn new(fs: &Arc<dyn Fs>, options: &Options) -> Self {
        Self {
            fs: Arc::clone(fs),
            options: options.clone(),
            file_len_max: options.segment_size,
            ready: Vec::new(),
            waiting: Vec::new(),
            partial: None,
        }
    }

    /// The most files that the pool holds. Lengthened segments take no more space together than
    /// `Options::reuse_files` regular ones, but one of them is always allowed.
    fn capacity(&self) -> usize {
        let Options { reuse_files, segment_size, .. } = self.options;
        let count = reuse_files as u64 * segment_size / self.file_len_max.max(segment_size);
        usize::try_from(count).map_or(reuse_files, |count| count.max(1).min(reuse_files))
    }

    /// The disk space of all files in the pool.
    pub(crate) fn disk_len(&self) -> u64 {
        let ready: u64 = self.ready.iter().map(|blank| blank.len).sum();
        let waiting: u64 = self.waiting.iter().map(|file| file.segment.disk_len()).sum();
        let partial = if self.partial.is_some() { self.options.segment_size } else { 0 };
        ready + waiting + partial
    }

    /// Whether a file is ready for the next segment.
    pub(crate) const fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether the pool holds fewer files than it may.
    pub(crate) fn has_room(&self) -> bool {
        self.waiting.len() + self.ready.len() < self.capacity()
    }

    /// Whether the file of the trimmed `segment` is waiting to be recycled.
    pub(crate) fn has(&self, segment: &Weak<Segment>) -> bool {
        self.waiting.iter().any(|file| Arc::as_ptr(&file.segment) == segment.as_ptr())
    }

    /// Moves a trimmed segment's file to `tmp/` for recycling.
    /// Returns false if the caller should delete the file instead.
    pub(crate) fn recycle(&mut self, segment: &Arc<Segment>) -> bool {
        // A file from an earlier open may have unwritten blocks, or payloads that are still mapped.
        // A suspect file, such as one whose sync failed, may have unreadable blocks.
        let is_sound = segment.created_by_process && !segment.is_suspect();
        let fits = is_sound && segment.disk_len() <= self.file_len_max;
        if self.options.reuse_files == 0 || !fits {
            return false;
        }
        if !self.has_room() {
            // The pool is full. Evict a file that a reader still uses, because it may stay unusable
            // indefinitely.
            let Some(at) = self.waiting.iter().position(TrimmedFile::has_reader) else {
                return false;
            };
            self.waiting.remove(at).delete(&*self.fs, &self.options, Pace::AtOnce);
        }
        let name = trimmed_name(segment.id());
        // DURABILITY: no sync here: the file is changed only after one.
        if let Err(e) = self.fs.rename((Dir::Root, &segment_name(segment.id())), (Dir::Tmp, &name))
        {
            report(&*self.fs, "recycle a segment", &e);
            remove(&*self.fs, &name);
            return false;
        }
        self.waiting.push(TrimmedFile { name, segment: Arc::clone(segment), is_synced: false });
        let count = self.waiting.len();
        debug_assert!(count <= self.options.reuse_files, "{count} trimmed files exceed the limit");
        true
    }

    /// The id of the newest trimmed segment whose file a directory sync would make recyclable.
    /// Returns `None` if there is none, or if a file is ready anyway.
    pub(crate) fn wants_sync(&self) -> Option<SegmentId> {
        let newest = self.waiting.iter().rfind(|file| !file.is_synced)?;
        if self.is_ready() { None } else { Some(newest.segment.id()) }
    }

    /// Records a directory sync that covers the renames of the segments up to `newest`.
    pub(crate) fn synced(&mut self, newest: SegmentId) {
        for file in self.waiting.iter_mut().filter(|file| file.segment.id() <= newest) {
            file.is_synced = true;
        }
    }

    /// Takes the trimmed files by which the pool exceeds its limit. A recycled partial file counts
    /// as part of it. A file that has a reader does not count, because deleting it frees nothing.
    pub(crate) fn take_excess(&mut self) -> Vec<TrimmedFile> {
        let mut places =
            self.ready.len() + usize::from(self.has_recycled_partial())..self.capacity();
        let is_excess = |file: &mut TrimmedFile| !file.has_reader() && places.next().is_none();
        self.waiting.extract_if(.., is_excess).collect()
    }

    /// Deletes all files in the pool to free space. Returns false if there were none.
    pub(crate) fn release_all(&mut self) -> bool {
        let had_files = !self.ready.is_empty() || !self.waiting.is_empty();
        for blank in self.ready.drain(..) {
            remove(&*self.fs, &blank.name);
            empty(&*blank.file);
        }
        self.waiting.drain(..).for_each(|file| file.delete(&*self.fs, &self.options, Pace::AtOnce));
        self.release_partial() || had_files
    }

    /// Deletes the partial file. Returns false if there was none.
    pub(crate) fn release_partial(&mut self) -> bool {
        let Some(BlankFile { name, file, .. }) = self.partial.take() else { return false };
        remove(&*self.fs, &name);
        // If this fails, the space is freed once the worker has closed the file.
        // DURABILITY: no sync, because nothing depends on the file.
        let _ = file.truncate(0);
        true
    }

    pub(crate) fn has_recycled_partial(&self) -> bool {
        self.partial.as_ref().is_some_and(|file| file.recycled)
    }

    /// Takes the oldest file that may be overwritten.
    pub(crate) fn take_recyclable(&mut self) -> Option<TrimmedFile> {
        // DURABILITY: the rename is durable once a later rotation, or the background worker, has
        // synced the directory.
        let omits_sync = self.options.test_switches.omitted_sync.is(SyncPoint::LostName);
        let is_recyclable = |it: &TrimmedFile| (it.is_synced || omits_sync) && !it.has_reader();
        let at = self.waiting.iter().position(is_recyclable)?;
        Some(self.waiting.remove(at))
    }

    /// Takes a file for the next segment, if one is available.
    pub(crate) fn take(&mut self) -> Option<BlankFile> {
        let fs = Arc::clone(&self.fs);
        let blank = self.ready.pop().or_else(|| reuse(&*fs, || self.take_recyclable()))?;
        if let Err(e) = self.prepare(&blank) {
            tracing::warn!(name = blank.name, error = %e, "cannot use a prepared file; deleting it");
            remove(&*fs, &blank.name);
            return None;
        }
        Some(blank)
    }

    /// Checks that no other program has replaced or truncated a file, and reserves any holes in it.
    /// An open would take a segment without its preallocated length for an incomplete copy.
    fn prepare(&self, blank: &BlankFile) -> io::Result<()> {
        blank.check_unchanged(&*self.fs, blank.len)?;
        if blank.file.allocated()? < blank.len {
            blank.file.allocate(blank.len)?;
        }
        Ok(())
    }
}

/// Recycles the first file from `next` that is not in use elsewhere, and deletes those before it.
pub(crate) fn reuse(
    fs: &dyn Fs,
    mut next: impl FnMut() -> Option<TrimmedFile>,
) -> Option<BlankFile> {
    while let Some(TrimmedFile { name, segment, .. }) = next() {
        match recycle_segment(&name, segment) {
            Ok(Some(blank)) => {
                metrics::count(metrics::FILES_REUSED, 1);
                return Some(blank);
            }
            Ok(None) => {}
            Err(e) => report(fs, "recycle a segment", &e),
        }
        remove(fs, &name);
    }
    None
}

/// Recycles the file of `segment`. Returns `None` if it still has a reader or another hard link.
fn recycle_segment(name: &str, segment: Arc<Segment>) -> io::Result<Option<BlankFile>> {
    let Some(segment) = Arc::into_inner(segment) else { return Ok(None) };
    let len = segment.preallocated_len();
    let file = segment.into_file();
    if Arc::strong_count(&file) > 1 || !file.is_sole()? {
        tracing::debug!(name, "cannot recycle a file that has another name or a reader");
        return Ok(None);
    }
    // A process that opened the file under its old name detects the reuse by its zeroed headers.
    write_full(&*file, zeros(usize::try_from(BATCHES_OFFSET).expect("two pages fit in usize")), 0)?;
    Ok(Some(BlankFile { name: name.to_owned(), file, len, recycled: true }))
}

fn remove(fs: &dyn Fs, name: &str) {
    // DURABILITY: no sync: the next open cleans up leftovers in tmp/.
    let _ = fs.unlink(Dir::Tmp, name);
}

#[cfg(test)]
mod tests;
