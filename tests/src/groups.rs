//! Checks the recovery of a multi-group directory after a power cut, SIGKILL or corrupt sector.
//!
//! `all/group_crashes.rs` runs these checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use hardlog::{
    Class, Entry, Error, Groups, HardState, Index, Log, Options, RecoveryReport, Result,
    fs::{
        Dir, Fs,
        sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
    },
    internal::Verdict,
    types::GroupReport,
};
use hardlog_effort::payloads::Payloads;

use crate::{
    Check,
    crash::world::options,
    evidence::{AffectedGroups, affected, segments},
    history::{Key, Recovered, State, ledger::Ledger},
    lock,
    mode::{Mode, ModeOptions},
    store::{reads::read_back, write_together},
    view::{Op, View},
};

const SECTOR: usize = 512;

/// Damage to the disk in addition to a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskDamage {
    None,
    Sector,
    /// The newest segment is truncated, which may remove hard state changes and their markers.
    Cut,
}

/// Opens crashed and damaged disks, and compares them with the ledger.
#[derive(Debug)]
pub struct Checker {
    ledger: Ledger,
    mode: ModeOptions,
    /// The number of crash states checked.
    pub checked: u64,
    /// The first violation.
    pub broken: Option<String>,
}

/// The directory under test.
pub struct Store {
    /// The disk.
    pub fs: SimFs,
    groups: Groups,
    logs: BTreeMap<Key, Log>,
    /// The expected states.
    pub checker: Arc<Mutex<Checker>>,
    rng: Rng,
    payloads: Payloads,
}

/// Checks that a replay returns what reading each group does, up to its first error.
fn check_replay(groups: &Groups) -> Check {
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
    /// Creates a directory with the default log and one other group. Only this open uses `options`.
    ///
    /// # Errors
    /// Any error from the engine.
    pub fn new(seed: u64, mode: Mode, options: Options) -> Result<Self> {
        let (fs, mode) = (SimFs::new(seed), ModeOptions::new(mode, 0));
        let groups = Groups::create_on(Arc::new(fs.clone()), mode.apply(options))?;
        drop(groups.add(0)?);
        Self::of(fs, groups, seed, mode)
    }

    fn of(fs: SimFs, groups: Groups, seed: u64, mode: ModeOptions) -> Result<Self> {
        let found = check_replay(&groups).and_then(|()| read_back(&groups));
        let found = found.map_err(std::io::Error::other)?;
        let open =
            |key: &Key| Ok((*key, key.map_or_else(|| groups.default_log(), |k| groups.get(k))?));
        let logs: BTreeMap<Key, Log> = found.keys().map(open).collect::<Result<_>>()?;
        // Everything that an open recovers is durable.
        let syncer = logs[&None].syncer();
        let seq = syncer.durable().sequence();
        let state = found.into_iter().filter_map(|(key, view)| Some((key, Arc::new(view?))));
        let ledger = Ledger::new(state.collect(), seq, syncer);
        let checker = Checker { ledger, mode, checked: 0, broken: None };
        let rng = Rng::new(seed ^ 0x9E37);
        let payloads = Payloads::colliding(seed);
        Ok(Self { fs, groups, logs, checker: Arc::new(Mutex::new(checker)), rng, payloads })
    }

    /// After each later call that modifies the disk, checks up to `limit` power-cut states and the
    /// state after SIGKILL.
    pub fn watch(&self, limit: usize) {
        let (checker, mut rng) = (Arc::clone(&self.checker), Rng::new(7));
        self.fs.on_step(move |fs, _| {
            let mut checker = lock(&checker);
            let images = fs.crash_images(Model::Strict, limit, &mut rng);
            let cut = images.filter(|image| image.harmed.is_none()).map(|image| image.fs);
            for disk in cut.chain([fs.kill_image()]) {
                if checker.broken.is_some() {
                    return;
                }
                checker.checked += 1;
                checker.broken =
                    checker.check_disk(&disk, DiskDamage::None, &AffectedGroups::default()).err();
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
        let mut mode = lock(&self.checker).mode.clone();
        mode.rotate();
        mode.set_compression(!disks.len().is_multiple_of(3));
        let (groups, report) = Groups::open_on(Arc::new(disk.clone()), mode.apply(options()))?;
        mode.confirm(&report).map_err(std::io::Error::other)?;
        let checked = lock(&self.checker).checked;
        let mut store = Self::of(disk, groups, self.rng.next_u64(), mode)?;
        store.payloads = self.payloads;
        lock(&store.checker).checked = checked;
        Ok(store)
    }

    fn newest(&self) -> State {
        lock(&self.checker).ledger.state().clone()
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
        logs.insert(Some(key), Arc::new(View::new(1)));
        lock(&self.checker).ledger.expect_groups(logs);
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
        lock(&self.checker).ledger.expect_groups(logs);
        self.groups.remove(key)
    }

    /// Writes one batch for one or more groups.
    fn write(&mut self) -> Result<()> {
        let logs = self.newest();
        let mut all = BTreeMap::new();
        let keys: Vec<Key> = logs.keys().copied().collect();
        for _ in 0..1 + self.rng.below(6) / 3 {
            let key = keys[self.rng.below(keys.len())];
            let ops = self.ops(key, &logs[&key]);
            all.insert(key, ops);
        }
        let batch: Vec<_> = all.into_iter().collect();
        let seq = lock(&self.checker).ledger.next_seq();
        lock(&self.checker).ledger.expect_batch(&batch, seq);
        write_together(&self.groups, &mut self.logs, &batch)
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
        let mode = lock(&self.checker).mode.mode;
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
    pub fn damage(&mut self) -> Check<BTreeMap<&'static str, u64>> {
        self.fs.clear_hook();
        let base = self.fs.kill_image();
        let names = base.names(Dir::Root);
        let files: Vec<&String> = names.iter().filter(|name| name.ends_with(".wal")).collect();
        let (mut counts, segments) = (BTreeMap::new(), segments(&base));
        let mut check = |how: String, disk: SimFs, damage, affected: &AffectedGroups| {
            let outcome = lock(&self.checker).check_disk(&disk, damage, affected);
            let outcome = outcome.map_err(|what| format!("{how}: {what}"))?;
            *counts.entry(outcome).or_default() += 1;
            Ok::<(), String>(())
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
fn check_groups_stay_corrupt(disk: &SimFs, options: &Options, corrupt: &BTreeSet<Key>) -> Check {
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

impl Checker {
    /// Opens and checks a disk. Only the groups in `affected` may be reported as damaged.
    fn check_disk(
        &mut self,
        disk: &SimFs,
        damage: DiskDamage,
        affected: &AffectedGroups,
    ) -> Check<&'static str> {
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
        check_replay(&groups)?;
        let found = read_back(&groups)?;
        let refused = found.iter().filter(|(_, view)| view.is_none()).map(|(key, _)| key);
        ensure!(refused.eq(&corrupt), "the corrupt groups are not those of the report ({report})");
        for (key, view) in found.iter().filter(|(key, _)| !affected.keys.contains(key)) {
            let is_intact = view.as_ref().is_some_and(|view| view.refused() == 0);
            ensure!(is_intact, "group {key:?} is reported as damaged but was not hit ({report})");
        }
        let outcome = self.check_recovery(&found, &report, damage)?;
        if corrupt.is_empty() {
            return Ok(outcome);
        }
        drop(groups);
        check_groups_stay_corrupt(disk, &options, &corrupt)?;
        Ok("corrupt")
    }

    /// Only damage may cost acknowledged batches, and only a truncated segment their votes.
    fn check_recovery(
        &mut self,
        found: &Recovered,
        report: &RecoveryReport,
        damage: DiskDamage,
    ) -> Check<&'static str> {
        let is_reported = damage != DiskDamage::None && report.verdict == Some(Verdict::Unproven);
        self.ledger.acknowledge();
        let checked = self.ledger.check(found, report, is_reported && damage == DiskDamage::Cut);
        let (_, lost) = checked.map_err(|why| format!("{why} ({report})"))?;
        if !lost.is_empty() {
            ensure!(is_reported, "acknowledged batches {lost:?} are lost ({report})");
            return Ok("loss reported");
        }
        Ok(if report.maybe_lost.is_some() { "unproven, all intact" } else { "all intact" })
    }
}
