//! The variant that starts a shortage at every file system call of a fixed workload.
//!
//! The workload creates a store, rotates, trims, rewrites, takes snapshots and reopens. Each run
//! fails one of its calls, or all calls for a while, with one error. Calls into the log may fail
//! meanwhile. Afterwards, and without a reopen, the log must accept writes and free all space.
//!
//! The test runs the background worker itself, so the calls have the same order in every run.

use std::{cell::Cell, io, sync::Arc, time::Duration};

use hardlog::{
    Error, Options,
    fs::{Dir, Fs},
};

use super::{Check, config::Random, workload};
use crate::{
    catch_panic,
    each_call::{self, Injection, injections},
    history::{History, Key},
    store::{Store, write_snapshot},
    view::{Op, View, batch_of},
};

/// The group that keeps its entries, so that they have to be rewritten.
const LAGGING: u64 = 1;
/// A lasting shortage ends after this many steps, including the one in which it began.
const LASTING_STEPS: u32 = 3;
/// The one failure with an unknown outcome, after which the log must be reopened.
const UNKNOWN_OUTCOME: &str = "sync the directory of";

/// The kind of store that a search uses.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Whether the store has a lagging group besides the default log.
    pub has_groups: bool,
    /// The value of `Options::background`.
    pub has_worker: bool,
}

/// Its effect is an error number, and only the calls that can return that are counted.
type Shortage = Injection<i32>;

thread_local! {
    static SHORTAGE: Cell<Option<Shortage>> = const { Cell::new(None) };
    static CALL_COUNT: Cell<u64> = const { Cell::new(0) };
}

/// Counts a call of this thread that can return the `possible` errors. Returns the one with which
/// it must fail, if any.
#[must_use]
pub fn injected_error(possible: &[i32]) -> Option<i32> {
    let shortage = SHORTAGE.get().filter(|shortage| possible.contains(&shortage.effect))?;
    let number = CALL_COUNT.replace(CALL_COUNT.get() + 1);
    let fails = number == shortage.call || shortage.is_lasting && number > shortage.call;
    fails.then_some(shortage.effect)
}

/// Starts a shortage with `errno` at every `stride`th call. `new_fs` returns an empty directory
/// whose calls consult [`injected_error`]. Returns the number of runs.
///
/// # Errors
/// As [`each_call::fail`].
pub fn search(
    setup: Setup,
    errno: i32,
    stride: usize,
    new_fs: &dyn Fn() -> Arc<dyn Fs>,
) -> Check<usize> {
    let run = |shortage| Run::new(setup, new_fs(), shortage).execute();
    run(Shortage { call: u64::MAX, effect: errno, is_lasting: false })?;
    let calls = (0..CALL_COUNT.get()).rev().step_by(stride);
    let runs = each_call::fail(injections(calls, &[errno]), run);
    runs.map(|runs| runs.len()).map_err(|why| format!("{setup:?}, error {errno}: {why}"))
}

#[derive(Clone, Copy, Debug)]
enum Step {
    AddGroup,
    Append,
    Vote,
    /// Takes a snapshot of the default log and trims all of its entries.
    Compact,
    /// Runs the background worker, or `reclaim` if there is none.
    Reclaim,
    Close,
    /// Drops the store with an unfinished snapshot, as a killed process does.
    Kill,
}

const WORKLOAD: [Step; 17] = {
    use Step::{AddGroup, Append, Close, Compact, Kill, Reclaim, Vote};
    [
        AddGroup, Vote, Append, Reclaim, Append, Compact, Append, Compact, Append, Compact,
        Reclaim, Append, Close, Vote, Kill, Append, Reclaim,
    ]
};

struct Run {
    setup: Setup,
    fs: Arc<dyn Fs>,
    shortage: Shortage,
    /// `None` until the next step opens the store.
    store: Option<Store>,
    history: History,
    random: Random,
}

impl Run {
    fn new(setup: Setup, fs: Arc<dyn Fs>, shortage: Shortage) -> Self {
        let history = History::of_log(View::new(1));
        Self { setup, fs, shortage, store: None, history, random: Random::new(1) }
    }

    fn execute(mut self) -> Check {
        CALL_COUNT.set(0);
        SHORTAGE.set(Some(self.shortage));
        let result = catch_panic(|| self.run_until_shortage_ends());
        SHORTAGE.set(None);
        result?;
        let halted = self.store.as_ref().and_then(|store| store.default_log().halted());
        if halted.is_some_and(|why| why.contains(UNKNOWN_OUTCOME)) {
            self.store = None;
        }
        self.check_resumption()?;
        self.require(Step::Close)?;
        self.open()?.map_err(|e| format!("the store does not open: {e}"))
    }

    fn run_until_shortage_ends(&mut self) -> Check {
        let mut steps_left = if self.shortage.is_lasting { LASTING_STEPS } else { 1 };
        let cause = io::Error::from_raw_os_error(self.shortage.effect).to_string();
        for step in WORKLOAD {
            let result = self.open()?.and_then(|()| self.step(step));
            let has_begun = CALL_COUNT.get() > self.shortage.call;
            if let Err(e) = result {
                let text = e.to_string();
                let names_cause = matches!(e, Error::Full { .. }) || text.contains(&cause);
                let is_expected = e.is_shortage() || text.contains(UNKNOWN_OUTCOME);
                ensure!(has_begun && names_cause && is_expected, "{step:?} fails with: {e}");
            }
            steps_left -= u32::from(has_begun);
            if steps_left == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Checks that writes succeed, and that every file from the time of the shortage is deleted.
    fn check_resumption(&mut self) -> Check {
        self.require(Step::Reclaim)?;
        let halted = self.store().default_log().halted().filter(|_| self.setup.has_worker);
        ensure!(halted.is_none(), "the worker leaves the log halted: {halted:?}");
        let before = self.files()?;
        self.require(Step::Vote)?;
        let mut remaining = Vec::new();
        for _ in 0..12 {
            for step in [Step::Append, Step::Compact, Step::Reclaim] {
                self.require(step)?;
            }
            remaining = self.files()?;
            remaining.retain(|name| before.contains(name));
            if remaining.is_empty() {
                break;
            }
        }
        ensure!(remaining.is_empty(), "{remaining:?} are never deleted");
        let found = self.store().read_all()?;
        self.history.check(self.history.current(), &found).map(drop)
    }

    /// The files of the store, except those that it always has.
    fn files(&self) -> Check<Vec<String>> {
        const PERMANENT: [&str; 4] =
            ["LOCK", "spare-ballast-1", "spare-ballast-2", "spare-ballast-3"];
        let mut names = Vec::new();
        for dir in Dir::ALL {
            let mut found = self.fs.list(dir).map_err(|e| format!("cannot list {dir:?}: {e}"))?;
            found.retain(|file| file.len > 0 && !PERMANENT.contains(&file.name.as_str()));
            names.extend(found.iter().map(|file| format!("{}/{}", dir.name(), file.name)));
        }
        Ok(names)
    }

    fn require(&mut self, step: Step) -> Check {
        let result = self.open()?.and_then(|()| self.step(step));
        result.map_err(|e| format!("after the shortage, {step:?} fails with: {e}"))
    }

    /// Opens the store unless it is open, and compares it with the model.
    fn open(&mut self) -> Check<Result<(), Error>> {
        if self.store.is_some() {
            return Ok(Ok(()));
        }
        let options = Options::new()
            .segment_size(32 << 10)
            .recent_max(0)
            .reuse_files(2)
            .create_if_missing(true)
            .background(self.setup.has_worker)
            .manual_worker(true);
        let store = match Store::open(Arc::clone(&self.fs), options, self.setup.has_groups) {
            Ok(store) => self.store.insert(store),
            Err(e) => return Ok(Err(e)),
        };
        let log = store.default_log();
        ensure!(store.report.read_only == log.halted(), "the report contradicts `halted`");
        log.syncer().check_usable().map_err(|e| format!("an open has succeeded, but {e}"))?;
        let shortage = SHORTAGE.take();
        let found = store.read_all();
        SHORTAGE.set(shortage);
        let state = self.history.check(self.history.durable(), &found?)?;
        self.history = History::new(state);
        Ok(Ok(()))
    }

    fn store(&mut self) -> &mut Store {
        self.store.as_mut().expect("the store is opened before each step")
    }

    fn step(&mut self, step: Step) -> Result<(), Error> {
        let view = Arc::clone(&self.history.state()[&None]);
        match step {
            Step::AddGroup => self.add_group(),
            Step::Append => self.append(None, 8000),
            Step::Vote => {
                let vote = workload::vote(&mut self.random, &view);
                self.write(None, vec![vote])
            }
            Step::Compact => {
                let Some(id) = view.id(view.next() - 1) else { return Ok(()) };
                let mark = write_snapshot(None, self.store().default_log(), id)?;
                self.write(None, vec![Op::Mark(mark), Op::Trim(view.next())])
            }
            Step::Reclaim if self.setup.has_worker => {
                for _ in 0..2 {
                    self.store().default_log().run_worker(Duration::from_secs(1));
                }
                Ok(())
            }
            Step::Reclaim => self.store().log(None).reclaim(),
            Step::Close => self.store.take().map_or(Ok(()), Store::close),
            Step::Kill => {
                let snapshots = self.store().default_log().snapshots();
                let unfinished = snapshots.begin(hardlog::EntryId::new(view.next(), 1), b"");
                self.store = None;
                unfinished.map(drop)
            }
        }
    }

    fn add_group(&mut self) -> Result<(), Error> {
        let key = Some(LAGGING);
        let mut state = self.history.state().clone();
        state.insert(key, Arc::new(View::new(1)));
        let Some(store) = &mut self.store else { return Ok(()) };
        let Some(groups) = &store.groups else { return Ok(()) };
        let added = groups.add(LAGGING).map(drop);
        store.record_groups(&mut self.history, state, added.is_ok());
        added.and_then(|()| self.append(key, 100))
    }

    fn append(&mut self, key: Key, len: u64) -> Result<(), Error> {
        let entries = workload::entries(&mut self.random, &self.history.state()[&key], 1, len);
        self.write(key, vec![entries])
    }

    /// Writes a batch and waits until it is durable.
    fn write(&mut self, key: Key, ops: Vec<Op>) -> Result<(), Error> {
        let batch = batch_of(&ops);
        let after = self.history.after(&[(key, ops)]);
        let ticket = self.store().log(key).write(&batch);
        match ticket {
            Ok(_) => self.history.push(after),
            Err(_) => self.history.push_unknown(after),
        }
        self.store().log(key).syncer().wait(ticket?)?;
        self.history.acknowledge(self.history.current());
        Ok(())
    }
}
