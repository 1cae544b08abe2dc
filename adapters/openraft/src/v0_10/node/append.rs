//! The methods of a `Node` that receive a leader's entries and snapshots.
//!
//! An append returns `AppendResult` in stable releases of openraft, which has two other names in the
//! alphas. Each block below imports the alpha's type under the stable name. The glob import of the
//! inner block then hides it, if openraft has that name.

use std::{
    collections::VecDeque,
    future::ready,
    sync::{Arc, Mutex},
};

use futures_util::{Stream, StreamExt};
use openraft::{
    OptionalSend, StorageError,
    errors::{Fatal, RaftError},
    raft::SnapshotResponse,
    storage::RaftStateMachine,
    type_config::{
        TypeConfigExt,
        alias::{SnapshotOf, VoteOf},
    },
};

use super::Node;
use crate::{Error, backend::lock, v0_10::Config};

fn refusal<C: Config>(error: &Error) -> Fatal<C> {
    StorageError::write_logs(C::err_from_error(error)).into()
}

impl<C: Config, SM: RaftStateMachine<C>, K> Node<C, SM, K> {
    /// As `Raft::install_full_snapshot`, after
    /// [`StoreHandle::admit_snapshot`](crate::StoreHandle::admit_snapshot).
    ///
    /// # Errors
    /// Those of `Raft::install_full_snapshot`, and a refusal as in [`Self::append_entries`].
    pub async fn install_full_snapshot(
        &self,
        vote: VoteOf<C>,
        snapshot: SnapshotOf<C, SM::SnapshotData>,
    ) -> Result<SnapshotResponse<C>, Fatal<C>> {
        let admitted = self.inner.state.backend.admit_snapshot(None).await;
        let _admitted = admitted.map_err(|error| refusal(&error))?;
        self.inner.raft.install_full_snapshot(vote, snapshot).await
    }
}

#[expect(deprecated, unused_imports, reason = "only the alphas use this type")]
const _: () = {
    use openraft::raft::AppendEntriesResponse as AppendResult;
    {
        use openraft::raft::*;

        impl<C: Config, SM: RaftStateMachine<C>, K> Node<C, SM, K> {
            /// As `Raft::append_entries`, after
            /// [`StoreHandle::admit_append`](crate::StoreHandle::admit_append).
            ///
            /// # Errors
            /// Those of `Raft::append_entries`. A refusal is a storage error, which openraft's type
            /// calls `Fatal`, but the node keeps running.
            pub async fn append_entries(
                &self,
                request: AppendEntriesRequest<C>,
            ) -> Result<AppendResult<C>, RaftError<C>> {
                let admitted = self.inner.state.backend.admit_append(&request.entries).await;
                let _admitted = admitted.map_err(|error| RaftError::Fatal(refusal(&error)))?;
                self.inner.raft.append_entries(request).await
            }
        }
    }
};

#[expect(unused_imports, reason = "only the alphas use this type")]
const _: () = {
    use openraft::raft::StreamAppendResult as AppendResult;
    {
        use openraft::raft::*;

        impl<C: Config, SM: RaftStateMachine<C>, K> Node<C, SM, K> {
            /// As `Raft::stream_append`. The stream ends before a request that
            /// [`Self::append_entries`] would refuse, and the leader then opens another.
            pub fn stream_append<S>(
                &self,
                requests: S,
            ) -> impl Stream<Item = Result<AppendResult<C>, Fatal<C>>> + OptionalSend + 'static
            where
                S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + 'static,
            {
                let backend = Arc::clone(&self.inner.state.backend);
                let checked = requests.then(move |request| {
                    let backend = Arc::clone(&backend);
                    async move { (backend.admit_append(&request.entries).await.ok(), request) }
                });
                let unanswered = Arc::new(Mutex::new(VecDeque::new()));
                let admitted =
                    checked.scan(Arc::clone(&unanswered), |unanswered, (admitted, request)| {
                        ready(admitted.map(|admitted| {
                            lock(unanswered).push_back(admitted);
                            request
                        }))
                    });
                // openraft answers each request once, in order.
                let responses = self.inner.raft.stream_append(admitted);
                responses.inspect(move |_| drop(lock(&unanswered).pop_front()))
            }
        }
    }
};
