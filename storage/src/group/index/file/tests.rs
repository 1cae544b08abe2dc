use proptest::prelude::*;

use super::*;
use crate::{batch::lone::LoneEntry, group::index::rewritten::RewrittenRun};

const SEGMENT: SegmentIdentity =
    SegmentIdentity { log_id: LogId([7; 16]), id: 1, salt: 2, end: 3, last_seq: 4 };

/// Builds group indexes with the given numbers of rows, runs and refills.
fn group_indexes(groups: &[(u32, [u8; 3], bool)]) -> Vec<(GroupNumber, SegmentIndex)> {
    let index = |&(number, [rows, runs, refills], is_truncated): &(u32, [u8; 3], bool)| {
        let lone = |i: u8| Some(LoneEntry { position: u32::from(i % 3).try_into().ok()?, crc: 9 });
        let row = |i: u8| IndexRow {
            first: i.into(),
            offset: 9000 + u32::from(i),
            bytes: 5,
            lone: lone(i),
        };
        let run = |i: u8| TermRun { first: i.into(), term: number.into(), tag: 0 };
        let index = SegmentIndex {
            rows: (0..rows).map(row).collect(),
            runs: (0..runs).map(run).collect(),
            next: 300,
            lowest_truncation: is_truncated.then_some(number.into()),
            refills: (0..refills).map(|i| (i.into(), 77)).collect(),
            rewritten: (0..refills)
                .map(|i| v2::decode_rewritten_run(&[i / 2 + 1; 40]))
                .map(with_one_entry)
                .collect(),
        };
        (number, index)
    };
    groups.iter().map(index).collect()
}

fn with_one_entry(rewritten_run: RewrittenRun) -> RewrittenRun {
    RewrittenRun { next: rewritten_run.first.index + 1, ..rewritten_run }
}

fn bytes_of(groups: &[(GroupNumber, SegmentIndex)]) -> Vec<u8> {
    IndexContents::of(Format::Groups, groups.to_vec()).encode(&SEGMENT)
}

/// The decoded index of each group, or `None` if its rows are invalid.
type DecodedGroups = Vec<(GroupNumber, Option<SegmentIndex>)>;

pub(crate) fn decode(bytes: &[u8]) -> Option<(SegmentIdentity, DecodedGroups)> {
    let len = bytes.len() as u64;
    let found = IndexFile::decode(&bytes[..prefix_len(bytes, len)?], len)?;
    let with_rows = |GroupListing { number, index, rows }| {
        (number, rows.read_from_file(bytes).map(|rows| SegmentIndex { rows, ..index }))
    };
    Some((found.identity, found.groups.into_iter().map(with_rows).collect()))
}

#[test]
fn rows_that_fill_several_chunks_are_read_back() {
    let shapes: Vec<_> = (0..300).map(|number| (number, [100, 1, 0], false)).collect();
    let groups = group_indexes(&shapes);
    let bytes = bytes_of(&groups);
    assert!(bytes.len() > 200_000);
    let expected = groups.into_iter().map(|(number, index)| (number, Some(index))).collect();
    assert_eq!(decode(&bytes), Some((SEGMENT, expected)));
}

#[test]
fn the_identity_of_an_encoded_file_can_be_replaced() {
    let groups = group_indexes(&[(0, [3, 1, 0], false), (5, [2, 2, 1], true)]);
    let mut bytes = bytes_of(&groups);
    let before = decode(&bytes).unwrap();
    set_identity(&mut bytes, &SEGMENT.damaged()).unwrap();
    assert_eq!(decode(&bytes), Some((SEGMENT.damaged(), before.1)));
    bytes[100] ^= 1;
    assert_eq!(set_identity(&mut bytes, &SEGMENT), None);
}

#[test]
fn the_rows_of_a_single_log_are_verified_again_when_they_are_loaded() {
    let (_, mut index) = group_indexes(&[(0, [3, 1, 0], true)]).remove(0);
    index.rows.iter_mut().for_each(|row| row.lone = None);
    let mut bytes = v1::encode(&SEGMENT, &index);
    let rows = IndexFile::decode(&bytes, bytes.len() as u64).unwrap().groups[0].rows;
    // The damage flag may be set between the open and the first use of the rows.
    set_identity(&mut bytes, &SEGMENT.damaged()).unwrap();
    assert_eq!(bytes, v1::encode(&SEGMENT.damaged(), &index));
    assert_eq!(rows.read_from_file(&bytes), Some(index.rows));
    for at in v1::FIXED_LEN..v1::FIXED_LEN + 3 * ROW_LEN {
        let mut corrupted = bytes.clone();
        corrupted[at] ^= 1;
        assert_eq!(rows.read_from_file(&corrupted), None, "byte {at}");
    }
}

#[test]
fn corrupt_rows_of_one_group_do_not_affect_other_groups() {
    let groups =
        group_indexes(&[(0, [3, 1, 0], false), (5, [2, 2, 1], true), (9, [1, 1, 0], false)]);
    let good = bytes_of(&groups);
    let prefix = prefix_len(&good, good.len() as u64).unwrap();
    for at in 0..good.len() {
        let mut corrupted = good.clone();
        corrupted[at] ^= 1;
        let found = decode(&corrupted);
        assert_eq!(found.is_none(), at < prefix, "byte {at}");
        let lost = found.iter().flat_map(|(_, groups)| groups).filter(|group| group.1.is_none());
        assert_eq!(lost.count(), usize::from(at >= prefix), "byte {at}");
    }
    for len in 0..good.len() {
        assert_eq!(decode(&good[..len]), None, "truncated to {len}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(hardlog_effort::budget(48, 256)))]

    #[test]
    fn arbitrary_groups_round_trip(
        groups in prop::collection::btree_map(any::<u32>(), any::<([u8; 3], bool)>(), 0..9),
    ) {
        let flatten = |(number, (counts, is_truncated))| (number, counts, is_truncated);
        let groups: Vec<_> = groups.into_iter().map(flatten).collect();
        let groups = group_indexes(&groups);
        let wanted = groups.iter().map(|(n, index)| (*n, Some(index.clone()))).collect();
        prop_assert_eq!(decode(&bytes_of(&groups)), Some((SEGMENT, wanted)));
    }

    #[test]
    fn arbitrary_bytes_with_a_valid_checksum_do_not_panic(
        words in prop::collection::vec(prop_oneof![Just(0), 0..4u32, any::<u32>()], 0..80),
        version in 2..=3u8,
    ) {
        let mut bytes = bytes_of(&[]);
        bytes.truncate(v2::FIXED_LEN);
        bytes[VERSION.start] = version;
        LE::write_u32(&mut bytes[12..16], u32::try_from(words.len() / 20).unwrap());
        u32s(&mut bytes, &words);
        let prefix = bytes.len() as u64 + 4;
        LE::write_u64(&mut bytes[72..80], prefix);
        let crc = crc32fast::hash(&bytes);
        u32s(&mut bytes, &[crc]);
        let _ = decode(&bytes);
    }
}

#[test]
fn the_rows_of_a_large_packed_segment_may_exceed_the_limit_of_the_prefix() {
    let identity =
        SegmentIdentity { log_id: LogId::default(), id: 1, salt: 2, end: 3, last_seq: 4 };
    let mut start =
        IndexContents::of(Format::Groups, vec![(0, SegmentIndex::default())]).encode(&identity);
    assert_eq!(prefix_len(&start, 2 * PREFIX_MAX), Some(start.len()));
    assert_eq!(prefix_len(&start, FILE_MAX + 1), None);
    LE::write_u64(&mut start[v2::PREFIX_LEN], PREFIX_MAX + 1);
    assert_eq!(prefix_len(&start, 2 * PREFIX_MAX), None);
}
