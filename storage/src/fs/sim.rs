//! A deterministic in-memory disk for crash tests. It can lose, tear, reorder and corrupt writes,
//! and fail any call.
//!
//! The engine uses it through the traits of [`super`], and tests control it through the other
//! methods of [`SimFs`]. It tracks visible and durable state separately, for both file contents and
//! directory entries, and can enumerate every state that a power failure may leave.
//!
//! The fault model guarantees only what [`super`] assumes of a disk:
//! - A 512-byte sector is written atomically. Unsynced sectors reach the disk in any order, and the
//!   file length is persisted independently of them.
//! - A directory entry is durable only after its directory is synced (see [`Model`]).
//! - A failed sync marks the pages clean and leaves their contents on disk unknown. The error is
//!   reported once per file, and the next sync succeeds without writing them. Any sector of those
//!   pages may be lost, even one that was durable, or a whole block ([`SimFs::set_block`]).
//! - Any call can fail, with or without taking effect ([`Fault`]). Writes can be short or torn.
//! - The directories themselves and the entry `LOCK` are durable as soon as they are created.
//!
//! To test every crash point, run a workload once and read [`SimFs::ops`], then rerun it with
//! [`SimFs::cut_at`] for each number. Alternatively, check [`SimFs::crash_images`] and
//! [`SimFs::kill_image`] after each call from a [`SimFs::on_step`] hook.
//!
//! ```
//! use hardlog::fs::{Dir, Fs, sim::{Model, Rng, SimFs}};
//!
//! let sim = SimFs::new(42);
//! sim.make_dirs()?;
//! sim.on_step(|sim, step| {
//!     for image in sim.crash_images(Model::Strict, 100, &mut Rng::new(step.number)) {
//!         // A real test opens the log on `image.fs`. Here: if "f" exists, it is complete.
//!         let bytes = image.fs.read_file(Dir::Root, "f");
//!         assert!(bytes.is_none_or(|bytes| bytes == b"whole"), "after {step}");
//!     }
//! });
//! let file = sim.create(Dir::Tmp, "f")?;
//! file.write_at(b"whole", 0)?;
//! file.sync()?; // without this sync, the assertion fails after the rename
//! sim.rename((Dir::Tmp, "f"), (Dir::Root, "f"))?;
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! The same seed and the same calls always produce the same bytes. Hangs, latency and partial
//! sector writes are not simulated.

mod content;
mod crash;
mod damage;
mod fault;
mod file;
mod inode;
mod state;
mod variants;

use std::{
    any::Any,
    fmt, io,
    mem::DropGuard,
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
    thread::{self, ThreadId},
    time::Duration,
};

pub use self::{
    crash::{CorruptSector, CrashImages, Image, Model},
    fault::{Call, EDQUOT, EIO, EMFILE, ENOSPC, EROFS, Effect, Fault, Step, When, is_power_off},
};
use self::{file::SimFile, inode::Inode, state::State};
use super::{
    Access, Dir, DirEntry, Errno, File, Fs, Kind, PAGE, check_name, holder::LOCK, lock_unpoisoned,
};
pub use crate::rng::Rng;

/// The free space reported by a disk with unlimited capacity, in bytes.
const UNBOUNDED: u64 = 1 << 40;
/// The Unix time at which the simulated clock starts.
const EPOCH_SECS: u64 = 1_700_000_000;

/// The callback of [`SimFs::on_step`].
type Hook = Box<dyn FnMut(&SimFs, &Step) + Send>;

/// A simulated disk. Clones are handles of the same disk.
#[derive(Clone)]
pub struct SimFs {
    shared: Arc<SimShared>,
}

struct SimShared {
    state: Mutex<State>,
    /// Held during each mutating call and its hook, so that the hook sees the disk exactly as the
    /// call left it.
    hook: Mutex<Option<Hook>>,
    /// The thread that is running the hook. Its own calls bypass the `hook` lock.
    hook_thread: Mutex<Option<ThreadId>>,
    /// Each guard returned by [`Fs::pin`] holds a clone.
    pins: Arc<()>,
}

impl SimFs {
    /// Creates an empty disk with unlimited capacity. All of its randomness derives from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::with(State::seeded(seed))
    }

    fn with(state: State) -> Self {
        let shared = SimShared {
            state: Mutex::new(state),
            hook: Mutex::new(None),
            hook_thread: Mutex::new(None),
            pins: Arc::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    // ---- Crash states

    /// Returns the disk as a new process would find it if this one were killed. The page cache and
    /// its unsynced changes remain. Locks, handles, faults, counters and the hook do not.
    #[must_use]
    pub fn kill_image(&self) -> Self {
        Self::with(self.state().killed())
    }

    /// Returns the states that a power failure could leave now, each as an independent disk.
    ///
    /// If there are more than `limit`, returns a sample of about `limit`, drawn with `rng` and
    /// starting with the extremes. Up to `limit` further states follow in which a failed writeback
    /// has corrupted a sector.
    pub fn crash_images(&self, model: Model, limit: usize, rng: &mut Rng) -> CrashImages {
        CrashImages::new(&self.state(), model, limit, rng)
    }

    /// Cuts the power at the mutating call with this number, or at the next one if the number has
    /// passed. That call and all later ones have no effect and fail with an [`is_power_off`] error.
    pub fn cut_at(&self, number: u64) {
        self.state().cut_at = Some(number);
    }

    /// Calls `hook` after every mutating call, even a failed one. Mutating calls from other threads
    /// block meanwhile. The hook may use the disk freely, except to set or clear a hook. Its own
    /// calls do not trigger it.
    pub fn on_step(&self, hook: impl FnMut(&SimFs, &Step) + Send + 'static) {
        *lock_unpoisoned(&self.shared.hook) = Some(Box::new(hook));
    }

    /// Removes the hook.
    pub fn clear_hook(&self) {
        *lock_unpoisoned(&self.shared.hook) = None;
    }

    // ---- Counters

    /// Returns the number of mutating calls so far, which is also the number of the next one.
    #[must_use]
    pub fn ops(&self) -> u64 {
        self.state().counts.mutating
    }

    /// Returns the number of calls of any kind so far, which is also the number of the next one.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.state().counts.all
    }

    /// Returns the number of calls of one kind so far.
    #[must_use]
    pub fn count(&self, call: Call) -> u64 {
        self.state().counts.of(call)
    }

    /// Returns the bytes that ordinary reads have asked for so far.
    #[must_use]
    pub fn read_len(&self) -> u64 {
        self.state().counts.read_len
    }

    /// Starts recording mutating calls for [`SimFs::steps`].
    pub fn record_steps(&self) {
        self.state().steps = Some(Vec::new());
    }

    /// The calls recorded so far.
    #[must_use]
    pub fn steps(&self) -> Vec<Step> {
        self.state().steps.clone().unwrap_or_default()
    }

    // ---- Fault injection

    /// Schedules a fault. If several faults match a call, the first one scheduled applies.
    pub fn inject(&self, fault: Fault) {
        self.state().faults.push(fault);
    }

    /// Removes all scheduled faults.
    pub fn clear_faults(&self) {
        self.state().faults.clear();
    }

    /// Returns the number of calls that faults have affected. Tests should check it, because a
    /// fault that never triggers proves nothing.
    #[must_use]
    pub fn faults_triggered(&self) -> u64 {
        self.state().faults_triggered
    }

    /// The former name of [`SimFs::faults_triggered`].
    #[must_use]
    pub fn struck(&self) -> u64 {
        self.faults_triggered()
    }

    /// Sets the capacity in bytes, or removes the limit with `None`. Space is allocated in 4 KiB
    /// pages. A capacity below the current usage is allowed and leaves no free space.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// Makes a failed writeback corrupt a whole block of `bytes` instead of a single sector, and
    /// makes [`Fs::block`] return `reported`. A test can pass different values to show that it
    /// detects the data loss that a wrong block size causes.
    ///
    /// # Panics
    /// If either value is not a power of two or is below 4 KiB.
    pub fn set_block(&self, bytes: u64, reported: u64) {
        let fits = |block: u64| block.is_power_of_two() && block >= PAGE;
        assert!(fits(bytes) && fits(reported), "blocks of {bytes} and {reported} bytes");
        let mut state = self.state();
        state.whole_block = Some(bytes);
        state.reported_block = Some(reported);
    }

    /// Simulates a file system that cannot flush the drive's cache, such as a network volume on
    /// macOS. Every sync then fails, unless [`Fs::check_sync`] has allowed weak syncs.
    pub fn set_weak_sync(&self) {
        self.state().weak_sync = true;
    }

    /// Moves a subdirectory to a separate disk with a capacity of `bytes`, or unlimited if `None`.
    /// Renames and links between it and other directories then fail with `EXDEV`. Crash images
    /// include both disks, each with its own journal ([`Model::Journal`]).
    ///
    /// # Panics
    /// If `dir` is the root or already contains a file.
    pub fn mount(&self, dir: Dir, bytes: Option<u64>) {
        let mut state = self.state();
        assert!(dir != Dir::Root, "the root cannot be moved to another disk");
        assert!(state.files(dir).next().is_none(), "{dir:?} is not empty");
        state.mounts.insert(dir, bytes);
    }

    /// Returns the bytes used on the root's disk, in whole 4 KiB pages. An unlinked file counts as
    /// long as it is open.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.state().used(Dir::Root)
    }

    // ---- Call dispatch

    fn state(&self) -> MutexGuard<'_, State> {
        lock_unpoisoned(&self.shared.state)
    }

    /// Runs a non-mutating call, unless a fault makes it fail.
    fn read_only_call<T>(
        &self,
        call: Call,
        run: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.state();
        match state.begin(call)? {
            None | Some(Effect::Short(_) | Effect::Lie) => run(&mut state),
            Some(Effect::Fail(errno) | Effect::DoneButFail(errno) | Effect::Torn(_, errno)) => {
                Err(io::Error::from_raw_os_error(errno))
            }
        }
    }

    /// Runs and records a mutating call, then calls the hook.
    fn step<T>(
        &self,
        step: Step,
        run: impl FnOnce(&mut State, Option<Effect>) -> io::Result<T>,
    ) -> io::Result<T> {
        self.step_with(step, run, io::Result::is_err)
    }

    /// Like [`Self::step`], with `failed` deciding whether the result is recorded as a failure.
    fn step_with<T>(
        &self,
        mut step: Step,
        run: impl FnOnce(&mut State, Option<Effect>) -> io::Result<T>,
        failed: impl FnOnce(&io::Result<T>) -> bool,
    ) -> io::Result<T> {
        let me = thread::current().id();
        let reentered = *lock_unpoisoned(&self.shared.hook_thread) == Some(me);
        // A log that is dropped after a hook has panicked still writes, and a second panic would abort.
        let mut hook =
            (!reentered && !thread::panicking()).then(|| lock_unpoisoned(&self.shared.hook));
        let result = {
            let mut state = self.state();
            let number = state.counts.mutating;
            let effect = state.begin(step.call)?;
            let result = run(&mut state, effect);
            step.number = number;
            step.failed = failed(&result);
            if let Some(steps) = &mut state.steps {
                steps.push(step.clone());
            }
            result
        };
        if let Some(hook) = hook.as_mut().and_then(|hook| hook.as_mut()) {
            *lock_unpoisoned(&self.shared.hook_thread) = Some(me);
            // The mark is cleared even if the hook panics.
            let _mark = DropGuard::new(&self.shared.hook_thread, |it| *lock_unpoisoned(it) = None);
            hook(self, &step);
        }
        result
    }
}

impl fmt::Debug for SimFs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state();
        f.debug_struct("SimFs").field("names", &state.names).finish_non_exhaustive()
    }
}

impl Fs for SimFs {
    fn root(&self) -> &Path {
        Path::new("sim")
    }

    fn make_dirs(&self) -> io::Result<()> {
        self.read_only_call(Call::MakeDirs, |state| {
            state.dirs_exist = true;
            Ok(())
        })
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        self.read_only_call(Call::List, |state| {
            state.check_dirs_exist()?;
            let found = |name: &str, kind, len| DirEntry { name: name.to_owned(), kind, len };
            let files =
                state.files(dir).map(|(name, inode)| found(name, Kind::File, inode.live.len));
            let subdirs = Dir::SUBDIRS.into_iter().filter(|_| dir == Dir::Root);
            Ok(files.chain(subdirs.map(|sub| found(sub.name(), Kind::Directory, 0))).collect())
        })
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        check_name(name)?;
        self.read_only_call(Call::Open, |state| {
            if state.dirs_exist && dir.subdir(name).is_some() {
                return Err(Errno::INVAL.into());
            }
            let ino = state.lookup(dir, name)?;
            Ok(SimFile::open(self, state, ino, access))
        })
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        check_name(name)?;
        self.step(step_on(Call::Create, dir, name), |state, effect| {
            let ino = run_with_fault(effect, || state.create(dir, name))?;
            Ok(SimFile::open(self, state, ino, Access::ReadWrite))
        })
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        check_name(from.1)?;
        check_name(to.1)?;
        self.step(step_on(Call::Rename, to.0, to.1), |state, effect| {
            run_with_fault(effect, || state.rename(from, to))
        })
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        check_name(from.1)?;
        check_name(to.1)?;
        self.step(step_on(Call::Create, to.0, to.1), |state, effect| {
            run_with_fault(effect, || state.link(from, to))
        })
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        check_name(name)?;
        self.step(step_on(Call::Unlink, dir, name), |state, effect| {
            run_with_fault(effect, || state.unlink(dir, name))
        })
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        self.step(step_on(Call::SyncDir, dir, ""), |state, effect| {
            state.check_can_sync()?;
            match effect {
                Some(Effect::Lie) => state.check_dirs_exist(),
                other => run_with_fault(other, || state.sync_dir(dir)),
            }
        })
    }

    fn check_sync(&self, weak: bool) -> io::Result<()> {
        let mut state = self.state();
        state.weak_sync_allowed = weak;
        state.check_can_sync()
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.read_only_call(Call::Lock, |state| {
            state.check_dirs_exist()?;
            if state.is_locked {
                return Err(Errno::WOULDBLOCK.into());
            }
            if state.lookup(Dir::Root, LOCK).is_err() {
                let ino = state.add(Inode::default());
                state.set_durable_entry(Dir::Root, LOCK, Some(ino));
            }
            state.locks_taken += 1;
            state.is_locked = true;
            Ok(())
        })?;
        Ok(Box::new(DropGuard::new(self.clone(), |fs| fs.state().is_locked = false)))
    }

    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Ok(Box::new(Arc::clone(&self.shared.pins)))
    }

    fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.shared.pins) > 1
    }

    fn lock_holder(&self) -> Option<String> {
        let state = self.state();
        state.is_locked.then(|| format!("holder {} of the simulated disk", state.locks_taken))
    }

    fn free_space(&self) -> io::Result<u64> {
        self.free_space_in(Dir::Root)
    }

    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        self.read_only_call(Call::FreeSpace, |state| {
            state.check_dirs_exist()?;
            Ok(state.free_pages(dir).map_or(UNBOUNDED, |pages| pages * PAGE))
        })
    }

    fn block(&self) -> u64 {
        self.state().reported_block.unwrap_or(PAGE)
    }

    fn random(&self) -> io::Result<u64> {
        self.read_only_call(Call::Random, |state| Ok(state.rng.next_u64()))
    }

    fn now(&self) -> Duration {
        let mut state = self.state();
        state.clock += 1;
        Duration::from_secs(EPOCH_SECS + state.clock)
    }

    fn wait(&self, pause: Duration) {
        self.state().clock += pause.as_secs();
    }
}

fn step_on(call: Call, dir: Dir, name: &str) -> Step {
    Step { number: 0, call, dir, name: name.to_owned(), offset: 0, len: 0, failed: false }
}

/// Runs a call for which faults can only cause an error, before or after it takes effect.
fn run_with_fault<T>(effect: Option<Effect>, run: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    match effect {
        None | Some(Effect::Short(_) | Effect::Lie) => run(),
        Some(Effect::Fail(errno) | Effect::Torn(_, errno)) => {
            Err(io::Error::from_raw_os_error(errno))
        }
        Some(Effect::DoneButFail(errno)) => {
            run()?;
            Err(io::Error::from_raw_os_error(errno))
        }
    }
}

#[cfg(test)]
mod tests;
