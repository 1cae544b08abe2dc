//! Converts Raft messages to trace events, for the transport and the simulated network. Payloads
//! are never included.

use super::{EventKind, Sent, Text};
use crate::message::{AppendReply, Body, Message, NodeId};

/// Returns the trace id of a message between real nodes, built from the sender's id, its
/// incarnation and its message counter.
///
/// The id is below 2^53, so JSON readers that use floating point represent it exactly. Ids collide
/// only if node ids are equal modulo 64, incarnations modulo 1,024, and counters modulo 2^37.
#[must_use]
pub fn message_id(from: NodeId, incarnation: u64, number: u64) -> u64 {
    ((from % 64) << 47) | ((incarnation % 1024) << 37) | (number % (1 << 37))
}

/// Returns the event for sending `message` with id `m`.
pub(crate) fn sent(m: u64, message: &Message) -> EventKind {
    let Message { to, term, .. } = *message;
    let sent = Sent { m, to, term, kind: kind(&message.body), ..Sent::default() };
    EventKind::Send(match &message.body {
        Body::PreVote { last } | Body::Vote { last, .. } => Sent { last: Some(last.index), ..sent },
        Body::PreVoteReply { granted } | Body::VoteReply { granted } => {
            Sent { reject: Some(!granted), ..sent }
        }
        Body::Append { prev, entries, commit } => Sent {
            prev: Some(prev.index),
            first: entries.first().map(hardlog::Entry::index),
            last: entries.last().map(hardlog::Entry::index),
            commit: Some(*commit),
            bytes: (!entries.is_empty())
                .then(|| entries.iter().map(|entry| entry.payload.len() as u64).sum()),
            ..sent
        },
        Body::AppendReply(AppendReply::Accepted { matched }) => {
            Sent { last: Some(*matched), reject: Some(false), ..sent }
        }
        Body::AppendReply(AppendReply::Rejected { prev, conflict_term, conflict_index }) => Sent {
            prev: Some(*prev),
            reject: Some(true),
            conflict_term: *conflict_term,
            conflict_index: Some(*conflict_index),
            ..sent
        },
        Body::Heartbeat { commit, .. } => Sent { commit: Some(*commit), ..sent },
        Body::HeartbeatReply { .. } | Body::TimeoutNow => sent,
        Body::Snapshot(chunk) => Sent {
            last: Some(chunk.offer.id.index),
            offset: Some(chunk.offset),
            bytes: Some(chunk.data.len() as u64),
            ..sent
        },
        Body::SnapshotReply { id, offset } => {
            Sent { last: Some(id.index), offset: Some(*offset), ..sent }
        }
    })
}

/// Returns the event for receiving `message` with id `m`.
pub(crate) fn received(m: u64, message: &Message) -> EventKind {
    EventKind::Recv { m, from: message.from, kind: kind(&message.body) }
}

fn kind(body: &Body) -> Text {
    Text::Borrowed(match body {
        Body::PreVote { .. } => "pre-vote",
        Body::PreVoteReply { .. } => "pre-vote-reply",
        Body::Vote { .. } => "vote",
        Body::VoteReply { .. } => "vote-reply",
        Body::Append { .. } => "append",
        Body::AppendReply(_) => "append-reply",
        Body::Heartbeat { .. } => "heartbeat",
        Body::HeartbeatReply { .. } => "heartbeat-reply",
        Body::Snapshot(_) => "snapshot",
        Body::SnapshotReply { .. } => "snapshot-reply",
        Body::TimeoutNow => "timeout-now",
    })
}
