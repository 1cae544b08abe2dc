//! The log of one group while a segment is walked: what each batch means to it, and what is wrong.
//!
//! Above: `tally`. Below: `batch::state`, which says what a change means. Pure.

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
        contribution::Contribution,
        finding::{Code, Finding, Severity},
        report::Contents,
    },
};

/// Findings kept of one segment; the rest is counted.
const FINDINGS_MAX: usize = 1000;
/// Term runs remembered, so that a truncation knows the term before it; older ones are forgotten.
const RUNS_MAX: usize = 1 << 16;
/// Refilled entries remembered.
const REFILLS_MAX: usize = 1 << 16;

/// Findings of one segment, up to a limit.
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

    /// Where the next one comes to stand, if there is room for it.
    pub(super) fn next_position(&self) -> Option<usize> {
        Some(self.list.len()).filter(|&at| at < FINDINGS_MAX)
    }
}

/// The log of one group, as far as damage lets us know.
#[derive(Debug, Default)]
pub(crate) struct GroupScan {
    number: GroupNumber,
    /// What State says, if it can be read.
    pub(crate) initial: Option<LogState>,
    /// The state after the last batch.
    pub(crate) current: LogState,
    contents: Contents,
    /// The lowest index from which this segment drops entries of older ones.
    cut: Option<Index>,
    /// Refilled entries and the last batch that holds bytes for each.
    refills: BTreeMap<EntryId, u64>,
    carried: Vec<RewrittenRun>,
    /// Bad payloads, as damage; whether they count is known only when the newer segments are.
    bad: Vec<(EntryId, Finding)>,
    runs: Vec<TermRun>,
    /// Damage hides where the entries go on: the next ones may begin anywhere.
    pub(crate) lost: bool,
    /// The finding of a gap that ends where the next entries begin.
    open_gap: Option<(usize, Index)>,
}

impl GroupScan {
    /// A log of which nothing is known yet.
    pub(super) fn unknown(number: GroupNumber) -> Self {
        Self { number, lost: true, ..Self::default() }
    }

    /// A log that stands as `state` says.
    pub(super) fn from_state(number: GroupNumber, state: LogState) -> Self {
        Self { number, initial: Some(state.clone()), current: state, ..Self::default() }
    }

    /// What it comes to; the bad payloads that count for nothing go to `found`.
    pub(super) fn take_contribution(&mut self) -> Contribution {
        Contribution {
            initial_range: self.initial.as_ref().map(|state| (state.first, state.next)),
            lowest_truncation: self.cut,
            next: (!self.lost).then_some(self.current.next),
            refills: self.refills.iter().map(|(id, offset)| (id.index, *offset)).collect(),
            rewritten: std::mem::take(&mut self.carried),
            contents: self.contents,
            bad: std::mem::take(&mut self.bad),
        }
    }

    /// Bytes are lost that may have changed it; `finding` says so.
    pub(super) fn add_gap(&mut self, finding: Option<usize>) {
        if self.initial.is_some() && !self.lost {
            self.open_gap = finding.map(|at| (at, self.current.next));
        }
        self.lost = true;
    }

    /// Payloads of the batch that was just replayed are bad. `damage` says where.
    pub(super) fn mark_bad_payloads(
        &mut self,
        bad: &BadPayload,
        refill: bool,
        damage: Finding,
        found: &mut FindingList,
    ) {
        if self.bad.len() >= FINDINGS_MAX {
            found.omitted += 1;
            return;
        }
        let BadPayload { id, stored, computed, .. } = *bad;
        let place = if refill { ", in the refilled payload" } else { "" };
        let finding = damage
            .for_group(self.number)
            .entries(Some((id.index, id.index)), Some(id.term))
            .with_detail(format!("stored {stored:08x} computed {computed:08x}{place}"));
        self.bad.push((id, finding));
    }

    /// Entries of older segments stand here from now on.
    pub(super) fn record_rewrite(
        &mut self,
        run: &AppendedRun,
        offset: u64,
        found: &mut FindingList,
    ) {
        let moved = RewrittenRun::of(run, offset);
        self.drop_bad(found, |id| (moved.first.index..moved.next).contains(&id.index));
        self.carried.push(moved);
    }

    /// An entry was carried whose bytes could not be read.
    pub(super) fn record_lost_rewrite(
        &mut self,
        id: EntryId,
        damage: Finding,
        found: &mut FindingList,
    ) {
        self.record_rewrite(&AppendedRun { first: id, count: 1, bytes: 0 }, damage.offset, found);
        let finding =
            damage.for_group(self.number).entries(Some((id.index, id.index)), Some(id.term));
        let says = "the payload was already unreadable when the entry was rewritten";
        self.bad.push((id, finding.with_detail(says)));
    }

    /// Applies what a batch says, and checks that it fits what came before.
    pub(super) fn replay(
        &mut self,
        (path, offset): (&Path, u64),
        changes: &[Change],
        found: &mut FindingList,
    ) {
        for change in changes {
            let mut before = None;
            match change {
                Change::Entries(run) => self.entries((path, offset), run, found),
                Change::Truncate(from) => {
                    self.cut = Some(self.cut.map_or(*from, |cut| cut.min(*from)));
                    self.drop_bad(found, |id| id.index >= *from);
                    self.drop_carried(*from);
                    self.runs.truncate(self.runs.partition_point(|run| run.first < *from));
                    let last = from.checked_sub(1).filter(|_| *from > self.current.first);
                    before = last.and_then(|index| self.id(index));
                }
                Change::Trim(to, prev) => {
                    self.drop_bad(found, |id| id.index < *to);
                    before = *prev;
                }
                Change::Reset(..) => {
                    self.cut = Some(0);
                    self.drop_bad(found, |_| true);
                    self.drop_carried(0);
                    self.runs.clear();
                    self.lost = false;
                }
                Change::Refill(id) => {
                    self.drop_bad(found, |bad| bad == id);
                    if self.refills.len() < REFILLS_MAX {
                        self.refills.insert(*id, offset);
                    }
                }
                Change::HardState(_)
                | Change::Meta(..)
                | Change::Mark(_)
                | Change::AcknowledgeLoss => {}
            }
            self.current.apply(change, before);
        }
    }

    fn entries(
        &mut self,
        (path, offset): (&Path, u64),
        run: &AppendedRun,
        found: &mut FindingList,
    ) {
        let (first, last) = (run.first, run.last());
        let misfit = |code| {
            Finding::new(code, Severity::Error, path)
                .for_group(self.number)
                .at(offset, 0)
                .entries(Some((first.index, last.index)), Some(first.term))
        };
        if let Some((at, from)) = self.open_gap.take()
            && first.index > from
            && let Some(finding) = found.list.get_mut(at)
        {
            finding.affects_entries(self.number, (from, first.index - 1));
        }
        if std::mem::take(&mut self.lost) {
            self.current.next = first.index;
            self.current.last = None;
        } else if first.index != self.current.next {
            let says = format!("found entry {}, expected {}", first.index, self.current.next);
            found.push(misfit(Code::W401).with_detail(says));
        }
        let before = self.current.last_term();
        if before > first.term {
            found.push(
                misfit(Code::W402).with_detail(format!("term {} after term {before}", first.term)),
            );
        }
        let (term, tag) = (first.term, first.tag);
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

    /// The id of an entry that this segment brought, or that State names.
    fn id(&self, index: Index) -> Option<EntryId> {
        let at = self.runs.partition_point(|run| run.first <= index).checked_sub(1);
        let begins = self.initial.as_ref().and_then(LogState::last_id);
        at.and_then(|at| self.runs.get(at))
            .map(|run| EntryId { index, term: run.term, tag: run.tag })
            .or_else(|| begins.filter(|id| id.index == index))
    }

    /// What is damaged of these entries counts no longer.
    pub(super) fn drop_bad(&mut self, found: &mut FindingList, gone: impl Fn(&EntryId) -> bool) {
        let dead = self.bad.extract_if(.., |(id, _)| gone(id));
        dead.for_each(|(_, finding)| found.push(finding.into_obsolete()));
    }

    fn drop_carried(&mut self, from: Index) {
        self.carried.retain(|moved| moved.first.index < from);
        self.carried.iter_mut().for_each(|moved| moved.next = moved.next.min(from));
    }
}

fn widened(old: Option<(u64, u64)>, low: u64, high: u64) -> (u64, u64) {
    old.map_or((low, high), |(a, b)| (a.min(low), b.max(high)))
}
