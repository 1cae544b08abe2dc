//! Builds segment files: every one begins with the same parts, whoever makes it.
//!
//! ```text
//!   header ×2 │ State as of P │ batches after P │ marker │ zeros
//! ```
//!
//! The file stands in `tmp/`. It counts once its bytes are synced and it has its name: both are up to the
//! caller, who knows what rests on them.
//!
//! Above: `write::successor`, `repair::build`. Below: `batch`, `header`, `fs`.

use std::{path::PathBuf, sync::Arc};

use crate::{
    batch::{
        BATCH_HEADER_LEN, HeaderParams, PAGE,
        end_mark::{EndMark, untouched_from},
        marker_offset, pad_to_block, seal,
        validate::is_decodable,
    },
    error::{Error, Result},
    fs::{Dir, File, Fs, write_full},
    segment::{
        fill,
        header::{BATCHES_OFFSET, SegmentHeader},
        page_checksums::PageChecksums,
    },
};

/// A file in `tmp/` that is to become a segment.
#[derive(Debug)]
pub(crate) struct BlankFile {
    pub(crate) name: String,
    pub(crate) file: Arc<dyn File>,
    /// How far its blocks were written before.
    pub(crate) len: u64,
    /// It was a segment before: anything may stand where zeros would be. See `stream::spares`.
    pub(crate) recycled: bool,
    /// What stands there, once somebody has read it.
    pub(crate) page_checksums: Option<Arc<PageChecksums>>,
}

impl BlankFile {
    /// An empty file, in the place of one that was left behind.
    ///
    /// # Errors
    /// `Io`, `Full`.
    pub(crate) fn create(fs: &dyn Fs, name: String) -> Result<Self> {
        let path = || fs.root().join(Dir::Tmp.name()).join(&name);
        let created = match fs.create(Dir::Tmp, &name) {
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {
                // DURABILITY: none needed: nobody relies on a name in tmp/.
                fs.unlink(Dir::Tmp, &name).map_err(|e| Error::io("remove", path(), e))?;
                fs.create(Dir::Tmp, &name)
            }
            other => other,
        };
        let file = created.map_err(|e| Error::io("create", path(), e))?;
        Ok(Self { name, file, len: 0, recycled: false, page_checksums: None })
    }

    /// Reads what stands in a file that was used before, for the end marks of the next segment in it. None
    /// is known where `go_on` ends that.
    ///
    /// # Errors
    /// `Io`: the file is of no use.
    pub(crate) fn read_page_checksums(
        &mut self,
        fs: &dyn Fs,
        go_on: impl FnMut(u64) -> bool,
    ) -> Result<()> {
        let read = self
            .file
            .len()
            .and_then(|len| PageChecksums::read(&*self.file, BATCHES_OFFSET, len, go_on));
        let path = || fs.root().join(Dir::Tmp.name()).join(&self.name);
        self.page_checksums = read.map_err(|e| Error::io("read", path(), e))?.map(Arc::new);
        Ok(())
    }
}

/// A segment file in the making.
pub(crate) struct NewSegment<'a> {
    fs: &'a dyn Fs,
    file: Arc<dyn File>,
    /// What messages call it.
    path: PathBuf,
    /// How far its blocks were written before.
    len: u64,
    page_checksums: Option<Arc<PageChecksums>>,
    header: SegmentHeader,
    /// Sequence of the last batch before P: all that is known to be durable.
    durable: u64,
    /// Sequence and end of the last batch.
    seq: u64,
    end: u64,
    /// The offset of the first batch that the reader would reject.
    undecodable: Option<u64>,
}

/// A segment file that is complete, but not synced yet.
pub(crate) struct BuiltSegment {
    pub(crate) header: SegmentHeader,
    pub(crate) file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    /// How far its blocks were written.
    pub(crate) preallocated_len: u64,
}

impl<'a> NewSegment<'a> {
    /// Begins with State. Of `header`, `finish` fills in what is not known yet. `seq` is that of the last
    /// batch before P.
    ///
    /// # Errors
    /// `Io`, `Full`; so all that follow.
    pub(crate) fn begin(
        fs: &'a dyn Fs,
        (blank, path): (&BlankFile, PathBuf),
        header: SegmentHeader,
        (seq, mut state): (u64, Vec<u8>),
    ) -> Result<Self> {
        let (file, len, sums) = (Arc::clone(&blank.file), blank.len, blank.page_checksums.clone());
        let header = SegmentHeader { recycled: blank.recycled, ..header };
        let mut new = Self {
            fs,
            file,
            path,
            len,
            page_checksums: sums,
            header,
            durable: seq,
            seq,
            end: BATCHES_OFFSET,
            undecodable: None,
        };
        new.assign_offset(&mut state, seq);
        new.write(&state, BATCHES_OFFSET)?;
        Ok(new)
    }

    /// End of the last batch.
    pub(crate) const fn end(&self) -> u64 {
        self.end
    }

    /// Sequence of the last batch.
    pub(crate) const fn seq(&self) -> u64 {
        self.seq
    }

    /// Gives a batch its place behind the last one. It is written afterwards, alone or with others.
    pub(crate) fn assign_offset(&mut self, batch: &mut [u8], seq: u64) {
        self.seal(batch, seq, false);
    }

    fn seal(&mut self, batch: &mut [u8], seq: u64, marker: bool) {
        let (salt, offset, durable) = (self.header.salt, self.end, self.durable);
        seal(batch, HeaderParams { salt, offset, seq, durable, marker });
        if !is_decodable(batch, self.header.groups) {
            self.undecodable.get_or_insert(offset);
        }
        let len = batch.len() as u64;
        (self.seq, self.end) = (seq, offset + len);
        self.header.batch_max = self.header.batch_max.max(len);
    }

    /// Writes batches that have their place from `offset` on.
    pub(crate) fn write(&self, batches: &[u8], offset: u64) -> Result<()> {
        write_full(&*self.file, batches, offset).map_err(|e| self.io(e))
    }

    /// The marker, zeros up to where `room` says for its end, and the headers.
    pub(crate) fn finish(
        mut self,
        mut marker: Vec<u8>,
        room: impl FnOnce(u64) -> u64,
    ) -> Result<BuiltSegment> {
        let (before, at) = (self.end, marker_offset(self.end));
        // So that no batch is written to a block with State, or with a header.
        pad_to_block(&mut marker, at, self.fs.block());
        self.end = at;
        self.seal(&mut marker, self.seq, true);
        if let Some(offset) = self.undecodable {
            let cause =
                format!("the batch at offset {offset} would be unreadable; report this bug");
            return Err(self.io(std::io::Error::new(std::io::ErrorKind::InvalidData, cause)));
        }
        self.write(&marker, at)?;
        let end = self.end;
        let zeros = |from, to| fill(&*self.file, from, to).map_err(|e| self.io(e));
        let mut written = end;
        if self.header.recycled {
            // The zero heads before and behind the marker, the end mark, and the rest of both pages.
            zeros(before, at)?;
            written = untouched_from(end);
            zeros(end, written)?;
            let rest = self.page_checksums.as_ref().map_or(0, |sums| sums.at(written));
            let (mark, at) =
                (EndMark { seq: self.seq, tail_checksum: rest }, end + BATCH_HEADER_LEN as u64);
            self.write(&mark.encode(self.header.salt, at), at)?;
        }
        let room = room(end).next_multiple_of(PAGE);
        zeros(written.max(self.len), room)?;
        let created = u64::try_from(self.fs.now().as_nanos()).unwrap_or(u64::MAX);
        let header = SegmentHeader { created, initial_synced_len: end, ..self.header };
        let copy = header.encode();
        self.write(&copy, 0)?;
        self.write(&copy, PAGE)?;
        Ok(BuiltSegment {
            header,
            file: self.file,
            path: self.path,
            preallocated_len: room.max(self.len),
        })
    }

    fn io(&self, e: std::io::Error) -> Error {
        Error::io("write to", &self.path, e)
    }
}
