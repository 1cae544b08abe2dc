//! The public migration methods of `LogStore`. They read the same for both versions of openraft, but
//! their signatures name each version's own traits.

/// Expands inside `impl LogStore<C, K>`, which supplies `state_of` and `encode_unchanged`, and uses
/// the imports of that module. `$compare` orders two values of the type `$vote`.
macro_rules! migration_methods {
    ($vote:ty, $compare:path) => {
        /// Copies the entries, vote, committed id and purged id of a stopped node into a new log in
        /// `dir`. The directory appears atomically once the copy is durable and verified; open it
        /// with `open_log`. Snapshots belong to the state machine and are not copied. Blocks on the
        /// disk.
        ///
        /// The old store can still vote, so the copy refuses to. To replace the old store, use
        /// [`open_or_migrate`](Self::open_or_migrate), or [`copy_log`](Self::copy_log) and
        /// `Migration::finish_move`.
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
            migration.finish()
        }

        /// As [`open_log`](crate::open_log), but first [migrates](Self::migrate) the old store if
        /// `dir` holds no log yet. Call it at every start. `old` is the old store's file or
        /// directory, and `open_old` opens that store; it is called for as long as that exists, to
        /// notice a rollback. Blocks on the disk.
        ///
        /// The call can be killed at any step. Before it returns, it creates the file
        /// `migrated-to-hardlog` in `old`, or with that suffix beside it, and then never migrates
        /// that store again. Until then the node may go back to the old store. Without old data, it
        /// creates a log only with `Options::create_if_missing`.
        ///
        /// # Errors
        /// `AlreadyMigrated` if the log is missing after a migration; `NotMigrated` if there is a
        /// log and an unmarked old store with data; `OldStoreAhead` after a rollback; the other
        /// variants of [`MigrationError`](crate::MigrationError).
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
            once.recode_vote($crate::migrate::recode_vote::<$vote, K>);
            let copy = async {
                let Some(migration) = once.migration() else { return Ok(()) };
                let mut source = open_old().await.map_err(source_error)?;
                Self::copy_log(&mut source, migration, None).await
            };
            let copy = std::panic::AssertUnwindSafe(copy);
            let copied = futures_util::FutureExt::catch_unwind(copy).await;
            let copied = copied.unwrap_or_else(|panic| Err(once.error_of_panic(panic)));
            once.finish_after(copied, |old, log| has_later_vote::<$vote, K>(old, log, $compare))
        }

        /// Adds one log to a migration: as the group with this key, or as the single log for
        /// `None`.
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
            let state = Self::state_of(source).await;
            let Some(mut copier) = Copier::start(migration, group, state)? else { return Ok(()) };
            let mut reader = source.get_log_reader().await;
            while let Some(range) = copier.next_range() {
                let entries = reader.try_get_log_entries(range).await.map_err(source_error)?;
                copier.append(entries.iter().map(Self::encode_unchanged))?;
            }
            copier.finish(&Self::state_of(source).await?)
        }
    };
}

pub(crate) use migration_methods;
