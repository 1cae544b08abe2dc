//! Synced writes to any store: from one writer, or from many threads that each wait until their own
//! entry is durable. The stores are either growing or steady.

use std::{fmt, path::Path};

use tempfile::TempDir;

use super::{Plan, State};
use crate::{
    arrivals::Pace,
    contender::Contender,
    data::PAYLOAD,
    disk,
    queue::Queue,
    rounds::{RAW, Rounds},
    shape::Shape,
    store::{Kind, Result, Sync},
    trial::Trial,
};

/// A trial of a growing store ends early after this many payload bytes, if the plan has a limit.
const GROWTH_MAX: usize = 512 << 20;

/// Who writes what.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// One writer syncs every batch. The baseline is a preallocated file.
    Writer(Shape),
    /// This many threads each commit one entry at a time. The baseline is a [`Queue`].
    Threads(usize),
}

impl Load {
    /// Returns what one write appends.
    #[must_use]
    pub const fn shape(self) -> Shape {
        match self {
            Self::Writer(shape) => shape,
            Self::Threads(_) => Shape { count: 1, len: PAYLOAD },
        }
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Writer(shape) => write!(f, "{shape} + sync"),
            Self::Threads(count) => write!(f, "{count} threads, {} each", self.shape()),
        }
    }
}

/// The stores of a measurement. Steady stores are filled once and serve all loads. A growing store
/// is created for each trial, because one store would fill the disk.
#[derive(Debug)]
pub struct Stores<'a> {
    plan: &'a Plan,
    kinds: &'a [Kind],
    /// Empty if the stores are growing.
    steady: Vec<Contender>,
    /// The last field, so that it is removed after the stores have closed.
    scratch: TempDir,
}

impl<'a> Stores<'a> {
    /// Prepares one store of each kind.
    ///
    /// # Errors
    /// Returns any store or I/O error.
    pub fn new(plan: &'a Plan, kinds: &'a [Kind], state: State) -> Result<Self> {
        let scratch = plan.scratch()?;
        let create = |kind| Contender::steady(plan, kind, scratch.path());
        let steady = match state {
            State::Growing => Vec::new(),
            State::Steady => kinds.iter().map(create).collect::<Result<_>>()?,
        };
        Ok(Self { plan, kinds, steady, scratch })
    }

    /// Runs the rounds of one load. The stores follow the baseline in the result.
    ///
    /// # Errors
    /// Returns any store or I/O error.
    pub fn run(&self, load: Load) -> Result<Rounds<Trial>> {
        let Self { plan, kinds, .. } = *self;
        let raw_dir = tempfile::tempdir_in(self.scratch.path())?;
        let queue = Queue::new(plan.raw_file(raw_dir.path())?);
        plan.schedule().run_at_load(1 + kinds.len(), |contender, pace| {
            if contender == RAW {
                return self.raw_trial(load, pace, &queue, raw_dir.path());
            }
            if let Some(log) = self.steady.get(contender - 1) {
                return self.trial(load, pace, log, usize::MAX);
            }
            let dir = tempfile::tempdir_in(self.scratch.path())?;
            let log = Contender::growing(plan, &kinds[contender - 1], dir.path())?;
            let bytes_max = if plan.limit.is_set() { GROWTH_MAX } else { usize::MAX };
            let trial = self.trial(load, pace, &log, bytes_max / load.shape().bytes())?;
            log.close()?;
            Ok(trial)
        })
    }

    fn raw_trial(&self, load: Load, pace: Pace, queue: &Queue, dir: &Path) -> Result<Trial> {
        let span = self.plan.span();
        let joined = load.shape().payloads().concat();
        Ok(match load {
            Load::Writer(_) => {
                let mut file = queue.file();
                Trial::run_paced(dir, span, usize::MAX, pace, || file.commit(&joined))?
            }
            Load::Threads(count) => {
                Trial::run_threads(dir, span, count, pace, &|| queue.commit(&joined))?
            }
        })
    }

    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    fn trial(&self, load: Load, pace: Pace, log: &Contender, count_max: usize) -> Result<Trial> {
        let span = self.plan.span();
        let payloads = load.shape().payloads();
        let trial = match load {
            Load::Writer(_) => Trial::run_paced(log.dir(), span, count_max, pace, || {
                log.append(&payloads, Sync::Yes)
            })?,
            Load::Threads(count) => {
                Trial::run_threads(log.dir(), span, count, pace, &|| log.commit(&payloads[0]))?
            }
        };
        Ok(Trial { disk_bytes: disk::used(log.dir())? as f64, ..trial })
    }

    /// Closes the stores cleanly.
    ///
    /// # Errors
    /// Returns any error from a store.
    pub fn close(self) -> Result<()> {
        self.steady.into_iter().try_for_each(Contender::close)
    }
}
