//! What the bytes of a batch say, whether its segment is of one log or of many groups.
//!
//! Above: `scan`, `walk`, `evidence`, which need not know which of the two it is. Below: the two codecs. Pure.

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

/// What a batch of State says.
#[derive(Clone, Debug)]
pub(crate) struct DecodedState {
    /// Of some groups; in a log of its own, of that alone.
    pub(crate) rows: Vec<StateRow<LogState>>,
    /// What is said once, in the last batch of State.
    pub(crate) shared: Option<SharedState>,
}

impl DecodedState {
    /// What it says of group 0.
    pub(crate) fn group0(self) -> LogState {
        let own = self.rows.into_iter().find(|row| row.number == 0);
        own.map(|row| row.state).unwrap_or_default()
    }
}

/// What is wrong with the bodies of a batch whose head checks.
#[derive(Clone, Debug)]
pub(crate) struct BadBodies {
    pub(crate) payloads: Vec<BadPayload>,
    /// Groups with a slot whose value does not check.
    pub(crate) slots: Vec<GroupNumber>,
}

/// In each, `bytes` is the whole batch, its head CRC checked.
impl ReadContext {
    /// Whether all bodies of a batch check. Where it brings one run of entries and nothing else, it says which.
    pub(super) fn verify_bodies(
        &self,
        head: &BatchHeader,
        bytes: &[u8],
    ) -> Result<Option<PlainAppend>, DecodeError> {
        if self.groups {
            return read::verify_bodies(head, bytes);
        }
        let run = batch::verify_bodies(head, bytes)?;
        Ok(run.map(|run| PlainAppend { number: 0, link: 0, run }))
    }

    /// # Errors
    /// `DecodeError::Malformed` where it is no State; so all that follow, where no writer writes what it says.
    pub(super) fn state(
        &self,
        head: &BatchHeader,
        bytes: &[u8],
    ) -> Result<DecodedState, DecodeError> {
        let (rows, shared) = if self.groups {
            rows::decode(head, bytes)?
        } else {
            let state = decode_state(head, bytes)?.ok_or(DecodeError::Malformed)?;
            (
                vec![StateRow {
                    number: 0,
                    key: 0,
                    last_write_seq: head.seq,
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
        head: &BatchHeader,
        bytes: &[u8],
    ) -> Result<GroupChanges, DecodeError> {
        if self.groups {
            return changes::decode_changes(head, bytes);
        }
        changes_of_batch(head, bytes).map(GroupChanges::for_group0)
    }

    pub(crate) fn bad_bodies(
        &self,
        head: &BatchHeader,
        bytes: &[u8],
    ) -> Result<BadBodies, DecodeError> {
        let (payloads, slots) = if self.groups {
            read::bad_payloads(head, bytes)?
        } else {
            let (payloads, slots_check) = batch::bad_payloads(head, bytes)?;
            (payloads, if slots_check { Vec::new() } else { vec![0] })
        };
        Ok(BadBodies { payloads, slots })
    }
}
