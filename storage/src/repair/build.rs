//! Writes the segment that replaces damaged ones during a repair.
//!
//! The format is that of any other segment (see `segment::build`), and the file is synced before it
//! is renamed into place. Batches are either built here from entries or copied from an old segment.
//! Holds one batch and one write buffer in memory.

use std::collections::BTreeMap;

use crate::{
    batch::{
        Op, encode,
        groups::{GroupNumber, seq_distance, write::relink},
        state::LogState,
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

/// The maximum size of a rebuilt segment. Offsets within it must fit in 32 bits.
pub(crate) const SEGMENT_MAX: u64 = 3 << 30;
/// The target size of a batch. A single larger entry gets its own batch.
const BATCH_BYTES: u64 = 1 << 20;
/// The maximum number of entries in a batch.
const BATCH_ENTRIES: usize = 4096;
/// An upper bound on the encoding overhead per entry, including its share of the batch header.
const OVERHEAD: u64 = 128;
/// Batches are buffered and written once they reach this many bytes.
const WRITE_BUFFER_LEN: usize = 256 << 10;

/// The State with which a new segment starts.
pub(crate) struct InitialState {
    /// The encoded State batches: the index range at the predecessor's sealed length, with the
    /// final hard state and slots.
    pub(crate) state: Vec<Vec<u8>>,
    /// The sequence number of each group's last batch in earlier segments. `None` for a single log.
    pub(crate) last_write_seqs: Option<BTreeMap<GroupNumber, u64>>,
}

/// Writes a segment in `tmp/`. The caller renames it after [`SegmentWriter::finish`] has synced it.
pub(crate) struct SegmentWriter<'a> {
    new: NewSegment<'a>,
    last_writes: Option<BTreeMap<GroupNumber, u64>>,
    /// Batches that have been assigned an offset but not yet written. They start at offset `at`.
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
        InitialState { state, last_write_seqs: last_writes }: InitialState,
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
            groups: last_writes.is_some(),
        };
        let seq = predecessor.map_or(0, |p| p.last_seq);
        let mut state = state.into_iter();
        let begins = (seq, state.next().expect("State has at least one batch"));
        let new = NewSegment::begin(fs, (&blank, path), header, begins)?;
        let at = new.end();
        let (ready, batch) = (Vec::new(), Vec::new());
        let mut writer = Self { new, last_writes, ready, at, batch, bytes: 0 };
        state.try_for_each(|batch| writer.place(&batch, seq))?;
        Ok(writer)
    }

    /// Writes a truncation that drops the earlier segments' entries from index `from` on.
    pub(crate) fn truncate(&mut self, from: Index) -> Result<()> {
        self.write(&[Op::TruncateFrom(from)])
    }

    /// Writes a reset that drops all entries of the earlier segments. `state` is an empty log.
    pub(crate) fn reset(&mut self, state: &LogState) -> Result<()> {
        self.write(&[Op::Reset { first: state.first, prev: state.prev }])
    }

    /// Appends an entry. In a multi-group store, it belongs to group 0.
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

    /// Appends an encoded batch under the next sequence number. `groups` lists the groups that
    /// wrote it, and is empty for a batch of rewritten entries.
    pub(crate) fn copy(&mut self, mut batch: Vec<u8>, groups: &[GroupNumber]) -> Result<()> {
        let seq = self.new.seq() + 1;
        if let Some(last_writes) = &mut self.last_writes {
            if !groups.is_empty() {
                relink(&mut batch, |number| match last_writes.get(&number) {
                    None | Some(0) => 0,
                    Some(&last) => seq_distance(seq, last),
                });
            }
            last_writes.extend(groups.iter().map(|&number| (number, seq)));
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
        if self.ready.len() < WRITE_BUFFER_LEN { Ok(()) } else { self.write_ready() }
    }

    fn write_ready(&mut self) -> Result<()> {
        self.new.write(&self.ready, self.at)?;
        self.ready.clear();
        self.at = self.new.end();
        Ok(())
    }

    /// Returns the length so far, including entries that are not yet encoded.
    pub(crate) fn len(&self) -> u64 {
        self.new.end() + self.bytes
    }

    /// Writes the final marker and syncs the file. `marker` receives the sequence number of the
    /// last batch and that of each group's last batch. Returns the record that a successor would
    /// store about this segment.
    pub(crate) fn finish(
        mut self,
        marker: impl FnOnce(u64, &BTreeMap<GroupNumber, u64>) -> Result<Vec<u8>>,
    ) -> Result<Predecessor> {
        self.flush()?;
        self.write_ready()?;
        let last_seq = self.new.seq();
        let marker = marker(last_seq, &self.last_writes.unwrap_or_default())?;
        let BuiltSegment { header, file, path, .. } = self.new.finish(marker, |end| end)?;
        // DURABILITY: the initial synced length must be durable before the file is renamed.
        file.sync().map_err(|e| Error::io("sync", path, e))?;
        let SegmentHeader { id, salt, initial_synced_len: end, .. } = header;
        Ok(Predecessor { id, salt, sealed_len: end, last_seq })
    }
}
