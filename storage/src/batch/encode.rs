//! Encodes batches. The caller passes the same size limit that readers enforce.

use std::mem;

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;

use super::{
    BATCH_HEADER_LEN, Class, HeaderParams, MARKER, Op, SECTION_HEADER_LEN, STATE_LOSS_SHIFT, crc,
    header_field, kind, magic_at, narrow,
    pack::{Unpacked, is_too_short},
    packed::{PACKED_PREFIX_LEN, SourceBlock},
    pad8, padded_end,
    places::Places,
    section_field,
    section_writer::{SectionWriter, mark_words, pair, slot_words},
    vectored::{EncodedBatch, LARGE_BATCH_LEN, is_large_payload, spare_capacity},
};
use crate::{
    batch::{groups::GroupNumber, state::LogState, stored::StoredEntries},
    entry::Entry,
    envelope::BlockCompressor,
    error::{Error, Result},
    hard_state::{HardState, data_loss::DataLoss},
};

/// The length of an Entries section without its table.
pub(crate) const RUN_LEN: u64 = SECTION_HEADER_LEN as u64 + 32;
/// About the same for a packed batch, with a share of the batch's header.
pub(crate) const PACKED_RUN_LEN: u64 = 24;
/// An upper bound for the length of a batch's header and padding.
const BATCH_OVERHEAD_MAX: u64 = BATCH_HEADER_LEN as u64 + 8;
/// The same for a packed batch, up to its block table.
pub(crate) const PACKED_BATCH_OVERHEAD_MAX: u64 = BATCH_OVERHEAD_MAX + PACKED_PREFIX_LEN as u64;
/// The maximum overhead of a batch that holds one run of entries, in addition to [`entry_len`].
pub(crate) const RUN_OVERHEAD_MAX: u64 = BATCH_OVERHEAD_MAX + RUN_LEN;

#[derive(Clone, Copy)]
pub(super) enum Body<'a> {
    /// It is referenced if it is large.
    Payload(&'a Bytes),
    /// A slot value, or the start of an envelope. It is always copied.
    Short(&'a [u8]),
    /// In a packed batch, the next payload starts a block; see `Unpacked::block_starts`.
    BlockStart(&'a SourceBlock),
}

/// The bodies of a batch, in order.
pub(super) trait Bodies {
    fn for_each_body<'a>(&'a self, visit: &mut impl FnMut(Body<'a>));
}

impl<T: Bodies> Bodies for [T] {
    #[inline(always)]
    fn for_each_body<'a>(&'a self, visit: &mut impl FnMut(Body<'a>)) {
        self.iter().for_each(|item| item.for_each_body(visit));
    }
}

impl Bodies for Entry {
    #[inline(always)]
    fn for_each_body<'a>(&'a self, visit: &mut impl FnMut(Body<'a>)) {
        visit(Body::Payload(&self.payload));
    }
}

impl Bodies for Op<'_> {
    #[inline(always)]
    fn for_each_body<'a>(&'a self, visit: &mut impl FnMut(Body<'a>)) {
        match self {
            Self::Entries(entries) => entries.for_each_body(visit),
            Self::Refill(entry) => entry.for_each_body(visit),
            Self::Stored(stored) | Self::StoredRefill(stored) => {
                stored.entries.for_each_body(visit)
            }
            Self::Meta { value, .. } => visit(Body::Short(value)),
            Self::HardState(_)
            | Self::TruncateFrom(_)
            | Self::TrimBefore { .. }
            | Self::Reset { .. }
            | Self::SnapshotMark(_)
            | Self::AcknowledgeLoss => {}
        }
    }
}

/// The part of a batch that belongs to one group.
pub(super) trait Part: Bodies {
    fn write_sections(&self, out: &mut impl SectionWriter);
}

/// Builds a batch from `parts`, whose ordinary sections and bodies take `len` bytes in total.
///
/// Large payloads are referenced instead of copied, and the buffer has [`spare_capacity`]. With a
/// `compressor`, which requires payloads without envelopes, the batch is packed if that pays.
///
/// # Errors
/// `TooLarge` if the batch would be longer than `max` bytes without packing.
pub(super) fn encode_parts(
    len: u64,
    max: u64,
    compressor: Option<&BlockCompressor>,
    parts: &[impl Part],
) -> Result<EncodedBatch> {
    if batch_len(len) > max {
        return Err(Error::TooLarge { len: batch_len(len), max });
    }
    let content_len = usize::try_from(len).expect("a batch within the limit fits in memory");
    if let Some(packed) = compressor.and_then(|it| pack(parts, content_len, it)) {
        return Ok(packed);
    }
    let len = pad8(BATCH_HEADER_LEN + content_len);
    let mut referenced_len = 0;
    if len >= LARGE_BATCH_LEN {
        parts.for_each_body(&mut |body| {
            if let Body::Payload(payload) = body
                && is_large_payload(payload)
            {
                referenced_len += payload.len();
            }
        });
    }
    let mut out = Encoder::with_capacity(len - referenced_len + spare_capacity(len));
    write_sections(parts, &mut out);
    let batch = out.finish_with(|out| {
        parts.for_each_body(&mut |body| match body {
            Body::Payload(payload) => out.payload(payload),
            Body::Short(bytes) => out.extend(bytes),
            Body::BlockStart(_) => {}
        });
    });
    debug_assert_eq!(batch.len(), len, "the length that was checked against the limit is wrong");
    Ok(batch)
}

#[inline(always)]
fn write_sections(parts: &[impl Part], out: &mut impl SectionWriter) {
    for part in parts {
        part.write_sections(out);
        out.places().part += 1;
    }
}

#[inline(never)]
fn pack(parts: &[impl Part], len: usize, compressor: &BlockCompressor) -> Option<EncodedBatch> {
    let (mut payload_count, mut payloads_len, mut values_len, mut is_copy) = (0, 0, 0, false);
    parts.for_each_body(&mut |body| match body {
        Body::Payload(payload) => {
            payload_count += 1;
            payloads_len += payload.len();
        }
        Body::Short(value) => values_len += value.len(),
        Body::BlockStart(_) => is_copy = true,
    });
    let sections_len = len - payloads_len - values_len;
    if !is_copy && is_too_short(sections_len, payloads_len) {
        return None;
    }
    let payloads = Vec::with_capacity(payload_count);
    let mut unpacked = Unpacked { sections_len, values_len, payloads, ..Unpacked::default() };
    parts.for_each_body(&mut |body| match body {
        Body::Payload(payload) => unpacked.payloads.push(payload),
        Body::Short(_) => {}
        Body::BlockStart(source) => unpacked.block_starts.push((unpacked.payloads.len(), source)),
    });
    unpacked.pack(compressor, |out| {
        write_sections(parts, out);
        Some(())
    })
}

/// Returns the length of a batch whose sections and bodies take `len` bytes.
pub(super) const fn batch_len(len: u64) -> u64 {
    (BATCH_HEADER_LEN as u64 + len).next_multiple_of(8)
}

/// Encodes a State batch for a single log. Call [`complete_header`] before writing it.
pub(crate) fn encode_state(state: &LogState) -> Vec<u8> {
    let mut out = Encoder::with_capacity(512);
    out.state(state, [0; 4]);
    out.finish(state.slots.values().map(|slot| &*slot.value)).into_vec()
}

/// Encodes a marker for a single log. Call [`complete_header`] before writing it.
pub(crate) fn encode_marker(state: &LogState) -> Vec<u8> {
    let mut out = Encoder::with_capacity(256);
    out.hard_state_sections(state);
    out.finish(state.promise_slots().map(|(_, slot)| &*slot.value)).into_vec()
}

/// Adds a Filler section so that a marker written at offset `at` ends at [`padded_end`].
pub(crate) fn pad_to_block(marker: &mut Vec<u8>, at: u64, block: u64) {
    let len = marker.len() as u64;
    let padding = usize::try_from(padded_end(at, len, block) - at - len)
        .expect("the padding is shorter than a block");
    if padding == 0 {
        return;
    }
    let mut filler = vec![0; padding];
    LE::write_u16(&mut filler[section_field::KIND], kind::FILLER);
    LE::write_u32(&mut filler[section_field::LEN], narrow(padding - SECTION_HEADER_LEN));
    // The Filler goes after the other sections and before the bodies.
    let sections = LE::read_u32(&marker[header_field::SECTIONS_LEN]);
    let insert_at = BATCH_HEADER_LEN + sections as usize;
    marker.splice(insert_at..insert_at, filler);
    LE::write_u32(&mut marker[header_field::SECTIONS_LEN], sections + narrow(padding));
    debug_assert!(
        (at + marker.len() as u64).is_multiple_of(block),
        "a marker of {} bytes at {at} does not end a block of {block} bytes",
        marker.len()
    );
}

/// Completes the header of an encoded batch for one file offset. Calling it again prepares the
/// batch for a different offset or file.
pub(crate) fn complete_header(buf: &mut [u8], params: HeaderParams) {
    let HeaderParams { salt, offset, seq, durable, marker, digest } = params;
    LE::write_u32(&mut buf[header_field::MAGIC], magic_at(salt, offset));
    LE::write_u64(&mut buf[header_field::SEQ], seq);
    LE::write_u64(&mut buf[header_field::DURABLE], durable);
    buf[header_field::FLAGS] = if marker { MARKER } else { 0 };
    LE::write_uint(&mut buf[header_field::DIGEST], digest, header_field::DIGEST.len());
    let sections_len = LE::read_u32(&buf[header_field::SECTIONS_LEN]) as usize;
    let crc =
        crc::header_crc(salt, offset, &buf[header_field::CRC.end..BATCH_HEADER_LEN + sections_len]);
    LE::write_u32(&mut buf[header_field::CRC], crc);
}

/// Returns the number of bytes that an op adds to a batch.
#[inline]
pub(super) fn op_len(op: &Op<'_>) -> u64 {
    let content = match op {
        Op::Entries(entries) => return entry_lens(entries).sum(),
        Op::HardState(_) | Op::TrimBefore { .. } | Op::Reset { .. } => 32,
        Op::Meta { value, .. } => 24 + value.len() as u64,
        Op::TruncateFrom(_) => 8,
        Op::SnapshotMark(_) => 40,
        Op::Refill(entry) => 32 + entry.payload.len() as u64,
        Op::AcknowledgeLoss => 0,
        Op::Stored(stored) => return stored_len(stored),
        Op::StoredRefill(one) => (32 + one.checksums.len() + one.entries[0].payload.len()) as u64,
    };
    SECTION_HEADER_LEN as u64 + content
}

/// Returns the number of bytes that stored entries add to a batch.
pub(super) fn stored_len(stored: &StoredEntries) -> u64 {
    entry_lens(&stored.entries).sum::<u64>() + stored.checksums.len() as u64
}

/// Returns the bytes that each entry adds to a batch, including a new section if its term or tag
/// differs from the previous entry's.
fn entry_lens(entries: &[Entry]) -> impl Iterator<Item = u64> {
    let mut run = None;
    entries.iter().map(move |entry| {
        let term_and_tag = Some((entry.id.term, entry.id.tag));
        let section = if run == term_and_tag { 0 } else { RUN_LEN };
        run = term_and_tag;
        section + entry_len(entry.payload.len())
    })
}

/// Returns the length of an entry's payload plus its 8 bytes in the run's entry table.
pub(crate) const fn entry_len(payload_len: usize) -> u64 {
    8 + payload_len as u64
}

/// Splits `entries` into slices that each fit in a batch of `max` bytes.
///
/// # Errors
/// `TooLarge` if a single entry does not fit.
pub(crate) fn split_to_fit(entries: &[Entry], max: u64) -> Result<impl Iterator<Item = &[Entry]>> {
    // An upper bound for the length of all entries, in which each has its own run.
    let mut total = BATCH_OVERHEAD_MAX;
    for entry in entries {
        let len = RUN_OVERHEAD_MAX + entry_len(entry.payload.len());
        if len > max {
            return Err(Error::TooLarge { len, max });
        }
        total += len - BATCH_OVERHEAD_MAX;
    }
    let mut rest = entries;
    Ok(std::iter::from_fn(move || {
        if total <= max {
            return Some(mem::take(&mut rest)).filter(|all| !all.is_empty());
        }
        let mut len = BATCH_OVERHEAD_MAX;
        let fits = |entry: &u64| {
            len += entry;
            len <= max
        };
        let (part, after) = rest.split_at(entry_lens(rest).take_while(fits).count());
        rest = after;
        (!part.is_empty()).then_some(part)
    }))
}

/// Appends sections to a buffer that starts with a zeroed batch header.
pub(super) struct Encoder {
    buf: Vec<u8>,
    /// The group number for the following sections. It is always 0 in a single log.
    pub(super) group: u32,
    places: Places,
}

impl Encoder {
    #[inline(always)]
    pub(super) fn with_capacity(len: usize) -> Self {
        let mut buf = Vec::with_capacity(len);
        buf.resize(BATCH_HEADER_LEN, 0);
        Self { buf, group: 0, places: Places::default() }
    }

    /// Appends `bodies` and the padding, and stores the lengths in the header.
    pub(super) fn finish<'a>(self, bodies: impl Iterator<Item = &'a [u8]>) -> EncodedBatch {
        self.finish_with(|out| bodies.for_each(|body| out.extend(body)))
    }

    #[inline(always)]
    fn finish_with(self, add_bodies: impl FnOnce(&mut EncodedBatch)) -> EncodedBatch {
        debug_assert_eq!(self.sections_end(), self.buf.len(), "a section has the wrong length");
        let mut out = EncodedBatch::from(self.buf);
        let end = out.len();
        out.places = self.places;
        out.places.starts = (0, end);
        add_bodies(&mut out);
        let sections = end - BATCH_HEADER_LEN;
        let body = out.len() - end;
        LE::write_u32(&mut out.prefix_mut()[header_field::SECTIONS_LEN], narrow(sections));
        LE::write_u32(&mut out.prefix_mut()[header_field::BODY_LEN], narrow(body));
        out.fill_to(pad8(out.len()));
        out
    }

    /// Returns the offset at which the sections end according to their length fields.
    fn sections_end(&self) -> usize {
        let mut end = BATCH_HEADER_LEN;
        while let Some(header) = self.buf.get(end..end + SECTION_HEADER_LEN) {
            end += SECTION_HEADER_LEN + LE::read_u32(&header[section_field::LEN]) as usize;
        }
        end
    }

    pub(super) fn u32(&mut self, value: u32) {
        self.buf.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn u64s<const N: usize>(&mut self, values: [u64; N]) {
        self.buf.extend_from_slice(values.map(u64::to_le_bytes).as_flattened());
    }

    #[inline]
    pub(super) fn section(&mut self, kind: u16, len: usize) {
        // The flags are 0, and the link is set later.
        self.u64s([pair(kind.into(), narrow(len)), self.group.into()]);
    }

    /// Writes a marker's sections for one log: the hard state and all promise slots.
    pub(super) fn hard_state_sections(&mut self, state: &LogState) {
        self.hard_state(&state.hard_state);
        for (key, slot) in state.promise_slots() {
            self.meta(key, slot.class, &slot.value);
        }
    }

    /// Writes a State section. `extra` fills the 32 bytes that only the multi-group format uses.
    pub(super) fn state(&mut self, state: &LogState, extra: [u64; 4]) {
        self.section(kind::STATE, 168 + 24 * state.slots.len());
        let present = u64::from(state.prev.is_some())
            | u64::from(state.last.is_some()) << 1
            | u64::from(state.hard_state.vote.is_some()) << 2
            | u64::from(state.mark.is_some()) << 3
            | u64::from(state.maybe_lost.is_some()) << 4;
        let prev = state.prev.unwrap_or_default();
        let last = state.last.unwrap_or_default();
        let HardState { term, vote, commit } = state.hard_state;
        self.u64s([present, state.first, state.next, prev.term, prev.tag, last.term, last.tag]);
        self.u64s([term, vote.unwrap_or(0), commit]);
        self.u64s(mark_words(&state.mark.unwrap_or_default()));
        self.u64s([state.maybe_lost.unwrap_or(0)]);
        let [key, last_write_seq, segment, cause] = extra;
        let loss = u64::from(DataLoss::encode(state.loss)) << STATE_LOSS_SHIFT;
        self.u64s([key, last_write_seq, segment, cause | loss]);
        self.u32(narrow(state.slots.len()));
        self.u32(0);
        for (&key, slot) in state.slots.iter() {
            self.u64s(slot_words(key, slot.class, &slot.value));
        }
    }
}

impl SectionWriter for Encoder {
    #[inline(always)]
    fn set_group(&mut self, number: GroupNumber) {
        self.group = number;
    }

    #[inline(always)]
    fn words<const N: usize>(&mut self, kind: u16, words: [u64; N], tail_len: usize) {
        self.places.push_link(self.buf.len() + section_field::LINK.start);
        self.section(kind, 8 * N + tail_len);
        self.u64s(words);
    }

    fn meta(&mut self, key: u64, class: Class, value: &[u8]) {
        self.words(kind::META, slot_words(key, class, value), 0);
        self.places.body_len += value.len();
    }

    #[inline(always)]
    fn places(&mut self) -> &mut Places {
        &mut self.places
    }

    #[inline(always)]
    fn buf(&mut self) -> &mut Vec<u8> {
        &mut self.buf
    }
}
