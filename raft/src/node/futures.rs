//! The requests of a [`Handle`] as futures. The node's threads complete them, so they work with any
//! executor.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    thread,
};

use bytes::Bytes;
use futures_channel::oneshot;
use hardlog::Index;

use super::{ChangeRequest, Handle, Node};
use crate::{AdminError, Error, NodeId, ProposeError};

/// The future result of a request.
///
/// The request is submitted when this value is created, so requests keep their order however they
/// are polled. Dropping it does not cancel the request, but a read, or a command that is in the
/// log, soon stops counting against [`Config::pending_max`](crate::Config::pending_max).
#[derive(Debug)]
#[must_use = "the request was submitted, but only its result shows whether it succeeded"]
pub struct Response<T, E = ProposeError> {
    result: oneshot::Receiver<Result<T, E>>,
    /// Shows the node that the caller is still waiting.
    caller: Arc<()>,
}

impl<T, E: From<ProposeError>> Future for Response<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let received = Pin::new(&mut self.result).poll(context);
        received.map(|result| result.unwrap_or_else(|_| Err(ProposeError::Unknown.into())))
    }
}

/// A callback, and the future that it completes.
fn channel<T, E>() -> (impl FnOnce(Result<T, E>), Response<T, E>) {
    let (sender, receiver) = oneshot::channel();
    // Sending fails only if the caller has dropped the future.
    (move |result| drop(sender.send(result)), Response { result: receiver, caller: Arc::default() })
}

impl Handle {
    /// As [`Handle::propose`]: resolves to the state machine's reply once the command is durable on
    /// a majority and applied on this node.
    pub fn propose_async(&self, data: impl Into<Bytes>) -> Response<Bytes> {
        let (done, response) = channel();
        let data = data.into();
        let call = self.command_call(&data, done).awaited_by(&response.caller);
        self.queue_command(data, call);
        response
    }

    /// As [`Handle::read`]: resolves once a read of the local state machine is linearizable.
    pub fn read_async(&self) -> Response<()> {
        let (done, response) = channel();
        self.queue_read(self.read_call(done).awaited_by(&response.caller));
        response
    }

    /// As [`Handle::change_membership`]: resolves to the index of the committed change. Takes a
    /// [`Change`](crate::membership::Change) or a [`ChangeRequest`].
    pub fn change_membership_async(
        &self,
        change: impl Into<ChangeRequest>,
    ) -> Response<Index, AdminError> {
        let (done, response) = channel();
        self.request_change(change.into(), done);
        response
    }

    /// As [`Handle::transfer_leadership`]: resolves once this node has stepped down.
    pub fn transfer_leadership_async(&self, to: Option<NodeId>) -> Response<NodeId, AdminError> {
        let (done, response) = channel();
        self.transfer_leadership(to, done);
        response
    }
}

impl Node {
    /// As [`Node::shutdown`], without blocking the executor.
    ///
    /// # Errors
    /// As [`Node::shutdown`], or [`Error::Thread`] if no thread could be started for it.
    pub async fn shutdown_async(self) -> Result<(), Error> {
        let (sender, result) = oneshot::channel();
        let shutdown = move || drop(sender.send(self.shutdown()));
        thread::Builder::new().name("shutdown".into()).spawn(shutdown).map_err(Error::Thread)?;
        result.await.unwrap_or(Err(Error::Panicked("shutdown")))
    }
}
