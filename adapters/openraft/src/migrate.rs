//! The version-independent part of a migration: writes another store's contents in this crate's
//! layout.
//!
//! `v0_9` and `v0_10` read and encode the source. `hardlog_adapter_core::migration` verifies and
//! publishes the copy.

use std::ops::Range;

use hardlog::{Batch, Class, Entry, EntryId, Index};
use hardlog_adapter_core::migration::{LogCopy, MigrationError};

use crate::{
    backend::{COMMITTED, VOTE},
    codec,
    error::Error,
};

/// Entries read from the source at a time.
const CHUNK_ENTRY_COUNT: u64 = 64;

pub(crate) type Result<T> = std::result::Result<T, MigrationError>;

/// Everything in a log store except its entries.
#[derive(PartialEq)]
pub(crate) struct SourceState {
    pub(crate) vote: Option<Vec<u8>>,
    pub(crate) committed: Option<EntryId>,
    pub(crate) purged: Option<EntryId>,
    pub(crate) last: Option<EntryId>,
}

pub(crate) struct Copier<'a> {
    copy: LogCopy<'a>,
    state: SourceState,
}

impl<'a> Copier<'a> {
    pub(crate) fn new(mut copy: LogCopy<'a>, state: SourceState) -> Result<Self> {
        let mut batch = Batch::new();
        batch.reset(0, None);
        if let Some(purged) = state.purged {
            batch.trim_through(purged);
        }
        if let Some(vote) = &state.vote {
            batch.save_meta(VOTE, Class::Promise, vote.clone());
        }
        batch.save_meta(COMMITTED, Class::Ordered, codec::encode_id(state.committed));
        copy.log().write(&batch)?;
        Ok(Self { copy, state })
    }

    /// The entries to read next, or `None` once all are copied.
    pub(crate) fn next_range(&mut self) -> Option<Range<Index>> {
        let next = self.copy.log().next_log_index();
        let end = self.state.last?.index.saturating_add(1);
        (next < end).then(|| next..end.min(next.saturating_add(CHUNK_ENTRY_COUNT)))
    }

    pub(crate) fn append(&mut self, entries: impl Iterator<Item = Result<Entry>>) -> Result<()> {
        let entries = entries.collect::<Result<Vec<_>>>()?;
        // openraft starts a log at index 0, but its storage interface also permits index 1.
        if self.copy.log().next_log_index() == 0 && entries.first().map(Entry::index) == Some(1) {
            self.copy.log().reset(1, None)?;
        }
        self.copy.append(&entries)
    }

    /// Completes the copy. `state` is that of the source now, which must not have changed.
    pub(crate) fn finish(mut self, state: &SourceState) -> Result<()> {
        if *state != self.state {
            return Err(source_error("it changed during the copy; stop the node first"));
        }
        if self.copy.log().last_id() != state.last.or(state.purged) {
            return Err(source_error("its last entry does not have the last log id it reports"));
        }
        self.copy.finish();
        Ok(())
    }
}

/// Keeps only the message, because openraft's errors are not `Send` in single-threaded builds.
pub(crate) fn source_error(error: impl ToString) -> MigrationError {
    MigrationError::from_source(error.to_string())
}

impl From<Error> for MigrationError {
    fn from(error: Error) -> Self {
        Self::from_source(error)
    }
}
