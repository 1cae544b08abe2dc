//! Describes where and why a walk ended.

use crate::{
    error::Evidence,
    segment::{
        evidence::Classification,
        flipped::Correction,
        header::BATCHES_OFFSET,
        length::LengthVerdict,
        verdict::{Row, Verdict},
    },
};

/// The position at which a walk ended, and the reason.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WalkEnd {
    /// The end of valid data.
    pub(crate) valid_end: u64,
    /// The rule that decided the verdict (a line of the table in `verdict`, not an index or State
    /// row), or `None` if the walk ended without needing a verdict.
    pub(crate) row: Option<Row>,
    pub(crate) verdict: Verdict,
    pub(crate) evidence: Evidence,
    /// The number of bytes after `valid_end` that recovery discards.
    pub(crate) dropped: u64,
    /// The highest `durable` field in a valid header at or after `valid_end`.
    pub(crate) durable: u64,
    /// The number of valid headers at or after `valid_end`.
    pub(crate) header_count: u64,
    /// The number of valid headers strictly after `valid_end`.
    pub(crate) later_header_count: u64,
    /// Whether the file appears to have been truncated.
    pub(crate) length: LengthVerdict,
    /// The sequence number of the last valid batch.
    pub(crate) seq: u64,
    /// The first flipped bit that the walk has reported as damage, and that an open corrects.
    pub(crate) correction: Option<Correction>,
}

/// Returns the result of a walk that reached the sealed length or that the callback stopped.
pub(super) const fn clean_end(valid_end: u64, seq: u64) -> WalkEnd {
    WalkEnd {
        valid_end,
        row: None,
        verdict: Verdict::CleanEnd,
        evidence: Evidence::SealedEnd(valid_end),
        dropped: 0,
        durable: 0,
        header_count: 0,
        later_header_count: 0,
        length: LengthVerdict::Plausible,
        seq,
        correction: None,
    }
}

impl Default for WalkEnd {
    /// The end of a walk that has read nothing.
    fn default() -> Self {
        clean_end(BATCHES_OFFSET, 0)
    }
}

impl Classification {
    /// Returns the end of a walk that stopped at `valid_end`, after the batch `seq`.
    pub(super) fn ending(&self, valid_end: u64, seq: u64) -> WalkEnd {
        let Self { row, verdict, evidence, ref tail, .. } = *self;
        WalkEnd {
            valid_end,
            row: Some(row),
            verdict,
            evidence,
            dropped: tail.end.saturating_sub(valid_end),
            durable: tail.durable.map_or(0, |(_, durable)| durable),
            header_count: tail.header_count,
            later_header_count: tail.header_count - u64::from(tail.at_valid_end.is_some()),
            seq,
            ..WalkEnd::default()
        }
    }
}
