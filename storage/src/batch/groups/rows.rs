//! State of many groups ↔ bytes: a row for each, in batches of about a page.
//!
//! Each row is the State section of a single log. Its reserved bytes say the group's key, when it wrote last,
//! and whether it is corrupt. Behind the last row a section says what is said once for all groups.
//!
//! A later row of a group replaces an earlier one. So rows can be written before it is known where the
//! segment before ends, and only those of groups that write meanwhile are written once more.

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    GroupNumber, SharedState,
    corruption::GroupCorruption,
    read::{GroupSection, GroupSections, SectionBody},
    summary,
};
use crate::batch::{BatchHeader, DecodeError, Section, encode::Encoder, state::LogState};

/// A batch of rows ends once it has so many bytes: one page that is bad hits some forty groups at most.
const BATCH_LEN: usize = 4 << 10;

/// What State says of one group. `S` is its log's state, or a reference to that.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateRow<S> {
    pub(crate) number: GroupNumber,
    pub(crate) key: u64,
    /// Sequence of the last batch that the group wrote.
    pub(crate) last_write_seq: u64,
    /// Why it is corrupt, if it is.
    pub(crate) corruption: Option<GroupCorruption>,
    pub(crate) state: S,
}

/// The batches that hold `rows`, not sealed yet. `shared` stands behind the last.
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
            && let Some(StateRow { number, key, last_write_seq: wrote, corruption: harm, state }) =
                rows.next()
        {
            let [segment, more] = GroupCorruption::encode(harm);
            out.group = number;
            out.state(state, [key, wrote, segment, more]);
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

/// The rows of one batch, and behind the last what is said for all; `bytes` is the whole batch, checked.
///
/// # Errors
/// `DecodeError::Malformed` where the sections say what no writer writes.
pub(crate) fn decode(
    head: &BatchHeader,
    bytes: &[u8],
) -> Result<(Vec<StateRow<LogState>>, Option<SharedState>), DecodeError> {
    let (mut rows, mut shared) = (Vec::new(), None);
    for told in GroupSections::of(head, bytes) {
        let (number, said, more) = match told? {
            GroupSection {
                number,
                link: 0,
                body: SectionBody::StateRow(Section::State(said), more),
            } if shared.is_none() => (number, said, more),
            GroupSection { number: 0, link: 0, body: SectionBody::Summary(content) }
                if shared.is_none() =>
            {
                shared = Some(summary::decode_shared(content).ok_or(DecodeError::Malformed)?);
                continue;
            }
            _ => return Err(DecodeError::Malformed),
        };
        let (mut state, slots) = *said;
        for slot in slots {
            state.set_slot(slot.key, slot.value(bytes)?);
        }
        let mut words = [0; 4];
        LE::read_u64_into(more, &mut words);
        let [key, wrote, segment, more]: [u64; 4] = words;
        rows.push(StateRow {
            number,
            key,
            last_write_seq: wrote,
            corruption: GroupCorruption::decode([segment, more]),
            state,
        });
    }
    Ok((rows, shared))
}
