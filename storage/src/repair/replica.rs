//! Decides which lost entries can be copied from a replica, and validates them. Only reads.
//!
//! The replica is rejected unless the logs agree on every entry that both hold. All such entries
//! are compared by index, term and tag, and by a fingerprint of their plaintext, so the two logs may
//! have different modes and keys. Of a corrupt local payload, only the CRC is known. It can reject a
//! copy, but never confirms one.
//!
//! A copy is *confirmed* if the replica has committed it, or if both logs hold an entry of one
//! leader at or after its index (Raft's Log Matching property). Other copies are reported as
//! unproven, and may only end the log: see [`LogPair::first_doubtful`].
//!
//! An application without terms stores every entry with term 0, and keeps the real term in the
//! payload. Equal ids then prove nothing. Both logs hold an entry only if its payloads are equal, or
//! by the evidence in [`termless`](super::termless), and no unconfirmed entry is copied. In logs that
//! the openraft adapter has marked, different payloads prove nothing, and the ids decide.
//!
//! INVARIANT: a copied entry is placed next to a local one only if both are shown to belong to one
//! history. A leader checks only a follower's last entry, so Raft would never correct the join.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use crate::{
    assess::{
        AssessedLog,
        entries::Fingerprint,
        ledger::{EntryStatus, Ledger},
    },
    clients::openraft::OpenraftSlots,
    entry::{EntryId, Index},
    envelope::Mode,
    error::Result,
    repair::{
        Refusal, RepairError,
        fingerprints::fingerprints,
        salvage::{LogPair, LogSource},
    },
    snapshot::continuity::KnownId,
};

/// How many payloads are compared in one step, to bound memory use.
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
    /// Copies up to this index are confirmed.
    pub(crate) confirmed: Index,
    /// The first entry that may belong to another history than its neighbors. The repaired log must
    /// end before this index.
    pub(crate) maybe_stale: Option<Index>,
    /// One past the replica's last entry that the local log may have held, unless the replica has
    /// lost its end too.
    pub(crate) replica_end: Option<Index>,
    /// A suspect local entry that equals a confirmed one of the replica, if `sources` ends before
    /// it. By Log Matching, it confirms the suspect entries that the replica has trimmed.
    pub(crate) confirmed_suspect: Option<EntryId>,
    /// See [`Plan::differing_entries`](super::Plan::differing_entries).
    pub(crate) differing_entries: u64,
}

/// What the payloads show about the entries that have the same id in both logs.
#[derive(Clone, Copy, Debug, Default)]
struct Agreement {
    /// The last equal entry that no lost batch can have replaced.
    last_equal: Option<Index>,
    /// The first equal entry that is suspect.
    first_equal_suspect: Option<Index>,
    /// A suspect entry without a term is not shown to equal the replica's.
    has_different: bool,
    /// The first of those that is shown to differ, with the local CRC and the replica's.
    first_difference: Option<(Index, [u32; 2])>,
    has_equal: bool,
    /// The number of entries that count as equal by their ids, although their payloads differ.
    differing_entries: u64,
}

impl LogPair<'_> {
    /// Chooses the ranges of `replica` that replace the unusable ranges of `local`, up to but
    /// excluding `known_end`. If the end of the local log is lost, continues past `known_end` until
    /// the replica's end, or its first entry of a term that the local node never saw. Stops at an
    /// entry that is unusable in both logs.
    pub(super) fn merge(self, known_end: Index) -> Result<MergedEntries, RepairError> {
        let Self { local, replica } = self;
        let ours = &local.log.ledger;
        let theirs = &replica.log.ledger;
        let agreement = self.check_agreement()?;
        check_bases(ours, theirs)?;
        check_committed_last(local.log, replica.log)?;
        // A log cannot have held an entry whose term is higher than the term in its hard state.
        // Term 0 means that the application stores its hard state elsewhere.
        let term =
            Some(ours.state.hard_state.term).filter(|term| *term > 0 && !local.log.hidden.vote);
        let is_later = |id: EntryId| term.is_some_and(|term| id.term > term);
        let mut ids = theirs.certain_ranges(0).filter_map(|range| range.status.id(range.first));
        let first_later = ids.find(|id| is_later(*id)).map(|id| id.index);
        let possible_local_end = first_later.unwrap_or(theirs.state.next);
        let limit = if ours.is_end_lost { known_end.max(possible_local_end) } else { known_end };
        let mut merged = MergedEntries::default();
        let mut at = ours.first_unusable();
        while at < limit {
            let mut last = ours.same_status_until(at);
            let is_copied = !ours.is_usable(at);
            if is_copied {
                if !theirs.is_usable(at) {
                    break;
                }
                last = last.min(theirs.same_status_until(at)).min(limit - 1);
            }
            merged.sources.push(Source { first: at, last, theirs: is_copied });
            at = last + 1;
        }
        merged.end = at;
        merged.differing_entries = agreement.differing_entries;
        check_term_order(ours, theirs, &merged.sources)?;
        merged.replica_end = first_later.or((!theirs.is_end_lost).then_some(theirs.state.next));
        let matched = last_matched(local.log, theirs, agreement);
        merged.confirmed = replica.log.commit().max(matched.unwrap_or(0));
        let shared =
            agreement.first_equal_suspect.filter(|at| (merged.end..=merged.confirmed).contains(at));
        merged.confirmed_suspect = shared.and_then(|at| ours.id(at));
        // If the local tail is lost, the indexes after the copies are unconfirmed too.
        let in_tail = ours.is_end_lost.then(|| merged.end.min(merged.confirmed.saturating_add(1)));
        let unconfirmed: Vec<_> = unconfirmed_starts(&merged).collect();
        merged.unproven = unconfirmed.iter().copied().chain(in_tail).min();
        // No leader can check an entry without a term, so an unconfirmed one would stay.
        let is_termless = |at: &Index| theirs.id(*at).is_some_and(|id| id.term == 0);
        let mut termless = unconfirmed.into_iter().filter(is_termless);
        let unchecked = termless.find(|&at| !self.has_lost_batches(at));
        let doubtful = self.first_doubtful(&merged, agreement);
        merged.maybe_stale = doubtful.into_iter().chain(unchecked).min();
        Ok(merged)
    }

    /// Returns whether the replica is shown to hold, or to have just trimmed, the local entry `own`.
    pub(super) fn is_in_replica(self, own: KnownId) -> Result<bool> {
        let Self { local, replica } = self;
        let EntryId { index: at, term, .. } = own.id();
        let theirs = &replica.log.ledger;
        let has_same_id = theirs.has_entry(own) == Some(true);
        if !has_same_id || term > 0 {
            return Ok(has_same_id);
        }
        let are_readable = local.log.ledger.is_usable(at) && theirs.is_usable(at);
        Ok(are_readable && fingerprints(local, at..=at)? == fingerprints(replica, at..=at)?)
    }

    /// Returns the first copy that may be the entry of a deposed leader, and that must not stay in
    /// the log until the next leader checks it. That is a copy that is not shown to follow the
    /// local entry before it, or an unconfirmed copy that
    ///
    /// - precedes a local entry,
    /// - stands for a committed entry, or
    /// - takes the place of a different entry, unless the current leader would have replaced that
    ///   too.
    fn first_doubtful(self, merged: &MergedEntries, agreement: Agreement) -> Option<Index> {
        let local = self.local.log;
        let (ours, theirs) = (&local.ledger, &self.replica.log.ledger);
        let runs = merged.sources.chunk_by(|a, b| a.theirs == b.theirs).filter(|run| run[0].theirs);
        let mut starts = runs.map(|run| run[0].first);
        let unjoined = starts.find(|&at| !follows_local(ours, theirs, at, agreement));
        let last_local = merged.sources.iter().rfind(|source| !source.theirs);
        let may_lack_committed = !has_current_leader(ours, theirs);
        let may_replace = !may_lack_committed && !local.hidden.vote;
        let ends_differently = ours
            .missing_last_id()
            .is_some_and(|own| theirs.id(own.index).is_some_and(|other| other != own));
        // Within a source, neither log changes its term.
        let unconfirmed = unconfirmed_starts(merged).find(|&at| {
            last_local.is_some_and(|source| at < source.first)
                || (may_lack_committed && local.has_committed_or_marked(at))
                || ends_differently
                || (!may_replace && ours.id(at).is_some_and(|own| Some(own) != theirs.id(at)))
        });
        // Suspect entries that the replica also has may end the log, if a loss follows them anyway.
        let unshared = unconfirmed.and_then(|from| {
            let rest = merged.sources.iter().skip_while(|source| source.last < from);
            let copies = rest.take_while(|source| source.theirs);
            copies.map(|source| source.first.max(from)).find(|&at| ours.id(at) != theirs.id(at))
        });
        let stranded = self.first_stranded(&merged.sources, agreement);
        [unjoined, unshared.or(unconfirmed), stranded].into_iter().flatten().min()
    }

    /// Returns the first local entry after a copy that nothing shows to be the entry which it
    /// replaces. The replica may have committed another leader's.
    fn first_stranded(self, sources: &[Source], agreement: Agreement) -> Option<Index> {
        let local = self.local.log;
        let (ours, theirs) = (&local.ledger, &self.replica.log.ledger);
        let matched = last_matched(local, theirs, agreement);
        // A leader has every entry that was committed up to its term.
        let their_term = Some(theirs.state.hard_state.term).filter(|term| *term > 0);
        let has_later_leader =
            |at| ours.id(at).zip(their_term).is_some_and(|(next, term)| next.term >= term);
        let joins = sources.windows(2).filter(|pair| pair[0].theirs && !pair[1].theirs);
        let is_confirmed = |copy| local.has_committed_or_marked(copy) || matched >= Some(copy);
        joins.map(|pair| pair[1].first).find(|&at| !is_confirmed(at - 1) && !has_later_leader(at))
    }

    /// Checks that the logs agree on the id and the payload of every entry that both know.
    fn check_agreement(self) -> Result<Agreement, RepairError> {
        let Self { local, replica } = self;
        let ours = &local.log.ledger;
        let theirs = &replica.log.ledger;
        let identified = self.identified_payloads()?;
        let mut agreement = Agreement::default();
        // The replica's fingerprints from `at` on. Each corrupt local payload is a step of its own.
        let mut copies = Vec::new().into_iter();
        let mut at = ours.state.first;
        while at < ours.state.next {
            let is_compared = ours.id(at).is_some() && theirs.is_usable(at);
            let step = if is_compared { COMPARE_STEP } else { Index::MAX };
            let step_last = at.saturating_add(step).min(ours.state.next - 1);
            let their_last = match copies.len() {
                0 => theirs.same_status_until(at).min(step_last),
                len => at + (len as u64 - 1),
            };
            let last = their_last.min(ours.same_status_until(at));
            let count = usize::try_from(last - at + 1).unwrap_or(usize::MAX);
            match ours.id(at).zip(theirs.certain_id(at)) {
                Some((own, other)) if own == other && theirs.is_usable(at) => {
                    if copies.len() == 0 {
                        copies = fingerprints(replica, at..=their_last)?.into_iter();
                    }
                    let step = &copies.as_slice()[..count.min(copies.len())];
                    let compared = compare_payloads(local, at..=last, step, &identified)?;
                    agreement.add(self, at..=last, &compared)?;
                }
                Some((own, other)) if own != other && ours.certain_id(at).is_some() => {
                    return Err(term_conflict(own, other).into());
                }
                _ => {}
            }
            copies.nth(count - 1);
            at = last + 1;
        }
        // A lost batch may have replaced committed indexes, but nothing shows that it did.
        let committed = local.log.commit().min(replica.log.commit());
        let conflict = agreement.first_difference.filter(|_| !agreement.has_equal);
        match conflict.filter(|&(index, _)| index <= committed && !self.has_lost_batches(index)) {
            Some((index, crcs)) => Err(self.payload_conflict(index, crcs).into()),
            None => Ok(agreement),
        }
    }

    /// Returns the refusal for two payloads of one id, with the local CRC and the replica's.
    fn payload_conflict(self, index: Index, crcs: [u32; 2]) -> Refusal {
        // A checksum would reveal a short payload of an encrypted log.
        let modes = [self.local, self.replica].map(|log| log.store.codec.mode());
        let [ours, theirs] = match modes.contains(&Mode::Encrypted) {
            _ if crcs[0] == crcs[1] => ["of another content", "of one content"].map(str::to_owned),
            true => ["of another checksum", "of one checksum"].map(str::to_owned),
            false => crcs.map(|crc| format!("of checksum {crc:08x}")),
        };
        Refusal::ReplicaConflicts { index, ours, theirs }
    }

    /// Returns whether the two logs may store the entry `id` with different bytes.
    fn id_decides(self, id: EntryId) -> bool {
        let slots = |it: LogSource<'_>| it.log.openraft_slots(&it.store.codec, it.store.log_id);
        let ours = self.local.log;
        let may_have_lost_mark = ours.slots_doubtful && ours.ledger.client().is_none();
        let is_same_kind = slots(self.local).is_some() || may_have_lost_mark;
        is_same_kind && OpenraftSlots::id_decides(slots(self.replica), id)
    }
}

/// Checks that the logs agree on the entry just before the first one of each, and that the replica
/// agrees with the local snapshot if the local entry cannot be compared.
fn check_bases(ours: &Ledger, theirs: &Ledger) -> Result<(), Refusal> {
    let starts = [ours, theirs].map(|log| ours.known_id(log.state.first.checked_sub(1)?));
    let is_uncertain =
        |id: &EntryId| id.index >= ours.state.first && ours.certain_id(id.index).is_none();
    let marked = ours.state.mark.map(|mark| mark.id).filter(is_uncertain).map(KnownId::Covered);
    for own in starts.into_iter().flatten().chain(marked) {
        if let Some(other) = theirs.known_id(own.id().index)
            && theirs.has_entry(own) == Some(false)
        {
            return Err(term_conflict(own.id(), other.id()));
        }
    }
    Ok(())
}

/// Checks that the logs have not committed different entries at the index of a missing last entry.
fn check_committed_last(ours: &AssessedLog, theirs: &AssessedLog) -> Result<(), Refusal> {
    let Some(own) = ours.ledger.missing_last_id() else { return Ok(()) };
    let is_committed = ours.has_committed(own.index) && theirs.has_committed(own.index);
    match theirs.ledger.certain_id(own.index) {
        Some(other) if is_committed && other != own => Err(term_conflict(own, other)),
        _ => Ok(()),
    }
}

fn term_conflict(own: EntryId, other: EntryId) -> Refusal {
    let [ours, theirs] = [own, other].map(|id| match own.term == other.term {
        true => format!("of term {} with tag {}", id.term, id.tag),
        false => format!("of term {}", id.term),
    });
    Refusal::ReplicaConflicts { index: own.index, ours, theirs }
}

/// Returns whether the replica's last entry is from the local node's current term or a later one.
/// Its leader had every entry that the node knows to be committed (Leader Completeness).
fn has_current_leader(ours: &Ledger, theirs: &Ledger) -> bool {
    let term = ours.state.hard_state.term;
    let ids = theirs.certain_ranges(0).filter_map(|range| range.status.id(range.last));
    // Tags distinguish several leaders of one term.
    let is_current = |id: EntryId| id.term == term && ours.tags().leader_tag(id) == 0;
    // With term 0, the application has no terms, or stores its hard state elsewhere.
    term > 0 && ids.last().is_some_and(|last| last.term > term || is_current(last))
}

/// Returns whether the replica's entry at `index` is shown to follow the local entry before it,
/// given that the logs agree on every id that both know.
fn follows_local(ours: &Ledger, theirs: &Ledger, index: Index, agreement: Agreement) -> bool {
    let Some(before) = index.checked_sub(1).and_then(|at| ours.id(at)) else { return true };
    let committed = ours.state.hard_state.commit.min(theirs.state.hard_state.commit);
    let is_shared = |id: EntryId| id.term > 0 && theirs.known_id(id.index).is_some();
    is_shared(before)
        || before.index <= committed
        || agreement.last_equal >= Some(before.index)
        || theirs.id(index).is_some_and(|copied| ours.have_same_leader(before, copied))
        || ours.anchor(index).is_some_and(is_shared)
}

/// Checks that no copy has a later term than the local entry after it, which the replica may lack.
fn check_term_order(ours: &Ledger, theirs: &Ledger, sources: &[Source]) -> Result<(), Refusal> {
    for pair in sources.windows(2).filter(|pair| pair[0].theirs && !pair[1].theirs) {
        let index = pair[0].last;
        let Some((copied, next)) = theirs.id(index).zip(ours.id(index + 1)) else { continue };
        if copied.term > next.term {
            let ours = format!("of term {} or lower", next.term);
            let theirs = format!("of term {}", copied.term);
            return Err(Refusal::ReplicaConflicts { index, ours, theirs });
        }
    }
    Ok(())
}

/// Returns the last index from the damage on up to which Log Matching shows the logs to be equal.
fn last_matched(local: &AssessedLog, theirs: &Ledger, agreement: Agreement) -> Option<Index> {
    let ours = &local.ledger;
    let from = ours.first_unusable();
    let last_ids =
        |log| Ledger::certain_ranges(log, from).filter_map(|range| range.status.id(range.last));
    let mut own_ids: Vec<_> = last_ids(ours).chain(ours.missing_last_id()).collect();
    own_ids.extend(local.commit_in_slot);
    own_ids.sort_by_key(|id| id.index);
    let own_ids = own_ids.into_iter().filter(|id| id.term > 0);
    let leader = |id: EntryId| (id.term, ours.tags().leader_tag(id));
    let last_by_leader: BTreeMap<_, _> = own_ids.map(|id| (leader(id), id.index)).collect();
    last_ids(theirs)
        .filter_map(|id| Some(id.index.min(*last_by_leader.get(&leader(id))?)))
        .chain(agreement.last_equal.filter(|index| *index >= from))
        .max()
}

/// Returns the first unconfirmed index of each copied range that has one.
fn unconfirmed_starts(merged: &MergedEntries) -> impl Iterator<Item = Index> {
    let unconfirmed = merged.sources.iter().filter(|it| it.theirs && it.last > merged.confirmed);
    unconfirmed.map(|source| source.first.max(merged.confirmed + 1))
}

impl Agreement {
    /// Adds the `compared` payloads of `indexes`, which have one status and the same ids in both logs.
    fn add(
        &mut self,
        logs: LogPair<'_>,
        indexes: RangeInclusive<Index>,
        compared: &[Comparison],
    ) -> Result<(), RepairError> {
        let ours = &logs.local.log.ledger;
        let first = *indexes.start();
        let is_suspect = ours.certain_id(first).is_none();
        // A lost batch can have replaced an entry with one of the same id only if it has no term.
        let may_differ = is_suspect && ours.id(first).is_some_and(|id| id.term == 0);
        let id_decides = ours.id(first).is_some_and(|id| logs.id_decides(id));
        if id_decides {
            let differing = compared.iter().filter(|it| matches!(it, Comparison::Different(_)));
            self.differing_entries += differing.count() as u64;
        }
        let is_equal = |it: &&Comparison| id_decides || matches!(it, Comparison::Equal);
        let equal_count = compared.iter().take_while(is_equal).count();
        let end = first + equal_count as u64;
        self.has_equal |= equal_count > 0;
        if let Some(&Comparison::Different(crcs)) = compared.get(equal_count) {
            if !may_differ {
                return Err(logs.payload_conflict(end, crcs).into());
            }
            self.first_difference.get_or_insert((end, crcs));
        }
        if end > first && !is_suspect {
            self.last_equal = Some(end - 1);
        } else if end > first && !self.has_different {
            self.first_equal_suspect.get_or_insert(first);
        }
        self.has_different |= may_differ && indexes.contains(&end);
        Ok(())
    }
}

/// How the two payloads of one id are shown to relate.
enum Comparison {
    Equal,
    /// With the local CRC and the replica's, which may be the same.
    Different([u32; 2]),
}

/// Compares the payloads of `indexes` with their `copies`. Returns nothing for a corrupt one that has
/// no term and is not `identified`.
fn compare_payloads(
    local: LogSource<'_>,
    indexes: RangeInclusive<Index>,
    copies: &[Fingerprint],
    identified: &BTreeSet<Index>,
) -> Result<Vec<Comparison>> {
    let first = *indexes.start();
    let status = local.log.ledger.range_at(first).map(|range| range.status);
    if let Some(EntryStatus::BadPayload { term, crc, .. }) = status {
        let is_identified = term > 0 || identified.contains(&first);
        return Ok(match crc.zip(copies.first()) {
            Some((crc, copy)) if crc != copy.crc => vec![Comparison::Different([crc, copy.crc])],
            Some(_) if is_identified => vec![Comparison::Equal],
            _ => Vec::new(),
        });
    }
    let pairs = fingerprints(local, indexes)?.into_iter().zip(copies);
    let compared = pairs.map(|(own, copy)| match own == *copy {
        true => Comparison::Equal,
        false => Comparison::Different([own.crc, copy.crc]),
    });
    Ok(compared.collect())
}
