//! A RocksDB log store, modelled on openraft's `examples/rocksstore`.
//!
//! It is written independently, but has the same structure: one column family for entries under
//! big-endian indexes and one for metadata, default options, and a sync of RocksDB's write-ahead log
//! on a blocking thread before the append callback. Values are MessagePack, as in hardlog's adapter,
//! and each append is one write batch. The commit index is not stored.

use std::{
    fmt::Debug,
    io,
    ops::{Range, RangeBounds},
    path::Path,
    sync::Arc,
};

use openraft::{
    OptionalSend, RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, LogState, RaftLogStorage},
    type_config::alias::{EntryOf, LogIdOf, VoteOf},
};
use rocksdb::{ColumnFamily, DB, IteratorMode, Options, ReadOptions, WriteBatch};
use serde::{Serialize, de::DeserializeOwned};
use tokio::task::spawn_blocking;

use crate::{C, memory::half_open};

#[derive(Clone)]
pub struct RocksLog(Arc<DB>);

impl RocksLog {
    pub fn open(dir: &Path) -> io::Result<Self> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let db = DB::open_cf(&options, dir, ["meta", "logs"]).map_err(io::Error::other)?;
        Ok(Self(Arc::new(db)))
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        self.0.cf_handle(name).expect("the column family is created when the database is opened")
    }

    fn put(&self, key: &str, value: &impl Serialize) -> io::Result<()> {
        let put = self.0.put_cf(self.family("meta"), key, encode(value)?);
        put.map_err(io::Error::other)
    }

    fn get<T: DeserializeOwned>(&self, key: &str) -> io::Result<Option<T>> {
        let found = self.0.get_cf(self.family("meta"), key).map_err(io::Error::other)?;
        found.map(|bytes| decode(&bytes)).transpose()
    }

    fn sync(&self) -> io::Result<()> {
        self.0.flush_wal(true).map_err(io::Error::other)
    }

    fn delete(&self, from: u64, to: u64) -> io::Result<()> {
        let logs = self.family("logs");
        let done = self.0.delete_range_cf(logs, from.to_be_bytes(), to.to_be_bytes());
        done.map_err(io::Error::other)
    }
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec(value).map_err(io::Error::other)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(io::Error::other)
}

impl RaftLogReader<C> for RocksLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<C>>> {
        let Range { start, end } = half_open(&range);
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end.to_be_bytes());
        let mut cursor = self.0.raw_iterator_cf_opt(self.family("logs"), options);
        cursor.seek(start.to_be_bytes());
        let mut entries = Vec::new();
        while let Some(value) = cursor.value() {
            entries.push(decode(value)?);
            cursor.next();
        }
        cursor.status().map_err(io::Error::other)?;
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        self.get("vote")
    }
}

impl RaftLogStorage<C> for RocksLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let purged: Option<LogIdOf<C>> = self.get("purged")?;
        let last = self.0.iterator_cf(self.family("logs"), IteratorMode::End).next();
        let last = match last.transpose().map_err(io::Error::other)? {
            Some((_, value)) => Some(decode::<EntryOf<C>>(&value)?.log_id()),
            None => purged,
        };
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        self.put("vote", vote)?;
        let store = self.clone();
        // DURABILITY: a vote must be durable before it is sent.
        spawn_blocking(move || store.sync()).await?
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let logs = self.family("logs");
        let mut batch = WriteBatch::default();
        for entry in entries {
            batch.put_cf(logs, entry.index().to_be_bytes(), encode(&entry)?);
        }
        self.0.write(batch).map_err(io::Error::other)?;
        let store = self.clone();
        // DURABILITY: openraft counts the entries as stored once the callback has run.
        drop(spawn_blocking(move || callback.io_completed(store.sync())));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        // DURABILITY: the sync of the next append covers the truncation.
        self.delete(last.map_or(0, |last| last.index + 1), u64::MAX)
    }

    async fn purge(&mut self, id: LogIdOf<C>) -> io::Result<()> {
        self.put("purged", &id)?;
        self.delete(0, id.index + 1)
    }
}
