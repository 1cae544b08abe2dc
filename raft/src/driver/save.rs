//! Writes each save to the log as one batch, and handles trims and full disks.

use std::sync::{Arc, PoisonError};

use hardlog::{Batch, Class, Error as LogError, Index, SnapshotMark, Ticket};

use super::{Driver, Output};
use crate::{
    apply_queue::Requester, boot, durable::SaveNumber, error::Error, ready::Save, rollback,
    status::WriteBlock, trace::EventKind,
};

impl Driver {
    /// Writes the core's save, a pending snapshot mark, or both.
    pub(super) fn write(&mut self, mut save: Option<Save>, out: &mut Output) -> Result<(), Error> {
        #[cfg(feature = "sim")]
        if self.disk_is_busy {
            return Ok(());
        }
        // Between the attempts of a leader that waits for space, a snapshot mark can free some.
        if self.core.waits_for_space() && self.core.ticks() < self.save_retry_tick {
            save = None;
        }
        let save_number = save.as_ref().map(|save| save.number);
        let events = self.write_events(save.as_ref());
        let first = self.log.first_log_index();
        if let Some(save) = &save {
            self.sizes.add(&save.entries);
        }
        let refills = save.is_some() && !self.core.refilled_indexes().is_empty();
        let has_entries = refills || save.as_ref().is_some_and(|save| !save.entries.is_empty());
        let replaces = |save: &Save| save.truncate_from.is_some() || save.reset.is_some();
        let replaces = save.as_ref().is_some_and(replaces);
        let batch = self.batch(save);
        if batch.is_empty() {
            return Ok(());
        }
        match self.log.try_write(&batch) {
            Ok(ticket) => {
                self.trace_written(events, ticket);
                self.written(save_number, ticket);
                if replaces {
                    self.refresh_faulty_entries();
                }
                self.trimmed(first, ticket);
                if has_entries && self.full_ticks.take().is_some() {
                    tracing::info!("the log has room; accepting entries");
                    self.core.shorten_pause();
                }
            }
            Err(LogError::WouldBlock) => out.retry_soon = true,
            Err(error) if error.is_shortage() => {
                let (block, cause, why) = match error {
                    LogError::Full { .. } => {
                        (WriteBlock::DiskFull, "the disk is full", "its disk is full")
                    }
                    _ => (
                        WriteBlock::Shortage,
                        "descriptors or memory have run out",
                        "it lacks descriptors or memory",
                    ),
                };
                tracing::warn!(%error, "{cause}; refusing entries until the log accepts them");
                #[cfg(feature = "sim")]
                if save_number.is_some() {
                    self.refused_save = Some((self.core.hard_state(), self.core.last_id()));
                }
                self.keep_or_abandon_save(save_number, why);
                self.note_shortage(block);
                if let Some(chunk) = &mut self.last_chunk {
                    chunk.is_in_the_way |= block == WriteBlock::DiskFull;
                }
            }
            // A leader proposes no command that a voter's log is known to be too small for. This
            // entry is from before it knew this log's limit, or this node was not a voter then.
            Err(error @ LogError::TooLarge { .. }) => {
                tracing::error!(
                    %error,
                    "cannot store an entry from the leader: it exceeds this log's batch size limit; \
                     restart this node with the leader's segment size"
                );
                self.abandon_save(save_number, "more than a batch of its log holds");
            }
            Err(error) => return Err(Error::Log(error)),
        }
        Ok(())
    }

    pub(super) fn note_shortage(&mut self, shortage: WriteBlock) {
        self.full_ticks.get_or_insert(0);
        self.shortage = shortage;
    }

    fn batch(&mut self, save: Option<Save>) -> Batch {
        let mut batch = Batch::new();
        self.rollback_guard.begin();
        let saves = save.is_some();
        if let Some(save) = save {
            self.rollback_guard.counters.mark_raise_due();
            for entry in self.core.refills() {
                batch.refill(entry);
            }
            if let Some(id) = save.reset {
                batch.reset(id.index + 1, Some(id));
            }
            if let Some(from) = save.truncate_from {
                batch.trim_tail(from);
            }
            if !save.entries.is_empty() {
                batch.append(save.entries);
            }
            if let Some(hard_state) = save.hard_state {
                batch.save_hard_state(hard_state);
            } else if self.core.hard_state().commit > self.log.hard_state().commit {
                // The core started with a later commit index than the log's: see `Boot::commit`. A
                // snapshot mark or the configurations in this batch may depend on it.
                batch.save_hard_state(self.core.hard_state());
            }
            if let Some(configurations) = save.configurations {
                boot::put_configurations(&mut batch, &configurations);
                boot::put_past_members(&mut batch, self.core.past_members());
            }
            if save.reset.is_some() {
                let mark = self.install.expect("the core resets only what is installed");
                assert!(Some(mark.id) == save.reset, "{mark:?} is not {:?}", save.reset);
                batch.mark_snapshot(mark);
                // A pending local snapshot is older than the installed one, so it is never marked.
                self.unmarked_snapshot = None;
            }
        } else if self.due_mark().is_some() && self.core.hard_state() != self.log.hard_state() {
            // Store the commit index with the snapshot mark, so that the mark never exceeds it.
            batch.save_hard_state(self.core.hard_state());
        }
        self.peer_records.set_identity(self.core.cluster_identity());
        self.peer_records.put(&mut batch, self.core.membership());
        // On a full disk, counters are only added to a batch that is being written anyway.
        if saves || self.peer_records.is_dirty() || self.full_ticks.is_none() {
            self.put_counters(&mut batch);
        }
        if let Some(mark) = self.due_mark() {
            batch.mark_snapshot(mark);
            let to = self.trim_to(mark.id.index);
            if to > self.log.first_log_index() {
                batch.trim_prefix(to);
            }
        }
        self.put_restriction(&mut batch);
        batch
    }

    pub(super) fn put_counters(&mut self, batch: &mut Batch) {
        let (role, membership) = (self.core.role(), self.core.membership());
        if let Some(value) = self.rollback_guard.slot_update(role, membership) {
            batch.save_meta(rollback::SLOT, Class::Promise, value);
        }
    }

    /// The index of the marked snapshot, or 0 if there is none that a restart could use.
    pub(super) fn snapshot_index(&self) -> Index {
        let marked = self.log.snapshot_mark().map(|mark| mark.id);
        marked.filter(|id| Some(*id) != self.corrupt_snapshot).map_or(0, |id| id.index)
    }

    /// Requests a snapshot in place of a corrupt one, once the log has been replayed that far.
    pub(super) fn replace_corrupt_snapshot(&mut self) {
        let marked = self.log.snapshot_mark().map(|mark| mark.id);
        self.corrupt_snapshot.take_if(|id| marked != Some(*id));
        self.corrupt_snapshot = self.corrupt_snapshot.or(self.log.damaged_snapshot());
        if self.corrupt_snapshot.is_some_and(|id| id.index <= self.dispatched) {
            self.request_needed_snapshot();
        }
    }

    fn request_needed_snapshot(&mut self) {
        if self.snapshot_retry.take_attempt(self.core.ticks(), self.snapshot_index()) {
            self.applier.request_snapshot(Requester::Node);
        }
    }

    /// The pending snapshot mark, if it may be written now. It must not be ahead of the commit
    /// index, which decreases when a full disk forces committed entries to be discarded.
    pub(super) fn due_mark(&self) -> Option<SnapshotMark> {
        self.unmarked_snapshot.filter(|mark| mark.id.index <= self.core.commit())
    }

    /// The first index to keep once a snapshot at `index` is marked. Some entries are retained for
    /// followers that lag slightly or are catching up. On a full disk none are, and lagging
    /// followers get a snapshot instead.
    pub(super) fn trim_to(&self, index: Index) -> Index {
        let end = index + 1;
        let kept = end.saturating_sub(self.retained_entries).max(self.sizes.keep_from(end));
        let kept = kept.min(self.retention.floor());
        // A faulty entry cannot be sent, so there is no point in retaining it or earlier ones.
        let kept = kept.max(self.last_faulty(index).map_or(0, |faulty| faulty + 1));
        let from = if self.needs_space(self.log.first_log_index()) { end } else { kept };
        from.min(self.transfers.floor())
    }

    /// Whether a log that starts at index `first` must give up the entries that it only retains.
    pub(super) fn needs_space(&self, first: Index) -> bool {
        self.full_ticks.is_some() || self.room.trim_through.is_some_and(|index| first <= index)
    }

    /// Recovers from a full disk.
    pub(super) fn free_disk_space(&mut self) {
        let Some(ticks) = self.full_ticks else { return };
        self.full_ticks = Some(ticks.saturating_add(1));
        self.trim_applied_entries();
    }

    /// Trims the entries that the newest snapshot covers, and requests a newer snapshot, which may
    /// fit in the freed space.
    fn trim_applied_entries(&mut self) {
        let marked = self.snapshot_index();
        if self.dispatched > marked {
            self.request_needed_snapshot();
        }
        self.trim_to_snapshot();
    }

    /// Trims the entries that the marked snapshot covers and that need not be retained. Returns
    /// false if the log did not accept the trim.
    pub(super) fn trim_to_snapshot(&mut self) -> bool {
        let marked = self.snapshot_index();
        let (first, to) = (self.log.first_log_index(), self.trim_to(marked));
        if marked == 0 || to <= first || self.due_mark().is_some() {
            return true;
        }
        // Use a separate batch, because one with entries might not fit on a full disk.
        let mut batch = Batch::new();
        batch.trim_prefix(to);
        self.put_restriction(&mut batch);
        let mut events = self.write_events(None);
        events.push(EventKind::TrimPrefix { first: to });
        match self.log.try_write(&batch) {
            Ok(ticket) => {
                self.trace_written(events, ticket);
                self.trimmed(first, ticket);
                true
            }
            Err(error) => {
                tracing::debug!(%error, "could not trim the log; will retry");
                false
            }
        }
    }

    /// Handles a trim in the batch that was just written. `first` is the previous first index.
    fn trimmed(&mut self, first: Index, ticket: Ticket) {
        let new_first = self.log.first_log_index();
        if new_first == first {
            return;
        }
        self.sizes.trim(new_first);
        // The log would reject the refill of an entry that it no longer has.
        self.refresh_faulty_entries();
        if self.needs_space(first) {
            tracing::info!(
                first = new_first,
                "the disk is short of space; trimmed the entries that the snapshot covers"
            );
            // DURABILITY: files are deleted only once the trim is durable; no other sync may come.
            self.request_sync(ticket);
            self.core.shorten_pause();
        }
    }

    /// Updates the driver and the core after a batch was written, and requests a sync if the batch
    /// needs one. `save_number` is the core's save in that batch, if it has one.
    fn written(&mut self, save_number: Option<SaveNumber>, ticket: Ticket) {
        // No peer relies on the commit index or a snapshot mark being durable.
        // DURABILITY: a batch with only those is not synced, and is covered by the next sync. The
        // engine deletes no file before the mark that allows it is durable.
        self.unmarked_snapshot =
            self.unmarked_snapshot.filter(|mark| mark.id.index > self.core.commit());
        if self.cleared_restriction() {
            // DURABILITY: safety does not need this sync, but without it the next restart could
            // find the restriction again and delay an election.
            self.request_sync(ticket);
        }
        if self.peer_records.written() {
            // DURABILITY: the peers' identities must survive a restart of the entire cluster. They
            // are in a promise slot, because forgetting them would let an older copy of a peer's
            // disk be accepted. So must the safeguards. Nothing waits for this sync.
            self.request_sync(ticket);
        }
        if self.rollback_guard.written(ticket) {
            // DURABILITY: a counter is sent only once it is durable, or a healthy disk could look
            // rolled back. The peers' counters are in the same promise slot. Nothing else waits.
            self.request_sync(ticket);
        }
        let Some(number) = save_number else {
            return self.core.commit_saved(self.log.hard_state().commit);
        };
        self.save_tracker.written(number, ticket);
        let refilled = self.core.refilled_indexes();
        self.core.saved(number);
        self.on_refilled(&refilled);
        if let Some(mark) = self.install.take() {
            self.trace_snapshot("installed", mark.id);
        }
        self.request_sync(ticket);
    }

    /// DURABILITY: requests a sync that covers `ticket`. Concurrent requests share one sync.
    pub(super) fn request_sync(&self, ticket: Ticket) {
        let wake = Arc::clone(&self.wake);
        let failure = Arc::clone(&self.sync_failure);
        self.syncer.notify(ticket, move |result| {
            if let Err(error) = result {
                *failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
            }
            wake();
        });
    }

    /// Checks for a failed sync. In a shortage it is retried on the next tick. Any other error has
    /// poisoned the log, so the node stops instead of staying unresponsive forever.
    pub(super) fn check_sync(&mut self) -> Result<(), Error> {
        let failure = self.sync_failure.lock().unwrap_or_else(PoisonError::into_inner).take();
        match failure {
            None => self.syncer.check_usable().map_err(Error::Log),
            Some(error) if error.is_shortage() => {
                tracing::warn!(%error, "a sync failed for lack of space, descriptors or memory; will retry");
                self.retry_sync = true;
                Ok(())
            }
            Some(error) => Err(Error::Log(error)),
        }
    }

    /// Handles a batch for which the log had no space.
    fn keep_or_abandon_save(&mut self, save_number: Option<SaveNumber>, why: &'static str) {
        if self.core.waits_for_space() {
            // The shortage lasts. The callers of dropped proposals get an unknown outcome.
            self.waiting.clear();
        }
        if save_number.is_some() && self.core.wait_for_space() {
            self.save_retry_tick = self.core.ticks() + u64::from(self.core.shortest_timeout());
        } else {
            self.abandon_save(save_number, why);
        }
    }

    /// Discards a save that the log rejected, as if the node had restarted just before it.
    ///
    /// If its `write` call failed, a crash before the log's next write may still recover it. That is
    /// as safe as a crash during the call, because no new vote or entry is acknowledged in between.
    fn abandon_save(&mut self, save_number: Option<SaveNumber>, why: &'static str) {
        let Some(number) = save_number else { return };
        self.core.abandon_unsaved(why);
        // The discarded changes may have replaced faulty entries.
        self.refresh_faulty_entries();
        self.deferred_replies.abandon(number);
        self.install = None;
    }
}
