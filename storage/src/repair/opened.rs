//! Opens a repaired directory and compares its logs with the plan, in release builds too.
//!
//! `check` compares the new segment with the plan before anything is replaced. The open reads the
//! disk once more, and can find other damage than the plan did, or none.
//!
//! | Subject | Rebuilt log | Any other log that was undamaged |
//! |---|---|---|
//! | Index range | The planned one | At least the planned one |
//! | Term, vote and `Promise` slots | Not older than planned | Not older than planned |
//! | Record of losses | The planned one | No worse than planned |
//!
//! INVARIANT: a log that differs records that as a loss, if the directory can be written.

use std::{any::Any, collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use crate::{
    assess::{AssessedLog, Assessment},
    batch::{Class, state::LogState},
    error::{Error, Result},
    fs::Fs,
    hard_state::data_loss::{DataLoss, InheritedLoss},
    log::{Log, groups::Groups},
    open::report::RecoveryReport,
    options::Options,
    repair::{
        RepairError,
        losses::{inherit_losses, offline_options},
        plan::{LogPlan, RepairWork},
    },
};

/// Opens the directory that `work` has produced, which runs normal recovery, and closes it. Takes
/// over the repair's `lock`, so that no other process opens the log before the comparison.
///
/// # Errors
/// `Diverged` if a log is not as planned; as [`Groups::open_on`].
pub(super) fn open_once(
    fs: &Arc<dyn Fs>,
    work: &RepairWork,
    options: &Options,
    lock: Box<dyn Any + Send + Sync>,
) -> Result<RecoveryReport, RepairError> {
    let options = offline_options(&work.local.codec.encoding(), options);
    let (groups, report) = Groups::open_locked(Arc::clone(fs), options.clone(), lock)?;
    let mut differences = Vec::new();
    for planned in planned_logs(work) {
        let log = planned.key.map_or_else(|| groups.default_log(), |key| groups.get(key));
        differences.extend(match log {
            Ok(log) => planned.compare(&log),
            Err(Error::Corrupt(_) | Error::Group { .. }) => {
                Some(planned.difference("does not open".to_owned(), None))
            }
            Err(e) => return Err(e.into()),
        });
    }
    groups.close()?;
    if differences.is_empty() { Ok(report) } else { Err(diverged(fs, options, &differences)) }
}

/// Opens the single log that `work` has produced, for the application.
///
/// # Errors
/// `Diverged` if the log is not as planned; as [`Log::open_on`].
pub(super) fn open_log(
    fs: &Arc<dyn Fs>,
    work: Option<&RepairWork>,
    options: &Options,
) -> Result<(Log, RecoveryReport), RepairError> {
    let (log, report) = Log::open_on(Arc::clone(fs), options.clone())?;
    let Some(work) = work else { return Ok((log, report)) };
    let differences: Vec<_> = planned_logs(work).filter_map(|it| it.compare(&log)).collect();
    if differences.is_empty() {
        return Ok((log, report));
    }
    log.close()?;
    Err(diverged(fs, offline_options(&work.local.codec.encoding(), options), &differences))
}

/// Records the losses that `differences` imply, and returns the error that describes them.
fn diverged(fs: &Arc<dyn Fs>, options: Options, differences: &[Difference]) -> RepairError {
    let losses = differences.iter().filter_map(|it| Some((it.key, it.loss?)));
    let mut text = differences.first().map(|first| first.text.clone()).unwrap_or_default();
    if let more @ 1.. = differences.len().saturating_sub(1) {
        text.push_str(&format!(", and {more} more logs differ"));
    }
    if let Err(error) = inherit_losses(Arc::clone(fs), options, losses.collect()) {
        text.push_str(&format!(", and the loss was not recorded ({error})"));
    }
    RepairError::Diverged(text)
}

/// How one log differs from the plan.
struct Difference {
    key: Option<u64>,
    text: String,
    /// `None` if the log does not open.
    loss: Option<InheritedLoss>,
}

/// What the plan has told the caller about one log.
struct PlannedLog<'a> {
    store: &'a Assessment,
    assessed: &'a AssessedLog,
    /// The key in the repaired directory. A recovered group becomes the default log.
    key: Option<u64>,
    state: LogState,
    is_rebuilt: bool,
}

/// Returns the logs that must open after `work`.
fn planned_logs(work: &RepairWork) -> impl Iterator<Item = PlannedLog<'_>> {
    let store = &work.local;
    let plans = work.write.iter().flat_map(|spec| &spec.logs);
    let rebuilt: BTreeMap<_, &LogPlan> = plans.map(|plan| (plan.number, plan)).collect();
    // `recover` leaves the other groups behind.
    let has_others = work.write.as_ref().is_none_or(|spec| !spec.copied.is_empty());
    store.logs.values().filter_map(move |assessed| {
        if let Some(plan) = rebuilt.get(&assessed.number) {
            let key = if plan.new_number == 0 { None } else { plan.key };
            let state = LogState { next: plan.end(), ..plan.state.clone() };
            return Some(PlannedLog { store, assessed, key, state, is_rebuilt: true });
        }
        if !has_others || store.is_broken(assessed) {
            // The plan promises nothing about a log that it leaves behind or leaves damaged.
            return None;
        }
        let state = assessed.recovered_state();
        Some(PlannedLog { store, assessed, key: assessed.key, state, is_rebuilt: false })
    })
}

impl PlannedLog<'_> {
    fn compare(&self, log: &Log) -> Option<Difference> {
        let LogState { first, next, hard_state, .. } = self.state;
        let (start, end) = (log.first_log_index(), log.next_log_index());
        let loss = self.data_loss();
        let (has_range, has_loss) = match self.is_rebuilt {
            true => (start == first && end == next, log.data_loss() == loss),
            false => (start <= first && end >= next, log.data_loss() <= loss),
        };
        let (text, loss) = if !self.has_promises(log) {
            (format!("lacks its hard state of term {}", hard_state.term), DataLoss::Vote)
        } else if !has_range {
            let text = format!(
                "holds the entries from {start} to before {end} instead of from {first} to before \
                 {next}"
            );
            (text, DataLoss::SyncedData)
        } else if !has_loss {
            let text = format!("records the loss {:?} instead of {loss:?}", log.data_loss());
            (text, loss.max(log.data_loss()).unwrap_or(DataLoss::SyncedData))
        } else {
            return None;
        };
        let maybe_lost = (end < next).then_some(end);
        Some(self.difference(text, Some(InheritedLoss { loss, maybe_lost })))
    }

    /// Returns whether the term, the vote and the `Promise` slots of `log` are not older than
    /// planned.
    fn has_promises(&self, log: &Log) -> bool {
        let planned = self.state.hard_state;
        let found = log.hard_state();
        // The open may read a tail that the plan could not.
        let may_be_newer = !self.is_rebuilt && self.assessed.unproven.is_some();
        if may_be_newer {
            let is_unvoted = found.term == planned.term && planned.vote.is_none();
            return found.same_promise(&planned) || found.term > planned.term || is_unvoted;
        }
        let has_slot = |&key: &u64| {
            self.slot(key, Class::Promise).is_none_or(|value| log.meta(key) == Some(value))
        };
        found.same_promise(&planned) && self.state.slots.keys().all(has_slot)
    }

    /// Returns the planned result of [`Log::data_loss`].
    fn data_loss(&self) -> Option<DataLoss> {
        let ordered = |key| self.slot(key, Class::Ordered);
        let in_slots = DataLoss::in_slots(ordered, |key| self.slot(key, Class::Promise));
        self.state.data_loss().max(in_slots)
    }

    fn slot(&self, key: u64, class: Class) -> Option<Bytes> {
        let slot = self.state.slots.get(&key).filter(|slot| slot.class == class)?;
        slot.decode(&self.store.codec, self.store.log_id.of_group(self.assessed.number), key).ok()
    }

    fn difference(&self, text: String, loss: Option<InheritedLoss>) -> Difference {
        let name = self.key.map_or("the log".to_owned(), |key| format!("group {key}"));
        Difference { key: self.key, text: format!("{name} {text}"), loss }
    }
}
