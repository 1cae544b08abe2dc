//! A [`History`] for tests that check a crash in the middle of a call.
//!
//! Such a test cannot wait for a result to learn what is durable. It records each batch beforehand,
//! under its sequence number, and the ledger compares those numbers with the log's watermark.
//!
//! INVARIANT: `batches[n]` produced the history's state `n`. State 0 is from the last open.

use std::collections::BTreeMap;

use hardlog::{Index, RecoveryReport, Syncer, internal::Verdict};

use super::{History, Key, Recovered, State, losses::Losses};
use crate::{
    Check,
    view::{Op, View},
};

#[derive(Debug, Default)]
struct Batch {
    seq: u64,
    /// For each group whose entries the batch changed, the lowest index that it touched.
    touched: BTreeMap<Key, Index>,
    has_failed: bool,
}

/// The batches since the last open, and which of them were acknowledged.
#[derive(Debug)]
pub struct Ledger {
    history: History,
    batches: Vec<Batch>,
    syncer: Option<Syncer>,
    acked_seq: u64,
}

impl Default for Ledger {
    fn default() -> Self {
        let history = History::of_log(View::new(1));
        Self { history, batches: vec![Batch::default()], syncer: None, acked_seq: 0 }
    }
}

impl Ledger {
    /// Starts from the result of an open, which counts as acknowledged.
    pub(crate) fn new(state: State, seq: u64, syncer: Syncer) -> Self {
        let batches = vec![Batch { seq, ..Batch::default() }];
        Self { history: History::new(state), batches, syncer: Some(syncer), acked_seq: seq }
    }

    /// Whether a log has been created or opened.
    pub(crate) const fn is_open(&self) -> bool {
        self.syncer.is_some()
    }

    /// The state after the last write that has not failed.
    pub(crate) fn state(&self) -> &State {
        self.history.state()
    }

    /// The sequence number after that of [`Self::state`].
    pub(crate) fn next_seq(&self) -> u64 {
        self.batches[self.history.current].seq + 1
    }

    /// Records a batch that is about to be written.
    pub(crate) fn expect_batch(&mut self, batch: &[(Key, Vec<Op>)], seq: u64) {
        let lowest = |ops: &[Op]| ops.iter().filter_map(Op::lowest).min();
        let touched = batch.iter().filter_map(|(key, ops)| Some((*key, lowest(ops)?))).collect();
        self.history.push(self.history.after(batch));
        self.batches.push(Batch { seq, touched, has_failed: false });
    }

    /// Records that the next batch adds or removes a group, and so produces `state`.
    pub(crate) fn expect_groups(&mut self, state: State) {
        self.batches.push(Batch { seq: self.next_seq(), ..Batch::default() });
        self.history.push(state);
    }

    /// Records that the last write failed, so its batch may or may not survive.
    pub(crate) fn failed(&mut self) {
        self.batches[self.history.current].has_failed = true;
        self.history.current = self.position_of(u64::MAX);
    }

    /// Records that the last write was rejected, so its batch cannot survive.
    pub(crate) fn refused(&mut self) {
        self.remove(self.history.current);
    }

    /// Discards failed writes once a successor is durable: they are past the sealed length.
    pub(crate) fn settle(&mut self) {
        while let Some(position) = self.batches.iter().position(|batch| batch.has_failed) {
            self.remove(position);
        }
    }

    /// Reads the log's durable watermark. This takes no lock, so a disk hook may call it.
    pub(crate) fn acknowledge(&mut self) {
        if let Some(syncer) = &self.syncer {
            self.acked_seq = self.acked_seq.max(syncer.durable().sequence());
        }
    }

    /// Distinguishes identical disk states that must be checked against different records.
    pub(crate) const fn progress(&self) -> (u64, usize) {
        (self.acked_seq, self.batches.len())
    }

    /// Whether the batch `seq` changed the hard state of the default log.
    pub(crate) fn changes_hard_state(&self, seq: u64) -> bool {
        self.batches[1..].iter().zip(self.history.states.windows(2)).any(|(batch, states)| {
            batch.seq == seq && states[0][&None].hard_state != states[1][&None].hard_state
        })
    }

    /// Checks the result of an open. Returns the recovered state, and the numbers of the
    /// acknowledged batches that it lacks, which the caller must explain by damage.
    pub(crate) fn check(
        &self,
        found: &Recovered,
        report: &RecoveryReport,
        may_lose_votes: bool,
    ) -> Check<(State, Vec<u64>)> {
        let acked = self.position_of(self.acked_seq);
        let find = |votes| {
            let losses = Losses { rollback: Some(0), votes, ..Losses::default() };
            self.history.find(acked, found, &losses)
        };
        let at = find(may_lose_votes).map_err(|why| match find(true) {
            Ok(_) => format!("a vote, promise slot or change of groups was forgotten: {why}"),
            Err(_) => why,
        })?;
        let lost = self.batches[..=acked].iter().skip(at + 1).filter(|batch| !batch.has_failed);
        let is_unproven = report.verdict == Some(Verdict::Unproven);
        for (&key, view) in found.iter().filter_map(|(key, view)| Some((key, view.as_ref()?))) {
            let reports = |index: Index| view.lost.is_some_and(|lost| lost <= index);
            let lowest = lost.clone().filter_map(|batch| batch.touched.get(&key).copied()).min();
            ensure!(
                !is_unproven || lowest.is_none_or(reports),
                "group {key:?} has lost entries from {lowest:?} on, but maybe_lost is {:?}",
                view.lost
            );
            let keeps_report = |model: &View| view.matches(model) && model.lost.is_none_or(reports);
            ensure!(
                self.history.versions(key).any(keeps_report),
                "group {key:?} has dropped an earlier maybe_lost, and now has {:?}",
                view.lost
            );
            ensure!(
                self.history.states[at].contains_key(&key) || view.lost.is_some(),
                "group {key:?} is known only from a marker, but reports no loss"
            );
        }
        Ok((self.history.complete(found, at), lost.map(|batch| batch.seq).collect()))
    }

    /// The position of the last batch up to `seq` that has not failed.
    fn position_of(&self, seq: u64) -> usize {
        self.batches.iter().rposition(|batch| batch.seq <= seq && !batch.has_failed).unwrap_or(0)
    }

    fn remove(&mut self, position: usize) {
        self.batches.remove(position);
        self.history.states.remove(position);
        self.history.current = self.position_of(u64::MAX);
    }
}
