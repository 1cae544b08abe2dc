//! Tests the scan and the header search on segments built in memory.

use std::{ops::ControlFlow, sync::atomic::Ordering};

use super::{
    test_segment::{CountingFile, TestSegment, with_groups},
    *,
};
use crate::{
    batch::{MAGIC, Op, state::LogState},
    entry::Entry,
    hard_state::HardState,
    segment::header::BATCHES_OFFSET,
};

/// Returns the offsets of the batches that the scan yields, and where it stops.
fn walk(tape: &TestSegment) -> (Vec<u64>, ScanEnd) {
    let image = CountingFile::of(tape);
    let mut scan = Scan::new(&image, tape.read_context(), BATCHES_OFFSET, 0);
    let mut offsets = Vec::new();
    loop {
        match scan.next().expect("readable").0 {
            ScanStep::Batch(at) => offsets.push(at.offset),
            ScanStep::BadBody(at) => panic!("bad body at {:#x}", at.offset),
            ScanStep::Stop(stop) => return (offsets, stop),
        }
    }
}

fn found(tape: &TestSegment, from: u64, seq: u64) -> Vec<u64> {
    let image = CountingFile::of(tape);
    let mut offsets = Vec::new();
    search(&image, tape.read_context(), from, seq, |found| {
        let SearchHit::Batch(at, bytes) = found else { panic!("no end marks here") };
        assert_eq!(bytes.len(), at.header.len());
        offsets.push(at.offset);
        ControlFlow::Continue(())
    })
    .expect("readable");
    offsets
}

/// Fills a segment with batches of varying size and occasional markers. Also returns their offsets.
fn full(len: usize) -> (TestSegment, Vec<u64>) {
    let mut tape = TestSegment::new(len, LogState::new(1), 0);
    let mut offsets = vec![BATCHES_OFFSET, tape.initial_offsets.1];
    for index in 1.. {
        let size = usize::try_from(index * index * 37 % 3001).expect("small");
        if tape.at + size as u64 + 9000 > len as u64 {
            break;
        }
        offsets.push(tape.entry(index, size));
        if index % 7 == 0 {
            offsets.push(tape.marker());
        }
    }
    (tape, offsets)
}

#[test]
fn the_scan_yields_every_batch_and_marker_in_order_and_stops_at_the_zero_head() {
    let (tape, offsets) = full(1 << 20);
    assert!(offsets.len() > 500);
    let (seen, stop) = walk(&tape);
    assert_eq!(seen, offsets);
    assert_eq!(stop, ScanEnd { offset: tape.at, at_end: false, zero_header: true });
}

#[test]
fn a_file_that_ends_with_its_last_batch_ends_there() {
    let (mut tape, offsets) = full(64 << 10);
    tape.bytes.truncate(usize::try_from(tape.at).expect("small"));
    let (seen, stop) = walk(&tape);
    assert_eq!(seen, offsets);
    assert_eq!((stop.offset, stop.at_end), (tape.at, true));
    // Fewer than 40 zeros at the end of the file count as a zero header.
    tape.bytes.resize(tape.bytes.len() + 16, 0);
    assert!(walk(&tape).1.zero_header);
}

#[test]
fn the_scan_stops_where_the_sequence_does_not_fit() {
    let mut tape = TestSegment::fresh();
    tape.entry(1, 10);
    let x = tape.at;
    tape.seq += 1;
    tape.entry(2, 10);
    let (seen, stop) = walk(&tape);
    assert_eq!((seen.len(), stop.offset, stop.zero_header), (3, x, false));
}

#[test]
fn the_search_finds_every_head_wherever_it_begins() {
    let (tape, offsets) = full(256 << 10);
    for (i, &from) in offsets.iter().enumerate().step_by(11) {
        assert_eq!(found(&tape, from, 1), offsets[i..]);
        assert_eq!(found(&tape, from + 1, 1), offsets[i + 1..], "from {from} + 1");
    }
    assert_eq!(found(&tape, tape.at, 1), Vec::<u64>::new());
}

#[test]
fn the_search_goes_on_behind_a_bad_batch_and_steps_over_the_bodies_of_good_ones() {
    let mut tape = TestSegment::fresh();
    let first = tape.entry(1, 100);
    // Use the real salt to forge a payload that is a valid batch at its own offset.
    let mut inner = TestSegment::new(64 << 10, LogState::new(1), 0);
    inner.at = TestSegment::payload_at(tape.at);
    inner.seq = 7;
    let from = inner.entry(8, 100);
    let len = usize::try_from(inner.at - from).expect("small");
    let at = usize::try_from(from).expect("small");
    let evil = Entry::new(2, 1, inner.bytes[at..at + len].to_vec());
    let outer = tape.batch(&[Op::Entries(vec![evil].into())]);
    let last = tape.entry(3, 100);
    assert_eq!(found(&tape, first, 1), [first, outer, last], "bodies are skipped");
    tape.flip(outer + 8);
    assert_eq!(found(&tape, first, 1), [first, from, last], "the forged batch is found");
    tape.flip(first + 20);
    tape.flip(from + 20);
    assert_eq!(found(&tape, first, 1), [last]);
}

#[test]
fn a_sequence_that_the_rest_of_the_file_could_not_hold_is_no_head() {
    let mut tape = TestSegment::fresh();
    let x = tape.at;
    tape.seq = 1 << 40;
    tape.entry(1, 10);
    assert!(found(&tape, x, 1).is_empty());
    assert_eq!(found(&tape, x, 1 << 40), [x]);
}

#[test]
fn a_payload_full_of_forged_heads_is_not_found_and_costs_one_read() {
    // Without the salt, a client can only copy a header or write the format's magic constant.
    let mut model = TestSegment::fresh();
    let at = model.entry(1, 0);
    let head = usize::try_from(at).expect("small");
    let copied = model.bytes[head..head + 104].to_vec();
    for forged in [copied, [&MAGIC.to_le_bytes()[..], &[0; 36]].concat()] {
        let mut tape = TestSegment::new(4 << 20, LogState::new(1), 0);
        let x = tape.at;
        let entries = (1..9u64).map(|i| Entry::new(i, 1, forged.repeat(100 << 10 >> 7)));
        for entry in entries {
            tape.batch(&[Op::Entries(vec![entry].into())]);
        }
        // Corrupt all real headers, so that the search has to scan the payloads.
        let real = found(&tape, x, 1);
        assert_eq!(real.len(), 8);
        real.iter().for_each(|&at| tape.flip(at + 4));
        let image = CountingFile::of(&tape);
        search(&image, tape.read_context(), x, 1, |_| panic!("found something")).expect("reads");
        let read = image.read.load(Ordering::Relaxed);
        assert!(read < 2 * image.bytes.len() as u64, "{read} bytes read");
    }
}

#[test]
fn a_forged_length_makes_nobody_read_a_body() {
    let mut tape = TestSegment::new(4 << 20, LogState::new(1), 0);
    let mut heads = 0;
    while tape.at < 1 << 20 {
        // Each header has a valid magic and an invalid CRC, and claims 120 KiB of bodies.
        let at = usize::try_from(tape.entry(1, 8)).expect("small");
        tape.bytes[at + 12..at + 16].copy_from_slice(&(120u32 << 10).to_le_bytes());
        heads += 1;
    }
    assert!(heads > 5000);
    let image = CountingFile::of(&tape);
    search(&image, tape.read_context(), BATCHES_OFFSET, 1, |_| ControlFlow::Continue(()))
        .expect("readable");
    let read = image.read.load(Ordering::Relaxed);
    assert!(read < 3 * image.bytes.len() as u64, "{read} bytes read for {heads} headers");
}

#[test]
fn zeros_are_told_from_a_single_bit() {
    let mut tape = TestSegment::new(1 << 20, LogState::new(1), 0);
    let (from, end) = (tape.at, tape.bytes.len() as u64);
    let content =
        |tape: &TestSegment| content_end(&CountingFile::of(tape), from, end).expect("readable");
    assert_eq!(content(&tape), from);
    for at in [from, from + 1, end / 2, end - 1] {
        tape.flip(at);
        assert_eq!(content(&tape), at + 1);
        tape.flip(at);
    }
}

#[test]
fn a_body_that_rotted_is_told_from_a_head_that_did() {
    let mut tape = TestSegment::fresh();
    tape.entry(1, 10);
    let at = tape.entry(2, 10);
    tape.flip(TestSegment::payload_at(at));
    let image = CountingFile::of(&tape);
    let mut scan = Scan::new(&image, tape.read_context(), BATCHES_OFFSET, 0);
    for _ in 0..3 {
        assert!(matches!(scan.next().expect("readable").0, ScanStep::Batch(_)));
    }
    let ScanStep::BadBody(bad) = scan.next().expect("readable").0 else { panic!("not detected") };
    assert_eq!((bad.offset, bad.header.seq, bad.bodies), (at, 2, Err(DecodeError::BodyChecksum)));
    assert!(matches!(scan.next().expect("readable").0, ScanStep::BadBody(_)), "must not advance");
    scan.skip_to(bad.end(), bad.header.seq);
    assert!(matches!(scan.next().expect("readable").0, ScanStep::Stop(_)));
}

#[test]
fn a_marker_is_looked_for_only_behind_a_zero_head() {
    let mut tape = TestSegment::fresh();
    tape.entry(1, 10);
    tape.state.hard_state = HardState { term: 1, vote: None, commit: 0 };
    let x = tape.batch(&[Op::HardState(tape.state.hard_state)]);
    let end = tape.at;
    tape.marker();
    assert_eq!(walk(&tape).0.len(), 5);
    tape.flip(end + 3);
    let (seen, stop) = walk(&tape);
    assert_eq!((seen.last(), stop.offset, stop.zero_header), (Some(&x), end, false));
}

#[test]
fn the_feature_of_groups_changes_nothing() {
    with_groups(&[
        the_scan_yields_every_batch_and_marker_in_order_and_stops_at_the_zero_head,
        a_file_that_ends_with_its_last_batch_ends_there,
        the_scan_stops_where_the_sequence_does_not_fit,
        the_search_finds_every_head_wherever_it_begins,
        the_search_goes_on_behind_a_bad_batch_and_steps_over_the_bodies_of_good_ones,
        a_sequence_that_the_rest_of_the_file_could_not_hold_is_no_head,
        a_payload_full_of_forged_heads_is_not_found_and_costs_one_read,
        a_forged_length_makes_nobody_read_a_body,
        zeros_are_told_from_a_single_bit,
        a_body_that_rotted_is_told_from_a_head_that_did,
        a_marker_is_looked_for_only_behind_a_zero_head,
    ]);
}
