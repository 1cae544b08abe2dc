//! Many groups' logs in one directory: one order of batches, and one sync for all that waits.
//!
//! Above: whoever runs many Raft groups in one process. Below: `engine`; each handle is an ordinary [`Log`].

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

use super::{Log, Ticket, checked, engine::Engine, open_or_create};
use crate::{
    batch::{
        Batch, Op,
        groups::{GroupNumber, NewGroup, write::GroupOps},
    },
    entry::Index,
    error::{Damage, Error, GroupError, Misfit, Result},
    fs::{Fs, disk::DiskFs},
    group::Version,
    layout::SegmentId,
    open::{self, Opened, report::RecoveryReport},
    options::{OnDamage, Options},
    read::published::PublishedLog,
    write::{
        append::{GroupWrite, group_write},
        registry::RegisteredGroup,
    },
};

/// The logs of many Raft groups in one directory.
///
/// A program knows a group by a key of its own. Each group has one handle at a time, an ordinary [`Log`]. All
/// groups share files and syncs, so one fdatasync serves everybody who waits. Damage stops only the groups that it
/// hit.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("store");
/// use hardlog::{Groups, Options};
///
/// let (groups, report) = Groups::open(&path, Options::new().create_if_missing(true))?;
/// println!("{report}");
/// let mut left = groups.add(7)?; // a new member; after a restart, `get(7)`
/// let mut right = groups.add(8)?;
/// left.append_commands(1, ["set x 1"])?;
/// let ticket = right.append_commands(1, ["set y 2"])?;
/// right.syncer().wait(ticket)?; // durable, and all before it, whosever it is
/// drop(left);
/// groups.remove(7)?; // its key is free again
/// groups.close()?;
/// # Ok::<(), hardlog::Error>(())
/// ```
#[derive(Debug)]
pub struct Groups {
    pub(crate) engine: Arc<Engine>,
    /// Groups come and go one after the other.
    changing: Mutex<()>,
    /// Groups that were there at the open, and whose handle nobody had yet.
    unread: Mutex<BTreeSet<GroupNumber>>,
}

/// Keeps the files of a directory: see [`Groups::hold`].
#[derive(Debug)]
#[must_use = "the files go once it is dropped"]
pub struct Hold {
    _share: Arc<()>,
}

/// A group, and what it keeps.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupInfo {
    /// By which the program knows it.
    pub key: u64,
    /// First index of its log, and one past the last.
    pub window: (Index, Index),
    /// The oldest file that has an entry of it; None while all are in the newest. It keeps all files from
    /// there on.
    pub oldest: Option<SegmentId>,
    /// Why nobody gets its handle, if it is corrupt. All that is left to do is to remove it: added again, it is a
    /// new member without a past, which takes a snapshot from a peer.
    pub damage: Option<Damage>,
}

impl Groups {
    /// Makes a directory without groups.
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
        Ok(Self::start(open::create(fs, options)?).0)
    }

    /// Opens a directory, also that of a single log. Damage stops only the groups that it hit, whatever
    /// [`Options::on_damage`] says: the report names them. Never creates one, unless
    /// [`Options::create_if_missing`] allows it.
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
        // What is bad stops its group at most.
        let options = options.on_damage(OnDamage::Faulty);
        open_or_create(fs, options, false).map(Self::start)
    }

    fn start(opened: Opened) -> (Self, RecoveryReport) {
        let (engine, report) = Engine::start(opened);
        let numbers = engine.wal().writer().groups.logs().map(|log| log.number).collect();
        (Self { engine, changing: Mutex::new(()), unread: Mutex::new(numbers) }, report)
    }

    /// Creates a group. When this returns, it survives a power cut. It has no past: the member that uses it
    /// must never have voted.
    ///
    /// The first group that is added begins a file that older versions do not read.
    ///
    /// # Errors
    /// `Group` where one with this key lives, `Corrupt` where that is damaged; `Full`, `Io`, `Poisoned`: whether
    /// there is one is unknown.
    pub fn add(&self, key: u64) -> Result<Log> {
        self.add_all([key]).map(|mut logs| logs.remove(0))
    }

    /// Creates groups: all of them or none, with one sync. Returns their handles in the same order.
    ///
    /// # Errors
    /// As [`Groups::add`]; `TooLarge` for more than fit a batch.
    pub fn add_all(&self, keys: impl IntoIterator<Item = u64>) -> Result<Vec<Log>> {
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let keys: Vec<u64> = keys.into_iter().collect();
        let mut sorted = keys.clone();
        sorted.sort_unstable();
        let twice = sorted.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0]);
        let lives = keys.iter().copied().find(|&key| self.find(key).is_ok());
        if let Some(key) = twice.or(lives) {
            self.find(key).map_or(Ok(()), |number| self.check(number))?;
            return Err(Error::Group { key, why: GroupError::Exists });
        }
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let wal = self.engine.wal();
        wal.enable_groups()?;
        let first = wal.options.first_index;
        let (number, map) = {
            let mut writer = wal.writer();
            let number = writer.groups.allocate_numbers(keys.len());
            let spent = Error::Options { what: "the numbers of groups are exhausted" };
            (number.ok_or(spent)?, writer.stream.active().clone())
        };
        let log = |number| {
            let version = Arc::new(Version::empty(first, Arc::clone(&map)));
            Arc::new(PublishedLog::new(number, Arc::clone(&wal.read_shared), version))
        };
        let logs: Vec<_> = (number..).take(keys.len()).map(log).collect();
        let created = |(log, &key)| {
            let (log, part) = group_write(log, &[]);
            (log, GroupOps { created: Some(NewGroup { key, first }), ..part })
        };
        let shares: Vec<GroupWrite<'_>> = logs.iter().zip(&keys).map(created).collect();
        self.settle(&shares)?;
        let handle = |(log, &key): (&Arc<PublishedLog>, _)| self.handle(key, log.number);
        logs.iter().zip(&keys).map(handle).collect()
    }

    /// The handle of a group.
    ///
    /// # Errors
    /// `Group` where there is none with this key, or somebody has its handle; `Corrupt` where damage hit it.
    pub fn get(&self, key: u64) -> Result<Log> {
        self.handle(key, self.find(key)?)
    }

    /// The handle of the log that every directory has: the one of [`Log::open`].
    ///
    /// # Errors
    /// `Group` with the key 0 where somebody has it; `Corrupt` where damage hit it: `wal-tool repair` mends it.
    pub fn own(&self) -> Result<Log> {
        self.handle(0, 0)
    }

    /// Removes a group and all of its entries, also one that is corrupt. When this returns, that is durable, and its key is free.
    ///
    /// # Errors
    /// `Group` where there is none with this key, or somebody has its handle; `Full`, `Io`, `Poisoned`:
    /// whether it is gone is unknown.
    pub fn remove(&self, key: u64) -> Result<()> {
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        // Nobody gets a handle meanwhile.
        let number = self.find(key)?;
        let in_use = Error::Group { key, why: GroupError::InUse };
        let log = Log::of(&self.engine, number).ok_or(in_use)?;
        let (published, part) = group_write(&log.reader.published, &[]);
        self.settle(&[(published, GroupOps { is_destroyed: true, ..part })])
    }

    /// Writes batches to several groups: all of them or none, also after a crash. Visible at once, durable
    /// after a sync. Empty batches write nothing.
    ///
    /// # Errors
    /// As [`Log::write`], where one batch does not fit its log; `Invalid` for a log of another directory.
    pub fn write<'a>(
        &self,
        parts: impl IntoIterator<Item = (&'a mut Log, &'a Batch)>,
    ) -> Result<Ticket> {
        let parts: Vec<_> = parts.into_iter().filter(|(_, batch)| !batch.is_empty()).collect();
        let mut shares: Vec<GroupWrite<'_>> = Vec::with_capacity(parts.len());
        for (log, batch) in &parts {
            if !Arc::ptr_eq(&log.engine, &self.engine) {
                return Err(Error::Invalid(Misfit::OtherDirectory));
            }
            log.check_refills(&batch.ops)?;
            shares.push(group_write(&log.reader.published, &batch.ops));
        }
        let wal = self.engine.wal();
        if shares.is_empty() {
            return Ok(Ticket(wal.writer().stream.offsets().seq()));
        }
        wal.write_groups(&shares, true).map(Ticket)
    }

    /// Takes note of [`Log::maybe_lost`] in all groups that say it, with one batch and one sync.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    pub fn acknowledge_loss(&self) -> Result<()> {
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let wal = self.engine.wal();
        let is_told = |living: &&RegisteredGroup| {
            living.corruption.is_none() && living.log.version().state.maybe_lost.is_some()
        };
        let told: Vec<_> =
            wal.writer().groups.all().filter(is_told).map(|l| Arc::clone(&l.log)).collect();
        // Each takes the head of a section. Tens of thousands may need a second batch.
        let most = usize::try_from(wal.options.batch_max / 32).unwrap_or(usize::MAX);
        for logs in told.chunks(most.max(1)) {
            let shares: Vec<_> =
                logs.iter().map(|log| group_write(log, &[Op::AcknowledgeLoss])).collect();
            self.settle(&shares)?;
        }
        Ok(())
    }

    /// Keeps all files that are there, as long as the result lives: for a backup of a busy store, whose files
    /// would go faster than they are copied. New files come as always, so the disk fills.
    pub fn hold(&self) -> Hold {
        Hold { _share: self.engine.wal().hold() }
    }

    /// Carries all that counts in the oldest file, which the next one then lets go. For the campaigns.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`.
    #[doc(hidden)]
    pub fn carry_now(&self) -> Result<()> {
        let wal = self.engine.wal();
        let oldest =
            wal.writer().groups.logs().filter_map(|log| log.version().index.oldest()).min();
        if let Some(oldest) = oldest {
            while wal.try_rewrite_batch(oldest)? > 0 {}
        }
        Ok(())
    }

    /// The groups that were added, in the order in which that happened.
    #[must_use]
    pub fn list(&self) -> Vec<GroupInfo> {
        let root = self.engine.wal().root();
        let writer = self.engine.wal().writer();
        let added = writer.groups.all().filter(|living| living.log.number != 0);
        let info = |RegisteredGroup { key, log, .. }: &RegisteredGroup| {
            let Version { state, index: map, .. } = &*log.version();
            let damage = writer.groups.damage(log.number, (&root, writer.stream.chain()));
            GroupInfo { key: *key, window: (state.first, state.next), oldest: map.oldest(), damage }
        };
        added.map(info).collect()
    }

    /// Syncs, writes a last marker, syncs that, and ends. Handles that are left can only read, and the
    /// directory stays locked until the last of them is gone.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub fn close(self) -> Result<()> {
        let wal = self.engine.wal();
        wal.mark_damaged();
        let settled = wal.settle_durably();
        wal.delete_snapshots();
        wal.shut_down();
        settled
    }

    fn find(&self, key: u64) -> Result<GroupNumber> {
        let number = self.engine.wal().writer().groups.find(key);
        number.ok_or(Error::Group { key, why: GroupError::Unknown })
    }

    /// Refuses a group that is corrupt.
    fn check(&self, number: GroupNumber) -> Result<()> {
        let root = self.engine.wal().root();
        let writer = self.engine.wal().writer();
        let damage = writer.groups.damage(number, (&root, writer.stream.chain()));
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
    fn settle(&self, shares: &[GroupWrite<'_>]) -> Result<()> {
        let wal = self.engine.wal();
        let seq = wal.write_groups(shares, true)?;
        wal.watermark.wait(seq, &|| wal.sync())
    }
}

#[cfg(test)]
mod tests;
