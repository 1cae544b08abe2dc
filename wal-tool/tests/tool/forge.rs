//! Edits batches and recomputes their checksums, simulating software bugs rather than disk faults.
//!
//! The code follows the format specification and does not use the engine's codec, so that the two
//! cannot share a bug.

use hardlog::{
    fs::{Dir, sim::SimFs},
    internal::layout::segment_name,
};
use twox_hash::XxHash3_64;

/// A segment loaded into memory for editing.
pub(crate) struct Forge {
    id: u64,
    bytes: Vec<u8>,
    salt: u64,
}

fn read_little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

impl Forge {
    pub(crate) fn open(disk: &SimFs, id: u64) -> Self {
        let bytes = disk.read_file(Dir::Root, &segment_name(id)).expect("the segment exists");
        let salt = read_little_endian(&bytes[64..72]);
        Self { id, bytes, salt }
    }

    pub(crate) fn save(self, disk: &SimFs) {
        disk.write_file(Dir::Root, &segment_name(self.id), &self.bytes);
    }

    /// Returns the offsets of the batches, in order. A batch is recognised by its magic number,
    /// which depends on the segment's salt and the batch's offset.
    pub(crate) fn batches(&self) -> Vec<usize> {
        let at = |offset: &usize| {
            let mixed = (self.salt ^ *offset as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
            read_little_endian(&self.bytes[*offset..offset + 4]) == 0x4C47_4F48 ^ mixed
        };
        (8192..self.bytes.len() - 40).step_by(8).filter(at).collect()
    }

    /// Returns the offsets of the markers, or non-markers, whose first section has this kind: 1 for
    /// entries, 2 for a hard state.
    pub(crate) fn of_kind(&self, kind: u64, marker: bool) -> Vec<usize> {
        let is_match = |at: &usize| {
            self.number(at + 40, 2) == kind && (self.number(at + 32, 1) == 1) == marker
        };
        self.batches().into_iter().filter(is_match).collect()
    }

    /// Reads the little-endian integer of `len` bytes at offset `at`.
    pub(crate) fn number(&self, at: usize, len: usize) -> u64 {
        read_little_endian(&self.bytes[at..at + len])
    }

    /// Returns the header's initial synced length: the bytes synced before the file was renamed
    /// into place.
    pub(crate) fn initial_synced_len(&self) -> usize {
        usize::try_from(self.number(120, 8)).expect("the value fits in usize")
    }

    /// Writes `value` as a little-endian integer of `len` bytes at offset `at`.
    pub(crate) fn put(&mut self, at: usize, len: usize, value: u64) {
        self.bytes[at..at + len].copy_from_slice(&value.to_le_bytes()[..len]);
    }

    pub(crate) fn zero(&mut self, from: usize, len: usize) {
        self.bytes[from..from + len].fill(0);
    }

    /// Flips a bit in the middle of the first body of the batch at `at`, which has `len` bytes. If
    /// `crc_at` gives the offset of the body's CRC, the checksums are recomputed.
    pub(crate) fn flip_first_body(&mut self, at: usize, len: u64, crc_at: Option<usize>) {
        let size = |value| usize::try_from(value).expect("the value fits in usize");
        let from = at + 40 + size(self.number(at + 8, 4));
        let body = &mut self.bytes[from..from + size(len)];
        body[body.len() / 2] ^= 1;
        let crc = crc32fast::hash(body);
        if let Some(crc_at) = crc_at {
            self.put(crc_at, 4, crc.into());
            self.update_header(at);
        }
    }

    /// Recomputes the digest and the header checksum of the batch at offset `at`.
    pub(crate) fn update_header(&mut self, at: usize) {
        let size = |value| usize::try_from(value).expect("the value fits in usize");
        let sections = size(self.number(at + 8, 4));
        let end = (at + 40 + sections + size(self.number(at + 12, 4))).next_multiple_of(8);
        self.put(at + 33, 7, XxHash3_64::oneshot_with_seed(self.salt, &self.bytes[at + 40..end]));
        let mut crc = crc32fast::Hasher::new();
        crc.update(&self.salt.to_le_bytes());
        crc.update(&(at as u64).to_le_bytes());
        crc.update(&self.bytes[at + 8..at + 40 + sections]);
        self.put(at + 4, 4, u64::from(crc.finalize()));
    }
}
