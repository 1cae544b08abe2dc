//! Tests when an end mark proves a clean end, and which changes invalidate that proof.

use std::ops::ControlFlow;

use super::*;
use crate::{
    batch::end_mark::END_TRAILER_LEN,
    segment::scan::test_segment::{CountingFile, TestSegment, with_groups},
};

/// Returns a recycled segment with two batches.
fn used(summed: bool) -> TestSegment {
    let mut tape = TestSegment::fresh();
    tape.fill_with_stale_bytes();
    for (index, len) in [(1, 100), (2, 700)] {
        tape.entry(index, len);
        tape.end_mark(summed);
    }
    tape
}

/// Returns the end of valid data and the matching row of the verdict table.
fn ended(tape: &TestSegment) -> (u64, Row) {
    let file = CountingFile::of(tape).file(tape.header);
    let (ending, _) = file.walk(None, false, |_| ControlFlow::Continue(())).expect("readable");
    assert_eq!(ending.verdict == Verdict::CleanEnd, ending.row == Some(Row::Zeros));
    (ending.valid_end, ending.row.expect("has a verdict"))
}

#[test]
fn the_end_of_a_used_file_is_clean_with_a_mark_alone() {
    for summed in [false, true] {
        let mut tape = used(summed);
        assert_eq!(ended(&tape), (tape.at, Row::Zeros), "checksum: {summed}");
        tape.zero(tape.at + BATCH_HEADER_LEN as u64, tape.at + END_TRAILER_LEN as u64);
        assert_eq!(ended(&tape), (tape.at, Row::Otherwise), "no mark");
    }
}

#[test]
fn each_changed_bit_of_the_tail_takes_the_proof_away() {
    for summed in [false, true] {
        let tape = used(summed);
        for at in tape.at..tape.at + END_TRAILER_LEN as u64 {
            let mut bad = used(summed);
            bad.flip(at);
            assert_eq!(ended(&bad), (tape.at, Row::Otherwise), "byte {}", at - tape.at);
        }
    }
}

#[test]
fn one_old_byte_that_changed_is_noticed_where_the_sum_is_known() {
    for (summed, row) in [(true, Row::Otherwise), (false, Row::Zeros)] {
        for at in [END_TRAILER_LEN as u64, 5000, 20_000, 40_000] {
            let mut tape = used(summed);
            tape.flip(tape.at + at);
            assert_eq!(ended(&tape), (tape.at, row), "checksum: {summed}, {at} past the end");
        }
    }
}

/// The first sector of an acknowledged batch still has the previous zero header and end mark.
#[test]
fn a_batch_whose_beginning_was_lost_shows_itself_by_what_is_behind_it() {
    for (summed, len) in [(false, 1500), (true, 1500), (true, 9000)] {
        let mut tape = used(summed);
        let (x, before) = (tape.at, tape.bytes.clone());
        tape.entry(3, len);
        tape.end_mark(summed);
        let sector = usize::try_from(x).expect("small") / 512 * 512;
        let next = sector + 512;
        tape.bytes[sector..next].copy_from_slice(&before[sector..next]);
        assert_eq!(ended(&tape), (x, Row::Otherwise), "checksum: {summed}, {len} bytes");
    }
}

#[test]
fn space_that_is_prepared_behind_the_end_changes_nothing() {
    for summed in [false, true] {
        let mut tape = used(summed);
        tape.bytes.resize(tape.bytes.len() + 16_384, 0);
        assert_eq!(ended(&tape), (tape.at, Row::Zeros), "checksum: {summed}");
    }
}

/// The end mark may occupy the last bytes of the file.
#[test]
fn the_last_mark_of_a_full_file_is_found() {
    for summed in [false, true] {
        let mut tape = used(summed);
        let x = tape.at;
        let before = tape.bytes.clone();
        let head_and_section = BATCH_HEADER_LEN as u64 + 16 + 32 + 8;
        let room = tape.bytes.len() as u64 - x - head_and_section - END_TRAILER_LEN as u64;
        tape.entry(3, usize::try_from(room).expect("small"));
        tape.end_mark(summed);
        assert_eq!(tape.at + END_TRAILER_LEN as u64, tape.bytes.len() as u64);
        assert_eq!(ended(&tape), (tape.at, Row::Zeros), "checksum: {summed}");
        // Only the batch's last sector reached the disk.
        let last = tape.bytes.len() - 512;
        tape.bytes[..last].copy_from_slice(&before[..last]);
        assert_eq!(ended(&tape), (x, Row::Otherwise), "checksum: {summed}");
    }
}

#[test]
fn the_feature_of_groups_changes_nothing() {
    with_groups(&[
        the_end_of_a_used_file_is_clean_with_a_mark_alone,
        each_changed_bit_of_the_tail_takes_the_proof_away,
        one_old_byte_that_changed_is_noticed_where_the_sum_is_known,
        a_batch_whose_beginning_was_lost_shows_itself_by_what_is_behind_it,
        space_that_is_prepared_behind_the_end_changes_nothing,
        the_last_mark_of_a_full_file_is_found,
    ]);
}
