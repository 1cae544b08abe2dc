//! A call waits for disk space or descriptors, until its limit or until the application stops it.

use std::{io, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, select};
use hardlog::{
    Groups, Log, Options,
    fs::sim::{Call, EMFILE, ENOSPC, Effect, Fault, SimFs, When},
};
use hardlog_adapter_core::release::open_after_release;
use hardlog_openraft::{
    StoreHandle,
    v0_10::message_pack::{LogStore, StateMachine},
};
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
    app::{Advanced as C, Lines},
    log::id,
};

pub(crate) fn options() -> Options {
    Options::new().segment_size(64 << 10).reuse_files(0).create_if_missing(true)
}

pub(crate) fn open(disk: &SimFs) -> LogStore<C> {
    let (log, _) = open_after_release(|| Log::open_on(Arc::new(disk.clone()), options())).unwrap();
    LogStore::open(log).unwrap().with_shortage_limit(None)
}

/// Together these need several segments.
pub(crate) fn lines() -> Vec<EntryOf<C>> {
    (0..40).map(|index| EntryOf::<C>::new_normal(id(1, 1, index), "x".repeat(9000))).collect()
}

/// As much as a stuck store admits.
pub(crate) fn backlog() -> [String; 1] {
    ["x".repeat(16 << 20)]
}

fn fill(disk: &SimFs) {
    disk.set_capacity(Some(1));
}

fn fail(disk: &SimFs, call: Call, errno: i32) {
    disk.inject(Fault::from_then_on(When::Kind(call, 0), Effect::Fail(errno)));
}

/// Requires that `call` waits, then runs `end`, and returns the result of the call.
async fn after_waiting<T>(
    handle: &StoreHandle<String>,
    call: impl Future<Output = T>,
    end: impl AsyncFnOnce(),
) -> T {
    let waits = async {
        while handle.shortage().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let mut call = pin!(call);
    let has_waited = matches!(select(call.as_mut(), pin!(waits)).await, Either::Right(_));
    assert!(has_waited, "the call has not waited");
    end().await;
    call.await
}

#[tokio::test]
async fn an_append_and_a_snapshot_continue_after_each_kind_of_shortage() {
    let shortages: [fn(&SimFs); 3] =
        [fill, |disk| fail(disk, Call::Create, EMFILE), |disk| fail(disk, Call::Sync, ENOSPC)];
    for begin in shortages {
        let disk = SimFs::new(1);
        let end = async || {
            disk.set_capacity(None);
            disk.clear_faults();
        };
        let mut store = open(&disk);
        let handle = store.handle();
        begin(&disk);
        after_waiting(&handle, store.blocking_append(lines()), end).await.unwrap();

        let mut machine = StateMachine::open(&store, Lines::default()).unwrap();
        let applied = lines().into_iter().map(|entry| Ok((entry, None)));
        machine.apply(futures_util::stream::iter(applied)).await.unwrap();
        let mut builder = machine.get_snapshot_builder().await;
        begin(&disk);
        let built = after_waiting(&handle, builder.build_snapshot(), end).await.unwrap();
        assert_eq!(io::read_to_string(built.snapshot).unwrap().lines().count(), lines().len());

        drop((store, machine, builder));
        handle.close().await.unwrap();
        let read = open(&disk).get_log_reader().await.try_get_log_entries(..).await;
        assert!(read.unwrap() == lines());
    }
}

#[tokio::test]
async fn a_sync_and_a_cold_read_continue_after_a_shortage() {
    let disk = SimFs::new(2);
    let end = async || disk.clear_faults();
    let mut store = open(&disk);
    store.blocking_append(lines()).await.unwrap();
    drop(store);

    let mut store = open(&disk);
    let handle = store.handle();
    let mut reader = store.get_log_reader().await;
    fail(&disk, Call::Read, EMFILE);
    assert!(after_waiting(&handle, reader.try_get_log_entries(..), end).await.unwrap() == lines());
    assert_eq!(handle.shortage(), None);

    fail(&disk, Call::Sync, ENOSPC);
    after_waiting(&handle, store.save_vote(&VoteOf::<C>::new(2, 1)), end).await.unwrap();
}

#[tokio::test]
async fn a_wait_ends_at_its_limit_and_when_the_application_stops_it() {
    let disk = SimFs::new(3);
    let mut store = open(&disk).with_shortage_limit(Some(Duration::from_millis(30)));
    fill(&disk);
    let error = store.blocking_append(lines()).await.unwrap_err();
    assert!(error.to_string().contains("out of space"), "{error}");

    let disk = SimFs::new(4);
    let mut store = open(&disk);
    let handle = store.handle();
    fill(&disk);
    let stop = async || handle.stop_waiting();
    after_waiting(&handle, store.blocking_append(lines()), stop).await.unwrap_err();

    let disk = SimFs::new(5);
    let mut store = open(&disk);
    let handle = store.handle();
    fill(&disk);
    let append = async move { store.blocking_append(lines()).await };
    let append = tokio::spawn(append);
    let close = async || drop(handle.close().await);
    after_waiting(&handle, append, close).await.unwrap().unwrap_err();
}

#[tokio::test]
async fn waiting_groups_leave_the_workers_to_the_purge_of_another() {
    let disk = SimFs::new(6);
    let groups = Groups::create_on(Arc::new(disk.clone()), options()).unwrap();
    let store = |key| LogStore::<C>::new(groups.add(key).unwrap()).with_shortage_limit(None);
    let mut large = store(0);
    large.blocking_append(lines()).await.unwrap();
    let stores: Vec<_> = (1..10).map(store).collect();
    let handles: Vec<_> = stores.iter().map(LogStore::handle).collect();
    disk.set_capacity(Some(disk.used()));
    let append = |mut store: LogStore<C>| async move { store.blocking_append(lines()).await };
    let appends: Vec<_> = stores.into_iter().map(append).map(tokio::spawn).collect();
    while handles.iter().any(|handle| handle.shortage().is_none()) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    large.purge(id(1, 1, 39)).await.unwrap();
    disk.set_capacity(None);
    for append in appends {
        append.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn the_check_rejects_a_command_that_does_not_fit_the_disk_until_there_is_space() {
    let disk = SimFs::new(7);
    disk.set_capacity(Some(3 << 20));
    let mut store = open(&disk);
    let handle = store.handle();
    let command = "x".repeat(4 << 20);
    assert!(handle.check(&command).await.unwrap_err().is_shortage());
    handle.check(&"x".repeat(1 << 20)).await.unwrap();

    disk.set_capacity(Some(9 << 20));
    handle.check(&command).await.unwrap();
    let entry = |index| [EntryOf::<C>::new_normal(id(1, 1, index), command.clone())];
    store.blocking_append(entry(0)).await.unwrap();

    disk.set_capacity(Some(disk.used() + (1 << 20)));
    let end = async || {
        let cause = handle.shortage().unwrap();
        assert!(cause.contains("the write has 41943"), "{cause}");
        handle.check(&command).await.unwrap_err();
        disk.set_capacity(None);
    };
    after_waiting(&handle, store.blocking_append(entry(1)), end).await.unwrap();
}

#[tokio::test]
async fn a_queued_append_waits_and_refuses_the_leader_but_a_snapshot_does_not_refuse() {
    for gives_up in [false, true] {
        let disk = SimFs::new(8);
        let mut store = open(&disk);
        let handle = store.handle();
        store.blocking_append(lines().drain(..1)).await.unwrap();
        let mut machine = StateMachine::open(&store, Lines::default()).unwrap();
        let mut builder = machine.get_snapshot_builder().await;
        fill(&disk);
        let end = async || {
            handle.admit_append(&backlog()).await.unwrap();
            handle.admit_append(&lines()).await.unwrap();
            disk.set_capacity(None);
        };
        after_waiting(&handle, builder.build_snapshot(), end).await.unwrap();

        fill(&disk);
        let (synced, durable) = C::oneshot();
        store.append(lines().split_off(1), IOFlushed::signal(synced)).await.unwrap();
        store.save_committed(Some(id(1, 1, 39))).await.unwrap();
        let mut reader = store.get_log_reader().await;
        let end = async || {
            handle.admit_append(&backlog()).await.unwrap();
            handle.admit_append(&lines()[..0]).await.unwrap();
            let refusal = handle.admit_append(&lines()).await.unwrap_err().to_string();
            assert!(refusal.contains("out of space"), "{refusal}");
            assert!(reader.try_get_log_entries(..).await.unwrap() == lines());
            let committed = handle.with_log(|log| Ok(log.meta(2))).unwrap();
            assert_eq!(committed, None, "the committed id has overtaken its entry");
            if gives_up { handle.stop_waiting() } else { disk.set_capacity(None) }
        };
        assert_eq!(after_waiting(&handle, durable, end).await.unwrap().is_err(), gives_up);
        assert!(reader.try_get_log_entries(..).await.unwrap() == lines());
    }
}

#[tokio::test]
async fn a_snapshot_of_an_earlier_shortage_does_not_count_in_the_next() {
    let disk = SimFs::new(8);
    let mut store = open(&disk);
    let handle = store.handle();
    store.blocking_append(lines().drain(..1)).await.unwrap();
    for index in 1..=2 {
        fill(&disk);
        let end = async || {
            handle.admit_snapshot(None).await.unwrap();
            handle.admit_snapshot(None).await.unwrap_err();
            disk.set_capacity(None);
        };
        let entry = EntryOf::<C>::new_normal(id(1, 1, index), "x".repeat(200_000));
        after_waiting(&handle, store.blocking_append([entry]), end).await.unwrap();
        handle.admit_append(&lines()).await.unwrap();
    }
}

#[tokio::test]
async fn a_purge_frees_the_space_for_which_a_queued_append_waits() {
    for purged in [199, 200, 220, 239] {
        let disk = SimFs::new(9);
        let mut store = open(&disk);
        let handle = store.handle();
        let line = |index| EntryOf::<C>::new_normal(id(1, 1, index), "x".repeat(9000));
        store.blocking_append((0..200).map(line)).await.unwrap();
        disk.set_capacity(Some(disk.used()));
        let (synced, durable) = C::oneshot();
        store.append((200..240).map(line), IOFlushed::signal(synced)).await.unwrap();
        let purge = async || store.purge(id(1, 1, purged)).await.unwrap();
        after_waiting(&handle, durable, purge).await.unwrap().unwrap();
        let read = store.get_log_reader().await.try_get_log_entries(..).await.unwrap();
        assert!(read.into_iter().eq((purged + 1..240).map(line)));
    }
}
