//! The snapshot transfer worker: a thread that reads snapshot chunks for followers, and stores the
//! chunks that a leader sends.
//!
//! It uses only the snapshot store, not the network or the log. The driver decides which snapshot
//! to send to whom, and whether to install a received one.
//!
//! A transfer resumes if the same node offers the same file again. Only one snapshot is received
//! at a time, so the driver must not run two downloads at once.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
};

use hardlog::{
    EntryId, Error as LogError, SnapshotMark, SnapshotReader, SnapshotStore,
    snapshot::SnapshotOffer,
};

use crate::{
    boot::configuration_of,
    inbox::Inbox,
    incoming_snapshot::IncomingSnapshot,
    message::{NodeId, SnapshotChunk},
    outgoing_snapshots, space_watch,
    tasks::{Report, TransferTask},
};

/// Sends tasks to the worker without blocking. Dropping it ends the worker.
pub(crate) struct TransferSender {
    tasks: Arc<Mutex<VecDeque<TransferTask>>>,
    wake: SyncSender<()>,
}

/// The worker's side of a [`TransferSender`].
pub(crate) struct TransferReceiver {
    tasks: Arc<Mutex<VecDeque<TransferTask>>>,
    woken: Receiver<()>,
}

impl TransferSender {
    pub(crate) fn new() -> (Self, TransferReceiver) {
        let tasks = Arc::default();
        let (wake, woken) = sync_channel(1);
        (Self { tasks: Arc::clone(&tasks), wake }, TransferReceiver { tasks, woken })
    }

    pub(crate) fn send(&self, task: TransferTask) {
        task.enqueue(&mut self.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        // A worker that has exited has reported an error, which will stop the node.
        let _already_woken_or_exited = self.wake.try_send(());
    }
}

impl TransferReceiver {
    /// Waits for the next task. Returns `None` once the sender is dropped and no task is left.
    fn recv(&self) -> Option<TransferTask> {
        loop {
            let task = self.tasks.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
            if task.is_some() {
                return task;
            }
            self.woken.recv().ok()?;
        }
    }
}

pub(crate) struct SnapshotTransferWorker {
    store: SnapshotStore,
    inbox: Arc<Inbox>,
    /// The maximum length of a chunk.
    chunk_bytes: u64,
    sending: BTreeMap<NodeId, SnapshotReader>,
    receiving: IncomingSnapshot,
    /// The last snapshot that was received completely, in case its sender offers it again.
    complete: Option<(SnapshotOffer, SnapshotMark)>,
}

impl SnapshotTransferWorker {
    pub(crate) fn new(store: SnapshotStore, inbox: Arc<Inbox>, chunk_bytes: u64) -> Self {
        Self {
            store,
            inbox,
            chunk_bytes,
            sending: BTreeMap::new(),
            receiving: IncomingSnapshot::default(),
            complete: None,
        }
    }

    /// Runs tasks until the driver drops its sender.
    pub(crate) fn run(mut self, jobs: &TransferReceiver) {
        while let Some(job) = jobs.recv() {
            self.work(job);
        }
    }

    /// Runs one task.
    pub(crate) fn work(&mut self, job: TransferTask) {
        match job {
            TransferTask::Offer { to, id } => self.offer(to, id),
            TransferTask::SendChunk { to, id, offset } => self.read_chunk(to, id, offset),
            TransferTask::Close { to } => drop(self.sending.remove(&to)),
            TransferTask::Received { from, chunk } => self.received(from, &chunk),
            TransferTask::Abandon => self.receiving.abandon(),
        }
    }

    // ---- sending

    fn offer(&mut self, to: NodeId, id: EntryId) {
        let known = self.sending.get(&to).is_some_and(|snapshot| snapshot.id() == id);
        if !known {
            match self.store.open(id) {
                Ok(snapshot) => self.sending.insert(to, snapshot),
                Err(error) => return self.unreadable(to, &error),
            };
        }
        self.send_chunk(to, 0, 0);
    }

    fn read_chunk(&mut self, to: NodeId, id: EntryId, offset: u64) {
        // A follower that has every chunk acknowledges after installing.
        if self.sending.get(&to).is_some_and(|open| open.id() == id && offset < open.len()) {
            self.send_chunk(to, offset, self.chunk_bytes);
        }
    }

    fn send_chunk(&mut self, to: NodeId, offset: u64, len_max: u64) {
        let Some(snapshot) = self.sending.get_mut(&to) else { return };
        match outgoing_snapshots::read_chunk(snapshot, offset, len_max) {
            Ok(chunk) => self.inbox.report(Report::ChunkRead { to, chunk }),
            Err(error) => self.unreadable(to, &error),
        }
    }

    fn unreadable(&mut self, to: NodeId, error: &LogError) {
        tracing::error!(to, %error, "cannot read the snapshot to send to a follower");
        self.sending.remove(&to);
        self.inbox.report(Report::SnapshotUnreadable { to });
    }

    // ---- receiving

    fn received(&mut self, from: NodeId, chunk: &SnapshotChunk) {
        // Check this before storing anything: a snapshot without a configuration is unusable.
        let configuration = match configuration_of(&chunk.meta(), chunk.offer.id.index) {
            Ok(configuration) => configuration,
            Err(error) => return tracing::error!(from, %error, "rejected a received snapshot"),
        };
        if let Some((offer, mark)) = &self.complete
            && *offer == chunk.offer
        {
            self.inbox.report(Report::SnapshotReceived { from, mark: *mark, configuration });
            return;
        }
        match self.store_chunk(from, chunk) {
            Ok(Some(mark)) => {
                self.inbox.report(Report::SnapshotReceived { from, mark, configuration })
            }
            Ok(None) => {
                let offset = self.receiving.offset();
                let id = chunk.offer.id;
                self.inbox.report(Report::ChunkStored { from, id, offset });
            }
            Err(error) => {
                // The leader will offer the snapshot again, which restarts the transfer.
                tracing::error!(from, %error, "cannot store a received snapshot");
                if matches!(error, LogError::Full { .. }) {
                    self.inbox.report(Report::NoSpaceForSnapshot);
                }
            }
        }
    }

    /// Stores a chunk. Returns the snapshot's mark once it is complete.
    fn store_chunk(
        &mut self,
        from: NodeId,
        chunk: &SnapshotChunk,
    ) -> Result<Option<SnapshotMark>, LogError> {
        let begin = |offer| self.store.receive(offer);
        let Some(receiver) = self.receiving.store(from, chunk, begin)? else { return Ok(None) };
        // DURABILITY: the file is synced and renamed before the log records its mark.
        let mark = receiver.commit()?;
        // The entries after it can arrive faster than the apply thread restores it.
        space_watch::reserve(&self.store, 0);
        self.complete = Some((chunk.offer.clone(), mark));
        Ok(Some(mark))
    }
}

#[cfg(test)]
mod replacement_tests;

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_blocked_worker_is_left_only_the_newest_task_of_each_kind_and_peer() {
        let (sender, receiver) = TransferSender::new();
        for index in 1..=100 {
            for to in [2, 3] {
                sender.send(TransferTask::Close { to });
                sender.send(TransferTask::Offer { to, id: EntryId::new(index, 1) });
            }
        }
        drop(sender);
        let describe = |task| match task {
            TransferTask::Offer { to, id } => format!("offer {to} {}", id.index),
            TransferTask::Close { to } => format!("close {to}"),
            _ => unreachable!("no such task was sent"),
        };
        let tasks: Vec<_> = std::iter::from_fn(|| receiver.recv()).map(describe).collect();
        assert_eq!(tasks, ["close 2", "offer 2 100", "close 3", "offer 3 100"]);
    }

    #[test]
    fn a_repeated_offer_does_not_replace_a_received_chunk() {
        let id = EntryId::new(5, 1);
        let offer = hardlog::snapshot::SnapshotOffer { id, meta: Bytes::new(), len: 9, crc: None };
        let mut queue = VecDeque::new();
        for data in ["chunk", "", ""] {
            let chunk = SnapshotChunk { offer: offer.clone(), offset: 0, data: data.into() };
            TransferTask::Received { from: 1, chunk }.enqueue(&mut queue);
        }
        assert_eq!(queue.len(), 2);
        assert!(matches!(&queue[0], TransferTask::Received { chunk, .. } if chunk.data == "chunk"));
    }
}
