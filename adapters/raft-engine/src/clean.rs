//! Cleans companions apart from the application's writes: to replace damaged entries, and to free
//! the space of deleted values on a full disk.
//!
//! Each step is one batch that appends the values at the front of a companion again, from memory,
//! and trims. It borrows space if the disk is full, and is shortened until the log accepts it.

use std::sync::Arc;

use crate::{
    Error, Result,
    companion::Companion,
    region::{Region, records_of},
    store::Store,
    write,
};

/// Replaces the damaged entries of all companions. A failure is only logged.
pub(crate) fn replace_damaged(store: &Store) {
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
            }
        }
    }
}

/// Trims the garbage of the companions if a write has found the disk full. The log counts it as
/// live until then. After a failure, the next such write tries again.
pub(crate) fn free_space_if_needed(store: &Store) {
    if !store.take_needs_space() {
        return;
    }
    for region in store.companion_owners() {
        // DURABILITY: no sync. The log syncs a trim before it deletes a segment.
        if let Some(last) = last_garbage(&region)
            && let Err(error) = clean_through(store, &region, last)
        {
            let region = region.id;
            tracing::debug!(%error, region, "failed to free the space of deleted key-values");
        }
    }
}

fn last_garbage(region: &Region) -> Option<u64> {
    let state = region.lock();
    let view = region.view();
    let head: Vec<_> = records_of(&view.head).collect();
    state.companion.as_ref()?.last_garbage(view.map.as_ref()?, &head)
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
