//! The baseline for group commit: a minimal write queue in front of a raw file. A leader thread
//! writes all queued payloads with one `pwrite` and one `fdatasync`, then wakes all followers.
//!
//! It shares no code with the log, so a bottleneck in the log cannot slow down the baseline too.

use std::{
    io,
    sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError},
};

use hardlog::internal::lock_unpoisoned as lock;

use crate::raw::RawFile;

/// A preallocated file and the payloads queued for it.
#[derive(Debug)]
pub struct Queue {
    waiting: Mutex<Waiting>,
    file: Mutex<RawFile>,
    /// Signalled when a leader finishes its write.
    free: Condvar,
}

#[derive(Debug, Default)]
struct Waiting {
    /// The concatenated payloads of the next write group.
    bytes: Vec<u8>,
    next: Arc<Write>,
    is_writing: bool,
}

/// The result of a write group. It is set once the write is durable or has failed.
type Write = OnceLock<Result<(), io::ErrorKind>>;

impl Queue {
    /// Creates a queue that writes to `file`.
    #[must_use]
    pub fn new(file: RawFile) -> Self {
        Self { waiting: Mutex::default(), file: Mutex::new(file), free: Condvar::new() }
    }

    /// Queues `payload` and returns once it is durable.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn commit(&self, payload: &[u8]) -> io::Result<()> {
        let mut waiting = lock(&self.waiting);
        let is_first = waiting.bytes.is_empty();
        waiting.bytes.extend_from_slice(payload);
        let ours = Arc::clone(&waiting.next);
        let is_open = |waiting: &Waiting| Arc::ptr_eq(&ours, &waiting.next);
        // The first thread of each write group waits for the previous group to finish. A thread
        // that arrives just as the file becomes free leads the group instead, so that the disk does
        // not sit idle until the sleeping thread is scheduled.
        while is_first && waiting.is_writing && is_open(&waiting) {
            waiting = self.free.wait(waiting).unwrap_or_else(PoisonError::into_inner);
        }
        if !waiting.is_writing && is_open(&waiting) {
            self.write(waiting);
        } else {
            drop(waiting);
        }
        Ok((*ours.wait())?)
    }

    /// Locks the file, for a single writer that needs no queue.
    pub fn file(&self) -> MutexGuard<'_, RawFile> {
        lock(&self.file)
    }

    /// Writes and syncs all queued payloads as the leader of their group.
    fn write(&self, mut waiting: MutexGuard<'_, Waiting>) {
        waiting.is_writing = true;
        let (bytes, write) =
            (std::mem::take(&mut waiting.bytes), std::mem::take(&mut waiting.next));
        drop(waiting);
        let written = self.file().commit(&bytes);
        lock(&self.waiting).is_writing = false;
        // Wake all waiters: `notify_one` could pick a thread whose group already has a leader, and
        // that thread would not start the next write.
        self.free.notify_all();
        write.set(written.map_err(|e| e.kind())).expect("each write group has one leader");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_payload_of_every_thread_is_written_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raw");
        let queue = Queue::new(RawFile::create(&path, 1).unwrap());
        std::thread::scope(|scope| {
            for thread in 0..8u32 {
                let queue = &queue;
                scope.spawn(move || {
                    for trial in 1..=50 {
                        queue.commit(&(thread * 50 + trial).to_le_bytes()).unwrap();
                    }
                });
            }
        });
        let bytes = std::fs::read(&path).unwrap();
        let words = bytes.chunks(4).map(|word| u32::from_le_bytes(word.try_into().unwrap()));
        let mut found: Vec<u32> = words.take_while(|word| *word > 0).collect();
        found.sort_unstable();
        assert_eq!(found, (1..=400).collect::<Vec<_>>());
    }
}
