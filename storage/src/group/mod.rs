//! What the batches mean to one Raft group: which of them fit, what they change, which holds an entry.
//!
//! `stream` stands beside it: it knows the bytes, their order and the syncs. Neither names the other.

pub(crate) mod index;
pub(crate) mod retention;
pub(crate) mod rules;

use std::sync::Arc;

use self::{
    index::{Map, Summary},
    rules::{goes_on, place, plan, resolve_trims},
};
use crate::{
    batch::{
        Head, Op,
        change::{Appended, Change, Changes, changes_of_batch, changes_of_ops},
        draft, encode,
        groups::{
            Number,
            deeds::{Deeds, deeds},
            harm::Harm,
            write::{Part, draft as draft_parts},
        },
        pieces::Encoded,
        promises,
        state::LogState,
        validate::is_decodable,
    },
    entry::Index,
    error::{Error, Misfit, Result},
    segment::Segment,
};

/// One version of a group's log, as its readers see it. It never changes.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub(crate) state: LogState,
    pub(crate) map: Map,
    /// Sequence of the group's last batch: no two states of the group have the same.
    pub(crate) seq: u64,
}

/// A group that lives in a directory, and its log now.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) number: Number,
    /// By which programs know it; 0 for group 0.
    pub(crate) key: u64,
    /// Why nobody gets it, if it is corrupt.
    pub(crate) harm: Option<Harm>,
    pub(crate) version: Arc<Version>,
}

/// All groups that live in a directory.
#[derive(Clone, Debug)]
pub(crate) struct Roster {
    /// In the order of their numbers, group 0 first.
    pub(crate) members: Vec<Member>,
    /// The number that the next group gets. None where there is a single log, and batches do not say whose
    /// they are.
    pub(crate) next: Option<Number>,
}

impl Roster {
    /// A single log.
    pub(crate) fn alone(version: Arc<Version>) -> Self {
        Self { members: vec![Member { number: 0, key: 0, harm: None, version }], next: None }
    }
}

/// What a write needs space for, which decides how much of the ballast it may use on a full disk.
/// A batch has the greatest need of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// Hard state, metadata, a new group or an open.
    Vote,
    /// A snapshot mark, or a small trim or truncation.
    Trim,
    /// A group removal, a large trim, or a step that the log needs to delete files or stay durable.
    Reclaim,
    /// Live entries of an old segment.
    Rewrite,
    /// New entries, which use no ballast.
    Entries,
}

/// A batch that fits, not written yet. Nothing in it depends on its place.
pub(crate) struct Draft {
    pub(crate) bytes: Encoded,
    /// The marker that follows the batch, if it changes hard state. Empty until the writer fills it.
    pub(crate) vow: Option<Vec<u8>>,
    pub(crate) need: Need,
    pub(crate) effect: Effect,
    /// What it does to other groups.
    pub(crate) others: Vec<Effect>,
    /// Bytes by which State and its marker grow or shrink. The writer computes this.
    pub(crate) growth: i64,
}

/// What a batch does to a group once it is written.
pub(crate) struct Effect {
    /// Sequence of the version that it was planned for. It fits no later one.
    pub(crate) before: u64,
    changes: Changes,
    pub(crate) after: LogState,
    /// It changes a promise.
    pub(crate) vows: bool,
}

impl Effect {
    /// Whether the batch appends one run of entries to the group and does nothing else to it.
    pub(crate) const fn is_plain_append(&self) -> bool {
        matches!(self.changes, Changes::One(Change::Entries(_)))
    }

    pub(crate) fn drops_entries(&self) -> bool {
        let drops =
            |c: &Change| matches!(c, Change::Truncate(_) | Change::Trim(..) | Change::Reset(..));
        self.changes.iter().any(drops)
    }
}

impl Draft {
    /// Whether the batch only appends one run of entries. Planning has fully validated such a batch.
    pub(crate) const fn is_plain_append(&self) -> bool {
        self.effect.is_plain_append() && self.others.is_empty()
    }

    /// Rejects a batch that the reader could not decode.
    pub(crate) fn validate(&mut self, groups: bool) -> Result<()> {
        if is_decodable(self.bytes.head_mut(), groups) {
            return Ok(());
        }
        // Planning has checked everything except the range of indexes.
        Err(Error::Invalid(Misfit::IndexSpace))
    }

    /// What it does to each group.
    pub(crate) fn effects(&self) -> impl Iterator<Item = &Effect> {
        std::iter::once(&self.effect).chain(&self.others)
    }
}

/// What the ops of several groups come to as one batch. `before` are their logs now.
///
/// # Errors
/// As [`Version::plan`]: one that does not fit refuses all.
pub(crate) fn plan_together(
    parts: &[Part<'_>],
    before: &[Arc<Version>],
    max: u64,
) -> Result<Draft> {
    let mut all = Vec::with_capacity(parts.len());
    let (mut effects, mut need) = (Vec::with_capacity(parts.len()), Need::Vote);
    let mut is_told = false;
    for (part, before) in parts.iter().zip(before) {
        let ops = resolve_trims(part.ops, before)?;
        let (effect, its) = before.foresee(&ops)?;
        is_told |= effect.vows || part.created.is_some() || part.is_destroyed;
        need = need.max(if part.is_destroyed { Need::Reclaim } else { its });
        effects.push(effect);
        all.push((part, ops));
    }
    let parts: Vec<Part<'_>> = all.iter().map(|(part, ops)| Part { ops, ..**part }).collect();
    let bytes = draft_parts(&parts, max)?;
    let vow = is_told.then(Vec::new);
    let mut effects = effects.into_iter();
    let effect = effects.next().expect("a batch is of one group at least");
    Ok(Draft { bytes, vow, need, effect, others: effects.collect(), growth: 0 })
}

/// The same of one group, as nearly all batches are.
///
/// # Errors
/// As [`plan_together`].
pub(crate) fn plan_alone(part: Part<'_>, before: &Version, max: u64) -> Result<Draft> {
    let ops = &*resolve_trims(part.ops, before)?;
    let (effect, need) = before.foresee(ops)?;
    let bytes = draft_parts(&[Part { ops, ..part }], max)?;
    let vow = effect.vows.then(Vec::new);
    Ok(Draft { bytes, vow, need, effect, others: Vec::new(), growth: 0 })
}

/// What a batch that was written did to a group.
pub(crate) enum Did {
    Change(Changes),
    Carry(Appended),
}

/// Tells what a batch that was written did, of each group that it names. `many` says whether it names any.
pub(crate) fn tell_deeds(bytes: &[u8], many: bool, mut tell: impl FnMut(Number, Did)) {
    let head = Head::peek_any(bytes).expect("a batch that was written");
    if !many {
        let changes = changes_of_batch(&head, bytes).expect("a batch that was planned");
        return tell(0, Did::Change(changes));
    }
    match deeds(&head, bytes).expect("a batch that was planned") {
        Deeds::One(done) => tell(done.number, Did::Change(done.changes)),
        Deeds::Many(all) => {
            all.into_iter().for_each(|done| tell(done.number, Did::Change(done.changes)));
        }
        Deeds::Carried(all) => {
            for carried in all {
                tell(carried.number(), Did::Carry(carried.run()));
            }
        }
        Deeds::Marker(_) => {}
    }
}

impl Version {
    /// The log of a new group that begins at `first`, while `active` is written.
    pub(crate) fn empty(first: Index, active: Arc<Segment>) -> Self {
        Self { state: LogState::new(first), map: Map::new(active), seq: 0 }
    }

    /// What a caller's ops come to.
    ///
    /// # Errors
    /// `Invalid`, `HardState` where they do not fit; `TooLarge` beyond `max` bytes.
    pub(crate) fn plan(&self, ops: &[Op<'_>], max: u64) -> Result<Draft> {
        let ops = &*resolve_trims(ops, self)?;
        let (effect, need) = self.foresee(ops)?;
        let bytes = draft(ops, max)?;
        let vow = effect.vows.then(Vec::new);
        Ok(Draft { bytes, vow, need, effect, others: Vec::new(), growth: 0 })
    }

    /// What ops do, whose trims say where they lead.
    // Each append comes here, and many groups at once rarely.
    #[inline(always)]
    fn foresee(&self, ops: &[Op<'_>]) -> Result<(Effect, Need)> {
        let state = &self.state;
        let changes = changes_of_ops(ops);
        let after = plan(self, &changes, true)?;
        let vows = !after.same_promises(state);
        let need = if ops.iter().any(|op| matches!(op, Op::Entries(_) | Op::Refill(_))) {
            Need::Entries
        } else {
            self.need_without_entries(&after)
        };
        Ok((Effect { before: self.seq, changes, after, vows }, need))
    }

    /// A trim is large if it drops half of the entries, or all of them in the oldest segment. A log
    /// allows only a few of those, so they can have a share of the ballast to themselves.
    fn need_without_entries(&self, after: &LogState) -> Need {
        let state = &self.state;
        let (count, left) = (state.next - state.first, after.next - after.first);
        if left < count && (left <= count / 2 || self.map.releases_segment(after.first)) {
            Need::Reclaim
        } else if left < count || after.first != state.first || after.mark != state.mark {
            Need::Trim
        } else {
            Need::Vote
        }
    }

    /// The version after a batch that was planned for this one, and written at `offset` of the active
    /// segment.
    #[inline(always)]
    pub(crate) fn after(&self, effect: Effect, seq: u64, offset: u64) -> Self {
        let mut map = self.map.clone();
        place(&mut map, &self.state, &effect.changes, offset);
        Self { state: effect.after, map, seq }
    }

    /// The content of a marker.
    pub(crate) fn promises(&self) -> Result<Vec<u8>> {
        encode(&promises(&self.state), u64::MAX)
    }

    /// What the index file of the active segment says, should it end here.
    pub(crate) fn summary(&self) -> Summary {
        self.map.active_summary(self.state.next)
    }

    /// What the index file of a segment says that has a successor now. The group may have written last
    /// before it.
    pub(crate) fn summary_of(&self, segment: &Arc<Segment>) -> Summary {
        if self.is_in(segment) {
            return self.summary();
        }
        Summary { next: self.state.next, ..Summary::default() }
    }

    /// Whether the next entries of the group stand in `segment`, as far as this version knows.
    #[inline(always)]
    pub(crate) fn is_in(&self, segment: &Arc<Segment>) -> bool {
        self.map.is_in(segment)
    }

    /// The same log with `next` for its active segment.
    pub(crate) fn in_successor(&self, next: &Arc<Segment>) -> Self {
        let mut after = self.clone();
        after.map.rotate(self.state.next, Arc::clone(next));
        if self.state.is_empty() {
            // Trimmed entries before a truncation must not keep their segment alive.
            after.map.trim(self.state.first);
        }
        after
    }

    /// The version after a batch that was written again at `offset` of the active segment.
    pub(crate) fn and_again(&self, did: &Did, seq: u64, offset: u64) -> Self {
        let mut after = self.clone();
        match did {
            Did::Change(changes) => {
                after.add(changes, seq, offset).expect("a batch that was planned in this order");
            }
            Did::Carry(run) => after.carry(run, offset),
        }
        after
    }

    /// Entries of the window now stand in the batch at `offset` of the active segment. The group did not write.
    pub(crate) fn carry(&mut self, run: &Appended, offset: u64) {
        self.map.carry(self.state.first, run, offset);
    }

    /// Adds what a batch changes that stands at `offset` of the active segment.
    ///
    /// # Errors
    /// Where it does not fit; no entry was added then.
    pub(crate) fn add(&mut self, changes: &[Change], seq: u64, offset: u64) -> Result<()> {
        if let [appended @ Change::Entries(run)] = changes {
            // As below, for the one kind of which recovery meets some hundred thousand.
            goes_on(&self.state, run)?;
            self.map.append(run, offset);
            self.state.apply(appended, None);
        } else {
            let after = plan(self, changes, false)?;
            place(&mut self.map, &self.state, changes, offset);
            self.state = after;
        }
        self.seq = seq;
        Ok(())
    }
}
