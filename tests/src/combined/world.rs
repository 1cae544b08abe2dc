//! The state of one simulated run, and the loop that takes its steps.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Display,
    io::Write,
    sync::{Arc, mpsc},
    time::Duration,
};

use hardlog::{
    Error, Index, Log, Ticket,
    fs::{
        Dir,
        sim::{Call, EIO, EMFILE, ENOSPC, Effect, Fault, SimFs, When},
    },
    types::Hold,
};

use super::{
    Check, Coverage,
    backup::EarlierBackup,
    config::{Config, Features, Random, Step},
    damage::Damage,
    read_steps::OpenIterator,
    tolerance::Tolerance,
};
use crate::{
    history::{History, Key, losses::LossRecord},
    mode::{Mode, ModeOptions},
    store::Store,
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
    /// The groups that the last open reported as corrupt.
    pub(super) corrupt: BTreeSet<Key>,
    pub(super) loss_records: BTreeMap<Key, LossRecord>,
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
    /// Since the last open, the power or a call has failed, or the newest segment was damaged.
    pub(super) may_be_torn: bool,
    pub(super) damage: Damage,
    /// The position in the history after each batch, by sequence number.
    pub(super) positions: BTreeMap<u64, usize>,
    /// The snapshot files of groups whose creation a recovery has undone.
    pub(super) orphans: BTreeSet<String>,
    /// The segments in which something was corrupted.
    pub(super) corrupted: BTreeSet<u64>,
    /// The segments whose index file was corrupted.
    pub(super) corrupted_indexes: BTreeSet<u64>,
}

impl Disk {
    pub(super) fn failing(&self) -> Option<Tolerance> {
        self.is_faulty.then_some(Tolerance::FailingDisk)
    }

    pub(super) fn full(&self) -> Option<Tolerance> {
        self.capacity.map(|_| Tolerance::FullDisk)
    }
}

/// A write that ends a tolerance once it is durable.
#[derive(Clone, Copy)]
pub(super) enum Remedy {
    Refill(Key, Index),
    Acknowledgement(Key),
}

/// Everything that a restart ends.
pub(super) struct Session {
    pub(super) store: Store,
    /// Writes that are not durable yet, with their positions in the history.
    pub(super) unsynced: VecDeque<(Ticket, usize)>,
    pub(super) remedies: Vec<(Ticket, Remedy)>,
    pub(super) iterator: Option<OpenIterator>,
    /// A hold, and the snapshots that it must keep.
    pub(super) hold: Option<(Hold, Vec<String>)>,
    /// Callbacks that have not run, each with the position that it waits for.
    pub(super) callbacks: Vec<(mpsc::Receiver<bool>, usize)>,
}

impl Session {
    pub(super) const fn new(store: Store) -> Self {
        Self {
            store,
            unsynced: VecDeque::new(),
            remedies: Vec::new(),
            iterator: None,
            hold: None,
            callbacks: Vec::new(),
        }
    }
}

impl World {
    pub(super) fn create(seed: u64, mode: Mode, verbose: bool) -> Check<Self> {
        let mut random = Random::new(seed);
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
            crash_at: None,
            may_be_torn: false,
            damage: Damage::default(),

            positions: BTreeMap::new(),
            orphans: BTreeSet::new(),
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
            corrupt: BTreeSet::new(),
            loss_records: BTreeMap::new(),
            earlier_backup,
            as_groups,
            coverage,
            verbose,
        })
    }

    pub(super) fn run(mut self) -> Check<Coverage> {
        self.trace(format_args!("{:?}\n{:?}", self.config.options, self.random.payloads));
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
            Step::Inspect => self.inspect(key)?,
            Step::Iterate => self.iterate(key)?,
            Step::Refill => self.refill()?,
            Step::Hold => self.toggle_hold()?,
            Step::Reclaim => self.reclaim()?,
            Step::Rewrite => self.rewrite()?,
            Step::Worker => self.run_worker(),
            Step::Idle => self.idle()?,
            Step::Scrub => self.store().default_log().scrub_now(),
            Step::Fail => _ = self.inject_fault(),
            Step::FillDisk => self.fill_disk()?,
            Step::ClearFaults => self.clear_faults()?,
            Step::RecoverSpace => self.recover_space()?,
            Step::Restart => self.restart()?,
            Step::ArmCrash => self.arm_crash(),
            Step::Backup => self.back_up()?,
            Step::Corrupt => self.corrupt()?,
            Step::CorruptAndRefill => self.corrupt_and_refill()?,
            Step::Repair => self.stop_and_repair()?,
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

    /// The groups that are not corrupt.
    pub(super) fn keys(&self) -> Vec<Key> {
        self.history.state().keys().copied().filter(|key| !self.corrupt.contains(key)).collect()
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

    pub(super) fn tolerate(&mut self, tolerance: Tolerance) {
        self.count(tolerance.event());
    }

    /// Counts the tolerance that applies, or fails if there is none.
    pub(super) fn require(
        &mut self,
        excuse: Option<Tolerance>,
        failure: impl FnOnce() -> String,
    ) -> Check {
        excuse.map(|tolerance| self.tolerate(tolerance)).ok_or_else(failure)
    }

    /// Whether the bounds on time and space apply. They need a disk that works and has room.
    pub(super) fn checks_bounds(&mut self) -> bool {
        let excuse = self.disk.failing().or(self.disk.full());
        excuse.inspect(|tolerance| self.tolerate(*tolerance)).is_none()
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
        let excuse = match error {
            Error::Full { .. } => self.disk.full().or(self.disk.failing()),
            Error::Io { .. } | Error::Poisoned { .. } => self.disk.failing(),
            _ => None,
        };
        self.require(excuse, || format!("{call} failed: {error}"))?;
        self.count(if self.disk.is_faulty {
            "calls failed on a faulty disk"
        } else {
            "calls found no space"
        });
        Ok(None)
    }

    /// Records in the history what the store has reported as durable.
    pub(super) fn collect_acknowledgements(&mut self) {
        let Some(Session { store, unsynced, remedies, callbacks, .. }) = &mut self.session else {
            return;
        };
        let durable = store.default_log().durable();
        while let Some(&(_, position)) = unsynced.front().filter(|(ticket, _)| *ticket <= durable) {
            self.history.acknowledge(position);
            unsynced.pop_front();
        }
        for (_, remedy) in remedies.extract_if(.., |(ticket, _)| *ticket <= durable) {
            match remedy {
                Remedy::Refill(key, index) => self.disk.damage.end_for_entry(key, index),
                Remedy::Acknowledgement(key) => {
                    self.loss_records.entry(key).or_default().max = None
                }
            }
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
    pub(super) fn inject_fault(&mut self) -> Fault {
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
        fault
    }
}
