//! Appends entries, in one batch with the latest committed id.
//!
//! A leader replicates nothing until `append` returns, so a round trip to a worker would delay every
//! command. An append therefore returns as soon as it is queued, and readers see the queue. It waits
//! for its write instead in these cases:
//!
//! - The log might reject it. No follower may receive an entry that would stop it too.
//! - The queue is full, or an earlier write is stuck. That bounds the memory, and silences a leader
//!   that cannot write, so that it is replaced.

use std::{
    io, mem,
    sync::{Arc, atomic::Ordering},
};

use hardlog::{Batch, Entry, EntryId, Error as LogError, Index, Log};
use hardlog_adapter_core::{append_any_size, shortage::Wait, space::with_len};

use super::{
    Backend,
    committed::Commit,
    queue::{Callback, payload_len},
};
use crate::{error::Error, pool::Pool, runner::Mode};

/// The most payload bytes in the queue.
const QUEUE_LEN_MAX: u64 = 512 << 10;

impl Backend {
    /// Appends entries, which are readable on return. Calls `done` once they are durable, or once
    /// their write or sync has failed. Entries at or before the purged id are already applied and
    /// are skipped.
    pub(crate) async fn append(
        self: &Arc<Self>,
        mut entries: Vec<Entry>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> Result<(), Error> {
        if let (Some(purged), _) = self.ids() {
            entries.retain(|entry| entry.index() > purged.index);
        }
        if let Some(first) = entries.first().map(Entry::index) {
            self.wait_for_purge(first).await?;
            self.set_first_index(first).await?;
            if !self.has_appended.swap(true, Ordering::Relaxed) {
                self.expose_missed_purge(first).await?;
            }
        }
        let unfinished = self.unfinished_writes.begin();
        let done = Box::new(move |result| {
            drop(unfinished);
            done(result);
        });
        if self.may_queue(&entries) {
            return self.enqueue(entries, done).await;
        }
        self.wait_for_queue().await?;
        let backend = Arc::clone(self);
        let mut callbacks: Vec<Callback> = vec![done];
        let append = move || {
            backend.lock_log(|log| {
                backend.write_entries(log, &mut entries, backend.unwritten_commit())?;
                backend.report_when_durable(log, mem::take(&mut callbacks));
                Ok(())
            })
        };
        self.runner.run(Pool::Write, append).await?;
        self.sync_inline().await
    }

    /// Makes a log that has never held an entry start at the index of openraft's first entry.
    async fn set_first_index(self: &Arc<Self>, first: u64) -> Result<(), Error> {
        let log = self.state();
        if log.last_id().is_none() && log.next_log_index() != first {
            let mut batch = Batch::new();
            batch.reset(first, None);
            self.write(batch).await?;
        }
        Ok(())
    }

    fn may_queue(&self, entries: &[Entry]) -> bool {
        let len = payload_len(entries);
        let follows = |before: EntryId, entry: &Entry| {
            let is_next = before.index.checked_add(1) == Some(entry.index());
            (is_next && before.term <= entry.id.term).then_some(entry.id)
        };
        let (_, last) = self.ids();
        let queued_len = self.reader.queue().payload_len();
        self.runner.mode == Mode::Threads
            && last.and_then(|last| entries.iter().try_fold(last, follows)).is_some()
            && queued_len + len <= QUEUE_LEN_MAX
            && self.space.check_limit(len).is_ok()
            && self.runner.shortages.allows_waiting()
            && self.why_stuck().is_none()
    }

    async fn enqueue(self: &Arc<Self>, entries: Vec<Entry>, done: Callback) -> Result<(), Error> {
        {
            let mut queue = self.reader.queue();
            queue.push(entries, done);
            if mem::replace(&mut queue.is_scheduled, true) {
                return Ok(());
            }
        }
        let backend = Arc::clone(self);
        let job = move || backend.flush_or_retry(backend.runner.shortages.write_wait());
        if self.runner.spawn(Pool::Write, job).is_err() {
            return self.wait_for_queue().await;
        }
        Ok(())
    }

    /// Waits until the log has all entries that were appended.
    pub(super) async fn wait_for_queue(self: &Arc<Self>) -> Result<(), Error> {
        if self.reader.queue().is_empty() {
            return Ok(());
        }
        self.write_with(Self::flush_queue).await
    }

    /// Flushes the queue for callers that have returned. After a failure their entries stay queued,
    /// because openraft may read them until it has stopped.
    fn flush_or_retry(self: &Arc<Self>, wait: Wait) {
        let Err(error) = self.lock_log(|log| self.flush_queue(log)) else { return wait.succeed() };
        let backend = Arc::clone(self);
        if !self.runner.retry_later(wait, &error, move |wait| backend.flush_or_retry(wait)) {
            let callbacks = mem::take(&mut self.reader.queue().callbacks);
            report(callbacks, Err(error));
        }
    }

    /// Writes the queued entries and requests their sync. The caller is a job of [`Pool::Write`].
    pub(super) fn flush_queue(self: &Arc<Self>, log: &mut Log) -> hardlog::Result<()> {
        let mut queue = self.reader.queue();
        queue.is_scheduled = false;
        // These callers have all queued their entries before the write below takes them.
        let mut callbacks = mem::take(&mut queue.callbacks);
        drop(queue);
        if let Err(error) = self.write_unwritten(log) {
            let mut queue = self.reader.queue();
            callbacks.append(&mut queue.callbacks);
            queue.callbacks = callbacks;
            return Err(error);
        }
        self.report_when_durable(log, callbacks);
        Ok(())
    }

    /// Writes the queued entries and the committed id.
    pub(super) fn write_unwritten(&self, log: &mut Log) -> hardlog::Result<()> {
        // In this order, the entries include the committed one.
        let commit = self.unwritten_commit();
        let mut entries = self.reader.queue().entries(0..Index::MAX).to_vec();
        let written = self.write_entries(log, &mut entries, commit);
        self.reader.queue().remove_written(log.next_log_index());
        written
    }

    /// Removes from `entries` what it writes, so that another attempt can continue after a failure.
    fn write_entries(
        &self,
        log: &mut Log,
        entries: &mut Vec<Entry>,
        commit: Option<Commit>,
    ) -> hardlog::Result<()> {
        if entries.is_empty() {
            return self.write_commit(log, commit);
        }
        let next = log.next_log_index();
        let len = payload_len(entries);
        let appended = self.write_with_commit(log, entries, commit);
        let written = next..log.next_log_index();
        entries.retain(|entry| !written.contains(&entry.index()));
        appended.map_err(|error| with_len(error, len))
    }

    fn write_with_commit(
        &self,
        log: &mut Log,
        entries: &[Entry],
        commit: Option<Commit>,
    ) -> hardlog::Result<()> {
        let Some(commit) = commit else { return append_any_size(log, entries).map(drop) };
        let next = log.next_log_index();
        let mut batch = Batch::new();
        batch.append(entries.iter().cloned());
        self.add_commit(&mut batch, log, commit);
        let Err(error) = log.write(&batch) else {
            self.mark_written(commit);
            return Ok(());
        };
        // In batches of their own, the id must not precede its entry. It may fit a full disk, where
        // it lets the next start apply and purge the entries up to it.
        let (before, after) = match commit.0 {
            Some(id) if id.index >= next => (None, Some(commit)),
            _ => (Some(commit), None),
        };
        match error {
            LogError::TooLarge { .. } => {
                self.write_commit(log, before)?;
                append_any_size(log, entries)?;
                self.write_commit(log, after)
            }
            _ if error.is_shortage() => self.write_commit(log, before).and(Err(error)),
            _ => Err(error),
        }
    }

    fn report_when_durable(self: &Arc<Self>, log: &Log, callbacks: Vec<Callback>) {
        if !callbacks.is_empty() {
            self.when_durable(log.written(), move |result| report(callbacks, result));
        }
    }
}

/// The error cannot be cloned, so only the first caller gets it with its type.
fn report(callbacks: Vec<Callback>, result: Result<(), Error>) {
    let mut result = result.map_err(io::Error::from);
    for done in callbacks {
        let copy = result.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()));
        let copy = copy.copied();
        done(mem::replace(&mut result, copy));
    }
}
