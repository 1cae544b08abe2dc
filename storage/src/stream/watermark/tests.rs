//! Handoffs between waiters and the sync thread. Each test forces its interleaving.

use std::{sync::mpsc, thread, time::Duration};

use super::*;

impl Watermark {
    /// The number of threads in the next commit group.
    pub(crate) fn waiting(&self) -> usize {
        self.lock().next.size
    }
}

/// Blocks the first sync until [`TAKEOVER_MIN`] more threads are waiting and `during_sync` has
/// run. Returns the results of those threads and the number of syncs that they ran themselves.
fn contend(watermark: &Watermark, during_sync: &dyn Fn()) -> (Vec<Result<()>>, u64) {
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
            waiters.lock().unwrap().extend((0..TAKEOVER_MIN).map(waiter));
            wait_until(|| watermark.waiting() == TAKEOVER_MIN);
            during_sync();
            watermark.advance(1);
            Ok(())
        };
        watermark.wait(1, &first_sync).unwrap();
        waiters.into_inner().unwrap().into_iter().map(|waiter| waiter.join().unwrap()).collect()
    });
    (results, syncs.into_inner())
}

fn wait_until(condition: impl Fn() -> bool) {
    assert!(hardlog_effort::holds_within(Duration::from_mins(1), condition));
}

/// Starts the sync thread, which returns the number of syncs that it ran.
fn start_sync_thread(watermark: &Arc<Watermark>, sync: fn(&Watermark)) -> thread::JoinHandle<u64> {
    assert!(watermark.notify(0, Box::new(drop)));
    let shared = Arc::clone(watermark);
    let sync_thread = thread::spawn(move || {
        let syncs = AtomicU64::new(0);
        shared.run_thread(&|| {
            syncs.fetch_add(1, Ordering::Relaxed);
            sync(&shared);
            Ok(())
        });
        syncs.into_inner()
    });
    wait_until(|| watermark.lock().thread == ThreadState::Idle);
    sync_thread
}

#[test]
fn contention_requests_the_sync_thread_and_the_waiters_share_one_sync() {
    let watermark = Watermark::new(0, Arc::default());
    let (results, syncs) = contend(&watermark, &|| assert!(!watermark.claim_thread_if_contended()));
    assert!(results.iter().all(Result::is_ok) && watermark.claim_thread_if_contended());
    assert!(!watermark.claim_thread_if_contended(), "only one caller starts the thread");
    assert_eq!(syncs, 1);
}

#[test]
fn under_contention_the_sync_thread_runs_one_sync_for_all_waiters() {
    let watermark = Arc::new(Watermark::new(0, Arc::default()));
    let sync_thread = start_sync_thread(&watermark, |watermark| watermark.advance(2));
    let (results, syncs) = contend(&watermark, &|| {});
    watermark.close();
    assert!(results.iter().all(Result::is_ok));
    assert_eq!((sync_thread.join().unwrap(), syncs), (1, 0));
}

#[test]
fn waiters_sync_themselves_after_the_sync_thread_panics() {
    let watermark = Arc::new(Watermark::new(0, Arc::default()));
    let sync_thread = start_sync_thread(&watermark, |_| std::panic::resume_unwind(Box::new(())));
    let (results, _) = contend(&watermark, &|| {});
    assert!(results.iter().all(Result::is_ok));
    assert_eq!(sync_thread.join().unwrap(), 1);
    assert!(watermark.notify(2, Box::new(drop)), "a callback starts another thread");
}

#[test]
fn waiters_return_if_the_sync_thread_exits_during_a_sync() {
    let watermark = Arc::new(Watermark::new(0, Arc::default()));
    let sync_thread = start_sync_thread(&watermark, |_| {});
    let (results, _) = contend(&watermark, &|| {
        watermark.close();
        wait_until(|| sync_thread.is_finished());
    });
    assert_eq!((results.len(), sync_thread.join().unwrap()), (TAKEOVER_MIN, 0));
}

#[test]
fn a_slow_callback_does_not_delay_waiters() {
    let watermark = Arc::new(Watermark::new(0, Arc::default()));
    let sync_thread = start_sync_thread(&watermark, |watermark| watermark.advance(2));
    let (release, released) = mpsc::channel();
    watermark.notify(0, Box::new(move |_| released.recv().unwrap()));
    wait_until(|| watermark.lock().is_in_callback);
    let (results, syncs) = contend(&watermark, &|| {});
    release.send(()).unwrap();
    watermark.close();
    assert!(results.iter().all(Result::is_ok));
    assert_eq!((sync_thread.join().unwrap(), syncs), (0, 1));
}
