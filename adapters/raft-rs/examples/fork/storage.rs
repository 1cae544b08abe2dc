//! A raft-rs `Storage` directly on `hardlog::Log`, to copy into an application that uses a fork.
//!
//! The application keeps its snapshots, and must add them to `snapshot`. Entries are stored as protobuf messages, so the adapter
//! cannot read this log.

use hardlog::{Batch, Class, DataLoss, EntryId, Log};
use protobuf::Message;
use tikv_raft::{
    Error, GetEntriesContext, RaftState, Result, Storage, StorageError,
    eraftpb::{ConfState, Entry, HardState, Snapshot},
};

const CONF_STATE_SLOT: u64 = 1;

pub(crate) struct ForkStorage(Log);

impl ForkStorage {
    pub(crate) fn new(log: Log) -> Result<Self> {
        if log.data_loss() >= Some(DataLoss::SyncedData) {
            let why = "the log has lost synced data; replace this member";
            return Err(StorageError::Other(why.into()).into());
        }
        Ok(Self(log))
    }

    /// Saves the parts of a Ready as one durable batch, which must fit `Log::batch_max`. The
    /// application must have made the snapshot's data durable.
    pub(crate) fn save(
        &mut self,
        snapshot: &Snapshot,
        entries: &[Entry],
        hard_state: Option<&HardState>,
    ) -> Result<()> {
        let mut batch = Batch::new();
        if !snapshot.is_empty() {
            let meta = snapshot.get_metadata();
            batch.reset(meta.index + 1, Some(EntryId::new(meta.index, meta.term)));
            put_conf_state(&mut batch, meta.index, meta.get_conf_state())?;
        } else if let Some(first) = entries.first()
            && first.index < self.0.next_log_index()
        {
            batch.trim_tail(first.index);
        }
        let encode = |it: &Entry| Ok(hardlog::Entry::new(it.index, it.term, it.write_to_bytes()?));
        batch.append(entries.iter().map(encode).collect::<Result<Vec<_>>>()?);
        if let Some(&HardState { term, vote, commit, .. }) = hard_state {
            let vote = (vote != 0).then_some(vote);
            let commit = commit.max(self.0.hard_state().commit);
            batch.save_hard_state(hardlog::HardState { term, vote, commit });
        }
        self.write(&batch)
    }

    /// Saves the membership as of the applied entry `index`, or 0 for the founders. Does nothing
    /// if the stored one is newer.
    pub(crate) fn save_conf_state(&mut self, index: u64, members: &ConfState) -> Result<()> {
        if index < self.conf_state()?.0 {
            return Ok(());
        }
        let mut batch = self.commit(index);
        put_conf_state(&mut batch, index, members)?;
        self.write(&batch)
    }

    /// The membership and its index. After a restart, skip the changes up to that index.
    pub(crate) fn conf_state(&self) -> Result<(u64, ConfState)> {
        let Some(stored) = self.0.meta(CONF_STATE_SLOT) else { return Ok(Default::default()) };
        let Some((index, members)) = stored.split_first_chunk() else {
            let why = "the log has a membership in another format; check the directory";
            return Err(StorageError::Other(why.into()).into());
        };
        Ok((u64::from_le_bytes(*index), ConfState::parse_from_bytes(members)?))
    }

    /// Removes the entries through `index`, which the application's durable state must include.
    pub(crate) fn compact_through(&mut self, index: u64) -> Result<()> {
        self.write(self.commit(index).trim_prefix(index + 1))
    }

    fn commit(&self, index: u64) -> Batch {
        let mut hard_state = self.0.hard_state();
        hard_state.commit = hard_state.commit.max(index);
        let mut batch = Batch::new();
        batch.save_hard_state(hard_state);
        batch
    }

    fn write(&mut self, batch: &Batch) -> Result<()> {
        self.0.write(batch).and_then(|_| self.0.sync()).map_err(convert)
    }
}

impl Storage for ForkStorage {
    fn initial_state(&self) -> Result<RaftState> {
        let saved = self.0.hard_state();
        let mut state = RaftState::default();
        state.hard_state.term = saved.term;
        state.hard_state.vote = saved.vote.unwrap_or(0);
        state.hard_state.commit = saved.commit;
        state.conf_state = self.conf_state()?.1;
        Ok(state)
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        // A peer with an empty log may have joined later. No entry names the founders, so without a
        // snapshot it would take itself for the only voter. Only reads for a peer can be asynchronous.
        if low == 1 && context.can_async() && self.conf_state()?.0 > 0 {
            return Err(StorageError::Compacted.into());
        }
        let decode = |stored: hardlog::Result<hardlog::Entry>| {
            if context.can_async() && stored.as_ref().is_err_and(hardlog::Error::is_shortage) {
                return Err(StorageError::LogTemporarilyUnavailable.into());
            }
            let mut entry = Entry::default();
            entry.merge_from_bytes(&stored.map_err(convert)?.payload)?;
            Ok(entry)
        };
        self.0.entries(low..high, max_size.into().unwrap_or(u64::MAX)).map(decode).collect()
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == 0 && self.0.first_log_index() == 1 {
            return Ok(0);
        }
        self.0.term_at(index).map_err(convert)
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.0.first_log_index())
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.0.next_log_index() - 1)
    }

    /// Return the application's snapshot here. A member that is added needs one that includes it,
    /// even if the log is never compacted.
    fn snapshot(&self, _request_index: u64, _to: u64) -> Result<Snapshot> {
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

fn put_conf_state(batch: &mut Batch, index: u64, members: &ConfState) -> Result<()> {
    let encoded = [&index.to_le_bytes()[..], &members.write_to_bytes()?].concat();
    batch.save_meta(CONF_STATE_SLOT, Class::Ordered, encoded);
    Ok(())
}

fn convert(error: hardlog::Error) -> Error {
    Error::Store(match error {
        hardlog::Error::Trimmed { .. } => StorageError::Compacted,
        hardlog::Error::BeyondEnd { .. } => StorageError::Unavailable,
        other => StorageError::Other(other.into()),
    })
}
