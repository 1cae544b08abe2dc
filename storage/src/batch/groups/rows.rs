//! Encodes and decodes multi-group State: one row per group, in batches of about one page.
//!
//! A row is a single-log State section whose reserved bytes hold the group's key, the sequence
//! number of its last write, and its corruption record. A Summary section with the shared state
//! follows the last row.
//!
//! A later row for a group replaces an earlier one. This allows a writer to encode rows before the
//! previous segment is sealed, and then repeat only the rows of groups that wrote in the meantime.

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    GroupNumber, SharedState,
    corruption::GroupCorruption,
    read::{GroupSection, GroupSections, SectionBody},
    summary,
};
use crate::batch::{BatchHeader, DecodeError, Section, encode::Encoder, state::LogState};

/// A State batch ends once it reaches this length, so one bad page affects at most about 40 groups.
const BATCH_LEN: usize = 4 << 10;

/// The State of one group. `S` is a [`LogState`] or a reference to one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateRow<S> {
    pub(crate) number: GroupNumber,
    pub(crate) key: u64,
    /// The sequence number of the last batch that the group wrote.
    pub(crate) last_write_seq: u64,
    /// The cause, if the group is corrupt.
    pub(crate) corruption: Option<GroupCorruption>,
    pub(crate) state: S,
}

/// Encodes `rows`, followed by `shared`, as batches whose headers the caller must still seal.
pub(crate) fn encode<'a>(
    rows: impl IntoIterator<Item = StateRow<&'a LogState>>,
    shared: SharedState,
) -> Vec<Vec<u8>> {
    let mut batches = Vec::new();
    let mut rows = rows.into_iter().peekable();
    while rows.peek().is_some() {
        let mut out = Encoder::with_capacity(BATCH_LEN + 512);
        let (mut states, mut len) = (Vec::with_capacity(BATCH_LEN / 184 + 1), 0);
        while len < BATCH_LEN
            && let Some(StateRow { number, key, last_write_seq, corruption, state }) = rows.next()
        {
            let [segment, more] = GroupCorruption::encode(corruption);
            out.group = number;
            out.state(state, [key, last_write_seq, segment, more]);
            len += 184 + state.slots.values().map(|slot| 24 + slot.value.len()).sum::<usize>();
            states.push(state);
        }
        if rows.peek().is_none() {
            summary::encode_shared(&mut out, shared);
        }
        let slots = states.iter().flat_map(|state| state.slots.values());
        batches.push(out.finish(slots.map(|slot| &slot.value)).into_vec());
    }
    batches
}

/// Decodes the rows of a complete, verified State batch. The last batch also has the shared state.
///
/// # Errors
/// `DecodeError::Malformed` if a section violates the format.
pub(crate) fn decode(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<(Vec<StateRow<LogState>>, Option<SharedState>), DecodeError> {
    let (mut rows, mut shared) = (Vec::new(), None);
    for item in GroupSections::of(header, bytes) {
        let (number, decoded, more) = match item? {
            GroupSection {
                number,
                link: 0,
                body: SectionBody::StateRow(Section::State(decoded), more),
            } if shared.is_none() => (number, decoded, more),
            GroupSection { number: 0, link: 0, body: SectionBody::Summary(content) }
                if shared.is_none() =>
            {
                shared = Some(summary::decode_shared(content).ok_or(DecodeError::Malformed)?);
                continue;
            }
            _ => return Err(DecodeError::Malformed),
        };
        let (mut state, slots) = *decoded;
        for slot in slots {
            state.set_slot(slot.key, slot.value(bytes)?);
        }
        let mut words = [0; 4];
        LE::read_u64_into(more, &mut words);
        let [key, last_write_seq, segment, more]: [u64; 4] = words;
        rows.push(StateRow {
            number,
            key,
            last_write_seq,
            corruption: GroupCorruption::decode([segment, more]),
            state,
        });
    }
    Ok((rows, shared))
}
