//! Repairs a damaged store, with or without a replica, and holds the repair to its plan.

use std::sync::Arc;

use hardlog::{
    DataLoss, Entry, Error, Groups, Index, Options,
    fs::{Dir, Fs, sim::SimFs},
    repair::{
        ApplyOptions, GroupOutcome, Obstacle, Plan, Refusal, RepairError, RepairOptions, Step,
        apply,
    },
};

use super::{Check, restart::Stop, tolerance::Tolerance, workload, world::World};
use crate::{
    history::{
        Key, State,
        losses::{LogLoss, Losses},
        summary,
    },
    repair::{accepting, plan_with},
    store::{Store, reads::Part, write_snapshot},
    view::{Op, batch_of},
};

impl World {
    /// Stops a store that runs despite its damage, and repairs it.
    pub(super) fn stop_and_repair(&mut self) -> Check {
        if self.disk.damage.faults.is_empty() {
            return Ok(());
        }
        self.clear_faults()?;
        if self.session.is_none() {
            return Ok(());
        }
        self.stop(Stop::Close)?;
        self.repair()
    }

    /// Repairs the stopped store, and accepts the loss that the plan names. The run ends here if
    /// several faults leave no way to repair it.
    pub(super) fn repair(&mut self) -> Check {
        self.set_capacity(None);
        if self.random.one_in(2) && self.repair_alone()? {
            return Ok(());
        }
        let replica = replica_of(&self.replica_state(), self.mode.apply(Options::new()));
        let replica = replica.map_err(|e| format!("failed to write a replica: {e}"))?;
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        let plan = match self.plan(&request) {
            // Without the dropped tail, the log may end with a deposed leader's entries again.
            Err(conflict @ RepairError::Refused(Refusal::ReplicaConflicts { .. })) => {
                let rollback = self.disk.damage.rollback().map(|(tolerance, _)| tolerance);
                self.require(rollback.or(self.several_faults(None)), || conflict.to_string())?;
                return self.repair_alone().map(drop);
            }
            plan => plan.map_err(|e| format!("failed to plan a repair: {e}"))?,
        };
        if let Some(why) = &plan.hopeless {
            self.count("repairs refused");
            let excuse = self.several_faults(None);
            return self.require(excuse, || format!("the repair from a replica is refused: {why}"));
        }
        self.count("repairs from a replica");
        self.apply(&request, &plan)
    }

    /// The durable state. If an earlier repair has lowered the default log's commit index, a peer
    /// still has the higher one.
    fn replica_state(&self) -> State {
        let states = &self.history.states()[self.history.durable()..];
        let mut state = states[0].clone();
        let fs = self.disk.fs.kill_image();
        let seen = plan_with(&fs, &RepairOptions::default(), &self.options());
        if let Ok(Plan { commit, .. }) = seen
            && states.iter().filter_map(|it| it.get(&None)).all(|view| view.commit < commit)
            && let Some(view) = state.get_mut(&None).map(Arc::make_mut)
        {
            view.commit = view.commit.max(commit.min(view.next().saturating_sub(1)));
        }
        state
    }

    /// Returns false if only a replica can help.
    fn repair_alone(&mut self) -> Check<bool> {
        let request = RepairOptions::default();
        let plan = self.plan(&request).map_err(|e| format!("failed to plan a repair: {e}"))?;
        let Some(why) = &plan.hopeless else { return self.apply(&request, &plan).map(|()| true) };
        let mark = self.view(None).mark;
        let excuse = mark.and_then(|it| self.disk.damage.excuse(None, Part::Snapshot(it.id)));
        // The lost batches may have marked a newer snapshot, and released this one.
        let rollback = self.disk.damage.rollback().map(|(tolerance, _)| tolerance);
        self.require(excuse.or(rollback).or(self.several_faults(None)), || {
            format!("the repair is refused: {why}")
        })?;
        Ok(false)
    }

    /// A trim past the marked snapshot is an operator's mistake, and so counts as a further fault.
    fn several_faults(&self, key: Key) -> Option<Tolerance> {
        self.disk.damage.several().or(self.has_gap(key).then_some(Tolerance::SeveralFaults))
    }

    fn has_gap(&self, key: Key) -> bool {
        self.history.state().get(&key).is_some_and(|view| workload::is_trimmed_past_snapshot(view))
    }

    fn has_snapshot_file(&self, key: Key, index: Index) -> bool {
        let names = self.disk.fs.names(Dir::Snapshots);
        let mut files = names.iter().filter_map(|name| self.scope_of_snapshot(name).snapshot);
        files.any(|(owner, last, _)| (owner, last) == (key, index))
    }

    /// Whether a group has entries for which neither a term nor the commit index confirms a copy.
    fn lacks_terms(&self, key: Key) -> bool {
        let view = self.history.state().get(&key);
        view.is_some_and(|it| it.entries.iter().any(|(id, _)| id.term == 0 && id.index > it.commit))
    }

    fn plan(&self, request: &RepairOptions<'_>) -> Result<Plan, RepairError> {
        let plan = plan_with(&self.disk.fs, request, &self.options())?;
        let has_replica = request.replica.is_some();
        self.trace(format_args!("  repair, with a replica: {has_replica}: {:?}", plan.steps));
        self.trace(format_args!("  {:?} {:?} {:?}", plan.after, plan.loss, plan.groups));
        for finding in &plan.findings {
            self.trace(format_args!("  {finding}"));
        }
        Ok(plan)
    }

    fn apply(&mut self, request: &RepairOptions<'_>, plan: &Plan) -> Check {
        let fs: Arc<dyn Fs> = Arc::new(self.disk.fs.clone());
        let how = ApplyOptions { options: self.options(), ..accepting(plan) };
        apply(&fs, request, &how).map_err(|e| format!("the repair failed: {e}"))?;
        self.count("repairs");
        let store = self.try_open();
        let store = store.map_err(|e| format!("the repaired store does not open: {e}"))?;
        let log = store.default_log();
        let window = Some((log.first_log_index(), log.next_log_index()));
        ensure!(window == plan.after, "the log has {window:?}, but the plan had {:?}", plan.after);
        let mut losses = named_losses(plan);
        for (key, loss) in &mut losses.logs {
            if key.is_some() {
                // A plan gives no index for an added group, but the group's log does.
                loss.from = loss.from.and(store.logs.get(key).and_then(|log| log.maybe_lost()));
            }
            self.confine(*key, loss, request.replica.is_some());
        }
        self.trace(format_args!("  {losses:?}"));
        if request.replica.is_some() {
            self.check_replica_was_used(plan, &store)?;
        }
        if plan.is_empty() {
            self.disk.damage.keep_indexed();
        }
        let repaired = plan.groups.iter().filter(|group| group.obstacle.is_none());
        let repaired = repaired.filter(|group| group.fate != GroupOutcome::Corrupt);
        for key in repaired.map(|group| Some(group.key)).chain([None]) {
            self.disk.damage.end_for_group(key);
        }
        for step in &plan.steps {
            match step {
                Step::Remove(file) => self.disk.damage.end_for_file(file),
                Step::Quarantine(file) => self.disk.damage.end_for_snapshot(file),
                _ => {}
            }
        }
        self.resume(store, losses)
    }

    /// Reduces a named loss to what the damage can explain.
    fn confine(&self, key: Key, loss: &mut LogLoss, has_replica: bool) {
        let damage = &self.disk.damage;
        if damage.excuse(key, Part::Group).is_some() {
            loss.batches = damage.faults.iter().any(|fault| fault.snapshot.is_none());
            loss.vote &= damage.may_hide_vote(key).is_some();
            return;
        }
        let record = loss.record;
        *loss = match damage.first_entry(key).filter(|_| !has_replica || self.lacks_terms(key)) {
            Some(first) => {
                let from = loss.from.map(|from| from.max(first));
                LogLoss { from, slot: false, vote: false, ..*loss }
            }
            // Any repair closes a gap after the marked snapshot, if a newer file covers it.
            None => LogLoss { record, mark: loss.mark && self.has_gap(key), ..LogLoss::default() },
        };
    }

    /// The replica has every durable entry, so after one fault the repaired store must have them too.
    fn check_replica_was_used(&mut self, plan: &Plan, store: &Store) -> Check {
        for (key, model) in self.history.state().clone() {
            let obstacle =
                plan.groups.iter().find(|it| Some(it.key) == key).and_then(|it| it.obstacle);
            let next = store.logs.get(&key).map(|log| log.next_log_index());
            // After a crash, any state since the durable one may be the right one.
            let states = self.history.states()[self.history.durable()..].iter();
            let next_min = states.map(|state| state.get(&key).map(|view| view.next())).min();
            if obstacle.is_some() || next < next_min.flatten() {
                let rollback = self.disk.damage.rollback().map(|(tolerance, _)| tolerance);
                let vote = self.disk.damage.may_hide_vote(key);
                let vote = vote.filter(|_| obstacle == Some(Obstacle::VoteMayBeLost));
                let is_unconfirmed = match obstacle {
                    // Only the operator can confirm a lost trim that no snapshot covers.
                    Some(Obstacle::EntriesLost(index)) if index < model.first => {
                        model.mark.is_none()
                    }
                    // The lost batch may have installed a snapshot that is newer than the replica.
                    Some(Obstacle::EntriesLost(index))
                        if index > model.next() && self.has_snapshot_file(key, index - 1) =>
                    {
                        true
                    }
                    // Only a lost State has recorded where the empty default log starts.
                    None if key.is_none() && model.entries.is_empty() && model.mark.is_none() => {
                        self.disk.damage.faults.iter().any(|it| it.is_in_state)
                    }
                    None | Some(Obstacle::EntriesLost(_)) => self.lacks_terms(key),
                    // A replica never supplies metadata.
                    Some(Obstacle::StateLost) => {
                        self.disk.damage.faults.iter().any(|it| it.is_in_state)
                    }
                    Some(_) => false,
                };
                let unconfirmed = is_unconfirmed.then_some(Tolerance::PlannedLoss);
                let conflicts = matches!(obstacle, Some(Obstacle::ReplicaConflicts(_)));
                let earlier = self.disk.damage.rolled_back.get(&key).filter(|_| conflicts);
                let rollback = rollback.or(earlier.copied());
                let excuse = rollback.or(vote).or(unconfirmed).or(self.several_faults(key));
                self.require(excuse, || {
                    let model = summary(&model);
                    format!("a replica leaves group {key:?} at {next:?} of {model}: {obstacle:?}")
                })?;
            }
        }
        for _ in plan.groups.iter().filter(|group| group.rebuilt) {
            self.count("groups that a replica restored");
        }
        Ok(())
    }
}

fn named_losses(plan: &Plan) -> Losses {
    let default_log = LogLoss {
        from: plan.loss.map(|loss| loss.first).into_iter().chain(plan.unproven).min(),
        before: plan.trimmed.and(plan.after).map(|(first, _)| first),
        batches: false,
        mark: has_step(plan, None, changes_snapshot),
        slot: plan.slots_doubtful || has_step(plan, None, reverts_slot),
        vote: plan.vows_doubtful,
        record: plan.data_loss,
    };
    let groups = plan.groups.iter().map(|group| {
        let loss = LogLoss {
            from: (group.fate == GroupOutcome::Doubtful).then_some(group.window.0),
            before: group.trimmed.map(|_| group.window.0),
            batches: false,
            mark: has_step(plan, Some(group.key), changes_snapshot),
            slot: group.slots_doubtful || has_step(plan, Some(group.key), reverts_slot),
            vote: group.data_loss == Some(DataLoss::Vote),
            record: group.data_loss,
        };
        (Some(group.key), loss)
    });
    Losses { logs: groups.chain([(None, default_log)]).collect(), ..Losses::default() }
}

/// Whether `step` marks another snapshot file. A fetched copy has a new mark too.
const fn changes_snapshot(step: &Step) -> bool {
    matches!(step, Step::FallBack(_) | Step::FetchSnapshot(..))
}

/// Whether `step` gives a slot its value from before a lost batch.
const fn reverts_slot(step: &Step) -> bool {
    matches!(step, Step::Rewind(_, _, 1..))
}

/// Whether the plan has such a step for the group `key`.
fn has_step(plan: &Plan, key: Key, is_wanted: fn(&Step) -> bool) -> bool {
    let mut group = None;
    plan.steps.iter().any(|step| {
        if let Step::RebuildGroup(rebuilt) = step {
            group = Some(*rebuilt);
        }
        group == key && is_wanted(step)
    })
}

/// Writes the directory of a peer that has the entries and snapshots of `model`, in other batches.
fn replica_of(model: &State, options: Options) -> Result<SimFs, Error> {
    let fs = SimFs::new(0);
    let options = options.segment_size(1 << 20).batch_max(32 << 20).background(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options)?;
    let mut logs = vec![groups.default_log()?];
    logs.extend(groups.add_all(model.keys().flatten().copied())?);
    for ((key, view), mut log) in model.iter().zip(logs) {
        let entries = view.entries.iter().cloned();
        let entries = entries.filter_map(|(id, payload)| Some(Entry::with_id(id, payload?)));
        log.write(&batch_of(&[Op::Reset(view.first, view.prev)]))?;
        log.append(&entries.collect::<Vec<_>>())?;
        let mut hard_state = view.hard_state();
        hard_state.commit = hard_state.commit.max(log.hard_state().commit);
        log.save_hard_state(hard_state)?;
        if let Some(mark) = view.mark {
            log.mark_snapshot(write_snapshot(*key, &log, mark.id)?)?;
        }
    }
    groups.close().map(|()| fs)
}
