//! The last line of a plan, which says whether the plan can be applied without reading the rest.

use std::io;

use hardlog::{
    DataLoss,
    fs::{Access, Dir, Fs},
    inspect::Severity,
    repair::{GroupOutcome, GroupPlan, Plan},
};

use crate::base::{
    number,
    out::{Out, Style},
};

/// Prints the verdict on `plan`, which was made by reading `disk`. The line is never wrapped.
pub(super) fn print(
    plan: &Plan,
    has_recorded_loss: bool,
    disk: &dyn Fs,
    out: &mut Out,
) -> io::Result<()> {
    let (style, verdict) = match judge(plan) {
        (Style::Good, text) if has_recorded_loss => {
            (Style::Bad, format!("{text}, but the log records a loss"))
        }
        other => other,
    };
    let verdict = out.styled(style, &verdict);
    let sectors = describe_bad_sectors(disk).map_or_else(String::new, |text| format!("; {text}"));
    out.line(&format!("VERDICT  {verdict}{sectors}"))
}

/// Returns the gravest reason not to apply the plan unread, or says that there is none.
fn judge(plan: &Plan) -> (Style, String) {
    let review = |why: &str| (Style::Bad, format!("review first: {why}"));
    // The warnings about a log that the application does not use are not printed either.
    let is_used = !plan.is_unused_default_log;
    let repaired = || plan.groups.iter().filter(|group| group.obstacle.is_none());
    let recorded = repaired().map(|group| group.data_loss).max().flatten();
    let recorded = recorded.max(plan.data_loss.filter(|_| is_used));
    let may_lack_tail = |group: &GroupPlan| !group.rebuilt && group.fate != GroupOutcome::Kept;
    let damaged_count = (plan.groups.len() - repaired().count()) as u64;
    if plan.hopeless.is_some() {
        (Style::Bad, "cannot be applied".to_owned())
    } else if plan.is_empty() {
        let has_errors = plan.findings.iter().any(|finding| finding.severity == Severity::Error);
        match has_errors || damaged_count > 0 {
            true => (Style::Bad, "nothing to apply, but damage remains".to_owned()),
            false => (Style::Good, "nothing to apply".to_owned()),
        }
    } else if plan.differing_entries > 0 {
        review("the replica may belong to another cluster")
    } else if is_used && plan.vows_doubtful || recorded == Some(DataLoss::Vote) {
        review("a vote may be lost")
    } else if plan.to_accept().is_some() {
        review("entries are dropped")
    } else if !plan.replica_only_groups.is_empty() {
        review("groups may be missing")
    } else if damaged_count > 0 {
        review(&format!("{} still damaged", number::count(damaged_count, "group")))
    } else if is_used && plan.unproven.is_some()
        || recorded == Some(DataLoss::SyncedData)
        || repaired().any(may_lack_tail)
    {
        review("entries may be lost")
    } else if is_used && plan.slots_doubtful || repaired().any(|group| group.slots_doubtful) {
        (Style::Warn, "safe only under openraft: metadata may be lost".to_owned())
    } else {
        (Style::Good, "safe to apply".to_owned())
    }
}

/// Names the first sector that `disk`, a [`hardlog::repair::retry_reads`], has failed to read.
fn describe_bad_sectors(disk: &dyn Fs) -> Option<String> {
    let mut found = Vec::new();
    for dir in [Dir::Root, Dir::Snapshots] {
        for entry in disk.list(dir).unwrap_or_default() {
            let Ok(file) = disk.open(dir, &entry.name, Access::Read) else { continue };
            found.extend(file.lost_ranges().into_iter().map(|it| (entry.name.clone(), it.start)));
        }
    }
    let (name, offset) = found.iter().min()?;
    let more = match found.len() - 1 {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!("bad sector at {offset:#x} of {name}{more}: replace the disk"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hardlog::{
        Log, Options,
        fs::sim::SimFs,
        internal::layout::segment_name,
        repair::{RepairOptions, plan, retry_reads},
    };

    use super::*;

    #[test]
    fn a_plan_that_replaces_a_bad_sector_is_safe_and_names_it() {
        let disk = SimFs::new(1);
        let options = Options::new().segment_size(64 << 10).background(false);
        let mut log = Log::create_on(Arc::new(disk.clone()), options).unwrap();
        log.append_commands(1, [vec![7; 20_000]]).unwrap();
        log.rotate_now().unwrap();
        log.close().unwrap();
        let replica = disk.kill_image();
        disk.make_unreadable(Dir::Root, &segment_name(1), 0x6000 / 512);
        let disk = retry_reads(Arc::new(disk));
        assert_eq!(describe_bad_sectors(&*disk), None);

        let options = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        let plan = plan(&*disk, &options).unwrap();
        assert_eq!(judge(&plan).1, "safe to apply");
        let expected = format!("bad sector at 0x6000 of {}: replace the disk", segment_name(1));
        assert_eq!(describe_bad_sectors(&*disk), Some(expected));
    }
}
