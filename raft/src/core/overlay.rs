//! The core's view of the log: the written entries, overlaid with changes not yet written.
//!
//! [`LogView`] is implemented by the engine's reader, and by a vector in tests. The core never
//! writes. It changes the [`Overlay`], which the driver writes as one batch. The overlay is kept
//! until that write succeeds, so the core always sees its own latest changes.
//!
//! INVARIANT: terms never decrease from one entry to the next, so the entries of a term are
//! contiguous and their bounds can be found by binary search.

use hardlog::{Entry, EntryId, Index, Term};

use crate::log_view::{LogView, Lookup, SizeLimit, entry_bytes};

/// A log with changes that have not been written yet.
#[derive(Clone, Debug)]
pub(super) struct Overlay<L> {
    base: L,
    /// If set, the base is discarded and the log starts after this id.
    reset: Option<EntryId>,
    /// If set, the base is truncated from this index.
    truncate_from: Option<Index>,
    /// Entries after the base, or after `reset`.
    tail: Vec<Entry>,
    tail_bytes: u64,
    /// The id of the last entry, with all changes applied.
    last: EntryId,
}

impl<L: LogView> Overlay<L> {
    pub(super) fn new(base: L) -> Self {
        let last = base.last_id();
        Self { base, reset: None, truncate_from: None, tail: Vec::new(), tail_bytes: 0, last }
    }

    #[cfg(test)]
    pub(super) fn base_mut(&mut self) -> &mut L {
        &mut self.base
    }

    pub(super) fn last_id(&self) -> EntryId {
        self.last
    }

    pub(super) fn last_index(&self) -> Index {
        self.last.index
    }

    pub(super) fn first_index(&self) -> Index {
        match self.reset {
            Some(id) => id.index + 1,
            None => self.base.first_index().min(self.tail_start()),
        }
    }

    /// The index at which the tail starts, one past the retained part of the base.
    pub(super) fn tail_start(&self) -> Index {
        match (self.reset, self.truncate_from) {
            (Some(id), _) => id.index + 1,
            (None, Some(from)) => from,
            (None, None) => self.base.last_id().index + 1,
        }
    }

    /// Whether the entry at `index` is written, and no pending truncation or reset removes it.
    pub(super) fn is_written(&self, index: Index) -> bool {
        self.reset.is_none() && (self.base.first_index()..self.tail_start()).contains(&index)
    }

    fn tail_at(&self, index: Index) -> Option<&Entry> {
        let offset = usize::try_from(index.checked_sub(self.tail_start())?).ok()?;
        self.tail.get(offset)
    }

    pub(super) fn term_at(&self, index: Index) -> Lookup<Term> {
        if index > self.last.index {
            return Lookup::Beyond;
        }
        if let Some(entry) = self.tail_at(index) {
            return Lookup::Present(entry.term());
        }
        match self.reset {
            Some(id) if index == id.index => Lookup::Present(id.term),
            Some(_) => Lookup::Trimmed,
            None => self.base.term_at(index),
        }
    }

    /// Entries from `from` on, at least one if it is present.
    pub(super) fn entries(&self, from: Index, bytes_max: u64) -> Lookup<Vec<Entry>> {
        if from > self.last.index {
            return Lookup::Beyond;
        }
        if from < self.first_index() {
            return Lookup::Trimmed;
        }
        let start = self.tail_start();
        let mut found = Vec::new();
        if from < start {
            match self.base.entries(from..start, bytes_max) {
                Lookup::Present(entries) => found = entries,
                other => return other,
            }
        }
        let next = from + found.len() as u64;
        let skip = next.checked_sub(start).and_then(|skip| usize::try_from(skip).ok());
        let tail = self.tail.iter().skip(skip.unwrap_or(usize::MAX)).cloned();
        // The base may have counted only the payloads.
        let mut limit = SizeLimit::new(bytes_max);
        Lookup::Present(found.into_iter().chain(tail).take_while(|e| limit.admits(e)).collect())
    }

    /// First index in `low..=high` whose term is at least `term`; `high + 1` if there is none.
    /// Trimmed entries count as older.
    fn first_of(&self, term: Term, low: Index, high: Index) -> Index {
        let (mut low, mut end) = (low, high + 1);
        while low < end {
            let middle = low + (end - low) / 2;
            match self.term_at(middle) {
                Lookup::Present(found) if found >= term => end = middle,
                _ => low = middle + 1,
            }
        }
        low
    }

    /// The first untrimmed index with `term`, given that the entry at `index` has that term.
    pub(super) fn run_start(&self, term: Term, index: Index) -> Index {
        self.first_of(term, self.first_index(), index)
    }

    /// The last index at or before `index` whose term is at most `term`. If there is none, returns
    /// the index just before the first entry.
    pub(super) fn last_of(&self, term: Term, index: Index) -> Index {
        let Some(after) = term.checked_add(1) else { return index };
        self.first_of(after, self.first_index(), index).min(index + 1).saturating_sub(1)
    }

    // ---- changes

    /// Appends entries. The caller must have checked that they follow the last entry.
    pub(super) fn append(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            assert!(
                entry.index() == self.last.index + 1 && entry.term() >= self.last.term,
                "entry {:?} cannot follow {:?}",
                entry.id,
                self.last
            );
            self.last = entry.id;
            self.tail_bytes += entry_bytes(&entry);
            self.tail.push(entry);
        }
    }

    /// Removes the entries from `from` onward. `from` must be within the log.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(
            from >= self.first_index() && from <= self.last.index,
            "truncation from {from} outside {}..={}",
            self.first_index(),
            self.last.index
        );
        let start = self.tail_start();
        if from >= start {
            let keep = usize::try_from(from - start).expect("within the tail's length");
            self.tail.truncate(keep);
        } else {
            self.tail.clear();
            self.truncate_from = Some(from);
        }
        self.tail_bytes = self.tail.iter().map(entry_bytes).sum();
        let index = from - 1;
        let term = self.term_before_truncation(index);
        self.last = EntryId::new(index, term);
    }

    fn term_before_truncation(&self, index: Index) -> Term {
        if let Some(entry) = self.tail_at(index) {
            return entry.term();
        }
        match self.reset {
            Some(id) => id.term,
            None => self.base.term_at(index).present().unwrap_or(0),
        }
    }

    /// Removes all entries and continues the log after `id`.
    pub(super) fn reset(&mut self, id: EntryId) {
        self.reset = Some(id);
        self.truncate_from = None;
        self.tail.clear();
        self.tail_bytes = 0;
        self.last = id;
    }

    // ---- pending changes

    pub(super) fn is_clean(&self) -> bool {
        self.reset.is_none() && self.truncate_from.is_none() && self.tail.is_empty()
    }

    pub(super) fn tail_bytes(&self) -> u64 {
        self.tail_bytes
    }

    /// The reset, truncation and entries for the next save.
    pub(super) fn changes(&self) -> (Option<EntryId>, Option<Index>, Vec<Entry>) {
        (self.reset, self.truncate_from, self.tail.clone())
    }

    /// Clears the changes after they were written to the base.
    pub(super) fn written(&mut self) {
        self.forget();
        assert!(
            self.base.last_id() == self.last,
            "the log ends at {:?}, the core's at {:?}",
            self.base.last_id(),
            self.last
        );
    }

    /// Discards the changes. Returns the last index that they left untouched, or `None` if they
    /// included a reset.
    pub(super) fn abandon(&mut self) -> Option<Index> {
        let shared = self.reset.is_none().then(|| self.tail_start().saturating_sub(1));
        self.forget();
        self.last = self.base.last_id();
        shared
    }

    fn forget(&mut self) {
        self.reset = None;
        self.truncate_from = None;
        self.tail.clear();
        self.tail_bytes = 0;
    }
}
