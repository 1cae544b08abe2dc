//! The state machine of random runs: a few registers and a digest of all applied commands.
//!
//! The command at an index, and the state after it, must be the same on every node at all times
//! (rule 4). Each node checks this against a shared `AppliedHistory`.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use hardlog::Index;

use super::{
    lock,
    mirror::mix,
    watch::{Violation, violation},
};
use crate::{
    message::NodeId,
    state_machine::{Command, FrozenSnapshot, StateMachine},
};

/// The size of a command without padding: a key and a value.
const COMMAND_BYTES: usize = 9;
/// The register of the commands that no client waits for or reads.
const FILLER_KEY: u8 = u8::MAX;
/// The value of the writes that no client makes: fillers, and the probes at the end of a run.
pub(super) const LAST_VALUE: u64 = u64::MAX;

/// Encodes a command that sets a register, followed by `padding` bytes.
pub(super) fn encode(key: u8, value: u64, padding: usize) -> Bytes {
    let mut bytes = vec![key];
    bytes.extend_from_slice(&value.to_le_bytes());
    bytes.resize(COMMAND_BYTES + padding, b'.');
    Bytes::from(bytes)
}

/// Encodes a command of exactly `len` bytes, which changes no client's register.
pub(super) fn filler(len: usize) -> Bytes {
    encode(FILLER_KEY, LAST_VALUE, len.saturating_sub(COMMAND_BYTES)).slice(..len)
}

/// The reply to a command, which is its index.
pub(super) fn reply(command: &Command) -> Bytes {
    Bytes::copy_from_slice(&command.index.to_le_bytes())
}

fn decode(data: &[u8]) -> Option<(u8, u64)> {
    let (key, rest) = data.split_first()?;
    let (value, _padding) = rest.split_first_chunk()?;
    Some((*key, u64::from_le_bytes(*value)))
}

pub(super) type RegistersByNode = Arc<Mutex<BTreeMap<NodeId, Arc<Mutex<Registers>>>>>;

/// The state of one node's registers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Registers {
    /// The index of the last applied command.
    pub(super) last: Index,
    pub(super) digest: u64,
    pub(super) values: BTreeMap<u8, u64>,
}

/// The value and the resulting digest at each index that any node has applied.
#[derive(Debug, Default)]
pub(super) struct AppliedHistory {
    pub(super) applied: BTreeMap<Index, (u64, u64)>,
    /// The index at which each value was written. Clients use each value only once.
    places: BTreeMap<u64, Index>,
    pub(super) violation: Option<Violation>,
}

impl AppliedHistory {
    /// Checks rule 13: a command is applied at only one index, however often it is sent.
    fn once(&mut self, index: Index, value: u64) {
        let place = *self.places.entry(value).or_insert(index);
        if place != index && value != LAST_VALUE {
            let what = format!("the command of value {value} is applied at {place} and {index}");
            self.violation = self.violation.take().or(violation::<()>(13, what).err());
        }
    }

    fn compare(&mut self, index: Index, value: Option<u64>, digest: u64) {
        let known = match value {
            Some(value) => Some(*self.applied.entry(index).or_insert((value, digest))),
            None => self.applied.get(&index).copied(),
        };
        let same = known.is_some_and(|(of, sum)| sum == digest && value.is_none_or(|v| v == of));
        if !same && index > 0 {
            let what =
                format!("index {index}: {value:?} has digest {digest:x}, expected {known:x?}");
            self.violation = self.violation.take().or(violation::<()>(4, what).err());
        }
    }
}

/// One node's state machine.
pub(super) struct RegisterMachine {
    pub(super) registers: Arc<Mutex<Registers>>,
    pub(super) applied_history: Arc<Mutex<AppliedHistory>>,
}

impl StateMachine for RegisterMachine {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let mut registers = lock(&self.registers);
        let mut applied_history = lock(&self.applied_history);
        let mut replies = Vec::with_capacity(commands.len());
        for command in commands {
            let (key, value) = decode(&command.data).unwrap_or((FILLER_KEY, LAST_VALUE));
            if command.index <= registers.last {
                let what = format!("{} is applied after {}", command.index, registers.last);
                applied_history.violation = violation::<()>(4, what).err();
            }
            registers.last = command.index;
            registers.digest = mix(mix(mix(registers.digest, command.index), command.term), value);
            registers.values.insert(key, value);
            applied_history.compare(command.index, Some(value), registers.digest);
            applied_history.once(command.index, value);
            replies.push(reply(command));
        }
        replies
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(lock(&self.registers).clone())
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let mut registers =
            Registers { last: number(from)?, digest: number(from)?, values: BTreeMap::new() };
        for _ in 0..number(from)? {
            let key = number(from)?.to_le_bytes()[0];
            registers.values.insert(key, number(from)?);
        }
        lock(&self.applied_history).compare(registers.last, None, registers.digest);
        *lock(&self.registers) = registers;
        Ok(())
    }
}

fn number(from: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

impl FrozenSnapshot for Registers {
    fn write_to(&self, to: &mut dyn Write) -> io::Result<()> {
        let mut words = vec![self.last, self.digest, self.values.len() as u64];
        words.extend(self.values.iter().flat_map(|(key, value)| [u64::from(*key), *value]));
        words.iter().try_for_each(|word| to.write_all(&word.to_le_bytes()))
    }
}
