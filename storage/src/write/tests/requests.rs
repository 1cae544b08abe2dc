//! The steps that `try_write` requests: who runs them, and who learns that they have failed.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::fs::sim::{EMFILE, ENOSPC};

#[test]
fn every_caller_gets_a_lasting_error_until_its_cause_is_gone() {
    let faults = [(Call::Create, EMFILE), (Call::Rename, ENOSPC), (Call::Write, EIO)];
    // With the short write, each rotation succeeds and the first batch after it fails.
    let effects = faults.map(|(call, errno)| (call, Effect::Fail(errno)));
    for (call, effect) in effects.into_iter().chain([(Call::Write, Effect::Short(2000))]) {
        let fs = SimFs::new(1);
        let options = options(128 << 10).reuse_files(0);
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        let mut logs = groups.add_all(0..4).unwrap();
        logs[0].append_commands(1, vec![vec![7; 30_000]; 3]).unwrap();
        fs.inject(Fault::from_then_on(When::Kind(call, fs.count(call)), effect));
        let mut tick = || {
            let results: Vec<_> = logs.iter_mut().map(|log| try_append(log, 30_000)).collect();
            logs[0].serve_requests();
            if call == Call::Rename {
                // A lack of space is final only after a pass, which the worker runs.
                logs[0].run_worker(Duration::ZERO);
            }
            results
        };
        (0..3).for_each(|_| drop(tick()));
        let is_reported =
            |it: &crate::Result<()>| matches!(it, Err(Error::Io { .. } | Error::Full { .. }));
        for _ in 0..3 {
            // Each write gets its own pass before `Full`, and then repeats the rotation.
            let ticks: Vec<_> =
                (0..if call == Call::Rename { 3 } else { 1 }).map(|_| tick()).collect();
            let is_told = |at: usize| ticks.iter().any(|results| is_reported(&results[at]));
            assert!((0..4).all(is_told), "{call:?} {effect:?}: {ticks:?}");
        }
        // No caller has to absorb the outdated error.
        fs.clear_faults();
        (0..3).for_each(|_| logs[0].run_worker(Duration::from_secs(1)));
        let result = try_append(&mut logs[3], 30_000);
        assert!(matches!(result, Ok(()) | Err(Error::WouldBlock)), "{effect:?}: {result:?}");
    }
}

/// The worker is stopped where it needs the lock of its preallocator, as in a task that never ends.
#[test]
fn try_write_makes_progress_while_the_worker_is_busy() {
    let options = options(128 << 10).manual_worker(false);
    let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
    let wal = Arc::clone(log.wal());
    let _stopped = wal.preallocation.pause();
    let is_late = AtomicBool::new(false);
    let (done, wait) = channel::<()>();
    std::thread::scope(|scope| {
        let is_late = &is_late;
        scope.spawn(move || {
            let _ = wait.recv_timeout(Duration::from_secs(300));
            is_late.store(true, Ordering::Relaxed);
        });
        while log.incarnation() < 6 {
            assert!(!is_late.load(Ordering::Relaxed), "no thread serves the requests");
            match try_append(&mut log, 30_000) {
                Err(Error::WouldBlock) => std::thread::sleep(Duration::from_millis(1)),
                result => result.unwrap(),
            }
        }
        drop(done);
    });
}
