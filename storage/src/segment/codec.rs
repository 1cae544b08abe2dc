//! Selects the single-log or the multi-group codec for a segment's batches, so that `scan`, `walk`
//! and `evidence` can handle both formats with the same code.

use crate::{
    batch::{
        self, BadPayload, BatchHeader, DecodeError,
        change::changes_of_batch,
        groups::{
            GroupNumber, SharedState,
            changes::{self, GroupChanges},
            read::{self, PlainAppend},
            rows::{self, StateRow},
        },
        state::{LogState, decode_state},
    },
    segment::scan::ReadContext,
};

/// The contents of one State batch.
#[derive(Clone, Debug)]
pub(crate) struct DecodedState {
    /// The rows in this batch. A single log has one, for group 0.
    pub(crate) rows: Vec<StateRow<LogState>>,
    /// The shared state, which is present only in the last batch of State.
    pub(crate) shared: Option<SharedState>,
}

impl DecodedState {
    /// Returns the state of group 0, or the default if this batch has no row for it.
    pub(crate) fn group0(self) -> LogState {
        let group0 = self.rows.into_iter().find(|row| row.number == 0);
        group0.map(|row| row.state).unwrap_or_default()
    }
}

/// The corrupt bodies of a batch whose header is valid.
#[derive(Clone, Debug)]
pub(crate) struct BadBodies {
    pub(crate) payloads: Vec<BadPayload>,
    /// The groups with a slot value that fails its CRC.
    pub(crate) slots: Vec<GroupNumber>,
}

/// In these methods, `bytes` is a complete batch whose header CRC has been verified. They return
/// `DecodeError::Malformed` if a section violates the format.
impl ReadContext {
    /// Verifies all bodies of a batch. If it is a [`PlainAppend`], returns it in decoded form.
    pub(super) fn verify_bodies(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<Option<PlainAppend>, DecodeError> {
        if self.groups {
            return read::verify_bodies(header, bytes);
        }
        let run = batch::verify_bodies(header, bytes)?;
        Ok(run.map(|run| PlainAppend { number: 0, link: 0, run }))
    }

    /// Decodes a State batch. Any other batch is `DecodeError::Malformed`.
    pub(super) fn state(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<DecodedState, DecodeError> {
        let (rows, shared) = if self.groups {
            rows::decode(header, bytes)?
        } else {
            let state = decode_state(header, bytes)?.ok_or(DecodeError::Malformed)?;
            (
                vec![StateRow {
                    number: 0,
                    key: 0,
                    last_write_seq: header.seq,
                    corruption: None,
                    state,
                }],
                Some(SharedState::default()),
            )
        };
        Ok(DecodedState { rows, shared })
    }

    pub(super) fn changes(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<GroupChanges, DecodeError> {
        if self.groups {
            return changes::decode_changes(header, bytes);
        }
        changes_of_batch(header, bytes).map(GroupChanges::for_group0)
    }

    pub(crate) fn bad_bodies(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<BadBodies, DecodeError> {
        let (payloads, slots) = if self.groups {
            read::bad_payloads(header, bytes)?
        } else {
            let (payloads, slots_valid) = batch::bad_payloads(header, bytes)?;
            (payloads, if slots_valid { Vec::new() } else { vec![0] })
        };
        Ok(BadBodies { payloads, slots })
    }
}
