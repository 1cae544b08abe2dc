//! Tests the batch codec with valid, corrupted and arbitrary input.

use std::collections::BTreeMap;

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;
use proptest::prelude::*;

use super::{Format::SingleLog, *};
use crate::{
    batch::{
        change::changes_of_ops,
        groups::write::{GroupOps, encode_groups},
        state::LogState,
    },
    entry::INDEX_MAX,
    envelope::Mode,
    error::Error,
    fs::BLOCK_MAX,
};

const MAX: u64 = 1 << 20;
const PARAMS: HeaderParams =
    HeaderParams { salt: 77, offset: 8416, seq: 9, durable: 8, marker: false, digest: 0 };

/// Encodes `ops` for group 0, without links, which makes the batch valid in both formats.
pub(crate) fn encode(ops: &[Op<'_>], max: u64) -> Result<Vec<u8>, Error> {
    let part = GroupOps { number: 0, created: None, ops, is_destroyed: false };
    Ok(encode_groups(&[part], max, None)?.into_vec())
}

fn completed(ops: &[Op<'_>]) -> Vec<u8> {
    let mut bytes = encode(ops, MAX).unwrap();
    complete_header(&mut bytes, PARAMS);
    bytes
}

/// Returns the header of `bytes` if a reader would accept it at the offset in [`PARAMS`].
fn read(bytes: &[u8]) -> Option<BatchHeader> {
    let header = BatchHeader::peek(bytes, PARAMS.salt, PARAMS.offset)?;
    let sections = bytes.get(BATCH_HEADER_LEN..header.metadata_len())?;
    let fits = header.len() <= bytes.len() && header.is_plausible(sections);
    (fits && header.is_crc_valid(bytes, PARAMS.salt, PARAMS.offset)).then_some(header)
}

fn id(index: u64, term: u64, tag: u64) -> EntryId {
    EntryId { index, term, tag }
}

fn one_of_each() -> Vec<Op<'static>> {
    let end = u64::MAX;
    let mark = SnapshotMark { id: id(INDEX_MAX, end, end), size: end, crc: u32::MAX };
    let entry = |index, term, tag, len| Entry {
        id: id(index, term, tag),
        payload: Bytes::from(vec![0xA5; len]),
    };
    vec![
        Op::HardState(HardState { term: end, vote: Some(end), commit: end }),
        Op::HardState(HardState::default()),
        Op::HardState(HardState { term: 0, vote: Some(0), commit: 0 }),
        Op::Meta {
            key: end,
            class: Class::Promise,
            value: Bytes::from(vec![7; META_LEN_MAX]).into(),
        },
        Op::Meta { key: 0, class: Class::Ordered, value: Bytes::new().into() },
        Op::TruncateFrom(INDEX_MAX),
        Op::TrimBefore { first: end, prev: Some(id(INDEX_MAX, end, end)) },
        Op::TrimBefore { first: 0, prev: None },
        Op::Reset { first: 1, prev: Some(id(0, 0, 0)) },
        Op::SnapshotMark(mark),
        Op::SnapshotMark(SnapshotMark::default()),
        Op::Refill(entry(INDEX_MAX, end, end, 3)),
        Op::Refill(entry(0, 0, 0, 0)),
        Op::AcknowledgeLoss,
        Op::Entries(EntryList::from(vec![entry(INDEX_MAX, end, end, 5)])),
        Op::Entries(EntryList::from(vec![
            entry(0, 0, 0, 0),
            entry(1, 0, 0, 1),
            entry(2, 1, 0, 13),
            entry(3, 1, 9, 0),
        ])),
    ]
}

fn payloads(header: &BatchHeader, bytes: &[u8]) -> Vec<(EntryId, Vec<u8>)> {
    let mut found = Vec::new();
    for section in SingleLog.sections(header, bytes) {
        match section.unwrap().body {
            Section::Entries(run) => found.extend((0..run.count).map(|i| {
                let (body, crc) = run.payload(i);
                assert_eq!(crc32fast::hash(&bytes[body.clone()]), crc);
                (run.id(run.first.index + u64::from(i)), bytes[body].to_vec())
            })),
            Section::Refill { id, body, .. } => found.push((id, bytes[body].to_vec())),
            _ => {}
        }
    }
    found
}

fn payloads_of_ops(ops: &[Op<'_>]) -> Vec<(EntryId, Vec<u8>)> {
    let entries = ops.iter().flat_map(|op| match op {
        Op::Entries(entries) => entries.to_vec(),
        Op::Refill(entry) => vec![entry.clone()],
        _ => Vec::new(),
    });
    entries.map(|entry| (entry.id, entry.payload.to_vec())).collect()
}

fn round_trip(ops: &[Op<'_>]) {
    let bytes = completed(ops);
    let header = read(&bytes).unwrap();
    assert_eq!((header.len(), bytes.len() % 8), (bytes.len(), 0));
    assert_eq!((header.seq, header.durable, header.is_marker()), (9, 8, false));
    assert!(SingleLog.verify_bodies(Mode::Plain, &header, &bytes).is_ok());
    assert_eq!(
        *SingleLog.changes(&header, &bytes).unwrap().per_group()[0].changes,
        *changes_of_ops(ops)
    );
    assert_eq!(payloads(&header, &bytes), payloads_of_ops(ops));
}

#[test]
fn every_op_round_trips_with_boundary_values() {
    for op in one_of_each() {
        round_trip(&[op]);
    }
    round_trip(&one_of_each());
    round_trip(&[]);
}

#[test]
fn state_round_trips_with_boundary_values() {
    let slot = |class, len| Slot { class, value: Bytes::from(vec![1; len]).into() };
    let slots: BTreeMap<u64, Slot> =
        (0..16).map(|i| (u64::MAX - i, slot(Class::Promise, 4096))).collect();
    let end = u64::MAX;
    let full = LogState {
        loss: Some(crate::DataLoss::Vote),
        first: 1,
        next: end,
        prev: Some(id(0, 3, 4)),
        last: Some(id(INDEX_MAX, end, end)),
        hard_state: HardState { term: end, vote: Some(0), commit: end },
        slots: slots.into_iter().collect(),
        mark: Some(SnapshotMark { id: id(1, 2, 3), size: end, crc: 1 }),
        maybe_lost: Some(end),
    };
    for state in [full, LogState::new(0), LogState::new(end)] {
        let mut bytes = encode_state(&state);
        complete_header(&mut bytes, HeaderParams { durable: 9, ..PARAMS });
        let header = read(&bytes).expect("valid: durable may equal the sequence in State");
        assert!(is_state(&bytes[BATCH_HEADER_LEN..]));
        assert!(SingleLog.verify_bodies(Mode::Plain, &header, &bytes).is_ok());
        assert_eq!(SingleLog.state(&header, &bytes).unwrap().into_group(0), Some(state));
    }
}

#[test]
fn every_bit_flip_in_a_batch_is_detected() {
    let bytes = completed(&[
        Op::Meta { key: 1, class: Class::Ordered, value: Bytes::from_static(b"value").into() },
        Op::Entries(EntryList::from(vec![Entry::new(1, 1, "payload"), Entry::new(2, 1, "")])),
    ]);
    let header = read(&bytes).unwrap();
    let len = header.metadata_len() + header.body_len as usize;
    assert!(len < bytes.len(), "this batch has padding, which is checked too");
    for bit in 0..bytes.len() * 8 {
        let mut corrupt = bytes.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        match read(&corrupt) {
            None => assert!(bit / 8 < header.metadata_len(), "bit {bit}: the header is intact"),
            Some(parsed) => {
                assert!(
                    bit / 8 >= header.metadata_len(),
                    "bit {bit} of the header was not checked"
                );
                assert_eq!(
                    SingleLog.verify_bodies(Mode::Plain, &parsed, &corrupt),
                    Err(DecodeError::BodyChecksum),
                    "bit {bit}"
                );
            }
        }
    }
}

#[test]
fn every_truncation_of_a_batch_is_detected() {
    let bytes = completed(&one_of_each());
    for len in 0..bytes.len() {
        assert!(read(&bytes[..len]).is_none(), "{len} of {} bytes passed", bytes.len());
    }
}

/// On a 32-bit target, the sum of these lengths overflows `usize`.
#[test]
fn overflowing_lengths_are_rejected() {
    let mut bytes = completed(&one_of_each());
    let (sections, bodies) = (LE::read_u32(&bytes[8..12]), LE::read_u32(&bytes[12..16]));
    for (sections, bodies) in [(u32::MAX, u32::MAX), (u32::MAX - 46, 6), (sections, u32::MAX)] {
        LE::write_u32(&mut bytes[8..12], sections);
        LE::write_u32(&mut bytes[12..16], bodies);
        let header = BatchHeader::peek_any(&bytes).unwrap();
        assert!(header.len() as u64 >= u64::from(u32::MAX - 7), "the length wrapped around");
        assert!(
            header.metadata_len() <= header.content_len() && header.content_len() <= header.len()
        );
        assert!(SingleLog.verify_bodies(Mode::Plain, &header, &bytes).is_err());
    }
    LE::write_u32(&mut bytes[12..16], bodies);
    assert!(read(&bytes).is_some(), "valid with the original lengths");
}

#[test]
fn batch_is_bound_to_its_offset_and_salt() {
    let bytes = completed(&one_of_each());
    let valid = |salt, offset| {
        BatchHeader::peek(&bytes, salt, offset)
            .is_some_and(|header| header.is_crc_valid(&bytes, salt, offset))
    };
    assert!(valid(77, 8416));
    for shift in 0..64 {
        assert!(!valid(77 ^ (1 << shift), 8416), "another salt");
        assert!(!valid(77, 8416 ^ (1 << shift)), "another offset");
        // Flipping the same bit in the salt and the offset keeps the magic but changes the CRC.
        assert!(!valid(77 ^ (1 << shift), 8416 ^ (1 << shift)), "both");
    }
}

#[test]
fn size_limit_is_exact() {
    let ops = one_of_each();
    let len = completed(&ops).len() as u64;
    assert!(encode(&ops, len).is_ok());
    let refused = encode(&ops, len - 1);
    assert!(matches!(refused, Err(Error::TooLarge { len: l, max }) if l == len && max == len - 1));
}

#[test]
fn durable_may_equal_the_sequence_in_a_marker_but_not_in_a_batch() {
    let mut bytes = encode(&[Op::AcknowledgeLoss], MAX).unwrap();
    let mut valid = |durable, marker| {
        complete_header(&mut bytes, HeaderParams { durable, marker, ..PARAMS });
        read(&bytes).is_some()
    };
    assert!(valid(8, false) && valid(9, true));
    assert!(!valid(9, false) && !valid(10, true));
}

/// Modifies the batch at offset `at`, recomputes the header CRC, and returns the decode error.
fn error_after(ops: &[Op<'_>], at: usize, modify: impl FnOnce(&mut [u8])) -> Option<DecodeError> {
    let mut bytes = completed(ops);
    modify(&mut bytes[at..]);
    complete_header(&mut bytes, PARAMS);
    let header = BatchHeader::peek(&bytes, PARAMS.salt, PARAMS.offset)?;
    SingleLog.verify_bodies(Mode::Plain, &header, &bytes).err()
}

#[test]
fn invalid_fields_with_a_valid_checksum_are_malformed() {
    let entries =
        [Op::Entries(EntryList::from(vec![Entry::new(1, 1, "abc"), Entry::new(2, 1, "d")]))];
    let meta =
        [Op::Meta { key: 1, class: Class::Ordered, value: Bytes::from_static(b"value").into() }];
    let refill = [Op::Refill(Entry::new(1, 1, "abc"))];
    let (section, content) = (BATCH_HEADER_LEN, BATCH_HEADER_LEN + SECTION_HEADER_LEN);
    let u32_at = |value: u32| move |bytes: &mut [u8]| LE::write_u32(bytes, value);
    let all: Vec<(&str, Option<DecodeError>)> = vec![
        ("a section longer than the rest", error_after(&entries, section + 4, u32_at(u32::MAX))),
        ("an empty section", error_after(&entries, section + 4, u32_at(0))),
        ("flags", error_after(&entries, section, u32_at(1 | 1 << 16))),
        ("an unknown kind", error_after(&entries, section, u32_at(0x7fff))),
        ("a group", error_after(&entries, section + 8, u32_at(1))),
        ("the maximum count", error_after(&entries, content + 24, u32_at(u32::MAX))),
        ("no entries", error_after(&entries, content + 24, u32_at(0))),
        ("another codec", error_after(&entries, content + 28, u32_at(1))),
        ("a payload that ends before it begins", error_after(&entries, content + 40, u32_at(2))),
        ("a payload beyond the bodies", error_after(&entries, content + 40, u32_at(u32::MAX))),
        ("unused body bytes", error_after(&entries, content + 40, u32_at(3))),
        ("an index above the maximum", error_after(&entries, content, |b| b[..8].fill(0xff))),
        (
            "a run past the last index",
            error_after(&entries, content, |b| {
                LE::write_u64(b, INDEX_MAX);
            }),
        ),
        ("a third class", error_after(&meta, content + 8, u32_at(2))),
        ("a value beyond its limit", error_after(&meta, content + 16, u32_at(4097))),
        ("a value beyond the bodies", error_after(&meta, content + 16, u32_at(6))),
        ("a refill beyond the bodies", error_after(&refill, content + 28, u32_at(u32::MAX))),
    ];
    for (what, error) in all {
        assert_eq!(error, Some(DecodeError::Malformed), "{what}");
    }
}

#[test]
fn oversized_slot_is_malformed_even_if_its_value_is_present() {
    let of_len = |len| {
        let value = Bytes::from(vec![1; len]);
        error_after(&[Op::Meta { key: 1, class: Class::Ordered, value: value.into() }], 0, |_| {})
    };
    assert_eq!(of_len(META_LEN_MAX), None);
    assert_eq!(of_len(META_LEN_MAX + 1), Some(DecodeError::Malformed));
}

#[test]
fn unknown_section_is_skipped_only_if_marked_skippable() {
    let with_kind = |kind: u16| {
        error_after(&[Op::AcknowledgeLoss], BATCH_HEADER_LEN, |b| LE::write_u16(b, kind))
    };
    assert_eq!(with_kind(kind::SKIPPABLE | 99), None);
    assert_eq!(with_kind(99), Some(DecodeError::Malformed));
}

#[test]
fn marker_never_shares_a_page_with_the_previous_batch() {
    for end in 8192..8192 + 3 * PAGE {
        let at = marker_offset(end);
        assert!(at.is_multiple_of(PAGE) && at >= end, "{end}");
        assert!(at == end || at >= end + 40, "{end}: overlaps the zero header");
        assert!(at < end + PAGE + 40, "{end}: unnecessarily far");
    }
}

/// If blocks are larger than a page, writes after a marker must not touch the marker's block.
#[test]
fn padding_a_marker_to_a_block_preserves_its_contents() {
    let mut state = LogState::new(1);
    state.hard_state = HardState { term: 7, vote: Some(2), commit: 5 };
    for (slots, block) in [(0, PAGE), (0, 16 << 10), (1, BLOCK_MAX), (16, BLOCK_MAX)] {
        for key in 0..slots {
            let value = Bytes::from(vec![9; META_LEN_MAX]);
            state.slots.insert(key, Slot { class: Class::Promise, value: value.into() });
        }
        let meta = |(&key, slot): (&u64, &Slot)| Op::Meta {
            key,
            class: slot.class,
            value: slot.value.clone(),
        };
        let mut ops = vec![Op::HardState(state.hard_state)];
        ops.extend(state.slots.iter().map(meta));
        let plain = encode_marker(&state);
        assert_eq!(plain, encode(&ops, MAX).unwrap());
        for at in (8192..8192 + BLOCK_MAX).step_by(4096) {
            let mut bytes = plain.clone();
            pad_to_block(&mut bytes, at, block);
            let end = at + bytes.len() as u64;
            assert_eq!(end, padded_end(at, plain.len() as u64, block));
            assert_eq!(bytes == plain, block == PAGE, "{at}: only large blocks are padded");
            assert!(block == PAGE || end.is_multiple_of(block), "{at}: ends at {end}");
            let len = plain.len() as u64 + SECTION_HEADER_LEN as u64 + block;
            assert!(bytes.len() as u64 <= len, "{at}: more than one block longer");
            complete_header(&mut bytes, HeaderParams { marker: true, ..PARAMS });
            let header = read(&bytes).unwrap();
            assert!(SingleLog.verify_bodies(Mode::Plain, &header, &bytes).is_ok());
            let changes = SingleLog.changes(&header, &bytes).unwrap();
            let changes = &changes.per_group()[0].changes[..];
            assert_eq!(*changes, *changes_of_ops(&ops));
        }
    }
}

/// Turns arbitrary bytes into a batch. Writes a section header for each `(at, kind, len)`, and
/// stores `lens` as the lengths of the sections and the bodies.
pub(super) fn with_sections(
    mut bytes: Vec<u8>,
    kinds: &[(usize, u16, u32)],
    lens: (u32, u32),
) -> (BatchHeader, Vec<u8>) {
    for &(at, kind, len) in kinds {
        if let Some(header) = bytes.get_mut(at..at + SECTION_HEADER_LEN) {
            header.fill(0);
            LE::write_u16(&mut header[..2], kind);
            LE::write_u32(&mut header[4..8], len);
        }
    }
    LE::write_u32(&mut bytes[8..12], lens.0);
    LE::write_u32(&mut bytes[12..16], lens.1);
    (BatchHeader::peek_any(&bytes).unwrap(), bytes)
}

proptest! {
    #[test]
    fn arbitrary_entries_round_trip(
        first in 0..u64::MAX - 100,
        runs in prop::collection::vec((any::<u64>(), 0..3u64, 0..40usize), 1..40),
    ) {
        let entries = runs.iter().enumerate().map(|(i, &(term, tag, len))| Entry {
            id: id(first + i as u64, term, tag),
            payload: Bytes::from(vec![u8::try_from(i).unwrap(); len]),
        });
        round_trip(&[Op::Entries(EntryList::Owned(entries.collect()))]);
    }

    #[test]
    fn arbitrary_sections_do_not_panic(
        bytes in prop::collection::vec(any::<u8>(), 40..600),
        kinds in prop::collection::vec((0..600usize, 0..12u16, 0..200u32), 0..6),
        lens in (0..700u32, 0..700u32),
    ) {
        let (header, bytes) = with_sections(bytes, &kinds, lens);
        let _ = SingleLog.verify_bodies(Mode::Plain, &header, &bytes);
        let _ = SingleLog.changes(&header, &bytes);
        let _ = SingleLog.state(&header, &bytes);
        let count = SingleLog.sections(&header, &bytes).count();
        prop_assert!(count <= bytes.len() / SECTION_HEADER_LEN + 1);
    }
}

#[test]
fn batches_are_equal_only_if_their_entries_are() {
    let batch = |payload: &'static str| Batch::new().append([Entry::new(1, 1, payload)]).clone();
    assert_eq!(batch("a"), batch("a"));
    assert_ne!(batch("a"), batch("b"));
}

/// A state with `count` equal slots.
fn with_slots(count: usize, class: Class, value: &[u8]) -> LogState {
    let slot = Slot { class, value: slot_value::SlotValue::copy_of(value) };
    let slots = (0..count as u64).map(|key| (key, slot.clone())).collect();
    LogState { slots, ..LogState::new(1) }
}

#[test]
fn a_new_value_of_the_same_length_changes_the_hard_state_only_in_a_promise_slot() {
    for count in [1, 2] {
        for class in [Class::Ordered, Class::Promise] {
            let old = with_slots(count, class, b"old");
            let new = with_slots(count, class, b"new");
            assert!(old.has_same_hard_state(&with_slots(count, class, b"old")));
            assert_eq!(old.has_same_hard_state(&new), class == Class::Ordered, "{count} slots");
        }
    }
}

#[test]
fn state_with_too_many_slots_or_nonzero_padding_is_malformed() {
    let error_of = |mut bytes: Vec<u8>| {
        complete_header(&mut bytes, PARAMS);
        SingleLog.verify_bodies(Mode::Plain, &read(&bytes).unwrap(), &bytes).err()
    };
    let encoded = |count| encode_state(&with_slots(count, Class::Ordered, b"value"));
    assert_eq!(error_of(encoded(META_SLOTS_MAX)), None);
    assert_eq!(error_of(encoded(META_SLOTS_MAX + 1)), Some(DecodeError::Malformed));
    // Without slots, State ends with their count and the padding.
    let mut padded = encoded(0);
    *padded.last_mut().unwrap() = 1;
    assert_eq!(error_of(padded), Some(DecodeError::Malformed));
}
