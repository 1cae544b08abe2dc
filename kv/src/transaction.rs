//! Queues a client's commands between MULTI and EXEC.
//!
//! Each command is encoded on arrival into the log entry that EXEC will propose, so the queue is no
//! larger than that entry and keeps no receive buffer alive. Using one entry makes the transaction
//! atomic and isolated from other clients. Its reads are part of the entry too, and are evaluated
//! when it is applied.
//!
//! As in Redis, a command that is rejected while queuing aborts the transaction, except for a
//! nested MULTI or a WATCH. A command that fails during execution, such as INCR on a non-integer,
//! does not affect the others.
//!
//! Commands such as PING and ECHO are evaluated on arrival, and their replies are merged into the
//! reply to EXEC.
//!
//! [`crate::watch`] decides whether a watched key aborts the transaction.

use bytes::{Bytes, BytesMut};

use crate::{
    command::Command,
    limits::{COMMAND_MAX, STEPS_MAX},
    op::{self, EXEC_HEADER_LEN, Op, Step},
    resp::Reply,
    slot,
    watch::Watched,
};

/// Returns whether a write can increase the size of the store.
pub(crate) fn may_add(op: &Op) -> bool {
    !matches!(op, Op::Del { .. } | Op::GetDel { .. })
}

/// A transaction whose commands are being queued.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    /// The encoded steps. A *step* is a read or write that becomes part of the log entry.
    steps: BytesMut,
    /// The number of steps.
    count: usize,
    /// Hash slot of the first step that has one.
    slot: Option<u16>,
    answers: Answers,
    aborted: bool,
    /// Whether a queued write can increase the size of the store.
    may_add: bool,
}

/// Precomputed replies to the commands that are not part of the entry.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// Each reply, with the number of steps that precede it.
    replies: Vec<(usize, Reply)>,
    /// The approximate memory of `replies` in bytes.
    weight: usize,
    /// Whether the transaction has watched keys.
    pub(crate) is_watched: bool,
}

impl Transaction {
    /// Queues a command and returns QUEUED or an error.
    pub(crate) fn queue(&mut self, command: Command) -> Reply {
        self.may_add |= matches!(&command, Command::Write { op, .. } if may_add(op));
        let (step, slot) = match command {
            Command::Write { op, slot } => (Step::Do(op), slot),
            Command::Read { query, slot } if query.is_transactional() => (Step::Ask(query), slot),
            Command::Multi => return Reply::error("ERR MULTI calls can not be nested"),
            Command::Watch { .. } => return Reply::error("ERR WATCH inside MULTI is not allowed"),
            _ => return self.abort("ERR this command is not allowed in a transaction"),
        };
        step.put(&mut self.steps);
        self.count += 1;
        self.slot.get_or_insert(slot);
        self.queued()
    }

    /// Queues the precomputed reply of a command that does not need the log.
    pub(crate) fn answered(&mut self, answer: Reply) -> Reply {
        self.answers.weight += answer.weight();
        self.answers.replies.push((self.count, answer));
        self.queued()
    }

    /// Returns QUEUED, or aborts the transaction if the latest command made it exceed a limit.
    fn queued(&mut self) -> Reply {
        if self.count + self.answers.replies.len() > STEPS_MAX {
            return self.abort("ERR more than 65536 commands in a transaction");
        }
        if EXEC_HEADER_LEN + self.held() > COMMAND_MAX {
            return self.abort("ERR transaction longer than 16 MiB");
        }
        Reply::Simple(Bytes::from_static(b"QUEUED"))
    }

    /// Marks the transaction as aborted, because one of its commands was rejected.
    pub(crate) fn refused(&mut self) {
        self.aborted = true;
        (self.steps, self.answers) = (BytesMut::new(), Answers::default());
    }

    /// Returns the bytes of memory in use.
    pub(crate) fn held(&self) -> usize {
        self.steps.len() + self.answers.weight
    }

    /// Returns whether the transaction can increase the size of the store.
    pub(crate) fn may_add(&self) -> bool {
        self.may_add
    }

    /// Returns the entry to propose, the slot of its first key and the precomputed replies. Returns
    /// the final reply as `Err` if there is nothing to propose.
    pub(crate) fn finish(self, watched: &Watched) -> Result<(Bytes, u16, Answers), Reply> {
        if self.aborted {
            return Err(Reply::error(
                "EXECABORT Transaction discarded because of previous errors.",
            ));
        }
        // Even without a step, the reply tells the client whether a watched key was written.
        let is_watched = watched.first().is_some();
        if !is_watched && watched.is_incomplete() {
            return Err(Reply::error(
                "EXECABORT repeat the transaction from its WATCH: the last WATCH on this \
                 connection was refused",
            ));
        }
        if self.count == 0 && !is_watched {
            return Err(self.answers.merge(Vec::new()));
        }
        let slot = self.slot.or_else(|| watched.first().map(|key| slot::slot(key)));
        let mut entry = BytesMut::with_capacity(EXEC_HEADER_LEN + self.steps.len());
        op::put_exec(&mut entry, &[], self.count);
        entry.extend_from_slice(&self.steps);
        Ok((entry.freeze(), slot.unwrap_or(0), Answers { is_watched, ..self.answers }))
    }

    fn abort(&mut self, why: &str) -> Reply {
        self.refused();
        Reply::error(why)
    }
}

impl Answers {
    /// Returns the bytes of memory in use.
    pub(crate) fn held(&self) -> usize {
        self.weight
    }

    /// Merges these replies with those of the steps, in command order, to form the EXEC reply.
    pub(crate) fn merge(self, steps: Vec<Reply>) -> Reply {
        let mut all = Vec::with_capacity(self.replies.len() + steps.len());
        let mut replies = self.replies.into_iter().peekable();
        for (before, step) in steps.into_iter().enumerate() {
            while let Some((_, answer)) = replies.next_if(|(place, _)| *place == before) {
                all.push(answer);
            }
            all.push(step);
        }
        all.extend(replies.map(|(_, answer)| answer));
        Reply::Array(all)
    }
}
