//! Translates the changes of one region into operations on its group and its companion.
//!
//! A few short changes of keys stay in the region's head, which every such write replaces, so the
//! Raft state that accompanies each append never becomes an entry. The other changes go to the
//! companion, as [`Overflow`] describes.
//!
//! A full disk refuses entries but accepts slots. The changes can then stay in a longer head, until
//! a later change finds room. `write` chooses between that and borrowing space for the entries.
//!
//! INVARIANT: while a region has entries, each batch that writes to its companion also saves the
//! companion's range in the head. A head from before a lost batch thus names the values of its time.

use std::{mem, ops::Range, time::Instant};

use bytes::Bytes;
use hardlog::{Batch, Class, Entry, Log, Ticket, types::META_LEN_MAX};
use hardlog_adapter_core::key_values::{
    Contents, HEAD_LEN_MAX, HEAD_SLOT, Header, Map, Put, Record,
};
use smallvec::SmallVec;

use crate::{
    Command, Error, Result,
    batch::{Change, Item},
    companion::{Changes, CleaningStep, CompanionPlan},
    pending::Pending,
    region::{Region, View, WriterState, records_of},
    store::{ShortList, Space, Store},
};

/// The usual limit for the records of a head. Every segment starts with a copy of all heads, and a
/// companion would add about as much to that.
const RECORDS_LEN_MAX: usize = 256;
/// The same with the longest header.
const SHORT_HEAD_LEN_MAX: usize = RECORDS_LEN_MAX + 64;
/// A change of a key in the head counts as part of that if its record is no longer than this.
const SHORT_RECORD_LEN_MAX: usize = 64;

/// The changed keys of a region. The usual number of them needs no allocation.
type RecordList<'a> = SmallVec<Record<'a>, 8>;

/// One way to write a batch.
#[derive(Clone, Copy)]
pub(crate) struct Form {
    pub(crate) overflow: Overflow,
    pub(crate) space: Space,
    /// Whether the writer will wait for the batch's sync.
    pub(crate) is_synced: bool,
}

/// Where a write stores changed keys that exceed the usual limit of a head.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overflow {
    /// In the companion, while the other records stay in the head if they can, so that a put is
    /// written once. Only the changes that accompany entries displace them. A region without entries
    /// adds nothing to its head once it has a companion, so that a put writes to only one group.
    Companion,
    /// In the companion, together with the other records. That empties the head, so the fewest batches
    /// need space for entries.
    CompanionWithHead,
    Head,
    /// In the head, unless that makes it longer.
    HeadWithoutGrowth,
}

/// Builds one batch of the log.
pub(crate) struct Planner<'a> {
    store: &'a Store,
    pub(crate) payloads: Payloads<'a>,
    overflow: Overflow,
    pub(crate) space: Space,
    pub(crate) is_synced: bool,
    /// The buffer in which a head is encoded, and the one that all finished heads share.
    head: Vec<u8>,
    heads: SmallVec<u8, 64>,
    pub(crate) started: Instant,
    /// Set if the batch only cleans a companion.
    pub(crate) step: Option<&'a CleaningStep>,
}

/// The encoded entries of a `LogBatch`, and its keys and values.
#[derive(Clone, Copy)]
pub(crate) struct Payloads<'a> {
    pub(crate) bytes: &'a Bytes,
    pub(crate) ends: &'a [usize],
    pub(crate) values: &'a [u8],
}

/// A region's part of a batch, and its state once that is written.
#[derive(Default)]
pub(crate) struct RegionPlan {
    ops: Batch,
    indexes: Range<u64>,
    entries_len: Option<u64>,
    /// The lowest index that it writes.
    pub(crate) first_appended: Option<u64>,
    /// Whether it appends anywhere but at the end.
    replaces: bool,
    /// The place of the new head in `Planner::heads`, if it changes.
    head: Option<Range<usize>>,
    companion: Option<Box<CompanionPlan>>,
}

/// What a batch does to the keys of a region.
#[derive(Default)]
struct KeyChanges<'a> {
    /// Whether it drops all keys before it applies `records`.
    is_cleaned: bool,
    records: RecordList<'a>,
}

impl<'a> Planner<'a> {
    pub(crate) fn new(store: &'a Store, payloads: Payloads<'a>, form: Form) -> Self {
        let Form { overflow, space, is_synced } = form;
        Self {
            store,
            payloads,
            overflow,
            space,
            is_synced,
            head: Vec::new(),
            heads: SmallVec::new(),
            started: Instant::now(),
            step: None,
        }
    }

    /// Plans a region's changes in an empty `plan`, which is too large to be returned by value.
    ///
    /// # Errors
    /// `InvalidArgument` if entries do not fit the region's log. `Full` if the keys do not fit the
    /// head, and may not leave it. Those of creating a companion.
    pub(crate) fn add(
        &mut self,
        region: &Region,
        state: &mut WriterState,
        items: &[&Item],
        plan: &mut RegionPlan,
    ) -> Result<()> {
        let view = region.view();
        plan.indexes = view.indexes.clone();
        plan.entries_len = view.entries_len;
        let mut keys = KeyChanges::default();
        let values = self.payloads.values;
        let bytes = |range: &Range<usize>| &values[range.clone()];
        for item in items {
            match &item.change {
                Change::Entries { first, ends } => {
                    plan.prepare_append(region.id, *first)?;
                    plan.append(self.payloads, ends.clone());
                }
                Change::Put { key, value } => {
                    keys.records.push(Record { key: bytes(key), value: Some(bytes(value)) });
                }
                Change::Delete { key } => {
                    keys.records.push(Record { key: bytes(key), value: None })
                }
                Change::Command(Command::Compact { index }) => plan.compact(*index),
                Change::Command(Command::Clean) => {
                    plan.compact(u64::MAX);
                    keys = KeyChanges { is_cleaned: true, records: RecordList::new() };
                }
            }
        }
        if let Some(step) = self.step {
            keys.records.extend(step.puts.iter().map(Put::record));
        } else if self.add_simple((region, &view), state, &mut keys, plan) {
            return Ok(());
        }
        plan.companion = self.add_keys((region, &view), state, &mut keys, plan)?;
        if ends_with_clean(items) {
            self.head.clear();
        }
        plan.head = self.save_head(&view.head, &mut plan.ops);
        Ok(())
    }

    /// A shortcut for [`Self::add_keys`], for the usual writes, which need not encode a head. Returns
    /// false for any other write.
    fn add_simple(
        &mut self,
        (region, view): (&Region, &View),
        state: &WriterState,
        keys: &mut KeyChanges<'_>,
        plan: &mut RegionPlan,
    ) -> bool {
        let contents = state.companion.as_ref().and_then(|companion| companion.state.contents);
        let is_latest = contents == Some(Contents::Latest);
        let changes_link =
            contents.is_some() && plan.replaces || is_latest && !plan.indexes.is_empty();
        if keys.is_cleaned || !view.exists() || changes_link {
            return false;
        }
        if keys.records.is_empty() {
            return true;
        }
        if is_latest && self.overflow == Overflow::Companion {
            keep_latest(&mut keys.records);
            if records_of(&view.head).all(|old| find(&keys.records, old.key).is_none()) {
                let changes = Changes {
                    map: view.map.as_deref(),
                    appended: &keys.records,
                    ..Changes::default()
                };
                plan.companion = state.companion.as_ref().map(|it| it.plan(region.id, &changes));
                return true;
            }
        }
        self.overwrite(view, &keys.records, plan)
    }

    /// Replaces values of a short head with others of the same lengths, if `changes` are only such.
    fn overwrite(&mut self, view: &View, changes: &[Record<'_>], plan: &mut RegionPlan) -> bool {
        if view.head.len() > SHORT_HEAD_LEN_MAX {
            return false;
        }
        let start = self.heads.len();
        self.heads.extend_from_slice_copy(&view.head);
        let head = &mut self.heads[start..];
        let mut has_changed = false;
        for change in changes {
            let Some((range, value)) = change.replaced_in(&view.head).zip(change.value) else {
                return false;
            };
            has_changed |= view.head[range.clone()] != *value;
            head[range].copy_from_slice(value);
        }
        if has_changed {
            plan.ops.save_meta_from_slice(HEAD_SLOT, Class::Ordered, head);
            plan.head = Some(start..self.heads.len());
        }
        true
    }

    /// Encodes the region's new head in `self.head`, and plans any changes of its companion.
    fn add_keys(
        &mut self,
        (region, view): (&Region, &View),
        state: &mut WriterState,
        keys: &mut KeyChanges<'_>,
        plan: &RegionPlan,
    ) -> Result<Option<Box<CompanionPlan>>> {
        let is_cleaned = keys.is_cleaned;
        let is_dropped = |map: &Map| is_cleaned || self.step.is_some() && map.is_empty();
        let map = view.map.as_deref().filter(|map| !is_dropped(map));
        keep_latest(&mut keys.records);
        let mut added: RecordList<'_> = keys.records.iter().copied().collect();
        let mut head = update_head(if is_cleaned { &[] } else { &view.head }, &mut added);
        if map.is_none() {
            head.retain(|record| record.value.is_some());
            added.retain(|record| record.value.is_some());
        }
        let (keeps_old, keeps_added) = self.place([len_of(&head), len_of(&added)], map, plan);
        let mut appended = if keeps_added { RecordList::new() } else { mem::take(&mut added) };
        if !keeps_old {
            appended.append(&mut head);
        }
        if !appended.is_empty() && state.companion.is_none() {
            state.companion = Some(Box::new(self.store.create_companion(region.id, self.space)?));
        }
        let changes = Changes {
            map,
            added_to_head: &added,
            appended: &appended,
            step: self.step,
            replaces: plan.replaces || is_cleaned,
            has_entries: !plan.indexes.is_empty(),
        };
        let planned = state.companion.as_ref().map(|it| it.plan(region.id, &changes));
        let link = state.companion.as_ref().and_then(|it| it.planned_link(planned.as_ref()?));
        let id = if region.id == region.key { None } else { Some(region.id) };
        head.append(&mut added);
        head.sort_unstable_by_key(|record| record.key);
        self.head.clear();
        self.head.reserve(SHORT_HEAD_LEN_MAX);
        Header { id, companion: link }.encode(&mut self.head);
        // All heads grow into the same small reserve, so a batch that frees nothing gets one slot, or
        // a little more than the head has.
        let len_max = match self.space {
            _ if self.overflow == Overflow::HeadWithoutGrowth => view.head.len(),
            Space::Free | Space::FreeNow => {
                (view.head.len() + RECORDS_LEN_MAX).clamp(META_LEN_MAX, HEAD_LEN_MAX)
            }
            Space::Borrowed => HEAD_LEN_MAX,
        };
        if self.head.len() + len_of(&head) > len_max {
            return Err(Error::Full);
        }
        head.iter().for_each(|record| record.encode(&mut self.head));
        Ok(planned)
    }

    /// Returns whether the head keeps its old records, and whether it takes the changes of other keys.
    /// They have these lengths.
    fn place(
        &self,
        [old, added]: [usize; 2],
        map: Option<&Map>,
        plan: &RegionPlan,
    ) -> (bool, bool) {
        let fits = |len| len <= RECORDS_LEN_MAX;
        let displaces = plan.first_appended.is_some() && fits(added);
        match self.overflow {
            Overflow::Head | Overflow::HeadWithoutGrowth => (true, true),
            // A Raft state must not share the fate of a batch of old values.
            _ if map.is_some() && self.step.is_some() => (fits(old), false),
            Overflow::Companion if map.is_some() && plan.indexes.is_empty() => (fits(old), false),
            _ if fits(old + added) => (true, true),
            Overflow::Companion if fits(old) && !displaces => (true, false),
            Overflow::Companion => (false, fits(added)),
            Overflow::CompanionWithHead => (false, false),
        }
    }

    /// Saves `self.head` if it differs from `old`, and then returns its place in `self.heads`.
    fn save_head(&mut self, old: &[u8], ops: &mut Batch) -> Option<Range<usize>> {
        let new = &self.head;
        if new[..] == *old {
            return None;
        }
        replace_head(old, new, ops);
        let start = self.heads.len();
        self.heads.extend_from_slice_copy(new);
        Some(start..self.heads.len())
    }
}

/// Saves all slots of a head, also the unchanged ones. After a lost batch, the parts of different
/// heads could otherwise form a value that was never written.
pub(crate) fn replace_head(old: &[u8], new: &[u8], ops: &mut Batch) {
    let starts = (0..old.len().max(new.len())).step_by(META_LEN_MAX);
    for (slot, start) in (HEAD_SLOT..).zip(starts) {
        let part = start.min(new.len())..(start + META_LEN_MAX).min(new.len());
        ops.save_meta_from_slice(slot, Class::Ordered, &new[part]);
    }
}

impl RegionPlan {
    /// Makes the log end before `first`.
    fn prepare_append(&mut self, region: u64, first: u64) -> Result<()> {
        self.first_appended = Some(self.first_appended.map_or(first, |other| other.min(first)));
        let Range { start, end } = self.indexes;
        if first == end {
            return Ok(());
        }
        self.replaces = true;
        if start == end {
            self.ops.reset(first, None);
            self.indexes = first..first;
        } else if (start..end).contains(&first) {
            self.ops.trim_tail(first);
            self.keep(start..first);
        } else {
            return Err(Error::InvalidArgument(format!(
                "cannot append entry {first} to region {region}: it has the entries {start} to {}; \
                 append at an index from {start} to {end}, or compact all entries first",
                end - 1
            )));
        }
        Ok(())
    }

    fn append(&mut self, payloads: Payloads<'_>, range: Range<usize>) {
        let first_offset = range.start.checked_sub(1).map_or(0, |before| payloads.ends[before]);
        let mut offset = first_offset;
        self.ops.append(payloads.ends[range].iter().map(|&end| {
            let entry = Entry::new(self.indexes.end, 0, payloads.bytes.slice(offset..end));
            self.indexes.end += 1;
            offset = end;
            entry
        }));
        self.entries_len = self.entries_len.map(|len| len + (offset - first_offset) as u64);
    }

    fn compact(&mut self, index: u64) {
        let first = index.min(self.indexes.end);
        if first > self.indexes.start {
            self.ops.trim_prefix(first);
            self.keep(first..self.indexes.end);
        }
    }

    /// Drops entries, which are assumed to have the mean size.
    fn keep(&mut self, kept: Range<u64>) {
        let count = self.indexes.end - self.indexes.start;
        self.entries_len = self.entries_len.map(|len| len / count * (kept.end - kept.start));
        self.indexes = kept;
    }

    /// Adds the operations to `parts`, each with the log that they apply to.
    pub(crate) fn add_parts<'a>(
        &'a self,
        state: &'a mut WriterState,
        parts: &mut ShortList<(&'a mut Log, &'a Batch)>,
    ) {
        parts.push((state.log.as_mut().expect("a planned region has a group"), &self.ops));
        if let Some(plan) = &self.companion {
            let companion = state.companion.as_mut().expect("a planned companion exists");
            parts.push((&mut companion.log, &plan.ops));
        }
    }

    /// Shows a plan in the view, once the log has written the batch of `planner` as `ticket`.
    pub(crate) fn apply(
        &mut self,
        region: &Region,
        state: &mut WriterState,
        (planner, ticket): (&Planner<'_>, Ticket),
    ) {
        let mut view = region.view_mut();
        view.indexes = self.indexes.clone();
        view.entries_len = self.entries_len;
        if planner.is_synced {
            let first = self.first_appended.unwrap_or(u64::MAX);
            let earlier = planner.store.syncs.unfinished(view.pending);
            let first_index = earlier.map_or(first, |earlier| earlier.first_index.min(first));
            view.pending = Some(Pending { ticket, first_index });
        }
        if let Some(head) = self.head.take() {
            view.head.resize(head.len(), 0);
            view.head.copy_from_slice(&planner.heads[head]);
            if view.head.capacity() > 2 * RECORDS_LEN_MAX {
                view.head.shrink_to_fit();
            }
        }
        if let Some((companion, plan)) = state.companion.as_mut().zip(self.companion.as_mut()) {
            let old_map = companion.apply(plan, &mut view.map);
            // Readers need not wait until that is freed.
            drop(view);
            drop(old_map);
            planner.store.garbage.record(region.id, companion.state.totals, &mut companion.rank);
        }
    }
}

/// Whether a region is absent after these changes.
pub(crate) fn ends_with_clean(items: &[&Item]) -> bool {
    items.last().is_some_and(|item| matches!(item.change, Change::Command(Command::Clean)))
}

/// Sorts changes by key, and keeps the last of each.
fn keep_latest(changes: &mut RecordList<'_>) {
    if !changes.is_sorted_by(|a, b| a.key < b.key) {
        changes.reverse();
        changes.sort_by_key(|record| record.key);
        changes.dedup_by_key(|record| record.key);
    }
}

fn find<'a>(sorted: &[Record<'a>], key: &[u8]) -> Option<Record<'a>> {
    sorted.binary_search_by(|record| record.key.cmp(key)).ok().map(|at| sorted[at])
}

/// Returns the records of `head` without those that the sorted `changes` replace. It takes the short
/// replacements out of `changes` instead.
fn update_head<'a>(head: &'a [u8], changes: &mut RecordList<'a>) -> RecordList<'a> {
    let is_short = |record: &Record<'_>| record.encoded_len() <= SHORT_RECORD_LEN_MAX;
    let updated = |old: Record<'a>| {
        find(changes, old.key).map_or(Some(old), |new| Some(new).filter(is_short))
    };
    let head: RecordList<'a> = records_of(head).filter_map(updated).collect();
    changes.retain(|record| find(&head, record.key).is_none());
    head
}

fn len_of(records: &[Record<'_>]) -> usize {
    records.iter().map(Record::encoded_len).sum()
}
