//! Write commands and their encoding as log entries.
//!
//! The server converts each write request to an [`Op`], which every node applies to its store.
//! Entries are persistent, so the encoding is written by hand and cannot change with a
//! serialization library. Integers are little-endian:
//!
//! ```text
//! op       kind u8, then by kind      1 SET    string key, string value
//!                                     2 DEL    count u32, count × string
//!                                     3 INCR   string
//!                                     4 MSET   count u32, count × (string key, string value)
//!                                     5 SET if string key, string value, answer u8, when
//!                                     6 APPEND string key, string value
//!                                     7 ADD    string key, i64
//!                                     8 GETDEL string
//!                                     9 EXEC   steps
//!                                    10 EXEC if count u32, count × (string key, when), steps
//! steps    count u32, count × (op, but no EXEC; or query)
//! when     u8: 0 always · 1 missing · 2 present · 3 equal, string
//! answer   0 OK or null · 1 the old value · 2 one or zero
//! string   length u32, bytes
//! ```
//!
//! INVARIANT: `decode` accepts exactly the output of `encode`. It rejects trailing bytes, unknown
//! kinds, and lengths that exceed [`crate::limits`] or the input. It never panics or allocates for
//! an unchecked length.

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    limits::{ELEMENTS_MAX, STEPS_MAX},
    query::{self, Query},
    wire::{
        self, DecodeError, put_len, put_string, take_i64, take_key, take_list, take_u8, take_value,
    },
};

/// A write command. Keys and values must be within [`crate::limits`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets a key.
    Set {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Removes keys and returns how many existed.
    Del {
        /// The keys. Duplicates are counted once.
        keys: Vec<Bytes>,
    },
    /// Adds one to a decimal 64-bit integer; a missing key counts as 0.
    Incr {
        /// The key.
        key: Bytes,
    },
    /// Sets several keys atomically.
    MSet {
        /// Keys and values. If a key is repeated, its last value wins.
        pairs: Vec<(Bytes, Bytes)>,
    },
    /// Sets a key if a condition holds.
    SetIf {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
        /// The condition.
        when: When,
        /// The form of the reply.
        answer: Answer,
    },
    /// Appends to a value and returns the new length. A missing key is treated as empty.
    Append {
        /// The key.
        key: Bytes,
        /// The bytes to append.
        value: Bytes,
    },
    /// Adds to a decimal 64-bit integer; a missing key counts as 0.
    Add {
        /// The key.
        key: Bytes,
        /// The increment.
        by: i64,
    },
    /// Removes a key and returns its value.
    GetDel {
        /// The key.
        key: Bytes,
    },
    /// A transaction: writes and reads that run without interleaving with other commands.
    Exec {
        /// The steps, in execution order.
        steps: Vec<Step>,
    },
    /// A transaction that runs only if all conditions hold.
    ExecIf {
        /// The keys, and the state that each must have.
        conditions: Vec<(Bytes, When)>,
        /// The steps, in execution order.
        steps: Vec<Step>,
    },
}

/// A condition on a key's current value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum When {
    /// Always holds.
    Always,
    /// The key does not exist.
    Missing,
    /// The key exists.
    Present,
    /// The key has this value.
    Equal(Bytes),
}

/// The form of the reply to a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// OK, or null if the condition did not hold.
    Done,
    /// The previous value, or null if there was none, whether or not the condition held.
    Old,
    /// 1 if the condition held, else 0.
    Flag,
}

/// One command of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A write.
    Do(Op),
    /// A read.
    Ask(Query),
}

const SET: u8 = 1;
const DEL: u8 = 2;
const INCR: u8 = 3;
const MSET: u8 = 4;
const SET_IF: u8 = 5;
const APPEND: u8 = 6;
const ADD: u8 = 7;
const GET_DEL: u8 = 8;
const EXEC: u8 = 9;
const EXEC_IF: u8 = 10;

/// The size in bytes of a transaction's header, excluding its conditions.
pub const EXEC_HEADER_LEN: usize = 9;

impl Op {
    /// Encodes the op as the payload of a log entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        self.put(&mut out);
        out.freeze()
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Set { key, value } => put_pair(out, SET, key, value),
            Self::Del { keys } => {
                out.put_u8(DEL);
                put_len(out, keys.len());
                keys.iter().for_each(|key| put_string(out, key));
            }
            Self::Incr { key } => {
                out.put_u8(INCR);
                put_string(out, key);
            }
            Self::MSet { pairs } => {
                out.put_u8(MSET);
                put_len(out, pairs.len());
                for (key, value) in pairs {
                    put_string(out, key);
                    put_string(out, value);
                }
            }
            Self::SetIf { key, value, when, answer } => {
                put_pair(out, SET_IF, key, value);
                answer.put(out);
                when.put(out);
            }
            Self::Append { key, value } => put_pair(out, APPEND, key, value),
            Self::Add { key, by } => {
                out.put_u8(ADD);
                put_string(out, key);
                out.put_i64_le(*by);
            }
            Self::GetDel { key } => {
                out.put_u8(GET_DEL);
                put_string(out, key);
            }
            Self::Exec { steps } => {
                put_exec(out, &[], steps.len());
                steps.iter().for_each(|step| step.put(out));
            }
            Self::ExecIf { conditions, steps } => {
                put_exec(out, conditions, steps.len());
                steps.iter().for_each(|step| step.put(out));
            }
        }
    }

    /// Decodes an op. Its keys and values are slices of `from`.
    ///
    /// # Errors
    /// Fails if the input is not a valid output of [`Op::encode`].
    pub fn decode(mut from: Bytes) -> Result<Self, DecodeError> {
        let kind = take_u8(&mut from)?;
        let op = match kind {
            EXEC => Self::Exec { steps: take_list(&mut from, STEPS_MAX, Step::take)? },
            EXEC_IF => {
                let condition = |from: &mut Bytes| Ok((take_key(from)?, When::take(from)?));
                let conditions = take_list(&mut from, ELEMENTS_MAX, condition)?;
                if conditions.is_empty() {
                    return Err(DecodeError("no condition"));
                }
                let steps = take_list(&mut from, STEPS_MAX, Step::take)?;
                Self::ExecIf { conditions, steps }
            }
            _ => Self::take(kind, &mut from)?,
        };
        wire::ended(&from, op)
    }

    /// Decodes any op except a transaction. The caller has already read `kind`.
    fn take(kind: u8, from: &mut Bytes) -> Result<Self, DecodeError> {
        let op = match kind {
            SET => Self::Set { key: take_key(from)?, value: take_value(from)? },
            DEL => Self::Del { keys: take_list(from, ELEMENTS_MAX, take_key)? },
            INCR => Self::Incr { key: take_key(from)? },
            MSET => Self::MSet {
                pairs: take_list(from, ELEMENTS_MAX, |from| {
                    Ok((take_key(from)?, take_value(from)?))
                })?,
            },
            SET_IF => {
                let (key, value) = (take_key(from)?, take_value(from)?);
                let (answer, when) = (Answer::take(from)?, When::take(from)?);
                Self::SetIf { key, value, when, answer }
            }
            APPEND => Self::Append { key: take_key(from)?, value: take_value(from)? },
            ADD => Self::Add { key: take_key(from)?, by: take_i64(from)? },
            GET_DEL => Self::GetDel { key: take_key(from)? },
            _ => return Err(DecodeError("unknown kind")),
        };
        Ok(op)
    }

    /// Returns the length of the output of [`Op::encode`].
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let string = |bytes: &Bytes| 4 + bytes.len();
        1 + match self {
            Self::Set { key, value } | Self::Append { key, value } => string(key) + string(value),
            Self::Del { keys } => 4 + keys.iter().map(string).sum::<usize>(),
            Self::Incr { key } | Self::GetDel { key } => string(key),
            Self::MSet { pairs } => {
                4 + pairs.iter().map(|(key, value)| string(key) + string(value)).sum::<usize>()
            }
            Self::SetIf { key, value, when, .. } => {
                let expected = if let When::Equal(value) = when { string(value) } else { 0 };
                string(key) + string(value) + 2 + expected
            }
            Self::Add { key, .. } => string(key) + 8,
            // Encoding just to measure is acceptable because only tests get here: the server builds
            // transactions step by step.
            Self::Exec { steps } => {
                let mut out = BytesMut::new();
                steps.iter().for_each(|step| step.put(&mut out));
                4 + out.len()
            }
            Self::ExecIf { .. } => {
                let mut out = BytesMut::new();
                self.put(&mut out);
                out.len() - 1
            }
        }
    }
}

impl Step {
    /// Appends the step to an entry.
    ///
    /// # Panics
    /// Panics if the step is a SCAN.
    pub fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Do(op) => op.put(out),
            Self::Ask(query) => query.put(out),
        }
    }

    fn take(from: &mut Bytes) -> Result<Self, DecodeError> {
        let kind = take_u8(from)?;
        if kind >= query::GET {
            Query::take(kind, from).map(Self::Ask)
        } else {
            Op::take(kind, from).map(Self::Do)
        }
    }
}

impl When {
    fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Always => out.put_u8(0),
            Self::Missing => out.put_u8(1),
            Self::Present => out.put_u8(2),
            Self::Equal(value) => {
                out.put_u8(3);
                put_string(out, value);
            }
        }
    }

    fn take(from: &mut Bytes) -> Result<Self, DecodeError> {
        match take_u8(from)? {
            0 => Ok(Self::Always),
            1 => Ok(Self::Missing),
            2 => Ok(Self::Present),
            3 => Ok(Self::Equal(take_value(from)?)),
            _ => Err(DecodeError("unknown condition")),
        }
    }
}

impl Answer {
    fn put(self, out: &mut BytesMut) {
        out.put_u8(match self {
            Self::Done => 0,
            Self::Old => 1,
            Self::Flag => 2,
        });
    }

    fn take(from: &mut Bytes) -> Result<Self, DecodeError> {
        match take_u8(from)? {
            0 => Ok(Self::Done),
            1 => Ok(Self::Old),
            2 => Ok(Self::Flag),
            _ => Err(DecodeError("unknown reply mode")),
        }
    }
}

/// Appends the header of a transaction. The caller must then append `count` steps.
///
/// # Panics
/// Panics if the number of conditions or steps exceeds `u32::MAX`.
pub fn put_exec(out: &mut BytesMut, conditions: &[(Bytes, When)], count: usize) {
    if conditions.is_empty() {
        out.put_u8(EXEC);
    } else {
        out.put_u8(EXEC_IF);
        put_len(out, conditions.len());
        for (key, when) in conditions {
            put_string(out, key);
            when.put(out);
        }
    }
    put_len(out, count);
}

fn put_pair(out: &mut BytesMut, kind: u8, key: &Bytes, value: &Bytes) {
    out.put_u8(kind);
    put_string(out, key);
    put_string(out, value);
}

#[cfg(test)]
mod tests;
