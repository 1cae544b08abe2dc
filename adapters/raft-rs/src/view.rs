//! The reads of a store, which need neither the `Log` nor the lock of a `SharedStorage`.
//!
//! A slow read therefore delays no write, and a slow write no read. `snapshot` adds the calls that
//! read and write snapshot files.

use std::{
    ops::Range,
    sync::{Arc, Mutex, atomic::AtomicU64},
    thread,
    time::{Duration, Instant},
};

use hardlog::{Index, Log, LogReader, SnapshotStore};
use hardlog_adapter_core::space::Space;
use tikv_raft::{
    GetEntriesContext, StorageError,
    eraftpb::{ConfState, Entry},
    util::limit_size,
};

use crate::{
    convert,
    error::{Error, Result},
    offers::Offers,
};

/// How long a read that raft-rs cannot postpone waits for file descriptors or memory.
const SHORTAGE_WAIT_MAX: Duration = Duration::from_secs(10);
const SHORTAGE_PAUSE: Duration = Duration::from_millis(10);

/// The metadata slot of the log that holds the membership. The adapter also uses
/// [`RECOVERY_SLOT`](crate::RECOVERY_SLOT), which leaves 14 slots to the application.
pub const CONF_STATE_SLOT: u64 = 1;

/// How snapshot data is transferred from the leader to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotData {
    /// Inside raft-rs's message, which holds the whole snapshot in memory. This is the default,
    /// with no `max`. A snapshot of 2 GiB or more can be marked, but fits no message.
    InMessage {
        /// The maximum snapshot size in bytes.
        max: u64,
    },
    /// Outside the message, which carries the metadata and a placeholder for the data. The
    /// application reads the file and its `offer` from `SnapshotStore::open` on the leader, and writes
    /// it with `SnapshotStore::receive` on the follower. It steps the message only after the
    /// receiver's `commit`. A follower without the file fails with `SnapshotDataMissing`, whatever
    /// its own mode.
    Aside,
}

impl Default for SnapshotData {
    fn default() -> Self {
        Self::InMessage { max: u64::MAX }
    }
}

/// Clones share the state of snapshot transfers.
#[derive(Clone, Debug)]
pub(crate) struct View {
    pub(crate) log: LogReader,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) snapshot_data: SnapshotData,
    /// Whether snapshots are stored beside the log. Otherwise the application keeps them.
    pub(crate) stores_snapshots: bool,
    /// One more than the highest requested snapshot index, or 0 if no request is pending.
    pub(crate) wanted: Arc<AtomicU64>,
    pub(crate) offers: Arc<Mutex<Offers>>,
    pub(crate) space: Space,
}

impl View {
    pub(crate) fn new(log: &Log) -> Self {
        Self {
            log: log.reader(),
            snapshots: log.snapshots(),
            snapshot_data: SnapshotData::default(),
            stores_snapshots: true,
            wanted: Arc::default(),
            offers: Arc::default(),
            space: Space::new(log),
        }
    }

    pub(crate) fn check_proposal(&self, context: &[u8], data: &[u8]) -> Result<()> {
        Ok(self.space.reserve(context.len() as u64 + data.len() as u64)?)
    }

    pub(crate) fn conf_state(&self) -> Result<(Index, ConfState)> {
        let slot = self.log.meta(CONF_STATE_SLOT);
        slot.map_or_else(
            || Ok((0, ConfState::default())),
            |bytes| convert::decode_membership(&bytes),
        )
    }

    pub(crate) fn last_index(&self) -> Index {
        // INVARIANT: the first index is at least 1.
        self.log.next_log_index() - 1
    }

    /// Implements [`Storage::entries`](tikv_raft::Storage::entries).
    pub(crate) fn entries(
        &self,
        Range { start: low, end: high }: Range<Index>,
        max_size: Option<u64>,
        context: &GetEntriesContext,
    ) -> tikv_raft::Result<Vec<Entry>> {
        // Of raft-rs's own reads, only those for a peer may be asynchronous.
        if low == 1 && context.can_async() && self.entries_omit_founders()? {
            return Err(StorageError::Compacted.into());
        }
        let mut waiting_since = None;
        loop {
            let read = self.entries_between(low, high, max_size);
            if !matches!(&read, Err(Error::Log(error)) if error.is_shortage()) {
                return Ok(read?);
            }
            if context.can_async() {
                return Err(StorageError::LogTemporarilyUnavailable.into());
            }
            if waiting_since.get_or_insert_with(Instant::now).elapsed() > SHORTAGE_WAIT_MAX {
                return Ok(read?);
            }
            thread::sleep(SHORTAGE_PAUSE);
        }
    }

    /// Returns the term of an entry. `Trimmed` and `BeyondEnd` reach raft-rs as `Compacted` and
    /// `Unavailable`.
    pub(crate) fn term_at(&self, index: Index) -> Result<u64> {
        // raft-rs expects term 0 at index 0 if nothing has been compacted.
        if index == 0 && self.log.first_log_index() == 1 {
            return Ok(0);
        }
        Ok(self.log.term_at(index)?)
    }

    fn entries_between(&self, low: Index, high: Index, max: Option<u64>) -> Result<Vec<Entry>> {
        let (first, next) = (self.log.first_log_index(), self.log.next_log_index());
        if low < first {
            return Err(hardlog::Error::Trimmed { index: low, first }.into());
        }
        assert!(high <= next, "requested entries up to {high}, but the log ends before {next}");
        // The limit applies to encoded entries, which are larger than their payloads, so
        // `limit_size` applies it again.
        let stored = self.log.entries(low..high, max.unwrap_or(u64::MAX));
        let read = stored.map(|entry| convert::to_raft(entry?));
        let mut entries = read.collect::<Result<Vec<_>>>()?;
        limit_size(&mut entries, max);
        Ok(entries)
    }

    /// Whether a peer with an empty log needs a snapshot, although the log may start at entry 1.
    ///
    /// That peer may have joined later, and then does not know the founders. A log that another
    /// store began usually has them in no entry. While the membership is that of index 0, every
    /// peer is a founder.
    fn entries_omit_founders(&self) -> Result<bool> {
        Ok(self.conf_state()?.0 > 0 && !self.is_change(1))
    }

    pub(crate) fn is_change(&self, index: Index) -> bool {
        self.log.id_at(index).is_ok_and(convert::is_conf_change)
    }
}
