//! The variant on a real file system that repeatedly fills up and loses power.
//!
//! Each log has a writer thread, and the engine runs its own threads. In a session, another file
//! takes all free space and returns it again, after which writes and reclamation must resume. The
//! session ends with a close, a drop or a power cut, on a disk that may be full. The next open must
//! show every acknowledged write, and `verify` must find no damage. Backups run while the threads
//! write, and must hold every write that was acknowledged before. With an odd seed, every other
//! session compresses.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use hardlog::{
    Error, Groups, Log, Options,
    backup::backup,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{self, Outcome, VerifyOptions},
    internal::layout::segment_name,
};

use super::{
    Check, Coverage,
    backup::{is_usable, restore_and_read},
    config::Random,
    threads::{join, only},
    workload,
};
use crate::{
    history::{History, Key},
    mode::{Mode, ModeOptions},
    store::{Store, write_snapshot},
    view::{Op, View, batch_of},
};

/// The start of every failure that shows a loss of data.
pub const DATA_LOST: &str = "data was lost";

const SESSIONS: u64 = 6;
const WRITES_PER_PHASE: u64 = 60;
/// The group that trims only as many entries as it appends, so that they have to be rewritten.
const LAGGING: Key = Some(0);
const LAGGING_ENTRIES: u64 = 50;
/// A log that has not resumed after this time is reported as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(120);

/// A mounted file system with an empty directory for the store.
pub trait Volume {
    /// A new backend for that directory.
    fn fs(&self) -> Arc<dyn Fs>;
    /// Gives all free space to another file.
    fn fill(&mut self) -> Check;
    /// Deletes that file, if it exists.
    fn free(&mut self) -> Check;
    /// Blocks the drive's flushes until the power is cut.
    fn stall(&mut self) -> Check;
    /// Cuts the power. Calls still succeed until the reboot, but nothing more becomes durable.
    fn cut_power(&mut self) -> Check;
    /// Mounts what the power cut has left. `seed` selects the cached writes that survive.
    fn reboot(&mut self, seed: u64) -> Check;
}

/// Creates a store on `volume` and runs the sessions of one seed.
///
/// # Errors
/// The first violated guarantee.
pub fn run(seed: u64, volume: &mut dyn Volume) -> Check<Coverage> {
    let mode = if seed.is_multiple_of(2) { Mode::Plain } else { Mode::Compressed };
    let mut random = Random::new(seed);
    let keys: Vec<u64> = (0..random.pick(&[0, 2, 5])).collect();
    let options = Options::new().segment_size(random.pick(&[64 << 10, 256 << 10, 1 << 20]));
    let created = Groups::create_on(volume.fs(), options.clone());
    created.and_then(|groups| groups.add_all(keys.clone())).map_err(|e| e.to_string())?;
    let history = |key| (key, History::new([(key, Arc::new(View::new(1)))].into()));
    let histories = keys.into_iter().map(Some).chain([None]).map(history).collect();
    let mut test =
        Test { volume, options, histories, random, is_filled: false, coverage: Coverage::new() };
    for session in 0..SESSIONS {
        test.options = test.options.compression(mode.compresses() && session.is_multiple_of(2));
        test.run_session()?;
    }
    test.open()?;
    Ok(test.coverage)
}

struct Test<'a> {
    volume: &'a mut dyn Volume,
    options: Options,
    histories: BTreeMap<Key, History>,
    random: Random,
    /// Another file has taken the free space, possibly in the previous session.
    is_filled: bool,
    coverage: Coverage,
}

impl Test<'_> {
    fn open(&mut self) -> Check<Store> {
        let fs = self.volume.fs();
        let report = inspect::verify(&*fs, VerifyOptions::new(), &mut |_| {});
        let report = report.map_err(|e| format!("{DATA_LOST}: {e}"))?;
        ensure!(report.outcome().code() <= Outcome::Heals.code(), "{DATA_LOST}: {report}");
        let store = Store::open(fs, self.options.clone(), self.histories.len() > 1);
        let store = store.map_err(|e| format!("the store does not open: {e}"))?;
        ensure!(!store.report.vote_maybe_lost(), "{DATA_LOST}: {}", store.report);
        let lost = |why| format!("{DATA_LOST}: {why}");
        let found = store.read_all().map_err(lost)?;
        for (key, history) in &mut self.histories {
            let state = history.check(history.durable(), &only(&found, *key));
            *history = History::new(state.map_err(lost)?);
        }
        Ok(store)
    }

    fn run_session(&mut self) -> Check {
        let mut store = self.open()?;
        for _ in 0..self.random.below(3) {
            self.write_during_backup(&mut store)?;
            self.fill()?;
            self.write_during_backup(&mut store)?;
            self.check_resumption(&mut store)?;
        }
        self.check_resumption(&mut store)?;
        if self.random.one_in(3) {
            self.fill()?;
        }
        let cuts_power = !self.random.one_in(4);
        self.write(&mut store, cuts_power)?;
        if cuts_power {
            drop(store);
            self.count("power cuts", 1);
            self.volume.reboot(self.random.rng.next_u64())?;
        } else if self.random.one_in(2) {
            unless_full(store.close())?;
        }
        Ok(())
    }

    fn fill(&mut self) -> Check {
        self.count("full disks", 1);
        self.is_filled = true;
        self.volume.fill()
    }

    fn count(&mut self, event: &'static str, count: u64) {
        *self.coverage.entry(event).or_default() += count;
    }

    fn write_during_backup(&mut self, store: &mut Store) -> Check {
        let from: Vec<_> = self.histories.values().map(History::durable).collect();
        let source = self.volume.fs();
        let target = SimFs::new(0);
        let made = thread::scope(|scope| {
            let thread = scope.spawn(|| Ok(backup(&*source, &target, &mut |_| {})));
            self.write(store, false).and(join(thread))
        })?;
        let made = match made {
            Ok(made) => made,
            // The writer ignores the pin on a full disk.
            Err(e) if self.is_filled && e.to_string().contains("gave up") => return Ok(()),
            Err(e) => return Err(format!("the backup failed: {e}")),
        };
        ensure!(is_usable(&made), "the backup reports damage: {}", made.report);
        let mode = ModeOptions::new(Mode::Plain, 0);
        let found = restore_and_read(&target, &mode, store.groups.is_some())?;
        for ((key, history), from) in self.histories.iter().zip(from) {
            let compared = history.check(from, &only(&found, *key));
            compared.map_err(|why| format!("the restored backup is wrong: {why}"))?;
        }
        self.count("concurrent backups complete", 1);
        self.count("concurrent backups complete on a full disk", u64::from(self.is_filled));
        Ok(())
    }

    /// Writes to all logs concurrently, and cuts the power meanwhile if `cuts_power`.
    fn write(&mut self, store: &mut Store, cuts_power: bool) -> Check {
        let is_off = &AtomicBool::new(false);
        let refused = thread::scope(|scope| {
            let mut threads = Vec::new();
            for ((&key, log), history) in store.logs.iter_mut().zip(self.histories.values_mut()) {
                let random = self.random.fork();
                let writer = Writer { key, log, history, random, is_off };
                let count = if cuts_power { 10 * WRITES_PER_PHASE } else { WRITES_PER_PHASE };
                threads.push(scope.spawn(move || writer.run(count)));
            }
            if cuts_power {
                thread::sleep(Duration::from_micros(self.random.below(100_000)));
                self.volume.stall()?;
                // The writers record what the last flush has acknowledged, and fill the cache.
                thread::sleep(Duration::from_millis(20));
                is_off.store(true, SeqCst);
                self.volume.cut_power()?;
            }
            threads.into_iter().map(join).sum::<Check<u64>>()
        })?;
        self.count("writes refused on a full disk", refused);
        Ok(())
    }

    /// Frees the disk, and then appends and trims until the active segment has been deleted.
    fn check_resumption(&mut self, store: &mut Store) -> Check {
        self.volume.free()?;
        self.is_filled = false;
        let name = segment_name(store.default_log().incarnation());
        let fs = self.volume.fs();
        let is_off = &AtomicBool::new(false);
        let started = Instant::now();
        loop {
            let mut is_writable = true;
            for ((&key, log), history) in store.logs.iter_mut().zip(self.histories.values_mut()) {
                let random = self.random.fork();
                is_writable &= Writer { key, log, history, random, is_off }.compact()?;
            }
            let files = fs.list(Dir::Root).map_err(|e| e.to_string())?;
            if is_writable && files.iter().all(|file| file.name != name) {
                return Ok(());
            }
            let stuck = if is_writable { "reclamation does" } else { "writes do" };
            ensure!(started.elapsed() < STUCK_AFTER, "{stuck} not resume on a disk with room");
            thread::sleep(Duration::from_millis(if is_writable { 1 } else { 20 }));
        }
    }
}

/// Writes to one log.
struct Writer<'a> {
    key: Key,
    log: &'a mut Log,
    history: &'a mut History,
    random: Random,
    is_off: &'a AtomicBool,
}

impl Writer<'_> {
    /// Writes `count` random batches, or fewer if the power is cut. Returns how many were refused.
    fn run(mut self, count: u64) -> Check<u64> {
        let is_off = self.is_off;
        let mut refused = 0;
        for _ in (0..count).take_while(|_| !is_off.load(SeqCst)) {
            let view = self.view();
            let random = &mut self.random;
            let syncs = random.one_in(3);
            let ops = match random.below(16) {
                0 | 1 => vec![workload::vote(random, &view)],
                2 => workload::truncate(random, &view),
                _ if self.key == LAGGING => self.slide(),
                3 => self.snapshot()?,
                4..=7 => vec![workload::entries(random, &view, 1, 20_000)],
                _ => workload::append(random, &view),
            };
            refused += u64::from(!self.write(ops, syncs)?);
        }
        Ok(refused)
    }

    /// Appends and trims. Returns false if the disk is full.
    fn compact(mut self) -> Check<bool> {
        if self.key == LAGGING {
            let ops = self.slide();
            return self.write(ops, true);
        }
        for _ in 0..6 {
            let view = self.view();
            let entries = workload::entries(&mut self.random, &view, 1, 20_000);
            if !self.write(vec![entries], false)? {
                return Ok(false);
            }
        }
        let ops = self.snapshot()?;
        self.write(ops, true)
    }

    fn view(&self) -> Arc<View> {
        Arc::clone(&self.history.state()[&self.key])
    }

    fn slide(&mut self) -> Vec<Op> {
        let view = self.view();
        let first = view.next().saturating_sub(LAGGING_ENTRIES).max(view.first);
        vec![workload::entries(&mut self.random, &view, 1, 20), Op::Trim(first)]
    }

    /// Writes a snapshot if possible, and returns the batch that marks it.
    fn snapshot(&mut self) -> Check<Vec<Op>> {
        let view = self.view();
        let Some(id) = workload::snapshot_point(&mut self.random, &view) else {
            return Ok(Vec::new());
        };
        let mark = unless_full(write_snapshot(self.key, self.log, id))?;
        Ok(mark.map(|mark| workload::mark(&mut self.random, &view, mark)).unwrap_or_default())
    }

    /// Writes a batch, and waits for it if `syncs`. Returns false if the disk is full.
    fn write(&mut self, ops: Vec<Op>, syncs: bool) -> Check<bool> {
        let batch = batch_of(&ops);
        let after = self.history.after(&[(self.key, ops)]);
        let Some(ticket) = unless_full(self.log.write(&batch))? else {
            self.history.push_unknown(after);
            return Ok(false);
        };
        self.history.push(after);
        if !syncs {
            return Ok(true);
        }
        let is_durable = unless_full(self.log.syncer().wait(ticket))?.is_some();
        if is_durable && !self.is_off.load(SeqCst) {
            self.history.acknowledge(self.history.current());
        }
        Ok(is_durable)
    }
}

/// Returns the value of a call, or `None` if the disk is full. Any other error fails the test.
fn unless_full<T>(result: Result<T, Error>) -> Check<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(Error::Full { .. }) => Ok(None),
        Err(e) => Err(format!("unexpected error: {e}")),
    }
}
