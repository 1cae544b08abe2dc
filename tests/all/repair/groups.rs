//! Repairs multi-group directories after damage to each of their segments.

use std::collections::BTreeMap;

use hardlog::repair::{GroupOutcome, RepairOptions, plan};
use hardlog_tests::repair::{
    RepairOutcome,
    groups::{Damage, Store},
    repair, view,
};

use crate::damage::{every_bit, is_thorough};

#[test]
fn an_undamaged_directory_needs_no_repair() {
    let store = Store::new().unwrap();
    let planned = plan(&store.fs(), &RepairOptions::default()).unwrap();
    assert!(planned.is_empty(), "{:?} {:?}", planned.steps, planned.findings);
    assert!(
        planned.groups.iter().all(|group| group.fate == GroupOutcome::Kept),
        "{:?}",
        planned.groups
    );
    let keys: Vec<u64> = planned.groups.iter().map(|group| group.key).collect();
    assert_eq!(keys, [10, 11, 12, 13, 14, 15, 20]);
}

#[test]
fn each_group_ends_as_the_plan_says() {
    let store = Store::new().unwrap();
    let damages = store.damages(1);
    // For each file, the damage to its headers and its deletion come last.
    let is_chosen = |(nth, damage): &(usize, Damage)| match damage {
        Damage::Zero(..) | Damage::Garble(..) => every_bit() || nth % 23 == 0,
        Damage::BothHeaders(name) | Damage::Missing(name) => {
            every_bit() || nth % 5 == 0 || *name == store.newest()
        }
    };
    let (mut table, mut bad) = (BTreeMap::new(), Vec::new());
    let chosen = damages.into_iter().enumerate().filter(is_chosen);
    for (_, damage) in chosen.step_by(if is_thorough() { 1 } else { 17 }) {
        match store.heal(&damage) {
            Ok(counts) => {
                counts.into_iter().for_each(|(outcome, n)| *table.entry(outcome).or_insert(0) += n)
            }
            Err(what) => bad.push(format!("{damage:?}: {what}")),
        }
    }
    println!("{table:?}");
    assert!(bad.is_empty(), "{} failed; {}", bad.len(), bad[..bad.len().min(9)].join("\n"));
    for outcome in [RepairOutcome::Complete, RepairOutcome::Unproven, RepairOutcome::Doubtful] {
        assert!(table.contains_key(&outcome) || !is_thorough(), "{outcome:?}: {table:?}");
    }
}

#[test]
fn an_interrupted_repair_of_groups_can_be_repeated() {
    let store = Store::new().unwrap();
    let mut damages = vec![store.unattributable_damage().unwrap()];
    if every_bit() {
        damages.extend([Damage::BothHeaders(store.newest()), Damage::Missing(store.newest())]);
    }
    for damage in damages {
        let limit = if every_bit() { 12 } else { 1 };
        let states = store
            .interrupt(&damage, RepairOptions::default(), limit)
            .unwrap_or_else(|e| panic!("{damage:?}: {e}"));
        println!("{damage:?}: {states} states");
        assert!(states > hardlog_effort::budget(1, 20), "{damage:?}: {states} states");
    }
}

#[test]
fn a_replica_restores_the_default_log() {
    let store = Store::new().unwrap();
    let damage = store.damage_losing_default_entry().unwrap();
    let (alone, helped) = (store.damaged(&damage), store.damaged(&damage));
    let (planned, _) = repair(&alone, &RepairOptions::default()).unwrap();
    assert!(
        planned.loss.is_some() && !store.has_default_log(&alone),
        "{damage:?}: {:?}",
        planned.steps
    );
    let peer = store.fs();
    let repair_options = RepairOptions { replica: Some(&peer), ..RepairOptions::default() };
    let (planned, _) = repair(&helped, &repair_options).unwrap();
    assert_eq!(planned.loss, None, "{damage:?}: {:?}", planned.steps);
    assert!(store.has_default_log(&helped), "{damage:?}: {:?}", planned.steps);
}

#[test]
fn the_default_log_is_repaired_after_an_open_marked_it_corrupt() {
    let store = Store::new().unwrap();
    let (alone, helped) =
        (store.with_corrupt_default_log().unwrap(), store.with_corrupt_default_log().unwrap());
    let preserved = alone.kill_image();
    assert_eq!(repair(&preserved, &RepairOptions::default()).unwrap().0.loss, None);
    assert!(store.has_default_log(&preserved));
    for name in alone.names(hardlog::fs::Dir::Quarantine) {
        alone.remove_file(hardlog::fs::Dir::Quarantine, &name);
    }
    let (planned, _) = repair(&alone, &RepairOptions::default()).unwrap();
    assert!(planned.loss.is_some(), "{:?}", planned.steps);
    let again = plan(&alone, &RepairOptions::default()).unwrap();
    assert!(again.is_empty(), "{:?}", again.steps);
    assert!(view(&alone).unwrap().lost.is_some(), "the loss must be reported");
    let peer = store.fs();
    repair(&helped, &RepairOptions { replica: Some(&peer), ..RepairOptions::default() }).unwrap();
    assert!(store.has_default_log(&helped));
}
