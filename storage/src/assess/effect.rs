//! The decision tables of the assessment. Tests check each one for every combination of its inputs.
//! In this module, "row" means a row of such a table.

use super::group::HiddenHardState;
use crate::{
    batch::groups::{GroupNumber, IDLE_SEQS, hard_states::LatestHardStates},
    error::Reason,
    hard_state::data_loss::DataLoss,
    segment::{length::LengthVerdict, verdict::Verdict, walk::WalkEnd},
};

/// What a defect means for a group, from the mildest to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    /// The group has lost nothing that it needs.
    Harmless,
    /// The group opens, but needs a repair: some entries may be unreadable.
    Degraded,
    /// The group cannot be opened. The others can.
    Corrupt,
    /// The directory cannot be opened.
    Refused,
}

/// How an open meets the damaged part of the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// It is in the newest segment, on which every group's state depends.
    Newest,
    /// It is in a sealed segment that an open has to scan, or the segment is lost.
    Scanned,
    /// An index file locates the entries, so an open does not depend on the damaged batches.
    Indexed,
    /// As `Indexed`, and the index file is known to list everything that those batches held.
    Described,
}

/// Whether a group wrote any of the lost changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wrote {
    No,
    Yes,
    /// No record shows which groups did.
    Unknown,
}

/// The evidence about lost changes and one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LostChanges {
    pub(super) place: Place,
    /// The format can mark single groups as corrupt.
    pub(super) is_confined: bool,
    /// No disk fault explains the damage.
    pub(super) is_invalid: bool,
    pub(super) wrote: Wrote,
    /// The group has live entries in or before the segment. For `Place::Described`, it has live
    /// entries in the lost batches. The next State repeats everything else that they changed.
    pub(super) is_needed: bool,
}

/// Returns the effect of lost changes on a group.
pub(super) const fn effect_of(lost: LostChanges) -> Effect {
    use {Effect::*, Place::*, Wrote::*};
    let LostChanges { place, is_confined, is_invalid, wrote, is_needed } = lost;
    match (place, is_confined, is_invalid, wrote, is_needed) {
        (Newest | Scanned, false, _, _, _) => Refused,
        (Newest | Scanned, true, true, _, _) => Refused,
        (Newest, true, false, Unknown, _) => Refused,
        (Newest, true, false, Yes, _) => Corrupt,
        (Newest, true, false, No, _) => Harmless,
        (Scanned, true, false, Yes | Unknown, true) => Corrupt,
        (Scanned, true, false, No, _) | (Scanned, true, false, _, false) => Harmless,
        // A single log would not open without the index file.
        (Indexed, false, _, _, _) => Degraded,
        (Indexed, true, _, Yes | Unknown, true) => Degraded,
        (Indexed, true, _, No, _) | (Indexed, true, _, _, false) => Harmless,
        (Described, _, _, _, true) => Degraded,
        (Described, _, _, _, false) => Harmless,
    }
}

/// Returns what a group may have lost after the valid data of the newest segment. `last_write` is
/// the sequence number of its last readable batch.
pub(crate) fn tail_loss(
    ending: &WalkEnd,
    latest: &LatestHardStates,
    number: GroupNumber,
    last_write: u64,
) -> Option<DataLoss> {
    // A group that was idle for more than `IDLE_SEQS` has a marker after its next batch. It can
    // have lost a batch only if a header past the end of valid data shows that it wrote.
    let is_idle = ending.seq.saturating_add(1).saturating_sub(last_write) > IDLE_SEQS.into()
        && !latest.wrote_after_end.contains(&number);
    if ending.length == LengthVerdict::Truncated {
        // A truncated file can have lost both copies of any group's vote.
        return Some(DataLoss::Vote);
    }
    (ending.verdict == Verdict::Unproven && !is_idle).then_some(DataLoss::UnprovenTail)
}

/// The evidence about the cause for which a group is corrupt.
#[derive(Clone, Copy, Debug)]
pub(super) struct CauseEvidence {
    pub(super) reason: Reason,
    /// The damage is in the newest segment, and a later marker repeats the hard state.
    pub(super) is_attributed: bool,
    /// The damaged segment is still part of the chain.
    pub(super) is_in_chain: bool,
    /// Nothing shows that the group was usable in the damaged segment's State.
    pub(super) may_hide_cause: bool,
    /// The corrupt slot values are of class `Ordered`, so they are no part of the hard state.
    pub(super) is_ordered: bool,
}

/// Returns which parts of a corrupt group's hard state may be lost.
///
/// Both a repair and an open can mark a group as corrupt. If the vote may be lost, a repair gives
/// the reason `BatchHead`, `State` or `Meaning`, and removes the damaged segment from the chain. An
/// open marks a group only if it knows the vote, and keeps the segment. Once that segment has been
/// reclaimed, the two cases look the same.
pub(super) const fn hidden_by(cause: CauseEvidence) -> HiddenHardState {
    use Reason::{BatchHead, Meaning, Payload, State};
    let CauseEvidence { reason, is_attributed, is_in_chain, may_hide_cause, is_ordered } = cause;
    match (reason, may_hide_cause, is_attributed || is_in_chain) {
        // The lost row may have held an earlier cause, which the open could not see.
        (State, true, _) => HiddenHardState::ALL,
        (BatchHead | State | Meaning, _, false) => HiddenHardState::ALL,
        (Payload, _, _) => HiddenHardState { vote: false, any: !is_ordered },
        _ => HiddenHardState { vote: false, any: false },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> impl Iterator<Item = LostChanges> {
        let places = [Place::Newest, Place::Scanned, Place::Indexed, Place::Described];
        let pairs =
            places.map(|place| [Wrote::No, Wrote::Yes, Wrote::Unknown].map(|it| (place, it)));
        pairs.into_iter().flatten().flat_map(|(place, wrote)| {
            (0u8..8).map(move |bits| LostChanges {
                place,
                is_confined: bits & 1 != 0,
                is_invalid: bits & 2 != 0,
                wrote,
                is_needed: bits & 4 != 0,
            })
        })
    }

    /// Returns the condition that the manual gives for each effect.
    fn rows(it: LostChanges) -> [(Effect, bool); 4] {
        let is_read = matches!(it.place, Place::Newest | Place::Scanned);
        let hides_groups = it.place == Place::Newest && it.wrote == Wrote::Unknown;
        let stops_all = is_read && (!it.is_confined || it.is_invalid || hides_groups);
        let matters = match it.place {
            Place::Newest => it.wrote != Wrote::No,
            Place::Described => it.is_needed,
            Place::Scanned | Place::Indexed => {
                !it.is_confined || it.wrote != Wrote::No && it.is_needed
            }
        };
        [
            (Effect::Refused, stops_all),
            (Effect::Corrupt, !stops_all && matters && is_read),
            (Effect::Degraded, matters && !is_read),
            (Effect::Harmless, !stops_all && !matters),
        ]
    }

    #[test]
    fn every_combination_of_evidence_has_exactly_one_effect() {
        assert_eq!(all().count(), 96);
        for lost in all() {
            let fitting =
                rows(lost).into_iter().filter_map(|(effect, fits)| fits.then_some(effect));
            assert_eq!(fitting.collect::<Vec<_>>(), [effect_of(lost)], "{lost:?}");
        }
    }

    #[test]
    fn less_evidence_or_more_need_never_makes_the_effect_milder() {
        for lost in all() {
            let worse = [
                LostChanges { wrote: Wrote::Unknown, ..lost },
                LostChanges { is_needed: true, ..lost },
                LostChanges { is_confined: false, ..lost },
                LostChanges { is_invalid: true, ..lost },
            ];
            for other in worse {
                assert!(effect_of(other) >= effect_of(lost), "{lost:?} and {other:?}");
            }
        }
    }

    #[test]
    fn a_vote_counts_as_known_only_if_no_repair_can_have_marked_the_group() {
        use Reason::*;
        for reason in
            [BatchHead, State, Entries, MissingSegment, MissingBatch, Meaning, Header, Payload]
        {
            for bits in 0u8..16 {
                let [is_attributed, is_in_chain, may_hide_cause, is_ordered] =
                    [1, 2, 4, 8].map(|bit| bits & bit != 0);
                let cause = CauseEvidence {
                    reason,
                    is_attributed,
                    is_in_chain,
                    may_hide_cause,
                    is_ordered,
                };
                let may_be_of_repair =
                    [BatchHead, State, Meaning].contains(&reason) && !is_attributed && !is_in_chain;
                let vote = may_be_of_repair || reason == State && may_hide_cause;
                let any = vote || reason == Payload && !is_ordered;
                assert_eq!(hidden_by(cause), HiddenHardState { vote, any }, "{cause:?}");
            }
        }
    }

    #[test]
    fn only_an_idle_group_or_a_clean_end_loses_no_tail() {
        let seq = 3 * u64::from(IDLE_SEQS);
        let oldest_active = seq + 1 - u64::from(IDLE_SEQS);
        for bits in 0u8..16 {
            let [is_truncated, is_unproven, is_old, wrote_after_end] =
                [1, 2, 4, 8].map(|bit| bits & bit != 0);
            let ending = WalkEnd {
                seq,
                length: if is_truncated {
                    LengthVerdict::Truncated
                } else {
                    LengthVerdict::Plausible
                },
                verdict: if is_unproven { Verdict::Unproven } else { Verdict::CleanEnd },
                ..WalkEnd::default()
            };
            let mut latest = LatestHardStates::default();
            latest.wrote_after_end.extend(wrote_after_end.then_some(7));
            let loss = tail_loss(&ending, &latest, 7, oldest_active - u64::from(is_old));
            assert_eq!(loss == Some(DataLoss::Vote), is_truncated, "{bits:04b}");
            let may_lose = is_truncated || is_unproven && (!is_old || wrote_after_end);
            assert_eq!(loss.is_some(), may_lose, "{bits:04b}");
        }
    }
}
