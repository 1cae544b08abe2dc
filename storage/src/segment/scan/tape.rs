//! Segments built in memory, byte by byte, for the tests of whoever reads segments.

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

use super::Frame;
use crate::{
    batch::{
        HEAD_LEN, Op, PAGE, Seal, encode, encode_state,
        end_mark::{EndMark, untouched_from},
        groups::{
            Number, Shared, ago,
            rows::{self, Row},
            summary::{self, Summary},
            write::{Part, draft, relink},
        },
        marker_at, promises, seal,
        state::LogState,
    },
    entry::{Entry, LogId},
    fs::File,
    segment::{
        file::SegmentFile,
        header::{BATCHES_AT, HEADER_LEN, Header, Predecessor},
        sums::Sums,
    },
};

thread_local! {
    static GROUPED: Cell<bool> = const { Cell::new(false) };
}

/// Runs tests once more, on segments of a directory with groups in which group 0 is alone: whatever holds of a
/// log holds there.
pub(crate) fn with_groups(tests: &[fn()]) {
    GROUPED.set(true);
    tests.iter().for_each(|test| test());
    GROUPED.set(false);
}

/// A segment as its writer would leave it, up to `at`; zeros behind.
pub(crate) struct Tape {
    pub(crate) bytes: Vec<u8>,
    pub(crate) header: Header,
    /// Where the next batch goes.
    pub(crate) at: u64,
    pub(crate) seq: u64,
    /// What the next batch states durable.
    pub(crate) durable: u64,
    /// Whose promises the next marker holds.
    pub(crate) state: LogState,
    /// Where State ends, and where the marker behind it begins.
    pub(crate) born: (u64, u64),
    /// When each group wrote last, and the sequence of the last marker.
    pub(crate) wrote: BTreeMap<Number, u64>,
    since: Option<u64>,
}

impl Tape {
    /// A segment of `len` bytes that begins with `state`, after sequence `seq`.
    pub(crate) fn new(len: usize, state: LogState, seq: u64) -> Self {
        let mut tape = Self::blank(len, state, seq);
        let state = if tape.header.groups {
            let row = Row { number: 0, key: 0, wrote: seq, harm: None, state: &tape.state };
            rows::encode([row], tape.shared()).swap_remove(0)
        } else {
            encode_state(&tape.state)
        };
        tape.put(state, seq, false);
        let state_end = tape.at;
        tape.born = (state_end, tape.marker());
        tape.header.born_end = tape.at;
        tape
    }

    fn blank(len: usize, state: LogState, seq: u64) -> Self {
        let predecessor =
            (seq > 0).then_some(Predecessor { id: 6, salt: 5, end: 9000, last_seq: seq });
        let header = Header {
            log_id: LogId(*b"0123456789abcdef"),
            id: 7,
            salt: 0x1234_5678_9abc_def0,
            created: 0,
            batch_max: 128 << 10,
            predecessor,
            born_end: 0,
            reused: false,
            groups: GROUPED.get(),
        };
        Self {
            bytes: vec![0; len],
            header,
            at: BATCHES_AT,
            seq,
            durable: seq,
            state,
            born: (0, 0),
            wrote: BTreeMap::from([(0, seq)]),
            since: None,
        }
    }

    /// A segment of many groups that begins with `rows`, that of group 0 last. Its marker is still to come.
    pub(crate) fn of_groups(
        (len, id, predecessor): (usize, u64, Option<Predecessor>),
        rows: &[Row<&LogState>],
        shared: Shared,
    ) -> Self {
        let seq = predecessor.map_or(0, |p| p.last_seq);
        let mut tape = Self::blank(len, LogState::new(0), seq);
        let salt = tape.header.salt ^ id;
        tape.header = Header { id, salt, predecessor, groups: true, ..tape.header };
        tape.wrote = rows.iter().map(|row| (row.number, row.wrote)).collect();
        for state in rows::encode(rows.iter().cloned(), shared) {
            tape.put(state, seq, false);
        }
        tape
    }

    /// Writes a marker that says this; returns where it begins.
    pub(crate) fn sum_up(&mut self, summary: &Summary<&LogState>) -> u64 {
        self.put_marker(summary::encode(summary))
    }

    /// All bytes of the file, with both copies of the header.
    pub(crate) fn file(&self) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        for at in [0, 4096] {
            bytes[at..at + HEADER_LEN].copy_from_slice(&self.header.encode());
        }
        bytes
    }

    /// What State and markers say for all groups.
    fn shared(&self) -> Shared {
        Shared { next: 1, oldest: self.header.predecessor.map_or(self.header.id, |p| p.id) }
    }

    /// The usual one: an empty log, 64 KiB.
    pub(crate) fn fresh() -> Self {
        Self::new(64 << 10, LogState::new(1), 0)
    }

    /// Writes a batch; returns where it begins.
    pub(crate) fn batch(&mut self, ops: &[Op<'_>]) -> u64 {
        self.joint(&[Part { number: 0, created: None, ops, is_destroyed: false }])
    }

    /// Writes a batch of several groups; returns where it begins.
    pub(crate) fn joint(&mut self, parts: &[Part<'_>]) -> u64 {
        self.seq += 1;
        let (seq, here) = (self.seq, self.at);
        let mut bytes = draft(parts, 1 << 20).expect("fits").into_vec();
        if self.header.groups {
            let wrote = &self.wrote;
            relink(&mut bytes, |number| wrote.get(&number).map_or(0, |wrote| ago(seq, *wrote)));
            self.wrote.extend(parts.iter().map(|part| (part.number, seq)));
        }
        self.put(bytes, seq, false);
        here
    }

    /// Writes one entry of `len` bytes; returns where its batch begins.
    pub(crate) fn entry(&mut self, index: u64, len: usize) -> u64 {
        self.batch(&[Op::Entries(vec![Entry::new(index, 1, payload(index, len))].into())])
    }

    /// Writes a marker, where a marker goes; returns where it begins.
    pub(crate) fn marker(&mut self) -> u64 {
        let marker = if self.header.groups {
            let (seq, since) = (self.seq, self.since);
            let is_named = |wrote: &&u64| since.is_none_or(|since| **wrote > since);
            let named = self.wrote.iter().filter(|(_, wrote)| is_named(wrote));
            summary::encode(&Summary {
                since,
                shared: self.shared(),
                wrote: named.map(|(&number, &wrote)| (number, ago(seq, wrote))).collect(),
                created: Vec::new(),
                destroyed: Vec::new(),
                promises: vec![(0, &self.state)],
            })
        } else {
            encode(&promises(&self.state), 1 << 20).expect("fits")
        };
        self.put_marker(marker)
    }

    fn put_marker(&mut self, marker: Vec<u8>) -> u64 {
        self.at = marker_at(self.at);
        let here = self.at;
        self.since = Some(self.seq);
        self.put(marker, self.seq, true);
        here
    }

    fn put(&mut self, mut bytes: Vec<u8>, seq: u64, marker: bool) {
        let (salt, offset, durable) = (self.header.salt, self.at, self.durable);
        seal(&mut bytes, Seal { salt, offset, seq, durable, marker });
        let at = usize::try_from(offset).expect("small");
        self.bytes[at..at + bytes.len()].copy_from_slice(&bytes);
        self.at += bytes.len() as u64;
    }

    /// Old bytes behind the last batch, as in a file that was a segment before.
    pub(crate) fn age(&mut self) {
        let end = usize::try_from(self.at).expect("small");
        for (at, byte) in self.bytes.iter_mut().enumerate().skip(end) {
            *byte = u8::try_from(at % 251).expect("small") + 1;
        }
        self.header.reused = true;
    }

    /// What the writer puts behind the last batch of such a file; `summed`: and it knows the old bytes.
    pub(crate) fn end_mark(&mut self, summed: bool) {
        let behind = untouched_from(self.at);
        let sums = Sums::read(&Image::of(self), behind, self.bytes.len() as u64, |_| true);
        let sums = sums.expect("readable").expect("not stopped");
        let rest = if summed { sums.at(behind) } else { 0 };
        self.zero(self.at, behind);
        let at = self.at + HEAD_LEN as u64;
        let mark = EndMark { seq: self.seq, rest }.encode(self.header.salt, at);
        let at = usize::try_from(at).expect("small");
        self.bytes[at..at + mark.len()].copy_from_slice(&mark);
    }

    /// Zeros from `from` to `to`.
    pub(crate) fn zero(&mut self, from: u64, to: u64) {
        self.bytes[usize::try_from(from).expect("small")..usize::try_from(to).expect("small")]
            .fill(0);
    }

    /// Flips one bit.
    pub(crate) fn flip(&mut self, offset: u64) {
        self.bytes[usize::try_from(offset).expect("small")] ^= 0x10;
    }

    /// The first byte of the last payload of a batch that `entry` wrote at `offset`.
    pub(crate) fn payload_at(offset: u64) -> u64 {
        offset + HEAD_LEN as u64 + 16 + 32 + 8
    }

    pub(crate) fn frame(&self) -> Frame {
        Frame::of(&self.header, self.bytes.len() as u64)
    }

    /// To the first multiple of a page at or behind the end, so that the next batch has its own.
    pub(crate) fn next_page(&mut self) {
        let fill = self.at.next_multiple_of(PAGE) - self.at;
        if fill > 0 {
            let len = usize::try_from(fill).expect("small") - HEAD_LEN - 16;
            self.batch(&[Op::Refill(Entry::new(0, 0, vec![9; len - 32]))]);
        }
        assert!(self.at.is_multiple_of(PAGE), "at {}", self.at);
    }
}

/// Bytes that tell which entry they belong to.
pub(crate) fn payload(index: u64, len: usize) -> Bytes {
    Bytes::from(vec![u8::try_from(index % 251).expect("small") + 1; len])
}

/// A file in memory that counts what is read of it.
#[derive(Debug, Default)]
pub(crate) struct Image {
    pub(crate) bytes: Vec<u8>,
    pub(crate) read: AtomicU64,
}

impl Image {
    pub(crate) fn of(tape: &Tape) -> Self {
        Self { bytes: tape.bytes.clone(), read: AtomicU64::new(0) }
    }

    /// The same as a segment that was found.
    pub(crate) fn file(self, header: Header) -> SegmentFile {
        let (len, path) = (self.bytes.len() as u64, "00000000000000000007.wal".into());
        SegmentFile { file: Arc::new(self), path, header, len, copies: [true; 2], last_seq: None }
    }
}

impl File for Image {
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
