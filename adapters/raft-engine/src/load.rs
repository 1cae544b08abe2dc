//! Builds the regions from the groups of a log that was just opened, and decides about damage.
//!
//! INVARIANT: the open fails unless the key-values and the index range of every region are known to
//! be current, or an operator accepts the loss. `Engine::get` and `Engine::last_index` cannot return
//! an error, and a node that took a damaged region for a new one could vote twice. A damaged payload
//! fails only its own read.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::Write,
    mem,
    sync::atomic::Ordering::Relaxed,
};

use hardlog::{DataLoss, Groups, HardState, Index, LogReader, error::Damage, internal::Group};
use hardlog_adapter_core::key_values::{Contents, Header, OWNER_SLOT, Record, Replay};

use crate::{
    Config, Error, RecoveryMode, Result,
    companion::Companion,
    encode::excess_len,
    realign::{self, Step, first_suspect},
    region::{NoRegion, Region, head_of, records_of},
    store::Store,
};

/// An error describes this many regions, and any others that can be kept only without some values.
const DESCRIBED_MAX: usize = 2;
const FOREIGN: &str = "its group was not written by this release of hardlog-raft-engine";
/// The condition under which a node may continue without some of its regions.
const REJOIN: &str = "if each removed or missing replica will join its peers as a new member";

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

/// Why a region is damaged, from the least to the most severe.
#[derive(Clone, Debug, PartialEq, PartialOrd, thiserror::Error)]
enum Cause {
    #[error("it has lost synced writes")]
    LostWrites,
    #[error(
        "the changes of its keys cannot be read in {count} of its records, so as many keys may be \
         missing, have an older value, or return after their deletion{}",
        if *.has_loss { ", and it has also lost synced writes" } else { "" }
    )]
    LostValues { count: u64, has_loss: bool },
    #[error(
        "it has lost synced writes, and not all of its values of that time are left, so keys may be \
         missing, have older or newer values, or return after their deletion"
    )]
    MixedValues,
    #[error(
        "it has lost synced writes, which may have replaced its entries from {0} on. A later value \
         could commit the replacements, so it cannot keep those entries, and keys may be missing or \
         have other values"
    )]
    LaterValues(Index),
    /// The only one that a [`Resolution`] cannot accept.
    #[error("{0}")]
    Other(String),
}

/// The regions of a directory, while they are sorted into usable and damaged ones.
struct Loader<'a> {
    groups: &'a Groups,
    resolution: &'a Resolution,
    /// The regions and their companions, by id.
    table: HashMap<u64, Region, foldhash::fast::RandomState>,
    attached: HashMap<u64, Companion>,
    /// The groups that store nothing.
    blank: HashSet<u64>,
    /// The companions that no region has claimed yet, with their owners.
    companions: HashMap<u64, u64>,
    /// The groups with entries that have lost writes, and name neither a region nor an owner.
    ownerless: HashSet<u64>,
    /// The corrupt groups that no region has claimed yet.
    corrupt: HashMap<u64, Damage>,
    /// The causes by region.
    damaged: BTreeMap<u64, Cause>,
    /// The groups of the damaged regions.
    damaged_groups: Vec<u64>,
    /// What the accepted losses need before the regions can be used.
    steps: Vec<Step>,
    /// The most severe loss of any group.
    loss: Option<DataLoss>,
}

/// Returns the store of an open log.
///
/// # Errors
/// `Corruption` if there is damage that `resolution` does not cover; no region is changed then.
/// `Io`.
pub(crate) fn load(groups: Groups, config: &Config, resolution: &Resolution) -> Result<Store> {
    let mut loader = Loader {
        groups: &groups,
        resolution,
        table: HashMap::default(),
        attached: HashMap::new(),
        blank: HashSet::new(),
        companions: HashMap::new(),
        ownerless: HashSet::new(),
        corrupt: HashMap::new(),
        damaged: BTreeMap::new(),
        damaged_groups: Vec::new(),
        steps: Vec::new(),
        loss: None,
    };
    loader.read_groups()?;
    loader.check(config)?;
    let Loader { table, mut attached, blank, damaged, damaged_groups, steps, loss, .. } = loader;
    if !damaged.is_empty() {
        groups.remove_all(damaged_groups).map_err(Error::from_log)?;
        tracing::error!(dir = config.dir, regions = ?damaged.keys(), "discarded damaged regions");
    }
    if !steps.is_empty() {
        drop((table, attached));
        realign::apply(&groups, steps).map_err(Error::from_log)?;
        return load(groups, config, resolution);
    }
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
        for key in mem::take(&mut self.ownerless) {
            // It was created in a lost batch, and no head links to it.
            let log = self.groups.get(key).map_err(Error::from_log)?;
            let last = log.last_log_index().and_then(|last| log.at(last).ok());
            let is_companion = last.is_some_and(|it| Record::split_entry(&it.payload).is_some());
            let step = if is_companion { Step::Remove(key) } else { Step::Link(key, None) };
            self.accept(key, Some(key), Cause::LostWrites, [step]);
        }
        for (key, owner) in mem::take(&mut self.companions) {
            let region = self.table.get(&owner).map(|region| has_lost_writes(&region.group));
            if self.has_loss(key) || region.unwrap_or_else(|| self.has_loss(owner)) {
                // The region has returned to a time before this companion.
                self.accept(owner, Some(key), Cause::LostWrites, [Step::Remove(key)]);
            } else {
                let why = "it has lost the reference to its key-values";
                self.add_damage(owner, key, Cause::Other(why.to_owned()));
            }
        }
        for id in self.damaged.keys() {
            let Some(region) = self.table.remove(id) else { continue };
            let companion = self.attached.remove(id).map(|companion| companion.group.key());
            self.damaged_groups.extend(companion.into_iter().chain([region.group.key()]));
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
        if self.is_unaccepted(id, &reader) {
            self.add_damage(id, key, Cause::LostWrites);
        }
        // A second group for one region is damage, like a head that cannot be decoded.
        let is_duplicate = self.table.contains_key(&id);
        let (Some(header), false) = (header, is_duplicate) else {
            if !is_blank(&reader) {
                self.add_damage(id, key, Cause::Other(FOREIGN.to_owned()));
            } else if !self.is_unaccepted(id, &reader) {
                self.blank.insert(key);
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

    fn has_loss(&self, key: u64) -> bool {
        self.groups.group(key).is_some_and(|group| has_lost_writes(&group))
    }

    fn attach_companion(&mut self, id: u64, started: Replay) -> Result<()> {
        let key = started.link.key;
        if let Some(damage) = self.corrupt.remove(&key) {
            self.add_damage(id, key, Cause::Other(format!("its key-values are corrupt: {damage}")));
            return Ok(());
        }
        let other =
            || Cause::Other(format!("some of its key-values, in group {key}, are damaged or lost"));
        let region = self.table[&id].clone();
        let has_loss = has_lost_writes(&region.group) || self.has_loss(key);
        if self.ownerless.remove(&key) {
            self.accept(id, Some(key), Cause::LostWrites, [Step::Own(key, id)]);
        } else if self.companions.remove(&key).is_none() {
            let cause = if has_loss { Cause::MixedValues } else { other() };
            self.accept(id, None, cause, [Step::Link(region.group.key(), None)]);
            return Ok(());
        }
        let head = head_of(&region.group.state()).into_owned();
        let (companion, replay) = Companion::load(self.groups, started, records_of(&head))?;
        if !replay.is_current() && !has_loss && replay.skipped_count == 0 {
            // These can be another node's values.
            self.add_damage(id, key, other());
        } else if let Some((cause, steps)) = realignment(&region, &companion, &replay, has_loss) {
            self.accept(id, Some(key), cause, steps);
        }
        // The digest cannot show that the last batches are lost.
        if self.is_unaccepted(id, &companion.group) {
            self.add_damage(id, key, Cause::LostWrites);
        }
        self.attached.insert(id, Companion { map: replay.map, ..companion });
        Ok(())
    }

    /// Queues `steps` if the resolution accepts the `cause`. Otherwise the region and its group `key`
    /// are damaged.
    fn accept(
        &mut self,
        region: u64,
        key: Option<u64>,
        cause: Cause,
        steps: impl IntoIterator<Item = Step>,
    ) {
        if self.is_kept(region) && !matches!(cause, Cause::Other(_)) {
            tracing::error!(region, "continuing with a damaged region: {cause}");
            self.steps.extend(steps);
        } else {
            self.add_damage(region, key, cause);
        }
    }

    fn add_damage(&mut self, region: u64, key: impl Into<Option<u64>>, cause: Cause) {
        let known = self.damaged.entry(region).or_insert(Cause::LostWrites);
        if !matches!(known, Cause::Other(_)) && cause > *known {
            *known = cause;
        }
        self.damaged_groups.extend(key.into());
    }

    fn is_kept(&self, region: u64) -> bool {
        self.resolution.accepts_loss && !self.resolution.discard.contains(&region)
    }

    fn is_unaccepted(&self, region: u64, log: &LogReader) -> bool {
        has_lost_writes(log) && !self.is_kept(region)
    }

    /// The command that removes every damaged region, and after which the directory opens.
    fn resolving_command(&self, dir: &str, may_lack_regions: bool) -> String {
        let mut command = format!("hardlog-resolve {dir}");
        if may_lack_regions || self.resolution.accepts_loss {
            command.push_str(" --accept-loss");
        }
        // This includes those that are already to be discarded, or `--accept-loss` would keep them.
        let ids: Vec<String> = self.damaged.keys().map(u64::to_string).collect();
        if !ids.is_empty() {
            let _ = write!(command, " --discard {}", ids.join(","));
        }
        command
    }

    /// Fails unless the configuration and the resolution cover everything that was found.
    fn check(&mut self, config: &Config) -> Result<()> {
        let dir = &config.dir;
        let refuse = |why: &str| Err(Error::Corruption(format!("cannot open {dir}: {why}")));
        // The default log records the losses that no group can be named for.
        let default_log = self.groups.default_log().map_err(Error::from_log);
        let may_lack_regions = default_log.as_ref().is_ok_and(|log| has_lost_writes(&log.reader()));
        let command = self.resolving_command(dir, may_lack_regions);
        let mut unresolved = self.damaged.clone();
        unresolved.retain(|id, _| !self.resolution.discard.contains(id));
        if !unresolved.is_empty() {
            return refuse(&describe(&unresolved, dir, &command));
        }
        let default_log = default_log?;
        if !is_blank(&default_log.reader()) {
            return refuse("it holds a single log of another application; check the path");
        }
        if may_lack_regions && !self.resolution.accepts_loss {
            return refuse(&format!(
                "it has lost synced writes, and may lack whole regions and their votes; replace the \
                 node, or, {REJOIN}, run `{command}`"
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
}

fn has_lost_writes(log: &LogReader) -> bool {
    log.data_loss() > Some(DataLoss::UnprovenTail)
}

/// What a region loses, and needs, if its head may not describe its companion.
fn realignment(
    region: &Region,
    companion: &Companion,
    replay: &Replay,
    has_loss: bool,
) -> Option<(Cause, Vec<Step>)> {
    let is_older = has_lost_writes(&region.group);
    let lost_values = match replay.skipped_count {
        0 => Cause::MixedValues,
        count => Cause::LostValues { count, has_loss },
    };
    let earlier = replay.linked_end().filter(|(end, _)| is_older && *end < replay.indexes.end);
    if let Some((end, is_whole)) = earlier {
        let cause = if is_whole { Cause::LostWrites } else { lost_values };
        return Some((cause, vec![Step::Truncate(companion.group.key(), end)]));
    }
    // `clean::replace_damaged` then trims any unreadable entries.
    let link = Step::Link(region.group.key(), companion.exact_link());
    let suspect = first_suspect(&region.group).filter(|_| is_older);
    if let Some(from) = suspect.filter(|_| replay.may_follow_replacement()) {
        return Some((
            Cause::LaterValues(from),
            vec![Step::Truncate(region.group.key(), from), link],
        ));
    }
    let cause = match replay.link.contents {
        Contents::Exact { first, end, .. } if replay.indexes != (first..end) => Cause::MixedValues,
        _ => lost_values,
    };
    (!replay.is_current()).then(|| (cause, vec![link]))
}

/// Whether a group stores nothing.
fn is_blank(reader: &LogReader) -> bool {
    reader.last_log_index().is_none()
        && reader.hard_state() == HardState::default()
        && reader.snapshot_mark().is_none()
        && reader.metas().iter().all(|(_, _, value)| value.is_empty())
}

fn describe(damaged: &BTreeMap<u64, Cause>, dir: &str, command: &str) -> String {
    let mut text = String::new();
    for (at, (id, why)) in damaged.iter().enumerate() {
        if at < DESCRIBED_MAX || !matches!(why, Cause::LostWrites | Cause::Other(_)) {
            let _ = write!(text, "region {id} is damaged: {why}; ");
        }
    }
    if damaged.len() > DESCRIBED_MAX {
        let _ = write!(text, "{} regions are damaged in all; ", damaged.len());
    }
    if damaged.values().all(|cause| !matches!(cause, Cause::Other(_))) {
        // Lost writes are recorded, so another repair would not bring those back.
        if damaged.values().any(|cause| matches!(cause, Cause::LostValues { .. })) {
            text.push_str("first try `wal-tool repair` with this node's backup as the replica; ");
        }
        let _ = write!(
            text,
            "their votes may be outdated, so keep them with `hardlog-resolve {dir} --accept-loss` \
             only if they have no peers; otherwise"
        );
    } else {
        let _ = write!(text, "run `wal-tool verify {dir}` and repair the log, or");
    }
    format!("{text} replace the node, or, {REJOIN}, give up the damaged regions with `{command}`")
}
