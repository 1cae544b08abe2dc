//! Histories in which most batches have one entry and a slot value of each of several groups, and in
//! which reclamation has rewritten the older entries.

use hardlog::{
    Batch, Class, Entry, Groups, backup,
    fs::{
        Dir,
        sim::{Rng, SimFs},
    },
};
use hardlog_effort::budget;
use hardlog_tests::mode::{Mode, noise};

use super::{
    faults::{Fault, Kind},
    history::{self, History, Key, Member, SLOT, Style},
    procedures::{Trial, is_good},
};

const GROUP_COUNT: u64 = 8;
/// Starts every slot value that a later batch replaces.
const OUTDATED: &str = "an outdated value of a slot";

/// Every fourth history has a single log.
pub(super) fn generate(seed: u64) -> History {
    let mut rng = Rng::new(seed);
    let keys: Vec<Key> =
        if seed % 4 == 3 { vec![None] } else { (1..=GROUP_COUNT).map(Some).collect() };
    let options = history::options(Mode::Plain, 64 << 10).compression(seed % 3 != 1);
    History::write_together(options, Style::HardState, &keys, |groups, members| {
        history::seed_payloads(members, seed);
        let count = if members.len() == 1 { 120 } else { 18 } + rng.below(8);
        for round in 0..count {
            write_readys(groups, members, &format!("{OUTDATED} {round:03}"));
            if round == 4 && members.len() > 1 {
                rewrite(groups);
            }
            if rng.below(3) == 0 {
                history::act(members, &mut rng);
            }
        }
        write_readys(groups, members, "the value that the slot ends with");
    })
}

fn write_readys(groups: &Groups, members: &mut [Member], value: &str) {
    let mut batches = vec![Batch::new(); members.len()];
    for (Member { key, model, .. }, batch) in members.iter_mut().zip(&mut batches) {
        let index = model.next();
        let value = format!("{value} {}", key.unwrap_or(0));
        model.terms.insert(index, model.hard_state.term);
        model.hard_state.commit = model.hard_state.commit.max(index.saturating_sub(2));
        model.slot = Some(value.clone().into());
        batch.append(model.entry(*key, index)).save_hard_state(model.hard_state);
        batch.save_meta(SLOT, Class::Ordered, value);
    }
    groups.write(members.iter_mut().map(|member| &mut member.log).zip(&batches)).unwrap();
    members[0].log.sync().unwrap();
}

/// Writes garbage until reclamation has moved all entries so far.
fn rewrite(groups: &Groups) {
    let mut log = groups.add(u64::MAX).unwrap();
    for index in 1..24 {
        log.append(&[Entry::new(index, 1, noise(index, 20_000))]).unwrap();
    }
    drop(log);
    groups.remove(u64::MAX).unwrap();
    groups.default_log().unwrap().reclaim().unwrap();
}

#[test]
fn a_damaged_slot_value_that_was_replaced_costs_nothing() {
    for seed in [0, 1, 3, 7].into_iter().take(budget(1, 4)) {
        let history = generate(seed);
        let mut faults = Vec::new();
        let mut in_states = Vec::new();
        for segment in hardlog_tests::evidence::segments(&history.fs).iter().rev() {
            let name = &segment.name;
            let bytes = history.fs.read_file(Dir::Root, name).unwrap();
            let state_end = segment.headers.iter().rfind(|header| header.state).unwrap().end;
            for at in (0..bytes.len()).filter(|&at| bytes[at..].starts_with(OUTDATED.as_bytes())) {
                let kind = Kind::FlippedBit(at as u64);
                let list = if at < state_end { &mut in_states } else { &mut faults };
                list.push(Fault { dir: Dir::Root, name: name.clone(), kind });
            }
        }
        assert!(faults.len() > 10, "history {seed} has only {} outdated values", faults.len());
        let sample = |all: Vec<Fault>, count| {
            let stride = all.len().div_ceil(count);
            all.into_iter().step_by(stride)
        };
        for fault in sample(in_states, budget(2, 8)).chain(sample(faults, budget(4, 32))) {
            let trial = Trial::new(&history, &fault);
            assert!(!trial.needs_repair, "history {seed}, {fault:?}");
            let fs = trial.damaged();
            let copy = SimFs::new(2);
            assert!(is_good(
                backup::backup(&fs, &copy, &mut |_| {}).unwrap().report.outcome_as_copy()
            ));
            let repaired = trial.repair(&trial.damaged(), None);
            for ends in [trial.served(&fs), trial.served(&fs), trial.served(&copy), repaired] {
                let result = ends.and_then(|ends| trial.ensure_complete(&ends));
                result.unwrap_or_else(|why| panic!("history {seed}, {fault:?}: {why}"));
            }
        }
    }
}

#[test]
fn the_histories_of_groups_have_rewritten_entries() {
    let history = generate(0);
    let oldest = history.fs.names(Dir::Root).into_iter().find(|name| name.ends_with(".wal"));
    assert!(
        oldest > Some(hardlog::internal::layout::segment_name(3)),
        "{oldest:?} was not reclaimed"
    );
    assert!(history.models.values().any(|model| model.snapshot_index == 0));
}
