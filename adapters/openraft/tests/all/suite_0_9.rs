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
use hardlog_openraft::{
    Bincode,
    v0_9::{LogReader, LogStore, StateMachine},
};
use openraft09::{
    Entry, LogId, LogState, OptionalSend, RaftLogReader, StorageError, Vote,
    storage::{LogFlushed, RaftLogStorage},
    testing::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use crate::{
    app::{Config09, Lines},
    groups::InGroups,
    power_cuts::{PowerCuts, open},
};

type Fallible<T> = Result<T, StorageError<u64>>;

/// Creates a new directory for each case.
struct OnDisk;

impl
    StoreBuilder<
        Config09,
        LogStore<Config09, Bincode>,
        StateMachine<Config09, Lines, Bincode>,
        TempDir,
    > for OnDisk
{
    async fn build(
        &self,
    ) -> Fallible<(TempDir, LogStore<Config09, Bincode>, StateMachine<Config09, Lines, Bincode>)>
    {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new().segment_size(1 << 20);
        let store = LogStore::new(Log::create(dir.path().join("log"), options).unwrap());
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        Ok((dir, store, machine))
    }
}

#[test]
fn the_suite_passes_on_a_real_disk() {
    Suite::test_all(OnDisk).unwrap();
}

impl StoreBuilder<Config09, LogStore<Config09, Bincode>, StateMachine<Config09, Lines, Bincode>>
    for InGroups
{
    async fn build(
        &self,
    ) -> Fallible<((), LogStore<Config09, Bincode>, StateMachine<Config09, Lines, Bincode>)> {
        let store = LogStore::new(self.next());
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        Ok(((), store, machine))
    }
}

#[test]
fn the_suite_passes_with_many_groups_in_one_directory() {
    let dir = tempfile::tempdir().unwrap();
    Suite::test_all(InGroups::create(&dir)).unwrap();
}

/// Builds a [`PowerCutStore`] on a new simulated disk for each case of the suite.
#[derive(Default)]
struct PowerCutBuilder {
    /// The random seed for the next case.
    seed: AtomicU64,
    /// The number of crash images checked in all cases. The test asserts a minimum, so that it
    /// cannot pass without checking any.
    checked_images: Arc<AtomicU64>,
}

#[test]
fn the_suite_passes_with_a_power_cut_at_every_disk_operation() {
    let builder = PowerCutBuilder::default();
    let checked_images = Arc::clone(&builder.checked_images);
    Suite::test_all(builder).unwrap();
    let checked_images = checked_images.load(Ordering::Relaxed);
    assert!(checked_images > 1500, "only {checked_images} states were compared");
}

impl StoreBuilder<Config09, PowerCutStore, StateMachine<Config09, Lines, Bincode>>
    for PowerCutBuilder
{
    async fn build(&self) -> Fallible<((), PowerCutStore, StateMachine<Config09, Lines, Bincode>)> {
        let seed = self.seed.fetch_add(1, Ordering::Relaxed);
        let (cuts, log) = PowerCuts::new(seed);
        let store = PowerCutStore::new(cuts, log, Arc::clone(&self.checked_images)).await;
        // The state machine gets a separate disk, because the suite applies entries that it never
        // appended to `store`.
        let disk = hardlog::fs::sim::SimFs::new(seed);
        let machine_store = LogStore::<Config09, Bincode>::inline(open(&disk));
        Ok(((), store, StateMachine::open(&machine_store, Lines::default()).unwrap()))
    }
}

/// A log store that simulates a power cut at every mutating disk operation of each writing call. It
/// opens each resulting crash image (the disk contents that the power cut may leave) and checks
/// that the log has lost nothing durable. After a call, it may continue on a reopened log.
struct PowerCutStore {
    cuts: PowerCuts,
    store: Option<LogStore<Config09, Bincode>>,
    /// Replaced after each reopen, because the suite expects its readers to stay valid.
    reader: Arc<Mutex<LogReader<Config09, Bincode>>>,
    checked_images: Arc<AtomicU64>,
}

/// A reader that always uses the most recently opened log.
struct PowerCutReader(Arc<Mutex<LogReader<Config09, Bincode>>>);

impl PowerCutStore {
    async fn new(cuts: PowerCuts, log: Log, checked_images: Arc<AtomicU64>) -> Self {
        let mut store = LogStore::inline(log);
        let reader = Arc::new(Mutex::new(store.get_log_reader().await));
        Self { cuts, store: Some(store), reader, checked_images }
    }

    /// Starts to capture crash images, and returns the store on which to make the writing call.
    fn start_capturing(&mut self) -> &mut LogStore<Config09, Bincode> {
        self.cuts.arm();
        self.store.as_mut().unwrap()
    }

    /// Checks the crash images of the call that has just returned, and switches to the reopened log
    /// if [`PowerCuts::returned`] provides one. `must_be_durable` is true if the call guarantees
    /// that its write is durable on return. `call_name` appears in failure messages.
    async fn check_crash_images(&mut self, must_be_durable: bool, call_name: &str) {
        if let Some(log) = self.cuts.returned(must_be_durable, call_name) {
            let mut store = LogStore::inline(log);
            *self.reader.lock().unwrap() = store.get_log_reader().await;
            self.store = Some(store);
        }
    }
}

impl Drop for PowerCutStore {
    fn drop(&mut self) {
        self.checked_images.fetch_add(self.cuts.compared as u64, Ordering::Relaxed);
    }
}

impl RaftLogReader<Config09> for PowerCutReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Fallible<Vec<Entry<Config09>>> {
        let mut reader = self.0.lock().unwrap().clone();
        reader.try_get_log_entries(range).await
    }
}

impl RaftLogReader<Config09> for PowerCutStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Fallible<Vec<Entry<Config09>>> {
        self.get_log_reader().await.try_get_log_entries(range).await
    }
}

impl RaftLogStorage<Config09> for PowerCutStore {
    type LogReader = PowerCutReader;

    async fn get_log_state(&mut self) -> Fallible<LogState<Config09>> {
        self.store.as_mut().unwrap().get_log_state().await
    }

    async fn get_log_reader(&mut self) -> PowerCutReader {
        PowerCutReader(Arc::clone(&self.reader))
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Fallible<()> {
        self.start_capturing().save_vote(vote).await?;
        self.check_crash_images(true, "save_vote").await;
        Ok(())
    }

    async fn read_vote(&mut self) -> Fallible<Option<Vote<u64>>> {
        self.store.as_mut().unwrap().read_vote().await
    }

    async fn save_committed(&mut self, id: Option<LogId<u64>>) -> Fallible<()> {
        self.start_capturing().save_committed(id).await?;
        self.check_crash_images(false, "save_committed").await;
        Ok(())
    }

    async fn read_committed(&mut self) -> Fallible<Option<LogId<u64>>> {
        self.store.as_mut().unwrap().read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Config09>) -> Fallible<()>
    where
        I: IntoIterator<Item = Entry<Config09>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // The log has no threads, so the callback has run by the time this returns.
        self.start_capturing().append(entries, callback).await?;
        self.check_crash_images(true, "append").await;
        Ok(())
    }

    async fn truncate(&mut self, id: LogId<u64>) -> Fallible<()> {
        self.start_capturing().truncate(id).await?;
        self.check_crash_images(false, "truncate").await;
        Ok(())
    }

    async fn purge(&mut self, id: LogId<u64>) -> Fallible<()> {
        self.start_capturing().purge(id).await?;
        self.check_crash_images(false, "purge").await;
        Ok(())
    }
}
