//! Checks that the client histories of simulated clusters are linearizable.
//!
//! Registers are independent, so each is checked separately. A write with an unknown outcome may
//! take effect at any time after its call, so it is modelled as returning last.

use std::collections::BTreeMap;

use hardlog_effort::budget;
use hardlog_raft::internal::sim::{
    client::{History, Op, Operation},
    play::{Misuse, RunOptions, run},
};
use todc_utils::{
    linearizability::{
        WGLChecker,
        history::{Action, History as Actions},
    },
    specifications::Specification,
};

/// A register that is initially empty.
struct Register;

impl Specification for Register {
    type State = Option<u64>;
    type Operation = Op;

    fn init() -> Self::State {
        None
    }

    fn apply(operation: &Op, state: &Self::State) -> (bool, Self::State) {
        match operation {
            Op::Write { value, .. } => (true, Some(*value)),
            Op::Read { found, .. } => (found == state, *state),
        }
    }
}

const fn key(op: &Op) -> u8 {
    match op {
        Op::Write { key, .. } | Op::Read { key, .. } => *key,
    }
}

fn is_linearizable(history: &History) -> bool {
    let mut registers: BTreeMap<u8, Vec<Operation>> = BTreeMap::new();
    for operation in history {
        registers.entry(key(&operation.op)).or_default().push(*operation);
    }
    registers.values().all(|operations| is_one_register(operations))
}

fn is_one_register(operations: &[Operation]) -> bool {
    let mut actions = Vec::new();
    for (number, operation) in operations.iter().enumerate() {
        let client = usize::try_from(operation.client).expect("the client id should fit in usize");
        // Order calls before returns at the same instant, so that such operations are concurrent.
        actions.push(((operation.called, 0, number), client, Action::Call(operation.op)));
        let returned = operation.returned.unwrap_or(u64::MAX);
        actions.push(((returned, 1, number), client, Action::Response(operation.op)));
    }
    actions.sort_by_key(|(at, ..)| *at);
    let actions: Vec<_> = actions.into_iter().map(|(_, client, action)| (client, action)).collect();
    actions.is_empty() || WGLChecker::<Register>::is_linearizable(Actions::from_actions(actions))
}

fn operation(client: u64, called: u64, returned: Option<u64>, op: Op) -> Operation {
    Operation { client, called, returned, op }
}

#[test]
fn the_checker_accepts_only_linearizable_histories() {
    let write = |value| Op::Write { key: 1, value };
    let read = |found| Op::Read { key: 1, found };
    let wrote = operation(1, 0, Some(10), write(7));
    assert!(is_linearizable(&vec![]));
    assert!(is_linearizable(&vec![wrote, operation(2, 11, Some(12), read(Some(7)))]));
    assert!(!is_linearizable(&vec![wrote, operation(2, 11, Some(12), read(None))]), "stale");
    assert!(is_linearizable(&vec![wrote, operation(2, 5, Some(12), read(None))]), "concurrent");
    // An abandoned write may become visible late, but must then stay visible.
    let lost = operation(1, 0, None, write(7));
    let (sees, misses) = (read(Some(7)), read(None));
    let late = vec![lost, operation(2, 50, Some(51), misses), operation(2, 60, Some(61), sees)];
    assert!(is_linearizable(&late));
    let back = vec![lost, operation(2, 50, Some(51), sees), operation(2, 60, Some(61), misses)];
    assert!(!is_linearizable(&back));
}

#[test]
fn client_histories_are_linearizable() {
    let (mut operations, mut reads) = (0, 0);
    for seed in 20_000..budget(20_002, 20_400) {
        let outcome = run(seed, &RunOptions::default());
        assert_eq!(outcome.breach, None, "seed {seed}");
        assert!(is_linearizable(&outcome.history), "seed {seed} is not linearizable");
        operations += outcome.history.len();
        reads += outcome.tally.reads;
    }
    // A history without reads would be trivially linearizable.
    let is_enough = operations > budget(0, 20_000) && reads > budget(0, 5_000);
    assert!(is_enough, "{operations} operations, {reads} reads");
}

#[test]
#[ignore = "slow"]
fn the_checker_detects_stale_reads_from_a_deposed_leader() {
    let options = RunOptions { wrong: Some(Misuse::LocalReads), ..RunOptions::default() };
    let found = (0..300).find(|seed| !is_linearizable(&run(*seed, &options).history));
    let seed = found.expect("one of 300 seeds should produce a stale read");
    println!("local reads: not linearizable with seed {seed}");
}
