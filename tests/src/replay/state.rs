//! Reads back the complete state of a log through the public API.

use std::{fmt, sync::Arc};

use hardlog::{
    Error, Log, Options, RecoveryReport, Row, Verdict,
    fs::{SyncPoint, sim::SimFs},
};

/// The key of the ordered slot.
pub(super) const SLOT: u64 = 1;
/// The key of the promise slot.
pub(super) const PROMISE_SLOT: u64 = 2;

/// The state that a crash may roll back to an earlier batch: everything but the hard state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The first index.
    pub first: u64,
    /// The index and term of the entry before `first`.
    pub prev: (u64, u64),
    /// The term and payload of each entry.
    pub entries: Vec<(u64, Vec<u8>)>,
    /// Commit index.
    pub commit: u64,
    /// The ordered slot.
    pub slot: Option<Vec<u8>>,
    /// Index of the newest marked snapshot.
    pub mark: Option<u64>,
}

impl View {
    /// The view of a new log.
    #[must_use]
    pub fn new() -> Self {
        Self { first: 1, prev: (0, 0), entries: Vec::new(), commit: 0, slot: None, mark: None }
    }

    /// One past the last index.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// The term of the last entry, or of `prev` if the log is empty.
    #[must_use]
    pub fn last_term(&self) -> u64 {
        self.entries.last().map_or(self.prev.1, |entry| entry.0)
    }
}

impl Default for View {
    fn default() -> Self {
        Self::new()
    }
}

/// The hard state, which a recovery must never roll back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HardStateView {
    /// Term and vote.
    pub hard: (u64, Option<u64>),
    /// The promise slot.
    pub slot: Option<Vec<u8>>,
}

/// The complete state of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The state that follows the order of batches.
    pub view: View,
    /// The hard state.
    pub hard_state: HardStateView,
    /// The lowest index that an open may have lost.
    pub maybe_lost: Option<u64>,
}

impl Seen {
    /// Reads the log, including every payload and the marked snapshot.
    ///
    /// # Errors
    /// The first read error.
    pub fn of(log: &Log) -> Result<Self, Error> {
        let (first, next) = (log.first_log_index(), log.next_log_index());
        let entries = log
            .entries(first..next, u64::MAX)
            .map(|entry| entry.map(|e| (e.term(), e.payload.to_vec())))
            .collect::<Result<Vec<_>, Error>>()?;
        let hard = log.hard_state();
        let view = View {
            first,
            prev: log.prev_id().map_or((0, 0), |id| (id.index, id.term)),
            entries,
            commit: hard.commit,
            slot: log.meta(SLOT).map(|value| value.to_vec()),
            mark: log.snapshot_mark().map(|mark| mark.id.index),
        };
        assert_eq!(view.next(), next, "the entries do not match the index range");
        if let Some(mark) = log.snapshot_mark() {
            log.snapshots().verify(mark.id)?;
        }
        let hard_state = HardStateView {
            hard: (hard.term, hard.vote),
            slot: log.meta(PROMISE_SLOT).map(|v| v.to_vec()),
        };
        Ok(Self { view, hard_state, maybe_lost: log.maybe_lost() })
    }
}

/// Returns options with segments as small as the model's and no background threads. The log omits
/// the sync `omitted`, if given.
#[must_use]
pub fn options(omitted: Option<SyncPoint>) -> Options {
    let options = Options::new().segment_size(48 << 10).background(false).snapshot_chunk(4096);
    // Keep the last segment on open, as the model does by default. Otherwise these short histories
    // would never have a second segment.
    let options = options.carry(false);
    omitted.into_iter().fold(options, Options::omit_sync)
}

/// The result of opening a disk.
#[derive(Debug)]
pub struct Outcome {
    /// The recovered state, or the error.
    pub seen: Result<Seen, Error>,
    /// The recovery report, if the open succeeded.
    pub report: Option<RecoveryReport>,
}

/// Opens the log on `fs`, reads it back, and drops it without closing it.
#[must_use]
pub fn recover(fs: &SimFs, omitted: Option<SyncPoint>) -> Outcome {
    match Log::open_on(Arc::new(fs.clone()), options(omitted)) {
        Ok((log, report)) => Outcome { seen: Seen::of(&log), report: Some(report) },
        Err(e) => Outcome { seen: Err(e), report: None },
    }
}

impl Outcome {
    /// Whether bytes were lost that may have been durable.
    #[must_use]
    pub fn is_unproven(&self) -> bool {
        self.report.as_ref().is_some_and(|r| r.verdict == Some(Verdict::Unproven))
    }

    /// Formats the row of the verdict table.
    #[must_use]
    pub fn row(&self) -> String {
        let row = self.report.as_ref().and_then(|report| report.row);
        row.map_or("no row".to_owned(), |row| format!("row {} ({row:?})", row as u8))
    }
}

/// Uses the output format of `model.py --emit`.
impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ok(seen) = &self.seen else { return f.write_str("refused") };
        let Seen { view, hard_state, maybe_lost } = seen;
        let row = self.report.as_ref().and_then(|report| report.row).unwrap_or(Row::Zeros);
        let terms: Vec<u64> = view.entries.iter().map(|entry| entry.0).collect();
        write!(f, "row={} first={} ", row as u8, view.first)?;
        write!(f, "prev={}/{} terms={terms:?} ", view.prev.0, view.prev.1)?;
        write!(f, "commit={} mark={} ", view.commit, view.mark.unwrap_or(0))?;
        write!(f, "hard={}/{} ", hard_state.hard.0, hard_state.hard.1.unwrap_or(0))?;
        let slots: Vec<u64> = view.slot.iter().map(|_| SLOT).collect();
        let promised: Vec<u64> = hard_state.slot.iter().map(|_| PROMISE_SLOT).collect();
        write!(f, "slots={slots:?} vows={promised:?} lost=")?;
        match maybe_lost {
            Some(index) => write!(f, "{index}"),
            None => f.write_str("-"),
        }
    }
}
