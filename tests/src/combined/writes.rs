//! The steps that write batches or change the set of groups.

use std::{
    collections::{BTreeMap, btree_map},
    sync::Arc,
};

use hardlog::{Entry, Error, Ticket};

use super::{
    Check,
    config::Step,
    history::{Key, State},
    store::write_snapshot,
    workload,
    world::World,
};
use crate::view::{Op, View, batch_of};

/// A batch needs at most this many bytes beside the payload of its only entry.
const BATCH_OVERHEAD_MAX: u64 = 160;

impl World {
    pub(super) fn take_write_step(&mut self, step: Step, key: Key) -> Check {
        let (view, random) = (self.view(key), &mut self.random);
        let ops = match step {
            Step::Append => workload::append(random, &view),
            Step::Vote => vec![workload::vote(random, &view)],
            Step::Meta => workload::meta(random),
            Step::Commit => workload::commit(random, &view),
            Step::Truncate => workload::truncate(random, &view),
            Step::Trim => workload::trim(random, &view),
            Step::AcknowledgeLoss => vec![Op::Acknowledge],
            Step::AppendAtLimit => return self.append_at_limit(key),
            Step::FillSegment => return self.fill_segment().map(drop),
            Step::Elections => return self.hold_elections(),
            Step::Snapshot | Step::InstallSnapshot => return self.snapshot(step, key),
            Step::WriteTogether => return self.write_together(),
            Step::Add => return self.add_groups(),
            Step::Remove => return key.map_or(Ok(()), |key| self.remove_group(key).map(drop)),
            other => unreachable!("{other:?} does not write"),
        };
        self.write(key, ops).map(drop)
    }

    /// Writes one batch, sometimes through `try_write`. Returns whether the log accepted it.
    pub(super) fn write(&mut self, key: Key, ops: Vec<Op>) -> Check<bool> {
        let batch = [batch_of(&ops)];
        let tries = self.random.one_in(4) && !self.disk.is_faulty;
        let result = self.with_bounded_wait(&batch, |world| match tries {
            true => world.try_until_answered(key, &batch[0]),
            false => world.store().log(key).write(&batch[0]),
        })?;
        self.record(&[(key, ops)], result)
    }

    /// Adds a write to the history according to its result.
    fn record(&mut self, batch: &[(Key, Vec<Op>)], result: Result<Ticket, Error>) -> Check<bool> {
        let sets_slot = batch.iter().flat_map(|(_, ops)| ops).any(|op| matches!(op, Op::Meta(..)));
        if sets_slot && matches!(result, Err(Error::Options { .. })) {
            // The metadata of all groups has reached its limit.
            return Ok(false);
        }
        let after = self.history.after(batch);
        let Some(ticket) = self.accept("write", result)? else {
            if self.disk.is_faulty {
                self.history.push_unknown(after);
            }
            return Ok(false);
        };
        self.history.push(after);
        let position = self.history.current();
        self.session().unsynced.push_back((ticket, position));
        self.count("batches written");
        Ok(true)
    }

    /// Appends an entry whose batch is within a few bytes of the limit, on either side.
    fn append_at_limit(&mut self, key: Key) -> Check {
        let max = self.store().default_log().batch_max();
        let (view, len) = (self.view(key), max - self.random.below(BATCH_OVERHEAD_MAX + 40));
        let ops = vec![workload::entries(&mut self.random, &view, 1, len)];
        let batch = [batch_of(&ops)];
        match self.with_bounded_wait(&batch, |world| world.store().log(key).write(&batch[0]))? {
            Err(Error::TooLarge { .. }) if len + BATCH_OVERHEAD_MAX > max => Ok(()),
            result => self.record(&[(key, ops)], result).map(drop),
        }
    }

    /// Appends about one segment of entries to random groups. Returns whether all were accepted.
    pub(super) fn fill_segment(&mut self) -> Check<bool> {
        let len = (self.config.segment_size / 12).min(self.store().default_log().batch_max() / 2);
        for _ in 0..(self.config.segment_size / len).min(40) {
            let key = self.random_key();
            let view = self.view(key);
            let entries = workload::entries(&mut self.random, &view, 2, len / 2);
            if !self.write(key, vec![entries])? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Lets every group vote several times.
    fn hold_elections(&mut self) -> Check {
        let keys = self.keys();
        let count = keys.len() * self.random.pick(&[1, 4]) + self.random.pick(&[0, 30]);
        for key in keys.into_iter().cycle().take(count.min(300)) {
            let view = self.view(key);
            let vote = workload::vote(&mut self.random, &view);
            self.write(key, vec![vote])?;
        }
        Ok(())
    }

    fn snapshot(&mut self, step: Step, key: Key) -> Check {
        let view = self.view(key);
        let id = match step {
            Step::InstallSnapshot => Some(workload::remote_snapshot_point(&mut self.random, &view)),
            _ => workload::snapshot_point(&mut self.random, &view),
        };
        let Some(id) = id else { return Ok(()) };
        let written = write_snapshot(key, self.store().log(key), id);
        let Some(mark) = self.accept("snapshot", written)? else { return Ok(()) };
        if self.random.one_in(2) {
            self.run_worker();
        }
        let ops = match step {
            Step::InstallSnapshot => workload::install(mark),
            _ => workload::mark(&mut self.random, &view, mark),
        };
        self.write(key, ops).map(drop)
    }

    /// Writes one atomic batch for up to four groups.
    fn write_together(&mut self) -> Check {
        let mut parts = BTreeMap::new();
        for _ in 0..=self.random.below(4) {
            let key = self.random_key();
            let (view, random) = (self.view(key), &mut self.random);
            let ops = match random.below(4) {
                0 => vec![workload::vote(random, &view)],
                1 => workload::trim(random, &view),
                _ => vec![workload::entries(random, &view, 2, 200)],
            };
            parts.insert(key, ops);
        }
        let batches: Vec<_> = parts.values().map(|ops| batch_of(ops)).collect();
        if self.store().groups.is_none() {
            return Ok(());
        }
        let result = self.with_bounded_wait(&batches, |world| {
            let store = world.store();
            let logs = store.logs.iter_mut().filter(|(key, _)| parts.contains_key(key));
            let groups = store.groups.as_ref().expect("checked above");
            groups.write(logs.map(|(_, log)| log).zip(&batches))
        })?;
        self.record(&Vec::from_iter(parts), result).map(drop)
    }

    /// Adds groups. Their keys come from a small range, so that removed keys are used again.
    fn add_groups(&mut self) -> Check {
        let (limit, existing) = (self.features.groups_max, self.store().keys());
        let mut keys: Vec<u64> = (0..limit).filter(|key| !existing.contains(key)).collect();
        self.random.rng.shuffle(&mut keys);
        keys.truncate(self.random.pick(&[1, 1, 2, 100]));
        if keys.is_empty() {
            return Ok(());
        }
        let Some(groups) = self.store().groups.as_ref() else { return Ok(()) };
        let result = groups.add_all(keys.iter().copied()).map(drop);
        if matches!(result, Err(Error::Options { .. })) {
            // The metadata of all groups has reached its limit.
            return Ok(());
        }
        let mut after = self.history.state().clone();
        after.extend(keys.iter().map(|key| (Some(*key), Arc::new(View::new(1)))));
        let is_durable = self.record_groups(after, result)?;
        if self.history.state().contains_key(&Some(keys[0])) {
            self.disk.has_undurable_add |= !is_durable;
            self.count("groups added");
            // Use a new group at once, before the next sync.
            if self.random.one_in(3) {
                self.snapshot(Step::InstallSnapshot, Some(keys[0]))?;
            }
        }
        Ok(())
    }

    /// Removes a group, which may be corrupt. Returns whether that is durable.
    pub(super) fn remove_group(&mut self, key: u64) -> Check<bool> {
        let store = self.store();
        store.logs.remove(&Some(key));
        let result = store.groups.as_ref().map_or(Ok(()), |groups| groups.remove(key));
        let mut after = self.history.state().clone();
        after.remove(&Some(key));
        self.record_groups(after, result)
    }

    /// Records an `add` or a `remove`. If it failed, the list of groups shows whether it applied.
    fn record_groups(&mut self, after: State, result: Result<(), Error>) -> Check<bool> {
        let is_durable = self.accept("add or remove", result)?.is_some();
        let store = self.store();
        let Some(groups) = &store.groups else { return Ok(false) };
        for info in groups.list().into_iter().filter(|info| info.damage.is_none()) {
            if let btree_map::Entry::Vacant(slot) = store.logs.entry(Some(info.key)) {
                slot.insert(groups.get(info.key).map_err(|e| e.to_string())?);
            }
        }
        if store.logs.keys().eq(after.keys()) {
            self.history.push(after);
        } else {
            ensure!(!is_durable, "the groups are {:?} after a successful change", groups.list());
            self.history.push_unknown(after);
        }
        if is_durable {
            self.history.acknowledge(self.history.current());
        }
        Ok(is_durable)
    }

    /// Refills faulty entries from the model, as a peer would.
    pub(super) fn refill(&mut self) -> Check {
        for key in self.keys() {
            let view = self.view(key);
            for fault in self.store().log(key).faulty_entries() {
                let known = view.entries.iter().find(|(id, _)| *id == fault.id);
                let Some((id, Some(payload))) = known else { continue };
                let result = self.store().log(key).refill(&Entry::with_id(*id, payload.clone()));
                // A lower `batch_max` than at the time of the append may exclude the entry.
                if !matches!(result, Err(Error::TooLarge { .. }))
                    && self.accept("refill", result)?.is_some()
                {
                    self.count("entries refilled");
                    let read = self.store().log(key).at(id.index);
                    let read = self.accept("read a refilled entry", read)?;
                    ensure!(read.is_none_or(|entry| entry.payload == payload), "wrong refill");
                }
            }
        }
        Ok(())
    }
}
