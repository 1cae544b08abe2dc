//! Parses and formats seeds, durations and file names.

use std::{ops::Range, time::Duration};

/// Parses a half-open range `A..B` or a single seed.
pub(super) fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|_| format!("invalid seed {text:?}"));
    match text.split_once("..") {
        Some((from, to)) => Ok(number(from)?..number(to)?),
        None => {
            let one = number(text)?;
            Ok(one..one.checked_add(1).ok_or("the seed is too large")?)
        }
    }
}

/// Parses a duration such as `90`, `90s`, `10m`, `2h` or `500ms`.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let units = [("ms", 0.001), ("s", 1.0), ("m", 60.0), ("h", 3600.0), ("d", 86_400.0)];
    let found = units.iter().find_map(|(unit, each)| Some((text.strip_suffix(unit)?, *each)));
    let (number, each) = found.unwrap_or((text, 1.0));
    let seconds = number.trim().parse::<f64>().ok().map(|number| number * each);
    let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    duration.ok_or_else(|| format!("invalid duration {text:?}: use e.g. 90s, 10m or 2h"))
}

/// Formats a duration for a table.
pub(super) fn seconds(seconds: f64) -> String {
    match seconds {
        s if s < 0.0995 => format!("{:.0} ms", s * 1000.0),
        s if s < 99.95 => format!("{s:.2} s"),
        s if s < 5999.5 => {
            let whole = s.round();
            format!("{:.0} min {:02.0} s", (whole / 60.0).floor(), whole % 60.0)
        }
        s => format!("{:.1} h", s / 3600.0),
    }
}

/// Converts a test name to a safe path component.
pub(super) fn file_name(name: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '-' };
    let name: String = name.replace("::", "-").chars().map(plain).take(120).collect();
    if name.trim_matches('.').is_empty() { "test".to_owned() } else { name }
}
