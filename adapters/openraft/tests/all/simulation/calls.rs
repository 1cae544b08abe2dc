//! Compares a `LogStore` with the control's log, call by call and over the crash states of each call.
//! The README lists the deliberate differences. The parent module supplies one openraft version.

use std::sync::{Arc, mpsc};

use hardlog::{
    Log,
    fs::sim::{Model, SimFs},
};
use hardlog_effort::{budget, payloads::Payloads};

use super::*;
use crate::{app::to_ascii, power_cuts::options};

const CALL_COUNT: usize = 50;

#[derive(Clone, Debug)]
enum Call {
    Append(Vec<Entry>),
    Vote(Vote),
    Commit(LogId),
    TruncateAfter(LogId),
    Purge(LogId),
}

fn open(disk: &SimFs) -> LogStore<C, hardlog_openraft::Bincode> {
    LogStore::inline(Log::open_on(Arc::new(disk.clone()), options()).unwrap().0)
}

/// Draws a call that openraft could make.
fn draw(model: &MemoryLog, payloads: &Payloads, rng: &mut Rng) -> Call {
    let model = model.lock();
    let term = model.vote.map_or(0, |vote| vote.leader_id.term);
    let next = model.last_id().map_or(0, |id| id.index + 1);
    let entries = model.read(..);
    let chosen = entries.get(rng.below(entries.len() + 1)).map(|entry| entry.log_id);
    match (rng.below(10), chosen) {
        (0, _) => Call::Vote(Vote::new(term + 1, 1)),
        (1, _) => Call::Vote(Vote::new_committed(term + 1, 1)),
        (2..5, Some(id)) if chosen <= model.committed => Call::Purge(id),
        (2 | 3, Some(id)) => Call::Commit(id),
        (4, Some(id)) if id.index + 1 < next => Call::TruncateAfter(id),
        (5, _) => Call::Purge(log_id(term, next + 2)),
        // A later leader has committed the entries of an earlier term, which this log lacks.
        (6, Some(id))
            if !RESUMES_TERMS && model.last_id().is_some_and(|last| precedes(id, last)) =>
        {
            Call::Purge(LogId { index: next + 2, ..id })
        }
        _ => {
            let len = rng.below(3000);
            let entry = |index| Entry {
                log_id: log_id(term, index),
                payload: EntryPayload::Normal(to_ascii(payloads.of_len(term << 32 | index, len))),
            };
            Call::Append((next..=next + rng.below(3) as u64).map(entry).collect())
        }
    }
}

fn precedes(id: LogId, later: LogId) -> bool {
    id.leader_id < later.leader_id
}

async fn make(store: &mut impl RaftLogStorage<C>, call: Call) {
    match call {
        Call::Append(entries) => store.blocking_append(entries).await.unwrap(),
        Call::Vote(vote) => store.save_vote(&vote).await.unwrap(),
        Call::Commit(id) => store.save_committed(Some(id)).await.unwrap(),
        Call::TruncateAfter(id) => truncate_after(store, id).await,
        Call::Purge(id) => store.purge(id).await.unwrap(),
    }
}

/// The purged, last and committed ids, and the entries.
async fn contents(store: &mut impl RaftLogStorage<C>) -> ([Option<LogId>; 3], Vec<Entry>) {
    let state = store.get_log_state().await.unwrap();
    let committed = store.read_committed().await.unwrap();
    let entries = store.get_log_reader().await.try_get_log_entries(..).await.unwrap();
    ([state.last_purged_log_id, state.last_log_id, committed], entries)
}

async fn compare(seed: u64) {
    let mut rng = Rng::new(seed);
    let disk = SimFs::new(seed);
    let mut store = open(&disk);
    let (sender, images) = mpsc::channel();
    disk.on_step(move |disk, step| {
        let images = disk.crash_images(Model::Strict, budget(4, 12), &mut Rng::new(step.number));
        for image in images.filter(|image| image.harmed.is_none()) {
            drop(sender.send(image.fs));
        }
    });
    let mut model = MemoryLog::default();
    // The contents since the last call that makes them durable.
    let mut allowed = vec![contents(&mut model).await];
    for _ in 0..CALL_COUNT {
        let call = draw(&model, &Payloads::new(seed), &mut rng);
        let old_vote = model.lock().vote;
        let old_last = model.lock().last_id();
        make(&mut model, call.clone()).await;
        make(&mut store, call.clone()).await;
        let vote = model.lock().vote;
        allowed.push(contents(&mut model).await);
        assert_eq!(Some(&contents(&mut store).await), allowed.last(), "seed {seed}: {call:?}");
        assert_eq!(read_vote(&mut store).await, vote);
        for image in images.try_iter() {
            let mut found = open(&image);
            assert!(allowed.contains(&contents(&mut found).await), "seed {seed}: {call:?}");
            let found = read_vote(&mut found).await;
            assert!(is_restored(found, old_vote) || is_restored(found, vote), "seed {seed}");
        }
        let must_sync = match call {
            Call::Append(_) | Call::TruncateAfter(_) => true,
            // openraft repeats a purge past the end only if its id is greater than the last one.
            Call::Purge(id) => old_last.is_some_and(|last| last.index < id.index && id < last),
            Call::Vote(_) | Call::Commit(_) => false,
        };
        if must_sync {
            allowed.drain(..allowed.len() - 1);
        }
        let mut synced = open(&disk.crash_images(Model::Strict, 1, &mut rng).next().unwrap().fs);
        assert!(allowed.contains(&contents(&mut synced).await), "seed {seed}: {call:?}");
        assert!(is_restored(read_vote(&mut synced).await, vote), "seed {seed}: {call:?}");
    }
}

fn is_restored(found: Option<Vote>, saved: Option<Vote>) -> bool {
    found == saved || (RESUMES_TERMS && found == saved.map(|it| Vote { committed: false, ..it }))
}

#[tokio::test]
async fn the_store_matches_a_synced_one_in_every_crash_state() {
    for seed in 0..budget(2, 4) {
        with_seed(seed, compare(seed)).await;
    }
}
