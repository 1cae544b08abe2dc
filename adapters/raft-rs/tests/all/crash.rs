//! Cuts the power after every disk call. Acknowledged writes must survive, the hard state, entries,
//! membership and snapshot must be mutually consistent, and raft-rs must start.
//!
//! A first run records the log's state after each step. A second run opens crash images after each
//! mutating call. Each image must equal the state after some step at or after the last acknowledged
//! one, except that the term and vote may be newer.

use std::{
    io::Write,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use hardlog::{
    EntryId, Log, Options,
    fs::{
        Fs,
        sim::{Model, Rng, SimFs},
    },
    internal::SyncPoint,
};
use hardlog_effort::payloads::Payloads;
use hardlog_raft_rs::{
    LogStorage, Update,
    raft::{
        Config, RawNode, Storage,
        eraftpb::{ConfState, Entry, HardState},
    },
};

use super::fixtures::{all_entries, hard_state, logger, options, snapshot, voters, with_data};

const STEPS: u64 = 60;
const IMAGES: usize = 12;

/// The state of a log as raft-rs sees it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LogState {
    pub(crate) hard_state: HardState,
    members: (u64, ConfState),
    mark: Option<EntryId>,
    before: u64,
    entries: Vec<Entry>,
}

pub(crate) fn log_state(storage: &LogStorage) -> LogState {
    LogState {
        hard_state: storage.initial_state().unwrap().hard_state,
        members: storage.conf_state().unwrap(),
        mark: storage.log().snapshot_mark().map(|mark| mark.id),
        before: storage.term(storage.first_index().unwrap() - 1).unwrap(),
        entries: all_entries(storage),
    }
}

fn below(rng: &mut Rng, n: u64) -> u64 {
    rng.below(usize::try_from(n).unwrap()) as u64
}

/// Generates a follower's Ready, which may change the term, replace the tail and advance the commit
/// index.
pub(crate) fn ready(
    storage: &LogStorage,
    payloads: &Payloads,
    rng: &mut Rng,
) -> (Vec<Entry>, HardState) {
    let now = storage.initial_state().unwrap().hard_state;
    let last = storage.last_index().unwrap();
    let len = rng.below(1500);
    let term = now.term + below(rng, 2);
    let from = (now.commit + 1).max(last + 1 - below(rng, 3).min(last));
    let entry = |index| with_data(index, term, &payloads.of_len(term << 32 | index, len));
    let entries: Vec<_> = (from..from + below(rng, 4)).map(entry).collect();
    let end = entries.last().map_or(last, |entry| entry.index);
    let vote = if term == now.term { now.vote } else { 1 + below(rng, 3) };
    (entries, hard_state(term, vote, now.commit + below(rng, end - now.commit + 1)))
}

/// Performs one random operation. Returns true if it ended with a sync.
fn step(storage: &mut LogStorage, payloads: &Payloads, rng: &mut Rng) -> bool {
    let now = storage.initial_state().unwrap().hard_state;
    let (first, last) = (storage.first_index().unwrap(), storage.last_index().unwrap());
    let data = payloads.of_len(last, rng.below(1500));
    match below(rng, 12) {
        0..=5 => {
            let (entries, hs) = ready(storage, payloads, rng);
            let update = Update { entries: &entries, hard_state: Some(&hs), ..Update::default() };
            storage.write(update).unwrap();
        }
        6 => {
            let new = snapshot(last + 3, now.term + 1, &[1, 2, 2 + last], &data);
            let hs = hard_state(now.term + 1, 0, last + 3);
            let entries = [with_data(last + 4, now.term + 1, &data)];
            let update = Update { snapshot: Some(&new), entries: &entries, hard_state: Some(&hs) };
            storage.write(update).unwrap();
        }
        7 => {
            let at = now.commit.max(first - 1);
            let (_, members) = storage.conf_state().unwrap();
            let mut file = storage.begin_snapshot(at, &members).unwrap();
            file.write_all(&data).unwrap();
            let mark = file.commit().unwrap();
            storage.mark_snapshot(mark).unwrap();
        }
        8 => {
            let mark = storage.log().snapshot_mark().map_or(0, |mark| mark.id.index);
            storage.compact((mark + 1).saturating_sub(below(rng, 3))).unwrap();
        }
        9 if now.commit > 1 => {
            storage.save_conf_state(now.commit, &voters(&[1, 2, 3, 1000 + last])).unwrap();
        }
        _ => drop(storage.save_commit(last).unwrap()),
    }
    let synced = below(rng, 3) == 0;
    if synced {
        storage.log().sync().unwrap();
    }
    synced
}

fn start(disk: &SimFs, options: Options) -> LogStorage {
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let mut storage = LogStorage::new(Log::create_on(fs, options).unwrap()).unwrap();
    storage.bootstrap(voters(&[1, 2, 3])).unwrap();
    storage
}

/// Opens a crash image as a node would, and compares it with the history.
fn check(image: &SimFs, history: &[LogState], acked: usize, started: usize) {
    let fs: Arc<dyn Fs> = Arc::new(image.clone());
    let (log, report) = Log::open_on(fs, options()).unwrap();
    let storage = LogStorage::new(log).unwrap();
    let found = log_state(&storage);
    let is_step = |step: &usize| {
        let term_and_vote = |m: &LogState| (m.hard_state.term, m.hard_state.vote);
        let newer =
            (*step..=started).any(|newer| term_and_vote(&history[newer]) == term_and_vote(&found));
        let mut expected = history[*step].clone();
        (expected.hard_state.term, expected.hard_state.vote) = term_and_vote(&found);
        newer && expected == found
    };
    assert!(
        (acked..=started).any(|step| is_step(&step)),
        "acknowledged step {acked}, begun {started}; found {found:?}\n{report}"
    );
    let applied = match storage.restore().unwrap() {
        Some((meta, mut file)) => {
            assert_eq!(Some(EntryId::new(meta.index, meta.term)), found.mark);
            std::io::copy(&mut file, &mut std::io::sink()).unwrap();
            meta.index
        }
        None => 0,
    };
    // raft-rs panics if the state is inconsistent.
    let config = Config { applied, ..Config::new(1) };
    RawNode::new(&config, storage, &logger()).unwrap();
}

/// Runs one seed with a power cut after every call. Returns the number of images checked.
fn campaign(seed: u64, options: &Options) -> usize {
    let payloads = Payloads::colliding(seed);
    let mut rng = Rng::new(seed);
    let mut storage = start(&SimFs::new(seed), options.clone());
    let mut history = vec![log_state(&storage)];
    for _ in 0..STEPS {
        step(&mut storage, &payloads, &mut rng);
        history.push(log_state(&storage));
    }
    drop(storage);

    let disk = SimFs::new(seed);
    let (mut rng, mut storage) = (Rng::new(seed), start(&disk, options.clone()));
    let (acked, started) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let opened = Arc::new(AtomicUsize::new(0));
    let (acked2, started2, opened2) =
        (Arc::clone(&acked), Arc::clone(&started), Arc::clone(&opened));
    let known = history.clone();
    disk.on_step(move |disk, step| {
        let mut rng = Rng::new(seed ^ step.number << 8);
        for image in disk.crash_images(Model::Strict, IMAGES, &mut rng) {
            // Skips images with a failed writeback, which the engine's own campaigns cover.
            if image.harmed.is_none() {
                let (acked, started) =
                    (acked2.load(Ordering::SeqCst), started2.load(Ordering::SeqCst));
                check(&image.fs, &known, acked, started);
                opened2.fetch_add(1, Ordering::SeqCst);
            }
        }
    });
    for (number, expected) in history.iter().enumerate().skip(1) {
        started.store(number, Ordering::SeqCst);
        if step(&mut storage, &payloads, &mut rng) {
            acked.store(number, Ordering::SeqCst);
        }
        assert_eq!(log_state(&storage), *expected, "seed {seed}: the second run differs");
    }
    disk.clear_hook();
    opened.load(Ordering::SeqCst)
}

#[test]
fn every_power_cut_leaves_a_consistent_state_with_all_acknowledged_writes() {
    let opened: usize = (1..=6).map(|seed| campaign(seed, &options())).sum();
    assert!(opened > 2000, "only {opened} states were opened");
}

#[test]
fn the_campaign_detects_an_omitted_sync() {
    // Negative control: omitting any of these syncs must make the campaign fail.
    for point in [SyncPoint::Batches, SyncPoint::Snapshot, SyncPoint::SnapshotName] {
        let found = (1..=6).any(|seed| {
            let run = || campaign(seed, &options().omit_sync(point));
            catch_unwind(AssertUnwindSafe(run)).is_err()
        });
        assert!(found, "omitting {point:?} was not detected");
    }
}
