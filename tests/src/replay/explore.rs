//! Runs a history and checks the crash states after each call to the disk.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use hardlog::fs::{
    Dir, SyncPoint,
    sim::{Image, Model, Rng, SimFs},
};

use super::{
    operations::{AFTER_POISON, StepResult, World, note, segments, word},
    oracle::{Extent, Fault, Oracle, SECTOR},
    state::{Outcome, recover},
};

/// Selects the crash states to check.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// The maximum number of states per call. If there are more, they are sampled.
    pub states: usize,
    /// Which unsynced directory changes can survive a power cut.
    pub model: Model,
    /// Whether to check a SIGKILL at each call, and a power cut at each call of each recovery.
    pub nested: bool,
    /// Whether to corrupt one sector: zeroed, garbled, or with a flipped bit in a header.
    pub rot: bool,
    /// Whether to check every operation, or only the last.
    pub every: bool,
    /// A sync to omit, both in the history and in each recovery.
    pub omitted: Option<SyncPoint>,
    /// The seed of all random choices.
    pub seed: u64,
}

impl Default for Check {
    fn default() -> Self {
        Self {
            states: 16,
            model: Model::Strict,
            nested: false,
            rot: false,
            every: false,
            omitted: None,
            seed: 1,
        }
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
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The number of crash states checked.
    pub states: u64,
    /// Whether every operation had an effect.
    pub used: bool,
    /// The first violation.
    pub found: Option<Found>,
}

/// The state of the hook that runs after each call to the disk.
struct Watch {
    check: Check,
    oracle: Arc<Mutex<Oracle>>,
    rng: Rng,
    seen: HashSet<((usize, usize), u64)>,
    states: u64,
    found: Option<Found>,
    /// Whether crash states are being checked. Writes are recorded either way.
    checking: bool,
}

/// Creates a log and runs `history` on it.
#[must_use]
pub fn explore(history: &str, check: Check) -> Stats {
    let mut world = World::new(check.seed, check.omitted);
    let watch = Arc::new(Mutex::new(Watch {
        check,
        oracle: Arc::clone(&world.oracle),
        rng: Rng::new(check.seed),
        seen: HashSet::new(),
        states: 0,
        found: None,
        checking: history.is_empty() || check.every,
    }));
    let watching = Arc::clone(&watch);
    world.watch(move |fs| attach(fs, &watching));
    let used = run(history, &mut world, &watch);
    world.fs.clear_hook();
    let watch = lock(&watch);
    Stats { states: watch.states, used, found: watch.found.clone() }
}

fn run(history: &str, world: &mut World, watch: &Arc<Mutex<Watch>>) -> bool {
    let fail = |what: String| {
        let found = Found { broken: what, state: "the running log, without a crash".to_owned() };
        lock(watch).found.get_or_insert(found);
        true
    };
    if let Err(e) = world.create() {
        return fail(format!("create failed: {e}"));
    }
    let last = history.chars().count().saturating_sub(1);
    for (i, letter) in history.chars().enumerate() {
        if world.is_poisoned() && !AFTER_POISON.contains(letter) {
            return false;
        }
        lock(watch).checking = i == last || lock(watch).check.every;
        match world.step(letter) {
            Ok(StepResult::Nothing) => return false,
            Ok(StepResult::Done | StepResult::Reopened) => {}
            Err(e) => return fail(format!("operation {letter} fails: {e}")),
        }
        let mut now = lock(watch);
        if now.checking {
            now.check_now(&world.fs);
        }
        if now.found.is_some() {
            return true;
        }
    }
    true
}

/// Installs the hook that checks crash states after each call to `fs`.
fn attach(fs: &SimFs, watch: &Arc<Mutex<Watch>>) {
    fs.record_steps();
    let watch = Arc::clone(watch);
    fs.on_step(move |fs, step| {
        let mut watch = lock(&watch);
        note(&watch.oracle, fs, step);
        if watch.checking && lock(&watch.oracle).has_started() {
            watch.check_now(fs);
        }
    });
}

impl Watch {
    /// Checks the states that a crash at this point may leave.
    fn check_now(&mut self, fs: &SimFs) {
        if self.found.is_some() {
            return;
        }
        let Check { model, states, nested, rot, .. } = self.check;
        let mut rng = self.rng.clone();
        for Image { fs: image, harmed } in fs.crash_images(model, states, &mut rng) {
            // Once a segment has a successor, damage from a failed writeback must not affect it.
            let counts = harmed
                .as_ref()
                .is_some_and(|damage| segments(&image).iter().all(|name| *name <= damage.name));
            let fault = harmed.as_ref().filter(|_| counts).map(|damage| {
                let start = damage.sector * SECTOR;
                let place = Extent { file: damage.name.clone(), start, end: start + SECTOR };
                Fault::FailedWriteback { place }
            });
            self.visit(&image, fault, || format!("{harmed:?}"));
        }
        self.rng = rng;
        if nested && self.found.is_none() {
            self.kill(fs);
        }
        if rot && self.found.is_none() {
            self.rot(fs);
        }
    }

    /// Opens and checks an image unless it was seen before, and checks that a second open agrees.
    fn visit(&mut self, image: &SimFs, fault: Option<Fault>, what: impl Fn() -> String) {
        let key = (lock(&self.oracle).progress(), image.digest());
        if self.found.is_some() || !self.seen.insert(key) {
            return;
        }
        self.states += 1;
        let before = describe(image);
        let state = || format!("{before}; {} {fault:?}", what());
        let steps = Arc::new(Mutex::new(Vec::new()));
        if self.check.nested && fault.is_none() {
            collect(image, &steps);
        }
        let outcome = recover(image, self.check.omitted);
        image.clear_hook();
        if let Some(broken) = lock(&self.oracle).check_recovery(&outcome, fault.as_ref()) {
            self.found = Some(Found { broken, state: state() });
            return;
        }
        if outcome.seen.is_err() {
            return;
        }
        let steps = std::mem::take(&mut *lock(&steps));
        for again in [image.kill_image()].into_iter().chain(steps) {
            if let Some(broken) = differ(&outcome, &recover(&again, self.check.omitted)) {
                self.found = Some(Found { broken, state: state() });
                return;
            }
        }
    }

    /// Checks a SIGKILL at this point, and power cuts during and after the following open.
    fn kill(&mut self, fs: &SimFs) {
        let image = fs.kill_image();
        let steps = Arc::new(Mutex::new(Vec::new()));
        collect(&image, &steps);
        let outcome = recover(&image, self.check.omitted);
        image.clear_hook();
        self.states += 1;
        let mut broken = lock(&self.oracle).check_recovery(&outcome, None);
        let mut state = "kill -9".to_owned();
        let inside = std::mem::take(&mut *lock(&steps)).into_iter().map(|image| (image, false));
        let after = image.crash_images(self.check.model, 8, &mut self.rng);
        let after = after.filter(|image| image.harmed.is_none()).map(|image| (image.fs, true));
        for (image, is_after) in inside.chain(after) {
            if broken.is_some() {
                break;
            }
            let again = recover(&image, self.check.omitted);
            state = format!(
                "kill -9, power cut in or after the open ({is_after}): {}",
                describe(&image)
            );
            broken = lock(&self.oracle).check_recovery(&again, None);
            if is_after {
                broken = broken.or_else(|| differ(&outcome, &again));
            }
        }
        self.found = broken.map(|broken| Found { broken, state });
    }

    /// Picks one crash state, and corrupts each of its non-zero sectors in turn.
    fn rot(&mut self, fs: &SimFs) {
        let images = fs.crash_images(self.check.model, 8, &mut self.rng);
        let mut images: Vec<SimFs> =
            images.filter(|image| image.harmed.is_none()).map(|image| image.fs).collect();
        let base = images.swap_remove(self.rng.below(images.len()));
        for file in segments(&base) {
            let bytes = base.read_file(Dir::Root, &file).unwrap_or_default();
            let full = |sector: &[u8]| sector.iter().any(|byte| *byte != 0);
            for (k, sector) in (0..).zip(bytes.chunks(512)).filter(|(_, sector)| full(sector)) {
                let start = k * SECTOR;
                let place = Extent { file: file.clone(), start, end: start + sector.len() as u64 };
                self.corrupted(&base, &place, true, |bad| {
                    bad.zero(Dir::Root, &file, start..place.end)
                });
                self.corrupted(&base, &place, false, |bad| {
                    (start..place.end).for_each(|at| bad.flip_bit(Dir::Root, &file, at, 4));
                });
                for at in (start..place.end).step_by(8).filter(|at| is_header(&bytes, *at)) {
                    self.corrupted(&base, &place, false, |bad| {
                        bad.flip_bit(Dir::Root, &file, at, 0)
                    });
                }
            }
        }
    }

    fn corrupted(&mut self, base: &SimFs, place: &Extent, zeroed: bool, damage: impl Fn(&SimFs)) {
        let bad = base.kill_image();
        damage(&bad);
        self.visit(&bad, Some(Fault::Corrupt { place: place.clone(), zeroed }), String::new);
    }
}

/// Collects power-cut states at each subsequent call on `fs`.
fn collect(fs: &SimFs, steps: &Arc<Mutex<Vec<SimFs>>>) {
    let (steps, mut rng) = (Arc::clone(steps), Rng::new(1));
    fs.on_step(move |fs, _| {
        let images = fs.crash_images(Model::Strict, 4, &mut rng);
        lock(&steps).extend(images.filter(|image| image.harmed.is_none()).map(|image| image.fs));
    });
}

/// Describes the difference, if any, between two opens that should agree.
fn differ(one: &Outcome, two: &Outcome) -> Option<String> {
    match (&one.seen, &two.seen) {
        (Ok(a), Ok(b)) if a == b => None,
        (_, Err(e)) => Some(format!("opens ({}), but the next open fails: {e}", one.row())),
        _ => Some(format!("two opens differ: {one}, then {two}")),
    }
}

/// Whether a segment header or a batch header's magic number is at `offset`.
fn is_header(bytes: &[u8], offset: u64) -> bool {
    const MAGIC: u64 = 0x4C47_4F48;
    const SALT_AT: usize = 64;
    let mixed = (word(bytes, SALT_AT) ^ offset).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    let found = word(bytes, usize::try_from(offset).unwrap_or(usize::MAX - 8)) & 0xFFFF_FFFF;
    matches!(offset, 0 | 4096) || found == MAGIC ^ mixed
}

fn describe(fs: &SimFs) -> String {
    let names: Vec<String> = Dir::ALL
        .into_iter()
        .flat_map(|dir| fs.names(dir).into_iter().map(move |name| format!("{}/{name}", dir.name())))
        .collect();
    names.join(" ")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
