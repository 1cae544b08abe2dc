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
fn recycled() -> TestSegment {
    let mut segment = TestSegment::fresh();
    segment.fill_with_stale_bytes();
    for (index, len) in [(1, 100), (2, 700)] {
        segment.entry(index, len);
        segment.end_mark();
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
    let mut segment = recycled();
    assert_eq!(walk_end(&segment), (segment.at, Row::Zeros));
    segment.zero(segment.at + BATCH_HEADER_LEN as u64, segment.at + END_TRAILER_LEN as u64);
    assert_eq!(walk_end(&segment), (segment.at, Row::Otherwise), "no mark");
}

#[test]
fn corrupt_zero_header_or_end_mark_makes_the_end_unproven() {
    let segment = recycled();
    for at in segment.at..segment.at + END_TRAILER_LEN as u64 {
        let mut bad = recycled();
        bad.flip(at);
        assert_eq!(walk_end(&bad), (segment.at, Row::Otherwise), "byte {}", at - segment.at);
    }
}

#[test]
fn changed_byte_after_the_end_mark_matters_only_in_its_page() {
    let end = recycled().at;
    let page_end = untouched_from(end);
    let in_page = [end + END_TRAILER_LEN as u64, page_end - 1].map(|at| (at, Row::Otherwise));
    let later = [page_end, 40_000].map(|at| (at, Row::Zeros));
    for (at, row) in in_page.into_iter().chain(later) {
        let mut segment = recycled();
        segment.flip(at);
        assert_eq!(walk_end(&segment), (end, row), "byte {at}");
    }
}

/// The first sector or page of an acknowledged batch still has the previous zero header and end mark.
#[test]
fn batch_with_a_lost_first_sector_or_page_is_detected_from_the_rest_of_it() {
    let lens = |unit| (0..3600).step_by(8).chain([5000, 9000]).map(move |len| (unit, len));
    for (unit, len) in lens(512).chain(lens(4096)) {
        let mut segment = recycled();
        let (valid_end, before) = (segment.at, segment.bytes.clone());
        segment.entry(3, len);
        segment.end_mark();
        let start = usize::try_from(valid_end).expect("small") / unit * unit;
        let lost = start..start + unit;
        // `docs/durability.md` lists a batch that is lost entirely.
        if segment.at > lost.end as u64 {
            segment.bytes[lost.clone()].copy_from_slice(&before[lost]);
            assert_eq!(walk_end(&segment), (valid_end, Row::Otherwise), "{unit} of {len} bytes");
        }
    }
}

#[test]
fn preallocating_more_space_keeps_the_end_clean() {
    let mut segment = recycled();
    segment.bytes.resize(segment.bytes.len() + 16_384, 0);
    assert_eq!(walk_end(&segment), (segment.at, Row::Zeros));
}

/// The end mark may occupy the last bytes of the file.
#[test]
fn end_mark_at_the_end_of_a_full_file_is_found() {
    let mut segment = recycled();
    let valid_end = segment.at;
    let before = segment.bytes.clone();
    let overhead = BATCH_HEADER_LEN as u64 + 16 + 32 + 8;
    let payload_len = segment.bytes.len() as u64 - valid_end - overhead - END_TRAILER_LEN as u64;
    segment.entry(3, usize::try_from(payload_len).expect("small"));
    segment.end_mark();
    assert_eq!(segment.at + END_TRAILER_LEN as u64, segment.bytes.len() as u64);
    assert_eq!(walk_end(&segment), (segment.at, Row::Zeros));
    // Only the batch's last sector reached the disk.
    let last = segment.bytes.len() - 512;
    segment.bytes[..last].copy_from_slice(&before[..last]);
    assert_eq!(walk_end(&segment), (valid_end, Row::Otherwise));
}

#[test]
fn multi_group_format_behaves_the_same() {
    with_groups(&[
        recycled_file_ends_cleanly_only_with_an_end_mark,
        corrupt_zero_header_or_end_mark_makes_the_end_unproven,
        changed_byte_after_the_end_mark_matters_only_in_its_page,
        batch_with_a_lost_first_sector_or_page_is_detected_from_the_rest_of_it,
        preallocating_more_space_keeps_the_end_clean,
        end_mark_at_the_end_of_a_full_file_is_found,
    ]);
}
