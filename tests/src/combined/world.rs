//! The state of one simulated run, and the loop that takes its steps.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt::Display,
    io::Write,
    sync::{Arc, mpsc},
    time::Duration,
};

use hardlog::{
    Entries, Error, Hold, Log, Ticket,
    fs::{
        Dir,
        sim::{Call, EIO, EMFILE, ENOSPC, Effect, Fault, SimFs, When},
    },
};

use super::{
    Check, Coverage,
    backup::EarlierBackup,
    config::{Config, Features, Random, Step},
    history::{History, Key, Tolerance, summary},
    store::{Store, read_log},
};
use crate::{
    mode::{Mode, ModeOptions},
    view::View,
};

pub(super) struct World {
    pub(super) random: Random,
    pub(super) features: Features,
    pub(super) config: Config,
    pub(super) mode: ModeOptions,
    /// Makes the choices that only some modes need.
    pub(super) mode_dice: Random,
    pub(super) disk: Disk,
    /// None only during a restart, and after corruption that cannot be repaired.
    pub(super) session: Option<Session>,
    pub(super) history: History,
    pub(super) earlier_backup: Option<EarlierBackup>,
    /// Whether the directory has been opened with `Groups`.
    pub(super) as_groups: bool,
    coverage: Coverage,
    verbose: bool,
}

/// The simulated disk and the faults that the test has applied to it.
pub(super) struct Disk {
    pub(super) fs: SimFs,
    pub(super) capacity: Option<u64>,
    /// Calls may fail, or have failed since the store last proved that it works.
    pub(super) is_faulty: bool,
    /// The process dies at the mutating call with this number.
    pub(super) crash_at: Option<u64>,
    pub(super) loss: Tolerance,
    /// The segments in which something was corrupted.
    pub(super) corrupted: BTreeSet<u64>,
    /// The segments whose index file was corrupted.
    pub(super) corrupted_indexes: BTreeSet<u64>,
    /// A sealed segment was deleted, so any further damage is a second fault.
    pub(super) has_lost_segment: bool,
    /// A group became usable although its `add` failed, so a crash may have undone its creation.
    pub(super) has_undurable_add: bool,
}

/// Everything that a restart ends.
pub(super) struct Session {
    pub(super) store: Store,
    /// Writes that are not durable yet, with their positions in the history.
    pub(super) unsynced: VecDeque<(Ticket, usize)>,
    /// An iterator, and the log as of its creation.
    pub(super) iterator: Option<(Entries, Arc<View>)>,
    /// A hold, and the snapshots that it must keep.
    pub(super) hold: Option<(Hold, Vec<String>)>,
    /// Callbacks that have not run, each with the position that it waits for.
    pub(super) callbacks: Vec<(mpsc::Receiver<bool>, usize)>,
}

impl Session {
    pub(super) const fn new(store: Store) -> Self {
        Self { store, unsynced: VecDeque::new(), iterator: None, hold: None, callbacks: Vec::new() }
    }
}

impl World {
    pub(super) fn create(seed: u64, mode: Mode, verbose: bool) -> Check<Self> {
        let mut random = Random::for_mode(seed, mode);
        let (mut mode, mode_dice) = (ModeOptions::new(mode, 0), Random::new(!seed));
        // Some directories are plain until a later open turns compression on.
        mode.set_compression(seed % 4 != 3);
        let features = Features::draw(&mut random);
        let config = Config::draw(&mut random, &features);
        let fs = SimFs::new(seed);
        let as_groups = features.groups_max > 0 && !random.one_in(4);
        let options = mode.apply(config.options.clone()).create_if_missing(true);
        let store = Store::open(Arc::new(fs.clone()), options, as_groups);
        let store = store.map_err(|e| format!("failed to create the store: {e}"))?;
        let disk = Disk {
            fs,
            capacity: None,
            is_faulty: false,
            has_lost_segment: false,
            has_undurable_add: false,
            crash_at: None,
            loss: Tolerance::Nothing,
            corrupted: BTreeSet::new(),
            corrupted_indexes: BTreeSet::new(),
        };
        let history = History::new([(None, Arc::new(View::new(1)))].into());
        let (session, coverage) = (Some(Session::new(store)), Coverage::new());
        let earlier_backup = None;
        Ok(Self {
            random,
            features,
            config,
            mode,
            mode_dice,
            disk,
            session,
            history,
            earlier_backup,
            as_groups,
            coverage,
            verbose,
        })
    }

    pub(super) fn run(mut self) -> Check<Coverage> {
        self.trace(format_args!("{:?}", self.config.options));
        let count = self.features.step_count;
        let steps = (0..count).map(|_| self.random.pick(&self.features.steps)).collect::<Vec<_>>();
        let last = [Step::Restart, Step::RecoverSpace, Step::ClearFaults, Step::Measure];
        for (number, step) in steps.into_iter().chain(last).enumerate() {
            if self.session.is_none() {
                break;
            }
            let result = self.take(step).and_then(|()| self.crash_if_due());
            result.map_err(|why| format!("step {number}, {step:?}: {why}"))?;
        }
        Ok(self.coverage)
    }

    pub(super) fn take(&mut self, step: Step) -> Check {
        let key = self.random_key();
        self.trace(format_args!("{step:?} {key:?}"));
        match step {
            Step::Sync => self.sync().map(drop)?,
            Step::Notify => self.notify(key),
            Step::Read => self.read(key)?,
            Step::Iterate => self.iterate(key)?,
            Step::Refill => self.refill()?,
            Step::Hold => self.toggle_hold()?,
            Step::Reclaim => self.reclaim()?,
            Step::Rewrite => self.rewrite()?,
            Step::Worker => self.run_worker(),
            Step::Idle => self.idle()?,
            Step::Scrub => self.store().default_log().scrub_now(),
            Step::Fail => self.inject_fault(),
            Step::FillDisk => self.fill_disk()?,
            Step::ClearFaults => self.clear_faults()?,
            Step::RecoverSpace => self.recover_space()?,
            Step::Restart => self.restart()?,
            Step::ArmCrash => self.arm_crash(),
            Step::Backup => self.back_up()?,
            Step::Corrupt => self.corrupt()?,
            Step::CorruptAndRefill => self.corrupt_and_refill()?,
            Step::ExhaustDescriptors => self.exhaust_descriptors()?,
            Step::Measure => self.measure()?,
            write => self.take_write_step(write, key)?,
        }
        self.collect_acknowledgements();
        Ok(())
    }

    pub(super) fn session(&mut self) -> &mut Session {
        self.session.as_mut().expect("steps run only while the store is open")
    }

    pub(super) fn store(&mut self) -> &mut Store {
        &mut self.session().store
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        self.history.state().keys().copied().collect()
    }

    /// Prefers a few groups, so that the others lag and their entries have to be rewritten.
    pub(super) fn random_key(&mut self) -> Key {
        let keys = self.keys();
        let busy = if self.random.one_in(2) { keys.len().saturating_sub(2) } else { 0 };
        self.random.pick(&keys[busy..])
    }

    pub(super) fn view(&self, key: Key) -> Arc<View> {
        Arc::clone(&self.history.state()[&key])
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    pub(super) fn trace(&self, line: impl Display) {
        if self.verbose {
            let _ = writeln!(std::io::stderr(), "{line}");
        }
    }

    /// Returns the value of a call, or None if it failed in a way that the disk explains.
    pub(super) fn accept<T>(&mut self, call: &str, result: Result<T, Error>) -> Check<Option<T>> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error,
        };
        self.trace(format_args!("  {call}: {error}"));
        let Disk { is_faulty, capacity, .. } = self.disk;
        let is_explained = match error {
            Error::Full { .. } => is_faulty || capacity.is_some(),
            Error::Io { .. } | Error::Poisoned { .. } => is_faulty,
            _ => false,
        };
        ensure!(is_explained, "{call} failed: {error}");
        self.count(if is_faulty {
            "calls failed on a faulty disk"
        } else {
            "calls found no space"
        });
        Ok(None)
    }

    /// Records in the history what the store has reported as durable.
    pub(super) fn collect_acknowledgements(&mut self) {
        let Some(Session { store, unsynced, callbacks, .. }) = &mut self.session else { return };
        let durable = store.default_log().durable();
        while let Some(&(_, position)) = unsynced.front().filter(|(ticket, _)| *ticket <= durable) {
            self.history.acknowledge(position);
            unsynced.pop_front();
        }
        callbacks.retain(|(receiver, position)| {
            let result = receiver.try_recv();
            if result == Ok(true) {
                self.history.acknowledge(*position);
            }
            result.is_err()
        });
    }

    /// Returns whether the sync succeeded.
    pub(super) fn sync(&mut self) -> Check<bool> {
        let result = self.store().default_log().sync();
        let is_synced = self.accept("sync", result)?.is_some();
        if is_synced {
            self.history.acknowledge(self.history.current());
        }
        Ok(is_synced)
    }

    /// Registers a callback for the last write. Sometimes a callback that panics precedes it.
    fn notify(&mut self, key: Key) {
        let Some(&(ticket, position)) = self.session().unsynced.back() else { return };
        let syncer = self.store().log(key).syncer();
        if self.random.one_in(8) {
            syncer.notify(ticket, |_| std::panic::resume_unwind(Box::new(())));
        }
        let (sender, receiver) = mpsc::channel();
        syncer.notify(ticket, move |result| _ = sender.send(result.is_ok()));
        self.session().callbacks.push((receiver, position));
    }

    fn read(&mut self, key: Key) -> Check {
        let (model, is_faulty, loss) = (self.view(key), self.disk.is_faulty, self.disk.loss);
        let loss = if is_faulty { loss.max(Tolerance::Entries) } else { loss };
        let found = read_log(key, self.store().log(key), loss)?;
        ensure!(
            found.matches(&model)
                && found.hard_state == model.hard_state
                && (found.refused() == 0 || loss > Tolerance::Nothing),
            "group {key:?} has {} instead of {}",
            summary(&found),
            summary(&model)
        );
        Ok(())
    }

    /// Creates an iterator, or checks that the earlier one still shows the log as it was then.
    fn iterate(&mut self, key: Key) -> Check {
        let Some((iterator, model)) = self.session().iterator.take() else {
            let view = self.view(key);
            let iterator = self.store().log(key).entries(view.first..view.next(), u64::MAX);
            self.session().iterator = Some((iterator, view));
            return Ok(());
        };
        let mut error = None;
        let entries: Vec<_> =
            iterator.map_while(|entry| entry.map_err(|e| error = Some(e)).ok()).collect();
        for (entry, (id, payload)) in entries.iter().zip(&model.entries) {
            let is_same = entry.id == *id && payload.as_ref().is_none_or(|p| *p == entry.payload);
            ensure!(is_same, "an iterator returned the wrong entry for {id:?}");
        }
        let is_io_error = matches!(error, Some(Error::Io { .. } | Error::Full { .. }));
        let is_injected = self.disk.is_faulty && is_io_error;
        let may_fail = is_injected || self.disk.loss > Tolerance::Nothing;
        let (count, all) = (entries.len(), model.entries.len());
        ensure!(may_fail || count == all, "an iterator ended after {count} of {all}: {error:?}");
        Ok(())
    }

    fn toggle_hold(&mut self) -> Check {
        let snapshots = self.disk.fs.names(Dir::Snapshots);
        let session = self.session();
        if let Some((_hold, held)) = session.hold.take() {
            let mut held = held.iter().filter(|name| name.ends_with(".snap"));
            let deleted = held.find(|name| !snapshots.contains(name));
            ensure!(deleted.is_none(), "{deleted:?} was deleted during a hold");
        } else {
            session.hold = session.store.groups.as_ref().map(|groups| (groups.hold(), snapshots));
        }
        Ok(())
    }

    fn rewrite(&mut self) -> Check {
        let result = self.store().groups.as_ref().map_or(Ok(()), hardlog::Groups::carry_now);
        self.accept("rewrite", result).map(drop)
    }

    pub(super) fn run_worker(&mut self) {
        let elapsed = Duration::from_millis(self.random.pick(&[1, 100, 300, 1500, 70_000]));
        if self.config.has_worker {
            Log::run_worker(self.store().default_log(), elapsed);
        }
    }

    /// Makes one of the next few calls fail, or all calls of one kind from then on.
    pub(super) fn inject_fault(&mut self) {
        let Self { random, disk, .. } = self;
        let call = random.pick(&[Call::Sync, Call::Write, Call::SyncDir, Call::Rename]);
        let call = if random.one_in(2) { call } else { random.pick(&Call::ALL) };
        let torn = random.rng.below(6000);
        let effect = random.pick(&[
            Effect::Fail(EIO),
            Effect::Fail(EIO),
            Effect::Fail(ENOSPC),
            Effect::Fail(EMFILE),
            Effect::DoneButFail(EIO),
            Effect::Short(torn + 1),
            Effect::Torn(torn, EIO),
        ]);
        let when = When::Kind(call, disk.fs.count(call) + random.below(4));
        let fault = Fault { when, effect, lasting: random.one_in(6) };
        disk.fs.inject(fault);
        disk.is_faulty = true;
        self.trace(format_args!("  {fault:?}"));
    }
}
