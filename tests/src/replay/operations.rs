//! Implements the operations of `model.py --list` on the engine.

use std::{
    io::Write,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use hardlog::{
    Batch, Class, Entry, EntryId, Error, HardState, Log,
    fs::{
        Dir, SyncPoint,
        sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, Step, When},
    },
};

use super::{
    oracle::{Extent, Oracle},
    state::{HardStateView, PROMISE_SLOT, SLOT, Seen, View, options},
};

/// All letters.
pub const LETTERS: &str = "ebzapgtuvCmMlsfFGWirqwTRokx";
/// The operations that apply to a poisoned log.
pub const AFTER_POISON: &str = "kx";

const SECTOR: u64 = 512;
const PAGE: u64 = 4096;
/// The overhead of a batch with one entry: batch header, section header, run and entry record.
const BATCH_FIXED: u64 = 40 + 16 + 32 + 8;
/// The length of the zeroed batch header that ends each write.
const ZERO_HEADER: u64 = 40;
/// The offset of the initial synced length in a segment header.
const INITIAL_SYNCED_LEN_AT: usize = 120;

/// A log on a simulated disk, and its expected state.
pub struct World {
    /// The disk since the last restart.
    pub fs: SimFs,
    /// The record of what was written and acknowledged.
    pub(super) oracle: Arc<Mutex<Oracle>>,
    log: Option<Log>,
    view: View,
    hard_state: HardStateView,
    payloads: u64,
    dirty: bool,
    poisoned: bool,
    rng: Rng,
    omitted: Option<SyncPoint>,
    watch: Box<dyn Fn(&SimFs)>,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// The operation ran.
    Done,
    /// The operation does not apply in this state, so the history ends before it.
    Nothing,
    /// The log was reopened, on the disk that is now in `World::fs`.
    Reopened,
}

type Result<T = StepResult> = std::result::Result<T, Error>;

impl World {
    /// Starts with an empty disk and no log. The log will omit the sync `omitted`, if given.
    #[must_use]
    pub fn new(seed: u64, omitted: Option<SyncPoint>) -> Self {
        let mut world = Self {
            omitted,
            watch: Box::new(|_| {}),
            fs: SimFs::new(seed),
            oracle: Arc::default(),
            log: None,
            view: View::new(),
            hard_state: HardStateView::default(),
            payloads: 0,
            dirty: false,
            poisoned: false,
            rng: Rng::new(seed),
        };
        let oracle = Arc::clone(&world.oracle);
        world.watch(move |fs| {
            let oracle = Arc::clone(&oracle);
            fs.record_steps();
            fs.on_step(move |fs, step| note(&oracle, fs, step));
        });
        world
    }

    /// Calls `watch` with each disk image before it is used. This replaces the default hook, which
    /// only records the locations of batches.
    pub(super) fn watch(&mut self, watch: impl Fn(&SimFs) + 'static) {
        watch(&self.fs);
        self.watch = Box::new(watch);
    }

    /// Creates the log.
    ///
    /// # Errors
    /// Any error from the engine.
    pub fn create(&mut self) -> Result<()> {
        let log = Log::create_on(Arc::new(self.fs.clone()), options(self.omitted))?;
        self.on_opened(log)
    }

    /// Whether the log is poisoned.
    #[must_use]
    pub fn is_poisoned(&self) -> bool {
        self.poisoned
    }

    /// Runs one operation, and compares the log's contents with the prediction.
    ///
    /// # Errors
    /// An unexpected error from the engine.
    ///
    /// # Panics
    /// If the letter is unknown, or the log's contents differ from what was written.
    pub fn step(&mut self, letter: char) -> Result {
        let (before, stopped) = ((self.view.clone(), self.hard_state.clone()), self.poisoned);
        let did = match letter {
            'e' => self.append(20),
            'b' => self.append(900),
            'z' => self.append_entry(vec![0; 900]),
            'a' => self.append(self.fill(SECTOR, 0)),
            'p' => self.append(self.fill(PAGE, 0)),
            'g' => self.append(self.fill(PAGE, PAGE - 16)),
            't' => self.replace_last(1),
            'u' => self.replace_last(2),
            'v' => self.vote(),
            'C' => self.commit(),
            'm' | 'M' => self.meta(letter == 'M'),
            'l' => self.trim(),
            's' => self.sync(),
            'f' | 'F' | 'G' => self.failing_sync(letter),
            'W' => self.failing_append(),
            'i' => self.marker(),
            'r' => self.rotate(),
            'q' | 'w' => self.failing_rotate(letter),
            'T' => self.snapshot(),
            'R' => self.install(),
            'o' => self.close(),
            'k' => self.reopen(self.fs.kill_image()),
            'x' => self.power_cut(),
            other => panic!("unknown operation {other}"),
        }?;
        if did == StepResult::Done && !self.poisoned {
            let seen = Seen::of(self.log())?;
            let expected = (&self.view, &self.hard_state);
            assert_eq!(
                (&seen.view, &seen.hard_state),
                expected,
                "after {letter}, before any crash"
            );
        }
        if matches!(letter, 'o' | 'k') && !stopped {
            assert_eq!((&self.view, &self.hard_state), (&before.0, &before.1), "after {letter}");
        }
        Ok(did)
    }

    pub(super) fn oracle(&self) -> MutexGuard<'_, Oracle> {
        self.oracle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn log(&self) -> &Log {
        self.log.as_ref().expect("the log is open between operations")
    }

    fn log_mut(&mut self) -> &mut Log {
        self.log.as_mut().expect("the log is open between operations")
    }

    fn on_opened(&mut self, log: Log) -> Result<()> {
        let seen = Seen::of(&log)?;
        self.oracle().rebase(&seen, log.durable().sequence());
        (self.view, self.hard_state) = (seen.view, seen.hard_state);
        (self.dirty, self.poisoned) = (false, false);
        self.log = Some(log);
        Ok(())
    }

    /// Writes a batch after which the log must show `view` and `hard_state`.
    fn write(
        &mut self,
        batch: &Batch,
        view: View,
        hard_state: HardStateView,
        lowest: Option<u64>,
    ) -> Result {
        self.oracle().writes(view.clone(), &hard_state, lowest);
        (self.view, self.hard_state) = (view, hard_state);
        self.dirty = true;
        let ticket = self.log_mut().write(batch)?;
        assert_eq!(
            ticket.sequence(),
            self.oracle().last_seq(),
            "each batch takes one sequence number"
        );
        Ok(StepResult::Done)
    }

    // ---- entries

    /// The offset of the next batch.
    fn end(&self) -> u64 {
        let name = segments(&self.fs).pop().expect("a log has a segment");
        let written = self.oracle().end_of(&name);
        written.unwrap_or_else(|| initial_synced_len(&self.fs, &name))
    }

    /// Length of a payload with which a batch ends at `rest` modulo `unit`.
    fn fill(&self, unit: u64, rest: u64) -> usize {
        let mut len = (unit + rest - (self.end() + BATCH_FIXED) % unit) % unit;
        if len == 0 {
            len = unit;
        }
        usize::try_from(len).expect("at most a page")
    }

    fn payload(&mut self, len: usize) -> Vec<u8> {
        self.payloads += 1;
        let mut bytes = format!("{:08}", self.payloads).into_bytes();
        bytes.resize(len.max(1), b'p');
        bytes
    }

    fn append(&mut self, len: usize) -> Result {
        let payload = self.payload(len);
        self.append_entry(payload)
    }

    fn append_entry(&mut self, payload: Vec<u8>) -> Result {
        let (batch, view) = self.appended(payload);
        let lowest = Some(self.view.next());
        self.write(&batch, view, self.hard_state.clone(), lowest)
    }

    fn appended(&self, payload: Vec<u8>) -> (Batch, View) {
        let (mut batch, mut view) = (Batch::new(), self.view.clone());
        let term = self.term();
        batch.append([Entry::new(view.next(), term, payload.clone())]);
        view.entries.push((term, payload));
        (batch, view)
    }

    /// The term for a new entry, which is never lower than that of the previous entry.
    fn term(&self) -> u64 {
        self.hard_state.hard.0.max(self.view.last_term())
    }

    fn replace_last(&mut self, count: u64) -> Result {
        let at = self.view.next().saturating_sub(count);
        if at <= self.view.commit || at < self.view.first {
            return Ok(StepResult::Nothing);
        }
        let (term, payload) = (self.term() + 1, self.payload(24));
        let mut view = self.view.clone();
        view.entries.truncate(
            usize::try_from(at - view.first).expect("the log length should fit in usize"),
        );
        view.entries.push((term, payload.clone()));
        let mut batch = Batch::new();
        batch.truncate_from(at).append([Entry::new(at, term, payload)]);
        self.write(&batch, view, self.hard_state.clone(), Some(at))
    }

    // ---- hard state, slots

    fn hard(&mut self, term: u64, vote: Option<u64>, commit: u64) -> Result {
        let (mut view, mut hard_state) = (self.view.clone(), self.hard_state.clone());
        (hard_state.hard, view.commit) = ((term, vote), commit);
        let mut batch = Batch::new();
        batch.hard_state(HardState { term, vote, commit });
        self.write(&batch, view, hard_state, None)
    }

    fn vote(&mut self) -> Result {
        let term = self.hard_state.hard.0 + 1;
        self.hard(term, Some(1 + term % 3), self.view.commit)
    }

    fn commit(&mut self) -> Result {
        let last = self.view.next() - 1;
        if last == self.view.commit {
            return Ok(StepResult::Nothing);
        }
        self.hard(self.hard_state.hard.0, self.hard_state.hard.1, last)
    }

    fn meta(&mut self, promise: bool) -> Result {
        let (mut view, mut hard_state) = (self.view.clone(), self.hard_state.clone());
        let value = format!("value {}", self.oracle().last_seq()).into_bytes();
        let mut batch = Batch::new();
        if promise {
            hard_state.slot = Some(value.clone());
            batch.meta(PROMISE_SLOT, Class::Promise, value);
        } else {
            view.slot = Some(value.clone());
            batch.meta(SLOT, Class::Ordered, value);
        }
        self.write(&batch, view, hard_state, None)
    }

    // ---- durability

    fn sync(&mut self) -> Result {
        if !self.dirty {
            return Ok(StepResult::Nothing);
        }
        self.log().sync()?;
        self.oracle().ack();
        self.dirty = false;
        Ok(StepResult::Done)
    }

    /// Injects a fault at the nth call of a kind, counted from now.
    fn inject(&self, call: Call, nth: u64, effect: Effect, lasting: bool) {
        let when = When::Kind(call, self.fs.count(call) + nth);
        self.fs.inject(Fault { when, effect, lasting });
    }

    /// Fails a sync. With `f` the log continues in a successor. With `F` the successor's sync fails
    /// too, and with `G` its rename does.
    fn failing_sync(&mut self, letter: char) -> Result {
        if !self.dirty {
            return Ok(StepResult::Nothing);
        }
        self.inject(Call::Sync, 0, Effect::Fail(EIO), letter == 'F');
        if letter == 'G' {
            self.inject(Call::Rename, 0, Effect::DoneButFail(EIO), false);
        }
        let result = self.log().sync();
        self.fs.clear_faults();
        if letter == 'f' {
            result?;
            self.oracle().ack_in_successor();
            self.dirty = false;
            return Ok(StepResult::Done);
        }
        self.stopped(&result.expect_err("the sync must fail if its successor does"))
    }

    fn stopped(&mut self, error: &Error) -> Result {
        let (again, write) = (self.log().sync(), self.append_refused());
        assert!(matches!(again, Err(Error::Poisoned { .. })), "after {error}: {again:?}");
        assert!(matches!(write, Err(Error::Poisoned { .. })), "after {error}: {write:?}");
        self.poisoned = true;
        Ok(StepResult::Done)
    }

    fn append_refused(&mut self) -> Result<()> {
        let (batch, _) = self.appended(vec![0xFF]);
        self.log_mut().write(&batch).map(|_| ())
    }

    /// Makes a write take effect but return an error. The log continues in a successor, without the
    /// batch.
    fn failing_append(&mut self) -> Result {
        let at = self.end();
        if at >= 5 * PAGE {
            return Ok(StepResult::Nothing);
        }
        let payload = self.payload(900);
        let (batch, view) = self.appended(payload);
        // The first writes may be zero-filling. If the fault hits one, retry with the next write.
        for nth in 0..100 {
            let before = self.oracle().clone();
            let lowest = Some(self.view.next());
            self.oracle().writes(view.clone(), &self.hard_state, lowest);
            self.oracle().will_fail();
            self.inject(Call::Write, nth, Effect::DoneButFail(EIO), false);
            let result = self.log_mut().write(&batch);
            self.fs.clear_faults();
            assert!(result.is_err(), "the write must fail");
            let steps = self.fs.steps();
            let failed = steps.iter().rfind(|step| step.failed && step.call == Call::Write);
            let failed = failed.expect("a write should have failed");
            if failed.offset == at {
                self.oracle().ack_in_successor();
                self.dirty = false;
                return Ok(StepResult::Done);
            }
            *self.oracle() = before;
        }
        panic!("the batch was not among the first 100 writes");
    }

    fn marker(&mut self) -> Result {
        let written = self.log_mut().marker_now()?;
        self.dirty |= written;
        Ok(if written { StepResult::Done } else { StepResult::Nothing })
    }

    fn rotate(&mut self) -> Result {
        self.log_mut().rotate_now()?;
        self.oracle().ack_in_successor();
        self.dirty = false;
        Ok(StepResult::Done)
    }

    /// Fails a rotation. With `q` the successor's sync fails and the old segment stays active. With
    /// `w` the rename fails.
    fn failing_rotate(&mut self, letter: char) -> Result {
        if letter == 'q' {
            self.inject(Call::Sync, u64::from(self.dirty), Effect::Fail(EIO), false);
        } else {
            self.inject(Call::Rename, 0, Effect::DoneButFail(EIO), false);
        }
        let result = self.log_mut().rotate_now();
        self.fs.clear_faults();
        let error = result.expect_err("the rotation must fail");
        self.oracle().ack();
        self.dirty = false;
        if letter == 'w' { self.stopped(&error) } else { Ok(StepResult::Done) }
    }

    // ---- snapshots and trims

    fn trimmed(&self, first: u64) -> View {
        let mut view = self.view.clone();
        let gone: Vec<_> = view
            .entries
            .drain(
                ..usize::try_from(first - view.first).expect("the entry count should fit in usize"),
            )
            .collect();
        view.prev = (first - 1, gone.last().map_or(view.prev.1, |entry| entry.0));
        view.first = first;
        view
    }

    fn trim(&mut self) -> Result {
        let last = self.view.next() - 1;
        if last <= self.view.first {
            return Ok(StepResult::Nothing);
        }
        let mut batch = Batch::new();
        batch.trim_before(last);
        self.write(&batch, self.trimmed(last), self.hard_state.clone(), None)
    }

    fn put_snapshot(&self, id: EntryId) -> Result<hardlog::SnapshotMark> {
        let mut writer = self.log().snapshots().begin(id, b"")?;
        let written = writer.write_all(b"snapshot");
        written.map_err(|source| Error::Io { op: "write", path: "snapshot".into(), source })?;
        writer.commit()
    }

    fn snapshot(&mut self) -> Result {
        let last = self.view.next() - 1;
        if last <= self.view.first || self.view.mark.is_some_and(|mark| mark + 1 >= last) {
            return Ok(StepResult::Nothing);
        }
        let mark = self.put_snapshot(self.log().id_at(last - 1)?)?;
        let mut view = self.trimmed(last);
        view.mark = Some(last - 1);
        let mut batch = Batch::new();
        batch.snapshot_mark(mark).trim_before(last);
        self.write(&batch, view, self.hard_state.clone(), None)?;
        self.reclaim()
    }

    fn install(&mut self) -> Result {
        let (at, term) = (self.view.next() + 2, self.term());
        let id = EntryId::new(at, term);
        let mark = self.put_snapshot(id)?;
        let ((hard_term, vote), slot) = (self.hard_state.hard, self.view.slot.clone());
        let (first, prev, mark_at) = (at + 1, (at, term), Some(at));
        let view = View { first, prev, entries: Vec::new(), commit: at, slot, mark: mark_at };
        let mut batch = Batch::new();
        batch
            .reset(first, Some(id))
            .hard_state(HardState { term: hard_term, vote, commit: at })
            .snapshot_mark(mark);
        self.write(&batch, view, self.hard_state.clone(), Some(first))?;
        self.reclaim()
    }

    /// Syncs, records the trim as durable, and deletes obsolete files.
    fn reclaim(&mut self) -> Result {
        self.log_mut().reclaim()?;
        self.oracle().ack();
        self.dirty = false;
        Ok(StepResult::Done)
    }

    // ---- restarts

    fn close(&mut self) -> Result {
        self.log.take().expect("the log is open between operations").close()?;
        self.oracle().ack();
        let fs = self.fs.clone();
        self.open(fs)
    }

    /// Drops the log without closing it, as a SIGKILL would, and opens `fs`.
    fn reopen(&mut self, fs: SimFs) -> Result {
        self.log = None;
        self.open(fs)
    }

    fn open(&mut self, fs: SimFs) -> Result {
        (self.watch)(&fs);
        let (log, _) = Log::open_on(Arc::new(fs.clone()), options(self.omitted))?;
        self.fs = fs;
        self.on_opened(log)?;
        Ok(StepResult::Reopened)
    }

    fn power_cut(&mut self) -> Result {
        let images = self.fs.crash_images(Model::Strict, 6, &mut self.rng);
        let mut images: Vec<SimFs> =
            images.filter(|image| image.harmed.is_none()).map(|image| image.fs).collect();
        let pick = self.rng.below(images.len());
        self.reopen(images.swap_remove(pick))
    }
}

/// Records the location of a written batch or marker in the oracle.
pub(super) fn note(oracle: &Mutex<Oracle>, fs: &SimFs, step: &Step) {
    if step.call != Call::Write || step.dir != Dir::Root || !step.name.ends_with(".wal") {
        return;
    }
    let (start, end) = (step.offset, (step.offset + step.len).saturating_sub(ZERO_HEADER));
    let bytes = fs.read_file(Dir::Root, &step.name).unwrap_or_default();
    let range = usize::try_from(start).unwrap_or(0)..usize::try_from(end).unwrap_or(0);
    let bytes = bytes.get(range).unwrap_or_default();
    // Ignore zero-filling.
    if bytes.iter().any(|byte| *byte != 0) {
        let place = Extent { file: step.name.clone(), start, end };
        oracle.lock().unwrap_or_else(PoisonError::into_inner).saw_write(place, bytes);
    }
}

/// Names of the segments, oldest first.
pub(super) fn segments(fs: &SimFs) -> Vec<String> {
    let mut names = fs.names(Dir::Root);
    names.retain(|name| name.ends_with(".wal"));
    names.sort();
    names
}

fn initial_synced_len(fs: &SimFs, name: &str) -> u64 {
    let bytes = fs.read_file(Dir::Root, name).unwrap_or_default();
    word(&bytes, INITIAL_SYNCED_LEN_AT)
}

/// The 64-bit word at an offset; 0 beyond the end.
pub(super) fn word(bytes: &[u8], at: usize) -> u64 {
    let raw = bytes.get(at..at + 8).and_then(|raw| raw.try_into().ok());
    raw.map_or(0, u64::from_le_bytes)
}
