//! Tests the multi-group codec with valid, corrupted and arbitrary input.

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;
use proptest::prelude::*;

use super::{
    GroupNumber, NewGroup, SharedState,
    changes::{GroupChange, GroupChanges, RewriteRecord, decode_changes},
    corruption::GroupCorruption,
    rows::{self, StateRow},
    seq_distance,
    summary::{self, MarkerSummary},
    write::{GroupOps, RewriteOp, encode_groups, encode_rewrite, relink},
};
use crate::{
    batch::lists::EntryList,
    batch::{
        BATCH_HEADER_LEN, BadBodies, BatchHeader, Class, DecodeError,
        Format::{Groups, SingleLog},
        GroupSections, HeaderParams, Op, PlainAppend, SECTION_HEADER_LEN, Section, Slot,
        change::{AppendedRun, changes_of_ops},
        complete_header,
        hard_state::GroupHardState,
        kind, pad_to_block,
        state::LogState,
        stored::{Lost, StoredEntries, StoredEntry, plain_checksum},
        tests::with_sections,
    },
    entry::{Entry, EntryId, INDEX_MAX},
    envelope::{Mode, PlainChecksum},
    error::{Error, Reason},
    hard_state::HardState,
};

const MAX: u64 = 1 << 20;
const PARAMS: HeaderParams =
    HeaderParams { salt: 77, offset: 8416, seq: 9, durable: 8, marker: false, digest: 0 };

/// Completes the header of the batch, asserts that it is valid, and returns it.
fn checked(bytes: &mut [u8]) -> BatchHeader {
    complete_header(bytes, PARAMS);
    let header = BatchHeader::peek(bytes, PARAMS.salt, PARAMS.offset).unwrap();
    assert!(header.is_crc_valid(bytes, PARAMS.salt, PARAMS.offset));
    assert_eq!((header.len(), bytes.len() % 8), (bytes.len(), 0));
    header
}

fn append(first: u64, payloads: &[&'static str]) -> Op<'static> {
    let entries = (first..).zip(payloads).map(|(index, payload)| Entry::new(index, 1, *payload));
    Op::Entries(EntryList::Owned(entries.collect()))
}

fn part<'a>(number: GroupNumber, ops: &'a [Op<'a>]) -> GroupOps<'a> {
    GroupOps { number, created: None, ops, is_destroyed: false }
}

#[test]
fn multi_group_batch_round_trips() {
    let created = Some(NewGroup { key: u64::MAX, first: 7 });
    let hard = HardState { term: 3, vote: Some(1), commit: 2 };
    let value = Bytes::from_static(b"value");
    let left = [Op::TruncateFrom(5), append(5, &["a", ""]), Op::HardState(hard)];
    let right =
        [append(7, &["b"]), Op::Meta { key: 1, class: Class::Promise, value: value.into() }];
    let parts = [
        part(4, &left),
        GroupOps { created, ..part(u32::MAX, &right) },
        GroupOps { is_destroyed: true, ..part(2, &[]) },
    ];
    let mut bytes = encode_groups(&parts, MAX, None).unwrap().into_vec();
    relink(&mut bytes, |number| if number == u32::MAX { 0 } else { number * 10 });
    let header = checked(&mut bytes);
    assert_eq!(Groups.verify_bodies(Mode::Plain, &header, &bytes), Ok(None));
    let change = |number, link, ops: &[Op<'_>]| GroupChange {
        number,
        link,
        changes: changes_of_ops(ops),
        ..GroupChange::default()
    };
    let expected = vec![
        change(4, 40, &left),
        GroupChange { created: created.map(Box::new), ..change(u32::MAX, 0, &right) },
        GroupChange { is_destroyed: true, ..change(2, 20, &[]) },
    ];
    assert_eq!(
        decode_without_locations(&header, &bytes),
        Ok(GroupChanges::Writes(expected.into()))
    );
    // The single-log decoder rejects the batch.
    assert_eq!(SingleLog.verify_bodies(Mode::Plain, &header, &bytes), Err(DecodeError::Malformed));
}

#[test]
fn group_0_is_encoded_like_a_single_log() {
    let ops = [append(1, &["x", "y"]), Op::AcknowledgeLoss];
    let mut multi = encode_groups(&[part(0, &ops)], MAX, None).unwrap().into_vec();
    let header = checked(&mut multi);
    let single = multi.clone();
    assert_eq!(SingleLog.verify_bodies(Mode::Plain, &header, &single), Ok(None));
    let decoded = SingleLog.changes(&header, &single).unwrap();
    assert_eq!(*decoded.per_group()[0].changes, *changes_of_ops(&ops));
    relink(&mut multi, |_| 5);
    let links = [BATCH_HEADER_LEN + 12, BATCH_HEADER_LEN + SECTION_HEADER_LEN + 32 + 16 + 12];
    let differ: Vec<usize> = (0..multi.len()).filter(|&i| multi[i] != single[i]).collect();
    assert_eq!(differ, links);
}

#[test]
fn verification_returns_a_plain_append_in_decoded_form() {
    let ops = [append(3, &["abc", "d"])];
    let mut bytes = encode_groups(&[part(6, &ops)], MAX, None).unwrap().into_vec();
    relink(&mut bytes, |_| seq_distance(u64::MAX, 1));
    let header = checked(&mut bytes);
    let run = AppendedRun::new(EntryId::new(3, 1), 2, 4);
    assert_eq!(
        Groups.verify_bodies(Mode::Plain, &header, &bytes),
        Ok(Some(PlainAppend { number: 6, link: u32::MAX, run }))
    );
    let body = header.metadata_len();
    bytes[body] ^= 1;
    let BadBodies { payloads: bad, slots } =
        Groups.bad_bodies(Mode::Plain, &header, &bytes).unwrap();
    assert!(matches!(bad[..], [bad] if (bad.number, bad.id.index) == (6, 3)), "{bad:?}");
    assert!(slots.is_empty());
    assert_eq!(Groups.verify_bodies(Mode::Plain, &header, &bytes), Err(DecodeError::BodyChecksum));
    assert!(matches!(
        encode_groups(&[part(6, &ops)], 90, None),
        Err(Error::TooLarge { max: 90, .. })
    ));
}

/// Returns a checksum that differs for each index.
fn checksum(mode: Mode, index: u64) -> PlainChecksum {
    PlainChecksum::from_slice(&index.to_le_bytes().repeat(2)[..mode.checksum_len()])
}

fn stored(mode: Mode, entries: &[Entry]) -> StoredEntries {
    let mut stored = StoredEntries::new(mode);
    for entry in entries {
        stored.push(StoredEntry { entry: entry.clone(), checksum: checksum(mode, entry.index()) });
    }
    stored
}

#[test]
fn plaintext_checksums_round_trip_and_are_valid_only_in_their_own_mode() {
    let entries = [Entry::new(4, 1, "four"), Entry::new(5, 1, ""), Entry::new(6, 2, "six")];
    for mode in [Mode::Compressed, Mode::Encrypted] {
        let (all, one) = (stored(mode, &entries), stored(mode, &entries[..1]));
        let lost = Lost { mode, checksum: Some(checksum(mode, 4)) };
        let batches = [
            (encode_groups(&[part(3, &[Op::Stored(Box::new(all.clone()))])], MAX, None), 4..7),
            (encode_groups(&[part(3, &[Op::Stored(Box::new(one.clone()))])], MAX, None), 4..5),
            (encode_groups(&[part(3, &[Op::StoredRefill(Box::new(one))])], MAX, None), 4..5),
            (encode_rewrite(&[RewriteOp::Entries(3, &all, &[])], MAX, None), 4..7),
            (encode_rewrite(&[RewriteOp::Lost(3, entries[0].id, lost)], MAX, None), 4..5),
        ];
        for (batch, indexes) in batches {
            let mut bytes = batch.unwrap().into_vec();
            let header = checked(&mut bytes);
            let found = GroupSections::of(&header, &bytes).flat_map(|s| match s.unwrap().body {
                Section::Entries(run) | Section::Rewrite(run) => {
                    (0..run.count).map(|i| run.checksum(i)).collect()
                }
                Section::Refill { checksum, .. } => vec![checksum],
                Section::RewriteLost(_, lost) => Vec::from_iter(lost.checksum),
                other => panic!("{other:?}"),
            });
            assert!(found.eq(indexes.map(|index| checksum(mode, index))), "{mode}");
            for reader in [Mode::Plain, Mode::Compressed, Mode::Encrypted] {
                let error = Groups.verify_bodies(reader, &header, &bytes).err();
                assert_eq!(error, (reader != mode).then_some(DecodeError::Malformed));
                assert_eq!(Groups.is_decodable(reader, &bytes), reader == mode);
            }
        }
    }
}

#[test]
fn rewritten_and_lost_entries_round_trip() {
    let entries = [Entry::new(4, 1, "four"), Entry::new(5, 1, "five"), Entry::new(6, 2, "six")];
    let lost = EntryId { index: INDEX_MAX, term: u64::MAX, tag: u64::MAX };
    let (all, first) = (stored(Mode::Plain, &entries), stored(Mode::Plain, &entries[..1]));
    let [known, unknown] =
        [Some(plain_checksum(0, &[])), None].map(|checksum| Lost { mode: Mode::Plain, checksum });
    let items = [
        RewriteOp::Entries(3, &all, &[]),
        RewriteOp::Lost(3, lost, known),
        RewriteOp::Lost(9, lost, unknown),
        RewriteOp::Entries(9, &first, &[]),
    ];
    let mut bytes = encode_rewrite(&items, MAX, None).unwrap().into_vec();
    let header = checked(&mut bytes);
    assert_eq!(
        Groups.verify_bodies(Mode::Plain, &header, &bytes),
        Ok(None),
        "nothing was appended"
    );
    let run = |index, term, count, bytes| AppendedRun::new(EntryId::new(index, term), count, bytes);
    let expected = vec![
        RewriteRecord::Entries(3, run(4, 1, 2, 8)),
        RewriteRecord::Entries(3, run(6, 2, 1, 3)),
        RewriteRecord::Lost(3, lost, known),
        RewriteRecord::Lost(9, lost, unknown),
        RewriteRecord::Entries(9, run(4, 1, 1, 4)),
    ];
    assert_eq!(decode_changes(&header, &bytes), Ok(GroupChanges::Rewritten(expected)));
    let payloads =
        GroupSections::of(&header, &bytes).filter_map(|decoded| match decoded.unwrap().body {
            Section::Rewrite(run) => Some(bytes[run.payload(run.count - 1).0].to_vec()),
            _ => None,
        });
    assert_eq!(payloads.collect::<Vec<_>>(), [&b"five"[..], b"six", b"four"]);
}

fn state(number: GroupNumber, slots: usize) -> LogState {
    let slot = |class| Slot { class, value: Bytes::from(vec![1; 4096]).into() };
    let slots = (0..slots as u64).map(|key| match key % 2 {
        0 => (key, slot(Class::Promise)),
        _ => (key, slot(Class::Ordered)),
    });
    let term = u64::from(number);
    LogState {
        slots: slots.collect(),
        hard_state: HardState { term, vote: Some(term), commit: 0 },
        ..LogState::new(term)
    }
}

#[test]
fn state_rows_round_trip_in_batches_of_bounded_length() {
    let states: Vec<LogState> = (0..2000).map(|number| state(number, 0)).collect();
    let with_slots = [state(2000, 16), state(2001, 16)];
    let all: Vec<StateRow<&LogState>> = (0..)
        .zip(states.iter().chain(&with_slots))
        .map(|(number, state)| {
            let reason = Reason::Entries;
            let corruption = GroupCorruption { segment: u64::MAX, offset: u32::MAX.into(), reason };
            let corruption = (number % 3 == 0).then_some(corruption);
            StateRow { number, key: !u64::from(number), last_write_seq: 3, corruption, state }
        })
        .collect();
    let shared = SharedState { next_group: u32::MAX, oldest_segment: u64::MAX };
    let mut batches: Vec<_> = rows::encode(all.iter().cloned(), shared).collect();
    assert!(batches.iter().all(|batch| batch.len() < 192 << 10), "a State batch is too long");
    assert!(batches.len() <= 100, "{} batches", batches.len());
    let (mut found, mut shared_states) = (Vec::new(), Vec::new());
    for bytes in &mut batches {
        let header = checked(bytes);
        assert_eq!(Groups.verify_bodies(Mode::Plain, &header, bytes), Ok(None));
        assert_eq!(
            decode_changes(&header, bytes),
            Err(DecodeError::Malformed),
            "State is rejected"
        );
        let rows::DecodedState { rows, shared } = Groups.state(&header, bytes).unwrap();
        found.extend(rows);
        shared_states.extend(shared);
    }
    assert_eq!(shared_states, [shared]);
    let owned = |row: StateRow<&LogState>| StateRow {
        number: row.number,
        key: row.key,
        last_write_seq: row.last_write_seq,
        corruption: row.corruption,
        state: row.state.clone(),
    };
    assert_eq!(found, all.into_iter().map(owned).collect::<Vec<_>>());
    assert_eq!(rows::encode([], shared).count(), 0);
}

fn summary_of(since: Option<u64>, states: &[(GroupNumber, LogState)]) -> MarkerSummary<&LogState> {
    MarkerSummary {
        since,
        shared: SharedState { next_group: 12, oldest_segment: 3 },
        writers: vec![(0, 0), (7, 1), (9, u32::MAX)],
        created: vec![(9, NewGroup { key: 1, first: u64::MAX })],
        destroyed: vec![2, 3],
        hard_states: states.iter().map(|(number, state)| (*number, state)).collect(),
    }
}

#[test]
fn marker_round_trips_writers_and_hard_states() {
    let states = [(7, state(7, 3)), (9, state(9, 0))];
    for since in [None, Some(0), Some(u64::MAX)] {
        let marker = summary_of(since, &states);
        let mut bytes = summary::encode(&marker);
        let header = checked(&mut bytes);
        assert_eq!(Groups.verify_bodies(Mode::Plain, &header, &bytes), Ok(None));
        let hard_states =
            marker.hard_states.iter().map(|(number, state)| (*number, GroupHardState::of(state)));
        let expected = MarkerSummary {
            hard_states: hard_states.collect(),
            since,
            shared: marker.shared,
            writers: marker.writers.clone(),
            created: marker.created.clone(),
            destroyed: marker.destroyed.clone(),
        };
        assert_eq!(summary::decode(&header, &bytes), Ok(expected));
        // Padding the marker to a block boundary does not change its contents.
        let before = summary::decode(&header, &bytes);
        pad_to_block(&mut bytes, 8192, 64 << 10);
        let header = checked(&mut bytes);
        assert_eq!(summary::decode(&header, &bytes), before);
    }
}

#[test]
fn no_marker_creates_or_destroys_group_0() {
    let marker = summary_of(Some(1), &[]);
    let created = NewGroup { key: 1, first: 1 };
    for (wrong, created) in [(false, vec![(9, created)]), (true, vec![(0, created)])] {
        let mut bytes = summary::encode(&MarkerSummary { created, ..marker.clone() });
        let header = checked(&mut bytes);
        assert_eq!(summary::decode(&header, &bytes).is_err(), wrong);
    }
    let mut bytes = summary::encode(&MarkerSummary { destroyed: vec![0], ..marker });
    let header = checked(&mut bytes);
    assert_eq!(summary::decode(&header, &bytes), Err(DecodeError::Malformed));
}

/// Decodes a batch, and checks and removes the locations of its lone entries, which ops do not have.
fn decode_without_locations(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<GroupChanges, DecodeError> {
    let mut decoded = decode_changes(header, bytes)?;
    let GroupChanges::Writes(groups) = &mut decoded else { return Ok(decoded) };
    for change in groups.iter_mut().flat_map(|group| group.changes.iter_mut()) {
        if let crate::batch::change::Change::Entries(run) = change
            && let Some(lone) = run.lone.take()
        {
            let payload = &bytes[lone.plain()];
            assert_eq!((payload.len() as u64, crc32fast::hash(payload)), (run.bytes, lone.crc));
        }
    }
    Ok(decoded)
}

/// Overwrites the `u32` at offset `at`, recomputes the header CRC, and decodes the batch.
fn decode_modified(bytes: &[u8], at: usize, value: u32) -> Result<GroupChanges, DecodeError> {
    let mut bytes = bytes.to_vec();
    LE::write_u32(&mut bytes[at..at + 4], value);
    let header = checked(&mut bytes);
    decode_changes(&header, &bytes)
}

#[test]
fn invalid_section_combinations_are_malformed() {
    let ops = [append(1, &["x"]), Op::TruncateFrom(1)];
    let created = Some(NewGroup { key: 1, first: 1 });
    let parts = [GroupOps { created, ..part(4, &ops) }, part(5, &ops)];
    let bytes = encode_groups(&parts, MAX, None).unwrap().into_vec();
    // The offsets of group 4's Create, Entries and TruncateFrom, then of group 5's first section.
    let create = BATCH_HEADER_LEN;
    let entries = create + SECTION_HEADER_LEN + 16;
    let truncate = entries + SECTION_HEADER_LEN + 40;
    let fifth = truncate + SECTION_HEADER_LEN + 8;
    assert!(decode_modified(&bytes, truncate + 8, 4).is_ok(), "the original value");
    let malformed = Err(DecodeError::Malformed);
    assert_eq!(decode_modified(&bytes, entries + 8, 6), malformed, "group 4 in two places");
    assert_eq!(decode_modified(&bytes, truncate + 12, 1), malformed, "two links of one group");
    assert_eq!(decode_modified(&bytes, create + 8, 5), malformed, "group 5 in two places");
    assert_eq!(
        decode_modified(&bytes, entries, kind::REWRITE.into()),
        malformed,
        "rewrite mixed with changes"
    );
    assert_eq!(decode_modified(&bytes, fifth, kind::STATE.into()), malformed, "a malformed State");
    assert_eq!(decode_modified(&bytes, fifth, 0x7fff), malformed, "an unknown kind");
    assert_eq!(decode_modified(&bytes, create + 4, 15), malformed, "truncated content");
    let last = [GroupOps { is_destroyed: true, ..part(4, &[]) }, part(4, &ops)];
    let mut bytes = encode_groups(&last, MAX, None).unwrap().into_vec();
    let header = checked(&mut bytes);
    assert_eq!(decode_changes(&header, &bytes), malformed, "changed after it was destroyed");
}

proptest! {
    #[test]
    fn arbitrary_group_ops_round_trip(
        parts in prop::collection::btree_map(
            1..=u32::MAX,
            (any::<u32>(), any::<bool>(), prop::collection::vec((0..40usize, 0..3u64), 1..5)),
            1..12,
        ),
    ) {
        let ops: Vec<Vec<Op<'static>>> = parts.values().map(|(_, _, runs)| {
            let run = |&(len, term): &(usize, u64)| {
                let payload = Bytes::from(vec![7; len]);
                Op::Entries(EntryList::from(vec![Entry::new(len as u64, term, payload)]))
            };
            runs.iter().map(run).collect()
        }).collect();
        let both = || parts.iter().zip(&ops);
        let group_ops: Vec<GroupOps<'_>> = both().map(|((&number, (_, is_destroyed, _)), ops)| {
            GroupOps { is_destroyed: *is_destroyed, ..part(number, ops) }
        }).collect();
        let mut bytes = encode_groups(&group_ops, MAX, None).unwrap().into_vec();
        relink(&mut bytes, |number| parts[&number].0);
        let header = checked(&mut bytes);
        prop_assert!(Groups.verify_bodies(Mode::Plain, &header, &bytes).is_ok());
        let expected = both().map(|((&number, (link, is_destroyed, _)), ops)| GroupChange {
            number,
            link: *link,
            created: None,
            changes: changes_of_ops(ops),
            is_destroyed: *is_destroyed,
        });
        let decoded = decode_without_locations(&header, &bytes).unwrap();
        prop_assert_eq!(decoded.per_group(), expected.collect::<Vec<_>>());
        let is_inline = matches!(decoded, GroupChanges::Writes(groups) if !groups.spilled());
        prop_assert_eq!(is_inline, parts.len() == 1);
    }

    #[test]
    fn arbitrary_sections_do_not_panic(
        bytes in prop::collection::vec(any::<u8>(), 40..600),
        kinds in prop::collection::vec((0..600usize, 0..17u16, 0..200u32), 0..6),
        lens in (0..700u32, 0..700u32),
    ) {
        let (header, bytes) = with_sections(bytes, &kinds, lens);
        let _ = Groups.verify_bodies(Mode::Plain, &header, &bytes);
        let _ = decode_changes(&header, &bytes);
        let _ = Groups.state(&header, &bytes);
        let _ = summary::decode(&header, &bytes);
        let count = GroupSections::of(&header, &bytes).count();
        prop_assert!(count <= bytes.len() / SECTION_HEADER_LEN + 1);
    }
}
