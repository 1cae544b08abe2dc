//! The public calls. `write`, `region` and `scan` do the work of writing and of reading key-values.

mod open;

use std::{
    fmt,
    marker::PhantomData,
    ops::{Bound, Range},
    sync::Arc,
    time::Instant,
};

use hardlog::{Entry, internal::lock_unpoisoned};
use protobuf::Message;

use crate::{
    Command, Config, Error, LogBatch, MessageExt, ProtobufCodec, Result, ValueCodec, clean,
    codec::CodecOf,
    env::{DefaultFileSystem, FileSystem},
    originals::Originals,
    pending::{NO_INDEX, infallible},
    perf,
    purge::Purger,
    region::{Region, head_of},
    scan::Scan,
    store::{Store, UNUSED_GROUPS_MAX},
    write::{self, Failure, Written},
};

/// The logs and key-values of many Raft groups, called regions, in one directory.
///
/// All calls work on any thread. Dropping the engine syncs and closes the log.
///
/// No read returns the changes of a synced batch before they are durable. It waits for that sync,
/// unless it reads another region, or only entries before those of the batch. If the sync has failed,
/// the read fails with `Io`, or panics if it cannot return an error.
pub struct Engine<F: FileSystem = DefaultFileSystem> {
    config: Config,
    /// `None` only while the engine is closing.
    store: Option<Store>,
    pub(crate) purger: Purger,
    /// `None` if the log was opened without regard to raft-engine's files.
    originals: Option<Arc<Originals>>,
    file_system: PhantomData<F>,
}

impl<F: FileSystem> Engine<F> {
    /// Writes a batch atomically, empties it, and returns about how many bytes it took. The batch
    /// survives a crash of the process at once. With `sync`, the call waits until this batch and
    /// all earlier ones also survive a power cut.
    ///
    /// # Errors
    /// `InvalidArgument` if entries would leave a gap or replace compacted ones; `Full` if the
    /// batch exceeds 512 MiB; `Io`. The batch is then unchanged and not visible. If only the sync has
    /// failed, it is emptied, and becomes visible once a later sync succeeds. After `Io`, it may or
    /// may not survive a restart.
    pub fn write(&self, log_batch: &mut LogBatch, sync: bool) -> Result<usize> {
        let len = log_batch.approximate_size();
        if log_batch.is_empty() {
            return if sync { self.sync().map(|()| 0) } else { Ok(0) };
        }
        let store = self.store();
        let written = write::write(store, log_batch, sync);
        clean::after_write(store, len as u64);
        let written = match written {
            Err(failure) if failure.error.is_disk_full() => {
                self.write_on_full_disk(log_batch, sync, failure)
            }
            written => written.map_err(|failure| failure.error),
        };
        let (ticket, announcement) = written?;
        if sync {
            let started = Instant::now();
            // DURABILITY: the caller asks for it. Threads that wait here share one sync.
            store.syncs.syncer.wait(ticket).map_err(Error::from_log)?;
            drop(announcement);
            perf::record(|totals| totals.log_sync_duration += started.elapsed());
        }
        store.remove_unused(UNUSED_GROUPS_MAX);
        Ok(len)
    }

    fn write_on_full_disk(
        &self,
        log_batch: &mut LogBatch,
        sync: bool,
        failure: Failure,
    ) -> Result<Written<'_>> {
        let store = self.store();
        let write = || {
            self.purger.make_room_and_write(store, failure, || write::write(store, log_batch, sync))
        };
        let Some(originals) = &self.originals else { return write() };
        originals.make_room();
        write().map_err(|error| originals.explain(error))
    }

    /// Makes all earlier writes survive a power cut.
    ///
    /// # Errors
    /// `Io`.
    pub fn sync(&self) -> Result<()> {
        // DURABILITY: the caller asks for it.
        self.store().syncs.syncer.sync().map_err(Error::from_log)
    }

    /// Returns the value of a key.
    pub fn get(&self, region_id: u64, key: &[u8]) -> Option<Vec<u8>> {
        infallible(self.value(region_id, key))
    }

    /// Returns the value of a key as a protobuf message.
    ///
    /// # Errors
    /// `Protobuf` if the value is not an `S`.
    pub fn get_message<S: Message>(&self, region_id: u64, key: &[u8]) -> Result<Option<S>> {
        self.value(region_id, key)?.map(|value| ProtobufCodec::decode(&value)).transpose()
    }

    /// Like [`Self::get_message`], with the codec `C`.
    ///
    /// # Errors
    /// Those of the codec.
    #[cfg(not(feature = "value-first"))]
    pub fn get_value<C: ValueCodec<S>, S>(&self, region_id: u64, key: &[u8]) -> Result<Option<S>> {
        self.value(region_id, key)?.map(|value| C::decode(&value)).transpose()
    }

    /// Like [`Self::get_message`], with the codec `C`. Without the Cargo feature `value-first`, the
    /// parameters are `<C, S>`.
    ///
    /// # Errors
    /// Those of the codec.
    #[cfg(feature = "value-first")]
    pub fn get_value<S, C: ValueCodec<S>>(&self, region_id: u64, key: &[u8]) -> Result<Option<S>> {
        self.value(region_id, key)?.map(|value| C::decode(&value)).transpose()
    }

    /// Calls `callback` with each key from `start_key` up to but excluding `end_key`, and its
    /// value, until it returns false. It sees the region as of one moment, and may itself use the
    /// engine.
    ///
    /// # Errors
    /// `Io` after a failed sync.
    #[expect(clippy::too_many_arguments, reason = "raft-engine's signature")]
    pub fn scan_raw_messages<C: FnMut(&[u8], &[u8]) -> bool>(
        &self,
        region_id: u64,
        start_key: Option<&[u8]>,
        end_key: Option<&[u8]>,
        reverse: bool,
        mut callback: C,
    ) -> Result<()> {
        if start_key.zip(end_key).is_none_or(|(start, end)| start < end) {
            let start = start_key.map_or(Bound::Unbounded, Bound::Included);
            let keys = (start, end_key.map_or(Bound::Unbounded, Bound::Excluded));
            let scan = self.read(region_id, |region| Scan::start(region, keys, reverse))?;
            scan.into_iter().for_each(|scan| scan.visit(&mut callback));
        }
        Ok(())
    }

    /// Like [`Self::scan_raw_messages`], but decodes the values, and skips those that are not an
    /// `S`.
    ///
    /// # Errors
    /// `Io` after a failed sync.
    #[expect(clippy::too_many_arguments, reason = "raft-engine's signature")]
    pub fn scan_messages<S: Message, C: FnMut(&[u8], S) -> bool>(
        &self,
        region_id: u64,
        start_key: Option<&[u8]>,
        end_key: Option<&[u8]>,
        reverse: bool,
        callback: C,
    ) -> Result<()> {
        self.scan_values::<ProtobufCodec, S, C>(region_id, start_key, end_key, reverse, callback)
    }

    /// Like [`Self::scan_messages`], with the codec `VC`.
    ///
    /// # Errors
    /// `Io` after a failed sync.
    #[expect(clippy::too_many_arguments, reason = "raft-engine's signature")]
    pub fn scan_values<VC: ValueCodec<S>, S, C: FnMut(&[u8], S) -> bool>(
        &self,
        region_id: u64,
        start_key: Option<&[u8]>,
        end_key: Option<&[u8]>,
        reverse: bool,
        mut callback: C,
    ) -> Result<()> {
        self.scan_raw_messages(region_id, start_key, end_key, reverse, |key, value| {
            match VC::decode(value) {
                Ok(value) => callback(key, value),
                // raft-engine skips it too, because a range may hold values of several types.
                Err(_) => true,
            }
        })
    }

    /// Returns an entry, or `None` if the region does not have that index.
    ///
    /// # Errors
    /// `Corruption` if the entry is damaged; `Protobuf`; `Io`.
    pub fn get_entry<M: MessageExt>(
        &self,
        region_id: u64,
        log_idx: u64,
    ) -> Result<Option<M::Entry>> {
        self.get_entry_with::<M, ProtobufCodec>(region_id, log_idx)
    }

    /// Like [`Self::get_entry`], with the codec `C`.
    ///
    /// # Errors
    /// As [`Self::get_entry`].
    pub fn get_entry_with<M: MessageExt<C>, C>(
        &self,
        region_id: u64,
        log_idx: u64,
    ) -> Result<Option<M::Entry>> {
        let Some(region) = self.store().find(region_id) else { return Ok(None) };
        let entry = match region.group.at(log_idx) {
            Err(hardlog::Error::Trimmed { .. } | hardlog::Error::BeyondEnd { .. }) => None,
            entry => Some(entry),
        };
        self.store().syncs.wait(Some(region_id), entry.as_ref().map_or(NO_INDEX, |_| log_idx))?;
        entry.map(|entry| decode::<M, C>(region_id, entry)).transpose()
    }

    /// Appends the entries from `begin` up to but excluding `end` to `vec`, and returns their
    /// number. It stops before their encoded size would exceed `max_size`, but returns at least
    /// one. An unknown region or an empty range has none.
    ///
    /// # Errors
    /// `EntryCompacted` if the range starts before the first entry; `EntryNotFound` if it ends
    /// after the last one, or the region has none; as [`Self::get_entry`]. `vec` is then unchanged.
    #[expect(clippy::too_many_arguments, reason = "raft-engine's signature")]
    pub fn fetch_entries_to<M: MessageExt>(
        &self,
        region_id: u64,
        begin: u64,
        end: u64,
        max_size: Option<usize>,
        vec: &mut Vec<M::Entry>,
    ) -> Result<usize> {
        self.fetch_entries_to_with::<M, ProtobufCodec>(region_id, begin, end, max_size, vec)
    }

    /// Like [`Self::fetch_entries_to`], with the codec `C`.
    ///
    /// # Errors
    /// As [`Self::fetch_entries_to`].
    #[expect(clippy::too_many_arguments, reason = "raft-engine's signature")]
    pub fn fetch_entries_to_with<M: MessageExt<C>, C>(
        &self,
        region_id: u64,
        begin: u64,
        end: u64,
        max_size: Option<usize>,
        vec: &mut Vec<M::Entry>,
    ) -> Result<usize> {
        if begin >= end {
            return Ok(0);
        }
        let store = self.store();
        let region = store.find(region_id);
        let state = region.as_ref().map(|region| region.group.state());
        let indexes = state.as_ref().map_or(0..0, |state| state.indexes());
        let max_size = max_size.unwrap_or(usize::MAX);
        let len_before = vec.len();
        let fetched = match state {
            Some(state) if indexes.contains(&begin) && end <= indexes.end => {
                let mut fetched = Ok(());
                for entry in state.entries(begin..end, max_size as u64) {
                    // The iterator would read the entry after a long one to learn its length.
                    let is_last = entry.as_ref().is_ok_and(|entry| entry.payload.len() > max_size);
                    fetched = decode::<M, C>(region_id, entry).map(|it| vec.push(it));
                    if is_last || fetched.is_err() {
                        break;
                    }
                }
                fetched
            }
            _ if !indexes.is_empty() && begin < indexes.start => Err(Error::EntryCompacted),
            Some(state) if !head_of(&state).is_empty() => Err(Error::EntryNotFound),
            _ if lock_unpoisoned(&store.evicted).contains(&region_id) => Err(Error::EntryNotFound),
            _ => Ok(()),
        };
        let last = if fetched.is_ok() && vec.len() > len_before { end - 1 } else { NO_INDEX };
        let fetched = store.syncs.wait(Some(region_id), last).and(fetched);
        fetched.inspect_err(|_| vec.truncate(len_before)).map(|()| vec.len() - len_before)
    }

    /// Returns the index of a region's first entry, if it has entries.
    pub fn first_index(&self, region_id: u64) -> Option<u64> {
        self.indexes(region_id).next()
    }

    /// Returns the index of a region's last entry, if it has entries.
    pub fn last_index(&self, region_id: u64) -> Option<u64> {
        self.indexes(region_id).next_back()
    }

    /// Removes a region's entries before `index`, without a sync. Returns by how much the first
    /// index has advanced, which counts as `index` if no entry is left. A failure is logged, and
    /// returns 0.
    pub fn compact_to(&self, region_id: u64, index: u64) -> u64 {
        // Like any write, this does not wait for the syncs of others.
        let first_index = || self.store().find(region_id)?.group.state().indexes().next();
        let Some(first) = first_index() else { return 0 };
        let mut batch = LogBatch::default();
        batch.add_command(region_id, Command::Compact { index });
        // DURABILITY: no sync. If a power cut undoes this, the entries only return.
        if let Err(error) = self.write(&mut batch, false) {
            tracing::error!(%error, region_id, index, "failed to compact; the entries remain");
        }
        first_index().unwrap_or(index).saturating_sub(first)
    }

    /// If the directory exceeds `purge_threshold`, or its volume is nearly full, deletes the obsolete
    /// files and returns the regions whose entries hold back the most space, largest first. The
    /// application should compact them. Compacted entries that the log keeps only to save a rewrite
    /// do not count.
    ///
    /// The log also frees space without this call. Call it regularly all the same, because it
    /// rewrites any key-values that the log has found damaged, and frees the space of
    /// [empty regions](Self::raft_groups).
    ///
    /// # Errors
    /// `Io`.
    pub fn purge_expired_files(&self) -> Result<Vec<u64>> {
        self.purger.purge(self.store(), &self.config)
    }

    /// Returns the ids of all regions, in ascending order. A region exists from its first write
    /// until it is cleaned, even without entries and keys. If a purge or a full disk finds 1,024 or
    /// more such empty regions, they exist only until the engine is closed.
    pub fn raft_groups(&self) -> Vec<u64> {
        let mut ids = self.ids(usize::MAX);
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Returns whether there are no regions.
    pub fn is_empty(&self) -> bool {
        self.ids(1).is_empty()
    }

    /// Returns the bytes of the log's files, including those that wait to be reused and the reserve
    /// for a full disk. A failure is logged, and returns 0.
    pub fn get_used_size(&self) -> usize {
        match self.store().groups.disk_usage() {
            Ok(len) => usize::try_from(len).unwrap_or(usize::MAX),
            Err(error) => {
                tracing::warn!(%error, "failed to measure the log");
                0
            }
        }
    }

    /// Returns the directory, as it was configured.
    pub fn path(&self) -> &str {
        &self.config.dir
    }

    /// Syncs and closes the log. Unlike a drop, this reports errors.
    ///
    /// # Errors
    /// `Io`.
    pub fn close(mut self) -> Result<()> {
        self.shut_down()
    }

    /// Verifies the sealed segments on the calling thread. For tests.
    #[doc(hidden)]
    pub fn scrub_now(&self) {
        self.purger.log().scrub_now();
    }

    pub(crate) fn shut_down(&mut self) -> Result<()> {
        let Some(store) = self.store.take() else { return Ok(()) };
        // A forked child must not take the locks of its parent's threads.
        if store.syncs.syncer.check_usable().is_ok() {
            clean::replace_damaged(&store);
            self.originals.take().into_iter().for_each(Originals::unshare);
        }
        self.originals = None;
        // DURABILITY: closing syncs all writes, as dropping raft-engine does.
        store.groups.close().map_err(Error::from_log)
    }

    pub(crate) fn store(&self) -> &Store {
        self.store.as_ref().expect("only closing takes the store")
    }

    /// Returns what `read` finds in a region that has a group, once no power cut can undo that.
    fn read<T>(&self, id: u64, read: impl FnOnce(&Region) -> T) -> Result<Option<T>> {
        let found = self.store().find(id).as_ref().map(read);
        self.store().syncs.wait(Some(id), NO_INDEX).map(|()| found)
    }

    fn value(&self, id: u64, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.read(id, |region| region.get(key)).map(Option::flatten)
    }

    fn indexes(&self, id: u64) -> Range<u64> {
        infallible(self.read(id, |region| region.group.state().indexes())).unwrap_or_default()
    }

    /// The ids of up to `count` regions that exist, and as many evicted ones.
    fn ids(&self, count: usize) -> Vec<u64> {
        let store = self.store();
        let existing = store.regions().filter(Region::exists).take(count);
        let mut ids: Vec<_> = existing.map(|region| region.id).collect();
        ids.extend(lock_unpoisoned(&store.evicted).iter().take(count));
        infallible(store.syncs.wait(None, NO_INDEX).map(|()| ids))
    }
}

fn decode<M: MessageExt<C>, C>(region: u64, read: hardlog::Result<Entry>) -> Result<M::Entry> {
    let stored = read.map_err(|error| match Error::from_log(error) {
        Error::Corruption(why) => Error::Corruption(format!("cannot read region {region}: {why}")),
        other => other,
    })?;
    let entry = CodecOf::<M, C>::decode(&stored.payload)?;
    if M::index(&entry) == stored.index() {
        return Ok(entry);
    }
    Err(Error::Corruption(format!(
        "cannot read entry {} of region {region}: it decodes with the index {}; read it with the \
         type that it was written with",
        stored.index(),
        M::index(&entry)
    )))
}

impl<F: FileSystem> Drop for Engine<F> {
    fn drop(&mut self) {
        if let Err(error) = self.shut_down() {
            tracing::error!(%error, "failed to close the log; unsynced writes may be lost");
        }
    }
}

impl<F: FileSystem> fmt::Debug for Engine<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("dir", &self.config.dir).finish_non_exhaustive()
    }
}
