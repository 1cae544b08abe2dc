//! The variant with real threads on a real file system.
//!
//! Each group has a writer thread, more threads wait for syncs, and one thread takes backups.
//! Calls are delayed at random, and with some seeds they fail. A session ends by closing or
//! dropping the store while waiters and callbacks are pending. All of them must complete, no thread
//! may modify the directory after the lock is released, and the next open must match each history.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::Duration,
};

use hardlog::{
    Error, Groups, Log, Options, Syncer, Ticket,
    backup::backup,
    fs::{DiskFs, sim::SimFs},
};

use super::{
    Check, Coverage, add_coverage,
    backup::{is_usable, restore_and_read},
    config::Random,
    workload,
};
use crate::{
    history::{History, Key, Recovered},
    intercept::{CallKind, Intercepted},
    mode::{Mode, ModeOptions},
    store::{Store, write_snapshot},
    view::{Op, View, batch_of},
};

const SESSIONS: u64 = 3;
const WRITES_PER_SESSION: u64 = 80;
/// Enough waiters for the log to start its sync thread.
const WAITERS: u64 = 24;
/// The key of the group that is added and removed in a loop.
const CHURN_KEY: u64 = 1000;

/// One history for each group. The writers are independent, so groups have no common order.
type Histories = BTreeMap<Key, Arc<Mutex<History>>>;

/// Delays and fails the calls of one session.
#[derive(Default)]
struct Interference {
    counter: AtomicU64,
    /// One write or sync in this many fails; none if 0.
    failure_rarity: AtomicU64,
    is_stalled: AtomicBool,
    is_unlocked: AtomicBool,
    modified_after_unlock: AtomicBool,
}

impl Interference {
    fn before(&self, kind: CallKind) -> io::Result<()> {
        let mut random = Random::new(self.counter.fetch_add(1, SeqCst));
        match kind {
            CallKind::Read | CallKind::Query => return Ok(()),
            CallKind::Unlock => self.is_unlocked.store(true, SeqCst),
            CallKind::Sync if self.is_stalled.load(SeqCst) => {
                thread::sleep(Duration::from_millis(30));
            }
            _ if random.one_in(20) => thread::sleep(Duration::from_micros(random.below(2000))),
            _ => {}
        }
        if matches!(kind, CallKind::Write | CallKind::Modify) && self.is_unlocked.load(SeqCst) {
            self.modified_after_unlock.store(true, SeqCst);
        }
        let rarity = self.failure_rarity.load(SeqCst);
        let fails = rarity > 0 && kind != CallKind::Modify && random.one_in(rarity);
        if fails { Err(io::Error::other("injected failure")) } else { Ok(()) }
    }
}

pub(super) fn run(seed: u64, mode: Mode, dir: &Path) -> Check<Coverage> {
    let (mut random, mut mode) = (Random::new(seed), ModeOptions::new(mode, 0));
    let keys: Vec<u64> = (0..random.pick(&[0, 2, 5])).collect();
    let as_groups = !keys.is_empty();
    let created = Groups::create(dir, mode.apply(Options::new().segment_size(64 << 10)));
    created.and_then(|groups| groups.add_all(keys.clone())).map_err(|e| e.to_string())?;
    let history =
        |key| (key, Arc::new(Mutex::new(History::new([(key, Arc::new(View::new(1)))].into()))));
    let histories: Histories = keys.into_iter().map(Some).chain([None]).map(history).collect();
    let mut coverage = Coverage::new();
    for session in 0..=SESSIONS {
        let interference = Arc::new(Interference::default());
        interference.counter.store(random.rng.next_u64() >> 1, SeqCst);
        let hook = Arc::clone(&interference);
        let fs = Intercepted::new(DiskFs::new(dir), move |kind| hook.before(kind));
        let options = Options::new()
            .segment_size(random.pick(&[32 << 10, 64 << 10, 256 << 10]))
            .write_window(random.pick(&[16 << 10, 32 << 20]))
            .recent_max(random.pick(&[0, 16 << 20]))
            .reuse_files(random.pick(&[0, 2]))
            .write_through(random.one_in(3))
            .idle_marker(Duration::from_millis(random.pick(&[1, 200])));
        mode.rotate();
        mode.set_compression(session != 1);
        let store = Store::open(Arc::new(fs), mode.apply(options), as_groups);
        let store = store.map_err(|e| format!("the store does not open: {e}"))?;
        mode.confirm(&store.report)?;
        let found = store.read_all()?;
        for (key, history) in &histories {
            let mut history = lock(history);
            *history = History::new(history.check(history.durable(), &only(&found, *key))?);
        }
        if session < SESSIONS {
            let session =
                Session { dir, mode: &mode, histories: &histories, interference: &interference };
            add_coverage(&mut coverage, session.run(store, &mut random)?);
        }
    }
    Ok(coverage)
}

struct Session<'a> {
    dir: &'a Path,
    mode: &'a ModeOptions,
    histories: &'a Histories,
    interference: &'a Interference,
}

impl Session<'_> {
    fn run(&self, mut store: Store, random: &mut Random) -> Check<Coverage> {
        // The previous session may have left this group behind. It has no writer.
        store.logs.remove(&Some(CHURN_KEY));
        self.interference.failure_rarity.store(random.pick(&[0, 0, 150]), SeqCst);
        let (is_done, as_groups) = (&AtomicBool::new(false), store.groups.is_some());
        // Each callback owns a sender and sends one message, so the channel closes after the last.
        let (callbacks, completed) = mpsc::channel();
        let registered = AtomicU64::new(0);
        let backup_count = thread::scope(|scope| {
            let backups = scope.spawn(|| self.back_up_until(is_done, as_groups));
            let churn =
                store.groups.as_ref().map(|groups| scope.spawn(|| self.churn(groups, is_done)));
            let spawn = |(&key, log)| {
                let history = &self.histories[&key];
                let random = random.fork();
                let (callbacks, registered) = (callbacks.clone(), &registered);
                let writer =
                    Writer { session: self, key, log, history, random, callbacks, registered };
                scope.spawn(|| writer.run())
            };
            let writers: Vec<_> = store.logs.iter_mut().map(spawn).collect();
            let results: Vec<Check> = writers.into_iter().map(join).collect();
            is_done.store(true, SeqCst);
            results.into_iter().chain(churn.map(join)).collect::<Check>().and(join(backups))
        })?;
        self.shut_down(store, random)?;
        drop(callbacks);
        let count = completed.iter().count() as u64;
        ensure!(count == registered.load(SeqCst), "a callback was dropped without being called");
        Ok([("backups restored under threads", backup_count), ("callbacks under threads", count)]
            .into())
    }

    /// Closes or drops the store during a slow sync for which many threads wait.
    fn shut_down(&self, mut store: Store, random: &mut Random) -> Check {
        let history = &self.histories[&None];
        self.interference.is_stalled.store(true, SeqCst);
        let syncer = store.default_log().syncer();
        let mut waiters = Vec::new();
        for _ in 0..WAITERS {
            let view = Arc::clone(&lock(history).state()[&None]);
            let ops = vec![workload::entries(random, &view, 1, 10)];
            if let Some(written) = self.write(None, store.log(None), ops)? {
                let (syncer, history) = (syncer.clone(), Arc::clone(history));
                waiters.push(thread::spawn(move || wait(&syncer, &history, written)));
            }
        }
        self.interference.failure_rarity.store(random.pick(&[0, 1, 2]), SeqCst);
        if random.one_in(2) {
            self.accept(store.close())?;
        } else {
            drop(store);
        }
        self.interference.failure_rarity.store(0, SeqCst);
        // A waiter that never returns is reported as a hang.
        ensure!(waiters.into_iter().all(|waiter| waiter.join().is_ok()), "a waiter panicked");
        let is_late = self.interference.modified_after_unlock.load(SeqCst);
        ensure!(!is_late, "a thread modified the directory after the lock was released");
        Ok(())
    }

    /// Returns the value of a call, or None if an injected failure explains its error.
    fn accept<T>(&self, result: Result<T, Error>) -> Check<Option<T>> {
        let may_fail = self.interference.failure_rarity.load(SeqCst) > 0;
        match result {
            Ok(value) => Ok(Some(value)),
            Err(Error::Io { .. }) if may_fail => Ok(None),
            // The failure that poisoned the log may have been injected earlier.
            Err(Error::Poisoned { why }) if why.contains("injected") => Ok(None),
            Err(e) => Err(format!("unexpected error: {e}")),
        }
    }

    /// Writes a batch. Returns its ticket and its position in the history.
    fn write(&self, key: Key, log: &mut Log, ops: Vec<Op>) -> Check<Option<(Ticket, usize)>> {
        let batch = batch_of(&ops);
        // The lock keeps a backup from being checked between the write and its record.
        let mut history = lock(&self.histories[&key]);
        let after = history.after(&[(key, ops)]);
        let ticket = self.accept(log.write(&batch))?;
        match ticket {
            Some(_) => history.push(after),
            None => history.push_unknown(after),
        }
        Ok(ticket.map(|ticket| (ticket, history.current())))
    }

    /// Adds a group, installs a snapshot in it and removes it again, until `is_done`.
    fn churn(&self, groups: &Groups, is_done: &AtomicBool) -> Check {
        while !is_done.load(SeqCst) {
            if groups.list().iter().any(|info| info.key == CHURN_KEY) {
                self.accept(groups.remove(CHURN_KEY))?;
            } else if let Some(mut log) = self.accept(groups.add(CHURN_KEY))? {
                let id = hardlog::EntryId::new(8, 1);
                let Some(mark) = self.accept(write_snapshot(Some(CHURN_KEY), &log, id))? else {
                    continue;
                };
                self.accept(log.write(&batch_of(&workload::install(mark))))?;
                thread::sleep(Duration::from_millis(2));
                log.snapshots()
                    .verify(id)
                    .map_err(|e| format!("a new group lost its snapshot: {e}"))?;
            }
        }
        Ok(())
    }

    /// Takes and checks backups until `is_done`. Returns their number.
    fn back_up_until(&self, is_done: &AtomicBool, as_groups: bool) -> Check<u64> {
        let mut count = 0;
        while count == 0 || !is_done.load(SeqCst) {
            let from: Vec<_> =
                self.histories.values().map(|history| lock(history).durable()).collect();
            let target = SimFs::new(count);
            let made = backup(&DiskFs::new(self.dir), &target, &mut |_| {});
            let made = made.map_err(|e| format!("the backup failed: {e}"))?;
            ensure!(is_usable(&made), "the backup reports damage: {}", made.report);
            let found = restore_and_read(&target, self.mode, as_groups)?;
            for ((key, history), from) in self.histories.iter().zip(from) {
                let compared = lock(history).check(from, &only(&found, *key));
                compared.map_err(|why| format!("the restored backup is wrong: {why}"))?;
            }
            count += 1;
            // Files are deleted only between backups.
            thread::sleep(Duration::from_millis(20));
        }
        Ok(count)
    }
}

/// The thread that writes to one group.
struct Writer<'a> {
    session: &'a Session<'a>,
    key: Key,
    log: &'a mut Log,
    history: &'a Arc<Mutex<History>>,
    random: Random,
    callbacks: mpsc::Sender<()>,
    registered: &'a AtomicU64,
}

impl Writer<'_> {
    fn run(mut self) -> Check {
        for _ in 0..WRITES_PER_SESSION {
            let Some(ops) = self.next_batch()? else { continue };
            let Some(written) = self.session.write(self.key, self.log, ops)? else { continue };
            match self.random.below(12) {
                0..=3 => wait(&self.log.syncer(), self.history, written),
                4..=6 => self.notify(written),
                7 => drop(self.session.accept(self.log.reclaim())?),
                _ => {}
            }
        }
        Ok(())
    }

    fn next_batch(&mut self) -> Check<Option<Vec<Op>>> {
        let (view, random) = (Arc::clone(&lock(self.history).state()[&self.key]), &mut self.random);
        Ok(Some(match random.below(16) {
            0 => vec![workload::vote(random, &view)],
            1 => workload::truncate(random, &view),
            // One group never trims, so that its entries have to be rewritten.
            2 | 3 if self.key != Some(0) => workload::trim(random, &view),
            4 | 5 if self.key != Some(0) => {
                let Some(id) = workload::snapshot_point(random, &view) else { return Ok(None) };
                let mark = self.session.accept(write_snapshot(self.key, self.log, id))?;
                return Ok(mark.map(|mark| workload::mark(random, &view, mark)));
            }
            _ if self.key == Some(0) => vec![workload::entries(random, &view, 1, 20)],
            _ => workload::append(random, &view),
        }))
    }

    fn notify(&mut self, (ticket, position): (Ticket, usize)) {
        if self.random.one_in(10) {
            self.log.syncer().notify(ticket, |_| std::panic::resume_unwind(Box::new(())));
        }
        let (history, completed) = (Arc::clone(self.history), self.callbacks.clone());
        self.registered.fetch_add(1, SeqCst);
        self.log.syncer().notify(ticket, move |result| {
            if result.is_ok() {
                lock(&history).acknowledge(position);
            }
            let _ = completed.send(());
        });
    }
}

fn wait(syncer: &Syncer, history: &Mutex<History>, (ticket, position): (Ticket, usize)) {
    if syncer.wait(ticket).is_ok() {
        lock(history).acknowledge(position);
    }
}

pub(super) fn only(found: &Recovered, key: Key) -> Recovered {
    found.get(&key).map(|view| (key, view.clone())).into_iter().collect()
}

fn lock(history: &Mutex<History>) -> MutexGuard<'_, History> {
    history.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn join<T>(thread: thread::ScopedJoinHandle<'_, Check<T>>) -> Check<T> {
    thread.join().unwrap_or_else(|_| Err("a thread panicked".to_owned()))
}
