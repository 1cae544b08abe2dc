//! Handles, callbacks and syncs that outlive their log.

use std::{
    io::Write,
    sync::{Arc, mpsc::channel},
    thread,
    time::Duration,
};

use crate::{
    Batch, Entry, EntryId, Groups, Log, Options,
    fs::{
        Fs,
        sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
    },
};

/// Turns a hang into a failure.
const TIMEOUT: Duration = Duration::from_secs(120);

fn create(background: bool) -> (SimFs, Log) {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(64 << 10).background(background);
    (fs.clone(), Log::create_on(Arc::new(fs), options).unwrap())
}

#[test]
fn a_sync_that_fails_during_drop_changes_nothing_after_the_lock_is_released() {
    let (fs, mut log) = create(false);
    log.append_commands(1, ["x"]).unwrap();
    fs.inject(Fault::once(When::Kind(Call::Sync, fs.count(Call::Sync)), Effect::Fail(EIO)));
    let ((syncing, is_syncing), (dropped, is_dropped)) = (channel(), channel::<()>());
    let (unlocked, unlocked_steps) = channel();
    fs.on_step(move |fs, step| {
        if step.failed {
            syncing.send(()).unwrap();
            // This times out if the drop waits for the sync, as it should.
            let _ = is_dropped.recv_timeout(Duration::from_millis(300));
        }
        if fs.lock_holder().is_none() {
            unlocked.send(step.to_string()).unwrap();
        }
    });
    let syncer = log.syncer();
    let sync = thread::spawn(move || syncer.sync());
    is_syncing.recv().unwrap();
    drop((log, dropped));
    sync.join().unwrap().unwrap();
    assert_eq!(unlocked_steps.try_iter().collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn snapshot_handles_of_a_dropped_log_cannot_modify_the_reopened_directory() {
    let (fs, log) = create(false);
    let (stale_store, id) = (log.snapshots(), EntryId::new(5, 1));
    let stale_writer = stale_store.begin(id, b"").unwrap();
    drop(log);
    let (log, _) = Log::open_on(Arc::new(fs.clone()), Options::new().background(false)).unwrap();
    // Its temporary file has the same name as that of the stale writer.
    let mut writer = log.snapshots().begin(id, b"").unwrap();
    writer.write_all(b"state").unwrap();
    let ops = fs.ops();
    assert!(stale_writer.commit().is_err() && stale_store.begin(id, b"").is_err());
    assert_eq!(fs.ops(), ops);
    writer.commit().unwrap();
    assert!(stale_store.remove_older(EntryId::new(9, 1), 1).is_err());
    assert_eq!(stale_store.verify(id).unwrap().len, 5);
}

#[test]
fn callbacks_run_after_a_panic_and_after_close() {
    for background in [true, false] {
        let (_, mut log) = create(background);
        let (syncer, ticket) = (log.syncer(), log.append_commands(1, ["x"]).unwrap());
        let notify = || {
            let (called, result) = channel();
            syncer.notify(ticket, move |result| called.send(result).unwrap());
            result
        };
        syncer.notify(ticket, |_| std::panic::resume_unwind(Box::new(())));
        let pending = notify();
        log.close().unwrap();
        pending.recv_timeout(TIMEOUT).unwrap().unwrap();
        // Wait until the callback thread has exited.
        while Arc::strong_count(&syncer.wal) > 1 {
            thread::yield_now();
        }
        notify().recv_timeout(TIMEOUT).unwrap().unwrap();
    }
}

#[test]
fn a_close_leaves_no_unsynced_write_of_another_thread() {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(256 << 10).manual_worker(true);
    let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    let mut log = groups.add(1).unwrap();
    log.append_commands(1, ["x"]).unwrap();
    let reader = log.reader();
    // A batch arrives during each sync that lets other threads write.
    fs.on_step(move |_, step| {
        if step.call == Call::Sync {
            let entry = Entry::new(log.next_log_index(), 1, vec![7; 10_000]);
            let _ = log.try_write(Batch::new().append([entry]));
        }
    });
    groups.close().unwrap();
    fs.clear_hook();
    assert!(reader.next_log_index() > 2);
    for image in fs.crash_images(Model::Journal, 8, &mut Rng::new(1)) {
        let (groups, report) = Groups::open_on(Arc::new(image.fs), options.clone()).unwrap();
        let log = groups.get(1).unwrap();
        assert_eq!((log.last_id(), log.maybe_lost()), (reader.last_id(), None), "{report}");
    }
}

#[test]
fn a_close_after_a_torn_write_leaves_no_loss_to_report() {
    for is_proven in [false, true] {
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(256 << 10).manual_worker(true);
        let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        log.append_commands(1, ["a", "b"]).unwrap();
        log.sync().unwrap();
        if is_proven {
            assert!(log.marker_now().unwrap());
            log.sync().unwrap();
        }
        let next_write = When::Kind(Call::Write, fs.count(Call::Write));
        fs.inject(Fault::once(next_write, Effect::Torn(1024, EIO)));
        log.try_write(Batch::new().append([Entry::new(3, 1, vec![7; 5000])])).unwrap_err();
        assert!(log.halted().is_some());
        log.close().unwrap();
        let (log, report) = Log::open_on(Arc::new(fs), options).unwrap();
        assert_eq!((log.last_log_index(), log.maybe_lost()), (Some(2), None), "{report}");
    }
}
