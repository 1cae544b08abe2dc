//! Encodes and decodes multi-group markers.
//!
//! A marker lists the groups that wrote, were created or destroyed, or changed their hard state
//! since the previous marker. The first marker of a segment lists all groups.
//!
//! ```text
//!   Summary │ Create, Destroy … │ HardState, Meta … for each group whose hard state changed
//! ```

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{GroupNumber, NewGroup, SharedState};
use crate::batch::{
    BatchHeader, DecodeError, GroupSection, GroupSections, Section, encode::Encoder,
    hard_state::GroupHardState, kind, section_writer::SectionWriter, state::LogState,
};

/// The positions of the fields in the fixed part of a Summary section.
mod field {
    use std::ops::Range;

    pub(super) const SINCE: Range<usize> = 0..8;
    pub(super) const OLDEST_SEGMENT: Range<usize> = 8..16;
    pub(super) const NEXT_GROUP: Range<usize> = 16..20;
    pub(super) const ALL: Range<usize> = 20..24;
}

/// The contents of a marker. `P` is a group's hard state, or a log state that contains it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MarkerSummary<P> {
    /// The sequence number of the previous marker, or `None` if this marker lists all groups.
    pub(crate) since: Option<u64>,
    pub(crate) shared: SharedState,
    /// The groups that wrote since the previous marker, each with the
    /// [distance](super::seq_distance) to its last write. Distance 0 is the batch directly before
    /// the marker.
    pub(crate) writers: Vec<(GroupNumber, u32)>,
    pub(crate) created: Vec<(GroupNumber, NewGroup)>,
    pub(crate) destroyed: Vec<GroupNumber>,
    /// The term, vote and all promise slots of each group that changed any of them.
    pub(crate) hard_states: Vec<(GroupNumber, P)>,
}

/// The length of a Summary section's content before its list of writers.
pub(super) const FIXED_LEN: usize = 24;

/// Encodes a marker whose header the caller must still complete.
pub(crate) fn encode(summary: &MarkerSummary<&LogState>) -> Vec<u8> {
    let MarkerSummary { since, shared, writers, created, destroyed, hard_states } = summary;
    let mut out = Encoder::with_capacity(512 + 8 * writers.len() + 96 * hard_states.len());
    encode_fixed(&mut out, *since, *shared, writers.len());
    for &(number, distance) in writers {
        out.u32(number);
        out.u32(distance);
    }
    for &(number, created) in created {
        out.group = number;
        out.create(created);
    }
    for &number in destroyed {
        out.group = number;
        out.section(kind::DESTROY, 0);
    }
    for &(number, state) in hard_states {
        out.group = number;
        out.hard_state_sections(state);
    }
    let slots = hard_states.iter().flat_map(|(_, state)| state.promise_slots());
    out.finish(slots.map(|(_, slot)| &*slot.value)).into_vec()
}

/// Decodes a complete, verified marker.
///
/// # Errors
/// `DecodeError::Malformed` if a section violates the format.
pub(crate) fn decode(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<MarkerSummary<GroupHardState>, DecodeError> {
    let mut all = GroupSections::of(header, bytes);
    let Some(GroupSection { number: 0, link: 0, body: Section::Summary(content) }) =
        all.next().transpose()?
    else {
        return Err(DecodeError::Malformed);
    };
    let mut summary = parse(content).ok_or(DecodeError::Malformed)?;
    for item in all {
        let GroupSection { number, link: 0, body } = item? else {
            return Err(DecodeError::Malformed);
        };
        match body {
            // Group 0 is never created and never destroyed.
            Section::Create(created) if number > 0 => summary.created.push((number, created)),
            Section::Destroy if number > 0 => summary.destroyed.push(number),
            Section::HardState(_) | Section::Meta(_) => {
                if summary.hard_states.last().is_none_or(|(last, _)| *last != number) {
                    summary.hard_states.push((number, GroupHardState::default()));
                }
                let (_, hard_state) =
                    summary.hard_states.last_mut().expect("pushed above if it was missing");
                hard_state.apply(body.change(bytes)?.as_slice());
            }
            Section::Unknown => {}
            _ => return Err(DecodeError::Malformed),
        }
    }
    Ok(summary)
}

/// Writes the Summary that ends State. It lists no writers, because each State row already records
/// its group's last write.
pub(super) fn encode_shared(out: &mut Encoder, shared: SharedState) {
    out.group = 0;
    encode_fixed(out, None, shared, 0);
}

/// Decodes the Summary that ends State.
pub(super) fn decode_shared(content: &[u8]) -> Option<SharedState> {
    let summary = parse(content)?;
    (summary.since.is_none() && summary.writers.is_empty()).then_some(summary.shared)
}

fn encode_fixed(out: &mut Encoder, since: Option<u64>, shared: SharedState, count: usize) {
    out.section(kind::SUMMARY, FIXED_LEN + 8 * count);
    out.u64s([since.unwrap_or(0), shared.oldest_segment]);
    out.u32(shared.next_group);
    out.u32(since.is_none().into());
}

fn parse(content: &[u8]) -> Option<MarkerSummary<GroupHardState>> {
    let (fixed, list) = content.split_at_checked(FIXED_LEN)?;
    let since = LE::read_u64(&fixed[field::SINCE]);
    let all = LE::read_u32(&fixed[field::ALL]);
    let (rows, rest) = list.as_chunks::<8>();
    if !rest.is_empty() || all > 1 || (all == 1 && since != 0) {
        return None;
    }
    let row = |row: &[u8; 8]| (LE::read_u32(&row[..4]), LE::read_u32(&row[4..]));
    Some(MarkerSummary {
        since: (all == 0).then_some(since),
        shared: SharedState {
            oldest_segment: LE::read_u64(&fixed[field::OLDEST_SEGMENT]),
            next_group: LE::read_u32(&fixed[field::NEXT_GROUP]),
        },
        writers: rows.iter().map(row).collect(),
        created: Vec::new(),
        destroyed: Vec::new(),
        hard_states: Vec::new(),
    })
}
