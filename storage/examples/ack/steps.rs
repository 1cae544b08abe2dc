//! Performs steps on a log and compares the log with the model.

use std::{
    io::{Read, Write},
    iter::Peekable,
};

use hardlog::{Batch, Class, Log};

use super::{
    Failure,
    model::{Act, Model},
    wrong,
};

/// Slot that holds the number of the last step and the seed.
pub(super) const SLOT: u64 = 1;
/// A vote that was written and never acknowledged is at most this many steps ahead.
const AHEAD: u64 = 64;

/// A log and its model.
pub(super) struct Steps {
    pub(super) log: Log,
    model: Model,
    /// The output lines of steps that may not be durable yet.
    lines: Vec<String>,
    ack_loss: bool,
}

impl Steps {
    /// Resumes after the log's last step. `seed` applies only to a log without steps.
    pub(super) fn resume(log: Log, seed: u64) -> Result<Self, Failure> {
        let (step, seed) = last_step(&log)?.unwrap_or((0, seed));
        let model = replay(step, seed, |_| ());
        if (log.first_log_index(), log.next_log_index()) != (model.first, model.next) {
            return wrong("the log holds something else than what its steps make: run `ack check`");
        }
        let ack_loss = log.maybe_lost().is_some();
        Ok(Self { log, model, lines: Vec::new(), ack_loss })
    }

    /// Performs the next step. Returns true if the caller should sync and print before continuing.
    pub(super) fn step(&mut self) -> Result<bool, Failure> {
        let act = self.model.next_act();
        let line =
            perform(&mut self.log, &mut self.model, &act, std::mem::take(&mut self.ack_loss))?;
        self.lines.push(line);
        Ok(!self.model.random(b'S').is_multiple_of(4))
    }

    /// Takes the pending lines, which may be printed once all writes are durable.
    pub(super) fn lines(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lines)
    }
}

/// Does one step as one batch; returns its line, which may be printed once it is durable.
fn perform(log: &mut Log, model: &mut Model, act: &Act, ack_loss: bool) -> Result<String, Failure> {
    let mut batch = Batch::new();
    if ack_loss {
        batch.acknowledge_loss();
    }
    let line = model.take(act);
    batch.meta(SLOT, Class::Ordered, slot(model.step, model.seed));
    match act {
        Act::Append { count } => {
            let from = model.next - count;
            let entries = (from..model.next).map(|index| model.entry(index, model.term));
            batch.append(entries.collect::<Vec<_>>());
        }
        Act::Vote { .. } => {
            batch.hard_state(model.hard_state(log));
        }
        Act::TrimTail { from } => {
            batch.hard_state(model.hard_state(log)).truncate_from(*from);
        }
        Act::Snapshot { id } => {
            let mut writer = log.snapshots().begin(*id, b"ack")?;
            writer.write_all(&model.snapshot(*id))?;
            batch.snapshot_mark(writer.commit()?).hard_state(model.hard_state(log));
        }
        Act::TrimPrefix { to } => {
            batch.trim_before(*to);
        }
    }
    log.write(&batch)?;
    Ok(line)
}

/// Encodes the value of [`SLOT`].
pub(super) fn slot(step: u64, seed: u64) -> Vec<u8> {
    [step.to_le_bytes(), seed.to_le_bytes()].concat()
}

/// Number of the last step in the log, and the seed; None if there was no step.
pub(super) fn last_step(log: &Log) -> Result<Option<(u64, u64)>, Failure> {
    let Some(value) = log.meta(SLOT) else { return Ok(None) };
    match value.as_chunks::<8>() {
        ([step, seed], []) => Ok(Some((u64::from_le_bytes(*step), u64::from_le_bytes(*seed)))),
        _ => wrong("this log was not made by ack, or with other options"),
    }
}

fn replay(step: u64, seed: u64, mut with: impl FnMut(&str)) -> Model {
    let mut model = Model::new(seed);
    while model.step < step {
        let act = model.next_act();
        with(&model.take(&act));
    }
    model
}

/// Checks the acknowledged lines and the log's contents against the model.
pub(super) fn check<'a>(
    log: &Log,
    lines: &mut Peekable<impl Iterator<Item = &'a str>>,
) -> Result<Model, Failure> {
    let (step, seed) = last_step(log)?.unwrap_or((0, 0));
    let mut left = |line: &str| {
        lines.next_if_eq(&line);
    };
    let model = replay(step, seed, &mut left);
    if let Some(line) = lines.next() {
        return wrong(format!("lost: {line:?} was acknowledged; the log ends with step {step}"));
    }
    compare(log, &model)?;
    Ok(model)
}

/// Reads the whole log and compares it with the model.
fn compare(log: &Log, model: &Model) -> Result<(), Failure> {
    let window = (log.first_log_index(), log.next_log_index());
    if window != (model.first, model.next) {
        return wrong(format!("the window is {window:?}, not {:?}", (model.first, model.next)));
    }
    for (&index, &term) in &model.entries {
        if log.at(index)? != model.entry(index, term) {
            return wrong(format!("changed: entry {index} of term {term}"));
        }
    }
    let mut read = 0;
    for entry in log.entries(model.first..model.next, u64::MAX) {
        let entry = entry?;
        if model.entries.get(&entry.index()) != Some(&entry.term()) {
            return wrong(format!("changed: entry {} in a row", entry.index()));
        }
        read += 1;
    }
    if read != model.entries.len() || log.at(model.next).is_ok() {
        return wrong(format!("{read} entries in a row, {} wanted", model.entries.len()));
    }
    compare_promises(log, model)?;
    let Some(id) = model.mark else {
        return if log.snapshot_mark().is_none() { Ok(()) } else { wrong("an unknown mark") };
    };
    if log.snapshot_mark().map(|mark| mark.id) != Some(id) {
        return wrong(format!("the snapshot mark is {:?}, not {id:?}", log.snapshot_mark()));
    }
    let mut bytes = Vec::new();
    log.snapshots().open(id)?.read_to_end(&mut bytes)?;
    if bytes == model.snapshot(id) { Ok(()) } else { wrong(format!("changed: snapshot {id:?}")) }
}

/// Term and vote may be those of a later step, which was written and then lost; never older.
fn compare_promises(log: &Log, model: &Model) -> Result<(), Failure> {
    let found = log.hard_state();
    if found.commit != model.hs.commit {
        return wrong(format!("commit is {}, not {}", found.commit, model.hs.commit));
    }
    let mut later = model.clone();
    while !found.same_promise(&later.hs) {
        if later.step > model.step + AHEAD {
            return wrong(format!("{found:?} where {:?} was promised", model.hs));
        }
        let act = later.next_act();
        later.take(&act);
    }
    Ok(())
}
