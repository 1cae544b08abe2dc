//! Prints the steps of a plan and its effect on the groups, so that the text stays short for any
//! number of groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    mem::discriminant,
};

use hardlog::{
    DataLoss,
    repair::{GroupOutcome, GroupPlan, Plan, Step},
};
use hardlog_adapter_core::key_values::HEAD_SLOT;

use super::{SLOTS_WARNING, paragraph};
use crate::base::{
    number,
    out::{Out, Style},
};

/// Maximum number of key ranges printed for groups that lose nothing, and of dropped ranges.
const KEYS_MAX: usize = 12;
/// Maximum number of rebuilt groups whose steps are printed one by one.
const REBUILT_MAX: usize = 3;
/// Maximum number of consecutive steps of one kind that are printed.
const RUN_MAX: usize = 20;

/// Prints the numbered steps of `plan`.
pub(super) fn steps(plan: &Plan, out: &mut Out) -> io::Result<()> {
    let is_rebuild = |step: &Step| matches!(step, Step::RebuildGroup(_));
    let from = plan.steps.iter().position(is_rebuild).unwrap_or(plan.steps.len());
    let (before, rest) = plan.steps.split_at(from);
    let to = rest.iter().position(|step| matches!(step, Step::WriteGroups(..))).unwrap_or(0);
    let (rebuilds, after) = rest.split_at(to);
    let mut lines = describe_steps(before);
    match rebuilds.iter().filter(|step| is_rebuild(step)).count() {
        ..=REBUILT_MAX => lines.extend(describe_steps(rebuilds)),
        count => lines.push(describe_rebuilds(count, rebuilds)),
    }
    lines.extend(describe_steps(after));
    for (number, line) in (1..).zip(lines) {
        paragraph(&format!("  {number}. "), &line, out)?;
    }
    Ok(())
}

fn describe_steps(steps: &[Step]) -> Vec<String> {
    let mut lines = Vec::new();
    for run in steps.chunk_by(|a, b| discriminant(a) == discriminant(b)) {
        lines.extend(run.iter().take(RUN_MAX).map(Step::to_string));
        if let more @ 1.. = run.len().saturating_sub(RUN_MAX) {
            let more = number::count(more as u64, "such step");
            lines.push(format!("… and {more} (--json lists all)"));
        }
    }
    lines
}

/// Sums up the `steps` that rebuild `count` groups.
fn describe_rebuilds(count: usize, steps: &[Step]) -> String {
    let mut entry_count: u64 = 0;
    let mut snapshot_count = 0;
    let mut rewound_count = 0;
    let mut reverted_count = 0;
    for step in steps {
        match step {
            Step::Fetch(first, last) => entry_count = entry_count.saturating_add(last - first + 1),
            Step::FetchSnapshot(..) => snapshot_count += 1,
            Step::Rewind(.., slots) => {
                rewound_count += 1;
                reverted_count += u64::from(*slots > 0);
            }
            _ => {}
        }
    }
    if rewound_count > 0 {
        return format!(
            "rebuild the logs of {count} groups; {rewound_count} keep entries that a lost batch may \
             have replaced, and {reverted_count} drop their later changes of metadata (--json lists \
             them)"
        );
    }
    format!(
        "rebuild the logs of {}, with {} and {} from the replica",
        number::count(count as u64, "group"),
        number::count_of(entry_count, "entry", "entries"),
        number::count(snapshot_count, "snapshot"),
    )
}

/// Returns whether `group` is the selected one, and the plan drops entries of it.
fn drops_entries(plan: &Plan, group: &GroupPlan) -> bool {
    plan.group == Some(group.key) && (plan.loss.is_some() || plan.trimmed.is_some())
}

/// Returns the label, if any, and the description of the plan's effect on a group.
fn describe_group(plan: &Plan, group: &GroupPlan) -> (Option<&'static str>, String) {
    let drops_entries = drops_entries(plan, group);
    let (label, loss) = match (group.obstacle, group.data_loss, group.fate) {
        (Some(why), _, GroupOutcome::Corrupt) => {
            return (Some("CORRUPT"), format!("these logs cannot be opened; {why}"));
        }
        (Some(why), ..) => return (Some("DAMAGED"), format!("some data is unreadable; {why}")),
        (None, Some(DataLoss::Vote), _) => {
            (Some("MAYBE LOST"), "a vote may have been lost: replace these groups")
        }
        (None, Some(DataLoss::SyncedData), _) => (
            Some("MAYBE LOST"),
            "these logs record lost synced data, and must not vote until they have caught up",
        ),
        (None, _, GroupOutcome::Kept) if drops_entries => (None, "all other entries are kept"),
        (None, _, GroupOutcome::Kept) => (None, "no data is lost"),
        (None, ..) if group.rebuilt => {
            (None, "these logs report maybe_lost until the loss is acknowledged")
        }
        (None, ..) => (
            Some("MAYBE LOST"),
            "all readable entries are kept, but the last ones may be missing; these logs report \
             maybe_lost until the loss is acknowledged",
        ),
    };
    if group.loss.is_some() {
        let slots = if group.slots_doubtful { format!("{SLOTS_WARNING}; ") } else { String::new() };
        return (Some("LOST"), format!("the entries below are dropped; {slots}{loss}"));
    }
    let work = match (group.rebuilt, group.trimmed) {
        (true, _) if drops_entries => "rebuilt without the entries above; ",
        (true, Some(_)) => "rebuilt, with a snapshot in place of the first entries; ",
        (true, None) => "rebuilt; ",
        (false, _) => "",
    };
    let tail = match group.replaced_from {
        Some(_) => "the replica's committed entries replace those of a deposed leader; ",
        None => "",
    };
    if group.slots_doubtful {
        return (Some("MAYBE LOST"), format!("{work}{tail}{SLOTS_WARNING}; {loss}"));
    }
    (label, format!("{work}{tail}{loss}"))
}

/// Prints the plan's effect on the groups, with one paragraph for each outcome.
pub(super) fn groups(plan: &Plan, out: &mut Out) -> io::Result<()> {
    let mut outcomes: BTreeMap<_, Vec<&GroupPlan>> = BTreeMap::new();
    for group in &plan.groups {
        let GroupPlan { obstacle, rebuilt, fate, trimmed, data_loss, .. } = *group;
        let loss = data_loss.filter(|loss| obstacle.is_none() && *loss > DataLoss::UnprovenTail);
        let is_replaced = group.replaced_from.is_some();
        let drops = (drops_entries(plan, group), group.loss.is_some());
        let work = (drops, rebuilt, trimmed.is_some(), is_replaced);
        outcomes.entry((obstacle, loss, group.slots_doubtful, work, fate)).or_default().push(group);
    }
    for same_outcome in outcomes.values().rev() {
        let (word, message) = describe_group(plan, same_outcome[0]);
        let mut keys: Vec<(u64, u64)> = Vec::new();
        for group in same_outcome {
            match keys.last_mut() {
                Some((_, last)) if last.checked_add(1) == Some(group.key) => *last = group.key,
                _ => keys.push((group.key, group.key)),
            }
        }
        // List every group that may need an operator.
        let is_complete = word.is_none() && same_outcome[0].fate == GroupOutcome::Kept;
        let listed = if is_complete { KEYS_MAX } else { keys.len() };
        let span = |&(first, last): &(u64, u64)| number::span(first, last);
        let spans: Vec<String> = keys.iter().take(listed).map(span).collect();
        let more = if keys.len() > listed { ", … (--json lists all)" } else { "" };
        let prefix = word.map_or_else(
            || "  ".to_owned(),
            |word| format!("  {}  ", out.styled(Style::Bad, word)),
        );
        let count = number::count(same_outcome.len() as u64, "group");
        paragraph(&prefix, &format!("{count} ({}{more}): {message}", spans.join(", ")), out)?;
        dropped(same_outcome, out)?;
    }
    key_values(plan, out)
}

/// Prints the entries that the first few of `groups` lose.
fn dropped(groups: &[&GroupPlan], out: &mut Out) -> io::Result<()> {
    let mut losses = groups.iter().filter_map(|group| Some((group, group.loss?)));
    for (group, loss) in losses.by_ref().take(KEYS_MAX) {
        let rest = if group.window.0 == group.window.1 { "; none is left" } else { "" };
        out.line(&format!("    group {}: entries {}{rest}", group.key, loss.range()))?;
    }
    if losses.next().is_some() { out.line("    … (--json lists all)") } else { Ok(()) }
}

/// Warns if a region of hardlog-raft-engine loses entries, but keeps its newest key-values.
fn key_values(plan: &Plan, out: &mut Out) -> io::Result<()> {
    let mut group = None;
    let rewound = plan.steps.iter().filter_map(|step| {
        if let Step::RebuildGroup(key) = step {
            group = Some(*key);
        }
        group.filter(|_| matches!(step, Step::Rewind(..)))
    });
    let rewound: BTreeSet<u64> = rewound.collect();
    let cut = plan.groups.iter().filter(|it| it.loss.is_some() || drops_entries(plan, it));
    let cut: BTreeSet<u64> = cut.map(|it| it.key).filter(|key| !rewound.contains(key)).collect();
    let mut logs = plan.report.added().filter(|it| it.key.is_some_and(|key| cut.contains(&key)));
    if plan.loss.is_none() && plan.trimmed.is_some()
        || !logs.any(|it| it.log.slot(HEAD_SLOT).is_some())
    {
        return Ok(());
    }
    let text = "the key-values keep their newest values, so a Raft state among them may name \
                dropped entries; correct it before the node serves";
    paragraph("  ", text, out)
}
