//! Memory usage and CPU time, from `/proc`.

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
    /// Reads the times.
    #[cfg(target_os = "linux")]
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "ticks are far below 2^53")]
    pub fn now() -> Option<Self> {
        let own = procfs::process::Process::myself().ok()?.stat().ok()?;
        let all = <procfs::KernelStats as procfs::CurrentSI>::current().ok()?.total;
        let others = (all.user + all.nice) as f64 - own.utime as f64 - own.cutime as f64;
        let rate = procfs::ticks_per_second() as f64;
        Some(Self { own: (own.utime + own.stime) as f64 / rate, others: others / rate })
    }

    /// Returns `None`, because only Linux reports the times.
    #[cfg(not(target_os = "linux"))]
    #[must_use]
    pub fn now() -> Option<Self> {
        None
    }
}

/// Returns the current and the peak resident memory in KiB, or `None` if the system is not Linux.
#[must_use]
pub fn memory() -> Option<(u64, u64)> {
    #[cfg(not(target_os = "linux"))]
    return None;
    #[cfg(target_os = "linux")]
    procfs::process::Process::myself().ok()?.status().ok().and_then(|it| it.vmrss.zip(it.vmhwm))
}

/// Returns how many KiB the peak resident memory exceeds `before`, or NaN if either is unknown.
#[must_use]
#[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
pub fn grown_since(before: Option<u64>) -> f64 {
    let peak = memory().zip(before);
    peak.map_or(f64::NAN, |((_, peak), before)| peak.saturating_sub(before) as f64)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::{CpuTimes, grown_since, memory};

    #[test]
    fn resident_memory_is_positive_and_at_most_the_peak() {
        assert!(memory().is_some_and(|(now, peak)| 0 < now && now <= peak));
        assert!(CpuTimes::now().is_some());
        assert!(grown_since(Some(1)) > 0.0 && grown_since(None).is_nan());
    }
}
