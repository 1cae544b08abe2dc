//! Generated histories × every file and page × each kind of fault × each procedure of
//! `docs/recovery.md`, judged by a model of the acknowledged writes.
//!
//! `HARDLOG_FAULT_HISTORIES` sets the number of histories, and `HARDLOG_FAULT_SEED` the first. Of
//! each one's faults, every `HARDLOG_FAULT_STRIDE`th is tried.

mod double_faults;
mod faults;
mod history;
mod procedures;
mod regressions;

use hardlog_effort::{budget, setting};

use self::{faults::Fault, history::History, procedures::Trial};

#[test]
fn no_single_fault_of_a_single_log_is_mishandled() {
    search(&[None]);
}

#[test]
fn no_single_fault_of_groups_is_mishandled() {
    search(&[Some(1), Some(2), Some(3)]);
}

fn search(keys: &[history::Key]) {
    let stride: usize = setting("HARDLOG_FAULT_STRIDE", budget(13, 3));
    let mut wrong = Vec::new();
    let mut repair_count = 0;
    let first: u64 = setting("HARDLOG_FAULT_SEED", 0);
    for seed in first..first + setting("HARDLOG_FAULT_HISTORIES", 2) {
        let history = History::generate(seed, keys);
        for fault in Fault::all(&history.fs).iter().step_by(stride) {
            let trial = Trial::new(&history, fault);
            repair_count += usize::from(trial.needs_repair);
            for (name, procedure) in procedures::ALL {
                if let Err(why) = procedure(&trial) {
                    wrong.push(format!("history {seed}, {fault:?}, {name}: {why}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{} results are wrong:\n{}", wrong.len(), wrong.join("\n"));
    assert!(repair_count > 0, "no fault needed a repair");
}
