//! The apply thread, which owns the state machine.
//!
//! [`ApplyQueue`] tells it how far to apply. It reads entries from the log. If the log no longer
//! has the next entry, a peer's snapshot has replaced it, and the thread restores whichever
//! snapshot the log marks at that time. That is the only way in which a running node adopts one.
//!
//! INVARIANT: every command is applied exactly once, in index order.
//!
//! INVARIANT: a caller is answered after its command is applied, in log order. A read is answered
//! after the state machine has reached its index.
//!
//! A committed entry can never be skipped. If one is unreadable, the thread waits for it to be
//! repaired from peers, or stops the node if repair is disabled.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, Sender},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use hardlog::{
    Entry, EntryId, Error as LogError, Index, LogReader, SnapshotStore, internal::leaves_gap,
};

use crate::{
    apply_queue::{ApplyQueue, Requester},
    boot,
    error::Error,
    inbox::Inbox,
    membership::Configuration,
    metrics,
    payload::Payload,
    resume::Resume,
    space_watch::{self, SpaceWatch},
    state_machine::{APPLY_BATCH_COMMANDS, Command, FrozenSnapshot, StateMachine},
    status::StatusCell,
    tasks::Report,
    trace::{EventKind, NodeTracer},
};

/// The maximum bytes of entries to read from the log at once.
const APPLY_BATCH_BYTES: u64 = 1 << 20;
/// The interval at which a pass that has to wait is retried.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between warnings about a snapshot that is still being written when the next is due.
const OVERDUE_WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Applier<S> {
    pub(crate) machine: S,
    pub(crate) resume: Resume,
    pub(crate) queue: Arc<ApplyQueue>,
    pub(crate) reader: LogReader,
    pub(crate) store: SnapshotStore,
    pub(crate) space_watch: SpaceWatch,
    pub(crate) status_cell: Arc<StatusCell>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) snapshot_trigger: SnapshotTrigger,
    /// The configuration as of the applied index.
    pub(crate) configuration: Configuration,
    pub(crate) node_tracer: NodeTracer,
    /// Whether the node repairs faulty entries from its peers.
    pub(crate) repair_enabled: bool,
    /// A failed restore may have destroyed the state. No caller is answered until one succeeds.
    pub(crate) is_partly_restored: bool,
}

/// A frozen view of the state machine, to be written as a snapshot.
pub(crate) struct SnapshotJob {
    id: EntryId,
    configuration: Configuration,
    view: Box<dyn FrozenSnapshot>,
    requester: Requester,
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
    /// When the last snapshot was started, or last reported as overdue.
    pub(crate) quiet_since: Instant,
}

impl SnapshotTrigger {
    /// Whether to warn that the writer delays a snapshot that is due.
    fn take_overdue_warning(&mut self, now: Instant) -> bool {
        let is_late = now.duration_since(self.quiet_since) >= OVERDUE_WARNING_INTERVAL;
        let warns = is_late && self.busy.load(Ordering::Acquire);
        if warns {
            self.quiet_since = now;
        }
        warns
    }
}

impl<S: StateMachine> Applier<S> {
    /// Works until the driver closes the queue or a pass fails.
    pub(crate) fn run(mut self) {
        while self.queue.wait(POLL_INTERVAL) {
            if let Err(error) = self.work() {
                self.inbox.report(Report::Failed(error));
                return;
            }
        }
    }

    /// Does the work that is queued now. Returns false if some of it has to wait for a faulty entry,
    /// a sync, the snapshot writer or the end of a shortage, or if the queue was closed.
    pub(crate) fn work(&mut self) -> Result<bool, Error> {
        self.work_until(Index::MAX)
    }

    /// As [`Self::work`], but the entries after `limit` have to wait too.
    pub(crate) fn work_until(&mut self, limit: Index) -> Result<bool, Error> {
        let pass = self.queue.begin_pass();
        if !self.is_partly_restored {
            self.answer_callers(&[], &[]);
        }
        if !self.apply(pass.target.min(limit))? || limit < pass.target {
            self.queue.suspend_pass(pass);
            return Ok(false);
        }
        // The id is unavailable only before the log's index range, which a snapshot already covers.
        if let Some(requester) = pass.wants_snapshot
            && let Ok(id) = self.reader.id_at(self.status_cell.applied())
        {
            if self.resume.is_past(id.index) {
                tracing::warn!(
                    "cannot take a snapshot at entry {}: the state machine includes later entries, \
                     which this node must first receive from a leader. If its disk is full, free \
                     some space",
                    id.index
                );
            }
            self.start_snapshot(id, requester);
        }
        self.queue.finish_pass();
        Ok(true)
    }

    /// Brings the state machine to `target`. Returns false if that has to wait.
    fn apply(&mut self, target: Index) -> Result<bool, Error> {
        while self.status_cell.applied() < target {
            let next = self.status_cell.applied() + 1;
            match self.read(next, target) {
                Ok(entries) => {
                    for batch in entries.chunks(APPLY_BATCH_COMMANDS) {
                        if self.queue.is_closed() {
                            return Ok(false);
                        }
                        self.apply_batch(batch)?;
                    }
                    self.snapshot_if_due(entries[entries.len() - 1].id);
                }
                Err(_) if self.queue.is_closed() => return Ok(false),
                Err(_) if next < self.reader.first_log_index() => {
                    // The writer's view would keep the old state in memory beside the restored one.
                    if self.snapshot_trigger.busy.load(Ordering::Acquire) {
                        return Ok(false);
                    }
                    if !self.restore_marked_snapshot(target)? {
                        return Ok(false);
                    }
                    self.answer_callers(&[], &[]);
                }
                Err(error) if error.is_shortage() => return Ok(false),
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

    /// Returns false if the snapshot is beyond `target`, or if the restore must be retried.
    fn restore_marked_snapshot(&mut self, target: Index) -> Result<bool, Error> {
        let first = self.reader.first_log_index();
        let mark = self.reader.snapshot_mark().filter(|mark| !leaves_gap(mark.id, first));
        let id = mark.ok_or(Error::NoSnapshot { first })?.id;
        // DURABILITY: the mark is visible before its sync, and the target reaches it only
        // afterwards. A power cut could otherwise leave a state on disk ahead of the log.
        if id.index > target {
            return Ok(false);
        }
        let machine = (&mut self.machine, self.resume);
        let Err(error) = boot::restore(machine, &mut self.configuration, &self.store, id) else {
            self.is_partly_restored = false;
            self.queue.check_on_disk(|| Resume::of(&self.machine).is_past(0));
            self.status_cell.set_applied(id.index);
            return Ok(true);
        };
        if error.is_shortage() && !self.is_partly_restored && !matches!(error, Error::Log(_)) {
            tracing::warn!(%error, "retrying the restore until space, descriptors or memory are free");
        }
        self.is_partly_restored |= !matches!(error, Error::Log(_));
        // The log deletes a snapshot once newer ones are marked.
        if error.is_shortage() || self.reader.snapshot_mark() != mark {
            return Ok(false);
        }
        Err(error)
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

    fn apply_batch(&mut self, entries: &[Entry]) -> Result<(), Error> {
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
        let (commands, replies) = self.resume.apply(&mut self.machine, entries, &commands)?;
        metrics::applied(started.elapsed());
        self.queue.check_on_disk(|| Resume::of(&self.machine).is_past(0));
        // Publish the applied index before replying, so that callers see it in the status.
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            self.status_cell.set_applied(last.index());
            self.node_tracer.note(|| EventKind::Apply { first: first.index(), last: last.index() });
        }
        self.answer_callers(commands, &replies);
        Ok(())
    }

    /// Answers the callers that wait for the applied index or an earlier one. `replies` belong to
    /// `commands`, which were just applied.
    fn answer_callers(&self, commands: &[Command], replies: &[Bytes]) {
        assert!(!self.is_partly_restored, "a partly restored state answers no caller");
        let applied = self.status_cell.applied();
        while let Some(proposal) = self.queue.take_proposal(applied) {
            // A snapshot may have covered the proposal, or another leader's entry may have replaced
            // it. Dropping it fails it with `Unknown`.
            let id = (proposal.index, proposal.term);
            if let Some(at) =
                commands.iter().position(|command| (command.index, command.term) == id)
            {
                proposal.call.answer(Ok(replies[at].clone()));
            }
        }
        // Reads that arrive meanwhile wait, so that they cannot delay other work indefinitely.
        for _ in 0..self.queue.read_count() {
            let Some(call) = self.queue.take_read(applied) else { break };
            call.answer(Ok(()));
        }
    }

    fn snapshot_if_due(&mut self, last: EntryId) {
        let SnapshotTrigger {
            bytes_since_snapshot,
            every_bytes,
            entries_since_snapshot: entries,
            every_entries,
            ..
        } = self.snapshot_trigger;
        let enough_entries = every_entries > 0 && entries >= every_entries;
        // Small entries that arrive one by one take far more space than their payloads.
        let end = last.index + 1;
        let on_disk = self.reader.segment_bytes(end.saturating_sub(entries)..end);
        let since = bytes_since_snapshot.max(on_disk);
        let size = || self.reader.snapshot_mark().map_or(0, |mark| mark.size);
        let factor = u64::from(self.snapshot_trigger.size_factor);
        if since >= every_bytes && since >= size().saturating_mul(factor) || enough_entries {
            if self.snapshot_trigger.take_overdue_warning(Instant::now()) {
                tracing::warn!(
                    "cannot take a snapshot at entry {}: the previous one is still being written, \
                     and the log has grown by {since} bytes since it started. If this lasts, \
                     check the disk and `FrozenSnapshot::write_to`, and restart the node",
                    last.index
                );
            }
            self.start_snapshot(last, Requester::Node);
        } else if !self.resume.is_past(last.index)
            && !self.snapshot_trigger.busy.load(Ordering::Acquire)
        {
            let remedy = self.space_watch.check(since);
            if remedy.stops_retaining {
                self.inbox.report(Report::SpaceIsShort(last.index));
            }
            if remedy.takes_snapshot {
                self.start_snapshot(last, Requester::Node);
            }
        }
    }

    /// Starts a snapshot at `last`, the last applied entry. Does nothing if one is already being
    /// written.
    fn start_snapshot(&mut self, last: EntryId, requester: Requester) {
        // No entry holds the founding members. A joining node therefore knows no members until it
        // has applied a membership change, and its snapshot would be useless to others.
        if self.configuration.membership.is_empty() {
            return;
        }
        if self.resume.is_past(last.index) {
            return;
        }
        let trigger = &mut self.snapshot_trigger;
        if trigger.busy.swap(true, Ordering::AcqRel) {
            return;
        }
        (trigger.bytes_since_snapshot, trigger.entries_since_snapshot) = (0, 0);
        self.space_watch.restart();
        trigger.quiet_since = Instant::now();
        // DURABILITY: a state on disk must not depend on the entries that this snapshot lets the log
        // trim, or the next start would have to restore the snapshot.
        if let Err(error) = self.machine.flush(last) {
            tracing::error!(
                index = last.index,
                %error,
                "cannot take a snapshot: the state machine failed to flush. The log grows until \
                 one succeeds; check the state machine's disk"
            );
            return trigger.busy.store(false, Ordering::Release);
        }
        let (configuration, view) = (self.configuration.clone(), self.machine.snapshot());
        if trigger.jobs.send(SnapshotJob { id: last, configuration, view, requester }).is_err() {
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
        if let Some(report) = job.run(store) {
            inbox.report(report);
        }
        drop(job);
        busy.store(false, Ordering::Release);
    }
}

impl SnapshotJob {
    /// Does the job, and returns the report for the driver unless it has failed.
    pub(crate) fn run(&self, store: &SnapshotStore) -> Option<Report> {
        let started = Instant::now();
        let written = self.write(store);
        metrics::snapshot_saved(started.elapsed());
        // Not fatal: the log stays untrimmed until a later snapshot succeeds.
        let written = written.inspect_err(|error| {
            tracing::error!(
                index = self.id.index,
                %error,
                "failed to write a snapshot; the log grows until one succeeds. If the disk is full, \
                 free space; the node retries by itself"
            );
        });
        let mark = written.ok()?;
        // A quiet node has no new entry at which it could replace its older snapshots, so writing the
        // marked one again does that. A sole voter keeps them, because it has no other copy. The
        // node's own requests keep them too, because a full disk needs their space for the next one.
        if self.requester == Requester::Application
            && self.configuration.membership.voters().iter().count() > 1
            && let Err(error) = store.remove_superseded(mark.id.index)
        {
            tracing::warn!(%error, "failed to delete older snapshots; take a snapshot again");
        }
        space_watch::reserve(store, 0);
        Some(Report::SnapshotTaken(mark))
    }

    /// Writes the snapshot file and returns the mark to record in the log.
    fn write(&self, store: &SnapshotStore) -> std::io::Result<hardlog::SnapshotMark> {
        let meta = self.configuration.encode();
        let mut writer = store.begin(self.id, &meta)?;
        self.view.write_to(&mut writer)?;
        // DURABILITY: the file is synced and renamed before the log records its mark.
        Ok(writer.commit()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_application_has_older_snapshots_deleted() {
        use hardlog::{Log, Options, fs::sim::SimFs};

        use crate::membership::{Member, Membership};
        let options = Options::new().background(false);
        let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        log.append_commands(1, ["a", "b"]).unwrap();
        let membership = Membership::of([1, 2].map(|id| (id, Member::default())));
        let requests = [(1, Requester::Node), (2, Requester::Node), (2, Requester::Node)];
        let counts =
            requests.into_iter().chain([(2, Requester::Application)]).map(|(index, by)| {
                let job = SnapshotJob {
                    id: EntryId::new(index, 1),
                    configuration: Configuration { index: 0, membership: membership.clone() },
                    view: Box::new(b"state".to_vec()),
                    requester: by,
                };
                let Some(Report::SnapshotTaken(mark)) = job.run(&log.snapshots()) else { panic!() };
                log.mark_snapshot(mark).unwrap();
                log.snapshots().list().unwrap().len()
            });
        assert_eq!(counts.collect::<Vec<_>>(), [1, 2, 2, 1]);
    }

    #[test]
    fn a_writer_that_delays_the_next_snapshot_is_reported_once_per_interval() {
        let started = Instant::now();
        let mut trigger = SnapshotTrigger {
            jobs: std::sync::mpsc::channel().0,
            busy: Arc::new(AtomicBool::new(true)),
            every_bytes: 1,
            size_factor: 0,
            bytes_since_snapshot: 0,
            every_entries: 0,
            entries_since_snapshot: 0,
            quiet_since: started,
        };
        let at = |seconds| started + Duration::from_secs(seconds);
        let warned: Vec<_> = (0..35).filter(|now| trigger.take_overdue_warning(at(*now))).collect();
        assert_eq!(warned, [10, 20, 30]);
        trigger.busy.store(false, Ordering::Release);
        assert!(!trigger.take_overdue_warning(at(100)));
    }
}
