//! Enumerates the effect of a space budget on stores whose disk has room.

use super::*;
use crate::space::plan::{AMPLE_FREE_SEGMENTS, tolerated_len, usable_budget};

const TIDY: Goal = Goal::Tidy { can_wait: false, postponed: None };

/// Calls `check` for every store, without a budget and with one.
fn for_each_store(mut check: impl FnMut(&Usage, Usage)) {
    for layout in layouts() {
        let model = Model { layout, volume: u64::MAX, broken: None };
        for disk in full_disks(layout, 2) {
            let plain = Usage { can_seal: true, budget: 0, ..model.usage(&disk) };
            for count in [1, 5, 9, u64::MAX] {
                let budget = layout.segment_len.saturating_mul(count);
                check(&plain, Usage { budget, ..plain.clone() });
            }
        }
    }
}

fn is_within_budget(usage: &Usage) -> bool {
    usage.split().1.len() as u64 * usage.layout.segment_len <= usage.budget
}

#[test]
fn a_budget_prevents_the_rewrites_within_it_and_changes_nothing_else() {
    let mut prevented_count = 0;
    for_each_store(|plain, usage| {
        let rewrites = |usage: &Usage| matches!(usage.plan(TIDY), Action::Rewrite(_));
        if is_within_budget(&usage) && rewrites(plain) {
            assert!(!rewrites(&usage) && !usage.is_behind(), "{usage:?}");
            prevented_count += 1;
        } else {
            assert_eq!(usage.plan(TIDY), plain.plan(TIDY), "{usage:?}");
        }
        let disk = FullDisk { free: Free::TooLittle, spare: MIB, is_held: false };
        let shrink = Goal::Shrink { has_room: true };
        for goal in [Goal::Release, shrink, Goal::Resume(disk), Goal::Borrow(disk, MIB)] {
            assert_eq!(usage.plan(goal), plain.plan(goal), "{goal:?} of {usage:?}");
        }
    });
    assert!(prevented_count > 1000, "{prevented_count}");
}

#[test]
fn every_store_comes_to_rest_within_its_budget_or_where_it_would_without_one() {
    for_each_store(|plain, usage| {
        let steps = std::iter::successors(Some(usage), |it| apply(it, TIDY));
        let last = steps.take(4 * plain.segments.len() + 4).last().unwrap();
        assert_eq!(last.plan(TIDY), Action::Done, "{plain:?}");
        if !is_within_budget(&last) {
            assert_eq!(Usage { budget: 0, ..last }.plan(TIDY), Action::Done, "{plain:?}");
        }
    });
}

#[test]
fn a_budget_yields_to_the_free_space() {
    let ample = AMPLE_FREE_SEGMENTS * MIB;
    for (free, expected) in [(0, 0), (ample, 0), (ample + MIB, MIB), (u64::MAX, 100 * MIB)] {
        assert_eq!(usable_budget(100 * MIB, free, MIB), expected, "{free}");
    }
    assert_eq!(tolerated_len(100 * MIB, 0, MIB, 0), 0);
}
