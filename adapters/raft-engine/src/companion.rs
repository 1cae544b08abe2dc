//! The group that stores the key-values for which a region's head has no room.
//!
//! Each entry is one put or deletion, and an open replays them. While the entries exceed twice the
//! current puts, each write also *cleans* the front of the log: it appends the current puts that it
//! finds there again, and trims. A deletion at the front has nothing left to hide, and is dropped.
//!
//! INVARIANT: planning changes nothing, so a failed write needs no undo.

use std::{
    collections::{HashMap, VecDeque},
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

/// A companion's state after a planned write.
#[derive(Default)]
pub(crate) struct CompanionPlan {
    map: Map,
    totals: Totals,
    /// The index of the first new entry.
    next: u64,
    trimmed_count: usize,
    appended: Vec<EntrySummary>,
    /// The entries that the replay could not read.
    skipped: Vec<u64>,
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
    ) -> HashMap<u64, CompanionPlan> {
        let mut plans = HashMap::with_capacity(keys.len());
        for (key, entry) in groups.replay(keys.map(|key| (key, None))) {
            // `load` reads the entry again, and decides about the error.
            let Ok(entry) = entry else { continue };
            let start = || CompanionPlan { next: entry.index(), ..CompanionPlan::default() };
            let plan = plans.entry(key).or_insert_with(start);
            if plan.end() == entry.index() && Record::decode(&entry.payload).is_some() {
                plan.append(entry.detach().payload);
            }
        }
        plans
    }

    /// Finishes the replay that [`Self::replay_all`] has `started`. Returns `None` if the readable
    /// entries are not shown to be what `link` describes. Damage to the payload of a put that a
    /// later entry or `head` overrides is normally harmless.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn load(
        groups: &Groups,
        link: CompanionLink,
        head: &[Record<'_>],
        started: Option<CompanionPlan>,
    ) -> Result<Option<(Self, Map)>> {
        let log = groups.get(link.key).map_err(Error::from_log)?;
        let mut companion = Self::empty(link.key, log);
        let mut read_error = None;
        let mut replayed = companion.replay(started, &mut read_error)?;
        if read_error.take().is_some() {
            groups.retry_failed_reads(link.key).map_err(Error::from_log)?;
            replayed = companion.replay(None, &mut read_error)?;
        }
        let Some(plan) = replayed else { return Ok(None) };
        if visible_digest(plan.totals, &plan.map, head) != link.digest
            || companion.may_hide_value(&plan, head)
        {
            return read_error.map_or(Ok(None), |error| Err(Error::from_log(error)));
        }
        companion.last_skipped = plan.skipped.last().copied();
        Ok(companion.apply(plan).map(|map| (companion, map)))
    }

    /// Whether a skipped entry may be a newer value of a visible key, with the same digest.
    fn may_hide_value(&self, plan: &CompanionPlan, head: &[Record<'_>]) -> bool {
        if plan.skipped.is_empty() {
            return false;
        }
        let faulty = self.log.faulty_entries().into_iter();
        let crcs: HashMap<_, _> = faulty.map(|it| (it.id.index, it.checksum)).collect();
        let mut unreadable = UnreadableEntries::default();
        for index in &plan.skipped {
            unreadable.push(*index, crcs.get(index).copied().flatten());
        }
        let mut visible = plan.map.values().filter(|put| !put.is_in(head));
        visible.any(|put| unreadable.may_replace(put.index, &put.encoded))
    }

    /// Reads the other entries, and skips the unreadable ones. `read_error` gets an error that
    /// the log does not count as damage yet. Returns `None` if an entry is not a record.
    fn replay(
        &self,
        started: Option<CompanionPlan>,
        read_error: &mut Option<hardlog::Error>,
    ) -> Result<Option<CompanionPlan>> {
        let end = self.log.next_log_index();
        let mut plan = started.unwrap_or_else(|| self.plan(None));
        while plan.end() < end {
            for entry in self.log.entries(plan.end()..end, u64::MAX) {
                match entry {
                    Ok(entry) if Record::decode(&entry.payload).is_some() => {
                        plan.append(entry.detach().payload);
                    }
                    Ok(_) => return Ok(None),
                    Err(hardlog::Error::Corrupt(_) | hardlog::Error::Faulty { .. }) => plan.skip(),
                    Err(error @ hardlog::Error::Io { .. }) if !error.is_shortage() => {
                        plan.skip();
                        *read_error = Some(error);
                    }
                    Err(error) => return Err(Error::from_log(error)),
                }
            }
        }
        plan.totals.credit = 0;
        Ok(Some(plan))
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
        if plan.map.is_empty() {
            return None;
        }
        Some(CompanionLink { key: self.key, digest: plan.totals.digest })
    }

    /// Starts a plan from the current puts, or from none, which drops all entries.
    pub(crate) fn plan(&self, map: Option<&Map>) -> CompanionPlan {
        CompanionPlan {
            map: map.cloned().unwrap_or_default(),
            totals: if map.is_some() { self.totals } else { Totals::default() },
            next: self.first + self.entries.len() as u64,
            trimmed_count: if map.is_some() { 0 } else { self.entries.len() },
            appended: Vec::new(),
            skipped: Vec::new(),
        }
    }

    /// Adds `records` and the cleaning to `plan`, and returns the entries to append.
    pub(crate) fn plan_records(
        &self,
        plan: &mut CompanionPlan,
        records: &[Record<'_>],
        cleaning: Cleaning,
    ) -> Vec<Entry> {
        let mut entries = Vec::with_capacity(records.len());
        for record in records {
            let mut encoded = Vec::with_capacity(record.encoded_len());
            record.encode(&mut encoded);
            entries.push(plan.append(encoded.into()));
        }
        if plan.map.is_empty() {
            *plan = self.plan(None);
            return Vec::new();
        }
        if matches!(cleaning, Cleaning::Through(_)) {
            plan.totals.credit = self.step_len;
        }
        while let Some(front) = self.entries.get(plan.trimmed_count) {
            let index = self.first + plan.trimmed_count as u64;
            let is_due = match cleaning {
                Cleaning::TrimOnly => self.current(&plan.map, plan.trimmed_count).is_none(),
                Cleaning::Proportional => plan.totals.len > 2 * plan.totals.live_len,
                Cleaning::Through(last) => index <= last,
            };
            if !is_due {
                plan.totals.credit = plan.totals.credit.min(0);
                break;
            }
            if let Some(current) = self.current(&plan.map, plan.trimmed_count) {
                if plan.totals.credit <= 0 {
                    break;
                }
                let credit = plan.totals.credit - front.len.cast_signed();
                entries.push(plan.append(current.encoded.clone()));
                plan.totals.credit = credit;
            }
            plan.totals.len -= front.len;
            plan.trimmed_count += 1;
        }
        entries
    }

    /// Adds the operations of a plan for the region `owner` to the companion's batch.
    pub(crate) fn encode(
        &self,
        plan: &CompanionPlan,
        entries: Vec<Entry>,
        owner: u64,
        batch: &mut Batch,
    ) {
        batch.append(entries);
        if plan.trimmed_count > 0 {
            batch.trim_prefix(self.first + plan.trimmed_count as u64);
        }
        if plan.map.is_empty() != self.is_empty() {
            let value = if self.is_empty() { owner.to_le_bytes().to_vec() } else { Vec::new() };
            batch.save_meta(OWNER_SLOT, Class::Ordered, value);
        }
    }

    /// Records that a plan was written, and returns the current puts if there are any.
    pub(crate) fn apply(&mut self, plan: CompanionPlan) -> Option<Map> {
        assert_eq!(plan.next, self.first + self.entries.len() as u64, "the plan is outdated");
        self.entries.drain(..plan.trimmed_count);
        self.entries.extend(plan.appended);
        self.entries.shrink_to(4 * self.entries.len());
        self.first += plan.trimmed_count as u64;
        self.totals = plan.totals;
        if plan.map.is_empty() { None } else { Some(plan.map) }
    }
}

impl Totals {
    /// Records that a put is no longer current.
    fn forget(&mut self, put: &Stored) {
        self.live_len -= len_of(&put.encoded);
        self.digest = self.digest.wrapping_sub(put.digest);
    }
}

impl CompanionPlan {
    fn end(&self) -> u64 {
        self.next + self.appended.len() as u64
    }

    /// Applies a valid record, and returns its entry.
    fn append(&mut self, encoded: Bytes) -> Entry {
        let record = Record::decode(&encoded).expect("the caller has validated the record");
        let index = self.end();
        let len = len_of(&encoded);
        let mut key = None;
        if let Some((shared_key, old)) = self.map.get_key_value(record.key) {
            key = Some(Arc::clone(shared_key));
            self.totals.forget(old);
            // Deleting a large value must pay for the cleaning that frees it.
            self.totals.credit += len_of(&old.encoded).cast_signed();
        }
        self.totals.credit += len.cast_signed();
        if record.value.is_some() {
            let key = key.unwrap_or_else(|| record.key.into());
            let stored = Stored { encoded: encoded.clone(), index, digest: digest(&encoded) };
            self.totals.live_len += len;
            self.totals.digest = self.totals.digest.wrapping_add(stored.digest);
            self.map.insert_mut(Arc::clone(&key), stored);
            self.push(Some(key), len);
        } else {
            self.map.remove_mut(record.key);
            self.push(None, len);
        }
        Entry::new(index, 0, encoded)
    }

    /// Records an entry that cannot be read.
    fn skip(&mut self) {
        self.skipped.push(self.end());
        self.push(None, ENTRY_OVERHEAD);
    }

    fn push(&mut self, key: Option<Arc<[u8]>>, len: u64) {
        self.totals.len += len;
        self.appended.push(EntrySummary { key, len });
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
