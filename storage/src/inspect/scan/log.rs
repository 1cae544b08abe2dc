//! Replays one group's changes during a segment scan and records inconsistencies. Does no I/O.

use std::{collections::BTreeMap, path::Path};

use crate::{
    batch::{
        BadPayload,
        change::{AppendedRun, Change},
        groups::GroupNumber,
        state::LogState,
    },
    entry::{EntryId, Index},
    group::index::{TermRun, rewritten::RewrittenRun},
    inspect::{
        contribution::{Contribution, REFILLS_MAX},
        finding::{Code, Finding},
        report::Contents,
    },
};

/// The maximum number of findings kept per segment. Further findings are only counted.
const FINDINGS_MAX: usize = 1000;
/// The maximum number of term runs kept for finding the term before a truncation point. The oldest
/// runs are discarded first.
const RUNS_MAX: usize = 1 << 16;

/// The file and offset of a batch, for findings about it.
#[derive(Clone, Copy)]
pub(super) struct BatchLocation<'a> {
    pub(super) path: &'a Path,
    pub(super) offset: u64,
}

/// A bounded list of the findings in one segment.
#[derive(Debug, Default)]
pub(crate) struct FindingList {
    pub(crate) list: Vec<Finding>,
    pub(crate) omitted: u64,
}

impl FindingList {
    pub(super) fn push(&mut self, finding: Finding) {
        if self.list.len() < FINDINGS_MAX {
            self.list.push(finding);
        } else {
            self.omitted += 1;
        }
    }

    pub(super) fn debug_assert_bounded(&self) {
        debug_assert!(self.list.len() <= FINDINGS_MAX, "{} findings were kept", self.list.len());
    }

    /// Returns the position that the next finding will get, or `None` if the list is full.
    pub(super) fn next_position(&self) -> Option<usize> {
        Some(self.list.len()).filter(|&at| at < FINDINGS_MAX)
    }
}

/// The state of one group during a segment scan, as far as damage allows it to be known.
#[derive(Debug, Default)]
pub(crate) struct GroupScan {
    number: GroupNumber,
    /// The state at the start of the segment, or `None` if it is unreadable.
    pub(crate) initial: Option<LogState>,
    /// The state after the last batch.
    pub(crate) current: LogState,
    contents: Contents,
    /// The lowest index from which this segment truncates the log. A reset counts as 0.
    lowest_truncation: Option<Index>,
    /// Each refilled entry, with the offset of the last batch that refilled it.
    refills: BTreeMap<EntryId, u64>,
    rewritten: Vec<RewrittenRun>,
    /// Corrupt payloads. Whether they are still live is known only after analyzing newer segments.
    bad: Vec<(EntryId, Finding)>,
    runs: Vec<TermRun>,
    /// Damage hides the next index, so the next append may start at any index.
    pub(crate) lost: bool,
    /// For a gap that no append has followed yet: the position of its finding in the `FindingList`,
    /// and the first entry index that may be lost in it. The next append shows the last such index.
    open_gap: Option<(usize, Index)>,
}

impl GroupScan {
    /// Returns a scan for a group whose initial state is unknown.
    pub(super) fn unknown(number: GroupNumber) -> Self {
        Self { number, lost: true, ..Self::default() }
    }

    /// Returns a scan for a group that starts in `state`.
    pub(super) fn from_state(number: GroupNumber, state: LogState) -> Self {
        Self { number, initial: Some(state.clone()), current: state, ..Self::default() }
    }

    /// Returns the segment's contribution to the group, moving out the rewrites and bad payloads.
    pub(super) fn take_contribution(&mut self) -> Contribution {
        Contribution {
            initial_range: self.initial.as_ref().map(|state| (state.first, state.next)),
            first_listed: None,
            lowest_truncation: self.lowest_truncation,
            next: (!self.lost).then_some(self.current.next),
            refills: self.refills.iter().map(|(id, offset)| (id.index, *offset)).collect(),
            rewritten: std::mem::take(&mut self.rewritten),
            contents: self.contents,
            bad: std::mem::take(&mut self.bad),
        }
    }

    /// Records a gap that may have changed this group. `finding` is the position of its finding.
    pub(super) fn add_gap(&mut self, finding: Option<usize>) {
        if self.initial.is_some() && !self.lost {
            self.open_gap = finding.map(|at| (at, self.current.next));
        }
        self.lost = true;
    }

    /// Records a corrupt payload in the batch just replayed. `damage` gives its location.
    pub(super) fn mark_bad_payload(
        &mut self,
        bad: &BadPayload,
        is_refill: bool,
        damage: Finding,
        found: &mut FindingList,
    ) {
        let BadPayload { id, stored, computed, .. } = *bad;
        let suffix = if is_refill { ", in the refilled payload" } else { "" };
        let finding = damage
            .entry(id)
            .with_detail(format!("stored {stored:08x} computed {computed:08x}{suffix}"));
        self.mark_faulty(id, finding, found);
    }

    /// Records that the entry `id` in the batch just replayed cannot be read.
    pub(super) fn mark_faulty(&mut self, id: EntryId, finding: Finding, found: &mut FindingList) {
        if self.bad.len() < FINDINGS_MAX {
            self.bad.push((id, finding.for_group(self.number)));
        } else {
            found.omitted += 1;
        }
    }

    /// Records that entries were rewritten to the batch at `offset`, superseding earlier copies.
    pub(super) fn record_rewrite(
        &mut self,
        run: &AppendedRun,
        offset: u64,
        found: &mut FindingList,
    ) {
        let copy = RewrittenRun::of(run, offset);
        self.drop_bad(found, |id| (copy.first.index..copy.next).contains(&id.index));
        self.rewritten.push(copy);
    }

    /// Records the rewrite of an entry whose payload was already unreadable.
    pub(super) fn record_lost_rewrite(
        &mut self,
        id: EntryId,
        batch: BatchLocation<'_>,
        found: &mut FindingList,
    ) {
        self.record_rewrite(&AppendedRun { first: id, count: 1, bytes: 0 }, batch.offset, found);
        let detail = "the payload was already unreadable when the entry was rewritten";
        let finding = Finding::error(Code::W202, batch.path, detail).at(batch.offset, 0);
        self.mark_faulty(id, finding.entry(id), found);
    }

    /// Applies the changes of one batch and checks that they are consistent with the log so far.
    pub(super) fn replay(
        &mut self,
        batch: BatchLocation<'_>,
        changes: &[Change],
        found: &mut FindingList,
    ) {
        for change in changes {
            let mut before = None;
            match change {
                Change::Entries(run) => self.entries(batch, run, found),
                Change::Truncate(from) => {
                    self.lowest_truncation =
                        Some(self.lowest_truncation.unwrap_or(*from).min(*from));
                    self.drop_bad(found, |id| id.index >= *from);
                    self.truncate_rewritten(*from);
                    self.runs.truncate(self.runs.partition_point(|run| run.first < *from));
                    let last = from.checked_sub(1).filter(|_| *from > self.current.first);
                    before = last.and_then(|index| self.id(index));
                }
                Change::Trim(to, prev) => {
                    self.drop_bad(found, |id| id.index < *to);
                    before = *prev;
                }
                Change::Reset(..) => {
                    self.lowest_truncation = Some(0);
                    self.drop_bad(found, |_| true);
                    self.truncate_rewritten(0);
                    self.runs.clear();
                    self.lost = false;
                }
                Change::Refill(id) => {
                    self.drop_bad(found, |bad| bad == id);
                    if self.refills.len() < REFILLS_MAX {
                        self.refills.insert(*id, batch.offset);
                    }
                }
                Change::HardState(_)
                | Change::Meta(..)
                | Change::Mark(_)
                | Change::AcknowledgeLoss => {}
            }
            self.current.apply(change, before);
        }
        debug_assert!(
            self.runs.len() <= RUNS_MAX && self.refills.len() <= REFILLS_MAX,
            "group {} tracks {} term runs and {} refills",
            self.number,
            self.runs.len(),
            self.refills.len()
        );
    }

    fn entries(&mut self, batch: BatchLocation<'_>, run: &AppendedRun, found: &mut FindingList) {
        let first = run.first;
        let last = run.last();
        let inconsistency = |code, detail: String| {
            Finding::error(code, batch.path, detail)
                .for_group(self.number)
                .at(batch.offset, 0)
                .entries(Some((first.index, last.index)), Some(first.term))
        };
        if let Some((at, from)) = self.open_gap.take()
            && first.index > from
            && let Some(finding) = found.list.get_mut(at)
        {
            finding.affects_entries(self.number, from, first.index - 1);
        }
        if std::mem::take(&mut self.lost) {
            if first.index < self.current.next {
                // A lost batch truncated the log.
                self.lowest_truncation =
                    self.lowest_truncation.into_iter().chain([first.index]).min();
            }
            self.current.next = first.index;
            self.current.last = None;
        } else if first.index != self.current.next {
            let detail = format!("found entry {}, expected {}", first.index, self.current.next);
            found.push(inconsistency(Code::W401, detail));
        }
        let before = self.current.last_term();
        if before > first.term {
            found.push(inconsistency(
                Code::W402,
                format!("term {} after term {before}", first.term),
            ));
        }
        let term = first.term;
        let tag = first.tag;
        if self.runs.last().is_none_or(|run| (run.term, run.tag) != (term, tag)) {
            if self.runs.len() >= RUNS_MAX {
                self.runs.drain(..RUNS_MAX / 2);
            }
            self.runs.push(TermRun { first: first.index, term, tag });
        }
        let all = &mut self.contents;
        all.entries += run.count;
        all.bytes += run.bytes;
        all.indexes = Some(widened(all.indexes, first.index, last.index));
        all.terms = Some(widened(all.terms, term, term));
    }

    /// Returns the id at `index` if this segment appended it or its State names it as the last.
    fn id(&self, index: Index) -> Option<EntryId> {
        let at = self.runs.partition_point(|run| run.first <= index).checked_sub(1);
        let initial = self.initial.as_ref().and_then(LogState::last_id);
        at.and_then(|at| self.runs.get(at))
            .map(|run| EntryId { index, term: run.term, tag: run.tag })
            .or_else(|| initial.filter(|id| id.index == index))
    }

    /// Reports the corrupt payloads selected by `is_dropped` as obsolete, and stops tracking them.
    pub(super) fn drop_bad(
        &mut self,
        found: &mut FindingList,
        is_dropped: impl Fn(&EntryId) -> bool,
    ) {
        let dropped = self.bad.extract_if(.., |(id, _)| is_dropped(id));
        for (_, finding) in dropped {
            found.push(finding.into_obsolete());
        }
    }

    fn truncate_rewritten(&mut self, from: Index) {
        self.rewritten.retain(|copy| copy.first.index < from);
        for copy in &mut self.rewritten {
            copy.next = copy.next.min(from);
        }
    }
}

fn widened(old: Option<(u64, u64)>, low: u64, high: u64) -> (u64, u64) {
    old.map_or((low, high), |(a, b)| (a.min(low), b.max(high)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_findings_about_abandoned_entries_are_capped() {
        let mut scan = GroupScan::unknown(1);
        let mut found = FindingList::default();
        let batch = BatchLocation { path: Path::new("1.wal"), offset: 8192 };
        for index in 0..=FINDINGS_MAX as u64 {
            scan.record_lost_rewrite(EntryId::new(index, 1), batch, &mut found);
        }
        assert_eq!((scan.bad.len(), found.omitted), (FINDINGS_MAX, 1));
    }
}
