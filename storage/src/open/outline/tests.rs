//! Tests each row of the verdict table with a purpose-built segment, and the rest of the outline.

use super::*;
use crate::{
    batch::{Class, Op, PAGE, SnapshotMark},
    entry::{Entry, EntryId},
    hard_state::HardState,
    segment::{
        scan::test_segment::{CountingFile, TestSegment, with_groups},
        verdict::{Row, Verdict},
    },
};

fn read(tape: &TestSegment, sealed: Option<u64>) -> Result<SegmentOutline> {
    let file = CountingFile::of(tape).file(tape.header);
    let outline = read_segment(&file, sealed)?;
    // A multi-group scan returns losses instead of failing. Convert them to the single-log error.
    let SegmentLoss { first, gaps, slots, .. } = &outline.lost;
    let missing = outline.missing_markers.first().map_or(0, |missing| missing.from);
    let at = gaps.first().map_or(missing, |gap| gap.from);
    let slot = slots.first().map(|(_, at)| (*at, (Reason::BatchHead, Evidence::Chain)));
    match first.map(|first| (at, first)).or(slot) {
        Some((at, (reason, evidence))) => Err(Error::corrupt(&file.path, at, reason, evidence)),
        None => Ok(outline),
    }
}

fn open(tape: &TestSegment) -> SegmentOutline {
    read(tape, None).expect("no corruption")
}

fn refused(tape: &TestSegment, sealed: Option<u64>) -> (u64, Reason, Evidence) {
    match read(tape, sealed) {
        Err(Error::Corrupt(damage)) => (damage.offset, damage.reason, damage.evidence),
        other => panic!("not refused: {other:?}"),
    }
}

fn ended(outline: &SegmentOutline) -> (u64, Option<Row>, Verdict) {
    (outline.ending.valid_end, outline.ending.row, outline.ending.verdict)
}

fn term(term: u64) -> HardState {
    HardState { term, vote: Some(2), commit: 0 }
}

/// Writes a hard state change and its marker, and returns their offsets.
fn vote(tape: &mut TestSegment, number: u64) -> (u64, u64) {
    tape.state.hard_state = term(number);
    let at = tape.batch(&[Op::HardState(term(number))]);
    (at, tape.marker())
}

#[test]
fn row_1_what_was_born_with_the_file_may_not_be_bad() {
    let mut state = TestSegment::fresh();
    state.flip(BATCHES_OFFSET + 50);
    let born = Evidence::BornEnd(state.header.initial_synced_len);
    assert_eq!(refused(&state, None), (BATCHES_OFFSET, Reason::State, born));

    // The marker only repeats State, and the next batch proves that nothing else is missing.
    let mut marker = TestSegment::fresh();
    let end = marker.header.initial_synced_len;
    marker.entry(1, 10);
    marker.zero(marker.initial_offsets.1, end);
    let outline = open(&marker);
    assert_eq!((outline.ending.valid_end, outline.ending.verdict), (marker.at, Verdict::CleanEnd));
    assert_eq!(outline.missing_markers[0].evidence, Evidence::BornEnd(end));
}

#[test]
fn row_1_covers_batches_that_were_written_again() {
    let mut tape = TestSegment::fresh();
    let at = tape.entry(1, 10);
    tape.header.initial_synced_len = tape.at;
    tape.flip(at + 8);
    let evidence = Evidence::BornEnd(tape.header.initial_synced_len);
    assert_eq!(refused(&tape, None), (at, Reason::BatchHead, evidence));
}

#[test]
fn row_2_what_lies_before_the_stated_end_was_durable() {
    let mut tape = TestSegment::fresh();
    tape.entry(1, 10);
    let bad = tape.entry(2, 10);
    tape.entry(3, 10);
    let p = tape.at;
    assert_eq!(ended(&read(&tape, Some(p)).expect("intact")), (p, None, Verdict::CleanEnd));
    tape.flip(bad + 8);
    assert_eq!(ended(&open(&tape)).2, Verdict::Unproven, "without a successor it is unproven");
    let evidence = Evidence::SealedEnd(p);
    assert_eq!(refused(&tape, Some(p)), (bad, Reason::BatchHead, evidence));
    tape.zero(bad, p);
    assert_eq!(ended(&open(&tape)).2, Verdict::CleanEnd);
    assert_eq!(refused(&tape, Some(p)), (bad, Reason::BatchHead, evidence));
}

#[test]
fn row_2_excuses_missing_markers() {
    let mut tape = TestSegment::fresh();
    let (_, marker) = vote(&mut tape, 1);
    let behind = tape.at;
    let last = tape.entry(1, 10);
    let p = tape.at;
    tape.zero(marker, behind);
    let outline = read(&tape, Some(p)).expect("only a marker is missing");
    assert_eq!((outline.ending.valid_end, outline.missing_markers.len()), (p, 1));
    assert_eq!(outline.batches.iter().last().map(|item| item.offset), Some(last));
}

#[test]
fn nothing_beyond_the_stated_end_counts() {
    let mut tape = TestSegment::fresh();
    tape.entry(1, 10);
    let p = tape.at;
    tape.durable = 1;
    vote(&mut tape, 9);
    let outline = read(&tape, Some(p)).expect("intact");
    assert_eq!(
        (outline.ending.valid_end, outline.ending.seq, outline.ending.header_count),
        (p, 1, 0)
    );
    assert_eq!(outline.hard_states.group0.term_and_vote, Some((0, None)));
}

#[test]
fn row_3_a_later_head_that_states_it_durable_is_proof() {
    for by_marker in [false, true] {
        let mut tape = TestSegment::fresh();
        tape.entry(1, 10);
        let bad = tape.entry(2, 10);
        tape.entry(3, 10);
        tape.durable = 2;
        let proof = if by_marker { tape.marker() } else { tape.entry(4, 10) };
        tape.flip(bad + 8);
        let evidence = Evidence::LaterBatch { offset: proof, durable: 2 };
        assert_eq!(refused(&tape, None), (bad, Reason::BatchHead, evidence));
        // Zeroing the batch is corruption too.
        tape.zero(bad, bad + 104);
        assert_eq!(refused(&tape, None), (bad, Reason::BatchHead, evidence));
    }
}

/// The marker has the sequence number of the lost batch, but must not be mistaken for it.
#[test]
fn row_3_a_marker_is_no_excuse_for_the_batch_before_it() {
    let mut tape = TestSegment::fresh();
    tape.entry(1, 10);
    let bad = tape.entry(2, 10);
    let end = tape.at;
    tape.durable = 2;
    let proof = tape.marker();
    tape.zero(bad, end);
    let evidence = Evidence::LaterBatch { offset: proof, durable: 2 };
    assert_eq!(refused(&tape, None), (bad, Reason::BatchHead, evidence));
}

#[test]
fn row_3_excuses_missing_markers_that_a_later_batch_proves() {
    let mut tape = TestSegment::fresh();
    let (_, marker) = vote(&mut tape, 1);
    let behind = tape.at;
    tape.entry(1, 10);
    tape.durable = 2;
    let last = tape.entry(2, 10);
    tape.zero(marker, behind);
    let outline = open(&tape);
    assert_eq!((outline.ending.valid_end, outline.ending.verdict), (tape.at, Verdict::CleanEnd));
    assert_eq!(outline.batches.iter().last().map(|item| item.offset), Some(last));
}

#[test]
fn row_4_zeros_behind_a_batch_are_a_clean_end() {
    let mut tape = TestSegment::fresh();
    assert_eq!(ended(&open(&tape)), (tape.at, Some(Row::Zeros), Verdict::CleanEnd));
    tape.entry(1, 10);
    assert_eq!(ended(&open(&tape)), (tape.at, Some(Row::Zeros), Verdict::CleanEnd));
    vote(&mut tape, 1);
    assert_eq!(ended(&open(&tape)), (tape.at, Some(Row::Zeros), Verdict::CleanEnd));
    // Repeating the same vote changes nothing, so no marker is expected.
    tape.batch(&[Op::HardState(HardState { commit: 5, ..term(1) })]);
    assert_eq!(ended(&open(&tape)), (tape.at, Some(Row::Zeros), Verdict::CleanEnd));
}

#[test]
fn row_5_zeros_where_a_marker_was_due_are_said_aloud() {
    let mut tape = TestSegment::fresh();
    let (_, marker) = vote(&mut tape, 1);
    let end = tape.at;
    tape.zero(marker, end);
    let outline = open(&tape);
    assert_eq!(
        (outline.ending.row, outline.ending.verdict),
        (Some(Row::Otherwise), Verdict::Unproven)
    );
    assert_eq!(
        outline.hard_states.group0.term_and_vote,
        Some((1, Some(2))),
        "the batch itself is there"
    );
}

#[test]
fn row_5_anything_else_is_unproven_and_what_follows_proves_nothing() {
    let mut tape = TestSegment::fresh();
    tape.entry(1, 10);
    let torn = tape.entry(2, 3000);
    tape.entry(3, 10);
    tape.durable = 1;
    let last = tape.entry(4, 10);
    let end = tape.at;
    tape.flip(torn + 8);
    let outline = open(&tape);
    assert_eq!(ended(&outline), (torn, Some(Row::Otherwise), Verdict::Unproven));
    assert_eq!((outline.ending.header_count, outline.ending.dropped), (2, end - torn));
    assert_eq!(
        (outline.ending.seq, outline.durable),
        (1, 1),
        "recorded past the end of valid data: {last:#x}"
    );
    // A single byte where zeros should be is enough.
    let mut tape = TestSegment::fresh();
    let x = tape.at;
    tape.flip(60_000);
    assert_eq!(ended(&open(&tape)), (x, Some(Row::Otherwise), Verdict::Unproven));
}

#[test]
fn promises_are_the_newest_found_anywhere() {
    let mut tape = TestSegment::fresh();
    vote(&mut tape, 1);
    let torn = tape.entry(1, 10);
    let (_, marker) = vote(&mut tape, 5);
    tape.flip(torn + 8);
    assert_eq!(open(&tape).hard_states.group0.term_and_vote, Some((5, Some(2))));
    tape.zero(marker, tape.at);
    assert_eq!(open(&tape).hard_states.group0.term_and_vote, Some((5, Some(2))), "the batch alone");
}

#[test]
fn payloads_that_rotted_after_they_were_durable_are_named() {
    let mut tape = TestSegment::fresh();
    let entries = [Entry::new(1, 4, "good"), Entry::new(2, 4, "bad"), Entry::new(3, 4, "")];
    let bad = tape.batch(&[Op::Entries(entries.as_slice().into())]);
    tape.durable = 1;
    tape.entry(4, 10);
    tape.flip(bad + 40 + 16 + 32 + 24 + 5);
    let outline = open(&tape);
    assert_eq!((outline.ending.seq, outline.ending.verdict), (2, Verdict::CleanEnd));
    let [found] = outline.bad.as_slice() else { panic!("{:?}", outline.bad) };
    let [payload] = found.payloads.as_slice() else { panic!("{found:?}") };
    assert_eq!((found.offset, payload.id), (bad, EntryId::new(2, 4)));
    assert!(matches!(found.evidence, Evidence::LaterBatch { durable: 1, .. }));
}

#[test]
fn payloads_that_rotted_unproven_end_the_log_there_but_their_promise_counts() {
    let mut tape = TestSegment::fresh();
    tape.state.hard_state = term(3);
    let entries = vec![Entry::new(1, 3, "payload")];
    let torn = tape.batch(&[Op::Entries(entries.into()), Op::HardState(term(3))]);
    tape.marker();
    tape.flip(torn + 40 + 16 + 40 + 16 + 32 + 1);
    let outline = open(&tape);
    assert_eq!(ended(&outline), (torn, Some(Row::Otherwise), Verdict::Unproven));
    assert_eq!(outline.hard_states.group0.term_and_vote, Some((3, Some(2))));
    assert!(outline.bad.is_empty());
}

#[test]
fn a_slot_that_rotted_is_no_payload() {
    let mut tape = TestSegment::fresh();
    let value = bytes::Bytes::from_static(b"vote");
    let at = tape.batch(&[Op::Meta { key: 1, class: Class::Ordered, value }]);
    tape.durable = 1;
    tape.entry(1, 10);
    tape.flip(at + 40 + 16 + 24);
    assert_eq!(refused(&tape, None).1, Reason::BatchHead);
}

#[test]
fn a_valid_batch_that_no_version_writes_is_refused() {
    let mut tape = TestSegment::fresh();
    let at = tape.batch(&[Op::SnapshotMark(SnapshotMark::default())]);
    // An unknown section kind with a valid checksum.
    let mut bytes = tape.bytes[usize::try_from(at).expect("small")..][..96].to_vec();
    bytes[40] = 0x77;
    let place = crate::batch::HeaderParams {
        salt: tape.header.salt,
        offset: at,
        seq: 1,
        durable: 0,
        marker: false,
    };
    crate::batch::seal(&mut bytes, place);
    tape.bytes[usize::try_from(at).expect("small")..][..96].copy_from_slice(&bytes);
    assert_eq!(refused(&tape, None).1, Reason::Meaning);
}

#[test]
fn p_is_the_end_of_what_is_proven_before_the_page_of_the_first_unproven_byte() {
    let p_of = |tape: &TestSegment| {
        let outline = open(tape);
        outline
            .batches
            .iter()
            .nth(outline.last_sealable(tape.header.initial_synced_len, PAGE))
            .expect("one")
            .end
    };
    // Only the initially synced part is proven: State, and its marker if that ends early enough.
    let mut tape = TestSegment::fresh();
    let state_end = tape.initial_offsets.0;
    assert_eq!(p_of(&tape), state_end, "the marker shares its page with what comes next");
    tape.next_page();
    let proven = tape.at;
    tape.entry(1, 10);
    assert_eq!(p_of(&tape), state_end, "the first batch is not proven durable");
    tape.durable = 1;
    tape.entry(2, 10);
    assert_eq!(p_of(&tape), proven, "entry 1 shares its page with entry 2, so only batch 1");
    tape.durable = 3;
    tape.marker();
    let batches = open(&tape).batches;
    let last = batches.iter().filter(|item| !item.marker).last().expect("one").end;
    assert!(last > proven + 100);
    assert_eq!(p_of(&tape), last);
}

/// A multi-group store that contains only group 0 gets the same verdicts as a single log.
#[test]
fn the_feature_of_groups_changes_no_verdict() {
    with_groups(&[
        row_1_what_was_born_with_the_file_may_not_be_bad,
        row_1_covers_batches_that_were_written_again,
        row_2_what_lies_before_the_stated_end_was_durable,
        row_2_excuses_missing_markers,
        nothing_beyond_the_stated_end_counts,
        row_3_a_later_head_that_states_it_durable_is_proof,
        row_3_a_marker_is_no_excuse_for_the_batch_before_it,
        row_3_excuses_missing_markers_that_a_later_batch_proves,
        row_4_zeros_behind_a_batch_are_a_clean_end,
        row_5_zeros_where_a_marker_was_due_are_said_aloud,
        row_5_anything_else_is_unproven_and_what_follows_proves_nothing,
        promises_are_the_newest_found_anywhere,
        payloads_that_rotted_after_they_were_durable_are_named,
        payloads_that_rotted_unproven_end_the_log_there_but_their_promise_counts,
        a_slot_that_rotted_is_no_payload,
        a_valid_batch_that_no_version_writes_is_refused,
        p_is_the_end_of_what_is_proven_before_the_page_of_the_first_unproven_byte,
    ]);
}
