//! Tells callers when their writes are durable, and repeats a sync that fails for a shortage.
//!
//! INVARIANT: successes are reported in the order of the writes, even if a later sync succeeds
//! while an earlier caller still pauses.

use std::{collections::VecDeque, fmt, sync::Arc};

use futures_channel::oneshot;
use hardlog::Ticket;
use hardlog_adapter_core::shortage::Wait;

use super::{Backend, lock};
use crate::{error::Error, pool::Pool, runner::Mode};

type Done = Box<dyn FnOnce(Result<(), Error>) + Send>;

/// The callers that wait for a sync, in the order of their tickets.
#[derive(Default)]
pub(super) struct Waiters(VecDeque<(Ticket, Done)>);

impl Backend {
    /// Waits until the write is durable. Concurrent waiters share one sync.
    pub(crate) async fn wait_durable(self: &Arc<Self>, ticket: Ticket) -> Result<(), Error> {
        let _unfinished = self.unfinished_writes.begin();
        let (sender, durable) = oneshot::channel();
        let backend = Arc::clone(self);
        // The send fails only if the caller was cancelled.
        let done = move |result| drop(sender.send(result));
        // If the log cannot start its sync thread, this syncs on the calling thread.
        self.runner.run_once(Pool::Write, move || backend.when_durable(ticket, done)).await?;
        self.sync_inline().await?;
        durable.await.map_err(|_| Error::Closed)?
    }

    /// Calls `done` once the write is durable or its sync will not be repeated. The caller is a job
    /// of [`Pool::Write`].
    pub(super) fn when_durable(
        self: &Arc<Self>,
        ticket: Ticket,
        done: impl FnOnce(Result<(), Error>) + Send + 'static,
    ) {
        let mut waiters = lock(&self.waiters);
        let position = waiters.0.partition_point(|(other, _)| *other <= ticket);
        waiters.0.insert(position, (ticket, Box::new(done)));
        drop(waiters);
        let backend = Arc::clone(self);
        let sync = move |turn| {
            // DURABILITY: the write that `done` reports.
            let result = backend.syncer.wait(ticket);
            // A callback causes the next write, whose worker would otherwise wake the log's thread.
            drop(turn);
            backend.finish_sync(ticket, backend.runner.shortages.write_wait(), result);
        };
        if !self.runner.sync_next(sync) {
            self.request_sync(ticket, self.runner.shortages.write_wait());
        }
    }

    pub(super) async fn sync_inline(&self) -> Result<(), Error> {
        if self.runner.mode != Mode::Inline {
            return Ok(());
        }
        let syncer = self.syncer.clone();
        // DURABILITY: without background threads, nothing else would sync and run the callbacks.
        self.runner.run(Pool::Write, move || Ok(syncer.sync()?)).await
    }

    fn request_sync(self: &Arc<Self>, ticket: Ticket, wait: Wait) {
        let backend = Arc::clone(self);
        self.syncer.notify(ticket, move |result| backend.finish_sync(ticket, wait, result));
    }

    fn finish_sync(self: &Arc<Self>, ticket: Ticket, wait: Wait, result: hardlog::Result<()>) {
        if let Err(error) = result {
            return self.retry_sync(ticket, wait, error.into());
        }
        wait.succeed();
        let _in_order = lock(&self.reporting);
        while let Some(done) = self.take_waiter(|other| other <= ticket) {
            done(Ok(()));
        }
    }

    fn retry_sync(self: &Arc<Self>, ticket: Ticket, wait: Wait, error: Error) {
        let backend = Arc::clone(self);
        if self.runner.retry_later(wait, &error, move |wait| backend.request_sync(ticket, wait)) {
            return;
        }
        if let Some(done) = self.take_waiter(|other| other == ticket) {
            done(Err(error));
        }
    }

    fn take_waiter(&self, is_wanted: impl Fn(Ticket) -> bool) -> Option<Done> {
        let mut waiters = lock(&self.waiters);
        let position = waiters.0.iter().position(|(ticket, _)| is_wanted(*ticket))?;
        waiters.0.remove(position).map(|(_, done)| done)
    }
}

impl fmt::Debug for Waiters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(ticket, _)| ticket)).finish()
    }
}
