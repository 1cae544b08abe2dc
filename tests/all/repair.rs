//! Repairs every kind of damage, with and without a replica.
//!
//! `HARDLOG_EVERY_BIT=1` covers every bit and every file length. At full effort the tests flip one
//! bit in every second byte of non-zero blocks (every seventh with a replica) and a few bits in
//! all-zero blocks, and use a sample of the lengths.

mod group_history;
mod group_replica;
mod groups;
mod modes;

use std::{collections::BTreeSet, sync::Arc};

use hardlog::{
    Entry, EntryId, Error, HardState, Log,
    fs::{Dir, Fs, sim::SimFs},
    inspect::Outcome,
    repair::{ApplyOptions, Refusal, RepairError, RepairOptions, apply, plan},
};
use hardlog_effort::budget;
use hardlog_tests::{
    crash::world::options,
    damage::{Damage, SampleLog},
    intercept::Intercepted,
    peer_repair::heal,
    repair::{RepairOutcome, Table, accepting, interrupt, recovered, repair, run_all, view},
    view::View,
};

use crate::damage::{every_bit, is_thorough, thin};

fn check(table: &Table, what: &str) {
    println!("{what}\n{table}");
    assert!(table.bad.is_empty(), "{what}\n{table}");
}

fn seen(table: &Table) -> BTreeSet<RepairOutcome> {
    table.counts.keys().map(|(_, outcome)| *outcome).collect()
}

/// Checks that each of the `outcomes` occurred, which the few cases of a quick run need not achieve.
fn assert_seen(table: &Table, outcomes: &[RepairOutcome]) {
    for outcome in outcomes.iter().filter(|_| is_thorough()) {
        assert!(seen(table).contains(outcome), "no {outcome:?}: {table}");
    }
}

/// Selects the damage to test. Swapped files are left to `damage`, because a swap damages two files
/// at once.
fn select_damage(sample: &SampleLog, one_of: u64) -> Vec<Damage> {
    let every = every_bit();
    let part = |damage: &Damage| match *damage {
        Damage::Bit(file, at, bit) => {
            let step = if sample.is_empty_block(file, at) { 61 } else { one_of };
            every || (at % 8 == u64::from(bit) && at % step == 0)
        }
        Damage::Cut(_, len) => every || len % (24 * one_of) == 0 || len % 512 == 0,
        Damage::Swap(..) => false,
        _ => true,
    };
    let quick_count = if one_of == 2 { 3 } else { 1 };
    thin(sample.damages(every).into_iter().filter(part).collect(), quick_count)
}

#[test]
fn a_repair_drops_what_its_plan_names_and_nothing_else() {
    let sample = SampleLog::new().unwrap();
    let table = run_all(&sample, &select_damage(&sample, 2), None);
    check(&table, "alone");
    let wanted = [
        RepairOutcome::Undamaged,
        RepairOutcome::Complete,
        RepairOutcome::Unproven,
        RepairOutcome::Lost,
        RepairOutcome::Hopeless,
        RepairOutcome::RolledBack,
    ];
    assert!(seen(&table).is_subset(&BTreeSet::from(wanted)), "{table}");
    assert_seen(&table, &wanted);
}

#[test]
fn peers_repair_all_damage_that_cannot_hide_a_vote() {
    let sample = SampleLog::new().unwrap();
    let table = heal(&sample, &select_damage(&sample, 2), &SampleLog::seeded(77).unwrap()).unwrap();
    check(&table, "members");
    let wanted = [
        RepairOutcome::Complete,
        RepairOutcome::Unproven,
        RepairOutcome::RolledBack,
        RepairOutcome::Doubtful,
    ];
    assert_seen(&table, &wanted);
}

#[test]
fn a_replica_restores_lost_entries() {
    let sample = SampleLog::new().unwrap();
    let peer = SampleLog::seeded(77).unwrap();
    let table = run_all(&sample, &select_damage(&sample, 7), Some(&peer));
    check(&table, "with a replica");
    assert!(!seen(&table).contains(&RepairOutcome::Hopeless), "{table}");
    assert_eq!(table.named, 0, "nothing may be lost with a replica: {table}");
}

/// One example of each kind of damage that needs different repair steps.
fn damage_kinds(sample: &SampleLog) -> Vec<(&'static str, Damage)> {
    let file = |end: &str, nth: usize| {
        let names = sample.files().iter().enumerate();
        let mut fitting = names.filter(|(_, (_, name))| name.ends_with(end));
        fitting.nth(nth).map(|(at, _)| at).unwrap()
    };
    let (first, second, top) = (file(".wal", 0), file(".wal", 1), file(".wal", 2));
    let at = |file, index| sample.find_payload(file, index).unwrap();
    vec![
        ("a payload of a sealed segment", Damage::Bit(first, at(first, 12), 3)),
        ("a payload of the active segment", Damage::Bit(top, at(top, 18), 0)),
        ("a batch header of a sealed segment", Damage::Bit(second, at(second, 14) - 60, 1)),
        ("State of a sealed segment", Damage::Zero(second, 16)),
        ("one copy of a header", Damage::Zero(first, 0)),
        ("a sealed segment", Damage::Missing(second)),
        ("the newest segment", Damage::Missing(top)),
        ("both headers of a sealed segment", Damage::BothHeaders(first)),
        ("both headers of the newest segment", Damage::BothHeaders(top)),
        ("an index file", Damage::Missing(file(".idx", 0))),
        ("the end of the last batch", Damage::Cut(top, at(top, 22) + 70)),
    ]
}

/// Like [`damage_kinds`], plus damage that only a replica can repair.
fn damage_kinds_with_replica(sample: &SampleLog) -> Vec<(&'static str, Damage)> {
    let snapshot = sample.files().iter().position(|(_, name)| name.ends_with(".snap")).unwrap();
    let mut all = damage_kinds(sample);
    all.push(("the marked snapshot", Damage::Bit(snapshot, 500, 2)));
    all
}

fn with_hard_links(disk: &SimFs) -> Intercepted {
    Intercepted::new(disk.clone(), |_| Ok(()))
}

fn interrupted(
    peer: Option<&SampleLog>,
    damage_kinds: &[(&'static str, Damage)],
    sample: &SampleLog,
) -> u64 {
    let (mut cuts, mut states) = (0, 0);
    for (what, damage) in damage_kinds.iter().rev().take(budget(1, usize::MAX)) {
        let (c, s) = interrupt(sample, damage, peer, &with_hard_links)
            .unwrap_or_else(|e| panic!("{what}: {e}"));
        println!("{what:<32} interrupted at {c:>3} calls, {s:>5} states after a crash");
        assert!(c > 5, "{what}: the repair made too few calls");
        (cuts, states) = (cuts + c, states + s);
    }
    println!("{cuts} interruptions, {states} crash states, all repaired to the same result");
    states
}

#[test]
fn an_interrupted_repair_can_be_repeated() {
    let sample = SampleLog::new().unwrap();
    let alone = interrupted(None, &damage_kinds(&sample), &sample);
    assert!(alone > budget(2, 1000), "{alone} states");
}

#[test]
fn an_interrupted_repair_from_a_replica_can_be_repeated() {
    let sample = SampleLog::new().unwrap();
    let peer = SampleLog::seeded(77).unwrap();
    let healed = interrupted(Some(&peer), &damage_kinds_with_replica(&sample), &sample);
    assert!(healed > budget(2, 1000), "{healed} states");
}

#[test]
fn recover_keeps_the_same_data_as_a_repair_in_place() {
    let sample = SampleLog::new().unwrap();
    let healthy = recovered(&sample.fs(), None).unwrap();
    assert!(healthy.matches(sample.undamaged_view()), "{}", healthy.brief());
    assert_eq!((&healthy.hard_state, healthy.refused()), (&sample.undamaged_view().hard_state, 0));
    for (what, damage) in damage_kinds(&sample) {
        let fs = sample.damaged(&damage);
        let before = fs.digest();
        let there = recovered(&fs, None).unwrap_or_else(|e| panic!("{what}: {e}"));
        assert_eq!(fs.digest(), before, "{what}: the source was changed");
        repair(&fs, &RepairOptions::default()).unwrap_or_else(|e| panic!("{what}: {e}"));
        let here = view(&fs).unwrap();
        assert_eq!(there.entries, here.entries, "{what}");
        let of =
            |v: &View| (v.first, v.prev, v.commit, v.lost, v.hard_state.clone(), v.slot.clone());
        assert_eq!(of(&there), of(&here), "{what}");
    }
}

/// A log of 40 entries of term 2 in small segments, committed up to 39. `other` sets the term from
/// a given index onward, and the payload byte at that index.
fn peer_log(seed: u64, other: Option<(u64, u64, u8)>) -> SimFs {
    let fs = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_hard_state(HardState { term: 3, vote: None, commit: 0 }).unwrap();
    for index in 1..=40 {
        let (term, fill) = match other {
            Some((at, term, fill)) if at == index => (term, fill),
            Some((at, term, _)) if index > at => (term, 7),
            _ => (2, 7),
        };
        log.append(&[Entry::new(index, term, vec![fill; 1500])]).unwrap();
        log.sync().unwrap();
    }
    log.save_hard_state(HardState { term: 3, vote: None, commit: 39 }).unwrap();
    log.close().unwrap();
    fs
}

/// Corrupts the payload of entry 5 in the oldest segment.
fn corrupted() -> SimFs {
    let fs = peer_log(1, None);
    let name = fs.names(Dir::Root).into_iter().find(|name| name.ends_with(".wal")).unwrap();
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let mut places = bytes.windows(1500).enumerate().filter(|(_, w)| w.iter().all(|b| *b == 7));
    let at = places.nth(4).unwrap().0 as u64;
    fs.flip_bit(Dir::Root, &name, at + 9, 2);
    fs
}

#[test]
fn a_replica_restores_a_corrupt_entry_unless_it_conflicts() {
    let healthy = peer_log(2, None);
    let fs = corrupted();
    let repair_options = RepairOptions { replica: Some(&healthy), ..RepairOptions::default() };
    let (planned, applied) = repair(&fs, &repair_options).unwrap();
    assert_eq!((planned.loss, applied.report.outcome()), (None, Outcome::Clean));
    let after = view(&fs).unwrap();
    assert_eq!(after.entries.len(), 40);
    assert!(after.entries.iter().all(|(_, p)| p.as_deref() == Some(&[7_u8; 1500][..])));
    // Conflicts: a different payload or term at entry 5, a later term, or an earlier payload.
    for other in [(5, 2, 8), (6, 3, 7), (3, 2, 9), (5, 3, 7)] {
        let (fs, peer) = (corrupted(), peer_log(3, Some(other)));
        let before = fs.digest();
        let repair_options = RepairOptions { replica: Some(&peer), ..RepairOptions::default() };
        let refused = repair(&fs, &repair_options);
        assert!(
            matches!(
                refused,
                Err(RepairError::Refused(Refusal::ReplicaConflicts { index, .. })) if index == other.0
            ),
            "{other:?}: {refused:?}"
        );
        assert_eq!(fs.digest(), before, "{other:?}");
    }
}

#[test]
fn a_repair_is_refused_unless_all_safety_checks_pass() {
    let fs = corrupted();
    let shared: Arc<dyn Fs> = Arc::new(fs.clone());
    let repair_options = RepairOptions::default();
    let planned = plan(&fs, &repair_options).unwrap();
    let loss = planned.loss.unwrap();
    assert_eq!((loss.first, loss.last, loss.complete, loss.committed), (5, Some(40), 35, 35));
    drop(shared.lock().unwrap());
    let before = fs.digest();
    let refused = |digest: &str, accept: Option<std::ops::RangeInclusive<u64>>| {
        let how =
            ApplyOptions { digest: Some(digest), accept, options: options(), ..Default::default() };
        match apply(&shared, &repair_options, &how) {
            Err(RepairError::Refused(refusal)) => refusal,
            other => panic!("{other:?}"),
        }
    };
    let changed = refused("0123456789abcdef", Some(5..=40));
    assert!(matches!(changed, Refusal::PlanChanged { .. }), "{changed}");
    assert!(matches!(refused(&planned.digest, None), Refusal::LossNotAccepted(_)));
    for other in [5..=39, 4..=40, 5..=u64::MAX] {
        assert!(matches!(refused(&planned.digest, Some(other)), Refusal::OtherLoss { .. }));
    }
    let held = shared.lock().unwrap();
    let locked = apply(&shared, &repair_options, &accepting(&planned));
    assert!(matches!(locked, Err(RepairError::Log(Error::Locked { .. }))), "{locked:?}");
    drop(held);
    assert_eq!(fs.digest(), before, "a refused repair must modify nothing");
    apply(&shared, &repair_options, &accepting(&planned)).unwrap();
    assert_eq!(view(&fs).unwrap().next(), 5);
}

#[test]
fn truncate_and_trim_drop_exactly_the_requested_entries() {
    for to in [1, 7, 20, 39] {
        let fs = peer_log(1, None);
        let repair_options = RepairOptions { keep_to: Some(to), ..RepairOptions::default() };
        let (planned, _) = repair(&fs, &repair_options).unwrap();
        assert_eq!(planned.loss.map(|loss| (loss.first, loss.last)), Some((to + 1, Some(40))));
        let after = view(&fs).unwrap();
        assert_eq!((after.first, after.next(), after.commit), (1, to + 1, to.min(39)));
        assert!(after.entries.iter().all(|(_, p)| p.as_deref() == Some(&[7_u8; 1500][..])));
        assert_eq!(after.lost, Some(to + 1), "dropped entries must be reported");
    }
    for from in [2, 7, 20, 40] {
        let fs = peer_log(1, None);
        let repair_options = RepairOptions { keep_from: Some(from), ..RepairOptions::default() };
        let (planned, applied) = repair(&fs, &repair_options).unwrap();
        assert_eq!(planned.trimmed.map(|loss| (loss.first, loss.last)), Some((1, Some(from - 1))));
        assert_eq!(applied.report.outcome(), Outcome::Clean);
        let after = view(&fs).unwrap();
        assert_eq!((after.first, after.next(), after.lost), (from, 41, None));
        assert_eq!(after.prev, Some(EntryId::new(from - 1, 2)));
    }
    for repair_options in [
        RepairOptions { keep_to: Some(41), ..RepairOptions::default() },
        RepairOptions { keep_from: Some(42), ..RepairOptions::default() },
    ] {
        assert!(matches!(plan(&peer_log(1, None), &repair_options), Err(RepairError::Refused(_))));
    }
    let on_damage =
        plan(&corrupted(), &RepairOptions { keep_to: Some(20), ..RepairOptions::default() });
    assert!(matches!(on_damage, Err(RepairError::Refused(Refusal::Hopeless(_)))));
}
