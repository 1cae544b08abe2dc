//! Generated histories × every file and page × each kind of fault × each procedure of
//! `docs/recovery.md`, judged by a model of the acknowledged writes.
//!
//! `HARDLOG_FAULT_HISTORIES` sets the number of histories, and `HARDLOG_FAULT_SEED` the first. Of
//! each one's faults, every `HARDLOG_FAULT_STRIDE`th is tried. Unreadable sectors have a search
//! of their own, over every sector, size of folio and `OnDamage`, with `HARDLOG_SECTOR_STRIDE`.
//! So do the edges of batches, in the histories of `layouts`, with `HARDLOG_EDGE_STRIDE`, and the
//! histories of `readys`, with `HARDLOG_READY_STRIDE`.

mod advice;
mod double_faults;
mod edges;
mod faults;
mod history;
mod interleaved;
mod layouts;
mod procedures;
mod readys;
mod regressions;
mod rules;
mod sectors;
mod slots;
mod successes;
mod twin;
mod uninstalled;

use hardlog::OnDamage;
use hardlog_effort::{budget, setting};
use hardlog_tests::mode::Mode;

use self::{
    faults::Fault,
    history::{History, Key, Style},
    procedures::{Procedure, Trial},
    successes::Successes,
};

const GROUPS: [Key; 3] = [Some(1), Some(2), Some(3)];

#[test]
fn no_single_fault_of_a_single_log_is_mishandled() {
    search(|seed| History::generate(seed, &[None]));
}

#[test]
fn no_single_fault_of_groups_is_mishandled() {
    search(|seed| History::generate(seed, &GROUPS));
}

#[test]
fn no_single_fault_after_copied_batches_is_mishandled() {
    search(|seed| History::generate_with_copies(seed, &GROUPS));
}

#[test]
fn no_single_fault_of_shared_and_rewritten_batches_is_mishandled() {
    let stride: usize = setting("HARDLOG_READY_STRIDE", budget(149, 7));
    let mut results = Results::default();
    for seed in seeds(2) {
        let history = readys::generate(seed);
        let faults = [Fault::all(&history.fs), Fault::at_batches(&history.fs)].concat();
        for fault in faults.iter().skip(usize::try_from(seed).unwrap() % stride).step_by(stride) {
            results.add(seed, &Trial::new(&history, fault));
        }
    }
    results.check();
}

#[test]
fn no_single_fault_at_the_edge_of_a_batch_is_mishandled() {
    let stride: usize = setting("HARDLOG_EDGE_STRIDE", budget(47, 3));
    let mut results = Results::default();
    for seed in seeds(2) {
        let history = layouts::generate(seed);
        for fault in Fault::at_batches(&history.fs).iter().step_by(stride) {
            let trial = Trial::new(&history, fault);
            results.add(seed, &trial);
            results.run(seed, &trial, &[("repair from a twin", twin::repair_from_twin)]);
        }
    }
    results.check();
}

#[test]
fn no_partly_truncated_newest_segment_is_mishandled() {
    let stride: usize = setting("HARDLOG_FAULT_STRIDE", budget(43, 3));
    let mut results = Results::default();
    // In history 51012, a cut takes the mark of a snapshot that no term or commit index confirms.
    for (seed, stride) in seeds(2).map(|seed| (seed, stride)).chain([(51_012, budget(39, 13))]) {
        for keys in [&[None][..], &GROUPS] {
            let history = History::generate(seed, keys);
            for fault in Fault::cuts_of_newest(&history.fs).iter().rev().step_by(stride) {
                results.add(seed, &Trial::new(&history, fault));
            }
        }
    }
    results.check();
}

#[test]
fn no_unreadable_sector_of_a_single_log_is_mishandled() {
    search_sectors(|seed| with_folios(seed, &[None]));
}

#[test]
#[ignore = "slow"]
fn no_unreadable_sector_of_groups_is_mishandled() {
    search_sectors(|seed| with_folios(seed, &GROUPS));
}

#[test]
#[ignore = "slow"]
fn no_unreadable_sector_after_copied_batches_is_mishandled() {
    search_sectors(|seed| History::generate_with_copies(seed, &GROUPS));
}

fn with_folios(seed: u64, keys: &[Key]) -> History {
    // Only a larger segment has several folios of 64 KiB.
    let segment_size = if seed.is_multiple_of(3) { 256 << 10 } else { 64 << 10 };
    let options = history::options(Mode::of_seed(seed), segment_size);
    History::generate_with(options, Style::of_seed(seed), seed, keys)
}

fn search(generate: impl Fn(u64) -> History) {
    let stride: usize = setting("HARDLOG_FAULT_STRIDE", budget(43, 3));
    let mut results = Results::default();
    for seed in seeds(2) {
        let history = generate(seed);
        for fault in Fault::all(&history.fs).iter().step_by(stride) {
            results.add(seed, &Trial::new(&history, fault));
        }
    }
    results.check();
}

fn search_sectors(generate: impl Fn(u64) -> History) {
    let stride: usize = setting("HARDLOG_SECTOR_STRIDE", budget(421, 31));
    let mut results = Results::default();
    for seed in seeds(3) {
        let history = generate(seed);
        let faults = Fault::all_sectors(&history.fs);
        let policies = [OnDamage::Refuse, OnDamage::Faulty];
        let all = faults.iter().flat_map(|fault| policies.map(|policy| (fault, policy)));
        for (fault, policy) in all.skip(usize::try_from(seed).unwrap() % stride).step_by(stride) {
            results.add(seed, &Trial::with_policy(&history, fault, policy));
        }
    }
    results.check();
}

fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let first: u64 = setting("HARDLOG_FAULT_SEED", 0);
    first..first + setting("HARDLOG_FAULT_HISTORIES", default_count)
}

#[derive(Default)]
struct Results {
    trial_count: usize,
    repair_count: usize,
    successes: Successes,
    wrong: Vec<String>,
}

impl Results {
    fn add(&mut self, seed: u64, trial: &Trial<'_>) {
        self.trial_count += 1;
        self.repair_count += usize::from(trial.needs_repair);
        self.run(seed, trial, &procedures::ALL);
        self.run(seed, trial, &advice::ALL);
        self.run(seed, trial, &rules::ALL);
    }

    fn run(&mut self, seed: u64, trial: &Trial<'_>, procedures: &[(&str, Procedure)]) {
        for (name, procedure) in procedures {
            if let Err(why) = procedure(trial) {
                let Trial { fault, on_damage, .. } = trial;
                self.wrong.push(format!("history {seed}, {fault:?}, {on_damage:?}, {name}: {why}"));
            }
        }
        for (operation, has_succeeded) in trial.attempts.take() {
            self.successes.record(operation, has_succeeded);
        }
    }

    fn check(&self) {
        let Self { trial_count, repair_count, successes, wrong } = self;
        println!("tried {trial_count} faults, of which {repair_count} needed a repair");
        assert!(wrong.is_empty(), "{} results are wrong:\n{}", wrong.len(), wrong.join("\n"));
        assert!(*repair_count > 0, "no fault needed a repair");
        successes.assert_usual();
    }
}
