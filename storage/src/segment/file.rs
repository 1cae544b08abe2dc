//! Opens an existing segment file read-only and validates its header.
//!
//! `walk` reads the batches of the resulting [`SegmentFile`].

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes;

use crate::{
    batch::{
        DecodeError, Section, end_mark::tag_offset, groups::GroupNumber, lone::LoneEntry,
        state::LogState,
    },
    error::{Error, Evidence, Reason, Result},
    fs::{Access, Dir, File, Fs},
    layout::{SegmentId, segment_name},
    segment::{
        Segment,
        header::{
            BATCHES_OFFSET, FORMAT_MAJOR, FORMAT_MINOR, HeaderError, Predecessor, SegmentHeader,
        },
        lone, read_up_to,
        scan::{BufferedReader, FoundBatch, ReadContext, batch_at},
        segment_path,
    },
};

/// Readers ignore all bytes from this offset on. See "Limits" in `docs/format.md`.
const SEGMENT_LEN_MAX: u64 = 4 << 30;

/// An open segment file with its header.
#[derive(Clone, Debug)]
pub(crate) struct SegmentFile {
    pub(crate) file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
    pub(crate) len: u64,
    /// Whether each of the two header copies is valid. One valid copy is enough.
    pub(crate) copies: [bool; 2],
    /// The sequence number of the last batch as the successor records it, if known.
    pub(crate) last_seq: Option<u64>,
}

impl SegmentFile {
    /// Opens segment `id` and reads its header.
    ///
    /// # Errors
    /// `NewerFormat`, `Corrupt`, `Io`.
    pub(crate) fn open(fs: &dyn Fs, id: SegmentId) -> Result<Self> {
        let path = segment_path(fs, id);
        let io = |op, e| Error::io(op, &path, e);
        let file =
            fs.open(Dir::Root, &segment_name(id), Access::Read).map_err(|e| io("open", e))?;
        let len = file.len().map_err(|e| io("read the length of", e))?;
        let front_len = usize::try_from(BATCHES_OFFSET).expect("two pages fit in usize");
        let front = read_up_to(&*file, 0, front_len).map_err(|e| io("read", e))?;
        let corrupt = |reason, evidence| Error::corrupt(&path, 0, reason, evidence);
        let no_header = || corrupt(Reason::Header, Evidence::BornEnd(BATCHES_OFFSET));
        let header = SegmentHeader::decode(&front).map_err(|bad| match bad {
            HeaderError::Both if len < BATCHES_OFFSET => {
                no_header().with_mismatch(&format!("the file has only {len} bytes"))
            }
            HeaderError::Both => no_header(),
            HeaderError::Differ => corrupt(Reason::HeaderCopiesDiffer, Evidence::Chain),
            HeaderError::Newer { major, minor, incompat } => Error::NewerFormat {
                path: path.clone(),
                found: format!("{major}.{minor} (features {incompat:#x})"),
                supported: format!("{FORMAT_MAJOR}.{FORMAT_MINOR}"),
            },
        })?;
        if header.id != id {
            let how = format!("the file holds segment {}", header.id);
            return Err(corrupt(Reason::Header, Evidence::Chain).with_mismatch(&how));
        }
        let copies = SegmentHeader::valid_copies(&front);
        Ok(Self { file, path, header, len, copies, last_seq: None })
    }

    /// Stores the last sequence number that the successor records for this segment. It shows
    /// whether corruption at the end of the segment destroyed a batch or only markers.
    pub(crate) fn sealed_by(self, record: Option<Predecessor>) -> Self {
        Self { last_seq: record.map(|record| record.last_seq), ..self }
    }

    /// Returns the parameters for reading this segment's batches. `sealed` is the sealed length
    /// from the successor's header, if known; reading stops there.
    pub(crate) fn read_context(&self, sealed: Option<u64>) -> ReadContext {
        // No writer produces a segment longer than the limit, and a huge sparse file would take
        // hours to read.
        let end = sealed.unwrap_or(self.len).min(self.len).min(SEGMENT_LEN_MAX);
        ReadContext::of(&self.header, end)
    }

    /// Reads the batch at `offset`. Returns `None` if its header is invalid. `sealed` is as for
    /// [`Self::read_context`].
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn read_batch(
        &self,
        sealed: Option<u64>,
        offset: u64,
    ) -> Result<Option<(FoundBatch, Vec<u8>)>> {
        let context = self.read_context(sealed);
        let limit = context.end.min(offset.saturating_add(self.header.read_len_max()));
        let mut reader = BufferedReader::new(&*self.file, limit);
        let found = batch_at(&mut reader, &context, offset).map_err(|e| self.io(e))?;
        let Some(at) = found else { return Ok(None) };
        let bytes = reader.get(offset, at.header.len()).map_err(|e| self.io(e))?;
        Ok(Some((at, bytes.to_vec())))
    }

    /// See [`lone::read_payload`].
    pub(crate) fn read_lone(&self, offset: u64, entry: LoneEntry) -> Result<Option<Bytes>> {
        lone::read_payload(&*self.file, &self.header, offset, entry).map_err(|e| self.io(e))
    }

    /// Returns whether the tag of a marker follows the batch or marker that ends at `end`.
    pub(crate) fn has_tag(&self, end: u64) -> Result<bool> {
        tag_offset(end).map_or(Ok(false), |offset| Ok(self.read(offset, 1)? != [0]))
    }

    /// Reads `len` bytes at `offset`, or fewer at the end of the file.
    pub(super) fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        read_up_to(&*self.file, offset, len).map_err(|e| self.io(e))
    }

    /// Returns the sections of one group in a batch of this segment, in order.
    pub(crate) fn sections_of<'a>(
        &self,
        group: GroupNumber,
        at: &FoundBatch,
        bytes: &'a [u8],
    ) -> impl Iterator<Item = Section<'a>> + use<'a> {
        let all = self.header.format.sections(&at.header, bytes).map_while(Result::ok);
        all.filter(move |section| section.number == group).map(|section| section.body)
    }

    /// Reads the State of a sealed segment, whose index range decides whether the log needs older
    /// segments. Returns `None` if the format records the oldest needed segment instead.
    ///
    /// # Errors
    /// `Corrupt` if State is missing or invalid; `Io`.
    pub(crate) fn retention_state(&self, sealed_len: u64) -> Result<Option<LogState>> {
        if self.header.format.records_oldest_segment() {
            return Ok(None);
        }
        let batch = self.read_batch(Some(sealed_len), BATCHES_OFFSET)?;
        // The header's checksum covers the index range, and no caller uses the slot values.
        let batch = batch.filter(|(at, _)| at.state && at.bodies != Err(DecodeError::Malformed));
        let state = batch.and_then(|(at, bytes)| self.header.format.state(&at.header, &bytes).ok());
        state.and_then(|state| state.into_group(0)).map(Some).ok_or_else(|| self.corrupt_state())
    }

    /// Returns the error for a missing or invalid State.
    pub(crate) fn corrupt_state(&self) -> Error {
        let evidence = Evidence::BornEnd(self.header.initial_synced_len);
        Error::corrupt(&self.path, BATCHES_OFFSET, Reason::State, evidence)
    }

    /// Converts the file into a segment of an open log. See [`Segment::older_end`].
    pub(crate) fn into_segment(self, older_end: u64) -> Segment {
        Segment::new(self.header, self.file, self.path, older_end, self.len)
    }

    /// Returns the error for a second pass that has not found the batches of the first.
    pub(crate) fn changed(&self) -> Error {
        let why = "the file changed between two reads; try again, and check the disk if no process \
                   has the log open";
        self.io(std::io::Error::other(why))
    }

    pub(crate) fn io(&self, e: std::io::Error) -> Error {
        Error::io("read", &self.path, e)
    }
}
