//! The test oracle: records what was written and acknowledged, and checks recoveries against that.
//!
//! This is a port of `Ledger.judge` in `tests/model/model.py`, with two differences. The proof of
//! durability is read from the damaged disk itself ([`crate::evidence`]), and states are predicted
//! by [`View::apply`] instead of being copied from the engine.
//!
//! INVARIANT: `history` holds the states that a recovery may show, oldest first. Those up to
//! sequence number `acked` were acknowledged. An `unknown` state belongs to a failed write, which
//! may survive a crash only until a successor segment exists.

use hardlog::{Index, RecoveryReport, Row, Syncer, Verdict, fs::sim::SimFs};

use crate::{
    evidence::{self, BatchHeader},
    view::{HardStateView, Op, View},
};

const SECTOR: usize = 512;

/// A state that a recovery may show.
#[derive(Clone, Debug)]
struct State {
    view: View,
    lowest: Option<Index>,
    seq: u64,
    unknown: bool,
}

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

/// The states that a recovery may show, and which of them were acknowledged.
#[derive(Debug, Default)]
pub struct Oracle {
    history: Vec<State>,
    hard_state: Vec<(HardStateView, u64, bool)>,
    /// Sequence numbers of the batches that changed the hard state.
    hard_state_seqs: Vec<u64>,
    syncer: Option<Syncer>,
    acked: u64,
}

impl Oracle {
    /// Restarts the record from the result of an open, which counts as acknowledged.
    pub fn rebase(&mut self, view: View, seq: u64, syncer: Syncer) {
        self.hard_state = vec![(view.hard_state.clone(), seq, false)];
        self.history = vec![State { view, lowest: None, seq, unknown: false }];
        self.hard_state_seqs.clear();
        self.syncer = Some(syncer);
        self.acked = seq;
    }

    /// Whether a log has been created or opened.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.syncer.is_some()
    }

    /// Records a batch that is about to be written.
    pub fn wrote(&mut self, view: &View, ops: &[Op], seq: u64) {
        if self.history.last().is_some_and(|last| last.view.hard_state != view.hard_state) {
            self.hard_state.push((view.hard_state.clone(), seq, false));
            self.hard_state_seqs.push(seq);
        }
        let lowest = ops.iter().filter_map(Op::lowest).min();
        self.history.push(State { view: view.clone(), lowest, seq, unknown: false });
    }

    /// Records that the write failed, so its batch may or may not survive.
    pub fn failed(&mut self, seq: u64) {
        self.history.iter_mut().filter(|s| s.seq == seq).for_each(|s| s.unknown = true);
        self.hard_state.iter_mut().filter(|v| v.1 == seq).for_each(|v| v.2 = true);
    }

    /// Records that the write was rejected, so its batch cannot survive. Earlier failed ones can.
    pub fn refused(&mut self, seq: u64) {
        self.history.pop();
        self.hard_state
            .pop_if(|state| state.1 == seq && self.hard_state_seqs.pop_if(|s| *s == seq).is_some());
    }

    /// Discards failed writes once a successor is durable: they are past the sealed length.
    pub fn settle(&mut self) {
        self.history.retain(|state| !state.unknown);
        self.hard_state.retain(|saved| !saved.2);
    }

    /// Reads the log's durable watermark. This takes no lock, so a disk hook may call it.
    pub fn acknowledge(&mut self) {
        if let Some(syncer) = &self.syncer {
            self.acked = self.acked.max(syncer.durable().sequence());
        }
    }

    /// Distinguishes identical disk states that must be checked against different records.
    #[must_use]
    pub fn progress(&self) -> (u64, usize) {
        (self.acked, self.history.len())
    }

    /// The state after the last successful write.
    #[must_use]
    pub fn newest(&self) -> Option<&View> {
        self.history.iter().rfind(|state| !state.unknown).map(|state| &state.view)
    }

    /// Checks `view`, the result of an open, against the durability guarantees.
    ///
    /// # Errors
    /// A description of the violated guarantee.
    pub fn check_recovery(
        &self,
        view: &View,
        report: &RecoveryReport,
        disk_state: &RecoveredDisk<'_>,
    ) -> Result<(), String> {
        let row = row_of(report);
        let fits = |state: &&State| view.matches(&state.view);
        let Some(newest) = self.history.iter().rposition(|state| fits(&state)) else {
            let known = self.history.iter().map(|s| format!("{}: {}", s.seq, s.view.brief()));
            let known: Vec<String> = known.collect();
            let (recovered, known) = (view.brief(), known.join("\n    "));
            return Err(format!(
                "recovered a state that was never written ({row}): {recovered}, \
                 not one of\n    {known}"
            ));
        };
        self.check_hard_state(view).map_err(|what| format!("{what} ({row})"))?;
        if view.refused() > 0 && disk_state.fault.is_none() {
            return Err(format!("a crash made entries unreadable ({row}): {}", view.brief()));
        }
        let kept = |state: &&State| match (state.view.lost, view.lost) {
            (Some(old), Some(new)) => new <= old,
            (Some(_), None) => false,
            (None, _) => true,
        };
        if !self.history.iter().filter(fits).any(|state| kept(&state)) {
            return Err(format!("an earlier maybe_lost is forgotten: now {:?} ({row})", view.lost));
        }
        let lost: Vec<&State> = self.history[newest + 1..]
            .iter()
            .filter(|state| state.seq <= self.acked && !state.unknown)
            .collect();
        if lost.is_empty() {
            return Ok(());
        }
        self.check_loss(&lost, view, report, disk_state)
    }

    fn check_hard_state(&self, view: &View) -> Result<(), String> {
        let acked = self.hard_state.iter().rposition(|v| v.1 <= self.acked && !v.2).unwrap_or(0);
        let legal = &self.hard_state[acked..];
        if !legal.iter().any(|(state, ..)| state.hard == view.hard_state.hard) {
            return Err(format!("the vote was forgotten: {:?}", view.hard_state));
        }
        if !legal.iter().any(|(state, ..)| state.slot == view.hard_state.slot) {
            return Err(format!("the promise slot was forgotten: {:?}", view.hard_state));
        }
        Ok(())
    }

    fn check_loss(
        &self,
        lost: &[&State],
        view: &View,
        report: &RecoveryReport,
        disk_state: &RecoveredDisk<'_>,
    ) -> Result<(), String> {
        let row = row_of(report);
        let seqs: Vec<u64> = lost.iter().map(|state| state.seq).collect();
        let what = format!("acknowledged batches {seqs:?} are lost");
        let Some(fault) = disk_state.fault else { return Err(format!("{what} ({row})")) };
        let proven = evidence::proven(disk_state.found);
        if seqs.iter().any(|seq| *seq <= proven) {
            return Err(format!("{what}, though the disk proves {proven} durable ({row})"));
        }
        if report.verdict == Some(Verdict::Unproven) {
            let low = lost.iter().filter_map(|state| state.lowest).min();
            let reported = view.lost;
            return match low {
                Some(low) if reported.is_none_or(|reported| reported > low) => {
                    Err(format!("{what} from index {low} on, but maybe_lost is {reported:?}"))
                }
                _ => Ok(()),
            };
        }
        if self.is_undetectable_loss(&seqs, fault, disk_state.undamaged) {
            return Ok(());
        }
        Err(format!("{what} silently ({row})"))
    }

    /// Whether the loss leaves no evidence: all non-zero bytes of the lost final batches were in
    /// one sector, which was zeroed or reverted to its old contents.
    fn is_undetectable_loss(&self, lost: &[u64], fault: &Fault, undamaged: &SimFs) -> bool {
        let Fault::Rot { file, sector, how: "zero" | "stale" } = fault else { return false };
        let segments = evidence::segments(undamaged);
        let Some(segment) = segments.iter().find(|s| s.name == *file) else { return false };
        let bytes = undamaged.read_file(hardlog::fs::Dir::Root, file).unwrap_or_default();
        let hit = sector * SECTOR..(sector + 1) * SECTOR;
        let is_hit = |h: &&BatchHeader| h.at < hit.end && h.end > hit.start;
        let hard_state_marker = |h: &BatchHeader| {
            let first = segment.headers.iter().find(|m| m.marker && m.seq == h.seq);
            h.marker && self.hard_state_seqs.contains(&h.seq) && first.is_some_and(|m| m.at == h.at)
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
