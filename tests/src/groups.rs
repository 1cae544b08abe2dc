//! Checks the recovery of a multi-group directory after a power cut, SIGKILL or corrupt sector.
//!
//! All groups share one order of batches, so an open must show the whole directory as of one batch,
//! no earlier than the last acknowledged one. The set of groups and their hard state may be newer.
//! `all/group_crashes.rs` runs these checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use hardlog::{
    Batch, Class, Entry, Error, GroupReport, Groups, HardState, Index, Log, Options,
    RecoveryReport, Result, Syncer, Verdict,
    fs::{
        Dir, Fs,
        sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
    },
};
use hardlog_effort::payloads::Payloads;

use crate::{
    crash::world::options,
    evidence::{AffectedGroups, affected, segments},
    mode::{Mode, ModeOptions},
    view::{Op, View, batch_of},
};

/// A group's key, or `None` for the default log.
pub type Key = Option<u64>;
/// A description of a violated guarantee.
pub type Violation = String;

const SECTOR: usize = 512;

/// Damage to the disk in addition to a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskDamage {
    None,
    Sector,
    /// The newest segment is truncated, which may remove hard state changes and their markers.
    Cut,
}

/// The directory after a batch.
#[derive(Clone, Debug)]
struct State {
    seq: u64,
    logs: BTreeMap<Key, View>,
    /// For each group that the batch changed, the lowest index that it touched.
    touched: BTreeMap<Key, Index>,
}

/// Records what was written and acknowledged.
#[derive(Debug, Default)]
pub struct Oracle {
    /// The states since the last open, oldest first.
    states: Vec<State>,
    syncer: Option<Syncer>,
    mode: ModeOptions,
    /// The number of crash states checked.
    pub checked: u64,
    /// The first violation.
    pub broken: Option<Violation>,
}

/// The directory under test.
pub struct Store {
    /// The disk.
    pub fs: SimFs,
    groups: Groups,
    logs: BTreeMap<Key, Log>,
    /// The expected states.
    pub oracle: Arc<Mutex<Oracle>>,
    rng: Rng,
    payloads: Payloads,
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads back all groups that are not in `corrupt`.
fn views(
    groups: &Groups,
    corrupt: &BTreeSet<Key>,
) -> std::result::Result<BTreeMap<Key, View>, Violation> {
    let keys = groups.list().into_iter().map(|info| Some(info.key));
    let log = |key: Key| key.map_or_else(|| groups.default_log(), |key| groups.get(key));
    let view = |key| Ok((key, View::of(&log(key).map_err(|e| format!("{key:?}: {e}"))?)?));
    check_replay(groups)?;
    [None].into_iter().chain(keys).filter(|key| !corrupt.contains(key)).map(view).collect()
}

/// Checks that a replay returns what reading each group does, up to its first error.
///
/// # Errors
/// Names a group for which they differ.
pub fn check_replay(groups: &Groups) -> std::result::Result<(), Violation> {
    let mut replayed = BTreeMap::<u64, Vec<Option<Entry>>>::new();
    for (key, entry) in groups.replay(groups.list().iter().map(|info| (info.key, None))) {
        replayed.entry(key).or_default().push(entry.ok());
    }
    for info in groups.list() {
        let read = match groups.writer().reader(info.key) {
            Ok(log) => log.entries(info.window.0..Index::MAX, u64::MAX).map(Result::ok).collect(),
            Err(_) => vec![None],
        };
        if read != replayed.remove(&info.key).unwrap_or_default() {
            return Err(format!("the replay of group {} differs from its reads", info.key));
        }
    }
    Ok(())
}

/// Returns the sequence number of the last batch, which a removed group may have written.
#[must_use]
pub fn last_of(log: &Log) -> u64 {
    log.written().sequence().max(log.durable().sequence())
}

/// Creates a multi-group directory that holds only the default log, and returns that log.
///
/// # Errors
/// Any error from the engine.
pub fn create_default_log_only(fs: Arc<SimFs>, options: Options) -> Result<Log> {
    let groups = Groups::create_on(fs, options)?;
    drop(groups.add(1)?);
    groups.remove(1)?;
    groups.default_log()
}

impl Store {
    /// Creates a directory with the default log and one other group.
    ///
    /// # Errors
    /// Any error from the engine.
    pub fn new(seed: u64, mode: Mode) -> Result<Self> {
        let (fs, mode) = (SimFs::new(seed), ModeOptions::new(mode, 0));
        let groups = Groups::create_on(Arc::new(fs.clone()), mode.apply(options()))?;
        drop(groups.add(0)?);
        Self::of(fs, groups, seed, mode)
    }

    fn of(fs: SimFs, groups: Groups, seed: u64, mode: ModeOptions) -> Result<Self> {
        let found = views(&groups, &BTreeSet::new()).map_err(std::io::Error::other)?;
        let open =
            |key: &Key| Ok((*key, key.map_or_else(|| groups.default_log(), |k| groups.get(k))?));
        let logs: BTreeMap<Key, Log> = found.keys().map(open).collect::<Result<_>>()?;
        // Everything that an open recovers is durable.
        let syncer = logs[&None].syncer();
        let seq = syncer.durable().sequence();
        let states = vec![State { seq, logs: found, touched: BTreeMap::new() }];
        let oracle = Oracle { states, syncer: Some(syncer), mode, ..Oracle::default() };
        let rng = Rng::new(seed ^ 0x9E37);
        let payloads = Payloads::colliding(seed);
        Ok(Self { fs, groups, logs, oracle: Arc::new(Mutex::new(oracle)), rng, payloads })
    }

    /// After each later call that modifies the disk, checks up to `limit` power-cut states and the
    /// state after SIGKILL.
    pub fn watch(&self, limit: usize) {
        let (oracle, mut rng) = (Arc::clone(&self.oracle), Rng::new(7));
        self.fs.on_step(move |fs, _| {
            let mut oracle = lock(&oracle);
            let images = fs.crash_images(Model::Strict, limit, &mut rng);
            let cut = images.filter(|image| image.harmed.is_none()).map(|image| image.fs);
            for disk in cut.chain([fs.kill_image()]) {
                if oracle.broken.is_some() {
                    return;
                }
                oracle.checked += 1;
                oracle.broken =
                    oracle.check_disk(&disk, DiskDamage::None, &AffectedGroups::default()).err();
            }
        });
    }

    /// Simulates a power cut and reopens the directory, with a new master key if it has one.
    ///
    /// # Errors
    /// Any error from the engine.
    pub fn cut(mut self) -> Result<Self> {
        self.fs.clear_hook();
        let images = self.fs.crash_images(Model::Strict, 9, &mut self.rng);
        let mut disks: Vec<SimFs> =
            images.filter(|image| image.harmed.is_none()).map(|image| image.fs).collect();
        let disk = disks.swap_remove(self.rng.below(disks.len()));
        let mut mode = lock(&self.oracle).mode.clone();
        mode.rotate();
        mode.set_compression(!disks.len().is_multiple_of(3));
        let (groups, report) = Groups::open_on(Arc::new(disk.clone()), mode.apply(options()))?;
        mode.confirm(&report).map_err(std::io::Error::other)?;
        let checked = lock(&self.oracle).checked;
        let mut store = Self::of(disk, groups, self.rng.next_u64(), mode)?;
        store.payloads = self.payloads;
        lock(&store.oracle).checked = checked;
        Ok(store)
    }

    fn newest(&self) -> BTreeMap<Key, View> {
        lock(&self.oracle).states.last().map(|state| state.logs.clone()).unwrap_or_default()
    }

    /// Records the state that the next batch will produce.
    fn expect(&self, logs: BTreeMap<Key, View>, touched: BTreeMap<Key, Index>) {
        let mut oracle = lock(&self.oracle);
        let seq = oracle.states.last().map_or(0, |state| state.seq) + 1;
        oracle.states.push(State { seq, logs, touched });
    }

    /// Runs a random operation.
    ///
    /// # Errors
    /// Any error from the engine. None is expected.
    pub fn step(&mut self) -> Result<()> {
        match self.rng.below(16) {
            0 => self.add(),
            1 => self.remove(),
            2 => self.log().rotate_now(),
            3..=5 => self.log().sync(),
            6 => {
                self.write()?;
                let when = When::Kind(Call::Sync, self.fs.count(Call::Sync));
                self.fs.inject(Fault::once(when, Effect::Fail(EIO)));
                self.log().sync()
            }
            7 => self.log().marker_now().map(drop),
            _ => self.write(),
        }
    }

    fn log(&mut self) -> &mut Log {
        self.logs.get_mut(&None).expect("the default log is never removed")
    }

    fn add(&mut self) -> Result<()> {
        let key = self.rng.below(5) as u64;
        let mut logs = self.newest();
        if logs.contains_key(&Some(key)) {
            return Ok(());
        }
        logs.insert(Some(key), View::new(1));
        self.expect(logs, BTreeMap::new());
        let log = self.groups.add(key)?;
        self.logs.insert(Some(key), log);
        Ok(())
    }

    fn remove(&mut self) -> Result<()> {
        let mut logs = self.newest();
        let Some(key) = logs.keys().nth(self.rng.below(logs.len())).copied().flatten() else {
            return Ok(());
        };
        logs.remove(&Some(key));
        self.logs.remove(&Some(key));
        self.expect(logs, BTreeMap::new());
        self.groups.remove(key)
    }

    /// Writes one batch for one or more groups.
    fn write(&mut self) -> Result<()> {
        let (mut logs, mut all) = (self.newest(), BTreeMap::new());
        let keys: Vec<Key> = logs.keys().copied().collect();
        for _ in 0..1 + self.rng.below(6) / 3 {
            let key = keys[self.rng.below(keys.len())];
            let ops = self.ops(key, &logs[&key]);
            all.insert(key, ops);
        }
        let mut touched = BTreeMap::new();
        for (key, ops) in &all {
            let log = logs.entry(*key).or_default();
            ops.iter().for_each(|op| log.apply(op));
            touched.extend(ops.iter().filter_map(Op::lowest).min().map(|lowest| (*key, lowest)));
        }
        self.expect(logs, touched);
        let batches: BTreeMap<Key, Batch> =
            all.iter().map(|(key, ops)| (*key, batch_of(ops))).collect();
        let logs = self.logs.iter_mut();
        let parts = logs.filter_map(|(key, log)| Some((log, batches.get(key)?)));
        self.groups.write(parts.collect::<Vec<_>>()).map(drop)
    }

    /// Generates changes for one group. They always include an entry that spans sectors, because
    /// the loss of a batch that fits in one sector can be undetectable.
    fn ops(&mut self, key: Key, log: &View) -> Vec<Op> {
        let (mut ops, mut next) = (Vec::new(), log.next());
        let (mut term, count) = (log.hard_state().term, log.entries.len());
        match self.rng.below(8) {
            0 => {
                term += 1;
                ops.push(Op::Hard(HardState { term, vote: Some(term), commit: log.commit }));
            }
            1 if count > 0 => {
                next -= self.rng.below(count) as u64;
                ops.push(Op::Truncate(next));
            }
            2 if count > 0 => ops.push(Op::Trim(log.first + self.rng.below(count) as u64)),
            3 => ops.push(Op::Meta(Class::Promise, format!("{key:?} {next}").into())),
            4 => ops.push(Op::Meta(Class::Ordered, format!("{key:?} {next}").into())),
            _ => {}
        }
        let mode = lock(&self.oracle).mode.mode;
        let id = self.rng.next_u64();
        let len = [810, 900, 930][(id % 3) as usize];
        let payload = mode.spanning(&self.payloads, id, len);
        ops.push(Op::Entries(vec![Entry::new(next, term, payload)]));
        ops
    }

    /// Corrupts each sector of each segment, truncates the newest segment at each sector, and
    /// deletes each older segment, one at a time. Returns the count of each outcome. A quick run
    /// takes every third sector.
    ///
    /// # Errors
    /// The first damage that was not reported correctly.
    pub fn damage(&mut self) -> std::result::Result<BTreeMap<&'static str, u64>, Violation> {
        self.fs.clear_hook();
        let base = self.fs.kill_image();
        let names = base.names(Dir::Root);
        let files: Vec<&String> = names.iter().filter(|name| name.ends_with(".wal")).collect();
        let (mut counts, segments) = (BTreeMap::new(), segments(&base));
        let mut check = |how: String, disk: SimFs, damage, affected: &AffectedGroups| {
            let outcome = lock(&self.oracle).check_disk(&disk, damage, affected);
            let outcome = outcome.map_err(|what| format!("{how}: {what}"))?;
            *counts.entry(outcome).or_default() += 1;
            Ok::<(), Violation>(())
        };
        for name in &files {
            let is_newest = Some(name) == files.last();
            if !is_newest {
                let disk = base.kill_image();
                disk.unlink(Dir::Root, name).map_err(|e| e.to_string())?;
                let mut affected = affected(&segments, name, (0, usize::MAX));
                affected.is_marked = true;
                check(format!("{name} is missing"), disk, DiskDamage::Sector, &affected)?;
            }
            let bytes = base.read_file(Dir::Root, name).unwrap_or_default();
            for (sector, old) in
                bytes.chunks(SECTOR).enumerate().step_by(hardlog_effort::budget(3, 1))
            {
                let at = (sector * SECTOR) as u64;
                let place = (sector * SECTOR, (sector + 1) * SECTOR);
                let mut affected = affected(&segments, name, place);
                // For a sealed segment, the successor provides the same evidence as a marker.
                affected.is_marked |= !is_newest;
                for how in ["zeroed", "garbled"] {
                    let disk = base.kill_image();
                    match how {
                        "zeroed" if old.iter().all(|byte| *byte == 0) => continue,
                        "zeroed" => disk.zero(Dir::Root, name, at..at + SECTOR as u64),
                        _ => disk.garble(Dir::Root, name, at..at + SECTOR as u64, 3),
                    }
                    if how == "garbled" && !is_newest {
                        // Without an index file, the open has to scan the segment.
                        let _ = disk.unlink(Dir::Root, &name.replace(".wal", ".idx"));
                    }
                    check(
                        format!("{name}, sector {sector} {how}"),
                        disk,
                        DiskDamage::Sector,
                        &affected,
                    )?;
                }
                // A file truncated at a page boundary may be identical to an earlier version.
                if is_newest && !at.is_multiple_of(4096) {
                    let disk = base.kill_image();
                    disk.truncate_file(Dir::Root, name, at);
                    check(
                        format!("{name} cut at sector {sector}"),
                        disk,
                        DiskDamage::Cut,
                        &affected,
                    )?;
                }
            }
        }
        Ok(counts)
    }
}

/// Checks that corrupt groups stay corrupt until they are removed, and can then be added again.
fn check_groups_stay_corrupt(
    disk: &SimFs,
    options: &Options,
    corrupt: &BTreeSet<Key>,
) -> std::result::Result<(), Violation> {
    let open =
        || Groups::open_on(Arc::new(disk.clone()), options.clone()).map_err(|e| e.to_string());
    let (groups, report) = open()?;
    let is_corrupt = |group: &&GroupReport| group.damage.is_some();
    let still: BTreeSet<Key> =
        report.groups.iter().filter(is_corrupt).map(|group| group.key).collect();
    if still != *corrupt {
        return Err(format!("the corrupt groups {corrupt:?} changed after a restart ({report})"));
    }
    for key in corrupt.iter().copied().flatten() {
        for refused in [groups.get(key), groups.add(key)] {
            match refused {
                Err(Error::Corrupt(damage)) if damage.group == Some(key) => {}
                other => return Err(format!("group {key} is corrupt, but got {other:?}")),
            }
        }
        groups.remove(key).map_err(|e| format!("cannot remove group {key}: {e}"))?;
        let log = groups.add(key).map_err(|e| format!("cannot re-add group {key}: {e}"))?;
        if log.last_id().is_some() || log.hard_state() != HardState::default() {
            return Err(format!("group {key} has old data after being re-added"));
        }
    }
    drop(groups);
    let (_, report) = open()?;
    let only_default_log = report.groups.iter().filter(is_corrupt).all(|group| group.key.is_none());
    if only_default_log {
        Ok(())
    } else {
        Err(format!("a removed group is still corrupt ({report})"))
    }
}

impl Oracle {
    /// Opens and checks a disk. Only the groups in `affected` may be reported as damaged.
    fn check_disk(
        &self,
        disk: &SimFs,
        damage: DiskDamage,
        affected: &AffectedGroups,
    ) -> std::result::Result<&'static str, Violation> {
        let mut mode = self.mode.clone();
        mode.rotate();
        let options = mode.apply(options());
        let (groups, report) = match Groups::open_on(Arc::new(disk.clone()), options.clone()) {
            Ok(opened) => opened,
            Err(Error::Corrupt(_)) if damage == DiskDamage::Cut => return Ok("refused"),
            Err(Error::Corrupt(_)) if damage == DiskDamage::Sector && !affected.is_marked => {
                return Ok("refused");
            }
            Err(e) => return Err(format!("refused: {e}")),
        };
        let is_corrupt = |group: &&GroupReport| group.damage.is_some();
        let corrupt: BTreeSet<Key> =
            report.groups.iter().filter(is_corrupt).map(|group| group.key).collect();
        let found = views(&groups, &corrupt)?;
        let with_faulty_entries =
            found.iter().filter(|(_, log)| log.refused() > 0).map(|(key, _)| key);
        if let Some(key) =
            corrupt.iter().chain(with_faulty_entries).find(|key| !affected.keys.contains(key))
        {
            return Err(format!("group {key:?} is reported as damaged but was not hit ({report})"));
        }
        let outcome = self.check_recovery((&found, &corrupt), &report, damage)?;
        if corrupt.is_empty() {
            return Ok(outcome);
        }
        drop(groups);
        check_groups_stay_corrupt(disk, &options, &corrupt)?;
        Ok("corrupt")
    }

    fn check_recovery(
        &self,
        (found, corrupt): (&BTreeMap<Key, View>, &BTreeSet<Key>),
        report: &RecoveryReport,
        damage: DiskDamage,
    ) -> std::result::Result<&'static str, Violation> {
        let durable = self.syncer.as_ref().map_or(0, |syncer| syncer.durable().sequence());
        let acked = self.states.iter().rposition(|state| state.seq <= durable).unwrap_or(0);
        let brief = || found.iter().map(|(k, log)| format!("\n    {k:?}: {}", log.brief()));
        let brief = || brief().collect::<String>();
        let Some(at) = self.states.iter().rposition(|state| self.matches((found, corrupt), state))
        else {
            return Err(format!("recovered a state that was never written ({report}):{}", brief()));
        };
        let is_reported = damage != DiskDamage::None && report.verdict == Some(Verdict::Unproven);
        // The set of groups and their hard state are at least as new as the last acknowledged
        // batch, unless the newest segment was truncated.
        let legal =
            &self.states[if damage == DiskDamage::Cut && is_reported { 0 } else { acked }..];
        let keys: BTreeSet<&Key> = legal.iter().flat_map(|state| state.logs.keys()).collect();
        let keys = keys.into_iter().chain(found.keys());
        for key in keys.filter(|key| !corrupt.contains(key)) {
            let is_legal = |state: &State| match (found.get(key), state.logs.get(key)) {
                (Some(found), Some(log)) => found.hard_state == log.hard_state,
                (found, log) => found.is_none() && log.is_none(),
            };
            // The term and the promise slot may come from different batches.
            let is_mixed = |found: &View| {
                let has = |is: &dyn Fn(&View) -> bool| {
                    legal.iter().filter_map(|state| state.logs.get(key)).any(is)
                };
                has(&|log| log.hard_state.hard == found.hard_state.hard)
                    && has(&|log| log.hard_state.slot == found.hard_state.slot)
            };
            if !legal.iter().any(is_legal) && !found.get(key).is_some_and(is_mixed) {
                return Err(format!(
                    "group {key:?} lost its hard state or membership ({report}):{}",
                    brief()
                ));
            }
        }
        if at >= acked {
            return Ok(if report.maybe_lost.is_some() {
                "unproven, all intact"
            } else {
                "all intact"
            });
        }
        let lost = &self.states[at + 1..=acked];
        if !is_reported {
            let seqs: Vec<u64> = lost.iter().map(|state| state.seq).collect();
            return Err(format!("acknowledged batches {seqs:?} are lost ({report})"));
        }
        for (key, lowest) in lost.iter().flat_map(|state| &state.touched) {
            let reported = found.get(key).map(|log| log.lost);
            if reported.is_some_and(|reported| reported.is_none_or(|reported| reported > *lowest)) {
                let reported = reported.flatten();
                return Err(format!("group {key:?} lost {lowest} and maybe_lost is {reported:?}"));
            }
        }
        Ok("loss reported")
    }

    /// Whether the logs match `state`, ignoring the set of groups and their hard state.
    fn matches(
        &self,
        (found, corrupt): (&BTreeMap<Key, View>, &BTreeSet<Key>),
        state: &State,
    ) -> bool {
        let is_match = |(key, log): (&Key, &View)| match state.logs.get(key) {
            Some(known) => log.matches(known),
            // The group is known only from a marker.
            None => log.entries.is_empty() && log.lost.is_some(),
        };
        let is_gone = |key: &Key| {
            let later = self.states.iter().filter(|later| later.seq > state.seq);
            later.into_iter().any(|later| !later.logs.contains_key(key))
        };
        found.iter().all(is_match)
            && state
                .logs
                .keys()
                .all(|key| found.contains_key(key) || corrupt.contains(key) || is_gone(key))
    }
}
