//! Encodes the first marker of a multi-group segment. It has the layout of any other marker, but its
//! groups are too many to collect first.

use super::{
    GroupNumber, NewGroup, SharedState,
    hard_states::LatestHardStates,
    rows::StateRow,
    seq_distance,
    summary::{FIXED_LEN, encode_fixed, set_oldest_segment},
};
use crate::{
    batch::{
        BATCH_HEADER_LEN, Format, SECTION_HEADER_LEN, encode::Encoder, hard_state::GroupHardState,
        pad8, section_writer::SectionWriter, state::LogState,
    },
    layout::SegmentId,
};

/// Returns the length, without a Filler, of the first marker of a segment whose State has these
/// groups and hard states.
pub(crate) fn len(format: Format, latest: &LatestHardStates) -> u64 {
    const HARD_STATE_LEN: usize = SECTION_HEADER_LEN + 32;
    const META_LEN: usize = SECTION_HEADER_LEN + 24;
    let len_of = |group: &GroupHardState| {
        HARD_STATE_LEN + group.slots.values().map(|slot| META_LEN + slot.value.len()).sum::<usize>()
    };
    let added = latest.others.len();
    let before_hard_states = match format {
        Format::SingleLog => BATCH_HEADER_LEN,
        Format::Groups => {
            FirstMarker::WRITERS_OFFSET + 8 * (added + 1) + FirstMarker::CREATE_LEN * added
        }
    };
    let groups = latest.others.values().map(|live| &live.hard_state).chain([&latest.group0]);
    pad8(before_hard_states + groups.map(len_of).sum::<usize>()) as u64
}

/// Builds the marker that lists all groups, one group at a time.
pub(crate) struct FirstMarker {
    /// The sequence number of the last batch before the marker.
    seq: u64,
    /// The Summary and the Create sections have their full length from the start.
    out: Encoder,
    count: usize,
    added: usize,
    slot_values: Vec<u8>,
}

impl FirstMarker {
    const WRITERS_OFFSET: usize = BATCH_HEADER_LEN + SECTION_HEADER_LEN + FIXED_LEN;
    const CREATE_LEN: usize = SECTION_HEADER_LEN + 16;

    /// Starts a marker for `count` groups, the first of which is group 0.
    pub(crate) fn new(seq: u64, count: usize, next_group: GroupNumber) -> Self {
        /// Room for the header and for the zeros that precede a marker in its file.
        const SPARE_LEN: usize = 8 << 10;
        let mut out = Encoder::with_capacity(88 * count + SPARE_LEN);
        encode_fixed(&mut out, None, SharedState { next_group, oldest_segment: 0 }, count);
        out.skip(8 * count + Self::CREATE_LEN * (count - 1));
        Self { seq, out, count, added: 0, slot_values: Vec::new() }
    }

    pub(crate) fn add(&mut self, row: &StateRow<&LogState>) {
        let StateRow { number, key, last_write_seq, state, .. } = *row;
        assert!(self.added < self.count && (number == 0) == (self.added == 0), "row {number}");
        self.out.group = number;
        self.out.hard_state_sections(state);
        for (_, slot) in state.promise_slots() {
            self.slot_values.extend_from_slice(&slot.value);
        }
        self.out.fill_in(Self::WRITERS_OFFSET + 8 * self.added, |out| {
            out.u32(number);
            out.u32(seq_distance(self.seq, last_write_seq));
        });
        if let Some(created) = self.added.checked_sub(1) {
            let at = Self::WRITERS_OFFSET + 8 * self.count + Self::CREATE_LEN * created;
            self.out.fill_in(at, |out| out.create(NewGroup { key, first: state.first }));
        }
        self.added += 1;
    }

    /// Returns the marker, whose header the caller must still complete.
    pub(crate) fn finish(self, oldest: SegmentId) -> Vec<u8> {
        assert_eq!(self.added, self.count, "the first marker lacks groups");
        let mut marker = self.out.finish(std::iter::once(&*self.slot_values)).into_vec();
        set_oldest_segment(&mut marker, oldest);
        marker
    }
}
