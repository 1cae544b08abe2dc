//! The group that stores the key-values for which a region's head has no room.
//!
//! Each entry is one put or deletion, and an open replays them. While the entries exceed twice the
//! current puts, each write also *cleans* the front of the log: it appends the current puts that it
//! finds there again, and trims. A deletion at the front has nothing left to hide, and is dropped.
//!
//! INVARIANT: planning changes nothing, so a failed write needs no undo.

use std::{
    collections::{HashMap, VecDeque},
    mem,
    sync::Arc,
};

use bytes::Bytes;
use hardlog::{Batch, Class, Entry, Groups, Log};
use hardlog_adapter_core::key_values::{
    CompanionLink, OWNER_SLOT, Record, UnreadableEntries, digest,
};

use crate::{Error, Result};

/// The bytes that an entry is assumed to take in addition to its record.
const ENTRY_OVERHEAD: u64 = 32;
/// The limits for the bytes that one step of cleaning appends again.
const STEP_LEN_MIN: i64 = 4 << 10;
const STEP_LEN_MAX: i64 = 64 << 20;
/// The factor by which that length changes after a step is refused or written.
const STEP_FACTOR: i64 = 4;
/// On a full disk, a companion is cleaned if its garbage exceeds its length divided by this number.
/// The log does not reclaim less.
const GARBAGE_DIVISOR: u64 = 4;
/// It must also exceed this length, which a step of cleaning may itself add to the log.
const GARBAGE_LEN_MIN: u64 = 4096;
/// A write of more records changes a copy of the map, so that readers do not wait for it.
const IN_PLACE_COUNT_MAX: usize = 64;

/// The current puts of a companion.
pub(crate) type Map = rpds::RedBlackTreeMapSync<Arc<[u8]>, Stored>;

/// A put and its place in the log.
#[derive(Clone)]
pub(crate) struct Stored {
    pub(crate) encoded: Bytes,
    index: u64,
    digest: u64,
}

impl Stored {
    pub(crate) fn record(&self) -> Record<'_> {
        Record::decode(&self.encoded).expect("a record is validated before it is stored")
    }

    /// Whether the sorted records of a head include this key.
    fn is_in(&self, head: &[Record<'_>]) -> bool {
        let key = self.record().key;
        head.binary_search_by(|record| record.key.cmp(key)).is_ok()
    }
}

/// What a writer knows about a companion's log.
pub(crate) struct Companion {
    pub(crate) key: u64,
    pub(crate) log: Log,
    /// The index of the first of `entries`.
    first: u64,
    entries: VecDeque<EntrySummary>,
    totals: Totals,
    /// The last entry that the open could not read.
    last_skipped: Option<u64>,
    /// The bytes that the next step of cleaning appends again.
    step_len: i64,
    /// Whether the store's `GarbageIndex` knows that it must measure this companion again.
    pub(crate) is_changed: bool,
}

struct EntrySummary {
    /// The key of a put. `None` for a deletion or an unreadable entry.
    key: Option<Arc<[u8]>>,
    len: u64,
}

#[derive(Clone, Copy, Default)]
struct Totals {
    /// The bytes of all entries.
    len: u64,
    /// The bytes of the current puts.
    live_len: u64,
    digest: u64,
    /// The bytes that cleaning may append. A large put makes it negative, which pauses cleaning.
    credit: i64,
}

/// How much of the front of a log a write cleans.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cleaning {
    /// The obsolete entries before the first current put, which needs no append.
    TrimOnly,
    /// Enough to keep up with the write.
    Proportional,
    /// One step towards this index, and at least one entry.
    Through(u64),
}

/// The effect of a planned write on a companion.
pub(crate) struct CompanionPlan {
    /// The puts before the write, unless it drops all of them.
    before: Option<Map>,
    totals: Totals,
    /// The index of the first new entry.
    next: u64,
    trimmed_count: usize,
    appended: Vec<NewEntry>,
}

/// An appended record. `key` is that of a put.
pub(crate) struct NewEntry {
    key: Option<Arc<[u8]>>,
    stored: Stored,
}

/// How a written plan changes the puts that readers see.
pub(crate) enum MapUpdate {
    /// This copies no part of the map, unless a scan is using it.
    InPlace(Vec<NewEntry>),
    Replace(Option<Map>),
}

/// The entries of a companion that an open has read so far.
#[derive(Default)]
pub(crate) struct Replay {
    map: Map,
    totals: Totals,
    /// The index of the first of `entries`.
    first: u64,
    entries: VecDeque<EntrySummary>,
    /// The entries that could not be read.
    skipped: Vec<u64>,
}

/// A companion that an open has read.
pub(crate) struct Loaded {
    pub(crate) companion: Companion,
    pub(crate) map: Map,
    /// Whether the readable entries are shown to be what the region's head describes. Damage to the
    /// payload of a put that a later entry or the head overrides is normally harmless.
    pub(crate) is_current: bool,
    pub(crate) skipped_count: usize,
}

impl Companion {
    /// Describes a group without entries.
    pub(crate) fn empty(key: u64, log: Log) -> Self {
        let first = log.first_log_index();
        Self {
            key,
            log,
            first,
            entries: VecDeque::new(),
            totals: Totals::default(),
            last_skipped: None,
            step_len: STEP_LEN_MAX,
            is_changed: false,
        }
    }

    /// Replays the companions with these keys in one pass over the files, each up to its first entry
    /// that is not a readable record.
    pub(crate) fn replay_all(
        groups: &Groups,
        keys: impl ExactSizeIterator<Item = u64>,
    ) -> HashMap<u64, Replay> {
        let mut replays = HashMap::with_capacity(keys.len());
        for (key, entry) in groups.replay(keys.map(|key| (key, None))) {
            // `load` reads the entry again, and decides about the error.
            let Ok(entry) = entry else { continue };
            let start = || Replay { first: entry.index(), ..Replay::default() };
            let replay = replays.entry(key).or_insert_with(start);
            if replay.end() == entry.index() && Record::decode(&entry.payload).is_some() {
                replay.append(entry.detach().payload);
            }
        }
        replays
    }

    /// Finishes the replay that [`Self::replay_all`] has `started`. Returns `None` if the group is
    /// no valid companion.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn load(
        groups: &Groups,
        link: CompanionLink,
        head: &[Record<'_>],
        started: Option<Replay>,
    ) -> Result<Option<Loaded>> {
        let log = groups.get(link.key).map_err(Error::from_log)?;
        let mut companion = Self::empty(link.key, log);
        let mut read_error = None;
        let mut replayed = companion.replay(started, &mut read_error)?;
        if read_error.take().is_some() {
            groups.retry_failed_reads(link.key).map_err(Error::from_log)?;
            replayed = companion.replay(None, &mut read_error)?;
        }
        let Some(replay) = replayed else { return Ok(None) };
        let sum = visible_digest(replay.totals, &replay.map, head);
        let visible = replay.map.values().filter(|put| !put.is_in(head));
        let visible = visible.map(|put| (put.index, &put.encoded[..]));
        let is_current = companion.unreadable(&replay).is_current(link, sum, visible);
        if let Some(error) = read_error.filter(|_| !is_current) {
            return Err(Error::from_log(error));
        }
        companion.last_skipped = replay.skipped.last().copied();
        assert_eq!(replay.first, companion.first, "the replay starts at the wrong entry");
        companion.entries = replay.entries;
        companion.totals = replay.totals;
        let is_valid = !(is_current && replay.map.is_empty());
        let (map, skipped_count) = (replay.map, replay.skipped.len());
        Ok(is_valid.then_some(Loaded { companion, map, is_current, skipped_count }))
    }

    /// Where the log ended when the region had this `link` and `head`. `None` if a value of that time
    /// has been trimmed since, or if different values have that digest.
    pub(crate) fn end_at(&self, link: CompanionLink, head: &[Record<'_>]) -> Option<u64> {
        let mut replay = Replay { first: self.first, ..Replay::default() };
        let entries = self.log.entries(self.first..self.log.next_log_index(), u64::MAX);
        let mut matches = entries.map_while(hardlog::Result::ok).filter_map(|entry| {
            replay.append(entry.detach().payload);
            let is_same = visible_digest(replay.totals, &replay.map, head) == link.digest;
            (is_same && !replay.map.is_empty()).then(|| (replay.end(), replay.map.clone()))
        });
        let first = matches.next()?;
        let last = matches.last().unwrap_or_else(|| first.clone());
        let [earlier, later] = [&first.1, &last.1]
            .map(|map| map.values().filter(|put| !put.is_in(head)).map(|put| &put.encoded));
        earlier.eq(later).then_some(last.0)
    }

    /// Describes the entries that `replay` has skipped.
    fn unreadable(&self, replay: &Replay) -> UnreadableEntries {
        let faulty = self.log.faulty_entries().into_iter();
        let crcs: HashMap<_, _> = faulty.map(|it| (it.id.index, it.checksum)).collect();
        let mut unreadable = UnreadableEntries::default();
        for index in &replay.skipped {
            unreadable.push(*index, crcs.get(index).copied().flatten());
        }
        unreadable
    }

    /// Reads the other entries, and skips the unreadable ones. `read_error` gets an error that
    /// the log does not count as damage yet. Returns `None` if an entry is not a record.
    fn replay(
        &self,
        started: Option<Replay>,
        read_error: &mut Option<hardlog::Error>,
    ) -> Result<Option<Replay>> {
        let end = self.log.next_log_index();
        let mut replay =
            started.unwrap_or_else(|| Replay { first: self.first, ..Replay::default() });
        while replay.end() < end {
            for entry in self.log.entries(replay.end()..end, u64::MAX) {
                match entry {
                    Ok(entry) if Record::decode(&entry.payload).is_some() => {
                        replay.append(entry.detach().payload);
                    }
                    Ok(_) => return Ok(None),
                    Err(hardlog::Error::Corrupt(_) | hardlog::Error::Faulty { .. }) => {
                        replay.skip()
                    }
                    Err(error @ hardlog::Error::Io { .. }) if !error.is_shortage() => {
                        replay.skip();
                        *read_error = Some(error);
                    }
                    Err(error) => return Err(Error::from_log(error)),
                }
            }
        }
        replay.totals.credit = 0;
        Ok(Some(replay))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether the open has skipped an entry that is still in the log. It may become readable again,
    /// and be a put of any key.
    pub(crate) fn has_skipped_entries(&self) -> bool {
        self.last_skipped >= Some(self.first)
    }

    /// Whether cleaning has yet to trim the entry `index`.
    pub(crate) const fn keeps(&self, index: u64) -> bool {
        self.first <= index
    }

    /// The last entry that is damaged, or was so at the open.
    pub(crate) fn last_damaged(&self) -> Option<u64> {
        let faulty = self.log.faulty_entries().pop().map(|faulty| faulty.id.index);
        faulty.max(self.last_skipped).filter(|&index| self.keeps(index))
    }

    /// The bytes of the entries that hold no visible value, if they are worth cleaning on a full
    /// disk.
    pub(crate) fn garbage_len(&self, map: &Map, head: &[Record<'_>]) -> Option<u64> {
        let overridden_len: u64 = overridden(map, head).map(|put| len_of(&put.encoded)).sum();
        let len = self.totals.len - self.totals.live_len + overridden_len;
        if len > GARBAGE_LEN_MIN.max(self.totals.len / GARBAGE_DIVISOR) { Some(len) } else { None }
    }

    /// The last entry that holds no visible value. `head` is sorted.
    pub(crate) fn last_garbage(&self, map: &Map, head: &[Record<'_>]) -> Option<u64> {
        let is_garbage = |&at: &usize| self.current(map, at).is_none_or(|put| put.is_in(head));
        (0..self.entries.len()).rfind(is_garbage).map(|at| self.first + at as u64)
    }

    /// The put at a position of `entries`, if it is the latest record of its key.
    fn current<'a>(&self, map: &'a Map, at: usize) -> Option<&'a Stored> {
        let put = map.get(self.entries[at].key.as_ref()?)?;
        if put.index == self.first + at as u64 { Some(put) } else { None }
    }

    /// Shortens the next step of cleaning. Returns false if it was the shortest already.
    pub(crate) fn shorten_step(&mut self) -> bool {
        let before = self.step_len;
        self.step_len = (before / STEP_FACTOR).max(STEP_LEN_MIN);
        self.step_len < before
    }

    pub(crate) fn lengthen_step(&mut self) {
        self.step_len = (self.step_len * STEP_FACTOR).min(STEP_LEN_MAX);
    }

    /// The reference to store beside the records `head`, if no plan changes the current puts `map`.
    pub(crate) fn link(&self, map: &Map, head: &[Record<'_>]) -> CompanionLink {
        CompanionLink { key: self.key, digest: visible_digest(self.totals, map, head) }
    }

    /// The reference after a plan that leaves the head no records, or none if it drops all entries.
    pub(crate) fn planned_link(&self, plan: &CompanionPlan) -> Option<CompanionLink> {
        if plan.is_empty() {
            return None;
        }
        Some(CompanionLink { key: self.key, digest: plan.totals.digest })
    }

    /// Starts a plan from the current puts, or from none, which drops all entries.
    pub(crate) fn plan(&self, map: Option<&Map>) -> CompanionPlan {
        CompanionPlan {
            before: map.cloned(),
            totals: if map.is_some() { self.totals } else { Totals::default() },
            next: self.first + self.entries.len() as u64,
            trimmed_count: if map.is_some() { 0 } else { self.entries.len() },
            appended: Vec::new(),
        }
    }

    /// Adds `records` and the cleaning to a new `plan`. The records are sorted, with distinct keys.
    pub(crate) fn plan_records(
        &self,
        plan: &mut CompanionPlan,
        records: &[Record<'_>],
        cleaning: Cleaning,
    ) {
        debug_assert!(records.is_sorted_by(|a, b| a.key < b.key), "keys repeat or are unsorted");
        plan.appended.reserve(2 * records.len());
        for record in records {
            let mut encoded = Vec::with_capacity(record.encoded_len());
            record.encode(&mut encoded);
            let entry = plan.totals.add(plan.before.as_ref(), plan.end(), encoded.into());
            plan.appended.push(entry);
        }
        if plan.is_empty() {
            *plan = self.plan(None);
            return;
        }
        if matches!(cleaning, Cleaning::Through(_)) {
            plan.totals.credit = self.step_len;
        }
        let Some(map) = &plan.before else { return };
        while let Some(front) = self.entries.get(plan.trimmed_count) {
            let at = plan.trimmed_count;
            let current = || self.current(map, at).filter(|put| !put.is_in(records));
            let is_due = match cleaning {
                Cleaning::TrimOnly => current().is_none(),
                Cleaning::Proportional => plan.totals.len > 2 * plan.totals.live_len,
                Cleaning::Through(last) => self.first + at as u64 <= last,
            };
            if !is_due {
                plan.totals.credit = plan.totals.credit.min(0);
                break;
            }
            match current() {
                Some(_) if plan.totals.credit <= 0 => break,
                Some(put) => {
                    let stored = Stored { index: plan.end(), ..put.clone() };
                    plan.appended.push(NewEntry { key: front.key.clone(), stored });
                    plan.totals.credit -= front.len.cast_signed();
                }
                None => plan.totals.len -= front.len,
            }
            plan.trimmed_count += 1;
        }
    }

    /// Adds the operations of a plan for the region `owner` to the companion's batch.
    pub(crate) fn encode(&self, plan: &CompanionPlan, owner: u64, batch: &mut Batch) {
        let records = plan.appended.iter().map(|entry| &entry.stored);
        batch.append(records.map(|it| Entry::new(it.index, 0, it.encoded.clone())));
        if plan.trimmed_count > 0 {
            batch.trim_prefix(self.first + plan.trimmed_count as u64);
        }
        if plan.is_empty() != self.is_empty() {
            let value = if self.is_empty() { owner.to_le_bytes().to_vec() } else { Vec::new() };
            batch.save_meta(OWNER_SLOT, Class::Ordered, value);
        }
    }

    /// Records that a plan was written.
    pub(crate) fn apply(&mut self, plan: CompanionPlan) -> MapUpdate {
        assert_eq!(plan.next, self.first + self.entries.len() as u64, "the plan is outdated");
        self.entries.drain(..plan.trimmed_count);
        self.entries.extend(plan.appended.iter().map(NewEntry::summary));
        self.entries.shrink_to(4 * self.entries.len());
        self.first += plan.trimmed_count as u64;
        self.totals = plan.totals;
        if plan.before.is_some() && plan.appended.len() <= IN_PLACE_COUNT_MAX {
            return MapUpdate::InPlace(plan.appended);
        }
        let mut map = plan.before.unwrap_or_default();
        plan.appended.into_iter().for_each(|entry| entry.apply(&mut map));
        MapUpdate::Replace(Some(map).filter(|map| !map.is_empty()))
    }
}

impl MapUpdate {
    /// Returns the old map, if that is replaced.
    pub(crate) fn apply(self, map: &mut Option<Map>) -> Option<Map> {
        match self {
            Self::InPlace(entries) => {
                let map = map.as_mut().expect("the plan has started from this map");
                entries.into_iter().for_each(|entry| entry.apply(map));
                None
            }
            Self::Replace(new) => mem::replace(map, new),
        }
    }
}

impl Totals {
    /// Accounts for the entry `index`, a valid record. `map` has any current put of its key.
    fn add(&mut self, map: Option<&Map>, index: u64, encoded: Bytes) -> NewEntry {
        let record = Record::decode(&encoded).expect("the caller has validated the record");
        let len = len_of(&encoded);
        let old = map.and_then(|map| map.get_key_value(record.key));
        if let Some((_, old)) = old {
            self.live_len -= len_of(&old.encoded);
            self.digest = self.digest.wrapping_sub(old.digest);
            // Deleting a large value must pay for the cleaning that frees it.
            self.credit += len_of(&old.encoded).cast_signed();
        }
        self.credit += len.cast_signed();
        self.len += len;
        if record.value.is_none() {
            return NewEntry { key: None, stored: Stored { encoded, index, digest: 0 } };
        }
        let key = old.map_or_else(|| record.key.into(), |(key, _)| Arc::clone(key));
        let stored = Stored { digest: digest(&encoded), encoded, index };
        self.live_len += len;
        self.digest = self.digest.wrapping_add(stored.digest);
        NewEntry { key: Some(key), stored }
    }
}

impl NewEntry {
    fn summary(&self) -> EntrySummary {
        EntrySummary { key: self.key.clone(), len: len_of(&self.stored.encoded) }
    }

    fn apply(self, map: &mut Map) {
        if let Some(key) = self.key {
            map.insert_mut(key, self.stored);
        } else {
            map.remove_mut(self.stored.record().key);
        }
    }
}

impl CompanionPlan {
    fn end(&self) -> u64 {
        self.next + self.appended.len() as u64
    }

    /// Whether the write leaves no put.
    const fn is_empty(&self) -> bool {
        self.totals.live_len == 0
    }
}

impl Replay {
    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Applies a valid record.
    fn append(&mut self, encoded: Bytes) {
        let entry = self.totals.add(Some(&self.map), self.end(), encoded);
        self.entries.push_back(entry.summary());
        entry.apply(&mut self.map);
    }

    /// Records an entry that cannot be read.
    fn skip(&mut self) {
        self.skipped.push(self.end());
        self.totals.len += ENTRY_OVERHEAD;
        self.entries.push_back(EntrySummary { key: None, len: ENTRY_OVERHEAD });
    }
}

/// The puts of `map` whose keys have a record in `head`.
pub(crate) fn overridden<'a>(
    map: &'a Map,
    head: &'a [Record<'_>],
) -> impl Iterator<Item = &'a Stored> {
    head.iter().filter_map(|record| map.get(record.key))
}

/// The digest of the puts in `map`, which has these totals, that `head` does not override.
fn visible_digest(totals: Totals, map: &Map, head: &[Record<'_>]) -> u64 {
    overridden(map, head).fold(totals.digest, |sum, put| sum.wrapping_sub(put.digest))
}

fn len_of(encoded: &[u8]) -> u64 {
    encoded.len() as u64 + ENTRY_OVERHEAD
}
