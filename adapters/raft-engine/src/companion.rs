//! The group that stores the key-values for which a region's head has no room.
//!
//! Each entry is one put or deletion, and an open replays them. While the entries exceed twice the
//! current puts, each write also *cleans* the front of the log: it appends the current puts that it
//! finds there again, and trims. A deletion at the front has nothing left to hide, and is dropped.
//!
//! INVARIANT: planning changes nothing, so a failed write needs no undo.

use std::{collections::VecDeque, sync::Arc, thread, time::Duration};

use bytes::Bytes;
use hardlog::{Batch, Class, Entry, LogReader};
use hardlog_adapter_core::key_values::{CompanionLink, OWNER_SLOT, Record, digest};

use crate::{Error, Result};

/// The bytes that an entry is assumed to take in addition to its record.
const ENTRY_OVERHEAD: u64 = 32;
/// The bytes that one batch appends again in order to trim a faulty entry.
const HEAL_STEP_LEN: i64 = 4 << 20;

/// The log counts an unreadable entry as damaged after this many reads, this far apart.
const READ_ATTEMPTS: u32 = 3;
const READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);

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
}

/// What a writer knows about a companion's log.
pub(crate) struct Companion {
    pub(crate) key: u64,
    pub(crate) reader: LogReader,
    /// The index of the first of `entries`.
    first: u64,
    entries: VecDeque<EntrySummary>,
    totals: Totals,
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
    /// None of it.
    Skipped,
    /// Enough to keep up with the write.
    Proportional,
    /// One step towards this index, and at least one entry.
    Through(u64),
}

/// A companion's state after a planned write.
pub(crate) struct CompanionPlan {
    map: Map,
    totals: Totals,
    /// The index of the first new entry.
    next: u64,
    trimmed_count: usize,
    appended: Vec<EntrySummary>,
}

impl Companion {
    /// Describes a group without entries.
    pub(crate) fn empty(key: u64, reader: LogReader) -> Self {
        let first = reader.first_log_index();
        Self { key, reader, first, entries: VecDeque::new(), totals: Totals::default() }
    }

    /// Replays a companion. Returns `None` if its readable entries are not what `link` describes.
    /// Damage to an obsolete entry is therefore harmless.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn load(link: CompanionLink, reader: LogReader) -> Result<Option<(Self, Map)>> {
        let mut companion = Self::empty(link.key, reader);
        let mut attempts_left = READ_ATTEMPTS;
        loop {
            let mut read_error = None;
            let Some(plan) = companion.replay(&mut read_error)? else { return Ok(None) };
            if plan.totals.digest == link.digest {
                let map = companion.apply(plan);
                return Ok(map.map(|map| (companion, map)));
            }
            let Some(error) = read_error else { return Ok(None) };
            attempts_left -= 1;
            if attempts_left == 0 {
                return Err(Error::from_log(error));
            }
            thread::sleep(READ_RETRY_INTERVAL);
        }
    }

    /// Reads all entries, and skips the damaged or unreadable ones. `read_error` gets an error that
    /// the log does not count as damage yet. Returns `None` if an entry is not a record.
    fn replay(&self, read_error: &mut Option<hardlog::Error>) -> Result<Option<CompanionPlan>> {
        let end = self.reader.next_log_index();
        let mut plan = self.plan(None);
        while plan.end() < end {
            for entry in self.reader.entries(plan.end()..end, u64::MAX) {
                match entry {
                    Ok(entry) if Record::decode(&entry.payload).is_some() => {
                        plan.append(entry.detach().payload);
                    }
                    Ok(_) => return Ok(None),
                    Err(hardlog::Error::Corrupt(_) | hardlog::Error::Faulty { .. }) => {
                        plan.push(None, ENTRY_OVERHEAD);
                    }
                    Err(error @ hardlog::Error::Io { .. }) if !error.is_shortage() => {
                        plan.push(None, ENTRY_OVERHEAD);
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

    /// The reference to store in the region's head.
    pub(crate) fn link(&self, plan: Option<&CompanionPlan>) -> Option<CompanionLink> {
        let totals = plan.map_or(self.totals, |plan| plan.totals);
        (totals.live_len > 0).then_some(CompanionLink { key: self.key, digest: totals.digest })
    }

    /// Starts a plan from the current puts, or from none, which drops all entries.
    pub(crate) fn plan(&self, map: Option<&Map>) -> CompanionPlan {
        CompanionPlan {
            map: map.cloned().unwrap_or_default(),
            totals: if map.is_some() { self.totals } else { Totals::default() },
            next: self.first + self.entries.len() as u64,
            trimmed_count: if map.is_some() { 0 } else { self.entries.len() },
            appended: Vec::new(),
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
            plan.totals.credit = HEAL_STEP_LEN;
        }
        while let Some(front) = self.entries.get(plan.trimmed_count) {
            let index = self.first + plan.trimmed_count as u64;
            let is_due = match cleaning {
                Cleaning::Skipped => false,
                Cleaning::Proportional => plan.totals.len > 2 * plan.totals.live_len,
                Cleaning::Through(last) => index <= last,
            };
            if !is_due {
                plan.totals.credit = plan.totals.credit.min(0);
                break;
            }
            let stored = front.key.as_ref().and_then(|key| plan.map.get(key));
            if let Some(current) = stored.filter(|stored| stored.index == index) {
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

    /// Trims the front of the log without appending, for a full disk. That drops obsolete entries,
    /// and the puts that `head`, which is sorted, overrides.
    ///
    /// Also trims current puts of up to `room` bytes in total, if they precede more obsolete bytes.
    /// Returns those, which the head must take.
    pub(crate) fn plan_trim<'a>(
        &self,
        plan: &mut CompanionPlan,
        map: &'a Map,
        head: &[Record<'_>],
        room: u64,
    ) -> Vec<Record<'a>> {
        let current = |at: usize| {
            let stored = map.get(self.entries[at].key.as_ref()?)?;
            (stored.index == self.first + at as u64).then_some(stored)
        };
        let is_overridden = |key: &[u8]| head.binary_search_by(|it| it.key.cmp(key)).is_ok();
        let mut kept_len = 0;
        let mut freed_len = 0;
        for (at, entry) in self.entries.iter().enumerate() {
            if current(at).is_some_and(|stored| !is_overridden(stored.record().key)) {
                kept_len += entry.len;
                if kept_len > room {
                    break;
                }
                continue;
            }
            freed_len += entry.len;
            if freed_len > kept_len {
                plan.trimmed_count = at + 1;
            }
        }
        let trimmed = self.entries.range(..plan.trimmed_count);
        plan.totals.len -= trimmed.map(|entry| entry.len).sum::<u64>();
        let mut kept = Vec::new();
        for stored in (0..plan.trimmed_count).filter_map(current) {
            let record = stored.record();
            plan.map.remove_mut(record.key);
            plan.totals.forget(stored);
            kept.extend(Some(record).filter(|record| !is_overridden(record.key)));
        }
        if plan.map.is_empty() {
            *plan = self.plan(None);
        }
        kept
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
        Some(plan.map).filter(|map| !map.is_empty())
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
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.map.contains_key(key)
    }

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

    fn push(&mut self, key: Option<Arc<[u8]>>, len: u64) {
        self.totals.len += len;
        self.appended.push(EntrySummary { key, len });
    }
}

fn len_of(encoded: &[u8]) -> u64 {
    encoded.len() as u64 + ENTRY_OVERHEAD
}
