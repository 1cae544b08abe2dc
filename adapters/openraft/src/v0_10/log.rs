//! Implements openraft's log storage traits on the backend. openraft calls one `LogStore` method at
//! a time.
//!
//! INVARIANT: the entry header records the index and the leader. A payload that decodes to a
//! different log id is an error.

use std::{fmt::Debug, io, marker::PhantomData, ops::RangeBounds, time::Duration};

use futures_channel::oneshot;
use hardlog::{EntryId, Log, types::FaultyEntry};
use hardlog_adapter_core::space::check_limit;
use openraft::{
    LogId, OptionalSend, RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, LogState, RaftLogStorage},
    type_config::{
        TypeConfigExt,
        alias::{CommittedLeaderIdOf, LogIdOf, VoteOf},
    },
    vote::RaftVote,
};

use super::{Codecs, Config, release::is_alpha};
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
    pub(super) async fn check_codec_async(&self) -> Result<(), Error> {
        let reader = self.backend.reader();
        let check = move || reader.check_codec::<VoteOf<C>, C::Entry, K>();
        self.backend.runner.run(crate::pool::Pool::Read, check).await
    }

    fn check_codec(&self) -> Result<(), Error> {
        self.backend.reader().check_codec::<VoteOf<C>, C::Entry, K>()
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
        let backend = OpenLog::new(log, mode, start_timer::<C>);
        if backend.is_new() {
            codec::warn_if_positional::<K>();
        }
        Self { backend, _of: PhantomData }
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

    fn reader(&self) -> LogReader<C, K> {
        LogReader { reader: self.backend.reader(), _of: PhantomData }
    }
}

impl<C: Config, K: Codecs<C>> RaftLogReader<C> for LogReader<C, K> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<C::Entry>> {
        Ok(self.reader.read(half_open(&range), u64::MAX, decode::<C, K>).await?)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<C::Entry>> {
        Ok(self.reader.read(start..end, READ_MAX, decode::<C, K>).await?)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        let vote = self.reader.vote().map(|bytes| <K as Codec<VoteOf<C>>>::decode(&bytes));
        let vote = vote.transpose().map_err(|e| Error::decode(ValueKind::Vote, e))?;
        if self.reader.is_vote_confirmed() || !is_alpha::<C>() {
            return Ok(vote);
        }
        // An alpha resumes the term of a node's own committed vote. That leader could have lost its
        // committed id, or entries that it had sent before they were synced.
        Ok(vote.map(|vote| VoteOf::<C>::from_leader_id(vote.leader_id().clone(), false)))
    }
}

impl<C: Config, K: Codecs<C>> RaftLogStorage<C> for LogStore<C, K> {
    type LogReader = LogReader<C, K>;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        self.backend.check_loss()?;
        let (purged, last) = self.backend.ids();
        Ok(LogState {
            last_purged_log_id: purged.map(log_id::<C>).transpose()?,
            last_log_id: last.map(log_id::<C>).transpose()?,
        })
    }

    async fn get_log_reader(&mut self) -> LogReader<C, K> {
        self.reader()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        let bytes = codec::encode_checked::<_, K>(vote, ValueKind::Vote)?;
        Ok(self.backend.save_vote(bytes).await?)
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        let id = committed.map(|id| entry_id::<C>(&id)).transpose()?;
        Ok(self.backend.save_committed(id).await?)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        Ok(self.backend.committed()?.map(log_id::<C>).transpose()?)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encoded = entries.into_iter().map(|entry| encode::<C, K>(&entry));
        let encoded = encoded.collect::<Result<Vec<_>, _>>()?;
        Ok(self.backend.append(encoded, move |result| callback.io_completed(result)).await?)
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        Ok(self.backend.truncate_after(last.map(|id| id.index)).await?)
    }

    async fn purge(&mut self, id: LogIdOf<C>) -> io::Result<()> {
        Ok(self.backend.purge(entry_id::<C>(&id)?).await?)
    }
}

/// Converts openraft's log id to the engine's entry id.
pub(super) fn entry_id<C: Config>(id: &LogIdOf<C>) -> Result<EntryId, Error> {
    codec::entry_id(&id.leader_id, id.index)
}

/// Converts the engine's entry id to openraft's log id.
pub(super) fn log_id<C: Config>(id: EntryId) -> Result<LogIdOf<C>, Error> {
    Ok(LogId::new(codec::leader::<CommittedLeaderIdOf<C>>(&id)?, id.index))
}

fn encode<C: Config, K: Codecs<C>>(entry: &C::Entry) -> Result<hardlog::Entry, Error> {
    let (leader, index) = entry.log_id_parts();
    let id = codec::entry_id(leader, index)?;
    let payload = codec::encode_checked::<_, K>(entry, ValueKind::Entry(id.index))?;
    Ok(hardlog::Entry { id, payload: payload.into() })
}

fn decode<C: Config, K: Codecs<C>>(stored: &hardlog::Entry) -> Result<C::Entry, Error> {
    let index = stored.id.index;
    let entry = <K as Codec<C::Entry>>::decode(&stored.payload);
    let entry = entry.map_err(|e| Error::decode(ValueKind::Entry(index), e))?;
    let (leader, decoded) = entry.log_id_parts();
    if (decoded, leader.to_header()) != (index, Some((stored.id.term, stored.id.tag))) {
        return Err(Error::OtherEntry { index });
    }
    Ok(entry)
}

fn start_timer<C: Config>(duration: Duration) -> oneshot::Receiver<()> {
    let (sender, elapsed) = oneshot::channel();
    drop(C::spawn(async move {
        C::sleep(duration).await;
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
