//! The group that stores the key-values for which a region's head has no room.
//!
//! Each entry is one put or deletion, and an open replays them. The application's writes only append.
//! When space is needed, `clean` starts a *pass*, which appends the visible puts again, oldest first,
//! and trims behind them. A deletion at the front has nothing left to hide, and is dropped.
//!
//! INVARIANT: planning changes nothing, so a failed write needs no undo.

use std::{collections::HashMap, sync::Arc};

use hardlog::{Batch, Class, Entry, Groups, Log};
use hardlog_adapter_core::key_values::{
    CompanionLink, Contents, Map, OWNER_SLOT, Put, Record, Records, Replay, Totals, Trailer,
};
use smallvec::SmallVec;

use crate::{Error, Result, garbage::Rank};

/// What a writer knows about a companion's log.
pub(crate) struct Companion {
    pub(crate) key: u64,
    pub(crate) log: Log,
    pub(crate) state: State,
    /// The last entry that the open could not read.
    last_skipped: Option<u64>,
    pass: Option<Box<Pass>>,
    /// What the store's `GarbageIndex` has recorded.
    pub(crate) rank: Rank,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct State {
    first: u64,
    end: u64,
    pub(crate) totals: Totals,
    replacements: u64,
    /// What the region's head says, unless it has no link.
    pub(crate) contents: Option<Contents>,
}

/// The cleaning of the entries before `end`.
struct Pass {
    /// Their visible puts at its start, oldest first.
    puts: Vec<Put>,
    end: u64,
    len: u64,
}

/// One batch of a pass. It appends `puts` again, and trims to `first`.
pub(crate) struct CleaningStep {
    pub(crate) puts: Vec<Put>,
    first: u64,
    /// The bytes of the whole pass, if this step ends it.
    freed_len: u64,
}

/// What a batch does to a region that has a companion.
#[derive(Default)]
pub(crate) struct Changes<'a> {
    /// The visible puts, unless the batch drops all of them.
    pub(crate) map: Option<&'a Map>,
    /// The records whose keys are new in the head, and those to append. All their keys differ.
    pub(crate) added_to_head: &'a [Record<'a>],
    pub(crate) appended: &'a [Record<'a>],
    pub(crate) step: Option<&'a CleaningStep>,
    /// Whether it replaces entries of the region, or cleans that.
    pub(crate) replaces: bool,
    /// Whether the region has entries afterwards.
    pub(crate) has_entries: bool,
}

/// The effect of a planned write on a companion.
pub(crate) struct CompanionPlan {
    pub(crate) ops: Batch,
    state: State,
    drops_all: bool,
    /// The puts to add to the map, or with `false` to remove from it.
    updates: SmallVec<(Put, bool), 1>,
}

impl Companion {
    /// Describes a group without entries.
    pub(crate) fn empty(key: u64, log: Log) -> Self {
        let first = log.first_log_index();
        let state = State { first, end: first, ..State::default() };
        Self { key, log, state, last_skipped: None, pass: None, rank: Rank::default() }
    }

    /// Reads the entries that `replay` lacks. `head` has the records of the region's head.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn load(
        groups: &Groups,
        mut replay: Replay,
        head: Records<'_>,
    ) -> Result<(Self, Replay)> {
        let CompanionLink { key, replacements, contents } = replay.link;
        let log = groups.get(key).map_err(Error::from_log)?;
        if read_rest(&log, &mut replay)?.is_some() {
            groups.retry_failed_reads(key).map_err(Error::from_log)?;
            replay = Replay::new(replay.link, head, replay.indexes.start);
            if let Some(error) = read_rest(&log, &mut replay)?.filter(|_| !replay.is_current()) {
                return Err(Error::from_log(error));
            }
        }
        let (first, end, totals) = (replay.indexes.start, replay.indexes.end, replay.totals);
        let state = State { first, end, totals, replacements, contents: Some(contents) };
        Ok((Self { state, last_skipped: replay.last_skipped(), ..Self::empty(key, log) }, replay))
    }

    pub(crate) const fn is_unused(&self) -> bool {
        self.state.contents.is_none()
    }

    pub(crate) const fn is_in_pass(&self) -> bool {
        self.pass.is_some()
    }

    /// The last entry that is damaged, or was so at the open.
    pub(crate) fn last_damaged(&self) -> Option<u64> {
        let faulty = self.log.faulty_entries().pop().map(|faulty| faulty.id.index);
        faulty.max(self.last_skipped).filter(|&index| self.state.first <= index)
    }

    /// The link that describes the present entries by their range.
    pub(crate) const fn exact_link(&self) -> CompanionLink {
        let replacements = self.state.replacements;
        CompanionLink { key: self.key, replacements, contents: self.state.exact() }
    }

    /// The link after a plan, unless the region no longer uses the companion.
    pub(crate) fn planned_link(&self, plan: &CompanionPlan) -> Option<CompanionLink> {
        let State { replacements, contents, .. } = plan.state;
        Some(CompanionLink { key: self.key, replacements, contents: contents? })
    }

    /// Returns a step that appends about `len` bytes. If it starts a pass, that also covers the
    /// entry `damaged`.
    pub(crate) fn next_step(&mut self, map: &Map, len: u64, damaged: Option<u64>) -> CleaningStep {
        let State { first, end, totals, .. } = self.state;
        let pass = self.pass.get_or_insert_with(|| {
            let mut pass = Pass { puts: map.iter().cloned().collect(), end, len: totals.len };
            pass.puts.sort_unstable_by_key(|put| put.index);
            // The puts after the last obsolete entry do not prevent its trim, and need no copy.
            let can_stay = |put: &Put, end| put.index + 1 == end && Some(put.index) > damaged;
            while let Some(put) = pass.puts.pop_if(|put| can_stay(put, pass.end)) {
                pass.end = put.index;
                pass.len -= put.stored_len();
            }
            Box::new(pass)
        });
        let mut step = CleaningStep { puts: Vec::new(), first: pass.end, freed_len: pass.len };
        let mut taken_len = 0;
        let rest = pass.puts[pass.puts.partition_point(|put| put.index < first)..].iter();
        for put in rest.filter(|put| map.get(*put).is_some_and(|now| now.index == put.index)) {
            if taken_len >= len {
                return CleaningStep { first: put.index, freed_len: 0, ..step };
            }
            taken_len += put.stored_len();
            step.puts.push(put.clone());
        }
        step
    }

    /// Plans a batch of the region `owner`.
    pub(crate) fn plan(&self, owner: u64, changes: &Changes<'_>) -> Box<CompanionPlan> {
        let Changes { map, added_to_head, appended, step, replaces, has_entries } = *changes;
        let mut plan = Box::new(CompanionPlan {
            ops: Batch::new(),
            state: self.state,
            drops_all: map.is_none(),
            updates: SmallVec::new(),
        });
        let CompanionPlan { ops, state, updates, .. } = &mut *plan;
        state.replacements = state.replacements.wrapping_add(replaces.into());
        if map.is_none() {
            state.first = state.end;
            state.totals = Totals::default();
        } else if let Some(step) = step {
            state.first = step.first;
            state.totals.len -= step.freed_len;
        }
        for old in added_to_head.iter().filter_map(|record| map?.get(record.key)) {
            state.totals.hide(old);
            updates.push((old.clone(), false));
        }
        let end = state.end + appended.len() as u64;
        ops.append(appended.iter().zip(state.end..).map(|(record, index)| {
            let mut trailer = Trailer { digest: 0, replacements: state.replacements };
            let trailer_len = if index + 1 == end { trailer.encoded_len() } else { 0 };
            let mut payload = Vec::with_capacity(record.encoded_len() + trailer_len);
            record.encode(&mut payload);
            let put = record.value.map(|_| Put::new(&payload, record.key.len(), index));
            // Two puts compare faster than their keys.
            let old = map.and_then(|map| {
                put.as_ref().map_or_else(|| map.get(record.key), |put| map.get(put))
            });
            old.inspect(|old| state.totals.hide(old));
            state.totals.add(&payload, record.value.is_some());
            updates.extend(put.map(|put| (put, true)).or_else(|| Some((old?.clone(), false))));
            if trailer_len > 0 {
                trailer.digest = state.totals.digest;
                trailer.encode(&mut payload);
            }
            Entry::new(index, 0, payload)
        }));
        state.end = end;
        let is_used = map.is_some() || !appended.is_empty();
        let is_exact = has_entries || appended.is_empty();
        state.contents = is_used.then(|| if is_exact { state.exact() } else { Contents::Latest });
        let trims = state.first > self.state.first;
        if trims {
            ops.trim_prefix(state.first);
        }
        // A trim repeats the owner, because it would hide the loss of the first batch.
        if trims || is_used == self.is_unused() {
            let value = if is_used { &owner.to_le_bytes()[..] } else { &[] };
            ops.save_meta_from_slice(OWNER_SLOT, Class::Ordered, value);
        }
        plan
    }

    /// Records that a plan was written. Returns the old map, if all of it is dropped.
    pub(crate) fn apply(
        &mut self,
        plan: &mut CompanionPlan,
        map: &mut Option<Arc<Map>>,
    ) -> Option<Arc<Map>> {
        self.state = plan.state;
        self.pass.take_if(|pass| pass.end <= plan.state.first);
        let dropped = map.take_if(|_| plan.drops_all);
        if !plan.updates.is_empty() {
            // This copies the map if a long scan is using it.
            let map = Arc::make_mut(map.get_or_insert_default());
            for (put, is_added) in plan.updates.drain(..) {
                drop(if is_added { map.replace(put) } else { map.take(&put) });
            }
        }
        dropped
    }
}

impl State {
    const fn exact(&self) -> Contents {
        Contents::Exact { first: self.first, end: self.end, digest: self.totals.digest }
    }
}

/// Continues a replay, and skips the unreadable entries. Returns an error that the log does not count
/// as damage yet.
fn read_rest(log: &Log, replay: &mut Replay) -> Result<Option<hardlog::Error>> {
    let end = log.next_log_index();
    let mut read_error = None;
    let mut crcs = HashMap::new();
    while replay.indexes.end < end {
        for entry in log.entries(replay.indexes.end..end, u64::MAX) {
            let index = replay.indexes.end;
            match entry {
                Ok(entry) => {
                    replay.push(index, &entry.payload);
                    continue;
                }
                Err(hardlog::Error::Corrupt(_) | hardlog::Error::Faulty { .. }) => {}
                Err(error @ hardlog::Error::Io { .. }) if !error.is_shortage() => {
                    read_error = Some(error);
                }
                Err(error) => return Err(Error::from_log(error)),
            }
            // Only the old kind of link needs the CRC.
            if matches!(replay.link.contents, Contents::Legacy { .. }) && !crcs.contains_key(&index)
            {
                crcs.extend(log.faulty_entries().into_iter().map(|it| (it.id.index, it.checksum)));
            }
            replay.skip(index, crcs.get(&index).copied().flatten());
        }
    }
    Ok(read_error)
}
