//! Migration from any openraft 0.10 log store. Only the source's read methods are called.

use std::path::Path;

use hardlog::{Log, Options, RecoveryReport};
use hardlog_adapter_core::migration::MigrateOnce;
use openraft::{
    RaftLogReader, entry::RaftEntry, storage::RaftLogStorage, type_config::alias::VoteOf,
    vote::RaftVote,
};

use super::{Codecs, Config, LogStore, log::entry_id};
use crate::{
    Migration, OldLog, ValueKind, codec,
    migrate::{Copier, Result, SourceState, has_later_vote, migration_methods, source_error},
};

impl<C: Config, K: Codecs<C>> LogStore<C, K> {
    migration_methods!(VoteOf<C>, RaftVote::partial_cmp);

    fn encode_unchanged(entry: &C::Entry) -> Result<hardlog::Entry> {
        let id = entry_id::<C>(&entry.log_id())?;
        let payload = codec::encode_unchanged::<_, K>(entry, ValueKind::Entry(id.index))?;
        Ok(hardlog::Entry { id, payload: payload.into() })
    }

    async fn state_of(source: &mut impl RaftLogStorage<C>) -> Result<SourceState> {
        let vote = source.get_log_reader().await.read_vote().await.map_err(source_error)?;
        let committed = source.read_committed().await.map_err(source_error)?;
        let ids = source.get_log_state().await.map_err(source_error)?;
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
