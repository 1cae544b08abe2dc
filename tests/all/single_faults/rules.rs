//! Two rules that hold for every fault and across the procedures:
//!
//! - Damage to bytes that nothing needs costs nothing.
//! - Without a further fault, no scrub, refill, rewrite, repair or reopen reduces what can be read,
//!   except by a loss that the operator has accepted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use hardlog::{
    Groups, Log, OnDamage,
    fs::{Dir, sim::SimFs},
    repair::{ApplyOptions, RepairError, RepairOptions, retry_reads},
};

use super::{
    faults::{Fault, Kind},
    history::Key,
    procedures::{Checked, Procedure, Trial, ensure, verifies},
};

pub(super) const ALL: [(&str, Procedure); 4] = [
    ("scrub and refill", scrub_and_refill),
    ("reclaim or repair", reclaim_or_repair),
    ("repair with little space", repair_with_little_space),
    ("zeros in place of garbage", zeros_cost_no_more_than_garbage),
];

/// The entries that read as they were written.
type Readable = BTreeSet<(Key, u64)>;

/// An open directory, and the logs that are not corrupt.
struct Node<'a> {
    trial: &'a Trial<'a>,
    groups: Groups,
    logs: BTreeMap<Key, Log>,
}

impl<'a> Node<'a> {
    fn open(trial: &'a Trial<'a>, fs: &SimFs) -> Checked<Self> {
        let options = trial.options.clone().on_damage(OnDamage::Faulty);
        let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options)?;
        let get = |&key: &Key| {
            Some((key, key.map_or_else(|| groups.default_log(), |key| groups.get(key)).ok()?))
        };
        let logs = trial.history.models.keys().filter_map(get).collect();
        Ok(Self { trial, groups, logs })
    }

    fn entries(&self) -> impl Iterator<Item = (Key, u64)> {
        self.logs.iter().flat_map(|(&key, log)| {
            (log.first_log_index()..log.next_log_index()).map(move |index| (key, index))
        })
    }

    fn readable(&self) -> Readable {
        let is_right = |&(key, index): &(Key, u64)| {
            let found = self.logs[&key].at(index).ok();
            found.is_some() && found == self.trial.history.models[&key].entry(key, index)
        };
        self.entries().filter(is_right).collect()
    }

    /// Returns whether every log is open, reports no loss, and has only `readable` entries.
    fn is_whole(&self, readable: &Readable) -> bool {
        self.logs.len() == self.trial.history.models.len()
            && (self.logs.contains_key(&None) || self.groups.default_log().is_ok())
            && self.logs.values().all(|log| log.data_loss().is_none())
            && self.entries().count() == readable.len()
    }

    fn ensure_kept(&self, before: &Readable, step: &str) -> Checked<Readable> {
        let now = self.readable();
        let lost: Vec<_> = before.difference(&now).take(8).collect();
        ensure!(lost.is_empty(), "{step} has made {lost:?} unreadable");
        Ok(now)
    }

    fn close(self) -> Checked {
        drop(self.logs);
        Ok(self.groups.close()?)
    }
}

fn scrub_and_refill(trial: &Trial<'_>) -> Checked {
    if !trial.fault.name.ends_with(".wal") {
        return Ok(());
    }
    let fs = trial.damaged();
    let Ok(node) = Node::open(trial, &fs) else { return Ok(()) };
    let before = node.readable();
    ensure!(!(trial.needs_repair && node.is_whole(&before)), "verify rejects a whole directory");
    node.logs.values().take(1).for_each(Log::scrub_now);
    node.ensure_kept(&before, "a scrub")?;
    node.close()?;
    let mut node = Node::open(trial, &fs)?;
    node.ensure_kept(&before, "a restart")?;
    if !trial.needs_repair {
        return Ok(());
    }
    for (&key, log) in &mut node.logs {
        trial.refill(key, log)?;
    }
    let refilled = node.ensure_kept(&before, "a refill")?;
    let is_whole = node.is_whole(&refilled);
    node.close()?;
    ensure!(!is_whole || verifies(&fs), "verify rejects the refilled directory");
    Node::open(trial, &fs)?.ensure_kept(&refilled, "a restart after the refills").map(drop)
}

/// The repair is that of the first log, and has no replica.
fn reclaim_or_repair(trial: &Trial<'_>) -> Checked {
    if !trial.fault.name.ends_with(".wal") {
        return Ok(());
    }
    let Ok(node) = Node::open(trial, &trial.damaged()) else { return Ok(()) };
    let mut before = node.readable();
    let fs = trial.damaged();
    trial.keep_running(&fs)?;
    Node::open(trial, &fs)?.ensure_kept(&before, "reclamation")?;
    let Some(&key) = node.logs.keys().next() else { return Ok(()) };
    let is_readable = node.entries().all(|entry| entry.0 != key || before.contains(&entry));
    let fs = trial.damaged();
    let disk = retry_reads(Arc::new(fs.clone()));
    let request = RepairOptions::default().for_group(key).with_keys(trial.options.master_keys());
    let plan = request.plan(&*disk)?;
    let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    if let Some(lost) = &accept {
        let needs_loss = !is_readable || node.logs[&key].data_loss().is_some();
        ensure!(needs_loss, "the plan drops {lost:?} of the readable log {key:?}");
        before.retain(|(of, index)| *of != key || !lost.contains(index));
    }
    if plan.is_empty() || plan.hopeless.is_some() {
        return Ok(());
    }
    let how = ApplyOptions { accept, options: trial.options.clone(), ..ApplyOptions::default() };
    request.apply(&disk, &how)?;
    Node::open(trial, &fs)?.ensure_kept(&before, "a repair").map(drop)
}

/// Zeros in a sealed segment must not pass for the end of an older copy.
fn zeros_cost_no_more_than_garbage(trial: &Trial<'_>) -> Checked {
    let kind = match trial.fault.kind {
        Kind::ZeroedPage(at) => Kind::GarbledPage(at),
        Kind::ZeroedSector(at) => Kind::GarbledSector(at),
        _ => return Ok(()),
    };
    let garbled = Fault { kind, ..trial.fault.clone() }.apply(&trial.history.fs);
    let Ok(node) = Node::open(trial, &garbled) else { return Ok(()) };
    Node::open(trial, &trial.damaged())?.ensure_kept(&node.readable(), "zeroing").map(drop)
}

/// A repair that runs out of space says so, and loses nothing that a later one would have kept.
fn repair_with_little_space(trial: &Trial<'_>) -> Checked {
    if !trial.needs_repair || !trial.fault.name.ends_with(".wal") || trial.may_lose_votes() {
        return Ok(());
    }
    let replica = Some(&trial.history.fs as _);
    let fs = trial.damaged();
    fs.names(Dir::Tmp).iter().for_each(|name| fs.remove_file(Dir::Tmp, name));
    fs.set_capacity(Some(fs.used() + (24 << 10)));
    if let Err(error) = trial.repair(&fs, replica) {
        let is_full = match error.downcast_ref() {
            Some(RepairError::Log(error)) => error.is_shortage(),
            _ => error.downcast_ref().is_some_and(hardlog::Error::is_shortage),
        };
        ensure!(is_full, "the repair fails with {error}");
    }
    fs.set_capacity(None);
    let ends = trial.repair(&fs, replica)?;
    let expected = trial.repair(&trial.damaged(), replica)?;
    ensure!(ends == expected, "the logs end at {ends:?} instead of {expected:?}");
    Ok(())
}
