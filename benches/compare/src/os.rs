//! Process statistics from Linux and glibc.

#![expect(unsafe_code, reason = "the standard library does not wrap these calls")]

use std::{fs, io, time::Duration};

/// Returns the bytes that all threads have allocated and not freed.
#[must_use]
pub fn heap() -> usize {
    // SAFETY: `mallinfo2` has no arguments and locks each arena while it reads it.
    let info = unsafe { libc::mallinfo2() };
    info.uordblks + info.hblkhd
}

/// Returns the CPU time that all threads of this process have used.
///
/// # Errors
/// Fails if the clock is unavailable.
pub fn cpu_time() -> io::Result<Duration> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes during the call.
    if unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Duration::from_secs(time.tv_sec.unsigned_abs())
        + Duration::from_nanos(time.tv_nsec.unsigned_abs()))
}

/// Returns the bytes that the calling thread has read through system calls.
///
/// # Errors
/// Fails if the kernel has no I/O accounting.
pub fn bytes_read() -> io::Result<u64> {
    let text = fs::read_to_string("/proc/thread-self/io")?;
    let field = text.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok());
    field.ok_or_else(|| io::Error::other("/proc/thread-self/io has no rchar field"))
}
