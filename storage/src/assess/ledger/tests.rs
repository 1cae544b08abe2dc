//! The rules that decide whether entries before a gap are suspect or confirmed.

use super::*;
use crate::{fs::sim::Rng, hard_state::HardState};

const APPENDED: EntryLocation = EntryLocation { segment: 1, offset: 8192, origin: Origin::Append };

fn run(first: Index, count: u64, term: Term) -> Change {
    Change::Entries(AppendedRun::new(EntryId::new(first, term), count, 0))
}

fn hard(term: Term, commit: Index) -> Change {
    Change::HardState(HardState { term, vote: None, commit })
}

/// Entries 1..=4 of term 1, 5..=8 of term 2, commit 3; then batches are lost.
fn with_gap() -> Ledger {
    let mut ledger = Ledger::unknown();
    assert!(ledger.reconcile(&LogState::new(1)));
    assert!(ledger.replay(&[hard(2, 3), run(1, 4, 1), run(5, 4, 2)], 1, 8192));
    assert_eq!(ledger.first_unusable(), 9);
    ledger.add_gap();
    ledger
}

#[test]
fn a_gap_makes_only_uncommitted_entries_suspect() {
    let ledger = with_gap();
    assert_eq!((ledger.first_unusable(), ledger.is_end_lost), (4, true));
    assert!(
        ledger.may_be_replaced(4)
            && ledger.may_be_replaced(8)
            && !ledger.may_be_replaced(3)
            && !ledger.may_be_replaced(9)
    );
}

#[test]
fn a_later_entry_of_the_same_term_confirms_all_before_it() {
    let mut ledger = with_gap();
    assert!(ledger.replay(&[run(12, 2, 2)], 1, 20_000));
    // Entries 9..=11 were in the lost batches. The entries before them were not truncated.
    assert_eq!((ledger.first_unusable(), ledger.state.next, ledger.is_end_lost), (9, 14, false));
    assert_eq!(ledger.id(10), None);
    assert_eq!(ledger.id(12), Some(EntryId::new(12, 2)));
}

#[test]
fn a_later_entry_of_a_newer_term_confirms_nothing() {
    let mut ledger = with_gap();
    assert!(ledger.replay(&[run(9, 2, 3)], 1, 20_000));
    assert_eq!(ledger.first_unusable(), 4);
    // Another entry of that term reveals nothing about the lost batches either.
    assert!(ledger.replay(&[run(11, 2, 3)], 1, 30_000));
    assert_eq!(ledger.first_unusable(), 4);
}

#[test]
fn an_unchanged_term_confirms_entries_and_a_newer_one_does_not() {
    let mut ledger = with_gap();
    ledger.confirm_term(3);
    assert_eq!(ledger.first_unusable(), 4);
    ledger.confirm_term(0);
    assert_eq!(ledger.first_unusable(), 4);
    ledger.confirm_term(2);
    assert_eq!(ledger.first_unusable(), 9);
}

#[test]
fn an_append_at_a_lower_index_reveals_a_lost_truncation() {
    let mut ledger = with_gap();
    assert!(ledger.replay(&[run(6, 1, 3)], 1, 20_000));
    assert_eq!((ledger.state.next, ledger.first_unusable()), (7, 4));
    assert_eq!((ledger.id(5), ledger.id(6)), (Some(EntryId::new(5, 2)), Some(EntryId::new(6, 3))));
}

#[test]
fn a_state_with_another_last_entry_shows_that_the_suspect_one_was_replaced() {
    let mut ledger = with_gap();
    let last = Some(EntryId::new(8, 3));
    assert!(ledger.reconcile(&LogState { next: 9, last, ..LogState::new(1) }));
    assert_eq!((ledger.id(8), ledger.missing_last_id()), (None, last));
    assert_eq!(ledger.first_unusable(), 4, "the entries before it stay suspect");
}

#[test]
fn the_next_segments_state_determines_the_end_of_the_log() {
    let mut ledger = with_gap();
    let mut recorded = LogState { first: 1, next: 12, ..LogState::new(1) };
    recorded.last = Some(EntryId::new(11, 3));
    recorded.hard_state.term = 3;
    assert!(ledger.reconcile(&recorded));
    assert_eq!((ledger.first_unusable(), ledger.state.next), (4, 12));
    // If State names the same last entry, nothing was truncated.
    let mut ledger = with_gap();
    let same = LogState { next: 9, last: Some(EntryId::new(8, 2)), ..LogState::new(1) };
    assert!(ledger.reconcile(&same));
    assert_eq!(ledger.first_unusable(), 9);
}

#[test]
fn each_gap_has_a_separate_suspect_range() {
    let mut ledger = with_gap();
    assert!(ledger.replay(&[run(9, 2, 3)], 1, 20_000));
    ledger.add_gap();
    // Term 3 confirms the entries between the two gaps, but not those before the first.
    assert!(ledger.replay(&[run(11, 1, 3)], 1, 30_000));
    assert_eq!(ledger.first_unusable(), 4);
    assert!(!ledger.may_be_replaced(9) && !ledger.may_be_replaced(10) && ledger.may_be_replaced(8));
}

#[test]
fn a_bad_payload_is_named_and_a_refill_replaces_it() {
    let mut ledger = Ledger::unknown();
    assert!(ledger.reconcile(&LogState::new(1)));
    assert!(ledger.replay(&[run(1, 5, 1)], 1, 8192));
    ledger.mark_bad_payload(EntryId::new(3, 1), Some(77), APPENDED);
    assert_eq!((ledger.first_unusable(), ledger.ranges.len()), (3, 3));
    assert!(!ledger.replay(&[Change::Refill(EntryId::new(3, 2))], 1, 9000), "another term");
    assert!(ledger.replay(&[Change::Refill(EntryId::new(3, 1))], 1, 9000));
    assert_eq!(ledger.first_unusable(), 6);
}

#[test]
fn the_ranges_cover_the_log_after_truncation_trim_and_reset() {
    let mut ledger = Ledger::unknown();
    assert!(ledger.reconcile(&LogState::new(1)));
    assert!(ledger.replay(&[run(1, 9, 1)], 1, 8192));
    let changes = [Change::Truncate(6), run(6, 3, 2), Change::Trim(4, None)];
    assert!(ledger.replay(&changes, 1, 9000));
    let spans: Vec<_> = ledger.ranges.iter().map(|range| (range.first, range.last)).collect();
    assert_eq!(spans, [(4, 5), (6, 8)]);
    assert_eq!(ledger.state.prev, Some(EntryId::new(3, 1)));
    assert!(ledger.replay(&[Change::Reset(20, None)], 1, 9500));
    assert!(ledger.ranges.is_empty() && (ledger.state.first, ledger.state.next) == (20, 20));
}

#[test]
fn rewritten_entries_are_located_at_their_new_position() {
    let mut ledger = Ledger::unknown();
    // Entries 1..=8 were in segments that have been deleted.
    let recorded = LogState { next: 9, last: Some(EntryId::new(8, 2)), ..LogState::new(1) };
    assert!(ledger.reconcile(&recorded));
    assert!(ledger.replay(&[run(9, 4, 2)], 5, 8192));
    assert_eq!(ledger.first_unusable(), 1);
    let rewritten = |first, count| AppendedRun::new(EntryId::new(first, 2), count, 0);
    ledger.record_rewrite(&rewritten(5, 6), 6, 9000);
    ledger.record_rewrite(&rewritten(1, 4), 6, 9100);
    assert_eq!((ledger.first_unusable(), ledger.ranges.len()), (13, 3));
    let place = |index| match ledger.range_at(index).map(|range| range.status) {
        Some(EntryStatus::Intact {
            location: EntryLocation { segment, offset, origin }, ..
        }) => (segment, offset, origin),
        other => panic!("{index}: {other:?}"),
    };
    assert_eq!([place(1), place(4)], [(6, 9100, Origin::Rewrite); 2]);
    assert_eq!([place(5), place(10)], [(6, 9000, Origin::Rewrite); 2]);
    assert_eq!([place(11), place(12)], [(5, 8192, Origin::Append); 2]);
    // A rewrite does not restore entries outside the index range.
    assert!(ledger.replay(&[Change::Truncate(11), Change::Trim(3, None)], 6, 9500));
    ledger.record_rewrite(&rewritten(1, 12), 7, 8192);
    assert_eq!((ledger.ranges[0].first, ledger.ranges[0].last, ledger.ranges.len()), (3, 10, 1));
}

/// Returns a ledger whose State and first batches are lost.
fn without_state() -> Ledger {
    let mut ledger = Ledger::unknown();
    ledger.add_gap();
    ledger
}

#[test]
fn a_trim_below_the_inferred_first_index_reveals_missing_entries() {
    let mut ledger = without_state();
    assert!(ledger.replay(&[run(50, 5, 1), Change::Trim(30, None)], 1, 8192));
    assert!(ledger.has_missing());
    assert_eq!((ledger.state.first, ledger.first_unusable()), (30, 30));
    assert!(ledger.are_usable(50, 54));
}

#[test]
fn a_truncation_before_the_first_surviving_append_does_not_hide_its_entries() {
    let mut ledger = without_state();
    assert!(ledger.replay(&[Change::Truncate(10)], 1, 8192));
    ledger.add_gap();
    assert!(ledger.replay(&[run(5, 3, 1)], 1, 20_000));
    assert_eq!(ledger.id(5), Some(EntryId::new(5, 1)));
    assert_eq!((ledger.state.first, ledger.state.next), (5, 8));
}

#[test]
fn an_append_below_the_first_index_reveals_a_lost_reset() {
    let mut ledger = Ledger::unknown();
    let trimmed = LogState { prev: Some(EntryId::new(99, 1)), ..LogState::new(100) };
    assert!(ledger.reconcile(&trimmed));
    assert!(ledger.replay(&[run(100, 5, 1)], 1, 8192));
    ledger.add_gap();
    assert!(ledger.replay(&[run(10, 3, 2)], 1, 20_000));
    assert_eq!((ledger.state.first, ledger.state.next, ledger.state.prev), (10, 13, None));
    assert!(ledger.are_usable(10, 12));
}

/// The records come from a damaged disk, so no sequence of them may violate an assertion.
#[test]
fn the_ranges_cover_the_log_after_arbitrary_records() {
    for seed in 0..hardlog_effort::budget(2_000, 200_000) {
        let mut rng = Rng::new(seed);
        let mut ledger = Ledger::unknown();
        for _ in 0..12 {
            apply_arbitrary_record(&mut ledger, &mut rng);
            let first_unusable = ledger.first_unusable();
            let LogState { first, next, .. } = ledger.state;
            assert!((first..=next).contains(&first_unusable), "seed {seed}: {ledger:?}");
            for EntryRange { first, last, .. } in ledger.certain_ranges(0) {
                let is_usable = ledger.is_usable(first);
                assert_eq!(ledger.are_usable(first, last), is_usable, "seed {seed}: {ledger:?}");
            }
        }
    }
}

fn apply_arbitrary_record(ledger: &mut Ledger, rng: &mut Rng) {
    let index = rng.below(16) as u64;
    let term = rng.below(3) as u64;
    let count = 1 + rng.below(4) as u64;
    let id = EntryId::new(index, term);
    let entries = AppendedRun::new(id, count, 0);
    let prev = index.checked_sub(1).filter(|_| term > 0).map(|index| EntryId::new(index, term));
    let change = match rng.below(13) {
        0 | 1 => return ledger.add_gap(),
        2 => return ledger.mark_bad_payload(id, None, APPENDED),
        3 => {
            ledger.record_rewrite(&entries, 1, 0);
            return ledger.confirm_rewritten(&entries);
        }
        4 => {
            ledger.reconcile(&LogState { next: index + count - 1, prev, ..LogState::new(index) });
            return;
        }
        5 if ledger.start_unknown => return ledger.reset_as_lost(index),
        5 => hard(term, index),
        6 => Change::Truncate(index),
        7 => Change::Trim(index, prev),
        8 => Change::Reset(index, prev),
        9 => Change::Refill(id),
        10 => run(ledger.state.next, count, term),
        _ => Change::Entries(entries),
    };
    ledger.replay(&[change], 1, 0);
}
