//! Compares a recovered log with its model, apart from a loss that was named beforehand.

use std::collections::BTreeMap;

use hardlog::{DataLoss, Index};

use crate::{
    history::Key,
    view::{Op, View},
};

/// What one open or repair may lose. The default allows nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Losses {
    /// The store may return to this position in the history, although later ones were durable.
    pub(crate) rollback: Option<usize>,
    /// The rollback includes the votes and the set of groups.
    pub(crate) votes: bool,
    /// The cut has destroyed State, which was the only record of the groups.
    pub(crate) groups: bool,
    pub(crate) logs: BTreeMap<Key, LogLoss>,
}

/// What a repair's plan says about one log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogLoss {
    /// From this index on, entries may be missing, or be those that a lost batch had replaced.
    pub(crate) from: Option<Index>,
    /// The entries before this index are dropped.
    pub(crate) before: Option<Index>,
    /// A lost batch may have trimmed, committed or marked a snapshot.
    pub(crate) batches: bool,
    /// Another snapshot is marked.
    pub(crate) mark: bool,
    pub(crate) slot: bool,
    pub(crate) vote: bool,
    /// What the log must record.
    pub(crate) record: Option<DataLoss>,
}

impl LogLoss {
    /// Whether `found` has the vote of `model`, or the later term of a snapshot that it has marked.
    pub(crate) fn keeps_vote(&self, found: &View, model: &View) -> bool {
        let later = found.mark.filter(|mark| self.mark && mark.id.term > model.hard_state().term);
        found.hard_state.hard == model.hard_state.hard
            || later.is_some_and(|mark| found.hard_state.hard == (mark.id.term, None))
    }

    /// Whether `found` is `model` with at most this loss. Votes are compared separately.
    pub(crate) fn explains(&self, found: &View, model: &View) -> bool {
        if *self == Self::default() {
            return found.matches(model);
        }
        let mut found = found.clone();
        let mut model = model.clone();
        let marked = found.mark.map(|mark| mark.id);
        // If the record of the first index is lost, the log may start anywhere in its snapshot.
        let is_covered = self.batches && marked.is_some_and(|id| found.first <= id.index + 1);
        let before = if is_covered { Some(found.first) } else { self.before };
        if let Some(before) = before.filter(|before| *before > model.first) {
            model.apply(&Op::Trim(before));
        }
        if self.before.is_some() && (found.prev.is_none() || found.prev == marked) {
            model.prev = found.prev;
        }
        if self.mark || self.batches {
            // What a snapshot covers or a replica has trimmed is committed.
            let committed = marked.map_or(0, |id| id.index).max(found.first.saturating_sub(1));
            model.commit = model.commit.max(committed.min(found.commit));
            model.mark = found.mark;
        }
        if let Some(from) = self.from {
            let is_reported = found.lost.is_some_and(|lost| lost <= from.max(found.first));
            if is_reported {
                found.apply(&Op::Truncate(from));
                model.apply(&Op::Truncate(from));
                model.commit = model.commit.min(found.commit.max(from.saturating_sub(1)));
            }
        }
        if self.batches {
            model.commit = model.commit.min(found.commit);
            if found.first < model.first {
                found.apply(&Op::Trim(model.first));
                found.prev = model.prev;
            }
        }
        if self.slot {
            model.slot.clone_from(&found.slot);
        }
        found.matches(&model)
    }
}

/// The lowest index of `model` that `found` lacks, and has not trimmed.
pub(crate) fn first_missing(found: &View, model: &View) -> Option<Index> {
    let mut entries = model.entries.iter().filter(|(id, _)| id.index >= found.first);
    entries.find(|entry| found.entry(entry.0.index) != Some(entry)).map(|(id, _)| id.index)
}

/// The values that `Log::data_loss` may have after the next open, unless that finds a new loss.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LossRecord {
    /// It ends when an acknowledgement is attempted.
    pub(crate) min: Option<DataLoss>,
    /// It ends when an acknowledgement is durable.
    pub(crate) max: Option<DataLoss>,
    /// It returns if damage destroys the acknowledgement.
    pub(crate) peak: Option<DataLoss>,
}
