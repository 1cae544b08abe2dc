//! Encodes and decodes multi-group State: one row per group, in batches of about one page.
//!
//! A row is a single-log State section whose reserved bytes hold the group's key, the sequence
//! number of its last write, and its corruption record. A Summary section with the shared state
//! follows the last row.
//!
//! A later row for a group replaces an earlier one.

use std::iter::Peekable;

use super::{GroupNumber, SharedState, corruption::GroupCorruption, summary};
use crate::{
    batch::{
        BatchHeader, DecodeError, GroupSection, GroupSections, Section, encode::Encoder,
        state::LogState,
    },
    hard_state::data_loss::DataLoss,
};

/// A State batch ends once it reaches this length, so one bad page affects at most about 40 groups.
const BATCH_LEN: usize = 4 << 10;

/// The State of one group. `S` is a [`LogState`] or a reference to one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateRow<S> {
    pub(crate) number: GroupNumber,
    pub(crate) key: u64,
    /// The sequence number of the last batch that the group wrote.
    pub(crate) last_write_seq: u64,
    /// Where and why the group became corrupt, or `None` if it is not corrupt.
    pub(crate) corruption: Option<GroupCorruption>,
    pub(crate) state: S,
}

/// The contents of one State batch.
#[derive(Clone, Debug, Default)]
pub(crate) struct DecodedState {
    /// The rows in this batch. A single log has one, for group 0.
    pub(crate) rows: Vec<StateRow<LogState>>,
    /// The shared state, which is present only in the last batch of State.
    pub(crate) shared: Option<SharedState>,
}

impl DecodedState {
    /// Returns whether this batch completes State. Only the last batch of a multi-group State has
    /// the shared state. A single log has one State batch, which decodes with a default one.
    pub(crate) const fn is_last_batch(&self) -> bool {
        self.shared.is_some()
    }

    /// Returns the state of the group `number`, if this batch has a row for it.
    pub(crate) fn into_group(self, number: GroupNumber) -> Option<LogState> {
        self.rows.into_iter().find(|row| row.number == number).map(|row| row.state)
    }
}

/// Encodes `rows` as batches whose headers the caller must still complete.
pub(crate) fn encode<'a>(
    rows: impl IntoIterator<Item = StateRow<&'a LogState>>,
    shared: SharedState,
) -> impl Iterator<Item = Vec<u8>> {
    let mut rows = rows.into_iter().peekable();
    std::iter::from_fn(move || rows.peek().is_some().then(|| encode_batch(&mut rows, shared)))
}

fn encode_batch<'a>(
    rows: &mut Peekable<impl Iterator<Item = StateRow<&'a LogState>>>,
    shared: SharedState,
) -> Vec<u8> {
    let mut out = Encoder::with_capacity(BATCH_LEN + 512);
    let mut states = Vec::with_capacity(BATCH_LEN / 184 + 1);
    let mut len = 0;
    while len < BATCH_LEN
        && let Some(StateRow { number, key, last_write_seq, corruption, state }) = rows.next()
    {
        let [segment, cause] = GroupCorruption::encode(corruption);
        out.group = number;
        out.state(state, [key, last_write_seq, segment, cause]);
        len += 184 + state.slots.values().map(|slot| 24 + slot.value.len()).sum::<usize>();
        states.push(state);
    }
    if rows.peek().is_none() {
        summary::encode_shared(&mut out, shared);
    }
    let slots = states.iter().flat_map(|state| state.slots.values());
    out.finish(slots.map(|slot| &*slot.value)).into_vec()
}

/// Returns whether a complete batch has no row that records a corruption, or a loss of synced data
/// or of a vote.
pub(crate) fn are_sound(bytes: &[u8]) -> bool {
    let Some(header) = BatchHeader::peek_any(bytes) else { return false };
    let mut rows =
        GroupSections::of(&header, bytes).map_while(|section| match section.ok()?.body {
            Section::State(row) => Some(row),
            _ => None,
        });
    rows.all(|row| {
        let [_, _, segment, cause] = row.extra;
        GroupCorruption::decode([segment, cause]).is_none()
            && row.state.loss < Some(DataLoss::SyncedData)
    })
}

/// Decodes the rows of a complete, verified State batch. The last batch also has the shared state.
///
/// # Errors
/// `DecodeError::Malformed` if a section violates the format.
pub(crate) fn decode_state(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<DecodedState, DecodeError> {
    let mut decoded = DecodedState::default();
    for section in GroupSections::of(header, bytes) {
        let (GroupSection { number, link: 0, body }, None) = (section?, decoded.shared) else {
            return Err(DecodeError::Malformed);
        };
        match body {
            Section::State(section) => {
                let [key, last_write_seq, segment, cause] = section.extra;
                let corruption = GroupCorruption::decode([segment, cause]);
                let state = section.with_slots(bytes)?;
                decoded.rows.push(StateRow { number, key, last_write_seq, corruption, state });
            }
            Section::Summary(content) if number == 0 => {
                let shared = summary::decode_shared(content);
                decoded.shared = Some(shared.ok_or(DecodeError::Malformed)?);
            }
            _ => return Err(DecodeError::Malformed),
        }
    }
    Ok(decoded)
}
