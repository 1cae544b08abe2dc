//! Decides whether a command fits the log and its disk.
//!
//! A leader cannot refuse an entry that it has accepted. One that is larger than the free space
//! would block it, and the client's retry would block the next leader, although both have room for
//! all other commands.

use std::{
    io,
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use hardlog::{Error, GrowthForecast, Log, Result, Syncer};

/// Bytes of a batch reserved for its header, the hard state and the entry around a command.
const ENTRY_OVERHEAD: u64 = 1024;
/// A disk that has no room for a smaller write is simply full, which is a shortage.
const LARGE_LEN_MIN: u64 = 1 << 20;
/// The age at which a small write measures the free space again.
const AGE_MAX: Duration = Duration::from_millis(100);

/// The size limit of a log, and the latest measurement of its free space.
#[derive(Debug)]
pub struct Space {
    syncer: Syncer,
    large_batch_max: u64,
    measured: Mutex<Option<Measurement>>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    /// 0 if the file system cannot tell.
    free: u64,
    growth: GrowthForecast,
    at: Instant,
}

impl Space {
    /// Measures nothing yet.
    #[must_use]
    pub fn new(log: &Log) -> Self {
        let large_batch_max = log.large_batch_max();
        Self { syncer: log.syncer(), large_batch_max, measured: Mutex::default() }
    }

    /// Asks the file system for its free space.
    pub fn measure(&self) {
        let at = Instant::now();
        let free = self.syncer.free_space().unwrap_or(0);
        let growth = self.syncer.growth_forecast();
        let mut measured = self.measured();
        // Another thread may have measured later and finished first.
        if measured.is_none_or(|other| other.at <= at) {
            *measured = Some(Measurement { free, growth, at });
        }
    }

    /// Keeps the measurement current after an attempt to write `len` bytes.
    pub fn measure_after_write(&self, len: u64) {
        let is_recent = self.measured().is_some_and(|last| last.at.elapsed() < AGE_MAX);
        if is_large(len) || !is_recent {
            self.measure();
        }
    }

    /// Checks a command of `len` bytes against the limit and the latest measurement. Does no I/O.
    ///
    /// # Errors
    /// `TooLarge`, `Full`.
    pub fn check(&self, len: u64) -> Result<()> {
        check_limit(len, self.large_batch_max)?;
        let Some(Measurement { free, growth, .. }) = *self.measured() else { return Ok(()) };
        let needed = growth.space_for(len);
        if !is_large(len) || free == 0 || needed <= free {
            return Ok(());
        }
        let why = format!(
            "cannot accept a command of {len} bytes: it needs {needed} free bytes, but the log's \
             disk has {free}; split the command or free some space"
        );
        let source = io::Error::new(io::ErrorKind::StorageFull, why);
        Err(Error::Full { op: "", path: PathBuf::new(), source })
    }

    /// Adds the needed space to the `Full` of a large write, because that disk may look far from
    /// full.
    #[must_use]
    pub fn with_needed_space(&self, error: Error, len: u64) -> Error {
        match error {
            Error::Full { op, path, source } if is_large(len) => {
                let needed = self.syncer.growth_forecast().space_for(len);
                let why = format!("{source}; the write needs up to {needed} free bytes");
                Error::Full { op, path, source: io::Error::new(source.kind(), why) }
            }
            other => other,
        }
    }

    fn measured(&self) -> MutexGuard<'_, Option<Measurement>> {
        self.measured.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether [`Space::check`] compares a command of `len` bytes with the free space.
#[must_use]
pub fn is_large(len: u64) -> bool {
    len >= LARGE_LEN_MIN
}

/// Checks that the entry of a command of `len` bytes fits a batch of `batch_max` bytes.
///
/// # Errors
/// `TooLarge`.
pub fn check_limit(len: u64, batch_max: u64) -> Result<()> {
    let max = batch_max.saturating_sub(ENTRY_OVERHEAD);
    if len > max { Err(Error::TooLarge { len, max }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hardlog::{Entry, Groups, Options, fs::sim::SimFs};
    use hardlog_effort::budget;

    use super::*;
    use crate::append_any_size;

    const KIB: u64 = 1 << 10;

    fn append(log: &mut Log, len: u64) -> Result<()> {
        let payload = vec![7; usize::try_from(len).unwrap()];
        append_any_size(log, &[Entry::new(log.next_log_index(), 1, payload)])?;
        log.sync()
    }

    /// The check left out the segment that follows a large entry, so the leaders stopped in turn.
    #[test]
    fn with_the_least_space_that_passes_the_check_a_command_and_later_ones_are_written() {
        let lens = [1024, 1500, 3000, 5000, 7000, 9000, 20_000].map(|kib| kib * KIB);
        let cases =
            [0, 2, 12, 22, 27, 40].into_iter().flat_map(|count| lens.map(|len| (count, len)));
        for (earlier_count, len) in cases.step_by(budget(5, 1)) {
            for has_groups in [false, true] {
                let disk = SimFs::new(1);
                let options = Options::new().segment_size(8192 * KIB).background(false);
                let groups = Groups::create_on(Arc::new(disk.clone()), options).unwrap();
                let mut log =
                    if has_groups { groups.add(1) } else { groups.default_log() }.unwrap();
                (0..earlier_count).for_each(|_| append(&mut log, 256 * KIB).unwrap());
                let space = Space::new(&log);
                let passes = |free: &u64| {
                    disk.set_capacity(Some(disk.used() + free));
                    space.measure();
                    space.check(len).is_ok()
                };
                let free = (1..).map(|step| step * 64 * KIB).find(passes).unwrap();
                let what =
                    format!("{len} after {earlier_count}, {free} free, groups: {has_groups}");
                assert!(free <= 2 * (len + len / 4 + 9400 * KIB), "{what}");
                append(&mut log, len).expect(&what);
                (0..32).for_each(|_| append(&mut log, 64 * KIB).expect(&what));
            }
        }
    }
}
