//! Runs the documented procedures on a damaged directory, and compares the results with the model.

use std::{cell::RefCell, collections::BTreeMap, error::Error, ops::ControlFlow, sync::Arc};

use hardlog::{
    Batch, DataLoss, Entry, Groups, Log, OnDamage, Options, backup,
    error::InvalidBatch,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{self, Condition, LiveEntries, LiveItem, Outcome, VerifyOptions},
    repair::{
        ApplyOptions, Examined, MissingData, Refusal, RepairError, RepairOptions, retry_reads,
    },
};

use super::{
    faults::{Fault, Kind, Reads},
    history::{History, Key, PROMISE_SLOT, SLOT, Style},
};

pub(super) type Checked<T = ()> = Result<T, Box<dyn Error>>;
pub(super) type Procedure = fn(&Trial<'_>) -> Checked;
/// For each log, one past the last index that its snapshot and entries supply without a gap.
pub(super) type Ends = BTreeMap<Key, u64>;

pub(super) const ALL: [(&str, Procedure); 10] = [
    ("status", status),
    ("start", start),
    ("start beside a bad sector", start_beside_bad_sector),
    ("refill", refill),
    ("backup", back_up),
    ("repair alone", repair_alone),
    ("repair from a replica", repair_from_replica),
    ("repair from a replica with another snapshot", repair_from_other_snapshot),
    ("repair from peers", repair_from_peers),
    ("recover", recover),
];

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+).into());
        }
    };
}
pub(super) use ensure;

/// A history with one fault.
pub(super) struct Trial<'a> {
    pub(super) history: &'a History,
    pub(super) fault: &'a Fault,
    pub(super) on_damage: OnDamage,
    pub(super) options: Options,
    /// Verification rejects the directory.
    pub(super) needs_repair: bool,
    /// The operations that were allowed to fail, and whether each succeeded.
    pub(super) attempts: RefCell<Vec<(&'static str, bool)>>,
}

impl<'a> Trial<'a> {
    pub(super) fn new(history: &'a History, fault: &'a Fault) -> Self {
        Self::with_policy(history, fault, OnDamage::Refuse)
    }

    pub(super) fn with_policy(history: &'a History, fault: &'a Fault, on_damage: OnDamage) -> Self {
        let options = history.options.clone().on_damage(on_damage);
        let needs_repair = !verifies(&fault.apply(&history.fs));
        Self { history, fault, on_damage, options, needs_repair, attempts: RefCell::default() }
    }

    fn record(&self, operation: &'static str, has_succeeded: bool) {
        self.attempts.borrow_mut().push((operation, has_succeeded));
    }

    pub(super) fn damaged(&self) -> SimFs {
        self.fault.apply(&self.history.fs)
    }

    pub(super) fn may_lose_votes(&self) -> bool {
        self.fault.may_destroy_votes(&self.history.fs)
    }

    /// Without terms or a commit index, nothing may confirm a replica's entries. A repair must then
    /// report them as lost.
    pub(super) fn is_termless(&self) -> bool {
        self.history.models.values().any(|model| model.style == Style::Termless)
    }

    /// The newest segment has lost its end, but not all of its bytes.
    pub(super) fn is_partly_cut(&self) -> bool {
        self.may_lose_votes() && matches!(self.fault.kind, Kind::Truncated(1..))
    }

    /// Returns whether `index` is uncommitted, or a cut has brought back a replaced entry there.
    fn may_conflict_at(&self, key: Key, index: u64) -> Checked<bool> {
        let model = self.history.models.get(&key).ok_or("an unused log conflicts")?;
        let mut may_conflict = index > model.hard_state.commit;
        if !may_conflict && self.is_partly_cut() {
            let fs = self.damaged();
            let committed = model.entry(key, index).ok_or("an unknown entry conflicts")?;
            let view = LiveEntries::with_keys(&fs, key, self.options.master_keys())?;
            view.entries(&fs, index..=index, &mut |item| {
                if let LiveItem::Entry(own) = item {
                    may_conflict = (own.id, own.payload) != (committed.id, &committed.payload[..]);
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(may_conflict)
    }

    pub(super) fn open(&self, fs: &SimFs) -> hardlog::Result<Groups> {
        Ok(Groups::open_on(Arc::new(fs.clone()), self.options.clone())?.0)
    }

    /// Checks that `log` has no wrong data and reports its losses. Returns its value for [`Ends`].
    pub(super) fn judge(&self, key: Key, log: &Log) -> Checked<u64> {
        self.judge_after(key, log, false)
    }

    /// `is_salvaged` says that `log` was repaired without a replica.
    fn judge_after(&self, key: Key, log: &Log, is_salvaged: bool) -> Checked<u64> {
        let model = &self.history.models[&key];
        // Without its newest segment or without a replica, a log can only return to an earlier state.
        let is_cut_back = is_salvaged && log.data_loss() >= Some(DataLoss::SyncedData);
        let may_be_earlier = self.may_lose_votes() || is_cut_back;
        let hard_state = log.hard_state();
        let is_reported = |index| log.maybe_lost().is_some_and(|lost| lost <= index);
        let next = log.next_log_index();
        let mut end = next;
        for index in log.first_log_index()..next {
            let entry = log.at(index).ok();
            if entry.is_none() || entry != model.entry(key, index) {
                let is_earlier = may_be_earlier && index > hard_state.commit && is_reported(index);
                let is_harmless = entry.is_none() || is_earlier;
                ensure!(is_harmless, "{key:?} serves the replaced entry {index}");
                end = end.min(index);
            }
        }
        ensure!(next >= model.next() || is_reported(next), "{key:?} silently ends before {next}");
        let has_vote = model.is_vote_in(log) && log.meta(PROMISE_SLOT) == model.promise;
        let is_excused = self.may_lose_votes() && log.data_loss() == Some(DataLoss::Vote);
        ensure!(has_vote || is_excused, "{key:?} went back to {hard_state:?}");
        let has_slot = log.meta(SLOT) == model.slot;
        ensure!(has_slot || log.maybe_lost().is_some(), "{key:?} silently lost a slot");
        let mark = log.snapshot_mark().filter(|mark| log.snapshots().verify(mark.id).is_ok());
        let covered = mark.map_or(0, |mark| mark.id.index).max(model.applied_index);
        let first = log.first_log_index();
        if first > 1 && covered + 1 >= first {
            let prev = model.entry(key, first - 1).map(|entry| entry.id);
            // Without a snapshot or another segment, only the damaged State may have had that id.
            let is_lost = log.prev_id().is_none()
                && mark.is_none()
                && log.data_loss() >= Some(DataLoss::SyncedData)
                && hardlog_tests::evidence::segments(&self.history.fs).len() == 1;
            ensure!(log.prev_id() == prev || is_lost, "{key:?} starts after {:?}", log.prev_id());
        }
        Ok(if covered + 1 < log.first_log_index() { 0 } else { end })
    }

    /// Refills the faulty entries. Without terms, a digest may not confirm a copy on its own.
    pub(super) fn refill(&self, key: Key, log: &mut Log) -> Checked {
        for faulty in log.faulty_entries() {
            let entry = self.history.models[&key].entry(key, faulty.id.index);
            match log.refill(&entry.ok_or("an unknown entry is faulty")?) {
                Err(hardlog::Error::Invalid(InvalidBatch::Unconfirmed(_)))
                    if self.is_termless() => {}
                refilled => drop(refilled.and_then(|_| log.at(faulty.id.index))?),
            }
        }
        Ok(())
    }

    /// Opens the directory, and judges the logs that are not corrupt.
    pub(super) fn served(&self, fs: &SimFs) -> Checked<Ends> {
        self.served_after(fs, false)
    }

    fn served_after(&self, fs: &SimFs, is_salvaged: bool) -> Checked<Ends> {
        let mut ends = Ends::new();
        let Ok(groups) = self.open(fs) else { return Ok(ends) };
        for &key in self.history.models.keys() {
            if let Ok(log) = key.map_or_else(|| groups.default_log(), |key| groups.get(key)) {
                if ends.is_empty() {
                    log.scrub_now();
                }
                ends.insert(key, self.judge_after(key, &log, is_salvaged)?);
            }
        }
        groups.close()?;
        Ok(ends)
    }

    pub(super) fn ensure_complete(&self, ends: &Ends) -> Checked {
        for (key, model) in &self.history.models {
            let end = ends.get(key);
            ensure!(end == Some(&model.next()), "{key:?} ends at {end:?}, not {}", model.next());
        }
        Ok(())
    }

    /// Lets a new group write and trim several segments, if the directory has groups and opens.
    pub(super) fn keep_running(&self, fs: &SimFs) -> Checked {
        let Ok(groups) = self.open(fs) else { return Ok(()) };
        if self.history.models.contains_key(&None) {
            // A single log has no other group that could continue to write.
            return Ok(());
        }
        if let Ok(mut log) = groups.default_log()
            && log.data_loss() == Some(DataLoss::Vote)
        {
            log.acknowledge_loss()?;
        }
        let mut log = groups.add(u64::MAX)?;
        for index in 1..16 {
            let entry = Entry::new(index, 1, hardlog_tests::mode::noise(index, 20_000));
            log.write(Batch::new().append([entry]).trim_prefix(index))?;
            log.reclaim()?;
        }
        drop(log);
        groups.remove(u64::MAX)?;
        Ok(groups.close()?)
    }

    /// Repairs the default log and then each damaged group, and accepts every loss.
    pub(super) fn repair(&self, fs: &SimFs, replica: Option<&dyn Fs>) -> Checked<Ends> {
        let disk = retry_reads(Arc::new(fs.clone()));
        let options = &self.options;
        let mut pending = vec![None];
        while let Some(key) = pending.pop() {
            let request = RepairOptions { replica, ..RepairOptions::default() }.for_group(key);
            let request = request.with_keys(options.master_keys());
            let plan = match request.plan(&*disk) {
                // If later terms may be lost, nothing shows which uncommitted entry is the newer.
                Err(RepairError::Refused(Refusal::ReplicaConflicts { index, .. }))
                    if self.may_lose_votes() && self.may_conflict_at(key, index)? =>
                {
                    continue;
                }
                plan => plan?,
            };
            if let Some(why) = &plan.hopeless {
                let is_expected = self.fault.dir == Dir::Snapshots || self.may_lose_votes();
                ensure!(is_expected, "{key:?} is refused: {why}");
                continue;
            }
            let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
            let how = ApplyOptions { accept, options: options.clone(), ..ApplyOptions::default() };
            let report = request.apply(&disk, &how)?.report;
            let is_recorded = report.data_loss() >= Some(DataLoss::SyncedData);
            ensure!(is_recorded || plan.loss.is_none(), "{key:?} does not record {:?}", plan.loss);
            if key.is_none() {
                let damaged = plan.groups.iter().filter(|group| group.obstacle.is_some());
                let keys = damaged.map(|group| Some(group.key));
                pending.extend(keys.filter(|&key| replica.is_some() || is_sampled(key)));
            }
        }
        self.served_after(fs, replica.is_none())
    }
}

/// Selects the groups for the procedures that read the whole directory once for each group.
pub(super) fn is_sampled(key: Key) -> bool {
    key.is_none_or(|key| key <= 3 || key % 12 == 9)
}

pub(super) fn verifies(fs: &SimFs) -> bool {
    let report = inspect::verify(fs, VerifyOptions::new().threads(1), &mut |_| {});
    report.is_ok_and(|report| is_good(report.outcome_as_copy()))
}

pub(super) const fn is_good(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Clean | Outcome::Heals)
}

/// A quick verification finds every log that does not open, and the tools read no wrong entry.
fn status(trial: &Trial<'_>) -> Checked {
    let fs = trial.damaged();
    let keys = trial.history.options.master_keys();
    let quick = VerifyOptions::new().quick(true);
    let report = inspect::verify_with_keys(&fs, quick, keys, &mut |_| {});
    trial.record("quick verification", report.is_ok());
    let Ok(report) = report else { return Ok(()) };
    let record_listing = |has_succeeded| {
        // A listing fails at a folio that cannot be read.
        if !matches!(trial.fault.kind, Kind::UnreadableFolio { .. }) {
            trial.record("list entries", has_succeeded);
        }
    };
    let ends = trial.served(&trial.damaged())?;
    for (&key, model) in &trial.history.models {
        let group = report.groups.iter().find(|group| group.key == key);
        let is_whole = report.troubles.is_empty()
            && group.map_or(is_good(report.outcome()), |it| it.condition == Condition::Whole);
        ensure!(!is_whole || ends.contains_key(&key), "{key:?} does not open: {report}");
        if !is_sampled(key) {
            continue;
        }
        let Ok(view) = LiveEntries::with_keys(&fs, key, keys) else {
            record_listing(false);
            continue;
        };
        let is_reported = |index| view.report().summary.maybe_lost.is_some_and(|it| it <= index);
        let mut wrong = None;
        let listed = view.entries(&fs, 0..=u64::MAX, &mut |item| {
            if let LiveItem::Entry(entry) = item
                && entry.sound
                && let Some(own) = model.entry(key, entry.id.index)
                && (own.id, &own.payload[..]) != (entry.id, entry.payload)
            {
                wrong = wrong.or(Some(entry.id.index));
            }
            ControlFlow::Continue(())
        });
        record_listing(listed.is_ok());
        let is_excused = trial.may_lose_votes() || wrong.is_none_or(is_reported);
        ensure!(is_excused, "{key:?} yields the replaced entry {wrong:?}");
    }
    Ok(())
}

/// A directory that verifies, before or after a start, serves everything.
fn start(trial: &Trial<'_>) -> Checked {
    let fs = trial.damaged();
    let ends = trial.served(&fs)?;
    if !trial.needs_repair || verifies(&fs) { trial.ensure_complete(&ends) } else { Ok(()) }
}

/// An unreadable sector never passes for a torn write. If it can be told from the rest of its folio,
/// it costs no more than other bytes in its place would.
fn start_beside_bad_sector(trial: &Trial<'_>) -> Checked {
    let Kind::UnreadableFolio { offset, reads, .. } = trial.fault.kind else { return Ok(()) };
    if let Ok(groups) = trial.open(&trial.damaged()) {
        for (&key, model) in &trial.history.models {
            if let Ok(log) = key.map_or_else(|| groups.default_log(), |key| groups.get(key)) {
                let next = log.next_log_index();
                ensure!(next == model.next(), "{key:?} drops the entries from {next} on");
            }
        }
    }
    if reads == Reads::OnlyCached || trial.on_damage == OnDamage::Refuse {
        return Ok(());
    }
    let garbled = Fault { kind: Kind::GarbledSector(offset), ..trial.fault.clone() };
    let least = trial.served(&garbled.apply(&trial.history.fs))?;
    let ends = trial.served(&trial.damaged())?;
    let is_no_worse = least.iter().all(|(key, end)| ends.get(key) >= Some(end));
    ensure!(is_no_worse, "the logs end at {ends:?}, but with a garbled sector at {least:?}");
    Ok(())
}

/// Once its faulty entries are refilled, a log that was complete stays so across restarts.
fn refill(trial: &Trial<'_>) -> Checked {
    let fs = trial.damaged();
    let Ok(groups) = trial.open(&fs) else { return Ok(()) };
    if !trial.needs_repair {
        return Ok(());
    }
    let mut ends = Ends::new();
    for &key in trial.history.models.keys() {
        let Ok(mut log) = key.map_or_else(|| groups.default_log(), |key| groups.get(key)) else {
            continue;
        };
        log.scrub_now();
        trial.refill(key, &mut log)?;
        ends.insert(key, trial.judge(key, &log)?);
    }
    // Seal the refills, so that a quick assessment finds them only in an index file.
    groups.default_log().and_then(|mut log| log.rotate_now()).ok();
    groups.close()?;
    ends.retain(|key, end| *end == trial.history.models[key].next());
    for _ in 0..2 {
        let later = trial.served(&fs)?;
        let is_kept = ends.iter().all(|(key, end)| later.get(key) == Some(end));
        ensure!(is_kept, "the refilled logs end at {ends:?}, but after a restart at {later:?}");
    }
    let quick = inspect::verify(&fs, VerifyOptions::new().quick(true), &mut |_| {})?;
    ensure!(quick.outcome() != Outcome::Damaged || !verifies(&fs), "only status finds {quick}");
    Ok(())
}

/// A good backup is complete. A bad sector does not keep a log that verifies from having one.
fn back_up(trial: &Trial<'_>) -> Checked {
    let is_good_backup = |fs: &SimFs| {
        let copy = SimFs::new(2);
        match backup::backup(fs, &copy, &mut |_| {}) {
            Ok(made) if is_good(made.report.outcome_as_copy()) => {
                trial.ensure_complete(&trial.served(&copy)?).map(|()| true)
            }
            _ => Ok(false),
        }
    };
    let fs = trial.damaged();
    let is_backed_up = is_good_backup(&fs)?;
    if !trial.needs_repair {
        trial.record("backup of a log that verifies", is_backed_up);
    }
    if !is_backed_up && matches!(trial.fault.kind, Kind::UnreadableFolio { .. }) {
        trial.served(&fs)?;
        ensure!(!verifies(&fs) || is_good_backup(&fs)?, "no good backup, even after a start");
    }
    Ok(())
}

/// A repair keeps the logs that an open serves in full, and waiting for it costs nothing.
fn repair_alone(trial: &Trial<'_>) -> Checked {
    if !trial.needs_repair {
        return Ok(());
    }
    let at_once = trial.repair(&trial.damaged(), None)?;
    let fs = trial.damaged();
    for (key, end) in trial.served(&fs)? {
        let is_kept = end < trial.history.models[&key].next() || at_once.get(&key) == Some(&end);
        ensure!(is_kept, "{key:?} was complete, but the repair left {at_once:?}");
    }
    trial.keep_running(&fs)?;
    let later = trial.repair(&fs, None)?;
    let is_no_worse = at_once.iter().all(|(key, end)| later.get(key) >= Some(end));
    ensure!(is_no_worse, "a prompt repair keeps {at_once:?}, but a late one {later:?}");
    Ok(())
}

fn repair_from_replica(trial: &Trial<'_>) -> Checked {
    if !trial.needs_repair {
        return Ok(());
    }
    for waits in [false, true] {
        let fs = trial.damaged();
        if waits {
            trial.keep_running(&fs)?;
        }
        let ends = trial.repair(&fs, Some(&trial.history.fs))?;
        if trial.may_lose_votes() {
            continue;
        }
        for (key, model) in &trial.history.models {
            // A vote in a slot does not show which leader's uncommitted entries are the newer ones.
            let least = match model.style {
                Style::HardState => model.next(),
                Style::Slots => model.hard_state.commit + 1,
                Style::Termless => 0,
            };
            let end = ends.get(key);
            ensure!(end >= Some(&least), "{key:?} ends at {end:?}, before {least}");
        }
    }
    Ok(())
}

fn repair_from_other_snapshot(trial: &Trial<'_>) -> Checked {
    if !trial.needs_repair {
        return Ok(());
    }
    for peer in trial.history.peers() {
        let ends = trial.repair(&trial.damaged(), Some(peer))?;
        if !trial.may_lose_votes() && !trial.is_termless() {
            trial.ensure_complete(&ends)?;
        }
    }
    Ok(())
}

/// The peers have every entry, and offer no snapshot.
fn repair_from_peers(trial: &Trial<'_>) -> Checked {
    let Some(model) = trial.history.models.get(&None) else { return Ok(()) };
    let options = trial.options.clone();
    let examined = Log::examine_on(Arc::new(trial.damaged()), Arc::new(SimFs::new(3)), options);
    let refused = || {
        if !trial.may_lose_votes() {
            trial.record("repair from peers", false);
        }
        Ok(())
    };
    let mut log = match examined {
        Ok(Examined::Open(log, _)) => log,
        Ok(Examined::Patient(mut damaged)) if !damaged.vote_maybe_lost() => {
            while let Some(missing) = damaged.missing() {
                let index = match missing {
                    MissingData::Between { from, .. } => from,
                    MissingData::Entry(faulty) => faulty.id.index,
                    _ => return refused(),
                };
                damaged.stage(&[model
                    .entry(None, index)
                    .ok_or("no peer has the requested entry")?])?;
            }
            damaged.repair(&[])?.0
        }
        _ => return refused(),
    };
    trial.record("repair from peers", true);
    trial.judge(None, &log)?;
    trial.refill(None, &mut log)?;
    trial.judge(None, &log).map(drop)
}

fn recover(trial: &Trial<'_>) -> Checked {
    let options = &trial.options;
    let from = retry_reads(Arc::new(trial.damaged()));
    if !trial.needs_repair {
        return Ok(());
    }
    for &key in trial.history.models.keys().filter(|&&key| is_sampled(key)) {
        let to: Arc<dyn Fs> = Arc::new(SimFs::new(4));
        match RepairOptions::default().for_group(key).recover(&*from, &to, options) {
            Ok(done) => {
                ensure!(done.report.is_backup_copy, "the recovered log is not marked as a copy");
                // The mark would excuse any loss.
                hardlog::internal::unmark_copy(&*to)?;
                trial.judge_after(key, &Log::open_on(to, options.clone())?.0, true)?;
            }
            Err(_) if trial.fault.dir == Dir::Snapshots || trial.may_lose_votes() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
