//! Blocking work runs on few threads, and a close waits for it.

use std::{
    collections::HashSet,
    io::{Read, Result, Write},
    pin::pin,
    sync::{Arc, Mutex, OnceLock},
    thread::{self, ThreadId},
};

use futures_util::{FutureExt, future::join_all};
use hardlog::{Groups, Options, fs::sim::SimFs};
use hardlog_openraft::{
    App, Bincode,
    v0_10::{LogStore, StateMachine},
};
use openraft::{
    RaftSnapshotBuilder,
    entry::RaftEntry,
    storage::{RaftLogStorageExt, RaftStateMachine},
    type_config::alias::EntryOf,
};

use crate::{app::Advanced as C, log::id};

/// A state whose snapshots block until the test releases them.
#[derive(Clone, Default)]
struct Blocked {
    released: Arc<OnceLock<()>>,
    threads: Arc<Mutex<HashSet<ThreadId>>>,
    panics: bool,
}

impl App<EntryOf<C>, usize> for Blocked {
    fn apply(&mut self, _: &EntryOf<C>) -> usize {
        0
    }

    fn write_to(&self, _: &mut dyn Write) -> Result<()> {
        assert!(!self.panics, "a bug in the application");
        self.threads.lock().unwrap().insert(thread::current().id());
        self.released.wait();
        Ok(())
    }

    fn read_from(_: &mut dyn Read) -> Result<Self> {
        Ok(Self::default())
    }
}

fn directory(disk: &SimFs) -> Groups {
    Groups::create_on(
        Arc::new(disk.clone()),
        Options::new().segment_size(4 << 20).batch_max(16 << 10),
    )
    .unwrap()
}

async fn snapshot(store: LogStore<C, Bincode>, app: Blocked) -> Result<()> {
    StateMachine::open(&store, app)?.get_snapshot_builder().await.build_snapshot().await.map(drop)
}

/// Appends more than one batch.
async fn append_large(mut store: LogStore<C, Bincode>) {
    let entries = [1, 2].map(|index| EntryOf::<C>::new_normal(id(1, 1, index), "x".repeat(9000)));
    store.blocking_append(entries).await.unwrap();
}

#[tokio::test]
async fn snapshots_of_many_groups_share_four_threads_and_delay_nothing_else() {
    let (groups, app) = (directory(&SimFs::new(101)), Blocked::default());
    let start = |key| Box::pin(snapshot(LogStore::new(groups.add(key).unwrap()), app.clone()));
    let mut snapshots: Vec<_> = (1..=50).map(start).collect();
    assert!(snapshots.iter_mut().all(|snapshot| snapshot.now_or_never().is_none()));

    append_large(LogStore::new(groups.default_log().unwrap())).await;
    let (other_directory, free) = (directory(&SimFs::new(102)), Blocked::default());
    free.released.set(()).unwrap();
    snapshot(LogStore::new(other_directory.default_log().unwrap()), free).await.unwrap();

    app.released.set(()).unwrap();
    join_all(snapshots).await.into_iter().for_each(Result::unwrap);
    assert!(app.threads.lock().unwrap().len() <= 4);
}

#[tokio::test]
async fn close_waits_for_an_abandoned_snapshot_and_syncs() {
    let disk = SimFs::new(103);
    let (groups, app) = (directory(&disk), Blocked::default());
    let store = LogStore::new(groups.add(7).unwrap());
    let (log, syncer) = (store.log(), store.log().lock().syncer());
    assert!(snapshot(store, app.clone()).now_or_never().is_none());
    let ticket = log.lock().save_meta(3, hardlog::Class::Ordered, b"unsynced").unwrap();
    let mut closing = pin!(log.close());
    assert!(closing.as_mut().now_or_never().is_none());
    assert!(groups.remove(7).is_err());
    app.released.set(()).unwrap();
    closing.await.unwrap();
    assert!(syncer.durable() >= ticket);
    groups.remove(7).unwrap();
}

#[tokio::test]
async fn panics_do_not_exhaust_the_pool() {
    let groups = directory(&SimFs::new(104));
    for key in 1..=6 {
        let app = Blocked { panics: key < 6, ..Blocked::default() };
        app.released.set(()).unwrap();
        let error = snapshot(LogStore::new(groups.add(key).unwrap()), app).await.err();
        assert_eq!(error.map(|it| it.to_string().contains("panicked")), (key < 6).then_some(true));
    }
}
