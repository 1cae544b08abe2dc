//! The apply thread, which owns the state machine.
//!
//! The driver tells it how far to apply. It reads entries from the log and snapshots from the
//! snapshot store.
//!
//! INVARIANT: every command is applied exactly once, in index order.
//!
//! INVARIANT: a caller is answered after its command is applied, in log order.
//!
//! A committed entry can never be skipped. If one is unreadable, the thread waits for it to be
//! repaired from peers, or stops the node if repair is disabled.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

use hardlog::{Entry, EntryId, Error as LogError, Index, LogReader, SnapshotStore};

use crate::{
    boot::{configuration_of, read_snapshot},
    error::Error,
    inbox::Inbox,
    membership::Configuration,
    metrics,
    payload::Payload,
    state_machine::{Command, FrozenSnapshot, StateMachine},
    status::StatusCell,
    tasks::{ApplyTask, PendingProposal, Report},
    trace::{Voice, What},
};

/// The maximum bytes of entries to read from the log at once.
const APPLY_BATCH_BYTES: u64 = 1 << 20;
/// The maximum entries per call to the state machine. This bounds memory, because all their replies
/// are held at once and a small command may have a large reply.
pub(crate) const APPLY_BATCH_COMMANDS: usize = 16;
/// The polling interval while waiting for a faulty entry or for the snapshot writer.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Applier<S> {
    pub(crate) machine: S,
    pub(crate) reader: LogReader,
    pub(crate) store: SnapshotStore,
    pub(crate) status_cell: Arc<StatusCell>,
    pub(crate) inbox: Arc<Inbox>,
    /// The index of the latest snapshot that the driver installed. Entries up to it may no longer
    /// be in the log.
    pub(crate) installed: Arc<AtomicU64>,
    pub(crate) snapshot_trigger: SnapshotTrigger,
    /// The configuration as of the applied index.
    pub(crate) configuration: Configuration,
    pub(crate) node_tracer: Voice,
    /// Whether the node repairs faulty entries from its peers.
    pub(crate) repair_enabled: bool,
}

/// A frozen view of the state machine, to be written as a snapshot.
pub(crate) struct SnapshotJob {
    id: EntryId,
    configuration: Configuration,
    view: Box<dyn FrozenSnapshot>,
}

/// Tracks when a snapshot is due, and sends jobs to the snapshot writer thread.
pub(crate) struct SnapshotTrigger {
    pub(crate) jobs: Sender<SnapshotJob>,
    /// Set while a snapshot is being written.
    pub(crate) busy: Arc<AtomicBool>,
    /// Bytes of entries after which a snapshot is due.
    pub(crate) every_bytes: u64,
    /// Raises `every_bytes` to this multiple of the latest snapshot's size.
    pub(crate) size_factor: u32,
    /// Bytes applied since the last snapshot was started.
    pub(crate) bytes_since_snapshot: u64,
    /// Entries after which a snapshot is due; 0 for never.
    pub(crate) every_entries: u64,
    /// Entries applied since the last snapshot was started.
    pub(crate) entries_since_snapshot: u64,
}

impl<S: StateMachine> Applier<S> {
    /// Runs tasks until the driver drops its sender or a task fails.
    pub(crate) fn run(mut self, jobs: &Receiver<ApplyTask>) {
        let mut backlog = VecDeque::new();
        loop {
            let Some(job) = backlog.pop_front().or_else(|| jobs.recv().ok()) else { return };
            if matches!(job, ApplyTask::Restore(_)) {
                self.await_snapshot_writer();
            }
            match self.work(job) {
                Ok(None) => {}
                Ok(Some(rest)) => {
                    backlog.push_front(rest);
                    match jobs.recv_timeout(POLL_INTERVAL) {
                        Ok(job) => backlog.push_back(job),
                        Err(RecvTimeoutError::Timeout) => {}
                        Err(RecvTimeoutError::Disconnected) => return,
                    }
                }
                Err(error) => {
                    self.inbox.report(Report::Failed(error));
                    return;
                }
            }
        }
    }

    /// Waits for the snapshot writer, whose view would keep the old state in memory alongside the
    /// restored one.
    fn await_snapshot_writer(&self) {
        let busy = &self.snapshot_trigger.busy;
        // The writer holds the other reference, unless it has panicked.
        while busy.load(Ordering::Acquire) && Arc::strong_count(busy) > 1 {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Runs one task. If it reaches a faulty entry, returns the unfinished part, which the caller
    /// must retry before any other task.
    pub(crate) fn work(&mut self, job: ApplyTask) -> Result<Option<ApplyTask>, Error> {
        match job {
            ApplyTask::Entries { to, waiting } => return self.apply(to, waiting),
            ApplyTask::Reads(calls) => calls.into_iter().for_each(|call| call.answer(Ok(()))),
            ApplyTask::Snapshot => {
                let applied = self.status_cell.applied();
                // The id is unavailable only before the log's index range, which a snapshot already
                // covers.
                if let Ok(id) = self.reader.id_at(applied) {
                    self.start_snapshot(id);
                }
            }
            // The snapshot was meant to skip a faulty entry, but that was repaired first.
            ApplyTask::Restore(id) if id.index <= self.status_cell.applied() => {}
            ApplyTask::Restore(id) => {
                let meta = read_snapshot(&mut self.machine, &self.store, id)?;
                self.configuration = configuration_of(&meta, id.index)?;
                self.status_cell.set_applied(id.index);
            }
        }
        Ok(None)
    }

    fn apply(
        &mut self,
        to: Index,
        waiting: Vec<PendingProposal>,
    ) -> Result<Option<ApplyTask>, Error> {
        let mut waiting = waiting.into_iter().peekable();
        let mut next = self.status_cell.applied() + 1;
        while next <= to {
            let entries = match self.read(next, to) {
                Ok(entries) => entries,
                // The driver has since installed a snapshot that covers these entries, and a
                // restore task follows. Dropping the pending proposals fails them with `Unknown`.
                Err(_) if next <= self.installed.load(Ordering::Acquire) => return Ok(None),
                // The log marks an entry as faulty if reading it keeps failing.
                Err(LogError::Faulty { .. } | LogError::Io { .. }) if self.repair_enabled => {
                    return Ok(Some(ApplyTask::Entries { to, waiting: waiting.collect() }));
                }
                Err(error) => return Err(Error::Log(error)),
            };
            let Some(last) = entries.last().map(|entry| entry.id) else { return Ok(None) };
            for batch in entries.chunks(APPLY_BATCH_COMMANDS) {
                self.apply_batch(batch, &mut waiting)?;
            }
            next = last.index + 1;
            self.snapshot_if_due(last);
        }
        Ok(None)
    }

    /// Reads entries in `next..=to`. Returns at least one, or an error.
    fn read(&self, next: Index, to: Index) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::new();
        for entry in self.reader.entries(next..to + 1, APPLY_BATCH_BYTES) {
            match entry {
                Ok(entry) => entries.push(entry),
                Err(error) if entries.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        if entries.is_empty() {
            return Err(LogError::BeyondEnd { index: next, next: self.reader.next_log_index() });
        }
        Ok(entries)
    }

    fn apply_batch(
        &mut self,
        entries: &[Entry],
        waiting: &mut std::iter::Peekable<impl Iterator<Item = PendingProposal>>,
    ) -> Result<(), Error> {
        let mut commands = Vec::with_capacity(entries.len());
        for entry in entries {
            self.snapshot_trigger.bytes_since_snapshot += entry.payload.len() as u64 + 24;
            self.snapshot_trigger.entries_since_snapshot += 1;
            let index = entry.index();
            match Payload::of(entry)? {
                Payload::Command(data) => {
                    commands.push(Command { index, term: entry.term(), data });
                }
                Payload::Membership(membership) => {
                    self.configuration = Configuration { index, membership };
                }
                Payload::NoOp => {}
            }
        }
        let started = Instant::now();
        let replies = self.machine.apply(&commands);
        metrics::applied(started.elapsed());
        assert!(
            replies.len() == commands.len(),
            "{} replies to {} commands",
            replies.len(),
            commands.len()
        );
        // Publish the applied index before replying, so that callers see it in the status.
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            self.status_cell.set_applied(last.index());
            self.node_tracer.note(|| What::Apply { first: first.index(), last: last.index() });
        }
        for (command, reply) in commands.iter().zip(replies) {
            if let Some(waiting) = waiting.next_if(|waiting| waiting.index == command.index) {
                // Another leader's entry may have replaced the proposal at this index.
                if waiting.term == command.term {
                    waiting.call.answer(Ok(reply));
                }
            }
        }
        Ok(())
    }

    fn snapshot_if_due(&mut self, last: EntryId) {
        let SnapshotTrigger {
            bytes_since_snapshot: since,
            every_bytes,
            entries_since_snapshot: entries,
            every_entries,
            ..
        } = &self.snapshot_trigger;
        let enough_entries = *every_entries > 0 && entries >= every_entries;
        let size = || self.reader.snapshot_mark().map_or(0, |mark| mark.size);
        let factor = u64::from(self.snapshot_trigger.size_factor);
        if since >= every_bytes && *since >= size().saturating_mul(factor) || enough_entries {
            self.start_snapshot(last);
        }
    }

    /// Starts a snapshot at `last`, the last applied entry, unless one is already being written.
    fn start_snapshot(&mut self, last: EntryId) {
        let trigger = &mut self.snapshot_trigger;
        if trigger.busy.swap(true, Ordering::AcqRel) {
            return;
        }
        (trigger.bytes_since_snapshot, trigger.entries_since_snapshot) = (0, 0);
        let (configuration, view) = (self.configuration.clone(), self.machine.snapshot());
        if trigger.jobs.send(SnapshotJob { id: last, configuration, view }).is_err() {
            tracing::warn!("cannot take a snapshot: the snapshot writer thread has exited");
        }
    }
}

/// The body of the snapshot writer thread.
pub(crate) fn write_snapshots(
    jobs: &Receiver<SnapshotJob>,
    store: &SnapshotStore,
    busy: &AtomicBool,
    inbox: &Inbox,
) {
    while let Ok(job) = jobs.recv() {
        let started = Instant::now();
        let written = write_snapshot(store, &job);
        metrics::snapshot_saved(started.elapsed());
        match written {
            Ok(mark) => inbox.report(Report::SnapshotTaken(mark)),
            // Not fatal: the log stays untrimmed until a later snapshot succeeds.
            Err(error) => {
                tracing::error!(index = job.id.index, %error, "failed to write a snapshot")
            }
        }
        drop(job);
        busy.store(false, Ordering::Release);
    }
}

/// Writes one snapshot file and returns the mark to record in the log.
pub(crate) fn write_snapshot(
    store: &SnapshotStore,
    job: &SnapshotJob,
) -> std::io::Result<hardlog::SnapshotMark> {
    let meta = job.configuration.encode();
    let mut writer = store.begin(job.id, &meta).map_err(std::io::Error::other)?;
    job.view.write_to(&mut writer)?;
    // DURABILITY: the file is synced and renamed before the log records its mark.
    writer.commit().map_err(std::io::Error::other)
}
