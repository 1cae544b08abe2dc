//! Hand-offs between waiters and the flusher thread. Each test forces its interleaving.

use std::{sync::Arc, thread};

use super::*;

/// Blocks the first sync until [`FLUSHER_WAITERS_MIN`] more threads are waiting and `meanwhile` has
/// run. Returns the results of those threads and the number of syncs that they ran themselves.
fn contend(watermark: &Watermark, meanwhile: &dyn Fn()) -> (Vec<Result<()>>, u64) {
    let syncs = AtomicU64::new(0);
    let sync = || {
        syncs.fetch_add(1, Ordering::Relaxed);
        watermark.advance(2);
        Ok(())
    };
    let results = thread::scope(|scope| {
        let waiters = Mutex::new(Vec::new());
        let first_sync = || {
            let waiter = |_| scope.spawn(|| watermark.wait(2, &sync));
            waiters.lock().unwrap().extend((0..FLUSHER_WAITERS_MIN).map(waiter));
            wait_until(|| watermark.lock().next.count == FLUSHER_WAITERS_MIN);
            meanwhile();
            watermark.advance(1);
            Ok(())
        };
        watermark.wait(1, &first_sync).unwrap();
        waiters.into_inner().unwrap().into_iter().map(|waiter| waiter.join().unwrap()).collect()
    });
    (results, syncs.into_inner())
}

fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        thread::yield_now();
    }
}

/// Starts the flusher. The thread returns the number of syncs that it ran.
fn start_flusher(watermark: &Arc<Watermark>, sync: fn(&Watermark)) -> thread::JoinHandle<u64> {
    let shared = Arc::clone(watermark);
    let flusher = thread::spawn(move || {
        let syncs = AtomicU64::new(0);
        shared.run_flusher(&|| {
            syncs.fetch_add(1, Ordering::Relaxed);
            sync(&shared);
            Ok(())
        });
        syncs.into_inner()
    });
    wait_until(|| watermark.lock().flusher == FlusherState::Idle);
    flusher
}

#[test]
fn contention_requests_a_flusher_and_the_waiters_share_one_sync() {
    let watermark = Watermark::new(0);
    let (results, syncs) = contend(&watermark, &|| assert!(!watermark.needs_flusher()));
    assert!(results.iter().all(Result::is_ok) && watermark.needs_flusher());
    assert_eq!(syncs, 1);
}

#[test]
fn under_contention_the_flusher_runs_one_sync_for_all_waiters() {
    let watermark = Arc::new(Watermark::new(0));
    let flusher = start_flusher(&watermark, |watermark| watermark.advance(2));
    let (results, syncs) = contend(&watermark, &|| {});
    watermark.close();
    assert!(results.iter().all(Result::is_ok));
    assert_eq!((flusher.join().unwrap(), syncs), (1, 0));
}

#[test]
fn waiters_sync_themselves_after_the_flusher_panics() {
    let watermark = Arc::new(Watermark::new(0));
    let flusher = start_flusher(&watermark, |_| std::panic::resume_unwind(Box::new(())));
    let (results, _) = contend(&watermark, &|| {});
    assert!(results.iter().all(Result::is_ok) && flusher.join().is_err());
}

#[test]
fn waiters_return_if_the_flusher_exits_during_a_sync() {
    let watermark = Arc::new(Watermark::new(0));
    let flusher = start_flusher(&watermark, |_| {});
    let (results, _) = contend(&watermark, &|| {
        watermark.close();
        wait_until(|| flusher.is_finished());
    });
    assert_eq!((results.len(), flusher.join().unwrap()), (FLUSHER_WAITERS_MIN, 0));
}
