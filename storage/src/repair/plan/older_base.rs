//! Replaces a lost snapshot with an older state and the trimmed entries after it. Does no I/O.
//!
//! Only `recover` does this. A repair in place keeps older segments, which record the trim.

use crate::{
    assess::{AssessedLog, ledger::Ledger},
    batch::change::Change,
    inspect::VerifyReport,
};

/// The reason for which a repair in place is refused if [`untrim`] succeeds.
pub(super) const NEEDS_RECOVER: &str = "the current snapshot is lost, but the trimmed entries that \
    rebuild its state are still in the segments; `recover` restores them without a replica";

/// Returns the ledger of `log` with the trimmed entries after the newest state that they continue.
/// Returns `None` if the log needs none of them, or if they do not suffice.
pub(super) fn untrim(log: &AssessedLog, report: &VerifyReport) -> Option<Ledger> {
    let first = log.ledger.state.first;
    let marked = log.ledger.state.mark?.id;
    let intact = report.snapshots_of(log.number).filter(|file| file.sound);
    let files: Vec<_> = intact.map(|file| file.id).collect();
    if files.contains(&marked) || !log.ledger.start(first).bases(&files).is_empty() {
        return None;
    }
    let mut ledger = log.ledger.untrimmed()?;
    let base = *ledger.start(ledger.state.first).bases(&files).first()?;
    if let Some(id) = base.id() {
        ledger.edit(&[Change::Trim(id.index + 1, Some(id))]);
    }
    // By Log Matching, the snapshot's last entry confirms the ones before it.
    let is_complete = ledger.entry_of(marked).is_some()
        && ledger.are_usable(ledger.state.first, marked.index.max(first - 1));
    let hard_state = &mut ledger.state.hard_state;
    // With term 0, the application keeps its commit index elsewhere.
    if hard_state.term > 0 {
        hard_state.commit = hard_state.commit.max(marked.index);
    }
    is_complete.then_some(ledger)
}
