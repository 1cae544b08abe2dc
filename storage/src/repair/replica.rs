//! Decides which lost entries can be copied from a replica, and validates them. Only reads.
//!
//! The replica is rejected unless the logs agree on every entry that both hold. All such entries
//! are compared by index, term and tag. Those in and just before the range to be rewritten are also
//! compared by checksum.
//!
//! An entry with a corrupt local payload is copied only if its index, term and checksum match the
//! local batch header. An entry that is missing entirely is trusted if the replica has committed
//! it, or if both logs hold the same later entry (Raft's Log Matching property). Otherwise it is
//! still copied, but reported as unproven.

use std::ops::ControlFlow;

use crate::{
    entry::{EntryId, Index},
    error::Result,
    fs::Fs,
    repair::{
        Refusal, RepairError, cursor,
        ledger::{EntryRange, EntryStatus, Ledger},
        salvage::Salvage,
    },
};

/// How many entries before the first unusable one are also compared by checksum.
const NEIGHBOURS: u64 = 64;
/// How many checksums are compared in one step, to bound memory use.
const COMPARE_STEP: u64 = 1 << 16;

/// A salvaged log and the file system that holds it.
type LogSource<'a> = (&'a Salvage, &'a dyn Fs);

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
}

/// Fills the unusable ranges of `ours` from the replica, up to `known_end`. If the end of the local
/// log is lost, continues as far as the replica is intact.
pub(crate) fn merge(
    (ours, fs): LogSource<'_>,
    (theirs, peer): LogSource<'_>,
    known_end: Index,
) -> Result<MergedEntries, RepairError> {
    let first_unusable = ours.ledger.first_unusable();
    check_ids(&ours.ledger, &theirs.ledger)?;
    check_checksums(ours, (theirs, peer), fs)?;
    let trusted = theirs.ledger.first_unusable();
    let limit = if ours.ledger.lost { known_end.max(trusted) } else { known_end };
    let mut merged = MergedEntries { end: first_unusable, ..MergedEntries::default() };
    let mut at = first_unusable;
    while at < limit {
        let own = ours
            .ledger
            .range_at(at)
            .filter(|own| own.is_intact() && !ours.ledger.may_be_replaced(at));
        let other = theirs.ledger.range_at(at).filter(|other| other.is_intact() && at < trusted);
        let source = match (own, other) {
            (Some(range), _) => {
                // A suspect range may start in the middle of this range.
                let last = ours.ledger.same_status_until(at).min(range.last);
                Source { first: at, last, theirs: false }
            }
            (None, Some(range)) => {
                let last = ours.ledger.same_status_until(at).min(range.last).min(trusted - 1);
                Source { first: at, last: last.min(limit - 1), theirs: true }
            }
            (None, None) => break,
        };
        at = source.last + 1;
        merged.sources.push(source);
    }
    merged.end = at;
    merged.unproven = unproven(ours, theirs, &merged);
    Ok(merged)
}

/// Returns the first index that neither the replica's commit index nor Log Matching confirms, among
/// the copied entries and, if the local tail is lost, the indexes after them.
fn unproven(ours: &Salvage, theirs: &Salvage, merged: &MergedEntries) -> Option<Index> {
    let committed = theirs.ledger.state.hard_state.commit;
    let matched = merged.sources.iter().rev().find(|source| !source.theirs).and_then(|source| {
        let last = source.last.min(theirs.ledger.state.next.checked_sub(1)?);
        (last >= source.first && theirs.ledger.id(last) == ours.ledger.id(last)).then_some(last)
    });
    let confirmed = matched.map_or(committed, |last| last.max(committed));
    let of_theirs =
        |source: &&Source| source.theirs && source.last > confirmed && !ours.has_header_for(source);
    let taken = merged.sources.iter().find(of_theirs).map(|source| source.first.max(confirmed + 1));
    let beyond = ours.ledger.lost.then(|| merged.end.min(confirmed.saturating_add(1)));
    taken.into_iter().chain(beyond).min()
}

impl Salvage {
    /// Returns whether a local batch header records the id and checksum of the entry in `source`.
    fn has_header_for(&self, source: &Source) -> bool {
        let index = source.first;
        let range = self.ledger.range_at(index);
        let is_bad =
            range.is_some_and(|range| matches!(range.status, EntryStatus::BadPayload { .. }));
        index == source.last && is_bad && !self.ledger.may_be_replaced(index)
    }
}

/// Checks that the logs agree on the id of every entry that both know.
fn check_ids(ours: &Ledger, theirs: &Ledger) -> Result<(), Refusal> {
    for range in &ours.ranges {
        let mut at = range.first;
        while at <= range.last {
            let last = theirs.same_status_until(at).min(ours.same_status_until(at));
            let known = !ours.may_be_replaced(at) && !theirs.may_be_replaced(at);
            if let Some((own, other)) = ours.id(at).zip(theirs.id(at)).filter(|_| known)
                && own != other
            {
                let describe = |id: EntryId| format!("of term {}", id.term);
                let (ours, theirs) = (describe(own), describe(other));
                return Err(Refusal::ReplicaConflicts { index: at, ours, theirs });
            }
            at = last.min(range.last) + 1;
        }
    }
    Ok(())
}

/// Checks that the logs agree on payload checksums, from shortly before the first unusable entry.
/// For a corrupt local payload, the checksum in its batch header is compared.
fn check_checksums(
    ours: &Salvage,
    (theirs, peer): LogSource<'_>,
    fs: &dyn Fs,
) -> Result<(), RepairError> {
    let from = ours.ledger.first_unusable().saturating_sub(NEIGHBOURS);
    for range in ours.ledger.ranges.iter().filter(|range| range.last >= from) {
        let mut at = range.first.max(from);
        while at <= range.last {
            let last = theirs.ledger.same_status_until(at).min(ours.ledger.same_status_until(at));
            let last = last.min(range.last).min(at.saturating_add(COMPARE_STEP));
            let there = theirs.ledger.range_at(at).is_some_and(EntryRange::is_intact);
            if there && !ours.ledger.may_be_replaced(at) && !theirs.ledger.may_be_replaced(at) {
                let own = match range.status {
                    EntryStatus::BadPayload { crc, .. } => vec![crc],
                    EntryStatus::Intact { .. } => checksums((ours, fs), (at, last))?,
                    EntryStatus::Missing => Vec::new(),
                };
                let others = checksums((theirs, peer), (at, last))?;
                if let Some(i) = own.iter().zip(&others).position(|(a, b)| a != b) {
                    let describe = |crc: u32| format!("of checksum {crc:08x}");
                    let (ours, theirs) = (describe(own[i]), describe(others[i]));
                    let index = at + i as u64;
                    return Err(Refusal::ReplicaConflicts { index, ours, theirs }.into());
                }
            }
            at = last + 1;
        }
    }
    Ok(())
}

/// Computes the payload checksums of the entries in the inclusive `range`.
fn checksums((log, fs): LogSource<'_>, range: (Index, Index)) -> Result<Vec<u32>> {
    let mut crcs = Vec::new();
    cursor::read((fs, log), range, &mut |entry| {
        crcs.push(crc32fast::hash(&entry.payload));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(crcs)
}
