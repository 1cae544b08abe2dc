//! Cleans companions apart from the application's writes: to free the space of obsolete values, and
//! to replace damaged entries.
//!
//! Each step is one batch that appends the values at the front of a companion again, from memory,
//! and trims. It borrows space if the disk is full, and is shortened until the log accepts it.
//!
//! A region cannot return to the values that a step has trimmed, so nothing is cleaned until `garbage`
//! has found too much of them, a purge has found the directory too large, or the disk is full.

use std::{mem, sync::atomic::Ordering::Relaxed};

use hardlog_adapter_core::key_values::Put;

use crate::{Error, Result, companion::Companion, region::Region, store::Store, write};

/// The companions that a write cleans when it finds the disk full, unless it still does not fit.
pub(crate) const COMPANIONS_PER_WRITE: usize = 16;
/// The lengths that are tried for a step. One bad sector in its batch costs all of its values. The
/// last one only trims the obsolete entries at the front.
const STEP_LENS: [u64; 3] = [16 << 10, 4 << 10, 0];
/// A failed cleaning counts as this long, so that a write tries only a few.
const FAILURE_COST: u64 = 256 << 10;
/// During a round, a write cleans this multiple of its length, so that the round overtakes the writers.
const PACE: u64 = 4;
/// A step counts as at least this long.
const STEP_COST_MIN: u64 = 1024;

/// Replaces the damaged entries of all companions. Logs each failure, and returns the last.
pub(crate) fn replace_damaged(store: &Store) -> Option<Error> {
    let mut failure = None;
    for region in store.companion_owners() {
        let damaged = || region.with_companion(Companion::last_damaged).flatten();
        if damaged().is_none() {
            continue;
        }
        let replace = || {
            while let Some(last) = damaged() {
                clean(store, &region, Some(last), &mut { u64::MAX })?;
            }
            // DURABILITY: until this sync, a power cut would leave only the damaged copy of a value.
            store.syncs.syncer.sync().map_err(Error::from_log)
        };
        let replaced = replace();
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

/// Does the cleaning that falls to a write of `len` bytes.
pub(crate) fn after_write(store: &Store, len: u64) {
    if store.needs_space.load(Relaxed) && store.needs_space.swap(false, Relaxed) {
        free_most(store, COMPANIONS_PER_WRITE);
    }
    continue_round(store, PACE * len);
}

/// Cleans up to `count` companions with the most garbage, which the log counts as live until then.
/// Returns how many it has tried.
pub(crate) fn free_most(store: &Store, count: usize) -> usize {
    let due = store.garbage.due(count);
    due.iter().for_each(|id| _ = free(store, *id, &mut { u64::MAX }));
    due.len()
}

/// Cleans the companions of the current round, until it has appended about `credit` bytes.
pub(crate) fn continue_round(store: &Store, mut credit: u64) {
    while let Some(id) = store.garbage.next_in_round().filter(|_| credit > 0) {
        if free(store, id, &mut credit) {
            store.garbage.remove_from_round(id);
        }
    }
}

/// Like [`clean`], but a failure only ends the attempt, because the garbage costs nothing but space.
fn free(store: &Store, id: u64, credit: &mut u64) -> bool {
    let Some(region) = store.find(id) else { return true };
    clean(store, &region, None, credit).unwrap_or_else(|error| {
        let rank = region.with_companion(|companion| companion.rank);
        store.garbage.record_failure(id, rank.unwrap_or_default());
        *credit = credit.saturating_sub(FAILURE_COST);
        tracing::debug!(%error, region = id, "failed to free the space of obsolete key-values");
        true
    })
}

/// Continues the pass over a region's companion, or starts one if that has enough garbage or a
/// `damaged` entry. Returns false if the `credit` has ended first. Other writes may run between steps.
fn clean(store: &Store, region: &Region, damaged: Option<u64>, credit: &mut u64) -> Result<bool> {
    let mut level = 0;
    let mut has_started = false;
    let mut refusal = None;
    loop {
        let Some(_lock) = region.group.lock() else { return Ok(true) };
        let has_started = mem::replace(&mut has_started, true);
        let new_pass = |it: &Companion| {
            let is_due = damaged.is_some() || it.rank.is_worth_cleaning();
            (is_due && !has_started && it.pass.is_none()).then(|| it.new_pass(damaged))
        };
        if let Some(pass) = region.with_companion(new_pass).flatten() {
            region.companion_mut().as_mut().expect("its region is locked").pass = Some(pass);
        }
        let step = region.with_companion(|companion| companion.next_step(STEP_LENS[level]));
        let Some(step) = step.flatten() else { return Ok(true) };
        if *credit == 0 {
            return Ok(false);
        }
        // DURABILITY: no sync. The log syncs a trim before it deletes a segment.
        match write::relocate(store, region, Some(&step)) {
            Ok(()) if STEP_LENS[level] == 0 => return refusal.map_or(Ok(true), Err),
            Ok(()) => level = level.saturating_sub(1),
            Err(error) if error.is_too_large() && STEP_LENS[level] > 0 => {
                level += 1;
                refusal = Some(error);
            }
            Err(error) => return Err(error),
        }
        let len: u64 = step.puts.iter().map(Put::stored_len).sum();
        *credit = credit.saturating_sub(len.max(STEP_COST_MIN));
    }
}
