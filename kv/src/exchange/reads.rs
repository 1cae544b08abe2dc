//! The read path of an [`Exchange`].
//!
//! Consecutive reads share one *read check*, in which the [`Replica`](crate::replica::Replica)
//! confirms that the local store is recent enough for a linearizable read. Each read is evaluated
//! when it reaches the front of the pipeline.

use super::{
    Exchange,
    event::{Asked, Event},
};
use crate::{
    limits::{CLIENT_FREE, SMALL_REPLY_MAX},
    pipeline::Question,
    replica::{Kind, Refusal},
    resp::Reply,
};

impl Exchange {
    /// Requests one read check for all started reads.
    pub(super) fn ask(&mut self) {
        if self.run.is_empty() {
            return;
        }
        let asked = std::mem::take(&mut self.run);
        let mut answer =
            self.answer(Event::Readable { asked, result: Err(Refusal::Unknown) }, None);
        self.shared.replica.read(Box::new(move |permission| {
            if let Some(Event::Readable { result, .. }) = answer.event() {
                *result = permission;
            }
        }));
    }

    /// Handles the result of a read check. A successful check stays valid, because the store only
    /// moves forward.
    ///
    /// If the check failed, a non-leader still serves possibly stale data after READONLY, and for
    /// commands without keys. A node that does not participate in Raft serves no reads.
    pub(super) fn read(&mut self, asked: Vec<Asked>, result: Result<(), Refusal>) {
        let takes_part = result.is_ok() || self.shared.replica.damage().takes_part();
        for Asked { ticket, question, slot, since } in asked {
            let stale = match result {
                _ if !takes_part => false,
                Err(Refusal::NotLeader { .. }) => self.session.read_only || question.is_keyless(),
                Err(Refusal::Unknown) => question.is_keyless(),
                _ => false,
            };
            self.shared.meters.answered(Kind::Read, since.elapsed(), result.is_ok() || stale);
            match result {
                Err(refusal) if !stale => {
                    let reply = self.refuse(refusal, Kind::Read, slot);
                    self.pipeline.fill(ticket, reply);
                }
                _ => self.pipeline.permit(ticket, question),
            }
        }
    }

    /// Evaluates a permitted read that has reached the front of the pipeline.
    pub(super) fn look(&mut self, question: Question) -> Reply {
        let keyspace = self.shared.view.read();
        if keyspace.is_loading() {
            return Reply::error("TRYAGAIN this node is loading a snapshot; nothing was done");
        }
        let reply = match question {
            Question::Query(query) => keyspace.answer(&query).reply(),
            Question::Watch(keys) => {
                for key in keys {
                    let value = keyspace.get(&key);
                    self.watched.add(key, value);
                }
                Reply::OK
            }
        };
        drop(keyspace);
        let weight = reply.weight();
        let more = (self.holdings() + weight).saturating_sub(CLIENT_FREE);
        if weight > SMALL_REPLY_MAX && !self.share.resize(more) {
            return Reply::error(
                "TRYAGAIN unread replies have reached client-memory; nothing was done",
            );
        }
        reply
    }
}
