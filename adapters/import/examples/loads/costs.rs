//! Measures what this process costs, with the counters of Linux.

use std::{fmt, fs, os::unix::fs::MetadataExt, path::Path};

use crate::Result;

/// The unit of a file's block count.
const BLOCK_LEN: u64 = 512;

pub(crate) struct Costs {
    /// The bytes that were passed to write calls.
    pub(crate) written: u64,
    /// The bytes that the kernel had to write to the device. A page counts once per writeback.
    pub(crate) flushed: u64,
    /// The most allocated bytes of the directory in any sample.
    pub(crate) disk: u64,
    /// By how many bytes the peak resident memory has grown.
    pub(crate) memory: u64,
    /// The user and system time of all threads.
    pub(crate) cpu_millis: u64,
}

impl Costs {
    /// The counters of this process since its start.
    fn read(disk: u64) -> Result<Self> {
        let process = procfs::process::Process::myself()?;
        let (io, stat) = (process.io()?, process.stat()?);
        Ok(Self {
            written: io.wchar,
            flushed: io.write_bytes,
            disk,
            memory: process.status()?.vmhwm.ok_or("the kernel reports no peak memory")? << 10,
            cpu_millis: (stat.utime + stat.stime) * 1000 / procfs::ticks_per_second(),
        })
    }

    /// Reverses `Display`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split_whitespace().map(str::parse);
        let mut next = || numbers.next()?.ok();
        Some(Self {
            written: next()?,
            flushed: next()?,
            disk: next()?,
            memory: next()?,
            cpu_millis: next()?,
        })
    }
}

impl fmt::Display for Costs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { written, flushed, disk, memory, cpu_millis } = self;
        write!(f, "{written} {flushed} {disk} {memory} {cpu_millis}")
    }
}

pub(crate) struct Meter<'a> {
    dir: &'a Path,
    before: Costs,
    disk_peak: u64,
}

impl<'a> Meter<'a> {
    pub(crate) fn start(dir: &'a Path) -> Result<Self> {
        Ok(Self { dir, before: Costs::read(0)?, disk_peak: 0 })
    }

    pub(crate) fn sample_disk(&mut self) {
        self.disk_peak = self.disk_peak.max(disk_usage(self.dir));
    }

    pub(crate) fn finish(mut self) -> Result<Costs> {
        self.sample_disk();
        let after = Costs::read(self.disk_peak)?;
        Ok(Costs {
            written: after.written - self.before.written,
            flushed: after.flushed - self.before.flushed,
            disk: after.disk,
            memory: after.memory.saturating_sub(self.before.memory),
            cpu_millis: after.cpu_millis - self.before.cpu_millis,
        })
    }
}

/// A file that a background thread deletes meanwhile counts as empty.
fn disk_usage(path: &Path) -> u64 {
    let inner = fs::read_dir(path).into_iter().flatten().flatten().map(|it| disk_usage(&it.path()));
    fs::metadata(path).map_or(0, |it| it.blocks() * BLOCK_LEN) + inner.sum::<u64>()
}
