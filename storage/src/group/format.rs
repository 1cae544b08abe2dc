//! The two disk formats, as the write path sees them.
//!
//! A single log is a store whose only group is group 0. Its format predates groups and stores less.
//! This file and `batch::format` state each difference once, so that the write path does not test
//! which kind of directory it has. Batches need no encoder of their own: the sections of group 0
//! are the same in both formats, apart from the links, with which the multi-group format refers to
//! a group's previous batch.

use crate::batch::{
    BatchHeader, Format,
    change::{AppendedRun, Changes},
    encode_marker, encode_state,
    groups::{
        GroupNumber, NewGroup, SharedState,
        changes::GroupChanges,
        rows::{self, StateRow},
        seq_distance,
        summary::{self, MarkerSummary},
    },
    state::LogState,
};

/// A change to one group, decoded from a written batch.
pub(crate) enum ReplayedChange {
    Change(Changes),
    Rewrite(AppendedRun),
}

impl Format {
    /// The size limit of State and its marker. A single log needs no such limit, because the limits
    /// on metadata slots already keep its State small.
    pub(crate) const fn state_len_max(self) -> u64 {
        match self {
            Self::SingleLog => u64::MAX,
            // The segments for a larger State could exceed the 32-bit offsets of the index.
            Self::Groups => 448 << 20,
        }
    }

    /// The bytes that a segment should hold, so that a State of `state_len` bytes is at most an
    /// eighth of them; see also `Options::large_segment_size`. A single log always keeps the
    /// configured size.
    pub(crate) fn segment_len_min(self, state_len: u64, large_segment_size: u64) -> u64 {
        match self {
            Self::SingleLog => 0,
            Self::Groups => large_segment_size.clamp(8 * state_len, 32 * state_len),
        }
    }

    /// The lowest batch limit in a segment header. It leaves room for State and for markers.
    pub(crate) const fn batch_max_min(self) -> u64 {
        match self {
            Self::SingleLog => 128 << 10,
            Self::Groups => 4 << 20,
        }
    }

    /// Encodes State as one or more batches. `groups` starts with group 0.
    pub(crate) fn encode_state<'a>(
        self,
        mut groups: impl Iterator<Item = StateRow<&'a LogState>>,
        shared: SharedState,
    ) -> impl Iterator<Item = Vec<u8>> {
        let single = (self == Self::SingleLog).then(|| groups.next()).flatten();
        single.map(|row| encode_state(row.state)).into_iter().chain(rows::encode(groups, shared))
    }

    /// Encodes the marker that lists all `groups`, after the batch `seq`.
    pub(crate) fn encode_first_marker<'a>(
        self,
        groups: impl Iterator<Item = StateRow<&'a LogState>>,
        shared: SharedState,
        seq: u64,
    ) -> Vec<u8> {
        let (mut writers, mut created, mut hard_states) = (Vec::new(), Vec::new(), Vec::new());
        for StateRow { number, key, last_write_seq, state, .. } in groups {
            writers.push((number, seq_distance(seq, last_write_seq)));
            created.extend((number > 0).then_some((number, NewGroup { key, first: state.first })));
            hard_states.push((number, state));
        }
        let (group0, destroyed) = (hard_states[0].1, Vec::new());
        let summary =
            MarkerSummary { since: None, shared, writers, created, destroyed, hard_states };
        self.encode_marker(&summary, group0)
    }

    /// Encodes a marker. The marker of a single log always repeats the hard state of `group0`.
    pub(crate) fn encode_marker(
        self,
        summary: &MarkerSummary<&LogState>,
        group0: &LogState,
    ) -> Vec<u8> {
        match self {
            Self::SingleLog => encode_marker(group0),
            Self::Groups => summary::encode(summary),
        }
    }

    /// Calls `visit` with each change in a batch that the log has written or replayed.
    pub(crate) fn for_each_change(
        self,
        bytes: &[u8],
        mut visit: impl FnMut(GroupNumber, ReplayedChange),
    ) {
        let header = BatchHeader::peek_any(bytes).expect("a written batch has a valid header");
        match self.changes(&header, bytes).expect("a written batch can be decoded") {
            GroupChanges::Writes(mut all) => {
                for one in all.iter_mut() {
                    visit(one.number, ReplayedChange::Change(std::mem::take(&mut one.changes)));
                }
            }
            GroupChanges::Rewritten(all) => {
                for one in all.iter() {
                    visit(one.number(), ReplayedChange::Rewrite(one.run()));
                }
            }
            GroupChanges::Marker(_) => {}
        }
    }
}
