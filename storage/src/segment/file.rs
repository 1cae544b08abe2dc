//! Opens an existing segment file read-only and validates its header.
//!
//! `walk` reads the batches of the resulting [`SegmentFile`].

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    batch::state::{LogState, decode_state},
    error::{Error, Evidence, Reason, Result},
    fs::{Access, Dir, File, Fs, read_full},
    layout::{SegmentId, segment_name},
    segment::{
        header::{
            BATCHES_OFFSET, FORMAT_MAJOR, FORMAT_MINOR, GROUPS, HeaderError, Predecessor,
            SegmentHeader,
        },
        scan::{BufferedReader, ReadContext, batch_at},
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
    /// The sequence of the last batch as the successor records it, if known.
    pub(crate) last_seq: Option<u64>,
}

impl SegmentFile {
    /// Opens segment `id` and reads its header. Rejects the multi-group format as `NewerFormat`.
    ///
    /// # Errors
    /// `NewerFormat`, `Corrupt`, `Io`.
    pub(crate) fn open(fs: &dyn Fs, id: SegmentId) -> Result<Self> {
        let found = Self::open_any(fs, id)?;
        if found.header.groups {
            return Err(newer(&found.path, (FORMAT_MAJOR, FORMAT_MINOR), GROUPS));
        }
        Ok(found)
    }

    /// Opens segment `id` in either format and reads its header.
    ///
    /// # Errors
    /// `NewerFormat`, `Corrupt`, `Io`.
    pub(crate) fn open_any(fs: &dyn Fs, id: SegmentId) -> Result<Self> {
        let path = segment_path(fs, id);
        let io = |op| {
            let path = path.clone();
            move |e| Error::io(op, path, e)
        };
        let file = fs.open(Dir::Root, &segment_name(id), Access::Read).map_err(io("open"))?;
        let len = file.len().map_err(io("read the length of"))?;
        let mut front = vec![0; usize::try_from(BATCHES_OFFSET).expect("8192")];
        let read = read_full(&*file, &mut front, 0).map_err(io("read"))?;
        let corrupt = |reason, evidence| Error::corrupt(&path, 0, reason, evidence);
        let header = SegmentHeader::decode(&front[..read]).map_err(|bad| match bad {
            HeaderError::Both => corrupt(Reason::Header, Evidence::BornEnd(BATCHES_OFFSET)),
            HeaderError::Differ => corrupt(Reason::HeaderCopiesDiffer, Evidence::Chain),
            HeaderError::Newer { major, minor, incompat } => newer(&path, (major, minor), incompat),
        })?;
        if header.id != id {
            return Err(corrupt(Reason::Header, Evidence::Chain));
        }
        Ok(Self {
            file,
            path,
            header,
            len,
            last_seq: None,
            copies: SegmentHeader::valid_copies(&front[..read]),
        })
    }

    /// Adds what the successor records, which shows whether corruption at the end hit any batch.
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

    /// Reads only the State batch. `sealed` is as for [`Self::read_context`].
    ///
    /// # Errors
    /// `Corrupt` if State is missing or invalid; `Io`.
    pub(crate) fn state(&self, sealed: Option<u64>) -> Result<LogState> {
        let evidence = Evidence::BornEnd(self.header.initial_synced_len);
        let bad = || Error::corrupt(&self.path, BATCHES_OFFSET, Reason::State, evidence);
        let context = self.read_context(sealed);
        let mut reader =
            BufferedReader::new(&*self.file, context.end.min(BATCHES_OFFSET + context.batch_max));
        let at = batch_at(&mut reader, &context, BATCHES_OFFSET).map_err(|e| self.io(e))?;
        let at = at.filter(|at| at.state && at.bodies.is_ok()).ok_or_else(bad)?;
        let bytes = reader.get(BATCHES_OFFSET, at.header.len()).map_err(|e| self.io(e))?;
        decode_state(&at.header, bytes).ok().flatten().ok_or_else(bad)
    }

    /// Returns the sequence number of State, which is one less than that of the next batch.
    pub(crate) fn first_seq(&self) -> u64 {
        self.header.predecessor.map_or(0, |p| p.last_seq)
    }

    pub(crate) fn io(&self, e: std::io::Error) -> Error {
        Error::io("read", &self.path, e)
    }
}

/// Returns the error for a segment whose version or features this reader does not support.
fn newer(path: &Path, (major, minor): (u16, u16), features: u64) -> Error {
    Error::NewerFormat {
        path: path.to_path_buf(),
        found: format!("{major}.{minor} (features {features:#x})"),
        supported: format!("{FORMAT_MAJOR}.{FORMAT_MINOR}"),
    }
}
