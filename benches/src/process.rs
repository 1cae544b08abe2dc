//! Memory usage and CPU time, from `/proc`.

use std::fs;

/// Linux reports CPU time in these units on all common architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// The CPU time used so far, in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuTimes {
    /// By all threads of this process, in user and kernel mode.
    pub own: f64,
    /// By other processes, except finished children, in user mode. Kernel mode is left out because
    /// it includes the kernel threads that do this process's I/O.
    pub others: f64,
}

impl CpuTimes {
    /// Reads the times. Returns `None` on systems other than Linux.
    #[must_use]
    pub fn now() -> Option<Self> {
        let process = fs::read_to_string("/proc/self/stat").ok()?;
        Self::parse(&process, &fs::read_to_string("/proc/stat").ok()?)
    }

    fn parse(process: &str, system: &str) -> Option<Self> {
        /// The position of `utime` after the command name, which may contain any character.
        const UTIME: usize = 11;
        let seconds = |ticks: &str| Some(ticks.parse::<f64>().ok()? / TICKS_PER_SECOND);
        let mut fields = process.rsplit_once(')')?.1.split_whitespace().skip(UTIME).map(seconds);
        let user = fields.next()??;
        let kernel = fields.next()??;
        let children = fields.next()??;
        let mut fields = system.strip_prefix("cpu ")?.split_whitespace().map(seconds);
        let all_user = fields.next()??;
        let all_nice = fields.next()??;
        Some(Self { own: user + kernel, others: all_user + all_nice - user - children })
    }
}

/// Reads a value in KiB from `/proc/self/status`, such as `VmRSS:` (resident memory) or `VmHWM:`
/// (peak resident memory). Returns `None` if the field is missing or the system is not Linux.
#[must_use]
pub fn memory(line: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let rest = status.lines().find_map(|found| found.strip_prefix(line));
    let number = rest.and_then(|rest| rest.split_whitespace().next());
    number.and_then(|number| number.parse().ok())
}

/// Returns how many KiB the peak resident memory exceeds `before`, or NaN if either is unknown.
#[must_use]
#[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
pub fn grown_since(before: Option<u64>) -> f64 {
    let peak = memory("VmHWM:").zip(before);
    peak.map_or(f64::NAN, |(peak, before)| peak.saturating_sub(before) as f64)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::{CpuTimes, grown_since, memory};

    #[test]
    fn other_processes_are_all_user_time_except_our_own() {
        let process = "7 (a) b) R 1 2 3 4 5 6 7 8 9 10 200 300 400 500 20";
        let times = CpuTimes::parse(process, "cpu  1000 100 5000 9\ncpu0 1 1 1 1");
        assert_eq!(times, Some(CpuTimes { own: 5.0, others: 5.0 }));
        assert!(CpuTimes::now().is_some());
    }

    #[test]
    fn resident_memory_is_positive_and_at_most_the_peak() {
        assert!(Some(0) < memory("VmRSS:") && memory("VmRSS:") <= memory("VmHWM:"));
        assert_eq!(memory("VmNone:"), None);
        assert!(grown_since(Some(1)) > 0.0 && grown_since(None).is_nan());
    }
}
