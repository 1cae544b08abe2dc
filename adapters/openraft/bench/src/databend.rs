//! A log store on Databend's raft-log, on which openraft's own example store is built.
//!
//! raft-log keeps recent entries in memory, and writes and syncs on a thread of its own. Entries are
//! MessagePack, as in hardlog's adapter, and the committed id is stored without a sync.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    path::Path,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::Duration,
};

use openraft::{
    OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
    type_config::alias::{EntryOf, LogIdOf, VoteOf},
};
use raft_log::{
    Config, RaftLog,
    api::raft_log_writer::RaftLogWriter,
    codeq::{Decode, Encode},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::oneshot;

use crate::C;

#[derive(Clone)]
pub struct DatabendLog(Arc<RwLock<RaftLog<Types>>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Types;

/// Gives one of openraft's types the encoding that raft-log requires.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Packed<T>(T);

struct Callback(Box<dyn FnOnce(io::Result<()>) + Send>);

impl raft_log::Types for Types {
    type LogId = Packed<LogIdOf<C>>;
    type LogPayload = Packed<EntryOf<C>>;
    type Vote = Packed<VoteOf<C>>;
    type Callback = Callback;
    type UserData = String;

    fn log_index(id: &Self::LogId) -> u64 {
        id.0.index
    }

    fn payload_size(_: &Self::LogPayload) -> u64 {
        crate::cluster::COMMAND_LEN as u64
    }
}

impl<T: Serialize> Encode for Packed<T> {
    fn encode<W: io::Write>(&self, mut out: W) -> io::Result<usize> {
        let bytes = rmp_serde::to_vec(&self.0).map_err(io::Error::other)?;
        out.write_all(&bytes).map(|()| bytes.len())
    }
}

impl<T: DeserializeOwned> Decode for Packed<T> {
    fn decode<R: io::Read>(input: R) -> io::Result<Self> {
        rmp_serde::from_read(input).map(Self).map_err(io::Error::other)
    }
}

impl raft_log::Callback for Callback {
    fn send(self, result: io::Result<()>) {
        self.0(result);
    }
}

impl DatabendLog {
    /// `delay` is the time for which a sync waits for more writes. `None` keeps the default of 1 ms.
    pub fn open(dir: &Path, delay: Option<Duration>) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mut config = Config::new(dir.display());
        config.wal.flush_batch_wait = delay;
        Ok(Self(Arc::new(RwLock::new(RaftLog::open(Arc::new(config))?))))
    }

    fn read(&self) -> RwLockReadGuard<'_, RaftLog<Types>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, RaftLog<Types>> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn sync(&self, done: impl FnOnce(io::Result<()>) + Send + 'static) -> io::Result<()> {
        self.write().flush(true, Some(Callback(Box::new(done))))
    }
}

impl RaftLogReader<C> for DatabendLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<C>>> {
        let Range { start, end } = half_open(&range);
        self.read().read(start, end).map(|read| read.map(|(_, entry)| entry.0)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        Ok(self.read().log_state().vote().map(|vote| vote.0))
    }
}

impl RaftLogStorage<C> for DatabendLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let log = self.read();
        let purged = log.log_state().purged().map(|id| id.0);
        let last = log.log_state().last().map(|id| id.0);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        self.write().save_vote(Packed(*vote))?;
        let (sender, synced) = oneshot::channel();
        // DURABILITY: a vote must be durable before it is sent.
        self.sync(move |result| drop(sender.send(result)))?;
        synced.await.map_err(io::Error::other)?
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        committed.map_or(Ok(()), |id| self.write().commit(Packed(id)).map(drop))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(|entry| (Packed(entry.log_id), Packed(entry)));
        self.write().append(entries)?;
        // DURABILITY: openraft counts the entries as stored once the callback has run.
        self.sync(move |result| callback.io_completed(result))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        // DURABILITY: the sync of the next append covers the truncation.
        self.write().truncate(last.map_or(0, |last| last.index + 1)).map(drop)
    }

    async fn purge(&mut self, id: LogIdOf<C>) -> io::Result<()> {
        self.write().purge(Packed(id)).map(drop)
    }
}

/// Converts bounds to a range whose start is not after its end.
fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&last) => last.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    start..end.max(start)
}
