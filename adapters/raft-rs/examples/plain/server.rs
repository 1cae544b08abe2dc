//! The start-up and the Ready loop of an application with its own `RawNode`, `Storage` and on-disk
//! state machine. It uses hardlog only for the log, and proposes no `ConfChangeV2`.

use hardlog_raft_rs::{
    SharedStorage,
    protobuf::Message as _,
    raft::{
        self, Config, GetEntriesContext, INVALID_ID, RaftState, RawNode, StateRole, Storage,
        StorageError,
        eraftpb::{ConfChange, Entry, EntryType, Message, Snapshot, SnapshotMetadata},
    },
    slog::Logger,
};

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Your state machine. After a crash it may lack the entries applied since its last flush.
pub(crate) trait Machine {
    fn applied_index(&self) -> u64;
    fn apply(&mut self, entry: &Entry) -> Result;
    fn flush(&mut self) -> Result;
    fn serialize(&self) -> Vec<u8>;
    /// Replaces the state and stores the snapshot's metadata, atomically and durably.
    fn install(&mut self, snapshot: &Snapshot) -> Result;
    /// The metadata of the last installed snapshot, or the default.
    fn installed(&self) -> SnapshotMetadata;
}

pub(crate) struct Store<M> {
    pub(crate) log: SharedStorage,
    pub(crate) machine: M,
}

pub(crate) type Server<M> = RawNode<Store<M>>;

pub(crate) fn start<M: Machine>(
    config: Config,
    store: Store<M>,
    logger: &Logger,
) -> Result<Server<M>> {
    let applied = store.machine.applied_index();
    store.log.compact_to(&store.machine.installed())?;
    store.log.save_applied(applied)?;
    Ok(RawNode::new(&Config { applied, ..config }, store, logger)?)
}

/// Handles every Ready. A failure, such as a full disk, consumes the node, because raft-rs hands out
/// a Ready only once. Open the log and [`start`] again.
pub(crate) fn process<M: Machine>(
    mut node: Server<M>,
    outbox: &mut Vec<Message>,
) -> Result<Server<M>> {
    let log = node.store().log.clone();
    while node.has_ready() {
        let mut ready = node.ready();
        if !ready.snapshot().is_empty() {
            node.mut_store().machine.install(ready.snapshot())?;
        }
        log.save(&ready)?;
        // A sole voter must not send before its term is durable.
        outbox.extend(ready.take_messages());
        outbox.extend(ready.take_persisted_messages());
        let mut committed = ready.take_committed_entries();
        let mut light = node.advance_append(ready);
        log.save_commit(light.commit_index().unwrap_or(0))?;
        outbox.extend(light.take_messages());
        committed.extend(light.take_committed_entries());
        for entry in committed {
            // After a restart, the stored membership already includes the replayed changes.
            if entry.get_entry_type() == EntryType::EntryConfChange
                && entry.index > log.conf_state()?.0
            {
                let mut change = ConfChange::default();
                change.merge_from_bytes(&entry.data)?;
                // Every node rejects an invalid change in the same way.
                if let Ok(members) = node.apply_conf_change(&change) {
                    log.save_conf_state(entry.index, &members)?;
                }
            }
            node.mut_store().machine.apply(&entry)?;
        }
        // raft-rs does not depose a leader that is no longer a voter.
        if node.raft.state == StateRole::Leader && !node.raft.promotable() {
            let term = node.raft.term;
            node.raft.become_follower(term, INVALID_ID);
        }
        node.advance_apply();
    }
    Ok(node)
}

impl<M: Machine> Store<M> {
    /// Removes all but the last `kept_count` applied entries.
    pub(crate) fn compact(&mut self, kept_count: u64) -> Result {
        self.machine.flush()?;
        self.log.compact((self.machine.applied_index() + 1).saturating_sub(kept_count))?;
        Ok(())
    }
}

impl<M: Machine> Storage for Store<M> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        self.log.initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.log.entries(low, high, max_size, context)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.log.term(index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        self.log.first_index()
    }

    fn last_index(&self) -> raft::Result<u64> {
        self.log.last_index()
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let index = self.machine.applied_index();
        let (changed_at, members) = self.log.conf_state()?;
        if index < request_index.max(changed_at) {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        let mut snapshot =
            Snapshot { data: self.machine.serialize().into(), ..Snapshot::default() };
        let meta = snapshot.mut_metadata();
        meta.index = index;
        meta.term = self.log.term(index)?;
        meta.set_conf_state(members);
        Ok(snapshot)
    }
}
