//! Statistics about a log, computed from the rows of a dump: entries by term and size, records by
//! kind, and truncated entries.
//!
//! INVARIANT: memory use is bounded. Beyond `TERMS_MAX` terms, the lowest terms share one counter.

use std::{collections::BTreeMap, ops::ControlFlow};

use crate::{
    entry::{Index, Term},
    error::Result,
    fs::Fs,
    inspect::{
        dump::{BatchKind, ChangeRow, DumpOptions, DumpRow, dump},
        report::VerifyReport,
    },
};

/// The maximum number of terms that are counted separately.
const TERMS_MAX: usize = 4096;

/// A number of items and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// The number of items.
    pub count: u64,
    /// Their stored payload bytes or, for batches, their full encoded size.
    pub bytes: u64,
}

impl Count {
    fn add(&mut self, bytes: u64) {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

/// Statistics about everything written to a log, including entries that were later truncated.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// Entries by term.
    pub terms: BTreeMap<Term, Count>,
    /// Entries of the lowest terms, if there were too many terms to count separately.
    pub older_terms: Count,
    /// Records by kind: entries, batches, markers, and each kind of change.
    pub kinds: BTreeMap<&'static str, Count>,
    /// A histogram of payload lengths. Bucket 0 holds empty entries, and bucket n holds those with
    /// 2ⁿ⁻¹ ≤ length < 2ⁿ.
    pub sizes: BTreeMap<u32, Count>,
    /// The number of entries that a later truncation or reset dropped.
    pub dropped: u64,
    /// The number of damaged regions found.
    pub damage: u64,
    /// The sum of `BatchRow::uncompressed_len` for the batches other than State and markers.
    pub uncompressed_batch_bytes: u64,
}

impl ChangeRow {
    /// Returns the short name of this kind of change.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::HardState(_) => "hard state",
            Self::Meta(..) => "meta",
            Self::TruncateFrom(_) => "truncate",
            Self::TrimBefore(_) => "trim",
            Self::Reset(_) => "reset",
            Self::SnapshotMark(_) => "snapshot mark",
            Self::Refill(_) => "refill",
            Self::AcknowledgeLoss => "loss acknowledged",
            Self::Created(_) => "created",
            Self::Destroyed => "destroyed",
            Self::Carried(..) => "carried",
            Self::Unknown => "unknown",
        }
    }
}

/// Computes statistics for `group`, or for the default log (group 0) if `None`. Also returns the
/// report of the underlying [`dump`]. An entry in an envelope counts with its stored bytes, so an
/// encrypted log needs no key.
///
/// # Errors
/// As [`dump`].
pub fn stats(fs: &dyn Fs, group: Option<u64>) -> Result<(Stats, VerifyReport)> {
    let mut stats = Stats::default();
    let mut next: Option<Index> = None;
    let mut kind = BatchKind::Batch;
    let options = DumpOptions { group, stored: true, ..DumpOptions::default() };
    let report = dump(fs, &options, &mut |row| {
        match row {
            DumpRow::Batch(batch) => {
                kind = batch.kind;
                stats.kinds.entry(batch.kind.name()).or_default().add(batch.len);
                if kind == BatchKind::Batch {
                    stats.uncompressed_batch_bytes += batch.uncompressed_len;
                }
            }
            // Changes in State and markers only repeat earlier batches, so they are not counted.
            DumpRow::Change(_, _, change) if kind == BatchKind::Batch => {
                if let ChangeRow::TruncateFrom(from) | ChangeRow::Reset(from) = change
                    && let Some(end) = next
                {
                    stats.dropped += end.saturating_sub(from);
                    next = Some(from);
                }
                stats.kinds.entry(change.name()).or_default().add(0);
            }
            DumpRow::Change(..) => {}
            DumpRow::Entry(entry) => {
                let len = entry.payload.len() as u64;
                stats.kinds.entry("entry").or_default().add(len);
                stats.sizes.entry(u64::BITS - len.leading_zeros()).or_default().add(len);
                stats.term(entry.id.term, len);
                next = Some(entry.id.index.saturating_add(1));
            }
            DumpRow::Damage(_) => stats.damage += 1,
        }
        ControlFlow::Continue(())
    })?;
    Ok((stats, report))
}

impl Stats {
    /// Returns the stored length of the batches other than State and markers.
    #[must_use]
    pub fn batch_bytes(&self) -> u64 {
        self.kinds.get(BatchKind::Batch.name()).map_or(0, |count| count.bytes)
    }

    fn term(&mut self, term: Term, len: u64) {
        self.terms.entry(term).or_default().add(len);
        if self.terms.len() > TERMS_MAX
            && let Some((_, lowest)) = self.terms.pop_first()
        {
            self.older_terms.count += lowest.count;
            self.older_terms.bytes = self.older_terms.bytes.saturating_add(lowest.bytes);
        }
        debug_assert!(self.terms.len() <= TERMS_MAX, "{} terms are counted", self.terms.len());
    }
}

impl VerifyReport {
    /// Returns the number of segments and bytes that trimming all entries before `first` would
    /// free.
    #[must_use]
    pub fn freed_by_trim(&self, first: Index) -> (usize, u64) {
        // Find the newest segment that starts at or before `first`. All older ones would be freed.
        let newest = self.segments.iter().rposition(|s| s.begins.is_some_and(|b| b <= first));
        let freed = &self.segments[..newest.unwrap_or(0)];
        (freed.len(), freed.iter().map(|segment| segment.len).sum())
    }
}
