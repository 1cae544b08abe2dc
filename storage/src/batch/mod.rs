//! The batch codec. A batch is the atomic unit of writing: recovery keeps all of it or none.
//!
//! ```text
//!  offset  0        40            40+S          40+S+B     end (multiple of 8)
//!          ┌────────┬─────────────┬─────────────┬─────────┐
//!          │ header │ sections    │ bodies      │ padding │ zero header …
//!          └────────┴─────────────┴─────────────┴─────────┘
//!          magic, header CRC, S, B, sequence, durable, flags, digest
//! ```
//!
//! Each section describes one operation. The bodies are the entry payloads and metadata values. The
//! zero header is 40 zero bytes that the next batch overwrites. `segment` locates batches in files,
//! and `log` applies them. This module does no I/O, reads no clock, and never allocates from an
//! unchecked length. See "Batch" in `docs/format.md`.
//!
//! There are two formats (`Format`). They share the header, the sections that change a log
//! (`encode`, `decode`) and the parser (`sections`). `groups` adds the rest of the multi-group
//! format. In either format, a batch may be *packed* to save space (`pack`, `packed`, `compact`).
//! The parser yields the same sections for it, and `Payloads` the same payloads.
//!
//! INVARIANT: the header CRC covers the header and the sections, and is seeded with the segment's
//! salt and the batch's offset, so a batch is valid at exactly one offset of one file. Each body
//! has its own CRC in its section, so the entry that a corrupt payload belongs to is still known.
//! The `digest` detects the torn writes that these CRCs miss.
//!
//! The magic also depends on the salt and the offset. Clients do not know the salt, so they cannot
//! slow down recovery's search for headers by filling payloads with forged ones.
//!
//! TUNING: with `inline` in place of each `inline(always)`, most of which are in this module,
//! `benches/performance DIR readys` is 2 to 3% slower with syncs, and 4% without them.

pub(crate) mod change;
pub(crate) mod compact;
pub(crate) mod crc;
mod decode;
pub(crate) mod digest;
mod encode;
pub(crate) mod end_mark;
pub(crate) mod filter;
pub(crate) mod flipped;
mod format;
pub(crate) mod groups;
pub(crate) mod hard_state;
pub(crate) mod lists;
pub(crate) mod lone;
pub(crate) mod mend;
mod pack;
pub(crate) mod packed;
mod places;
pub(crate) mod replaced;
mod section_writer;
mod sections;
mod slot_patch;
pub(crate) mod slot_value;
pub(crate) mod slots;
pub(crate) mod state;
pub(crate) mod stored;
pub(crate) mod vectored;

use bytes::Bytes;
use smallvec::SmallVec;

pub(crate) use decode::{
    BatchHeader, DecodeError, EntryRun, Section, is_rewrite, is_state, is_zero,
};
pub(crate) use encode::{
    PACKED_BATCH_OVERHEAD_MAX, PACKED_RUN_LEN, RUN_LEN, RUN_OVERHEAD_MAX, complete_header,
    encode_marker, encode_state, entry_len, pad_to_block, split_to_fit,
};
pub(crate) use packed::{Payloads, SourceBlock};
pub(crate) use sections::{
    BadBodies, BadPayload, GroupRun, GroupSection, GroupSections, PlainAppend, SlotId,
};
#[cfg(test)]
pub(crate) use tests::encode;
pub(crate) use vectored::LARGE_BATCH_LEN;

use self::{lists::EntryList, slot_value::SlotValue, stored::StoredEntries};
use crate::{
    entry::{Entry, EntryId, Index},
    hard_state::HardState,
};

/// A list that usually has one item, which then needs no allocation.
pub(crate) type OneOrMany<T> = SmallVec<T, 1>;

/// The length of a batch header.
pub(crate) const BATCH_HEADER_LEN: usize = 40;
/// A block holds whole payloads of at most this many bytes together, unless it is a long one. A read
/// decompresses up to a block. With half of this, LZ4 would store a tenth more of typical JSON.
pub(crate) const BLOCK_LEN: usize = 8 << 10;
/// The longest block that a read takes without the sections of its batch.
pub(crate) const LONE_BLOCK_LEN_MAX: usize = 32 << 10;
/// The length of a section header.
pub(crate) const SECTION_HEADER_LEN: usize = 16;
/// State records a log's losses in the top byte of the word that also holds its corruption's cause.
const STATE_LOSS_SHIFT: u32 = 56;
/// The alignment of markers. A failed writeback can corrupt a full page, or a full file system
/// block (`Fs::block`) if that is larger.
pub(crate) const PAGE: u64 = 4096;
/// The constant from which [`magic_at`] derives the first word of a batch header.
pub(crate) const MAGIC: u32 = 0x4C47_4F48;
/// The header flag that identifies a marker.
pub(crate) const MARKER: u8 = 1;
/// The maximum number of metadata slots in a log.
pub const META_SLOTS_MAX: usize = 16;
/// The maximum length of a metadata slot's value, in bytes.
pub const META_LEN_MAX: usize = 4096;

/// The positions of the fields in a batch header.
pub(crate) mod header_field {
    use std::ops::Range;

    pub(crate) const MAGIC: Range<usize> = 0..4;
    pub(crate) const CRC: Range<usize> = 4..8;
    pub(crate) const SECTIONS_LEN: Range<usize> = 8..12;
    pub(crate) const BODY_LEN: Range<usize> = 12..16;
    pub(crate) const SEQ: Range<usize> = 16..24;
    pub(crate) const DURABLE: Range<usize> = 24..32;
    pub(crate) const FLAGS: usize = 32;
    pub(crate) const DIGEST: Range<usize> = 33..40;
}

/// The positions of the fields in a section header.
pub(crate) mod section_field {
    use std::ops::Range;

    pub(crate) const KIND: Range<usize> = 0..2;
    pub(crate) const FLAGS: Range<usize> = 2..4;
    pub(crate) const LEN: Range<usize> = 4..8;
    pub(crate) const GROUP: Range<usize> = 8..12;
    pub(crate) const LINK: Range<usize> = 12..16;
}

/// Section kinds on disk. Bit 15 set means that an older reader may skip the section.
pub(crate) mod kind {
    pub(crate) const ENTRIES: u16 = 1;
    pub(crate) const HARD_STATE: u16 = 2;
    pub(crate) const META: u16 = 3;
    pub(crate) const TRUNCATE_FROM: u16 = 4;
    pub(crate) const TRIM_BEFORE: u16 = 5;
    pub(crate) const RESET: u16 = 6;
    pub(crate) const SNAPSHOT_MARK: u16 = 7;
    pub(crate) const REFILL: u16 = 8;
    pub(crate) const STATE: u16 = 9;
    pub(crate) const ACKNOWLEDGE_LOSS: u16 = 10;
    // Only in the multi-group format; see `groups`.
    pub(crate) const CREATE: u16 = 11;
    pub(crate) const DESTROY: u16 = 12;
    pub(crate) const REWRITE: u16 = 13;
    pub(crate) const REWRITE_LOST: u16 = 14;
    pub(crate) const SUMMARY: u16 = 15;
    /// The only section of a packed batch, which contains the others.
    pub(crate) const PACKED: u16 = 16;
    /// Only within a Packed section, in place of a Meta section.
    pub(crate) const SLOT_PATCH: u16 = 17;
    pub(crate) const SKIPPABLE: u16 = 1 << 15;
    /// Zeros that extend a marker to a block boundary.
    pub(crate) const FILLER: u16 = SKIPPABLE | 1;
}

/// The format of a segment's batches. `sections` and `format` implement its methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// The format of a directory to which no group was ever added.
    SingleLog,
    /// Each section names its group; see [`groups`].
    Groups,
}

/// Selects how a metadata slot is recovered after a crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Class {
    /// The slot is recovered like entries: it has the value as of the last batch that survived.
    /// The openraft adapter stores the committed log id this way.
    ///
    /// A repair keeps the latest readable value, even if earlier entries are lost.
    #[default]
    Ordered,
    /// The slot is hard state, like the term and vote. It is stored twice, and recovery uses the
    /// newest readable value even if earlier batches were torn. The openraft adapter stores its
    /// vote this way.
    Promise,
}

/// A metadata slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) class: Class,
    /// The stored value, which is an envelope in an encrypted directory.
    pub(crate) value: SlotValue,
}

/// The log's record of a durable snapshot, which identifies the snapshot and its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotMark {
    /// The last entry that the snapshot covers.
    pub id: EntryId,
    /// The length of the snapshot file, in bytes.
    pub size: u64,
    /// The CRC of the snapshot file, as recorded in its trailer.
    pub crc: u32,
}

/// One operation in a batch. Operations apply in order.
///
/// The encoder writes payloads and slot values as they are. Unless the directory is plain, a
/// caller's operations must go through [`Op::push_stored`] first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Op<'a> {
    Entries(EntryList<'a>),
    HardState(HardState),
    Meta {
        key: u64,
        class: Class,
        value: SlotValue,
    },
    TruncateFrom(Index),
    TrimBefore {
        first: Index,
        prev: Option<EntryId>,
    },
    Reset {
        first: Index,
        prev: Option<EntryId>,
    },
    SnapshotMark(SnapshotMark),
    Refill(Entry),
    AcknowledgeLoss,
    /// Like `Entries`, in the stored form of any mode.
    Stored(Box<StoredEntries>),
    /// Like `Refill`, in the stored form of any mode. It holds exactly one entry.
    StoredRefill(Box<StoredEntries>),
}

/// A sequence of changes that the log applies atomically and in order.
///
/// ```
/// use hardlog::{Batch, Entry, HardState};
///
/// let mut batch = Batch::new();
/// batch
///     .save_hard_state(HardState { term: 3, vote: Some(1), commit: 6 })
///     .trim_tail(8)
///     .append([Entry::new(8, 3, "set x 1"), Entry::new(9, 3, "set y 2")]);
/// assert!(!batch.is_empty());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The usual Ready needs no allocation: a truncation, entries, and a hard state or a slot.
    pub(crate) ops: SmallVec<Op<'static>, 3>,
}

impl Batch {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether the batch contains no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Removes all changes.
    #[inline]
    pub fn clear(&mut self) {
        self.ops.clear();
    }

    /// Appends entries. The first must directly follow the log's last entry, after the earlier
    /// changes in this batch have been applied.
    ///
    /// Writing the batch fails with `TooLarge` if it exceeds the log's `batch_max`, whereas
    /// [`Log::append`](crate::Log::append) splits the entries and is then not atomic.
    #[inline]
    pub fn append(&mut self, entries: impl IntoIterator<Item = Entry>) -> &mut Self {
        let entries = EntryList::owned(entries.into_iter());
        if !entries.is_empty() {
            self.ops.push(Op::Entries(entries));
        }
        self
    }

    /// Removes the entries at index `from` and later. They must not be committed.
    #[doc(alias = "truncate_from")]
    #[inline]
    pub fn trim_tail(&mut self, from: Index) -> &mut Self {
        self.push(Op::TruncateFrom(from))
    }

    /// Removes the entries before index `first`. If `first` is past the last entry, the log becomes
    /// empty and continues at `first`.
    ///
    /// Writing the batch fails with `Invalid` if `first` is before the log's first index, whereas
    /// [`Log::trim_prefix`](crate::Log::trim_prefix) does nothing and succeeds.
    #[doc(alias = "trim_before")]
    pub fn trim_prefix(&mut self, first: Index) -> &mut Self {
        self.push(Op::TrimBefore { first, prev: None })
    }

    /// Removes the entries up to and including `id`, and records `id` as the entry before the first
    /// index. If the log ends before `id`, it becomes empty and continues directly after `id`.
    ///
    /// Writing the batch fails if the log has a different id at that index.
    pub fn trim_through(&mut self, id: EntryId) -> &mut Self {
        // If the addition saturates, the index is out of range and validation rejects the batch.
        self.push(Op::TrimBefore { first: id.index.saturating_add(1), prev: Some(id) })
    }

    /// Removes all entries and continues the log at index `first`.
    ///
    /// `prev` is the id of the entry before `first`, typically that of an installed snapshot. If it
    /// is given, the commit index is raised to at least its index.
    pub fn reset(&mut self, first: Index, prev: Option<EntryId>) -> &mut Self {
        self.push(Op::Reset { first, prev })
    }

    /// Replaces the term, vote and commit index. To change only part of the current hard state, see
    /// [`HardState::with_vote`].
    #[inline]
    pub fn save_hard_state(&mut self, hard_state: HardState) -> &mut Self {
        self.push(Op::HardState(hard_state))
    }

    /// Sets a metadata slot. A log has at most 16 slots of at most 4096 bytes each.
    pub fn save_meta(&mut self, key: u64, class: Class, value: impl Into<Bytes>) -> &mut Self {
        self.save_meta_from_slice(key, class, &value.into())
    }

    /// Like [`Self::save_meta`], for a borrowed value. A short one needs no allocation.
    #[inline]
    pub fn save_meta_from_slice(&mut self, key: u64, class: Class, value: &[u8]) -> &mut Self {
        // One byte too many is enough for the write to fail.
        let value = SlotValue::copy_of(&value[..value.len().min(META_LEN_MAX + 1)]);
        self.push(Op::Meta { key, class, value })
    }

    /// Records a snapshot as the current one. Its file must already be committed. Writing the batch
    /// fails, as [`Log::mark_snapshot`](crate::Log::mark_snapshot) does, if the log has deleted that
    /// file after a later mark.
    pub fn mark_snapshot(&mut self, mark: SnapshotMark) -> &mut Self {
        self.push(Op::SnapshotMark(mark))
    }

    /// Replaces the corrupt payload of a faulty entry with a copy fetched from a peer. See
    /// [`Log::refill`](crate::Log::refill) for what is checked, and what the caller must ensure.
    pub fn refill(&mut self, entry: Entry) -> &mut Self {
        self.push(Op::Refill(entry))
    }

    /// Clears [`Log::data_loss`](crate::Log::data_loss) and `maybe_lost`, after the application has
    /// handled the loss. After a lost vote, even `try_write` waits while it moves snapshots; see
    /// [`Log::acknowledge_loss`](crate::Log::acknowledge_loss).
    pub fn acknowledge_loss(&mut self) -> &mut Self {
        self.push(Op::AcknowledgeLoss)
    }

    #[inline]
    pub(crate) fn push(&mut self, op: Op<'static>) -> &mut Self {
        self.ops.push(op);
        self
    }
}

/// The fields of a batch header that are known only when it is written; see [`complete_header`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeaderParams {
    pub(crate) salt: u64,
    pub(crate) offset: u64,
    pub(crate) seq: u64,
    /// The highest sequence number known to be durable when the batch is written.
    pub(crate) durable: u64,
    pub(crate) marker: bool,
    /// The [`digest`] of the batch, or 0 in a segment without digests.
    pub(crate) digest: u64,
}

#[inline(always)]
fn narrow(len: usize) -> u32 {
    u32::try_from(len).expect("the length of a batch is limited to less than 4 GiB")
}

/// Rounds up to a multiple of 8.
pub(crate) const fn pad8(len: usize) -> usize {
    len.next_multiple_of(8)
}

/// Returns the offset of the marker that follows a batch ending at `end`.
///
/// A marker never shares a page with that batch. It also leaves the batch's zero header intact,
/// unless the batch ends on a page boundary. Writers and readers both use this function.
pub(crate) const fn marker_offset(end: u64) -> u64 {
    if end.is_multiple_of(PAGE) {
        end
    } else {
        (end + BATCH_HEADER_LEN as u64).next_multiple_of(PAGE)
    }
}

/// Returns the end offset of a marker of `len` bytes at offset `at`, after [`pad_to_block`].
///
/// If blocks are larger than a page, the marker is padded to a block boundary, so that a failed
/// later write cannot corrupt a block that holds hard state.
pub(crate) const fn padded_end(at: u64, len: u64, block: u64) -> u64 {
    let end = at + len;
    if block <= PAGE { end } else { (end + SECTION_HEADER_LEN as u64).next_multiple_of(block) }
}

/// Returns the start of the block that contains `offset`. A failed writeback can corrupt a full
/// block, so only the data before this point is known to be intact after a failure at `offset`.
pub(crate) const fn block_start(offset: u64, block: u64) -> u64 {
    offset / block * block
}

/// Returns the first word of a valid batch header at `offset` in the segment with `salt`.
pub(crate) const fn magic_at(salt: u64, offset: u64) -> u32 {
    let mixed = (salt ^ offset).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let high = (mixed >> 32) as u32;
    MAGIC ^ high
}

#[cfg(test)]
mod tests;
