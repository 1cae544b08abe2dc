//! Tests when an end mark proves a clean end, and which changes invalidate that proof.

use std::ops::ControlFlow;

use super::*;
use crate::{
    batch::end_mark::END_TRAILER_LEN,
    segment::{
        scan::test_segment::{CountingFile, TestSegment, with_groups},
        walk::WalkChecks,
    },
};

/// Returns a recycled segment with two batches.
fn recycled(checksum: bool) -> TestSegment {
    let mut segment = TestSegment::fresh();
    segment.fill_with_stale_bytes();
    for (index, len) in [(1, 100), (2, 700)] {
        segment.entry(index, len);
        segment.end_mark(checksum);
    }
    segment
}

/// Returns the end of valid data and the matching row of the verdict table.
fn walk_end(segment: &TestSegment) -> (u64, Row) {
    let file = CountingFile::of(segment).file(segment.header);
    let (end, _) =
        file.walk(None, WalkChecks::Basic, |_| ControlFlow::Continue(())).expect("readable");
    assert_eq!(end.verdict == Verdict::CleanEnd, end.row == Some(Row::Zeros));
    (end.valid_end, end.row.expect("has a verdict"))
}

#[test]
fn recycled_file_ends_cleanly_only_with_an_end_mark() {
    for checksum in [false, true] {
        let mut segment = recycled(checksum);
        assert_eq!(walk_end(&segment), (segment.at, Row::Zeros), "checksum: {checksum}");
        segment.zero(segment.at + BATCH_HEADER_LEN as u64, segment.at + END_TRAILER_LEN as u64);
        assert_eq!(walk_end(&segment), (segment.at, Row::Otherwise), "no mark");
    }
}

#[test]
fn corrupt_zero_header_or_end_mark_makes_the_end_unproven() {
    for checksum in [false, true] {
        let segment = recycled(checksum);
        for at in segment.at..segment.at + END_TRAILER_LEN as u64 {
            let mut bad = recycled(checksum);
            bad.flip(at);
            assert_eq!(walk_end(&bad), (segment.at, Row::Otherwise), "byte {}", at - segment.at);
        }
    }
}

#[test]
fn changed_stale_byte_is_detected_if_the_mark_has_a_checksum() {
    for (checksum, row) in [(true, Row::Otherwise), (false, Row::Zeros)] {
        for at in [END_TRAILER_LEN as u64, 5000, 20_000, 40_000] {
            let mut segment = recycled(checksum);
            segment.flip(segment.at + at);
            assert_eq!(
                walk_end(&segment),
                (segment.at, row),
                "checksum: {checksum}, {at} past the end"
            );
        }
    }
}

/// The first sector of an acknowledged batch still has the previous zero header and end mark.
#[test]
fn batch_with_a_lost_first_sector_is_detected_from_its_other_sectors() {
    for (checksum, len) in [(false, 1500), (true, 1500), (true, 9000)] {
        let mut segment = recycled(checksum);
        let (valid_end, before) = (segment.at, segment.bytes.clone());
        segment.entry(3, len);
        segment.end_mark(checksum);
        let sector = usize::try_from(valid_end).expect("small") / 512 * 512;
        let next = sector + 512;
        segment.bytes[sector..next].copy_from_slice(&before[sector..next]);
        assert_eq!(
            walk_end(&segment),
            (valid_end, Row::Otherwise),
            "checksum: {checksum}, {len} bytes"
        );
    }
}

#[test]
fn preallocating_more_space_keeps_the_end_clean() {
    for checksum in [false, true] {
        let mut segment = recycled(checksum);
        segment.bytes.resize(segment.bytes.len() + 16_384, 0);
        assert_eq!(walk_end(&segment), (segment.at, Row::Zeros), "checksum: {checksum}");
    }
}

/// The end mark may occupy the last bytes of the file.
#[test]
fn end_mark_at_the_end_of_a_full_file_is_found() {
    for checksum in [false, true] {
        let mut segment = recycled(checksum);
        let valid_end = segment.at;
        let before = segment.bytes.clone();
        let overhead = BATCH_HEADER_LEN as u64 + 16 + 32 + 8;
        let payload_len =
            segment.bytes.len() as u64 - valid_end - overhead - END_TRAILER_LEN as u64;
        segment.entry(3, usize::try_from(payload_len).expect("small"));
        segment.end_mark(checksum);
        assert_eq!(segment.at + END_TRAILER_LEN as u64, segment.bytes.len() as u64);
        assert_eq!(walk_end(&segment), (segment.at, Row::Zeros), "checksum: {checksum}");
        // Only the batch's last sector reached the disk.
        let last = segment.bytes.len() - 512;
        segment.bytes[..last].copy_from_slice(&before[..last]);
        assert_eq!(walk_end(&segment), (valid_end, Row::Otherwise), "checksum: {checksum}");
    }
}

#[test]
fn multi_group_format_behaves_the_same() {
    with_groups(&[
        recycled_file_ends_cleanly_only_with_an_end_mark,
        corrupt_zero_header_or_end_mark_makes_the_end_unproven,
        changed_stale_byte_is_detected_if_the_mark_has_a_checksum,
        batch_with_a_lost_first_sector_is_detected_from_its_other_sectors,
        preallocating_more_space_keeps_the_end_clean,
        end_mark_at_the_end_of_a_full_file_is_found,
    ]);
}
