//! Earlier releases wrote rewrite batches that exceed `batch_max`. Every length check must allow
//! for them, and for no other batch.

use super::*;
use crate::{
    batch::{
        Op,
        groups::write::{RewriteOp, encode_rewrite},
        state::LogState,
        stored::StoredEntries,
    },
    entry::Entry,
    envelope::Codec,
    hard_state::HardState,
    segment::scan::test_segment::{CountingFile, TestSegment, payload, with_groups},
};

/// Returns a segment that ends with a batch of five times `batch_max`, and that batch's offset.
fn ending_in_oversized_batch(is_rewrite: bool) -> (TestSegment, u64) {
    let mut segment = TestSegment::fresh();
    segment.header.batch_max = PAGE;
    segment.entry(1, 10);
    let offset = segment.at;
    let entry = |index| vec![Entry::new(index, 1, payload(index, 20_000))];
    if is_rewrite {
        let stored = StoredEntries::encode(&Codec::default(), segment.header.log_id, &entry(1));
        let stored = stored.expect("needs no random bytes");
        let batch =
            encode_rewrite(&[RewriteOp::Entries(0, &stored, &[])], 1 << 20, None).expect("fits");
        segment.seq += 1;
        segment.put(batch.into_vec(), segment.seq, false);
    } else {
        segment.batch(&[Op::Entries(entry(2).into())]);
    }
    (segment, offset)
}

fn walk(segment: &TestSegment, sealed: Option<u64>) -> (Vec<GapCause>, WalkEnd) {
    let mut causes = Vec::new();
    let walked =
        CountingFile::of(segment).file(segment.header).walk(sealed, WalkChecks::Basic, |event| {
            if let WalkEvent::Gap(gap) = event {
                causes.push(gap.cause);
            }
            Continue(())
        });
    (causes, walked.expect("reads").0)
}

#[test]
fn a_bad_checksum_in_an_oversized_rewrite_is_not_blamed_on_its_length() {
    with_groups(&[|| {
        for is_rewrite in [true, false] {
            let (mut segment, offset) = ending_in_oversized_batch(is_rewrite);
            segment.flip(offset + 4);
            match walk(&segment, Some(segment.at)).0[..] {
                [GapCause::Checksum(..)] if is_rewrite => {}
                [GapCause::Length(_)] if !is_rewrite => {}
                ref other => panic!("is_rewrite {is_rewrite}: {other:?}"),
            }
        }
    }]);
}

#[test]
fn a_file_that_ends_inside_an_oversized_rewrite_is_truncated() {
    with_groups(&[|| {
        for (is_rewrite, expected) in
            [(true, LengthVerdict::Truncated), (false, LengthVerdict::Suspicious)]
        {
            let (mut segment, offset) = ending_in_oversized_batch(is_rewrite);
            segment.bytes.truncate(usize::try_from(offset).expect("small") + 15_001);
            assert_eq!(walk(&segment, None).1.length, expected, "is_rewrite {is_rewrite}");
        }
    }]);
}

/// A batch that was copied from the predecessor can hold an older vote than State. The marker that
/// repeats the newer vote may be lost together with other batches.
#[test]
fn a_copied_batch_does_not_replace_the_vote_in_state() {
    let check = || {
        let voted = |term| HardState { term, vote: Some(term), commit: 0 };
        let state = LogState { hard_state: voted(5), ..LogState::new(1) };
        let mut segment = TestSegment::new(64 << 10, state, 0);
        segment.at = segment.initial_offsets.0;
        segment.batch(&[Op::HardState(voted(3))]);
        let lost = segment.batch(&[Op::HardState(voted(5))]);
        segment.marker();
        segment.header.initial_synced_len = segment.at;
        segment.zero(lost, segment.at);
        segment.entry(1, 10);
        let file = CountingFile::of(&segment).file(segment.header);
        let (_, latest) = file.walk(None, WalkChecks::Basic, |_| Continue(())).expect("reads");
        assert_eq!(latest.group0.term_and_vote, Some((5, Some(5))));
    };
    check();
    with_groups(&[check]);
}

#[test]
fn a_file_that_ends_inside_a_batch_is_truncated_only_with_durable_entries_in_its_last_eighth() {
    const LEN: usize = 64 << 10;
    for (left, expected) in
        [(LEN / 7, LengthVerdict::Suspicious), (LEN / 9, LengthVerdict::Truncated)]
    {
        let mut segment = TestSegment::new(2 * LEN, LogState::new(1), 0);
        segment.entry(1, LEN - left - usize::try_from(segment.at).expect("small"));
        segment.durable = segment.seq;
        segment.entry(2, 10);
        segment.entry(3, LEN / 4);
        segment.bytes.truncate(LEN);
        assert_eq!(walk(&segment, None).1.length, expected, "about {left} bytes are left");
    }
}
