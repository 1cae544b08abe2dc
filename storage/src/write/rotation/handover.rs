//! What a successor takes over from the active segment: the tail, and each group's state before it.
//! This module does no I/O.
//!
//! A successor starts with the state at the sealed length, which is known only after a failure.
//! The records of `core::tail` take each group that has written since back to that point.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    batch::{groups::rows::StateRow, hard_state::GroupHardState, state::LogState},
    core::{
        Writer,
        tail::{Tail, TailBatch},
    },
    group::{Version, format::ReplayedChange, index::rewritten::SegmentRelease, undo::Undo},
    layout::SegmentId,
    read::published::PublishedLog,
    segment::{Segment, header::Predecessor},
    stream::offsets::DurablePoint,
};

/// The point at which a successor takes over, and the predecessor that its header refers to.
pub(super) struct Handover {
    pub(super) sealed_at: DurablePoint,
    /// The batches after `sealed_at`, which the successor copies.
    pub(super) tail: Vec<TailBatch>,
    pub(super) predecessor: Option<Predecessor>,
}

/// One group's log before and after the tail.
pub(super) struct GroupHandover {
    pub(super) log: Arc<PublishedLog>,
    /// The version at the sealed length, combined with the newest hard state. It is the same object
    /// as `newest` if the group did not write in the tail.
    pub(super) at_seal: Arc<Version>,
    pub(super) newest: Arc<Version>,
}

impl Handover {
    /// A handover that seals `old` at the given point.
    pub(super) fn sealing(old: &Segment, sealed_at: DurablePoint, tail: Vec<TailBatch>) -> Self {
        let DurablePoint { end: sealed_len, seq: last_seq } = sealed_at;
        let predecessor = Predecessor { id: old.id(), salt: old.header.salt, sealed_len, last_seq };
        Self { sealed_at, tail, predecessor: Some(predecessor) }
    }

    /// Whether the successor follows `old`, as opposed to replacing it.
    pub(super) fn seals(&self, old: &Segment) -> bool {
        self.predecessor.is_some_and(|predecessor| predecessor.id == old.id())
    }

    pub(super) fn tail_len(&self) -> u64 {
        self.tail.iter().map(TailBatch::len).sum()
    }

    /// The versions of all existing groups, in order of their numbers.
    pub(super) fn versions(&self, writer: &Writer) -> Vec<GroupHandover> {
        let mut in_tail: BTreeMap<_, Vec<&Undo>> = BTreeMap::new();
        for record in writer.tail.records_after(self.sealed_at.seq) {
            in_tail.entry(record.number).or_default().push(&record.undo);
        }
        let versions = |log: &Arc<PublishedLog>| {
            let newest = log.version();
            let at_seal = in_tail.get(&log.number).map(|records| {
                let mut at_seal = Undo::revert(records, &newest);
                at_seal.state.copy_losses_from(&newest.state);
                GroupHardState::of(&newest.state).copy_to(&mut at_seal.state);
                Arc::new(at_seal)
            });
            let at_seal = at_seal.unwrap_or_else(|| Arc::clone(&newest));
            GroupHandover { log: Arc::clone(log), at_seal, newest }
        };
        writer.groups.logs().iter().map(versions).collect()
    }
}

impl GroupHandover {
    pub(super) fn wrote_in_tail(&self) -> bool {
        !Arc::ptr_eq(&self.at_seal, &self.newest)
    }
}

/// A group's State as of `version`.
pub(super) fn state_row<'a>(log: &PublishedLog, version: &'a Version) -> StateRow<&'a LogState> {
    let PublishedLog { number, key, corruption, .. } = *log;
    StateRow { number, key, last_write_seq: version.seq, corruption, state: &version.state }
}

/// Indexes the tail that was `copied` to `successor`. Adds it to `tail`, and returns the new
/// version of each group that wrote in it. `oldest` is the oldest segment that is kept.
pub(super) fn replay_tail<'a>(
    groups: &'a [GroupHandover],
    (successor, copied): (&Arc<Segment>, &[TailBatch]),
    tail: &mut Tail,
    oldest: SegmentId,
) -> Vec<(&'a PublishedLog, Version)> {
    let writers = groups.iter().filter(|group| group.wrote_in_tail());
    let start = |group: &'a GroupHandover| {
        let mut version = Version::clone(&group.at_seal);
        version.rotate(successor);
        (group.log.number, (group, version))
    };
    let mut replayed: BTreeMap<_, _> = writers.map(start).collect();
    for batch @ &TailBatch { offset, seq, .. } in copied {
        tail.push(*batch);
        successor.header.format.for_each_change(&batch.bytes(successor), |number, change| {
            // Groups that have since been removed are skipped.
            let Some((group, version)) = replayed.get_mut(&number) else { return };
            // For a corrupt group, only rewritten entries are replayed.
            let is_corrupt =
                group.log.corruption.is_some_and(|corruption| corruption.is_permanent());
            if !is_corrupt || matches!(change, ReplayedChange::Rewrite(_)) {
                let after = version.after_copy(&change, seq, offset);
                let before = std::mem::replace(version, after);
                tail.push_undo(seq, number, Undo::Version(Arc::new(before)));
            }
        });
    }
    // Only the entries' locations change, so keep the newest state.
    let versions = replayed.into_values().map(|(group, mut version)| {
        if group.log.corruption.is_some() {
            // An open may find a group corrupt after it has applied the tail. The replay above then
            // skips the trims and truncations that have already released segments.
            version.index.trim(group.newest.state.first);
            version.index.release_before(&mut SegmentRelease::before(oldest));
        }
        (&*group.log, Version { state: group.newest.state.clone(), ..version })
    });
    versions.collect()
}
