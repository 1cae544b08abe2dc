//! Injects a one-time or permanent fault at each file system call while groups are written, added,
//! removed and rewritten. Afterwards the directory must open with all durable data.

use std::{collections::BTreeMap, sync::Arc};

use hardlog::{
    Entry, Error, Groups, HardState, Log, Result,
    fs::sim::{EIO, ENOSPC, Effect, Fault, SimFs, When},
};
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_tests::{
    crash::world::options,
    view::{Op, View, batch_of},
};

/// The states that a log may have after a restart: as of the last sync, or of any later write.
type Possible = Vec<View>;

struct Harness {
    fs: SimFs,
    groups: Option<Groups>,
    logs: BTreeMap<u64, (Log, Possible)>,
    /// Groups whose addition or removal failed, and which therefore may or may not exist.
    indeterminate: BTreeMap<u64, Possible>,
    errors: u64,
}

impl Harness {
    fn new(fault: Option<Fault>) -> Self {
        let fs = SimFs::new(1);
        let groups = Some(Groups::create_on(Arc::new(fs.clone()), options()).unwrap());
        fault.into_iter().for_each(|fault| fs.inject(fault));
        Self { fs, groups, logs: BTreeMap::new(), indeterminate: BTreeMap::new(), errors: 0 }
    }

    /// Records an error, which must be one that a failing disk can cause.
    fn record_error<T>(&mut self, result: Result<T>) -> Option<T> {
        match result {
            Ok(done) => Some(done),
            Err(Error::Io { .. } | Error::Full { .. } | Error::Poisoned { .. }) => {
                self.errors += 1;
                None
            }
            Err(e) => panic!("{e}"),
        }
    }

    fn history(&mut self) {
        self.add(&[1]);
        self.add(&[2, 3, 4]);
        for key in 1..=4 {
            self.append(key, 3, 50);
        }
        self.sync();
        self.vote(2);
        self.append(1, 2, 3000);
        self.together();
        self.rotate();
        self.append(3, 2, 5000);
        self.sync();
        self.rotate();
        self.write(1, &|view| Op::Trim((view.next() - 1).max(view.first)));
        self.rewrite();
        self.vote(3);
        self.remove(4);
        self.add(&[4]);
        self.append(4, 1, 9);
        self.rotate();
        self.together();
        self.sync();
    }

    fn add(&mut self, keys: &[u64]) {
        let keys: Vec<u64> = keys.iter().copied().filter(|key| !self.exists(*key)).collect();
        let added = self.groups.as_ref().unwrap().add_all(keys.iter().copied());
        match self.record_error(added) {
            Some(logs) => {
                for (&key, log) in keys.iter().zip(logs) {
                    self.indeterminate.remove(&key);
                    self.logs.insert(key, (log, vec![View::new(1)]));
                }
            }
            None => {
                for key in keys {
                    self.indeterminate.entry(key).or_default().push(View::new(1));
                }
            }
        }
    }

    /// Whether the group exists after a failed addition or removal. If so, tracks it again.
    fn exists(&mut self, key: u64) -> bool {
        let Ok(log) = self.groups.as_ref().unwrap().get(key) else { return false };
        let possible = self.indeterminate.remove(&key).unwrap();
        self.logs.insert(key, (log, possible));
        true
    }

    fn remove(&mut self, key: u64) {
        let Some((log, possible)) = self.logs.remove(&key) else { return };
        drop(log);
        let removed = self.groups.as_ref().unwrap().remove(key);
        if self.record_error(removed).is_none() {
            self.indeterminate.insert(key, possible);
        }
    }

    fn write(&mut self, key: u64, op: &dyn Fn(&View) -> Op) {
        let Some((log, possible)) = self.logs.get_mut(&key) else { return };
        let mut view = View::of(log).unwrap();
        let op = op(&view);
        view.apply(&op);
        possible.push(view.clone());
        let written = log.write(&batch_of(std::slice::from_ref(&op)));
        if written.is_ok() {
            assert_eq!(View::of(log).unwrap(), view);
        }
        self.record_error(written);
    }

    fn append(&mut self, key: u64, count: u64, len: usize) {
        self.write(key, &|view| Op::Entries(more(view, key, count, len)));
    }

    fn vote(&mut self, key: u64) {
        self.write(key, &|view| {
            let hs = view.hard_state();
            Op::Hard(HardState { term: hs.term + 1, vote: Some(key), ..hs })
        });
    }

    fn together(&mut self) {
        let mut parts = Vec::new();
        for (&key, (log, possible)) in &mut self.logs {
            let mut view = View::of(log).unwrap();
            let op = Op::Entries(more(&view, key, 1, 20));
            view.apply(&op);
            possible.push(view);
            parts.push((log, batch_of(&[op])));
        }
        let parts = parts.iter_mut().map(|(log, batch)| (&mut **log, &*batch));
        let written = self.groups.as_ref().unwrap().write(parts);
        self.record_error(written);
    }

    fn sync(&mut self) {
        let Some((log, _)) = self.logs.values().next() else { return };
        let synced = log.sync();
        if self.record_error(synced).is_some() {
            for (log, possible) in self.logs.values_mut() {
                *possible = vec![View::of(log).unwrap()];
            }
        }
    }

    fn rotate(&mut self) {
        let Some((log, _)) = self.logs.values_mut().next() else { return };
        let rotated = log.rotate_now();
        self.record_error(rotated);
    }

    fn rewrite(&mut self) {
        let carried = self.groups.as_ref().unwrap().carry_now();
        self.record_error(carried);
    }

    /// Clears the fault, restarts, and checks each group.
    fn check_after_fault(mut self) {
        self.fs.clear_faults();
        let wanted: BTreeMap<u64, Possible> =
            std::mem::take(&mut self.logs).into_iter().map(|(key, (_, all))| (key, all)).collect();
        self.groups = None;
        let (groups, _) = Groups::open_on(Arc::new(self.fs.kill_image()), options()).unwrap();
        let found: BTreeMap<u64, View> = groups
            .list()
            .iter()
            .map(|info| {
                let mut view = View::of(&groups.get(info.key).unwrap()).unwrap();
                view.lost = None;
                (info.key, view)
            })
            .collect();
        for (key, possible) in &wanted {
            let found = found.get(key).unwrap_or_else(|| panic!("group {key} is missing"));
            assert!(possible.contains(found), "group {key} is {found:?}, not one of {possible:?}");
        }
        for (key, found) in found.iter().filter(|(key, _)| !wanted.contains_key(key)) {
            let possible =
                self.indeterminate.get(key).unwrap_or_else(|| panic!("group {key} reappeared"));
            assert!(possible.contains(found), "group {key} is {found:?}, not one of {possible:?}");
        }
    }
}

fn more(view: &View, key: u64, count: u64, len: usize) -> Vec<Entry> {
    let (next, term) = (view.next(), view.hard_state.hard.0);
    let payload = |index: u64| Payloads::colliding(0).distinct(key << 32 | index, len);
    (next..next + count).map(|index| Entry::new(index, term, payload(index))).collect()
}

#[test]
fn any_call_may_fail_once_or_permanently() {
    let mut harness = Harness::new(None);
    let begun = harness.fs.calls();
    harness.history();
    assert_eq!(harness.errors, 0);
    let calls = harness.fs.calls();
    harness.check_after_fault();
    let mut errors = 0;
    for n in (begun..calls).step_by(budget(29, 1)) {
        for (effect, lasting) in [
            (Effect::Fail(EIO), false),
            (Effect::Fail(EIO), true),
            (Effect::Fail(ENOSPC), true),
            (Effect::DoneButFail(EIO), false),
        ] {
            let mut harness = Harness::new(Some(Fault { when: When::Any(n), effect, lasting }));
            harness.history();
            assert!(harness.fs.struck() > 0, "{n}");
            errors += harness.errors;
            harness.check_after_fault();
        }
    }
    assert!(errors > budget(0, 100), "{errors}");
}
