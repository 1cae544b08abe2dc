//! Checks the recovery of a single log, and decides whether damage explains what it has lost.
//!
//! This follows `Ledger.judge` in `tests/model/model.py`, but reads the proof of durability from
//! the damaged disk itself ([`crate::evidence`]).

use hardlog::{
    RecoveryReport,
    fs::sim::SimFs,
    internal::{Row, Verdict},
};

use crate::{
    Check,
    evidence::{self, BatchHeader},
    history::ledger::Ledger,
    view::View,
};

const SECTOR: usize = 512;

/// Damage to the disk in addition to a crash.
#[derive(Clone, Debug)]
pub enum Fault {
    /// One sector is corrupt.
    Rot {
        /// The segment's file name.
        file: String,
        /// The number of the 512-byte sector.
        sector: usize,
        /// The kind of corruption.
        how: &'static str,
    },
    /// A failed writeback damaged a sector of the newest segment.
    FailedWriteback,
}

/// The disk from which a log was recovered.
#[derive(Debug)]
pub struct RecoveredDisk<'a> {
    /// Any damage in addition to the crash.
    pub fault: Option<&'a Fault>,
    /// The disk before the fault.
    pub undamaged: &'a SimFs,
    /// The disk with the fault, before the open modified it.
    pub found: &'a SimFs,
}

impl<'a> RecoveredDisk<'a> {
    /// A disk that has only crashed.
    pub(crate) const fn undamaged(found: &'a SimFs) -> Self {
        Self { fault: None, undamaged: found, found }
    }

    /// Checks `view`, the result of an open, against the durability guarantees.
    pub(crate) fn check(&self, ledger: &Ledger, view: &View, report: &RecoveryReport) -> Check {
        let row = row_of(report);
        let checked = ledger.check(&[(None, Some(view.clone()))].into(), report, false);
        let (_, lost) = checked.map_err(|why| format!("{why} ({row})"))?;
        let is_readable = view.refused() == 0 || self.fault.is_some();
        ensure!(is_readable, "a crash made entries unreadable ({row}): {}", view.brief());
        if lost.is_empty() {
            return Ok(());
        }
        let what = format!("acknowledged batches {lost:?} are lost");
        ensure!(self.fault.is_some(), "{what} ({row})");
        let proven = evidence::proven(self.found);
        let is_unproven = lost.iter().all(|seq| *seq > proven);
        ensure!(is_unproven, "{what}, though the disk proves {proven} durable ({row})");
        let is_reported = report.verdict == Some(Verdict::Unproven);
        ensure!(is_reported || self.is_undetectable_loss(ledger, &lost), "{what} silently ({row})");
        Ok(())
    }

    /// Whether the loss leaves no evidence: all non-zero bytes of the lost final batches were in
    /// one sector, which was zeroed or reverted to its old contents.
    fn is_undetectable_loss(&self, ledger: &Ledger, lost: &[u64]) -> bool {
        let Self { fault, undamaged, found } = *self;
        let Some(Fault::Rot { file, sector, how: "zero" | "stale" }) = fault else { return false };
        let segments = evidence::segments(undamaged);
        let Some(segment) = segments.iter().find(|s| s.name == *file) else { return false };
        let bytes = undamaged.read_file(hardlog::fs::Dir::Root, file).unwrap_or_default();
        let hit = sector * SECTOR..(sector + 1) * SECTOR;
        // The old contents may already have had a marker, which is then no evidence.
        let damaged = found.read_file(hardlog::fs::Dir::Root, file).unwrap_or_default();
        let is_hit = |h: &&BatchHeader| damaged.get(h.at..h.end) != bytes.get(h.at..h.end);
        let hard_state_marker = |h: &BatchHeader| {
            let first = segment.headers.iter().find(|m| m.marker && m.seq == h.seq);
            h.marker && ledger.changes_hard_state(h.seq) && first.is_some_and(|m| m.at == h.at)
        };
        if segment.headers.iter().filter(is_hit).any(hard_state_marker) {
            return false;
        }
        lost.iter().all(|seq| {
            let batch = segment.headers.iter().rfind(|h| h.seq == *seq && !h.marker && !h.state);
            batch.is_some_and(|h| {
                let outside = (h.at..h.end).filter(|at| !hit.contains(at));
                outside.into_iter().all(|at| bytes.get(at).is_none_or(|byte| *byte == 0))
            })
        })
    }
}

/// Formats the row of the verdict table and the verdict, for messages and counts.
#[must_use]
pub fn row_of(report: &RecoveryReport) -> String {
    let row = match report.row {
        None => "end as recorded",
        Some(Row::BornEnd) => "row 1",
        Some(Row::SealedEnd) => "row 2",
        Some(Row::StatedDurable) => "row 3",
        Some(Row::Zeros) => "row 4",
        Some(Row::Otherwise) => "row 5",
    };
    let verdict = match report.verdict {
        None => "new log",
        Some(Verdict::CleanEnd) => "clean end",
        Some(Verdict::Unproven) => "unproven",
        Some(Verdict::MarkersMissing) => "only markers missing",
        Some(Verdict::Corrupt) => "corrupt",
    };
    format!("{row}, {verdict}")
}
