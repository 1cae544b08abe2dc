//! Salvages group 0 of a multi-group store, as `repair::salvage` does for a single log.
//!
//! A gap affects group 0 only if it contained one of the group's batches. The group's next record
//! shows whether it did, because it refers to the group's previous batch by sequence number.

use std::{collections::BTreeSet, ops::ControlFlow};

use super::read::read;
use crate::{
    batch::{
        BadPayload,
        change::Change,
        groups::{
            attribution::{GapAttribution, LostRange},
            changes::{GroupChanges, RewriteRecord},
            seq_distance,
        },
        hard_state::GroupHardState,
    },
    error::{Reason, Result},
    fs::Fs,
    group::index::load::read_prefix,
    inspect::{chain::indexed_end, prefetch::ScannedSegment},
    layout::SegmentId,
    open::tail::ends_early,
    repair::salvage::{HiddenHardState, Salvage, SalvagedSegment},
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, Predecessor, SegmentHeader},
        scan::FoundBatch,
        walk::{BadBody, Gap, WalkEvent},
    },
};

/// Salvages the log of group 0 and the state of all other groups. The slice is the segment chain,
/// newest first. `is_newest` says whether its first segment is the newest file in the directory.
pub(crate) fn salvage(
    fs: &dyn Fs,
    found: Salvage,
    (segments, is_newest): (&[ScannedSegment], bool),
) -> Result<Salvage> {
    let Some(top) = segments.first() else { return Ok(found) };
    // If an index file records a sealed length, the segment had a successor, which is now lost.
    let gone = indexed_end(fs, &top.header).filter(|_| is_newest);
    let mut group0 = Group0Salvager {
        found,
        groups: false,
        last_write: None,
        attribution: GapAttribution::default(),
    };
    for (at, scanned) in segments.iter().enumerate().rev() {
        let newer = at.checked_sub(1).map(|at| segments[at].header);
        let named = newer.and_then(|newer| newer.predecessor);
        let sealed = scanned.sealed.or(gone.filter(|gone| gone.id == scanned.header.id));
        group0.replay_segment(fs, (scanned.header, sealed), named)?;
    }
    let is_newest = is_newest && gone.is_none();
    let mut groups = read(fs, top.header, (gone.map(|gone| gone.sealed_len), is_newest))?;
    let trusted = segments[1..].iter().filter(|scanned| is_index_trusted(fs, scanned));
    let trusted: BTreeSet<SegmentId> = trusted.map(|scanned| scanned.header.id).collect();
    let is_read = |id| id != top.header.id && !trusted.contains(&id);
    let hits = group0.attribution.affected_groups().iter().filter(|(_, gap)| is_read(gap.segment));
    groups.lost_in_older = hits.map(|(&number, gap)| (number, gap.segment)).collect();
    let mut found = group0.found;
    if let Some(group) = groups.groups.get(&0) {
        let ledger = &mut found.ledger;
        if group.corruption.is_some() && group.tail_may_be_lost {
            ledger.add_gap();
            ledger.confirm_term(group.current.hard_state.term);
        } else if group.tail_may_be_lost {
            found.unproven = Some(ledger.state.first_uncommitted());
            ledger.state.mark_tail_lost();
        }
        if group.may_hide_hard_state {
            (found.hidden, found.slots_doubtful) = (HiddenHardState::ALL, true);
        }
        found.hard_state = GroupHardState::of(&group.current);
        found.hard_state.copy_to(&mut ledger.state);
    }
    if found.ledger.start_unknown {
        found.ledger.reset_as_lost();
    }
    found.groups = Some(Box::new(groups));
    Ok(found)
}

/// Returns whether an open would trust this sealed segment's index file instead of scanning it.
fn is_index_trusted(fs: &dyn Fs, scanned: &ScannedSegment) -> bool {
    let Some(sealed) = scanned.sealed.filter(|_| scanned.indexed) else { return false };
    let last = read_prefix(fs, sealed.id).map_or(0, |prefix| prefix.last).max(BATCHES_OFFSET);
    let is_complete = |segment: &SegmentFile| !ends_early(segment, last, &sealed).unwrap_or(false);
    !scanned.header.groups || SegmentFile::open_any(fs, sealed.id).is_ok_and(|s| is_complete(&s))
}

struct Group0Salvager {
    found: Salvage,
    /// The segment being replayed uses the multi-group format.
    groups: bool,
    /// The sequence number of group 0's last batch, or `None` before the group's first record.
    last_write: Option<u64>,
    attribution: GapAttribution,
}

impl Group0Salvager {
    /// Replays one segment. `named` is the predecessor that the next newer segment records. It may
    /// be a different, missing segment.
    fn replay_segment(
        &mut self,
        fs: &dyn Fs,
        (header, sealed): (SegmentHeader, Option<Predecessor>),
        named: Option<Predecessor>,
    ) -> Result<()> {
        let segment = SegmentFile::open_any(fs, header.id)?.sealed_by(sealed);
        self.attribution.begin_segment();
        self.groups = header.groups;
        self.found.ledger.end_range();
        let (ending, _) = segment.walk(sealed.map(|sealed| sealed.sealed_len), true, |event| {
            event.report_to(header.id, &mut self.attribution);
            self.on_event(header.id, event);
            ControlFlow::Continue(())
        })?;
        if let Some(named) = named.filter(|named| named.last_seq != ending.seq) {
            let (from, before) = (ending.valid_end, Some(ending.seq));
            self.attribution.add_gap(LostRange {
                segment: named.id,
                from,
                to: named.sealed_len,
                prev_seq: before,
            });
        }
        let found = &mut self.found;
        found.batch_max = found.batch_max.max(header.batch_max);
        found.last_seq = found.last_seq.max(ending.seq);
        found.valid_end = ending.valid_end.max(header.initial_synced_len);
        let (end, after) = (ending.valid_end, found.ledger.state.clone());
        found.segments.push(SalvagedSegment { header, sealed, is_intact: true, end, after });
        Ok(())
    }

    fn on_event(&mut self, segment: u64, event: WalkEvent<'_>) {
        match event {
            WalkEvent::State(_, stated) => {
                let Some(row) = stated.rows.into_iter().find(|row| row.number == 0) else { return };
                self.compare(row.last_write_seq);
                let ledger = &mut self.found.ledger;
                // An open that found the group's row corrupt could only guess its index range.
                let is_guessed = row
                    .corruption
                    .is_some_and(|c| c.reason == Reason::State && c.segment != segment);
                if !is_guessed || ledger.start_unknown {
                    let _ = ledger.reconcile(&row.state);
                }
                if row.corruption.is_some() {
                    // An earlier open recorded the corruption. The row holds the state before it.
                    ledger.add_gap();
                    ledger.confirm_term(row.state.hard_state.term);
                }
                self.see_commit(row.state.hard_state.commit);
            }
            WalkEvent::Batch(at, _, group_changes) => {
                self.batch((segment, at), &group_changes, |_| true)
            }
            WalkEvent::BadBody(bad) => self.bad_body(segment, &bad),
            WalkEvent::Gap(gap) => self.gap(&gap),
            WalkEvent::MarkersMissing { .. } => self.found.ledger.end_range(),
            WalkEvent::NotZero { .. } => {}
        }
    }

    fn see_commit(&mut self, commit: u64) {
        self.found.commit_seen = self.found.commit_seen.max(commit);
    }

    /// Records the sequence number that a later record gives for the group's last batch. If it
    /// differs from that of the last batch read, a batch was lost.
    fn compare(&mut self, last_write: u64) {
        if self.last_write.replace(last_write).is_some_and(|before| before != last_write) {
            self.found.ledger.add_gap();
            self.found.slots_doubtful = true;
        }
    }

    fn batch(
        &mut self,
        (segment, at): (u64, &FoundBatch),
        group_changes: &GroupChanges,
        is_valid: impl Fn(&Change) -> bool,
    ) {
        let seq = at.header.seq;
        match group_changes {
            GroupChanges::Marker(summary) => {
                if let Some((_, back)) = summary.writers.iter().find(|(number, _)| *number == 0) {
                    let last_write = self
                        .last_write
                        .filter(|last_write| seq_distance(seq, seq.min(*last_write)) == *back);
                    self.compare(last_write.unwrap_or_else(|| seq.saturating_sub((*back).into())));
                }
                let group0 = summary.hard_states.iter().find(|(number, _)| *number == 0);
                if let Some((term, _)) = group0.and_then(|(_, hard_state)| hard_state.term_and_vote)
                {
                    self.found.ledger.confirm_term(term);
                }
            }
            GroupChanges::Rewritten(all) => {
                for record in all {
                    match record {
                        RewriteRecord::Entries(0, run) => {
                            self.found.ledger.record_rewrite(run, segment, at.offset);
                        }
                        RewriteRecord::Lost(0, id, crc) => {
                            self.found.ledger.mark_bad_payload(*id, crc.unwrap_or_default());
                        }
                        RewriteRecord::Entries(..) | RewriteRecord::Lost(..) => {}
                    }
                }
            }
            GroupChanges::One(_) | GroupChanges::Many(_) => {
                let Some(group0) = group_changes.per_group().iter().find(|done| done.number == 0)
                else {
                    return;
                };
                if at.header.is_marker() {
                    return;
                }
                let before = self.last_write.filter(|last_write| *last_write < seq);
                if group0.link != 0
                    && before.is_some_and(|before| seq_distance(seq, before) != group0.link)
                {
                    self.compare(seq.saturating_sub(group0.link.into()));
                }
                self.last_write = Some(seq);
                let changes: Vec<Change> =
                    group0.changes.iter().filter(|change| is_valid(change)).cloned().collect();
                let _ = self.found.ledger.replay(&changes, segment, at.offset);
                self.see_commit(self.found.ledger.state.hard_state.commit);
            }
        }
    }

    fn bad_body(&mut self, segment: u64, bad: &BadBody<'_>) {
        if bad.at.state {
            return;
        }
        // A slot value may be corrupt. The header checksum covers all other changes.
        let is_known = bad.only_payloads_bad;
        self.batch((segment, bad.at), &bad.changes, |change| {
            is_known || !matches!(change, Change::Meta(..))
        });
        self.found.slots_doubtful |= !is_known;
        for BadPayload { number, id, stored, .. } in &bad.payloads {
            if *number == 0 {
                self.found.ledger.mark_bad_payload(*id, *stored);
            }
        }
    }

    fn gap(&mut self, gap: &Gap) {
        self.found.ledger.end_range();
        if !self.groups && gap.lost != Some(0) {
            // In a single-log segment, every lost batch belonged to group 0.
            self.found.ledger.add_gap();
            self.found.slots_doubtful = true;
        }
    }
}
