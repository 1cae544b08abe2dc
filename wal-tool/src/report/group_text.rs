//! Names and describes groups in text output.
//!
//! The *default log* is the one that every directory has (group number 0); it has no key.

use std::path::Path;

use hardlog::inspect::{Condition, GroupSummary, VerifyReport};

use crate::{base::number, report::next};

/// Maximum number of groups named in one line.
const LISTED_MAX: usize = 6;

/// Returns a group's display name: its key, or `default log`.
pub(crate) fn name(key: Option<u64>) -> String {
    key.map_or("default log".to_owned(), |key| key.to_string())
}

/// Returns whether no damage was found in a group, but some of its data may not have been read.
pub(crate) fn is_unchecked(group: &GroupSummary) -> bool {
    group.condition == Condition::Whole && !group.verified
}

/// Describes a group's health in text output.
pub(crate) fn health(group: &GroupSummary) -> &'static str {
    match group.condition {
        Condition::Whole if is_unchecked(group) => "unchecked",
        Condition::Whole => "healthy",
        Condition::Lacking => "faulty",
        Condition::Corrupt => "corrupt",
    }
}

/// Summarises the groups, for example `3 groups; 1 corrupt: 7`.
pub(crate) fn counted(report: &VerifyReport) -> String {
    let mut text = number::count(report.added().count() as u64, "group");
    if report.groups.iter().any(is_unchecked) {
        text.push_str(", not fully checked");
    }
    for word in ["faulty", "corrupt"] {
        let damaged = report.groups.iter().filter(|group| health(group) == word);
        let keys: Vec<Option<u64>> = damaged.map(|group| group.key).collect();
        if !keys.is_empty() {
            let count = keys.len();
            text.push_str(&format!("; {count} {word}: {}", names(&keys)));
        }
    }
    text
}

/// Joins the names of the first [`LISTED_MAX`] groups.
fn names(keys: &[Option<u64>]) -> String {
    let listed: Vec<String> = keys.iter().take(LISTED_MAX).map(|&key| name(key)).collect();
    let more = if keys.len() > LISTED_MAX { ", …" } else { "" };
    format!("{}{more}", listed.join(", "))
}

/// Names the groups that a finding affects. Returns `None` if they are unknown or the directory has
/// a single log.
pub(crate) fn describe_affected(keys: &[Option<u64>]) -> Option<String> {
    let named = names(keys);
    match keys {
        [] => None,
        [None] => Some(named),
        [_] => Some(format!("group {named}")),
        _ => Some(format!("{} groups: {named}", keys.len())),
    }
}

/// Returns whether the inspected log is the unused default log of a multi-group directory.
pub(crate) fn is_unused(report: &VerifyReport) -> bool {
    let log = &report.summary;
    let is_default_log =
        report.groups.first().is_some_and(|group0| group0.log.log_id == log.log_id);
    let is_empty = log.window.is_some_and(|(first, next)| first == next);
    is_default_log && is_empty && log.hard_state.term == 0 && log.mark.is_none() && log.slots == 0
}

/// Suggests `--group` if the default log is unused but some groups have entries.
pub(crate) fn hint(report: &VerifyReport, dir: &Path) -> Option<String> {
    let has_entries =
        |group: &&GroupSummary| group.log.window.is_some_and(|(first, next)| first < next);
    let count = report.added().filter(has_entries).count() as u64;
    (is_unused(report) && count > 0).then(|| {
        let (groups, have) =
            (number::count(count, "group"), if count == 1 { "has" } else { "have" });
        format!("{groups} {have} entries: --group KEY; {}", next::groups(dir))
    })
}
