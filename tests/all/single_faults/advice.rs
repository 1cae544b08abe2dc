//! Follows the advice that wal-tool prints. It must end in a working node, or in a refusal whose
//! reason the fault confirms.

use std::{collections::BTreeMap, io::Read, sync::Arc};

use hardlog::{
    DataLoss, Log,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{self, Advice, VerifyOptions, VerifyReport},
    internal::{OnlyCopyStep, acknowledge_losses},
    repair::{ApplyOptions, RepairOptions, Step, retry_reads},
};

use super::{
    history::{Key, snapshot_contents},
    procedures::{Checked, Procedure, Trial, ensure, is_sampled},
};

pub(super) const ALL: [(&str, Procedure); 2] =
    [("advice with a replica", with_replica), ("advice for the only copy", as_only_copy)];

fn verify(trial: &Trial<'_>, fs: &SimFs) -> hardlog::Result<VerifyReport> {
    let options = VerifyOptions::new().threads(1);
    inspect::verify_with_keys(fs, options, trial.options.master_keys(), &mut |_| {})
}

/// Returns the damaged directory and its report. Returns `None` if `procedures::start` covers it,
/// or if the fault has removed the only file of the log.
fn examine(trial: &Trial<'_>) -> Checked<Option<(SimFs, VerifyReport)>> {
    if !trial.needs_repair {
        return Ok(None);
    }
    let fs = trial.damaged();
    match verify(trial, &fs) {
        Err(hardlog::Error::NotALog { .. }) if trial.may_lose_votes() => Ok(None),
        report => Ok(Some((fs, report?))),
    }
}

fn with_replica(trial: &Trial<'_>) -> Checked {
    let Some((fs, mut report)) = examine(trial)? else { return Ok(()) };
    let ends = if report.advice() == Advice::Repair {
        let ends = trial.repair(&fs, Some(trial.history.twin()))?;
        report = verify(trial, &fs)?;
        ends
    } else {
        trial.served(&fs)?
    };
    match report.advice() {
        Advice::Start => trial.ensure_complete(&ends),
        Advice::StartWithoutVoting if ends.len() == trial.history.models.len() => Ok(()),
        Advice::Replace | Advice::ReplaceGroups if trial.may_lose_votes() => Ok(()),
        advice => Err(format!("the advice ends with {advice:?}: {report}").into()),
    }
}

fn as_only_copy(trial: &Trial<'_>) -> Checked {
    let Some((fs, mut report)) = examine(trial)? else { return Ok(()) };
    let mut taken = Vec::new();
    let mut rewound = BTreeMap::new();
    while let Some(step) = report.only_copy_step() {
        ensure!(!taken.contains(&step), "{step:?} is advised again after {taken:?}: {report}");
        taken.push(step);
        match step {
            OnlyCopyStep::Repair(key) => {
                if !is_sampled(key) || !repair_in_place(trial, &fs, key, &mut rewound)? {
                    return Ok(());
                }
            }
            OnlyCopyStep::Acknowledge => {
                let keys: Vec<_> = report.logs_with_loss().map(|(key, _)| key).collect();
                acknowledge_losses(Arc::new(fs.clone()), &trial.options, &keys)?;
            }
            OnlyCopyStep::Rescue => return Err("this is no node of hardlog-raft".into()),
        }
        report = verify(trial, &fs)?;
    }
    let advice = report.advice();
    ensure!(advice == Advice::Start, "{taken:?} lead to {advice:?}: {report}");
    let groups = trial.open(&fs)?;
    for &key in trial.history.models.keys() {
        match key.map_or_else(|| groups.default_log(), |key| groups.get(key)) {
            // The lost end of the log may have added the group.
            Err(hardlog::Error::Group { .. }) if trial.may_lose_votes() => {}
            log => {
                let log = log?;
                compare_contents(trial, key, &log, rewound.get(&key).copied())?;
                ensure_working(log)?;
            }
        }
    }
    Ok(())
}

/// Applies the plan for `key`. Returns false if it rightly refuses, or if `recover` takes its place.
/// `rewound` gets the first entry that the plan names as possibly replaced.
fn repair_in_place(
    trial: &Trial<'_>,
    fs: &SimFs,
    key: Key,
    rewound: &mut BTreeMap<Key, u64>,
) -> Checked<bool> {
    let disk = retry_reads(Arc::new(fs.clone()));
    let options = trial.options.clone();
    let request = RepairOptions::default().for_group(key).with_keys(trial.options.master_keys());
    let plan = request.plan(&*disk)?;
    let Some(why) = &plan.hopeless else {
        let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
        request.apply(&disk, &ApplyOptions { accept, options, ..ApplyOptions::default() })?;
        for step in &plan.steps {
            if let Step::Rewind(first, ..) = step {
                rewound.insert(key, *first);
            }
        }
        return Ok(true);
    };
    // As long as a segment identifies the log, the newest snapshot can restore a state.
    let is_log_gone = trial.may_lose_votes() && (!trial.is_partly_cut() || plan.log_id.is_none());
    ensure!(trial.fault.dir == Dir::Snapshots || is_log_gone, "refused: {why}");
    let to: Arc<dyn Fs> = Arc::new(SimFs::new(4));
    let recovered = request.recover(&*disk, &to, &options).map(drop);
    ensure!(recovered.is_ok() == plan.needs_recover(), "{why}, but recover gives {recovered:?}");
    if recovered.is_ok() && !trial.may_lose_votes() {
        // wal-tool advises `recover --move`.
        hardlog::internal::unmark_copy(&*to)?;
        let (log, _) = Log::open_on(to, options)?;
        let end = trial.judge(key, &log)?;
        ensure!(end == trial.history.models[&key].next(), "the recovered log ends at {end}");
        ensure_working(log)?;
    }
    Ok(false)
}

/// Checks that what is left is right, and that a cut costs nothing that a snapshot covers.
fn compare_contents(trial: &Trial<'_>, key: Key, log: &Log, rewound: Option<u64>) -> Checked {
    let model = &trial.history.models[&key];
    let next = log.next_log_index();
    let is_kept = next > model.snapshot_index || !trial.is_partly_cut();
    ensure!(is_kept, "{key:?} ends before {next}, despite snapshot {}", model.snapshot_index);
    for file in log.snapshots().list()? {
        ensure!(file.id.index < next, "{key:?} keeps the snapshot of the lost {:?}", file.id);
    }
    if let Some(mark) = log.snapshot_mark() {
        let mut contents = Vec::new();
        log.snapshots().open(mark.id)?.read_to_end(&mut contents)?;
        ensure!(contents == snapshot_contents(mark.id.index), "{key:?} has a wrong snapshot");
    }
    for index in log.first_log_index()..next {
        let is_cut_back = trial.may_lose_votes() || rewound.is_some_and(|first| first <= index);
        let may_be_earlier = is_cut_back && index > log.hard_state().commit;
        let is_right = log.at(index).ok() == model.entry(key, index);
        ensure!(is_right || may_be_earlier, "{key:?} serves the replaced entry {index}");
    }
    Ok(())
}

/// Checks that the documented persister could restore its state from `log`, vote and append.
fn ensure_working(mut log: Log) -> Checked {
    let loss = log.data_loss();
    ensure!(loss <= Some(DataLoss::UnprovenTail), "the log still records {loss:?}");
    if let Some(mark) = log.snapshot_mark() {
        log.snapshots().verify(mark.id)?;
    }
    log.entries(log.first_log_index()..u64::MAX, u64::MAX).try_for_each(|entry| entry.map(drop))?;
    let term = 1 + log.hard_state().term.max(log.last_id().map_or(0, |id| id.term));
    log.save_vote(term, 1)?;
    log.append_commands(term, ["back at work"])?;
    Ok(log.sync()?)
}
