//! Builds the regions from the groups of a log that was just opened, and decides about damage.
//!
//! INVARIANT: the open fails unless the key-values and the index range of every region are known to
//! be current, or an operator accepts the loss. `Engine::get` and `Engine::last_index` cannot return
//! an error, and a node that took a damaged region for a new one could vote twice. A damaged payload
//! fails only its own read.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    fmt::Write,
    mem,
    path::Path,
    sync::atomic::Ordering::Relaxed,
};

use hardlog::{
    DataLoss, Groups, HardState, LogReader, Mode,
    error::Damage,
    internal::{Client, Group, printable},
};
use hardlog_adapter_core::key_values::{Header, OWNER_SLOT, Replay};

use crate::{
    Config, Error, RecoveryMode, Result,
    command::Suggestion,
    companion::{Companion, read_from},
    encode::excess_len,
    realign::{Cause, Realignment, has_lost_writes, has_only_records},
    region::{NoRegion, Region, head_of, records_of},
    store::Store,
};

/// An error describes this many regions, and any others that can be kept only without some values.
const DESCRIBED_MAX: usize = 2;
const FOREIGN: &str = "its group was not written by this release of hardlog-raft-engine";
/// The condition under which a node may continue without some of its regions.
const REJOIN: &str = "if each removed or missing replica will join its peers as a new member";

const MAY_LACK_REGIONS: &str =
    "it has lost synced writes, and may lack whole regions and their votes";

/// An operator's decision about the damage that keeps a directory from opening. See
/// [`Engine::resolve`](crate::Engine::resolve).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolution {
    /// Damaged regions to remove with all their entries and key-values. A Raft replica among them
    /// must join its peers as a new member. Regions that are not damaged are kept.
    pub discard: Vec<u64>,
    /// Keeps the regions that have lost synced writes, or have damaged values, unless they are
    /// in `discard`. They may lack entries and keys, and have deleted keys and other values,
    /// including an older vote. A directory that may lack whole regions, such as a restored one,
    /// always needs this.
    pub accepts_loss: bool,
}

/// Who opens the log.
#[derive(Clone, Copy)]
pub(crate) struct Operator<'a> {
    pub(crate) resolution: &'a Resolution,
    /// The file of the master key, for the suggested commands.
    pub(crate) key_file: Option<&'a Path>,
    /// Is told each loss before it becomes final.
    pub(crate) announce: &'a dyn Fn(&str),
}

impl<'a> Operator<'a> {
    pub(crate) fn new(resolution: &'a Resolution) -> Self {
        Self { resolution, key_file: None, announce: &|loss| tracing::error!("{loss}") }
    }
}

/// A damaged region.
#[derive(Default)]
struct Damaged {
    plan: Realignment,
    /// The keys of its groups.
    groups: Vec<u64>,
}

impl Damaged {
    fn can_be_kept(&self) -> bool {
        !self.plan.causes.iter().any(|cause| matches!(cause, Cause::Other(_)))
    }

    fn describe(&self) -> String {
        self.plan.causes.iter().map(Cause::to_string).collect::<Vec<_>>().join(", and ")
    }
}

/// The regions of a directory, while they are sorted into usable and damaged ones.
struct Loader<'a> {
    groups: &'a Groups,
    /// The regions and their companions, by id.
    table: HashMap<u64, Region, foldhash::fast::RandomState>,
    attached: HashMap<u64, Companion>,
    /// The groups that store nothing.
    blank: HashSet<u64>,
    /// The companions that no region has claimed yet, with their owners.
    companions: BTreeMap<u64, u64>,
    /// The groups with entries that have lost writes, and name neither a region nor an owner.
    ownerless: BTreeSet<u64>,
    /// The corrupt groups that no region has claimed yet.
    corrupt: HashMap<u64, Damage>,
    damaged: BTreeMap<u64, Damaged>,
    /// The most severe loss of any group.
    loss: Option<DataLoss>,
}

/// Returns the store of an open log.
///
/// # Errors
/// `Corruption` if there is damage that the resolution does not cover; no region is changed then.
/// `Other` if the directory belongs to another client. `Io`.
pub(crate) fn load(groups: Groups, config: &Config, operator: Operator<'_>) -> Result<Store> {
    check_no_other_client(&groups, config)?;
    let mut loader = Loader {
        groups: &groups,
        table: HashMap::default(),
        attached: HashMap::new(),
        blank: HashSet::new(),
        companions: BTreeMap::new(),
        ownerless: BTreeSet::new(),
        corrupt: HashMap::new(),
        damaged: BTreeMap::new(),
        loss: None,
    };
    loader.read_groups()?;
    loader.check(config, operator)?;
    if loader.resolve(operator).map_err(Error::from_log)? {
        drop(loader);
        // Whatever the next load finds is a part of what was announced.
        return load(groups, config, Operator { announce: &|_| {}, ..operator });
    }
    let Loader { table, mut attached, blank, loss, .. } = loader;
    if let Some(loss) = loss {
        let message = match loss {
            // A kill between a region's creation and its first batch leaves this too.
            DataLoss::UnprovenTail => "the last write is incomplete, as is usual after a crash",
            _ => "continuing without writes that the log has lost",
        };
        tracing::warn!(dir = config.dir, ?loss, "{message}");
        match groups.acknowledge_loss() {
            // The next open accepts the torn tail again.
            Err(error) if error.is_shortage() && loss == DataLoss::UnprovenTail => {}
            acknowledged => acknowledged.map_err(Error::from_log)?,
        }
    }
    // A former companion must not hide the region that has its key as id.
    for group in
        blank.iter().filter(|key| table.contains_key(key)).filter_map(|key| groups.group(*key))
    {
        group.attachment().get_or_init(|| Box::new(NoRegion));
    }
    let store = Store::new(groups, blank, config);
    for (id, region) in &table {
        store.excess_len.fetch_add(excess_len(&head_of(&region.group.state())), Relaxed);
        let companion = attached.remove(id);
        if companion.is_some() || *id != region.group.key() {
            store.attach(region, companion);
        }
    }
    Ok(store)
}

/// Fails if any log has the mark of another client. Its groups would pass for damaged regions.
fn check_no_other_client(groups: &Groups, config: &Config) -> Result<()> {
    let of_default = groups.default_log().ok().and_then(|log| Client::of(|slot| log.meta(slot)));
    let added = groups.list().into_iter().filter_map(|it| groups.group(it.key));
    let of_added = added.filter_map(|group| Client::of(|slot| group.meta(slot)));
    for client in of_default.into_iter().chain(of_added) {
        let name = match client {
            Client::Companion => continue,
            Client::Openraft => "hardlog-openraft",
            Client::RaftRs => "hardlog-raft-rs",
            Client::Node => "hardlog-raft",
        };
        return Err(Error::other(format!(
            "cannot open {}: it holds a log of {name}, not regions of hardlog-raft-engine; check \
             the path",
            printable(Path::new(&config.dir))
        )));
    }
    Ok(())
}

impl Loader<'_> {
    fn read_groups(&mut self) -> Result<()> {
        let mut owners = Vec::new();
        for group in self.groups.list() {
            if let Some(damage) = group.damage {
                self.corrupt.insert(group.key, damage);
                continue;
            }
            owners.extend(self.read_group(self.groups.group(group.key).expect("it is intact")));
        }
        let starts = owners.iter().filter_map(|id| Some((*id, self.start_replay(*id)?)));
        let mut replays: Vec<_> = starts.collect();
        let places: HashMap<_, _> = replays.iter().map(|it| it.1.link.key).zip(0..).collect();
        // This reads the files in one pass. `Companion::load` continues at the first error.
        for (key, entry) in self.groups.replay(places.keys().map(|&key| (key, None))) {
            let (_, replay) = &mut replays[places[&key]];
            if let Some(entry) = entry.ok().filter(|entry| entry.index() == replay.indexes.end) {
                replay.push(entry.index(), &entry.payload);
            }
        }
        for (id, replay) in replays {
            self.attach_companion(id, replay)?;
        }
        for (key, damage) in mem::take(&mut self.corrupt) {
            self.add_damage(key, key, Cause::Other(format!("its log is corrupt: {damage}")));
        }
        self.adopt_orphans()
    }

    /// Finds a place for the groups that have lost their head, or the head that linked to them.
    fn adopt_orphans(&mut self) -> Result<()> {
        let group = |key| self.groups.group(key).expect("it is intact");
        let mut orphans: Vec<_> =
            mem::take(&mut self.companions).into_iter().map(|it| (it.0, Some(it.1))).collect();
        // A read that fails only once must not decide what a group is, or that it is empty.
        for key in orphans.iter().map(|it| it.0).chain(self.ownerless.iter().copied()) {
            if read_from(&group(key), 0, |_, _| {})?.is_some() {
                self.groups.retry_failed_reads(key).map_err(Error::from_log)?;
            }
        }
        let mut headless = self.blank.clone();
        for key in mem::take(&mut self.ownerless) {
            if has_only_records(&group(key))? {
                orphans.push((key, None));
            } else {
                headless.insert(key);
                self.add_damage(key, key, Cause::LostWrites);
                self.add_damage(key, key, Realignment::unlinked(self.groups, key));
            }
        }
        let mut taken: HashSet<_> = self.attached.keys().copied().collect();
        for (key, owner) in orphans {
            let is_unused = |id: &u64| self.groups.group(*id).is_none();
            let home =
                owner.filter(|id| taken.insert(*id)).and_then(|id| match self.table.get(&id) {
                    Some(region) => Some(region.group.key()),
                    None => (headless.contains(&id) || is_unused(&id)).then_some(id),
                });
            let mut ids = (1..).map(|step| key.wrapping_add(step)).filter(is_unused);
            let is_free = |id: &u64| !self.table.contains_key(id) && !self.damaged.contains_key(id);
            let new_id = ids.find(is_free).expect("most ids are free");
            let owners = (owner.is_some(), home);
            let plan = Realignment::orphaned(self.groups, &group(key), owners, new_id)?;
            self.add_damage(owner.unwrap_or(new_id), key, plan);
        }
        Ok(())
    }

    /// Classifies a group. Returns the id if it is a region with a companion.
    fn read_group(&mut self, reader: Group) -> Option<u64> {
        let key = reader.key();
        self.loss = self.loss.max(reader.data_loss());
        // `attach_companion` decides about a companion's losses.
        if let Some(owner) = reader.meta(OWNER_SLOT).and_then(|id| id[..].try_into().ok()) {
            self.companions.insert(key, u64::from_le_bytes(owner));
            return None;
        }
        let head = head_of(&reader.state()).into_owned();
        if head.is_empty() && has_lost_writes(&reader) && !is_blank(&reader) {
            self.ownerless.insert(key);
            return None;
        }
        let header = Header::decode(&head).map(|(header, _)| header);
        let id = header.and_then(|header| header.id).unwrap_or(key);
        if has_lost_writes(&reader) {
            self.add_damage(id, key, Cause::LostWrites);
        }
        // A second group for one region is damage, like a head that cannot be decoded.
        let is_duplicate = self.table.contains_key(&id);
        let (Some(header), false) = (header, is_duplicate) else {
            if is_blank(&reader) {
                self.blank.insert(key);
            } else {
                self.add_damage(id, key, Cause::Other(FOREIGN.to_owned()));
            }
            return None;
        };
        self.table.insert(id, Region { id, group: reader });
        header.companion.map(|_| id)
    }

    /// Starts to replay the companion of a region, if that has one.
    fn start_replay(&self, id: u64) -> Option<Replay> {
        let head = head_of(&self.table[&id].group.state()).into_owned();
        let (header, records) = Header::split(&head)?;
        let link = header.companion?;
        let first = self.groups.group(link.key).map_or(0, |log| log.first_log_index());
        Some(Replay::new(link, records, first))
    }

    fn attach_companion(&mut self, id: u64, started: Replay) -> Result<()> {
        let key = started.link.key;
        if let Some(damage) = self.corrupt.remove(&key) {
            self.add_damage(id, key, Cause::Other(format!("its key-values are corrupt: {damage}")));
            return Ok(());
        }
        let other =
            || Cause::Other(format!("some of its key-values, in group {key}, are damaged or lost"));
        let region = self.table[&id].group.clone();
        let has_own_loss = self.groups.group(key).is_some_and(|group| has_lost_writes(&group));
        let has_loss = has_own_loss || has_lost_writes(&region);
        if self.ownerless.remove(&key) {
            self.add_damage(id, key, Realignment::owned(key, id));
        } else if self.companions.remove(&key).is_none() {
            let unlinked = Realignment::unlinked(self.groups, region.key());
            self.add_damage(id, None, if has_loss { unlinked } else { other().into() });
            return Ok(());
        }
        let head = head_of(&region.state()).into_owned();
        let (companion, replay) = Companion::load(self.groups, started, records_of(&head))?;
        if !replay.is_current() && !has_loss && replay.skipped_count == 0 {
            // These can be another node's values.
            self.add_damage(id, key, other());
        } else if has_loss || !replay.is_current() {
            self.add_damage(id, key, Realignment::linked(self.groups, &region, &replay)?);
        }
        // The digest cannot show that the last batches are lost.
        if has_own_loss {
            self.add_damage(id, key, Cause::LostWrites);
        }
        self.attached.insert(id, Companion { map: replay.map, ..companion });
        Ok(())
    }

    /// Records a finding about a region, to which the group `key` belongs.
    fn add_damage(&mut self, id: u64, key: impl Into<Option<u64>>, plan: impl Into<Realignment>) {
        let damaged = self.damaged.entry(id).or_default();
        damaged.plan.extend(plan.into());
        damaged.groups.extend(key.into());
    }

    /// The default log records the losses that no group can be named for.
    fn may_lack_regions(&self) -> bool {
        self.groups.default_log().is_ok_and(|log| has_lost_writes(&log.reader()))
    }

    /// Fails unless the configuration and the resolution cover everything that was found.
    fn check(&mut self, config: &Config, operator: Operator<'_>) -> Result<()> {
        let Resolution { discard, accepts_loss } = operator.resolution;
        let dir = Path::new(&config.dir);
        let refuse =
            |why: &str| Err(Error::Corruption(format!("cannot open {}: {why}", printable(dir))));
        let is_encrypted = self.groups.mode() == Mode::Encrypted;
        let suggest = |start| Suggestion::new(start, dir).key(is_encrypted, operator.key_file);
        let mut command = suggest("hardlog-resolve");
        if self.may_lack_regions() || *accepts_loss {
            command = command.flag("--accept-loss");
        }
        // This includes those that are already to be discarded, or `--accept-loss` would keep them.
        let command = command.ids("--discard", self.damaged.keys().copied());
        let is_covered =
            |id, it: &Damaged| *accepts_loss && it.can_be_kept() || discard.contains(id);
        let unresolved: Vec<_> = self.damaged.iter().filter(|it| !is_covered(it.0, it.1)).collect();
        if !unresolved.is_empty() {
            return refuse(&format!(
                "{} replace the node, or, {REJOIN}, give up the damaged regions with {command}",
                describe(&unresolved, suggest)
            ));
        }
        let default_log = self.groups.default_log().map_err(Error::from_log)?;
        if !is_blank(&default_log.reader()) {
            return refuse("it holds a single log of another application; check the path");
        }
        if has_lost_writes(&default_log.reader()) && !accepts_loss {
            return refuse(&format!(
                "{MAY_LACK_REGIONS}; replace the node, or, {REJOIN}, run {command}"
            ));
        }
        self.loss = self.loss.max(default_log.data_loss());
        if self.loss.is_some() && config.recovery_mode == RecoveryMode::AbsoluteConsistency {
            return refuse(
                "it ends in an incomplete write, as is normal after a power cut; to drop that \
                 write, set recovery-mode to tolerate-tail-corruption",
            );
        }
        Ok(())
    }

    /// States every loss that [`Self::check`] has passed, and then discards or realigns the damaged
    /// regions. Nothing else changes one. Returns whether the log has changed.
    fn resolve(&mut self, operator: Operator<'_>) -> hardlog::Result<bool> {
        if self.may_lack_regions() {
            (operator.announce)(&format!("the directory is kept, although {MAY_LACK_REGIONS}"));
        }
        let (mut removed, mut kept) = (Vec::new(), Vec::new());
        for (id, damaged) in mem::take(&mut self.damaged) {
            if operator.resolution.discard.contains(&id) {
                (operator.announce)(&format!("region {id} is removed with its entries and keys"));
                removed.extend(damaged.groups);
                removed.extend(self.table.remove(&id).map(|region| region.group.key()));
                removed.extend(self.attached.remove(&id).map(|companion| companion.group.key()));
            } else {
                (operator.announce)(&format!("region {id} is kept: {}", damaged.describe()));
                kept.push(damaged.plan);
            }
        }
        let mut has_changed = !removed.is_empty();
        if has_changed {
            self.groups.remove_all(removed)?;
        }
        for plan in kept {
            has_changed |= plan.apply(self.groups)?;
        }
        Ok(has_changed)
    }
}

/// Whether a group stores nothing.
fn is_blank(reader: &LogReader) -> bool {
    reader.last_log_index().is_none()
        && reader.hard_state() == HardState::default()
        && reader.snapshot_mark().is_none()
        && reader.metas().iter().all(|(_, _, value)| value.is_empty())
}

/// Describes the damaged regions, and the ways to keep them.
fn describe(damaged: &[(&u64, &Damaged)], suggest: impl Fn(&'static str) -> Suggestion) -> String {
    let mut text = String::new();
    for (at, (id, region)) in damaged.iter().enumerate() {
        if at < DESCRIBED_MAX || region.can_be_kept() && region.plan.causes != [Cause::LostWrites] {
            let _ = write!(text, "region {id} is damaged: {}; ", region.describe());
        }
    }
    if damaged.len() > DESCRIBED_MAX {
        let _ = write!(text, "{} regions are damaged in all; ", damaged.len());
    }
    if !damaged.iter().all(|(_, region)| region.can_be_kept()) {
        return format!("{text}run {} and repair the log, or", suggest("wal-tool verify"));
    }
    // Lost writes are recorded, so another repair would not bring those back.
    let mut causes = damaged.iter().flat_map(|(_, region)| &region.plan.causes);
    if causes.any(|cause| matches!(cause, Cause::LostValues(_))) {
        text.push_str("first try `wal-tool repair` with this node's backup as the replica; ");
    }
    format!(
        "{text}their votes may be outdated, so keep them with {} only if they have no peers; \
         otherwise",
        suggest("hardlog-resolve").flag("--accept-loss")
    )
}
