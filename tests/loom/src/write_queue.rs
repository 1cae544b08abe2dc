//! Model checks of the write queue. `ModelLog` records the written items in order.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use loom::{
    sync::{Arc, Mutex},
    thread,
};

use crate::{
    error::{Error, Result},
    explore,
    stream::write_queue::WriteQueue,
};

struct ModelLog {
    queue: WriteQueue<u64, usize>,
    items: Mutex<Vec<u64>>,
}

impl ModelLog {
    fn new(max: u64) -> Arc<Self> {
        Arc::new(Self { queue: WriteQueue::new(max), items: Mutex::new(Vec::new()) })
    }

    /// Adds `item` and checks that Ok means written. The leader calls `write`.
    fn commit(&self, item: u64, write: impl FnOnce(Vec<u64>) -> Result<usize>) -> Result<usize> {
        let (group, place) = self.queue.join((item, 1), write);
        match group.outcome() {
            Ok(first) => {
                assert_eq!(self.items.lock().unwrap()[first + place], item, "wrong position");
                Ok(first + place)
            }
            Err(Error::Full) => Err(Error::Full),
            Err(Error::Poisoned { why }) => Err(Error::Poisoned { why: why.clone() }),
        }
    }

    /// Writes a group, and panics if another write is running.
    fn write(&self, group: &[u64]) -> usize {
        let mut items = self.items.try_lock().expect("one write at a time");
        thread::yield_now();
        let first = items.len();
        items.extend(group);
        first
    }

    fn commit_ok(&self, item: u64) {
        let place = self.commit(item, |group| Ok(self.write(&group)));
        assert!(place.is_ok(), "{place:?}");
    }
}

/// Runs `work` concurrently for each number below `n`, the last one on this thread.
fn each<T: 'static>(n: u64, work: impl Fn(u64) -> T + Clone + 'static) -> Vec<T> {
    let spawn = |at| {
        let work = work.clone();
        thread::spawn(move || work(at))
    };
    let threads: Vec<_> = (0..n - 1).map(spawn).collect();
    let last = work(n - 1);
    let others = threads.into_iter().map(|thread| thread.join().unwrap());
    others.chain(std::iter::once(last)).collect()
}

#[test]
fn each_item_is_written_once_and_its_position_is_returned() {
    for (threads, preemptions) in [(2, None), (3, Some(2))] {
        explore(preemptions, move || {
            let log = ModelLog::new(9);
            let all = Arc::clone(&log);
            each(threads, move |item| all.commit_ok(item));
            let mut items = log.items.lock().unwrap().clone();
            items.sort_unstable();
            assert_eq!(items, (0..threads).collect::<Vec<_>>());
        });
    }
}

#[test]
fn a_thread_that_finds_a_group_full_joins_a_later_one() {
    explore(Some(2), || {
        let log = ModelLog::new(1);
        each(3, move |item| log.commit_ok(item));
    });
}

#[test]
fn an_error_reaches_exactly_the_members_of_its_group() {
    explore(Some(2), || {
        let log = ModelLog::new(9);
        let failed = Arc::new(Mutex::new(None));
        let (all, first) = (Arc::clone(&log), Arc::clone(&failed));
        let results = each(3, move |item| {
            let write = |group: Vec<u64>| {
                let mut first = first.lock().unwrap();
                if first.is_some() {
                    return Ok(all.write(&group));
                }
                *first = Some(group.len());
                Err(Error::Full)
            };
            all.commit(item, write)
        });
        let errors = results.iter().filter(|result| result.is_err()).count();
        assert_eq!(Some(errors), *failed.lock().unwrap());
    });
}

#[test]
fn a_leader_that_panics_leaves_no_thread_blocked() {
    explore(Some(2), || {
        let log = ModelLog::new(9);
        let panicked = Arc::new(Mutex::new(None));
        let (all, first) = (Arc::clone(&log), Arc::clone(&panicked));
        let results = each(3, move |item| {
            let write = |group: Vec<u64>| {
                let panics = first.lock().unwrap().replace(group.len()).is_none();
                // Avoid printing a panic message for every interleaving.
                if panics { resume_unwind(Box::new(group.len())) } else { Ok(all.write(&group)) }
            };
            catch_unwind(AssertUnwindSafe(|| all.commit(item, write)))
        });
        let lost = results.iter().filter_map(|result| result.as_ref().err()).collect::<Vec<_>>();
        let [lost] = lost[..] else { panic!("{} panics", lost.len()) };
        let others = results.iter().flatten().filter(|result| result.is_err()).count();
        assert_eq!(lost.downcast_ref(), Some(&(others + 1)), "exactly its own group fails");
    });
}
