//! The group that stores the key-values for which a region's head has no room.
//!
//! Each entry is one put or deletion, and an open replays them. The application's writes only append.
//! When space is needed, `clean` starts a *pass*, which appends the visible puts again, oldest first,
//! and trims behind them. A deletion at the front has nothing left to hide, and is dropped.
//!
//! INVARIANT: nothing changes here before the log has a batch, so a failed write needs no undo.

use std::{
    collections::HashMap,
    mem,
    sync::{Mutex, PoisonError, Weak},
};

use hardlog::{
    Batch, Class, Entry, Groups, Index, LogReader,
    internal::{Group, lock_unpoisoned},
    types::META_LEN_MAX,
};
use hardlog_adapter_core::key_values::{
    CompanionLink, Contents, Map, OWNER_SLOT, Put, Record, Records, Replay, Totals, Trailer,
};

use crate::{
    Error, Result,
    garbage::{GarbageIndex, Rank},
};

/// This many of a companion's first batches name its owner, which is more than one page holds. A
/// region without entries names its companion only once, and then only a new segment repeats either.
const OWNED_BATCH_COUNT: u8 = 64;

pub(crate) struct Companion {
    pub(crate) group: Group,
    /// The visible puts after the group's batch `seq`.
    pub(crate) map: Map,
    pub(crate) seq: u64,
    pub(crate) scans: LongScans,
    pub(crate) state: State,
    /// The last entry that the open could not read.
    pub(crate) last_skipped: Option<u64>,
    pub(crate) pass: Option<Box<Pass>>,
    /// What the store's `GarbageIndex` has recorded.
    pub(crate) rank: Rank,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct State {
    first: u64,
    end: u64,
    totals: Totals,
    replacements: u64,
    /// The batches that must still name the owner.
    owned_count: u8,
    /// What the region's head says, unless it has no link.
    pub(crate) contents: Option<Contents>,
}

/// The cleaning of the entries before `end`.
pub(crate) struct Pass {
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

/// What a batch does to a region, beside its records.
#[derive(Clone, Copy, Default)]
pub(crate) struct Context<'a> {
    /// Whether it drops all earlier keys, or finds that the companion has none left.
    pub(crate) drops_all: bool,
    /// Whether it replaces entries of the region, or cleans that.
    pub(crate) replaces: bool,
    /// Whether the region has entries afterwards.
    pub(crate) has_entries: bool,
    pub(crate) step: Option<&'a CleaningStep>,
}

/// A scan that reads the map in several parts; see `scan`.
pub(crate) struct LongScan {
    /// The companion's key, and the end of its entries at the start of the scan.
    pub(crate) start: (u64, Index),
    /// The puts of that time which the map no longer has.
    pub(crate) removed: Mutex<Map>,
}

/// The long scans of a companion, which may have ended.
pub(crate) type LongScans = Mutex<Vec<Weak<LongScan>>>;

/// One change of a companion in memory.
pub(crate) enum Update {
    Clear,
    Insert(Put),
    Remove(Put),
    /// The last one of a batch.
    Finish(State),
}

impl Companion {
    /// Describes a group without entries.
    pub(crate) fn empty(group: Group) -> Self {
        let first = group.first_log_index();
        let state = State { first, end: first, ..State::default() };
        let (map, scans, rank) = Default::default();
        Self { group, map, seq: 0, scans, state, last_skipped: None, pass: None, rank }
    }

    /// Reads the entries that `replay` lacks. `head` has the records of the region's head. The caller
    /// moves the map.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn load(
        groups: &Groups,
        mut replay: Replay,
        head: Records<'_>,
    ) -> Result<(Self, Replay)> {
        let CompanionLink { key, replacements, contents } = replay.link;
        let group = groups.group(key).expect("the open has found it intact");
        if read_rest(&group, &mut replay)?.is_some() {
            groups.retry_failed_reads(key).map_err(Error::from_log)?;
            replay = Replay::new(replay.link, head, replay.indexes.start);
            if let Some(error) = read_rest(&group, &mut replay)?.filter(|_| !replay.is_current()) {
                return Err(Error::from_log(error));
            }
        }
        let (first, end, totals) = (replay.indexes.start, replay.indexes.end, replay.totals);
        let contents = Some(contents);
        let state = State { first, end, totals, replacements, owned_count: 0, contents };
        Ok((Self { state, last_skipped: replay.last_skipped(), ..Self::empty(group) }, replay))
    }

    /// Whether its values take more than a slot, unlike the state of a Raft group.
    pub(crate) const fn has_many_values(&self) -> bool {
        self.state.totals.live_len > META_LEN_MAX as u64
    }

    /// The index of the next entry.
    pub(crate) const fn end(&self) -> u64 {
        self.state.end
    }

    pub(crate) const fn is_unused(&self) -> bool {
        self.state.contents.is_none()
    }

    /// The last entry that is damaged, or was so at the open.
    pub(crate) fn last_damaged(&self) -> Option<u64> {
        let faulty = self.group.faulty_entries().pop().map(|faulty| faulty.id.index);
        faulty.max(self.last_skipped).filter(|&index| self.state.first <= index)
    }

    /// The link that describes the present entries by their range.
    pub(crate) fn exact_link(&self) -> Option<CompanionLink> {
        self.link(State { contents: Some(self.state.exact()), ..self.state })
    }

    fn link(&self, State { replacements, contents, .. }: State) -> Option<CompanionLink> {
        Some(CompanionLink { key: self.group.key(), replacements, contents: contents? })
    }

    /// Plans a pass, which also covers the entry `damaged`.
    pub(crate) fn new_pass(&self, damaged: Option<u64>) -> Box<Pass> {
        let State { end, totals, .. } = self.state;
        let mut pass = Pass { puts: self.map.iter().cloned().collect(), end, len: totals.len };
        pass.puts.sort_unstable_by_key(|put| put.index);
        // The puts after the last obsolete entry do not prevent its trim, and need no copy.
        let can_stay = |put: &Put, end| put.index + 1 == end && Some(put.index) > damaged;
        while let Some(put) = pass.puts.pop_if(|put| can_stay(put, pass.end)) {
            pass.end = put.index;
            pass.len -= put.stored_len();
        }
        Box::new(pass)
    }

    /// Returns a step that appends about `len` bytes, unless there is no pass.
    pub(crate) fn next_step(&self, len: u64) -> Option<CleaningStep> {
        let pass = self.pass.as_ref()?;
        let mut step = CleaningStep { puts: Vec::new(), first: pass.end, freed_len: pass.len };
        let mut taken_len = 0;
        let rest = &pass.puts[pass.puts.partition_point(|put| put.index < self.state.first)..];
        let is_visible = |put: &&Put| self.map.get(*put).is_some_and(|now| now.index == put.index);
        for put in rest.iter().filter(is_visible) {
            if taken_len >= len {
                return Some(CleaningStep { first: put.index, freed_len: 0, ..step });
            }
            taken_len += put.stored_len();
            step.puts.push(put.clone());
        }
        Some(step)
    }

    /// Adds a batch of the region `owner` to `ops`, and its effects to `updates`. `hidden` has the keys
    /// that are new in the head, and differ from those of `appended`. Returns the link after it.
    pub(crate) fn encode<'a>(
        &self,
        (owner, context): (u64, Context<'_>),
        hidden: impl Iterator<Item = &'a [u8]>,
        appended: impl Iterator<Item = Record<'a>> + Clone,
        (ops, updates): (&mut Batch, &mut Vec<Update>),
    ) -> Option<CompanionLink> {
        let mut state = self.state;
        let map = (!context.drops_all).then_some(&self.map);
        state.replacements = state.replacements.wrapping_add(context.replaces.into());
        if context.drops_all {
            (state.first, state.totals) = (state.end, Totals::default());
            updates.push(Update::Clear);
        } else if let Some(step) = context.step {
            state.first = step.first;
            state.totals.len -= step.freed_len;
        }
        for old in hidden.filter_map(|key| map?.get(key)) {
            state.totals.hide(old);
            updates.push(Update::Remove(old.clone()));
        }
        let end = state.end + appended.clone().count() as u64;
        ops.append(appended.zip(state.end..).map(|(record, index)| {
            let mut trailer = Trailer { digest: 0, replacements: state.replacements };
            let trailer_len = if index + 1 == end { trailer.encoded_len() } else { 0 };
            let mut payload = Vec::with_capacity(record.encoded_len() + trailer_len);
            record.encode(&mut payload);
            let put = record.value.map(|_| Put::new(&payload, index));
            // Two puts compare faster than their keys.
            let old = map
                .and_then(|map| put.as_ref().map_or_else(|| map.get(record.key), |it| map.get(it)));
            old.inspect(|old| state.totals.hide(old));
            state.totals.add(&payload, put.as_ref());
            updates.extend(put.map(Update::Insert).or_else(|| old.cloned().map(Update::Remove)));
            if trailer_len > 0 {
                trailer.digest = state.totals.digest;
                trailer.encode(&mut payload);
            }
            Entry::new(index, 0, payload)
        }));
        let has_appended = mem::replace(&mut state.end, end) < end;
        let is_used = has_appended || !context.drops_all;
        let is_exact = context.has_entries || !has_appended;
        state.contents = is_used.then(|| if is_exact { state.exact() } else { Contents::Latest });
        let trims = state.first > self.state.first;
        if trims {
            ops.trim_prefix(state.first);
        }
        let changes_use = is_used == self.is_unused();
        if changes_use {
            state.owned_count = OWNED_BATCH_COUNT;
        }
        // A trim repeats the owner, because it would hide the loss of the first batch.
        if trims || changes_use || has_appended && state.owned_count > 0 {
            state.owned_count = state.owned_count.saturating_sub(1);
            let value = if is_used { &owner.to_le_bytes()[..] } else { &[] };
            ops.save_meta_from_slice(OWNER_SLOT, Class::Ordered, value);
        }
        updates.push(Update::Finish(state));
        self.link(state)
    }

    /// Takes the updates of one batch that the log has written. Returns any map that it has dropped.
    pub(crate) fn apply(&mut self, updates: impl Iterator<Item = Update>) -> Map {
        let mut dropped = Map::new();
        for update in updates {
            match update {
                Update::Clear => {
                    dropped = mem::take(&mut self.map);
                    keep(&mut self.scans, dropped.iter());
                }
                Update::Insert(put) => keep(&mut self.scans, self.map.replace(put).iter()),
                Update::Remove(put) => keep(&mut self.scans, self.map.take(&put).iter()),
                Update::Finish(state) => {
                    self.state = state;
                    self.pass.take_if(|pass| pass.end <= state.first);
                    break;
                }
            }
        }
        dropped
    }

    /// Records that the map and the state are those after the group's last batch.
    pub(crate) fn record_write(&mut self, owner: u64, garbage: &GarbageIndex) {
        self.seq = self.group.seq();
        garbage.record(owner, self.state.totals, &mut self.rank);
    }
}

impl State {
    const fn exact(&self) -> Contents {
        Contents::Exact { first: self.first, end: self.end, digest: self.totals.digest }
    }
}

/// Hands the puts that leave a map to the scans that still need them.
fn keep<'a>(scans: &mut LongScans, puts: impl Iterator<Item = &'a Put> + Clone) {
    scans.get_mut().unwrap_or_else(PoisonError::into_inner).retain(|scan| {
        let Some(scan) = scan.upgrade() else { return false };
        let older = puts.clone().filter(|put| put.index < scan.start.1);
        lock_unpoisoned(&scan.removed).extend(older.cloned());
        true
    });
}

/// Continues a replay, and skips the unreadable entries. Returns as [`read_from`].
fn read_rest(log: &LogReader, replay: &mut Replay) -> Result<Option<hardlog::Error>> {
    let mut crcs = HashMap::new();
    read_from(log, replay.indexes.end, |index, payload| {
        if let Some(payload) = payload {
            return replay.push(index, payload);
        }
        // Only the old kind of link needs the CRC.
        if matches!(replay.link.contents, Contents::Legacy { .. }) && !crcs.contains_key(&index) {
            crcs.extend(log.faulty_entries().into_iter().map(|it| (it.id.index, it.checksum)));
        }
        replay.skip(index, crcs.get(&index).copied().flatten());
    })
}

/// Calls `each` with the entries from the index `from` on, and with `None` for an unreadable payload. Returns
/// an error that the log does not count as damage yet.
pub(crate) fn read_from(
    log: &LogReader,
    from: Index,
    mut each: impl FnMut(Index, Option<&[u8]>),
) -> Result<Option<hardlog::Error>> {
    let (mut index, end) = (from.max(log.first_log_index()), log.next_log_index());
    let mut read_error = None;
    while index < end {
        for entry in log.entries(index..end, u64::MAX) {
            each(index, entry.as_ref().ok().map(|entry| &entry.payload[..]));
            index += 1;
            match entry {
                Ok(_) | Err(hardlog::Error::Corrupt(_) | hardlog::Error::Faulty { .. }) => {}
                Err(error @ hardlog::Error::Io { .. }) if !error.is_shortage() => {
                    read_error = Some(error);
                }
                Err(error) => return Err(Error::from_log(error)),
            }
        }
    }
    Ok(read_error)
}
