//! A state machine that keeps an [`App`](crate::App) in memory and its snapshots in files beside
//! the log.
//!
//! INVARIANT: a snapshot is durable and marked in the log before it is reported to openraft. The
//! purge that follows is written to the same log, so it cannot become durable without the mark.
//!
//! INVARIANT: the current snapshot never reverts to an older one, even if a builder finishes after
//! an installation.

use std::{
    fmt::Debug,
    io::{self, Seek},
    marker::PhantomData,
    sync::{Arc, PoisonError, RwLock},
};

use futures_util::{Stream, TryStreamExt};
use hardlog::{EntryId, SnapshotReader, SnapshotStore};
use openraft::{
    OptionalSend, RaftSnapshotBuilder, StoredMembership,
    entry::RaftEntry,
    storage::{EntryResponder, RaftStateMachine, Snapshot, SnapshotMeta},
    type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf},
};

use super::{Codecs, Config, LogStore, log::entry_id};
use crate::{
    app::App,
    backend::{Backend, OpenLog, must_replace},
    codec::{self, Codec},
    error::{Error, ValueKind},
    pool::Pool,
};

/// openraft's [`RaftStateMachine`] over an [`App`].
///
/// The snapshot data is a [`SnapshotReader`] on the snapshot file. The sender transmits the data
/// and its [`SnapshotDigest`](crate::SnapshotDigest). The receiver passes both to
/// [`receive_verified`](super::receive_verified), and the result to `Raft::install_full_snapshot`.
pub struct StateMachine<C: Config, A, K> {
    backend: OpenLog,
    app: Arc<RwLock<A>>,
    applied: Applied<C>,
    _of: PhantomData<fn() -> K>,
}

struct Applied<C: Config> {
    last: Option<LogIdOf<C>>,
    membership: StoredMembershipOf<C>,
}

/// Writes a snapshot of the state as it was when the builder was created.
pub struct SnapshotBuilder<C: Config, A, K> {
    backend: OpenLog,
    app: Arc<A>,
    meta: SnapshotMetaOf<C>,
    _of: PhantomData<fn() -> K>,
}

impl<C, A, K> StateMachine<C, A, K>
where
    C: Config,
    A: App<C::Entry, C::R>,
    K: Codecs<C>,
{
    /// Restores the state from the log's newest snapshot, or starts with `app` if there is none. If
    /// the snapshot file is corrupt, falls back to an older snapshot that the log's entries
    /// continue.
    ///
    /// # Errors
    /// `InvalidData` if the log marks a snapshot but none is usable, or if its metadata does not
    /// decode. Errors from the disk and from [`App::read_from`].
    pub fn open(log: &LogStore<C, K>, app: A) -> io::Result<Self> {
        let mut machine = Self {
            backend: log.backend.clone(),
            app: Arc::new(RwLock::new(app)),
            applied: Applied { last: None, membership: StoredMembership::default() },
            _of: PhantomData,
        };
        if let Some(mut snapshot) = machine.backend.restore_snapshot()? {
            let meta = decode_meta::<C, K>(&snapshot)?;
            machine.replace_state(A::read_from(&mut snapshot).map_err(Error::App)?, &meta);
        }
        Ok(machine)
    }

    /// The application's state, for reads. No entries are applied while the lock is held.
    #[must_use]
    pub fn app(&self) -> Arc<RwLock<A>> {
        Arc::clone(&self.app)
    }

    /// The snapshot files of this node, for [`receive_verified`](super::receive_verified).
    #[must_use]
    pub fn snapshots(&self) -> SnapshotStore {
        self.backend.snapshots().clone()
    }

    fn replace_state(&mut self, app: A, meta: &SnapshotMetaOf<C>) {
        *self.app.write().unwrap_or_else(PoisonError::into_inner) = app;
        self.applied.last.clone_from(&meta.last_log_id);
        self.applied.membership = meta.last_membership.clone();
    }
}

impl<C, A, K> RaftStateMachine<C> for StateMachine<C, A, K>
where
    C: Config,
    A: App<C::Entry, C::R>,
    K: Codecs<C>,
{
    type SnapshotData = SnapshotReader;
    type SnapshotBuilder = SnapshotBuilder<C, A, K>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> {
        Ok((self.applied.last.clone(), self.applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + OptionalSend,
    {
        while let Some((entry, client)) = entries.try_next().await? {
            let response = self.app.write().unwrap_or_else(PoisonError::into_inner).apply(&entry);
            let id = entry.log_id();
            if let Some(membership) = entry.get_membership() {
                self.applied.membership = StoredMembership::new(Some(id.clone()), membership);
            }
            self.applied.last = Some(id);
            if let Some(client) = client {
                client.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<C, A, K> {
        SnapshotBuilder {
            backend: self.backend.clone(),
            app: Arc::new(self.app.read().unwrap_or_else(PoisonError::into_inner).clone()),
            meta: SnapshotMeta {
                last_log_id: self.applied.last.clone(),
                last_membership: self.applied.membership.clone(),
            },
            _of: PhantomData,
        }
    }

    /// Ignores a snapshot that is older than the current one.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<C>,
        mut snapshot: SnapshotReader,
    ) -> io::Result<()> {
        let id = id_of::<C>(meta)?;
        let _installing = self.backend.begin_installation();
        if self.backend.is_outdated(id) {
            return Ok(());
        }
        let encoded = encode_meta::<C, K>(meta)?;
        // Deserialize first, so that a snapshot which the application cannot read is never marked.
        let work = move || {
            let app = A::read_from(&mut snapshot).map_err(Error::App)?;
            Ok::<_, Error>((app, snapshot))
        };
        let (app, mut snapshot) = self.backend.runner.run_once(Pool::Snapshot, work).await??;
        let open = move |backend: &Backend| Ok(backend.snapshots().open(id).ok());
        let stored = self.backend.read_with(Pool::Read, open).await?;
        match stored.filter(|stored| stored.mark() == snapshot.mark() && *stored.meta() == encoded)
        {
            // The transfer already wrote this file into the store, so it needs no copy.
            Some(stored) => self.backend.mark_snapshot(stored.mark()).await?,
            None => {
                let copy = move |out: &mut dyn io::Write| {
                    snapshot.rewind()?;
                    io::copy(&mut snapshot, out).map(drop)
                };
                self.backend.store_snapshot(id, encoded, copy).await?;
            }
        }
        self.replace_state(app, meta);
        Ok(())
    }

    /// Builds a new snapshot once the file has turned out to be corrupt.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, SnapshotReader>>> {
        let offered = self.backend.read_with(Pool::Read, Backend::offer_snapshot).await;
        if must_replace(&offered) {
            return self.get_snapshot_builder().await.build_snapshot().await.map(Some);
        }
        let Some(snapshot) = offered? else { return Ok(None) };
        Ok(Some(Snapshot { meta: decode_meta::<C, K>(&snapshot)?, snapshot }))
    }
}

impl<C, A, K> RaftSnapshotBuilder<C> for SnapshotBuilder<C, A, K>
where
    C: Config,
    A: App<C::Entry, C::R>,
    K: Codecs<C>,
{
    type SnapshotData = SnapshotReader;

    /// Returns the newer snapshot instead if one was installed in the meantime.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, SnapshotReader>> {
        let id = id_of::<C>(&self.meta)?;
        let meta = encode_meta::<C, K>(&self.meta)?;
        let app = Arc::clone(&self.app);
        self.backend.store_snapshot(id, meta, move |out| app.write_to(out)).await?;
        let current = self.backend.read_with(Pool::Read, Backend::current_snapshot).await?;
        let snapshot = current.expect("a snapshot was just stored");
        Ok(Snapshot { meta: decode_meta::<C, K>(&snapshot)?, snapshot })
    }
}

/// The id of the snapshot's file. It is zero if no entry has been applied.
pub(super) fn id_of<C: Config>(meta: &SnapshotMetaOf<C>) -> Result<EntryId, Error> {
    meta.last_log_id.as_ref().map_or(Ok(EntryId::default()), entry_id::<C>)
}

pub(super) fn encode_meta<C: Config, K: Codecs<C>>(
    meta: &SnapshotMetaOf<C>,
) -> Result<Vec<u8>, Error> {
    codec::encode_checked::<_, K>(meta, ValueKind::SnapshotMeta)
}

fn decode_meta<C: Config, K: Codecs<C>>(
    snapshot: &SnapshotReader,
) -> Result<SnapshotMetaOf<C>, Error> {
    let meta = <K as Codec<SnapshotMetaOf<C>>>::decode(snapshot.meta());
    meta.map_err(|e| Error::decode(ValueKind::SnapshotMeta, e))
}

impl<C: Config, A, K> Debug for StateMachine<C, A, K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateMachine").field("applied", &self.applied.last).finish_non_exhaustive()
    }
}

impl<C: Config, A, K> Debug for SnapshotBuilder<C, A, K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotBuilder").field("meta", &self.meta).finish_non_exhaustive()
    }
}
