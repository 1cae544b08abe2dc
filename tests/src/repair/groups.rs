//! Damages and repairs a multi-group directory, and checks each group against the plan.
//!
//! `all/repair/groups.rs` runs these checks.

use std::{collections::BTreeMap, sync::Arc};

use hardlog::{
    Class, Entry, Error, Groups, HardState, Log,
    fs::{Dir, Fs, sim::SimFs},
    repair::{GroupOutcome, Plan, RepairOptions, apply, plan},
};

use super::{RepairOutcome, accepting, check_finished, repair};
pub use crate::history::Key;
use crate::{
    Check,
    crash::world::options,
    each_call::Operation,
    history::{History, State},
    store::{reads::read_back, write_together},
    view::{Op, View},
};

const SECTOR: u64 = 512;

/// One way to damage the directory.
#[derive(Clone, Debug)]
pub enum Damage {
    /// A sector of a file is zeroed.
    Zero(String, u64),
    /// A sector of a file is overwritten with garbage.
    Garble(String, u64),
    /// Both copies of a segment's header are overwritten with garbage.
    BothHeaders(String),
    /// A file is missing.
    Missing(String),
}

impl Damage {
    /// Returns a copy of `fs` with this damage.
    fn applied_to(&self, fs: &SimFs) -> SimFs {
        let fs = fs.kill_image();
        let sector = |at: u64| at..at + SECTOR;
        match self {
            Self::Zero(name, at) => fs.zero(Dir::Root, name, sector(*at)),
            Self::Garble(name, at) => fs.garble(Dir::Root, name, sector(*at), 3),
            Self::BothHeaders(name) => {
                [0, 4096].into_iter().for_each(|at| fs.garble(Dir::Root, name, sector(at), 5))
            }
            Self::Missing(name) => fs.remove_file(Dir::Root, name),
        }
        // Make the damage durable, so that a crash does not undo it.
        fs.settle();
        fs
    }
}

/// A directory of several groups, and what each of them holds.
pub struct Store {
    fs: SimFs,
    logs: State,
}

/// Writes to the groups and tracks their expected contents.
struct SampleWriter {
    groups: Groups,
    logs: BTreeMap<Key, Log>,
    history: History,
}

impl SampleWriter {
    fn add(&mut self, key: u64) -> hardlog::Result<()> {
        self.logs.insert(Some(key), self.groups.add(key)?);
        let mut state = self.history.state().clone();
        state.insert(Some(key), Arc::new(View::new(1)));
        self.history.push(state);
        self.write(&[(Some(key), vec![self.vote(Some(key))])])
    }

    /// Writes and syncs one batch for all of these groups.
    fn write(&mut self, ops: &[(Key, Vec<Op>)]) -> hardlog::Result<()> {
        self.history.push(self.history.after(ops));
        write_together(&self.groups, &mut self.logs, ops)?;
        self.logs[&None].sync()
    }

    fn append(&self, key: Key, len: usize) -> Op {
        let view = &self.history.state()[&key];
        let payload = format!("{key:?} {} ", view.next()).repeat(len.div_ceil(8));
        Op::Entries(vec![Entry::new(view.next(), view.hard_state().term, payload)])
    }

    fn vote(&self, key: Key) -> Op {
        let HardState { term, commit, .. } = self.history.state()[&key].hard_state();
        Op::Hard(HardState { term: term + 1, vote: Some(7), commit })
    }
}

impl Store {
    /// Writes seven groups and the default log to several segments. The directory is not closed, so
    /// the last batches are acknowledged but no marker follows them.
    ///
    /// # Errors
    /// Any error from the engine.
    pub fn new() -> hardlog::Result<Self> {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options())?;
        let logs = [(None, groups.default_log()?)].into();
        let mut writer = SampleWriter { groups, logs, history: History::of_log(View::new(1)) };
        (10..16).try_for_each(|key| writer.add(key))?;
        writer.write(&[(None, vec![writer.vote(None)])])?;
        let keys = [None, Some(10), Some(11), Some(12), Some(13)];
        for round in 0..14 {
            for key in keys {
                let mut ops = vec![writer.append(key, 400 + 90 * round)];
                if round % 5 == 0 {
                    ops.insert(0, Op::Meta(Class::Promise, format!("{key:?} {round}").into()));
                }
                writer.write(&[(key, ops)])?;
            }
            if round == 6 {
                writer.write(&[(
                    Some(12),
                    vec![Op::Trim(4), Op::Meta(Class::Ordered, "x".into())],
                )])?;
                writer.write(&[(Some(13), vec![Op::Truncate(6), writer.vote(Some(13))])])?;
            }
        }
        // Fill the newest segment with all kinds of batches, changing groups every page or two.
        if let Some(log) = writer.logs.get_mut(&None) {
            log.rotate_now()?;
        }
        writer.add(20)?;
        for round in 0..5 {
            for key in [Some(10), Some(11), Some(20), None] {
                let ops = vec![writer.append(key, if round % 2 == 0 { 300 } else { 1200 })];
                writer.write(&[(key, ops)])?;
            }
            if round < 3 {
                let key = Some(10 + round);
                writer.write(&[(key, vec![writer.vote(key)])])?;
            }
        }
        let both = [Some(10), Some(12)].map(|key| (key, vec![writer.append(key, 700)]));
        writer.write(&both)?;
        Ok(Self { fs: fs.kill_image(), logs: writer.history.state().clone() })
    }

    fn segments(&self) -> Vec<String> {
        let mut names = self.fs.names(Dir::Root);
        names.retain(|name| name.ends_with(".wal"));
        names
    }

    /// The name of the newest segment.
    ///
    /// # Panics
    /// Never, because the directory always has segments.
    #[must_use]
    pub fn newest(&self) -> String {
        self.segments().pop().expect("a segment")
    }

    /// Lists damage to each non-zero sector of the newest segment, to every `part`th such sector of
    /// the others, to each segment header, and to each whole file.
    #[must_use]
    pub fn damages(&self, part: usize) -> Vec<Damage> {
        let (mut damages, newest) = (Vec::new(), self.newest());
        for name in self.segments() {
            let bytes = self.fs.read_file(Dir::Root, &name).unwrap_or_default();
            let sectors = (0..).step_by(512).zip(bytes.chunks(512));
            let full = sectors.filter(|(_, old)| old.iter().any(|byte| *byte != 0));
            for (nth, (at, _)) in full.enumerate() {
                if name == newest || nth % part == 0 {
                    let damage = if nth % 2 == 0 { Damage::Zero } else { Damage::Garble };
                    damages.push(damage(name.clone(), at));
                }
            }
            damages.push(Damage::BothHeaders(name.clone()));
            damages.push(Damage::Missing(name));
        }
        damages
    }

    /// Finds damage that cannot be attributed to a group: it hits the last sector of a batch that
    /// is followed by other batches but by no marker.
    #[must_use]
    pub fn unattributable_damage(&self) -> Option<Damage> {
        let newest = self.newest();
        let is_refused = |damage: &Damage| {
            let found = Groups::open_on(Arc::new(self.damaged(damage)), options());
            matches!(found, Err(Error::Corrupt(_)))
        };
        let sectors = (0..).step_by(512).take(64).map(|at| Damage::Zero(newest.clone(), at));
        sectors.filter(is_refused).last()
    }

    /// Finds the first damage to the newest segment that costs the default log an entry.
    #[must_use]
    pub fn damage_losing_default_entry(&self) -> Option<Damage> {
        let costs = |damage: &Damage| {
            let planned = plan(&self.damaged(damage), &RepairOptions::default());
            planned.is_ok_and(|plan| plan.loss.is_some())
        };
        let newest = self.newest();
        let mut sectors = (0..).step_by(512).take(64).map(|at| Damage::Zero(newest.clone(), at));
        sectors.find(costs)
    }

    /// Returns the directory after an open has recorded that the default log is corrupt.
    #[must_use]
    pub fn with_corrupt_default_log(&self) -> Option<SimFs> {
        let newest = self.newest();
        let sectors = (0..).step_by(512).take(64).map(|at| Damage::Zero(newest.clone(), at));
        let mut opened = sectors.filter_map(|damage| {
            let fs = self.damaged(&damage);
            let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).ok()?;
            matches!(groups.default_log(), Err(Error::Corrupt(_))).then_some(fs)
        });
        opened.next()
    }

    /// Whether the default log in `fs` is complete.
    #[must_use]
    pub fn has_default_log(&self, fs: &SimFs) -> bool {
        let (found, was) = (read_groups(fs), &self.logs[&None]);
        found.is_ok_and(|found| found[&None].as_ref().is_some_and(|log| log.matches(was)))
    }

    /// The undamaged directory.
    #[must_use]
    pub fn fs(&self) -> SimFs {
        self.fs.kill_image()
    }

    /// The directory after `damage`.
    #[must_use]
    pub fn damaged(&self, damage: &Damage) -> SimFs {
        damage.applied_to(&self.fs)
    }

    /// Repairs the directory after `damage`, and compares each group with its original contents.
    /// Returns the number of groups with each outcome.
    ///
    /// # Errors
    /// A description of the difference from the plan.
    pub fn heal(&self, damage: &Damage) -> Check<BTreeMap<RepairOutcome, u64>> {
        let fs = self.damaged(damage);
        let before = fs.digest();
        let planned =
            plan(&fs, &RepairOptions::default()).map_err(|e| format!("planning failed: {e}"))?;
        if fs.digest() != before {
            return Err("planning modified the directory".to_owned());
        }
        let with_plan =
            |what: String| format!("{what}\n  {:?}\n  {:?}", planned.steps, planned.groups);
        if let Some(why) = &planned.hopeless {
            return Err(with_plan(format!("unrepairable: {why}")));
        }
        if !planned.is_empty() {
            let shared: Arc<dyn Fs> = Arc::new(fs.clone());
            apply(&shared, &RepairOptions::default(), &accepting(&planned))
                .map_err(|e| with_plan(e.to_string()))?;
            let again = plan(&fs, &RepairOptions::default())
                .map_err(|e| with_plan(format!("second plan: {e}")))?;
            if !again.is_empty() {
                return Err(with_plan(format!("second repair: {:?}", again.steps)));
            }
        }
        self.compare(&fs, &planned).map_err(with_plan)
    }

    /// Checks each group against its planned fate.
    fn compare(&self, fs: &SimFs, planned: &Plan) -> Check<BTreeMap<RepairOutcome, u64>> {
        let opened = Groups::open_on(Arc::new(fs.clone()), options());
        let (groups, report) = opened.map_err(|e| format!("does not open: {e}"))?;
        let mut counts = BTreeMap::new();
        for (key, was) in &self.logs {
            let fate = |key| planned.groups.iter().find(|group| group.key == key);
            let (log, fate) = match key {
                None => (groups.default_log(), default_log_fate(planned)),
                Some(key) => {
                    let group = fate(*key).ok_or_else(|| format!("the plan omits group {key}"))?;
                    (groups.get(*key), group.fate)
                }
            };
            let outcome = match (log, fate) {
                (Err(Error::Corrupt(_)), GroupOutcome::Corrupt) if key.is_some() => {
                    RepairOutcome::Doubtful
                }
                (Ok(log), fate) => {
                    check_fate(was, &View::of(&log)?, fate, key.is_none() && planned.vows_doubtful)
                        .map_err(|what| format!("group {key:?}, {fate:?}: {what}\n{report}"))?
                }
                (Err(e), fate) => return Err(format!("group {key:?}, {fate:?}: {e}\n{report}")),
            };
            *counts.entry(outcome).or_default() += 1;
        }
        Ok(counts)
    }

    /// Interrupts the repair at each modifying call, and repeats it after SIGKILL and in up to
    /// `limit` power-cut states. Each group must end as it does after an uninterrupted repair.
    /// Returns the number of states checked.
    ///
    /// # Errors
    /// If a repair fails or gives a different result.
    pub fn interrupt(
        &self,
        damage: &Damage,
        repair_options: RepairOptions<'_>,
        limit: usize,
    ) -> Check<u64> {
        let planned = plan(&self.damaged(damage), &repair_options).map_err(|e| e.to_string())?;
        let operation = Operation {
            disk: &|| self.damaged(damage),
            run: &|fs| {
                let shared: Arc<dyn Fs> = Arc::new(fs.clone());
                let applied = apply(&shared, &repair_options, &accepting(&planned));
                applied.map(drop).map_err(|e| e.to_string())
            },
            quick_cut_count: 2,
            states_max: limit,
        };
        let wanted = read_groups(&operation.finish()?)?;
        let counts = operation.interrupt(|image, is_finished| {
            let (again, _) = repair(image, &repair_options).map_err(|e| e.to_string())?;
            if is_finished {
                check_finished(&again)?;
            }
            let found = read_groups(image)?;
            ensure!(found == wanted, "{:?}\n{found:?}\ninstead of\n{wanted:?}", again.steps);
            Ok(())
        })?;
        Ok(counts.state_count)
    }
}

/// Reads back all groups, with `None` for a corrupt one.
///
/// # Errors
/// If the directory does not open, or a read fails for another reason than damage.
pub fn read_groups(fs: &SimFs) -> Check<BTreeMap<Key, Option<View>>> {
    let opened = Groups::open_on(Arc::new(fs.clone()), options());
    let (groups, _) = opened.map_err(|e| format!("does not open: {e}"))?;
    read_back(&groups)
}

/// The planned fate of the default log.
fn default_log_fate(planned: &Plan) -> GroupOutcome {
    let is_clean = planned.loss.is_none() && planned.unproven.is_none() && !planned.vows_doubtful;
    if is_clean && planned.maybe_lost.is_none() {
        GroupOutcome::Kept
    } else {
        GroupOutcome::Doubtful
    }
}

/// Checks a log against its planned fate.
fn check_fate(
    was: &View,
    found: &View,
    fate: GroupOutcome,
    may_lose_vote: bool,
) -> Check<RepairOutcome> {
    let brief = || format!("{} was {}", found.brief(), was.brief());
    if found.hard_state != was.hard_state && !may_lose_vote {
        return Err(format!(
            "the hard state differs: {:?} {:?}: {}",
            found.hard_state,
            was.hard_state,
            brief()
        ));
    }
    match fate {
        // A corrupt payload remains a faulty entry until a peer refills it.
        GroupOutcome::Kept => {
            let is_same = |(a, b): (&(_, Option<_>), &(_, Option<_>))| {
                a.0 == b.0 && (a.1 == b.1 || a.1.is_none())
            };
            let entries = found.entries.len() == was.entries.len()
                && found.entries.iter().zip(&was.entries).all(is_same);
            let rest = (found.first, found.prev, found.commit, &found.slot, found.lost);
            let same = entries && rest == (was.first, was.prev, was.commit, &was.slot, None);
            if same { Ok(RepairOutcome::Complete) } else { Err(format!("incomplete: {}", brief())) }
        }
        GroupOutcome::Doubtful => {
            let low = found.lost.ok_or_else(|| format!("maybe_lost is not set: {}", brief()))?;
            let sure = found.entries.iter().filter(|(id, _)| id.index < low);
            let known = was.entries.iter().filter(|(id, _)| id.index < low);
            let same = found.first <= was.first && sure.map(|e| e.0).eq(known.map(|e| e.0));
            if same {
                Ok(RepairOutcome::Unproven)
            } else {
                Err(format!("lost from {low} on: {}", brief()))
            }
        }
        other => Err(format!("{other:?}, but the group opens: {}", brief())),
    }
}
