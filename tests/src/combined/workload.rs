//! Generates random batches that are valid for a log and follow Raft's rules.

use bytes::Bytes;
use hardlog::{Class, Entry, EntryId, HardState, SnapshotMark, types::META_LEN_MAX};

use super::config::Random;
use crate::view::{Op, View};

/// The term of new entries.
pub(super) fn term(view: &View) -> u64 {
    let last = view.id(view.next() - 1).map_or(0, |id| id.term);
    view.hard_state().term.max(last)
}

pub(super) fn payload(random: &mut Random, len: u64) -> Bytes {
    let len = usize::try_from(len).expect("payloads are a few MiB at most");
    random.payloads.of_len(random.rng.next_u64(), len).into()
}

/// One entry of any length up to `len_max`.
pub(super) fn command(random: &mut Random, view: &View, len_max: usize) -> Op {
    let payload = random.payloads.up_to(random.rng.next_u64(), len_max);
    Op::Entries(vec![Entry::new(view.next(), term(view), payload)])
}

pub(super) fn entries(random: &mut Random, view: &View, count: u64, len: u64) -> Op {
    let varies_tags = random.one_in(4);
    let entry = |index| {
        let tag = if varies_tags { random.below(3) } else { 0 };
        Entry::with_id(EntryId { index, term: term(view), tag }, payload(random, len))
    };
    Op::Entries((view.next()..view.next() + count).map(entry).collect())
}

/// A few small entries. Some lengths make the batch end near a sector or page boundary.
pub(super) fn append(random: &mut Random, view: &View) -> Vec<Op> {
    let (count, len) = match random.below(6) {
        0 => (1 + random.below(40), random.below(3)),
        1 => (1, random.pick(&[512, 4096]) - random.below(130)),
        _ => (1 + random.below(3), random.below(1500)),
    };
    vec![entries(random, view, count, len)]
}

pub(super) fn vote(random: &mut Random, view: &View) -> Op {
    let vote = (!random.one_in(4)).then(|| random.below(5));
    Op::Hard(HardState { term: term(view) + 1, vote, commit: view.commit })
}

pub(super) fn enter_term(view: &View, term: u64) -> Op {
    Op::Hard(HardState { term, vote: None, commit: view.commit })
}

pub(super) fn meta(random: &mut Random) -> Vec<Op> {
    let len = random.pick(&[0, 8, 8, 40, 40, 300, META_LEN_MAX as u64]);
    vec![Op::Meta(random.pick(&[Class::Ordered, Class::Promise]), payload(random, len))]
}

fn commit_to(view: &View, index: u64) -> Op {
    Op::Hard(HardState { commit: view.commit.max(index), ..view.hard_state() })
}

pub(super) fn commit(random: &mut Random, view: &View) -> Vec<Op> {
    vec![commit_to(view, (view.next() - 1).saturating_sub(random.below(4)))]
}

/// Replaces uncommitted entries, as a new leader does.
pub(super) fn truncate(random: &mut Random, view: &View) -> Vec<Op> {
    // A snapshot covers only committed entries, even if a repair has lost the commit index.
    let commit = view.commit.max(view.mark.map_or(0, |mark| mark.id.index));
    let lowest = view.first.max(commit + 1).min(view.next());
    let from = view.next() - random.below(view.next() - lowest + 1);
    let mut ops = vec![Op::Truncate(from), vote(random, view)];
    if random.one_in(2) {
        let mut after = view.clone();
        ops.iter().for_each(|op| after.apply(op));
        ops.extend(append(random, &after));
    }
    ops
}

/// Appends entries, and then replaces some of the uncommitted ones in the same batch.
pub(super) fn append_and_truncate(random: &mut Random, view: &View) -> Vec<Op> {
    let mut ops = vec![entries(random, view, 3, 40)];
    let mut after = view.clone();
    after.apply(&ops[0]);
    ops.extend(truncate(random, &after));
    ops
}

pub(super) fn trim(random: &mut Random, view: &View) -> Vec<Op> {
    let count = view.next() - view.first;
    let kept = if random.one_in(2) { random.below(3).min(count) } else { random.below(count) };
    // Entries after the marked snapshot must stay. A log without snapshots may trim anything.
    let limit = view.mark.map_or(u64::MAX, |mark| view.first.max(mark.id.index + 1));
    vec![Op::Trim(limit.min(view.next() - kept))]
}

pub(super) fn is_trimmed_past_snapshot(view: &View) -> bool {
    view.mark.is_some_and(|mark| mark.id.index + 1 < view.first)
}

/// An entry that is newer than the marked snapshot, if there is one.
pub(super) fn snapshot_point(random: &mut Random, view: &View) -> Option<EntryId> {
    let id = view.id((view.next() - 1).saturating_sub(random.below(3)))?;
    view.mark.is_none_or(|mark| mark.id.index < id.index).then_some(id)
}

/// Marks a local snapshot, and sometimes trims the entries that it covers.
pub(super) fn mark(random: &mut Random, view: &View, mark: SnapshotMark) -> Vec<Op> {
    let mut ops = vec![commit_to(view, mark.id.index), Op::Mark(mark)];
    ops.extend(random.one_in(2).then_some(Op::Trim(mark.id.index + 1)));
    ops
}

/// The last entry of a snapshot that a leader sends.
pub(super) fn remote_snapshot_point(random: &mut Random, view: &View) -> EntryId {
    EntryId::new(view.next().max(view.commit + 1) + random.below(50), term(view))
}

pub(super) fn install(mark: SnapshotMark) -> Vec<Op> {
    vec![Op::Mark(mark), Op::Reset(mark.id.index + 1, Some(mark.id))]
}
