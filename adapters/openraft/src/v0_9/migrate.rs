//! Migration from any openraft 0.9 log store. Only the source's read methods are called.

use std::path::Path;

use hardlog::{Log, Options, RecoveryReport};
use hardlog_adapter_core::migration::MigrateOnce;
use openraft09::{LogId, LogState, RaftLogId, RaftLogReader, Vote, storage::RaftLogStorage};

use super::{Codecs, Config, LogStore, log::entry_id};
use crate::{
    Migration, OldLog, ValueKind, codec,
    migrate::{Copier, Result, SourceState, has_later_vote, migration_methods, source_error},
};

impl<C: Config, K: Codecs<C>> LogStore<C, K> {
    migration_methods!(Vote<C::NodeId>, PartialOrd::partial_cmp);

    /// As [`copy_log`](Self::copy_log), for a store that implements the older `RaftStorage` trait.
    ///
    /// # Errors
    /// As [`copy_log`](Self::copy_log).
    #[expect(deprecated, reason = "reads stores that predate storage-v2")]
    pub async fn copy_v1_log(
        source: &mut impl openraft09::storage::RaftStorage<C>,
        migration: &mut Migration,
        group: Option<u64>,
    ) -> Result<()> {
        codec::warn_if_positional::<K>();
        let state = Self::state_of_v1(source).await;
        let Some(mut copier) = Copier::start(migration, group, state)? else { return Ok(()) };
        while let Some(range) = copier.next_range() {
            let entries = source.try_get_log_entries(range).await.map_err(source_error)?;
            copier.append(entries.iter().map(Self::encode_unchanged))?;
        }
        copier.finish(&Self::state_of_v1(source).await?)
    }

    fn encode_unchanged(entry: &C::Entry) -> Result<hardlog::Entry> {
        let id = entry_id::<C>(entry.get_log_id())?;
        let payload = codec::encode_unchanged::<_, K>(entry, ValueKind::Entry(id.index))?;
        Ok(hardlog::Entry { id, payload: payload.into() })
    }

    async fn state_of(source: &mut impl RaftLogStorage<C>) -> Result<SourceState> {
        let vote = source.read_vote().await.map_err(source_error)?;
        let committed = source.read_committed().await.map_err(source_error)?;
        Self::encode_state(vote, committed, &source.get_log_state().await.map_err(source_error)?)
    }

    #[expect(deprecated, reason = "reads stores that predate storage-v2")]
    async fn state_of_v1(
        source: &mut impl openraft09::storage::RaftStorage<C>,
    ) -> Result<SourceState> {
        let vote = source.read_vote().await.map_err(source_error)?;
        let committed = source.read_committed().await.map_err(source_error)?;
        Self::encode_state(vote, committed, &source.get_log_state().await.map_err(source_error)?)
    }

    fn encode_state(
        vote: Option<Vote<C::NodeId>>,
        committed: Option<LogId<C::NodeId>>,
        ids: &LogState<C>,
    ) -> Result<SourceState> {
        Ok(SourceState {
            vote: vote
                .map(|vote| codec::encode_unchanged::<_, K>(&vote, ValueKind::Vote))
                .transpose()?,
            committed: committed.as_ref().map(entry_id::<C>).transpose()?,
            purged: ids.last_purged_log_id.as_ref().map(entry_id::<C>).transpose()?,
            last: ids.last_log_id.as_ref().map(entry_id::<C>).transpose()?,
        })
    }
}
