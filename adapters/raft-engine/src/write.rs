//! Writes a batch: locks its regions, passes it to the log and updates their companions in memory.
//!
//! A batch is tried in these forms, until one fits the log's limit and the disk:
//!
//! | Form | Keys that do not stay in their head | Space | Batches |
//! |---|---|---|---|
//! | Usual | Go to the companion | Free | All |
//! | Lean | Go there with all of the head | Borrowed, if the batch frees some | All |
//! | Long head | Stay in it | The reserve for slots | Those without entries |
//!
//! INVARIANT: no region is locked while a write waits for its sync.

use std::{mem, sync::atomic::Ordering::Relaxed, time::Instant};

use bytes::Bytes;
use hardlog::{
    Ticket,
    internal::{Space, lock_unpoisoned},
};

use crate::{
    Command, Error, LogBatch, Result,
    batch::{Change, Item},
    companion::CleaningStep,
    encode::{Encoded, Overflow, Request, ends_with_clean},
    pending::Announcement,
    perf,
    region::Region,
    store::{ShortList, Store},
};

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

/// A batch that the log has. If it is synced, the writer keeps this until that is done.
pub(crate) type Written<'a> = (Ticket, Option<Announcement<'a>>);
pub(crate) type Attempt<'a> = std::result::Result<Written<'a>, Failure>;

/// Writes a batch without a sync, and empties it. After an error, the batch is unchanged. If it
/// `is_synced`, readers wait for it.
pub(crate) fn write<'a>(store: &'a Store, batch: &mut LogBatch, is_synced: bool) -> Attempt<'a> {
    // The entries share the batch's buffer, which returns to the batch unless the log keeps it.
    let payloads = Bytes::from(mem::take(&mut batch.payloads));
    let written = write_items(store, Request { is_synced, ..usual(store, batch, &payloads) });
    if written.is_err() || payloads.is_unique() {
        batch.payloads = payloads.into();
    }
    match &written {
        Ok(_) => {
            for item in batch.items.iter().filter(|item| ends_with_clean(&[item])) {
                lock_unpoisoned(&store.evicted).remove(&item.region);
            }
            batch.clear();
        }
        Err(failure) => _ = store.needs_space.fetch_or(failure.error.is_disk_full(), Relaxed),
    }
    written
}

const fn usual<'a>(store: &'a Store, batch: &'a LogBatch, payloads: &'a Bytes) -> Request<'a> {
    let (overflow, space) = (Overflow::Companion, Space::FreeNow);
    Request { store, batch, payloads, step: None, overflow, space, is_synced: false }
}

fn write_items<'a>(store: &'a Store, request: Request<'_>) -> Attempt<'a> {
    let started = Instant::now();
    let mut items = ShortList::with_capacity(request.batch.items.len());
    request.batch.items.iter().for_each(|item| items.push(item));
    items.sort_by_key(|item| item.region);
    let (mut ids, mut changes) = (ShortList::new(), ShortList::new());
    ids.reserve(items.len());
    changes.reserve(items.len());
    for items in items.chunk_by(|a, b| a.region == b.region) {
        if !ends_with_clean(items) || store.find(items[0].region).is_some() {
            ids.push(items[0].region);
            changes.push(items);
        }
    }
    let mut regions = ShortList::new();
    loop {
        store.find_or_create(&ids, || space_for(store, &changes), &mut regions)?;
        let mut locks = ShortList::with_capacity(regions.len());
        regions.iter().map_while(|region| region.group.lock()).for_each(|lock| locks.push(lock));
        // A group may have been removed meanwhile.
        if locks.len() == regions.len() {
            return write_parts(store, request, (&regions, &changes), started);
        }
    }
}

/// Locked regions, and the changes of each.
type Parts<'a> = (&'a [Region], &'a [&'a [&'a Item]]);

/// Writes parts in the first form that fits. `request` has the usual one.
fn write_parts<'a>(
    store: &'a Store,
    request: Request<'_>,
    parts: Parts<'_>,
    started: Instant,
) -> Attempt<'a> {
    let mut written = attempt(store, &request, parts, started);
    // A failed attempt may have created groups.
    let has_failed = written.is_err();
    written = written.or_else(|failure| write_other_form(store, request, parts, failure));
    for (region, items) in parts.0.iter().zip(parts.1) {
        if has_failed || !items.iter().all(|item| is_append(item) || is_put(item)) {
            store.review(region);
        }
    }
    written
}

/// Writes parts whose usual form has failed, if that has not fitted the batch or the disk.
#[cold]
fn write_other_form<'a>(
    store: &'a Store,
    usual: Request<'_>,
    parts: Parts<'_>,
    mut failure: Failure,
) -> Attempt<'a> {
    let mut forms =
        Vec::from_iter(failure.error.is_too_large().then_some(Overflow::CompanionWithHead));
    if failure.error.is_disk_full() {
        store.needs_space.store(true, Relaxed);
        if !has(parts.1, is_append) {
            forms.push(Overflow::Head);
        }
    }
    for overflow in forms {
        let request = Request { overflow, space: space_for(store, parts.1), ..usual };
        match attempt(store, &request, parts, Instant::now()) {
            Err(again) if again.error.is_disk_full() => failure = again,
            Err(again) if again.error.is_too_large() => failure.awaits_reclamation = false,
            written => return written,
        }
    }
    Err(failure)
}

/// A batch may borrow space if it drops entries, cleans or deletes, and has no entries.
fn space_for(store: &Store, changes: &[&[&Item]]) -> Space {
    let frees = |item: &Item| match item.change {
        Change::Command(Command::Compact { index }) => store
            .find(item.region)
            .is_some_and(|it| it.group.state().indexes().next().is_some_and(|first| first < index)),
        _ => !is_put(item),
    };
    if !has(changes, is_append) && has(changes, frees) { Space::Borrowed } else { Space::Free }
}

fn has(changes: &[&[&Item]], is_such: impl Fn(&Item) -> bool) -> bool {
    changes.iter().copied().flatten().any(|item| is_such(item))
}

const fn is_put(item: &Item) -> bool {
    matches!(item.change, Change::Key { value: Some(_), .. })
}

const fn is_append(item: &Item) -> bool {
    matches!(item.change, Change::Entries { .. })
}

fn attempt<'a>(
    store: &'a Store,
    request: &Request<'_>,
    (regions, changes): Parts<'_>,
    started: Instant,
) -> Attempt<'a> {
    let mut encoded = Encoded::default();
    encoded.regions.reserve(regions.len(), request.batch.items.len());
    let mut firsts = Vec::with_capacity(if request.is_synced { regions.len() } else { 0 });
    for (region, items) in regions.iter().zip(changes) {
        let first = encoded.add(request, region, items)?;
        firsts.extend(request.is_synced.then_some((region.id, first)));
    }
    // `Region::read` relies on this order.
    let lists = [&encoded.companions, &encoded.regions];
    let witness = lists.iter().find_map(|list| list.first_group()).filter(|_| request.is_synced);
    let mut announcement = witness.map(|group| store.syncs.announce(group, firsts));
    let encoded_at = Instant::now();
    let ticket = store.groups.write_locked(lists, request.space).map_err(|error| Failure {
        error: Error::from_log(error),
        awaits_reclamation: request.space == Space::Free && has(changes, is_append),
    })?;
    announcement.iter_mut().for_each(|announcement| announcement.ticket = Some(ticket));
    let mut updates = encoded.updates.drain(..);
    for region in &encoded.updated {
        let mut guard = region.companion_mut();
        let companion = guard.as_mut().expect("its region is locked");
        let old_map = companion.apply(&mut updates);
        companion.record_write(region.id, &store.garbage);
        // Readers need not wait until that is freed.
        drop((guard, old_map));
    }
    if encoded.excess_change != 0 {
        store.excess_len.fetch_add(encoded.excess_change.cast_unsigned(), Relaxed);
    }
    if !store.has_written.load(Relaxed) {
        store.has_written.store(true, Relaxed);
    }
    perf::record(|totals| {
        totals.log_populating_duration += encoded_at - started;
        totals.log_write_duration += encoded_at.elapsed();
    });
    Ok((ticket, announcement))
}

/// Moves records of a locked region to the end of its companion: those of a step of cleaning, and those
/// that make its head too long.
///
/// # Errors
/// Those of a write.
pub(crate) fn relocate(store: &Store, region: &Region, step: Option<&CleaningStep>) -> Result<()> {
    let (batch, payloads) = Default::default();
    let space = if step.is_some() { Space::Borrowed } else { Space::FreeNow };
    let request = Request { step, space, ..usual(store, &batch, &payloads) };
    let written = attempt(store, &request, (std::slice::from_ref(region), &[&[]]), Instant::now());
    store.review(region);
    written.map(drop).map_err(|failure| failure.error)
}

/// Cleans those of `regions` that are still empty, and records them as evicted. Their ids ascend.
///
/// # Errors
/// Those of a write.
pub(crate) fn evict(store: &Store, regions: &[Region]) -> Result<()> {
    let locked = regions.iter().filter_map(|region| Some((region.group.lock()?, region.clone())));
    let (_locks, regions): (Vec<_>, Vec<_>) = locked.filter(|(_, it)| it.is_empty()).unzip();
    // A reader that finds a region absent must find it here.
    lock_unpoisoned(&store.evicted).extend(regions.iter().map(|region| region.id));
    // The items of a part apply to its own region, so all can share one.
    let items = [&Item { region: 0, change: Change::Command(Command::Clean) }];
    let (batch, payloads) = Default::default();
    let parts = (&regions[..], &vec![&items[..]; regions.len()][..]);
    let written = write_parts(store, usual(store, &batch, &payloads), parts, Instant::now());
    written.map(drop).map_err(|failure| failure.error)
}
