//! Writes each save as one batch of the log, and handles the consequences: trims, full disks,
//! losses.

use std::sync::{Arc, PoisonError, atomic::Ordering};

use hardlog::{Batch, Class, Error as LogError, Index, SnapshotMark, Ticket};

use super::{Driver, Output};
use crate::{
    boot,
    core::Slot,
    durable::{Durable, SaveNumber},
    error::Error,
    ready::Save,
    rollback,
    tasks::ApplyTask,
    trace::What,
};

/// On a full disk a snapshot is tried again after so many ticks.
const SNAPSHOT_AGAIN_TICKS: u32 = 100;

impl Driver {
    /// Writes what is due: the core's save, the mark of a snapshot of this node's own, or both.
    pub(super) fn write(&mut self, save: Option<Save>, out: &mut Output) -> Result<(), Error> {
        let due = save.as_ref().map(|save| save.number);
        let told = self.write_events(save.as_ref());
        let first = self.log.first_log_index();
        if let Some(save) = &save {
            self.sizes.add(&save.entries);
        }
        let refills = save.is_some() && !self.core.refilled_indexes().is_empty();
        let entries = refills || save.as_ref().is_some_and(|save| !save.entries.is_empty());
        let replaces = |save: &Save| save.truncate_from.is_some() || save.reset.is_some();
        let replaces = save.as_ref().is_some_and(replaces);
        let batch = self.batch(save);
        if batch.is_empty() {
            self.note_whole(self.log.written());
            return Ok(());
        }
        match self.log.try_write(&batch) {
            Ok(ticket) => {
                self.trace_written(told, ticket);
                self.written(due, ticket);
                if replaces {
                    self.refresh_faulty_entries();
                }
                self.trimmed(first, ticket);
                if entries {
                    self.full_ticks = None;
                }
            }
            Err(LogError::WouldBlock) => out.retry_soon = true,
            Err(error @ LogError::Full { .. }) => {
                tracing::warn!(%error, "the disk is full: the node takes no entries until there is room");
                self.give_up(due, "its disk is full");
                self.full_ticks.get_or_insert(0);
            }
            // The node was started with limits that fit, so a peer with others sent it. It harms
            // nobody but who sends it again and again.
            Err(error @ LogError::TooLarge { .. }) => {
                tracing::error!(%error, "a peer sent more than a batch of this log holds");
                self.give_up(due, "more than a batch of its log holds");
            }
            Err(error) => return Err(Error::Log(error)),
        }
        Ok(())
    }

    fn batch(&mut self, save: Option<Save>) -> Batch {
        let mut batch = Batch::new();
        self.rollback_guard.begin();
        let saves = save.is_some();
        if let Some(save) = save {
            for entry in self.core.refills() {
                batch.refill(entry);
            }
            if let Some(id) = save.reset {
                batch.reset(id.index + 1, Some(id));
                // The applier may meet the hole as soon as the batch is written.
                self.installed.store(id.index, Ordering::Release);
            }
            if let Some(from) = save.truncate_from {
                batch.truncate_from(from);
            }
            if !save.entries.is_empty() {
                batch.append(save.entries);
            }
            if let Some(hard_state) = save.hard_state {
                batch.hard_state(hard_state);
            }
            if let Some(configurations) = save.configurations {
                boot::put_configurations(&mut batch, &configurations);
            }
            if save.reset.is_some() {
                let mark = self.install.expect("the core resets only what is installed");
                assert!(Some(mark.id) == save.reset, "{mark:?} is not {:?}", save.reset);
                batch.snapshot_mark(mark);
                // Older than what is installed, so never to be marked.
                self.unmarked_snapshot = None;
            }
        } else if self.due_mark().is_some() && self.core.hard_state() != self.log.hard_state() {
            // The mark never runs ahead of the commit index.
            batch.hard_state(self.core.hard_state());
        }
        if self.seen_peers_dirty {
            boot::put_seen_peers(&mut batch, &mut self.seen_peers, self.core.membership());
        }
        // On a full disk numbers go only with what is tried anyway.
        if saves || self.seen_peers_dirty || self.full_ticks.is_none() {
            self.put_counters(&mut batch, saves);
        }
        if self.has_made_up_for_loss() {
            boot::put_caught_up(&mut batch);
        }
        if let Some(mark) = self.due_mark() {
            batch.snapshot_mark(mark);
            let to = self.trim_to(mark.id.index);
            if to > self.log.first_log_index() {
                batch.trim_before(to);
            }
        }
        self.put_maybe_lost(&mut batch);
        batch
    }

    pub(super) fn put_counters(&mut self, batch: &mut Batch, saves: bool) {
        let (role, membership) = (self.core.role(), self.core.membership());
        if let Some(value) = self.rollback_guard.slot_update(saves, role, membership) {
            batch.meta(rollback::SLOT, Class::Promise, value);
        }
    }

    /// Whether what this log may have lost before it was opened no longer matters: it holds, durably, all
    /// that its leader had, or a committed entry of a later term than the one in which it was opened.
    ///
    /// Why that: terms are promises and never forgotten, so whatever this node acknowledged before
    /// was of that term or an older one. What of it was committed stands before every entry of a
    /// later term (Leader Completeness), and where an entry matches, so does everything before it
    /// (Log Matching). The same term proves nothing: its leader may have counted what is lost.
    fn has_made_up_for_loss(&self) -> bool {
        let Some(opened_in) = self.loss_term else { return false };
        // DURABILITY: a power cut may leave a promise and take the entries that were written with it.
        let asked = self.tail_recovered_at.is_some_and(|ticket| self.log.durable() >= ticket);
        asked || matches!(self.core.term_at(self.apply_to), Slot::Present(term) if term > opened_in)
    }

    /// The log holds all that the core does, with the batch of `ticket`.
    fn note_whole(&mut self, ticket: Ticket) {
        if self.core.tail_lost_term().is_none() && boot::tail_lost_term(&self.log).is_some() {
            self.tail_recovered_at.get_or_insert(ticket);
        }
    }

    /// The snapshot of this node's own that may be marked now: never one ahead of the commit index,
    /// which goes back where a full disk took what was committed.
    pub(super) fn due_mark(&self) -> Option<SnapshotMark> {
        self.unmarked_snapshot.filter(|mark| mark.id.index <= self.core.commit())
    }

    /// First index to keep once a snapshot up to `index` is marked: some entries stay for followers
    /// that are a little behind, and those that a follower needs to catch up.
    /// On a full disk nothing stays: whoever is behind is sent a snapshot.
    pub(super) fn trim_to(&self, index: Index) -> Index {
        let end = index + 1;
        let kept = end.saturating_sub(self.retained_entries).max(self.sizes.keep_from(end));
        let kept = kept.min(self.retention.floor());
        // Nobody can be sent what is lacking, so it need not stay.
        let kept = kept.max(self.last_faulty(index).map_or(0, |hole| hole + 1));
        let from = if self.full_ticks.is_some() { end } else { kept };
        from.min(self.transfers.floor())
    }

    /// The way out of a full disk: what is behind the newest snapshot goes, and a newer one is
    /// asked for, which may find the room that this made.
    pub(super) fn free_disk_space(&mut self, out: &mut Output) {
        let Some(ticks) = self.full_ticks else { return };
        self.full_ticks = Some(ticks.saturating_add(1));
        let marked = self.log.snapshot_mark().map_or(0, |mark| mark.id.index);
        if ticks.is_multiple_of(SNAPSHOT_AGAIN_TICKS) && self.dispatched > marked {
            out.apply.push(ApplyTask::Snapshot);
        }
        self.trim_to_snapshot();
    }

    /// Drops what need not stay behind the snapshot that the log marks. Returns false if the
    /// log did not accept the trim.
    pub(super) fn trim_to_snapshot(&mut self) -> bool {
        let marked = self.log.snapshot_mark().map_or(0, |mark| mark.id.index);
        let (first, to) = (self.log.first_log_index(), self.trim_to(marked));
        if marked == 0 || to <= first || self.due_mark().is_some() {
            return true;
        }
        // By itself: with entries beside it the batch might find no room either.
        let mut batch = Batch::new();
        batch.trim_before(to);
        boot::keep_maybe_lost(&mut batch, &self.log);
        let mut told = self.write_events(None);
        told.push(What::TrimPrefix { first: to });
        match self.log.try_write(&batch) {
            Ok(ticket) => {
                self.trace_written(told, ticket);
                self.trimmed(first, ticket);
                true
            }
            Err(error) => {
                tracing::debug!(%error, "nothing can be trimmed for now");
                false
            }
        }
    }

    /// The log took a batch; before, it began at `first`.
    fn trimmed(&mut self, first: Index, ticket: Ticket) {
        let now = self.log.first_log_index();
        if now == first {
            return;
        }
        self.sizes.trim(now);
        if self.full_ticks.is_some() {
            tracing::info!(
                first = now,
                "the disk is full: entries behind the snapshot are trimmed"
            );
            // DURABILITY: files go only once the trim is durable, and nothing else may ask for that.
            self.request_sync(ticket);
            self.core.shorten_pause();
        }
    }

    fn written(&mut self, due: Option<SaveNumber>, ticket: Ticket) {
        // The commit index and a snapshot's mark promise nothing to anybody.
        // DURABILITY: a batch of those alone is not synced; it goes with the next sync, and the
        // engine removes no file before the mark that allows it is durable.
        self.unmarked_snapshot =
            self.unmarked_snapshot.filter(|mark| mark.id.index > self.core.commit());
        self.note_whole(ticket);
        if self.abstains && !boot::abstains(&self.log) {
            tracing::info!("the node has caught up and votes again");
            (self.abstains, self.loss_term) = (false, None);
            self.remember_loss();
        }
        if self.cleared_maybe_lost() {
            // DURABILITY: safety does not need this sync, but without it the next restart could
            // find the flag again and delay an election.
            self.request_sync(ticket);
        }
        if std::mem::take(&mut self.seen_peers_dirty) {
            // DURABILITY: what a peer showed of itself outlives a restart of all: the slot is a
            // promise, since to forget it is to accept an older copy of that peer's disk. Nobody
            // waits for this sync.
            self.request_sync(ticket);
        }
        if self.rollback_guard.written(ticket) {
            // DURABILITY: peers hear a number only once it is durable, or a healthy disk could hold
            // less than they know; and what they told is remembered like a promise. Nobody waits.
            self.request_sync(ticket);
        }
        let Some(number) = due else {
            return self.core.commit_saved(self.log.hard_state().commit);
        };
        self.ledger.written(number, ticket);
        let refilled = self.core.refilled_indexes();
        self.core.saved(number);
        self.on_refilled(&refilled);
        if let Some(mark) = self.install.take() {
            self.restore = Some((number, mark));
        }
        self.request_sync(ticket);
    }

    /// DURABILITY: the sync that covers `ticket`; one serves all that are asked for meanwhile.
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

    /// Looks whether a sync failed. A full disk is asked again at the next tick; after anything else
    /// the log has stopped, and so does the node: it would keep silent for ever.
    pub(super) fn check_sync(&mut self) -> Result<(), Error> {
        let failure = self.sync_failure.lock().unwrap_or_else(PoisonError::into_inner).take();
        match failure {
            None => Ok(()),
            Some(error @ LogError::Full { .. }) => {
                tracing::warn!(%error, "a sync failed and is tried again");
                self.retry_sync = true;
                Ok(())
            }
            Some(error) => Err(Error::Log(error)),
        }
    }

    /// The log does not take it: as if the node had stopped before this save and started again.
    fn give_up(&mut self, due: Option<SaveNumber>, why: &'static str) {
        let Some(due) = due else { return };
        self.core.abandon_unsaved(why);
        // What made up for a loss may be gone, and what was replaced may be back.
        self.remember_loss();
        self.refresh_faulty_entries();
        self.deferred_replies.retain(|promise| promise.needs() < due);
        self.install = None;
    }

    /// Once the batch that marks an installed snapshot is durable, the state machine gets it.
    pub(super) fn finish_install(&mut self, proof: Durable, out: &mut Output) {
        let Some((number, mark)) = self.restore else { return };
        if number <= proof.number() {
            self.restore = None;
            self.dispatched = mark.id.index;
            self.trace_snapshot("installed", mark.id);
            out.apply.push(ApplyTask::Restore(mark.id));
        }
    }
}
