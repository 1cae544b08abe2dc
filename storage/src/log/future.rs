//! Waits for a ticket as a future, under any async runtime.
//!
//! A callback registered with [`Syncer::notify`] wakes the task.

use std::{
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use crate::{
    error::Result,
    fs::lock_unpoisoned as lock,
    log::{Syncer, Ticket},
};

/// Resolves once a write is durable or has failed. See [`Syncer::wait_async`].
#[must_use = "the write is durable only once this has resolved to Ok"]
#[derive(Debug)]
pub struct Durable(Arc<Mutex<FutureState>>);

#[derive(Debug)]
enum FutureState {
    Pending(Option<Waker>),
    Ready(Result<()>),
    Taken,
}

impl Syncer {
    /// The async version of [`Syncer::wait`]. The sync starts immediately, even if the future is
    /// never polled, and all waiters share it.
    ///
    /// Without `Options::background`, the future resolves during the next [`Syncer::sync`].
    ///
    /// # Errors
    /// The future resolves to what [`Syncer::wait`] returns.
    ///
    /// # Panics
    /// The future panics if it is polled after it has resolved.
    pub fn wait_async(&self, ticket: Ticket) -> Durable {
        let state = Arc::new(Mutex::new(FutureState::Pending(None)));
        let shared = Arc::clone(&state);
        self.notify(ticket, move |result| {
            let before = std::mem::replace(&mut *lock(&shared), FutureState::Ready(result));
            if let FutureState::Pending(Some(task)) = before {
                task.wake();
            }
        });
        Durable(state)
    }
}

impl Future for Durable {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let mut state = lock(&self.0);
        match std::mem::replace(&mut *state, FutureState::Taken) {
            FutureState::Ready(result) => Poll::Ready(result),
            FutureState::Pending(_) => {
                *state = FutureState::Pending(Some(context.waker().clone()));
                Poll::Pending
            }
            FutureState::Taken => panic!("a future of the log was polled after it had resolved"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::Arc,
        task::{Context, Poll, Waker},
    };

    use crate::{
        Entry, Log, Options,
        fs::sim::{Model, Rng, SimFs},
    };

    #[test]
    fn a_write_that_is_awaited_survives_a_power_cut() {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), Options::new()).unwrap();
        let ticket = log.append(&[Entry::new(1, 1, "kept")]).unwrap();
        pollster::block_on(log.syncer().wait_async(ticket)).unwrap();
        assert!(log.durable() >= ticket);
        for image in fs.crash_images(Model::Strict, 20, &mut Rng::new(1)) {
            let (after, _) = Log::open_on(Arc::new(image.fs), Options::new()).unwrap();
            assert_eq!(after.at(1).unwrap().payload, "kept");
        }
    }

    #[test]
    fn without_background_threads_it_resolves_in_the_next_sync() {
        let fs = SimFs::new(2);
        let options = Options::new().background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        let ticket = log.append(&[Entry::new(1, 1, "a")]).unwrap();
        let mut future = pin!(log.syncer().wait_async(ticket));
        let mut context = Context::from_waker(Waker::noop());
        assert!(future.as_mut().poll(&mut context).is_pending());
        log.syncer().sync().unwrap();
        assert!(matches!(future.as_mut().poll(&mut context), Poll::Ready(Ok(()))));
    }
}
