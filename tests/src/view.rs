//! A model of one log: its entries, hard state, slots and snapshot mark.
//!
//! The same type holds expected and actual states. [`View::apply`] predicts the effect of an
//! operation without using the engine, and [`View::of`] reads an open log back through the public
//! API. Any difference is a bug in the engine or in the model.

use bytes::Bytes;
use hardlog::{Batch, Class, Entry, EntryId, Error, HardState, Index, Log, SnapshotMark};

/// The key of the ordered slot that the tests use.
pub const ORDERED_SLOT: u64 = 1;
/// The key of the promise slot that the tests use.
pub const PROMISE_SLOT: u64 = 2;

/// One change to a log.
#[derive(Clone, Debug)]
pub enum Op {
    /// Appends entries.
    Entries(Vec<Entry>),
    /// Replaces term, vote and commit.
    Hard(HardState),
    /// Sets [`ORDERED_SLOT`] or [`PROMISE_SLOT`].
    Meta(Class, Bytes),
    /// Removes the entries from this index onward.
    Truncate(Index),
    /// Removes the entries before this index.
    Trim(Index),
    /// Removes all entries and continues at this index.
    Reset(Index, Option<EntryId>),
    /// Marks a snapshot.
    Mark(SnapshotMark),
    /// Acknowledges a possible loss, which clears `maybe_lost`.
    Acknowledge,
}

impl Op {
    /// The lowest index that an append, truncation or reset touches.
    #[must_use]
    pub fn lowest(&self) -> Option<Index> {
        match self {
            Self::Entries(entries) => entries.first().map(Entry::index),
            Self::Truncate(from) => Some(*from),
            Self::Reset(first, _) => Some(*first),
            _ => None,
        }
    }
}

/// The batch that does all of `ops` at once.
#[must_use]
pub fn batch_of(ops: &[Op]) -> Batch {
    let mut batch = Batch::new();
    ops.iter().for_each(|op| add_op(&mut batch, op));
    batch
}

/// Adds `op` to a batch.
pub fn add_op(batch: &mut Batch, op: &Op) {
    match op.clone() {
        Op::Entries(entries) => batch.append(entries),
        Op::Hard(hs) => batch.save_hard_state(hs),
        Op::Meta(class, value) => batch.save_meta(slot_of(class), class, value),
        Op::Truncate(from) => batch.trim_tail(from),
        Op::Trim(first) => batch.trim_prefix(first),
        Op::Reset(first, prev) => batch.reset(first, prev),
        Op::Mark(mark) => batch.mark_snapshot(mark),
        Op::Acknowledge => batch.acknowledge_loss(),
    };
}

fn slot_of(class: Class) -> u64 {
    if class == Class::Promise { PROMISE_SLOT } else { ORDERED_SLOT }
}

/// The hard state, which a recovery must never roll back: term, vote and promise slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HardStateView {
    /// Term and vote.
    pub hard: (u64, Option<u64>),
    /// The promise slot.
    pub slot: Option<Bytes>,
}

/// The state of a log. Two logs with equal views are indistinguishable to readers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The first index.
    pub first: Index,
    /// The id of the entry before `first`.
    pub prev: Option<EntryId>,
    /// The entries, with `None` for a payload that cannot be read.
    pub entries: Vec<(EntryId, Option<Bytes>)>,
    /// Commit index.
    pub commit: Index,
    /// The ordered slot.
    pub slot: Option<Bytes>,
    /// Newest snapshot mark.
    pub mark: Option<SnapshotMark>,
    /// The hard state.
    pub hard_state: HardStateView,
    /// The value of `maybe_lost`.
    pub lost: Option<Index>,
}

impl View {
    /// An empty log that begins at `first`.
    #[must_use]
    pub fn new(first: Index) -> Self {
        Self { first, ..Self::default() }
    }

    /// One past the last index.
    #[must_use]
    pub fn next(&self) -> Index {
        self.first + self.entries.len() as u64
    }

    /// The id of the entry at `index`, which may be the one just before `first`.
    #[must_use]
    pub fn id(&self, index: Index) -> Option<EntryId> {
        match index.checked_sub(self.first) {
            None => self.prev.filter(|id| id.index == index),
            Some(at) => self.entries.get(usize::try_from(at).ok()?).map(|(id, _)| *id),
        }
    }

    /// The entry at `index`.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<&(EntryId, Option<Bytes>)> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Term, vote and commit.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        HardState {
            term: self.hard_state.hard.0,
            vote: self.hard_state.hard.1,
            commit: self.commit,
        }
    }

    /// Applies the expected effect of `op`.
    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Entries(entries) => {
                self.entries.extend(entries.iter().map(|e| (e.id, Some(e.payload.clone()))));
            }
            Op::Hard(hs) => {
                self.hard_state.hard = (hs.term, hs.vote);
                self.commit = hs.commit;
            }
            Op::Meta(Class::Promise, value) => self.hard_state.slot = Some(value.clone()),
            Op::Meta(Class::Ordered, value) => self.slot = Some(value.clone()),
            Op::Truncate(from) => self.entries.retain(|(id, _)| id.index < *from),
            Op::Trim(to) => {
                let before = to.checked_sub(1).and_then(|index| self.id(index));
                self.entries.retain(|(id, _)| id.index >= *to);
                (self.first, self.prev) = (*to, before);
            }
            Op::Reset(first, prev) => {
                self.entries.clear();
                (self.first, self.prev) = (*first, *prev);
                self.commit = self.commit.max(prev.map_or(0, |id| id.index));
            }
            Op::Mark(mark) => self.mark = Some(*mark),
            Op::Acknowledge => self.lost = None,
        }
        if self.lost.is_some_and(|lost| lost < self.first) {
            self.lost = None;
        }
    }

    /// Reads `log` back, both entry by entry and with an iterator.
    ///
    /// # Errors
    /// If the two methods disagree, or a read returns an unexpected kind of error.
    pub fn of(log: &Log) -> Result<Self, String> {
        let view = Self::single(log)?;
        iterate(log, &view.entries)?;
        Ok(view)
    }

    /// Like [`View::of`], but without the iterator, for disks that have an injected fault.
    ///
    /// # Errors
    /// If a read returns the wrong entry or an unexpected kind of error.
    pub fn single(log: &Log) -> Result<Self, String> {
        let (first, next) = (log.first_log_index(), log.next_log_index());
        let mut entries = Vec::new();
        for index in first..next {
            entries.push(match log.at(index) {
                Ok(entry) if entry.index() == index => (entry.id, Some(entry.payload)),
                Ok(entry) => return Err(format!("at({index}) returned {:?}", entry.id)),
                Err(
                    Error::Corrupt(_)
                    | Error::Faulty { .. }
                    | Error::Io { .. }
                    | Error::Full { .. },
                ) => (log.id_at(index).map_err(|e| format!("id_at({index}): {e}"))?, None),
                Err(e) => return Err(format!("at({index}): {e}")),
            });
        }
        Ok(Self::with_entries(log, entries))
    }

    /// Reads everything except the payloads.
    ///
    /// # Errors
    /// If the log does not know the id of one of its entries.
    pub fn without_payloads(log: &Log) -> Result<Self, String> {
        let ids = (log.first_log_index()..log.next_log_index()).map(|index| log.id_at(index));
        let entries = ids.map(|id| Ok((id?, None))).collect::<Result<_, Error>>();
        Ok(Self::with_entries(log, entries.map_err(|e| format!("id_at: {e}"))?))
    }

    fn with_entries(log: &Log, entries: Vec<(EntryId, Option<Bytes>)>) -> Self {
        let hs = log.hard_state();
        Self {
            first: log.first_log_index(),
            prev: log.prev_id(),
            entries,
            commit: hs.commit,
            slot: log.meta(ORDERED_SLOT),
            mark: log.snapshot_mark(),
            hard_state: HardStateView { hard: (hs.term, hs.vote), slot: log.meta(PROMISE_SLOT) },
            lost: log.maybe_lost(),
        }
    }

    /// Whether `self` matches `model`, ignoring the hard state and `maybe_lost`. An unreadable
    /// payload on either side matches any payload, because that loss is not silent.
    #[must_use]
    pub fn matches(&self, model: &Self) -> bool {
        (self.first, self.prev, self.commit) == (model.first, model.prev, model.commit)
            && (&self.slot, self.mark) == (&model.slot, model.mark)
            && self.entries.len() == model.entries.len()
            && self
                .entries
                .iter()
                .zip(&model.entries)
                .all(|(a, b)| a.0 == b.0 && (a.1.is_none() || b.1.is_none() || a.1 == b.1))
    }

    /// The number of entries whose payload cannot be read.
    #[must_use]
    pub fn refused(&self) -> usize {
        self.entries.iter().filter(|(_, payload)| payload.is_none()).count()
    }

    /// A one-line summary for failure messages.
    #[must_use]
    pub fn brief(&self) -> String {
        let entries: Vec<String> = self
            .entries
            .iter()
            .map(|(id, p)| format!("{}@{}:{}", id.index, id.term, p.as_ref().map_or(0, Bytes::len)))
            .collect();
        let Self { first, prev, commit, mark, lost, .. } = self;
        format!(
            "first {first} prev {:?} [{}] commit {commit} slot {:?} mark {:?} hard state {:?} lost {lost:?}",
            prev.map(|id| (id.index, id.term)),
            entries.join(" "),
            self.slot,
            mark.map(|m| m.id.index),
            self.hard_state
        )
    }
}

/// Checks that an iterator agrees with single reads, up to the first unreadable entry.
fn iterate(log: &Log, entries: &[(EntryId, Option<Bytes>)]) -> Result<(), String> {
    let intact = entries.iter().take_while(|(_, payload)| payload.is_some());
    let mut iteration = log.entries(log.first_log_index()..log.next_log_index(), u64::MAX);
    for (id, payload) in intact {
        match iteration.next() {
            Some(Ok(entry)) if entry.id == *id && Some(&entry.payload) == payload.as_ref() => {}
            other => return Err(format!("iteration shows {other:?}, at() shows {id:?}")),
        }
    }
    let refused = entries.iter().any(|(_, payload)| payload.is_none());
    match iteration.next() {
        None if !refused => Ok(()),
        Some(Err(_)) if refused => Ok(()),
        other => Err(format!("the iterator ended with unexpected {other:?}")),
    }
}
