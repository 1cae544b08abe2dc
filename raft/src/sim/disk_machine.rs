//! A state machine that keeps its registers on disk, and loses its unsynced state at every stop.
//!
//! The registers check that no command is repeated or skipped (rule 4).

use std::{
    io::{self, Read},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use hardlog::EntryId;

use super::{
    lock,
    register_machine::{RegisterMachine, Registers, reply},
};
use crate::state_machine::{Command, FrozenSnapshot, StateMachine};

/// The synced state of one node's machine, and the last entry that it includes.
pub(super) type MachineFile = Arc<Mutex<(Registers, Option<EntryId>)>>;

pub(super) struct DiskMachine {
    inner: RegisterMachine,
    last_applied: Option<EntryId>,
    file: MachineFile,
    /// The machine syncs by itself after this many changes.
    sync_every: u64,
    unsynced: u64,
}

impl DiskMachine {
    pub(super) fn open(inner: RegisterMachine, file: MachineFile, sync_every: u64) -> Self {
        let (registers, last_applied) = lock(&file).clone();
        *lock(&inner.registers) = registers;
        Self { inner, last_applied, file, sync_every, unsynced: 0 }
    }

    fn changed(&mut self, id: EntryId) {
        self.last_applied = Some(id);
        self.unsynced += 1;
        if self.unsynced >= self.sync_every {
            self.sync();
        }
    }

    fn sync(&mut self) {
        *lock(&self.file) = (lock(&self.inner.registers).clone(), self.last_applied);
        self.unsynced = 0;
    }
}

impl StateMachine for DiskMachine {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let replies = self.inner.apply(commands);
        if let Some(last) = commands.last() {
            self.changed(EntryId::new(last.index, last.term));
        }
        replies
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        self.inner.snapshot()
    }

    fn restore(&mut self, _from: &mut dyn Read) -> io::Result<()> {
        Err(io::Error::other("the node did not name the snapshot's last entry"))
    }

    fn last_applied(&self) -> Option<EntryId> {
        self.last_applied
    }

    fn restore_at(&mut self, id: EntryId, from: &mut dyn Read) -> io::Result<()> {
        self.inner.restore(from)?;
        self.changed(id);
        Ok(())
    }

    fn flush(&mut self, applied: EntryId) -> io::Result<()> {
        self.last_applied = Some(applied);
        self.sync();
        Ok(())
    }

    fn replay(&mut self, commands: &[Command]) -> Vec<Option<Bytes>> {
        commands.iter().map(|command| Some(reply(command))).collect()
    }
}
