//! Converts between raft-rs's snapshot messages and snapshot files, and marks snapshots in the log.
//!
//! ```text
//!  create    begin_snapshot ─▶ SnapshotWriter (write, commit) ─▶ mark_snapshot ─▶ compact
//!  send      Storage::snapshot: the marked file, or an error that sets snapshot_wanted
//!  restart   restore: the initial state of the state machine
//! ```
//!
//! INVARIANT: the snapshot file's metadata contains the membership. The batch that marks the
//! snapshot copies it to the log, unless the log has a newer one. `LogStorage::new` repeats the
//! copy if an import has omitted it, or a repair has lost it.

use std::{
    io::{Read, Write},
    sync::{PoisonError, atomic::Ordering},
};

use hardlog::{
    Batch, Class, EntryId, Index, SnapshotMark, SnapshotReader, Ticket, snapshot::SnapshotWriter,
};
use tikv_raft::{
    INVALID_ID, StorageError,
    eraftpb::{ConfState, Snapshot, SnapshotMetadata},
};

use crate::{
    convert,
    error::{Error, Result},
    storage::LogStorage,
    view::{CONF_STATE_SLOT, SnapshotData, View},
    write::{Installed, Update, raise_commit},
};

/// The most snapshot data that fits a protobuf message, with room for the other fields.
const MESSAGE_DATA_MAX: u64 = (2 << 30) - (1 << 20);

/// The data of a message whose snapshot is transferred aside. Empty data would be a valid state.
/// Releases must agree on these bytes.
const ASIDE: &[u8] = b"hardlog: the data of this snapshot is transferred aside";

impl LogStorage {
    /// Starts a snapshot of the state machine as of `index`, with the membership `members` at that
    /// index. The writer can be moved to another thread; its `commit` returns the mark.
    ///
    /// # Errors
    /// `Trimmed` or `BeyondEnd` if the log does not know the term of `index`; `Io`, `Full`.
    pub fn begin_snapshot(&self, index: Index, members: &ConfState) -> Result<SnapshotWriter> {
        let id = EntryId::new(index, self.log.term_at(index)?);
        Ok(self.log.snapshots().begin(id, &convert::encode_membership(index, members))?)
    }

    /// Makes a finished snapshot the current one, which [`restore`](Self::restore) returns and
    /// followers receive. The same batch advances the membership and the commit index if they are
    /// older. Does nothing if a newer snapshot is marked. The covered entries can then be
    /// [compacted](Self::compact).
    ///
    /// # Errors
    /// `TooLarge` if the snapshot exceeds the [`SnapshotData`] limit; `ForeignConfState`; `Full`,
    /// `Io`, `Poisoned`.
    pub fn mark_snapshot(&mut self, mark: SnapshotMark) -> Result<Ticket> {
        if self.log.snapshot_mark().is_some_and(|newest| mark.id.index < newest.id.index) {
            return Ok(self.log.written());
        }
        let file = self.log.snapshots().open(mark.id)?;
        if let Err(too_large) = self.view.check_message_len(file.len()) {
            self.remove_rejected_before(mark.id.index)?;
            return Err(too_large);
        }
        let (index, _) = convert::decode_membership(file.meta())?;
        let mut batch = Batch::new();
        raise_commit(&mut batch, &self.log, index);
        batch.mark_snapshot(mark);
        if index >= self.conf_state()?.0 {
            batch.save_meta(CONF_STATE_SLOT, Class::Ordered, file.meta().clone());
        }
        let ticket = self.log.write(&batch)?;
        self.view.clear_snapshot_request(index);
        Ok(ticket)
    }

    /// Deletes the unmarked snapshots before `index` that are too large, so that an application
    /// which keeps trying does not fill the disk. The newest one can still be marked under a higher
    /// limit.
    fn remove_rejected_before(&self, index: Index) -> Result<()> {
        let unmarked = self.log.snapshot_mark().map_or(0, |mark| mark.id.index + 1)..index;
        let store = self.log.snapshots();
        for file in store.list()? {
            if unmarked.contains(&file.id.index) && self.view.check_message_len(file.len).is_err() {
                store.remove_unmarked(file.id)?;
            }
        }
        Ok(())
    }

    /// Copies the membership of the snapshot to the log if the stored one is older. The entries
    /// between the two are never replayed, so their changes would be missed.
    pub(crate) fn restore_membership(&mut self) -> Result<()> {
        let (stored_at, _) = self.conf_state()?;
        let Some(mark) = self.log.snapshot_mark().filter(|mark| mark.id.index > stored_at) else {
            return Ok(());
        };
        let usable = self.usable_snapshot(mark.id)?;
        // A snapshot that the application has marked by itself need not contain a membership.
        let taken_at = convert::decode_membership(&usable.meta).ok().map(|(index, _)| index);
        if taken_at == Some(usable.id.index) && usable.id.index > stored_at {
            // DURABILITY: needs no sync. If a crash loses it, the next start repeats it.
            self.log.save_meta(CONF_STATE_SLOT, Class::Ordered, &usable.meta)?;
        }
        Ok(())
    }

    /// Raises the commit index to the marked snapshot, if a repair has restored only the mark.
    pub(crate) fn restore_commit(&mut self) -> Result<()> {
        let Some(SnapshotMark { id, .. }) = self.log.snapshot_mark() else { return Ok(()) };
        if self.log.hard_state().commit < id.index
            && self.log.term_at(id.index).ok() == Some(id.term)
        {
            // DURABILITY: needs no sync. If a crash loses it, the next start repeats it.
            self.log.save_commit(id.index)?;
        }
        Ok(())
    }

    /// The minimum index of a snapshot that raft-rs has requested and that does not exist yet. A
    /// follower waits until you create and [mark](Self::mark_snapshot) such a snapshot.
    #[must_use]
    pub fn snapshot_wanted(&self) -> Option<Index> {
        self.view.wanted.load(Ordering::Relaxed).checked_sub(1)
    }

    /// Opens the snapshot from which the state machine starts; set `Config::applied` to its index.
    /// This is the marked snapshot or, if that is corrupt, an older one that the log's entries
    /// continue.
    ///
    /// # Errors
    /// `Corrupt` or `Io` if a snapshot is marked but none is usable.
    pub fn restore(&self) -> Result<Option<(SnapshotMetadata, SnapshotReader)>> {
        let Some(mark) = self.log.snapshot_mark() else { return Ok(None) };
        let file = self.log.snapshots().open(self.usable_snapshot(mark.id)?.id)?;
        Ok(Some((metadata(&file)?, file)))
    }

    /// The `marked` snapshot or, if that is corrupt, an older one of the log's own entries.
    fn usable_snapshot(&self, marked: EntryId) -> Result<hardlog::snapshot::SnapshotInfo> {
        let id_at = |index| self.log.id_at(index).ok();
        Ok(self.log.snapshots().usable_matching(marked, self.log.first_log_index(), id_at)?)
    }
}

impl View {
    /// Implements [`Storage::snapshot`](tikv_raft::Storage::snapshot).
    pub(crate) fn snapshot_for(
        &self,
        request_index: Index,
        to: u64,
    ) -> tikv_raft::Result<Snapshot> {
        let found = self.try_snapshot_for(request_index, to).unwrap_or_else(|error| {
            // raft-rs would panic on this error, although a new snapshot resolves it.
            tracing::warn!(%error, "cannot send the snapshot; requesting a new one");
            self.request_snapshot(request_index);
            None
        });
        found.ok_or_else(|| StorageError::SnapshotTemporarilyUnavailable.into())
    }

    fn try_snapshot_for(&self, request_index: Index, to: u64) -> Result<Option<Snapshot>> {
        let Some(mut file) = self.newest(request_index)? else {
            self.request_snapshot(request_index);
            return Ok(None);
        };
        if let Some(index) = self.index_required_for(to, &file)? {
            self.request_snapshot(index);
            return Ok(None);
        }
        if !self.can_send(to, &mut file)? {
            return Ok(None);
        }
        self.message(file).map(Some)
    }

    fn request_snapshot(&self, index: Index) {
        self.wanted.fetch_max(index.saturating_add(1), Ordering::Relaxed);
    }

    /// The index that a new snapshot must reach if `to` joined after `file` was taken. raft-rs
    /// discards a snapshot that does not list its receiver.
    fn index_required_for(&self, to: u64, file: &SnapshotReader) -> Result<Option<Index>> {
        let (taken_at, listed) = convert::decode_membership(file.meta())?;
        if to == INVALID_ID || is_member(&listed, to) {
            return Ok(None);
        }
        let (changed_at, members) = self.conf_state()?;
        if is_member(&members, to) {
            return Ok(Some(changed_at.max(taken_at)));
        }
        // The application has not saved the change, so it may be any later committed entry.
        Ok(Some(self.log.hard_state().commit).filter(|commit| *commit > taken_at))
    }

    /// Opens the marked snapshot if it covers `request_index` and all compacted entries.
    fn newest(&self, request_index: Index) -> Result<Option<SnapshotReader>> {
        let index_min = request_index.max(self.log.first_log_index().saturating_sub(1));
        let Some(mark) = self.log.snapshot_mark().filter(|mark| mark.id.index >= index_min) else {
            return Ok(None);
        };
        Ok(Some(self.snapshots.open(mark.id)?))
    }

    /// Whether `file` can be sent to `to` now. If not, a new snapshot would not help.
    fn can_send(&self, to: u64, file: &mut SnapshotReader) -> Result<bool> {
        if self.snapshot_data == SnapshotData::Aside {
            let mut offers = self.offers.lock().unwrap_or_else(PoisonError::into_inner);
            return Ok(offers.admit(to, file)?);
        }
        let fits = file.len() <= MESSAGE_DATA_MAX;
        if !fits {
            tracing::error!(
                to,
                len = file.len(),
                "the snapshot fits no message, so this peer cannot catch up; use SnapshotData::Aside"
            );
        }
        Ok(fits)
    }

    fn message(&self, mut file: SnapshotReader) -> Result<Snapshot> {
        let mut snapshot = Snapshot::default();
        let mut data = Vec::new();
        match self.snapshot_data {
            SnapshotData::InMessage { .. } => {
                self.check_message_len(file.len())?;
                file.read_to_end(&mut data)?;
            }
            SnapshotData::Aside => data.extend_from_slice(ASIDE),
        }
        snapshot.data = data.into();
        *snapshot.mut_metadata() = metadata(&file)?;
        Ok(snapshot)
    }

    /// Stores the update's snapshot, if any, as a durable file.
    pub(crate) fn install_snapshot_of(&self, update: &Update<'_>) -> Result<Option<Installed>> {
        update.snapshot.map(|snapshot| self.install(snapshot)).transpose()
    }

    /// Stores the leader's snapshot as a durable file, and returns the values for the batch that
    /// marks it.
    fn install(&self, snapshot: &Snapshot) -> Result<Installed> {
        let meta = snapshot.get_metadata();
        let id = EntryId::new(meta.index, meta.term);
        self.check_up_to_date(id)?;
        let members = convert::encode_membership(id.index, meta.get_conf_state());
        let is_aside = self.snapshot_data == SnapshotData::Aside || snapshot.get_data() == ASIDE;
        let store = &self.snapshots;
        if is_aside && !store.list()?.iter().any(|file| file.id == id) {
            return Err(Error::SnapshotDataMissing(id.index));
        }
        if !self.stores_snapshots {
            return Ok(Installed { id, mark: None, members });
        }
        // The other codec may have written the file, so its bytes cannot be compared.
        let has_same_members = |stored: &[u8]| {
            convert::decode_membership(stored)
                .is_ok_and(|(index, stored)| index == id.index && stored == *meta.get_conf_state())
        };
        let is_stored = || match store.verify(id) {
            Err(error) if error.shows_loss() => Ok(false),
            verified => verified.map(|file| has_same_members(&file.meta)),
        };
        // A repeated or empty message must not replace a complete file of the same snapshot.
        let mark = if is_aside || is_stored()? {
            store.open(id)?.mark()
        } else {
            // DURABILITY: `commit` syncs the file and its name before a batch marks it.
            let mut file = store.begin(id, &members)?;
            file.write_all(snapshot.get_data())?;
            file.commit()?
        };
        Ok(Installed { id, mark: Some(mark), members })
    }

    /// Fails if the log was compacted past the snapshot `id`.
    pub(crate) fn check_up_to_date(&self, id: EntryId) -> Result<()> {
        let first = self.log.first_log_index();
        let is_repeat =
            self.log.prev_id().is_some_and(|p| (p.index, p.term) == (id.index, id.term));
        if id.index < first && !is_repeat {
            return Err(Error::SnapshotOutOfDate { index: id.index, first });
        }
        Ok(())
    }

    pub(crate) fn clear_snapshot_request(&self, index: Index) {
        // A concurrent request for a later snapshot stays.
        let wanted = self.wanted.load(Ordering::Relaxed);
        if wanted <= index.saturating_add(1) {
            let _ = self.wanted.compare_exchange(wanted, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    fn check_message_len(&self, len: u64) -> Result<()> {
        match self.snapshot_data {
            SnapshotData::InMessage { max } if len > max => {
                Err(hardlog::Error::TooLarge { len, max }.into())
            }
            SnapshotData::InMessage { .. } | SnapshotData::Aside => Ok(()),
        }
    }
}

/// Builds raft-rs's metadata for a snapshot file.
fn metadata(file: &SnapshotReader) -> Result<SnapshotMetadata> {
    let (_, members) = convert::decode_membership(file.meta())?;
    let mut converted = SnapshotMetadata::default();
    (converted.index, converted.term) = (file.id().index, file.id().term);
    converted.set_conf_state(members);
    Ok(converted)
}

fn is_member(members: &ConfState, id: u64) -> bool {
    [&members.voters, &members.learners, &members.voters_outgoing]
        .iter()
        .any(|ids| ids.contains(&id))
}
