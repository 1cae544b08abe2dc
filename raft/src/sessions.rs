//! Client sessions, which apply a retried command only once (dissertation 6.3).
//!
//! A client whose leader fails cannot tell whether its command took effect, so it retries.
//! [`Sessions`] wraps a [`StateMachine`] and is one itself. It stores each client's recent serial
//! numbers with their replies, and returns the stored reply for a retry. The inner state machine
//! sees each command once. Each result is encoded as a [`SessionReply`], which holds either the
//! inner state machine's reply or a status of the session layer.
//!
//! ```text
//!   Request::Open ─────────────────────▶ the entry's index becomes the client's id
//!   Request::Command {client, serial} ─▶ new: applied, and the reply is stored
//!                                        duplicate: the stored reply is returned
//!   Request::Plain ────────────────────▶ applied every time
//! ```
//! INVARIANT: the session table depends only on the log, and not on time, batch boundaries or
//! leadership. All nodes therefore refuse the same commands and evict the same data.
//!
//! INVARIANT: a command is never applied if its session is gone or its serial is older than the
//! stored ones. The [`SessionReply`] reports this, and the client must find out by other means
//! whether an earlier attempt was applied.
//!
//! Clients use [`Session`], which encodes requests and turns refusals into errors.
//!
//! If the inner machine keeps its state on disk, a restart rebuilds the table from the snapshot and
//! the log. The replies since the snapshot are then known only if [`StateMachine::replay`] returns
//! them. Otherwise a retry gets [`SessionReply::NotKept`], although other nodes may have the reply.
//!
//! The table is included in snapshots. [`Limits`] bounds its memory: sessions × replies × bytes per
//! reply.

mod client;
mod store;
#[cfg(test)]
mod tests;
mod wire;

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::Bytes;
use hardlog::EntryId;

use self::store::Table;
pub use self::{
    client::{Session, SessionError},
    wire::{Request, SessionReply, WireError},
};
use crate::state_machine::{Command, FrozenSnapshot, StateMachine};

/// The size limits of the session table. They must be the same on all nodes of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of sessions. A new one evicts the least recently used. 4096 by default,
    /// and at least 1.
    pub sessions_max: usize,
    /// The maximum stored replies per session; the lowest serial is evicted first. It should cover
    /// all commands that a client has in flight. 64 by default, and at least 1.
    pub replies_max: usize,
    /// The largest reply to store, in bytes. For a larger one, only the serial is stored. 4 KiB by
    /// default.
    pub reply_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { sessions_max: 4096, replies_max: 64, reply_bytes_max: 4096 }
    }
}

/// Wraps a state machine and deduplicates its commands.
#[derive(Debug)]
pub struct Sessions<S> {
    machine: S,
    limits: Limits,
    /// Shared copy-on-write with snapshots that are being written.
    table: Arc<Table>,
}

/// How to answer one command of a batch.
enum Plan {
    /// Return the inner reply at this position.
    Plain(usize),
    /// Return the inner reply at position `reply`, and store it in the session.
    Applied { reply: usize, client: u64, serial: u64 },
    /// A duplicate within the batch: return the inner reply at this position.
    Again(usize),
    /// Return this answer without applying anything.
    Known(SessionReply),
}

impl<S> Sessions<S> {
    /// Wraps `machine`, with no open sessions.
    ///
    /// # Panics
    /// If `sessions_max` or `replies_max` is 0.
    #[must_use]
    pub fn new(machine: S, limits: Limits) -> Self {
        assert!(limits.sessions_max > 0 && limits.replies_max > 0, "{limits:?} keeps nothing");
        Self { machine, limits, table: Arc::default() }
    }

    /// The inner state machine.
    #[must_use]
    pub fn machine(&self) -> &S {
        &self.machine
    }

    /// The number of open sessions.
    #[must_use]
    pub fn open_sessions(&self) -> usize {
        self.table.len()
    }
}

impl<S> Sessions<S> {
    /// Registers a batch in the table. Returns the commands for the inner machine, and how to
    /// answer each command of the batch.
    fn plan(&mut self, commands: &[Command]) -> (Vec<Command>, Vec<Plan>) {
        let table = Arc::make_mut(&mut self.table);
        let mut fresh = Vec::with_capacity(commands.len());
        // Commands of this batch that have no reply yet.
        let mut in_batch = BTreeMap::new();
        let mut plans = Vec::with_capacity(commands.len());
        for command in commands {
            let plan = match Request::decode(&command.data) {
                Err(_) => Plan::Known(SessionReply::Malformed),
                Ok(Request::Plain(data)) => {
                    fresh.push(Command { data, ..command.clone() });
                    Plan::Plain(fresh.len() - 1)
                }
                Ok(Request::Open) => {
                    table.open(command.index, self.limits.sessions_max);
                    Plan::Known(SessionReply::Opened { client: command.index })
                }
                Ok(Request::Close { client }) => {
                    table.close(client);
                    Plan::Known(SessionReply::Closed)
                }
                Ok(Request::Command { client, serial, answered_below, data }) => {
                    let header = store::CommandHeader { client, serial, answered_below };
                    match table.begin(header, command.index, self.limits.replies_max) {
                        store::Begin::Fresh => {
                            fresh.push(Command { data, ..command.clone() });
                            in_batch.insert((client, serial), fresh.len() - 1);
                            Plan::Applied { reply: fresh.len() - 1, client, serial }
                        }
                        store::Begin::Known(answer) => match in_batch.get(&(client, serial)) {
                            Some(reply) => Plan::Again(*reply),
                            None => Plan::Known(answer),
                        },
                    }
                }
            };
            plans.push(plan);
        }
        (fresh, plans)
    }

    /// Stores the inner machine's replies, which `reply` returns by position, and answers the batch.
    fn answer(&mut self, plans: Vec<Plan>, reply: impl Fn(usize) -> Option<Bytes>) -> Vec<Bytes> {
        let table = Arc::make_mut(&mut self.table);
        let mut answers = Vec::with_capacity(plans.len());
        for plan in plans {
            let answer = match plan {
                Plan::Plain(number) | Plan::Again(number) => reply(number).map(SessionReply::Reply),
                Plan::Applied { reply: number, client, serial } => reply(number).map(|reply| {
                    table.finish(client, serial, &reply, self.limits.reply_bytes_max);
                    SessionReply::Reply(reply)
                }),
                Plan::Known(answer) => Some(answer),
            };
            answers.push(answer.unwrap_or(SessionReply::NotKept).encode());
        }
        answers
    }

    fn answer_applied(
        &mut self,
        fresh: &[Command],
        plans: Vec<Plan>,
        replies: &[Bytes],
    ) -> Vec<Bytes> {
        assert!(replies.len() == fresh.len(), "{} for {}", replies.len(), fresh.len());
        self.answer(plans, |number| replies.get(number).cloned())
    }

    /// Reads the table from a snapshot, and passes the rest to `read_machine`.
    fn read_snapshot(
        &mut self,
        from: &mut dyn io::Read,
        read_machine: impl FnOnce(&mut S, &mut dyn io::Read) -> io::Result<()>,
    ) -> io::Result<()> {
        let table = Table::read(from, self.limits)?;
        read_machine(&mut self.machine, from)?;
        self.table = Arc::new(table);
        Ok(())
    }
}

impl<S: StateMachine> StateMachine for Sessions<S> {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let (fresh, plans) = self.plan(commands);
        let replies = self.machine.apply(&fresh);
        self.answer_applied(&fresh, plans, &replies)
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        let (table, machine) = (Arc::clone(&self.table), self.machine.snapshot());
        Box::new(Frozen { table, machine })
    }

    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        self.read_snapshot(from, S::restore)
    }

    fn last_applied(&self) -> Option<EntryId> {
        self.machine.last_applied()
    }

    fn try_apply(&mut self, commands: &[Command]) -> io::Result<Vec<Bytes>> {
        let (fresh, plans) = self.plan(commands);
        let replies = self.machine.try_apply(&fresh)?;
        Ok(self.answer_applied(&fresh, plans, &replies))
    }

    fn restore_at(&mut self, id: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.read_snapshot(from, |machine, from| machine.restore_at(id, from))
    }

    fn flush(&mut self, applied: EntryId) -> io::Result<()> {
        self.machine.flush(applied)
    }

    fn replay(&mut self, commands: &[Command]) -> Vec<Option<Bytes>> {
        let (fresh, plans) = self.plan(commands);
        let replies = self.machine.replay(&fresh);
        let answers = self.answer(plans, |number| replies.get(number).cloned().flatten());
        answers.into_iter().map(Some).collect()
    }

    fn replay_snapshot(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        self.read_snapshot(from, S::replay_snapshot)
    }
}

struct Frozen {
    table: Arc<Table>,
    machine: Box<dyn FrozenSnapshot>,
}

impl FrozenSnapshot for Frozen {
    fn write_to(&self, to: &mut dyn io::Write) -> io::Result<()> {
        self.table.write(to)?;
        self.machine.write_to(to)
    }
}
