//! Cuts the power after every disk call while several groups save their Readies together. All
//! groups must recover to the same save. `crash` covers a single log with all kinds of writes.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use hardlog::{
    Groups, Options,
    fs::{
        Fs,
        sim::{EIO, Effect, Fault, Model, Rng, SimFs, When},
    },
    internal::SyncPoint,
};
use hardlog_effort::payloads::Payloads;
use hardlog_raft_rs::{
    LogStorage, Result, Update,
    raft::{
        Storage,
        eraftpb::{HardState, Snapshot},
    },
    write_all,
};

use super::{
    crash::{LogState, log_state, ready},
    fixtures::{hard_state, options, snapshot, voters},
};

const GROUPS: u64 = 4;
const STEPS: usize = 40;

struct Node {
    groups: Groups,
    storages: Vec<LogStorage>,
    rng: Rng,
    payloads: Payloads,
}

impl Node {
    fn create(disk: &SimFs, seed: u64, options: Options) -> Self {
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let groups = Groups::create_on(fs, options).unwrap();
        let logs = groups.add_all(1..=GROUPS).unwrap();
        let mut storages: Vec<_> =
            logs.into_iter().map(|log| LogStorage::new(log).unwrap()).collect();
        storages.iter_mut().for_each(|storage| storage.bootstrap(voters(&[1, 2, 3])).unwrap());
        Self { groups, storages, rng: Rng::new(seed), payloads: Payloads::colliding(seed) }
    }

    /// Saves a Ready for a random subset of the groups. Returns true if it ended with a sync.
    fn step(&mut self) -> Result<bool> {
        let chosen = 1 + self.rng.below((1 << GROUPS) - 1);
        let mut drawn = Vec::new();
        for (number, storage) in self.storages.iter_mut().enumerate() {
            if chosen & (1 << number) != 0 {
                // Some groups receive a snapshot instead of entries.
                let installed = (self.rng.below(8) == 0).then(|| install(storage));
                let (snapshot, (entries, hard_state)) = match installed {
                    Some((snapshot, hard_state)) => (Some(snapshot), (vec![], hard_state)),
                    None => (None, ready(storage, &self.payloads, &mut self.rng)),
                };
                drawn.push((storage, snapshot, entries, hard_state));
            }
        }
        let is_synced = self.rng.below(3) == 0;
        let updates = drawn.iter_mut().map(|(storage, snapshot, entries, hard_state)| {
            let (snapshot, hard_state) = (snapshot.as_ref(), Some(&*hard_state));
            (&mut **storage, Update { snapshot, entries, hard_state })
        });
        let ticket = write_all(&self.groups, updates)?;
        if is_synced {
            self.storages[0].log().syncer().wait(ticket)?;
        }
        Ok(is_synced)
    }

    fn log_state(&self) -> Vec<LogState> {
        self.storages.iter().map(log_state).collect()
    }
}

fn install(storage: &LogStorage) -> (Snapshot, HardState) {
    let (last, term) = (storage.last_index().unwrap(), storage.log().hard_state().term + 1);
    let state = format!("state as of {last}");
    (snapshot(last + 3, term, &[1, 2, 3], &state), hard_state(term, 0, last + 3))
}

/// Opens a disk and checks that all groups match the same step of the history.
fn check(disk: &SimFs, history: &[Vec<LogState>], acked: usize, started: usize) {
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let (groups, report) = Groups::open_on(fs, options()).unwrap();
    let found = |key| {
        let storage = LogStorage::new(groups.get(key).unwrap()).unwrap();
        if let Some((meta, file)) = storage.restore().unwrap() {
            let state = std::io::read_to_string(file).unwrap();
            assert_eq!(state, format!("state as of {}", meta.index - 3));
        }
        log_state(&storage)
    };
    let found: Vec<_> = (1..=GROUPS).map(found).collect();
    let is_step = |step: usize| {
        history[step].iter().zip(&found).enumerate().all(|(group, (expected, found))| {
            // The term and vote may be newer than the rest.
            let term_and_vote = |m: &LogState| (m.hard_state.term, m.hard_state.vote);
            let newer = (step..=started)
                .any(|newer| term_and_vote(&history[newer][group]) == term_and_vote(found));
            let mut expected = expected.clone();
            (expected.hard_state.term, expected.hard_state.vote) = term_and_vote(found);
            newer && expected == *found
        })
    };
    assert!(
        (acked..=started).any(is_step),
        "acknowledged step {acked}, begun {started}; found {found:?}\n{report}"
    );
}

/// Records the state of all groups after each step.
fn history(seed: u64, options: &Options) -> Vec<Vec<LogState>> {
    let mut node = Node::create(&SimFs::new(seed), seed, options.clone());
    let mut history = vec![node.log_state()];
    for _ in 0..STEPS {
        node.step().unwrap();
        history.push(node.log_state());
    }
    history
}

/// Runs one seed with a power cut after every call. Returns the number of images checked.
fn campaign(seed: u64, options: &Options) -> usize {
    let known = history(seed, options);
    let disk = SimFs::new(seed);
    let mut node = Node::create(&disk, seed, options.clone());
    let shared = Arc::new([const { AtomicUsize::new(0) }; 3]);
    let [acked, started, opened] = &*shared;
    let (counters, expected) = (Arc::clone(&shared), known.clone());
    disk.on_step(move |disk, step| {
        // The log writes when a failed check drops it, and a second panic would abort the process.
        if std::thread::panicking() {
            return;
        }
        let [acked, started, opened] = &*counters;
        for image in disk.crash_images(Model::Strict, 12, &mut Rng::new(seed ^ step.number << 8)) {
            // Skips images with a failed writeback, which the engine's own campaigns cover.
            if image.harmed.is_none() {
                let (acked, started) =
                    (acked.load(Ordering::SeqCst), started.load(Ordering::SeqCst));
                check(&image.fs, &expected, acked, started);
                opened.fetch_add(1, Ordering::SeqCst);
            }
        }
    });
    for (number, expected) in known.iter().enumerate().skip(1) {
        started.store(number, Ordering::SeqCst);
        if node.step().unwrap() {
            acked.store(number, Ordering::SeqCst);
        }
        assert_eq!(node.log_state(), *expected, "seed {seed}: the second run differs");
    }
    disk.clear_hook();
    opened.load(Ordering::SeqCst)
}

#[test]
fn every_power_cut_leaves_all_groups_at_the_same_save() {
    let opened: usize = (1..=4).map(|seed| campaign(seed, &options())).sum();
    assert!(opened > 1000, "only {opened} states were opened");
}

#[test]
fn the_campaign_detects_an_omitted_sync() {
    for point in [SyncPoint::Batches, SyncPoint::Snapshot, SyncPoint::SnapshotName] {
        let found = (1..=4).any(|seed| {
            let run = || campaign(seed, &options().omit_sync(point));
            catch_unwind(AssertUnwindSafe(run)).is_err()
        });
        assert!(found, "omitting {point:?} was not detected");
    }
}

#[test]
fn an_io_error_leaves_all_groups_at_the_same_save() {
    let known = history(7, &options());
    let calls = {
        let disk = SimFs::new(7);
        let mut node = Node::create(&disk, 7, options());
        let first = disk.ops();
        for _ in 0..STEPS {
            node.step().unwrap();
        }
        first..disk.ops()
    };
    assert!(calls.end - calls.start > 100, "{calls:?}");
    for call in calls {
        let disk = SimFs::new(7);
        let mut node = Node::create(&disk, 7, options());
        disk.inject(Fault::once(When::Mutating(call), Effect::Fail(EIO)));
        let (mut acked, mut started) = (0, 0);
        for number in 1..=STEPS {
            started = number;
            match node.step() {
                Ok(true) => acked = number,
                Ok(false) => {}
                // The outcome of the write is unknown, so the node stops.
                Err(_) => break,
            }
        }
        drop(node);
        check(&disk, &known, acked, started);
    }
}
