//! Builds a repair plan from the verification findings and the salvaged log: the steps, the entries
//! lost, and a digest.
//!
//! Planning only reads. Every decision that depends on the directory contents is made here, so that
//! `apply` only has to execute the plan.

mod snapshot;

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    batch::{Class, Slot, state::LogState},
    entry::{EntryId, Index},
    error::{Error, Result},
    fs::{Dir, Fs},
    inspect::{
        Code, Finding, Inventory, Outcome, Severity, Trouble, VerifyOptions, VerifyReport, look,
        verify,
    },
    layout::{SegmentId, index_name, segment_name, snapshot_name},
    repair::{
        Ask, Fate, GroupPlan, Loss, Plan, Refusal, RepairError, Step,
        build::SEGMENT_MAX,
        ledger::{EntryStatus, Ledger},
        peer_entries::accept,
        replica::{MergedEntries, Source, merge},
        salvage::{Salvage, SalvagedSegment, salvage},
    },
    segment::header::Predecessor,
};

/// The internal details that `apply` needs in addition to the public fields of the plan.
#[derive(Clone, Debug, Default)]
pub(crate) struct RepairWork {
    pub(crate) local: Salvage,
    pub(crate) replica: Option<Salvage>,
    /// The segment to write, or `None` if opening the log is enough to repair it.
    pub(crate) write: Option<SegmentSpec>,
    /// The snapshot to copy from the replica.
    pub(crate) fetch: Option<EntryId>,
    pub(crate) quarantine: Vec<(Dir, String)>,
    pub(crate) remove: Vec<(Dir, String)>,
    /// The newest segment at planning time, used to detect a concurrent open.
    pub(crate) newest: Option<SegmentId>,
}

/// Describes the segment that the repair writes.
#[derive(Clone, Debug)]
pub(crate) struct SegmentSpec {
    pub(crate) id: SegmentId,
    pub(crate) predecessor: Option<Predecessor>,
    pub(crate) state: LogState,
    /// If set, the new segment truncates the retained segments' entries from this index on.
    pub(crate) truncate: Option<Index>,
    pub(crate) sources: Vec<Source>,
    /// In a multi-group store: copy the batches of group 0 like those of any other group.
    pub(crate) copies_group0: bool,
}

/// Plans the repair of the log in `fs`, or the trim or truncation requested in `ask`. Takes no lock
/// and writes nothing.
///
/// # Errors
/// `NotALog`; `Io`. `Refused` if the replica conflicts with the log, or if a trim or truncation is
/// invalid or is requested on a damaged log.
pub fn plan(fs: &dyn Fs, ask: &Ask<'_>) -> Result<Plan, RepairError> {
    plan_for(fs, ask, PlanMode::default())
}

/// Planning options for `recover` and for repair from peers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PlanMode<'a> {
    /// Rewrite every entry, whether or not the log is damaged.
    pub(crate) rewrite_all: bool,
    /// Set for repair from peers. The replica is then the staging log, which holds entries fetched
    /// for this specific damage and wins any conflict. The given slots are written to the new
    /// segment with `Class::Promise`.
    pub(crate) peer_slots: Option<&'a [(u64, Bytes)]>,
}

/// Like [`plan`], with the additional options in [`PlanMode`].
pub(crate) fn plan_for(fs: &dyn Fs, ask: &Ask<'_>, how: PlanMode<'_>) -> Result<Plan, RepairError> {
    let report = verify(fs, VerifyOptions::new(), &mut |_| {})?;
    let found = look(fs)?;
    let mut ours = salvage(fs, &found)?;
    if report.troubles.is_empty() {
        ours = ours.map(Salvage::readable).transpose()?;
    }
    let mut plan = empty_plan(&report, ours.as_ref());
    let groups = ours.as_ref().and_then(|ours| ours.groups.as_deref());
    plan.groups = groups.map(|groups| groups.plans(&report)).unwrap_or_default();
    if groups.is_some() && how.rewrite_all {
        let why = "cannot recover a multi-group store into a new directory; use `repair`, which \
                   backs it up and repairs it in place";
        return Err(Refusal::Hopeless(why.to_owned()).into());
    }
    let is_manual_edit = ask.is_manual_edit();
    plan.hopeless = unrepairable_reason(&report, ours.as_ref(), is_manual_edit)?;
    let as_is = !is_manual_edit && !how.rewrite_all;
    let idle = report.troubles.is_empty() && report.omitted == 0;
    let idle = idle && report.findings.iter().all(Finding::is_not_zero);
    let nothing_to_do = (report.outcome() == Outcome::Clean || idle) && as_is;
    let by_opening = |f: &Finding| {
        f.severity == Severity::Note || f.is_not_zero() || matches!(f.code, Code::W103 | Code::W104)
    };
    if let Some(ours) = ours.filter(|_| plan.hopeless.is_none() && !nothing_to_do) {
        let (report, found) = (&report, &found);
        let opens = match &ours.groups {
            None => report.findings.iter().all(by_opening),
            Some(groups) => !groups.needs_repair(&ours, report, ask.replica.is_some()),
        };
        if opens && as_is {
            plan.unproven = ours.unproven.filter(|_| ours.groups.is_some());
            if ours.groups.as_ref().is_none_or(|groups| groups.open_changes_state(report)) {
                plan.steps.push(Step::Open);
            }
            let newest = found.segments.keys().next_back().copied();
            plan.work = Some(Box::new(RepairWork { local: ours, newest, ..RepairWork::default() }));
        } else {
            let mut planner = RepairPlanner {
                fs,
                request: ask,
                report,
                inventory: found,
                local: ours,
                plan,
                mode: how,
            };
            planner.rewrite()?;
            plan = planner.plan;
        }
    }
    plan.vows_doubtful |= report.findings.iter().any(|finding| finding.code == Code::W107);
    plan.compute_digest(&found);
    Ok(plan)
}

fn empty_plan(report: &VerifyReport, ours: Option<&Salvage>) -> Plan {
    let window = ours.map(|ours| (ours.ledger.state.first, ours.ledger.state.next));
    Plan {
        log_id: ours.map(|ours| ours.log_id),
        lock: report.lock.clone(),
        outcome: report.outcome(),
        findings: report.findings.clone(),
        troubles: report.troubles.clone(),
        before: window,
        after: window,
        commit: ours.map_or(0, |ours| ours.commit_seen),
        loss: None,
        trimmed: None,
        unproven: None,
        maybe_lost: ours.and_then(|ours| ours.ledger.state.maybe_lost),
        vows_doubtful: false,
        slots_doubtful: false,
        groups: Vec::new(),
        steps: Vec::new(),
        hopeless: None,
        bytes: 0,
        digest: String::new(),
        work: None,
    }
}

/// Returns the reason why repair is impossible, if there is one.
fn unrepairable_reason(
    report: &VerifyReport,
    ours: Option<&Salvage>,
    is_manual_edit: bool,
) -> Result<Option<String>, RepairError> {
    if let Some(trouble) = report.troubles.first() {
        if let Trouble::NewerFormat { file, found, supported } = trouble {
            let (path, found, supported) = (file.clone(), found.clone(), supported.clone());
            return Err(Error::NewerFormat { path, found, supported }.into());
        }
        return Ok(Some(format!("cannot read the whole log: {trouble}")));
    }
    if ours.is_none() {
        let why = "no segment has a readable header, so no data in this log can be validated";
        return Ok(Some(why.to_owned()));
    }
    if is_manual_edit && report.count(Severity::Error) > 0 {
        let why = "the log is damaged: repair it first, then trim or truncate it";
        return Err(Refusal::Hopeless(why.to_owned()).into());
    }
    Ok(None)
}

pub(super) struct RepairPlanner<'a> {
    pub(super) fs: &'a dyn Fs,
    request: &'a Ask<'a>,
    report: &'a VerifyReport,
    inventory: &'a Inventory,
    pub(super) local: Salvage,
    pub(super) plan: Plan,
    mode: PlanMode<'a>,
}

impl RepairPlanner<'_> {
    fn rewrite(&mut self) -> Result<(), RepairError> {
        let theirs = self.replica()?;
        if let Some(write) = self.copy_groups(self.request.is_manual_edit() || theirs.is_some()) {
            self.finish(write, theirs, None);
            return Ok(());
        }
        let mut staged_end = 0;
        if let Some(theirs) = theirs.as_ref().filter(|_| self.mode.peer_slots.is_some()) {
            accept(&mut self.local.ledger, &theirs.ledger);
            staged_end = theirs.ledger.state.next;
        }
        let ledger = &self.local.ledger;
        let commit = ledger.state.hard_state.commit;
        let known = ledger.state.next.max(if ledger.lost { 0 } else { commit.saturating_add(1) });
        let end = if staged_end == 0 { known } else { ledger.state.next.max(staged_end) };
        let first_unusable = ledger.first_unusable();
        let mut merged = match (&theirs, self.request.replica) {
            (Some(theirs), Some(peer)) => merge((&self.local, self.fs), (theirs, peer), end)?,
            _ => MergedEntries { end: first_unusable, ..MergedEntries::default() },
        };
        if self.mode.peer_slots.is_some() {
            // Each entry from a peer was already confirmed by an anchor (Log Matching).
            merged.unproven = ledger.lost.then_some(merged.end);
        }
        let cut = self.cut(&merged, end)?;
        let first = self.first(cut)?;
        let mut state = self.state((first, cut), &merged, theirs.as_ref());
        let fetch = self.choose_snapshot(&mut state, theirs.as_ref())?;
        if self.plan.hopeless.is_some() {
            return Ok(());
        }
        let mut sources =
            vec![Source { first, last: first_unusable.min(cut).saturating_sub(1), theirs: false }];
        sources.retain(|source| source.first <= source.last && first_unusable > first);
        sources.extend(merged.sources.iter().filter(|source| source.first < cut).copied());
        for source in &mut sources {
            source.last = source.last.min(cut.saturating_sub(1));
        }
        self.plan.after = Some((first, cut.max(first)));
        self.plan.maybe_lost = state.maybe_lost;
        let write = match self.local.groups {
            None => self.write(state, sources, cut),
            Some(_) => self.write_with_groups(state, sources)?,
        };
        self.finish(write, theirs, fetch);
        Ok(())
    }

    fn replica(&self) -> Result<Option<Salvage>, RepairError> {
        let Some(peer) = self.request.replica else { return Ok(None) };
        match salvage(peer, &look(peer)?)? {
            Some(theirs) => Ok(Some(theirs.readable()?)),
            None => {
                Err(Refusal::Hopeless("the replica has no readable segment header".into()).into())
            }
        }
    }

    /// Returns one past the last index to keep, and records the resulting loss in the plan.
    fn cut(&mut self, merged: &MergedEntries, end: Index) -> Result<Index, RepairError> {
        let ledger = &self.local.ledger;
        let (first, next) = (ledger.state.first, ledger.state.next);
        let mut cut = merged.end.max(first);
        if let Some(to) = self.request.keep_to {
            self.check_reachable(to)?;
            if to.saturating_add(1) < first || to >= next {
                let last = next.saturating_sub(1);
                let why = format!("entry {to} is not in the log, which holds {first}..{last}");
                return Err(Refusal::Hopeless(why).into());
            }
            cut = cut.min(to + 1);
        }
        let lost_end = ledger.lost && self.request.replica.is_none();
        if cut < end || lost_end {
            self.plan.loss = Some(Loss {
                first: cut,
                last: if ledger.lost { None } else { Some(end - 1) },
                complete: count_intact(ledger, cut, Index::MAX),
                committed: self
                    .plan
                    .commit
                    .saturating_add(1)
                    .min(if ledger.lost { Index::MAX } else { end })
                    .saturating_sub(cut),
            });
        }
        Ok(cut)
    }

    /// Returns the first index to keep, and records any requested trim in the plan.
    fn first(&mut self, cut: Index) -> Result<Index, RepairError> {
        let ledger = &self.local.ledger;
        let first = ledger.state.first;
        let Some(from) = self.request.keep_from else { return Ok(first) };
        let trim_limit =
            ledger.state.mark.map_or(Index::MAX, |mark| mark.id.index.saturating_add(1));
        let why = if from < first || from > cut {
            format!(
                "entry {from} is not in the log, which holds {first}..{}",
                cut.saturating_sub(1)
            )
        } else if from > trim_limit {
            format!(
                "the newest snapshot ends with entry {}: later entries are still needed",
                trim_limit - 1
            )
        } else {
            if from > first {
                self.plan.trimmed = Some(Loss {
                    first,
                    last: Some(from - 1),
                    complete: count_intact(ledger, first, from - 1),
                    committed: self.plan.commit.saturating_add(1).min(from).saturating_sub(first),
                });
            }
            return Ok(from);
        };
        Err(Refusal::Hopeless(why).into())
    }

    /// Computes the state of the repaired log: index range, hard state, slots and `maybe_lost`.
    fn state(
        &mut self,
        (first, cut): (Index, Index),
        merged: &MergedEntries,
        theirs: Option<&Salvage>,
    ) -> LogState {
        let ours = &self.local;
        let mut state = ours.ledger.state.clone();
        if first > state.first {
            state.prev = first.checked_sub(1).and_then(|index| ours.ledger.id(index));
        }
        (state.first, state.next) = (first, cut.max(first));
        let hs = &mut state.hard_state;
        hs.commit = hs.commit.min(state.next.saturating_sub(1));
        let taken =
            |index| merged.sources.iter().any(|s| s.theirs && (s.first..=s.last).contains(&index));
        let last = state.next.checked_sub(1).and_then(|index| match theirs {
            Some(theirs) if taken(index) => theirs.ledger.id(index),
            _ => ours.ledger.id(index),
        });
        let (mut hard_state_lost, slots) = (ours.hidden.any, ours.slots_doubtful);
        if let Some(last) = last.filter(|last| hs.term > 0 && last.term > hs.term) {
            // A node that holds an entry of some term must have seen that term.
            (hs.term, hs.vote) = (last.term, None);
            hard_state_lost = true;
        }
        let lost = self.plan.loss.map(|loss| loss.first);
        let unproven = [ours.unproven, merged.unproven].into_iter().flatten().min();
        // A lost State may have recorded an earlier `maybe_lost`.
        let may_be_unrecorded = if self.mode.peer_slots.is_some() {
            ours.is_stateless
        } else {
            hard_state_lost || slots
        };
        let unrecorded = may_be_unrecorded.then(|| hs.commit.saturating_add(1).max(first));
        let all = [state.maybe_lost, lost, unproven, unrecorded];
        state.maybe_lost = all.into_iter().flatten().min().map(|low| low.max(first));
        self.plan.unproven = unproven;
        (self.plan.vows_doubtful, self.plan.slots_doubtful) = (hard_state_lost, slots);
        if ours.hidden.vote || self.report.findings.iter().any(|f| f.code == Code::W107) {
            state.mark_vote_in_doubt();
        }
        for (key, value) in self.mode.peer_slots.unwrap_or_default() {
            state.set_slot(*key, Slot { class: Class::Promise, value: value.clone() });
        }
        state
    }

    /// Plans the new segment. It follows the newest intact segment that still holds live entries.
    fn write(&self, mut state: LogState, mut sources: Vec<Source>, cut: Index) -> SegmentSpec {
        let (first, next) = (state.first, state.next);
        // The chain still requires the predecessor of its oldest readable segment, even if those
        // entries have since been refilled elsewhere. If that file is damaged, keep no segment.
        let oldest = self.local.segments.first().and_then(|part| part.header.predecessor);
        let is_bad = |f: &Finding| {
            f.severity == Severity::Error
                && oldest.is_some_and(|before| f.file_name() == segment_name(before.id))
        };
        let is_broken = self.report.findings.iter().any(is_bad);
        let retainable = self.local.segments.iter().filter(|_| !is_broken);
        let retainable = retainable.take_while(|part| part.is_intact && part.sealed.is_some());
        let kept =
            retainable.filter(|part| part.after.next > first && part.after.last.is_some()).last();
        let id = self.new_id();
        let kept = kept
            .map(|part| (part, self.kept_to(part, &sources, cut)))
            .filter(|(_, to)| *to > first && next > first && !self.mode.rewrite_all);
        let Some((part, to)) = kept else {
            (state.next, state.last) = (first, None);
            let top = self.local.segments.last();
            let predecessor = top.map(|top| Predecessor {
                id: top.header.id,
                salt: top.header.salt,
                sealed_len: self.local.valid_end,
                last_seq: self.local.last_seq,
            });
            return SegmentSpec {
                id,
                predecessor,
                state,
                truncate: None,
                sources,
                copies_group0: false,
            };
        };
        (state.next, state.last) = (part.after.next, part.after.last);
        sources.retain(|source| source.last >= to);
        if let Some(source) = sources.first_mut() {
            source.first = source.first.max(to);
        }
        let truncate = (to < part.after.next).then_some(to);
        SegmentSpec { id, predecessor: part.sealed, state, truncate, sources, copies_group0: false }
    }

    /// Returns the id of the new segment.
    pub(super) fn new_id(&self) -> SegmentId {
        let names = self.inventory.segments.keys().chain(self.inventory.indexes.keys());
        let newest = names.max().copied().unwrap_or(0);
        // Skip the id that a lost newest segment may have had.
        newest.saturating_add(1 + u64::from(self.plan.vows_doubtful))
    }

    /// Returns one past the last index that can stay in `part` and the segments before it.
    fn kept_to(&self, part: &SalvagedSegment, sources: &[Source], cut: Index) -> Index {
        let id = part.header.id;
        let elsewhere = self.local.ledger.ranges.iter().find(|range| match range.status {
            EntryStatus::Intact { location, .. } => location.segment > id,
            EntryStatus::BadPayload { .. } | EntryStatus::Missing => true,
        });
        let fetched = sources.iter().find(|source| source.theirs).map(|source| source.first);
        let moved = elsewhere.map_or(cut, |range| range.first);
        part.after.next.min(cut).min(moved).min(fetched.unwrap_or(cut))
    }

    fn finish(&mut self, write: SegmentSpec, theirs: Option<Salvage>, fetch: Option<EntryId>) {
        let groups = self.local.groups.as_deref();
        let is_kept = !write.state.is_empty() || groups.is_some();
        let kept: BTreeSet<SegmentId> = match &write.predecessor {
            Some(kept) if is_kept => self
                .local
                .segments
                .iter()
                .map(|p| p.header.id)
                .filter(|id| *id <= kept.id)
                .collect(),
            _ => BTreeSet::new(),
        };
        let chain: BTreeSet<SegmentId> = self.local.segments.iter().map(|p| p.header.id).collect();
        let oldest = chain.first().copied().unwrap_or(0);
        // In a multi-group store, the next open decides which older segments are still needed.
        let last = groups.and(write.predecessor).map_or(0, |last| last.id);
        let gone = |id: &&SegmentId| !kept.contains(*id) && **id >= oldest && **id > last;
        let mut remove: Vec<(Dir, String)> = Vec::new();
        for &id in self.inventory.segments.keys().filter(gone) {
            remove.push((Dir::Root, segment_name(id)));
        }
        let indexes = self.inventory.indexes.keys().filter(gone);
        remove.extend(indexes.map(|&id| (Dir::Root, index_name(id))));
        let unusable =
            self.own_snapshots().filter(|file| !file.sound || self.is_truncated(file.id));
        remove.extend(unusable.map(|file| (Dir::Snapshots, file.name.clone())));
        let is_corrupt = |group: &GroupPlan| group.fate == Fate::Corrupt;
        let dropped = self.plan.loss.is_some() || self.plan.groups.iter().any(is_corrupt);
        let is_bad = |(dir, name): &(Dir, String)| {
            let named = |f: &Finding| f.file_name() == *name && f.severity > Severity::Note;
            let derived = name.ends_with(".idx");
            !derived
                && (dropped || *dir == Dir::Snapshots || self.report.findings.iter().any(named))
        };
        let quarantine: Vec<_> = remove.iter().filter(|file| is_bad(file)).cloned().collect();
        let fetched = fetch.map(|id| snapshot_name(id.index, id.term));
        // A fetched snapshot is renamed over the corrupt file, so that name must not be removed.
        remove.retain(|(dir, name)| *dir != Dir::Snapshots || fetched.as_ref() != Some(name));
        let steps = &mut self.plan.steps;
        let front = quarantine.iter().map(|(_, name)| Step::Quarantine(name.clone()));
        steps.splice(0..0, front);
        for source in write.sources.iter().filter(|source| source.theirs) {
            match steps.last_mut() {
                Some(Step::Fetch(_, last)) if *last + 1 == source.first => *last = source.last,
                _ => steps.push(Step::Fetch(source.first, source.last)),
            }
        }
        let ends = write.sources.first().zip(write.sources.last()).map(|(a, b)| (a.first, b.last));
        let after = write.predecessor.filter(|_| is_kept).map(|p| p.id);
        steps.push(match groups {
            None => Step::Write(write.id, after, ends),
            Some(groups) => Step::WriteGroups(write.id, after, groups.groups.len() as u64 - 1),
        });
        steps.extend(remove.iter().map(|(_, name)| Step::Remove(name.clone())));
        steps.push(Step::Open);
        self.plan.bytes += self.bytes_of(&write, &kept);
        if self.plan.bytes > SEGMENT_MAX && !self.mode.rewrite_all {
            self.plan.hopeless = Some(format!(
                "{} bytes do not fit in one segment: recover the log into a new directory",
                self.plan.bytes
            ));
        }
        let ours = self.local.clone();
        let write = Some(write);
        let newest = self.inventory.segments.keys().next_back().copied();
        let work =
            RepairWork { local: ours, replica: theirs, write, fetch, quarantine, remove, newest };
        self.plan.work = Some(Box::new(work));
    }

    /// Estimates the size of the new segment: the valid data of the segments it replaces (not their
    /// file lengths), plus 64 bytes for each fetched entry.
    fn bytes_of(&self, write: &SegmentSpec, kept: &BTreeSet<SegmentId>) -> u64 {
        let replaced = self.local.segments.iter().filter(|part| !kept.contains(&part.header.id));
        let intact = replaced.map(|part| part.end);
        let fetched = write.sources.iter().filter(|s| s.theirs).map(|s| s.last - s.first + 1);
        intact.sum::<u64>() + fetched.sum::<u64>().saturating_mul(64)
    }
}

/// Counts the intact entries in `first..=last`.
fn count_intact(ledger: &Ledger, first: Index, last: Index) -> u64 {
    let intact = ledger.ranges.iter().filter(|range| range.is_intact());
    intact.map(|intact| (intact.last.min(last) + 1).saturating_sub(intact.first.max(first))).sum()
}

impl Plan {
    /// Computes the digest from the plan's contents and the ids and lengths of the input files.
    fn compute_digest(&mut self, found: &Inventory) {
        let mut hash = Fnv::default();
        let Self { log_id, before, after, commit, loss, trimmed, unproven, maybe_lost, .. } = self;
        hash.add(&(log_id, before, after, commit, loss, trimmed, unproven, maybe_lost));
        hash.add(&(self.vows_doubtful, self.slots_doubtful, &self.steps, &self.hopeless));
        if !self.groups.is_empty() {
            hash.add(&self.groups);
        }
        hash.add(&(&found.segments, &found.snapshots));
        for finding in &self.findings {
            let Finding { code, offset, len, indexes, detail, .. } = finding;
            hash.add(&(code, finding.file_name(), offset, len, indexes, detail));
        }
        if let Some(work) = &self.work {
            hash.add(&work.replica.as_ref().map(|theirs| theirs.log_id));
            let write = work.write.as_ref();
            hash.add(&write.map(|write| (write.id, write.truncate, &write.sources, &write.state)));
        }
        self.digest = format!("{:016x}", hash.0);
    }
}

/// An FNV-1a hash of `Debug` output. It identifies a plan and is not cryptographically secure.
struct Fnv(u64);

impl Default for Fnv {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Fnv {
    fn add(&mut self, value: &impl std::fmt::Debug) {
        for byte in format!("{value:?};").bytes() {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
