//! The apply thread, which owns the state machine.
//!
//! The driver tells it how far to apply. It reads entries from the log. If the log no longer has
//! the next entry, a peer's snapshot has replaced it, and the thread restores whichever snapshot
//! the log marks at that time. That is the only way in which a running node adopts one.
//!
//! INVARIANT: every command is applied exactly once, in index order.
//!
//! INVARIANT: a caller is answered after its command is applied, in log order. A read is answered
//! after the state machine has reached its index.
//!
//! A committed entry can never be skipped. If one is unreadable, the thread waits for it to be
//! repaired from peers, or stops the node if repair is disabled.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

use hardlog::{Entry, EntryId, Error as LogError, Index, LogReader, SnapshotStore};

use crate::{
    boot,
    error::Error,
    inbox::Inbox,
    membership::Configuration,
    metrics,
    payload::Payload,
    state_machine::{Command, FrozenSnapshot, StateMachine},
    status::StatusCell,
    tasks::{Apply, ApplyTask, PendingProposal, Report},
    trace::{EventKind, NodeTracer},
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
    pub(crate) snapshot_trigger: SnapshotTrigger,
    /// The configuration as of the applied index.
    pub(crate) configuration: Configuration,
    pub(crate) node_tracer: NodeTracer,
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

    /// Runs one task. If it has to wait for a faulty entry or for the snapshot writer, returns the
    /// unfinished part, which the caller must retry before any other task.
    pub(crate) fn work(&mut self, job: ApplyTask) -> Result<Option<ApplyTask>, Error> {
        match job {
            ApplyTask::Apply(mut task) => {
                if !self.apply(&mut task)? {
                    return Ok(Some(ApplyTask::Apply(task)));
                }
                let applied = self.status_cell.applied();
                assert!(applied >= task.to, "reads for index {} at index {applied}", task.to);
                task.reads.into_iter().for_each(|call| call.answer(Ok(())));
            }
            ApplyTask::Snapshot => {
                let applied = self.status_cell.applied();
                // The id is unavailable only before the log's index range, which a snapshot already
                // covers.
                if let Ok(id) = self.reader.id_at(applied) {
                    self.start_snapshot(id);
                }
            }
        }
        Ok(None)
    }

    /// Brings the state machine to the task's index. Returns false if that has to wait.
    fn apply(&mut self, task: &mut Apply) -> Result<bool, Error> {
        while self.status_cell.applied() < task.to {
            let next = self.status_cell.applied() + 1;
            match self.read(next, task.to) {
                Ok(entries) => {
                    for batch in entries.chunks(APPLY_BATCH_COMMANDS) {
                        self.apply_batch(batch, &mut task.proposals)?;
                    }
                    self.snapshot_if_due(entries[entries.len() - 1].id);
                }
                Err(_) if next < self.reader.first_log_index() => {
                    // The writer's view would keep the old state in memory beside the restored one.
                    if self.snapshot_trigger.busy.load(Ordering::Acquire) {
                        return Ok(false);
                    }
                    self.restore_marked_snapshot()?;
                }
                Err(error) if self.repair_enabled && self.is_repairable(next, &error) => {
                    return Ok(false);
                }
                Err(error) => return Err(Error::Log(error)),
            }
        }
        Ok(true)
    }

    /// Whether the log lists the unreadable entry as faulty, or will if reading it keeps failing.
    fn is_repairable(&self, index: Index, error: &LogError) -> bool {
        matches!(error, LogError::Faulty { .. } | LogError::Io { .. })
            || self.reader.faulty_entries().iter().any(|faulty| faulty.id.index == index)
    }

    fn restore_marked_snapshot(&mut self) -> Result<(), Error> {
        loop {
            let first = self.reader.first_log_index();
            let mark = self.reader.snapshot_mark().filter(|mark| mark.id.index + 1 >= first);
            let id = mark.ok_or(Error::NoSnapshot { first })?.id;
            match boot::restore(&mut self.machine, &mut self.configuration, &self.store, id) {
                Ok(()) => {
                    self.status_cell.set_applied(id.index);
                    return Ok(());
                }
                // The log deletes a snapshot once newer ones are marked.
                Err(_) if self.reader.snapshot_mark() != mark => {}
                Err(error) => return Err(error),
            }
        }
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
        proposals: &mut VecDeque<PendingProposal>,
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
            self.node_tracer.note(|| EventKind::Apply { first: first.index(), last: last.index() });
        }
        for (command, reply) in commands.iter().zip(replies) {
            let due = proposals.partition_point(|proposal| proposal.index <= command.index);
            for proposal in proposals.drain(..due) {
                // A snapshot may have covered the proposal, or another leader's entry may have
                // replaced it. Dropping it fails it with `Unknown`.
                if (proposal.index, proposal.term) == (command.index, command.term) {
                    proposal.call.answer(Ok(reply.clone()));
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
        // No entry holds the founding members. A joining node therefore knows no members until it
        // has applied a membership change, and its snapshot would be useless to others.
        if self.configuration.membership.is_empty() {
            return;
        }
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
