//! A history in which groups are written, added, removed and rewritten. After a fault at any of its
//! calls, the directory must open with all durable data.

use std::{ops::Range, sync::Arc};

use hardlog::{
    Entry, Groups, HardState,
    fs::sim::{Fault, SimFs},
};
use hardlog_effort::payloads::Payloads;

use super::Run;
use crate::{
    Check,
    crash::world::options,
    history::{History, Key},
    store::Store,
    view::{Op, View},
};

/// Returns the numbers of the calls that the history makes without a fault.
///
/// # Errors
/// If the history fails anyway.
pub fn calls() -> Check<Range<u64>> {
    let mut harness = Harness::new()?;
    let first = harness.fs.calls();
    harness.run_steps()?;
    let end = harness.fs.calls();
    ensure!(harness.check_restart()?.errors == 0, "the history fails without any fault");
    Ok(first..end)
}

/// Runs the history with a fault at one of its [`calls`].
///
/// # Errors
/// A description of the violated guarantee.
pub fn run_with_fault(fault: Fault) -> Check<Run> {
    let mut harness = Harness::new()?;
    harness.fs.inject(fault);
    harness.fault = Some(fault);
    harness.run_steps()?;
    ensure!(harness.fs.struck() > 0, "the fault affected no call");
    harness.check_restart()
}

struct Harness {
    fs: SimFs,
    fault: Option<Fault>,
    store: Store,
    history: History,
    run: Run,
}

impl Harness {
    fn new() -> Check<Self> {
        let fs = SimFs::new(1);
        let store = open(fs.clone(), true)?;
        Ok(Self {
            fs,
            fault: None,
            store,
            history: History::of_log(View::new(1)),
            run: Run::default(),
        })
    }

    fn run_steps(&mut self) -> Check {
        self.add(&[1])?;
        self.add(&[2, 3, 4])?;
        (1..=4).try_for_each(|key| self.append(&[key], 3, 50))?;
        self.sync()?;
        self.vote(2)?;
        self.append(&[1], 2, 3000)?;
        self.append(&[1, 2, 3, 4], 1, 20)?;
        self.rotate()?;
        self.append(&[3], 2, 5000)?;
        self.sync()?;
        self.rotate()?;
        self.write(&[1], |_, view| Op::Trim((view.next() - 1).max(view.first)))?;
        self.succeeds(self.groups().carry_now())?;
        self.vote(3)?;
        self.remove(4)?;
        self.add(&[4])?;
        self.append(&[4], 1, 9)?;
        self.rotate()?;
        self.append(&[1, 2, 3, 4], 1, 20)?;
        self.sync()
    }

    fn groups(&self) -> &Groups {
        self.store.groups.as_ref().expect("the store was opened as groups")
    }

    fn succeeds<T>(&mut self, result: hardlog::Result<T>) -> Check<bool> {
        result.map(|_| true).or_else(|e| self.run.record_error(&e).map(|()| false))
    }

    fn add(&mut self, keys: &[u64]) -> Check {
        let mut keys = keys.to_vec();
        keys.retain(|key| !self.store.logs.contains_key(&Some(*key)));
        if keys.is_empty() {
            return Ok(());
        }
        let mut state = self.history.state().clone();
        state.extend(keys.iter().map(|key| (Some(*key), Arc::new(View::new(1)))));
        let result = self.groups().add_all(keys).map(drop);
        self.store.record_groups(&mut self.history, state, result.is_ok());
        self.succeeds(result).map(drop)
    }

    fn remove(&mut self, key: u64) -> Check {
        if self.store.logs.remove(&Some(key)).is_none() {
            return Ok(());
        }
        let mut state = self.history.state().clone();
        state.remove(&Some(key));
        let result = self.groups().remove(key);
        self.store.record_groups(&mut self.history, state, result.is_ok());
        self.succeeds(result).map(drop)
    }

    /// Writes one batch, with a change for each of these groups that exists.
    fn write(&mut self, keys: &[u64], op: impl Fn(u64, &View) -> Op) -> Check {
        let state = self.history.state();
        let part = |&key: &u64| Some((Some(key), vec![op(key, state.get(&Some(key))?)]));
        let batch: Vec<(Key, Vec<Op>)> = keys.iter().filter_map(part).collect();
        if batch.is_empty() {
            return Ok(());
        }
        let written = self.store.write(&batch);
        let after = self.history.after(&batch);
        if self.succeeds(written)? {
            self.history.push(after);
        } else {
            self.history.push_unknown(after);
        }
        self.check_readers()
    }

    fn append(&mut self, keys: &[u64], count: u64, len: usize) -> Check {
        self.write(keys, |key, view| {
            let payload = |index: u64| Payloads::colliding(0).distinct(key << 32 | index, len);
            let entry = |index| Entry::new(index, view.hard_state().term, payload(index));
            Op::Entries((view.next()..view.next() + count).map(entry).collect())
        })
    }

    fn vote(&mut self, key: u64) -> Check {
        self.write(&[key], |_, view| {
            let old = view.hard_state();
            Op::Hard(HardState { term: old.term + 1, vote: Some(key), ..old })
        })
    }

    fn sync(&mut self) -> Check {
        if self.succeeds(self.store.default_log().sync())? {
            self.history.acknowledge(self.history.current());
            // As in a single log, a failed write may survive until its segment has a successor.
            if self.store.default_log().halted().is_none() {
                self.history = History::new(self.history.state().clone());
            }
        }
        self.check_readers()
    }

    fn rotate(&mut self) -> Check {
        let rotated = self.store.log(None).rotate_now();
        self.succeeds(rotated).map(drop)
    }

    /// If the fault hits a read and fails the comparison, that is repeated without it.
    fn check_readers(&self) -> Check {
        let triggered = self.fs.faults_triggered();
        let compared = self.compare_readers();
        if compared.is_ok() || self.fs.faults_triggered() == triggered {
            return compared;
        }
        self.fs.clear_faults();
        self.compare_readers()?;
        self.fault.into_iter().for_each(|fault| self.fs.inject(fault));
        Ok(())
    }

    fn compare_readers(&self) -> Check {
        for (key, log) in &self.store.logs {
            let seen = View::of(log)?;
            ensure!(seen == *self.history.state()[key], "group {key:?} shows {}", seen.brief());
        }
        Ok(())
    }

    /// Clears the fault and restarts. No power is lost, so no vote may be ahead of its entries.
    fn check_restart(self) -> Check<Run> {
        let Self { fs, store, history, run, .. } = self;
        fs.clear_faults();
        drop(store);
        let found = open(fs.kill_image(), false)?.read_all()?;
        for (key, view) in history.check(history.durable(), &found)? {
            let view = Arc::new(View { lost: None, ..Arc::unwrap_or_clone(view) });
            let allowed = &history.states()[history.durable()..];
            let is_exact = allowed.iter().any(|state| state.get(&key) == Some(&view));
            ensure!(is_exact, "group {key:?} mixes two states: {}", view.brief());
        }
        Ok(run)
    }
}

fn open(fs: SimFs, may_create: bool) -> Check<Store> {
    let opened = Store::open(Arc::new(fs), options().create_if_missing(may_create), true);
    opened.map_err(|e| format!("the store does not open: {e}"))
}
