//! Writes a batch: locks its regions, plans it, writes it to the log and makes it visible.
//!
//! A batch is tried in these forms, until one fits the log's limit and the disk:
//!
//! | Form | Keys that outgrow their head | Space | Batches |
//! |---|---|---|---|
//! | Usual | Go to the companion, which is cleaned | Free | All |
//! | Lean | Go to the companion, which is only trimmed | Borrowed, if the batch frees some | All |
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
    fs::{
        prefetch::{PREFETCH_DISTANCE, prefetch_shared},
        scratch::{Scratch, Spare},
    },
};

use crate::{
    LogBatch, Result,
    batch::{Change, Item},
    companion::Cleaning,
    perf,
    plan::{Form, Overflow, Payloads, Planner, RegionPlan, ends_with_clean},
    region::{Region, WriterState},
    store::{Space, Store},
};

const USUAL: Form =
    Form { overflow: Overflow::Companion(Cleaning::Proportional), space: Space::FreeNow };

/// A thread keeps no more plans for its next batch.
const SPARE_PLANS_MAX: usize = 256;

thread_local! {
    static RUNS: Spare<u64> = Spare::default();
    /// Empty plans. To clear one costs much less than to create it.
    static PLANS: Spare<RegionPlan> = Spare::default();
}

/// A locked region and its changes.
struct Part<'a> {
    region: &'a Arc<Region>,
    state: MutexGuard<'a, WriterState>,
    items: &'a [&'a Item],
}

/// Writes a batch without a sync, and empties it. After an error, the batch is unchanged.
pub(crate) fn write(store: &Store, batch: &mut LogBatch) -> Result<Ticket> {
    // The entries share the batch's buffer, which returns to the batch unless the log keeps it.
    let bytes = Bytes::from(mem::take(&mut batch.payloads));
    let payloads = Payloads { bytes: &bytes, ends: &batch.ends, values: &batch.values };
    let written = write_items(store, &batch.items, payloads);
    if written.is_err() || bytes.is_unique() {
        batch.payloads = bytes.into();
    }
    match &written {
        Ok(_) => batch.clear(),
        Err(error) if error.is_disk_full() => store.record_full_disk(),
        Err(_) => {}
    }
    written
}

fn write_items(store: &Store, items: &[Item], payloads: Payloads<'_>) -> Result<Ticket> {
    let started = Instant::now();
    let (items, region_count_max) = sort_by_region(items);
    let mut changes = Vec::with_capacity(region_count_max);
    changes.extend(items.chunk_by(|a, b| a.region == b.region));
    changes.retain(|items| !ends_with_clean(items) || store.find(items[0].region).is_some());
    let space = || space_for(items.iter().copied());
    loop {
        let regions = store.find_or_create(changes.iter().map(|items| items[0].region), space)?;
        let parts = regions.iter().zip(&changes);
        let mut parts: Vec<_> =
            parts.map(|(region, items)| Part { region, state: region.lock(), items }).collect();
        if parts.iter().any(|part| part.state.log.is_none()) {
            continue;
        }
        perf::record(|totals| totals.write_wait_duration += started.elapsed());
        let written = write_parts(store, &mut parts, payloads);
        // A failed write may have created groups.
        let may_be_unused = |part: &&Part<'_>| {
            written.is_err()
                || ends_with_clean(part.items)
                || part.state.companion.as_ref().is_some_and(|companion| companion.is_empty())
        };
        let is_unused = |part: &&Part<'_>| part.region.has_unused_group(&part.state);
        store.count_unused(parts.iter().filter(may_be_unused).filter(is_unused).count());
        return written;
    }
}

/// Sorts the items, but keeps those of a region in order. Also returns the number of their runs.
fn sort_by_region(items: &[Item]) -> (Vec<&Item>, usize) {
    // A region and a position in one word compare without a branch.
    let position_bits = usize::BITS - items.len().leading_zeros();
    let mut runs = Scratch::new(&RUNS, items.len());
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
    let mut sorted = Vec::with_capacity(items.len());
    for rest in runs.iter().map(|run| rest_of(*run)) {
        sorted.extend(rest.iter().take_while(|item| item.region == rest[0].region));
    }
    (sorted, runs.len())
}

/// Writes the parts, in another form if the usual one does not fit the batch or the disk.
fn write_parts(store: &Store, parts: &mut [Part<'_>], payloads: Payloads<'_>) -> Result<Ticket> {
    let error = match attempt(store, parts, &mut Planner::new(store, payloads, USUAL)) {
        Err(error) if error.is_too_large() => error,
        written => return written,
    };
    let items = parts.iter().flat_map(|part| part.items).copied();
    let space = space_for(items.clone());
    let mut forms = vec![Form { overflow: Overflow::Companion(Cleaning::TrimOnly), space }];
    if error.is_disk_full() {
        store.record_full_disk();
        if !items.clone().any(is_append) {
            let has_put = items.clone().any(is_put);
            let overflow = if has_put { Overflow::Head } else { Overflow::HeadWithoutGrowth };
            forms.push(Form { overflow, space });
        }
    }
    for form in forms {
        match attempt(store, parts, &mut Planner::new(store, payloads, form)) {
            Err(again) if again.is_too_large() => {}
            written => return written,
        }
    }
    Err(error)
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

fn attempt(store: &Store, parts: &mut [Part<'_>], planner: &mut Planner<'_>) -> Result<Ticket> {
    let started = Instant::now();
    let mut plans = PLANS.try_with(Spare::take).unwrap_or_default();
    plans.resize_with(parts.len().max(plans.len()), RegionPlan::default);
    for (at, plan) in plans[..parts.len()].iter_mut().enumerate() {
        if let Some(later) = parts.get(at + PREFETCH_DISTANCE) {
            prefetch_shared(later.region);
        }
        let Part { region, state, items } = &mut parts[at];
        planner.add(region, state, items, plan)?;
    }
    let mut batch = Vec::with_capacity(parts.len());
    for (part, plan) in parts.iter_mut().zip(&plans) {
        plan.add_parts(&mut part.state, &mut batch);
    }
    let planned = Instant::now();
    let ticket = store.write(batch, planner.space)?;
    let written = Instant::now();
    for (part, plan) in parts.iter_mut().zip(&mut plans) {
        plan.apply(part.region, &mut part.state, &planner.heads);
        if let Some(companion) = &mut part.state.companion {
            store.garbage.record_change(part.region.id, companion);
        }
    }
    if plans.len() <= SPARE_PLANS_MAX {
        let _ = PLANS.try_with(|spare| spare.set(plans));
    }
    perf::record(|totals| {
        totals.log_populating_duration += planned - started;
        totals.log_write_duration += written - planned;
        totals.apply_duration += written.elapsed();
    });
    Ok(ticket)
}

/// Writes one step of cleaning a region's companion towards the entry `last`.
///
/// # Errors
/// Those of a write.
pub(crate) fn clean_step<'a>(
    store: &Store,
    region: &'a Arc<Region>,
    state: MutexGuard<'a, WriterState>,
    last: u64,
) -> Result<()> {
    let payloads = Payloads { bytes: &Bytes::new(), ends: &[], values: &[] };
    let form =
        Form { overflow: Overflow::Companion(Cleaning::Through(last)), space: Space::Borrowed };
    let part = Part { region, state, items: &[] };
    attempt(store, &mut [part], &mut Planner::new(store, payloads, form)).map(drop)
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
            let mut expected: Vec<_> = items.iter().collect();
            expected.sort_by_key(|item| item.region);
            assert_eq!(sort_by_region(&items).0, expected, "{shift} {count}");
        }
    }
}
