//! Adds admission and scheduling to the enumeration: the worker may get no time at all, and the
//! process exits at its first refusal.

use super::*;
use crate::space::disk::{DiskEvent, DiskState, Obstacle};

/// Decides whether entries that do not fit wait for a pass.
type Rule = fn(DiskState) -> bool;

fn needs_pass(state: DiskState) -> bool {
    state.needs_pass(false, 0, false)
}

/// Visits every interleaving of an append, the steps of a pass and restarts. Returns a state in
/// which the append is refused, or waits for a pass that is never scheduled.
fn find_refusal(model: &Model, start: Disk, waits: Rule) -> Option<(Disk, DiskState)> {
    let mut pending = vec![(start, DiskState::default())];
    let mut seen = HashSet::new();
    while let Some((disk, state)) = pending.pop() {
        if model.free(&disk) != Free::TooLittle && !state.is_reclaiming() {
            continue;
        }
        let state = state.after(DiskEvent::AllocationFailed);
        if !waits(state) || !needs_pass(state) {
            return Some((disk, state));
        }
        let stepped = match model.step(&disk) {
            _ if !state.is_reclaiming() => (disk.clone(), state.after(DiskEvent::PassBegan)),
            Some(next) => (next, state),
            None => (disk.clone(), state.after(DiskEvent::PassEnded(Ok(model.free(&disk))))),
        };
        let restarted = (model.restart(&disk), DiskState::default());
        pending.extend([stepped, restarted].into_iter().filter(|it| seen.insert(it.clone())));
    }
    None
}

fn first_refusal(waits: Rule) -> Option<(Disk, DiskState)> {
    layouts().into_iter().find_map(|layout| {
        full_disks(layout, 1).into_iter().find_map(|disk| {
            let held = disk.used(layout) + disk.pool_len(layout, disk.live());
            let volume = held.max(layout.space_needed(disk.live()));
            find_refusal(&Model { layout, volume, broken: None }, disk, waits)
        })
    })
}

#[test]
fn no_append_is_refused_on_a_volume_that_satisfies_the_formula() {
    assert_eq!(first_refusal(needs_pass), None);
}

#[test]
fn a_refusal_before_or_during_the_pass_is_noticed() {
    assert!(first_refusal(DiskState::is_reclaiming).is_some());
    assert!(first_refusal(|state| state == DiskState::Full).is_some());
}

/// Follows all sequences of events, beside a record of whether the last pass has seen all changes.
#[test]
fn a_full_disk_needs_a_pass_exactly_if_no_finished_one_has_seen_it_as_it_is() {
    use DiskEvent::*;
    let results = [Ok(Free::TooLittle), Err(Obstacle::Hold), Err(Obstacle::Space(0))];
    let others = [BallastShort, BallastComplete, GrowthLimited, ShrinkConsidered, AllocationFailed];
    let events =
        [&results.map(PassEnded)[..], &others, &[PassBegan, Changed, EntriesFit, GrowthFits]]
            .concat();
    let mut pending = vec![(DiskState::default(), false, false)];
    let mut seen = HashSet::new();
    while let Some((state, is_running, is_seen)) = pending.pop() {
        let is_needed = state.is_full() && (is_running || !is_seen);
        assert_eq!(state.needs_pass(true, 0, false), is_needed, "{state:?}");
        assert_eq!(state.is_reclaiming(), is_running);
        if let DiskState::Blocked(_) = state {
            assert!(state.needs_pass(false, 1, false));
        }
        let after = |&event| match event {
            PassBegan => (state.after(event), true, true),
            PassEnded(_) => (state.after(event), false, is_seen),
            Changed => (state.after(event), is_running, false),
            _ => (state.after(event), is_running, is_seen && state.is_full()),
        };
        pending.extend(events.iter().map(after).filter(|it| seen.insert(*it)));
    }
    assert!(seen.len() >= 9, "{seen:?}");
}
