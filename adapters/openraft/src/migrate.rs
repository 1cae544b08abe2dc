//! The version-independent part of a migration: writes another store's contents in this crate's
//! layout.
//!
//! `v0_9` and `v0_10` read and encode the source. `hardlog_adapter_core::migration` verifies and
//! publishes the copy.

mod methods;

use std::{cmp::Ordering, ops::Range};

use hardlog::{Batch, Class, Entry, EntryId, Index, Log, internal::Client};
use hardlog_adapter_core::migration::{LogCopy, Migration, MigrationError, StoreState};

pub(crate) use self::methods::migration_methods;
use crate::{
    backend::{COMMITTED, VOTE},
    codec::{self, Codec},
    error::Error,
};

/// The payload bytes after which the entries that were read are written.
const CHUNK_LEN: usize = 256 << 10;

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
    /// The entries that are read but not written, and the bytes of their payloads.
    chunk: Vec<Entry>,
    chunk_len: usize,
}

impl<'a> Copier<'a> {
    /// Takes the result of reading the source's state. Returns `None` if `migration` needs no more.
    pub(crate) fn start(
        migration: &'a mut Migration,
        group: Option<u64>,
        state: Result<SourceState>,
    ) -> Result<Option<Self>> {
        let state = match state {
            Ok(state) => state,
            Err(error) => return migration.note_source(group, Err(error)).map(|_| None),
        };
        let stored = StoreState {
            last: state.last.or(state.purged),
            vote: state.vote.clone(),
            commit: state.committed.map(|id| id.index),
            has_entries: state.last.is_some() && state.last != state.purged,
        };
        if !migration.note_source(group, Ok(stored))? {
            return Ok(None);
        }
        let mut copy = migration.start_log(group)?;
        let mut batch = Batch::new();
        batch.reset(0, None);
        if let Some(purged) = state.purged {
            batch.trim_through(purged);
        }
        if let Some(vote) = &state.vote {
            batch.save_meta(VOTE, Class::Promise, vote.clone());
        }
        batch.save_meta(COMMITTED, Class::Ordered, codec::encode_id(state.committed));
        batch.save_meta(Client::SLOT, Class::Ordered, Client::Openraft.mark(false));
        copy.log().write(&batch)?;
        Ok(Some(Self { copy, state, chunk: Vec::new(), chunk_len: 0 }))
    }

    /// The entries to read next, or `None` once all are copied. A source cannot be asked for a
    /// number of bytes, and any entry may be large, so they are read one at a time.
    pub(crate) fn next_range(&mut self) -> Option<Range<Index>> {
        let next = self.copy.log().next_log_index().saturating_add(self.chunk.len() as u64);
        let end = self.state.last?.index.saturating_add(1);
        // The first read must find the start of the log, at index 0 or 1.
        (next < end).then(|| next..end.min(next.max(1) + 1))
    }

    pub(crate) fn append(&mut self, entries: impl Iterator<Item = Result<Entry>>) -> Result<()> {
        let entries = entries.collect::<Result<Vec<_>>>()?;
        // openraft starts a log at index 0, but its storage interface also permits index 1.
        let is_first = self.copy.log().next_log_index() == 0 && self.chunk.is_empty();
        if is_first && entries.first().map(Entry::index) == Some(1) {
            self.copy.log().reset(1, None)?;
        }
        if let Some(missing) = self.next_range().filter(|_| entries.is_empty()) {
            return Err(source_error(format!("entry {} is missing", missing.start)));
        }
        self.chunk_len += entries.iter().map(|entry| entry.payload.len()).sum::<usize>();
        self.chunk.extend(entries);
        if self.chunk_len >= CHUNK_LEN || self.next_range().is_none() {
            self.copy.append(&self.chunk)?;
            self.chunk.clear();
            self.chunk_len = 0;
        }
        Ok(())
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

/// Whether `old` has a vote that is later than that of `log`, or conflicts with it.
pub(crate) fn has_later_vote<V, K: Codec<V>>(
    old: &Log,
    log: &Log,
    compare: fn(&V, &V) -> Option<Ordering>,
) -> bool {
    match [old, log].map(|log| K::decode(&log.meta(VOTE)?).ok()) {
        [Some(old), Some(vote)] => compare(&old, &vote).is_none_or(Ordering::is_gt),
        [old, _] => old.is_some(),
    }
}

/// Encodes a stored vote again. A codec may read an earlier format than it writes.
pub(crate) fn recode_vote<V, K: Codec<V>>(stored: &[u8]) -> Option<Vec<u8>> {
    K::encode(&K::decode(stored).ok()?).ok()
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
