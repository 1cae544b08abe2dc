//! Writes a raft-rs Ready to the log as one batch.
//!
//! ```text
//!  Ready ── snapshot ──▶ file, durable ─┐
//!           entries ────────────────────┼─▶ Batch { reset + mark + members │ truncate │ append │
//!           hard state ─────────────────┘           hard state }  ── one write ──▶ Ticket
//! ```
//!
//! INVARIANT: after a crash, the hard state, entries, membership and snapshot mark reflect the same
//! batch. Only the term and vote may be newer.
//!
//! INVARIANT: a Ready is reported as persisted only once all earlier Readies are durable, however
//! they were written, because raft-rs then treats all of them as persisted.
//!
//! INVARIANT: writing a Ready is idempotent, so a write that failed on a full disk can be retried.

use std::collections::BTreeSet;

use hardlog::{
    Batch, Class, EntryId, HardState, Index, Log, SnapshotMark, Ticket, error::InvalidBatch,
    internal::Client, types::META_SLOTS_MAX,
};
use tikv_raft::{
    LightReady, Ready,
    eraftpb::{self, ConfState, Entry, Snapshot, SnapshotMetadata},
};

use crate::{
    RECOVERY_SLOT, convert,
    error::{Error, Result},
    storage::LogStorage,
    view::CONF_STATE_SLOT,
};

const RESERVED_SLOTS: [u64; 2] = [CONF_STATE_SLOT, RECOVERY_SLOT];

/// The parts of a Ready that must be saved. Create it with `(&ready).into()`, or field by field in
/// a tool.
#[derive(Clone, Copy, Debug, Default)]
pub struct Update<'a> {
    /// A snapshot that replaces the whole log.
    pub snapshot: Option<&'a Snapshot>,
    /// Entries that extend the log or replace its tail.
    pub entries: &'a [Entry],
    /// The new term, vote and commit index.
    pub hard_state: Option<&'a eraftpb::HardState>,
}

impl<'a> From<&'a Ready> for Update<'a> {
    fn from(ready: &'a Ready) -> Self {
        let snapshot = Some(ready.snapshot()).filter(|snapshot| !snapshot.is_empty());
        Self { snapshot, entries: ready.entries(), hard_state: ready.hs() }
    }
}

/// A snapshot from the leader whose file is durable.
pub(crate) struct Installed {
    pub(crate) id: EntryId,
    /// `None` if the application keeps the snapshot.
    pub(crate) mark: Option<SnapshotMark>,
    pub(crate) members: bytes::Bytes,
}

/// The changes that one batch makes to the log.
#[derive(Default)]
pub(crate) struct Changes<'a> {
    installed: Option<&'a Installed>,
    truncate_from: Option<Index>,
    entries: &'a [Entry],
    hard_state: Option<HardState>,
    /// The application's metadata slots.
    slots: &'a [(u64, &'a [u8])],
    /// Whether the batch must be durable before its Ready counts as persisted.
    must_sync: bool,
}

impl LogStorage {
    /// Initializes a new log with the founding members of a group, and syncs it. Every founding
    /// member makes the same call. A member that joins later does not, and receives a snapshot
    /// instead.
    ///
    /// The log starts after a placeholder entry with index 1 and term 1. The leader therefore
    /// cannot catch up an empty log with entries alone, which would omit the initial membership.
    ///
    /// # Errors
    /// `NotNew` if the log is not empty; errors from the log.
    pub fn bootstrap(&mut self, members: impl Into<ConfState>) -> Result<()> {
        let log = &self.log;
        let untouched = log.last_id().is_none() && log.hard_state() == HardState::default();
        if self.is_initialized() || !untouched {
            return Err(Error::NotNew);
        }
        let ticket = self.log.write(&Self::founding(members)?)?;
        self.is_starting = false;
        // DURABILITY: a member that lost this write could be bootstrapped with other members.
        Ok(self.log.syncer().wait(ticket)?)
    }

    /// Returns the batch that [`bootstrap`](Self::bootstrap) writes, for combining it with other
    /// writes. For example, a split initializes the child and shrinks the parent atomically. Write
    /// it only to an empty log.
    ///
    /// The group's initial contents may follow as entries of term 1, starting at index 2. They must
    /// be identical on all founding members. [`hardlog::Entry::new`] creates a normal raft-rs entry
    /// whose data is the payload.
    ///
    /// # Errors
    /// None. The write of the batch rejects a membership that is too large.
    pub fn founding(members: impl Into<ConfState>) -> Result<Batch> {
        let start = EntryId::new(1, 1);
        let mut batch = Batch::new();
        batch
            .reset(start.index + 1, Some(start))
            .save_hard_state(HardState { term: start.term, vote: None, commit: start.index })
            .save_meta(RECOVERY_SLOT, Class::Ordered, Client::RaftRs.mark(false))
            .save_meta(
                CONF_STATE_SLOT,
                Class::Ordered,
                convert::encode_membership(start.index, &members.into()),
            );
        Ok(batch)
    }

    /// Writes the snapshot, entries and hard state of a Ready as one atomic batch. The write is
    /// visible immediately, and durable once the returned ticket is. A snapshot's file is synced
    /// first.
    ///
    /// A Ready that exceeds `Options::batch_max` is split into several batches. Each leaves a valid
    /// Raft state, with the commit index as far as its entries reach. An entry may be as large as
    /// [`Log::large_batch_max`] allows.
    ///
    /// # Errors
    /// See [`Error::Log`]; `Snapshot`, `SnapshotOutOfDate`, `SnapshotDataMissing`.
    pub fn write<'a>(&mut self, update: impl Into<Update<'a>>) -> Result<Ticket> {
        let update = update.into();
        let installed = self.view.install_snapshot_of(&update)?;
        self.write_with_slots(update, installed.as_ref(), &[])
    }

    /// As [`write`](Self::write), once the update's snapshot is `installed`. The slots are part of
    /// the update's last batch.
    pub(crate) fn write_with_slots(
        &mut self,
        update: Update<'_>,
        installed: Option<&Installed>,
        slots: &[(u64, &[u8])],
    ) -> Result<Ticket> {
        self.check_slots(slots)?;
        if let Some(installed) = installed {
            // Another thread may have compacted the log while the file was written.
            self.view.check_up_to_date(installed.id)?;
        }
        let mut changes = self.changes(&update, installed)?;
        changes.slots = slots;
        changes.must_sync |= !slots.is_empty();
        let ticket = self.write_changes(&changes).map_err(|error| match error {
            Error::Log(error) => {
                let len = changes.entries.iter().map(|entry| entry.data.len() as u64).sum();
                hardlog_adapter_core::space::with_len(error, len).into()
            }
            other => other,
        })?;
        self.record_write(&changes, ticket);
        Ok(ticket)
    }

    /// Keeps the adapter's two slots free, even before it has written them. A slot cannot be deleted.
    fn check_slots(&self, slots: &[(u64, &[u8])]) -> Result<()> {
        let mut keys: BTreeSet<_> = slots.iter().map(|(key, _)| *key).collect();
        if let Some(key) = RESERVED_SLOTS.into_iter().find(|key| keys.contains(key)) {
            return Err(Error::ReservedSlot(key));
        }
        if keys.iter().all(|key| self.log.meta(*key).is_some()) {
            return Ok(());
        }
        keys.extend(self.log.metas().into_iter().map(|(key, ..)| key).chain(RESERVED_SLOTS));
        if keys.len() > META_SLOTS_MAX {
            return Err(hardlog::Error::Invalid(InvalidBatch::Slots).into());
        }
        Ok(())
    }

    /// Computes the part of an update that the log does not contain yet.
    pub(crate) fn changes<'a>(
        &self,
        update: &Update<'a>,
        installed: Option<&'a Installed>,
    ) -> Result<Changes<'a>> {
        let current = self.log.hard_state();
        let hard_state = match (update.hard_state, installed) {
            // A compaction or a membership change may have overtaken a Ready that is saved late.
            (Some(hs), _) => {
                Some(HardState { commit: hs.commit.max(current.commit), ..convert::hard_state(hs) })
            }
            (None, Some(installed)) => Some(after_install(current, installed.id)),
            (None, None) => None,
        };
        // An earlier attempt may have written the snapshot and some of the entries. Another reset
        // would remove entries that the log's commit index already includes.
        let is_written = |installed: &Installed| {
            installed.mark.is_none_or(|mark| self.log.snapshot_mark() == Some(mark))
                && self.log.prev_id() == Some(installed.id)
        };
        let may_reset = |id: EntryId| update.entries.is_empty() && current.commit <= id.index;
        let installed = installed.filter(|it| may_reset(it.id) || !is_written(it));
        let (truncate_from, entries) = match installed {
            Some(_) => (None, update.entries),
            None => new_entries(&self.log, update.entries)?,
        };
        let changes_vote =
            hard_state.is_some_and(|hs| (hs.term, hs.vote) != (current.term, current.vote));
        let must_sync = changes_vote || installed.is_some() || !update.entries.is_empty();
        Ok(Changes { installed, truncate_from, entries, hard_state, slots: &[], must_sync })
    }

    /// Updates the sync ticket and the snapshot request after a successful write.
    pub(crate) fn record_write(&mut self, changes: &Changes<'_>, ticket: Ticket) {
        self.is_starting = false;
        if changes.must_sync {
            self.sync_ticket = ticket;
        }
        if let Some(installed) = changes.installed {
            self.view.clear_snapshot_request(installed.id.index);
        }
    }

    /// Calls [`write`](Self::write), then waits until this Ready and all earlier ones are durable
    /// as far as Raft requires, including those from [`save_async`](Self::save_async). Afterwards,
    /// send the persisted messages and call `advance` or `advance_append`.
    ///
    /// # Errors
    /// As [`write`](Self::write). If the sync fails, it is unknown whether the Ready is durable.
    pub fn save(&mut self, ready: &Ready) -> Result<()> {
        self.write(ready)?;
        // DURABILITY: the node acknowledges the votes, entries and snapshots of this and earlier
        // Readies once this returns. A new commit index alone needs no sync, because the node
        // learns it again after a crash.
        Ok(self.log.syncer().wait(self.sync_ticket)?)
    }

    /// Calls [`write`](Self::write) without waiting; continue with `advance_append_async`. Once the
    /// Ready is durable, `done` receives its number, which the node's thread must pass to
    /// `on_persist_ready`. Callbacks run in Ready order on a thread of the log (see
    /// [`hardlog::Syncer::notify`]). One sync covers all Readies written by then.
    ///
    /// # Errors
    /// As [`write`](Self::write); `done` is then not called. If `done` receives an error, it is
    /// unknown which writes are durable, and the node must stop.
    pub fn save_async(
        &mut self,
        ready: &Ready,
        done: impl FnOnce(hardlog::Result<u64>) + Send + 'static,
    ) -> Result<()> {
        self.write(ready)?;
        let number = ready.number();
        // DURABILITY: a Ready that needs no sync is persisted once the earlier ones are durable.
        self.log.syncer().notify(self.sync_ticket, move |result| done(result.map(|()| number)));
        Ok(())
    }

    /// Writes the commit index of a `LightReady`, if it has one. There is no need to wait for the
    /// ticket.
    ///
    /// # Errors
    /// As [`save_commit`](Self::save_commit).
    pub fn save_light(&mut self, light: &LightReady) -> Result<Ticket> {
        self.save_commit(light.commit_index().unwrap_or(0))
    }

    /// Raises the commit index to `commit`, if it is lower.
    ///
    /// # Errors
    /// `HardState` if `commit` is past the last entry; `Full`, `Io`, `Poisoned`.
    pub fn save_commit(&mut self, commit: Index) -> Result<Ticket> {
        let mut batch = Batch::new();
        raise_commit(&mut batch, &self.log, commit);
        Ok(self.log.write(&batch)?)
    }

    /// At start-up, raises the commit index to the applied index of a state machine that is durable
    /// by itself, because raft-rs 0.7.0 requires applied <= committed.
    ///
    /// # Errors
    /// `AppliedBeyondLog` if `applied` is past the last entry; `Full`, `Io`, `Poisoned`.
    pub fn save_applied(&mut self, applied: Index) -> Result<Ticket> {
        let last = self.view.last_index();
        if applied > last {
            return Err(Error::AppliedBeyondLog { applied, last });
        }
        self.save_commit(applied)
    }

    /// As [`save_applied`](Self::save_applied), for a node with `max_apply_unpersisted_log_limit`,
    /// which revisions after raft-rs 0.7.0 have. Its leader applies entries that a crash can remove
    /// from its log. If `applied` is past the last entry, this does nothing, and the next leader
    /// sends those entries again. raft-rs 0.7.0 would then panic in `RawNode::new`.
    ///
    /// # Errors
    /// `AppliedBeyondLog` if the log has no term although entries were applied, so that it cannot
    /// be this node's; `Full`, `Io`, `Poisoned`.
    pub fn save_applied_if_persisted(&mut self, applied: Index) -> Result<Ticket> {
        if applied >= self.log.next_log_index() && self.log.hard_state().term > 0 {
            return Ok(self.log.written());
        }
        self.save_applied(applied)
    }

    /// Removes the entries before `index`. They must be applied, and covered by a marked snapshot
    /// unless the state machine is durable by itself. Does nothing if they are already compacted.
    ///
    /// # Errors
    /// `BeyondEnd` if `index` is more than one past the last entry; `Full`, `Io`, `Poisoned`.
    pub fn compact(&mut self, index: Index) -> Result<Ticket> {
        let next = self.log.next_log_index();
        if index <= self.log.first_log_index() {
            return Ok(self.log.written());
        }
        if index > next {
            return Err(hardlog::Error::BeyondEnd { index, next }.into());
        }
        let mut batch = Batch::new();
        // Applied entries are committed, even if that commit index was never written.
        raise_commit(&mut batch, &self.log, index - 1);
        batch.trim_prefix(index);
        Ok(self.log.write(&batch)?)
    }

    /// Implements [`SharedStorage::compact_to`](crate::SharedStorage::compact_to).
    pub(crate) fn compact_to(&mut self, snapshot: &SnapshotMetadata) -> Result<Ticket> {
        let id = EntryId::new(snapshot.index, snapshot.term);
        if id.index < self.log.first_log_index() {
            return Ok(self.log.written());
        }
        let members = snapshot.get_conf_state();
        let encoded = convert::encode_membership(id.index, members);
        if id.index < self.log.next_log_index() && self.log.term_at(id.index)? == id.term {
            let mut batch = Batch::new();
            raise_commit(&mut batch, &self.log, id.index);
            // A change that has not been saved yet could not be replayed afterwards.
            if !members.voters.is_empty() && self.is_possible_membership(id.index, members)? {
                batch.save_meta(CONF_STATE_SLOT, Class::Ordered, encoded);
            }
            return Ok(self.log.write(batch.trim_prefix(id.index + 1))?);
        }
        let current = self.log.hard_state();
        if id.index <= current.commit {
            return Err(Error::SnapshotConflict(id.index));
        }
        // DURABILITY: the node may acknowledge the snapshot with its next Ready, which waits for it.
        self.sync_ticket = self.write_changes(&Changes {
            installed: Some(&Installed { id, mark: None, members: encoded }),
            hard_state: Some(after_install(current, id)),
            ..Changes::default()
        })?;
        Ok(self.sync_ticket)
    }

    /// Writes the changes as one batch, or splits them if they exceed the batch limit.
    pub(crate) fn write_changes(&mut self, changes: &Changes<'_>) -> Result<Ticket> {
        let part_count = changes.entries.len() + usize::from(changes.installed.is_some());
        match self.log.write(&changes.batch()) {
            Err(hardlog::Error::TooLarge { .. }) if part_count > 1 => {
                let (head, tail) = changes.entries.split_at(changes.entries.len() / 2);
                // No entry may have a later term than the node. Nor may the commit index lag: a node
                // that holds a membership change must know that the previous one is committed.
                let head_last = tail[0].index.saturating_sub(1);
                let hard_state = changes
                    .hard_state
                    .map(|hs| HardState { commit: hs.commit.min(head_last), ..hs });
                self.write_changes(&Changes { entries: head, hard_state, slots: &[], ..*changes })?;
                self.write_changes(&Changes {
                    entries: tail,
                    hard_state: changes.hard_state,
                    slots: changes.slots,
                    ..Changes::default()
                })
            }
            Err(hardlog::Error::TooLarge { .. })
                if part_count == 1 && !changes.slots.is_empty() =>
            {
                self.write_changes(&Changes { slots: &[], ..*changes })?;
                self.write_changes(&Changes { slots: changes.slots, ..Changes::default() })
            }
            Err(hardlog::Error::TooLarge { .. }) => Ok(self.log.write_large(&changes.batch())?),
            other => Ok(other?),
        }
    }
}

impl Changes<'_> {
    pub(crate) fn batch(&self) -> Batch {
        let mut batch = Batch::new();
        if let Some(Installed { id, mark, members }) = self.installed {
            batch.reset(id.index.saturating_add(1), Some(*id));
            if let Some(mark) = mark {
                batch.mark_snapshot(*mark);
            }
            batch.save_meta(CONF_STATE_SLOT, Class::Ordered, members.clone());
        }
        if let Some(from) = self.truncate_from {
            batch.trim_tail(from);
        }
        batch.append(self.entries.iter().map(convert::to_log));
        // After the entries, because the commit index may refer to one of them.
        if let Some(hard_state) = self.hard_state {
            batch.save_hard_state(hard_state);
        }
        for (key, value) in self.slots {
            batch.save_meta(*key, Class::Ordered, value.to_vec());
        }
        batch
    }
}

/// Returns the index from which the log must be truncated, if any, and the entries that it does not
/// contain yet.
///
/// # Errors
/// `Trimmed` if the entries start in the compacted part. The log itself detects index gaps.
fn new_entries<'a>(log: &Log, entries: &'a [Entry]) -> Result<(Option<Index>, &'a [Entry])> {
    let (Some(from), Some(last)) = (entries.first(), entries.last()) else {
        return Ok((None, entries));
    };
    let (first, next) = (log.first_log_index(), log.next_log_index());
    if from.index < first {
        return Err(hardlog::Error::Trimmed { index: from.index, first }.into());
    }
    let is_stored = |entry: &&Entry| {
        entry.index < next && log.id_at(entry.index).is_ok_and(|id| id == convert::id(entry))
    };
    let new = &entries[entries.iter().take_while(is_stored).count()..];
    // If the log contains all of the entries, it must end with the last of them.
    let truncate_from =
        new.first().map_or_else(|| last.index.saturating_add(1), |entry| entry.index);
    Ok(((truncate_from < next).then_some(truncate_from), new))
}

/// Adds a hard state that raises the commit index to `index`, if it is lower.
pub(crate) fn raise_commit(batch: &mut Batch, log: &Log, index: Index) {
    let current = log.hard_state();
    if current.commit < index {
        batch.save_hard_state(HardState { commit: index, ..current });
    }
}

/// Derives the hard state after installing a snapshot that came without one.
fn after_install(current: HardState, id: EntryId) -> HardState {
    // A vote holds only for the term in which it was cast.
    let vote = if id.term > current.term { None } else { current.vote };
    HardState { term: current.term.max(id.term), vote, commit: current.commit.max(id.index) }
}
