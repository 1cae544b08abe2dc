//! The read path of an [`Exchange`].
//!
//! Consecutive reads share one *read check*, in which the [`Replica`](crate::replica::Replica)
//! confirms that the local store is recent enough for a linearizable read. Each read is evaluated
//! when it reaches the front of the pipeline, so a thousand pipelined GETs of a large value hold
//! one copy of it.

use super::{
    Exchange,
    event::{Event, PendingRead},
};
use crate::{
    limits::{CLIENT_FREE, SMALL_REPLY_MAX},
    pipeline::ReadRequest,
    replica::{Kind, Refusal},
    resp::Reply,
};

impl Exchange {
    /// Requests one read check for all started reads.
    pub(super) fn submit_reads(&mut self) {
        if self.started_reads.is_empty() {
            return;
        }
        let reads = std::mem::take(&mut self.started_reads);
        let mut answer =
            self.answer(Event::Readable { reads, result: Err(Refusal::Unknown) }, None);
        self.shared.replica.read(Box::new(move |permission| {
            if let Some(Event::Readable { result, .. }) = answer.event() {
                *result = permission;
            }
        }));
    }

    /// Handles the result of a read check. A successful check stays valid, because the store only
    /// moves forward.
    ///
    /// If the check failed, a non-leader still answers queries from possibly stale data after
    /// READONLY. A node that does not participate in Raft serves no reads, and neither does one
    /// that is still replaying its log.
    pub(super) fn read(&mut self, reads: Vec<PendingRead>, result: Result<(), Refusal>) {
        let participates = result.is_ok() || self.shared.replica.damage().participates();
        let is_replaying = result.is_err() && participates && self.is_replaying();
        for PendingRead { ticket, request, slot, since } in reads {
            let serves_stale = participates
                && self.session.read_only
                && matches!(result, Err(Refusal::NotLeader { .. }))
                && matches!(request, ReadRequest::Query(_));
            self.shared.meters.answered(
                Kind::Read,
                since.elapsed(),
                result.is_ok() || (serves_stale && !is_replaying),
            );
            match result {
                Err(refusal) if !serves_stale => {
                    if let ReadRequest::Watch { keys, .. } = &request {
                        self.watched.on_refused_watch(keys);
                    }
                    let reply = self.refuse(refusal, Kind::Read, slot, None);
                    self.pipeline.fill(ticket, reply);
                }
                Err(_) if is_replaying => {
                    let why = "TRYAGAIN this node is replaying its log; nothing was done";
                    self.pipeline.fill(ticket, Reply::error(why));
                }
                _ => self.pipeline.permit(ticket, request),
            }
        }
    }

    /// Whether a node that participates in Raft has yet to apply the log with which it started.
    fn is_replaying(&self) -> bool {
        let status = self.shared.replica.status();
        status.applied < *self.shared.replay_end.get_or_init(|| status.commit)
    }

    /// Evaluates a permitted read that has reached the front of the pipeline.
    pub(super) fn evaluate(&mut self, request: ReadRequest) -> Reply {
        let keyspace = self.shared.view.read();
        if keyspace.is_loading() {
            if let ReadRequest::Watch { keys, .. } = &request {
                self.watched.on_refused_watch(keys);
            }
            return Reply::error("TRYAGAIN this node is loading a snapshot; nothing was done");
        }
        let reply = match request {
            ReadRequest::Query(query) => keyspace.answer(&query).reply(),
            ReadRequest::Watch { keys, term } => {
                keys.iter().for_each(|key| self.watched.add(key, term, &keyspace));
                Reply::OK
            }
        };
        drop(keyspace);
        let reply_bytes = reply.weight();
        let reservation_needed = (self.memory_used() + reply_bytes).saturating_sub(CLIENT_FREE);
        if reply_bytes > SMALL_REPLY_MAX && !self.reservation.resize(reservation_needed) {
            return Reply::error(
                "TRYAGAIN unread replies have reached client-memory; nothing was done",
            );
        }
        reply
    }
}
