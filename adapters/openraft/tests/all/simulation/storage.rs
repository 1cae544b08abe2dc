//! What outlives a node: its log, and the disk of its own state machine.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use hardlog::{
    Log, Options,
    backup::backup,
    fs::{
        Dir, DiskFs, Fs,
        sim::{Model, Rng, SimFs, is_power_off},
    },
    internal::layout::snapshot_name,
    snapshot::SnapshotInfo,
};
use hardlog_openraft::{Codec, MessagePack, MigrationError};

use super::{
    C, Entry, LogStore, MemoryLog, RESUMES_TERMS, RaftLogReader, RaftLogStorage, Vote, Writes,
};

/// Small segments force rotations.
pub(super) const SEGMENT_LEN: usize = 32 << 10;
/// Holds most of a run, because a rotation would end the delay of a sync.
const LARGE_SEGMENT_LEN: usize = 512 << 10;
const VOTE_SLOT: u64 = 1;

pub(super) type Store = LogStore<C, MessagePack>;

pub(super) struct Storage {
    pub(super) disk: SimFs,
    /// If set, this is the log. The disk then holds at most the snapshots, and loses nothing.
    pub(super) memory: Option<MemoryLog>,
    /// If set, the state machine has this disk, and shares nothing with the log store.
    pub(super) machine_disk: Option<SimFs>,
    /// The applied entries that a state machine with its own disk has made durable.
    pub(super) flushed: Vec<Entry>,
    /// Whether an append returns before its sync, so that a leader can lose what it has sent.
    pub(super) has_delayed_syncs: bool,
    /// Whether a full disk may stop the node.
    pub(super) is_full: bool,
    /// How long the store waits for a shortage to end.
    pub(super) shortage_limit: Option<Duration>,
    /// Whether the delayed syncs are suspended.
    pub(super) is_frozen: Arc<AtomicBool>,
}

impl Storage {
    pub(super) fn new(seed: u64, has_delayed_syncs: bool, has_own_machine: bool) -> Self {
        let storage = Self {
            disk: SimFs::new(seed),
            memory: None,
            machine_disk: has_own_machine.then(|| SimFs::new(!seed)),
            flushed: Vec::new(),
            has_delayed_syncs,
            is_full: false,
            shortage_limit: None,
            is_frozen: Arc::default(),
        };
        for disk in storage.disks() {
            Log::create_on(Arc::new(disk.clone()), storage.options()).unwrap().close().unwrap();
        }
        storage
    }

    /// An independent copy, as the end of the process would leave it.
    pub(super) fn copy(&self) -> Self {
        Self {
            disk: self.disk.kill_image(),
            memory: self.memory.as_ref().map(MemoryLog::copy),
            machine_disk: self.machine_disk.as_ref().map(SimFs::kill_image),
            flushed: self.flushed.clone(),
            is_frozen: Arc::default(),
            ..*self
        }
    }

    pub(super) fn disks(&self) -> impl Iterator<Item = &SimFs> {
        self.machine_disk.iter().chain([&self.disk])
    }

    fn options(&self) -> Options {
        let len = if self.has_delayed_syncs { LARGE_SEGMENT_LEN } else { SEGMENT_LEN };
        Options::new().segment_size(len as u64).background(false)
    }

    pub(super) fn open(&self, disk: SimFs) -> hardlog::Result<Log> {
        Ok(Log::open_on(Arc::new(disk), self.options())?.0)
    }

    pub(super) fn is_without_power(&self) -> bool {
        self.disk.free_space().is_err_and(|error| is_power_off(&error))
    }

    /// Fills the disk of the log, or that of the snapshots.
    pub(super) fn fill(&mut self, is_for_snapshots: bool) {
        if self.memory.is_none() {
            let disk = self.machine_disk.as_ref().filter(|_| is_for_snapshots);
            let disk = disk.unwrap_or(&self.disk);
            disk.set_capacity(Some(disk.used()));
            self.is_full = true;
        }
    }

    /// Flips a bit in a snapshot file.
    pub(super) fn corrupt(&self, file: &SnapshotInfo, rng: &mut Rng) {
        let name = snapshot_name(file.id.index, file.id.term);
        let disk = self.machine_disk.as_ref().unwrap_or(&self.disk);
        disk.flip_bit(Dir::Snapshots, &name, rng.next_u64() % file.file_len, 0);
    }

    pub(super) fn free_space(&self) {
        self.disks().for_each(|disk| disk.set_capacity(None));
    }

    /// Lets a state machine with its own disk keep all of its applied entries, or lag.
    pub(super) fn flush_machine(&mut self, state: &Writes, rng: &mut Rng) {
        if self.machine_disk.is_none() {
            return;
        }
        let flushed_index = self.flushed.last().map(|entry| entry.log_id.index);
        let is_flushed = |entry: &Entry| Some(entry.log_id.index) <= flushed_index;
        let count_min = state.recent.partition_point(is_flushed);
        let count = rng.below(2 * state.recent.len() + 1).clamp(count_min, state.recent.len());
        self.flushed = state.recent[..count].to_vec();
    }

    /// Replaces the disk with one of the states that a power cut may leave. On a full disk, often only
    /// the process ends.
    pub(super) fn cut_power(&mut self, rng: &mut Rng) {
        if let Some(disk) = &mut self.machine_disk {
            let image = disk.kill_image();
            std::mem::replace(disk, image).cut_at(0);
        }
        if self.memory.is_some() || (self.is_full && rng.below(3) > 0) {
            let image = self.disk.kill_image();
            std::mem::replace(&mut self.disk, image).cut_at(0);
            return;
        }
        let images = self.disk.crash_images(Model::Strict, 6, rng);
        let mut images: Vec<_> = images.filter(|image| image.harmed.is_none()).collect();
        // The node's remaining tasks must not acknowledge anything that the image lacks.
        self.disk.cut_at(0);
        rng.shuffle(&mut images);
        // Few states have a torn write, so prefer those.
        let is_torn = |disk: &SimFs| self.open(disk.kill_image()).unwrap().maybe_lost().is_some();
        // An idle disk has at most the two states with and without its last committed id.
        let tried_count = if images.len() > 2 { 3 } else { 0 };
        let torn = images.iter().take(tried_count).position(|image| is_torn(&image.fs));
        self.disk = images.swap_remove(torn.unwrap_or(0)).fs;
    }

    /// Moves the log of a stopped node from memory to the disk. Returns whether it copied anything.
    pub(super) async fn migrate(&mut self, seed: u64) -> bool {
        let Some(mut memory) = self.memory.take() else { return false };
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("log");
        match Store::migrate(&mut memory, &dir, self.options()).await {
            Err(MigrationError::EmptySource) => return false,
            result => result.unwrap(),
        }
        self.disk = SimFs::new(seed);
        backup(&DiskFs::new(dir), &self.disk, &mut |_| {}).unwrap();
        // The log has moved, and lacks nothing.
        hardlog::internal::unmark_copy(&self.disk).unwrap();
        true
    }

    /// Moves the log of a stopped node to memory, with the vote as it was saved. A node without
    /// `enable_elect` keeps the vote that the store returns, which is a documented difference.
    pub(super) async fn move_to_memory(&mut self, is_passive: bool) {
        if self.memory.is_some() {
            return;
        }
        let log = self.open(self.disk.kill_image()).unwrap();
        let saved = log.meta(VOTE_SLOT);
        let mut store = Store::inline(log);
        let vote = match is_passive && RESUMES_TERMS {
            true => super::read_vote(&mut store).await,
            false => saved.map(|bytes| <MessagePack as Codec<Vote>>::decode(&bytes).unwrap()),
        };
        let committed = store.read_committed().await.unwrap();
        let purged = store.get_log_state().await.unwrap().last_purged_log_id;
        let entries = store.get_log_reader().await.try_get_log_entries(..).await.unwrap();
        let mut contents = self.memory.insert(MemoryLog::default()).lock();
        contents.vote = vote;
        contents.committed = committed;
        contents.purged = purged;
        contents.append(entries);
    }
}
