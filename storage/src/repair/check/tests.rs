//! Executes plans that a faulty planner could make.

use std::sync::Arc;

use hardlog_effort::payloads::Payloads;

use super::*;
use crate::{
    Entry, Log, Options,
    fs::{Fs, sim::SimFs},
    repair::{ApplyOptions, RepairOptions, apply::execute, plan},
};

/// Plans to drop the last of five committed entries, lets `falsify` edit the plan, and returns the
/// refusal.
fn refusal(falsify: impl FnOnce(&mut LogPlan, &mut Ledger)) -> String {
    let sim = SimFs::new(1);
    let fs: Arc<dyn Fs> = Arc::new(sim.clone());
    let options = Options::new().segment_size(64 << 10).background(false);
    let mut log = Log::create_on(Arc::clone(&fs), options).unwrap();
    log.save_vote(2, 1).unwrap();
    log.append(&[1, 2, 3, 4, 5].map(|index| Entry::new(index, 1, "set x"))).unwrap();
    log.save_commit(5).unwrap();
    log.close().unwrap();
    let request = RepairOptions { keep_to: Some(4), ..RepairOptions::default() };
    let mut plan = plan(&*fs, &request).unwrap();
    let RepairWork { local, write, .. } = &mut **plan.work.as_mut().unwrap();
    falsify(&mut write.as_mut().unwrap().logs[0], &mut local.logs.get_mut(&0).unwrap().ledger);
    let names = sim.names(Dir::Root);
    let error = execute(&fs, &request, &plan, &ApplyOptions::default()).unwrap_err();
    assert_eq!(sim.names(Dir::Root), names);
    error.to_string()
}

#[test]
fn a_repair_that_reverts_the_vote_is_refused() {
    let why = refusal(|log, _| log.state.hard_state.vote = None);
    assert!(why.contains("lose its vote of term 2"), "{why}");
}

#[test]
fn a_repair_that_drops_more_than_it_announced_is_refused() {
    let why = refusal(|log, _| log.sources[0].last = 3);
    assert!(why.contains("lose intact entries among 1..4"), "{why}");
}

#[test]
fn a_repair_that_drops_an_uncommitted_entry_without_naming_it_is_refused() {
    let why = refusal(|log, ledger| {
        ledger.state.hard_state.commit = 2;
        log.state.hard_state.commit = 2;
        log.loss = None;
    });
    assert!(why.contains("lose intact entries among 1..5"), "{why}");
}

#[test]
fn a_repair_that_names_a_committed_entry_as_replaced_is_refused() {
    let why = refusal(|log, _| log.replaced_from = log.loss.take().map(|loss| loss.first));
    assert!(why.contains("lose intact entries among 1..5"), "{why}");
}

#[test]
fn a_repair_that_commits_a_suspect_entry_is_refused() {
    let why = refusal(|_, ledger| {
        ledger.state.hard_state.commit = 2;
        ledger.add_gap();
    });
    assert!(why.contains("commit entry 3, which is in doubt"), "{why}");
}

#[test]
fn no_other_process_can_open_the_log_before_it_is_compared_with_the_plan() {
    let fs: Arc<dyn Fs> = Arc::new(SimFs::new(1));
    let options = Options::new().segment_size(64 << 10).background(false);
    let mut log = Log::create_on(Arc::clone(&fs), options.clone()).unwrap();
    log.append_commands(1, ["set x"; 5]).unwrap();
    log.close().unwrap();
    let request = RepairOptions { keep_to: Some(4), ..RepairOptions::default() };
    let plan = plan(&*fs, &request).unwrap();
    let lock = execute(&fs, &request, &plan, &ApplyOptions::default()).unwrap();
    let open = || Log::open_on(Arc::clone(&fs), options.clone());
    assert!(matches!(open(), Err(crate::Error::Locked { .. })));
    crate::repair::opened::open_once(&fs, plan.work.as_ref().unwrap(), &options, lock).unwrap();
    assert_eq!(open().unwrap().0.next_log_index(), 5);
}

#[test]
fn moved_entries_whose_payloads_are_swapped_are_refused() {
    let disks = [[1, 2, 3], [1, 3, 2]].map(|ids| {
        let commands = ids.map(|id| Payloads::colliding(1).distinct(id, 40));
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(64 << 10).background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        log.append_commands(1, commands).unwrap();
        log.close().unwrap();
        (read_store(&fs, &Default::default()).unwrap(), fs)
    });
    let logs = disks.each_ref().map(|(store, fs)| store.find(fs, None).unwrap());
    let moved = [1..=1, 2..=3].map(|indexes| logs.map(|log| log.entries(indexes.clone())));
    let why = compare_moved(&moved.into()).unwrap_err().to_string();
    assert!(why.contains("change intact entries among 2..3"), "{why}");
}
