//! Writes a segment anew: what a repair puts in the place of damaged ones.
//!
//! The bytes are those of any segment (`segment::build`), synced before the file gets its name. Only the
//! batches come from somewhere else: entries are packed into them here, or they are copied as they are.
//!
//! Above: `apply`, `recover`, `groups`. Below: `segment::build`. Memory is one batch and one buffer.

use std::collections::BTreeMap;

use crate::{
    batch::{
        Op, encode,
        groups::{GroupNumber, seq_distance, write::relink},
    },
    entry::{Entry, Index, LogId},
    error::{Error, Result},
    fs::{Dir, Fs},
    layout::{SegmentId, segment_name},
    segment::{
        build::{BlankFile, BuiltSegment, NewSegment},
        header::{Predecessor, SegmentHeader},
    },
};

/// A segment written anew is at most so long: offsets in it have 32 bits.
pub(crate) const SEGMENT_MAX: u64 = 3 << 30;
/// Payload bytes that are put into one batch, unless one entry alone is larger.
const BATCH_BYTES: u64 = 1 << 20;
/// Entries that are put into one batch.
const BATCH_ENTRIES: usize = 4096;
/// What a batch takes besides payloads, at most, for each entry and for itself.
const OVERHEAD: u64 = 128;
/// Batches are written with one call until they have so many bytes.
const AT_ONCE: usize = 256 << 10;

/// What a segment begins with.
pub(crate) struct InitialState {
    /// The batches of State: the log as of P, with everything but entries as it shall be.
    pub(crate) state: Vec<Vec<u8>>,
    /// Sequence of the last batch that each group wrote before P. None in a log of its own.
    pub(crate) last_write_seqs: Option<BTreeMap<GroupNumber, u64>>,
}

/// A segment on its way; it stands in `tmp/` until [`SegmentWriter::finish`] has synced it.
pub(crate) struct SegmentWriter<'a> {
    new: NewSegment<'a>,
    wrote: Option<BTreeMap<GroupNumber, u64>>,
    /// Batches that have their place and are not written yet, and where they begin.
    ready: Vec<u8>,
    at: u64,
    batch: Vec<Entry>,
    bytes: u64,
}

impl<'a> SegmentWriter<'a> {
    pub(crate) fn begin(
        fs: &'a dyn Fs,
        (log_id, batch_max): (LogId, u64),
        (id, predecessor): (SegmentId, Option<Predecessor>),
        InitialState { state, last_write_seqs: wrote }: InitialState,
    ) -> Result<Self> {
        let name = segment_name(id);
        let path = fs.root().join(Dir::Tmp.name()).join(&name);
        let blank = BlankFile::create(fs, name)?;
        let salt = fs.random().map_err(|e| Error::io("generate a salt for", &path, e))?;
        let header = SegmentHeader {
            log_id,
            id,
            salt,
            created: 0,
            batch_max,
            predecessor,
            initial_synced_len: 0,
            recycled: false,
            groups: wrote.is_some(),
        };
        let seq = predecessor.map_or(0, |p| p.last_seq);
        let mut state = state.into_iter();
        let begins = (seq, state.next().expect("State has at least one batch"));
        let new = NewSegment::begin(fs, (&blank, path), header, begins)?;
        let at = new.end();
        let (ready, batch) = (Vec::new(), Vec::new());
        let mut draft = Self { new, wrote, ready, at, batch, bytes: 0 };
        state.try_for_each(|batch| draft.place(&batch, seq))?;
        Ok(draft)
    }

    /// Drops everything from `from` on, of what the segments before hold.
    pub(crate) fn truncate(&mut self, from: Index) -> Result<()> {
        self.write(&[Op::TruncateFrom(from)])
    }

    /// The next entry; with many groups, of group 0.
    pub(crate) fn entry(&mut self, entry: Entry) -> Result<()> {
        let len = entry.payload.len() as u64 + OVERHEAD;
        let full = self.bytes + len > BATCH_BYTES || self.batch.len() >= BATCH_ENTRIES;
        if full {
            self.flush()?;
        }
        self.bytes += len;
        self.batch.push(entry);
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let batch = std::mem::take(&mut self.batch);
        self.bytes = 0;
        self.write(&[Op::Entries(batch.into())])
    }

    fn write(&mut self, ops: &[Op<'_>]) -> Result<()> {
        self.copy(encode(ops, SEGMENT_MAX / 2)?, &[0])
    }

    /// A batch that was written before, as the next one. `groups` are those that wrote it: none where it
    /// carries entries.
    pub(crate) fn copy(&mut self, mut batch: Vec<u8>, groups: &[GroupNumber]) -> Result<()> {
        let seq = self.new.seq() + 1;
        if let Some(wrote) = &mut self.wrote {
            if !groups.is_empty() {
                relink(&mut batch, |number| match wrote.get(&number) {
                    None | Some(0) => 0,
                    Some(&wrote) => seq_distance(seq, wrote),
                });
            }
            wrote.extend(groups.iter().map(|&number| (number, seq)));
        }
        self.place(&batch, seq)
    }

    fn place(&mut self, batch: &[u8], seq: u64) -> Result<()> {
        let end = self.new.end() + batch.len() as u64;
        if end > SEGMENT_MAX {
            return Err(Error::TooLarge { len: end, max: SEGMENT_MAX });
        }
        let from = self.ready.len();
        self.ready.extend_from_slice(batch);
        self.new.assign_offset(&mut self.ready[from..], seq);
        if self.ready.len() < AT_ONCE { Ok(()) } else { self.write_ready() }
    }

    fn write_ready(&mut self) -> Result<()> {
        self.new.write(&self.ready, self.at)?;
        self.ready.clear();
        self.at = self.new.end();
        Ok(())
    }

    /// Bytes so far, with what waits for its batch.
    pub(crate) fn len(&self) -> u64 {
        self.new.end() + self.bytes
    }

    /// Completes and syncs the file. `marker` is told the sequence of the last batch, and that of the last one
    /// of each group. Tells what a successor says of the segment.
    pub(crate) fn finish(
        mut self,
        marker: impl FnOnce(u64, &BTreeMap<GroupNumber, u64>) -> Result<Vec<u8>>,
    ) -> Result<Predecessor> {
        self.flush()?;
        self.write_ready()?;
        let last_seq = self.new.seq();
        let marker = marker(last_seq, &self.wrote.unwrap_or_default())?;
        let BuiltSegment { header, file, path, .. } = self.new.finish(marker, |end| end)?;
        // DURABILITY: everything before born_end, before the file gets its name.
        file.sync().map_err(|e| Error::io("sync", path, e))?;
        let SegmentHeader { id, salt, initial_synced_len: end, .. } = header;
        Ok(Predecessor { id, salt, sealed_len: end, last_seq })
    }
}
