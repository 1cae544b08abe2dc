//! Model checks of entries that the leader writes. `ModelLog` records them in order.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

use loom::{
    sync::{Mutex, atomic::Ordering},
    thread,
};

use crate::{
    error::{Error, Result},
    explore,
    stream::watermark::{EntryWriter, WrittenEntries},
    watermark::{AfterGoodSyncs, Disk},
};

struct ModelLog {
    disk: loom::sync::Arc<Disk>,
    /// The most entries in a batch.
    batch_max: u64,
    /// Each entry and the sequence number of its batch.
    entries: Mutex<Vec<(u64, u64)>>,
    /// Runs before the first write.
    first_write: fn() -> Result<()>,
    first_write_len: OnceLock<usize>,
    is_writing: AtomicBool,
}

impl ModelLog {
    fn new(disk: loom::sync::Arc<Disk>, batch_max: u64) -> Self {
        let (entries, first_write_len) = (Mutex::default(), OnceLock::new());
        let is_writing = AtomicBool::new(false);
        Self { disk, batch_max, entries, first_write: || Ok(()), first_write_len, is_writing }
    }

    /// Commits `entry`, and checks that Ok means written at that index and durable.
    fn commit(self: &Arc<Self>, entry: u64) -> Result<(), Arc<Error>> {
        let index = self.disk.watermark.commit(self, entry, &|| self.disk.sync())?;
        let (found, seq) = self.entries.lock().unwrap()[usize::try_from(index).unwrap()];
        assert_eq!(found, entry, "wrong index");
        assert!(self.disk.durable.load(Ordering::Acquire) >= seq, "not on the device");
        Ok(())
    }
}

impl EntryWriter for ModelLog {
    fn len_of(&self, _entry: &u64) -> u64 {
        1
    }

    fn len_max(&self) -> u64 {
        self.batch_max
    }

    fn write(&self, group: Vec<u64>) -> Result<WrittenEntries> {
        assert!((1..=self.batch_max).contains(&(group.len() as u64)), "{group:?}");
        if self.first_write_len.set(group.len()).is_ok() {
            (self.first_write)()?;
        }
        assert!(!self.is_writing.swap(true, Ordering::Relaxed), "one write at a time");
        let seq = self.disk.write();
        let mut entries = self.entries.lock().unwrap();
        let first_index = entries.len() as u64;
        entries.extend(group.into_iter().map(|entry| (entry, seq)));
        self.is_writing.store(false, Ordering::Relaxed);
        Ok(WrittenEntries { seq, first_index })
    }
}

/// Runs `work` concurrently for each number below `n`, the last one on this thread.
fn each<T: 'static>(log: &Arc<ModelLog>, n: u64, work: fn(&Arc<ModelLog>, u64) -> T) -> Vec<T> {
    let spawn = |at| {
        let log = Arc::clone(log);
        thread::spawn(move || work(&log, at))
    };
    let threads: Vec<_> = (0..n - 1).map(spawn).collect();
    let last = work(log, n - 1);
    let others = threads.into_iter().map(|thread| thread.join().unwrap());
    others.chain(std::iter::once(last)).collect()
}

#[test]
fn each_entry_is_written_once_and_its_index_is_returned() {
    for (threads, preemptions) in [(2, None), (3, Some(2))] {
        explore(preemptions, move || {
            let log = Arc::new(ModelLog::new(Disk::good(), 9));
            each(&log, threads, |log, entry| log.commit(entry).unwrap());
            let mut entries: Vec<_> = log.entries.lock().unwrap().iter().map(|e| e.0).collect();
            entries.sort_unstable();
            assert_eq!(entries, (0..threads).collect::<Vec<_>>());
        });
    }
}

#[test]
fn an_entry_that_does_not_fit_starts_another_write_group() {
    explore(Some(2), || {
        let log = Arc::new(ModelLog::new(Disk::good(), 1));
        each(&log, 3, |log, entry| log.commit(entry).unwrap());
    });
}

#[test]
fn entries_and_ticket_waiters_lead_for_each_other() {
    explore(Some(2), || {
        let log = Arc::new(ModelLog::new(Disk::good(), 9));
        each(&log, 3, |log, entry| match entry {
            0 => log.disk.write_and_wait().unwrap(),
            _ => log.commit(entry).unwrap(),
        });
    });
}

#[test]
fn a_write_error_reaches_exactly_the_members_of_its_write_group() {
    explore(Some(2), || {
        let first_write = || Err(Error::Full);
        let log = Arc::new(ModelLog { first_write, ..ModelLog::new(Disk::good(), 9) });
        let errors = each(&log, 3, ModelLog::commit).into_iter().filter(Result::is_err).count();
        assert_eq!(Some(&errors), log.first_write_len.get());
    });
}

#[test]
fn a_failed_sync_reaches_every_entry_that_is_not_durable() {
    explore(Some(2), || {
        let log = Arc::new(ModelLog::new(Disk::new(1, AfterGoodSyncs::Fail), 9));
        let committed = each(&log, 3, ModelLog::commit).into_iter().flatten().count();
        assert_eq!(Some(&committed), log.first_write_len.get());
    });
}

#[test]
fn a_leader_that_panics_leaves_no_thread_blocked() {
    explore(Some(2), || {
        // `resume_unwind` avoids printing a panic message for every interleaving.
        let first_write = || resume_unwind(Box::new(()));
        let log = Arc::new(ModelLog { first_write, ..ModelLog::new(Disk::good(), 9) });
        let results =
            each(&log, 3, |log, entry| catch_unwind(AssertUnwindSafe(|| log.commit(entry))));
        assert_eq!(results.iter().filter(|result| result.is_err()).count(), 1, "one panic");
        let failed = results.iter().flatten().filter(|result| result.is_err()).count();
        assert_eq!(Some(&(failed + 1)), log.first_write_len.get(), "only its own group fails");
    });
}
