//! Converts a caller's operations to their stored form, before `append` plans the batch.
//!
//! INVARIANT: `Options::batch_max` limits the batch as a plain directory would store it. Whether a
//! batch is too large therefore depends neither on the mode nor on how well it compresses, and a
//! follower can store every batch that a leader with the same options can. The stored batch may be
//! longer, up to the limit of the format.

use crate::{
    batch::{
        Op,
        groups::write::{GroupOps, encoded_len},
        stored::StoredEntries,
    },
    core::Core,
    entry::{Entry, EntryId, LogId},
    envelope::{Codec, Content, Mode},
    error::{Error, Result},
    segment::header::BATCH_LEN_MAX,
};

/// A batch of at most this length stays within [`BATCH_LEN_MAX`] in every mode, even if all of its
/// entries are empty and so take 8 bytes each.
pub(crate) const ALWAYS_STORABLE_LEN: u64 = BATCH_LEN_MAX / (8 + Mode::ENTRY_OVERHEAD_MAX) * 8;

/// Converts the limit `max` to one for a batch whose operations are in their stored form.
pub(super) fn stored_len_max(core: &Core, max: u64) -> u64 {
    if core.mode() == Mode::Plain { max } else { BATCH_LEN_MAX }
}

/// Returns the stored form of the operations of all parts, in order.
///
/// # Errors
/// `TooLarge`; `Io` if the operating system provides no random bytes.
pub(super) fn to_stored<'a>(core: &Core, parts: &[GroupOps<'a>], max: u64) -> Result<Vec<Op<'a>>> {
    let len = encoded_len(parts);
    if len > max {
        return Err(Error::TooLarge { len, max });
    }
    let stored_len = || {
        let ops = parts.iter().flat_map(|part| part.ops);
        len + ops.map(|op| op.overhead(core.mode())).sum::<u64>()
    };
    if len <= ALWAYS_STORABLE_LEN {
        debug_assert!(stored_len() <= BATCH_LEN_MAX, "envelopes make {len} bytes too many");
    } else if stored_len() > BATCH_LEN_MAX {
        return Err(Error::TooLarge { len: stored_len(), max: BATCH_LEN_MAX });
    }
    let mut stored = Vec::with_capacity(parts.iter().map(|part| part.ops.len()).sum());
    for part in parts {
        let log_id = core.log_id.of_group(part.number);
        for op in part.ops {
            op.push_stored(core.codec(), log_id, &mut stored)?;
        }
    }
    Ok(stored)
}

/// An appender's entries, which have one term and no indexes yet.
pub(crate) enum Unindexed {
    Plain(Vec<Entry>),
    Enveloped(Vec<Content>),
}

impl Unindexed {
    pub(crate) fn new(mode: Mode, contents: Vec<Content>) -> Self {
        if mode != Mode::Plain {
            return Self::Enveloped(contents);
        }
        Self::Plain(contents.into_iter().map(|c| Entry::new(0, 0, c.into_bytes())).collect())
    }

    /// Returns the operation that appends the entries to the group `log_id`, starting at `first`.
    /// Each call encrypts with new nonces, because a repeated call may assign other indexes.
    ///
    /// # Errors
    /// `Io` if the operating system provides no random bytes.
    pub(super) fn op(&mut self, codec: &Codec, log_id: LogId, first: EntryId) -> Result<Op<'_>> {
        // If an index wraps around, planning rejects the batch.
        let ids = (0..).map(move |n| EntryId { index: first.index.wrapping_add(n), ..first });
        match self {
            Self::Plain(entries) => {
                for (entry, id) in entries.iter_mut().zip(ids) {
                    entry.id = id;
                }
                Ok(Op::Entries(entries.as_slice().into()))
            }
            Self::Enveloped(contents) => {
                let contents = contents.iter().cloned();
                let stored = StoredEntries::encode_contents(codec, log_id, ids, contents)?;
                Ok(Op::Stored(Box::new(stored)))
            }
        }
    }
}
