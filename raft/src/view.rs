//! Adapts the engine's log to the core's [`LogView`].

use std::ops::Range;

use hardlog::{Entry, EntryId, Error, Index, LogReader, Term};

use crate::log_view::{LogView, Lookup, SizeLimit};

/// A read-only view of the log, in which every write is visible immediately.
#[derive(Clone, Debug)]
pub struct View(LogReader);

impl View {
    /// Reads through `reader`.
    #[must_use]
    pub fn new(reader: LogReader) -> Self {
        Self(reader)
    }
}

impl LogView for View {
    fn first_index(&self) -> Index {
        self.0.first_log_index()
    }

    fn last_id(&self) -> EntryId {
        self.0.last_id().unwrap_or_default()
    }

    fn term_at(&self, index: Index) -> Lookup<Term> {
        if index == 0 && self.0.first_log_index() == 1 {
            return Lookup::Present(0); // Before the first entry ever (Figure 2).
        }
        match self.0.term_at(index) {
            Ok(term) => Lookup::Present(term),
            Err(Error::BeyondEnd { .. }) => Lookup::Beyond,
            // Terms come from the index and need no I/O, so the only other error is `Trimmed`.
            Err(_) => Lookup::Trimmed,
        }
    }

    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Lookup<Vec<Entry>> {
        let mut found = Vec::new();
        let mut limit = SizeLimit::new(bytes_max);
        for entry in self.0.entries(range.clone(), bytes_max) {
            match entry {
                Ok(entry) if limit.admits(&entry) => found.push(entry),
                Ok(_) => break,
                Err(_) if !found.is_empty() => break,
                Err(Error::Trimmed { .. }) => return Lookup::Trimmed,
                Err(Error::BeyondEnd { .. }) => return Lookup::Beyond,
                Err(error) => {
                    // Not fatal: a peer may have the entry, and this node does not need it now. The
                    // engine has already reported the corruption.
                    tracing::debug!(index = range.start, %error, "an entry cannot be read");
                    return Lookup::Faulty;
                }
            }
        }
        if found.is_empty() { Lookup::Beyond } else { Lookup::Present(found) }
    }
}
