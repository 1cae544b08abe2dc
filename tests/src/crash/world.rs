//! A log on a simulated disk, and the operations that make up a history.
//!
//! The operations include those of `tests/model/model.py` for a single log, with the same letters,
//! so that a history can run on both. Each operation first records its intended effect in the
//! ledger, so that a power cut during the operation can be checked. It then runs, and compares what
//! readers see with the prediction.

mod durability;
mod full_disk;
mod modes;
mod payloads;
mod restarts;
mod snapshots;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use hardlog::{
    Class, Entry, Error, HardState, Log, Options,
    fs::{
        Dir,
        sim::{Call, EIO, ENOSPC, Effect, Fault, Model, Rng, SimFs, When},
    },
    internal::SyncPoint,
};

use crate::{
    evidence,
    groups::{create_default_log_only, last_of},
    history::ledger::Ledger,
    lock,
    mode::ModeOptions,
    view::{Op, View, batch_of},
};

/// Each operation's letter and description.
pub const OPS: [(char, &str); 38] = [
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
    ('W', "append with a complete write that fails"),
    ('X', "append with a torn write that fails"),
    ('S', "append with a short write"),
    ('N', "append with a write that fails with ENOSPC"),
    ('i', "write an idle marker"),
    ('r', "rotate"),
    ('j', "rotate, failing to create the successor"),
    ('q', "rotate, failing at the successor's sync"),
    ('w', "rotate, failing after the rename"),
    ('y', "rotate, failing at the directory's sync"),
    ('T', "snapshot and trim to the last entry"),
    ('R', "install a snapshot beyond the end"),
    ('I', "install a snapshot beyond the end, in a new term"),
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
    ledger: Arc<Mutex<Ledger>>,
    hook: Hook,
    model: Model,
    rng: Rng,
    payloads: u64,
    /// Whether a fault was injected since the last open.
    fault_injected: bool,
    seed: u64,
}

/// The options that most tests use: small segments and no background threads.
#[must_use]
pub fn options() -> Options {
    Options::new().reuse_files(2).segment_size(32 << 10).background(false).snapshot_chunk(4096)
}

impl World {
    /// Starts with an empty disk and no log.
    #[must_use]
    pub fn new(seed: u64, model: Model, ledger: Arc<Mutex<Ledger>>, hook: Hook) -> Self {
        Self {
            fs: SimFs::new(seed),
            groups: false,
            log: None,
            view: View::new(1),
            options: options(),
            mode: Arc::default(),
            buffers: false,
            replaces_tail: false,
            ledger,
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
        self.options = options().gather_always(buffer).reuse_files(reuse_files);
    }

    /// Sets the actual and the reported block size, and makes a segment hold at least four blocks.
    pub fn set_block(&mut self, bytes: u64, reported: u64) {
        self.fs.set_block(bytes, reported);
        self.set_segment_size((4 * bytes).max(32 << 10));
    }

    /// Sets the segment size for later opens.
    pub fn set_segment_size(&mut self, bytes: u64) {
        self.options = self.options.clone().segment_size(bytes);
    }

    /// Whether a failure prevents writes.
    #[must_use]
    pub fn is_halted(&self) -> bool {
        self.log.as_ref().is_some_and(|log| log.halted().is_some())
    }

    /// Whether the newest segment is a recycled file.
    #[must_use]
    pub fn is_active_recycled(&self) -> bool {
        let newest = self.newest_segment().and_then(|name| self.fs.read_file(Dir::Root, &name));
        newest.is_some_and(|bytes| evidence::is_recycled(&bytes))
    }

    fn newest_segment(&self) -> Option<String> {
        self.fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal")).max()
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
            'v' => self.write(&[Op::Hard(self.next_vote())]),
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
            'W' => self.failing_append(Effect::DoneButFail(EIO)),
            'X' => self.failing_append(Effect::Torn(700, EIO)),
            'S' => self.failing_append(Effect::Short(600)),
            'N' => self.failing_append(Effect::Torn(512, ENOSPC)),
            'i' => self.marker(),
            'r' => self.rotate(None),
            'j' => self.rotate(Some((Call::Create, 0, Effect::Fail(ENOSPC)))),
            'q' => self.rotate(Some((Call::Sync, 0, Effect::Fail(EIO)))),
            'w' => self.rotate(Some((Call::Rename, 0, Effect::DoneButFail(EIO)))),
            'y' => self.rotate(Some((Call::SyncDir, 0, Effect::Fail(EIO)))),
            'T' => self.snapshot_and_trim(),
            'R' => self.install(self.view.hard_state()),
            'I' => self.install(HardState { term: self.term() + 1, vote: None, commit: 0 }),
            'o' => self.reopen(),
            'k' => self.kill(),
            'x' => self.power_cut(),
            'D' => self.full_disk(),
            other => Err(format!("unknown operation {other:?}")),
        }
    }

    fn write(&mut self, ops: &[Op]) -> Result<StepResult, Violation> {
        let Some(log) = &mut self.log else { return Ok(StepResult::Unused) };
        let seq = last_of(log) + 1;
        lock(&self.ledger).expect_batch(&[(None, ops.to_vec())], seq);
        let result = log.write(&batch_of(ops));
        let mut ledger = lock(&self.ledger);
        match result {
            Ok(ticket) if ticket.sequence() == seq => {
                ops.iter().for_each(|op| self.view.apply(op));
                ledger.settle();
                Ok(StepResult::Done)
            }
            Ok(ticket) => Err(format!("got sequence {}, expected {seq}", ticket.sequence())),
            Err(Error::Poisoned { .. }) => {
                ledger.refused();
                Ok(StepResult::Unused)
            }
            Err(Error::Io { .. } | Error::Full { .. }) if self.fault_injected => {
                ledger.failed();
                if log.halted().is_none() {
                    ledger.settle();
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
        let at = self.view.next();
        let term = self.term();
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
        let entry = Entry::new(at, self.term() + 1, self.payload(24));
        self.write(&[Op::Truncate(at), Op::Entries(vec![entry])])
    }

    fn vote_and_replace(&mut self) -> Result<StepResult, Violation> {
        let at = self.view.next().saturating_sub(1);
        if at <= self.view.commit || at < self.view.first {
            return Ok(StepResult::Unused);
        }
        let hs = HardState { term: self.term() + 1, ..self.next_vote() };
        let entry = Entry::new(at, hs.term, self.payload(600));
        self.write(&[Op::Hard(hs), Op::Truncate(at), Op::Entries(vec![entry])])
    }

    fn next_vote(&self) -> HardState {
        let term = self.view.hard_state.hard.0 + 1;
        HardState { term, vote: Some(1 + term % 3), commit: self.view.commit }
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
