//! The logs of many Raft groups in one directory, with one sequence of batches and shared syncs.
//!
//! Each group's handle is an ordinary [`Log`] on the shared `engine`.

use std::{
    collections::BTreeSet,
    path::Path,
    slice,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{Log, Ticket, checked, engine::Engine, open_or_create};
use crate::{
    batch::{
        Batch, Format, Op,
        groups::{GroupNumber, NewGroup, write::GroupOps},
    },
    entry::Index,
    envelope::Mode,
    error::{Damage, Error, GroupError, InvalidBatch, Result},
    fs::{Fs, disk::DiskFs},
    group::{Version, prefetch::prefetch_shared},
    layout::SegmentId,
    open::{self, report::RecoveryReport},
    options::{OnDamage, Options},
    read::published::PublishedLog,
    write::{
        append::{BatchWrite, group_ops},
        registry::RegisteredGroup,
    },
};

/// The logs of many Raft groups in one directory.
///
/// The application identifies each group by a key of its choice. A group has at most one handle at
/// a time, an ordinary [`Log`]. All groups share files, so one fdatasync serves all of them.
/// Corruption stops only the groups that it affects.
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
    /// Groups that existed at open and have not had a handle since.
    unread: Mutex<BTreeSet<GroupNumber>>,
}

/// Defers the deletion of a directory's files. See [`Groups::hold`].
#[derive(Debug)]
#[must_use = "files can be deleted again once the hold is dropped"]
pub struct Hold {
    _token: Arc<()>,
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
    /// The corruption that prevents opening the group, if any. Remove such a group, add it again,
    /// and let it join its peers as a new member.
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
        Engine::start(fs, options, |fs, options| open_or_create(fs, options, false))
            .map(Self::of_new)
    }

    fn of_new((engine, report): (Arc<Engine>, RecoveryReport)) -> (Self, RecoveryReport) {
        let numbers = engine.wal().writer().groups.logs().iter().map(|log| log.number).collect();
        (Self { engine, changing: Mutex::new(()), unread: Mutex::new(numbers) }, report)
    }

    /// Durably creates an empty group. Use it only for a member that has never voted.
    ///
    /// Adding the first group switches to a disk format that 0.1.0 at `8a02f55` cannot read.
    ///
    /// # Errors
    /// `Group` if the key exists, or `Corrupt` if it belongs to a corrupt group. After `Full`, `Io`
    /// or `Poisoned`, the group may or may not exist.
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
        let mut sorted = keys.clone();
        sorted.sort_unstable();
        let duplicate = sorted.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0]);
        let existing = keys.iter().copied().find(|&key| self.find(key).is_ok());
        if let Some(key) = duplicate.or(existing) {
            self.find(key).map_or(Ok(()), |number| self.check(number))?;
            return Err(Error::Group { key, why: GroupError::Exists });
        }
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let wal = self.engine.wal();
        wal.rotator().upgrade(Format::Groups)?;
        let first = wal.options.first_index;
        let (number, active) = {
            let mut writer = wal.writer();
            let number = writer.groups.allocate_numbers(keys.len());
            let exhausted = Error::Options { what: "the group numbers are exhausted" };
            (number.ok_or(exhausted)?, writer.stream.active().clone())
        };
        let log = |number| {
            let version = Arc::new(Version::empty(first, Arc::clone(&active)));
            Arc::new(PublishedLog::new(number, Arc::clone(&wal.read_shared), version))
        };
        let logs: Vec<_> = (number..).take(keys.len()).map(log).collect();
        let created = |(log, &key): (&Arc<PublishedLog>, _)| GroupOps {
            created: Some(NewGroup { key, first }),
            ..group_ops(log, &[])
        };
        let parts: Vec<_> = logs.iter().zip(&keys).map(created).collect();
        self.write_durably(BatchWrite { logs: &logs, parts: &parts })?;
        let handle = |(log, &key): (&Arc<PublishedLog>, _)| self.handle(key, log.number);
        logs.iter().zip(&keys).map(handle).collect()
    }

    /// Returns the handle of an existing group.
    ///
    /// # Errors
    /// `Group` if the key is unknown or the handle is in use; `Corrupt` if the group is corrupt.
    pub fn get(&self, key: u64) -> Result<Log> {
        self.handle(key, self.find(key)?)
    }

    /// Returns the handle of the default log, which every directory has and [`Log::open`] opens.
    ///
    /// # Errors
    /// `Group` with key 0 if the handle is in use; `Corrupt` if the log needs `wal-tool repair`.
    pub fn default_log(&self) -> Result<Log> {
        self.handle(0, 0)
    }

    /// Durably removes a group and its entries, even if it is corrupt. The key can then be reused.
    /// The group's readers find all of its entries trimmed, but existing iterators continue.
    /// A snapshot of the group that is committed after this call stays on disk until the next open.
    ///
    /// # Errors
    /// `Group` if the key is unknown or the handle is in use. After `Full`, `Io` or `Poisoned`, the
    /// group may or may not have been removed.
    pub fn remove(&self, key: u64) -> Result<()> {
        let _changing = self.begin_change()?;
        // Acquire the group's handle, so that no other thread can open the group during its
        // removal.
        let number = self.find(key)?;
        let in_use = Error::Group { key, why: GroupError::InUse };
        let handle = Log::of(&self.engine, number).ok_or(in_use)?;
        let log = &handle.reader.published;
        let parts = &[GroupOps { is_destroyed: true, ..group_ops(log, &[]) }];
        self.write_durably(BatchWrite { logs: slice::from_ref(log), parts })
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
        let mut batches: Vec<_> = parts.into_iter().collect();
        batches.retain(|(_, batch)| !batch.is_empty());
        for (log, _) in batches.iter() {
            prefetch_shared(&log.reader.published);
        }
        let mut logs = Vec::with_capacity(batches.len());
        let mut parts = Vec::with_capacity(batches.len());
        for (log, batch) in batches {
            if !Arc::ptr_eq(&log.engine, &self.engine) {
                return Err(Error::Invalid(InvalidBatch::OtherDirectory));
            }
            log.prepare_refills(&batch.ops, true)?;
            parts.push(group_ops(&log.reader.published, &batch.ops));
            logs.push(Arc::clone(&log.reader.published));
        }
        let wal = self.engine.wal();
        if logs.is_empty() {
            return Ok(Ticket::new(wal, wal.writer().stream.offsets().seq()));
        }
        let seq = wal.write_groups(BatchWrite { logs: &logs, parts: &parts }, true)?;
        Ok(Ticket::new(wal, seq))
    }

    /// Durably clears [`Log::data_loss`] and [`Log::maybe_lost`] in all groups, normally with one
    /// batch and one sync.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub fn acknowledge_loss(&self) -> Result<()> {
        let _changing = self.begin_change()?;
        let wal = self.engine.wal();
        let has_loss = |group: &&RegisteredGroup| {
            group.corruption.is_none() && group.log.version().state.data_loss().is_some()
        };
        let affected: Vec<_> =
            wal.writer().groups.all().filter(has_loss).map(|l| Arc::clone(&l.log)).collect();
        // Each group needs a section header, so very many groups need several batches.
        let most = usize::try_from(wal.options.batch_max / 32).unwrap_or(usize::MAX);
        for logs in affected.chunks(most.max(1)) {
            let parts: Vec<_> =
                logs.iter().map(|log| group_ops(log, &[Op::AcknowledgeLoss])).collect();
            self.write_durably(BatchWrite { logs, parts: &parts })?;
        }
        Ok(())
    }

    /// Defers the deletion of segments and snapshots until the result is dropped, for example while
    /// another program copies them. Writes continue, so disk usage grows. Unlike the pin of a
    /// backup, a hold also applies when the disk is full.
    pub fn hold(&self) -> Hold {
        Hold { _token: self.engine.wal().hold() }
    }

    /// Rewrites the live entries of the oldest segment, so that the next rotation makes that
    /// segment obsolete. For tests.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    #[doc(hidden)]
    pub fn carry_now(&self) -> Result<()> {
        let wal = self.engine.wal();
        let oldest = wal.writer().groups.oldest_live(SegmentId::MAX);
        while wal.reclaimer().rewrite_readable(oldest)? > 0 {}
        Ok(())
    }

    /// How the directory stores payloads. All groups have the same mode and data key.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.engine.wal().mode()
    }

    /// Lists the added groups in order of creation.
    #[must_use]
    pub fn list(&self) -> Vec<GroupInfo> {
        let root = self.engine.wal().fs.root();
        let writer = self.engine.wal().writer();
        let added = writer.groups.all().filter(|group| group.log.number != 0);
        let info = |RegisteredGroup { key, log, .. }: &RegisteredGroup| {
            let Version { state, index, .. } = &*log.version();
            let damage = writer.groups.damage(log.number, root, writer.stream.chain());
            GroupInfo {
                key: *key,
                window: (state.first, state.next),
                oldest: index.oldest(),
                damage,
            }
        };
        added.map(info).collect()
    }

    /// Syncs, writes and syncs a final marker, and stops all writes. Remaining handles can only
    /// read, and the directory stays locked until the last of them is dropped.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub fn close(self) -> Result<()> {
        let wal = self.engine.wal();
        wal.check_process()?;
        wal.sync_with_marker().inspect_err(|_| wal.shut_down())?;
        wal.close()
    }

    fn begin_change(&self) -> Result<MutexGuard<'_, ()>> {
        self.engine.wal().check_process()?;
        Ok(self.changing.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn find(&self, key: u64) -> Result<GroupNumber> {
        let number = self.engine.wal().writer().groups.find(key);
        number.ok_or(Error::Group { key, why: GroupError::Unknown })
    }

    /// Fails if the group is corrupt.
    fn check(&self, number: GroupNumber) -> Result<()> {
        let root = self.engine.wal().fs.root();
        let writer = self.engine.wal().writer();
        let damage = writer.groups.damage(number, root, writer.stream.chain());
        damage.map_or(Ok(()), |damage| Err(Error::Corrupt(Box::new(damage))))
    }

    fn handle(&self, key: u64, number: GroupNumber) -> Result<Log> {
        self.check(number)?;
        let log = Log::of(&self.engine, number);
        let log = log.ok_or(Error::Group { key, why: GroupError::InUse })?;
        let is_first = self.unread.lock().unwrap_or_else(PoisonError::into_inner).remove(&number);
        if is_first && number != 0 {
            open::read_uncommitted(self.engine.wal(), &log.reader.published);
        }
        Ok(log)
    }

    /// Writes a batch and makes it durable.
    fn write_durably(&self, write: BatchWrite<'_>) -> Result<()> {
        let wal = self.engine.wal();
        let seq = wal.write_groups(write, true)?;
        wal.watermark.wait(seq, &|| wal.sync())
    }

    /// See [`LogReader::oldest_pending_io`](crate::LogReader::oldest_pending_io).
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<std::time::Duration> {
        self.engine.wal().read_shared.pending_io.oldest()
    }
}

#[cfg(test)]
mod tests;
