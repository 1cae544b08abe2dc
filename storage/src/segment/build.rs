//! Writes the initial contents of a segment file, for `write::rotation` and `repair::build`.
//!
//! ```text
//!   header ×2 │ State │ copied batches │ marker │ zeros
//! ```
//!
//! State describes the log at the predecessor's sealed length, and the batches after that point are
//! copied. The file is built in `tmp/`. It becomes part of the log only after the caller syncs and
//! renames it.

use std::{io, path::PathBuf, sync::Arc};

use crate::{
    batch::{
        BATCH_HEADER_LEN, HeaderParams, PAGE, complete_header,
        end_mark::{EndMark, untouched_from},
        groups::rows,
        marker_offset, pad_to_block,
    },
    error::{Error, Result},
    fs::{Access, Dir, File, Fs, write_full},
    segment::{
        fill,
        header::{BATCHES_OFFSET, SegmentHeader},
        length::SPARE_LEN,
    },
};

/// A file in `tmp/` that will become a segment.
#[derive(Clone, Debug)]
pub(crate) struct BlankFile {
    pub(crate) name: String,
    pub(crate) file: Arc<dyn File>,
    /// The length of the file's preallocated space.
    pub(crate) len: u64,
    /// Whether the file held an earlier segment, and so has stale data instead of zeros. See
    /// `stream::file_pool`.
    pub(crate) recycled: bool,
}

impl BlankFile {
    /// Creates an empty file, replacing any leftover file with the same name.
    ///
    /// # Errors
    /// `Io`, `Full`.
    pub(crate) fn create(fs: &dyn Fs, name: String) -> Result<Self> {
        let path = || fs.file_path(Dir::Tmp, &name);
        let created = match fs.create(Dir::Tmp, &name) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                // DURABILITY: no sync, because recovery does not depend on any name in tmp/.
                fs.unlink(Dir::Tmp, &name).map_err(|e| Error::io("remove", path(), e))?;
                fs.create(Dir::Tmp, &name)
            }
            other => other,
        };
        let file = created.map_err(|e| Error::io("create", path(), e))?;
        Ok(Self { name, file, len: 0, recycled: false })
    }

    /// Checks that no other program has replaced the file or cut it below `len_min` bytes.
    ///
    /// # Errors
    /// If one has, or any file system error.
    pub(crate) fn check_unchanged(&self, fs: &dyn Fs, len_min: u64) -> io::Result<()> {
        let named = fs.open(Dir::Tmp, &self.name, Access::Read)?;
        let is_replaced = named.inode()? != self.file.inode()?;
        let len = self.file.len()?;
        if is_replaced || named.len()? != len || len < len_min || !len.is_multiple_of(PAGE) {
            return Err(io::Error::other("another program has replaced it or changed its length"));
        }
        Ok(())
    }
}

/// A segment file that is being built.
pub(crate) struct NewSegment {
    /// See `Fs::block`.
    block: u64,
    file: Arc<dyn File>,
    /// The path to use in error messages.
    path: PathBuf,
    /// The length of the file's preallocated space.
    len: u64,
    header: SegmentHeader,
    /// The sequence number of the last batch. `end` is that batch's end offset.
    seq: u64,
    end: u64,
    /// The offset of the first batch that the reader would reject.
    undecodable: Option<u64>,
}

/// A segment file that is complete but not yet synced.
pub(crate) struct BuiltSegment {
    pub(crate) header: SegmentHeader,
    pub(crate) file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    /// The marker, which ends at the initial synced length.
    pub(crate) marker: Vec<u8>,
    /// The length of the file's preallocated space.
    pub(crate) preallocated_len: u64,
}

impl NewSegment {
    /// Starts a segment with the encoded `state` or, if State consists of several batches, the
    /// first of them. The creation time, the compatible features and the initial synced length in
    /// `header` are replaced.
    ///
    /// # Errors
    /// `Io` or `Full`, as for every method that writes.
    pub(crate) fn begin(
        fs: &dyn Fs,
        blank: &BlankFile,
        path: PathBuf,
        mut header: SegmentHeader,
        mut state: Vec<u8>,
    ) -> Result<Self> {
        let recycled = blank.recycled;
        assert!(header.has_digests || !recycled, "only digests reveal a torn write in an old file");
        header.created = u64::try_from(fs.now().as_nanos()).unwrap_or(u64::MAX);
        header.recycled = recycled;
        header.has_sound_rows = header.confines_damage();
        header.guards_end = true;
        header.initial_synced_len = 0;
        let seq = header.first_seq();
        let mut new = Self {
            block: fs.block(),
            file: Arc::clone(&blank.file),
            path,
            len: blank.len,
            header,
            seq,
            end: BATCHES_OFFSET,
            undecodable: None,
        };
        new.assign_offset(&mut state, seq);
        new.write(&state, BATCHES_OFFSET)?;
        Ok(new)
    }

    /// Returns the end offset of the last batch.
    pub(crate) const fn end(&self) -> u64 {
        self.end
    }

    /// Returns the sequence number of the last batch.
    pub(crate) const fn seq(&self) -> u64 {
        self.seq
    }

    /// Assigns the next free offset to a batch and completes its header for that offset. The caller
    /// writes the batch later, possibly with others.
    pub(crate) fn assign_offset(&mut self, batch: &mut [u8], seq: u64) {
        self.place(batch, seq, false);
    }

    /// Like [`Self::assign_offset`], for a batch or a marker.
    fn place(&mut self, batch: &mut [u8], seq: u64, marker: bool) {
        // Only the batches before the predecessor's sealed length are durable yet.
        let (salt, offset, durable) = (self.header.salt, self.end, self.header.first_seq());
        let digest = self.header.digest(&[batch]);
        complete_header(batch, HeaderParams { salt, offset, seq, durable, marker, digest });
        if !self.header.format.is_decodable(self.header.mode(), batch) {
            self.undecodable.get_or_insert(offset);
        }
        self.header.has_sound_rows = self.header.has_sound_rows && rows::are_sound(batch);
        let len = batch.len() as u64;
        self.seq = seq;
        self.end = offset + len;
        self.header.batch_max = self.header.batch_max.max(len);
    }

    /// Writes consecutive batches whose assigned offsets start at `offset`.
    pub(crate) fn write(&self, batches: &[u8], offset: u64) -> Result<()> {
        write_full(&*self.file, batches, offset).map_err(|e| self.io(e))
    }

    /// Preallocates the file up to `end` without zero-filling. The new space still reads as zeros.
    pub(crate) fn allocate(&mut self, end: u64) -> Result<()> {
        let end = end.next_multiple_of(PAGE);
        if self.len < end && !self.header.recycled {
            self.file.allocate(end).map_err(|e| self.io(e))?;
            self.len = end;
        }
        Ok(())
    }

    /// Writes the marker, the zero fill and both header copies. The callback maps the marker's end
    /// offset to the length to preallocate.
    pub(crate) fn finish(
        mut self,
        mut marker: Vec<u8>,
        preallocate_to: impl FnOnce(u64) -> u64,
    ) -> Result<BuiltSegment> {
        let before = self.end;
        let at = marker_offset(before);
        // Padding keeps later batches out of the blocks that hold State and the segment header.
        pad_to_block(&mut marker, at, self.block);
        self.end = at;
        self.place(&mut marker, self.seq, true);
        if let Some(offset) = self.undecodable {
            let cause =
                format!("the batch at offset {offset} would be unreadable; report this bug");
            return Err(self.io(io::Error::new(io::ErrorKind::InvalidData, cause)));
        }
        self.write(&marker, at)?;
        let end = self.end;
        let zeros = |from, to| fill(&*self.file, from, to).map_err(|e| self.io(e));
        let mut written = end;
        if self.header.recycled {
            // Overwrite the stale data before the marker, and after it up to the end of the page
            // that holds the end mark. Readers expect zero headers in both places.
            zeros(before, at)?;
            written = untouched_from(end);
            zeros(end, written)?;
            let mark = EndMark { seq: self.seq };
            let at = end + BATCH_HEADER_LEN as u64;
            self.write(&mark.encode(self.header.salt, at), at)?;
        }
        let spare_end = marker_offset(end) + SPARE_LEN;
        let preallocate_to = preallocate_to(end).max(spare_end).next_multiple_of(PAGE);
        zeros(written.max(self.len), preallocate_to)?;
        self.header.initial_synced_len = end;
        let copy = self.header.encode();
        self.write(&copy, 0)?;
        self.write(&copy, PAGE)?;
        let Self { header, file, path, len, .. } = self;
        Ok(BuiltSegment { header, file, path, marker, preallocated_len: preallocate_to.max(len) })
    }

    fn io(&self, e: io::Error) -> Error {
        Error::io("write to", &self.path, e)
    }
}
