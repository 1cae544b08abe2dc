//! Searches the states that a kill or a power cut leaves at every call of the file system.

use std::sync::{
    Arc, Mutex,
    mpsc::{Receiver, channel},
};

use hardlog::fs::sim::{Call, Model as Disk, Rng, SimFs};
use hardlog_effort::{budget, payloads::Payloads, setting};
use hardlog_raft_engine::{Config, Engine, RecoveryMode, Resolution};

use crate::model::{self, Model, Op, append, companions, create, open, put};

/// The numbers of the states that a history has reached.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    synced: usize,
    written: usize,
    started: usize,
}

/// Runs batches, and keeps the disk as it was after each of its calls.
struct History {
    fs: SimFs,
    engine: Option<Engine>,
    states: Vec<Model>,
    progress: Arc<Mutex<Progress>>,
    images: Receiver<(SimFs, Progress)>,
}

impl History {
    fn new(seed: u64) -> Self {
        let (fs, engine) = create(seed);
        let progress = Arc::<Mutex<Progress>>::default();
        let (sender, images) = channel();
        let shared = Arc::clone(&progress);
        fs.on_step(move |fs, _| drop(sender.send((fs.kill_image(), *shared.lock().unwrap()))));
        Self { fs, engine: Some(engine), states: vec![Model::default()], progress, images }
    }

    fn last(&self) -> &Model {
        self.states.last().unwrap()
    }

    fn write(&mut self, ops: &[(u64, Op)], sync: bool) {
        let mut next = self.last().clone();
        next.apply(ops);
        self.states.push(next);
        self.progress.lock().unwrap().started += 1;
        model::write(self.engine.as_ref().unwrap(), ops, sync).unwrap();
        let mut progress = self.progress.lock().unwrap();
        progress.written = progress.started;
        if sync {
            progress.synced = progress.started;
        }
    }

    fn purge(&self) {
        self.engine.as_ref().unwrap().purge_expired_files().unwrap();
    }

    fn reopen(&mut self) {
        self.engine = None;
        self.progress.lock().unwrap().synced = self.states.len() - 1;
        self.engine = Some(open(&self.fs).unwrap());
    }

    /// Checks every kill, and up to `limit` power cuts at each. Returns the number of the latter.
    fn check(mut self, limit: usize, rng: &mut Rng) -> usize {
        self.engine = None;
        self.fs.clear_hook();
        crate::tools::assert_sound([&self.fs]);
        let mut count = 0;
        for (call, (killed, progress)) in self.images.try_iter().enumerate() {
            let Progress { synced, written, started } = progress;
            let what = format!("call {call}, {progress:?}");
            for image in killed.crash_images(Disk::Strict, limit, rng) {
                check(&image.fs, &self.states[synced..=started], &what);
                count += 1;
            }
            check(&killed, &self.states[written..=started], &what);
        }
        count
    }
}

/// Checks that the disk has one of the `allowed` states, and keeps it through further use.
fn check(fs: &SimFs, allowed: &[Model], what: &str) {
    let engine = open(fs).unwrap_or_else(|error| panic!("{what}: {error}"));
    let mut found = Model::read(&engine);
    assert!(allowed.contains(&found), "{what}: found no allowed state, but {:?}", found.0.keys());
    found.write(&engine, &[(1, put("after the crash", 1, 300))]);
    assert!(Model::read(&open(&fs.kill_image()).unwrap()) == found, "{what}: second restart");
}

#[test]
fn a_map_that_moves_to_a_companion_and_back_is_atomic_with_its_entries() {
    let mut history = History::new(1);
    history.write(&[(1, append(1..4, 600)), (1, put("vote", 1, 20))], true);
    assert!(companions(&history.fs).is_empty());
    history.write(&[(1, append(4..6, 600)), (1, put("vote", 2, 20)), (1, put("a", 1, 900))], false);
    assert_eq!(companions(&history.fs).len(), 1);
    history.write(&[(1, Op::Delete("a".into())), (1, put("vote", 3, 20))], false);
    for version in 1..5 {
        history
            .write(&[(1, put("b", version, 700)), (1, Op::Compact(version.into()))], version == 2);
    }
    // The removal of the two groups must not survive without the put of the same batch.
    history.write(&[(2, append(1..3, 600))], true);
    history.write(&[(1, Op::Clean), (2, put("merged", 1, 200)), (2, append(3..9, 900))], false);
    history.purge();
    assert_eq!(model::group_keys(&history.fs), [2]);
    history.write(&[(1, put("vote", 4, 20)), (1, append(9..10, 10))], false);
    history.write(&[(2, put("c", 1, 400)), (2, Op::Clean), (2, put("d", 1, 400))], false);
    history.write(&[(2, put("e", 1, 400)), (2, Op::Clean), (2, put("f", 1, 400))], true);
    let count = history.check(budget(4, 40), &mut Rng::new(1));
    assert!(count > 100, "only {count} states");
}

#[test]
fn no_crash_during_the_cleaning_of_a_companion_changes_a_value() {
    for has_entries in [false, true] {
        let mut history = History::new(1);
        let entries = has_entries.then(|| (1, append(1..2, 10)));
        let puts = ["a", "b", "c"].map(|key| (1, put(key, 1, 140_000)));
        history.write(&entries.into_iter().chain(puts).collect::<Vec<_>>(), true);
        // This starts a pass of two steps.
        history.write(&[(1, put("d", 1, 500_000))], false);
        history.write(&[(1, Op::Delete("d".into())), (1, put("vote", 1, 20))], false);
        history.purge();
        assert!(companions(&history.fs)[0].1 < 450_000);
        history.check(budget(0, 2), &mut Rng::new(1));
    }
}

#[test]
fn random_histories_recover_a_state_between_the_last_sync_and_the_last_write() {
    let first = setting("HARDLOG_SEED", 0);
    for seed in first..first + setting("HARDLOG_ROUNDS", budget(1, 4)) {
        let payloads = Payloads::colliding(seed);
        let mut rng = Rng::new(seed);
        let mut history = History::new(seed);
        for _ in 0..budget(40, 70) {
            match rng.below(20) {
                0 => history.reopen(),
                1..=2 => history.purge(),
                _ => history
                    .write(&history.last().random_batch(&payloads, &mut rng), rng.below(3) == 0),
            }
        }
        println!("seed {seed}");
        println!("{} states", history.check(budget(2, 5), &mut rng));
    }
}

#[test]
fn absolute_consistency_accepts_a_kill_but_no_torn_write() {
    let (fs, engine) = create(1);
    model::write(&engine, &[(1, put("vote", 1, 20))], true).unwrap();
    model::write(&engine, &[(1, append(1..2, 3000))], false).unwrap();
    let open_strictly = |fs: &SimFs| {
        let config = Config { recovery_mode: RecoveryMode::AbsoluteConsistency, ..model::config() };
        Engine::open_on(Arc::new(fs.clone()), config, model::options(), &Resolution::default())
    };
    assert_eq!(open_strictly(&fs.kill_image()).unwrap().last_index(1), Some(1));
    let strict = fs.kill_image();
    let reopened = open_strictly(&strict).unwrap();
    let (sender, kills) = channel();
    strict.on_step(move |fs, _| drop(sender.send(fs.kill_image())));
    model::write(&reopened, &[(2, put("a new region", 1, 20))], false).unwrap();
    strict.clear_hook();
    assert!(kills.try_iter().inspect(|fs| drop(open_strictly(fs).unwrap())).count() >= 2);
    let mut images = fs.crash_images(Disk::Strict, 64, &mut Rng::new(1)).map(|image| image.fs);
    let torn = images.find(|fs| open_strictly(fs).is_err()).unwrap();
    assert!(open_strictly(&torn).unwrap_err().to_string().contains("recovery-mode"));
    drop(open(&torn).unwrap());
    assert_eq!(open_strictly(&torn).unwrap().get(1, b"vote"), Some(vec![1; 20]));
}

#[test]
fn an_unsynced_write_during_a_sync_survives_a_kill() {
    let (fs, engine) = create(1);
    model::write(&engine, &[(1, put("a", 1, 20))], false).unwrap();
    let engine = Arc::new(engine);
    let writer = Arc::clone(&engine);
    let (sender, images) = channel();
    fs.on_step(move |fs, step| {
        if step.call == Call::Sync {
            model::write(&writer, &[(1, put("a", 2, 20))], false).unwrap();
            sender.send(fs.kill_image()).unwrap();
        }
    });
    engine.sync().unwrap();
    fs.clear_hook();
    assert_eq!(open(&images.recv().unwrap()).unwrap().get(1, b"a"), Some(vec![2; 20]));
}
