//! A state machine that ignores its commands, for nodes without clients, such as clones.

use std::io::{self, Read, Write};

use bytes::Bytes;

use crate::state_machine::{Command, FrozenSnapshot, StateMachine};

pub(super) struct NullStateMachine;

impl StateMachine for NullStateMachine {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        vec![Bytes::new(); commands.len()]
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(Self)
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        io::copy(from, &mut io::sink()).map(drop)
    }
}

impl FrozenSnapshot for NullStateMachine {
    fn write_to(&self, _to: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}
