//! The rule that a replica with the same history repairs any single fault that leaves the vote
//! known: with one plan, and without the loss of an entry that the log still held.
//!
//! A group needs a plan of its own if the fault takes an entry together with the trim that dropped
//! it, and no snapshot covers it. Only the operator can confirm that the entry was applied.

use std::sync::Arc;

use hardlog::{
    DataLoss,
    fs::sim::SimFs,
    repair::{ApplyOptions, Obstacle, RepairOptions, retry_reads},
};

use super::{
    history::Key,
    procedures::{Checked, Trial, ensure},
};

pub(super) fn repair_from_twin(trial: &Trial<'_>) -> Checked {
    if !trial.needs_repair || trial.may_lose_votes() {
        return Ok(());
    }
    let fs = trial.damaged();
    let Some(pending) = repair(trial, &fs, None)? else { return Ok(()) };
    for key in pending {
        repair(trial, &fs, Some(key))?;
    }
    trial.ensure_complete(&trial.served(&fs)?)
}

/// Applies one plan, and returns the groups that need their own. Returns `None` if the log is exempt.
fn repair(trial: &Trial<'_>, fs: &SimFs, key: Key) -> Checked<Option<Vec<u64>>> {
    let disk = retry_reads(Arc::new(fs.clone()));
    let request = RepairOptions { replica: Some(trial.history.twin()), ..RepairOptions::default() };
    let request = request.for_group(key).with_keys(trial.options.master_keys());
    let plan = request.plan(&*disk)?;
    ensure!(plan.hopeless.is_none(), "the plan is refused: {:?}", plan.hopeless);
    ensure!(plan.dropped_group_count() == 0, "the plan drops groups");
    let groups = plan.groups.iter().filter(|group| key.is_none_or(|key| key == group.key));
    let mut obstacles = groups.filter_map(|group| Some((group.key, group.obstacle?)));
    let is_unconfirmed = |(_, obstacle)| matches!(obstacle, Obstacle::EntriesLost(_));
    if trial.is_termless() && (plan.loss.is_some() || obstacles.clone().any(is_unconfirmed)) {
        // Without terms or a commit index, nothing shows that the replica is a twin.
        let left = obstacles.find(|it| !is_unconfirmed(*it));
        ensure!(left.is_none(), "the plan leaves the group {left:?}");
        return Ok(None);
    }
    ensure!(plan.loss.is_none(), "the plan loses {:?}", plan.loss);
    let was_applied = |&(key, obstacle): &(u64, Obstacle)| {
        let applied = trial.history.models[&Some(key)].applied_index;
        matches!(obstacle, Obstacle::EntriesLost(index) if index <= applied)
    };
    let left = obstacles.clone().find(|it| !was_applied(it));
    ensure!(left.is_none(), "the plan leaves the group {left:?}");
    let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    let how = ApplyOptions { accept, options: trial.options.clone(), ..ApplyOptions::default() };
    let report = request.apply(&disk, &how)?.report;
    ensure!(report.data_loss() < Some(DataLoss::Vote), "the repair records a lost vote");
    Ok(Some(obstacles.map(|(key, _)| key).collect()))
}
