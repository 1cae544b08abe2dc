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

struct Tape {
    rounds: WriteQueue<u64, usize>,
    items: Mutex<Vec<u64>>,
}

impl Tape {
    fn new(max: u64) -> Arc<Self> {
        Arc::new(Self { rounds: WriteQueue::new(max), items: Mutex::new(Vec::new()) })
    }

    /// Adds `item` and checks that Ok means written. The leader calls `write`.
    fn commit(&self, item: u64, write: impl FnOnce(Vec<u64>) -> Result<usize>) -> Result<usize> {
        let (round, place) = self.rounds.join((item, 1), write);
        match round.outcome() {
            Ok(first) => {
                assert_eq!(self.items.lock().unwrap()[first + place], item, "somebody else's");
                Ok(first + place)
            }
            Err(Error::Full) => Err(Error::Full),
            Err(Error::Poisoned { why }) => Err(Error::Poisoned { why: why.clone() }),
        }
    }

    /// Writes a group, and panics if another write is running.
    fn write(&self, round: &[u64]) -> usize {
        let mut items = self.items.try_lock().expect("one round at a time");
        thread::yield_now();
        let first = items.len();
        items.extend(round);
        first
    }

    fn commit_well(&self, item: u64) {
        let place = self.commit(item, |round| Ok(self.write(&round)));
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
fn each_item_is_written_once_and_its_thread_told_where() {
    for (threads, preemptions) in [(2, None), (3, Some(2))] {
        explore(preemptions, move || {
            let tape = Tape::new(9);
            let all = Arc::clone(&tape);
            each(threads, move |item| all.commit_well(item));
            let mut items = tape.items.lock().unwrap().clone();
            items.sort_unstable();
            assert_eq!(items, (0..threads).collect::<Vec<_>>());
        });
    }
}

#[test]
fn who_finds_a_round_full_joins_a_later_one() {
    explore(Some(2), || {
        let tape = Tape::new(1);
        each(3, move |item| tape.commit_well(item));
    });
}

#[test]
fn an_error_is_told_to_all_in_the_round_and_to_no_other() {
    explore(Some(2), || {
        let tape = Tape::new(9);
        let failed = Arc::new(Mutex::new(None));
        let (all, first) = (Arc::clone(&tape), Arc::clone(&failed));
        let results = each(3, move |item| {
            let write = |round: Vec<u64>| {
                let mut first = first.lock().unwrap();
                if first.is_some() {
                    return Ok(all.write(&round));
                }
                *first = Some(round.len());
                Err(Error::Full)
            };
            all.commit(item, write)
        });
        let told = results.iter().filter(|result| result.is_err()).count();
        assert_eq!(Some(told), *failed.lock().unwrap());
    });
}

#[test]
fn a_leader_that_panics_leaves_nobody_waiting() {
    explore(Some(2), || {
        let tape = Tape::new(9);
        let fallen = Arc::new(Mutex::new(None));
        let (all, first) = (Arc::clone(&tape), Arc::clone(&fallen));
        let results = each(3, move |item| {
            let write = |round: Vec<u64>| {
                let falls = first.lock().unwrap().replace(round.len()).is_none();
                // Avoid printing a panic message for every interleaving.
                if falls { resume_unwind(Box::new(round.len())) } else { Ok(all.write(&round)) }
            };
            catch_unwind(AssertUnwindSafe(|| all.commit(item, write)))
        });
        let lost = results.iter().filter_map(|result| result.as_ref().err()).collect::<Vec<_>>();
        let [lost] = lost[..] else { panic!("{} panics", lost.len()) };
        let others = results.iter().flatten().filter(|result| result.is_err()).count();
        assert_eq!(lost.downcast_ref(), Some(&(others + 1)), "all of its round, and no other");
    });
}
