//! Value parsers that tolerate whitespace, units and surrounding quotes.
//!
//! Each function parses one kind of value from any source. Errors show the expected form.

use std::{
    ffi::OsStr,
    net::{Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
    path::Path,
    time::Duration,
};

use hardlog::internal::printable;
use hardlog_kv::{
    access::safeguard_settings,
    members::{Hosts, MembersError},
};
use hardlog_raft::types::Safeguards;
use tracing::Level;

/// Strips surrounding whitespace and one pair of quotes.
pub(super) fn bare(text: &str) -> &str {
    let text = text.trim();
    without_quotes(text).unwrap_or(text).trim()
}

/// Like [`bare`], but leaves a path that is not Unicode as it is.
pub(super) fn bare_path(path: &OsStr) -> &OsStr {
    path.to_str().map_or(path, |text| bare(text).as_ref())
}

/// Returns the text between the quotes, if `text` is quoted.
fn without_quotes(text: &str) -> Option<&str> {
    let between = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    between('"').or_else(|| between('\''))
}

/// The settings of safeguards, separated by commas.
pub(super) fn safeguards(text: &str) -> Result<Safeguards, String> {
    let names: Vec<_> = bare(text).split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    let known = safeguard_settings(Safeguards { encryption: true, application: u32::MAX });
    if !names.iter().all(|name| known.contains(name)) {
        return Err(format!("expected some of {}", known.join(",")));
    }
    let is_named = |encryption, application| {
        let settings = safeguard_settings(Safeguards { encryption, application });
        settings.iter().any(|setting| names.contains(setting))
    };
    let bits = (0..u32::BITS).map(|bit| 1 << bit).filter(|bit| is_named(false, *bit));
    Ok(Safeguards { encryption: is_named(true, 0), application: bits.sum() })
}

/// MiB: `64`, `64MB`, `64 MiB` and `64m` are the same, `1G` is 1024.
pub(super) fn mebibytes(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync + 'static {
    move |text| within(with_unit(text, "m", bytes), &range, "MiB", "64, 64MB or 1GB")
}

/// Seconds: `60`, `60s` and `1min` are the same.
pub(super) fn seconds(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync + 'static {
    move |text| within(with_unit(text, "s", milliseconds_in), &range, "seconds", "60, 60s or 1min")
}

/// Seconds, or `unlimited` for [`Duration::MAX`].
pub(super) fn grace(text: &str) -> Result<Duration, String> {
    if bare(text).eq_ignore_ascii_case("unlimited") {
        return Ok(Duration::MAX);
    }
    seconds(0..=604_800)(text)
        .map(Duration::from_secs)
        .map_err(|why| format!("{why}, or unlimited"))
}

/// A log level, in any case.
pub(super) fn level(text: &str) -> Result<Level, String> {
    match bare(text).to_ascii_lowercase().as_str() {
        "error" => Ok(Level::ERROR),
        "warn" | "warning" => Ok(Level::WARN),
        "info" => Ok(Level::INFO),
        "debug" => Ok(Level::DEBUG),
        _ => Err("expected error, warn, info or debug".to_owned()),
    }
}

/// Milliseconds: `40` and `40ms` are the same.
pub(super) fn milliseconds(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync + 'static {
    move |text| within(with_unit(text, "ms", milliseconds_in), &range, "milliseconds", "40 or 40ms")
}

/// Parses a percentage, with or without `%`.
pub(super) fn percent(text: &str) -> Result<u32, String> {
    let number = with_unit(text, "%", |unit| (unit == "%").then_some(1));
    let percent = within(number, &(0..=50), "percent", "5 or 5%")?;
    u32::try_from(percent).map_err(|error| error.to_string())
}

/// Parses an unsigned integer without a unit.
pub(crate) fn count(text: &str) -> Result<u64, String> {
    with_unit(text, "", |unit| unit.is_empty().then_some(1))
        .ok_or_else(|| "expected a whole number, such as 4096".to_owned())
}

/// Parses a count of at least 1.
pub(super) fn positive_count(text: &str) -> Result<u64, String> {
    let positive = count(text).ok().filter(|count| *count > 0);
    positive.ok_or_else(|| "expected a whole number of at least 1, such as 4096".to_owned())
}

/// Parses a boolean in any common spelling.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match bare(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" | "y" | "t" => Ok(true),
        "false" | "no" | "off" | "0" | "n" | "f" => Ok(false),
        _ => Err("expected true, false, yes or no".to_owned()),
    }
}

/// Parses a listening address.
pub(super) fn address(text: &str) -> Result<SocketAddr, String> {
    let text = bare(text);
    let port = text.strip_prefix("localhost:").and_then(|port| port.parse().ok());
    let local = port.map(|port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    local.or_else(|| text.parse().ok()).ok_or_else(|| {
        "expected IP:PORT, such as 127.0.0.1:8001, or 0.0.0.0:8001 for every address of this \
         machine"
            .to_owned()
    })
}

/// Parses a list of nodes, ignoring whitespace, quotes and a trailing comma.
pub(super) fn hosts(text: &str) -> Result<Hosts, String> {
    let nodes: Vec<&str> =
        bare(text).split(',').map(bare).filter(|node| !node.is_empty()).collect();
    nodes.join(",").parse().map_err(|error: MembersError| error.to_string())
}

/// Parses a cluster id in hexadecimal, with or without `0x`.
pub(crate) fn hexadecimal(text: &str) -> Result<u64, String> {
    let text = bare(text);
    let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")).unwrap_or(text);
    u64::from_str_radix(digits, 16)
        .map_err(|_| "expected up to 16 hexadecimal digits, such as 2a".to_owned())
}

/// Rejects a directory name that is most likely a quoting or expansion mistake.
///
/// The name is not corrected automatically. A log may already exist under the literal name, and a
/// node that created a second log would lose its vote and acknowledged entries.
///
/// # Errors
/// Returns the problem and a path that opens any log under the literal name.
pub(crate) fn directory(dir: &Path) -> Result<(), String> {
    // A name that is not Unicode is unlikely to be a typing mistake.
    let Some(text) = dir.to_str() else { return Ok(()) };
    let why = if without_quotes(text).is_some() {
        "the path includes literal quotes: remove them"
    } else if text == "~" || text.starts_with("~/") || text.starts_with('$') {
        "~ and $ are not expanded: write the full path"
    } else if text.trim() != text {
        "the path starts or ends with whitespace: remove it"
    } else {
        return Ok(());
    };
    let whole = std::env::current_dir().unwrap_or_default().join(dir).join("");
    Err(format!(
        "{why}. A log that was already created under this literal name opens as {}",
        printable(&whole)
    ))
}

/// Parses a number with an optional unit and converts it exactly to the unit `own`, which is also
/// the default. `size` returns a unit's size in base units.
fn with_unit(text: &str, own: &str, size: fn(&str) -> Option<u64>) -> Option<u64> {
    let text = bare(text);
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '_').unwrap_or(text.len());
    let (digits, unit) = text.split_at(end);
    let number: u64 = digits.replace('_', "").parse().ok()?;
    let unit = unit.trim().to_ascii_lowercase();
    let unit = if unit.is_empty() { own } else { &unit };
    let (all, each) = (number.checked_mul(size(unit)?)?, size(own)?);
    (all % each == 0).then_some(all / each)
}

fn bytes(unit: &str) -> Option<u64> {
    let power = match unit {
        "b" => 0,
        "k" | "kb" | "kib" => 1,
        "m" | "mb" | "mib" => 2,
        "g" | "gb" | "gib" => 3,
        "t" | "tb" | "tib" => 4,
        _ => return None,
    };
    Some(1024_u64.pow(power))
}

fn milliseconds_in(unit: &str) -> Option<u64> {
    Some(match unit {
        "ms" => 1,
        "s" | "sec" | "second" | "seconds" => 1000,
        "m" | "min" | "minute" | "minutes" => 60_000,
        "h" | "hour" | "hours" => 3_600_000,
        _ => return None,
    })
}

/// Returns `number` if it is in `range`. Otherwise the error names the unit `what` and gives the
/// examples `such_as`.
fn within(
    number: Option<u64>,
    range: &RangeInclusive<u64>,
    what: &str,
    such_as: &str,
) -> Result<u64, String> {
    number.filter(|number| range.contains(number)).ok_or_else(|| {
        let (from, to) = (range.start(), range.end());
        format!("expected whole {what} from {from} to {to}, such as {such_as}")
    })
}
