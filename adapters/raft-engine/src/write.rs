//! Writes a batch: locks its regions, plans it, writes it to the log and makes it visible.
//!
//! A batch is tried in these forms, until one fits the log's limit and the disk:
//!
//! | Form | Keys that do not stay in their head | Space | Batches |
//! |---|---|---|---|
//! | Usual | Go to the companion | Free | All |
//! | Lean | Go there with all of the head | Borrowed, if the batch frees some | All |
//! | Long head | Stay in it | The reserve for slots | Those without entries. Only one with a put may lengthen a head |
//!
//! INVARIANT (lock order): regions in ascending order of their ids, then the store's `keys`, then
//! its table. No region is locked while a write waits for its sync.

use std::{
    mem,
    sync::{Arc, MutexGuard},
    time::Instant,
};

use bytes::Bytes;
use hardlog::{
    Ticket,
    internal::{PREFETCH_DISTANCE, prefetch_shared},
};
use smallvec::SmallVec;

use crate::{
    Command, Error, LogBatch, Result,
    batch::{Change, Item},
    companion::CleaningStep,
    perf,
    plan::{Form, Overflow, Payloads, Planner, RegionPlan, ends_with_clean},
    region::{Region, WriterState},
    store::{ShortList, Space, Store},
};

const USUAL: Form = Form { overflow: Overflow::Companion, space: Space::FreeNow, is_synced: false };

/// A locked region and its changes.
struct Part<'a> {
    region: &'a Arc<Region>,
    state: MutexGuard<'a, WriterState>,
    items: &'a [&'a Item],
}

/// Why a batch was not written.
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// Whether the log itself waits for reclamation before it refuses this batch. It does so for
    /// entries, but not for slots or new groups.
    pub(crate) awaits_reclamation: bool,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { error, awaits_reclamation: false }
    }
}

pub(crate) type Written = std::result::Result<Ticket, Failure>;

/// Writes a batch without a sync, and empties it. After an error, the batch is unchanged. If it
/// `is_synced`, readers wait for it, and the caller must pass its ticket to `Syncs::sync`.
pub(crate) fn write(store: &Store, batch: &mut LogBatch, is_synced: bool) -> Written {
    // The entries share the batch's buffer, which returns to the batch unless the log keeps it.
    let bytes = Bytes::from(mem::take(&mut batch.payloads));
    let payloads = Payloads { bytes: &bytes, ends: &batch.ends, values: &batch.values };
    let written = write_items(store, &batch.items, payloads, is_synced);
    if written.is_err() || bytes.is_unique() {
        batch.payloads = bytes.into();
    }
    match &written {
        Ok(_) => {
            store.empty.record_write(&batch.items);
            batch.clear();
        }
        Err(failure) if failure.error.is_disk_full() => store.record_full_disk(),
        Err(_) => {}
    }
    written
}

fn write_items(store: &Store, items: &[Item], payloads: Payloads<'_>, is_synced: bool) -> Written {
    let started = Instant::now();
    let (items, region_count_max) = sort_by_region(items);
    let mut changes = ShortList::with_capacity(region_count_max);
    changes.extend(items.chunk_by(|a, b| a.region == b.region));
    changes.retain(|items| !ends_with_clean(items) || store.find(items[0].region).is_some());
    let space = || space_for(items.iter().copied());
    loop {
        let regions = store.find_or_create(changes.iter().map(|items| items[0].region), space)?;
        let parts = regions.iter().zip(&changes);
        let mut parts: ShortList<_> =
            parts.map(|(region, items)| Part { region, state: region.lock(), items }).collect();
        if parts.iter().any(|part| part.state.log.is_none()) {
            continue;
        }
        let mut planner = Planner::new(store, payloads, Form { is_synced, ..USUAL });
        perf::record(|totals| totals.write_wait_duration += planner.started - started);
        return write_parts(store, &mut parts, &mut planner);
    }
}

/// Writes parts in the first form that fits. `planner` has the usual one.
fn write_parts(store: &Store, parts: &mut [Part<'_>], planner: &mut Planner<'_>) -> Written {
    let written = match attempt(store, parts, planner) {
        Err(failure) if failure.error.is_too_large() => {
            write_other_form(store, parts, planner, failure)
        }
        written => written,
    };
    // A failed write may have created groups.
    let may_be_unused = |part: &&Part<'_>| {
        written.is_err()
            || ends_with_clean(part.items)
            || part.state.companion.as_ref().is_some_and(|companion| companion.is_unused())
    };
    let is_unused = |part: &&Part<'_>| part.region.has_unused_group(&part.state);
    store.count_unused(parts.iter().filter(may_be_unused).filter(is_unused).count());
    written
}

/// Sorts the items, but keeps those of a region in order. Also returns the number of their runs.
fn sort_by_region(items: &[Item]) -> (ShortList<&Item>, usize) {
    if items.is_sorted_by_key(|item| item.region) {
        return (items.iter().collect(), items.chunk_by(|a, b| a.region == b.region).count());
    }
    // A region and a position in one word compare without a branch.
    let position_bits = usize::BITS - items.len().leading_zeros();
    let mut runs = ShortList::with_capacity(items.len());
    let mut start = 0;
    let mut all_regions = 0;
    for run in items.chunk_by(|a, b| a.region == b.region) {
        runs.push(run[0].region << position_bits | start);
        all_regions |= run[0].region;
        start += run.len() as u64;
    }
    let rest_of = |run: u64| {
        let position = usize::try_from(run & ((1 << position_bits) - 1));
        &items[position.expect("it is below the number of items")..]
    };
    if all_regions.leading_zeros() >= position_bits {
        runs.sort_unstable();
    } else {
        // The words lack the highest bits of some regions.
        runs.sort_by_key(|run| rest_of(*run)[0].region);
    }
    let mut sorted = ShortList::with_capacity(items.len());
    for rest in runs.iter().map(|run| rest_of(*run)) {
        sorted.extend(rest.iter().take_while(|item| item.region == rest[0].region));
    }
    (sorted, runs.len())
}

/// Writes parts whose usual form has not fitted the batch or the disk.
#[cold]
fn write_other_form(
    store: &Store,
    parts: &mut [Part<'_>],
    usual: &Planner<'_>,
    mut failure: Failure,
) -> Written {
    let Planner { payloads, is_synced, .. } = *usual;
    let items = parts.iter().flat_map(|part| part.items).copied();
    let space = space_for(items.clone());
    let mut forms = vec![Form { overflow: Overflow::CompanionWithHead, space, is_synced }];
    if failure.error.is_disk_full() {
        store.record_full_disk();
        if !items.clone().any(is_append) {
            let has_put = items.clone().any(is_put);
            let overflow = if has_put { Overflow::Head } else { Overflow::HeadWithoutGrowth };
            forms.push(Form { overflow, space, is_synced });
        }
    }
    for form in forms {
        match attempt(store, parts, &mut Planner::new(store, payloads, form)) {
            Err(again) if again.error.is_too_large() => {
                failure.awaits_reclamation = again.awaits_reclamation;
            }
            written => return written,
        }
    }
    Err(failure)
}

/// A batch may borrow space if it compacts, cleans or deletes, and has no entries.
fn space_for<'a>(mut items: impl Iterator<Item = &'a Item> + Clone) -> Space {
    if items.clone().any(is_append) || items.all(is_put) { Space::Free } else { Space::Borrowed }
}

const fn is_put(item: &Item) -> bool {
    matches!(item.change, Change::Put { .. })
}

const fn is_append(item: &Item) -> bool {
    matches!(item.change, Change::Entries { .. })
}

fn attempt(store: &Store, parts: &mut [Part<'_>], planner: &mut Planner<'_>) -> Written {
    // Keeping the plans for the next batch would save only 2% of a write's instructions.
    let mut plans = SmallVec::<_, 1>::with_capacity(parts.len());
    plans.resize_with(parts.len(), RegionPlan::default);
    for (at, plan) in plans.iter_mut().enumerate() {
        if let Some(later) = parts.get(at + PREFETCH_DISTANCE) {
            prefetch_shared(later.region);
        }
        let Part { region, state, items } = &mut parts[at];
        planner.add(region, state, items, plan)?;
    }
    let mut batch = ShortList::with_capacity(parts.len());
    for (part, plan) in parts.iter_mut().zip(&plans) {
        if let Some(first) = plan.first_appended.filter(|_| planner.is_synced) {
            part.region.announce_append(first);
        }
        plan.add_parts(&mut part.state, &mut batch);
    }
    let planned = Instant::now();
    let ticket = store.write(batch, planner.space).map_err(|error| {
        parts.iter().for_each(|part| part.region.announce_append(u64::MAX));
        let has_entries = parts.iter().flat_map(|part| part.items).copied().any(is_append);
        Failure { error, awaits_reclamation: has_entries && planner.space == Space::Free }
    })?;
    let written = Instant::now();
    for (part, plan) in parts.iter_mut().zip(&mut plans) {
        plan.apply(part.region, &mut part.state, (planner, ticket));
        if planner.is_synced {
            part.region.announce_append(u64::MAX);
        }
    }
    perf::record(|totals| {
        totals.log_populating_duration += planned - planner.started;
        totals.log_write_duration += written - planned;
        totals.apply_duration += written.elapsed();
    });
    Ok(ticket)
}

/// Writes one step of cleaning a region's companion.
///
/// # Errors
/// Those of a write.
pub(crate) fn clean_step<'a>(
    store: &Store,
    region: &'a Arc<Region>,
    state: MutexGuard<'a, WriterState>,
    step: &CleaningStep,
) -> Result<()> {
    let payloads = Payloads { bytes: &Bytes::new(), ends: &[], values: &[] };
    let mut planner = Planner::new(store, payloads, Form { space: Space::Borrowed, ..USUAL });
    planner.step = Some(step);
    let mut parts = [Part { region, state, items: &[] }];
    let written = attempt(store, &mut parts, &mut planner);
    store.count_unused(region.has_unused_group(&parts[0].state).into());
    written.map(drop).map_err(|failure| failure.error)
}

/// Cleans those of `regions` that are still empty, and records them as evicted. Their ids ascend.
///
/// # Errors
/// Those of a write.
pub(crate) fn evict(store: &Store, regions: &[Arc<Region>]) -> Result<()> {
    // A part applies its items to its own region, so all can share one.
    let items = &[&Item { region: 0, change: Change::Command(Command::Clean) }];
    let locked = regions.iter().map(|region| Part { region, state: region.lock(), items });
    let mut parts: Vec<_> = locked.filter(|part| part.region.view().is_empty()).collect();
    store.empty.evicted().extend(parts.iter().map(|part| part.region.id));
    let payloads = Payloads { bytes: &Bytes::new(), ends: &[], values: &[] };
    let written = write_parts(store, &mut parts, &mut Planner::new(store, payloads, USUAL));
    written.map(drop).map_err(|failure| failure.error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_sorted_stably_for_ids_of_every_width() {
        for (shift, count) in (0..62).flat_map(|shift| [0, 1, 7, 8, 40].map(|it| (shift, it))) {
            let item = |at: usize| Item {
                region: [5, 2, 2, 7, 0][at % 5] << shift,
                change: Change::Delete { key: at..at },
            };
            let items: Vec<_> = (0..count).map(item).collect();
            let mut expected: ShortList<_> = items.iter().collect();
            expected.sort_by_key(|item| item.region);
            assert_eq!(sort_by_region(&items).0, expected, "{shift} {count}");
        }
    }
}
