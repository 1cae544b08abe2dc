//! Determines each group's final hard state and losses at the end of the newest segment.
//!
//! For a gap that no record of a group follows, [`GapAttribution`] decides which groups it may
//! affect. Does no I/O.
//!
//! INVARIANT: a group's hard state counts as known only if no lost batch can have changed it.

use std::collections::BTreeMap;

use super::SegmentReplay;
use crate::{
    assess::{
        AssessedLog,
        effect::{CauseEvidence, hidden_by, tail_loss},
        group::HiddenHardState,
        records::SegmentScan,
        standing::{Damage, InNewest},
    },
    batch::{
        Class,
        groups::{
            GroupNumber,
            attribution::{GapAttribution, GapImpact, LostRange},
            corruption::GroupCorruption,
        },
    },
    error::Reason,
    hard_state::data_loss::DataLoss,
};

/// How many group numbers to skip if a segment is lost. Groups may have been added in that segment,
/// and their numbers must not be reused.
const GROUP_NUMBERS_TO_SKIP: GroupNumber = 1 << 24;

impl SegmentReplay<'_> {
    /// Determines each group's final hard state and losses after the newest segment has been read.
    pub(super) fn finish(&mut self, scan: &SegmentScan) {
        let SegmentScan { ending, latest, .. } = scan;
        let mut attribution = scan.attribution.clone();
        let mut shared = latest.shared;
        if self.store.is_newest_lost {
            let segment = self.header.id;
            let from = ending.valid_end;
            let prev_seq = Some(ending.seq);
            attribution.add_gap(LostRange { segment, from, to: u64::MAX, prev_seq });
            self.hidden = HiddenHardState::ALL;
            self.hiding_gap = Some(from);
        }
        if self.store.is_newest_lost || shared.next_group == 0 {
            shared.next_group = shared.next_group.saturating_add(GROUP_NUMBERS_TO_SKIP);
        }
        for (&number, live) in &latest.others {
            // A group that appears only after the end of valid data has an empty log.
            let log = self.log(number);
            if log.key.is_some() || log.last_write_seq.is_some() {
                // The replay has met this group before, so its log need not be empty.
                log.identify(live.created);
            } else {
                log.create(live.created);
            }
        }
        let mut logs = std::mem::take(&mut self.store.logs);
        // A key is added again only after its group was destroyed, even if that record is lost.
        let by_key: BTreeMap<_, _> = logs.values().map(|log| (log.key, log.number)).collect();
        logs.retain(|number, log| {
            *number == 0 || (log.key.is_some() && by_key[&log.key] == *number)
        });
        for log in logs.values_mut() {
            self.finish_log(log, scan, &attribution);
        }
        self.store.recorded_corrupt.retain(|number, _| logs.contains_key(number));
        self.store.logs = logs;
        self.store.shared = shared;
        self.store.has_unattributed_gap = attribution.first_unattributed().is_some();
    }

    fn finish_log(&self, log: &mut AssessedLog, scan: &SegmentScan, attribution: &GapAttribution) {
        let SegmentScan { ending, latest, .. } = scan;
        let number = log.number;
        let records_writers = self.header.format.records_writers();
        if log.ledger.start_unknown {
            log.ledger.reset_as_lost(log.initial.first);
        }
        // Hard state from an older segment must never override that of the newest segment.
        let other = latest.others.get(&number).map(|live| &live.hard_state);
        if let Some(newest) = if number == 0 { Some(&latest.group0) } else { other } {
            newest.copy_to(&mut log.ledger.state);
        }
        let is_listed = self.rows_read.contains(&number) || self.created.contains(&number);
        log.in_newest = if !records_writers && self.has_state != Some(true) {
            InNewest::StateLost
        } else if self.store.ending.is_some() && (is_listed || number != 0 && !self.has_gap) {
            InNewest::Current
        } else {
            InNewest::Unknown
        };
        log.may_lack_first_entries = !log.has_state() && !self.store.segments_with_gaps.is_empty();
        let mut tail = tail_loss(ending, latest, number, log.last_write_seq.unwrap_or(ending.seq));
        if records_writers {
            let may_have_written = self.attribute_damage(log, attribution);
            if may_have_written {
                tail = tail.max(Some(DataLoss::UnprovenTail));
                log.may_be_in_gap = log.corruption().is_none();
            }
            if !log.hidden.vote {
                // No newer term is lost, so no leader has replaced the entries of this one.
                log.ledger.confirm_term(log.ledger.state.hard_state.term);
            }
        } else {
            log.hidden = self.hidden;
            if self.store.is_newest_lost {
                // This segment is not the end of the log.
                tail = None;
            }
        }
        log.lose_tail(tail);
        let HiddenHardState { vote, any } = log.hidden;
        debug_assert!(any || !vote, "group {number} has a known hard state but a hidden vote");
        debug_assert!(
            vote || records_writers || !self.store.is_newest_lost,
            "the vote counts as known although the successor of segment {} is lost",
            self.header.id
        );
    }

    /// Decides whether a group of a multi-group store is corrupt, and whether its hard state is
    /// known. Returns whether the group may have written in an unattributed gap.
    fn attribute_damage(&self, log: &mut AssessedLog, attribution: &GapAttribution) -> bool {
        // A marker that shows which groups wrote in a gap also repeats their hard state. Only an
        // unattributed gap can therefore hide a vote.
        let unattributed = attribution.first_unattributed();
        let may_hide_vote = unattributed.is_some_and(|gap| self.hiding_gap >= Some(gap.from));
        let impact = attribution.impact_on(log.number);
        // If an earlier open marked the group as corrupt, it stopped replaying the group at the
        // damage, so the group's last batches may be gone.
        let mut is_end_lost = log.is_marked_corrupt();
        match impact {
            GapImpact::Affected(gap) | GapImpact::Unknown(gap) if may_hide_vote => {
                log.replace_cause(GroupCorruption::of_gap(&gap));
                is_end_lost = true;
            }
            GapImpact::Affected(LostRange { segment, from: offset, .. }) => {
                let reason = if log.has_state() { Reason::MissingBatch } else { Reason::State };
                log.add_cause(GroupCorruption { segment, offset, reason });
                is_end_lost |= unattributed.is_some();
            }
            GapImpact::Unknown(_) | GapImpact::Unaffected => {}
        }
        if is_end_lost || self.may_end_in_older_gap(log) {
            log.add_gap(None);
        }
        let newest = self.header.id;
        let may_hide_mark = self.header.confines_damage()
            && !self.rows_read.contains(&log.number)
            && log.unmarked_in != Some(newest);
        if may_hide_mark && let Some(offset) = self.state_gap {
            // A repair stores this cause, from which the next one infers the same doubt.
            log.replace_cause(GroupCorruption { segment: newest, offset, reason: Reason::State });
        }
        if let Some(Damage { cause, lost_slots, .. }) = log.damage {
            let GroupCorruption { segment, reason, .. } = cause;
            let headers = self.store.segments.iter().map(|it| &it.header).chain([&self.header]);
            log.hidden = hidden_by(CauseEvidence {
                reason,
                is_attributed: segment == self.header.id && !is_end_lost,
                is_in_chain: headers.filter_map(|it| it.predecessor).any(|it| it.id == segment),
                may_hide_cause: log.unmarked_in < Some(segment),
                is_ordered: lost_slots == Class::Ordered,
            });
            log.slots_doubtful = true;
        }
        matches!(impact, GapImpact::Unknown(_))
    }

    /// Returns whether the group's row is lost, and may have been the only record that its last
    /// batches lay in a gap of the predecessor.
    fn may_end_in_older_gap(&self, log: &AssessedLog) -> bool {
        let is_row_lost = self.state_gap.is_some() && !self.rows_read.contains(&log.number);
        let Some(older) = self.header.predecessor.filter(|_| is_row_lost) else { return false };
        self.store.segments_with_gaps.contains(&older.id)
            && log.last_write_seq.is_some_and(|seq| seq <= older.last_seq)
    }
}
