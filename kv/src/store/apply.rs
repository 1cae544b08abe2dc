//! Applies ops to the map.
//!
//! The same op on the same map has the same effect and outcome on every node. Each op takes effect
//! completely or not at all. In a transaction this holds for each step separately, and no other
//! command runs between the steps.

use bytes::Bytes;

use super::Keyspace;
use crate::{
    limits::{TRANSACTION_REPLY_MAX, VALUE_MAX},
    op::{Answer, Op, Step, When},
    outcome::Outcome,
    resp::exact_integer,
};

pub(super) fn apply(keyspace: &mut Keyspace, op: Op) -> Outcome {
    match op {
        Op::Set { key, value } => {
            keyspace.insert(&key, &value);
            Outcome::Done
        }
        Op::MSet { pairs } => {
            for (key, value) in pairs {
                keyspace.insert(&key, &value);
            }
            Outcome::Done
        }
        Op::Del { keys } => {
            let removed = keys.iter().filter(|key| keyspace.remove(key)).count();
            Outcome::Count(i64::try_from(removed).unwrap_or(i64::MAX))
        }
        Op::Incr { key } => add(keyspace, &key, 1),
        Op::Add { key, by } => add(keyspace, &key, by),
        Op::Append { key, value } => append(keyspace, &key, &value),
        Op::GetDel { key } => match keyspace.get(&key) {
            None => Outcome::Nothing,
            Some(value) => {
                keyspace.remove(&key);
                Outcome::Value(value)
            }
        },
        Op::SetIf { key, value, when, answer } => {
            let old = keyspace.get(&key);
            let holds = holds(old.as_ref(), &when);
            if holds {
                keyspace.insert(&key, &value);
            }
            match answer {
                Answer::Done if holds => Outcome::Done,
                Answer::Done => Outcome::Nothing,
                Answer::Old => old.map_or(Outcome::Nothing, Outcome::Value),
                Answer::Flag => Outcome::Count(i64::from(holds)),
            }
        }
        Op::Exec { steps } => exec(keyspace, steps),
        Op::ExecIf { conditions, steps } => {
            let conditions_met =
                conditions.iter().all(|(key, when)| holds(keyspace.get(key).as_ref(), when));
            if conditions_met { exec(keyspace, steps) } else { Outcome::Nothing }
        }
    }
}

impl Keyspace {
    /// Returns whether `op`, if it were applied now, could write a key that `is_watched` selects.
    pub(crate) fn may_write(&self, op: &Op, is_watched: &impl Fn(&Bytes) -> bool) -> bool {
        let is_removed = |key: &Bytes| is_watched(key) && self.contains(key);
        match op {
            Op::Set { key, .. }
            | Op::Incr { key }
            | Op::Add { key, .. }
            | Op::Append { key, .. } => is_watched(key),
            Op::MSet { pairs } => pairs.iter().any(|(key, _)| is_watched(key)),
            Op::SetIf { key, when, .. } => is_watched(key) && holds(self.get(key).as_ref(), when),
            Op::Del { keys } => keys.iter().any(is_removed),
            Op::GetDel { key } => is_removed(key),
            // The first step that writes a key still finds its present value.
            Op::Exec { steps } | Op::ExecIf { steps, .. } => steps
                .iter()
                .any(|step| matches!(step, Step::Do(op) if self.may_write(op, is_watched))),
        }
    }
}

fn holds(value: Option<&Bytes>, when: &When) -> bool {
    match when {
        When::Always => true,
        When::Missing => value.is_none(),
        When::Present => value.is_some(),
        When::Equal(expected) => value == Some(expected),
    }
}

/// Runs the steps in order. Values beyond the reply limit are dropped, but their steps still take
/// effect. The other results take a few bytes each, and are always kept.
fn exec(keyspace: &mut Keyspace, steps: Vec<Step>) -> Outcome {
    let mut remaining = TRANSACTION_REPLY_MAX;
    let mut outcomes = Vec::with_capacity(steps.len());
    for step in steps {
        let (outcome, if_dropped) = match step {
            Step::Do(op) => (apply(keyspace, op), Outcome::NotKept),
            Step::Ask(query) => (keyspace.answer(&query), Outcome::ReplyTooLong),
        };
        let has_values = matches!(outcome, Outcome::Value(_) | Outcome::List(_));
        let len = if has_values { outcome.encoded_len() } else { 0 };
        let fits = len <= remaining;
        remaining -= if fits { len } else { 0 };
        outcomes.push(if fits { outcome } else { if_dropped });
    }
    Outcome::List(outcomes)
}

fn append(keyspace: &mut Keyspace, key: &[u8], value: &[u8]) -> Outcome {
    let len = keyspace.get(key).map_or(0, |old| old.len()) + value.len();
    if len > VALUE_MAX {
        return Outcome::ValueTooLong;
    }
    keyspace.append(key, value);
    Outcome::Count(i64::try_from(len).unwrap_or(i64::MAX))
}

fn add(keyspace: &mut Keyspace, key: &[u8], by: i64) -> Outcome {
    let value = match keyspace.get(key) {
        None => 0,
        Some(value) => match exact_integer(&value) {
            Some(value) => value,
            None => return Outcome::NotInteger,
        },
    };
    let Some(value) = value.checked_add(by) else {
        return Outcome::Overflow;
    };
    keyspace.insert_own(key, Bytes::from(value.to_string()));
    Outcome::Count(value)
}
