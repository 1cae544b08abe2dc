//! Formats the node table and the output of the `log` command.

use std::fmt::Write;

use hardlog_raft::trace::Role;

use super::world::View;

/// The maximum number of characters of a recovery report in the table.
const DETAIL_MAX: usize = 48;

/// Formats the indexes of a node's log as `first..last`, where both are inclusive.
pub(super) fn index_range(view: &View) -> String {
    match view.index_range {
        (first, last) if last < first => "empty".to_owned(),
        (first, last) => format!("{first}..{last}"),
    }
}

/// Formats the node table at `micros` microseconds after the cluster was created. Long recovery
/// reports are truncated unless `full_reports` is set.
pub(super) fn table(micros: u64, views: &[View], full_reports: bool) -> String {
    let mut text = format!(
        "{:>9.3}s  {:<13} {:>4}  {:<9} {:>6} {:>7}  {:>8}  {}\n",
        seconds(micros),
        "role",
        "term",
        "log",
        "commit",
        "applied",
        "segments",
        "last start"
    );
    for (server, view) in views.iter().enumerate() {
        let name = format!("node {}", server + 1);
        let segments = view.files.len();
        // Writing to a String cannot fail.
        let _ = if view.role == Role::Down {
            write!(
                text,
                "{name:>10}  {:<13} {:>4}  {:<9} {:>6} {:>7}  {segments:>8}",
                "down", "", "", "", ""
            )
        } else {
            write!(
                text,
                "{name:>10}  {:<13} {:>4}  {:<9} {:>6} {:>7}  {segments:>8}",
                view.role.name(),
                view.term,
                index_range(view),
                view.commit,
                view.applied,
            )
        };
        let _ = writeln!(
            text,
            "  {}",
            details(view, if full_reports { usize::MAX } else { DETAIL_MAX })
        );
    }
    text
}

#[expect(clippy::cast_precision_loss, reason = "the value is only displayed")]
pub(super) fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

/// Formats the verdict of the last recovery, the snapshot index and any current faults.
pub(super) fn details(view: &View, detail_max: usize) -> String {
    let (verdict, detail) = &view.verdict;
    let mut text = verdict.clone();
    if let Some(detail) = detail {
        let short: String = detail.chars().take(detail_max).collect();
        let more = if short.len() < detail.len() { "… (see `state`)" } else { "" };
        let _ = write!(text, ": {short}{more}");
    }
    if view.snapshot > 0 {
        let _ = write!(text, " · snapshot at {}", view.snapshot);
    }
    for fault in &view.faults {
        let _ = write!(text, " · {fault}");
    }
    text
}

/// Formats the index and term of each node's last entries, with `|` after the commit index.
pub(super) fn logs(views: &[View]) -> String {
    let mut text = String::new();
    for (server, view) in views.iter().enumerate() {
        let _ = write!(text, "{:>10}  ", format!("node {}", server + 1));
        if view.role == Role::Down && view.entries.is_empty() {
            text.push_str("down\n");
            continue;
        }
        if let Some((first, _)) = view.entries.first()
            && *first > 1
        {
            text.push_str("… ");
        }
        let mut past_commit = false;
        for (index, term) in &view.entries {
            if *index > view.commit && !past_commit && view.role != Role::Down {
                past_commit = true;
                text.push_str("| ");
            }
            let _ = write!(text, "{index}:t{term} ");
        }
        let end = if view.entries.is_empty() { "empty" } else { "" };
        let _ = writeln!(text, "{end}");
    }
    text.push_str("            index:term; entries after | are not known to be committed\n");
    text
}
