//! What a successor takes over from the active segment: the tail, and each group's state before it.
//! This module does no I/O.
//!
//! A successor starts with the state at the sealed length, which is known only after a failure.
//! The records of `core::tail` take each group that has written since back to that point.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    batch::{
        groups::{GroupNumber, rows::StateRow},
        hard_state::GroupHardState,
        state::LogState,
    },
    core::{
        Writer,
        registry::{GroupVersions, Logs},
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

/// The logs of all existing groups before and after the tail.
pub(super) struct GroupHandover {
    logs: Logs,
    /// The version of each of `logs`.
    newest: Vec<Arc<Version>>,
    /// For the groups that wrote in the tail, the version at the sealed length, combined with the
    /// newest hard state.
    reverted: BTreeMap<GroupNumber, Arc<Version>>,
}

/// A group's log, its version at the sealed length, and its newest version.
type Group<'a> = (&'a Arc<PublishedLog>, &'a Arc<Version>, &'a Arc<Version>);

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
}

impl GroupHandover {
    /// Takes each group that has written since the batch `seq` back to that batch.
    pub(super) fn new(writer: &Writer, seq: u64) -> Self {
        let mut in_tail: BTreeMap<_, Vec<&Undo>> = BTreeMap::new();
        for record in writer.tail.records_after(seq) {
            in_tail.entry(record.number).or_default().push(&record.undo);
        }
        let revert = |(number, records): (_, Vec<_>)| {
            let newest = writer.groups.log(number)?.version();
            let mut at_seal = Undo::revert(&records, &newest);
            at_seal.state.copy_losses_from(&newest.state);
            GroupHardState::of(&newest.state).copy_to(&mut at_seal.state);
            Some((number, Arc::new(at_seal)))
        };
        let logs = Arc::clone(writer.groups.logs());
        let newest = logs.iter().map(|log| log.version()).collect();
        Self { logs, newest, reverted: in_tail.into_iter().filter_map(revert).collect() }
    }

    fn groups(&self) -> impl Iterator<Item = Group<'_>> {
        let groups = self.logs.iter().zip(&self.newest);
        groups.map(|(log, newest)| (log, self.reverted.get(&log.number).unwrap_or(newest), newest))
    }

    /// The rows of State, which are those at the sealed length.
    pub(super) fn rows_at_seal(&self) -> impl Iterator<Item = StateRow<&LogState>> {
        self.groups().map(|(log, at_seal, _)| state_row(log, at_seal))
    }

    /// The rows after the tail, for the first marker.
    pub(super) fn newest_rows(&self) -> impl Iterator<Item = StateRow<&LogState>> {
        self.groups().map(|(log, _, newest)| state_row(log, newest))
    }

    /// The versions at the sealed length of the groups that have to leave the segment `old`, and of
    /// group 0. After an open, that is all groups.
    pub(super) fn users_of(&self, old: &Arc<Segment>) -> GroupVersions {
        let is_user = |(log, _, newest): &Group<'_>| {
            log.number == 0 || newest.is_active(old) || !old.created_by_process
        };
        let users = self.groups().filter(is_user);
        users.map(|(log, at_seal, _)| (Arc::clone(log), Arc::clone(at_seal))).collect()
    }
}

/// A group's State as of `version`.
fn state_row<'a>(log: &PublishedLog, version: &'a Version) -> StateRow<&'a LogState> {
    let PublishedLog { number, key, corruption, .. } = *log;
    StateRow { number, key, last_write_seq: version.seq, corruption, state: &version.state }
}

/// Indexes the tail that was `copied` to `successor`. Adds it to `tail`, and publishes the new
/// version of each group that wrote in it. `oldest` is the oldest segment that is kept.
pub(super) fn replay_tail(
    groups: &GroupHandover,
    (successor, copied): (&Arc<Segment>, &[TailBatch]),
    tail: &mut Tail,
    oldest: SegmentId,
) {
    let mut replayed = BTreeMap::new();
    for (log, at_seal, newest) in groups.groups().filter(|(_, old, new)| !Arc::ptr_eq(old, new)) {
        let mut version = Version::clone(at_seal);
        version.rotate(successor);
        replayed.insert(log.number, (log, newest, version));
    }
    for batch @ &TailBatch { offset, seq, .. } in copied {
        tail.push(*batch);
        successor.header.format.for_each_change(&batch.bytes(successor), |number, change| {
            // Groups that have since been removed are skipped.
            let Some((log, _, version)) = replayed.get_mut(&number) else { return };
            // For a corrupt group, only rewritten entries are replayed.
            let is_corrupt = log.corruption.is_some_and(|corruption| corruption.is_permanent());
            if !is_corrupt || matches!(change, ReplayedChange::Rewrite(_)) {
                let after = version.after_copy(&change, seq, offset);
                let before = std::mem::replace(version, after);
                tail.push_undo(seq, number, Undo::Version(Arc::new(before)));
            }
        });
    }
    // Only the entries' locations change, so keep the newest state.
    for (log, newest, mut version) in replayed.into_values() {
        if log.corruption.is_some() {
            // An open may find a group corrupt after it has applied the tail. The replay above then
            // skips the trims and truncations that have already released segments.
            version.index.trim(newest.state.first);
            version.index.release_before(&mut SegmentRelease::before(oldest));
        }
        log.publish(Arc::new(Version { state: newest.state.clone(), ..version }));
    }
}
