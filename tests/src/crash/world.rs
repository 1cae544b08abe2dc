//! A log on a simulated disk, and the operations that make up a history.
//!
//! Most letters match those of `tests/model/model.py`, so that a history can run on both. Each
//! operation first records its intended effect in the oracle, so that a power cut during the
//! operation can be checked. It then runs, and compares what readers see with the prediction.

mod full_disk;
mod modes;
mod payloads;

use std::{
    io::Write,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use hardlog::{
    Class, Entry, EntryId, Error, HardState, Log, Options, RecoveryReport, SnapshotMark, Verdict,
    fs::{
        Dir, SyncPoint,
        sim::{Call, EIO, ENOSPC, Effect, Fault, Model, Rng, SimFs, When},
    },
};

use super::{
    explore::is_bounded,
    oracle::{Oracle, RecoveredDisk, row_of},
};
use crate::{
    evidence,
    groups::{create_default_log_only, last_of},
    mode::ModeOptions,
    view::{Op, View, batch_of},
};

/// Each operation's letter and description.
pub const OPS: [(char, &str); 36] = [
    ('e', "append a small entry"),
    ('b', "append an entry over several sectors"),
    ('z', "append an entry of zeros"),
    ('a', "append up to the end of a sector"),
    ('p', "append up to the end of a page"),
    ('g', "append up to 16 bytes before the end of a page"),
    ('n', "append an empty entry and two more in one batch"),
    ('L', "append entries until the segment is full"),
    ('t', "replace the last entry"),
    ('u', "replace the last two entries"),
    ('v', "vote in a new term"),
    ('V', "vote and replace the last entry in one batch"),
    ('C', "commit all"),
    ('m', "set an ordered slot"),
    ('M', "set a promise slot"),
    ('A', "acknowledge a loss"),
    ('l', "trim to the last entry, without a sync"),
    ('s', "sync"),
    ('f', "fail a sync"),
    ('F', "fail a sync and the successor's sync"),
    ('G', "fail a sync and the successor's rename"),
    ('W', "append with a torn write that fails"),
    ('S', "append with a short write"),
    ('N', "append with a write that fails with ENOSPC"),
    ('i', "write an idle marker"),
    ('r', "rotate"),
    ('q', "rotate, failing before the rename"),
    ('j', "rotate, failing at the successor's sync"),
    ('w', "rotate, failing after the rename"),
    ('y', "rotate, failing at the directory's sync"),
    ('T', "snapshot and trim to the last entry"),
    ('R', "install a snapshot beyond the end"),
    ('o', "close and open"),
    ('k', "kill -9 and open"),
    ('x', "power cut and open"),
    ('D', "kill -9 and open on a full disk, twice; vote, trim"),
];

/// The result of an operation.
#[derive(Debug)]
pub enum StepResult {
    /// The operation ran.
    Done,
    /// The operation does not apply in this state, or the log is poisoned.
    Unused,
}

/// A description of a violated guarantee.
pub type Violation = String;
/// Called after each call that changes the disk.
pub type Hook = Arc<dyn Fn(&SimFs) + Send + Sync>;

/// The log under test and its expected state.
pub struct World {
    /// The disk.
    pub fs: SimFs,
    pub(super) groups: bool,
    log: Option<Log>,
    view: View,
    options: Options,
    /// The checker shares these settings, because it needs the keys to open the crash states.
    pub(super) mode: Arc<Mutex<ModeOptions>>,
    buffers: bool,
    replaces_tail: bool,
    oracle: Arc<Mutex<Oracle>>,
    hook: Hook,
    model: Model,
    rng: Rng,
    payloads: u64,
    /// Whether a fault was injected since the last open.
    fault_injected: bool,
    /// With an even seed, the log computes the page checksums of recycled files.
    seed: u64,
}

/// The options that most tests use: small segments and no background threads.
#[must_use]
pub fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false).snapshot_chunk(4096)
}

impl World {
    /// Starts with an empty disk and no log.
    #[must_use]
    pub fn new(seed: u64, model: Model, oracle: Arc<Mutex<Oracle>>, hook: Hook) -> Self {
        Self {
            fs: SimFs::new(seed),
            groups: false,
            log: None,
            view: View::new(1),
            options: options(),
            mode: Arc::default(),
            buffers: false,
            replaces_tail: false,
            oracle,
            hook,
            model,
            rng: Rng::new(seed ^ 0x5EED),
            payloads: 0,
            fault_injected: false,
            seed,
        }
    }

    /// Sets, for later opens, whether batches are buffered until a sync, whether trimmed segments
    /// are recycled, and whether an open replaces a nearly empty last segment.
    pub fn configure(&mut self, buffer: bool, recycle: bool, replace_tail: bool) {
        (self.buffers, self.replaces_tail) = (buffer, replace_tail);
        let reuse_files = usize::from(recycle) * 2;
        let options = options().gather_always(buffer).reuse_files(reuse_files);
        // Both cases occur in production, since the background worker computes the checksums late.
        self.options = options.sum_files(self.seed.is_multiple_of(2));
    }

    /// Sets the actual and the reported block size, and makes a segment hold at least four blocks.
    pub fn set_block(&mut self, bytes: u64, reported: u64) {
        self.fs.set_block(bytes, reported);
        self.options = self.options.clone().segment_size((4 * bytes).max(32 << 10));
    }

    /// Whether the newest segment is a recycled file.
    #[must_use]
    pub fn is_active_recycled(&self) -> bool {
        let mut names = self.fs.names(Dir::Root);
        names.retain(|name| name.ends_with(".wal"));
        let newest = names.iter().max().and_then(|name| self.fs.read_file(Dir::Root, name));
        newest.is_some_and(|bytes| evidence::is_recycled(&bytes))
    }

    /// Creates the log.
    ///
    /// # Errors
    /// If that fails.
    pub fn create(&mut self) -> Result<(), Violation> {
        self.arm();
        let (fs, options) =
            (Arc::new(self.fs.clone()), lock(&self.mode).apply(self.options.clone()));
        let log = if self.groups {
            create_default_log_only(fs, options)
        } else {
            Log::create_on(fs, options)
        };
        let log = log.map_err(|e| format!("create failed: {e}"))?;
        self.rebase(log)
    }

    /// Reopens the log with one sync omitted, and makes everything written so far durable.
    ///
    /// # Errors
    /// If the log does not open.
    pub fn omit(&mut self, point: SyncPoint) -> Result<(), Violation> {
        self.options = self.options.clone().omit_sync(point);
        self.kill()?;
        self.fs.settle();
        Ok(())
    }

    /// Runs one operation.
    ///
    /// # Errors
    /// A description of the violated guarantee.
    pub fn run(&mut self, op: char) -> Result<StepResult, Violation> {
        let done = self.operate(op)?;
        if let (StepResult::Done, Some(log)) = (&done, &self.log) {
            let seen = View::of(log).map_err(|what| format!("after {op}: {what}"))?;
            if seen != self.view {
                let (seen, wanted) = (seen.brief(), self.view.brief());
                return Err(format!("after {op} readers see {seen}, expected {wanted}"));
            }
        }
        Ok(done)
    }

    fn operate(&mut self, op: char) -> Result<StepResult, Violation> {
        let last = self.view.next().saturating_sub(1);
        match op {
            'e' => self.append(20),
            'b' => self.append_compressible(900),
            'z' => self.write(&[self.entry_of(Bytes::from_static(&[0; 900]))]),
            'a' => self.append(self.fill(512, 0)),
            'p' => self.append(self.fill(4096, 0)),
            'g' => self.append(self.fill(4096, 4096 - 16)),
            'n' => self.append_three(),
            'L' => self.fill_segment(),
            't' => self.replace_last(1),
            'u' => self.replace_last(2),
            'v' => {
                let vote = self.next_vote();
                self.write(&[Op::Hard(vote)])
            }
            'V' => self.vote_and_replace(),
            'C' => self.commit(last),
            'm' => self.set_slot(Class::Ordered),
            'M' => self.set_slot(Class::Promise),
            'A' if self.view.lost.is_none() => Ok(StepResult::Unused),
            'A' => self.write(&[Op::Acknowledge]),
            'l' if self.view.entries.len() < 2 => Ok(StepResult::Unused),
            'l' => self.write(&[Op::Trim(last)]),
            's' => self.sync(&[]),
            'f' => self.sync(&[(Call::Sync, 0, Effect::Fail(EIO))]),
            'F' => {
                self.sync(&[(Call::Sync, 0, Effect::Fail(EIO)), (Call::Sync, 1, Effect::Fail(EIO))])
            }
            'G' => {
                let rename = (Call::Rename, 0, Effect::DoneButFail(EIO));
                self.sync(&[(Call::Sync, 0, Effect::Fail(EIO)), rename])
            }
            'W' => self.failing_append(Effect::Torn(700, EIO)),
            'S' => self.failing_append(Effect::Short(600)),
            'N' => self.failing_append(Effect::Torn(512, ENOSPC)),
            'i' => self.marker(),
            'r' => self.rotate(None),
            'q' => self.rotate(Some((Call::Create, 0, Effect::Fail(ENOSPC)))),
            'j' => self.rotate(Some((Call::Sync, 0, Effect::Fail(EIO)))),
            'w' => self.rotate(Some((Call::Rename, 0, Effect::DoneButFail(EIO)))),
            'y' => self.rotate(Some((Call::SyncDir, 0, Effect::Fail(EIO)))),
            'T' => self.snapshot_and_trim(),
            'R' => self.install(),
            'o' => self.reopen(),
            'k' => self.kill(),
            'x' => self.power_cut(),
            'D' => self.full_disk(),
            other => Err(format!("unknown operation {other:?}")),
        }
    }

    // ---- writing

    fn write(&mut self, ops: &[Op]) -> Result<StepResult, Violation> {
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        let mut after = self.view.clone();
        ops.iter().for_each(|op| after.apply(op));
        let seq = last_of(log) + 1;
        lock(&self.oracle).wrote(&after, ops, seq);
        let result = log.write(&batch_of(ops));
        let mut oracle = lock(&self.oracle);
        match result {
            Ok(ticket) if ticket.sequence() == seq => {
                self.view = after;
                oracle.settle();
                Ok(StepResult::Done)
            }
            Ok(ticket) => Err(format!("got sequence {}, expected {seq}", ticket.sequence())),
            Err(Error::Poisoned { .. }) => {
                oracle.refused(seq);
                Ok(StepResult::Unused)
            }
            Err(Error::Io { .. } | Error::Full { .. }) if self.fault_injected => {
                oracle.failed(seq);
                if log.halted().is_none() {
                    oracle.settle();
                }
                Ok(StepResult::Done)
            }
            Err(e) => Err(format!("a write failed: {e}")),
        }
    }

    fn append(&mut self, len: usize) -> Result<StepResult, Violation> {
        let payload = self.payload(len);
        self.write(&[self.entry_of(payload)])
    }

    fn append_three(&mut self) -> Result<StepResult, Violation> {
        let (at, term) = (self.view.next(), self.view.hard_state.hard.0.max(self.last_term()));
        let payloads = [Bytes::new(), self.payload(300), self.payload(9)];
        let entries = (at..).zip(payloads).map(|(i, p)| Entry::new(i, term, p));
        self.write(&[Op::Entries(entries.collect())])
    }

    /// Appends until the log has rotated.
    fn fill_segment(&mut self) -> Result<StepResult, Violation> {
        let before = self.log.as_ref().map(Log::incarnation);
        for _ in 0..3 {
            match self.append(9000)? {
                StepResult::Done if self.log.as_ref().map(Log::incarnation) == before => {}
                other => return Ok(other),
            }
        }
        Err("three large entries did not fill a segment".to_owned())
    }

    fn replace_last(&mut self, count: u64) -> Result<StepResult, Violation> {
        let at = self.view.next().saturating_sub(count);
        if at <= self.view.commit || at < self.view.first {
            return Ok(StepResult::Unused);
        }
        let entry = Entry::new(at, self.last_term() + 1, self.payload(24));
        self.write(&[Op::Truncate(at), Op::Entries(vec![entry])])
    }

    fn vote_and_replace(&mut self) -> Result<StepResult, Violation> {
        let at = self.view.next().saturating_sub(1);
        if at <= self.view.commit || at < self.view.first {
            return Ok(StepResult::Unused);
        }
        let hs = self.next_vote();
        let entry = Entry::new(at, hs.term, self.payload(600));
        self.write(&[Op::Hard(hs), Op::Truncate(at), Op::Entries(vec![entry])])
    }

    fn next_vote(&mut self) -> HardState {
        let term = self.view.hard_state.hard.0.max(self.last_term()) + 1;
        let vote = Some(1 + self.rng.below(3) as u64);
        HardState { term, vote, commit: self.view.commit }
    }

    fn commit(&mut self, last: u64) -> Result<StepResult, Violation> {
        if last <= self.view.commit {
            return Ok(StepResult::Unused);
        }
        self.write(&[Op::Hard(HardState { commit: last, ..self.view.hard_state() })])
    }

    fn set_slot(&mut self, class: Class) -> Result<StepResult, Violation> {
        let value = self.payload(8);
        self.write(&[Op::Meta(class, value)])
    }

    fn failing_append(&mut self, effect: Effect) -> Result<StepResult, Violation> {
        if self.buffers {
            // A buffered batch is written by the sync.
            return match self.append(900)? {
                StepResult::Done => self.sync(&[(Call::Write, 0, effect)]),
                StepResult::Unused => Ok(StepResult::Unused),
            };
        }
        self.inject(Call::Write, 0, effect);
        let done = self.append(900);
        self.fs.clear_faults();
        done
    }

    // ---- durability

    fn sync(&mut self, faults: &[(Call, u64, Effect)]) -> Result<StepResult, Violation> {
        let Some(log) = &self.log else { return Ok(StepResult::Unused) };
        if log.durable() >= log.written() && log.halted().is_none() {
            return Ok(StepResult::Unused);
        }
        let halted = log.halted().is_some();
        faults.iter().for_each(|&(call, nth, effect)| self.inject(call, nth, effect));
        let Some(log) = &self.log else { return Ok(StepResult::Unused) };
        let result = log.sync();
        self.fs.clear_faults();
        let mut oracle = lock(&self.oracle);
        oracle.acknowledge();
        match result {
            Ok(()) if log.durable() >= log.written() => {
                if log.halted().is_none() {
                    oracle.settle();
                }
                Ok(StepResult::Done)
            }
            Ok(()) => Err("sync succeeded but left unsynced writes".to_owned()),
            Err(Error::Poisoned { .. }) if halted => Ok(StepResult::Unused),
            Err(e) if faults.len() < 2 => Err(format!("sync failed: {e}")),
            Err(_) => Ok(StepResult::Done),
        }
    }

    fn marker(&mut self) -> Result<StepResult, Violation> {
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        match log.marker_now() {
            Ok(true) => Ok(StepResult::Done),
            Ok(false) | Err(Error::Poisoned { .. }) => Ok(StepResult::Unused),
            Err(e) => Err(format!("a marker failed: {e}")),
        }
    }

    fn rotate(&mut self, fault: Option<(Call, u64, Effect)>) -> Result<StepResult, Violation> {
        let Some(log) = &self.log else { return Ok(StepResult::Unused) };
        if let Some((call, nth, effect)) = fault {
            if log.sync().is_err() {
                return Ok(StepResult::Unused);
            }
            self.inject(call, nth, effect);
        }
        let waits = self.fs.names(Dir::Tmp).iter().any(|name| name.starts_with("spare-of-"));
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        let result = log.rotate_now();
        self.fs.clear_faults();
        let mut oracle = lock(&self.oracle);
        oracle.acknowledge();
        // On a full disk the log deletes its recycled files and retries, so the rotation succeeds.
        let helped = waits && result.is_ok();
        match (result, fault.filter(|(call, ..)| *call != Call::Create || !helped)) {
            (Ok(()), None) => {
                oracle.settle();
                Ok(StepResult::Done)
            }
            (Ok(()), Some(_)) => Err("a rotation succeeded although a call failed".to_owned()),
            (Err(Error::Poisoned { .. }), _) => Ok(StepResult::Unused),
            (Err(_), Some(_)) => Ok(StepResult::Done),
            (Err(e), None) => Err(format!("a rotation failed: {e}")),
        }
    }

    // ---- snapshots

    fn snapshot(&mut self, id: EntryId) -> Result<Option<SnapshotMark>, Violation> {
        let payload = self.payload(700);
        let Some(log) = &self.log else { return Ok(None) };
        let wrong = |e: &dyn std::fmt::Display| format!("a snapshot failed: {e}");
        let mut writer = log.snapshots().begin(id, b"meta").map_err(|e| wrong(&e))?;
        writer.write_all(&payload).map_err(|e| wrong(&e))?;
        writer.commit().map(Some).map_err(|e| wrong(&e))
    }

    fn snapshot_and_trim(&mut self) -> Result<StepResult, Violation> {
        let last = self.view.next().saturating_sub(1);
        let Some(id) = last.checked_sub(1).and_then(|index| self.view.id(index)) else {
            return Ok(StepResult::Unused);
        };
        if id.index < self.view.first || self.view.mark.is_some_and(|m| m.id.index >= id.index) {
            return Ok(StepResult::Unused);
        }
        let Some(mark) = self.snapshot(id)? else { return Ok(StepResult::Unused) };
        self.write_and_reclaim(&[Op::Mark(mark), Op::Trim(last)])
    }

    fn install(&mut self) -> Result<StepResult, Violation> {
        let term = self.view.hard_state.hard.0.max(self.last_term()).max(1);
        let id = EntryId::new(self.view.next() + 2, term);
        let Some(mark) = self.snapshot(id)? else { return Ok(StepResult::Unused) };
        let hs = HardState { term, commit: id.index, ..self.view.hard_state() };
        let hs =
            if hs.term > self.view.hard_state.hard.0 { HardState { vote: None, ..hs } } else { hs };
        self.write_and_reclaim(&[Op::Reset(id.index + 1, Some(id)), Op::Hard(hs), Op::Mark(mark)])
    }

    fn write_and_reclaim(&mut self, ops: &[Op]) -> Result<StepResult, Violation> {
        if let StepResult::Unused = self.write(ops)? {
            return Ok(StepResult::Unused);
        }
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        let result = log.reclaim();
        lock(&self.oracle).acknowledge();
        match result {
            Ok(()) => Ok(StepResult::Done),
            Err(Error::Poisoned { .. }) => Ok(StepResult::Unused),
            Err(e) => Err(format!("reclaim failed: {e}")),
        }
    }

    // ---- restarts

    fn reopen(&mut self) -> Result<StepResult, Violation> {
        let Some(log) = self.log.take() else { return Ok(StepResult::Unused) };
        let clean = match log.close() {
            Ok(()) => true,
            Err(Error::Poisoned { .. }) => false,
            Err(e) => return Err(format!("close failed: {e}")),
        };
        lock(&self.oracle).acknowledge();
        self.open(clean && !self.fault_injected)
    }

    fn kill(&mut self) -> Result<StepResult, Violation> {
        self.switch(self.fs.kill_image());
        self.open(!self.fault_injected)
    }

    fn power_cut(&mut self) -> Result<StepResult, Violation> {
        let images = self.fs.crash_images(self.model, 6, &mut self.rng);
        let mut images: Vec<SimFs> =
            images.filter(|image| image.harmed.is_none()).map(|image| image.fs).collect();
        let pick = self.rng.below(images.len());
        self.switch(images.swap_remove(pick));
        self.open(false)
    }

    /// Drops the log and continues on another disk image.
    fn switch(&mut self, fs: SimFs) {
        self.fs.clear_hook();
        self.log = None;
        self.fs = fs;
        self.arm();
    }

    fn open(&mut self, clean: bool) -> Result<StepResult, Violation> {
        let undamaged = self.fs.kill_image();
        let options = self.options_for_open().carry(self.replaces_tail || is_bounded(&self.fs));
        let opened = Log::open_on(Arc::new(self.fs.clone()), options);
        let (log, report) = opened.map_err(|e| format!("open failed: {e}"))?;
        lock(&self.mode).confirm(&report)?;
        let view = View::of(&log)?;
        if let Some(why) = &report.read_only {
            return Err(format!("an open is read-only: {why}"));
        }
        {
            let oracle = lock(&self.oracle);
            let disk_state =
                RecoveredDisk { fault: None, undamaged: &undamaged, found: &undamaged };
            oracle.check_recovery(&view, &report, &disk_state)?;
            self.is_clean(&report, clean, oracle.newest())?;
        }
        self.rebase(log)?;
        Ok(StepResult::Done)
    }

    /// If `clean`, as after a close or a SIGKILL without faults, checks that no new loss is
    /// reported.
    fn is_clean(
        &self,
        report: &RecoveryReport,
        clean: bool,
        before: Option<&View>,
    ) -> Result<(), Violation> {
        let new = report.maybe_lost.is_some() && before.is_some_and(|view| view.lost.is_none());
        if clean && (new || report.verdict != Some(Verdict::CleanEnd)) {
            let row = row_of(report);
            return Err(format!("nothing was lost, but the report is {row}, {report}"));
        }
        Ok(())
    }

    fn rebase(&mut self, log: Log) -> Result<(), Violation> {
        self.view = View::of(&log)?;
        if log.durable() < log.written() {
            return Err("the open left unsynced writes".to_owned());
        }
        let seq = last_of(&log);
        lock(&self.oracle).rebase(self.view.clone(), seq, log.syncer());
        self.log = Some(log);
        self.fault_injected = false;
        Ok(())
    }

    fn arm(&self) {
        let hook = Arc::clone(&self.hook);
        self.fs.on_step(move |fs, _| hook(fs));
    }

    fn inject(&mut self, call: Call, nth: u64, effect: Effect) {
        self.fault_injected = true;
        let when = When::Kind(call, self.fs.count(call) + nth);
        self.fs.inject(Fault::once(when, effect));
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.fs.clear_hook();
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
