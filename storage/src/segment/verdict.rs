//! The decision table that classifies the end of a segment's valid data as clean, possibly torn or
//! corrupt.
//!
//! A test checks that every combination of evidence matches exactly one row of the table. In this
//! module, "row" never means an index row or a State row. See "Verdict" in `docs/format.md` for the
//! table and its rationale.

/// The evidence about the position at which a reader did not find the expected batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Observed {
    /// The position is before the segment's initial synced length.
    pub(crate) before_initial_synced_len: bool,
    /// The position is before the sealed length in the successor's header, or the newest segment
    /// has an index file, which shows that it was sealed and its successor is missing.
    pub(crate) before_sealed_end: bool,
    /// A valid batch or marker header at or after the position records the batch as durable.
    pub(crate) recorded_durable: bool,
    /// The corruption affects only markers and their padding.
    pub(crate) only_markers_missing: bool,
    /// The position holds a zero header and nothing was written after it: the rest of the file is
    /// zero, or has the last batch's end mark and no trace of a later write.
    pub(crate) untouched: bool,
    /// The position directly follows State or a batch that changed the hard state. A marker was
    /// part of the same write, so zeros here mean that data is missing.
    pub(crate) marker_was_due: bool,
    /// Unreadable sectors interrupt batches that were written, or could hold both copies of a vote.
    pub(crate) is_unreadable: bool,
    /// One flipped bit explains why a batch cannot be read.
    pub(crate) has_flipped_bit: bool,
}

/// The reason that a segment's valid data ends where it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub enum Verdict {
    /// The reader reached the sealed length, or nothing was ever written after the last batch.
    CleanEnd,
    /// Data is missing, and nothing shows whether it was durable. A power loss can cause this.
    Unproven,
    /// Only markers are damaged, and no batch is lost. A marker is a record that repeats the term
    /// and vote and shows which batches are durable.
    MarkersMissing,
    /// Data that was durable is damaged, or data that may have been durable has damage that no torn
    /// write explains.
    Corrupt,
}

/// The row of the verdict table in `docs/format.md` that matched. Rows are tried in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub enum Row {
    /// The valid data ends before the initial synced length (`born_end`), the part of the segment
    /// that was synced before the file was renamed into the log.
    BornEnd = 1,
    /// The valid data ends before the sealed length that the next segment records.
    SealedEnd = 2,
    /// A later batch header records the missing batch as durable.
    StatedDurable = 3,
    /// No marker had to follow the last batch, and nothing was written after the last batch: the
    /// rest of the file is zero or, in a recycled file, starts with the end mark.
    Zeros = 4,
    /// No other row matches.
    Otherwise = 5,
}

/// Returns the matching row and its verdict.
///
/// Markers only repeat what State and batches record, so their loss is tolerated in every row.
pub(crate) const fn classify(seen: &Observed) -> (Row, Verdict) {
    let if_durable =
        if seen.only_markers_missing { Verdict::MarkersMissing } else { Verdict::Corrupt };
    match seen {
        Observed { before_initial_synced_len: true, .. } => (Row::BornEnd, if_durable),
        Observed { before_sealed_end: true, .. } => (Row::SealedEnd, if_durable),
        Observed { recorded_durable: true, .. } => (Row::StatedDurable, if_durable),
        Observed { untouched: true, marker_was_due: false, .. } => (Row::Zeros, Verdict::CleanEnd),
        Observed { is_unreadable: true, .. } => (Row::Otherwise, if_durable),
        Observed { has_flipped_bit: true, .. } => (Row::Otherwise, if_durable),
        Observed { .. } => (Row::Otherwise, Verdict::Unproven),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> impl Iterator<Item = Observed> {
        (0..=u8::MAX).map(|bits| Observed {
            before_initial_synced_len: bits & 1 != 0,
            before_sealed_end: bits & 2 != 0,
            recorded_durable: bits & 4 != 0,
            only_markers_missing: bits & 8 != 0,
            untouched: bits & 16 != 0,
            marker_was_due: bits & 32 != 0,
            is_unreadable: bits & 64 != 0,
            has_flipped_bit: bits & 128 != 0,
        })
    }

    /// Returns each row's documented condition, combined with the negation of the earlier rows.
    fn rows(o: &Observed) -> [(Row, bool); 5] {
        let damage = o.before_initial_synced_len || o.before_sealed_end || o.recorded_durable;
        let clean = o.untouched && !o.marker_was_due;
        [
            (Row::BornEnd, o.before_initial_synced_len),
            (Row::SealedEnd, o.before_sealed_end && !o.before_initial_synced_len),
            (
                Row::StatedDurable,
                o.recorded_durable && !o.before_initial_synced_len && !o.before_sealed_end,
            ),
            (Row::Zeros, clean && !damage),
            (Row::Otherwise, !clean && !damage),
        ]
    }

    #[test]
    fn every_combination_of_evidence_matches_exactly_one_row() {
        for observed in all() {
            let fitting: Vec<Row> =
                rows(&observed).iter().filter(|(_, fits)| *fits).map(|(row, _)| *row).collect();
            assert_eq!(fitting, [classify(&observed).0], "{observed:?}");
        }
    }

    #[test]
    fn damage_to_durable_data_is_never_treated_as_a_torn_write() {
        for observed in all() {
            let durable = observed.before_initial_synced_len
                || observed.before_sealed_end
                || observed.recorded_durable
                || (observed.is_unreadable || observed.has_flipped_bit)
                    && (!observed.untouched || observed.marker_was_due);
            let (_, verdict) = classify(&observed);
            match verdict {
                Verdict::Corrupt => assert!(durable, "{observed:?}"),
                Verdict::MarkersMissing => {
                    assert!(durable && observed.only_markers_missing, "{observed:?}");
                }
                Verdict::CleanEnd | Verdict::Unproven => assert!(!durable, "{observed:?}"),
            }
        }
    }

    #[test]
    fn zeros_in_place_of_a_required_marker_are_unproven() {
        let due = Observed { untouched: true, marker_was_due: true, ..Observed::default() };
        assert_eq!(classify(&due), (Row::Otherwise, Verdict::Unproven));
        let not_due = Observed { marker_was_due: false, ..due };
        assert_eq!(classify(&not_due), (Row::Zeros, Verdict::CleanEnd));
    }
}
