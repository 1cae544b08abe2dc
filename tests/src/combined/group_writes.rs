//! The steps that write to several groups at once, or change the set of groups.

use std::{
    collections::{BTreeMap, btree_map},
    sync::Arc,
};

use hardlog::{Class, Error, error::GroupError};

use super::{Check, config::Step, waits::encoded_len, workload, world::World};
use crate::{
    history::{Key, State},
    view::{Op, View, batch_of},
};

impl World {
    /// Writes one atomic batch for up to four groups.
    pub(super) fn write_together(&mut self) -> Check {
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
        self.write_parts(parts, Step::WriteTogether).map(drop)
    }

    /// Writes a few batches with one command for each of many groups, as a busy node does.
    pub(super) fn write_to_many(&mut self) -> Check {
        let len_max = self.random.pick(&[100, 1000, 1000]);
        let saves_slots = self.random.one_in(4);
        for _ in 0..=self.random.below(3) {
            let mut keys = self.keys();
            self.random.rng.shuffle(&mut keys);
            let mut room = self.store().default_log().batch_max();
            let mut parts = BTreeMap::new();
            for key in keys.into_iter().take(64) {
                let view = self.view(key);
                let mut ops = vec![workload::command(&mut self.random, &view, len_max)];
                if saves_slots {
                    ops.push(Op::Meta(Class::Ordered, workload::payload(&mut self.random, 24)));
                }
                let Some(rest) = room.checked_sub(encoded_len(&batch_of(&ops))) else { break };
                room = rest;
                parts.insert(key, ops);
            }
            let is_wide = parts.len() >= 16;
            if self.write_parts(parts, Step::WriteToMany)? && is_wide {
                self.count("batches for many groups");
            }
        }
        Ok(())
    }

    /// Trims a group and appends a record of that, which may borrow space on a full disk.
    pub(super) fn write_to_reclaim(&mut self, key: Key) -> Check {
        let view = self.view(key);
        let mut ops = workload::trim(&mut self.random, &view);
        ops.push(workload::command(&mut self.random, &view, 1000));
        let is_written = self.write_parts([(key, ops)].into(), Step::WriteToReclaim)?;
        if is_written && self.disk.capacity.is_some() {
            self.count("writes to reclaim on a full disk");
        }
        Ok(())
    }

    /// Returns whether the store has groups and has accepted the batch.
    fn write_parts(&mut self, parts: BTreeMap<Key, Vec<Op>>, step: Step) -> Check<bool> {
        if self.store().groups.is_none() {
            return Ok(false);
        }
        let batches: Vec<_> = parts.values().map(|ops| batch_of(ops)).collect();
        let result = self.with_bounded_wait(&batches, |world| {
            let store = world.store();
            let logs = store.logs.iter_mut().filter(|(key, _)| parts.contains_key(key));
            let logs = logs.map(|(_, log)| log);
            let groups = store.groups.as_ref().expect("checked above");
            match step {
                Step::WriteToReclaim => groups.write_to_reclaim(logs.zip(&batches)),
                _ => groups.write(logs.zip(&batches)),
            }
        })?;
        self.record(&Vec::from_iter(parts), result)
    }

    /// Adds groups. Their keys come from a small range, so that removed keys are used again.
    pub(super) fn add_groups(&mut self) -> Check {
        let (limit, existing) = (self.features.groups_max, self.store().keys());
        let mut keys: Vec<u64> = (0..limit).filter(|key| !existing.contains(&Some(*key))).collect();
        self.random.rng.shuffle(&mut keys);
        keys.truncate(self.random.pick(&[1, 1, 2, 100]));
        if keys.is_empty() {
            return Ok(());
        }
        let syncs = !self.random.one_in(3);
        let Some(groups) = self.store().groups.as_ref() else { return Ok(()) };
        let result = match syncs {
            true => groups.add_all(keys.iter().copied()).map(drop),
            false => groups.add_unsynced(keys.iter().copied()),
        };
        if matches!(result, Err(Error::Group { why: GroupError::MaybeLost, .. })) {
            return self.check_lost_vote([None]);
        }
        let mut after = self.history.state().clone();
        after.extend(keys.iter().map(|key| (Some(*key), Arc::new(View::new(1)))));
        if self.record_groups(after, result)? && syncs {
            self.history.acknowledge(self.history.current());
        }
        if self.history.state().contains_key(&Some(keys[0])) {
            self.count(if syncs { "groups added" } else { "groups added without a sync" });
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
        self.loss_records.entry(Some(key)).or_default().min = None;
        let is_durable = self.record_groups(after, result)?;
        self.corrupt.retain(|key| self.history.state().contains_key(key));
        if is_durable {
            self.history.acknowledge(self.history.current());
            self.loss_records.entry(Some(key)).or_default().max = None;
            self.disk.damage.end_for_group(Some(key));
        }
        Ok(is_durable)
    }

    /// Records an `add` or a `remove`, and returns whether it succeeded. If not, the list of groups
    /// shows whether it applied.
    fn record_groups(&mut self, after: State, result: Result<(), Error>) -> Check<bool> {
        let is_done = self.accept("add or remove", result)?.is_some();
        let store = self.store();
        let Some(groups) = &store.groups else { return Ok(false) };
        for info in groups.list().into_iter().filter(|info| info.damage.is_none()) {
            if let btree_map::Entry::Vacant(slot) = store.logs.entry(Some(info.key)) {
                slot.insert(groups.get(info.key).map_err(|e| e.to_string())?);
            }
        }
        if store.keys().iter().eq(after.keys()) {
            self.history.push(after);
        } else {
            ensure!(!is_done, "the groups are {:?} after a successful change", groups.list());
            self.history.push_unknown(after);
        }
        Ok(is_done)
    }
}
