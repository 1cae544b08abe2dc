//! No call does I/O on the runtime's thread, or waits there for a lock that is held during I/O.

use std::{
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use futures_util::{FutureExt, poll};
use hardlog::{Class, Log, fs::sim::SimFs};
use hardlog_openraft::{Error, v0_9, v0_10::message_pack::StateMachine};
use openraft::{
    RaftLogReader, RaftSnapshotBuilder,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
    type_config::{
        TypeConfigExt,
        alias::{EntryOf, VoteOf},
    },
};

use crate::{
    app::{Advanced as C, Config09, Lines},
    log::{entry, id},
    shortages::{lines, open, options},
};

/// Blocks every call that changes the disk, as a frozen file system does, until it is dropped.
struct Freeze {
    is_reached: Arc<AtomicBool>,
    thawed: Arc<OnceLock<()>>,
}

impl Freeze {
    fn of(disk: &SimFs) -> Self {
        let freeze = Self { is_reached: Arc::default(), thawed: Arc::default() };
        let (is_reached, thawed) = (Arc::clone(&freeze.is_reached), Arc::clone(&freeze.thawed));
        let runtime = thread::current().id();
        disk.on_step(move |_, step| {
            assert_ne!(thread::current().id(), runtime, "{step} runs on the runtime");
            is_reached.store(true, Ordering::Relaxed);
            thawed.wait();
        });
        freeze
    }

    async fn reached(&self) {
        while !self.is_reached.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        self.thawed.get_or_init(|| ());
    }
}

#[tokio::test]
async fn a_frozen_disk_delays_only_the_calls_that_write() {
    let disk = SimFs::new(1);
    let mut store = open(&disk);
    let handle = store.handle();
    let mut machine = StateMachine::open(&store, Lines::default()).unwrap();
    store.blocking_append(lines()).await.unwrap();
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();

    let freeze = Freeze::of(&disk);
    store.save_committed(Some(id(1, 1, 3))).await.unwrap();
    freeze.reached().await;
    store.save_committed(Some(id(1, 1, 5))).await.unwrap();
    assert_eq!(store.read_committed().await.unwrap(), Some(id(1, 1, 5)));
    assert_eq!(store.get_log_state().await.unwrap().last_log_id, Some(id(1, 1, 39)));
    let mut reader = store.get_log_reader().await;
    assert!(reader.try_get_log_entries(..).await.unwrap() == lines());
    assert_eq!(reader.read_vote().await.unwrap(), None);
    assert!(machine.get_current_snapshot().await.unwrap().is_some());
    assert_eq!(handle.shortage(), None);
    let writes = async {
        store.blocking_append([entry(1, 1, 40)]).await.unwrap();
        store.save_vote(&VoteOf::<C>::new(2, 1)).await.unwrap();
        store.truncate_after(Some(id(1, 1, 39))).await.unwrap();
        machine.apply(futures_util::stream::iter([Ok((entry(1, 1, 0), None))])).await.unwrap();
        let built = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        machine.install_snapshot(&built.meta, built.snapshot).await.unwrap();
        store.purge(id(1, 1, 0)).await.unwrap();
        drop((store, machine));
        handle.close().await.unwrap();
    };
    let mut writes = pin!(writes);
    assert!(poll!(writes.as_mut()).is_pending());
    drop(freeze);
    writes.await;
    disk.clear_hook();
    assert_eq!(open(&disk).read_committed().await.unwrap(), Some(id(1, 1, 5)));
}

#[tokio::test]
async fn a_frozen_disk_does_not_delay_the_state_machine_of_0_9() {
    use openraft09::storage::{RaftLogStorage, RaftStateMachine};

    let disk = SimFs::new(2);
    let log = Log::create_on(Arc::new(disk.clone()), options()).unwrap();
    let mut store = v0_9::message_pack::LogStore::<Config09>::new(log);
    let mut machine = v0_9::StateMachine::open(&store, Lines::default()).unwrap();
    let freeze = Freeze::of(&disk);
    store.save_committed(None).await.unwrap();
    freeze.reached().await;
    machine.get_snapshot_builder().await;
    assert!(machine.get_current_snapshot().await.unwrap().is_none());
    assert_eq!(store.read_vote().await.unwrap(), None);
    drop(freeze);
    disk.clear_hook();
}

#[tokio::test]
async fn only_a_cold_read_needs_a_worker() {
    let disk = SimFs::new(3);
    open(&disk).blocking_append(lines()).await.unwrap();
    let mut store = open(&disk);
    let mut reader = store.get_log_reader().await;
    // A worker can finish before the first poll ends, but not every time.
    assert!((0..1000).any(|_| reader.try_get_log_entries(..).now_or_never().is_none()));
    store.blocking_append([entry(1, 1, 40)]).await.unwrap();
    assert_eq!(reader.try_get_log_entries(40..).now_or_never().unwrap().unwrap().len(), 1);
}

#[tokio::test]
async fn a_close_that_follows_a_cancelled_one_waits_until_the_log_is_released() {
    let disk = SimFs::new(4);
    let mut store = open(&disk);
    let (handle, other) = (store.handle(), store.handle());
    store.blocking_append([entry(1, 1, 0)]).await.unwrap();
    let freeze = Freeze::of(&disk);
    store.save_committed(Some(id(1, 1, 0))).await.unwrap();
    drop(store);
    assert!(handle.close().now_or_never().is_none());
    freeze.reached().await;
    let mut second = pin!(other.close());
    assert!(poll!(second.as_mut()).is_pending());
    drop(freeze);
    second.await.unwrap();
    disk.clear_hook();
    assert_eq!(open(&disk).read_committed().await.unwrap(), Some(id(1, 1, 0)));
    handle.close().await.unwrap();
}

#[tokio::test]
async fn a_dropped_store_releases_its_log_although_a_write_was_cancelled() {
    let disk = SimFs::new(5);
    for index in 0..20 {
        let mut store = open(&disk);
        store.blocking_append([entry(1, 1, index)]).await.unwrap();
        store.save_committed(Some(id(1, 1, index))).await.unwrap();
        drop(store.save_vote(&VoteOf::<C>::new(index, 1)).now_or_never());
        drop(store);
        assert_eq!(open(&disk).read_committed().await.unwrap(), Some(id(1, 1, index)));
    }
}

#[tokio::test]
async fn a_store_can_be_dropped_while_its_disk_is_frozen() {
    let disk = SimFs::new(6);
    let mut store = open(&disk);
    store.blocking_append([entry(1, 1, 0)]).await.unwrap();
    let freeze = Freeze::of(&disk);
    store.save_committed(Some(id(1, 1, 0))).await.unwrap();
    freeze.reached().await;
    drop(store);
    drop(freeze);
    disk.clear_hook();
    assert_eq!(open(&disk).read_committed().await.unwrap(), Some(id(1, 1, 0)));
}

#[tokio::test]
async fn a_handle_in_shared_state_writes_slots_and_closes_the_log() {
    let disk = SimFs::new(7);
    let store = open(&disk);
    let shared = Arc::new(store.handle());
    let other_task = Arc::clone(&shared);
    let save = |log: &mut Log| log.save_meta(3, Class::Ordered, b"own");
    other_task.with_log(save).unwrap();
    drop(store);
    shared.close().await.unwrap();
    assert!(matches!(other_task.with_log(save), Err(Error::Closed)));
    let saved = open(&disk).handle().with_log(|log| Ok(log.meta(3))).unwrap();
    assert_eq!(saved.unwrap(), b"own".as_slice());
}

#[tokio::test]
async fn queued_entries_are_readable_and_precede_every_later_write() {
    // After a restart, the written entries are read from the disk.
    for is_cold in [false, true] {
        let disk = SimFs::new(8);
        let mut store = open(&disk);
        store.blocking_append(lines()).await.unwrap();
        if is_cold {
            drop(store);
            store = open(&disk);
        }
        let mut reader = store.get_log_reader().await;
        let mut expected = lines();
        let freeze = Freeze::of(&disk);
        let (synced, mut durable) = C::oneshot();
        store.append([entry(1, 1, 40)], IOFlushed::signal(synced)).await.unwrap();
        store.append([entry(1, 1, 41), entry(1, 1, 42)], IOFlushed::noop()).await.unwrap();
        expected.extend((40..43).map(|index| entry(1, 1, index)));
        store.save_committed(Some(id(1, 1, 41))).await.unwrap();
        assert_eq!(store.read_committed().await.unwrap(), Some(id(1, 1, 41)));
        assert_eq!(store.get_log_state().await.unwrap().last_log_id, Some(id(1, 1, 42)));
        for (start, end) in (38..44).flat_map(|start| (start..44).map(move |end| (start, end))) {
            let read = reader.try_get_log_entries(start as u64..end as u64).await.unwrap();
            assert!(read == expected[start..end], "{start}..{end}");
        }
        assert!(poll!(&mut durable).is_pending());
        {
            let mut truncation = pin!(store.truncate_after(Some(id(1, 1, 41))));
            assert!(poll!(truncation.as_mut()).is_pending());
            drop(freeze);
            truncation.await.unwrap();
        }
        durable.await.unwrap().unwrap();
        disk.clear_hook();
        let mut restarted = open(&disk.kill_image());
        assert_eq!(restarted.get_log_state().await.unwrap().last_log_id, Some(id(1, 1, 41)));
        assert_eq!(restarted.read_committed().await.unwrap(), Some(id(1, 1, 41)));
    }
}

#[tokio::test]
async fn a_frozen_disk_limits_the_queue_and_refuses_the_leader() {
    let disk = SimFs::new(9);
    let mut store = open(&disk);
    let handle = store.handle();
    store.blocking_append([entry(1, 1, 0)]).await.unwrap();
    let freeze = Freeze::of(&disk);
    let is_queued = |index: &u64| {
        let entry = EntryOf::<C>::new_normal(id(1, 1, *index), "x".repeat(50_000));
        store.append([entry], IOFlushed::noop()).now_or_never().is_some()
    };
    assert!((1..=10).contains(&(1..100).take_while(is_queued).count()));
    let backlog = crate::shortages::backlog();
    while handle.admit_append(&backlog).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    handle.admit_append(&backlog[..0]).await.unwrap();
    drop(freeze);
    while handle.admit_append(&backlog).await.is_err() {}
    disk.clear_hook();
}

#[tokio::test]
async fn a_close_completes_a_queued_append_and_an_invalid_one_is_never_queued() {
    let disk = SimFs::new(10);
    for index in 0..20 {
        let mut store = open(&disk);
        let handle = store.handle();
        let (synced, durable) = C::oneshot();
        store.append([entry(2, 1, index)], IOFlushed::signal(synced)).await.unwrap();
        if index % 2 == 0 {
            store.append([entry(2, 1, index + 2)], IOFlushed::noop()).await.unwrap_err();
            store.append([entry(1, 1, index + 1)], IOFlushed::noop()).await.unwrap_err();
        }
        drop(store);
        handle.close().await.unwrap();
        durable.await.unwrap().unwrap();
    }
}
