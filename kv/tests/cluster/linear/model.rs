//! Histories and the model that they are checked against. Each key is a separate register, because
//! linearizability is compositional.
//!
//! A write with an unknown outcome may take effect at any time after its call, or never, so it is
//! modeled as returning last. It must be kept even if no read saw its value, because it may explain
//! a failed compare-and-set.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use todc_utils::{
    linearizability::{
        WGLChecker,
        history::{Action, History as Actions},
    },
    specifications::Specification,
};

/// An operation on a register, with its result. `old` and `done` are `None` if there was no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Write(u64),
    Read(Option<u64>),
    /// A write that returns the previous value.
    Swap {
        new: u64,
        old: Option<Option<u64>>,
    },
    /// Compare and set.
    Cas {
        expected: u64,
        new: u64,
        done: Option<bool>,
    },
}

impl Op {
    /// Returns the value that the operation may write.
    pub(super) fn written(&self) -> Option<u64> {
        match self {
            Self::Write(new) | Self::Swap { new, .. } | Self::Cas { new, .. } => Some(*new),
            Self::Read(_) => None,
        }
    }
}

/// The outcome of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The operation completed with this result.
    Done(Op),
    /// The operation may or may not have taken effect.
    Unknown,
    /// The operation was rejected and had no effect.
    Refused,
}

/// One operation. Times are in nanoseconds since the history began, and `returned` is `None` if the
/// outcome is unknown.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) key: String,
    pub(super) called: u64,
    pub(super) returned: Option<u64>,
    pub(super) op: Op,
}

/// The operations of all clients.
#[derive(Debug, Default)]
pub(super) struct History {
    operations: Vec<Operation>,
    /// The number of rejected attempts.
    pub(super) refused: usize,
}

impl History {
    pub(super) fn push(&mut self, operation: Operation) {
        self.operations.push(operation);
    }

    pub(super) fn append(&mut self, mut other: Self) {
        self.operations.append(&mut other.operations);
        self.refused += other.refused;
    }

    /// Returns the number of completed operations.
    pub(super) fn done(&self) -> usize {
        self.operations.iter().filter(|operation| operation.returned.is_some()).count()
    }

    /// Returns a key whose history is not linearizable, with its operations.
    pub(super) fn violation(&self) -> Option<(&str, Vec<&Operation>)> {
        let mut registers: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            registers.entry(&operation.key).or_default().push(operation);
        }
        registers.into_iter().find(|(_, operations)| !is_one_register(operations))
    }

    /// Panics if the history is not linearizable.
    pub(super) fn check(&self) {
        if let Some((key, mut operations)) = self.violation() {
            operations.sort_by_key(|operation| operation.called);
            let lines: Vec<String> = operations.iter().map(|line| format!("{line:?}")).collect();
            panic!("{key} is not linearizable:\n{}", lines.join("\n"));
        }
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys: BTreeSet<&str> = self.operations.iter().map(|one| one.key.as_str()).collect();
        let reads = self.operations.iter().filter(|one| one.op.written().is_none()).count();
        let (all, done) = (self.operations.len(), self.done());
        let unknown = all - done;
        write!(f, "{all} operations ({reads} reads, {unknown} of unknown outcome) ")?;
        write!(f, "on {} keys, {} refused", keys.len(), self.refused)
    }
}

struct Register;

impl Specification for Register {
    type State = Option<u64>;
    type Operation = Op;

    fn init() -> Self::State {
        None
    }

    fn apply(operation: &Op, state: &Self::State) -> (bool, Self::State) {
        match operation {
            Op::Write(new) => (true, Some(*new)),
            Op::Read(found) => (found == state, *state),
            Op::Swap { new, old } => (old.is_none_or(|old| old == *state), Some(*new)),
            Op::Cas { expected, new, done } => {
                let holds = *state == Some(*expected);
                (done.is_none_or(|done| done == holds), if holds { Some(*new) } else { *state })
            }
        }
    }
}

fn is_one_register(operations: &[&Operation]) -> bool {
    let mut actions = Vec::new();
    for (number, operation) in operations.iter().enumerate() {
        // Model each operation as a separate client, so that an unanswered one does not block the
        // next. On a tie, calls sort before returns, which treats the operations as concurrent.
        actions.push(((operation.called, 0, number), Action::Call(operation.op)));
        let returned = operation.returned.unwrap_or(u64::MAX);
        actions.push(((returned, 1, number), Action::Response(operation.op)));
    }
    actions.sort_by_key(|(at, _)| *at);
    let actions: Vec<_> =
        actions.into_iter().map(|((_, _, number), action)| (number, action)).collect();
    actions.is_empty() || WGLChecker::<Register>::is_linearizable(Actions::from_actions(actions))
}

fn history(operations: &[(u64, Option<u64>, Op)]) -> History {
    let mut history = History::default();
    for (called, returned, op) in operations {
        let (called, returned, op) = (*called, *returned, *op);
        history.push(Operation { key: "k".to_owned(), called, returned, op });
    }
    history
}

#[test]
fn the_checker_accepts_exactly_the_linearizable_histories() {
    let holds = |operations: &[_]| history(operations).violation().is_none();
    let wrote = (0, Some(10), Op::Write(7));
    let read = |found| Op::Read(found);
    assert!(holds(&[]));
    assert!(holds(&[wrote, (11, Some(12), read(Some(7)))]));
    assert!(!holds(&[wrote, (11, Some(12), read(None))]), "a stale read");
    assert!(holds(&[wrote, (5, Some(12), read(None))]), "the write was concurrent");
    assert!(!holds(&[wrote, (11, Some(12), read(Some(8)))]), "8 was never written");
    // A timed-out write may become visible late, but cannot disappear again.
    let lost = (0, None, Op::Write(7));
    assert!(holds(&[lost, (50, Some(51), read(None)), (60, Some(61), read(Some(7)))]));
    assert!(!holds(&[lost, (50, Some(51), read(Some(7))), (60, Some(61), read(None))]));
    // The same holds for a compare-and-set, whose result must match the register.
    let cas = |done| Op::Cas { expected: 7, new: 8, done };
    assert!(holds(&[wrote, (11, None, cas(None)), (20, Some(21), read(Some(8)))]));
    assert!(holds(&[wrote, (11, Some(12), cas(Some(true))), (20, Some(21), read(Some(8)))]));
    assert!(!holds(&[wrote, (11, Some(12), cas(Some(false)))]));
    assert!(!holds(&[(11, Some(12), cas(Some(true)))]), "it was never 7");
    // A failed compare-and-set can be explained by an earlier unseen write, but not by a later one.
    let other = |called| (called, None, Op::Write(9));
    let (fails, next) = ((30, Some(31), cas(Some(false))), (40, Some(41), Op::Write(10)));
    assert!(holds(&[wrote, (11, Some(12), read(Some(7))), other(20), fails, next]));
    assert!(holds(&[wrote, (11, None, cas(None)), fails]), "the timed-out CAS took effect");
    assert!(!holds(&[wrote, other(32), fails, next]));
    assert!(!holds(&[wrote, other(20), fails, (40, Some(41), read(Some(7)))]), "7 came back");
    let swap = |new, old| Op::Swap { new, old: Some(old) };
    assert!(holds(&[wrote, (11, Some(12), swap(8, Some(7))), (13, Some(14), swap(9, Some(8)))]));
    assert!(!holds(&[wrote, (11, Some(12), swap(8, None))]));
}
