//! A state machine that keeps an [`App`](crate::App) in memory and its snapshots in files beside
//! the log.
//!
//! A snapshot is held in memory during a transfer. openraft 0.9 starts to receive a snapshot
//! without passing its id, and the snapshot store needs the id to create a file.
//!
//! INVARIANT: a snapshot is durable and marked in the log before it is reported to openraft. If
//! openraft requests the matching purge earlier, the backend defers it until the mark.
//!
//! INVARIANT: the current snapshot never reverts to an older one, even if a builder finishes after
//! an installation.

use std::{
    fmt::Debug,
    io::{self, Cursor},
    marker::PhantomData,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
};

use hardlog::{EntryId, SnapshotReader};
use openraft09::{
    AnyError, LogId, OptionalSend, RaftLogId, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
    StorageError, StorageIOError, StoredMembership, entry::RaftPayload, storage::RaftStateMachine,
};

use super::{Codecs, Config, LogStore, log::entry_id, transfer};
use crate::{
    app::App,
    backend::{Backend, MachineHandle, OpenLog, must_replace},
    codec::{self, Codec},
    digest::SnapshotDigest,
    error::{Error, ValueKind},
    pool::Pool,
};

type Meta<C> = SnapshotMeta<NodeId<C>, <C as openraft09::RaftTypeConfig>::Node>;
type NodeId<C> = <C as openraft09::RaftTypeConfig>::NodeId;
type Fallible<T, C> = Result<T, StorageError<NodeId<C>>>;

/// The number of snapshot builders that this process has created.
static BUILDER_COUNT: AtomicU64 = AtomicU64::new(0);

/// openraft's [`RaftStateMachine`] over an [`App`].
pub struct StateMachine<C: Config, A, K> {
    backend: MachineHandle,
    app: Arc<RwLock<A>>,
    last: Option<LogId<C::NodeId>>,
    membership: StoredMembership<C::NodeId, C::Node>,
    _of: PhantomData<fn() -> K>,
}

/// Writes a snapshot of the state as it was when the builder was created.
pub struct SnapshotBuilder<C: Config, A, K> {
    backend: OpenLog,
    /// Released once it is stored, before the snapshot is read into memory.
    app: Option<Arc<A>>,
    meta: Meta<C>,
    _of: PhantomData<fn() -> K>,
}

impl<C, A, K> StateMachine<C, A, K>
where
    C: Config<SnapshotData = Cursor<Vec<u8>>>,
    A: App<C::Entry, C::R>,
    K: Codecs<C>,
{
    /// Restores the state from the log's newest snapshot, or starts with `app` if there is none. If
    /// the snapshot file is corrupt, falls back to an older snapshot that the log's entries
    /// continue.
    ///
    /// # Errors
    /// `Log` if the log marks a snapshot but none is usable. Errors from the codec, from the disk
    /// and from [`App::read_from`].
    pub fn open(log: &LogStore<C, K>, app: A) -> Result<Self, Error> {
        let mut machine = Self {
            backend: MachineHandle::new(&log.backend),
            app: Arc::new(RwLock::new(app)),
            last: None,
            membership: StoredMembership::default(),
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

    fn replace_state(&mut self, app: A, meta: &Meta<C>) {
        *self.app.write().unwrap_or_else(PoisonError::into_inner) = app;
        self.last.clone_from(&meta.last_log_id);
        self.membership = meta.last_membership.clone();
    }
}

impl<C, A, K> RaftStateMachine<C> for StateMachine<C, A, K>
where
    C: Config<SnapshotData = Cursor<Vec<u8>>>,
    A: App<C::Entry, C::R>,
    K: Codecs<C>,
{
    type SnapshotBuilder = SnapshotBuilder<C, A, K>;

    async fn applied_state(
        &mut self,
    ) -> Fallible<(Option<LogId<C::NodeId>>, StoredMembership<C::NodeId, C::Node>), C> {
        Ok((self.last.clone(), self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Fallible<Vec<C::R>, C>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut app = self.app.write().unwrap_or_else(PoisonError::into_inner);
        let responses = entries.into_iter().map(|entry| {
            let id = entry.get_log_id().clone();
            if let Some(membership) = entry.get_membership() {
                self.membership = StoredMembership::new(Some(id.clone()), membership.clone());
            }
            self.last = Some(id);
            app.apply(&entry)
        });
        Ok(responses.collect())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<C, A, K> {
        // The id identifies a transfer, so it must differ even between snapshots of the same state
        // and across restarts.
        let run = self.backend.incarnation;
        let number = BUILDER_COUNT.fetch_add(1, Ordering::Relaxed);
        SnapshotBuilder {
            backend: OpenLog::clone(&self.backend),
            app: Some(Arc::new(self.app.read().unwrap_or_else(PoisonError::into_inner).clone())),
            meta: SnapshotMeta {
                last_log_id: self.last.clone(),
                last_membership: self.membership.clone(),
                snapshot_id: format!("{run}-{number}"),
            },
            _of: PhantomData,
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Fallible<Box<Cursor<Vec<u8>>>, C> {
        Ok(Box::default())
    }

    /// Ignores a snapshot that is older than the current one.
    async fn install_snapshot(
        &mut self,
        meta: &Meta<C>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Fallible<(), C> {
        let _installing = self.backend.begin_installation();
        if self.backend.is_outdated(id_of::<C>(meta).map_err(write::<C>)?) {
            return Ok(());
        }
        let (bytes, received) = (snapshot.into_inner(), meta.clone());
        // Deserialize first, so that a snapshot which the application cannot read is never marked.
        let work = move || {
            transfer::verify_snapshot(&received, &bytes)?;
            A::read_from(&mut bytes.as_slice()).map(|app| (app, bytes)).map_err(Error::App)
        };
        let read = self.backend.runner.run_once(Pool::Snapshot, work).await.and_then(|read| read);
        let (app, bytes) = read.map_err(write::<C>)?;
        let stored = store_snapshot::<C, K>(&self.backend, meta, move |out| out.write_all(&bytes));
        stored.await.map_err(write::<C>)?;
        self.replace_state(app, meta);
        Ok(())
    }

    /// Builds a new snapshot if the file is corrupt.
    async fn get_current_snapshot(&mut self) -> Fallible<Option<Snapshot<C>>, C> {
        let current = current::<C, K>(&self.backend).await;
        if must_replace(&current) {
            return self.get_snapshot_builder().await.build_snapshot().await.map(Some);
        }
        current.map_err(read::<C>)
    }
}

impl<C, A, K> RaftSnapshotBuilder<C> for SnapshotBuilder<C, A, K>
where
    C: Config<SnapshotData = Cursor<Vec<u8>>>,
    A: App<C::Entry, C::R>,
    K: Codecs<C>,
{
    /// Returns the newer snapshot instead if one was installed in the meantime.
    async fn build_snapshot(&mut self) -> Fallible<Snapshot<C>, C> {
        if let Some(app) = self.app.clone() {
            let stored =
                store_snapshot::<C, K>(&self.backend, &self.meta, move |out| app.write_to(out));
            stored.await.map_err(write::<C>)?;
            self.app = None;
        }
        let current = current::<C, K>(&self.backend).await.map_err(read::<C>)?;
        Ok(current.expect("a snapshot was just stored"))
    }
}

/// Writes a snapshot with its metadata and marks it. Both are durable on return.
async fn store_snapshot<C: Config, K: Codecs<C>>(
    backend: &OpenLog,
    meta: &Meta<C>,
    fill: impl FnMut(&mut dyn io::Write) -> io::Result<()> + Send + 'static,
) -> Result<(), Error> {
    let bytes = codec::encode_checked::<_, K>(meta, ValueKind::SnapshotMeta)?;
    backend.store_snapshot(id_of::<C>(meta)?, bytes, fill).await
}

/// The id of the snapshot's file. It is zero if no entry has been applied.
fn id_of<C: Config>(meta: &Meta<C>) -> Result<EntryId, Error> {
    meta.last_log_id.as_ref().map_or(Ok(EntryId::default()), entry_id::<C>)
}

fn decode_meta<C: Config, K: Codecs<C>>(snapshot: &SnapshotReader) -> Result<Meta<C>, Error> {
    let meta = <K as Codec<Meta<C>>>::decode(snapshot.meta());
    meta.map_err(|e| Error::decode(ValueKind::SnapshotMeta, e))
}

/// The current snapshot, read into memory.
async fn current<C, K>(backend: &Arc<Backend>) -> Result<Option<Snapshot<C>>, Error>
where
    C: Config<SnapshotData = Cursor<Vec<u8>>>,
    K: Codecs<C>,
{
    let read = move |backend: &Backend| {
        let Some(mut file) = backend.current_snapshot()? else { return Ok(None) };
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut file, &mut bytes).map_err(hardlog::Error::from)?;
        let mut meta = decode_meta::<C, K>(&file)?;
        transfer::add_digest(&mut meta.snapshot_id, SnapshotDigest::of(&file));
        Ok::<_, Error>(Some(Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) }))
    };
    backend.read_with(Pool::Snapshot, read).await
}

fn read<C: Config>(error: Error) -> StorageError<C::NodeId> {
    StorageIOError::read_snapshot(None, AnyError::new(&error)).into()
}

fn write<C: Config>(error: Error) -> StorageError<C::NodeId> {
    StorageIOError::write_snapshot(None, AnyError::new(&error)).into()
}

impl<C: Config, A, K> Debug for StateMachine<C, A, K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateMachine").field("applied", &self.last).finish_non_exhaustive()
    }
}

impl<C: Config, A, K> Debug for SnapshotBuilder<C, A, K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotBuilder").field("meta", &self.meta).finish_non_exhaustive()
    }
}
