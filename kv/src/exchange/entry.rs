//! Converts commands to log entries, and their results to replies.
//!
//! Every entry is wrapped in a session [`Request`], because hardlog-raft's session layer sits
//! between the log and the store. This costs one byte for a write outside a session.

use bytes::Bytes;
use hardlog_raft::sessions::{Request, SessionReply};

use super::Task;
use crate::{
    command::{self, Command},
    outcome::Outcome,
    replica::{Refusal, Role, not_kept},
    resp::Reply,
    shared::Shared,
    store::DROPPED_REPLY,
    transaction::{Answers, may_add},
};

/// Returns whether `max-data` forbids a command. A retry of an applied write adds no data.
pub(super) fn exceeds_max_data(command: &Command, shared: &Shared) -> bool {
    match command {
        Command::Write { op, .. } => may_add(op) && shared.is_full(),
        Command::Session(command::Session::Write { client, serial, op, .. }) => {
            may_add(op) && shared.is_full() && !shared.view.has_applied(*client, *serial)
        }
        _ => false,
    }
}

/// The reply to a write that is rejected because the store has reached `max-data`.
pub(super) fn full() -> Reply {
    Reply::error("OOM the data has reached max-data; this attempt was not applied")
}

/// Returns the refusal and the slot if a data command in a transaction reached a node that is not
/// the leader. Replying immediately lets the client switch nodes before EXEC.
pub(super) fn redirect(command: &Command, shared: &Shared) -> Option<(Refusal, u16)> {
    let (Command::Write { slot, .. } | Command::Read { slot, .. }) = command else { return None };
    let status = shared.replica.status();
    (status.role != Role::Leader).then_some((Refusal::NotLeader { leader: status.leader }, *slot))
}

/// Creates the task for a write outside a session.
pub(super) fn write_task(op: Bytes, slot: u16) -> Task {
    Task::Write { entry: Request::Plain(op).encode(), slot, exec: None }
}

/// Creates the task for a transaction. Transactions do not use sessions.
pub(super) fn transaction_task(steps: Bytes, slot: u16, answers: Answers) -> Task {
    Task::Write { entry: Request::Plain(steps).encode(), slot, exec: Some(answers) }
}

pub(super) fn session_task(session: command::Session) -> Task {
    let (request, slot) = match session {
        command::Session::Open => (Request::Open, 0),
        command::Session::Close { client } => (Request::Close { client }, 0),
        command::Session::Write { client, serial, op, slot } => {
            // 0 acknowledges no reply. The session layer bounds the number of replies that it
            // caches, so clients need not tell it which ones they have received.
            let answered_below = 0;
            (Request::Command { client, serial, answered_below, data: op.encode() }, slot)
        }
    };
    Task::Write { entry: request.encode(), slot, exec: None }
}

pub(super) fn outcome_reply(answer: &Bytes) -> Reply {
    let outcome = match SessionReply::decode(answer) {
        Ok(SessionReply::Reply(outcome)) if outcome == DROPPED_REPLY[..] => return not_kept(),
        Ok(SessionReply::Reply(outcome)) => Outcome::decode(outcome).ok(),
        Ok(SessionReply::Opened { client }) => {
            return Reply::Integer(i64::try_from(client).unwrap_or(i64::MAX));
        }
        Ok(SessionReply::Closed) => return Reply::OK,
        Ok(SessionReply::NoSession) => {
            return Reply::error(
                "NOSESSION unknown or expired session; this attempt was not applied",
            );
        }
        Ok(SessionReply::Stale) => {
            return Reply::error(
                "STALE the serial is too old to deduplicate; this attempt was not applied",
            );
        }
        Ok(SessionReply::NotKept) => {
            return Reply::error(
                "NOTKEPT the command was already executed, but its reply was too large to cache: \
                 read the key",
            );
        }
        Ok(SessionReply::Malformed) => Some(Outcome::Unreadable),
        Err(_) => None,
    };
    let unreadable =
        "NOTKEPT the command was executed, but its reply cannot be decoded: read the key";
    outcome.map_or_else(|| Reply::error(unreadable), Outcome::reply)
}
