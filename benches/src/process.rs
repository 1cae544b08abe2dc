//! Memory usage of the current process.

use std::fs;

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
    use super::{grown_since, memory};

    #[test]
    fn resident_memory_is_positive_and_at_most_the_peak() {
        assert!(Some(0) < memory("VmRSS:") && memory("VmRSS:") <= memory("VmHWM:"));
        assert_eq!(memory("VmNone:"), None);
        assert!(grown_since(Some(1)) > 0.0 && grown_since(None).is_nan());
    }
}
