//! Decides what each defect means for each group, once the replay has shown which entries are live.
//!
//! This module gathers the evidence for the table in `effect`, and completes each finding with the
//! groups and entries that it affects. Does no I/O.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::{
    AssessedLog, AssessedSegment, Assessment, Request,
    chain::Writers,
    defect::{Defect, Scope},
    effect::{Effect, LostChanges, Place, Wrote, effect_of},
    finding::{Code, Finding},
    ledger::{EntryRange, EntryStatus},
    site::Site,
};
use crate::{
    batch::groups::{
        GroupNumber,
        corruption::{CorruptGroups, GroupCorruption},
    },
    entry::{EntryId, Index},
    error::{Evidence, Reason},
    fs::Dir,
    layout::{SegmentId, SnapshotName},
    segment::segment_path,
};

/// Sets the effect of each defect of `store`, and adds the defects that only its final state shows.
pub(super) fn judge(request: Request<'_>, store: &mut Assessment) {
    let mut defects = std::mem::take(&mut store.defects);
    defects.sort_by_key(|defect| (Reverse(defect.site.segment), defect.site.offset));
    let usable =
        store.logs.values().filter(|log| !store.recorded_corrupt.contains_key(&log.number));
    let groups = usable.map(|log| (log.number, Group::of(request, store, log))).collect();
    let mut judge = Judge { request, store, groups, corrupt: CorruptGroups::new() };
    let mut judged: Vec<Defect> = defects.into_iter().filter_map(|it| judge.judge(it)).collect();
    for defect in judge.unexplained(&judged) {
        judged.extend(judge.judge(defect));
    }
    judged.extend(judge.missing_snapshots());
    store.newly_corrupt = judge.corrupt;
    store.defects = judged;
}

/// Where the live entries of a group are.
struct Group<'a> {
    log: &'a AssessedLog,
    /// The oldest segment that holds one.
    oldest: Option<SegmentId>,
    /// The first range of those that no segment within the reach of an open holds.
    unlocated: Option<(Index, Index)>,
    /// The gaps that held some, each with the bounds of those that have not been refilled.
    in_gaps: BTreeMap<Site, Option<(Index, Index)>>,
    /// Some defect has an effect on the group's batches.
    is_affected: bool,
}

impl<'a> Group<'a> {
    fn of(request: Request<'_>, store: &Assessment, log: &'a AssessedLog) -> Self {
        // Entries that were not found may be in a segment that was not read.
        let is_complete = log.is_current() && store.troubles.is_empty() && !request.fs.is_part();
        let ranges = &log.ledger.ranges;
        let is_located =
            |range: &EntryRange| store.segment(range.home.segment).is_some_and(|it| !it.is_cut_off);
        let mut stretches = ranges.chunk_by(|a, b| is_located(a) == is_located(b));
        let unlocated = stretches.find(|stretch| is_complete && !is_located(&stretch[0]));
        let mut in_gaps: BTreeMap<Site, Option<(Index, Index)>> = BTreeMap::new();
        for &EntryRange { first, last, status, home, .. } in ranges {
            if status == EntryStatus::Missing {
                let bounds = in_gaps.entry(home).or_default();
                *bounds = Some((bounds.map_or(first, |(first, _)| first), last));
            } else if home.offset > 0 {
                in_gaps.entry(home).or_default();
            }
        }
        Self {
            log,
            oldest: ranges.iter().map(|range| range.home.segment).min(),
            unlocated: unlocated.map(|all| (all[0].first, all[all.len() - 1].last)),
            in_gaps,
            is_affected: false,
        }
    }

    /// Returns whether damage in `segment` can affect the live entries.
    fn needs(&self, segment: SegmentId) -> bool {
        self.unlocated.is_some() || self.oldest.is_some_and(|oldest| oldest <= segment)
    }

    /// Returns whether the segment's index file locates a live entry in a lost batch.
    fn has_entries_in_lost_batches(&self, segment: &AssessedSegment) -> bool {
        let loss = segment.indexed_losses.as_ref().and_then(|all| all.get(&self.log.number));
        let mut lost = loss.into_iter().flat_map(|loss| loss.entries());
        lost.any(|indexes| self.log.ledger.has_written_by(indexes, segment.header.id))
    }

    /// Returns the bounds of the live entries that `defect` has destroyed, if they are known.
    fn entries_lost_in(&self, defect: &Defect) -> Option<(Index, Index)> {
        let in_gap = self.in_gaps.get(&defect.site).copied().flatten();
        in_gap.or(self.unlocated.filter(|_| defect.finding.is_lost_file()))
    }
}

struct Judge<'a> {
    request: Request<'a>,
    store: &'a Assessment,
    /// The groups that State does not record as corrupt.
    groups: BTreeMap<GroupNumber, Group<'a>>,
    corrupt: CorruptGroups,
}

impl Judge<'_> {
    /// Returns `defect` with its effect, or `None` if it is not worth a report.
    fn judge(&mut self, mut defect: Defect) -> Option<Defect> {
        match defect.scope.clone() {
            Scope::Nothing => {}
            Scope::Payload(number, id) if self.is_live(number, id, defect.site) => {
                defect.effect = Effect::Degraded;
            }
            Scope::Payload(..) => defect.finding = defect.finding.into_obsolete(),
            Scope::Contradiction(number) => {
                self.groups.get(&number).filter(|group| group.needs(defect.site.segment))?;
                defect.effect = Effect::Degraded;
            }
            Scope::Batches(writers) | Scope::Changes(writers) | Scope::Invalid(writers) => {
                return Some(self.judge_lost_changes(defect, &writers));
            }
        }
        Some(defect)
    }

    /// Returns whether the corrupt payload at `site` is the live copy of the entry `id`.
    fn is_live(&self, number: GroupNumber, id: EntryId, site: Site) -> bool {
        let range = self.groups.get(&number).and_then(|group| group.log.ledger.range_at(id.index));
        let status = range.map(|range| range.status);
        matches!(status, Some(EntryStatus::BadPayload { location, .. }) if location.site() == site)
    }

    fn judge_lost_changes(&mut self, mut defect: Defect, writers: &Writers) -> Defect {
        let site = defect.site;
        let segment = self.store.segment(site.segment);
        let place = self.place_of(&defect);
        let for_any_group = LostChanges {
            place,
            is_confined: self.store.newest().header.confines_damage(),
            is_invalid: false,
            wrote: if writers.are_known() { Wrote::No } else { Wrote::Unknown },
            is_needed: false,
        };
        let is_invalid = matches!(defect.scope, Scope::Invalid(_));
        let held_entries = !matches!(defect.scope, Scope::Changes(_));
        if effect_of(LostChanges { is_invalid, ..for_any_group }) == Effect::Refused {
            defect.effect = Effect::Refused;
        }
        let mut affected = Vec::new();
        for (&number, group) in &mut self.groups {
            let in_gap = group.in_gaps.get(&site).filter(|_| held_entries);
            let is_listed = segment.is_some_and(|it| group.has_entries_in_lost_batches(it));
            let is_writer = writers.may_include(number) || in_gap.is_some();
            // A rewrite is not a write by the group, so only its missing entries reveal the loss.
            let was_rewritten =
                is_listed || held_entries && place != Place::Newest && group.unlocated.is_some();
            let wrote = match for_any_group.wrote {
                Wrote::No if is_writer || was_rewritten => Wrote::Yes,
                other => other,
            };
            let is_needed = match place {
                Place::Described => is_listed,
                // All were refilled. Releases before the damage flag left no other trace of that.
                Place::Indexed if in_gap == Some(&None) && !was_rewritten => continue,
                _ => group.needs(site.segment),
            };
            let effect = effect_of(LostChanges { wrote, is_needed, ..for_any_group });
            if effect == Effect::Harmless {
                continue;
            }
            if effect == Effect::Corrupt {
                let reason = if is_writer { defect.reason } else { Reason::Entries };
                self.corrupt.entry(number).or_insert(GroupCorruption { reason, ..defect.cause() });
            }
            group.is_affected = true;
            defect.effect = defect.effect.max(effect);
            affected.push(number);
        }
        self.describe(defect, writers, &affected)
    }

    /// Completes the finding of `defect`, which has an effect on the `affected` groups.
    fn describe(&self, mut defect: Defect, writers: &Writers, affected: &[GroupNumber]) -> Defect {
        let is_confined = self.store.newest().header.confines_damage();
        if let [number] = affected[..]
            && let Some(indexes) = self.groups[&number].entries_lost_in(&defect)
        {
            defect.finding.indexes.get_or_insert(indexes);
        }
        // A finding without groups concerns all of them.
        let is_unattributed =
            is_confined && defect.effect == Effect::Refused && !writers.are_known();
        defect.finding.numbers = if is_unattributed { Vec::new() } else { affected.to_vec() };
        // An open refuses a foreign segment even if no group needs the one that it replaces.
        if defect.effect == Effect::Harmless && defect.finding.code != Code::W303 {
            let writers = writers.known().filter(|_| defect.finding.is_gap());
            defect.finding.numbers.extend(writers.into_iter().flatten());
            defect.finding = defect.finding.into_obsolete();
        }
        defect
    }

    fn place_of(&self, defect: &Defect) -> Place {
        let id = defect.site.segment;
        // No disk fault explains an invalid batch with valid checksums, so the index file may be
        // wrong too. It then counts only once the log has read the entries that it locates.
        let is_invalid = defect.finding.code == Code::W205 || defect.reason == Reason::Meaning;
        let is_described = |segment: &AssessedSegment| {
            segment.follows_index && (!is_invalid || segment.index.needs_search())
        };
        match self.store.segment(id) {
            // Even a segment of the chain can be named as a predecessor that it is not.
            _ if self.store.lost_segments.contains(&id) => Place::Scanned,
            _ if id >= self.store.newest().header.id => Place::Newest,
            Some(segment) if segment.index.is_used() && is_described(segment) => Place::Described,
            Some(segment) if segment.index.is_used() => Place::Indexed,
            _ => Place::Scanned,
        }
    }

    /// Returns the defects of the groups' final states that none of `judged` accounts for.
    fn unexplained(&self, judged: &[Defect]) -> Vec<Defect> {
        let Request { fs, codec, .. } = self.request;
        let newest = self.store.newest();
        let site = Site { segment: newest.header.id, offset: newest.end };
        let path = segment_path(fs, site.segment);
        let of_group = |number, finding: Finding| {
            Defect::new(site, finding).destroying(Scope::Changes(Writers::of([number])))
        };
        let live_payload = |defect: &Defect| match defect.scope {
            Scope::Payload(number, _) if defect.effect != Effect::Harmless => Some(number),
            _ => None,
        };
        let faulty: BTreeSet<GroupNumber> = judged.iter().filter_map(live_payload).collect();
        let mut defects = Vec::new();
        for (&number, group) in &self.groups {
            if let Some(indexes) = group.unlocated.filter(|_| !group.is_affected) {
                let finding = Finding::error(Code::W401, &path, "no segment holds them");
                let defect = of_group(number, finding.entries(Some(indexes), None));
                defects.push(defect.because(Reason::Entries, Evidence::Chain));
            }
            if group.log.is_current() {
                // An older value is not used instead, because the slot may hold a vote.
                let log_id = self.store.log_id.of_group(number);
                for key in group.log.ledger.state.invalid_slots(codec, log_id) {
                    let detail = format!("the value of metadata slot {key} fails authentication");
                    let defect = of_group(number, Finding::error(Code::W204, &path, detail));
                    defects.push(defect.because(Reason::Envelope, Evidence::ValidChecksum));
                }
            }
            // The defects of all its faulty entries may have been omitted.
            if !faulty.contains(&number)
                && let Some((id, location)) = group.log.ledger.faulty_entries().next()
            {
                let finding = Finding::error(Code::W202, segment_path(fs, location.segment), "");
                let finding = finding.at(location.offset, 0).entry(id).for_group(number);
                let defect = Defect::new(location.site(), finding);
                let scope = Scope::Payload(number, id);
                defects.push(Defect { reason: Reason::Payload, scope, ..defect });
            }
        }
        defects
    }

    /// Stops each group whose marked snapshot has no file. State does not store this cause, so the
    /// group opens again once the file is back.
    fn missing_snapshots(&mut self) -> Vec<Defect> {
        let Request { fs, inventory, needs_snapshots, .. } = self.request;
        let header = &self.store.newest().header;
        let is_checked = needs_snapshots && !fs.is_part() && self.store.ending.is_some();
        let mut defects = Vec::new();
        for (&number, log) in self.store.logs.iter().filter(|_| is_checked) {
            let mark = log.recorded_state().mark;
            let Some(mark) = mark.filter(|mark| !inventory.has_snapshot(number, mark.id)) else {
                continue;
            };
            let path =
                fs.file_path(Dir::Snapshots, &SnapshotName::new(number, mark.id).file_name());
            let detail = "the log requires this snapshot and cannot be opened without it";
            let finding = Finding::error(Code::W502, path, detail).for_group(number);
            let effect = if header.confines_damage() { Effect::Corrupt } else { Effect::Refused };
            let defect = Defect { effect, ..Defect::new(Site::of(header.id), finding) };
            let defect = defect.because(Reason::MissingSnapshot, Evidence::Marked);
            if effect == Effect::Corrupt && self.groups.contains_key(&number) {
                self.corrupt.entry(number).or_insert(defect.cause());
            }
            defects.push(defect);
        }
        defects
    }
}
