//! What the next segments are made of: a file made ahead, or, with `Options::reuse_files`, the files of
//! trimmed segments.
//!
//! ```text
//!   7.wal, trimmed ─rename▶ tmp/spare-of-7.wal ─▶ the root is synced ─▶ nobody reads it any more
//!     ─▶ its headers are zeros ─▶ a spare like any other, with old bytes for zeros
//! ```
//!
//! Every block of such a file was written once, so the zeros need not be: half of what goes to the
//! disk. Old batches in it cannot be taken for new ones, since a segment's salt is in the checksum of
//! each head. What stands behind the last batch is proved by an end mark. (FORMAT.md, "Reused files".)
//!
//! Above: `write`, which moves files here, and makes segments of what it takes. Below: `fs`, `ballast`.
//! INVARIANT: no byte of a file is written over before the loss of its old name is durable: after a
//! crash a name of a segment would stand for bytes of another one.
//! INVARIANT: nor while anybody of this process can read it: a reader, a scrub, an index file in the
//! making and an iterator each hold the segment, and the bytes of a map are counted (`File::is_sole`).
//! Nor if it has a second name: that is somebody's copy.
//! INVARIANT: the headers go first, so whoever opened the file by its name can tell (see `backup`).

use std::sync::Arc;

use crate::{
    directory::BALLAST,
    error::{Error, Result},
    fs::{Access, Dir, File, Fs, SyncPoint, write_full},
    layout::{SegmentId, segment_name},
    metrics,
    options::Options,
    segment::{Segment, build::BlankFile, header::BATCHES_OFFSET, zeros},
    stream::ballast::Ballast,
};

/// Files in `tmp/` that may become segments.
#[derive(Debug)]
pub(crate) struct FilePool {
    fs: Arc<dyn Fs>,
    options: Options,
    /// Made ahead, or used before: the next segments, the last one first.
    ready: Vec<BlankFile>,
    /// Files of trimmed segments, oldest first.
    waiting: Vec<TrimmedFile>,
    /// Space for the next segment on a full disk.
    pub(crate) ballast: Ballast,
}

/// The file of a trimmed segment.
#[derive(Debug)]
pub(crate) struct TrimmedFile {
    name: String,
    segment: Arc<Segment>,
    /// The segment that was active when the file lost its name. The next one's own name was made
    /// durable by a sync of the same directory. None once another sync did that.
    since: Option<SegmentId>,
}

impl TrimmedFile {
    fn is_held(&self) -> bool {
        Arc::strong_count(&self.segment) > 1
    }

    /// Whether the loss of the name is durable now that `active` is written.
    fn is_recyclable(&self, active: SegmentId) -> bool {
        self.since.is_none_or(|since| active > since)
    }
}

impl FilePool {
    pub(crate) fn new(fs: &Arc<dyn Fs>, options: &Options) -> Self {
        Self {
            ballast: Ballast::new(fs, options),
            fs: Arc::clone(fs),
            options: options.clone(),
            ready: Vec::new(),
            waiting: Vec::new(),
        }
    }

    /// Whether the next segment has its file.
    pub(crate) const fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Takes a file that was made ahead.
    pub(crate) fn put(&mut self, blank: BlankFile) {
        self.ready.push(blank);
    }

    /// Whether a file found in `tmp/` may be a spare that an earlier process left there.
    pub(crate) fn may_adopt(&self, name: &str, len: u64) -> bool {
        let is_spare = name.starts_with("spare-") && !BALLAST.contains(&name);
        is_spare && len <= self.options.segment_size && self.options.reuse_files > 0
    }

    /// Takes over such files, whatever stands in them, and removes those that are of no use. Returns the
    /// names of these.
    ///
    /// DURABILITY: the caller has synced the root since it found them: one of them may have had a name there.
    pub(crate) fn adopt(&mut self, names: Vec<String>) -> Vec<String> {
        let mut gone = Vec::new();
        for name in names {
            let blank = if self.ready.len() < self.options.reuse_files {
                found(&*self.fs, &name).unwrap_or_else(|e| {
                    tracing::debug!(name, error = %e, "a file in tmp/ is not reused");
                    None
                })
            } else {
                None
            };
            match blank {
                Some(blank) => self.ready.push(blank),
                None => {
                    remove(&*self.fs, &name);
                    gone.push(format!("tmp/{name}"));
                }
            }
        }
        // The one of which most was written is used first.
        self.ready.sort_by_key(|blank| blank.len);
        gone
    }

    /// Moves the file of a trimmed segment to `tmp/` if it can be of use, while `active` is written. Not
    /// durable, and need not be. False where it is to be unlinked.
    pub(crate) fn recycle(&mut self, segment: &Arc<Segment>, active: SegmentId) -> bool {
        let max = self.options.reuse_files;
        // One of another size, or of another life, may have blocks that were never written. And where
        // a sync failed, what lies under the old bytes may be unreadable.
        let fits =
            segment.created_by_process && segment.preallocated_len() <= self.options.segment_size;
        let fits = fits && !segment.is_suspect();
        if max == 0 || !fits {
            return false;
        }
        if self.waiting.len() + self.ready.len() >= max {
            // One that a reader does not let go of is of no use for who knows how long.
            let Some(at) = self.waiting.iter().position(TrimmedFile::is_held) else { return false };
            remove(&*self.fs, &self.waiting.remove(at).name);
        }
        let id = segment.id();
        let name = format!("spare-of-{}", segment_name(id));
        // DURABILITY: no sync here: whoever writes over the file waits for one.
        if let Err(e) = self.fs.rename((Dir::Root, &segment_name(id)), (Dir::Tmp, &name)) {
            tracing::debug!(segment = id, error = %e, "a trimmed file could not be put by");
            remove(&*self.fs, &name);
            return false;
        }
        let since = Some(active);
        self.waiting.push(TrimmedFile { name, segment: Arc::clone(segment), since });
        true
    }

    /// The newest of the files that a sync of the directory would free for use, while there is no spare.
    pub(crate) fn wants_sync(&self, active: SegmentId) -> Option<SegmentId> {
        let mut named = self.waiting.iter().filter(|file| !file.is_recyclable(active));
        named.next_back().filter(|_| !self.is_ready()).map(|file| file.segment.id())
    }

    /// The directory was synced after the files up to `newest` had lost their names.
    pub(crate) fn synced(&mut self, newest: SegmentId) {
        let synced = self.waiting.iter_mut().filter(|file| file.segment.id() <= newest);
        synced.for_each(|file| file.since = None);
    }

    /// Gives the space of all of them back to a disk that is full. False where there are none.
    pub(crate) fn release_all(&mut self) -> bool {
        let ready = std::mem::take(&mut self.ready).into_iter().map(|blank| blank.name);
        let waiting = std::mem::take(&mut self.waiting).into_iter().map(|file| file.name);
        let gone: Vec<String> = ready.chain(waiting).collect();
        gone.iter().for_each(|name| remove(&*self.fs, name));
        !gone.is_empty()
    }

    /// Takes the oldest file that may be written over now that `active` is written.
    pub(crate) fn take_recyclable(&mut self, active: SegmentId) -> Option<TrimmedFile> {
        // DURABILITY: once another segment is active, the directory was synced after the rename: by
        // the rotation, whose own name it was for. The keeper syncs it without that.
        let unnamed = |file: &TrimmedFile| {
            file.is_recyclable(active) || self.options.omit_sync == Some(SyncPoint::LostName)
        };
        let at = self.waiting.iter().position(|file| unnamed(file) && !file.is_held())?;
        Some(self.waiting.remove(at))
    }

    /// What the segment after `active` is made of, if anything is ready.
    pub(crate) fn take(&mut self, active: SegmentId) -> Option<BlankFile> {
        let fs = Arc::clone(&self.fs);
        let ready = self.ready.pop();
        let mut blank = ready.or_else(|| reuse(&*fs, || self.take_recyclable(active)))?;
        // Else the keeper reads it.
        let reads = self.options.sum_files && !self.options.background;
        if reads
            && blank.recycled
            && let Err(e) = blank.read_page_checksums(&*fs, |_| true)
        {
            tracing::warn!(error = %e, "a trimmed file is not reused");
            remove(&*fs, &blank.name);
            return None;
        }
        Some(blank)
    }
}

/// A blank out of the first file that nobody else has; those that somebody has are unlinked.
pub(crate) fn reuse(
    fs: &dyn Fs,
    mut next: impl FnMut() -> Option<TrimmedFile>,
) -> Option<BlankFile> {
    while let Some(TrimmedFile { name, segment, .. }) = next() {
        match blank_anew(fs, &name, segment) {
            Ok(Some(blank)) => return Some(blank),
            Ok(None) => {}
            Err(e) => tracing::debug!(name, error = %e, "a trimmed file is not reused"),
        }
        remove(fs, &name);
    }
    None
}

/// A blank out of a file that an earlier process left in `tmp/`. None where it has a second name: after a
/// power cut that may be the newest segment, whose rename is only half there. And none where it is not
/// known how far its blocks were written.
fn found(fs: &dyn Fs, name: &str) -> Result<Option<BlankFile>> {
    let wrap = |e| Error::io("reuse", fs.root().join(Dir::Tmp.name()).join(name), e);
    let file = fs.open(Dir::Tmp, name, Access::ReadWrite).map_err(wrap)?;
    if !file.is_sole().map_err(wrap)? {
        return Ok(None);
    }
    let Some(len) = file.written().map_err(wrap)?.filter(|len| *len > BATCHES_OFFSET) else {
        return Ok(None);
    };
    clear_headers(&*file).map_err(wrap)?;
    Ok(Some(BlankFile { name: name.to_owned(), file, len, recycled: true, page_checksums: None }))
}

/// Whoever opened the file by an older name can tell by its headers that it is another one's now.
fn clear_headers(file: &dyn File) -> std::io::Result<()> {
    write_full(file, zeros(usize::try_from(BATCHES_OFFSET).expect("8192")), 0)
}

/// Makes the file of `segment` blank; None where somebody else may still read it.
fn blank_anew(fs: &dyn Fs, name: &str, segment: Arc<Segment>) -> Result<Option<BlankFile>> {
    let id = segment.id();
    let Some(segment) = Arc::into_inner(segment) else { return Ok(None) };
    let wrap = |e| Error::io("reuse", fs.root().join(Dir::Tmp.name()).join(name), e);
    let len = segment.preallocated_len();
    let file = segment.into_file();
    if Arc::strong_count(&file) > 1 || !file.is_sole().map_err(wrap)? {
        tracing::debug!(segment = id, "a trimmed file has another name or a reader");
        return Ok(None);
    }
    clear_headers(&*file).map_err(wrap)?;
    metrics::file_reused();
    tracing::debug!(segment = id, "the file of a trimmed segment is reused");
    Ok(Some(BlankFile { name: name.to_owned(), file, len, recycled: true, page_checksums: None }))
}

fn remove(fs: &dyn Fs, name: &str) {
    // DURABILITY: none needed: the next open removes what is left in tmp/.
    let _ = fs.unlink(Dir::Tmp, name);
}

#[cfg(test)]
mod tests;
