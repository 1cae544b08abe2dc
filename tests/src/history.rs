//! The recovery oracle: every state that the store has been in, and which of them an open may show.
//!
//! All groups share one order of batches, so a recovery must show the whole store as of one batch,
//! no earlier than the last durable one. Terms, votes and the set of groups may be newer than that,
//! because markers repeat them.

pub(crate) mod ledger;
pub(crate) mod losses;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use hardlog::EntryId;

use self::losses::Losses;
use crate::{
    Check,
    view::{Op, View},
};

/// The key of a group. `None` is the log that every directory has.
pub type Key = Option<u64>;

/// The contents of all groups, including corrupt ones. Every payload is known.
pub(crate) type State = BTreeMap<Key, Arc<View>>;

/// What an open shows. A group that is reported as corrupt has no view.
pub(crate) type Recovered = BTreeMap<Key, Option<View>>;

#[derive(Debug)]
pub(crate) struct History {
    /// Oldest first. It includes the states that failed writes would have produced.
    states: Vec<State>,
    /// The position of the state that readers see.
    current: usize,
    /// The position of the last state that is known to be durable.
    durable: usize,
}

impl History {
    pub(crate) fn new(state: State) -> Self {
        Self { states: vec![state], current: 0, durable: 0 }
    }

    /// The history of a directory that has only its default log.
    pub(crate) fn of_log(view: View) -> Self {
        Self::new([(None, Arc::new(view))].into())
    }

    pub(crate) fn state(&self) -> &State {
        &self.states[self.current]
    }

    /// Every state so far, oldest first.
    pub(crate) fn states(&self) -> &[State] {
        &self.states
    }

    pub(crate) const fn current(&self) -> usize {
        self.current
    }

    pub(crate) const fn durable(&self) -> usize {
        self.durable
    }

    /// The state that a batch would produce.
    pub(crate) fn after(&self, batch: &[(Key, Vec<Op>)]) -> State {
        let mut state = self.state().clone();
        for (key, ops) in batch {
            let view = Arc::make_mut(state.entry(*key).or_default());
            ops.iter().for_each(|op| view.apply(op));
        }
        state
    }

    /// Records a change that readers see.
    pub(crate) fn push(&mut self, state: State) {
        self.current = self.states.len();
        self.states.push(state);
    }

    /// Records a failed write. Readers do not see it, but it may appear after a crash.
    pub(crate) fn push_unknown(&mut self, state: State) {
        self.states.push(state);
    }

    /// Records that the state at `position` is durable.
    pub(crate) fn acknowledge(&mut self, position: usize) {
        self.durable = self.durable.max(position);
    }

    /// Every version of a group, newest first.
    fn versions(&self, key: Key) -> impl Iterator<Item = &View> {
        self.states.iter().rev().filter_map(move |state| state.get(&key)).map(Arc::as_ref)
    }

    /// Every payload that was written under this group and id, newest first.
    fn payloads(&self, key: Key, id: EntryId) -> impl Iterator<Item = &Bytes> {
        self.versions(key).filter_map(move |view| payload_of(view, id))
    }

    /// Checks that everything in `found` was once written to its group. No fault excuses a failure.
    pub(crate) fn check_written(&self, found: &Recovered) -> Check {
        for (&key, view) in found.iter().filter_map(|(key, view)| Some((key, view.as_ref()?))) {
            for (id, payload) in &view.entries {
                let is_same = |written| payload.as_ref().is_none_or(|payload| payload == written);
                let is_written = self.payloads(key, *id).any(is_same);
                ensure!(is_written, "wrong data: group {key:?} never wrote this {id:?}");
            }
            let once = |is_same: &dyn Fn(&View) -> bool| self.versions(key).any(is_same);
            ensure!(
                once(&|it| it.slot == view.slot)
                    && once(&|it| it.hard_state.slot == view.hard_state.slot)
                    && (view.hard_state.hard.1.is_none()
                        || once(&|it| it.hard_state.hard == view.hard_state.hard)),
                "wrong data: group {key:?} never wrote a slot or the vote of {}",
                summary(view)
            );
        }
        Ok(())
    }

    /// Checks `found` against the states from position `from` on. Returns the recovered state, with
    /// the model's data in place of what the store has refused.
    pub(crate) fn check(&self, from: usize, found: &Recovered) -> Check<State> {
        self.check_with(from, found, &Losses::default())
    }

    /// Like [`Self::check`], but accepts `losses`.
    pub(crate) fn check_with(
        &self,
        from: usize,
        found: &Recovered,
        losses: &Losses,
    ) -> Check<State> {
        Ok(self.complete(found, self.find(from, found, losses)?))
    }

    /// Returns the position of the newest state that explains `found`.
    fn find(&self, from: usize, found: &Recovered, losses: &Losses) -> Check<usize> {
        self.check_written(found)?;
        let oldest = losses.rollback.unwrap_or(from).min(from);
        let mut mismatch = None;
        for at in (oldest..self.states.len()).rev() {
            let votes_at = if losses.votes { at } else { at.max(from) };
            match compare(&self.states[at..], &self.states[votes_at..], found, losses) {
                Ok(()) => return Ok(at),
                Err(why) => mismatch = mismatch.or(Some(why)),
            }
        }
        let count = self.states.len() - oldest;
        let why = mismatch.unwrap_or_default();
        Err(format!("the store matches none of {count} allowed states; against the newest, {why}"))
    }

    /// Fills in the corrupt groups and unreadable payloads, preferably from the state `at`.
    fn complete(&self, found: &Recovered, at: usize) -> State {
        let complete = |(&key, view): (&Key, &Option<View>)| {
            let model = self.states[at..].iter().find_map(|state| state.get(&key));
            let model = model.expect("`compare` has found every group");
            let Some(mut view) = view.clone() else { return (key, Arc::clone(model)) };
            for (id, payload) in view.entries.iter_mut().filter(|(_, payload)| payload.is_none()) {
                *payload = payload_of(model, *id).or(self.payloads(key, *id).next()).cloned();
            }
            (key, Arc::new(view))
        };
        found.iter().map(complete).collect()
    }
}

/// Compares `found` with `states[0]`, allowing votes and groups from any of `newer`.
fn compare(states: &[State], newer: &[State], found: &Recovered, losses: &Losses) -> Check {
    for key in newer[0].keys().filter(|key| !found.contains_key(key)) {
        let may_lack = losses.groups || newer.iter().any(|state| !state.contains_key(key));
        ensure!(may_lack, "group {key:?} is missing");
    }
    for (key, view) in found {
        let versions = || newer.iter().filter_map(|state| state.get(key));
        let model = versions().next().and(states.iter().find_map(|state| state.get(key)));
        let model = model.ok_or_else(|| format!("the removed group {key:?} exists"))?;
        let Some(view) = view else { continue };
        let loss = losses.logs.get(key).copied().unwrap_or_default();
        let has_votes = versions().any(|model| loss.keeps_vote(view, model))
            && versions().any(|model| model.hard_state.slot == view.hard_state.slot);
        ensure!(
            loss.explains(view, model) && (has_votes || loss.vote),
            "group {key:?} has {} instead of {}",
            summary(view),
            summary(model)
        );
    }
    Ok(())
}

fn payload_of(view: &View, id: EntryId) -> Option<&Bytes> {
    view.entry(id.index).filter(|entry| entry.0 == id)?.1.as_ref()
}

/// A one-line description of a log.
pub(crate) fn summary(view: &View) -> String {
    let len = |slot: &Option<Bytes>| slot.as_ref().map(Bytes::len);
    format!(
        "[{}..{} ({} unreadable), prev {:?}, {:?}, slots {:?}, mark {:?}, maybe lost {:?}]",
        view.first,
        view.next(),
        view.refused(),
        view.prev.map(|id| (id.index, id.term)),
        view.hard_state(),
        [len(&view.slot), len(&view.hard_state.slot)],
        view.mark.map(|mark| mark.id.index),
        view.lost
    )
}
