//! Writes the segment that replaces damaged ones during a repair.
//!
//! ```text
//!   State │ batches of the other groups │ for each rebuilt log: truncation, entries │ marker
//! ```
//!
//! The format is that of any other segment (see `segment::build`), and the file is synced before it
//! is renamed into place. Batches are either built here from entries or copied from an old segment.
//! Holds one batch and one write buffer in memory.

use std::collections::BTreeMap;

use crate::{
    batch::{
        Op,
        groups::{
            GroupNumber, NewGroup, SharedState,
            rows::StateRow,
            seq_distance,
            summary::MarkerSummary,
            write::{GroupOps, encode_groups, relink},
        },
        state::LogState,
        stored::{StoredEntries, StoredEntry},
    },
    error::{Error, Result},
    fs::{Dir, Fs},
    layout::segment_name,
    segment::{
        build::{BlankFile, BuiltSegment, NewSegment},
        header::{BATCH_LEN_MAX, Predecessor, SegmentHeader},
    },
};

/// The maximum size of a rebuilt segment. Offsets within it must fit in 32 bits.
pub(crate) const SEGMENT_MAX: u64 = 3 << 30;
/// The target size of a batch. A single larger entry gets its own batch.
pub(super) const BATCH_BYTES: u64 = 1 << 20;
/// The maximum number of entries in a batch.
const BATCH_ENTRIES: usize = 4096;
/// An upper bound on the encoding overhead per entry, including its share of the batch header.
const OVERHEAD: u64 = 128;
/// Batches are buffered and written once they reach this many bytes.
const WRITE_BUFFER_LEN: usize = 256 << 10;

/// Writes a segment in `tmp/`. The caller renames it after [`SegmentWriter::finish`] has synced it.
pub(crate) struct SegmentWriter {
    new: NewSegment,
    header: SegmentHeader,
    /// The rows of State, sorted by group number. Their hard state is repeated in the marker.
    rows: Vec<StateRow<LogState>>,
    shared: SharedState,
    /// The sequence number of each group's last batch, or `None` if later batches are lost.
    last_writes: BTreeMap<GroupNumber, Option<u64>>,
    /// Batches that have been assigned an offset but not yet written.
    write_buffer: Vec<u8>,
    /// Entries of one group that are not in a batch yet, and their estimated length.
    entries: StoredEntries,
    entries_len: u64,
}

impl SegmentWriter {
    /// Creates the file and writes its State. The salt in `header` is replaced by a random one.
    pub(crate) fn begin(
        fs: &dyn Fs,
        mut header: SegmentHeader,
        rows: Vec<StateRow<LogState>>,
        shared: SharedState,
    ) -> Result<Self> {
        debug_assert_eq!(rows.first().map(|row| row.number), Some(0), "group 0 must come first");
        for StateRow { number, state: LogState { first, next, .. }, .. } in &rows {
            debug_assert!(first <= next, "group {number} would have the range {first}..{next}");
        }
        let name = segment_name(header.id);
        let path = fs.file_path(Dir::Tmp, &name);
        let blank = BlankFile::create(fs, name)?;
        header.salt = fs.random().map_err(|e| Error::io("generate a salt for", &path, e))?;
        let borrowed = rows.iter().map(|row| {
            let StateRow { number, key, last_write_seq, corruption, ref state } = *row;
            StateRow { number, key, last_write_seq, corruption, state }
        });
        let mut state = header.format.encode_state(borrowed, shared).collect::<Vec<_>>();
        let seq = header.predecessor.map_or(0, |p| p.last_seq);
        let mut writer = Self {
            new: NewSegment::begin(fs, &blank, path, header, state.remove(0))?,
            header,
            last_writes: rows.iter().map(|row| (row.number, Some(row.last_write_seq))).collect(),
            rows,
            shared,
            write_buffer: Vec::new(),
            entries: StoredEntries::new(header.mode()),
            entries_len: 0,
        };
        state.iter().try_for_each(|batch| writer.buffer_batch(batch, seq))?;
        Ok(writer)
    }

    /// Appends an entry to a group. Call [`Self::flush`] after the group's last entry.
    pub(crate) fn append(&mut self, number: GroupNumber, stored: StoredEntry) -> Result<()> {
        let len = stored.entry.payload.len() as u64 + OVERHEAD;
        if self.entries_len + len > BATCH_BYTES || self.entries.entries().len() >= BATCH_ENTRIES {
            self.flush(number)?;
        }
        self.entries_len += len;
        self.entries.push(stored);
        Ok(())
    }

    /// Writes the buffered entries as one batch of the group `number`.
    pub(crate) fn flush(&mut self, number: GroupNumber) -> Result<()> {
        if self.entries_len == 0 {
            return Ok(());
        }
        let entries = std::mem::replace(&mut self.entries, StoredEntries::new(self.header.mode()));
        self.entries_len = 0;
        self.write(number, Op::Stored(Box::new(entries)))
    }

    /// Writes a batch with one operation on the group `number`.
    pub(crate) fn write(&mut self, number: GroupNumber, op: Op<'_>) -> Result<()> {
        debug_assert_eq!(self.entries_len, 0, "a batch of group {number} overtakes entries");
        let ops = GroupOps { number, created: None, ops: &[op], is_destroyed: false };
        // Readers reject longer batches. An entry from a replica can outgrow the limit when it is
        // encoded for this log.
        let compressor = self.header.encoding.compressor_for_copies();
        let batch = encode_groups(&[ops], BATCH_LEN_MAX, compressor.as_ref())?;
        self.copy(batch.into_vec(), &[number])
    }

    /// Makes the next batch of a group link to a batch that does not exist. This preserves the
    /// position at which the group lost data, for a later repair.
    pub(crate) fn break_link(&mut self, number: GroupNumber) {
        self.last_writes.insert(number, None);
    }

    /// Appends an encoded batch under the next sequence number. `groups` lists the groups that
    /// wrote it, and is empty for a batch of rewritten entries.
    pub(crate) fn copy(&mut self, mut batch: Vec<u8>, groups: &[GroupNumber]) -> Result<()> {
        let seq = self.new.seq() + 1;
        if self.header.format.records_writers() && !groups.is_empty() {
            relink(&mut batch, |number| match self.last_writes.get(&number) {
                None | Some(Some(0)) => 0,
                Some(last) => last.map_or(u32::MAX, |last| seq_distance(seq, last)),
            });
        }
        self.last_writes.extend(groups.iter().map(|&number| (number, Some(seq))));
        self.buffer_batch(&batch, seq)
    }

    fn buffer_batch(&mut self, batch: &[u8], seq: u64) -> Result<()> {
        let end = self.new.end() + batch.len() as u64;
        if end > SEGMENT_MAX {
            return Err(Error::TooLarge { len: end, max: SEGMENT_MAX });
        }
        let from = self.write_buffer.len();
        self.write_buffer.extend_from_slice(batch);
        self.new.assign_offset(&mut self.write_buffer[from..], seq);
        let is_full = self.write_buffer.len() >= WRITE_BUFFER_LEN;
        if is_full { self.write_buffered_batches() } else { Ok(()) }
    }

    fn write_buffered_batches(&mut self) -> Result<()> {
        self.new.write(&self.write_buffer, self.new.end() - self.write_buffer.len() as u64)?;
        self.write_buffer.clear();
        Ok(())
    }

    /// Returns the length so far, including entries that are not yet encoded.
    pub(crate) fn len(&self) -> u64 {
        self.new.end() + self.entries_len
    }

    /// Writes the final marker and syncs the file. Returns the record that a successor would store
    /// about this segment.
    pub(crate) fn finish(mut self) -> Result<Predecessor> {
        debug_assert_eq!(self.entries_len, 0, "entries were appended but not flushed");
        self.write_buffered_batches()?;
        let last_seq = self.new.seq();
        let marker = self.encode_marker();
        let BuiltSegment { header, file, path, .. } = self.new.finish(marker, |end| end)?;
        // DURABILITY: the initial synced length must be durable before the file is renamed.
        file.sync().map_err(|e| Error::io("sync", path, e))?;
        let SegmentHeader { id, salt, initial_synced_len: end, .. } = header;
        Ok(Predecessor { id, salt, sealed_len: end, last_seq })
    }

    fn encode_marker(&self) -> Vec<u8> {
        let rows = &self.rows;
        // The segment can replace the batch that a rebuilt group wrote last.
        let seq = self.new.seq();
        let distance = |last: Option<u64>| seq_distance(seq, last.unwrap_or(0));
        let created = |row: &StateRow<LogState>| NewGroup { key: row.key, first: row.state.first };
        let summary = MarkerSummary {
            since: None,
            shared: self.shared,
            writers: self.last_writes.iter().map(|(&n, &last)| (n, distance(last))).collect(),
            created: rows[1..].iter().map(|row| (row.number, created(row))).collect(),
            destroyed: Vec::new(),
            hard_states: rows.iter().map(|row| (row.number, &row.state)).collect(),
        };
        self.header.format.encode_marker(&summary, &rows[0].state)
    }
}
