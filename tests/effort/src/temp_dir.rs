//! Chooses where clusters that run in real time keep their files.

use std::{env, path::PathBuf};

const SHARED_MEMORY: &str = "/dev/shm";

/// Enough for the preallocated files of all clusters that run at the same time.
const AVAILABLE_BYTES_MIN: u64 = 6 << 30;

/// Returns a file system in memory if there is one with enough room, or else [`env::temp_dir`].
///
/// On a disk that other tests and the compiler also write to, a sync can outlast an election
/// timeout. The leader then changes, which fails a test that expects it to stay.
#[must_use]
pub fn low_latency_temp_dir() -> PathBuf {
    match fs2::available_space(SHARED_MEMORY) {
        Ok(available) if available >= AVAILABLE_BYTES_MIN => SHARED_MEMORY.into(),
        Ok(_) | Err(_) => env::temp_dir(),
    }
}
