use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError, mpsc},
    thread,
};

use super::*;
use crate::{
    Batch, Entry, Options,
    error::InvalidBatch,
    fs::sim::{Call, EIO, ENOSPC, Effect, Fault, Model, Rng, SimFs, When},
    segment::verdict::Verdict,
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn log_on(fs: &SimFs) -> Log {
    Log::create_on(Arc::new(fs.clone()), options()).unwrap()
}

/// Blocks the next sync until `others` threads are queued. The channel reports its start.
fn hold_first_sync(fs: &SimFs, appender: &Appender, others: usize) -> mpsc::Receiver<()> {
    let (held, once) = (appender.clone(), Mutex::new(false));
    let (started, has_started) = mpsc::channel();
    fs.on_step(move |_, step| {
        let mut once = once.lock().unwrap_or_else(PoisonError::into_inner);
        if step.call == Call::Sync && !std::mem::replace(&mut *once, true) {
            started.send(()).expect("the test is waiting");
            while held.0.wal.watermark.waiting() < others {
                thread::yield_now();
            }
        }
    });
    has_started
}

/// Commits one entry and blocks its sync until `others` more entries are queued. Returns the first
/// commit's result, followed by the others.
fn two_write_groups(fs: &SimFs, appender: &Appender, others: usize) -> Vec<Result<EntryId>> {
    let has_started = hold_first_sync(fs, appender, others);
    let results = thread::scope(|scope| {
        let first = scope.spawn(|| appender.commit("first"));
        has_started.recv().expect("the first group is being synced");
        let others: Vec<_> =
            (0..others).map(|n| scope.spawn(move || appender.commit(format!("{n}")))).collect();
        let all = std::iter::once(first).chain(others);
        all.map(|thread| thread.join().unwrap()).collect()
    });
    fs.clear_hook();
    results
}

#[test]
fn queued_commits_share_one_write_and_one_sync_and_survive_a_power_cut() {
    let fs = SimFs::new(1);
    let log = log_on(&fs);
    let appender = log.appender();
    appender.commit("warm").unwrap();
    let calls = |call| fs.count(call);
    let before = (calls(Call::Write), calls(Call::Sync));
    let results = two_write_groups(&fs, &appender, 9);
    assert_eq!((calls(Call::Write) - before.0, calls(Call::Sync) - before.1), (2, 2));

    let ids = results.into_iter().map(|id| id.unwrap().index);
    let mut ids: Vec<u64> = ids.collect();
    assert_eq!(ids[0], 2);
    ids.sort_unstable();
    assert_eq!(ids, (2..12).collect::<Vec<_>>());
    for image in fs.crash_images(Model::Strict, 20, &mut Rng::new(1)) {
        let (after, _) = Log::open_on(Arc::new(image.fs), options()).unwrap();
        assert_eq!(after.next_log_index(), 12);
    }
}

#[test]
fn appenders_and_ticket_waiters_share_one_write_and_one_sync() {
    let fs = SimFs::new(10);
    let mut log = log_on(&fs);
    let deposed = log.appender();
    log.save_term(1).unwrap();
    let (appenders, syncer) = ([log.appender(), log.appender(), deposed], log.syncer());
    appenders[0].commit("warm").unwrap();
    let before = (fs.count(Call::Write), fs.count(Call::Sync));
    let has_started = hold_first_sync(&fs, &appenders[0], 7);
    thread::scope(|scope| {
        scope.spawn(|| appenders[0].commit("first").unwrap());
        has_started.recv().expect("the first group is being synced");
        let ticket = log.save_meta(1, crate::Class::Promise, b"").unwrap();
        scope.spawn(move || syncer.wait(ticket).unwrap());
        for (n, appender) in appenders.iter().cycle().take(6).enumerate() {
            let reader = log.reader();
            scope.spawn(move || match appender.commit(format!("{n}")) {
                Ok(id) => assert_eq!(reader.at(id.index).unwrap().payload, format!("{n}")),
                Err(e) => assert!(appender.term() == 0 && matches!(e, Error::Invalid(_)), "{e}"),
            });
        }
    });
    fs.clear_hook();
    assert_eq!((fs.count(Call::Write) - before.0, fs.count(Call::Sync) - before.1), (2, 2));
    assert_eq!((log.next_log_index(), log.durable()), (7, log.written()));
    assert_eq!(log.written().sequence(), 6, "one batch for each appender's two entries");
}

#[test]
fn commit_returns_the_id_of_the_callers_entry() {
    let dir = tempfile::tempdir().unwrap();
    // Small segments force rotations, while the owner writes and trims concurrently.
    let options = Options::new().segment_size(64 << 10);
    let mut log = Log::create(dir.path(), options.clone()).unwrap();
    let appender = log.appender();
    let (threads, commits) = (8, 300);
    let mut kept = BTreeMap::new();
    thread::scope(|scope| {
        let work = |thread: usize| {
            let appender = appender.clone();
            move || {
                let payload = |n: usize| format!("{thread} {n} {}", "x".repeat(n % 700));
                let commit = |n| (appender.commit(payload(n)).unwrap(), payload(n));
                (0..commits).map(commit).collect::<Vec<_>>()
            }
        };
        let running: Vec<_> = (0..threads).map(|thread| scope.spawn(work(thread))).collect();
        while running.iter().any(|thread| !thread.is_finished()) {
            log.save_meta(1, crate::Class::Promise, b"concurrent").unwrap();
            log.trim_prefix(log.next_log_index().saturating_sub(200)).unwrap();
        }
        for thread in running {
            let own = thread.join().unwrap();
            assert!(own.is_sorted_by_key(|(id, _)| id.index), "one thread's entries stay in order");
            kept.extend(own);
        }
    });
    assert_eq!(kept.len(), threads * commits, "ids are unique");
    let first = log.first_log_index();
    assert!(first > 1 && log.incarnation() > 3);
    log.close().unwrap();
    let (log, report) = Log::open(dir.path(), options).unwrap();
    assert_eq!((log.first_log_index(), log.next_log_index()), (first, kept.len() as u64 + 1));
    for (id, payload) in kept.range(EntryId::new(first, 0)..) {
        assert_eq!(log.at(id.index).unwrap().payload, payload, "{report}");
    }
}

#[test]
fn an_entry_may_fill_a_batch_but_not_exceed_it() {
    let fs = SimFs::new(2);
    let log = log_on(&fs);
    let appender = log.appender();
    let len_max = usize::try_from(log.batch_max() - RUN_OVERHEAD_MAX - entry_len(0)).unwrap();
    assert_eq!(appender.commit(vec![7; len_max]).unwrap().index, 1);
    let refused = appender.commit(vec![7; len_max + 1]);
    assert!(matches!(refused, Err(Error::TooLarge { .. })), "{refused:?}");
    assert_eq!(log.next_log_index(), 2);
}

#[test]
fn a_write_group_never_exceeds_the_batch_limit() {
    let fs = SimFs::new(3);
    let log = log_on(&fs);
    let appender = log.appender();
    let large = usize::try_from(log.batch_max()).unwrap() * 2 / 5;
    thread::scope(|scope| {
        let commit = || (0..5).for_each(|_| assert!(appender.commit(vec![7; large]).is_ok()));
        (0..6).for_each(|_| drop(scope.spawn(commit)));
    });
    assert_eq!(log.next_log_index(), 31);
}

#[test]
fn commits_fail_once_the_log_is_in_a_later_term() {
    let fs = SimFs::new(4);
    let mut log = log_on(&fs);
    log.save_vote(3, 1).unwrap();
    let old = log.appender();
    assert_eq!(old.commit("a").unwrap(), EntryId::new(1, 3));
    log.save_term(4).unwrap();
    let late = old.commit("b");
    let expected = InvalidBatch::TermWentBack { before: 4, found: 3 };
    assert!(matches!(late, Err(Error::Invalid(invalid)) if invalid == expected), "{late:?}");
    assert_eq!(log.next_log_index(), 2);
    // The term of an entry counts too, even if the hard state has an older term.
    log.append_commands(6, ["c"]).unwrap();
    assert_eq!((old.term(), log.appender().term()), (3, 6));
    assert!(old.commit("d").is_err());
    assert_eq!(log.appender().commit("e").unwrap(), EntryId::new(3, 6));
}

#[test]
fn a_full_disk_fails_one_write_group_but_not_the_next() {
    let fs = SimFs::new(5);
    let log = log_on(&fs);
    let appender = log.appender();
    appender.commit("there").unwrap();
    // The write of the second group fails.
    let at = fs.count(Call::Write) + 1;
    fs.inject(Fault::once(When::Kind(Call::Write, at), Effect::Fail(ENOSPC)));
    let results = two_write_groups(&fs, &appender, 4);
    assert_eq!(results[0].as_ref().unwrap().index, 2);
    for result in &results[1..] {
        assert!(matches!(result, Err(Error::Full { .. })), "{result:?}");
    }
    assert_eq!(appender.commit("again").unwrap().index, 3);
}

#[test]
fn commits_survive_a_failed_sync_if_a_successor_can_be_created() {
    let fs = SimFs::new(6);
    let log = log_on(&fs);
    let appender = log.appender();
    appender.commit("there").unwrap();
    fs.inject(Fault::once(When::Kind(Call::Sync, fs.count(Call::Sync)), Effect::Fail(EIO)));
    let before = log.incarnation();
    assert!(two_write_groups(&fs, &appender, 4).iter().all(Result::is_ok));
    assert_eq!((log.incarnation(), log.next_log_index()), (before + 1, 7));
    for image in fs.crash_images(Model::Strict, 20, &mut Rng::new(1)) {
        let (after, _) = Log::open_on(Arc::new(image.fs), options()).unwrap();
        assert_eq!(after.next_log_index(), 7);
    }
}

#[test]
fn no_commit_succeeds_once_all_syncs_fail() {
    let fs = SimFs::new(7);
    let log = log_on(&fs);
    let appender = log.appender();
    appender.commit("there").unwrap();
    let from_now = When::Kind(Call::Sync, fs.count(Call::Sync) + 1);
    fs.inject(Fault::from_then_on(from_now, Effect::Fail(EIO)));
    let results = two_write_groups(&fs, &appender, 4);
    assert!(results[0].is_ok());
    assert!(results[1..].iter().all(Result::is_err), "{results:?}");
    assert!(appender.commit("late").is_err());
}

#[test]
fn a_panic_during_a_write_poisons_the_log_and_wakes_all_waiters() {
    let fs = SimFs::new(8);
    let mut log = log_on(&fs);
    let appender = log.appender();
    appender.commit("there").unwrap();
    let held = appender.clone();
    fs.on_step(move |_, step| {
        if step.call == Call::Write {
            while held.0.wal.watermark.waiting() < 3 {
                thread::yield_now();
            }
            panic!("injected panic");
        }
    });
    let results: Vec<_> = thread::scope(|scope| {
        let running: Vec<_> = (0..4).map(|_| scope.spawn(|| appender.commit("lost"))).collect();
        running.into_iter().map(thread::ScopedJoinHandle::join).collect()
    });
    fs.clear_hook();
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 1, "{results:?}");
    for result in results.into_iter().flatten() {
        assert!(matches!(result, Err(Error::Poisoned { .. })), "{result:?}");
    }
    assert!(matches!(log.append_commands(1, ["late"]), Err(Error::Poisoned { .. })));
    drop(log);
    let (log, _) = Log::open_on(Arc::new(fs), options()).unwrap();
    assert_eq!(log.at(1).unwrap().payload, "there");
}

#[test]
fn closing_during_commits_ends_cleanly_and_keeps_all_acknowledged_entries() {
    for delay_ms in 0..20 {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::create(dir.path(), Options::new().segment_size(1 << 20)).unwrap();
        let appender = log.appender();
        let work = |thread: u64| {
            let appender = appender.clone();
            move || {
                let mut acked = Vec::new();
                loop {
                    let payload = format!("{thread} {}", acked.len());
                    match appender.commit(payload.clone()) {
                        Ok(id) => acked.push((id, payload)),
                        Err(Error::Poisoned { why }) if why.contains("closed") => return acked,
                        Err(e) => panic!("{e}"),
                    }
                }
            }
        };
        let running: Vec<_> = (0..4).map(|thread| thread::spawn(work(thread))).collect();
        thread::sleep(std::time::Duration::from_millis(delay_ms));
        log.close().unwrap();
        let acked = running.into_iter().flat_map(|thread| thread.join().unwrap());
        let acked: Vec<_> = acked.collect();
        let (log, report) = Log::open(dir.path(), Options::new()).unwrap();
        assert_eq!((report.maybe_lost, report.verdict), (None, Some(Verdict::CleanEnd)));
        assert_eq!(
            log.next_log_index(),
            acked.len() as u64 + 1,
            "no entry was written after the close"
        );
        for (id, payload) in acked {
            assert_eq!(log.at(id.index).unwrap().payload, payload);
        }
    }
}

#[test]
fn an_append_fails_if_an_appender_has_taken_its_index() {
    let fs = SimFs::new(9);
    let mut log = log_on(&fs);
    let mut batch = Batch::new();
    batch.append([Entry::new(log.next_log_index(), 0, "mine")]);
    log.appender().commit("theirs").unwrap();
    assert!(matches!(log.write(&batch), Err(Error::Invalid(InvalidBatch::Gap { .. }))));
    assert_eq!(log.at(1).unwrap().payload, "theirs");
}
