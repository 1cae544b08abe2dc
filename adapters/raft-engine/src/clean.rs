//! Cleans companions apart from the application's writes: to replace damaged entries, and to free
//! the space of deleted values on a full disk.
//!
//! Each step is one batch that appends the values at the front of a companion again, from memory,
//! and trims. It borrows space if the disk is full, and is shortened until the log accepts it.

use std::sync::Arc;

use hardlog_adapter_core::key_values::Record;

use crate::{
    Error, Result,
    companion::{Companion, Map},
    region::{Region, WriterState, records_of},
    store::Store,
    write,
};

/// The companions that one write cleans on a full disk. This bounds its latency.
const COMPANIONS_PER_WRITE_MAX: usize = 16;

/// Replaces the damaged entries of all companions. Logs each failure, and returns the last.
pub(crate) fn replace_damaged(store: &Store) -> Option<Error> {
    let mut failure = None;
    for region in store.companion_owners() {
        let Some(last) = region.lock().companion.as_ref().and_then(|it| it.last_damaged()) else {
            continue;
        };
        let replaced = clean_through(store, &region, last).and_then(|()| {
            // DURABILITY: until this sync, a power cut would leave only the damaged copy of a value.
            store.syncer.sync().map_err(Error::from_log)
        });
        let region = region.id;
        match replaced {
            Ok(()) => {
                tracing::warn!(region, "rewrote damaged key-values from memory; check the disk")
            }
            Err(error) => {
                tracing::error!(%error, region, "failed to rewrite damaged key-values; will retry");
                failure = Some(error);
            }
        }
    }
    failure
}

/// Trims the companions with the most garbage, if a write has found the disk full. The log counts
/// that garbage as live until then. The next such write continues, also after a failure.
pub(crate) fn free_space_if_needed(store: &Store) {
    if !store.take_needs_space() {
        return;
    }
    let find = |id| store.find(id);
    for region in store.garbage.take_changed().into_iter().filter_map(find) {
        let mut state = region.lock();
        let len = examine(&region, &state, Companion::garbage_len);
        if let Some(companion) = &mut state.companion {
            store.garbage.record_len(region.id, companion, len);
        }
    }
    for region in store.garbage.due(COMPANIONS_PER_WRITE_MAX).into_iter().filter_map(find) {
        let last = examine(&region, &region.lock(), Companion::last_garbage);
        // DURABILITY: no sync. The log syncs a trim before it deletes a segment.
        if let Some(last) = last
            && let Err(error) = clean_through(store, &region, last)
        {
            let region = region.id;
            store.garbage.record_failure(region);
            tracing::debug!(%error, region, "failed to free the space of deleted key-values");
        }
    }
}

/// Calls `call` with a region's companion, its puts and the records of the head, if it has entries.
fn examine(
    region: &Region,
    state: &WriterState,
    call: impl FnOnce(&Companion, &Map, &[Record<'_>]) -> Option<u64>,
) -> Option<u64> {
    let view = region.view();
    let head: Vec<_> = records_of(&view.head).collect();
    call(state.companion.as_ref()?, view.map.as_ref()?, &head)
}

/// Cleans a region's companion up to the entry `last`. Other writes may run between the steps.
fn clean_through(store: &Store, region: &Arc<Region>, last: u64) -> Result<()> {
    let key = region.lock().companion.as_ref().map(|companion| companion.key);
    let is_unfinished = |it: &Companion| Some(it.key) == key && !it.is_empty() && it.keeps(last);
    loop {
        let state = region.lock();
        if !state.companion.as_deref().is_some_and(is_unfinished) {
            return Ok(());
        }
        let written = write::clean_step(store, region, state, last);
        let mut state = region.lock();
        let Some(companion) = &mut state.companion else { return Ok(()) };
        match written {
            Ok(()) => companion.lengthen_step(),
            Err(error) if error.is_too_large() && companion.shorten_step() => {}
            Err(error) => return Err(error),
        }
    }
}
