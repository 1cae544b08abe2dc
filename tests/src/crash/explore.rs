//! Opens and checks the crash states of one history.
//!
//! These states are checked after each call that modifies the disk. If shorter histories have
//! covered the earlier operations, only the calls of the last operation are used.
//! - The states that a power cut may leave, including sectors damaged by a failed sync.
//! - The page cache after SIGKILL, and power cuts during and after the recovery from it.
//! - A crash state with one corrupt sector: zeros, garbage, a flipped bit in a header, or the
//!   sector's contents before the last sync.
//!
//! Each state is opened, read back, checked and opened again. For a sample of them, the recovery
//! itself is interrupted at each call, or the recovered log is appended to. Nothing may panic.

use std::{
    collections::{BTreeMap, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
    str::ParseBoolError,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use clap::ArgAction;
use hardlog::{
    Entry, Error, Log, RecoveryReport,
    error::Reason,
    fs::{
        Dir, Fs,
        sim::{Image, Model, Rng, SimFs},
    },
    internal::SyncPoint,
};

use super::{
    corruption::corrupted,
    describe::{describe, refusal},
    recovery::{Fault, RecoveredDisk, row_of},
    world::{StepResult, World, options},
};
use crate::{
    catch_panic, evidence,
    history::ledger::Ledger,
    lock,
    mode::{Mode, ModeOptions},
    view::View,
};

/// An abridged check interrupts a recovery at one in this many calls.
const ABRIDGED_STRIDE: u64 = 7;

/// Selects the engine configuration and the crash states to check.
/// The `campaign` program has a flag for most fields. Those that a search chooses for each history
/// require `--history`.
#[derive(Clone, Debug, clap::Args)]
#[command(about = None, long_about = None)]
pub struct Opts {
    /// Which unsynced directory changes can survive a power cut.
    #[arg(long = "journal", action = ArgAction::SetTrue, value_parser = model, requires = "history")]
    pub model: Model,
    /// The maximum number of states per call. If there are more, they are sampled.
    #[arg(long, default_value_t = Opts::default().limit, requires = "history")]
    pub limit: usize,
    /// The number of states with a corrupt sector per call.
    #[arg(long = "rot", default_value_t = 0, requires = "history")]
    pub corrupt_states: usize,
    /// Whether to check SIGKILL and power cuts during recovery.
    #[arg(long, requires = "history")]
    pub nested: bool,
    /// Whether to check every operation, or only the last.
    #[arg(skip)]
    pub check_every_op: bool,
    /// Whether to leave out the log's creation, and most of the power cuts during a recovery. Every
    /// remaining state is also checked without this option.
    #[arg(skip)]
    pub is_abridged: bool,
    /// The seed of the disk and of all random choices.
    #[arg(long, default_value_t = Opts::default().seed)]
    pub seed: u64,
    /// A sync to omit, as a negative control. The log's creation and the checking opens omit
    /// nothing, so that only the history can cause a failure.
    #[arg(long = "without", value_parser = sync_point)]
    pub omit: Option<SyncPoint>,
    /// Whether batches are buffered until the next sync, as they are while a sync is running.
    #[arg(long = "gather")]
    pub buffer: bool,
    /// Whether trimmed segments are recycled. If so, the history starts in a recycled segment.
    #[arg(long = "reuse")]
    pub recycle: bool,
    /// Whether an open replaces a nearly empty last segment.
    #[arg(long = "carry")]
    pub replace_tail: bool,
    /// Whether the directory uses the multi-group format, because it once had another group.
    #[arg(long)]
    pub groups: bool,
    /// The actual block size, which is the unit that a failed writeback damages, and the block size
    /// that the file system reports. They differ in a negative control.
    #[arg(long, value_parser = |it: &str| it.parse().map(|len: u64| (len, len)))]
    pub block: Option<(u64, u64)>,
    /// Whether the log is compressed or encrypted.
    #[arg(long, default_value_t = Mode::Plain)]
    pub mode: Mode,
}

/// Converts the value of the flag `--journal`.
fn model(is_journal: &str) -> Result<Model, ParseBoolError> {
    Ok(if is_journal.parse()? { Model::Journal } else { Model::Strict })
}

fn sync_point(name: &str) -> Result<SyncPoint, String> {
    let found = SyncPoint::ALL.iter().find(|point| format!("{point:?}") == name);
    found.copied().ok_or_else(|| format!("expected one of {:?}", SyncPoint::ALL))
}

impl Default for Opts {
    fn default() -> Self {
        Self {
            model: Model::Strict,
            limit: 24,
            corrupt_states: 0,
            nested: false,
            check_every_op: false,
            is_abridged: false,
            seed: 1,
            omit: None,
            buffer: false,
            recycle: false,
            replace_tail: false,
            groups: false,
            block: None,
            mode: Mode::Plain,
        }
    }
}

/// Counts the opened states by their result.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// The number of distinct disk states checked.
    pub states: u64,
    /// How often each verdict occurred.
    pub rows: BTreeMap<String, u64>,
}

impl Tally {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: Self) {
        self.states += other.states;
        for (row, count) in other.rows {
            *self.rows.entry(row).or_default() += count;
        }
    }

    fn count(&mut self, row: String) {
        self.states += 1;
        *self.rows.entry(row).or_default() += 1;
    }
}

/// A counter-example.
#[derive(Clone, Debug)]
pub struct Found {
    /// The violated guarantee.
    pub broken: String,
    /// A description of the disk state.
    pub state: String,
}

/// The result of checking one history.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The states checked.
    pub tally: Tally,
    /// The first violation, if any.
    pub found: Option<Found>,
    /// False if an operation had no effect, so that a shorter history is equivalent.
    pub used: bool,
}

struct Checker {
    opts: Opts,
    ledger: Arc<Mutex<Ledger>>,
    mode: Arc<Mutex<ModeOptions>>,
    checking: AtomicBool,
    inner: Mutex<Inner>,
}

struct Inner {
    rng: Rng,
    seen: HashSet<u64>,
    tally: Tally,
    found: Option<Found>,
}

/// Runs `history` and checks its crash states.
#[must_use]
pub fn explore(history: &str, opts: &Opts) -> Outcome {
    let ledger = Arc::new(Mutex::new(Ledger::default()));
    let checker = Arc::new(Checker {
        opts: opts.clone(),
        ledger: Arc::clone(&ledger),
        mode: Arc::new(Mutex::new(ModeOptions::new(opts.mode, 0))),
        checking: AtomicBool::new(history.is_empty() || opts.check_every_op),
        inner: Mutex::new(Inner {
            rng: Rng::new(opts.seed),
            seen: HashSet::new(),
            tally: Tally::default(),
            found: None,
        }),
    });
    let hook = {
        let checker = Arc::clone(&checker);
        Arc::new(move |fs: &SimFs| checker.check_now(fs))
    };
    let mut world = World::new(opts.seed, opts.model, ledger, hook);
    world.configure(opts.buffer, opts.recycle, opts.replace_tail);
    (world.groups, world.mode) = (opts.groups, Arc::clone(&checker.mode));
    if let Some((bytes, reported)) = opts.block {
        world.set_block(bytes, reported);
    }
    let (used, broken) = match catch_panic(|| run(&mut world, history, &checker)) {
        Ok(used) => (used, None),
        Err(broken) => (true, Some(broken)),
    };
    drop(world);
    let mut inner = lock(&checker.inner);
    let here = |broken| Found { broken, state: "the running log, without a crash".to_owned() };
    let found = inner.found.take().or_else(|| broken.map(here));
    Outcome { tally: std::mem::take(&mut inner.tally), found, used }
}

/// A history that leaves a recycled segment active, full of stale batches, markers and a vote.
const REUSED: &str = "evbbbbibbrerTrr";

fn run(world: &mut World, history: &str, checker: &Checker) -> Result<bool, String> {
    let Opts { omit, recycle, is_abridged, seed, .. } = checker.opts;
    let checking = checker.checking.load(Ordering::Relaxed);
    let checks_create = checking && omit.is_none() && !recycle && !is_abridged;
    checker.checking.store(checks_create, Ordering::Relaxed);
    world.create()?;
    if let Some(point) = omit {
        world.omit(point)?;
    }
    if recycle {
        for op in REUSED.chars() {
            world.run(op)?;
        }
        if !world.is_active_recycled() && omit.is_none() {
            return Err(format!("{REUSED} did not recycle a segment"));
        }
    }
    // The history's samples must not depend on whether the creation was checked.
    lock(&checker.inner).rng = Rng::new(seed);
    checker.checking.store(checking, Ordering::Relaxed);
    checker.check_now(&world.fs);
    let count = history.chars().count();
    for (n, op) in history.chars().enumerate() {
        let check_now = checker.opts.check_every_op || n + 1 == count;
        checker.checking.store(check_now, Ordering::Relaxed);
        if let StepResult::Unused = world.run(op)? {
            return Ok(checker.opts.check_every_op);
        }
        checker.check_now(&world.fs);
        if lock(&checker.inner).found.is_some() {
            break;
        }
    }
    Ok(true)
}

impl Checker {
    fn check_now(&self, fs: &SimFs) {
        let mut inner = lock(&self.inner);
        if !self.checking.load(Ordering::Relaxed) || inner.found.is_some() {
            return;
        }
        let mut ledger = lock(&self.ledger);
        ledger.acknowledge();
        let checked = self.check_disk(fs, &ledger, &mut inner);
        inner.found = checked.err();
    }

    fn check_disk(&self, fs: &SimFs, ledger: &Ledger, inner: &mut Inner) -> Result<(), Found> {
        let images = fs.crash_images(self.opts.model, self.opts.limit, &mut inner.rng.clone());
        let images: Vec<Image> = images.collect();
        inner.rng.next_u64();
        if !ledger.is_open() {
            return images
                .iter()
                .try_for_each(|image| self.check_interrupted_create(&image.fs, inner));
        }
        let pick = inner.rng.below(images.len());
        let base = images.iter().cycle().skip(pick).find(|image| image.harmed.is_none());
        let base = base.map(|image| image.fs.kill_image());
        for image in images {
            let fault = damages_newest_segment(&image).then_some(Fault::FailedWriteback);
            let case = Case { fs: &image.fs, undamaged: None, fault: fault.as_ref() };
            self.check(&case, ledger, inner)?;
        }
        if self.opts.nested {
            self.check_kill(fs, ledger, inner)?;
        }
        let Some(base) = base.filter(|_| self.opts.corrupt_states > 0) else { return Ok(()) };
        // Do not combine a full disk with corruption, which may hit the trim that freed space.
        base.set_capacity(None);
        for (bad, fault) in corrupted(&base, fs, self.opts.corrupt_states, &mut inner.rng) {
            let case = Case { fs: &bad, undamaged: Some(&base), fault: Some(&fault) };
            self.check(&case, ledger, inner)?;
        }
        Ok(())
    }

    /// Checks an interrupted create: either the log opens, or a second create succeeds.
    fn check_interrupted_create(&self, fs: &SimFs, inner: &mut Inner) -> Result<(), Found> {
        let found = fs.kill_image();
        let broken = match self.open(fs)? {
            Ok((log, report)) => {
                inner.tally.count(format!("interrupted create: {}", row_of(&report)));
                View::of(&log).err()
            }
            Err(Error::NotALog { .. }) => {
                inner.tally.count("interrupted create: no log".to_owned());
                let options = ModeOptions::new(self.opts.mode, 0).apply(options());
                let created = Log::create_on(Arc::new(fs.clone()), options);
                created.err().map(|e| format!("there is no log, but create failed: {e}"))
            }
            Err(e) => Some(format!("open failed after an interrupted create: {e}")),
        };
        broken.map_or(Ok(()), |broken| Err(Found { broken, state: describe(&found, None) }))
    }

    /// Opens and checks a disk state, and then checks that a second open agrees.
    fn check(&self, case: &Case<'_>, ledger: &Ledger, inner: &mut Inner) -> Result<(), Found> {
        let Case { fs, undamaged, fault } = *case;
        let tag = tag(fs, ledger, fault);
        if !inner.seen.insert(tag) {
            return Ok(());
        }
        let found = fs.kill_image();
        let broken = |broken: String| Found { broken, state: describe(&found, fault) };
        if fault.is_none() {
            check_segment_names(&found).map_err(broken)?;
        }
        let cuts = Arc::new(Mutex::new(Vec::new()));
        // A search that corrupts every sector also interrupts the recovery of every state.
        let is_sampled = self.opts.corrupt_states == usize::MAX || tag.is_multiple_of(4);
        if self.opts.nested && fault.is_none() && is_sampled {
            self.collect_cuts(fs, tag, &cuts);
        }
        let opened = self.open(fs);
        fs.clear_hook();
        let (log, report) = match opened? {
            Ok(opened) => opened,
            Err(e) => {
                inner.tally.count(refusal(&e));
                return may_refuse(&e, fault).map_err(broken);
            }
        };
        inner.tally.count(row_of(&report));
        let disk_state =
            RecoveredDisk { fault, undamaged: undamaged.unwrap_or(&found), found: &found };
        let view = read_and_check(&log, &report, ledger, &disk_state).map_err(broken)?;
        let live = fs.kill_image();
        drop(log);
        let cuts = std::mem::take(&mut *lock(&cuts));
        let again = [(live, "the next open")].into_iter();
        for (image, when) in again.chain(cuts.into_iter().map(|cut| (cut, "interrupted recovery")))
        {
            inner.tally.states += u64::from(when != "the next open");
            self.check_contents(&image, &view).map_err(|what| broken(format!("{when}: {what}")))?;
        }
        if tag.is_multiple_of(8) {
            fs.set_capacity(None);
            self.check_append(fs, &view).map_err(broken)?;
        }
        Ok(())
    }

    /// Checks a SIGKILL at this point, and power cuts during and after the following open.
    fn check_kill(&self, fs: &SimFs, ledger: &Ledger, inner: &mut Inner) -> Result<(), Found> {
        let killed = fs.kill_image();
        let tag = tag(&killed, ledger, None) ^ 1;
        if !inner.seen.insert(tag) {
            return Ok(());
        }
        let undamaged = killed.kill_image();
        let cuts = Arc::new(Mutex::new(Vec::new()));
        self.collect_cuts(&killed, tag, &cuts);
        let opened = self.open(&killed);
        killed.clear_hook();
        let at = |what: &str| format!("kill -9 here, {what}; {}", describe(&undamaged, None));
        let broken = |what: &'static str| move |broken: String| Found { broken, state: at(what) };
        let disk_state = RecoveredDisk::undamaged(&undamaged);
        let (log, report) = opened?.map_err(|e| broken("open")(format!("open failed: {e}")))?;
        inner.tally.count(format!("kill -9: {}", row_of(&report)));
        let view = read_and_check(&log, &report, ledger, &disk_state).map_err(broken("open"))?;
        let after_open = killed.crash_images(self.opts.model, 6, &mut inner.rng.clone());
        let after_open: Vec<SimFs> =
            after_open.filter(|image| image.harmed.is_none()).map(|image| image.fs).collect();
        drop(log);
        for image in after_open {
            inner.tally.states += 1;
            self.check_contents(&image, &view).map_err(broken("open, power cut after it"))?;
        }
        for image in std::mem::take(&mut *lock(&cuts)) {
            let found = image.kill_image();
            let disk_state = RecoveredDisk::undamaged(&found);
            let what = "open, power cut during it";
            let opened = self.open(&image)?;
            let (log, report) = opened.map_err(|e| broken(what)(format!("open failed: {e}")))?;
            inner.tally.count(format!("kill -9 and cut: {}", row_of(&report)));
            read_and_check(&log, &report, ledger, &disk_state).map_err(broken(what))?;
        }
        Ok(())
    }

    /// Collects up to three power-cut states at each subsequent call on `fs`. An abridged check
    /// uses only some of the calls, which `tag` selects.
    fn collect_cuts(&self, fs: &SimFs, tag: u64, cuts: &Arc<Mutex<Vec<SimFs>>>) {
        let cuts = Arc::clone(cuts);
        let stride = if self.opts.is_abridged { ABRIDGED_STRIDE } else { 1 };
        fs.on_step(move |fs, step| {
            if step.number % stride != tag % stride {
                return;
            }
            let images = fs.crash_images(Model::Strict, 12, &mut Rng::new(step.number));
            let undamaged = images.filter(|image| image.harmed.is_none()).map(|image| image.fs);
            let mut undamaged: Vec<SimFs> = undamaged.collect();
            Rng::new(!step.number).shuffle(&mut undamaged);
            undamaged.truncate(3);
            lock(&cuts).append(&mut undamaged);
        });
    }

    /// Opens the log with a new master key, in case it is encrypted. The outer error reports a
    /// panic.
    fn open(&self, fs: &SimFs) -> Result<hardlog::Result<(Log, RecoveryReport)>, Found> {
        let fs: SimFs = fs.clone();
        fit_capacity_to_usage(&fs);
        let found = fs.kill_image();
        let mut mode = lock(&self.mode).clone();
        mode.rotate();
        let options = mode.apply(options()).carry(self.opts.replace_tail || is_bounded(&fs));
        let options = options.reuse_files(usize::from(self.opts.recycle) * 2);
        let opened = catch_panic(|| Ok(Log::open_on(Arc::new(fs), options)));
        opened.map_err(|why| Found { broken: format!("open {why}"), state: describe(&found, None) })
    }

    /// Checks that `fs` opens with exactly the contents `view`. The log may be read-only if the
    /// disk is full, because the previous open may have used up the ballast.
    fn check_contents(&self, fs: &SimFs, view: &View) -> Result<(), String> {
        match self.open(fs).map_err(|found| found.broken)? {
            Err(e) => Err(format!("open failed: {e}")),
            Ok((_, RecoveryReport { read_only: Some(why), .. })) if !is_full(fs) => {
                Err(format!("unexpectedly read-only: {why}"))
            }
            Ok((log, report)) => {
                let again = View::of(&log)?;
                if again == *view {
                    return Ok(());
                }
                let row = row_of(&report);
                Err(format!("two opens differ: {}, then {} ({row})", view.brief(), again.brief()))
            }
        }
    }

    /// Checks that an entry synced after a recovery survives the loss of all unsynced data.
    fn check_append(&self, fs: &SimFs, view: &View) -> Result<(), String> {
        let wrong = |e: Error| format!("cannot append to the recovered log: {e}");
        let opened = self.open(fs).map_err(|found| found.broken)?;
        let (mut log, _) = opened.map_err(wrong)?;
        let term = log.last_id().map_or(1, |id| id.term);
        let entry = Entry::new(view.next(), term, "after recovery");
        log.append(std::slice::from_ref(&entry)).map_err(wrong)?;
        log.sync().map_err(wrong)?;
        let cut = fs.crash_images(Model::Strict, 1, &mut Rng::new(1)).next();
        let Some(cut) = cut else { return Err("no crash image".to_owned()) };
        drop(log);
        let mut after = view.clone();
        after.entries.push((entry.id, Some(entry.payload)));
        self.check_contents(&cut.fs, &after)
            .map_err(|what| format!("appended after recovery: {what}"))
    }
}

/// Whether the disk's capacity is limited. If so, opens replace the last segment when they can.
pub(super) fn is_bounded(fs: &SimFs) -> bool {
    fs.free_space().is_ok_and(|free| free < 1 << 30)
}

/// Raises the capacity of a full disk to its current usage.
///
/// A power cut restores files whose deletion was not durable, but the simulated disk has already
/// reused their space. A real disk reuses space only after the deletion is durable, so its usage
/// never exceeds its capacity.
fn fit_capacity_to_usage(fs: &SimFs) {
    if is_full(fs) {
        fs.set_capacity(Some(fs.used()));
    }
}

fn is_full(fs: &SimFs) -> bool {
    fs.free_space().is_ok_and(|free| free == 0)
}

/// A disk state to check.
#[derive(Clone, Copy)]
struct Case<'a> {
    fs: &'a SimFs,
    /// The same state without the corrupt sector, if there is one.
    undamaged: Option<&'a SimFs>,
    fault: Option<&'a Fault>,
}

/// Reads the log back, checks it against the ledger, and verifies the marked snapshot.
fn read_and_check(
    log: &Log,
    report: &RecoveryReport,
    ledger: &Ledger,
    disk_state: &RecoveredDisk<'_>,
) -> Result<View, String> {
    let view = View::of(log)?;
    if let Some(why) = &report.read_only {
        return Err(format!("unexpectedly read-only: {why}"));
    }
    disk_state.check(ledger, &view, report)?;
    if let Some(mark) = view.mark {
        let verified = log.snapshots().verify(mark.id);
        verified.map_err(|e| format!("the marked snapshot does not verify: {e}"))?;
    }
    Ok(view)
}

/// An open may fail only if a sector is damaged, and never because a file is missing.
fn may_refuse(e: &Error, fault: Option<&Fault>) -> Result<(), String> {
    let missing = |reason| matches!(reason, Reason::MissingSegment | Reason::MissingSnapshot);
    match e {
        Error::Corrupt(damage) if fault.is_some() && !missing(damage.reason) => Ok(()),
        Error::Io { .. } if fault.is_some() => Ok(()),
        e => Err(format!("open failed: {e}")),
    }
}

/// Whether a sector damaged by a failed writeback may affect recovery. It must not once a later
/// segment exists. The file may also have a name in `tmp/`, if that unlink was lost.
fn damages_newest_segment(image: &Image) -> bool {
    image.harmed.as_ref().is_some_and(|damage| {
        let names = image.fs.names(Dir::Root);
        let later = |name: &String| name.ends_with(".wal") && *name > damage.name;
        names.contains(&damage.name) && !names.iter().any(later)
    })
}

/// Checks that each segment file's header matches its name, including files outside the chain.
fn check_segment_names(fs: &SimFs) -> Result<(), String> {
    let names = fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal"));
    for name in names {
        let bytes = fs.read_file(Dir::Root, &name).unwrap_or_default();
        let in_header = evidence::number(&bytes).map(hardlog::internal::layout::segment_name);
        if in_header.as_ref() != Some(&name) {
            return Err(format!("{name} has the header of {in_header:?}"));
        }
    }
    Ok(())
}

fn tag(fs: &SimFs, ledger: &Ledger, fault: Option<&Fault>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (ledger.progress(), fs.digest(), fault.is_some()).hash(&mut hasher);
    hasher.finish() << 1
}
