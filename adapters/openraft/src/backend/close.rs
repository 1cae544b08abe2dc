//! The awaitable close.
//!
//! `Raft::shutdown` does not wait for the state machine task or for snapshot builders, and each of
//! them holds the log. The log is therefore closed when the last holder drops it.

use std::{
    mem,
    sync::{Arc, PoisonError},
};

use futures_channel::oneshot;

use super::Backend;
use crate::{error::Error, pool::Pool};

impl Backend {
    /// Releases this handle, and waits until all others are gone and the log is closed.
    pub(crate) async fn close(self: Arc<Self>) -> Result<(), Error> {
        let (sender, closed) = oneshot::channel();
        self.closers.lock().unwrap_or_else(PoisonError::into_inner).push(sender);
        drop(self);
        closed.await.map_err(|_| Error::Closed)?
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        let mut closers = mem::take(self.closers.get_mut().unwrap_or_else(PoisonError::into_inner));
        let (Some(log), Some(last)) = (self.log.take(), closers.pop()) else { return };
        let log = log.into_inner().unwrap_or_else(PoisonError::into_inner);
        let close = move || {
            // DURABILITY: syncs all writes, so that the next open finds a clean end.
            let result = log.close().map_err(Error::Log);
            // The error cannot be cloned, so concurrent callers get `Closed` instead.
            for closer in closers.into_iter().filter(|_| result.is_ok()) {
                let _ = closer.send(Ok(()));
            }
            let _ = last.send(result);
        };
        if self.inline {
            close();
        } else if let Err(error) = self.pools.submit(Pool::Log, Box::new(close)) {
            tracing::warn!(
                %error,
                "cannot start a thread to close the log; released it without a sync"
            );
        }
    }
}
