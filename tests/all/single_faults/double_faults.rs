//! Random pairs of faults. Any procedure may refuse, but none may yield wrong data.
//!
//! `HARDLOG_FAULT_PAIRS` sets the number of pairs.

use std::{io::Read, sync::Arc};

use hardlog::{
    Entry, Groups, Log, Options,
    fs::{
        Dir, Fs,
        sim::{Call, EIO, Effect, Fault as IoFault, Rng, SimFs, When},
    },
    internal::layout::segment_name,
    repair::{ApplyOptions, RepairOptions, retry_reads},
};
use hardlog_effort::{budget, setting};

use super::{
    faults::Fault,
    history::{History, Key, Style, snapshot_contents},
    successes::Successes,
};

const PAIRS_PER_HISTORY: u64 = 100;

#[test]
fn no_two_faults_yield_wrong_data() {
    let count: u64 = setting("HARDLOG_FAULT_PAIRS", budget(10, 300));
    let mut wrong = Vec::new();
    let mut successes = Successes::default();
    for seed in 0..count.div_ceil(PAIRS_PER_HISTORY) {
        let keys: &[Key] = if seed % 3 == 1 { &[None] } else { &[Some(1), Some(2), Some(3)] };
        // `check_log` finds the committed entries by the hard state.
        let history = History::generate_as(Style::HardState, seed, keys);
        let faults = Fault::all(&history.fs);
        let mut rng = Rng::new(seed);
        for _ in 0..PAIRS_PER_HISTORY.min(count) {
            let first = &faults[rng.below(faults.len())];
            let once = first.apply(&history.fs);
            let remaining = Fault::all(&once);
            let Some(second) = remaining.get(rng.below(remaining.len().max(1))) else { continue };
            let peer: &dyn Fs = &history.peers()[rng.below(history.peers().len())];
            for (name, replica) in
                [("start", None), ("repair", Some(None)), ("peer", Some(Some(peer)))]
            {
                let fs = second.apply(&once);
                if let Some(replica) = replica {
                    successes.record("apply a plan", repair(&history, &fs, replica));
                }
                match check(&history, &fs) {
                    Ok(count) => successes.record(name, count > 0),
                    Err(why) => wrong.push(format!("{seed}, {first:?}, {second:?}, {name}: {why}")),
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{} results are wrong:\n{}", wrong.len(), wrong.join("\n"));
    successes.assert_usual();
}

/// Repairs each log and accepts every loss. A refusal leaves the log as it is. Returns whether
/// any plan was applied.
fn repair(history: &History, fs: &SimFs, replica: Option<&dyn Fs>) -> bool {
    let mut is_applied = false;
    let disk = retry_reads(Arc::new(fs.clone()));
    let options = &history.options;
    for key in [None].into_iter().chain(history.models.keys().copied().filter(Option::is_some)) {
        let request = RepairOptions { replica, ..RepairOptions::default() }.for_group(key);
        let request = request.with_keys(options.master_keys());
        let Ok(plan) = request.plan(&*disk) else { continue };
        let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
        let how = ApplyOptions { accept, options: options.clone(), ..ApplyOptions::default() };
        is_applied |= request.apply(&disk, &how).is_ok();
    }
    is_applied
}

/// Checks the logs that open, and returns their number.
fn check(history: &History, fs: &SimFs) -> Result<usize, String> {
    let Ok((groups, _)) = Groups::open_on(Arc::new(fs.clone()), history.options.clone()) else {
        return Ok(0);
    };
    let mut count = 0;
    for &key in history.models.keys() {
        if let Ok(log) = key.map_or_else(|| groups.default_log(), |key| groups.get(key)) {
            check_log(history, key, &log).map_err(|why| format!("{key:?} {why}"))?;
            count += 1;
        }
    }
    Ok(count)
}

fn check_log(history: &History, key: Key, log: &Log) -> Result<(), String> {
    let model = &history.models[&key];
    // Entries after the commit index may be those of an earlier leader.
    let end = log.next_log_index().min(log.hard_state().commit + 1);
    for index in log.first_log_index()..end {
        if log.at(index).is_ok_and(|entry| Some(entry) != model.entry(key, index)) {
            return Err(format!("has committed a wrong entry {index}"));
        }
    }
    let Some(id) = log.snapshot_mark().map(|mark| mark.id) else { return Ok(()) };
    let mut bytes = Vec::new();
    let is_read = log.snapshots().open(id).is_ok_and(|mut it| it.read_to_end(&mut bytes).is_ok());
    if model.entry(key, id.index).map(|entry| entry.id) != Some(id)
        || is_read && bytes != snapshot_contents(id.index)
    {
        return Err(format!("has a wrong snapshot {id:?}"));
    }
    Ok(())
}

#[test]
fn a_flagged_index_file_does_not_vouch_for_entries_that_a_lost_successor_has_replaced() {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(64 << 10).background(false);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    log.append(&[Entry::new(1, 1, "kept"), Entry::new(2, 1, "replaced")]).unwrap();
    log.rotate_now().unwrap();
    // Read errors set the flag, although the segment is intact.
    let next_read = When::Kind(Call::Read, fs.count(Call::Read));
    fs.inject(IoFault::from_then_on(next_read, Effect::Fail(EIO)));
    log.scrub_now();
    fs.clear_faults();
    log.scrub_now();
    log.trim_tail(2).unwrap();
    log.append(&[Entry::new(2, 2, "current"), Entry::new(3, 2, "next")]).unwrap();
    log.rotate_now().unwrap();
    log.close().unwrap();
    let replica = fs.kill_image();
    fs.remove_file(Dir::Root, &segment_name(2));
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let plan = request.for_group(None).plan(&fs).unwrap();
    assert_eq!((plan.after, plan.loss), (Some((1, 4)), None));
}
