//! The logs of many Raft groups in one directory, with one sequence of batches and shared syncs.
//!
//! Each group's handle is an ordinary [`Log`] on the shared `engine`. `table` finds a group by its
//! key, and `writer` writes to groups whose handles the application does not hold. `record` is the
//! same for adapters.

pub(crate) mod batch;
pub(crate) mod record;
mod replay;
mod table;
pub(crate) mod writer;

use std::{
    any::Any,
    io::ErrorKind,
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
};

use self::{record::GroupLock, table::GroupTable, writer::GroupWriter};
use super::{Log, Ticket, checked, engine::Engine, open_or_create};
use crate::{
    batch::{
        Batch, Format, OneOrMany, Op,
        groups::{NewGroup, write::GroupOps},
    },
    core::Wait,
    entry::Index,
    envelope::Mode,
    error::{Damage, Error, GroupError, InvalidBatch, Result},
    fs::{Dir, Fs, disk::DiskFs, lock_unpoisoned},
    group::{GroupEntry, Version},
    hard_state::data_loss::DataLoss,
    layout::SegmentId,
    open::{self, report::RecoveryReport},
    options::{OnDamage, Options},
    read::published::PublishedLog,
    write::{
        Wal,
        batch::{BatchWrite, group_ops},
    },
};

/// The logs of many Raft groups in one directory.
///
/// The application identifies each group by a key of its choice. A group has at most one handle at
/// a time, an ordinary [`Log`]. All groups share files, so one fdatasync serves all of them.
/// Corruption stops only the groups that it affects. To write by key from any thread, without
/// holding the handles, use [`Groups::writer`].
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("store");
/// use hardlog::{Groups, Options};
///
/// // On the first start. Afterwards, use `Groups::open` and `get`.
/// let groups = Groups::create(&path, Options::new())?;
/// let mut left = groups.add(7)?;
/// let mut right = groups.add(8)?;
/// left.append_commands(1, ["set x 1"])?;
/// let ticket = right.append_commands(1, ["set y 2"])?;
/// right.syncer().wait(ticket)?; // also makes earlier writes of other groups durable
/// drop(left);
/// groups.remove(7)?; // its key is free again
/// groups.close()?;
/// # Ok::<(), hardlog::Error>(())
/// ```
#[derive(Debug)]
pub struct Groups {
    pub(crate) engine: Arc<Engine>,
    /// Serializes the creation and removal of groups.
    changing: Mutex<()>,
    table: Arc<GroupTable>,
}

/// Defers the deletion of a directory's files. See [`Groups::hold`] and [`Log::hold`].
#[derive(Debug)]
#[must_use = "files can be deleted again once the hold is dropped"]
pub struct Hold {
    pub(super) _token: Arc<()>,
}

/// Information about a group, from [`Groups::list`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupInfo {
    /// The group's key.
    pub key: u64,
    /// The group's index range: its first index, and one past its last.
    pub window: (Index, Index),
    /// The oldest sealed segment with a live entry of the group, if any. The group prevents the
    /// deletion of this segment and of all later ones.
    pub oldest: Option<SegmentId>,
    /// The corruption that prevents opening the group, if any. [Repair](crate::repair) the
    /// directory from a replica. If that does not restore the group, remove it, add it again, and
    /// let it join its peers as a new member.
    pub damage: Option<Damage>,
}

impl Groups {
    /// Creates a directory to which groups can be added.
    ///
    /// # Errors
    /// As [`Log::create`].
    pub fn create(dir: impl AsRef<Path>, options: Options) -> Result<Self> {
        Self::create_on(Arc::new(DiskFs::new(dir.as_ref())), options)
    }

    /// As [`Groups::create`], on any file system.
    ///
    /// # Errors
    /// As [`Log::create`].
    pub fn create_on(fs: Arc<dyn Fs>, options: Options) -> Result<Self> {
        let options = checked(&*fs, options.on_damage(OnDamage::Faulty))?;
        Ok(Self::of_new(Engine::start(fs, options, open::create)?).0)
    }

    /// Opens a directory, which may also be that of a single log. Regardless of
    /// [`Options::on_damage`], corruption stops only the affected groups, which the report lists.
    /// Creates a directory only if [`Options::create_if_missing`] is set.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<(Self, RecoveryReport)> {
        Self::open_on(Arc::new(DiskFs::new(dir.as_ref())), options)
    }

    /// As [`Groups::open`], on any file system.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open_on(fs: Arc<dyn Fs>, options: Options) -> Result<(Self, RecoveryReport)> {
        // A damaged payload must not keep other groups from opening.
        let options = options.on_damage(OnDamage::Faulty);
        Engine::start(fs, options, |fs, options| open_or_create(fs, options, open::OpenAs::Groups))
            .map(Self::of_new)
    }

    /// Like [`Self::open_on`], for a caller that already holds the directory's `lock`.
    pub(crate) fn open_locked(
        fs: Arc<dyn Fs>,
        options: Options,
        lock: Box<dyn Any + Send + Sync>,
    ) -> Result<(Self, RecoveryReport)> {
        let options = checked(&*fs, options.on_damage(OnDamage::Faulty))?;
        Engine::start(fs, options, |fs, options| {
            open::open_locked(fs, options, open::OpenAs::Groups, lock)
        })
        .map(Self::of_new)
    }

    fn of_new((engine, report): (Arc<Engine>, RecoveryReport)) -> (Self, RecoveryReport) {
        let table = Arc::new(GroupTable::new(&engine));
        (Self { engine, changing: Mutex::new(()), table }, report)
    }

    /// Durably creates an empty group. Use it only for a member that has never voted.
    ///
    /// Adding the first group switches to a disk format that 0.1.0 at `8a02f55` cannot read.
    ///
    /// # Errors
    /// `Group` if the key exists or [may be lost](GroupError::MaybeLost), or `Corrupt` if it belongs
    /// to a corrupt group. After `Full`, `Io` or `Poisoned`, the group may or may not exist.
    pub fn add(&self, key: u64) -> Result<Log> {
        self.add_all([key]).map(|mut logs| logs.remove(0))
    }

    /// Creates groups atomically, with one sync. Returns their handles in the order of `keys`.
    ///
    /// # Errors
    /// As [`Groups::add`]; `TooLarge` if the groups do not fit in one batch.
    pub fn add_all(&self, keys: impl IntoIterator<Item = u64>) -> Result<Vec<Log>> {
        let _changing = self.begin_change()?;
        let keys: Vec<u64> = keys.into_iter().collect();
        if let Some(seq) = self.write_creation(&keys, write_usual)? {
            self.wait(seq)?;
        }
        keys.into_iter().map(|key| self.get(key)).collect()
    }

    /// Creates groups atomically, as [`Groups::add_all`] does, but does not wait for a sync. They
    /// can be written at once, and are durable after the next sync.
    ///
    /// A crash before that sync may keep the groups, empty, even if it loses earlier writes.
    ///
    /// # Errors
    /// As [`Groups::add_all`].
    pub fn add_unsynced(&self, keys: impl IntoIterator<Item = u64>) -> Result<()> {
        self.add_without_sync(keys, write_usual)
    }

    /// Like [`Groups::add_unsynced`], but saves a page, because creations share a marker. After a
    /// crash directly after this call, the open reports an unproven tail. For the adapters.
    ///
    /// # Errors
    /// As [`Groups::add_all`].
    #[doc(hidden)]
    pub fn add_unmarked(&self, keys: impl IntoIterator<Item = u64>) -> Result<()> {
        self.add_without_sync(keys, Wal::create_unmarked)
    }

    /// Like [`Groups::add_unsynced`], for the groups that [`Groups::write_to_reclaim`] needs.
    /// On a full disk, it borrows space as that call does.
    ///
    /// # Errors
    /// As [`Groups::add_all`].
    pub fn add_to_reclaim(&self, keys: impl IntoIterator<Item = u64>) -> Result<()> {
        self.add_without_sync(keys, Wal::write_to_reclaim)
    }

    fn add_without_sync(&self, keys: impl IntoIterator<Item = u64>, write: WriteFn) -> Result<()> {
        let _changing = self.begin_change()?;
        // DURABILITY: no sync. The one that makes a write to these groups durable also covers this
        // earlier batch.
        self.write_creation(&keys.into_iter().collect::<Vec<_>>(), write).map(drop)
    }

    /// Writes the batch that creates groups, if there are any, and returns its sequence number. The
    /// caller holds `changing`.
    fn write_creation(&self, keys: &[u64], write: WriteFn) -> Result<Option<u64>> {
        let mut sorted = keys.to_vec();
        sorted.sort_unstable();
        let duplicate = sorted.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0]);
        let existing = keys.iter().copied().find(|&key| self.table.find(key).is_ok());
        if let Some(key) = duplicate.or(existing) {
            if let Ok(log) = self.table.find(key) {
                self.table.check_intact(&log)?;
            }
            return Err(Error::Group { key, why: GroupError::Exists });
        }
        if keys.is_empty() {
            return Ok(None);
        }
        let wal = self.engine.wal();
        if wal.group0.corruption.is_none()
            && wal.group0.version().state.loss == Some(DataLoss::Vote)
        {
            return Err(Error::Group { key: keys[0], why: GroupError::MaybeLost });
        }
        let format = wal.writer().format();
        if format != Format::Groups {
            // Only this step has to wait for a running sync.
            wal.rotator().upgrade(Format::Groups)?;
        }
        let first = wal.options.first_index;
        let (number, active) = {
            let mut writer = wal.writer();
            let number = writer.groups.allocate_numbers(keys.len());
            let exhausted = Error::Options { what: "the group numbers are exhausted" };
            // A pass may delete this segment while the write waits, so keep its file closed.
            (number.ok_or(exhausted)?, Arc::new(writer.stream.active().detached()))
        };
        let log = |(&key, number)| {
            let version = Arc::new(Version::empty(first, Arc::clone(&active)));
            let group = GroupEntry { number, key, corruption: None, version };
            Arc::new(PublishedLog::new(group, Arc::clone(&wal.read_shared)))
        };
        let logs: Vec<_> = keys.iter().zip(number..).map(log).collect();
        let logs: Vec<_> = logs.iter().collect();
        let created = |log: &&Arc<PublishedLog>| GroupOps {
            created: Some(NewGroup { key: log.key, first }),
            ..group_ops(log, &[])
        };
        let parts: Vec<_> = logs.iter().map(created).collect();
        let written = write(wal, BatchWrite { logs: &logs, parts: &parts });
        let added = logs.into_iter().filter(|log| log.seq() > 0);
        self.table.by_key_mut().extend(added.map(|log| (log.key, Arc::clone(log))));
        written.map(Some)
    }

    /// Returns the handle of an existing group. If a [`GroupWriter`] is writing to the group, this
    /// waits for that write.
    ///
    /// # Errors
    /// `Group` if the key is unknown or the handle is in use; `Corrupt` if the group is corrupt.
    pub fn get(&self, key: u64) -> Result<Log> {
        let log = self.table.find(key)?;
        self.table.check(&log)?;
        Log::of(&self.engine, log)
    }

    /// Repeats the reads of a group that have failed with an I/O error, until each has succeeded or
    /// its entry counts as [faulty](crate::LogReader::faulty_entries). This can take seconds. An
    /// error that says nothing about the data, such as a shortage, leaves the entry undecided.
    ///
    /// # Errors
    /// `Group` if the key is unknown.
    pub fn retry_failed_reads(&self, key: u64) -> Result<()> {
        let wal = self.engine.wal();
        self.table.find(key)?.resolve_failed_reads(|pause| wal.fs.wait(pause));
        Ok(())
    }

    /// Returns the handle of the default log, which every directory has and [`Log::open`] opens.
    ///
    /// # Errors
    /// `Group` with key 0 if the handle is in use; `Corrupt` if the log needs `wal-tool repair`.
    pub fn default_log(&self) -> Result<Log> {
        let log = &self.engine.wal().group0;
        self.table.check_intact(log)?;
        Log::of(&self.engine, Arc::clone(log))
    }

    /// Returns a handle with which any thread can write to groups by key.
    #[must_use]
    pub fn writer(&self) -> GroupWriter {
        GroupWriter { table: Arc::clone(&self.table) }
    }

    /// Durably removes a group and its entries, even if it is corrupt. The key can then be reused.
    /// The group's readers find all of its entries trimmed, but existing iterators continue.
    /// A snapshot of the group that is committed after this call stays on disk until the next open.
    ///
    /// # Errors
    /// `Group` if the key is unknown or the handle is in use. After `Full`, `Io` or `Poisoned`, the
    /// group may or may not have been removed.
    pub fn remove(&self, key: u64) -> Result<()> {
        self.remove_all([key])
    }

    /// Removes groups atomically, with one sync. A key may be repeated.
    ///
    /// # Errors
    /// As [`Groups::remove`], for any of the groups; `TooLarge` if their removal does not fit in
    /// one batch. After `Group` or `TooLarge`, no group was removed.
    pub fn remove_all(&self, keys: impl IntoIterator<Item = u64>) -> Result<()> {
        let mut keys: Vec<u64> = keys.into_iter().collect();
        keys.sort_unstable();
        keys.dedup();
        let _changing = self.begin_change()?;
        let groups: Vec<_> = keys.iter().map(|&key| self.table.find(key)).collect::<Result<_>>()?;
        let locks = groups.iter().map(|log| Ok(GroupLock { log, owner: log.lock_owner()? }));
        self.remove_locked(locks.collect::<Result<_>>()?)
    }

    /// For adapters: like [`Groups::remove_all`], for groups that the caller has locked.
    ///
    /// # Errors
    /// As [`Groups::remove_all`].
    #[doc(hidden)]
    pub fn remove_locked(&self, locks: Vec<GroupLock<'_>>) -> Result<()> {
        if locks.is_empty() {
            return Ok(());
        }
        let logs: Vec<_> = locks.iter().map(|lock| lock.log).collect();
        let removal = |log: &PublishedLog| GroupOps { is_destroyed: true, ..group_ops(log, &[]) };
        let parts: Vec<_> = logs.iter().map(|log| removal(log)).collect();
        let write = BatchWrite { logs: &logs, parts: &parts };
        let seq = self.engine.wal().write_groups(write, Wait::Yes)?;
        let mut by_key = self.table.by_key_mut();
        for mut lock in locks {
            by_key.remove(&lock.log.key);
            *lock.owner = None;
        }
        drop(by_key);
        self.wait(seq)
    }

    /// Writes batches to several groups atomically, also across a crash. The changes are visible
    /// immediately and durable after a sync. Empty batches are skipped.
    ///
    /// # Errors
    /// As [`Log::write`], for any of the batches; `Invalid` for a log of another directory.
    pub fn write<'a>(
        &self,
        parts: impl IntoIterator<Item = (&'a mut Log, &'a Batch)>,
    ) -> Result<Ticket> {
        self.write_in(parts, write_usual)
    }

    /// Like [`Self::write`], for a batch that trims but also has to append, such as the record of
    /// what it trims. On a full disk, the batch may borrow from the space that is reserved for
    /// rewrites, as long as the log can still reclaim space afterwards. The call may first rewrite
    /// many segments to get that space back from earlier trims.
    ///
    /// Once the log has filled a segment, a batch can borrow as much as it drops from the oldest
    /// one. Default options allow another 2 to 4 MiB. A partly dropped compressed block may still
    /// count as live. A batch that needs more fails with `Full`, as it does during a hold.
    ///
    /// # Errors
    /// As [`Self::write`]. A batch with a snapshot mark borrows nothing.
    pub fn write_to_reclaim<'a>(
        &self,
        parts: impl IntoIterator<Item = (&'a mut Log, &'a Batch)>,
    ) -> Result<Ticket> {
        self.write_in(parts, Wal::write_to_reclaim)
    }

    fn write_in<'a>(
        &self,
        parts: impl IntoIterator<Item = (&'a mut Log, &'a Batch)>,
        write: WriteFn,
    ) -> Result<Ticket> {
        self.engine.wal().check_process()?;
        let changes: OneOrMany<_> = parts.into_iter().collect();
        for (log, batch) in changes.iter() {
            if !batch.is_empty() && !Arc::ptr_eq(&log.engine, &self.engine) {
                return Err(Error::Invalid(InvalidBatch::OtherDirectory));
            }
            log.reader.published.prefetch();
        }
        for (log, _) in changes.iter() {
            log.reader.published.prefetch_version();
        }
        let parts = changes.iter().map(|(log, batch)| (&log.reader.published, &*batch.ops));
        write_parts(self.engine.wal(), parts, write)
    }

    /// Durably clears [`Log::data_loss`] and [`Log::maybe_lost`] in all groups, normally with one
    /// batch and one sync.
    ///
    /// # Errors
    /// `Io`, `Poisoned`. `Full`, although a large trim may still fit, so do not end the program for
    /// that.
    pub fn acknowledge_loss(&self) -> Result<()> {
        let _changing = self.begin_change()?;
        let wal = self.engine.wal();
        let has_loss = |log: &&Arc<PublishedLog>| {
            log.corruption.is_none() && log.version().state.data_loss().is_some()
        };
        let logs = wal.logs();
        let affected: Vec<_> = logs.iter().filter(has_loss).collect();
        affected
            .iter()
            .try_for_each(|log| open::truncated_snapshots::remove_lost(wal, log, &[]))?;
        // Each group needs a section header, so very many groups need several batches.
        let most = usize::try_from(wal.options.batch_max / 32).unwrap_or(usize::MAX);
        for logs in affected.chunks(most.max(1)) {
            let parts: Vec<_> =
                logs.iter().map(|log| group_ops(log, &[Op::AcknowledgeLoss])).collect();
            self.wait(wal.write_groups(BatchWrite { logs, parts: &parts }, Wait::Yes)?)?;
        }
        Ok(())
    }

    /// Defers the deletion of segments and snapshots until the result is dropped, for example while
    /// another program copies them. Writes continue, so disk usage grows. Unlike the pin of a
    /// backup, a hold also applies when the disk is full.
    ///
    /// If a write or sync fails in a standby file, which takes the votes on a full disk, writes are
    /// rejected until the hold ends, because the next open needs the other standby file.
    pub fn hold(&self) -> Hold {
        Hold { _token: self.engine.wal().hold() }
    }

    /// How the directory stores payloads. All groups have the same mode and data key.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.engine.wal().codec().encoding().directory_mode()
    }

    /// Lists the added groups in order of creation.
    #[must_use]
    pub fn list(&self) -> Vec<GroupInfo> {
        let wal = self.engine.wal();
        // The writers must not wait while every group is visited.
        let logs = wal.logs();
        let added = logs.iter().filter(|log| log.number != 0);
        let info = |log: &Arc<PublishedLog>| {
            let Version { state, index, .. } = &*log.version();
            let damage = wal.damage_of(log);
            GroupInfo {
                key: log.key,
                window: (state.first, state.next),
                oldest: index.oldest(),
                damage,
            }
        };
        added.map(info).collect()
    }

    /// The total length of the directory's files in bytes, including snapshots, quarantined files,
    /// and the space that is reserved in `tmp/`. The call lists the files, and does not stop the
    /// log from changing them meanwhile.
    ///
    /// # Errors
    /// `Io`.
    pub fn disk_usage(&self) -> Result<u64> {
        let fs = &*self.engine.wal().fs;
        let mut total = 0;
        for dir in Dir::ALL {
            match fs.list(dir) {
                Ok(files) => {
                    total = files.iter().map(|file| file.len).fold(total, u64::saturating_add);
                }
                Err(e) if e.kind() == ErrorKind::NotFound && dir != Dir::Root => {}
                Err(e) => return Err(Error::io("list", fs.dir_path(dir), e)),
            }
        }
        Ok(total)
    }

    /// Syncs, writes and syncs a final marker, and stops all writes. Remaining handles can only
    /// read, and the directory stays locked until the last of them is dropped.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub fn close(self) -> Result<()> {
        let wal = self.engine.wal();
        wal.check_process()?;
        wal.rotation.sync_with_marker(true).inspect_err(|_| wal.shut_down())?;
        wal.close()
    }

    fn begin_change(&self) -> Result<MutexGuard<'_, ()>> {
        self.engine.wal().check_process()?;
        Ok(lock_unpoisoned(&self.changing))
    }

    /// Makes the batch `seq` durable.
    fn wait(&self, seq: u64) -> Result<()> {
        let wal = self.engine.wal();
        wal.watermark.wait(seq, &|| wal.sync())
    }

    /// See [`LogReader::oldest_pending_io`](crate::LogReader::oldest_pending_io).
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<std::time::Duration> {
        self.engine.wal().read_shared.pending_io.oldest()
    }
}

/// Writes the operations on several logs of `wal` as one batch. The caller has the exclusive use
/// of each log.
fn write_parts<'a>(
    wal: &Wal,
    changes: impl ExactSizeIterator<Item = (&'a Arc<PublishedLog>, &'a [Op<'a>])>,
    write: WriteFn,
) -> Result<Ticket> {
    let mut logs = OneOrMany::with_capacity(changes.len());
    let mut parts = OneOrMany::with_capacity(changes.len());
    for (log, ops) in changes.filter(|(_, ops)| !ops.is_empty()) {
        super::damage::prepare_ops(wal, log, ops, Wait::Yes)?;
        parts.push(group_ops(log, ops));
        logs.push(log);
    }
    if logs.is_empty() {
        return Ok(Ticket::new(wal, wal.writer().stream.offsets().seq()));
    }
    let seq = write(wal, BatchWrite { logs: &logs, parts: &parts })?;
    Ok(Ticket::new(wal, seq))
}

/// Writes a batch, and returns its sequence number. The functions differ in the space that they use.
type WriteFn = fn(&Wal, BatchWrite<'_>) -> Result<u64>;

/// Uses free space, and the part of the ballast that the batch's contents entitle it to.
fn write_usual(wal: &Wal, write: BatchWrite<'_>) -> Result<u64> {
    wal.write_groups(write, Wait::Yes)
}

mod test_hooks;
#[cfg(test)]
mod tests;
