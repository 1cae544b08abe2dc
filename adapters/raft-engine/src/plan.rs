//! Translates the changes of one region into operations on its group and its companion.
//!
//! Changes of keys collect in the region's head, which every such write replaces. When they outgrow
//! it, they all move to the companion. A few small keys that change with every write therefore
//! never become entries, even beside a large map.
//!
//! A full disk refuses entries but accepts slots. The changes can then stay in a longer head, until
//! a later change finds room. `write` chooses between that and borrowing space for the entries.
//!
//! INVARIANT: a companion that has entries has a put that the head does not override. Otherwise the
//! write drops all of them.

use std::{ops::Range, time::Instant};

use bytes::Bytes;
use hardlog::{Batch, Class, Entry, Log, Ticket, types::META_LEN_MAX};
use hardlog_adapter_core::key_values::{HEAD_LEN_MAX, HEAD_SLOT, Header, Record};
use smallvec::SmallVec;

use crate::{
    Command, Error, Result,
    batch::{Change, Item},
    companion::{Cleaning, CompanionPlan, Map, Stored, overridden},
    pending::Pending,
    region::{Region, View, WriterState, records_of},
    store::{ShortList, Space, Store},
};

/// The usual limit for the records of a head. Every segment starts with a copy of all heads, and a
/// companion would add about as much to that.
const RECORDS_LEN_MAX: usize = 256;
/// A change that replaces a longer record goes to the companion at once, which frees that record.
const HIDDEN_LEN_MAX: usize = 4096;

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
    Companion(Cleaning),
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
    /// The place of the new head in `Planner::heads`, if it changes.
    head: Option<Range<usize>>,
    companion: Option<Box<CompanionWrite>>,
}

/// The same for a companion.
struct CompanionWrite {
    ops: Batch,
    plan: CompanionPlan,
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
        if !keys.is_cleaned && keys.records.is_empty() && view.exists() && !self.is_cleaning_step()
        {
            return Ok(());
        }
        if !keys.is_cleaned
            && state.companion.is_none()
            && self.overwrite(&view, &keys.records, plan)
        {
            return Ok(());
        }
        self.head.clear();
        plan.companion = self.add_keys(region, &view, state, &keys)?;
        if ends_with_clean(items) {
            self.head.clear();
        }
        plan.head = self.save_head(&view.head, &mut plan.ops);
        Ok(())
    }

    /// A shortcut for [`Self::add_keys`], for a region without a companion. Most writes replace
    /// values of a short head with others of the same lengths. Returns false for any other write.
    fn overwrite(&mut self, view: &View, changes: &[Record<'_>], plan: &mut RegionPlan) -> bool {
        if !view.exists() || view.head.len() > RECORDS_LEN_MAX {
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

    fn is_cleaning_step(&self) -> bool {
        matches!(self.overflow, Overflow::Companion(Cleaning::Through(_)))
    }

    /// Encodes the region's new head in `self.head`, and adds any changes of its companion.
    fn add_keys(
        &mut self,
        region: &Region,
        view: &View,
        state: &mut WriterState,
        keys: &KeyChanges<'_>,
    ) -> Result<Option<Box<CompanionWrite>>> {
        let mut records = RecordList::new();
        collect_latest(&keys.records, if keys.is_cleaned { &[] } else { &view.head }, &mut records);
        // The puts of the companion, unless the write drops all of them.
        let has_others = |map: &Map| {
            records.len() < map.size() || overridden(map, &records).count() < map.size()
        };
        let map = view.map.as_ref().filter(|map| !keys.is_cleaned && has_others(map));
        let has_skipped = state.companion.as_ref().is_some_and(|it| it.has_skipped_entries());
        let is_stored = |key: &[u8]| map.is_some_and(|map| has_skipped || map.contains_key(key));
        records.retain(|record| record.value.is_some() || is_stored(record.key));
        let is_long = |put: &Stored| put.encoded.len() > HIDDEN_LEN_MAX;
        let overflows = records.iter().map(Record::encoded_len).sum::<usize>() > RECORDS_LEN_MAX
            || map.is_some_and(|map| overridden(map, &records).any(is_long))
            || self.is_cleaning_step();
        // If the records move to the companion, how that is cleaned.
        let moves = match self.overflow {
            Overflow::Companion(cleaning) if overflows => Some(cleaning),
            _ => None,
        };
        if moves.is_some() && state.companion.is_none() {
            state.companion = Some(Box::new(self.store.create_companion(region.id, self.space)?));
        }
        let mut plan = None;
        let mut link = None;
        match (&state.companion, map) {
            (Some(companion), Some(map)) if moves.is_none() => {
                link = Some(companion.link(map, &records));
            }
            (Some(companion), _) if moves.is_some() || !companion.is_empty() => {
                let mut planned = companion.plan(map);
                if let Some(cleaning) = moves {
                    companion.plan_records(&mut planned, &records, cleaning);
                    records.clear();
                }
                link = companion.planned_link(&planned);
                let mut ops = Batch::new();
                companion.encode(&planned, region.id, &mut ops);
                plan = Some(Box::new(CompanionWrite { ops, plan: planned }));
            }
            _ => {}
        }
        let id = if region.id == region.key { None } else { Some(region.id) };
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
        if self.head.len() + records.iter().map(Record::encoded_len).sum::<usize>() > len_max {
            return Err(Error::Full);
        }
        records.iter().for_each(|record| record.encode(&mut self.head));
        Ok(plan)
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
        if let Some(write) = &self.companion {
            let companion = state.companion.as_mut().expect("a planned companion exists");
            parts.push((&mut companion.log, &write.ops));
        }
    }

    /// Shows a plan in the view, once the log has written the batch of `planner` as `ticket`.
    pub(crate) fn apply(
        &mut self,
        region: &Region,
        state: &mut WriterState,
        (planner, ticket): (&Planner<'_>, Ticket),
    ) {
        let companion = state.companion.as_mut().zip(self.companion.take());
        let update = companion.map(|(companion, write)| companion.apply(write.plan));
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
        let old_map = update.and_then(|update| update.apply(&mut view.map));
        // Readers need not wait until that is freed.
        drop(view);
        drop(old_map);
    }
}

/// Whether a region is absent after these changes.
pub(crate) fn ends_with_clean(items: &[&Item]) -> bool {
    items.last().is_some_and(|item| matches!(item.change, Change::Command(Command::Clean)))
}

/// Collects the last record of each key, sorted by key. `changes` follow the records of `head`.
fn collect_latest<'a>(changes: &[Record<'a>], head: &'a [u8], latest: &mut RecordList<'a>) {
    latest.extend(changes.iter().rev().copied());
    latest.extend(records_of(head));
    latest.sort_by_key(|record| record.key);
    latest.dedup_by_key(|record| record.key);
}
