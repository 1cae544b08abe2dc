//! Decides whether a command fits the log and its disk.
//!
//! A leader cannot refuse an entry that it has accepted. One that is larger than the free space
//! would block it, and the client's retry would block the next leader, although both have room for
//! all other commands.

use std::io;

use hardlog::{Error, Log, Result, Syncer};

/// Bytes of a batch reserved for its header, the hard state and the entry around a command.
const ENTRY_OVERHEAD: u64 = 1024;
/// A disk that has no room for a smaller write is simply full, which is a shortage.
const LARGE_LEN_MIN: u64 = 1 << 20;

/// The size limit of a log, and the means to allocate its space.
#[derive(Clone, Debug)]
pub struct Space {
    syncer: Syncer,
    large_batch_max: u64,
}

impl Space {
    /// Does no I/O.
    #[must_use]
    pub fn new(log: &Log) -> Self {
        Self { syncer: log.syncer(), large_batch_max: log.large_batch_max() }
    }

    /// Checks a command of `len` bytes against the size limit. Does no I/O.
    ///
    /// # Errors
    /// `TooLarge`.
    pub fn check_limit(&self, len: u64) -> Result<()> {
        check_limit(len, self.large_batch_max)
    }

    /// Like [`Self::check_limit`], and allocates the space of a [large](is_large) command. That may
    /// wait for the disk. The space serves whichever batch is written next.
    ///
    /// # Errors
    /// `TooLarge`, and the errors of a write.
    pub fn reserve(&self, len: u64) -> Result<()> {
        self.check_limit(len)?;
        if is_large(len) { self.syncer.reserve(len).map_err(|e| with_len(e, len)) } else { Ok(()) }
    }
}

/// Whether [`Space::reserve`] allocates the space for a command of `len` bytes.
#[must_use]
pub fn is_large(len: u64) -> bool {
    len >= LARGE_LEN_MIN
}

/// Adds the length to the `Full` of a large write, because that disk may look far from full.
#[must_use]
pub fn with_len(error: Error, len: u64) -> Error {
    match error {
        Error::Full { op, path, source } if is_large(len) => {
            let why = format!("{source}; the write has {len} bytes, and smaller ones may fit");
            Error::Full { op, path, source: io::Error::new(source.kind(), why) }
        }
        other => other,
    }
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

    #[test]
    fn with_the_least_space_that_can_be_reserved_a_command_is_written() {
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
                let used = disk.used();
                let passes = |free: &u64| {
                    disk.set_capacity(Some(used + free));
                    space.reserve(len).is_ok()
                };
                let free = (1..).map(|step| step * 256 * KIB).find(passes).unwrap();
                let what =
                    format!("{len} after {earlier_count}, {free} free, groups: {has_groups}");
                assert!(free <= 2 * (len + len / 4 + 9400 * KIB), "{what}");
                // Another program takes what is left.
                disk.set_capacity(Some(disk.used()));
                append(&mut log, len).expect(&what);
            }
        }
    }
}
