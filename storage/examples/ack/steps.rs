//! Performs steps on a log and compares the log with the model.

use std::{
    io::{Read, Write},
    iter::Peekable,
};

use hardlog::{Batch, Class, Log};

use super::{
    Failure, fail,
    model::{Action, Model},
};

/// The metadata slot that holds the number of the last step and the seed.
pub(super) const STEP_SLOT: u64 = 1;
/// The maximum number of steps by which an unacknowledged vote may be ahead of the log.
const MAX_STEPS_AHEAD: u64 = 64;

/// A log and its model.
pub(super) struct Workload {
    pub(super) log: Log,
    model: Model,
    /// The output lines of steps that may not be durable yet.
    lines: Vec<String>,
    /// Whether the next batch must acknowledge a possible loss that the open reported.
    ack_loss: bool,
}

impl Workload {
    /// Resumes after the log's last step. `seed` applies only to a log without steps.
    pub(super) fn resume(log: Log, seed: u64) -> Result<Self, Failure> {
        let (step, seed) = last_step(&log)?.unwrap_or((0, seed));
        let model = replay(step, seed, |_| ());
        if (log.first_log_index(), log.next_log_index()) != (model.first, model.next) {
            return fail(
                "cannot resume: the log's index range differs from the model; run `ack check`",
            );
        }
        let ack_loss = log.maybe_lost().is_some();
        Ok(Self { log, model, lines: Vec::new(), ack_loss })
    }

    /// Performs the next step. Returns true if the caller should sync and print before continuing.
    pub(super) fn step(&mut self) -> Result<bool, Failure> {
        let action = self.model.next_action();
        let line =
            perform(&mut self.log, &mut self.model, &action, std::mem::take(&mut self.ack_loss))?;
        self.lines.push(line);
        Ok(!self.model.random(b'S').is_multiple_of(4))
    }

    /// Takes the pending lines, which may be printed once all writes are durable.
    pub(super) fn take_lines(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lines)
    }
}

/// Writes one step as one batch. Returns the line to print once the batch is durable.
fn perform(
    log: &mut Log,
    model: &mut Model,
    action: &Action,
    ack_loss: bool,
) -> Result<String, Failure> {
    let mut batch = Batch::new();
    if ack_loss {
        batch.acknowledge_loss();
    }
    let line = model.apply(action);
    batch.save_meta(STEP_SLOT, Class::Ordered, slot(model.step, model.seed));
    match action {
        Action::Append { count } => {
            let from = model.next - count;
            let entries = (from..model.next).map(|index| model.entry(index, model.term));
            batch.append(entries.collect::<Vec<_>>());
        }
        Action::Vote { .. } => {
            batch.save_hard_state(model.hard_state(log));
        }
        Action::TrimTail { from } => {
            batch.save_hard_state(model.hard_state(log)).trim_tail(*from);
        }
        Action::Snapshot { id } => {
            let mut writer = log.snapshots().begin(*id, b"ack")?;
            writer.write_all(&model.snapshot(*id))?;
            batch.mark_snapshot(writer.commit()?).save_hard_state(model.hard_state(log));
        }
        Action::TrimPrefix { to } => {
            batch.trim_prefix(*to);
        }
    }
    log.write(&batch)?;
    Ok(line)
}

/// Encodes the value of [`STEP_SLOT`].
pub(super) fn slot(step: u64, seed: u64) -> Vec<u8> {
    [step.to_le_bytes(), seed.to_le_bytes()].concat()
}

/// Returns the number of the log's last step and the seed, or `None` if there was no step.
pub(super) fn last_step(log: &Log) -> Result<Option<(u64, u64)>, Failure> {
    let Some(value) = log.meta(STEP_SLOT) else { return Ok(None) };
    match value.as_chunks::<8>() {
        ([step, seed], []) => Ok(Some((u64::from_le_bytes(*step), u64::from_le_bytes(*seed)))),
        _ => fail("cannot read the last step: the log was not created by `ack` in this mode"),
    }
}

/// Builds the model up to `step`, and passes each step's line to `on_line`.
fn replay(step: u64, seed: u64, mut on_line: impl FnMut(&str)) -> Model {
    let mut model = Model::new(seed);
    while model.step < step {
        let action = model.next_action();
        on_line(&model.apply(&action));
    }
    model
}

/// Checks the acknowledged lines and the log's contents against the model.
pub(super) fn check<'a>(
    log: &Log,
    lines: &mut Peekable<impl Iterator<Item = &'a str>>,
) -> Result<Model, Failure> {
    let (step, seed) = last_step(log)?.unwrap_or((0, 0));
    let mut consume_line = |line: &str| {
        lines.next_if_eq(&line);
    };
    let model = replay(step, seed, &mut consume_line);
    if let Some(line) = lines.next() {
        return fail(format!("lost: {line:?} was acknowledged; the log ends with step {step}"));
    }
    compare(log, &model)?;
    Ok(model)
}

/// Reads the whole log and compares it with the model.
fn compare(log: &Log, model: &Model) -> Result<(), Failure> {
    let range = (log.first_log_index(), log.next_log_index());
    if range != (model.first, model.next) {
        return fail(format!(
            "the index range is {range:?}, expected {:?}",
            (model.first, model.next)
        ));
    }
    for (&index, &term) in &model.entries {
        if log.at(index)? != model.entry(index, term) {
            return fail(format!("changed: entry {index} of term {term}"));
        }
    }
    let mut read = 0;
    for entry in log.entries(model.first..model.next, u64::MAX) {
        let entry = entry?;
        if model.entries.get(&entry.index()) != Some(&entry.term()) {
            return fail(format!("changed: entry {} in a sequential read", entry.index()));
        }
        read += 1;
    }
    if read != model.entries.len() || log.at(model.next).is_ok() {
        return fail(format!("read {read} entries sequentially, expected {}", model.entries.len()));
    }
    compare_hard_state(log, model)?;
    let Some(id) = model.mark else {
        return if log.snapshot_mark().is_none() {
            Ok(())
        } else {
            fail("unexpected snapshot mark")
        };
    };
    if log.snapshot_mark().map(|mark| mark.id) != Some(id) {
        return fail(format!("the snapshot mark is {:?}, expected {id:?}", log.snapshot_mark()));
    }
    let mut bytes = Vec::new();
    log.snapshots().open(id)?.read_to_end(&mut bytes)?;
    if bytes == model.snapshot(id) { Ok(()) } else { fail(format!("changed: snapshot {id:?}")) }
}

/// Compares the hard state with the model. The term and vote may come from a later step that was
/// written but not acknowledged. They must never be older.
fn compare_hard_state(log: &Log, model: &Model) -> Result<(), Failure> {
    let found = log.hard_state();
    if found.commit != model.hard_state.commit {
        return fail(format!(
            "the commit index is {}, expected {}",
            found.commit, model.hard_state.commit
        ));
    }
    let mut later = model.clone();
    while !found.same_promise(&later.hard_state) {
        if later.step > model.step + MAX_STEPS_AHEAD {
            return fail(format!(
                "the hard state is {found:?}, expected {:?} or later",
                model.hard_state
            ));
        }
        let action = later.next_action();
        later.apply(&action);
    }
    Ok(())
}
