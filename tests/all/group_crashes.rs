//! Checks crash states and damaged sectors of multi-group directories (`hardlog_tests::groups`).
//!
//! `HARDLOG_HISTORIES=N` sets the number of random histories whose crash states are checked.

use std::collections::BTreeMap;

use hardlog::internal::SyncPoint;
use hardlog_effort::{budget, setting};
use hardlog_tests::{crash::world::options, groups::Store, mode::Mode};

/// Runs a random history with two power cuts, and checks up to `watched` power-cut states per call.
/// The seed also selects the mode.
fn history(seed: u64, watched: usize) -> (Store, u64) {
    let mut store = Store::new(seed, Mode::of_seed(seed), options()).unwrap();
    for round in 0..3 {
        if watched > 0 {
            store.watch(watched);
        }
        for step in 0..14 {
            store.step().unwrap();
            let checker = store.checker.lock().unwrap();
            assert!(checker.broken.is_none(), "seed {seed}, {round}, {step}: {:?}", checker.broken);
        }
        if round < 2 {
            store = store.cut().unwrap();
        }
    }
    let checked = store.checker.lock().unwrap().checked;
    (store, checked)
}

#[test]
fn a_power_cut_leaves_all_groups_as_they_were_after_one_batch() {
    let histories = setting("HARDLOG_HISTORIES", budget(1, 30));
    let checked: u64 = (0..histories).map(|seed| history(seed, budget(2, 8)).1).sum();
    println!("{checked} states");
    assert!(checked > budget(100, 5_000), "{checked} states");
}

/// The negative control of the test above.
#[test]
fn a_power_cut_loses_data_of_groups_without_the_sync_of_batches() {
    let mut store = Store::new(0, Mode::Plain, options().omit_sync(SyncPoint::Batches)).unwrap();
    store.fs.settle();
    store.watch(2);
    let broken = (0..100).find_map(|_| {
        store.step().unwrap();
        store.checker.lock().unwrap().broken.clone()
    });
    let why = broken.expect("the control lost nothing");
    assert!(why.contains("are lost") || why.contains("forgotten"), "{why}");
}

/// Whichever sector is damaged, each loss is reported for the group that it affects.
#[test]
fn no_damaged_sector_causes_a_silent_loss_in_any_group() {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in 0..budget(2, 12) {
        let outcome =
            history(seed, 0).0.damage().unwrap_or_else(|what| panic!("seed {seed}: {what}"));
        outcome
            .into_iter()
            .for_each(|(outcome, count)| *counts.entry(outcome).or_default() += count);
    }
    println!("{counts:?}");
    for outcome in ["corrupt", "refused", "loss reported", "all intact"] {
        assert!(
            counts.get(outcome).is_some_and(|count| *count > budget(0, 20)),
            "{outcome}: {counts:?}"
        );
    }
}
