//! Writes, reads and formats the holder's description in `LOCK`, for both backends.

use std::{
    io,
    time::{SystemTime, UNIX_EPOCH},
};

/// Name of the lock file.
pub(super) const LOCK: &str = "LOCK";
/// Maximum number of bytes read from `LOCK`.
pub(super) const HOLDER_LEN_MAX: usize = 256;
/// The description of a holder that has written none.
pub(super) const UNIDENTIFIED: &str = "an unidentified process";

/// Describes this process, which runs on `host`, as of now.
pub(super) fn describe(host: &str) -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    format!("process {} on {host}, since {since} (seconds after 1970, UTC)", std::process::id())
}

/// Returns the text that `read_start` reads from the start of `LOCK`, unless it is blank.
pub(super) fn read(read_start: impl FnOnce(&mut [u8]) -> io::Result<usize>) -> Option<String> {
    let mut bytes = [0; HOLDER_LEN_MAX];
    let len = read_start(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(bytes.get(..len)?).into_owned();
    (!text.trim().is_empty()).then_some(text)
}

/// Formats the holder text of a [`LockState`](super::LockState) for display, for example `process
/// 12 on host, since 2023-11-14 22:13:20 UTC`. Unrecognized text is returned unchanged.
#[must_use]
pub fn format_lock_holder(text: &str) -> String {
    let Some(LockHolder { pid, host, since }) = parse(text) else { return text.to_owned() };
    format!("process {pid} on {host}, since {}", date(since))
}

/// Formats a Unix time as a UTC date.
fn date(seconds: u64) -> String {
    // Years start in March here, so that a leap day is the last day of its year. 400 years have
    // 146,097 days, and there are 719,468 days from 1 March of year 0 to the Unix epoch.
    let days = seconds / 86_400 + 719_468;
    let era = days / 146_097;
    let day = days % 146_097;
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (month, next) = if month < 10 { (month + 3, 0) } else { (month - 9, 1) };
    let year = era * 400 + year + next;
    let hour = seconds / 3600 % 24;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

/// The parsed description of a lock's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LockHolder<'a> {
    pub(super) pid: u32,
    pub(super) host: &'a str,
    /// The Unix time at which the lock was acquired.
    pub(super) since: u64,
}

/// Parses `process 12 on host, since 1700000000 (…)`.
pub(super) fn parse(text: &str) -> Option<LockHolder<'_>> {
    let (pid, rest) = text.strip_prefix("process ")?.split_once(" on ")?;
    let (host, rest) = rest.rsplit_once(", since ")?;
    let since = rest.split(' ').next()?;
    Some(LockHolder { pid: pid.parse().ok()?, host, since: since.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_is_parsed_for_any_host_name() {
        let text = "process 12 on a, since b, since 1700000000 (seconds after 1970, UTC)";
        let parsed = LockHolder { pid: 12, host: "a, since b", since: 1_700_000_000 };
        assert_eq!(parse(text), Some(parsed));
        for bad in ["", "process", "process x on h, since 1", "process 1 on h", "xxxxxxxx"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn dates_are_formatted_and_unrecognized_text_is_unchanged() {
        for (seconds, expected) in [
            (0_u64, "1970-01-01 00:00:00 UTC"),
            (951_827_696, "2000-02-29 12:34:56 UTC"),
            (1_797_702_000, "2026-12-19 17:40:00 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
        ] {
            let text = format!("process 1 on h, since {seconds} (seconds after 1970, UTC)");
            assert_eq!(format_lock_holder(&text), format!("process 1 on h, since {expected}"));
        }
        assert!(!date(u64::MAX).is_empty());
        assert_eq!(format_lock_holder("process 7"), "process 7");
    }
}
