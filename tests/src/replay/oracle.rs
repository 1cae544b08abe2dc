//! The test oracle: records what was written and acknowledged, independently of the engine, and
//! checks recoveries against that record.
//!
//! This is a port of the model's `Ledger`. It tracks the state after each batch since the last
//! open, which of those states were acknowledged, the location of each batch, and the records on
//! disk that prove batches durable.

use std::collections::BTreeMap;

use hardlog::{Error, error::Reason};

use super::state::{HardStateView, Outcome, Seen, View};

/// Bytes of a sector.
pub(super) const SECTOR: u64 = 512;
/// A batch records the durable watermark within this many bytes of its start.
const WATERMARK_WITHIN: u64 = 104;

/// A byte range of a segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) file: String,
    pub(super) start: u64,
    pub(super) end: u64,
}

impl Extent {
    fn overlaps(&self, other: &Self) -> bool {
        self.file == other.file && self.start < other.end && other.start < self.end
    }
}

/// Damage to the disk in addition to a power cut.
#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// A failed writeback damaged this sector of the newest segment.
    FailedWriteback { place: Extent },
    /// This sector is corrupt: all zeros if `zeroed`, otherwise with flipped bits.
    Corrupt { place: Extent, zeroed: bool },
}

/// The log's state after one batch.
#[derive(Clone, Debug)]
struct BatchState {
    view: View,
    /// Lowest index that the batch touched.
    lowest: Option<u64>,
    seq: u64,
}

/// A record on disk that all batches up to `durable` were synced. `place` is `None` if no single
/// corrupt sector can destroy the record.
#[derive(Clone, Debug)]
struct Proof {
    durable: u64,
    place: Option<Extent>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Oracle {
    states: Vec<BatchState>,
    acked: usize,
    hard_state: Vec<HardStateView>,
    hard_state_acked: usize,
    /// Whether the write of the newest batch failed.
    unknown: bool,
    /// The sequence number of the batch being written, and whether it changes the hard state.
    writing: Option<(u64, bool)>,
    /// The location and bytes of each batch.
    places: BTreeMap<u64, (Extent, Vec<u8>)>,
    hard_state_markers: Vec<Extent>,
    last_write: Option<Extent>,
    proof: Vec<Proof>,
    unsynced: Vec<Proof>,
}

impl Oracle {
    /// Restarts the record from the result of an open, which is acknowledged and proven durable.
    pub(super) fn rebase(&mut self, seen: &Seen, seq: u64) {
        *self = Self {
            states: vec![BatchState { view: seen.view.clone(), lowest: None, seq }],
            hard_state: vec![seen.hard_state.clone()],
            proof: vec![Proof { durable: seq, place: None }],
            ..Self::default()
        };
    }

    /// Records a batch that is about to be written.
    pub(super) fn writes(&mut self, view: View, hard_state: &HardStateView, lowest: Option<u64>) {
        let seq = self.last_seq() + 1;
        self.states.push(BatchState { view, lowest, seq });
        let changes_hard_state = self.hard_state.last() != Some(hard_state);
        if changes_hard_state {
            self.hard_state.push(hard_state.clone());
        }
        self.writing = Some((seq, changes_hard_state));
    }

    /// Records that the next write will fail, although some of it may reach the file.
    pub(super) fn will_fail(&mut self) {
        self.unknown = true;
    }

    pub(super) fn last_seq(&self) -> u64 {
        self.states.last().map_or(0, |state| state.seq)
    }

    pub(super) fn has_started(&self) -> bool {
        !self.states.is_empty()
    }

    /// Distinguishes identical disk states that must be checked against different records.
    pub(super) fn progress(&self) -> (usize, usize) {
        (self.acked, self.states.len())
    }

    /// Records a write to the active segment. It holds either a marker, or one batch and the marker
    /// that a hard state change requires.
    pub(super) fn saw_write(&mut self, place: Extent, bytes: &[u8]) {
        const PAGE: u64 = 4096;
        let durable = self.states.get(self.acked).map_or(0, |state| state.seq);
        self.last_write = Some(place.clone());
        let Some((seq, changes_hard_state)) = self.writing.take() else {
            self.unsynced.push(Proof { durable, place: Some(place) });
            return;
        };
        let mut batch = place.clone();
        if changes_hard_state {
            // The marker is the last part of the write, and is page-aligned.
            batch.end = (place.end.saturating_sub(1) / PAGE * PAGE).max(place.start);
            let marker = Extent { start: batch.end, ..place.clone() };
            self.hard_state_markers.push(marker.clone());
            self.unsynced.push(Proof { durable, place: Some(marker) });
        }
        let header = Extent { end: batch.end.min(batch.start + WATERMARK_WITHIN), ..batch.clone() };
        self.unsynced.push(Proof { durable, place: Some(header) });
        let len =
            usize::try_from(batch.end - batch.start).expect("the batch length should fit in usize");
        self.places.insert(seq, (batch, bytes.get(..len).unwrap_or_default().to_vec()));
    }

    /// The end offset of the last write, if that write went to `file`.
    pub(super) fn end_of(&self, file: &str) -> Option<u64> {
        self.last_write.as_ref().filter(|place| place.file == file).map(|place| place.end)
    }

    /// Records that everything written so far is durable.
    pub(super) fn ack(&mut self) {
        if self.unknown {
            // The failed batch is past the old segment's sealed length.
            self.states.pop();
            self.unknown = false;
        }
        self.acked = self.states.len() - 1;
        self.hard_state_acked = self.hard_state.len() - 1;
        self.proof.append(&mut self.unsynced);
        self.writing = None;
    }

    /// Like `ack`, after a rotation. No single corrupt sector can destroy the new segment's proof.
    pub(super) fn ack_in_successor(&mut self) {
        self.ack();
        self.proof.push(Proof { durable: self.last_seq(), place: None });
    }

    /// Returns the guarantee, if any, that `outcome` violates on a disk with this fault.
    pub(super) fn check_recovery(
        &self,
        outcome: &Outcome,
        fault: Option<&Fault>,
    ) -> Option<String> {
        let row = outcome.row();
        let seen = match &outcome.seen {
            Ok(seen) => seen,
            Err(e) => {
                let is_allowed = fault.is_some() && !is_missing(e) && is_expected_error(e);
                return (!is_allowed).then(|| format!("open failed: {e}"));
            }
        };
        let Some(at) = self.states.iter().rposition(|state| state.view == seen.view) else {
            return Some(format!(
                "recovered a state that was never written ({row}): {:?}",
                seen.view
            ));
        };
        let hard_state = &self.hard_state[self.hard_state_acked..];
        let kept = |holds: &dyn Fn(&HardStateView) -> bool| hard_state.iter().any(holds);
        if !kept(&|v| v.hard == seen.hard_state.hard) || !kept(&|v| v.slot == seen.hard_state.slot)
        {
            return Some(format!("the hard state was rolled back ({row}): {:?}", seen.hard_state));
        }
        let lost = self.states.get(at + 1..=self.acked).unwrap_or_default();
        let first = lost.first()?;
        let seqs: Vec<u64> = lost.iter().map(|state| state.seq).collect();
        let what = format!("acknowledged batches {seqs:?} lost");
        let Some(fault) = fault else { return Some(format!("{what} ({row})")) };

        let proof = self.proven_durable_outside(fault);
        if first.seq <= proof {
            return Some(format!("{what}, though the disk proves {proof} durable ({row})"));
        }
        if outcome.is_unproven() {
            let low = lost.iter().filter_map(|state| state.lowest).min()?;
            let is_reported = seen.maybe_lost.is_some_and(|index| index <= low);
            let reported = seen.maybe_lost;
            return (!is_reported)
                .then(|| format!("{what} from {low} on, but maybe_lost is {reported:?}"));
        }
        (!self.is_undetectable_loss(lost, fault)).then(|| format!("{what} silently ({row})"))
    }

    /// The highest sequence number that is recorded as durable outside the damaged range.
    fn proven_durable_outside(&self, fault: &Fault) -> u64 {
        let (Fault::Corrupt { place: bad, .. } | Fault::FailedWriteback { place: bad }) = fault;
        let is_damaged =
            |record: &Proof| record.place.as_ref().is_some_and(|place| place.overlaps(bad));
        self.proof.iter().filter(|s| !is_damaged(s)).map(|s| s.durable).max().unwrap_or(0)
    }

    /// Whether the loss leaves no evidence: all non-zero bytes of the lost final batches were in
    /// one zeroed sector, which held no required marker.
    fn is_undetectable_loss(&self, lost: &[BatchState], fault: &Fault) -> bool {
        let Fault::Corrupt { place: rot, zeroed: true } = fault else { return false };
        if self.hard_state_markers.iter().any(|marker| marker.overlaps(rot)) {
            return false;
        }
        lost.iter().all(|state| {
            self.places.get(&state.seq).is_some_and(|(place, bytes)| {
                let outside = (place.start..).zip(bytes).filter(|(at, _)| !rot.contains(*at));
                place.file == rot.file && outside.into_iter().all(|(_, byte)| *byte == 0)
            })
        })
    }
}

impl Extent {
    fn contains(&self, offset: u64) -> bool {
        (self.start..self.end).contains(&offset)
    }
}

/// Whether a required file is missing, which a corrupt sector cannot cause.
fn is_missing(error: &Error) -> bool {
    match error {
        Error::Corrupt(damage) => {
            matches!(damage.reason, Reason::MissingSegment | Reason::MissingSnapshot)
        }
        Error::NotALog { .. } => true,
        _ => false,
    }
}

/// Whether the error is one that damage is allowed to cause.
fn is_expected_error(error: &Error) -> bool {
    matches!(error, Error::Corrupt(_) | Error::Io { .. })
}
