//! Builds segments in memory for tests of the code that reads them.

use std::{
    cell::Cell,
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use super::ReadContext;
use crate::{
    batch::{
        BATCH_HEADER_LEN, Format, HeaderParams, Op, PAGE, complete_header, encode_marker,
        encode_state,
        end_mark::{EndMark, untouched_from},
        groups::{
            GroupNumber, SharedState,
            rows::{self, StateRow},
            seq_distance,
            summary::{self, MarkerSummary},
            write::{GroupOps, encode_groups, relink},
        },
        marker_offset,
        state::LogState,
    },
    entry::{Entry, LogId},
    fs::File,
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, HEADER_LEN, Predecessor, SegmentHeader},
    },
};

thread_local! {
    static GROUPED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `tests` again on multi-group segments that contain only group 0, which must behave like a
/// single log.
pub(crate) fn with_groups(tests: &[fn()]) {
    GROUPED.set(true);
    tests.iter().for_each(|test| test());
    GROUPED.set(false);
}

/// A segment that holds valid batches up to `at`, followed by zeros.
pub(crate) struct TestSegment {
    pub(crate) bytes: Vec<u8>,
    pub(crate) header: SegmentHeader,
    /// The offset of the next batch.
    pub(crate) at: u64,
    pub(crate) seq: u64,
    /// The `durable` field for the next batch header.
    pub(crate) durable: u64,
    /// The state from which the next marker takes its hard state.
    pub(crate) state: LogState,
    /// The end offset of State and the start offset of the first marker.
    pub(crate) initial_offsets: (u64, u64),
    /// The sequence number of each group's last write. `since` is that of the last marker.
    pub(crate) last_write_seqs: BTreeMap<GroupNumber, u64>,
    since: Option<u64>,
}

impl TestSegment {
    /// Creates a segment of `len` bytes with `state` and a marker, both with sequence number `seq`.
    pub(crate) fn new(len: usize, state: LogState, seq: u64) -> Self {
        let mut segment = Self::blank(len, state, seq);
        let state = if segment.header.format == Format::Groups {
            let row = StateRow {
                number: 0,
                key: 0,
                last_write_seq: seq,
                corruption: None,
                state: &segment.state,
            };
            rows::encode([row], segment.shared()).next().expect("one batch")
        } else {
            encode_state(&segment.state)
        };
        segment.put(state, seq, false);
        let state_end = segment.at;
        segment.initial_offsets = (state_end, segment.marker());
        segment.header.initial_synced_len = segment.at;
        segment
    }

    fn blank(len: usize, state: LogState, seq: u64) -> Self {
        let predecessor =
            (seq > 0).then_some(Predecessor { id: 6, salt: 5, sealed_len: 9000, last_seq: seq });
        let header = SegmentHeader {
            log_id: LogId(*b"0123456789abcdef"),
            id: 7,
            salt: 0x1234_5678_9abc_def0,
            created: 0,
            batch_max: 128 << 10,
            predecessor,
            initial_synced_len: 0,
            recycled: false,
            has_sound_rows: false,
            guards_end: false,
            has_digests: true,
            encoding: crate::envelope::Encoding::Plain,
            format: if GROUPED.get() { Format::Groups } else { Format::SingleLog },
        };
        Self {
            bytes: vec![0; len],
            header,
            at: BATCHES_OFFSET,
            seq,
            durable: seq,
            state,
            initial_offsets: (0, 0),
            last_write_seqs: BTreeMap::from([(0, seq)]),
            since: None,
        }
    }

    /// Creates a multi-group segment whose State has `rows`. The caller writes the first marker.
    pub(crate) fn of_groups(
        (len, id, predecessor): (usize, u64, Option<Predecessor>),
        rows: &[StateRow<&LogState>],
        shared: SharedState,
    ) -> Self {
        let seq = predecessor.map_or(0, |p| p.last_seq);
        let mut segment = Self::blank(len, LogState::new(0), seq);
        let salt = segment.header.salt ^ id;
        segment.header =
            SegmentHeader { id, salt, predecessor, format: Format::Groups, ..segment.header };
        segment.last_write_seqs = rows.iter().map(|row| (row.number, row.last_write_seq)).collect();
        for state in rows::encode(rows.iter().cloned(), shared) {
            segment.put(state, seq, false);
        }
        segment
    }

    /// Writes a marker with the given contents and returns its offset.
    pub(crate) fn summary_marker(&mut self, summary: &MarkerSummary<&LogState>) -> u64 {
        self.put_marker(summary::encode(summary))
    }

    /// Returns the contents of the file, including both header copies.
    pub(crate) fn file(&self) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        for at in [0, 4096] {
            bytes[at..at + HEADER_LEN].copy_from_slice(&self.header.encode());
        }
        bytes
    }

    /// Returns the shared state for State and markers.
    fn shared(&self) -> SharedState {
        SharedState {
            next_group: 1,
            oldest_segment: self.header.predecessor.map_or(self.header.id, |p| p.id),
        }
    }

    /// Creates a 64 KiB segment of an empty log.
    pub(crate) fn fresh() -> Self {
        Self::new(64 << 10, LogState::new(1), 0)
    }

    /// Writes a batch for group 0 and returns its offset.
    pub(crate) fn batch(&mut self, ops: &[Op<'_>]) -> u64 {
        self.group_batch(&[GroupOps { number: 0, created: None, ops, is_destroyed: false }])
    }

    /// Writes a batch for several groups and returns its offset.
    pub(crate) fn group_batch(&mut self, parts: &[GroupOps<'_>]) -> u64 {
        self.seq += 1;
        let (seq, here) = (self.seq, self.at);
        let mut bytes = encode_groups(parts, 1 << 20, None).expect("fits").into_vec();
        if self.header.format == Format::Groups {
            let last_write = &self.last_write_seqs;
            relink(&mut bytes, |number| {
                last_write.get(&number).map_or(0, |last_write| seq_distance(seq, *last_write))
            });
            self.last_write_seqs.extend(parts.iter().map(|part| (part.number, seq)));
        }
        self.put(bytes, seq, false);
        here
    }

    /// Writes a batch with one entry of `len` bytes and returns its offset.
    pub(crate) fn entry(&mut self, index: u64, len: usize) -> u64 {
        self.batch(&[Op::Entries(vec![Entry::new(index, 1, payload(index, len))].into())])
    }

    /// Writes a marker at the next marker position and returns its offset.
    pub(crate) fn marker(&mut self) -> u64 {
        let marker = if self.header.format == Format::Groups {
            let (seq, since) = (self.seq, self.since);
            let is_named = |last_write: &&u64| since.is_none_or(|since| **last_write > since);
            let named = self.last_write_seqs.iter().filter(|(_, last_write)| is_named(last_write));
            summary::encode(&MarkerSummary {
                since,
                shared: self.shared(),
                writers: named
                    .map(|(&number, &last_write)| (number, seq_distance(seq, last_write)))
                    .collect(),
                created: Vec::new(),
                destroyed: Vec::new(),
                hard_states: vec![(0, &self.state)],
            })
        } else {
            encode_marker(&self.state)
        };
        self.put_marker(marker)
    }

    fn put_marker(&mut self, marker: Vec<u8>) -> u64 {
        self.at = marker_offset(self.at);
        let here = self.at;
        self.since = Some(self.seq);
        self.put(marker, self.seq, true);
        here
    }

    pub(crate) fn put(&mut self, mut bytes: Vec<u8>, seq: u64, marker: bool) {
        let (salt, offset, durable) = (self.header.salt, self.at, self.durable);
        let digest = self.header.digest(&[&bytes]);
        complete_header(&mut bytes, HeaderParams { salt, offset, seq, durable, marker, digest });
        let at = usize::try_from(offset).expect("small");
        self.bytes[at..at + bytes.len()].copy_from_slice(&bytes);
        self.at += bytes.len() as u64;
    }

    /// Fills the space after the last batch with nonzero bytes, as in a recycled file.
    pub(crate) fn fill_with_stale_bytes(&mut self) {
        let end = usize::try_from(self.at).expect("small");
        let period: Vec<u8> = (1..=251).collect();
        let len = self.bytes.len();
        let stale = period.repeat(len.div_ceil(period.len()));
        self.bytes[end..].copy_from_slice(&stale[end..len]);
        self.header.recycled = true;
    }

    /// Writes the zero header and the end mark.
    pub(crate) fn end_mark(&mut self) {
        self.zero(self.at, untouched_from(self.at));
        let at = self.at + BATCH_HEADER_LEN as u64;
        let mark = EndMark { seq: self.seq }.encode(self.header.salt, at);
        let at = usize::try_from(at).expect("small");
        self.bytes[at..at + mark.len()].copy_from_slice(&mark);
    }

    /// Zeroes the range `from..to`.
    pub(crate) fn zero(&mut self, from: u64, to: u64) {
        self.bytes[usize::try_from(from).expect("small")..usize::try_from(to).expect("small")]
            .fill(0);
    }

    /// Flips one bit.
    pub(crate) fn flip(&mut self, offset: u64) {
        self.bytes[usize::try_from(offset).expect("small")] ^= 0x10;
    }

    /// Changes a byte as a torn write can: in more than one bit.
    pub(crate) fn tear(&mut self, offset: u64) {
        self.bytes[usize::try_from(offset).expect("small")] ^= 0x30;
    }

    /// Returns the payload offset of the batch that [`Self::entry`] wrote at `offset`.
    pub(crate) fn payload_at(offset: u64) -> u64 {
        offset + BATCH_HEADER_LEN as u64 + 16 + 32 + 8
    }

    pub(crate) fn read_context(&self) -> ReadContext {
        ReadContext::of(&self.header, self.bytes.len() as u64)
    }

    /// Writes a padding batch if needed, so that the next batch starts on a page boundary.
    pub(crate) fn next_page(&mut self) {
        let fill = self.at.next_multiple_of(PAGE) - self.at;
        if fill > 0 {
            let len = usize::try_from(fill).expect("small") - BATCH_HEADER_LEN - 16;
            self.batch(&[Op::Refill(Entry::new(0, 0, vec![9; len - 32]))]);
        }
        assert!(self.at.is_multiple_of(PAGE), "at {}", self.at);
    }
}

/// Returns a nonzero payload whose bytes depend on `index`.
pub(crate) fn payload(index: u64, len: usize) -> Bytes {
    Bytes::from(vec![u8::try_from(index % 251).expect("small") + 1; len])
}

/// A read-only file in memory that counts the bytes read.
#[derive(Debug, Default)]
pub(crate) struct CountingFile {
    pub(crate) bytes: Vec<u8>,
    pub(crate) read: AtomicU64,
}

impl CountingFile {
    pub(crate) fn of(segment: &TestSegment) -> Self {
        Self { bytes: segment.bytes.clone(), read: AtomicU64::new(0) }
    }

    /// Wraps the file in a [`SegmentFile`] with the given header.
    pub(crate) fn file(self, header: SegmentHeader) -> SegmentFile {
        let (len, path) = (self.bytes.len() as u64, "00000000000000000007.wal".into());
        SegmentFile { file: Arc::new(self), path, header, len, copies: [true; 2], last_seq: None }
    }
}

impl File for CountingFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(self.bytes.len());
        let len = buf.len().min(self.bytes.len() - from);
        buf[..len].copy_from_slice(&self.bytes[from..from + len]);
        self.read.fetch_add(len as u64, Ordering::Relaxed);
        Ok(len)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes.len() as u64)
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        Ok(None)
    }
}
