//! Tests each row of the verdict table with a purpose-built segment, and the rest of the outline.

use super::*;
use crate::{
    assess::{
        defect::{Defect, Scope},
        finding::Code,
        records::scan,
    },
    batch::{Class, Op, PAGE, SnapshotMark},
    entry::{Entry, EntryId},
    error::{Error, Evidence},
    hard_state::HardState,
    segment::{
        header::Predecessor,
        scan::test_segment::{CountingFile, TestSegment, with_groups},
        verdict::{Row, Verdict},
    },
};

/// Returns the defects that an assessment finds in the segment.
fn defects(segment: &TestSegment, sealed: Option<u64>) -> Vec<Defect> {
    let file = CountingFile::of(segment).file(segment.header);
    let sealed =
        sealed.map(|sealed_len| Predecessor { id: 1, salt: 0, sealed_len, last_seq: segment.seq });
    scan(file, sealed).expect("readable").defects
}

/// Fails with the first lost change, in either format.
fn read(segment: &TestSegment, sealed: Option<u64>) -> Result<SegmentOutline> {
    let file = CountingFile::of(segment).file(segment.header);
    let outline = read_segment(&file, sealed, Keep { len_max: u64::MAX, block: None }, |_, _| {})?;
    let defects = defects(segment, sealed);
    assert_eq!(
        outline.condition == Condition::Intact,
        defects.iter().all(|it| it.finding.is_not_zero())
    );
    let lost = defects.iter().find(|defect| defect.scope.writers().is_some());
    assert_eq!(outline.condition == Condition::LostChanges, lost.is_some());
    lost.map_or(Ok(outline), |defect| Err(defect.error()))
}

fn open(segment: &TestSegment) -> SegmentOutline {
    read(segment, None).expect("no corruption")
}

fn refused(segment: &TestSegment, sealed: Option<u64>) -> (u64, Reason, Evidence) {
    match read(segment, sealed) {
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
fn vote(segment: &mut TestSegment, number: u64) -> (u64, u64) {
    segment.state.hard_state = term(number);
    let at = segment.batch(&[Op::HardState(term(number))]);
    (at, segment.marker())
}

#[test]
fn row_1_corruption_within_the_initial_synced_length_is_rejected() {
    let mut state = TestSegment::fresh();
    state.flip(BATCHES_OFFSET + 50);
    let evidence = Evidence::BornEnd(state.header.initial_synced_len);
    assert_eq!(refused(&state, None), (BATCHES_OFFSET, Reason::State, evidence));

    // The marker only repeats State, and the next batch proves that nothing else is missing.
    let mut marker = TestSegment::fresh();
    let end = marker.header.initial_synced_len;
    marker.entry(1, 10);
    marker.zero(marker.initial_offsets.1, end);
    let outline = open(&marker);
    assert_eq!((outline.ending.valid_end, outline.ending.verdict), (marker.at, Verdict::CleanEnd));
    assert_eq!(defects(&marker, None)[0].evidence, Evidence::BornEnd(end));
}

#[test]
fn row_1_covers_copied_batches() {
    let mut segment = TestSegment::fresh();
    let at = segment.entry(1, 10);
    segment.header.initial_synced_len = segment.at;
    segment.flip(at + 8);
    let evidence = Evidence::BornEnd(segment.header.initial_synced_len);
    assert_eq!(refused(&segment, None), (at, Reason::BatchHead, evidence));
}

#[test]
fn row_2_data_before_the_sealed_length_was_durable() {
    let mut segment = TestSegment::fresh();
    segment.entry(1, 10);
    let bad = segment.entry(2, 10);
    segment.entry(3, 10);
    let sealed_len = segment.at;
    assert_eq!(
        ended(&read(&segment, Some(sealed_len)).expect("intact")),
        (sealed_len, None, Verdict::CleanEnd)
    );
    segment.tear(bad + 8);
    assert_eq!(ended(&open(&segment)).2, Verdict::Unproven, "without a successor it is unproven");
    let evidence = Evidence::SealedEnd(sealed_len);
    assert_eq!(refused(&segment, Some(sealed_len)), (bad, Reason::BatchHead, evidence));
    segment.zero(bad, sealed_len);
    assert_eq!(ended(&open(&segment)).2, Verdict::CleanEnd);
    assert_eq!(refused(&segment, Some(sealed_len)), (bad, Reason::BatchHead, evidence));
}

#[test]
fn row_2_tolerates_missing_markers() {
    let mut segment = TestSegment::fresh();
    let (_, marker) = vote(&mut segment, 1);
    let after = segment.at;
    let last = segment.entry(1, 10);
    let sealed_len = segment.at;
    segment.zero(marker, after);
    let outline = read(&segment, Some(sealed_len)).expect("only a marker is missing");
    let codes: Vec<_> =
        defects(&segment, Some(sealed_len)).iter().map(|it| it.finding.code).collect();
    assert_eq!((outline.ending.valid_end, codes), (sealed_len, vec![Code::W102]));
    assert_eq!(outline.batches.kept.back().map(|item| item.offset), Some(last));
}

#[test]
fn data_after_the_sealed_length_is_ignored() {
    let mut segment = TestSegment::fresh();
    segment.entry(1, 10);
    let sealed_len = segment.at;
    segment.durable = 1;
    vote(&mut segment, 9);
    let outline = read(&segment, Some(sealed_len)).expect("intact");
    assert_eq!(
        (outline.ending.valid_end, outline.ending.seq, outline.ending.header_count),
        (sealed_len, 1, 0)
    );
    assert_eq!(outline.hard_states.group0.term_and_vote, Some((0, None)));
}

#[test]
fn row_3_a_later_header_proves_durability() {
    for by_marker in [false, true] {
        let mut segment = TestSegment::fresh();
        segment.entry(1, 10);
        let bad = segment.entry(2, 10);
        segment.entry(3, 10);
        segment.durable = 2;
        let proof = if by_marker { segment.marker() } else { segment.entry(4, 10) };
        segment.flip(bad + 8);
        let evidence = Evidence::LaterBatch { offset: proof, durable: 2 };
        assert_eq!(refused(&segment, None), (bad, Reason::BatchHead, evidence));
        // Zeroing the batch is corruption too.
        segment.zero(bad, bad + 104);
        assert_eq!(refused(&segment, None), (bad, Reason::BatchHead, evidence));
    }
}

/// The marker has the sequence number of the lost batch, but must not be mistaken for it.
#[test]
fn row_3_a_marker_does_not_replace_the_batch_before_it() {
    let mut segment = TestSegment::fresh();
    segment.entry(1, 10);
    let bad = segment.entry(2, 10);
    let end = segment.at;
    segment.durable = 2;
    let proof = segment.marker();
    segment.zero(bad, end);
    let evidence = Evidence::LaterBatch { offset: proof, durable: 2 };
    assert_eq!(refused(&segment, None), (bad, Reason::BatchHead, evidence));
}

#[test]
fn row_3_tolerates_missing_markers_that_a_later_batch_proves() {
    let mut segment = TestSegment::fresh();
    let (_, marker) = vote(&mut segment, 1);
    let after = segment.at;
    segment.entry(1, 10);
    segment.durable = 2;
    let last = segment.entry(2, 10);
    segment.zero(marker, after);
    let outline = open(&segment);
    assert_eq!((outline.ending.valid_end, outline.ending.verdict), (segment.at, Verdict::CleanEnd));
    assert_eq!(outline.batches.kept.back().map(|item| item.offset), Some(last));
}

#[test]
fn row_4_zeros_after_a_batch_are_a_clean_end() {
    let mut segment = TestSegment::fresh();
    assert_eq!(ended(&open(&segment)), (segment.at, Some(Row::Zeros), Verdict::CleanEnd));
    segment.entry(1, 10);
    assert_eq!(ended(&open(&segment)), (segment.at, Some(Row::Zeros), Verdict::CleanEnd));
    vote(&mut segment, 1);
    assert_eq!(ended(&open(&segment)), (segment.at, Some(Row::Zeros), Verdict::CleanEnd));
    // Repeating the same vote changes nothing, so no marker is expected.
    segment.batch(&[Op::HardState(HardState { commit: 5, ..term(1) })]);
    assert_eq!(ended(&open(&segment)), (segment.at, Some(Row::Zeros), Verdict::CleanEnd));
}

#[test]
fn row_5_zeros_in_place_of_an_expected_marker_are_reported() {
    let mut segment = TestSegment::fresh();
    let (_, marker) = vote(&mut segment, 1);
    let end = segment.at;
    segment.zero(marker, end);
    let outline = open(&segment);
    assert_eq!(
        (outline.ending.row, outline.ending.verdict),
        (Some(Row::Otherwise), Verdict::Unproven)
    );
    assert_eq!(
        outline.hard_states.group0.term_and_vote,
        Some((1, Some(2))),
        "the batch itself is intact"
    );
}

#[test]
fn row_5_anything_else_is_unproven_and_what_follows_proves_nothing() {
    let mut segment = TestSegment::fresh();
    segment.entry(1, 10);
    let torn = segment.entry(2, 3000);
    segment.entry(3, 10);
    segment.durable = 1;
    let last = segment.entry(4, 10);
    let end = segment.at;
    segment.tear(torn + 8);
    let outline = open(&segment);
    assert_eq!(ended(&outline), (torn, Some(Row::Otherwise), Verdict::Unproven));
    assert_eq!((outline.ending.header_count, outline.ending.dropped), (2, end - torn));
    assert_eq!(
        (outline.ending.seq, outline.batches.durable),
        (1, 1),
        "recorded past the end of valid data: {last:#x}"
    );
    // A single byte where zeros should be is enough.
    let mut segment = TestSegment::fresh();
    let valid_end = segment.at;
    segment.flip(60_000);
    assert_eq!(ended(&open(&segment)), (valid_end, Some(Row::Otherwise), Verdict::Unproven));
}

#[test]
fn the_newest_hard_state_in_any_valid_header_wins() {
    let mut segment = TestSegment::fresh();
    vote(&mut segment, 1);
    let torn = segment.entry(1, 10);
    let (_, marker) = vote(&mut segment, 5);
    segment.tear(torn + 8);
    assert_eq!(open(&segment).hard_states.group0.term_and_vote, Some((5, Some(2))));
    segment.zero(marker, segment.at);
    assert_eq!(
        open(&segment).hard_states.group0.term_and_vote,
        Some((5, Some(2))),
        "the batch alone"
    );
}

#[test]
fn corrupt_durable_payloads_are_reported() {
    let mut segment = TestSegment::fresh();
    let entries = [Entry::new(1, 4, "good"), Entry::new(2, 4, "bad"), Entry::new(3, 4, "")];
    let bad = segment.batch(&[Op::Entries(entries.as_slice().into())]);
    segment.durable = 1;
    segment.entry(4, 10);
    segment.flip(bad + 40 + 16 + 32 + 24 + 5);
    let outline = open(&segment);
    assert_eq!((outline.ending.seq, outline.ending.verdict), (2, Verdict::CleanEnd));
    let defects = defects(&segment, None);
    let [found @ Defect { scope: Scope::Payload(0, id), .. }] = &defects[..] else {
        panic!("{defects:?}")
    };
    assert_eq!((found.site.offset, *id), (bad, EntryId::new(2, 4)));
    assert!(matches!(found.evidence, Evidence::LaterBatch { durable: 1, .. }));
}

#[test]
fn a_corrupt_unproven_payload_ends_the_log_but_its_hard_state_is_kept() {
    let mut segment = TestSegment::fresh();
    segment.state.hard_state = term(3);
    let entries = vec![Entry::new(1, 3, "payload")];
    let torn = segment.batch(&[Op::Entries(entries.into()), Op::HardState(term(3))]);
    segment.marker();
    segment.tear(torn + 40 + 16 + 40 + 16 + 32 + 1);
    let outline = open(&segment);
    assert_eq!(ended(&outline), (torn, Some(Row::Otherwise), Verdict::Unproven));
    assert_eq!(outline.hard_states.group0.term_and_vote, Some((3, Some(2))));
    assert_eq!(outline.condition, Condition::Intact);
}

#[test]
fn a_corrupt_slot_is_not_treated_as_a_corrupt_payload() {
    let mut segment = TestSegment::fresh();
    let value = bytes::Bytes::from_static(b"vote");
    let at = segment.batch(&[Op::Meta { key: 1, class: Class::Ordered, value: value.into() }]);
    segment.durable = 1;
    segment.entry(1, 10);
    segment.flip(at + 40 + 16 + 24);
    let reason = if segment.header.confines_damage() { Reason::Payload } else { Reason::BatchHead };
    assert_eq!(refused(&segment, None).1, reason);
}

#[test]
fn a_malformed_batch_with_a_valid_checksum_is_rejected() {
    let mut segment = TestSegment::fresh();
    let at = segment.batch(&[Op::SnapshotMark(SnapshotMark::default())]);
    // An unknown section kind with a valid checksum.
    let mut bytes = segment.bytes[usize::try_from(at).expect("small")..][..96].to_vec();
    bytes[40] = 0x77;
    let params = crate::batch::HeaderParams {
        salt: segment.header.salt,
        offset: at,
        seq: 1,
        durable: 0,
        marker: false,
        digest: segment.header.digest(&[&bytes]),
    };
    crate::batch::complete_header(&mut bytes, params);
    segment.bytes[usize::try_from(at).expect("small")..][..96].copy_from_slice(&bytes);
    assert_eq!(refused(&segment, None).1, Reason::Meaning);
}

#[test]
fn the_sealed_length_ends_before_the_page_of_the_first_unproven_byte() {
    let sealed_len_of = |segment: &TestSegment| {
        let outline = open(segment);
        let (batches, end) = (&outline.batches, outline.ending.valid_end);
        batches.kept[batches.last_sealable(&segment.header, end, PAGE, |_| false)].end
    };
    // Only the initially synced part is proven: State, and its marker if that ends early enough.
    let mut segment = TestSegment::fresh();
    let state_end = segment.initial_offsets.0;
    assert_eq!(
        sealed_len_of(&segment),
        state_end,
        "the marker shares its page with what comes next"
    );
    segment.next_page();
    let proven = segment.at;
    segment.entry(1, 10);
    assert_eq!(sealed_len_of(&segment), state_end, "the first batch is not proven durable");
    segment.durable = 1;
    segment.entry(2, 10);
    assert_eq!(
        sealed_len_of(&segment),
        proven,
        "entry 1 shares its page with entry 2, so only batch 1"
    );
    segment.durable = 3;
    segment.marker();
    let batches = open(&segment).batches;
    let last = batches.kept.iter().rfind(|item| !item.marker).expect("one").end;
    assert!(last > proven + 100);
    assert_eq!(sealed_len_of(&segment), last);
}

/// A multi-group store that contains only group 0 gets the same verdicts as a single log.
#[test]
fn the_multi_group_format_changes_no_verdict() {
    with_groups(&[
        row_1_corruption_within_the_initial_synced_length_is_rejected,
        row_1_covers_copied_batches,
        row_2_data_before_the_sealed_length_was_durable,
        row_2_tolerates_missing_markers,
        data_after_the_sealed_length_is_ignored,
        row_3_a_later_header_proves_durability,
        row_3_a_marker_does_not_replace_the_batch_before_it,
        row_3_tolerates_missing_markers_that_a_later_batch_proves,
        row_4_zeros_after_a_batch_are_a_clean_end,
        row_5_zeros_in_place_of_an_expected_marker_are_reported,
        row_5_anything_else_is_unproven_and_what_follows_proves_nothing,
        the_newest_hard_state_in_any_valid_header_wins,
        corrupt_durable_payloads_are_reported,
        a_corrupt_unproven_payload_ends_the_log_but_its_hard_state_is_kept,
        a_corrupt_slot_is_not_treated_as_a_corrupt_payload,
        a_malformed_batch_with_a_valid_checksum_is_rejected,
        the_sealed_length_ends_before_the_page_of_the_first_unproven_byte,
    ]);
}
