//! Rejects messages that a correct node would never send.
//!
//! A buggy or malicious peer can send well-formed frames with indexes near overflow, non-contiguous
//! entries or a decreasing leader term. It is simpler to close the connection here than to handle
//! each case in the core. `inbound` keeps one [`MessageValidator`] per connection.
//!
//! Only sequences that Raft rules out on a single ordered channel are rejected. A reply from an
//! older term is valid, because the term may have advanced while the reply waited for a sync. A
//! decreasing `prev` is also valid, because a leader probes backwards to find where logs match.

use hardlog::{Entry, EntryId, Index, Term};

use crate::{
    core::TERM_MAX,
    message::{AppendReply, Body, Message, SnapshotChunk},
};

/// The exclusive upper bound for terms and indexes. Correct nodes never approach it, and arithmetic
/// on smaller values cannot overflow.
pub(super) const NUMBER_MAX: u64 = TERM_MAX + 1;

/// Validates the messages of one connection, and tracks the values that must not decrease.
#[derive(Debug, Default)]
pub(super) struct MessageValidator {
    /// The term of the latest leader message, and the highest commit index appended in that term.
    leader_state: Option<(Term, Index)>,
}

/// The reason why a message was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidMessage {
    #[error("{what} {number} is out of range")]
    Number { what: &'static str, number: u64 },
    #[error("non-contiguous entries: expected index {expected} but got {found}")]
    Gap { expected: Index, found: Index },
    #[error("entry {index} has term {term}, but the previous entry has term {before}")]
    TermOfEntry { index: Index, term: Term, before: Term },
    #[error("entry {index} has term {term}, which is newer than the leader's term {leader}")]
    LaterThanLeader { index: Index, term: Term, leader: Term },
    #[error("leader term decreased from {before} to {now} on the same connection")]
    TermWentBack { before: Term, now: Term },
    #[error("commit index decreased from {before} to {now} in the same term")]
    CommitWentBack { before: Index, now: Index },
    #[error("chunk of {len} bytes at offset {offset} exceeds the snapshot length of {of}")]
    Chunk { offset: u64, len: usize, of: u64 },
}

impl MessageValidator {
    /// Validates the connection's next message.
    pub(super) fn check(&mut self, message: &Message) -> Result<(), InvalidMessage> {
        number("term", message.term)?;
        match &message.body {
            Body::PreVote { last } | Body::Vote { last, .. } => id(*last)?,
            Body::Append { prev, entries, commit } => {
                number("commit", *commit)?;
                check_entries(message.term, *prev, entries)?;
            }
            Body::AppendReply(reply) => check_reply(*reply)?,
            Body::Heartbeat { commit, round: _ } => number("commit", *commit)?,
            Body::Snapshot(chunk) => check_chunk(message.term, chunk)?,
            Body::SnapshotReply { id: of, offset } => {
                id(*of)?;
                number("offset", *offset)?;
            }
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::TimeoutNow => {}
        }
        if message.body.is_from_leader() { self.check_leader(message) } else { Ok(()) }
    }

    /// Checks that a leader's term never decreases, nor its commit index within a term. This holds
    /// because a leader sends messages in the order in which it creates them.
    fn check_leader(&mut self, message: &Message) -> Result<(), InvalidMessage> {
        let now = message.term;
        let (before, commit) = self.leader_state.unwrap_or((now, 0));
        if now < before {
            return Err(InvalidMessage::TermWentBack { before, now });
        }
        let commit = if now == before { commit } else { 0 };
        let announced = match &message.body {
            Body::Append { commit, .. } => *commit,
            // Heartbeats are exempt, because their commit index depends on the receiver's progress.
            _ => commit,
        };
        if announced < commit {
            return Err(InvalidMessage::CommitWentBack { before: commit, now: announced });
        }
        self.leader_state = Some((now, announced));
        Ok(())
    }
}

fn number(what: &'static str, number: u64) -> Result<(), InvalidMessage> {
    if number < NUMBER_MAX { Ok(()) } else { Err(InvalidMessage::Number { what, number }) }
}

fn id(id: EntryId) -> Result<(), InvalidMessage> {
    number("index", id.index)?;
    number("term", id.term)
}

fn check_entries(leader: Term, prev: EntryId, entries: &[Entry]) -> Result<(), InvalidMessage> {
    id(prev)?;
    let mut before = prev;
    for entry in entries {
        let EntryId { index, term, .. } = entry.id;
        let expected = before.index + 1;
        if index != expected {
            return Err(InvalidMessage::Gap { expected, found: index });
        }
        if term < before.term {
            return Err(InvalidMessage::TermOfEntry { index, term, before: before.term });
        }
        before = entry.id;
        number("index", index)?;
    }
    if before.term > leader {
        let EntryId { index, term, .. } = before;
        return Err(InvalidMessage::LaterThanLeader { index, term, leader });
    }
    Ok(())
}

fn check_reply(reply: AppendReply) -> Result<(), InvalidMessage> {
    match reply {
        AppendReply::Accepted { matched } => number("index", matched),
        AppendReply::Rejected { prev, conflict_term, conflict_index } => {
            number("index", prev)?;
            number("term", conflict_term.unwrap_or(0))?;
            number("index", conflict_index)
        }
    }
}

fn check_chunk(leader: Term, chunk: &SnapshotChunk) -> Result<(), InvalidMessage> {
    let SnapshotChunk { offer, offset, data } = chunk;
    id(offer.id)?;
    number("length", offer.len)?;
    if offer.id.term > leader {
        let EntryId { index, term, .. } = offer.id;
        return Err(InvalidMessage::LaterThanLeader { index, term, leader });
    }
    let end = offset.checked_add(data.len() as u64);
    if end.is_none_or(|end| end > offer.len) {
        let (offset, len, of) = (*offset, data.len(), offer.len);
        return Err(InvalidMessage::Chunk { offset, len, of });
    }
    Ok(())
}
