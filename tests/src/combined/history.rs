//! The model: every state that the store has been in, and which of them a recovery may show.
//!
//! All groups share one order of batches, so a recovery must show the whole store as of one batch,
//! no earlier than the last durable one. Terms, votes and the set of groups may be newer than that,
//! because markers repeat them.

use std::{collections::BTreeMap, sync::Arc};

use super::Check;
use crate::view::{Op, View};

/// The key of a group. `None` is the log that every directory has.
pub(super) type Key = Option<u64>;

/// The contents of all groups.
pub(super) type State = BTreeMap<Key, Arc<View>>;

/// What an open shows. A group that is reported as corrupt has no view.
pub(super) type Recovered = BTreeMap<Key, Option<View>>;

/// The kinds of loss that a check accepts, provided that the store reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tolerance {
    /// Nothing durable may be lost.
    #[default]
    Nothing,
    /// The test has corrupted data: entries may be unreadable or lost, and groups may be corrupt.
    Entries,
    /// The store has also reported that it may have lost votes.
    Votes,
}

#[derive(Debug)]
pub(super) struct History {
    /// Oldest first. It includes the states that failed writes would have produced.
    states: Vec<State>,
    /// The position of the state that readers see.
    current: usize,
    /// The position of the last state that is known to be durable.
    durable: usize,
}

impl History {
    pub(super) fn new(state: State) -> Self {
        Self { states: vec![state], current: 0, durable: 0 }
    }

    pub(super) fn state(&self) -> &State {
        &self.states[self.current]
    }

    /// Every state so far, oldest first.
    pub(super) fn states(&self) -> &[State] {
        &self.states
    }

    pub(super) const fn current(&self) -> usize {
        self.current
    }

    pub(super) const fn durable(&self) -> usize {
        self.durable
    }

    /// The state that a batch would produce.
    pub(super) fn after(&self, batch: &[(Key, Vec<Op>)]) -> State {
        let mut state = self.state().clone();
        for (key, ops) in batch {
            let view = Arc::make_mut(state.entry(*key).or_default());
            ops.iter().for_each(|op| view.apply(op));
        }
        state
    }

    /// Records a change that readers see.
    pub(super) fn push(&mut self, state: State) {
        self.current = self.states.len();
        self.states.push(state);
    }

    /// Records a failed write. Readers do not see it, but it may appear after a crash.
    pub(super) fn push_unknown(&mut self, state: State) {
        self.states.push(state);
    }

    /// Records that the state at `position` is durable.
    pub(super) fn acknowledge(&mut self, position: usize) {
        self.durable = self.durable.max(position);
    }

    /// Whether `view` shows a group that had this key before the key was last removed.
    fn is_removed_group(&self, key: Key, view: Option<&View>) -> bool {
        let removed_at = self.states.iter().rposition(|state| !state.contains_key(&key));
        let earlier = &self.states[..removed_at.unwrap_or(0)];
        let mut models = earlier.iter().filter_map(|state| state.get(&key));
        view.is_some_and(|view| models.any(|model| reports_its_losses(view, model)))
    }

    /// Checks `found` against the states from position `from` on. Returns the recovered state
    /// without the corrupt groups, with the model's payloads in place of unreadable ones.
    pub(super) fn check(&self, from: usize, found: &Recovered, loss: Tolerance) -> Check<State> {
        // A truncation that may have lost votes can also bring back a removed group, in place of
        // the one that has its key now.
        let mut compared = found.clone();
        compared.retain(|key, view| {
            loss < Tolerance::Votes || !self.is_removed_group(*key, view.as_ref())
        });
        let mut mismatch = None;
        for at in (from..self.states.len()).rev() {
            match compare(&self.states[at..], &compared, loss) {
                Ok(()) => return Ok(restore_payloads(found, &self.states[at])),
                Err(why) => mismatch = mismatch.or(Some(why)),
            }
        }
        let (count, why) = (self.states.len() - from, mismatch.unwrap_or_default());
        Err(format!("the store matches none of {count} allowed states; against the newest, {why}"))
    }
}

/// Compares `found` with `states[0]`, allowing votes and groups from any of `states`.
fn compare(states: &[State], found: &Recovered, loss: Tolerance) -> Check {
    for key in states[0].keys().filter(|key| !found.contains_key(key)) {
        let was_removed = states.iter().any(|state| !state.contains_key(key));
        ensure!(was_removed || loss == Tolerance::Votes, "group {key:?} is missing");
    }
    for (key, view) in found {
        let mut versions = states.iter().filter_map(|state| state.get(key)).peekable();
        let Some(&model) = versions.peek() else {
            // The model forgets a group once it is corrupt.
            let is_corrupt = view.is_none() && loss > Tolerance::Nothing;
            ensure!(is_corrupt || loss == Tolerance::Votes, "the removed group {key:?} exists");
            continue;
        };
        let Some(view) = view else {
            ensure!(loss > Tolerance::Nothing, "group {key:?} is corrupt");
            continue;
        };
        let has_votes = versions.clone().any(|model| model.hard_state.hard == view.hard_state.hard)
            && versions.any(|model| model.hard_state.slot == view.hard_state.slot);
        let has_entries = match loss {
            Tolerance::Nothing => view.matches(model) && view.refused() == 0,
            Tolerance::Entries | Tolerance::Votes => reports_its_losses(view, model),
        };
        ensure!(
            has_entries && (has_votes || loss == Tolerance::Votes),
            "group {key:?} has {} instead of {}",
            summary(view),
            summary(model)
        );
    }
    Ok(())
}

/// Whether `found` has all of the model's entries below the index that it reports as lost.
fn reports_its_losses(found: &View, model: &View) -> bool {
    let marked = model.mark.map(|mark| mark.id.index);
    // A repair may fall back to an older snapshot, and may trim entries that the snapshot covers.
    let mut model = View { mark: found.mark, ..model.clone() };
    if found.first > model.first && found.mark.is_some_and(|m| found.first <= m.id.index + 1) {
        model.apply(&Op::Trim(found.first));
        // It may also install a snapshot that a crash left unmarked, which commits its entries.
        let installed = found.mark.map(|mark| mark.id.index);
        if installed > marked && installed == Some(found.commit) {
            model.commit = model.commit.max(found.commit);
        }
    }
    let Some(lost) = found.lost else { return found.matches(&model) };
    model.entries.iter().take_while(|(id, _)| id.index < lost).all(|(id, payload)| {
        entry(found, id.index).is_some_and(|(found_id, found)| {
            found_id == id && (found.is_none() || payload.is_none() || found == payload)
        })
    })
}

fn entry(view: &View, index: u64) -> Option<&(hardlog::EntryId, Option<bytes::Bytes>)> {
    view.entries.get(usize::try_from(index.checked_sub(view.first)?).ok()?)
}

fn restore_payloads(found: &Recovered, model: &State) -> State {
    let restore = |(key, view): (&Key, &Option<View>)| {
        let mut view = view.clone()?;
        for (id, payload) in view.entries.iter_mut().filter(|(_, payload)| payload.is_none()) {
            let known = model.get(key).and_then(|model| entry(model, id.index));
            *payload = known.filter(|known| known.0 == *id).and_then(|known| known.1.clone());
        }
        Some((*key, Arc::new(view)))
    };
    found.iter().filter_map(restore).collect()
}

/// A one-line description of a log.
pub(super) fn summary(view: &View) -> String {
    let len = |slot: &Option<bytes::Bytes>| slot.as_ref().map(bytes::Bytes::len);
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
