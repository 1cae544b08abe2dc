//! Translates the changes of a region into operations on its group and its companion.
//!
//! A few short changes of keys stay in the region's head, which every such write replaces, so the
//! Raft state that accompanies each append never becomes an entry. The other changes go to the
//! companion, as [`Overflow`] describes.
//!
//! INVARIANT: while a region has entries, each batch that writes to its companion also saves the
//! companion's range in the head. A head from before a lost batch thus names the values of its time.

use std::{ops::Range, sync::atomic::Ordering::Relaxed};

use bytes::Bytes;
use hardlog::{
    Batch, Class, Entry, Index,
    internal::{PartList, Space},
    types::META_LEN_MAX,
};
use hardlog_adapter_core::key_values::{Contents, HEAD_LEN_MAX, HEAD_SLOT, Header, Record};
use smallvec::SmallVec;

use crate::{
    Command, Error, LogBatch, Result,
    batch::{Change, Item},
    companion::{CleaningStep, Companion, Context, Update},
    pending::NO_INDEX,
    region::{Region, head_of},
    store::{ShortList, Store},
};

/// The usual limit for the records of a head. Every segment starts with a copy of all heads, and a
/// companion would add about as much to that.
const RECORDS_LEN_MAX: usize = 256;
/// A change of a key in the head counts as part of that if its record is no longer than this.
const SHORT_RECORD_LEN_MAX: usize = 64;

/// The same limit for a whole head, with the longest header.
const SHORT_HEAD_LEN_MAX: usize = RECORDS_LEN_MAX + 64;
/// Heads may exceed that by this much in all, before a region that stores many values gets no longer
/// one. Each new segment repeats the heads, so they take the space that deletions need to borrow.
const EXCESS_LEN_MAX: usize = 16 << 10;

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
    /// A full disk refuses entries but accepts slots. A later change shortens the head again.
    Head,
}

/// What to write, and in which form.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) store: &'a Store,
    pub(crate) batch: &'a LogBatch,
    /// The encoded entries, which the batch has lent.
    pub(crate) payloads: &'a Bytes,
    /// Set if the batch only cleans a companion.
    pub(crate) step: Option<&'a CleaningStep>,
    pub(crate) overflow: Overflow,
    pub(crate) space: Space,
    /// Whether the writer will wait for the batch's sync.
    pub(crate) is_synced: bool,
}

/// One batch of the log.
#[derive(Default)]
pub(crate) struct Encoded<'a> {
    pub(crate) companions: PartList,
    pub(crate) regions: PartList,
    /// What to apply to the companions of the regions `updated` once it is written.
    pub(crate) updates: Vec<Update>,
    pub(crate) updated: ShortList<&'a Region>,
    /// The change of [`Store::excess_len`].
    pub(crate) excess_change: isize,
    /// The buffer for a head.
    head: Vec<u8>,
}

/// The records of a region, each with whether it has its place in the head already.
type RecordList<'a> = SmallVec<(Record<'a>, bool), 8>;

impl<'a> Encoded<'a> {
    /// Adds the changes of a locked region. Returns the lowest index that they write. Without changes,
    /// it only places the region's records again.
    ///
    /// # Errors
    /// `InvalidArgument` if entries do not fit the region's log. `Full` if the keys do not fit the
    /// head, and may not leave it. Those of creating a companion.
    pub(crate) fn add(
        &mut self,
        request: &Request<'_>,
        region: &'a Region,
        items: &[&Item],
    ) -> Result<Index> {
        let state = region.group.state();
        let head = SmallVec::<u8, 64>::from(&head_of(&state)[..]);
        let mut indexes = state.indexes();
        // It would keep old segments open while the creation of a companion waits for space.
        drop(state);
        let mut first_appended = NO_INDEX;
        let mut context = Context { step: request.step, ..Context::default() };
        let mut records = RecordList::new();
        let LogBatch { ends, values, .. } = request.batch;
        let ops = &mut self.regions.ops;
        for item in items {
            match &item.change {
                Change::Entries { first, ends: range } => {
                    first_appended = first_appended.min(*first);
                    context.replaces |= continue_at(*first, region.id, &mut indexes, ops)?;
                    let mut start = range.start.checked_sub(1).map_or(0, |before| ends[before]);
                    ops.append(ends[range.clone()].iter().zip(*first..).map(|(&end, index)| {
                        let payload = std::mem::replace(&mut start, end)..end;
                        Entry::new(index, 0, request.payloads.slice(payload))
                    }));
                    indexes.end += range.len() as u64;
                }
                Change::Key { key, value } => {
                    let value = value.clone().map(|range| &values[range]);
                    records.push((Record { key: &values[key.clone()], value }, false));
                }
                Change::Command(Command::Compact { index }) => compact(*index, &mut indexes, ops),
                Change::Command(Command::Clean) => {
                    compact(Index::MAX, &mut indexes, ops);
                    (context.drops_all, context.replaces) = (true, true);
                    records.clear();
                }
            }
        }
        context.has_entries = !indexes.is_empty();
        if let Some(step) = request.step {
            records.extend(step.puts.iter().map(|put| (put.record(), false)));
        }
        let link = Header::split(&head).map(|(header, _)| header.companion);
        let changes_link = link.flatten().is_some_and(|link| {
            context.replaces || link.contents == Contents::Latest && context.has_entries
        });
        let is_usual = link.is_some() && !context.drops_all && !items.is_empty();
        if !is_usual || changes_link || !records.is_empty() {
            let facts = (context, first_appended != NO_INDEX, changes_link);
            self.add_keys(request, (region, &head), &mut records, facts)?;
            let new = if ends_with_clean(items) { &[][..] } else { &self.head };
            replace_head(&head, new, &mut self.regions.ops);
            self.excess_change += excess_len(new).cast_signed() - excess_len(&head).cast_signed();
        }
        self.regions.end_part(&region.group);
        Ok(first_appended)
    }

    /// Encodes a region's new head in `self.head`, and adds any changes of its companion.
    fn add_keys<'r>(
        &mut self,
        request: &Request<'_>,
        (region, old_head): (&'a Region, &'r [u8]),
        records: &mut RecordList<'r>,
        (mut context, appends, changes_link): (Context<'_>, bool, bool),
    ) -> Result<()> {
        let (mut header, old) = Header::split(old_head).unwrap_or_default();
        merge(records, old.filter(|_| !context.drops_all));
        context.drops_all |= header.companion.is_none()
            || request.step.is_some()
                && region.with_companion(|it| it.map.is_empty()) == Some(true);
        if context.drops_all {
            records.retain(|(record, _)| record.value.is_some());
        }
        let mut lens = [0; 2];
        records.iter().for_each(|(it, is_old)| lens[usize::from(*is_old)] += it.encoded_len());
        let keeps = place(request.overflow, lens, context, appends);
        let records = &records[..];
        let select = move |stays| {
            records.iter().filter(move |(_, is_old)| keeps[usize::from(*is_old)] == stays)
        };
        let has_appended = select(false).next().is_some();
        if has_appended && region.with_companion(|_| ()).is_none() {
            request.store.create_companion(region, request.space)?;
        }
        let hidden = select(true).filter(|(_, is_old)| !is_old).map(|(record, _)| record.key);
        let is_hiding = hidden.clone().next().is_some();
        let is_linked = header.companion.is_some();
        if has_appended || is_linked && (changes_link || is_hiding || request.step.is_some()) {
            let appended = select(false).map(|(record, _)| *record);
            let companion = region.companion();
            let companion = companion.as_deref().and_then(Option::as_ref).expect("it is linked");
            let out = (&mut self.companions.ops, &mut self.updates);
            header.companion = companion.encode((region.id, context), hidden, appended, out);
            self.companions.end_part(&companion.group);
            self.updated.push(region);
        }
        header.id = Some(region.id).filter(|id| *id != region.group.key());
        self.head.clear();
        self.head.reserve(2 * RECORDS_LEN_MAX);
        header.encode(&mut self.head);
        let len =
            self.head.len() + usize::from(keeps[0]) * lens[0] + usize::from(keeps[1]) * lens[1];
        if len > SHORT_HEAD_LEN_MAX.max(old_head.len())
            && len > self.len_max(request, region, old_head.len())
        {
            return Err(Error::Full);
        }
        select(true).for_each(|(record, _)| record.encode(&mut self.head));
        Ok(())
    }

    /// The length to which a head may grow on a full disk.
    fn len_max(&self, request: &Request<'_>, region: &Region, old_len: usize) -> usize {
        if request.space == Space::Borrowed {
            return HEAD_LEN_MAX;
        }
        // All heads grow into the same small reserve, so one gets a slot, or a little more than it has.
        let own = (old_len + RECORDS_LEN_MAX).clamp(META_LEN_MAX, HEAD_LEN_MAX);
        if region.with_companion(Companion::has_many_values) != Some(true) {
            return own;
        }
        let used = request.store.excess_len.load(Relaxed).saturating_add_signed(self.excess_change);
        // A first vote must still fit after larger values, and a later one may need longer numbers.
        let for_votes = (2 * EXCESS_LEN_MAX).saturating_sub(used).clamp(8, SHORT_RECORD_LEN_MAX);
        own.min(
            old_len.max(SHORT_HEAD_LEN_MAX) + EXCESS_LEN_MAX.saturating_sub(used).max(for_votes),
        )
    }
}

/// The bytes by which a head is longer than usual.
pub(crate) const fn excess_len(head: &[u8]) -> usize {
    head.len().saturating_sub(SHORT_HEAD_LEN_MAX)
}

/// Adds the `old` records of a head to the changes of a batch, and keeps the latest record of each
/// key, in order. A short one takes the place of an old one.
fn merge<'a>(records: &mut RecordList<'a>, old: impl Iterator<Item = Record<'a>>) {
    records.reverse();
    old.for_each(|record| records.push((record, true)));
    records.sort_by_key(|(record, _)| record.key);
    records.dedup_by(|(earlier, was_old), (latest, is_old)| {
        let is_same = earlier.key == latest.key;
        *is_old |= is_same && *was_old && latest.encoded_len() <= SHORT_RECORD_LEN_MAX;
        is_same
    });
}

/// Returns whether a head takes the new records, and whether it keeps the old ones. They have these
/// lengths.
fn place(
    overflow: Overflow,
    [new, old]: [usize; 2],
    context: Context<'_>,
    appends: bool,
) -> [bool; 2] {
    let fits = |len| len <= RECORDS_LEN_MAX;
    match overflow {
        Overflow::Head => [true, true],
        // A Raft state must not share the fate of a batch of old values.
        _ if !context.drops_all && context.step.is_some() => [false, fits(old)],
        Overflow::Companion if !context.drops_all && !context.has_entries => [false, fits(old)],
        _ if fits(old + new) => [true, true],
        Overflow::Companion if fits(old) && !(appends && fits(new)) => [false, true],
        Overflow::Companion => [fits(new), false],
        Overflow::CompanionWithHead => [false, false],
    }
}

/// Saves all slots of a head that has changed, also the unchanged ones. After a lost batch, the parts
/// of different heads could otherwise form a value that was never written.
pub(crate) fn replace_head(old: &[u8], new: &[u8], ops: &mut Batch) {
    let len = if old == new { 0 } else { old.len().max(new.len()) };
    for (slot, start) in (HEAD_SLOT..).zip((0..len).step_by(META_LEN_MAX)) {
        let part = start.min(new.len())..(start + META_LEN_MAX).min(new.len());
        ops.save_meta_from_slice(slot, Class::Ordered, &new[part]);
    }
}

/// Makes a log with these `indexes` end before `first`. Returns whether it did not.
fn continue_at(first: Index, id: u64, indexes: &mut Range<Index>, ops: &mut Batch) -> Result<bool> {
    let Range { start, end } = *indexes;
    if first == end {
        return Ok(false);
    } else if start == end {
        ops.reset(first, None);
        indexes.start = first;
    } else if indexes.contains(&first) {
        ops.trim_tail(first);
    } else {
        return Err(Error::InvalidArgument(format!(
            "cannot append entry {first} to region {id}: it has the entries {start} to {}; append \
             at an index from {start} to {end}, or compact all entries first",
            end - 1
        )));
    }
    indexes.end = first;
    Ok(true)
}

fn compact(index: Index, indexes: &mut Range<Index>, ops: &mut Batch) {
    if index.min(indexes.end) > indexes.start {
        indexes.start = index.min(indexes.end);
        ops.trim_prefix(indexes.start);
    }
}

/// Whether a region is absent after these changes.
pub(crate) fn ends_with_clean(items: &[&Item]) -> bool {
    items.last().is_some_and(|item| matches!(item.change, Change::Command(Command::Clean)))
}
