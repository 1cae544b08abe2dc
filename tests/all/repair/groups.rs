//! Repairs multi-group directories after damage to each of their segments.

use std::collections::BTreeMap;

use hardlog::repair::{Ask, Fate, plan};
use hardlog_tests::repair::{
    Came,
    groups::{Harm, Store},
    repair, view,
};

#[test]
fn an_undamaged_directory_needs_no_repair() {
    let store = Store::new().unwrap();
    let planned = plan(&store.fs(), &Ask::default()).unwrap();
    assert!(planned.is_empty(), "{:?} {:?}", planned.steps, planned.findings);
    assert!(planned.groups.iter().all(|group| group.fate == Fate::Kept), "{:?}", planned.groups);
    let keys: Vec<u64> = planned.groups.iter().map(|group| group.key).collect();
    assert_eq!(keys, [10, 11, 12, 13, 14, 15, 20]);
}

/// Whether `HARDLOG_EVERY_BIT` asks for all cases instead of a sample.
fn every() -> bool {
    std::env::var_os("HARDLOG_EVERY_BIT").is_some()
}

#[test]
fn each_group_ends_as_the_plan_says() {
    let store = Store::new().unwrap();
    let harms = store.harms(1);
    // For each file, the damage to its headers and its deletion come last.
    let is_chosen = |(nth, harm): &(usize, Harm)| match harm {
        Harm::Zero(..) | Harm::Garble(..) => every() || nth % 23 == 0,
        Harm::Headless(name) | Harm::Missing(name) => {
            every() || nth % 5 == 0 || *name == store.newest()
        }
    };
    let (mut table, mut bad) = (BTreeMap::new(), Vec::new());
    for (_, harm) in harms.into_iter().enumerate().filter(is_chosen) {
        match store.heal(&harm) {
            Ok(counts) => {
                counts.into_iter().for_each(|(came, n)| *table.entry(came).or_insert(0) += n)
            }
            Err(what) => bad.push(format!("{harm:?}: {what}")),
        }
    }
    println!("{table:?}");
    assert!(bad.is_empty(), "{} failed; {}", bad.len(), bad[..bad.len().min(9)].join("\n"));
    for came in [Came::Whole, Came::Unproven, Came::Doubtful] {
        assert!(table.contains_key(&came), "{came:?}: {table:?}");
    }
}

#[test]
fn a_repair_of_groups_that_is_cut_off_anywhere_ends_the_same() {
    let store = Store::new().unwrap();
    let mut harms = vec![store.untold().unwrap()];
    if every() {
        harms.extend([Harm::Headless(store.newest()), Harm::Missing(store.newest())]);
    }
    for harm in harms {
        let limit = if every() { 12 } else { 1 };
        let states = store.cut_off(&harm, limit).unwrap_or_else(|e| panic!("{harm:?}: {e}"));
        println!("{harm:?}: {states} states");
        assert!(states > 20, "{harm:?}: {states} states");
    }
}

#[test]
fn a_replica_gives_back_the_log_of_group_0() {
    let store = Store::new().unwrap();
    let harm = store.costly().unwrap();
    let (alone, helped) = (store.harmed(&harm), store.harmed(&harm));
    let (planned, _) = repair(&alone, &Ask::default()).unwrap();
    assert!(planned.loss.is_some() && !store.has_own(&alone), "{harm:?}: {:?}", planned.steps);
    let peer = store.fs();
    let ask = Ask { replica: Some(&peer), ..Ask::default() };
    let (planned, _) = repair(&helped, &ask).unwrap();
    assert_eq!(planned.loss, None, "{harm:?}: {:?}", planned.steps);
    assert!(store.has_own(&helped), "{harm:?}: {:?}", planned.steps);
}

#[test]
fn group_0_is_mended_after_an_open_has_called_it_corrupt() {
    let store = Store::new().unwrap();
    let (alone, helped) = (store.noted().unwrap(), store.noted().unwrap());
    let (planned, _) = repair(&alone, &Ask::default()).unwrap();
    assert!(planned.loss.is_some(), "{:?}", planned.steps);
    let again = plan(&alone, &Ask::default()).unwrap();
    assert!(again.is_empty(), "{:?}", again.steps);
    assert!(view(&alone).unwrap().lost.is_some(), "the loss must be reported");
    let peer = store.fs();
    repair(&helped, &Ask { replica: Some(&peer), ..Ask::default() }).unwrap();
    assert!(store.has_own(&helped));
}
