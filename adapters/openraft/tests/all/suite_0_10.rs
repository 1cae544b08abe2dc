//! openraft 0.10's conformance suite, on a real disk and on a simulated one with power cuts.

use std::{
    fmt::Debug,
    io,
    ops::RangeBounds,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use hardlog::{Log, Options};
use hardlog_openraft::{
    Bincode, Codec,
    v0_10::{LogReader, LogStore, StateMachine},
};
use openraft::{
    OptionalSend, RaftLogReader, StorageError,
    storage::{IOFlushed, LogState, RaftLogStorage},
    testing::log::{StoreBuilder, Suite},
    type_config::alias::{EntryOf, LogIdOf, VoteOf},
};
use tempfile::TempDir;

use crate::{
    app::{Advanced, Lines, Standard},
    groups::InGroups,
    power_cuts::{PowerCuts, VOTE, open},
};

/// Creates a new directory for each case.
struct OnDisk;

type Machine<C> = StateMachine<C, Lines, Bincode>;

impl StoreBuilder<Advanced, LogStore<Advanced, Bincode>, Machine<Advanced>, TempDir> for OnDisk {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStore<Advanced, Bincode>, Machine<Advanced>), StorageError<Advanced>>
    {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new().segment_size(1 << 20);
        let store = LogStore::new(Log::create(dir.path().join("log"), options).unwrap());
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        Ok((dir, store, machine))
    }
}

// Time is paused, because the suite sleeps for a second to allow for background purges.
#[tokio::test(start_paused = true)]
async fn the_suite_passes_on_a_real_disk() {
    Suite::test_all(OnDisk).await.unwrap();
}

impl StoreBuilder<Advanced, LogStore<Advanced, Bincode>, Machine<Advanced>> for InGroups {
    async fn build(
        &self,
    ) -> Result<((), LogStore<Advanced, Bincode>, Machine<Advanced>), StorageError<Advanced>> {
        let store = LogStore::new(self.next());
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        Ok(((), store, machine))
    }
}

#[tokio::test(start_paused = true)]
async fn the_suite_passes_with_many_groups_in_one_directory() {
    let dir = tempfile::tempdir().unwrap();
    Suite::test_all(InGroups::create(&dir)).await.unwrap();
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

#[tokio::test(start_paused = true)]
async fn the_suite_passes_with_a_power_cut_at_every_disk_operation() {
    let builder = PowerCutBuilder::default();
    let checked_images = Arc::clone(&builder.checked_images);
    Suite::test_all(builder).await.unwrap();
    let checked_images = checked_images.load(Ordering::Relaxed);
    assert!(checked_images > 2000, "only {checked_images} states were compared");
}

impl StoreBuilder<Standard, PowerCutStore, Machine<Standard>> for PowerCutBuilder {
    async fn build(
        &self,
    ) -> Result<((), PowerCutStore, Machine<Standard>), StorageError<Standard>> {
        let seed = self.seed.fetch_add(1, Ordering::Relaxed);
        let (cuts, log) = PowerCuts::new(seed);
        let store = PowerCutStore::new(cuts, log, Arc::clone(&self.checked_images)).await;
        // The state machine gets a separate disk, because the suite applies entries that it never
        // appended to `store`.
        let disk = hardlog::fs::sim::SimFs::new(seed);
        let machine_store = LogStore::<Standard, Bincode>::inline(open(&disk));
        Ok(((), store, StateMachine::open(&machine_store, Lines::default()).unwrap()))
    }
}

/// A log store that simulates a power cut at every mutating disk operation of each writing call. It
/// opens each resulting crash image (the disk contents that the power cut may leave) and checks
/// that the log has lost nothing durable. After a call, it may continue on a reopened log.
struct PowerCutStore {
    cuts: PowerCuts,
    store: Option<LogStore<Standard, Bincode>>,
    /// Replaced after each reopen, because the suite expects its readers to stay valid.
    reader: Arc<Mutex<LogReader<Standard, Bincode>>>,
    checked_images: Arc<AtomicU64>,
}

/// A reader that always uses the most recently opened log.
struct PowerCutReader(Arc<Mutex<LogReader<Standard, Bincode>>>);

impl PowerCutStore {
    async fn new(cuts: PowerCuts, log: Log, checked_images: Arc<AtomicU64>) -> Self {
        let mut store = LogStore::inline(log);
        let reader = Arc::new(Mutex::new(store.get_log_reader().await));
        Self { cuts, store: Some(store), reader, checked_images }
    }

    /// Starts to capture crash images, and returns the store on which to make the writing call.
    fn start_capturing(&mut self) -> &mut LogStore<Standard, Bincode> {
        self.cuts.arm();
        self.store.as_mut().unwrap()
    }

    /// Checks the crash images of the call that has just returned, and switches to the reopened log
    /// if [`PowerCuts::returned`] provides one. `must_be_durable` is true if the call guarantees
    /// that its write is durable on return. `call_name` appears in failure messages.
    async fn check_crash_images(&mut self, must_be_durable: bool, call_name: &str) {
        if let Some(log) = self.cuts.returned(must_be_durable, call_name) {
            let vote = log.meta(VOTE).map(|bytes| Bincode::decode(&bytes).unwrap());
            let mut store = LogStore::inline(log);
            // The suite's leader outlives the restart, after which a vote reads as not committed.
            if let Some(vote) = vote {
                store.save_vote(&vote).await.unwrap();
            }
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

impl RaftLogReader<Standard> for PowerCutReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<EntryOf<Standard>>> {
        let mut reader = self.0.lock().unwrap().clone();
        reader.try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Standard>>> {
        let mut reader = self.0.lock().unwrap().clone();
        reader.read_vote().await
    }
}

impl RaftLogStorage<Standard> for PowerCutStore {
    type LogReader = PowerCutReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<Standard>> {
        self.store.as_mut().unwrap().get_log_state().await
    }

    async fn get_log_reader(&mut self) -> PowerCutReader {
        PowerCutReader(Arc::clone(&self.reader))
    }

    async fn save_vote(&mut self, vote: &VoteOf<Standard>) -> io::Result<()> {
        self.start_capturing().save_vote(vote).await?;
        self.check_crash_images(true, "save_vote").await;
        Ok(())
    }

    async fn save_committed(&mut self, id: Option<LogIdOf<Standard>>) -> io::Result<()> {
        self.start_capturing().save_committed(id).await?;
        self.check_crash_images(false, "save_committed").await;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Standard>>> {
        self.store.as_mut().unwrap().read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Standard>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Standard>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // The log has no threads, so the callback has run by the time this returns.
        self.start_capturing().append(entries, callback).await?;
        self.check_crash_images(true, "append").await;
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Standard>>) -> io::Result<()> {
        self.start_capturing().truncate_after(last).await?;
        self.check_crash_images(false, "truncate").await;
        Ok(())
    }

    async fn purge(&mut self, id: LogIdOf<Standard>) -> io::Result<()> {
        self.start_capturing().purge(id).await?;
        self.check_crash_images(false, "purge").await;
        Ok(())
    }
}
