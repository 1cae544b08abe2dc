//! The thread that owns the state machine.
//!
//! Above: the driver, which says how far entries may be applied. Below: the log's reader, the
//! machine, and the snapshot store, from which a state is restored.
//!
//! INVARIANT: commands are applied in the order of their indexes, each once, none left out.
//! INVARIANT: a caller is answered after its command is applied, in the order of the log.
//! An entry that is committed and cannot be read is waited for, if the node heals. Else it stops the
//! node: there is no going on past it.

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

/// Bytes of entries that are read and applied at once.
const APPLY_BATCH_BYTES: u64 = 1 << 20;
/// Entries that are applied at once: the replies to all of them are in memory together, and a small
/// command may have a large one.
pub(crate) const APPLY_BATCH_COMMANDS: usize = 16;
/// An entry that is lacking is tried again after so long.
const RETRY: Duration = Duration::from_millis(20);

pub(crate) struct Applier<S> {
    pub(crate) machine: S,
    pub(crate) reader: LogReader,
    pub(crate) store: SnapshotStore,
    pub(crate) status_cell: Arc<StatusCell>,
    pub(crate) inbox: Arc<Inbox>,
    /// Index of the newest snapshot that the driver installed: entries up to there may be gone.
    pub(crate) installed: Arc<AtomicU64>,
    pub(crate) snapshot_trigger: SnapshotTrigger,
    /// The newest configuration up to what is applied.
    pub(crate) configuration: Configuration,
    pub(crate) node_tracer: Voice,
    /// Whether the node fetches what its log lacks.
    pub(crate) repair_enabled: bool,
}

/// A view of the machine that is to become a snapshot.
pub(crate) struct SnapshotJob {
    id: EntryId,
    configuration: Configuration,
    view: Box<dyn FrozenSnapshot>,
}

/// Hands views of the machine to the thread that writes them out.
pub(crate) struct SnapshotTrigger {
    pub(crate) jobs: Sender<SnapshotJob>,
    /// The last one is not written yet.
    pub(crate) busy: Arc<AtomicBool>,
    /// Bytes of entries after which a snapshot is due.
    pub(crate) every_bytes: u64,
    /// Raises `every_bytes` to this multiple of the latest snapshot's size.
    pub(crate) size_factor: u32,
    /// Bytes applied since the last one.
    pub(crate) bytes_since_snapshot: u64,
    /// Entries after which a snapshot is due; 0 for never.
    pub(crate) every_entries: u64,
    /// Entries applied since the last one.
    pub(crate) entries_since_snapshot: u64,
}

impl<S: StateMachine> Applier<S> {
    /// Works until the driver ends, or fails.
    pub(crate) fn run(mut self, jobs: &Receiver<ApplyTask>) {
        let mut due = VecDeque::new();
        loop {
            let Some(job) = due.pop_front().or_else(|| jobs.recv().ok()) else { return };
            if matches!(job, ApplyTask::Restore(_)) {
                self.await_snapshot_writer();
            }
            match self.work(job) {
                Ok(None) => {}
                Ok(Some(rest)) => {
                    due.push_front(rest);
                    match jobs.recv_timeout(RETRY) {
                        Ok(job) => due.push_back(job),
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

    /// A view that is being written keeps the old state in memory, beside the one to be restored.
    fn await_snapshot_writer(&self) {
        let busy = &self.snapshot_trigger.busy;
        // The writer holds the other reference, unless it has panicked.
        while busy.load(Ordering::Acquire) && Arc::strong_count(busy) > 1 {
            std::thread::sleep(RETRY);
        }
    }

    /// Does one job. Returns what is left of it if an entry is lacking: it is to be done before any
    /// other, once the entry is there.
    pub(crate) fn work(&mut self, job: ApplyTask) -> Result<Option<ApplyTask>, Error> {
        match job {
            ApplyTask::Entries { to, waiting } => return self.apply(to, waiting),
            ApplyTask::Reads(calls) => calls.into_iter().for_each(|call| call.answer(Ok(()))),
            ApplyTask::Snapshot => {
                let applied = self.status_cell.applied();
                // Just before the window there may be a snapshot already; then nothing is due.
                if let Ok(id) = self.reader.id_at(applied) {
                    self.start_snapshot(id);
                }
            }
            // It was to pass an entry that was lacking, and that came after all.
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
                // A snapshot that the driver installed meanwhile covers them; its restore follows,
                // and whoever waited is told that the outcome is unknown.
                Err(_) if next <= self.installed.load(Ordering::Acquire) => return Ok(None),
                // Reads that go on failing become a lack, too.
                Err(LogError::Faulty { .. } | LogError::Io { .. }) if self.repair_enabled => {
                    return Ok(Some(ApplyTask::Entries { to, waiting: waiting.collect() }));
                }
                Err(error) => return Err(Error::Log(error)),
            };
            let Some(last) = entries.last().map(|entry| entry.id) else { return Ok(None) };
            for some in entries.chunks(APPLY_BATCH_COMMANDS) {
                self.apply_batch(some, &mut waiting)?;
            }
            next = last.index + 1;
            self.snapshot_if_due(last);
        }
        Ok(None)
    }

    /// At least one entry from `next` on.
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
        let begun = Instant::now();
        let replies = self.machine.apply(&commands);
        metrics::applied(begun.elapsed());
        assert!(
            replies.len() == commands.len(),
            "{} replies to {} commands",
            replies.len(),
            commands.len()
        );
        // Applied before anybody is told, so that whoever is told sees it.
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            self.status_cell.set_applied(last.index());
            self.node_tracer.note(|| What::Apply { first: first.index(), last: last.index() });
        }
        for (command, reply) in commands.iter().zip(replies) {
            if let Some(waiting) = waiting.next_if(|waiting| waiting.index == command.index) {
                // Another leader's entry may have taken the place.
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
        let many = *every_entries > 0 && entries >= every_entries;
        let size = || self.reader.snapshot_mark().map_or(0, |mark| mark.size);
        let factor = u64::from(self.snapshot_trigger.size_factor);
        if since >= every_bytes && *since >= size().saturating_mul(factor) || many {
            self.start_snapshot(last);
        }
    }

    /// Begins a snapshot up to `last`, which is applied, unless one is being written.
    fn start_snapshot(&mut self, last: EntryId) {
        let photographer = &mut self.snapshot_trigger;
        if photographer.busy.swap(true, Ordering::AcqRel) {
            return;
        }
        (photographer.bytes_since_snapshot, photographer.entries_since_snapshot) = (0, 0);
        let (configuration, view) = (self.configuration.clone(), self.machine.snapshot());
        if photographer.jobs.send(SnapshotJob { id: last, configuration, view }).is_err() {
            tracing::warn!("nobody writes snapshots any more");
        }
    }
}

/// The thread that writes views of the machine to disk.
pub(crate) fn write_snapshots(
    views: &Receiver<SnapshotJob>,
    store: &SnapshotStore,
    busy: &AtomicBool,
    inbox: &Inbox,
) {
    while let Ok(picture) = views.recv() {
        let begun = Instant::now();
        let written = write_snapshot(store, &picture);
        metrics::snapshot_saved(begun.elapsed());
        match written {
            Ok(mark) => inbox.report(Report::SnapshotTaken(mark)),
            // The log stays longer than it should; the next one may succeed.
            Err(error) => {
                tracing::error!(index = picture.id.index, %error, "no snapshot was taken")
            }
        }
        drop(picture);
        busy.store(false, Ordering::Release);
    }
}

/// Writes one view.
pub(crate) fn write_snapshot(
    store: &SnapshotStore,
    picture: &SnapshotJob,
) -> std::io::Result<hardlog::SnapshotMark> {
    let meta = picture.configuration.encode();
    let mut writer = store.begin(picture.id, &meta).map_err(std::io::Error::other)?;
    picture.view.write_to(&mut writer)?;
    // DURABILITY: the file is synced and has its name before the log marks it.
    writer.commit().map_err(std::io::Error::other)
}
