//! Starts the sending threads of a peer, and retries while the process cannot start threads.
//!
//! Messages wait in their outbox meanwhile, as they do while a peer is unreachable.

use std::{io, sync::Arc};

use super::{
    Bincode, Channel, Endpoint, Transport,
    outbound::{self, Link},
    outbox::Outbox,
    route::Route,
};
use crate::{message::NodeId, metrics};

impl Transport {
    /// Creates the route and the outboxes of a new peer. [`Self::start_senders`] starts its threads.
    pub(super) fn link(&mut self, peer: NodeId, endpoints: Vec<Endpoint>) {
        metrics::register(Some(peer));
        let outbox = |channel: Channel| {
            let bounds = channel.bounds(self.settings.outbox_bytes_max);
            (channel, Arc::new(Outbox::new(bounds, self.loss_reporter(peer))))
        };
        let outboxes = Channel::ALL.map(outbox);
        let all = outboxes.iter().map(|(_, outbox)| Arc::clone(outbox)).collect();
        let route = Arc::new(Route::new(endpoints, all));
        self.routes.lock().insert(peer, Arc::clone(&route));
        for (channel, outbox) in outboxes {
            self.outboxes.insert((peer, channel), Arc::clone(&outbox));
            self.unstarted.push(Link {
                dialler: self.dialler(peer, Arc::clone(&route), channel.into()),
                channel,
                outbox,
                codec: Bincode::new(u64::from(self.settings.message_bytes_max)),
                announcements: Arc::clone(&self.announcements),
            });
        }
    }

    /// Starts the missing sending threads. After an error, the rest is left for the next call.
    pub(super) fn start_senders(&mut self) -> io::Result<()> {
        while let Some(link) = self.unstarted.last() {
            self.threads.push(outbound::spawn(link.clone())?);
            self.unstarted.pop();
        }
        Ok(())
    }

    /// Like [`Self::start_senders`], but only logs a failure. Call it regularly.
    pub(crate) fn retry_senders(&mut self) {
        let result = self.start_senders();
        let was_failing = std::mem::replace(&mut self.lacks_threads, result.is_err());
        if let Err(error) = result
            && !was_failing
        {
            tracing::warn!(
                %error,
                "cannot start a thread to send to a new peer; will retry. Check the limit on threads"
            );
        }
    }
}
