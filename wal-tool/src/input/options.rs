//! The options and value parsers that several commands share.

use std::ops::RangeInclusive;

/// Selects one log in a multi-group directory.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct GroupSelector {
    /// Use the log of the group with this key instead of the directory's default log.
    #[arg(long = "group", value_name = "KEY", value_parser = number)]
    pub(crate) key: Option<u64>,
}

/// Declares that a new log replaces its source.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Move {
    /// Let the new log vote. Its source must have been stopped before it was read, and must never
    /// run again, because the two could vote differently in one term.
    #[arg(long = "move")]
    pub(crate) is_declared: bool,
}

/// Parses a number whose digits may be grouped by spaces or `_`.
pub(crate) fn number(text: &str) -> Result<u64, String> {
    let digits: String = text.chars().filter(|c| !c.is_whitespace() && *c != '_').collect();
    if let Some((before, after)) = digits.split_once(',') {
        let (joined, parts) = (digits.replace(',', ""), format!("{before} and {after}"));
        return Err(format!(
            "a comma is ambiguous: it could mean {joined}, or {parts}; give one index or range, \
             without commas"
        ));
    }
    if digits.is_empty() {
        return Err("expected a number".to_owned());
    }
    digits.parse::<u64>().map_err(|e| match e.kind() {
        std::num::IntErrorKind::PosOverflow => format!("{text:?} is larger than the maximum index"),
        _ => format!("{text:?} is not a number; digits may be grouped by spaces or _"),
    })
}

/// Parses `7`, `40..60`, `40-60`, `40..` or `..60`. Both ends are inclusive.
pub(crate) fn indexes(text: &str) -> Result<RangeInclusive<u64>, String> {
    let text = text.trim();
    if text.contains("...") || text.contains(':') {
        return Err("write a range as 40..60 (both ends are inclusive)".to_owned());
    }
    // Also accept a hyphen, or the en dash that some editors substitute for it.
    let dash = || text.split_once(['-', '\u{2013}']).filter(|(low, _)| !low.is_empty());
    let Some((low, high)) = text.split_once("..").or_else(dash) else {
        return number(text).map(|index| index..=index);
    };
    let low = if low.is_empty() { 0 } else { number(low)? };
    let high = high.strip_prefix('=').unwrap_or(high);
    let high = if high.is_empty() { u64::MAX } else { number(high)? };
    if low > high {
        return Err(format!("the range starts at {low}, which is after its end {high}"));
    }
    Ok(low..=high)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_parsed() {
        assert_eq!(indexes("7"), Ok(7..=7));
        assert_eq!(indexes("40 001..48 230"), Ok(40_001..=48_230));
        assert_eq!(indexes("40..=60"), Ok(40..=60));
        assert_eq!(indexes("40.."), Ok(40..=u64::MAX));
        assert_eq!(indexes("..60"), Ok(0..=60));
        for bad in ["", "x", "9..8", "1..x", "40...60", "40:60", "-3", "0x28"] {
            assert!(indexes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn separators_are_accepted_and_ambiguous_commas_are_rejected() {
        for text in ["40001", "40 001", "40_001", "40\u{202f}001", " 40\u{a0}001 "] {
            assert_eq!(number(text), Ok(40_001), "{text}");
        }
        for text in ["40-60", "40 - 60", "40\u{2013}60", "40 .. 60"] {
            assert_eq!(indexes(text), Ok(40..=60), "{text}");
        }
        for text in ["40,42", "40, 42", "40,42..50"] {
            let refused = indexes(text).expect_err(text);
            assert!(refused.contains("4042") && refused.contains("40 and 42"), "{text}: {refused}");
        }
        assert!(number("99999999999999999999").expect_err("too large").contains("larger"));
    }
}
