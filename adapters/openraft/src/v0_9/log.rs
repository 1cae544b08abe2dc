//! Implements openraft 0.9's log storage traits on the backend. openraft calls one `LogStore`
//! method at a time.
//!
//! INVARIANT: the entry header records the index and the leader. A payload that decodes to a
//! different log id is an error.

use std::{fmt::Debug, marker::PhantomData, ops::RangeBounds, time::Duration};

use futures_channel::oneshot;
use hardlog::{EntryId, Index, Log, types::FaultyEntry};
use hardlog_adapter_core::space::check_limit;
use openraft09::{
    AnyError, AsyncRuntime, LogId, LogState, OptionalSend, RaftLogId, RaftLogReader, StorageError,
    StorageIOError, Vote,
    entry::RaftPayload,
    storage::{LogFlushed, RaftLogStorage},
};

use super::{Codecs, Config};
use crate::{
    backend::{OpenLog, READ_MAX, Reader, half_open},
    codec::{self, Codec, LeaderTag},
    error::{Error, ValueKind},
    handle::StoreHandle,
    runner::Mode,
    shared::SharedLog,
};

/// The log of one node as openraft's [`RaftLogStorage`]: entries, vote and committed id.
///
/// `K` is the codec: [`MessagePack`](crate::MessagePack) for a new log, and otherwise the one that
/// wrote the log. A program that named none wrote it with [`Bincode`](crate::Bincode).
///
/// An encoded entry must fit [`Log::large_batch_max`] (512 MiB by default), and an encoded vote
/// 4096 bytes.
pub struct LogStore<C, K> {
    pub(super) backend: OpenLog,
    /// The highest index at which the log may have an uncommitted membership.
    pending_membership: Option<Index>,
    _of: PhantomData<fn() -> (C, K)>,
}

/// Reads the log concurrently with the writes of its [`LogStore`].
pub struct LogReader<C, K> {
    reader: Reader,
    _of: PhantomData<fn() -> (C, K)>,
}

impl<C: Config, K: Codecs<C>> LogStore<C, K> {
    /// Wraps a log after checking that codec `K` can read it. Pass the store to `Raft::new` or
    /// `Node::start`. Both fail if the log [may have lost a vote](crate::open_log). Like opening
    /// the log, this blocks on the disk.
    ///
    /// # Errors
    /// `CodecMismatch` if the vote or the first or last entry does not decode.
    pub fn open(log: Log) -> Result<Self, Error> {
        let store = Self::new(log);
        store.check_codec()?;
        Ok(store)
    }

    /// Repeats the check of [`Self::open`] without blocking the runtime.
    #[cfg(feature = "v0_9")]
    pub(super) async fn check_codec_async(&self) -> Result<(), Error> {
        let reader = self.backend.reader();
        let check = move || reader.check_codec::<Vote<C::NodeId>, C::Entry, K>();
        self.backend.runner.run(crate::pool::Pool::Read, check).await
    }

    fn check_codec(&self) -> Result<(), Error> {
        self.backend.reader().check_codec::<Vote<C::NodeId>, C::Entry, K>()
    }

    fn saved_vote(&self) -> Result<Option<Vote<C::NodeId>>, Error> {
        let vote = self.backend.reader().vote();
        let vote = vote.map(|bytes| <K as Codec<Vote<C::NodeId>>>::decode(&bytes));
        vote.transpose().map_err(|e| Error::decode(ValueKind::Vote, e))
    }

    /// As [`StoreHandle::check`], for a log whose options do not set `batch_max`. It allocates
    /// no disk space.
    ///
    /// # Errors
    /// `Encode`, `Undecodable`, `Changed`; `Log` with `TooLarge`.
    pub fn check(command: &C::D) -> Result<(), Error>
    where
        K: Codec<C::D>,
    {
        Ok(check_limit(codec::command_len::<_, K>(command)?, codec::DEFAULT_LARGE_BATCH_MAX)?)
    }

    /// As [`open`](Self::open), without the codec check. An empty log starts at the index of
    /// openraft's first entry, regardless of `Options::first_index`.
    #[must_use]
    pub fn new(log: Log) -> Self {
        let mode = Mode::of(&log);
        Self::wrap(log, mode)
    }

    /// For a log without background threads (`Options::background(false)`). Each call that
    /// guarantees durability syncs before it returns, which is deterministic but slower. All I/O
    /// blocks the calling task, and a shortage is an error unless you
    /// [set a limit](Self::with_shortage_limit).
    #[must_use]
    pub fn inline(log: Log) -> Self {
        Self::wrap(log, Mode::Inline)
    }

    fn wrap(log: Log, mode: Mode) -> Self {
        let pending_membership = log.last_log_index();
        let backend = OpenLog::new(log, mode, start_timer::<C>);
        if backend.is_new() {
            codec::warn_if_positional::<K>();
        }
        Self { backend, pending_membership, _of: PhantomData }
    }

    /// Sets how long a call waits for disk space, descriptors, memory or a thread before it fails
    /// and openraft stops the node: [60 s](crate::DEFAULT_SHORTAGE_LIMIT) by default, and forever
    /// for `None`. `Raft::shutdown` waits as long, unless you first call
    /// [`StoreHandle::stop_waiting`].
    #[must_use]
    pub fn with_shortage_limit(self, limit: Option<Duration>) -> Self {
        self.backend.runner.shortages.set_limit(limit);
        self
    }

    /// Returns a handle that checks commands, reports the store's health and closes it. Call this
    /// before the store is moved into the node.
    #[must_use]
    pub fn handle(&self) -> StoreHandle<C::D, K> {
        StoreHandle::new(self.backend.closer())
    }

    /// Lists the faulty entries, whose payloads are corrupt; see [`Log::faulty_entries`]. There are
    /// none unless the log was opened with [`OnDamage::Faulty`](hardlog::OnDamage::Faulty).
    ///
    /// openraft stops when it reads a faulty entry. Before starting the node, fetch these entries
    /// from any peer ([`hardlog::LogReader::at`]) and pass them to [`refill`](Self::refill).
    #[must_use]
    pub fn faulty_entries(&self) -> Vec<FaultyEntry> {
        self.backend.faulty_entries()
    }

    /// Repairs faulty entries with copies from members of the same Raft group. Each copy must have
    /// the stored id and must decode. Its bytes may differ from the lost ones, because each node
    /// encodes an entry itself. Blocks until the entries are durable.
    ///
    /// # Errors
    /// `Decode` or `OtherEntry` for an invalid copy; nothing has been written. `Invalid` if an entry
    /// is not faulty or does not match; the preceding entries have been written. `Full`, `Io`,
    /// `Poisoned`.
    pub fn refill(&self, entries: &[hardlog::Entry]) -> Result<(), Error> {
        entries.iter().try_for_each(|entry| decode::<C, K>(entry).map(drop))?;
        self.backend.refill(entries)
    }

    /// Returns a handle through which the application can write its own metadata. Call this before
    /// the store is moved into the node.
    #[must_use]
    pub fn log(&self) -> SharedLog {
        SharedLog::new(&self.backend)
    }

    /// Encodes an entry as this store would, for a batch that you write yourself. For example, a
    /// group created by a split starts with the same entries on every member.
    ///
    /// # Errors
    /// `Encode`, `Undecodable` or `Leader`, in the same cases as an append.
    pub fn encode(entry: &C::Entry) -> Result<hardlog::Entry, Error> {
        encode::<C, K>(entry)
    }
}

type Fallible<T, C> = Result<T, StorageError<<C as openraft09::RaftTypeConfig>::NodeId>>;

impl<C: Config, K: Codecs<C>> RaftLogReader<C> for LogReader<C, K> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Fallible<Vec<C::Entry>, C> {
        self.reader.read(half_open(&range), u64::MAX, decode::<C, K>).await.map_err(read_logs)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Fallible<Vec<C::Entry>, C> {
        self.reader.read(start..end, READ_MAX, decode::<C, K>).await.map_err(read_logs)
    }
}

impl<C: Config, K: Codecs<C>> RaftLogReader<C> for LogStore<C, K> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Fallible<Vec<C::Entry>, C> {
        self.get_log_reader().await.try_get_log_entries(range).await
    }
}

impl<C: Config, K: Codecs<C>> RaftLogStorage<C> for LogStore<C, K> {
    type LogReader = LogReader<C, K>;

    async fn get_log_state(&mut self) -> Fallible<LogState<C>, C> {
        self.backend.check_loss().map_err(read_vote)?;
        let (purged, last) = self.backend.ids();
        let id = |id: Option<EntryId>| id.map(log_id::<C>).transpose();
        Ok(LogState {
            last_purged_log_id: id(purged).map_err(read_logs)?,
            last_log_id: id(last).map_err(read_logs)?,
        })
    }

    async fn get_log_reader(&mut self) -> LogReader<C, K> {
        LogReader { reader: self.backend.reader(), _of: PhantomData }
    }

    async fn save_vote(&mut self, vote: &Vote<C::NodeId>) -> Fallible<(), C> {
        let failed = |e: Error| StorageIOError::write_vote(AnyError::new(&e));
        let bytes = codec::encode_checked::<_, K>(vote, ValueKind::Vote).map_err(failed)?;
        Ok(self.backend.save_vote(bytes).await.map_err(failed)?)
    }

    async fn read_vote(&mut self) -> Fallible<Option<Vote<C::NodeId>>, C> {
        let Some(mut vote) = self.saved_vote().map_err(read_vote)? else { return Ok(None) };
        if vote.committed && !self.backend.reader().is_vote_confirmed() {
            // The store does not know the node's id, so this may be the node's own vote.
            vote.committed = self.can_resume_term(&vote).await;
        }
        Ok(Some(vote))
    }

    async fn save_committed(&mut self, committed: Option<LogId<C::NodeId>>) -> Fallible<(), C> {
        let id = committed.map(|id| entry_id::<C>(&id)).transpose().map_err(write_logs)?;
        self.backend.save_committed(id).await.map_err(write_logs)?;
        if let Some(pending) = self.pending_membership {
            // DURABILITY: a retiring leader resumes its term with this id; see `resume`.
            self.backend.sync_committed().await.map_err(write_logs)?;
            if id.is_some_and(|id| id.index >= pending) {
                self.pending_membership = None;
            }
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Fallible<Option<LogId<C::NodeId>>, C> {
        let id = self.backend.committed().map_err(read_logs)?;
        id.map(log_id::<C>).transpose().map_err(read_logs)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> Fallible<(), C>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encoded = entries.into_iter().map(|entry| {
            if entry.get_membership().is_some() {
                self.pending_membership = Some(entry.get_log_id().index);
            }
            encode::<C, K>(&entry)
        });
        let encoded = encoded.collect::<Result<Vec<_>, _>>().map_err(write_logs)?;
        let appended =
            self.backend.append(encoded, move |result| callback.log_io_completed(result));
        appended.await.map_err(write_logs)
    }

    async fn truncate(&mut self, id: LogId<C::NodeId>) -> Fallible<(), C> {
        // openraft 0.9 passes the first entry to remove; the backend takes the last one to keep.
        self.backend.truncate_after(id.index.checked_sub(1)).await.map_err(write_logs)
    }

    async fn purge(&mut self, id: LogId<C::NodeId>) -> Fallible<(), C> {
        let id = entry_id::<C>(&id).map_err(write_logs)?;
        // Only a leader's snapshot can cover entries that this node has not committed.
        let committed = self.backend.committed().map_err(read_logs)?;
        if committed.is_none_or(|committed| committed.index < id.index)
            && self.saved_vote().map_err(read_vote)?.is_some_and(|vote| vote.committed)
        {
            return self.backend.purge_after_install(id).await.map_err(write_logs);
        }
        self.backend.purge(id).await.map_err(write_logs)
    }
}

fn read_logs<N: openraft09::NodeId>(error: Error) -> StorageError<N> {
    let at = match &error {
        Error::Decode { what: ValueKind::Entry(index), .. } | Error::OtherEntry { index } => *index,
        _ => return StorageIOError::read_logs(AnyError::new(&error)).into(),
    };
    StorageIOError::read_log_at_index(at, AnyError::new(&error)).into()
}

fn read_vote<N: openraft09::NodeId>(error: Error) -> StorageError<N> {
    StorageIOError::read_vote(AnyError::new(&error)).into()
}

pub(super) fn write_logs<N: openraft09::NodeId>(error: Error) -> StorageError<N> {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

/// Converts openraft's log id to the engine's entry id.
pub(super) fn entry_id<C: Config>(id: &LogId<C::NodeId>) -> Result<EntryId, Error> {
    codec::entry_id(&id.leader_id, id.index)
}

/// Converts the engine's entry id to openraft's log id.
pub(super) fn log_id<C: Config>(id: EntryId) -> Result<LogId<C::NodeId>, Error> {
    Ok(LogId::new(codec::leader(&id)?, id.index))
}

fn encode<C: Config, K: Codecs<C>>(entry: &C::Entry) -> Result<hardlog::Entry, Error> {
    let id = entry_id::<C>(entry.get_log_id())?;
    let payload = codec::encode_checked::<_, K>(entry, ValueKind::Entry(id.index))?;
    Ok(hardlog::Entry { id, payload: payload.into() })
}

pub(super) fn decode<C: Config, K: Codecs<C>>(stored: &hardlog::Entry) -> Result<C::Entry, Error> {
    let index = stored.id.index;
    let entry = <K as Codec<C::Entry>>::decode(&stored.payload);
    let entry = entry.map_err(|e| Error::decode(ValueKind::Entry(index), e))?;
    let decoded = entry.get_log_id();
    let header = (stored.id.index, Some((stored.id.term, stored.id.tag)));
    if (decoded.index, decoded.leader_id.to_header()) != header {
        return Err(Error::OtherEntry { index });
    }
    Ok(entry)
}

fn start_timer<C: Config>(duration: Duration) -> oneshot::Receiver<()> {
    let (sender, elapsed) = oneshot::channel();
    drop(C::AsyncRuntime::spawn(async move {
        C::AsyncRuntime::sleep(duration).await;
        sender.send(())
    }));
    elapsed
}

impl<C, K> Clone for LogReader<C, K> {
    fn clone(&self) -> Self {
        Self { reader: self.reader.clone(), _of: PhantomData }
    }
}

impl<C, K> Debug for LogReader<C, K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogReader").finish_non_exhaustive()
    }
}

impl<C, K> Debug for LogStore<C, K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogStore").field("backend", &self.backend).finish()
    }
}
