//! Applies the assessment of a damaged directory to the logs that an open has indexed.
//!
//! An open that meets nothing unexpected needs no assessment. Otherwise it asks for one, which
//! decides whether the directory opens, which groups are corrupt and which entries are faulty.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    faulty::Suspects,
    outline::SegmentOutline,
    replay::ReplayState,
    report::{MissingMarkers, RecoveryReport},
    sealed::Chain,
};
use crate::{
    assess::{
        Assessment, Depth, IndexUse, Request,
        defect::{Defect, Scope},
        effect::Effect,
        finding::Code,
    },
    batch::groups::{
        GroupNumber,
        corruption::{CorruptGroups, GroupCorruption},
    },
    directory::Inventory,
    envelope::{Codec, Mode},
    error::{Error, Evidence, Reason, Result},
    fs::{Dir, Fs},
    group::Version,
    layout::{SegmentId, snapshot_name},
    options::{OnDamage, Options},
    segment::{Segment, segment_path},
};

/// The assessment of the directory that is being opened, which is made only if it is needed.
pub(super) struct Damage<'a> {
    request: Request<'a>,
    assessment: Option<Assessment>,
}

impl<'a> Damage<'a> {
    pub(super) fn new(
        fs: &'a dyn Fs,
        inventory: &'a Inventory,
        codec: &'a Codec,
        options: &Options,
    ) -> Self {
        let request = Request::new(fs, inventory, codec, Depth::Quick);
        let needs_snapshots = !options.open_arguments.allows_lost_snapshot;
        Self { request: Request { needs_snapshots, is_summary: true, ..request }, assessment: None }
    }

    /// Assesses the directory if the open has met something unexpected.
    ///
    /// # Errors
    /// `Corrupt` if the directory cannot be opened; `Io`.
    pub(super) fn assess_if(&mut self, is_unexpected: bool) -> Result<()> {
        if !is_unexpected || self.assessment.is_some() {
            return Ok(());
        }
        let assessment = self.assessment.insert(self.request.run());
        assessment.troubles.check()?;
        assessment.refusal().map_or(Ok(()), |defect| Err(defect.error()))
    }

    /// Marks the groups that cannot be opened as corrupt. `end` is the end of valid data.
    ///
    /// # Errors
    /// As [`Self::assess_if`].
    pub(super) fn mark_corrupt(
        &mut self,
        logs: &mut ReplayState,
        chain: &Chain,
        end: u64,
    ) -> Result<()> {
        let Request { inventory, codec, needs_snapshots, .. } = self.request;
        let log_id = logs.segment.header.log_id;
        let is_unexpected = |(number, Version { state, index, .. }): (GroupNumber, &Version)| {
            let has_invalid_slot = codec.mode() == Mode::Encrypted
                && state.invalid_slots(codec, log_id.of_group(number)).next().is_some();
            let lacks_snapshot = needs_snapshots
                && state.mark.is_some_and(|mark| !inventory.has_snapshot(number, mark.id));
            has_invalid_slot || lacks_snapshot || !index.covers(state.first, state.next)
        };
        let is_unexpected = logs.usable().any(is_unexpected);
        self.assess_if(is_unexpected)?;
        let Some(assessment) = &self.assessment else { return Ok(()) };
        for (&number, &cause) in &assessment.newly_corrupt {
            if logs.groups.contains_key(&number) {
                logs.corrupt_groups.entry(number).or_insert(cause);
            }
        }
        logs.check_indexes(chain, end)
    }

    /// Returns the entries with corrupt payloads, and the segments that need the damage flag.
    ///
    /// # Errors
    /// `Corrupt` if there is such an entry under `OnDamage::Refuse`.
    pub(super) fn suspects(&self, chain: &Chain, on_damage: OnDamage) -> Result<Suspects> {
        let with = |is_wanted: fn(IndexUse) -> bool| -> Vec<_> {
            let wanted = chain.segments.iter().filter(|it| is_wanted(it.index));
            wanted.map(|it| it.segment.id()).collect()
        };
        let searched = with(IndexUse::needs_search);
        let flagged = with(|index| index == IndexUse::Flagged);
        let mut found = Suspects { entries: Vec::new(), segments: Vec::new(), searched, flagged };
        let Some(assessment) = &self.assessment else { return Ok(found) };
        if on_damage == OnDamage::Refuse {
            check_batches(&assessment.defects, &with(|index| index == IndexUse::Zeroed))?;
            check_payloads(&assessment.defects)?;
        }
        for (&number, log) in &assessment.logs {
            for (id, location) in log.ledger.faulty_entries() {
                found.entries.push((number, id));
                found.segments.push(location.segment);
            }
        }
        Ok(found)
    }

    /// Applies `OnDamage::Refuse` after a read of a flagged segment has failed.
    ///
    /// # Errors
    /// `Corrupt` if a live entry has a corrupt payload; as [`Self::assess_if`].
    pub(super) fn refuse_corrupt_payloads(mut self) -> Result<()> {
        self.assess_if(true)?;
        self.assessment.iter().try_for_each(|assessment| check_payloads(&assessment.defects))
    }

    /// Adds the damage that has no effect to `report`.
    pub(super) fn report_harmless(&self, report: &mut RecoveryReport) {
        let defects = self.assessment.iter().flat_map(|assessment| &assessment.defects);
        let mut batches = BTreeMap::new();
        for Defect { site, finding, evidence, effect, .. } in defects {
            if finding.code == Code::W102 {
                let (from, to) = (finding.offset, finding.offset + finding.len);
                let file = finding.file.clone();
                report.missing_markers.push(MissingMarkers { file, from, to, evidence: *evidence });
            } else if finding.len > 0 && !finding.is_not_zero() {
                *batches.entry(site).or_insert(true) &= *effect == Effect::Harmless;
            }
        }
        report.harmless_damage = batches.values().filter(|is_harmless| **is_harmless).count();
    }
}

/// Fails with the first lost batch in `segments` that held live entries.
fn check_batches(defects: &[Defect], segments: &[SegmentId]) -> Result<()> {
    let mut lost = defects.iter().filter(|defect| defect.scope.writers().is_some());
    let live = lost.find(|it| it.effect != Effect::Harmless && segments.contains(&it.site.segment));
    live.map_or(Ok(()), |defect| Err(defect.error()))
}

/// Fails with the first batch that has corrupt payloads of live entries.
fn check_payloads(defects: &[Defect]) -> Result<()> {
    let mut live = defects.iter().filter_map(|defect| match defect.scope {
        Scope::Payload(_, id) if defect.effect != Effect::Harmless => Some((defect, id.index)),
        _ => None,
    });
    let Some((defect, first)) = live.next() else { return Ok(()) };
    let in_batch = live.take_while(|(other, _)| other.site == defect.site);
    let last = in_batch.last().map_or(first, |(_, index)| index);
    Err(defect.error().with_entries(Some((first, last))))
}

impl ReplayState {
    /// Returns the logs of the groups that are not corrupt.
    fn usable(&self) -> impl Iterator<Item = (GroupNumber, &Version)> {
        let all = self.groups.iter().map(|(&number, group)| (number, &group.version));
        all.filter(|(number, _)| !self.corrupt_groups.contains_key(number))
    }

    /// Keeps a log from opening whose index cannot serve all of its entries. The assessment has
    /// normally marked it already, but it does not apply all of the writer's rules.
    fn check_indexes(&mut self, chain: &Chain, end: u64) -> Result<()> {
        let Segment { header, path, .. } = &*self.segment;
        let reason = Reason::Entries;
        let cause = |(number, Version { state, index, .. }): (GroupNumber, &Version)| {
            let mut stops = chain.segments.iter().filter_map(|sealed| sealed.stopped.get(&number));
            let rejected = stops.find(|stop| {
                stop.reason == reason && index.oldest().is_some_and(|oldest| oldest <= stop.segment)
            });
            let missing = GroupCorruption { segment: header.id, offset: end, reason };
            let missing = (!index.covers(state.first, state.next)).then_some(missing);
            Some((number, rejected.copied().or(missing)?))
        };
        let incomplete: CorruptGroups = self.usable().filter_map(cause).collect();
        if !incomplete.is_empty() {
            header.confine(|| Error::corrupt(path, end, reason, Evidence::Chain))?;
        }
        self.corrupt_groups.extend(incomplete);
        Ok(())
    }

    /// Fails if group 0 is corrupt.
    pub(super) fn check_group0(&self, fs: &dyn Fs) -> Result<()> {
        let Some(corruption) = self.corrupt_groups.get(&0) else { return Ok(()) };
        if corruption.reason == Reason::MissingSnapshot {
            let id = self.group0().mark.unwrap_or_default().id;
            let path = fs.file_path(Dir::Snapshots, &snapshot_name(id.index, id.term));
            return Err(Error::corrupt(path, 0, corruption.reason, Evidence::Marked));
        }
        let path = segment_path(fs, corruption.segment);
        Err(Error::corrupt(path, corruption.offset, corruption.reason, Evidence::Noted))
    }

    /// Returns the groups whose corruption the next State will be the first to record.
    pub(super) fn newly_corrupt(&self, outline: &SegmentOutline) -> CorruptGroups {
        let mut groups = self.corrupt_groups.clone();
        groups.retain(|number, corruption| {
            let known = outline.rows.get(number).and_then(|row| row.corruption);
            corruption.is_permanent()
                && (corruption.segment == self.segment.id() || known != Some(*corruption))
        });
        groups
    }

    /// Returns the segments to preserve in `quarantine/`: those with newly found corruption, and
    /// those that a missing segment has cut off from the chain. `segments` lists the existing
    /// files.
    pub(super) fn segments_to_quarantine(
        &self,
        outline: &SegmentOutline,
        chain: &Chain,
        segments: &BTreeMap<SegmentId, u64>,
    ) -> BTreeSet<SegmentId> {
        let mut quarantined: BTreeSet<SegmentId> =
            self.newly_corrupt(outline).values().map(|corruption| corruption.segment).collect();
        if let Some(lost) = chain.oldest_lost {
            let in_chain: BTreeSet<_> = chain.segments.iter().map(|it| it.segment.id()).collect();
            let oldest = outline.hard_states.shared.oldest_segment.min(lost);
            let before = segments.range(oldest..lost).map(|(&id, _)| id);
            quarantined.extend(before.filter(|id| !in_chain.contains(id)));
        }
        quarantined.retain(|id| segments.contains_key(id));
        quarantined
    }
}
