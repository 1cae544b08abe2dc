//! Checks many damaged copies in parallel, and counts their outcomes.

use std::{collections::BTreeMap, fmt, sync::Mutex, thread};

use super::Damage;
use crate::{Check, catch_panic, lock};

const FAILURES_MAX: usize = 20;

/// Outcomes of type `O` by kind of damage, and the first failures.
#[derive(Debug)]
pub struct Table<O> {
    /// The count of each outcome.
    pub counts: BTreeMap<(&'static str, O), u64>,
    /// The total number of entries that repair plans named as lost.
    pub named: u64,
    /// Descriptions of the first failures and panics.
    pub bad: Vec<String>,
}

impl<O: Ord + Send> Table<O> {
    /// `check` returns the outcome of one damage, and the number of entries named as lost.
    pub(crate) fn of(
        damages: &[Damage],
        check: impl Fn(&Damage) -> Check<(O, u64)> + Sync,
    ) -> Self {
        let mut table = Self { counts: BTreeMap::new(), named: 0, bad: Vec::new() };
        let shared = Mutex::new(&mut table);
        let pending = Mutex::new(damages.iter());
        let work = || {
            for damage in std::iter::from_fn(|| lock(&pending).next()) {
                let result = catch_panic(|| check(damage));
                lock(&shared).record(damage, result);
            }
        };
        thread::scope(|scope| {
            let threads = thread::available_parallelism().map_or(1, usize::from);
            (0..threads).for_each(|_| drop(scope.spawn(work)));
        });
        table
    }

    fn record(&mut self, damage: &Damage, result: Check<(O, u64)>) {
        match result {
            Ok((outcome, named)) => {
                *self.counts.entry((damage.kind(), outcome)).or_default() += 1;
                self.named += named;
            }
            Err(why) if self.bad.len() < FAILURES_MAX => {
                self.bad.push(format!("{damage:?}: {why}"))
            }
            Err(_) => {}
        }
    }
}

impl<O: fmt::Debug> fmt::Display for Table<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((kind, outcome), count) in &self.counts {
            writeln!(f, "{kind:<22} {count:>8}  {outcome:?}")?;
        }
        writeln!(f, "entries named as lost: {}", self.named)?;
        self.bad.iter().try_for_each(|bad| writeln!(f, "{bad}"))
    }
}
