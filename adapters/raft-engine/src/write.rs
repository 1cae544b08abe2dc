//! Writes a batch: locks its regions, plans it, writes it to the log and makes it visible.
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
    fs::prefetch::{PREFETCH_DISTANCE, prefetch_shared},
};

use crate::{
    Error, LogBatch, Result,
    batch::{Change, Item},
    companion::Cleaning,
    perf,
    plan::{HeadUse, Overflow, Payloads, Planner, ends_with_clean},
    region::{Region, WriterState},
    store::Store,
};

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
    if written.is_ok() {
        batch.clear();
    }
    written
}

fn write_items(store: &Store, items: &[Item], payloads: Payloads<'_>) -> Result<Ticket> {
    let started = Instant::now();
    let mut items: Vec<&Item> = items.iter().collect();
    items.sort_by_key(|item| item.region);
    let mut changes = Vec::with_capacity(items.len());
    changes.extend(items.chunk_by(|a, b| a.region == b.region));
    changes.retain(|items| !ends_with_clean(items) || store.find(items[0].region).is_some());
    loop {
        let regions = store.find_or_create(changes.iter().map(|items| items[0].region))?;
        let parts = regions.iter().zip(&changes);
        let mut parts: Vec<_> =
            parts.map(|(region, items)| Part { region, state: region.lock(), items }).collect();
        if parts.iter().any(|part| part.state.is_removed) {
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

/// Writes the parts, in a shorter form if the usual one does not fit the batch or the disk.
fn write_parts(store: &Store, parts: &mut [Part<'_>], payloads: Payloads<'_>) -> Result<Ticket> {
    let mut planner = Planner::new(store, payloads, Overflow::Companion(Cleaning::Proportional));
    let error = match attempt(store, parts, &mut planner) {
        Err(error) if planner.has_overflowed => error,
        written => return written,
    };
    let is_put = |item: &&Item| matches!(item.change, Change::Put { .. });
    let alternatives: &[Overflow] = match &error {
        Error::Full => &[Overflow::Companion(Cleaning::Skipped)],
        _ if !error.is_disk_full() || !payloads.ends.is_empty() => &[],
        _ if parts.iter().flat_map(|part| part.items).all(is_put) => {
            &[Overflow::Head(HeadUse::Small)]
        }
        _ => &[Overflow::Head(HeadUse::ChangesAndFront), Overflow::Head(HeadUse::Changes)],
    };
    for &overflow in alternatives {
        match attempt(store, parts, &mut Planner::new(store, payloads, overflow)) {
            Err(again) if matches!(again, Error::Full) || again.is_disk_full() => {}
            written => return written,
        }
    }
    Err(error)
}

fn attempt(store: &Store, parts: &mut [Part<'_>], planner: &mut Planner<'_>) -> Result<Ticket> {
    let started = Instant::now();
    let mut plans = Vec::with_capacity(parts.len());
    planner.reserve(parts.len());
    for at in 0..parts.len() {
        if let Some(later) = parts.get(at + PREFETCH_DISTANCE) {
            prefetch_shared(later.region);
        }
        let Part { region, state, items } = &mut parts[at];
        plans.push(planner.add(region, state, items)?);
    }
    let planned = Instant::now();
    let ticket = store.writer.write(&planner.batch).map_err(Error::from_log)?;
    let written = Instant::now();
    for (part, plan) in parts.iter_mut().zip(plans) {
        plan.apply(part.region, &mut part.state, &planner.heads);
    }
    perf::record(|totals| {
        totals.log_populating_duration += planned - started;
        totals.log_write_duration += written - planned;
        totals.apply_duration += written.elapsed();
    });
    Ok(ticket)
}

/// Replaces the faulty entries of a region's companion with the values in memory.
///
/// # Errors
/// Those of a write.
pub(crate) fn heal(store: &Store, region: &Arc<Region>) -> Result<()> {
    let payloads = Payloads { bytes: &Bytes::new(), ends: &[], values: &[] };
    let mut has_written = false;
    loop {
        let state = region.lock();
        let faulty = state.companion.as_ref().and_then(|it| it.reader.faulty_entries().pop());
        let Some(faulty) = faulty else { break };
        let overflow = Overflow::Companion(Cleaning::Through(faulty.id.index));
        let part = Part { region, state, items: &[] };
        attempt(store, &mut [part], &mut Planner::new(store, payloads, overflow))?;
        has_written = true;
    }
    if has_written {
        // DURABILITY: until this sync, a power cut would leave only the damaged copy of a value.
        store.syncer.sync().map_err(Error::from_log)?;
        tracing::warn!(
            region = region.id,
            "rewrote damaged key-values from memory; check the disk"
        );
    }
    Ok(())
}
