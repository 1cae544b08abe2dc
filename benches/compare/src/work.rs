//! The single-log workloads and their shared code: run settings, an open store, and a growing raw
//! file.
//!
//! In the write workloads, every contender runs once per round so that all see similar machine
//! conditions, and each ratio uses the raw baseline of the same round. Tables show the median,
//! minimum and maximum over the rounds.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use hardlog_benches::{data::Rng, shape::Shape};

use crate::store::{Kind, Result, Store, Sync};

pub mod buffered;
pub mod disturbed;
pub mod sealed;
pub mod threads;
pub mod writes;

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// A directory on the file system to measure.
    pub dir: PathBuf,
    /// The number of rounds. Results are medians over the rounds.
    pub rounds: usize,
    /// Whether to use small sizes, as a smoke test.
    pub quick: bool,
    /// How long each contender writes per round, if not the default.
    pub span: Option<Duration>,
    /// The size of the large logs and snapshots in MiB, if not the default.
    pub mib: Option<u64>,
    /// The batch sizes for the single-writer workloads. If empty, each workload has its default.
    pub shapes: Vec<Shape>,
    /// The number of threads for group commit, if not the default.
    pub threads: Option<usize>,
    /// The directory that receives plots.
    pub plots: Option<PathBuf>,
    /// The stores to compare.
    pub kinds: Vec<Kind>,
}

impl Plan {
    /// Returns `quick` in a quick run and `full` otherwise.
    #[must_use]
    pub fn pick<T>(&self, quick: T, full: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Returns how long each contender writes per round.
    #[must_use]
    pub fn span(&self) -> Duration {
        self.span.unwrap_or_else(|| self.pick(Duration::from_millis(100), Duration::from_secs(4)))
    }

    /// Returns the size of the large logs and snapshots in MiB.
    #[must_use]
    pub fn mib(&self) -> u64 {
        self.mib.unwrap_or_else(|| self.pick(16, 1024))
    }

    /// Returns the selected batch shapes, or `default` if none was selected.
    #[must_use]
    pub fn shapes_or<'a>(&'a self, default: &'a [Shape]) -> &'a [Shape] {
        if self.shapes.is_empty() { default } else { &self.shapes }
    }

    /// Waits for a quarter of a trial, so that a store can finish its background work after a fill.
    pub fn settle(&self) {
        std::thread::sleep(self.span() / 4);
    }

    /// Creates a temporary directory that is removed on drop.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn scratch(&self) -> io::Result<tempfile::TempDir> {
        tempfile::tempdir_in(&self.dir)
    }

    /// Prints a progress message to standard error, because a run takes many minutes.
    pub fn note(&self, what: &str) {
        use io::Write;
        let _ = writeln!(io::stderr(), "… {what}");
    }
}

/// Returns a random order of the contenders for one round. With a fixed order, each contender would
/// always inherit the pending disk work of the same predecessor.
fn shuffled(contenders: usize, rng: &mut Rng) -> Vec<usize> {
    let mut order: Vec<usize> = (0..contenders).collect();
    order.sort_by_cached_key(|_| rng.next_u64());
    order
}

/// An open store and the end of its log.
pub struct Contender {
    /// The name shown in result tables.
    pub name: &'static str,
    /// The index of the next entry to append.
    pub next: u64,
    store: Box<dyn Store>,
}

impl Contender {
    /// Opens or creates the store in a subdirectory of `dir` that is named after it.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn create(kind: &Kind, dir: &Path) -> Result<Self> {
        let dir = dir.join(kind.name);
        std::fs::create_dir_all(&dir)?;
        Ok(Self { name: kind.name, next: 1, store: (kind.open)(&dir, &hardlog::Options::new())? })
    }

    /// Appends `payloads` at the end of the log.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn append(&mut self, payloads: &[Bytes], sync: Sync) -> Result<()> {
        self.store.append(self.next, payloads, sync)?;
        self.next += payloads.len() as u64;
        Ok(())
    }

    /// Returns the underlying store.
    #[must_use]
    pub fn store(&self) -> &dyn Store {
        &*self.store
    }

    /// Closes the store cleanly.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn close(self) -> Result<()> {
        self.store.close()
    }
}

/// A raw file that grows with each write. It is the baseline for stores that do not preallocate.
#[derive(Debug)]
pub struct Growing {
    file: File,
    offset: u64,
}

impl Growing {
    /// Creates an empty file.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn create(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().write(true).create_new(true).open(path)?;
        Ok(Self { file, offset: 0 })
    }

    /// Appends `bytes` to the file.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(())
    }

    /// Calls `fdatasync`.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
