//! StateMachine: an application's state in memory, with snapshots in files beside the log.
//!
//! Above: `openraft::Raft` 0.9. Below: [`App`](crate::App), which only applies, writes and reads
//! itself; `shelf`, for the snapshot files and the mark that makes one count.
//! INVARIANT: a snapshot is durable, and marked in the log, before openraft hears of it. The purge
//! that goes with an install may be ordered before: `shelf` holds it until the mark.
//! INVARIANT: the current snapshot never goes back, whichever of a builder and an install ends last.
//! What travels is held in memory as a whole: this version of openraft receives a snapshot piece by
//! piece without saying whose it is, and a file of the store needs a name from the start.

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
    codec::{self, Bincode, Codec},
    digest::SnapshotDigest,
    error::{Error, What},
    pool::Pool,
    shelf::{Marking, Shelf},
};

type Meta<C> = SnapshotMeta<NodeId<C>, <C as openraft09::RaftTypeConfig>::Node>;
type NodeId<C> = <C as openraft09::RaftTypeConfig>::NodeId;
type Fallible<T, C> = Result<T, StorageError<NodeId<C>>>;

/// Numbers the snapshots of this process.
static TAKEN: AtomicU64 = AtomicU64::new(0);

/// openraft's [`RaftStateMachine`] over an [`App`].
pub struct StateMachine<C: Config, A, K = Bincode> {
    shelf: Marking,
    app: Arc<RwLock<A>>,
    last: Option<LogId<C::NodeId>>,
    membership: StoredMembership<C::NodeId, C::Node>,
    _of: PhantomData<fn() -> K>,
}

/// Takes a snapshot of the state as it was when openraft asked for it.
pub struct SnapshotBuilder<C: Config, A, K = Bincode> {
    shelf: Arc<Shelf>,
    app: A,
    meta: Meta<C>,
    _of: PhantomData<fn() -> K>,
}

impl<C, A, K> StateMachine<C, A, K>
where
    C: Config<SnapshotData = Cursor<Vec<u8>>>,
    A: App<C::Entry, C::R>,
    K: Codecs<C>,
{
    /// The state as of the newest snapshot of this log, or `app` where there is none. Verifies the
    /// snapshot's file; where that is damaged, an older one serves if the log reaches back to it.
    ///
    /// # Errors
    /// What is wrong with the snapshot where none serves though the log counts on one; what the
    /// codec, the disk and [`App::read_from`] say.
    pub fn open(log: &LogStore<C, K>, app: A) -> Result<Self, Error> {
        let mut machine = Self {
            shelf: Marking::new(&log.shelf),
            app: Arc::new(RwLock::new(app)),
            last: None,
            membership: StoredMembership::default(),
            _of: PhantomData,
        };
        if let Some(mut snapshot) = machine.shelf.restore_snapshot()? {
            let meta = decode_meta::<C, K>(&snapshot)?;
            machine.take(A::read_from(&mut snapshot).map_err(Error::App)?, &meta);
        }
        Ok(machine)
    }

    /// The application's state, for reads. Whoever holds the lock keeps entries from being applied.
    #[must_use]
    pub fn app(&self) -> Arc<RwLock<A>> {
        Arc::clone(&self.app)
    }

    fn take(&mut self, app: A, meta: &Meta<C>) {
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
        // Names a transfer, so no two may share it: not those of one state, nor of two processes.
        let (run, number) = (self.shelf.incarnation(), TAKEN.fetch_add(1, Ordering::Relaxed));
        SnapshotBuilder {
            shelf: Arc::clone(&self.shelf),
            app: self.app.read().unwrap_or_else(PoisonError::into_inner).clone(),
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

    /// One that is older than the current snapshot changes nothing.
    async fn install_snapshot(
        &mut self,
        meta: &Meta<C>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Fallible<(), C> {
        if self.shelf.is_outdated(id_of::<C>(meta).map_err(write::<C>)?) {
            return Ok(());
        }
        let (bytes, received) = (snapshot.into_inner(), meta.clone());
        // Read before it is kept: a snapshot that this application cannot read is never marked.
        let work = move |_: &Shelf| {
            transfer::verify_snapshot(&received, &bytes)?;
            A::read_from(&mut bytes.as_slice()).map(|app| (app, bytes)).map_err(Error::App)
        };
        let read = self.shelf.offload(Pool::Snapshot, work).await.and_then(|read| read);
        let (app, bytes) = read.map_err(write::<C>)?;
        let kept = keep::<C, K>(&self.shelf, meta, move |out| io::Write::write_all(out, &bytes));
        kept.await.map_err(write::<C>)?;
        self.take(app, meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Fallible<Option<Snapshot<C>>, C> {
        current::<C, K>(&self.shelf).await
    }
}

impl<C, A, K> RaftSnapshotBuilder<C> for SnapshotBuilder<C, A, K>
where
    C: Config<SnapshotData = Cursor<Vec<u8>>>,
    A: App<C::Entry, C::R>,
    K: Codecs<C>,
{
    /// Where a newer snapshot was installed meanwhile, that is the one that returns.
    async fn build_snapshot(&mut self) -> Fallible<Snapshot<C>, C> {
        let app = self.app.clone();
        let kept = keep::<C, K>(&self.shelf, &self.meta, move |out| app.write_to(out));
        kept.await.map_err(write::<C>)?;
        Ok(current::<C, K>(&self.shelf).await?.expect("this one, or a newer one"))
    }
}

/// Writes a snapshot with its metadata and marks it; durable when this returns.
async fn keep<C: Config, K: Codecs<C>>(
    shelf: &Arc<Shelf>,
    meta: &Meta<C>,
    fill: impl FnOnce(&mut hardlog::SnapshotWriter) -> io::Result<()> + Send + 'static,
) -> Result<(), Error> {
    let bytes = codec::encode_checked::<_, K>(meta, What::SnapshotMeta)?;
    shelf.keep_snapshot(id_of::<C>(meta)?, bytes, fill).await
}

/// The name of a snapshot's file; that of a state to which nothing was applied is zero.
fn id_of<C: Config>(meta: &Meta<C>) -> Result<EntryId, Error> {
    meta.last_log_id.as_ref().map_or(Ok(EntryId::default()), entry_id::<C>)
}

fn decode_meta<C: Config, K: Codecs<C>>(snapshot: &SnapshotReader) -> Result<Meta<C>, Error> {
    let meta = <K as Codec<Meta<C>>>::decode(snapshot.meta());
    meta.map_err(|e| Error::decode(What::SnapshotMeta, e))
}

/// The current snapshot, read into memory.
async fn current<C, K>(shelf: &Arc<Shelf>) -> Fallible<Option<Snapshot<C>>, C>
where
    C: Config<SnapshotData = Cursor<Vec<u8>>>,
    K: Codecs<C>,
{
    let read = move |shelf: &Shelf| {
        let Some(mut file) = shelf.current_snapshot()? else { return Ok(None) };
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut file, &mut bytes).map_err(Error::App)?;
        let mut meta = decode_meta::<C, K>(&file)?;
        transfer::add_digest(&mut meta.snapshot_id, SnapshotDigest::of(&file));
        Ok::<_, Error>(Some(Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) }))
    };
    let read = shelf.offload(Pool::Snapshot, read).await.and_then(|read| read);
    read.map_err(|e| StorageIOError::read_snapshot(None, AnyError::new(&e)).into())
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
