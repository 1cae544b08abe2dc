//! Injects a one-time or permanent fault at each file system call of a fixed history, which covers
//! every kind of write and several recoveries.
//!
//! In each run, nothing may panic, every error must be one that a failing disk can cause, and
//! readers must still see what was written. After the fault is cleared, a power cut or SIGKILL must
//! lose nothing that was acknowledged, by the same rules as in the crash test. If the fault was
//! a full disk, the log must accept writes again without being reopened, unless it was poisoned.

pub mod groups;

use std::{io::Write, sync::Arc};

use bytes::Bytes;
use hardlog::{
    Class, Entry, EntryId, Error, HardState, Log, Options, RecoveryReport, SnapshotMark,
    fs::{
        Dir,
        sim::{ENOSPC, Effect, Fault, Model, Rng, SimFs},
    },
};
use hardlog_effort::payloads::Payloads;

use crate::{
    Check,
    crash::{recovery::RecoveredDisk, world::options},
    evidence::is_recycled,
    history::ledger::Ledger,
    view::{Op, View, batch_of},
};

/// The result of a run with one injected fault.
#[derive(Debug, Default)]
pub struct Run {
    /// The number of calls that the fault affected.
    pub struck: u64,
    /// The number of errors returned to the caller.
    pub errors: u64,
    /// Whether the log was poisoned.
    pub poisoned: bool,
    /// The number of crash images that were opened and checked at the end.
    pub checked: u64,
}

impl Run {
    /// Records an error, which must be one that a failing disk can cause.
    fn record_error(&mut self, e: &Error) -> Check {
        self.errors += 1;
        match e {
            Error::Poisoned { .. } => {
                self.poisoned = true;
                Ok(())
            }
            Error::Io { .. } | Error::Full { .. } => Ok(()),
            other => Err(format!("unexpected kind of error: {other}")),
        }
    }
}

/// The engine configuration under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A single caller, with each batch written immediately.
    Plain,
    /// Batches are buffered until the next sync, as they are while another sync is running.
    Buffered,
    /// Trimmed segments are recycled, and the history writes to a recycled segment.
    Recycled,
}

struct Harness {
    fs: SimFs,
    mode: Mode,
    options: Options,
    log: Option<Log>,
    view: View,
    ledger: Ledger,
    run: Run,
}

/// Returns the number of calls that the history makes without a fault.
///
/// # Errors
/// If the history fails anyway.
pub fn count(mode: Mode) -> Check<u64> {
    let fs = SimFs::new(3);
    let mut harness = Harness::new(fs.clone(), mode);
    harness.history()?;
    if harness.run.errors > 0 || harness.log.is_none() {
        return Err("the history fails without any fault".to_owned());
    }
    Ok(fs.calls())
}

/// Runs the history with a fault.
///
/// # Errors
/// A description of the violated guarantee.
pub fn run_with_fault(fault: Fault, mode: Mode) -> Check<Run> {
    let effect = fault.effect;
    let mut harness = Harness::new(SimFs::new(3), mode);
    harness.fs.inject(fault);
    harness.history()?;
    harness.check_after_fault(effect)?;
    Ok(harness.run)
}

impl Harness {
    fn new(fs: SimFs, mode: Mode) -> Self {
        let reuse_files = usize::from(mode == Mode::Recycled) * 2;
        let options = options().gather_always(mode == Mode::Buffered).reuse_files(reuse_files);
        let (view, ledger, run) = (View::new(1), Ledger::default(), Run::default());
        Self { fs, mode, options, log: None, view, ledger, run }
    }

    /// Performs every kind of write, including a rotation of a full segment and three recoveries.
    fn history(&mut self) -> Check {
        self.create()?;
        self.append(1, 3, 20)?;
        self.sync()?;
        self.hard(1, Some(1), 2)?;
        self.write(&[Op::Meta(Class::Promise, Bytes::from_static(b"vow"))])?;
        self.append(1, 3, 6000)?;
        self.sync()?;
        self.append(1, 2, 5000)?;
        self.replace(2)?;
        self.marker()?;
        self.sync()?;
        self.reopen(false)?;
        self.write(&[Op::Meta(Class::Ordered, Bytes::from_static(b"slot"))])?;
        self.append(2, 2, 300)?;
        self.rotate()?;
        self.append(2, 2, 300)?;
        self.snapshot_and_trim()?;
        self.reuse()?;
        self.append(2, 1, 40)?;
        self.sync()?;
        self.reopen(true)?;
        self.hard(3, None, 0)?;
        self.append(3, 1, 900)?;
        if self.mode == Mode::Recycled {
            // Only segments that this process created are recycled.
            self.rotate()?;
        }
        self.install()?;
        self.reuse()?;
        self.append(3, 2, 10)?;
        self.sync()?;
        self.reopen(false)?;
        self.append(3, 1, 10)?;
        self.sync()
    }

    /// Rotates until a recycled segment is active, and writes to it.
    fn reuse(&mut self) -> Check {
        if self.mode != Mode::Recycled {
            return Ok(());
        }
        self.rotate()?;
        self.rotate()?;
        let mut names = self.fs.names(Dir::Root);
        names.retain(|name| name.ends_with(".wal"));
        let newest = names.iter().max().and_then(|name| self.fs.read_file(Dir::Root, name));
        if self.fs.struck() == 0 && !newest.is_some_and(|bytes| is_recycled(&bytes)) {
            return Err("no segment was recycled".to_owned());
        }
        self.append(2, 3, 300)?;
        self.write(&[Op::Meta(Class::Promise, Bytes::from_static(b"another"))])?;
        self.marker()
    }

    // ---- Steps: each predicts its effect, runs, and records the result

    fn create(&mut self) -> Check {
        let created = Log::create_on(Arc::new(self.fs.clone()), self.options.clone());
        let log = created.or_else(|e| {
            self.run.record_error(&e)?;
            self.fs.clear_faults();
            match self.open() {
                Ok((log, _)) => Ok(log),
                Err(Error::NotALog { .. }) => {
                    let log = Log::create_on(Arc::new(self.fs.clone()), self.options.clone());
                    log.map_err(|e| format!("the second create failed: {e}"))
                }
                Err(e) => Err(format!("open failed after a failed create: {e}")),
            }
        })?;
        self.resume(log, &RecoveryReport::default())
    }

    fn open(&self) -> hardlog::Result<(Log, RecoveryReport)> {
        Log::open_on(Arc::new(self.fs.clone()), self.options.clone())
    }

    fn write(&mut self, ops: &[Op]) -> Check {
        let Some(log) = &mut self.log else { return Ok(()) };
        let seq = log.written().sequence() + 1;
        self.ledger.expect_batch(&[(None, ops.to_vec())], seq);
        match log.write(&batch_of(ops)) {
            Ok(_) => {
                ops.iter().for_each(|op| self.view.apply(op));
                self.ledger.settle();
                Ok(())
            }
            Err(e) => {
                match e {
                    Error::Poisoned { .. } => self.ledger.refused(),
                    _ => self.ledger.failed(),
                }
                if log.halted().is_none() {
                    self.ledger.settle();
                }
                self.run.record_error(&e)?;
                self.readable()
            }
        }
    }

    /// Appends entries whose term is at least `term`.
    fn append(&mut self, term: u64, count: u64, len: usize) -> Check {
        let last = self.view.entries.last().map(|(id, _)| *id).or(self.view.prev);
        let term = term.max(last.map_or(0, |id| id.term));
        for index in self.view.next()..self.view.next() + count {
            if index != self.view.next() {
                break; // an earlier append failed
            }
            let payload = Payloads::colliding(0).distinct(term << 32 | index, len);
            self.write(&[Op::Entries(vec![Entry::new(index, term, payload)])])?;
        }
        Ok(())
    }

    fn replace(&mut self, term: u64) -> Check {
        let at = self.view.next().saturating_sub(2);
        if at <= self.view.commit || at < self.view.first {
            return Ok(());
        }
        let term = self.view.id(at).map_or(term, |id| id.term.max(term));
        let entry = Entry::new(at, term, "another");
        self.write(&[Op::Truncate(at), Op::Entries(vec![entry])])
    }

    fn hard(&mut self, term: u64, vote: Option<u64>, commit: u64) -> Check {
        let now = self.view.hard_state();
        let last = self.view.next().saturating_sub(1);
        let commit = commit.min(last).max(now.commit);
        self.write(&[Op::Hard(HardState { term: term.max(now.term), vote, commit })])
    }

    fn sync(&mut self) -> Check {
        let Some(log) = &self.log else { return Ok(()) };
        let result = log.sync();
        let all = log.durable() == log.written();
        self.ledger.acknowledge();
        match result {
            Ok(()) if all => {
                if log.halted().is_none() {
                    self.ledger.settle();
                }
                Ok(())
            }
            Ok(()) => Err("sync succeeded but left unsynced writes".to_owned()),
            Err(e) => {
                self.run.record_error(&e)?;
                self.readable()
            }
        }
    }

    fn marker(&mut self) -> Check {
        let Some(log) = &mut self.log else { return Ok(()) };
        let result = log.marker_now().map(|_| ());
        self.done(result)
    }

    fn rotate(&mut self) -> Check {
        let Some(log) = &mut self.log else { return Ok(()) };
        let result = log.rotate_now();
        self.done(result)
    }

    fn reclaim(&mut self) -> Check {
        let Some(log) = &mut self.log else { return Ok(()) };
        let result = log.reclaim();
        self.done(result)
    }

    fn done(&mut self, result: hardlog::Result<()>) -> Check {
        self.ledger.acknowledge();
        match result {
            Ok(()) => Ok(()),
            Err(e) => {
                self.run.record_error(&e)?;
                self.readable()
            }
        }
    }

    fn snapshot(&mut self, id: EntryId) -> Check<Option<SnapshotMark>> {
        let Some(log) = &self.log else { return Ok(None) };
        let made = log.snapshots().begin(id, b"").and_then(|mut writer| {
            // `commit` reports any write error.
            let _ = writer.write_all(&[5; 600]);
            writer.commit()
        });
        match made {
            Ok(mark) => Ok(Some(mark)),
            Err(e) => self.run.record_error(&e).map(|()| None),
        }
    }

    fn snapshot_and_trim(&mut self) -> Check {
        let Some(id) = self.view.id(self.view.next().saturating_sub(3)) else { return Ok(()) };
        let Some(mark) = self.snapshot(id)? else { return Ok(()) };
        self.write(&[Op::Mark(mark), Op::Trim(id.index + 1)])?;
        self.reclaim()
    }

    fn install(&mut self) -> Check {
        let id = EntryId::new(self.view.next() + 4, 3);
        let Some(mark) = self.snapshot(id)? else { return Ok(()) };
        let hs = HardState { commit: id.index, ..self.view.hard_state() };
        self.write(&[Op::Reset(id.index + 1, Some(id)), Op::Hard(hs), Op::Mark(mark)])?;
        self.reclaim()
    }

    /// Closes or drops the log and reopens it. If the open fails, clears the fault and retries.
    fn reopen(&mut self, close: bool) -> Check {
        let Some(log) = self.log.take() else { return Ok(()) };
        if close {
            let closed = log.close();
            self.ledger.acknowledge();
            closed.or_else(|e| self.run.record_error(&e))?;
        } else {
            drop(log);
        }
        let (log, report) = match self.open() {
            Ok(opened) => opened,
            Err(e) => {
                self.run.record_error(&e)?;
                self.fs.clear_faults();
                self.open_and_check(self.fs.clone())?
            }
        };
        // If the log opened read-only, the next write tries to make it writable.
        self.run.errors += u64::from(report.read_only.is_some());
        self.resume(log, &report)
    }

    // ---- Checks

    /// Checks an opened log and continues with it. The model keeps the payloads that the fault
    /// makes unreadable, so that they are compared later.
    fn resume(&mut self, log: Log, report: &RecoveryReport) -> Check {
        let found = [(None, Some(View::single(&log)?))].into();
        let (state, lost) = self.ledger.check(&found, report, false)?;
        ensure!(lost.is_empty(), "acknowledged batches {lost:?} are lost ({report})");
        self.view = View::clone(&state[&None]);
        self.ledger = Ledger::new(state, log.durable().sequence(), log.syncer());
        self.log = Some(log);
        Ok(())
    }

    /// Checks that readers still see what was written after an error.
    fn readable(&self) -> Check {
        let Some(log) = &self.log else { return Ok(()) };
        let seen = View::single(log)?;
        if seen.matches(&self.view) && seen.hard_state == self.view.hard_state {
            return Ok(());
        }
        Err(format!("after an error readers see {}, not {}", seen.brief(), self.view.brief()))
    }

    /// Opens a disk that has no fault, so everything must be readable.
    fn open_and_check(&self, fs: SimFs) -> Check<(Log, RecoveryReport)> {
        let found = fs.kill_image();
        let opened = Log::open_on(Arc::new(fs), self.options.clone());
        let (log, report) = opened.map_err(|e| format!("open failed without a fault: {e}"))?;
        let view = View::of(&log)?;
        RecoveredDisk::undamaged(&found).check(&self.ledger, &view, &report)?;
        if let Some(mark) = view.mark {
            log.snapshots().verify(mark.id).map_err(|e| format!("the marked snapshot: {e}"))?;
        }
        Ok((log, report))
    }

    /// Clears the fault, and checks that no acknowledged data is missing and that writes resume.
    fn check_after_fault(&mut self, effect: Effect) -> Check {
        self.run.struck = self.fs.struck();
        self.fs.clear_faults();
        self.readable()?;
        let killed = [(self.fs.kill_image(), "kill -9")];
        let cut = self.fs.crash_images(Model::Strict, 6, &mut Rng::new(1));
        let cut = cut.filter(|image| image.harmed.is_none()).map(|image| (image.fs, "power cut"));
        for (fs, what) in killed.into_iter().chain(cut) {
            self.open_and_check(fs).map_err(|why| format!("{what}: {why}"))?;
            self.run.checked += 1;
        }
        let before = self.view.clone();
        let (errors, full) = (self.run.errors, matches!(effect, Effect::Fail(ENOSPC)));
        self.append(9, 1, 50)?;
        self.sync()?;
        let stopped = self.run.errors > errors;
        if stopped && full && !self.run.poisoned {
            return Err("writes still fail although space is available".to_owned());
        }
        if stopped && !self.run.poisoned {
            return Err("writes fail without a fault, but the log is not poisoned".to_owned());
        }
        if !stopped && self.view == before {
            return Err("nothing was appended".to_owned());
        }
        self.reopen(true)?;
        self.append(9, 1, 50)?;
        self.sync()?;
        if self.log.as_ref().is_some_and(|log| log.halted().is_some()) {
            return Err("the log is halted after a reopen".to_owned());
        }
        Ok(())
    }
}
