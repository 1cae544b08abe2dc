//! Decides which lost entries can be copied from a replica, and validates them. Only reads.
//!
//! The replica is rejected unless the logs agree on every entry that both hold. All such entries
//! are compared by index, term and tag. Those in and just before the range to be rewritten are also
//! compared by the checksum of their plaintext, so the two logs may have different modes and keys.
//!
//! An entry with a corrupt local payload is copied only if its index, term and checksum match the
//! local batch header. An entry that is missing entirely is trusted if the replica has committed
//! it, or if both logs hold the same later entry (Raft's Log Matching property). Otherwise it is
//! still copied, but reported as unproven, unless it would replace a different local entry.
//!
//! INVARIANT: a copied entry is placed next to a local one only if both are shown to belong to one
//! history. A leader checks only a follower's last entry, so Raft would never correct the join.

use std::ops::{ControlFlow, RangeInclusive};

use crate::{
    batch::SnapshotMark,
    entry::{EntryId, Index},
    envelope::Mode,
    error::Result,
    inspect::{
        ledger::{EntryStatus, Ledger, accept::anchor},
        salvage::LogSource,
    },
    repair::{Refusal, RepairError, cursor},
};

/// How many entries before the first unusable one are also compared by checksum.
const COMPARED_BEFORE_DAMAGE: u64 = 64;
/// How many checksums are compared in one step, to bound memory use.
const COMPARE_STEP: u64 = 1 << 16;

/// An inclusive range of entries and the log to copy them from.
///
/// The plan digest hashes the `Debug` output, so renaming this type or a field changes digests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) first: Index,
    pub(crate) last: Index,
    /// The entries come from the replica rather than the local log.
    pub(crate) theirs: bool,
}

/// The result of merging the local log with the replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct MergedEntries {
    /// The ranges to copy, starting at the first unusable local entry.
    pub(crate) sources: Vec<Source>,
    /// One past the last index in `sources`.
    pub(crate) end: Index,
    /// The index from which nothing proves that the replica's entries are the ones that were lost.
    pub(crate) unproven: Option<Index>,
    /// The first copied entry that may belong to another history than the local entry before or
    /// after it, or than the one that it replaces. The repaired log must end before this index.
    pub(crate) maybe_stale: Option<Index>,
}

/// Chooses the ranges of `replica` that replace the unusable ranges of `local`, up to but excluding
/// `known_end`. If the end of the local log is lost, continues past `known_end` until the replica's
/// first unusable entry, or its first entry of a term that the local node never saw.
pub(crate) fn merge(
    local: LogSource<'_>,
    replica: LogSource<'_>,
    known_end: Index,
) -> Result<MergedEntries, RepairError> {
    let ours = &local.log.ledger;
    let theirs = &replica.log.ledger;
    let first_unusable = ours.first_unusable();
    check_agreement(local, replica)?;
    check_starts(ours, theirs)?;
    check_mark(ours, theirs)?;
    let replica_usable_end = theirs.first_unusable();
    // A log cannot have held an entry whose term is higher than the term in its hard state. Term 0
    // means that the application stores its hard state elsewhere.
    let term = Some(ours.state.hard_state.term).filter(|term| *term > 0 && !local.log.hidden.vote);
    let is_later = |id: EntryId| term.is_some_and(|term| id.term > term);
    let mut ids = theirs.ranges.iter().filter_map(|range| range.status.id(range.first));
    let possible_local_end = ids
        .find(|id| is_later(*id))
        .map_or(replica_usable_end, |id| id.index.min(replica_usable_end));
    let limit = if ours.is_end_lost { known_end.max(possible_local_end) } else { known_end };
    let mut merged = MergedEntries { end: first_unusable, ..MergedEntries::default() };
    let mut at = first_unusable;
    while at < limit {
        let mut last = ours.same_status_until(at);
        let is_copied = !ours.is_usable(at);
        if is_copied {
            let Some(range) = theirs.range_at(at).filter(|_| at < replica_usable_end) else {
                break;
            };
            last = last.min(range.last).min(replica_usable_end - 1).min(limit - 1);
        }
        merged.sources.push(Source { first: at, last, theirs: is_copied });
        at = last + 1;
    }
    merged.end = at;
    merged.unproven = unproven(ours, theirs, &merged);
    let stale_end = check_term_order(ours, theirs, &merged.sources)?;
    let first_copied = merged.sources.first().map(|source| source.first);
    let stale_start = first_copied.filter(|&at| !follows_local(ours, theirs, at));
    // The local entry may be the committed one, and the replica that of a deposed leader.
    let stale_replacement = first_replaced(ours, theirs, &merged.sources)
        .filter(|&at| at > last_confirmed(ours, theirs, &merged.sources));
    merged.maybe_stale = [stale_start, stale_replacement, stale_end].into_iter().flatten().min();
    Ok(merged)
}

/// Returns the id of the entry at `index`, which may also be the one just before the log's first.
pub(super) fn known_id(log: &Ledger, index: Index) -> Option<EntryId> {
    log.certain_id(index).or(log.state.prev.filter(|prev| prev.index == index))
}

/// Returns whether one leader created both entries, which then belong to one history.
fn have_same_leader(a: EntryId, b: EntryId) -> bool {
    (a.term, a.tag) == (b.term, b.tag)
}

/// Checks that the logs agree on the entry just before the first one of each.
fn check_starts(ours: &Ledger, theirs: &Ledger) -> Result<(), Refusal> {
    for index in [ours, theirs].into_iter().filter_map(|log| log.state.first.checked_sub(1)) {
        if let Some((own, other)) = known_id(ours, index).zip(known_id(theirs, index))
            && own != other
        {
            return Err(term_conflict(own, other));
        }
    }
    Ok(())
}

/// Checks that the replica agrees with the local snapshot, if the local entry cannot be compared.
fn check_mark(ours: &Ledger, theirs: &Ledger) -> Result<(), Refusal> {
    let Some(SnapshotMark { id, .. }) = ours.state.mark else { return Ok(()) };
    let is_uncertain = id.index >= ours.state.first && ours.certain_id(id.index).is_none();
    // The id of a snapshot may lack the entry's tag.
    match known_id(theirs, id.index) {
        Some(other) if is_uncertain && other.term != id.term => Err(term_conflict(id, other)),
        _ => Ok(()),
    }
}

fn term_conflict(own: EntryId, other: EntryId) -> Refusal {
    let [ours, theirs] = [own, other].map(|id| format!("of term {}", id.term));
    Refusal::ReplicaConflicts { index: own.index, ours, theirs }
}

/// Returns the first index at which a copy takes the place of a different, suspect entry.
fn first_replaced(ours: &Ledger, theirs: &Ledger, sources: &[Source]) -> Option<Index> {
    // Within a source, neither log changes its term.
    let mut starts = sources.iter().filter(|source| source.theirs).map(|source| source.first);
    starts.find(|&at| ours.id(at).is_some_and(|own| Some(own) != theirs.id(at)))
}

/// Returns whether the replica's entry at `index` is shown to follow the local entry before it,
/// given that the logs agree on every id that both know.
fn follows_local(ours: &Ledger, theirs: &Ledger, index: Index) -> bool {
    let Some(before) = index.checked_sub(1).and_then(|at| ours.id(at)) else { return true };
    let committed = ours.state.hard_state.commit.min(theirs.state.hard_state.commit);
    known_id(theirs, before.index).is_some()
        || before.index <= committed
        || theirs.id(index).is_some_and(|copied| have_same_leader(before, copied))
        || anchor(ours, index).is_some_and(|later| theirs.certain_id(later.index).is_some())
}

/// Compares the last entry of each copied range with the local entry after it, which the replica
/// may not have. Returns the first such copy that a later leader may have replaced.
///
/// # Errors
/// `ReplicaConflicts` if the copied entry has the later term.
fn check_term_order(
    ours: &Ledger,
    theirs: &Ledger,
    sources: &[Source],
) -> Result<Option<Index>, Refusal> {
    let mut maybe_stale = None;
    for pair in sources.windows(2).filter(|pair| pair[0].theirs && !pair[1].theirs) {
        let index = pair[0].last;
        let Some((copied, next)) = theirs.id(index).zip(ours.id(index + 1)) else { continue };
        if copied.term > next.term {
            let ours = format!("of term {} or lower", next.term);
            let theirs = format!("of term {}", copied.term);
            return Err(Refusal::ReplicaConflicts { index, ours, theirs });
        }
        let is_confirmed = have_same_leader(copied, next)
            || index <= theirs.state.hard_state.commit
            || ours.certain_id(index).is_some()
            || theirs.certain_id(index + 1).is_some();
        maybe_stale = maybe_stale.or((!is_confirmed).then_some(index));
    }
    Ok(maybe_stale)
}

/// Returns the last index that the replica's commit index or Log Matching confirms.
fn last_confirmed(ours: &Ledger, theirs: &Ledger, sources: &[Source]) -> Index {
    let committed = theirs.state.hard_state.commit;
    let matched = sources.iter().rev().find(|source| !source.theirs).and_then(|source| {
        let last = source.last.min(theirs.state.next.checked_sub(1)?);
        (last >= source.first && theirs.id(last) == ours.id(last)).then_some(last)
    });
    matched.map_or(committed, |last| last.max(committed))
}

/// Returns the first index that neither the replica's commit index nor Log Matching confirms, among
/// the copied entries and, if the local tail is lost, the indexes after them.
fn unproven(ours: &Ledger, theirs: &Ledger, merged: &MergedEntries) -> Option<Index> {
    let confirmed = last_confirmed(ours, theirs, &merged.sources);
    let is_unconfirmed_copy = |source: &&Source| {
        source.theirs && source.last > confirmed && !has_header_for(ours, source)
    };
    let first_unconfirmed_copy = merged
        .sources
        .iter()
        .find(is_unconfirmed_copy)
        .map(|source| source.first.max(confirmed + 1));
    let first_unconfirmed_in_tail =
        ours.is_end_lost.then(|| merged.end.min(confirmed.saturating_add(1)));
    first_unconfirmed_copy.into_iter().chain(first_unconfirmed_in_tail).min()
}

/// Returns whether a local batch header records the id of the only entry in `source`.
fn has_header_for(ours: &Ledger, source: &Source) -> bool {
    source.first == source.last && ours.certain_id(source.first).is_some()
}

/// Checks that the logs agree on the id of every entry that both know, and on payload checksums
/// from shortly before the first unusable entry. For a corrupt local payload, the checksum in its
/// batch header is compared.
fn check_agreement(local: LogSource<'_>, replica: LogSource<'_>) -> Result<(), RepairError> {
    let ours = &local.log.ledger;
    let theirs = &replica.log.ledger;
    let checked_from = ours.first_unusable().saturating_sub(COMPARED_BEFORE_DAMAGE);
    let conflict = |index, [ours, theirs]: [String; 2]| {
        Err(Refusal::ReplicaConflicts { index, ours, theirs }.into())
    };
    for range in &ours.ranges {
        let mut at = range.first;
        while at <= range.last {
            let step_end =
                if at < checked_from { checked_from - 1 } else { at.saturating_add(COMPARE_STEP) };
            let last = theirs.same_status_until(at).min(ours.same_status_until(at)).min(step_end);
            // A lost batch can have replaced a suspect entry only by one with another id. Term 0
            // means that the application has no terms.
            let same_id = ours.id(at).filter(|own| own.term > 0 && Some(*own) == theirs.id(at));
            match ours.certain_id(at).or(same_id).zip(theirs.certain_id(at)) {
                Some((own, other)) if own != other => {
                    return Err(term_conflict(own, other).into());
                }
                Some(_) if at >= checked_from && theirs.is_usable(at) => {
                    let own = match range.status {
                        EntryStatus::BadPayload { crc, .. } => Vec::from_iter(crc),
                        _ => checksums(local, at..=last)?,
                    };
                    let mut pairs =
                        (at..=last).zip(own.into_iter().zip(checksums(replica, at..=last)?));
                    if let Some((index, (own, other))) = pairs.find(|(_, (a, b))| a != b) {
                        // A checksum would reveal a short payload of an encrypted log.
                        let modes = [local, replica].map(|log| log.store.codec.mode());
                        let described = match modes.contains(&Mode::Encrypted) {
                            true => ["of another checksum", "of one checksum"].map(str::to_owned),
                            false => [own, other].map(|crc| format!("of checksum {crc:08x}")),
                        };
                        return conflict(index, described);
                    }
                }
                _ => {}
            }
            at = last + 1;
        }
    }
    Ok(())
}

/// Computes the payload checksums of the entries in the inclusive `range`.
fn checksums(log: LogSource<'_>, range: RangeInclusive<Index>) -> Result<Vec<u32>> {
    let mut crcs = Vec::new();
    cursor::read(log, range, &mut |entry| {
        crcs.push(crc32fast::hash(&entry.payload));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(crcs)
}
