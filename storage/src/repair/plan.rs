//! Builds a repair plan from the verification findings and the salvaged directory: the steps, the
//! entries lost, and a digest.
//!
//! `diagnosis` finds the damaged logs, `groups` chooses those that a replica restores, `log` plans
//! each log that is rebuilt, and `segment` plans the one segment that holds them all. Planning only
//! reads. Every decision that depends on the directory contents is made here, so that `apply` only
//! has to execute the plan.
//!
//! The *selected log* is the group that the request names, or else the default log. A log is
//! *rebuilt* if the repair writes its entries again, from local data or a replica.
//!
//! INVARIANT: only the selected log can lose an entry or be opened with a possibly lost vote,
//! because the plan reports both for that log alone. Any other group is either restored from the
//! replica without such a loss or left as it is. Entries that its snapshot covers, or that can no
//! longer be committed, are not lost. The exceptions are a group whose key is lost, and the groups
//! that the request is willing to cut. The caller must accept the entries that those lose.

mod diagnosis;
mod estimate;
mod groups;
mod log;
mod older_base;
mod segment;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use self::{diagnosis::Diagnosis, estimate::estimate_lens, log::LogPlanner};
pub(crate) use self::{log::LogPlan, segment::SegmentSpec};
use crate::{
    assess::{Assessment, entries::Fingerprints},
    envelope::Mode,
    error::{Error, GroupError, Result},
    fs::{Fs, Uncached},
    hard_state::data_loss::DataLoss,
    inspect::{
        Code, Finding, Inventory, ReadFailure, Severity, Verified, VerifyOptions, VerifyReport,
        list_files, verify_for_reading,
    },
    layout::{SegmentId, index_name, segment_name},
    options::Options,
    repair::{
        GroupOutcome, Loss, Plan, Refusal, RepairError, RepairOptions, RepairRequest, Step,
        build::SEGMENT_MAX,
        fingerprints::{self, Pair},
        format::write_step,
        salvage::{self, LogSource, salvage},
    },
};

/// The internal details that `apply` needs in addition to the public fields of the plan.
#[derive(Clone, Default)]
pub(crate) struct RepairWork {
    pub(crate) local: Assessment,
    pub(crate) replica: Option<Assessment>,
    /// The segment to write, or `None` if opening the log is enough to repair it.
    pub(crate) write: Option<SegmentSpec>,
}

impl fmt::Debug for RepairWork {
    /// Omits the salvaged states, which hold the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RepairWork").finish_non_exhaustive()
    }
}

/// Plans the repair of the directory `fs`, or the trim or truncation of its default log that
/// `repair_options` requests. Takes no lock and writes nothing. [`RepairOptions::for_group`]
/// selects another group.
///
/// Like a full verification, it reads the device and not the page cache, if it can.
///
/// # Errors
/// `NotALog`; `Io`; `Key` if the log or the replica is encrypted, see [`RepairRequest::with_keys`].
/// `Refused` if the replica conflicts with the log, or if a trim or truncation is invalid. On a
/// damaged log, only a trim past the first damage is valid.
pub fn plan(fs: &dyn Fs, repair_options: &RepairOptions<'_>) -> Result<Plan, RepairError> {
    repair_options.for_group(None).plan(fs)
}

impl RepairRequest<'_> {
    /// Like [`plan()`], for the selected group.
    ///
    /// # Errors
    /// As [`plan()`]; `Group` if the group does not exist.
    pub fn plan(&self, fs: &dyn Fs) -> Result<Plan, RepairError> {
        let options = self.add_keys(&Options::new());
        self.plan_with(&Uncached::new(fs), &options)
    }

    /// Uses only the keys and the compression setting of `options`, and not the request's keys.
    pub(crate) fn plan_with(&self, fs: &dyn Fs, options: &Options) -> Result<Plan, RepairError> {
        let verified = verify_for_reading(fs, VerifyOptions::new(), options.master_keys())?;
        let Verified { ref report, assessment, ref inventory } = verified;
        let mut plan = Plan::unchanged(report, self.group)?;
        let is_truncated = report.findings.iter().any(|finding| finding.code == Code::W107);
        if let Some(local) = salvage::extend(fs, inventory, assessment)? {
            // A node that repairs itself needs the error, to retry after a shortage.
            let reports_troubles = plan.hopeless.is_some() && self.peer_slots.is_none();
            let mut local = if reports_troubles { local } else { local.readable()? };
            let has_replica = self.repair_options.replica.is_some();
            for log in local.logs.values_mut().filter(|log| log.may_be_in_gap) {
                log.assume_loss_in_gap(has_replica);
            }
            // The trimmed entries of the selected log may make up for its lost snapshot.
            if self.rewrite_all
                && !has_replica
                && let Some(log) = local.logs.values_mut().find(|log| log.key == self.group)
                && let Some(ledger) = older_base::untrim(log, report)
            {
                log.ledger = ledger;
            }
            let unknown = Error::Group { key: self.group.unwrap_or(0), why: GroupError::Unknown };
            let selected = local.find(fs, self.group).ok_or(unknown)?;
            plan.is_unused_default_log =
                self.group.is_none() && local.logs.len() > 1 && !selected.log.is_used();
            let diagnosis = Diagnosis::of(selected, report);
            let request = *self;
            let planner = Planner { request, report, inventory, selected, diagnosis, is_truncated };
            let work = planner.run(&mut plan, options)?;
            plan.work = work.map(|work| Box::new(RepairWork { local, ..work }));
        } else {
            let why = "no segment has a readable header, so no data in this log can be validated";
            plan.is_data_gone = plan.hopeless.is_none();
            plan.hopeless.get_or_insert(why.to_owned());
        }
        if !self.allows_plaintext && plan.stores_decrypted_data() {
            return Err(Refusal::Plaintext.into());
        }
        // The replica may show that the log had entries.
        plan.is_unused_default_log &= plan.after == plan.before && plan.loss.is_none();
        plan.vows_doubtful |= is_truncated || plan.data_loss == Some(DataLoss::Vote);
        // No single range describes the entries of other groups, so the loss extends to both ends.
        let affects_groups = plan.dropped_group_count() > 0 || plan.cuts_groups();
        let groups = affects_groups.then_some(Loss::WHOLE_GROUPS);
        let losses = [groups, plan.trimmed, plan.loss, groups];
        plan.dropped = losses.into_iter().flatten().reduce(Loss::through);
        plan.compute_digest(inventory);
        Ok(plan)
    }
}

/// The inputs from which a [`Plan`] is made.
struct Planner<'a> {
    request: RepairRequest<'a>,
    report: &'a VerifyReport,
    inventory: &'a Inventory,
    /// The log that the plan's top-level fields describe.
    selected: LogSource<'a>,
    diagnosis: Diagnosis,
    /// The newest segment was truncated externally.
    is_truncated: bool,
}

impl Planner<'_> {
    /// Fills in `plan`. Returns the work to do, if any. The caller fills in its field `local`.
    fn run(&self, plan: &mut Plan, options: &Options) -> Result<Option<RepairWork>, RepairError> {
        let LogSource { store, log, .. } = self.selected;
        let repair_options = self.request.repair_options;
        self.describe_unchanged(plan);
        if store.foreign.contains(&store.newest().header.id) {
            let why = "the newest segment belongs to another log than most others: move the files \
                       of the other log out of the directory";
            plan.hopeless = Some(why.to_owned());
        }
        if plan.hopeless.is_some() {
            return Ok(None);
        }
        let rebuilds_selected = self.must_rebuild_selected()?;
        let is_whole_store = log.number == 0 && !repair_options.is_manual_edit();
        let restores_others = is_whole_store && plan.groups.iter().any(|g| g.obstacle.is_some());
        // A replica is read only if some log needs it.
        let replica = repair_options.replica.filter(|_| rebuilds_selected || restores_others);
        let replica = replica.map(|fs| read_replica(fs, options)).transpose()?;
        if let Some(replica) = &replica
            && store.may_hide_groups()
            && !self.request.rewrite_all
        {
            // The damage may hide the groups that only the replica has.
            let ours: BTreeSet<_> = store.logs.values().filter_map(|log| log.key).collect();
            let theirs: BTreeSet<_> = replica.logs.values().filter_map(|log| log.key).collect();
            plan.replica_only_groups = theirs.difference(&ours).copied().collect();
        }
        let source = repair_options.replica.zip(replica.as_ref());
        let mut logs = Vec::new();
        if rebuilds_selected {
            let theirs = source.and_then(|(fs, store)| store.find(fs, log.key));
            let fingerprints = fingerprints::read_ahead(&[(self.selected, theirs)])?;
            let planner = self.log_planner((self.selected, theirs), &fingerprints[0]);
            let rebuilt = planner.plan_selected()?;
            plan.loss = rebuilt.loss;
            plan.trimmed = rebuilt.trimmed;
            plan.usable_from = rebuilt.loss.and_then(|_| planner.first_after_damage());
            plan.replaced_from = rebuilt.replaced_from;
            let is_uncovered = rebuilt.trims_uncovered();
            plan.is_trim_uncovered = is_uncovered && repair_options.keep_from.is_some();
            plan.is_start_lost = is_uncovered && repair_options.keep_from.is_none();
            plan.vows_doubtful = rebuilt.vows_doubtful;
            plan.slots_doubtful = rebuilt.may_have_older_slots();
            plan.unproven = rebuilt.unproven;
            plan.hopeless = rebuilt.hopeless.clone();
            if plan.hopeless.is_some() {
                plan.is_data_gone = true;
                if self.can_recover() && older_base::untrim(log, self.report).is_some() {
                    plan.hopeless = Some(older_base::NEEDS_RECOVER.to_owned());
                }
                return Ok(None);
            }
            plan.after = Some((rebuilt.state.first, rebuilt.state.next));
            plan.maybe_lost = rebuilt.state.maybe_lost;
            plan.data_loss = rebuilt.state.data_loss();
            plan.record_group(log.key, Ok(&rebuilt));
            plan.bytes = estimate_lens(store, &[((self.selected, theirs), &rebuilt)])?[0];
            logs.push(rebuilt);
        }
        if restores_others {
            logs.extend(self.restore_groups(plan, source)?);
        }
        if logs.is_empty() && !self.diagnosis.needs_segment {
            // An open repairs some damage by itself.
            plan.steps.extend(self.diagnosis.needs_open.then_some(Step::Open));
            return Ok(self.diagnosis.needs_open.then(RepairWork::default));
        }
        let write = self.plan_segment(plan, logs);
        self.plan_steps(plan, &write);
        plan.has_replica = replica.is_some();
        Ok(Some(RepairWork { replica, write: Some(write), ..RepairWork::default() }))
    }

    /// Describes each log as it will be if the repair does not rebuild it.
    fn describe_unchanged(&self, plan: &mut Plan) {
        let LogSource { store, log, .. } = self.selected;
        let state = &log.ledger.state;
        plan.log_id = Some(store.log_id);
        plan.commit = log.commit_seen;
        plan.before = Some((state.first, state.next));
        plan.maybe_lost = state.maybe_lost;
        plan.after = plan.before;
        plan.unproven = log.unproven.filter(|_| store.newest().header.confines_damage());
        plan.data_loss = state.data_loss().filter(|_| log.may_be_in_gap);
        plan.slots_doubtful = log.may_be_in_gap;
        let groups = store.logs.values().filter_map(|log| self.diagnosis.unchanged(store, log));
        plan.groups = groups.collect();
        plan.groups.sort_unstable_by_key(|group| group.key);
    }

    /// Returns whether `recover` accepts the selected log. Without a key, the operator would expect
    /// the new directory to hold all groups, including any that the damage hides.
    fn can_recover(&self) -> bool {
        let LogSource { store, log, .. } = self.selected;
        log.number != 0 || !store.newest().header.format.lists_groups()
    }

    /// Returns whether the selected log must be written again, because an open cannot repair it or
    /// because the caller requests that.
    fn must_rebuild_selected(&self) -> Result<bool, Refusal> {
        let LogSource { store, log, .. } = self.selected;
        let refuse = |why: &str| Err(Refusal::Hopeless(why.to_owned()));
        if self.request.rewrite_all && !self.can_recover() {
            return refuse(
                "cannot recover a whole multi-group store into a new directory; select one group \
                 with --group KEY, or use `repair`, which backs the store up and repairs it \
                 in place",
            );
        }
        let RepairOptions { replica, keep_from, keep_to } = self.request.repair_options;
        let is_manual_edit = self.request.repair_options.is_manual_edit();
        let trims_damage = keep_to.is_none() && keep_from > Some(log.ledger.first_unusable());
        if is_manual_edit && self.diagnosis.is_damaged && !trims_damage {
            return refuse("the log is damaged: repair it first, then trim or truncate it");
        }
        // The new segment no longer shows the gap, so no later repair would restore those groups.
        let skips_writers = log.number != 0
            && store.logs.values().any(|other| other.may_be_in_gap && other.number != log.number);
        if skips_writers && replica.is_some() && !self.request.rewrite_all {
            return refuse(
                "cannot repair only one group: a lost batch may belong to others, which no later \
                 repair could restore; repair the directory without --group first",
            );
        }
        let mut snapshots = self.report.snapshots_of(log.number);
        Ok(self.diagnosis.needs_rebuild
            || snapshots.any(|file| file.sound && log.is_gap_closed_by(file.id))
            || self.report.snapshots_of_lost_entries().any(|file| file.group == log.key)
            || is_manual_edit
            || self.request.rewrite_all)
    }

    fn log_planner<'r>(
        &'r self,
        (ours, theirs): Pair<'r>,
        [own, other]: &'r [Fingerprints; 2],
    ) -> LogPlanner<'r> {
        LogPlanner {
            ours: LogSource { fingerprints: Some(own), ..ours },
            theirs: theirs.map(|theirs| LogSource { fingerprints: Some(other), ..theirs }),
            repair_options: self.request.repair_options,
            report: self.report,
            is_truncated: self.is_truncated,
            peer_slots: self.request.peer_slots,
        }
    }

    fn plan_segment(&self, plan: &mut Plan, mut logs: Vec<LogPlan>) -> SegmentSpec {
        let store = self.selected.store;
        plan.differing_entries = logs.iter().map(|log| log.differing_entries).sum();
        let names = self.inventory.segments.keys().chain(self.inventory.indexes.keys());
        // Skip the id that a lost newest segment may have had.
        let step = 1 + u64::from(plan.vows_doubtful || store.is_newest_lost);
        let id = names.max().map_or(0, |newest| *newest).saturating_add(step);
        let write = if self.request.rewrite_all {
            SegmentSpec::replacing_all(id, store, logs.remove(0))
        } else if store.newest().header.confines_damage() {
            SegmentSpec::replacing_newest(id, store, logs)
        } else {
            SegmentSpec::after_intact(id, store, logs.remove(0))
        };
        let replaced = store.segments.iter().filter(|segment| Some(segment.header.id) > write.kept);
        // A truncation of a single log copies nothing from a segment of only dropped entries.
        let last_kept =
            self.request.repair_options.keep_to.filter(|_| !write.header.confines_damage());
        let sources = last_kept.map(|last| self.selected.log.segments_up_to(last));
        let is_source = |id| sources.as_ref().is_none_or(|sources| sources.contains(&id));
        let copied = replaced.filter(|segment| is_source(segment.header.id));
        plan.bytes += copied.map(|segment| segment.end).sum::<u64>();
        if plan.bytes > SEGMENT_MAX && !self.request.rewrite_all {
            plan.hopeless = Some(format!(
                "{} bytes do not fit in one segment: recover the log into a new directory",
                plan.bytes
            ));
        }
        let snapshots = write.logs.iter().filter_map(LogPlan::fetched_snapshot);
        plan.bytes = snapshots.map(|(_, len)| len).fold(plan.bytes, u64::saturating_add);
        write
    }

    /// Lists the steps, which include the files to quarantine and to remove.
    fn plan_steps(&self, plan: &mut Plan, write: &SegmentSpec) {
        let Inventory { segments, indexes, .. } = self.inventory;
        let store = self.selected.store;
        let oldest = store.segments.first().map_or(0, |oldest| oldest.header.id);
        let is_replaced = |id: &SegmentId| {
            (*id >= oldest && Some(*id) > write.kept) || store.foreign.contains(id)
        };
        // `recover` leaves the directory as it is, and so drops no group.
        let mut keyless = store.keyless_groups.clone();
        keyless.retain(|_| !self.request.rewrite_all);
        let files = self.inventory.snapshot_files().map(|(name, _)| name);
        let orphans = files.filter(|name| keyless.contains(&name.group));
        let orphans: Vec<_> = orphans.map(|name| name.file_name()).collect();
        let drops_data = plan.loss.is_some()
            || plan.cuts_groups()
            || !keyless.is_empty()
            || plan.groups.iter().any(|g| g.fate == GroupOutcome::Corrupt);
        let by_file = findings_by_file(&self.report.findings);
        let is_preserved = |id: &SegmentId| {
            let findings = by_file.get(&segment_name(*id)).into_iter().flatten();
            // W106 names the newest segment, but is not damage to that file.
            let damage = findings.filter(|f| f.code != Code::W106 || f.severity == Severity::Error);
            let severity = damage.map(|finding| finding.severity).max();
            if is_replaced(id) {
                return drops_data || severity > Some(Severity::Note);
            }
            // This segment stays in the chain, but a multi-group store deletes it once no group
            // needs it. If it is damaged, quarantine it now, so that it can still be inspected.
            write.header.confines_damage() && severity == Some(Severity::Error)
        };
        let steps = &mut plan.steps;
        let preserved = segments.keys().copied().filter(is_preserved).map(segment_name);
        let snapshots = write.logs.iter().flat_map(|log| log.unusable_snapshots.clone());
        steps.extend(preserved.chain(snapshots).chain(orphans.clone()).map(Step::Quarantine));
        steps.extend(keyless.into_iter().map(Step::DropGroup));
        steps.extend(write.logs.iter().flat_map(LogPlan::steps));
        let written = write.logs.first().and_then(LogPlan::written);
        steps.push(write_step(&write.header, write.kept, written, plan.groups.len() as u64));
        let segments = segments.keys().copied().filter(is_replaced).map(segment_name);
        let indexes = indexes.keys().copied().filter(is_replaced).map(index_name);
        let snapshots = write.logs.iter().flat_map(LogPlan::removed_snapshots);
        steps.extend(segments.chain(indexes).chain(snapshots).chain(orphans).map(Step::Remove));
        steps.push(Step::Open);
    }
}

/// Groups `findings` by the name of their file.
pub(super) fn findings_by_file(findings: &[Finding]) -> BTreeMap<String, Vec<&Finding>> {
    let mut by_file: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for finding in findings {
        by_file.entry(finding.file_name()).or_default().push(finding);
    }
    by_file
}

fn read_replica(fs: &dyn Fs, options: &Options) -> Result<Assessment, RepairError> {
    let unreadable = || Refusal::Hopeless("the replica has no readable segment header".into());
    Ok(salvage(fs, &list_files(fs)?, options)?.ok_or_else(unreadable)?.readable()?)
}

impl Plan {
    /// Returns whether the log cannot be repaired in place, but [`recover`](crate::repair::recover())
    /// can rebuild its lost snapshot's state without a replica.
    #[must_use]
    pub fn needs_recover(&self) -> bool {
        self.hopeless.as_deref() == Some(older_base::NEEDS_RECOVER)
    }

    /// Returns whether [`Plan::hopeless`] reports lost data, and not an obstacle such as a full disk.
    #[must_use]
    pub fn is_data_gone(&self) -> bool {
        self.is_data_gone && !self.needs_recover()
    }

    /// Returns a plan that reports the findings and changes nothing.
    fn unchanged(report: &VerifyReport, group: Option<u64>) -> Result<Self> {
        let trouble = report.troubles.first().cloned();
        if let Some(ReadFailure::NewerFormat { file: path, found, supported }) = trouble {
            return Err(Error::NewerFormat { path, found, supported });
        }
        Ok(Self {
            log_id: None,
            group,
            is_unused_default_log: false,
            lock: report.lock.clone(),
            outcome: report.outcome(),
            report: report.clone(),
            findings: report.findings.clone(),
            troubles: report.troubles.clone(),
            before: None,
            after: None,
            commit: 0,
            loss: None,
            trimmed: None,
            usable_from: None,
            replaced_from: None,
            unproven: None,
            maybe_lost: None,
            data_loss: None,
            vows_doubtful: false,
            slots_doubtful: false,
            groups: Vec::new(),
            replica_only_groups: Vec::new(),
            differing_entries: 0,
            steps: Vec::new(),
            hopeless: report.troubles.first().map(|e| format!("cannot read the whole log: {e}")),
            bytes: 0,
            digest: String::new(),
            dropped: None,
            is_trim_uncovered: false,
            is_start_lost: false,
            is_data_gone: false,
            has_replica: false,
            work: None,
        })
    }

    /// Returns whether the plan copies data from an encrypted replica into an unencrypted log.
    fn stores_decrypted_data(&self) -> bool {
        let is_encrypted = |store: &Assessment| store.codec.mode() == Mode::Encrypted;
        let is_fetch = |step: &Step| matches!(step, Step::Fetch(..) | Step::FetchSnapshot(..));
        self.steps.iter().any(is_fetch)
            && self.work.as_ref().is_some_and(|work| {
                !is_encrypted(&work.local) && work.replica.as_ref().is_some_and(is_encrypted)
            })
    }

    /// Computes the digest from the plan's contents and the ids and lengths of the input files.
    fn compute_digest(&mut self, found: &Inventory) {
        // An FNV-1a hash of `Debug` output. It identifies a plan and is not cryptographic.
        let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
        let mut add = |value: &dyn fmt::Debug| {
            for byte in format!("{value:?};").bytes() {
                hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
            }
        };
        let Self { log_id, before, after, commit, loss, trimmed, unproven, maybe_lost, .. } = self;
        add(&(log_id, before, after, commit, loss, trimmed, unproven, maybe_lost));
        add(&(self.vows_doubtful, self.slots_doubtful, &self.steps, &self.hopeless));
        if !self.groups.is_empty() {
            add(&(&self.groups, &found.group_snapshots));
        }
        add(&(&found.segments, &found.snapshots));
        // The leftovers of an interrupted repair do not change the plan, or the path of its backup.
        for finding in self.findings.iter().filter(|finding| finding.code != Code::W103) {
            let Finding { code, offset, len, indexes, detail, .. } = finding;
            add(&(code, finding.file_name(), offset, len, indexes, detail));
        }
        if let Some(work) = &self.work {
            add(&work.replica.as_ref().map(|theirs| theirs.log_id));
            if let Some(SegmentSpec { header, logs, .. }) = &work.write {
                for log in logs {
                    add(&Some((header.id, log.truncation(), &log.sources, &log.state)));
                }
            } else {
                add(&work.write);
            }
        }
        self.digest = format!("{hash:016x}");
    }
}
