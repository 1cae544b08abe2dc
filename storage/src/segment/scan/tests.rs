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

#[derive(Debug, PartialEq, Eq)]
struct ScanEnd {
    offset: u64,
    at_end: bool,
    zero_header: bool,
}

/// Returns the offsets of the batches that the scan yields, and where it stops.
fn walk(segment: &TestSegment) -> (Vec<u64>, ScanEnd) {
    let file = CountingFile::of(segment);
    let mut scan = Scan::new(&file, segment.read_context(), BATCHES_OFFSET, 0);
    let mut offsets = Vec::new();
    loop {
        match scan.next().expect("readable").0 {
            ScanStep::Batch(at) => offsets.push(at.offset),
            ScanStep::BadBody(at) => panic!("bad body at {:#x}", at.offset),
            ScanStep::Stop { zero_header } => {
                let at_end = scan.offset >= scan.context.end;
                return (offsets, ScanEnd { offset: scan.offset, at_end, zero_header });
            }
        }
    }
}

fn found(segment: &TestSegment, from: u64, seq: u64) -> Vec<u64> {
    let file = CountingFile::of(segment);
    let mut offsets = Vec::new();
    search(&file, segment.read_context(), from, seq, |found| {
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
    let mut segment = TestSegment::new(len, LogState::new(1), 0);
    let mut offsets = vec![BATCHES_OFFSET, segment.initial_offsets.1];
    for index in 1.. {
        let size = usize::try_from(index * index * 37 % 3001).expect("small");
        if segment.at + size as u64 + 9000 > len as u64 {
            break;
        }
        offsets.push(segment.entry(index, size));
        if index % 7 == 0 {
            offsets.push(segment.marker());
        }
    }
    (segment, offsets)
}

#[test]
fn scan_yields_batches_and_markers_in_order_and_stops_at_the_zero_header() {
    let (segment, offsets) = full(1 << 20);
    assert!(offsets.len() > 500);
    let (scanned, stop) = walk(&segment);
    assert_eq!(scanned, offsets);
    assert_eq!(stop, ScanEnd { offset: segment.at, at_end: false, zero_header: true });
}

#[test]
fn scan_stops_at_the_end_of_the_file() {
    let (mut segment, offsets) = full(64 << 10);
    segment.bytes.truncate(usize::try_from(segment.at).expect("small"));
    let (scanned, stop) = walk(&segment);
    assert_eq!(scanned, offsets);
    assert_eq!((stop.offset, stop.at_end), (segment.at, true));
    // Fewer than 40 zeros at the end of the file count as a zero header.
    segment.bytes.resize(segment.bytes.len() + 16, 0);
    assert!(walk(&segment).1.zero_header);
}

#[test]
fn scan_stops_at_an_unexpected_sequence_number() {
    let mut segment = TestSegment::fresh();
    segment.entry(1, 10);
    let start = segment.at;
    segment.seq += 1;
    segment.entry(2, 10);
    let (scanned, stop) = walk(&segment);
    assert_eq!((scanned.len(), stop.offset, stop.zero_header), (3, start, false));
}

#[test]
fn search_finds_every_header_from_any_start_offset() {
    let (segment, offsets) = full(256 << 10);
    for (i, &from) in offsets.iter().enumerate().step_by(11) {
        assert_eq!(found(&segment, from, 1), offsets[i..]);
        assert_eq!(found(&segment, from + 1, 1), offsets[i + 1..], "from {from} + 1");
    }
    assert_eq!(found(&segment, segment.at, 1), Vec::<u64>::new());
}

#[test]
fn search_continues_past_a_corrupt_batch_and_skips_valid_bodies() {
    let mut segment = TestSegment::fresh();
    let first = segment.entry(1, 100);
    // Use the real salt to forge a payload that is a valid batch at its own offset.
    let mut inner = TestSegment::new(64 << 10, LogState::new(1), 0);
    inner.at = TestSegment::payload_at(segment.at);
    inner.seq = 7;
    let from = inner.entry(8, 100);
    let len = usize::try_from(inner.at - from).expect("small");
    let at = usize::try_from(from).expect("small");
    let forged = Entry::new(2, 1, inner.bytes[at..at + len].to_vec());
    let outer = segment.batch(&[Op::Entries(vec![forged].into())]);
    let last = segment.entry(3, 100);
    assert_eq!(found(&segment, first, 1), [first, outer, last], "bodies are skipped");
    segment.flip(outer + 8);
    assert_eq!(found(&segment, first, 1), [first, from, last], "the forged batch is found");
    segment.flip(first + 20);
    segment.flip(from + 20);
    assert_eq!(found(&segment, first, 1), [last]);
}

#[test]
fn search_finds_the_last_batch_of_a_sealed_segment_after_many_lost_ones() {
    let mut segment = TestSegment::fresh();
    let offsets: Vec<u64> = (1..=20).map(|index| segment.entry(index, 1)).collect();
    offsets[..19].iter().for_each(|offset| segment.flip(offset + 8));
    segment.bytes.truncate(usize::try_from(segment.at).expect("small"));
    assert_eq!(found(&segment, offsets[0], 1), offsets[19..]);
}

#[test]
fn search_ignores_an_implausibly_high_sequence_number() {
    let mut segment = TestSegment::fresh();
    let start = segment.at;
    segment.seq = 1 << 40;
    segment.entry(1, 10);
    assert!(found(&segment, start, 1).is_empty());
    assert_eq!(found(&segment, start, 1 << 40), [start]);
}

#[test]
fn search_ignores_forged_headers_in_payloads_without_rereading() {
    // Without the salt, a client can only copy a header or write the format's magic constant.
    let mut model = TestSegment::fresh();
    let at = model.entry(1, 0);
    let offset = usize::try_from(at).expect("small");
    let copied = model.bytes[offset..offset + 104].to_vec();
    for forged in [copied, [&MAGIC.to_le_bytes()[..], &[0; 36]].concat()] {
        let mut segment = TestSegment::new(4 << 20, LogState::new(1), 0);
        let start = segment.at;
        let entries = (1..9u64).map(|i| Entry::new(i, 1, forged.repeat(100 << 10 >> 7)));
        for entry in entries {
            segment.batch(&[Op::Entries(vec![entry].into())]);
        }
        // Corrupt all real headers, so that the search has to scan the payloads.
        let real = found(&segment, start, 1);
        assert_eq!(real.len(), 8);
        real.iter().for_each(|&at| segment.flip(at + 4));
        let file = CountingFile::of(&segment);
        search(&file, segment.read_context(), start, 1, |_| panic!("found something"))
            .expect("reads");
        let read = file.read.load(Ordering::Relaxed);
        assert!(read < 2 * file.bytes.len() as u64, "{read} bytes read");
    }
}

#[test]
fn forged_length_does_not_cause_a_body_read() {
    let mut segment = TestSegment::new(4 << 20, LogState::new(1), 0);
    let mut headers = 0;
    while segment.at < 1 << 20 {
        // Each header has a valid magic and an invalid CRC, and claims 120 KiB of bodies.
        let at = usize::try_from(segment.entry(1, 8)).expect("small");
        segment.bytes[at + 12..at + 16].copy_from_slice(&(120u32 << 10).to_le_bytes());
        headers += 1;
    }
    assert!(headers > 5000);
    let file = CountingFile::of(&segment);
    search(&file, segment.read_context(), BATCHES_OFFSET, 1, |_| ControlFlow::Continue(()))
        .expect("readable");
    let read = file.read.load(Ordering::Relaxed);
    assert!(read < 3 * file.bytes.len() as u64, "{read} bytes read for {headers} headers");
}

#[test]
fn content_end_detects_a_single_set_bit() {
    let mut segment = TestSegment::new(1 << 20, LogState::new(1), 0);
    let (from, end) = (segment.at, segment.bytes.len() as u64);
    let content = |segment: &TestSegment| {
        content_end(&CountingFile::of(segment), from, end).expect("readable")
    };
    assert_eq!(content(&segment), from);
    for at in [from, from + 1, end / 2, end - 1] {
        segment.flip(at);
        assert_eq!(content(&segment), at + 1);
        segment.flip(at);
    }
}

#[test]
fn corrupt_body_is_distinguished_from_a_corrupt_header() {
    let mut segment = TestSegment::fresh();
    segment.entry(1, 10);
    let at = segment.entry(2, 10);
    segment.flip(TestSegment::payload_at(at));
    let file = CountingFile::of(&segment);
    let mut scan = Scan::new(&file, segment.read_context(), BATCHES_OFFSET, 0);
    for _ in 0..3 {
        assert!(matches!(scan.next().expect("readable").0, ScanStep::Batch(_)));
    }
    let ScanStep::BadBody(bad) = scan.next().expect("readable").0 else { panic!("not detected") };
    assert_eq!((bad.offset, bad.header.seq, bad.bodies), (at, 2, Err(DecodeError::BodyChecksum)));
    assert!(matches!(scan.next().expect("readable").0, ScanStep::BadBody(_)), "must not advance");
    scan.skip_to(bad.end(), bad.header.seq);
    assert!(matches!(scan.next().expect("readable").0, ScanStep::Stop { .. }));
}

#[test]
fn scan_looks_for_a_marker_only_after_a_zero_header() {
    let mut segment = TestSegment::fresh();
    segment.entry(1, 10);
    segment.state.hard_state = HardState { term: 1, vote: None, commit: 0 };
    let start = segment.batch(&[Op::HardState(segment.state.hard_state)]);
    let end = segment.at;
    segment.marker();
    assert_eq!(walk(&segment).0.len(), 5);
    segment.flip(end + 3);
    let (scanned, stop) = walk(&segment);
    assert_eq!((scanned.last(), stop.offset, stop.zero_header), (Some(&start), end, false));
}

#[test]
fn multi_group_format_behaves_the_same() {
    with_groups(&[
        scan_yields_batches_and_markers_in_order_and_stops_at_the_zero_header,
        scan_stops_at_the_end_of_the_file,
        scan_stops_at_an_unexpected_sequence_number,
        search_finds_every_header_from_any_start_offset,
        search_continues_past_a_corrupt_batch_and_skips_valid_bodies,
        search_ignores_an_implausibly_high_sequence_number,
        search_ignores_forged_headers_in_payloads_without_rereading,
        forged_length_does_not_cause_a_body_read,
        content_end_detects_a_single_set_bit,
        corrupt_body_is_distinguished_from_a_corrupt_header,
        scan_looks_for_a_marker_only_after_a_zero_header,
    ]);
}
