//! Reads the kernel's I/O counters for the block device that holds a directory.

use std::{fs, ops::Sub, os::unix::fs::MetadataExt, path::Path};

/// The sector size in the kernel's statistics, which is independent of the disk's sector size.
pub const SECTOR: u64 = 512;

/// The counters of a block device since boot.
///
/// They include writes by all processes, so the disk must be otherwise idle. Per-process counters
/// are not a substitute, because they omit journal writes and device requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counters {
    /// Bytes written.
    pub bytes: u64,
    /// Write requests.
    pub writes: u64,
    /// Cache flush requests. Linux counts them for whole disks only, not for partitions.
    pub flushes: u64,
}

impl Counters {
    /// Reads the counters of the device that holds `dir`. Returns `None` if the file system has no
    /// block device, or on systems other than Linux.
    #[must_use]
    pub fn of(dir: &Path) -> Option<Self> {
        let dev = fs::metadata(dir).ok()?.dev();
        // Decode the device number in the same way as glibc's `major` and `minor`.
        let major = ((dev >> 8) & 0xfff) | ((dev >> 32) & !0xfff);
        let minor = (dev & 0xff) | ((dev >> 12) & !0xff);
        Self::parse(&fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?)
    }

    fn parse(stat: &str) -> Option<Self> {
        let field = |at: usize| stat.split_whitespace().nth(at)?.parse::<u64>().ok();
        Some(Self { bytes: field(6)? * SECTOR, writes: field(4)?, flushes: field(15)? })
    }
}

impl Sub for Counters {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            bytes: self.bytes - before.bytes,
            writes: self.writes - before.writes,
            flushes: self.flushes - before.flushes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_device_stat_fields_are_parsed_by_position() {
        let stat = " 1 2 3 4 50 6 70 8 9 10 11 12 13 14 15 160 17\n";
        let found = Counters::parse(stat).unwrap();
        assert_eq!(found, Counters { bytes: 70 * SECTOR, writes: 50, flushes: 160 });
        assert_eq!(Counters::parse("1 2 3"), None);
    }
}
