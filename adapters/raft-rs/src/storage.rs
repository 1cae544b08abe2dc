//! Implements raft-rs's `Storage` on a log.
//!
//! `RawNode` owns the [`LogStorage`] and reads through the trait. The application writes through
//! `node.mut_store()`; see the modules `write` and `snapshot`. Reads fail in the same cases as
//! those of `MemStorage`. Writes on which `MemStorage` panics (an index gap, compacted entries)
//! return errors.
//!
//! INVARIANT: a write is readable immediately, even before it is durable, as `advance_append_async`
//! requires.
//!
//! INVARIANT: the commit index is at least the last compacted index and the index of the marked
//! snapshot. raft-rs cannot start otherwise.

use hardlog::{Index, Log, Ticket, internal::Client, types::FaultyEntry};
use hardlog_adapter_core::{loss::Loss, open::prepare_log};
use tikv_raft::{
    GetEntriesContext, RaftState, Storage,
    eraftpb::{ConfState, Entry, Snapshot},
};

use crate::{
    convert,
    error::{Error, Result},
    view::{CONF_STATE_SLOT, SnapshotData, View},
};

/// A log that implements raft-rs's `Storage`.
///
/// See the [crate documentation](crate) for how to drive a node with it.
#[derive(Debug)]
pub struct LogStorage {
    pub(crate) log: Log,
    pub(crate) view: View,
    /// The latest write that must be durable before a Ready counts as persisted.
    pub(crate) sync_ticket: Ticket,
    /// Whether no Ready has been written since the log was opened.
    pub(crate) is_starting: bool,
    /// Whether a `Node` restricts the voting after a loss.
    pub(crate) has_node: bool,
}

impl LogStorage {
    /// Wraps a new or existing log. A new log must be [bootstrapped](Self::bootstrap), unless the
    /// node joins an existing group and receives its state from the leader.
    ///
    /// Pass the storage to `RawNode::new` or [`Node::new`](crate::Node::new). Both fail if the log
    /// [may have lost a vote](crate::open_log), and the first also if it has lost synced data.
    ///
    /// # Errors
    /// `IndexZero`; `ForeignConfState` if slot [`CONF_STATE_SLOT`] holds other data. Errors from the
    /// log if the membership or the commit index must be restored from a snapshot, after a repair
    /// or an import.
    pub fn new(log: Log) -> Result<Self> {
        if log.first_log_index() == 0 {
            return Err(Error::IndexZero);
        }
        let sync_ticket = log.written();
        let view = View::new(&log);
        let mut storage = Self { log, view, sync_ticket, is_starting: true, has_node: false };
        storage.restore_membership()?;
        storage.restore_commit()?;
        prepare_log(&mut storage.log, Client::RaftRs);
        Ok(storage)
    }

    /// Sets how snapshot data is transferred.
    #[must_use]
    pub fn with_snapshot_data(mut self, snapshot_data: SnapshotData) -> Self {
        self.view.snapshot_data = snapshot_data;
        self
    }

    /// Checks that the log can store a proposal. Call it before `propose`, because no node could
    /// save the Ready of a larger one.
    ///
    /// From 1 MiB on, it allocates the proposal's disk space. Unless the log has that already, this
    /// waits for the disk as [`Self::save_async`] does, so call both on the node's thread.
    ///
    /// # Errors
    /// `Log` with `TooLarge` if the proposal comes within 1 KiB of [`Log::large_batch_max`], and
    /// with `Full` or another error of a write if that space cannot be allocated.
    pub fn check_proposal(&self, context: &[u8], data: &[u8]) -> Result<()> {
        self.view.check_proposal(context, data)
    }

    /// Whether a membership is stored, from a bootstrap, a snapshot or a membership change.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        self.log.meta(CONF_STATE_SLOT).is_some()
    }

    /// Returns the membership and the index of the entry or snapshot that set it. A new log returns
    /// 0 and an empty membership.
    ///
    /// While entries are replayed after a restart, the stored membership is newer than they are.
    /// Skip `apply_conf_change` for changes at or below the returned index.
    ///
    /// # Errors
    /// `ForeignConfState`, only if the slot was overwritten after [`LogStorage::new`] checked it.
    pub fn conf_state(&self) -> Result<(Index, ConfState)> {
        self.view.conf_state()
    }

    /// Lists the faulty entries, whose payloads are corrupt; see [`Log::faulty_entries`]. There are
    /// none unless the log was opened with [`OnDamage::Faulty`](hardlog::OnDamage::Faulty).
    ///
    /// raft-rs cannot request single entries from a peer, and panics when it reads a faulty one.
    /// Before starting the node, fetch these entries from any member ([`Log::at`]) and pass them to
    /// [`refill`](Self::refill).
    #[must_use]
    pub fn faulty_entries(&self) -> Vec<FaultyEntry> {
        self.log.faulty_entries()
    }

    /// Repairs faulty entries with copies from peers. Each copy is verified against the stored id
    /// and checksum. Blocks until the entries are durable.
    ///
    /// # Errors
    /// `Invalid` if an entry is not faulty or does not match; the preceding entries have been
    /// written. `Full`, `Io`, `Poisoned`.
    pub fn refill(&mut self, entries: &[hardlog::Entry]) -> Result<()> {
        entries.iter().try_for_each(|entry| self.log.refill(entry).map(drop))?;
        // DURABILITY: the node relies on these entries from now on, so they must survive a crash.
        Ok(self.log.sync()?)
    }

    /// The underlying log, for access to its reader, syncer, index range and metadata.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The underlying log, for [`Log::reclaim`] and for writing the application's own metadata
    /// slots. Entries, the hard state, [`CONF_STATE_SLOT`] and
    /// [`RECOVERY_SLOT`](crate::RECOVERY_SLOT) belong to the adapter.
    #[must_use]
    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    /// Syncs and closes the log; see [`Log::close`].
    ///
    /// # Errors
    /// As [`Log::close`].
    pub fn close(self) -> Result<()> {
        Ok(self.log.close()?)
    }

    /// Fails if no node may run on the log.
    pub(crate) fn check_loss(&self) -> Result<()> {
        match Loss::of(&self.log).forbidding_start(self.has_node) {
            None => Ok(()),
            Some(Loss::SyncedData) => Err(Error::DataLost),
            Some(_) => Err(Error::VoteLost),
        }
    }
}

/// raft-rs handles only `Compacted`, `Unavailable` and the two temporary errors. It panics on the
/// others, such as corruption or an I/O error.
impl Storage for LogStorage {
    fn initial_state(&self) -> tikv_raft::Result<RaftState> {
        self.check_loss()?;
        let hard_state = convert::raft_hard_state(self.log.hard_state());
        Ok(RaftState::new(hard_state, self.conf_state()?.1))
    }

    /// Always reads synchronously. To replication, entry 1 appears compacted if a new member could
    /// not derive the membership from the entries, so that it receives a snapshot.
    ///
    /// If the process lacks file descriptors or memory, a read for a peer fails with
    /// `LogTemporarilyUnavailable`, and raft-rs repeats it after the peer's next heartbeat response.
    /// It needs no `on_entries_fetched`. Any other read keeps trying for up to 10 s.
    ///
    /// # Panics
    /// If `high` is past the end of the log, as the trait specifies.
    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> tikv_raft::Result<Vec<Entry>> {
        self.view.entries(low..high, max_size.into(), &context)
    }

    fn term(&self, index: u64) -> tikv_raft::Result<u64> {
        Ok(self.view.term_at(index)?)
    }

    fn first_index(&self) -> tikv_raft::Result<u64> {
        Ok(self.log.first_log_index())
    }

    fn last_index(&self) -> tikv_raft::Result<u64> {
        Ok(self.view.last_index())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> tikv_raft::Result<Snapshot> {
        self.view.snapshot_for(request_index, to)
    }
}
