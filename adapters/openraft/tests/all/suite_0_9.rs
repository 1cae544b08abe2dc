//! openraft 0.9's conformance suite, on a real disk and on a simulated one with power cuts.

use std::{
    fmt::Debug,
    ops::RangeBounds,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use hardlog::{Log, Options};
use hardlog_openraft::v0_9::{LogReader, LogStore, StateMachine};
use openraft09::{
    Entry, LogId, LogState, OptionalSend, RaftLogReader, StorageError, Vote,
    storage::{LogFlushed, RaftLogStorage},
    testing::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use crate::{
    cuts::{Cuts, open},
    groups::InGroups,
    notes::{Notes, Older},
};

type Fallible<T> = Result<T, StorageError<u64>>;

/// Creates a new directory for each case.
struct OnDisk;

impl StoreBuilder<Older, LogStore<Older>, StateMachine<Older, Notes>, TempDir> for OnDisk {
    async fn build(&self) -> Fallible<(TempDir, LogStore<Older>, StateMachine<Older, Notes>)> {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new().segment_size(1 << 20);
        let store = LogStore::new(Log::create(dir.path().join("log"), options).unwrap());
        let machine = StateMachine::open(&store, Notes::default()).unwrap();
        Ok((dir, store, machine))
    }
}

#[test]
fn the_suite_passes_on_a_real_disk() {
    Suite::test_all(OnDisk).unwrap();
}

impl StoreBuilder<Older, LogStore<Older>, StateMachine<Older, Notes>> for InGroups {
    async fn build(&self) -> Fallible<((), LogStore<Older>, StateMachine<Older, Notes>)> {
        let store = LogStore::new(self.next());
        let machine = StateMachine::open(&store, Notes::default()).unwrap();
        Ok(((), store, machine))
    }
}

#[test]
fn the_suite_passes_with_many_groups_in_one_directory() {
    let dir = tempfile::tempdir().unwrap();
    Suite::test_all(InGroups::create(&dir)).unwrap();
}

/// Creates a simulated disk for each case, with a power cut at every step of every call.
#[derive(Default)]
struct Cut {
    seed: AtomicU64,
    compared: Arc<AtomicU64>,
}

#[test]
fn the_suite_passes_while_the_power_is_cut_in_each_step() {
    let cut = Cut::default();
    let compared = Arc::clone(&cut.compared);
    Suite::test_all(cut).unwrap();
    let compared = compared.load(Ordering::Relaxed);
    assert!(compared > 2000, "only {compared} states were compared");
}

impl StoreBuilder<Older, CutStore, StateMachine<Older, Notes>> for Cut {
    async fn build(&self) -> Fallible<((), CutStore, StateMachine<Older, Notes>)> {
        let seed = self.seed.fetch_add(1, Ordering::Relaxed);
        let (cuts, log) = Cuts::new(seed);
        let store = CutStore::new(cuts, log, Arc::clone(&self.compared)).await;
        // A separate disk, because the suite applies entries that were never in the log above.
        let disk = hardlog::fs::sim::SimFs::new(seed);
        let own = LogStore::<Older>::inline(open(&disk));
        Ok(((), store, StateMachine::open(&own, Notes::default()).unwrap()))
    }
}

/// A log store that checks power cuts during each call, and may continue on a reopened log.
struct CutStore {
    cuts: Cuts,
    store: Option<LogStore<Older>>,
    /// Replaced after each reopen, because the suite expects its readers to stay valid.
    reader: Arc<Mutex<LogReader<Older>>>,
    compared: Arc<AtomicU64>,
}

struct CutReader(Arc<Mutex<LogReader<Older>>>);

impl CutStore {
    async fn new(cuts: Cuts, log: Log, compared: Arc<AtomicU64>) -> Self {
        let mut store = LogStore::inline(log);
        let reader = Arc::new(Mutex::new(store.get_log_reader().await));
        Self { cuts, store: Some(store), reader, compared }
    }

    fn store(&mut self) -> &mut LogStore<Older> {
        self.cuts.arm();
        self.store.as_mut().unwrap()
    }

    async fn returned(&mut self, durable: bool, what: &str) {
        if let Some(log) = self.cuts.returned(durable, what) {
            let mut store = LogStore::inline(log);
            *self.reader.lock().unwrap() = store.get_log_reader().await;
            self.store = Some(store);
        }
    }
}

impl Drop for CutStore {
    fn drop(&mut self) {
        self.compared.fetch_add(self.cuts.compared as u64, Ordering::Relaxed);
    }
}

impl RaftLogReader<Older> for CutReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Fallible<Vec<Entry<Older>>> {
        let mut reader = self.0.lock().unwrap().clone();
        reader.try_get_log_entries(range).await
    }
}

impl RaftLogReader<Older> for CutStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Fallible<Vec<Entry<Older>>> {
        self.get_log_reader().await.try_get_log_entries(range).await
    }
}

impl RaftLogStorage<Older> for CutStore {
    type LogReader = CutReader;

    async fn get_log_state(&mut self) -> Fallible<LogState<Older>> {
        self.store.as_mut().unwrap().get_log_state().await
    }

    async fn get_log_reader(&mut self) -> CutReader {
        CutReader(Arc::clone(&self.reader))
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Fallible<()> {
        self.store().save_vote(vote).await?;
        self.returned(true, "save_vote").await;
        Ok(())
    }

    async fn read_vote(&mut self) -> Fallible<Option<Vote<u64>>> {
        self.store.as_mut().unwrap().read_vote().await
    }

    async fn save_committed(&mut self, id: Option<LogId<u64>>) -> Fallible<()> {
        self.store().save_committed(id).await?;
        self.returned(false, "save_committed").await;
        Ok(())
    }

    async fn read_committed(&mut self) -> Fallible<Option<LogId<u64>>> {
        self.store.as_mut().unwrap().read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Older>) -> Fallible<()>
    where
        I: IntoIterator<Item = Entry<Older>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // The log has no threads, so the callback has run by the time this returns.
        self.store().append(entries, callback).await?;
        self.returned(true, "append").await;
        Ok(())
    }

    async fn truncate(&mut self, id: LogId<u64>) -> Fallible<()> {
        self.store().truncate(id).await?;
        self.returned(false, "truncate").await;
        Ok(())
    }

    async fn purge(&mut self, id: LogId<u64>) -> Fallible<()> {
        self.store().purge(id).await?;
        self.returned(false, "purge").await;
        Ok(())
    }
}
