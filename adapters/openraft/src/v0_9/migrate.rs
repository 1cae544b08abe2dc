//! Migration from any openraft 0.9 log store. Only the source's read methods are called.

use std::path::Path;

use hardlog::{Log, Options, RecoveryReport};
use hardlog_adapter_core::migration::MigrateOnce;
use openraft09::{LogId, LogState, RaftLogId, RaftLogReader, Vote, storage::RaftLogStorage};

use super::{Codecs, Config, LogStore, log::entry_id};
use crate::{
    Migration, OldLog, ValueKind, codec,
    migrate::{Copier, Result, SourceState, has_later_state, source_error},
};

impl<C: Config, K: Codecs<C>> LogStore<C, K> {
    /// Copies the entries, vote, committed id and purged id of a stopped node into a new log in
    /// `dir`. The directory appears atomically once the copy is durable and verified; open it with
    /// `open_log`. Snapshots belong to the state machine and are not copied. Blocks on the disk.
    ///
    /// # Errors
    /// See [`MigrationError`](crate::MigrationError).
    pub async fn migrate(
        source: &mut impl RaftLogStorage<C>,
        dir: impl AsRef<Path>,
        options: Options,
    ) -> Result<()> {
        let mut migration = Migration::begin(dir, options)?;
        Self::copy_log(source, &mut migration, None).await?;
        migration.check_not_empty()?;
        migration.finish()
    }

    /// As [`open_log`](crate::open_log), but first [migrates](Self::migrate) the old store if `dir`
    /// holds no log yet. Call it at every start. `old` is the old store's file or directory, and
    /// `open_old` opens that store; it is called only while that is unmarked. Blocks on the disk.
    ///
    /// The call can be killed at any step. Before it returns, it creates the file
    /// `migrated-to-hardlog` in `old`, or with that suffix beside it, and then never copies that
    /// store again. Until then the node may go back to the old store. Without old data, it creates
    /// a log only with `Options::create_if_missing`.
    ///
    /// # Errors
    /// `AlreadyMigrated` if the log is missing after a migration; `NotMigrated` if there is a log and
    /// an unmarked old store with data; `OldStoreAhead` after a rollback; the other variants of
    /// [`MigrationError`](crate::MigrationError).
    pub async fn open_or_migrate<S, E, F>(
        dir: impl AsRef<Path>,
        options: Options,
        old: impl Into<OldLog>,
        open_old: impl FnOnce() -> F,
    ) -> Result<(Log, RecoveryReport)>
    where
        S: RaftLogStorage<C>,
        E: ToString,
        F: Future<Output = std::result::Result<S, E>>,
    {
        let mut once = MigrateOnce::begin(dir.as_ref(), options, old)?;
        let copy = async {
            let Some(migration) = once.migration() else { return Ok(()) };
            let mut source = open_old().await.map_err(source_error)?;
            Self::copy_log(&mut source, migration, None).await
        };
        let copied = copy.await;
        once.finish_after(copied, |old, log| {
            has_later_state::<Vote<C::NodeId>, K>(old, log, PartialOrd::partial_cmp)
        })
    }

    /// Adds one log to a migration: as the group with this key, or as the single log for `None`.
    ///
    /// # Errors
    /// See [`MigrationError`](crate::MigrationError). The migration cannot be finished after an
    /// error.
    pub async fn copy_log(
        source: &mut impl RaftLogStorage<C>,
        migration: &mut Migration,
        group: Option<u64>,
    ) -> Result<()> {
        codec::warn_if_positional::<K>();
        let mut copier = Copier::new(migration.start_log(group)?, Self::state_of(source).await?)?;
        let mut reader = source.get_log_reader().await;
        while let Some(range) = copier.next_range() {
            let entries = reader.try_get_log_entries(range).await.map_err(source_error)?;
            copier.append(entries.iter().map(Self::encode_unchanged))?;
        }
        copier.finish(&Self::state_of(source).await?)
    }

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
        let mut copier =
            Copier::new(migration.start_log(group)?, Self::state_of_v1(source).await?)?;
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
