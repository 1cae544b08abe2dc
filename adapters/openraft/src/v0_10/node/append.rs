//! The methods of a `Node` that receive a leader's entries.
//!
//! Their result is `AppendResult` in the stable releases of openraft, and has two other names in the
//! alphas. Each block below imports the alpha's type under the stable name. The glob import of the
//! inner block then hides it, if openraft has that name.

use std::{future::ready, sync::Arc};

use futures_util::{Stream, StreamExt};
use openraft::{
    OptionalSend, StorageError,
    errors::{Fatal, RaftError},
    storage::RaftStateMachine,
    type_config::TypeConfigExt,
};

use super::Node;
use crate::v0_10::Config;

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
                if let Err(error) = self.inner.state.backend.admit_append(&request.entries).await {
                    let error = StorageError::write_logs(C::err_from_error(&error));
                    return Err(RaftError::Fatal(error.into()));
                }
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
                    async move { (backend.admit_append(&request.entries).await.is_ok(), request) }
                });
                let admitted = checked.take_while(|(is_admitted, _)| ready(*is_admitted));
                self.inner.raft.stream_append(admitted.map(|(_, request)| request))
            }
        }
    }
};
