//! Encodes and decodes the segment header.
//!
//! The header is stored at offsets 0 and 4096. Each copy fits in one sector, together with the key
//! block of an encrypted directory. One valid copy is enough. The segment is corrupt if neither is
//! valid or if two valid copies of one segment differ. Batches start at [`BATCHES_OFFSET`]. See
//! "Segment header" in `docs/format.md`.

use byteorder::{ByteOrder, LittleEndian as LE};

use crate::{
    batch::{Format, PAGE, digest, groups::SharedState},
    entry::LogId,
    envelope::{Encoding, KEY_BLOCK_LEN, Mode, SUPPORTED_FEATURES},
    error::Error,
    layout::SegmentId,
};

/// The offset of the first batch.
pub(crate) const BATCHES_OFFSET: u64 = 8192;
/// The length of one header copy, including its CRC but without a key block.
pub(crate) const HEADER_LEN: usize = 136;
/// The first bytes of every segment.
pub(crate) const SEGMENT_MAGIC: [u8; 8] = *b"hardlog\n";
/// The major format version that this release writes.
pub(crate) const FORMAT_MAJOR: u16 = 1;
/// The minor format version that this release writes. Readers accept any minor version.
pub(crate) const FORMAT_MINOR: u16 = 0;
/// The upper bound for `batch_max`.
pub(crate) const BATCH_LEN_MAX: u64 = crate::options::BATCH_MAX_LIMIT;
/// The length limit for a batch of rewritten entries, which `batch_max` does not bound.
///
/// Earlier releases ignored `batch_max` when they rewrote entries. Such a batch holds one entry of
/// any valid size and some small ones, and its checksums are valid.
const REWRITE_LEN_MAX: u64 = BATCH_LEN_MAX + (1 << 20);
/// CRC-32/IEEE.
const CHECKSUM_CRC32: u16 = 1;
/// The compatible feature bit for [`SegmentHeader::recycled`].
const RECYCLED: u64 = 1;
/// The compatible feature bit for [`SegmentHeader::has_sound_rows`].
const SOUND_ROWS: u64 = 2;
/// The compatible feature bit for [`SegmentHeader::guards_end`].
const GUARDED_END: u64 = 4;
/// The incompatible feature bit for [`Format::Groups`].
pub(crate) const GROUPS: u64 = 1;
/// The incompatible feature bit for [`SegmentHeader::has_digests`].
pub(crate) const DIGESTS: u64 = 1 << 4;

/// The positions of the fields in a header copy. The CRC covers all bytes before it.
mod field {
    use std::ops::Range;

    pub(super) const MAGIC: Range<usize> = 0..8;
    pub(super) const MAJOR: Range<usize> = 8..10;
    pub(super) const MINOR: Range<usize> = 10..12;
    pub(super) const CHECKSUM_KIND: Range<usize> = 12..14;
    pub(super) const COMPAT: Range<usize> = 16..24;
    pub(super) const INCOMPAT: Range<usize> = 24..32;
    pub(super) const READ_ONLY_COMPAT: Range<usize> = 32..40;
    pub(super) const LOG_ID: Range<usize> = 40..56;
    pub(super) const ID: Range<usize> = 56..64;
    pub(super) const SALT: Range<usize> = 64..72;
    pub(super) const CREATED: Range<usize> = 72..80;
    pub(super) const BATCH_MAX: Range<usize> = 80..88;
    /// Four integers, which are zero if there is no predecessor.
    pub(super) const PREDECESSOR: Range<usize> = 88..120;
    pub(super) const INITIAL_SYNCED_LEN: Range<usize> = 120..128;
    pub(super) const CRC: Range<usize> = 128..132;
}

/// A segment's record of the previous segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Predecessor {
    pub(crate) id: SegmentId,
    pub(crate) salt: u64,
    /// The bytes before this offset were durable. Later bytes are not part of the log.
    pub(crate) sealed_len: u64,
    /// The sequence number of the last batch before `sealed_len`.
    pub(crate) last_seq: u64,
}

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) log_id: LogId,
    pub(crate) id: SegmentId,
    /// A random seed for the segment's batch header CRCs. It is never printed or sent to peers.
    pub(crate) salt: u64,
    /// The creation time in nanoseconds since 1970. Informational only.
    pub(crate) created: u64,
    /// The maximum length of a batch in this segment, in bytes.
    pub(crate) batch_max: u64,
    pub(crate) predecessor: Option<Predecessor>,
    /// The bytes before this offset were synced before the file was renamed into the log.
    pub(crate) initial_synced_len: u64,
    /// Whether the file held an earlier segment, whose stale data may follow the last batch.
    pub(crate) recycled: bool,
    /// No State row records a corrupt group, or a loss of synced data or of a vote. The first marker
    /// repeats no such record, so it can replace a lost row only if there was none. Earlier
    /// releases leave this unset, and so does a single log.
    pub(crate) has_sound_rows: bool,
    /// Whether the writer leaves evidence for the loss of the file's last pages: a durable spare
    /// page after each write (`segment::length`), and a [tag](crate::batch::end_mark::MARKER_TAG)
    /// before each marker that is written alone.
    pub(crate) guards_end: bool,
    /// Whether every batch has a [`digest`]. The segments of one chain may differ in this.
    pub(crate) has_digests: bool,
    /// The format of the batches.
    pub(crate) format: Format,
    /// How payloads and slot values are stored, and the wrapped data key if they are encrypted.
    pub(crate) encoding: Encoding,
}

/// The reason that a segment header cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// Neither copy is valid.
    Both,
    /// Both copies are valid, but they differ.
    Differ,
    /// The header has an unknown major version, checksum type or required feature.
    Newer { major: u16, minor: u16, incompat: u64 },
}

impl SegmentHeader {
    /// Returns the mode of the directory that the segment belongs to.
    pub(crate) fn mode(&self) -> Mode {
        self.encoding.mode()
    }

    /// Returns the sequence number of State, which is one less than that of the next batch.
    pub(crate) fn first_seq(&self) -> u64 {
        self.predecessor.map_or(0, |it| it.last_seq)
    }

    /// Returns the length of one encoded copy, including the key block if there is one.
    pub(crate) fn len(&self) -> usize {
        HEADER_LEN + if self.mode() == Mode::Encrypted { KEY_BLOCK_LEN } else { 0 }
    }

    /// An upper bound for the length of any batch in this segment, including rewrites.
    pub(crate) fn read_len_max(&self) -> u64 {
        if self.format.can_rewrite() { REWRITE_LEN_MAX } else { self.batch_max }
    }

    /// Returns the digest field of the batch that consists of `pieces`.
    #[inline(always)]
    pub(crate) fn digest(&self, pieces: &[&[u8]]) -> u64 {
        if self.has_digests { digest::of(self.salt, pieces) } else { 0 }
    }

    /// Returns whether the format can mark a group as corrupt in State, which lets the other groups
    /// open. In the single-log format, any damage beyond a payload stops the whole directory.
    pub(crate) const fn confines_damage(&self) -> bool {
        matches!(self.format, Format::Groups)
    }

    /// Fails with `damage` unless the format [confines damage](Self::confines_damage). On success,
    /// the caller must mark the affected groups as corrupt.
    pub(crate) fn confine(&self, damage: impl FnOnce() -> Error) -> Result<(), Error> {
        if self.confines_damage() { Ok(()) } else { Err(damage()) }
    }

    /// Returns `shared` if this segment's format stores it on disk. Returns `None` for the
    /// single-log format, whose decoder fills in a meaningless default.
    pub(crate) fn recorded(&self, shared: SharedState) -> Option<SharedState> {
        self.format.records_oldest_segment().then_some(shared)
    }

    /// Encodes one copy of the header.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; self.len()];
        out[field::MAGIC].copy_from_slice(&SEGMENT_MAGIC);
        LE::write_u16(&mut out[field::MAJOR], FORMAT_MAJOR);
        LE::write_u16(&mut out[field::MINOR], FORMAT_MINOR);
        LE::write_u16(&mut out[field::CHECKSUM_KIND], CHECKSUM_CRC32);
        // No read-only compatible features are defined.
        let recycled = if self.recycled { RECYCLED } else { 0 };
        let sound_rows = if self.has_sound_rows { SOUND_ROWS } else { 0 };
        let guarded_end = if self.guards_end { GUARDED_END } else { 0 };
        LE::write_u64(&mut out[field::COMPAT], recycled | sound_rows | guarded_end);
        let groups = if self.format == Format::Groups { GROUPS } else { 0 };
        let digests = if self.has_digests { DIGESTS } else { 0 };
        LE::write_u64(&mut out[field::INCOMPAT], groups | digests | self.encoding.features());
        out[field::LOG_ID].copy_from_slice(&self.log_id.0);
        LE::write_u64(&mut out[field::ID], self.id);
        LE::write_u64(&mut out[field::SALT], self.salt);
        LE::write_u64(&mut out[field::CREATED], self.created);
        LE::write_u64(&mut out[field::BATCH_MAX], self.batch_max);
        let Predecessor { id, salt, sealed_len, last_seq } = self.predecessor.unwrap_or_default();
        LE::write_u64_into(&[id, salt, sealed_len, last_seq], &mut out[field::PREDECESSOR]);
        LE::write_u64(&mut out[field::INITIAL_SYNCED_LEN], self.initial_synced_len);
        let crc = crc32fast::hash(&out[..field::CRC.start]);
        LE::write_u32(&mut out[field::CRC], crc);
        if let Some(block) = self.encoding.key_block() {
            out[HEADER_LEN..].copy_from_slice(block.as_bytes());
        }
        out
    }

    /// Returns whether each header copy in `front`, the start of a file, is valid.
    pub(crate) fn valid_copies(front: &[u8]) -> [bool; 2] {
        decode_copies(front).map(|copy| copy.is_ok())
    }

    /// Decodes the header from the first [`BATCHES_OFFSET`] bytes of a file, or from all of a
    /// shorter file.
    pub(crate) fn decode(front: &[u8]) -> Result<Self, HeaderError> {
        match decode_copies(front) {
            [Ok(a), Ok(b)] if a != b => Err(HeaderError::Differ),
            [Ok(header), _] | [_, Ok(header)] => Ok(header),
            [Err(newer @ HeaderError::Newer { .. }), _]
            | [_, Err(newer @ HeaderError::Newer { .. })] => Err(newer),
            _ => Err(HeaderError::Both),
        }
    }
}

fn decode_copies(front: &[u8]) -> [Result<SegmentHeader, HeaderError>; 2] {
    let second = usize::try_from(PAGE).expect("the page size fits in usize");
    match [front, front.get(second..).unwrap_or_default()].map(decode_copy) {
        // If a write to a recycled file is lost, the page keeps the header of an earlier segment.
        [Ok(a), Ok(b)] if a.id < b.id => [Err(HeaderError::Both), Ok(b)],
        [Ok(a), Ok(b)] if b.id < a.id => [Ok(a), Err(HeaderError::Both)],
        copies => copies,
    }
}

fn decode_copy(copy: &[u8]) -> Result<SegmentHeader, HeaderError> {
    let (copy, after) = copy.split_at_checked(HEADER_LEN).ok_or(HeaderError::Both)?;
    if copy[field::MAGIC] != SEGMENT_MAGIC
        || LE::read_u32(&copy[field::CRC]) != crc32fast::hash(&copy[..field::CRC.start])
    {
        return Err(HeaderError::Both);
    }
    let major = LE::read_u16(&copy[field::MAJOR]);
    let minor = LE::read_u16(&copy[field::MINOR]);
    // Opening a log writes to it, so unknown read-only compatible features are rejected too.
    let features = LE::read_u64(&copy[field::INCOMPAT]);
    let unknown = features & !(GROUPS | DIGESTS | SUPPORTED_FEATURES);
    let incompat = unknown | LE::read_u64(&copy[field::READ_ONLY_COMPAT]);
    if major != FORMAT_MAJOR
        || incompat != 0
        || LE::read_u16(&copy[field::CHECKSUM_KIND]) != CHECKSUM_CRC32
    {
        return Err(HeaderError::Newer { major, minor, incompat });
    }
    let key_block = after.get(..KEY_BLOCK_LEN).unwrap_or_default();
    let encoding = Encoding::decode(features, key_block).ok_or(HeaderError::Both)?;
    let mut predecessor = [0; 4];
    LE::read_u64_into(&copy[field::PREDECESSOR], &mut predecessor);
    let [id, salt, sealed_len, last_seq] = predecessor;
    let compat = LE::read_u64(&copy[field::COMPAT]);
    Ok(SegmentHeader {
        log_id: LogId(copy[field::LOG_ID].try_into().expect("the field has 16 bytes")),
        id: LE::read_u64(&copy[field::ID]),
        salt: LE::read_u64(&copy[field::SALT]),
        created: LE::read_u64(&copy[field::CREATED]),
        // `batch_max` bounds the reader's allocations, so a forged value must not lift the limit.
        batch_max: LE::read_u64(&copy[field::BATCH_MAX]).min(BATCH_LEN_MAX),
        predecessor: (id != 0).then_some(Predecessor { id, salt, sealed_len, last_seq }),
        initial_synced_len: LE::read_u64(&copy[field::INITIAL_SYNCED_LEN]),
        recycled: compat & RECYCLED != 0,
        has_sound_rows: compat & SOUND_ROWS != 0,
        guards_end: compat & GUARDED_END != 0,
        has_digests: features & DIGESTS != 0,
        format: if features & GROUPS != 0 { Format::Groups } else { Format::SingleLog },
        encoding,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        let predecessor = Some(Predecessor { id: 6, salt: 11, sealed_len: 70_000, last_seq: 99 });
        SegmentHeader {
            log_id: LogId(*b"0123456789abcdef"),
            id: 7,
            salt: 12,
            created: 13,
            batch_max: 1 << 20,
            predecessor,
            initial_synced_len: 8200,
            recycled: false,
            has_sound_rows: false,
            guards_end: false,
            has_digests: false,
            format: Format::SingleLog,
            encoding: Encoding::Plain,
        }
    }

    fn front(a: &SegmentHeader, b: &SegmentHeader) -> Vec<u8> {
        let mut front = vec![0; 8192];
        front[..HEADER_LEN].copy_from_slice(&a.encode());
        front[4096..4096 + HEADER_LEN].copy_from_slice(&b.encode());
        front
    }

    #[test]
    fn one_valid_copy_suffices_and_every_bit_flip_is_detected() {
        let good = front(&header(), &header());
        assert_eq!(SegmentHeader::decode(&good), Ok(header()));
        for bit in 0..132 * 8 {
            let mut one = good.clone();
            one[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                SegmentHeader::decode(&one),
                Ok(header()),
                "bit {bit}: the other copy is used"
            );
            one[4096 + bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&one), Err(HeaderError::Both), "bit {bit} in both");
        }
    }

    #[test]
    fn forged_batch_limit_is_clamped() {
        let forged = SegmentHeader { batch_max: u64::MAX, ..header() };
        let read = SegmentHeader::decode(&front(&forged, &forged)).expect("valid checksum");
        assert_eq!(read, SegmentHeader { batch_max: BATCH_LEN_MAX, ..header() });
    }

    #[test]
    fn two_valid_copies_that_differ_are_damage() {
        let other = SegmentHeader { initial_synced_len: 9000, ..header() };
        assert_eq!(SegmentHeader::decode(&front(&header(), &other)), Err(HeaderError::Differ));
    }

    /// The first release rejects a header with any bit set in bytes 24..40, and reports the bits.
    #[test]
    fn multi_group_header_sets_an_incompatible_feature_bit() {
        let many = SegmentHeader { format: Format::Groups, ..header() };
        let copy = many.encode();
        assert_eq!(copy[24..40], [1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(header().encode()[24..40], [0; 16]);
        assert_eq!(SegmentHeader::decode(&copy), Ok(many));
    }

    #[test]
    fn digests_set_an_incompatible_feature_bit() {
        let with_digests = SegmentHeader { has_digests: true, ..header() };
        let copy = with_digests.encode();
        assert_eq!(LE::read_u64(&copy[field::INCOMPAT]), 16);
        assert_eq!(SegmentHeader::decode(&copy), Ok(with_digests));
    }

    #[test]
    fn newer_format_is_distinguished_from_corruption() {
        let mut copy = header().encode();
        copy[8] = 2;
        let crc = crc32fast::hash(&copy[..128]);
        LE::write_u32(&mut copy[128..132], crc);
        let newer = HeaderError::Newer { major: 2, minor: 0, incompat: 0 };
        assert_eq!(SegmentHeader::decode(&copy), Err(newer));
        for (feature, refused) in [(16, false), (24, true), (32, true)] {
            let mut copy = header().encode();
            copy[feature] = 32;
            let crc = crc32fast::hash(&copy[..128]);
            LE::write_u32(&mut copy[128..132], crc);
            let newer = HeaderError::Newer { major: 1, minor: 0, incompat: 32 };
            let wanted = if refused { Err(newer) } else { Ok(header()) };
            assert_eq!(SegmentHeader::decode(&copy), wanted, "features at {feature}");
        }
        for len in 0..HEADER_LEN {
            assert_eq!(SegmentHeader::decode(&copy[..len]), Err(HeaderError::Both));
        }
    }
}
