//! Switches to the next segment, the *successor*, which is built in `tmp/` and then renamed.
//!
//! ```text
//!   tmp/8.wal   header ×2 │ State at the seal │ copied tail │ marker │ zeros (reserve)
//!        │ sync ─▶ rename to 8.wal ─▶ sync the directory ─▶ ready for writes
//! ```
//!
//! The successor's header records the old segment's *sealed length*. Batches after that point, the
//! *tail*, are copied to the successor. In a normal rotation the tail is empty. After a failed
//! write or sync, and at open, the segment is sealed at the last durable batch that a failed
//! writeback cannot have damaged (see docs/format.md).
//!
//! If the old segment is nearly empty, an open copies all of it and deletes it, so that restarts do
//! not accumulate files. On a full disk, `standby` provides the file.
//!
//! INVARIANT: a failure before the rename leaves the old segment unchanged. Once the rename has
//! been issued, whatever its result, the old segment is never written again.

pub(crate) mod create;
pub(crate) mod standby;
mod verify;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use self::create::{CreateError, CreatedSegment, GroupSeed, SegmentFactory, SuccessorPlan};
use crate::{
    batch::{
        groups::{GroupNumber, SharedState, corruption::GroupCorruption},
        hard_state::GroupHardState,
        state::LogState,
    },
    error::{Error, Result},
    fs::{Access, Dir, SyncPoint},
    group::{
        ReplayedChange, SpaceClass, Version, for_each_change, index::file::SegmentIdentity,
        retention::Release,
    },
    layout::{SegmentId, segment_name},
    metrics,
    options::Options,
    read::batch_cache::{CachedBatch, DurablePoint, ReplacedVersions},
    segment::{
        Segment,
        header::{Predecessor, SegmentHeader},
        segment_path,
    },
    stream::{WrittenBatch, stall::IoSlot},
    write::{SyncGuard, Wal, Writer, registry::RegisteredGroup, tasks::Rotation},
};

/// The point at which a successor takes over, and the predecessor that its header refers to.
pub(crate) struct Handover {
    pub(crate) sealed_at: DurablePoint,
    /// The batches after `sealed_at`, which the successor copies.
    pub(crate) tail: Vec<CachedBatch>,
    pub(crate) predecessor: Option<Predecessor>,
}

impl Handover {
    /// Whether the successor follows `old`, as opposed to replacing it.
    fn has_predecessor(&self, old: &Segment) -> bool {
        self.predecessor.is_some_and(|pred| pred.id == old.id())
    }

    fn tail_len(&self) -> u64 {
        self.tail.iter().map(|cached| cached.bytes.len() as u64).sum()
    }

    /// The versions at the sealed length, for the groups that wrote in the tail.
    fn at_sealed_len(&self) -> BTreeMap<GroupNumber, Arc<Version>> {
        let mut first = BTreeMap::new();
        for (number, version) in self.tail.iter().flat_map(|cached| cached.before.all()) {
            first.entry(*number).or_insert_with(|| Arc::clone(version));
        }
        first
    }
}

/// The most bytes of batches that an open copies in order to replace the newest segment.
pub(crate) fn replace_max(options: &Options) -> u64 {
    // An empty segment is replaced in any case.
    if options.carry { options.reserve().min(96 << 10) } else { 0 }
}

impl Wal {
    fn factory(&self) -> SegmentFactory<'_> {
        SegmentFactory { fs: &*self.fs, options: &self.options, log_id: self.log_id }
    }

    /// Switches to a new segment.
    pub(crate) fn rotate(&self, need: SpaceClass) -> Result<()> {
        self.rotate_from(&self.sync_lock(), &mut self.writer(), need)
    }

    /// Rotates if `left` is still active, so that concurrent callers create only one segment.
    pub(super) fn rotate_if_active(&self, left: SegmentId, need: SpaceClass) -> Result<()> {
        let (sync_guard, mut writer) = (self.sync_lock(), self.writer());
        if writer.stream.active().id() != left {
            return Ok(());
        }
        self.rotate_from(&sync_guard, &mut writer, need)
    }

    /// Switches to the multi-group format by rotating to a segment in that format.
    ///
    /// # Errors
    /// As [`Self::rotate`]. The directory then remains a single log.
    pub(crate) fn enable_groups(&self) -> Result<()> {
        let (sync_guard, mut writer) = (self.sync_lock(), self.writer());
        if writer.groups.is_multi_group() {
            return Ok(());
        }
        writer.groups.enable_groups(true);
        let created = self.rotate_from(&sync_guard, &mut writer, SpaceClass::Vote);
        if !writer.stream.active().header.groups {
            writer.groups.enable_groups(false);
        }
        created
    }

    fn rotate_from(
        &self,
        sync_guard: &SyncGuard<'_>,
        writer: &mut Writer,
        need: SpaceClass,
    ) -> Result<()> {
        let _span = tracing::debug_span!("rotate", from = writer.stream.active().id()).entered();
        writer.stream.check_poison()?;
        if writer.stream.halted().is_some() {
            return self.switch_to_successor(writer, self.after_failure(writer), need);
        }
        let started = std::time::Instant::now();
        if writer.stream.flush().is_err() {
            return self.replace_failed_segment(sync_guard, writer);
        }
        if writer.stream.offsets().is_dirty() {
            // DURABILITY: the successor's header will record that this whole segment is durable.
            if let Err(e) = self.sync_file(writer.stream.active(), SyncPoint::Seal) {
                return self.sync_failed(sync_guard, writer, &e);
            }
            let covered = writer.stream.offsets().sync_coverage();
            drop(self.synced(writer, covered));
        }
        if self.is_removed(writer) {
            return self.restore(writer);
        }
        let offsets = writer.stream.offsets();
        let point = DurablePoint { end: offsets.end(), seq: offsets.seq() };
        let predecessor = predecessor_of(&writer.stream.active().header, point);
        let next = Handover { sealed_at: point, tail: Vec::new(), predecessor };
        self.switch_to_successor(writer, next, need)?;
        metrics::rotated(started.elapsed());
        Ok(())
    }

    /// Switches to a new segment after a failed write or sync, copying the tail from memory. The
    /// caller holds the sync lock.
    pub(crate) fn replace_failed_segment(
        &self,
        _sync_guard: &SyncGuard<'_>,
        writer: &mut Writer,
    ) -> Result<()> {
        self.switch_to_successor(writer, self.after_failure(writer), SpaceClass::Reclaim)
    }

    /// A successor that copies every batch which a failed writeback may have damaged.
    fn after_failure(&self, writer: &Writer) -> Handover {
        writer.stream.active().mark_suspect();
        let (point, tail) = self.read_shared.recent().since(writer.stream.offsets().sealable_end());
        Handover {
            sealed_at: point,
            tail,
            predecessor: predecessor_of(&writer.stream.active().header, point),
        }
    }

    /// A successor that replaces the active segment and copies all of its batches. None if they
    /// exceed `max` bytes or are not all in memory.
    fn replacement(&self, writer: &Writer, max: u64) -> Option<Handover> {
        let (point, tail) = self.read_shared.recent().all(max)?;
        Some(Handover {
            sealed_at: point,
            tail,
            predecessor: writer.stream.active().header.predecessor,
        })
    }

    /// Creates the segment that commits an open. If `replaces`, it replaces the newest segment, so
    /// that restarts do not accumulate small files.
    pub(crate) fn begin_after_open(&self, replaces: bool) -> Result<()> {
        let (_sync_guard, mut writer) = (self.sync_lock(), self.writer());
        let next = replaces.then(|| self.replacement(&writer, u64::MAX)).flatten();
        let next = next.unwrap_or_else(|| self.after_failure(&writer));
        self.switch_to_successor(&mut writer, next, SpaceClass::Vote)
    }

    /// Whether another program has deleted the active segment's file. Its contents would be lost
    /// when the process exits, even though syncs succeed.
    fn is_removed(&self, writer: &Writer) -> bool {
        let name = segment_name(writer.stream.active().id());
        self.fs.open(Dir::Root, &name, Access::Read).is_err_and(|e| is_missing(&e))
    }

    /// Replaces a deleted active segment if all of its batches are in memory, or poisons the log.
    fn restore(&self, writer: &mut Writer) -> Result<()> {
        let path = segment_path(&*self.fs, writer.stream.active().id());
        if let Some(next) = self.replacement(writer, u64::MAX) {
            let path = path.display();
            tracing::error!(%path, "active segment was deleted externally; rewriting it from memory");
            return self.switch_to_successor(writer, next, SpaceClass::Reclaim);
        }
        let why = format!("{} was deleted externally and its contents are lost", path.display());
        self.poison(writer, why.clone());
        Err(Error::Poisoned { why })
    }

    /// Checks that the active segment's file still exists, and restores it if not.
    pub(crate) fn check_name(&self) -> Result<()> {
        if !self.is_removed(&self.writer()) {
            return Ok(());
        }
        let _sync_guard = self.sync_lock();
        let mut writer = self.writer();
        let removed = writer.stream.halted().is_none() && self.is_removed(&writer);
        if removed { self.restore(&mut writer) } else { Ok(()) }
    }

    /// Creates the successor and switches to it.
    fn switch_to_successor(
        &self,
        writer: &mut Writer,
        next: Handover,
        need: SpaceClass,
    ) -> Result<()> {
        let _io = self.read_shared.pending_io.begin(IoSlot::Writer);
        if !self.options.background {
            writer.file_pool.ballast.audit();
        }
        // The standby files have the first claim on any free space.
        let restocked = self.restock_standby(writer, writer.state_len);
        let lacks_standby = restocked.is_err() && writer.file_pool.ballast.standby_count() < 2;
        let made = match restocked {
            Err(e) if lacks_standby => Err(CreateError::BeforeRename(e)),
            _ if writer.full.is_some() && need != SpaceClass::Entries => {
                Err(CreateError::BeforeRename(
                    self.no_room("the disk is full; trim or free disk space"),
                ))
            }
            _ => self.begin_in_free_space(writer, &next),
        };
        let is_full = matches!(made, Err(CreateError::BeforeRename(Error::Full { .. })));
        let made = match made {
            Err(CreateError::BeforeRename(full)) if is_full => {
                self.begin_in_standby(writer, next, need, full)
            }
            made => made.map(|(logs, created)| (next, logs, created)),
        };
        let (next, logs, created) = made.map_err(|failure| match failure {
            CreateError::BeforeRename(e) => e,
            CreateError::AfterRename(e) => {
                self.poison(writer, e.to_string());
                e
            }
        })?;
        let (copied, written) = (next.tail_len(), writer.stream.offsets().end());
        let seals = next.has_predecessor(writer.stream.active());
        self.adopt(writer, next, logs, created);
        if let Some(full) = &mut writer.full {
            full.has_rotated = is_full;
        }
        self.set_standby_used(writer, is_full.then_some(copied));
        if self.restock(writer).is_err() {
            self.set_full(writer);
            if seals {
                self.release_sealed_tail(writer, written);
                let _ = self.restock(writer);
            }
        }
        if !self.options.background {
            self.write_indexes(writer);
        }
        self.wake.now();
        Ok(())
    }

    /// Creates the successor in a preallocated, recycled or new file.
    fn begin_in_free_space(
        &self,
        writer: &mut Writer,
        next: &Handover,
    ) -> Result<(SuccessorLogs, CreatedSegment), CreateError> {
        let logs = SuccessorLogs::of(writer, next);
        let plan = logs.plan(writer, next);
        let mut made =
            self.factory().create(&plan, writer.file_pool.take(writer.stream.active().id()), None);
        if matches!(&made, Err(CreateError::BeforeRename(e)) if e.is_not_found()) {
            // Another program has deleted the preallocated file.
            made = self.factory().create(&plan, None, None);
        }
        if matches!(&made, Err(CreateError::BeforeRename(Error::Full { .. })))
            && writer.file_pool.release_all()
        {
            made = self.factory().create(&plan, None, None);
        }
        made.map(|created| (logs, created))
    }

    /// Switches the writer and the readers to a successor that is durable under its final name.
    fn adopt(
        &self,
        writer: &mut Writer,
        next: Handover,
        logs: SuccessorLogs,
        created: CreatedSegment,
    ) {
        let point = (next.sealed_at.end, next.sealed_at.seq);
        let old = Arc::clone(writer.stream.active());
        let segment = created.segment;
        let is_multi_group = segment.header.groups;
        writer.stream.switch_segment(point, Arc::clone(&segment));
        // Replay the tail for the groups that wrote in it. Other groups advance lazily.
        let replayed = logs.at_seal.iter().map(|(&number, (at_seal, state))| {
            (number, Version { state: state.clone(), ..at_seal.in_successor(&segment) })
        });
        let mut replayed: BTreeMap<GroupNumber, Version> = replayed.collect();
        let state = DurablePoint { end: created.state_end, seq: next.sealed_at.seq };
        let mut tail = Vec::with_capacity(created.copied.len());
        // For a corrupt group, only rewritten entries are replayed.
        let corrupt = logs
            .newest
            .iter()
            .filter(|log| log.corruption.is_some_and(|corruption| corruption.is_permanent()));
        let corrupt: BTreeSet<GroupNumber> = corrupt.map(|log| log.number).collect();
        for WrittenBatch { segment, offset, end, seq, bytes } in created.copied {
            let mut replaced = ReplacedVersions::default();
            for_each_change(&bytes.contiguous(), is_multi_group, |number, change| {
                let applies =
                    matches!(change, ReplayedChange::Rewrite(_)) || !corrupt.contains(&number);
                // Groups that have since been removed are skipped.
                if let Some(last) = replayed.get_mut(&number).filter(|_| applies) {
                    let after = last.after_copy(&change, seq, offset);
                    replaced.and(number, Arc::new(std::mem::replace(last, after)));
                }
            });
            tail.push(CachedBatch { segment, offset, end, seq, bytes, before: replaced });
        }
        self.read_shared.recent().switch_segment(next.sealed_at.end, (segment.id(), state), tail);
        for (number, last) in replayed {
            let Some(log) = writer.groups.log(number) else { continue };
            // Only the entries' locations change, so keep the newest state.
            let state = log.version().state.clone();
            log.publish(Arc::new(Version { state, ..last }));
        }
        let seq = writer.stream.offsets().seq();
        self.watermark.advance(seq);
        let old_one = next
            .has_predecessor(&old)
            .then(|| (Arc::clone(&old), SegmentIdentity::of(&old.header, point)));
        if old_one.is_none() {
            self.retire(writer, &old);
        }
        writer.tasks.rotations.push(Rotation { old: old_one, logs: logs.into_at_seal() });
        if !(is_multi_group && self.options.background) || writer.full.is_some() {
            // This is cheap, or there is no worker, or the old files must be closed right away.
            writer.advance_groups(0, usize::MAX);
            if is_multi_group {
                drop(self.read_shared.recent().take_versions());
            }
            let rotations = std::mem::take(&mut writer.tasks.rotations);
            writer
                .tasks
                .unindexed
                .extend(rotations.into_iter().filter_map(Rotation::into_pending_index));
        }
        self.release_files(writer, created.shared);
    }

    /// Deletes the files that the new State has made obsolete. `shared` is its record for groups.
    fn release_files(&self, writer: &mut Writer, shared: Option<SharedState>) {
        let seq = writer.stream.offsets().seq();
        if shared.is_none() && writer.full.is_some() {
            // An earlier trim may have emptied the segment that was active then.
            let LogState { first, next, .. } = self.group0.version().state;
            // A trim does not account for a copied truncation, and no later trim would follow.
            let release = if first == next {
                Release::Empty(writer.stream.active().id())
            } else {
                Release::Trim(first)
            };
            writer.retention.record(seq, release);
        }
        writer.retention.prove(seq, writer.stream.chain());
        if let Some(shared) = shared {
            writer.groups.record_new_segment(shared, seq);
            writer.retention.oldest = shared.oldest_segment;
        }
        writer.tasks.has_released = false;
        writer.tasks.rotation_errors.clear();
        writer.tasks.is_exhausted &= writer.full.is_some();
        self.delete_obsolete(writer);
    }

    /// Recycles a replaced segment as a standby file, or queues it for deletion.
    fn retire(&self, writer: &mut Writer, old: &Arc<Segment>) {
        writer.stream.remove_replaced(old.id());
        let name = segment_name(old.id());
        // DURABILITY: no directory sync: if the name reappears, the chain skips it and the next
        // open deletes it.
        let is_gone = old.mark_unlinked().is_ok()
            && (writer.full.is_some()
                && writer.file_pool.ballast.recycle(&name, old.disk_len(), Some(old))
                || self.fs.unlink(Dir::Root, &name).is_ok());
        if !is_gone {
            old.mark_suspect();
            writer.tasks.undeleted.push(Arc::clone(old));
        }
    }
}

/// The groups' logs, from which a successor's State is built.
pub(super) struct SuccessorLogs {
    /// All existing groups, in order of their numbers.
    newest: Vec<CurrentLog>,
    /// For groups that wrote in the tail: the version at the sealed length, and its state combined
    /// with the newest hard state.
    at_seal: BTreeMap<GroupNumber, (Arc<Version>, LogState)>,
}

/// A group's newest version.
struct CurrentLog {
    number: GroupNumber,
    key: u64,
    corruption: Option<GroupCorruption>,
    log: Arc<Version>,
}

impl SuccessorLogs {
    fn of(writer: &Writer, next: &Handover) -> Self {
        let newest = |RegisteredGroup { key, log, corruption, .. }: &RegisteredGroup| CurrentLog {
            number: log.number,
            key: *key,
            corruption: *corruption,
            log: log.version(),
        };
        let newest: Vec<CurrentLog> = writer.groups.all().map(newest).collect();
        let at_seal = next.at_sealed_len().into_iter().filter_map(|(number, at_seal)| {
            let at = newest.binary_search_by_key(&number, |newest| newest.number).ok()?;
            let newest = &newest[at].log.state;
            let mut state = LogState { maybe_lost: newest.maybe_lost, ..at_seal.state.clone() };
            GroupHardState::of(newest).copy_to(&mut state);
            Some((number, (at_seal, state)))
        });
        Self { at_seal: at_seal.collect(), newest }
    }

    fn plan<'a>(&'a self, writer: &Writer, next: &'a Handover) -> SuccessorPlan<'a> {
        let seed = |&CurrentLog { number, key, corruption, ref log }: &'a CurrentLog| {
            let at_seal = self.at_seal.get(&number);
            GroupSeed {
                number,
                key,
                corruption,
                last_write_seqs: (at_seal.map_or(log.seq, |(at_seal, _)| at_seal.seq), log.seq),
                state: at_seal.map_or(&log.state, |(_, state)| state),
                newest: &log.state,
            }
        };
        let id = writer.stream.active().id() + 1;
        // A repair falls back on the predecessor, so it is kept even without live entries. On a
        // full disk, a replacement releases it: the replaced segment cannot be sealed to take that
        // role.
        let needs_space = writer.full.is_some() && !next.has_predecessor(writer.stream.active());
        let predecessor =
            next.predecessor.filter(|pred| pred.id >= writer.retention.oldest && !needs_space);
        SuccessorPlan {
            id,
            predecessor: next.predecessor,
            groups: self.newest.iter().map(seed).collect(),
            shared: writer.groups.next_shared(predecessor.map_or(id, |pred| pred.id)),
            seq: next.sealed_at.seq,
            tail: &next.tail,
            batch_max_min: writer.stream.batch_max_min(),
        }
    }

    /// All groups' versions at the sealed length.
    fn into_at_seal(mut self) -> Vec<(GroupNumber, Arc<Version>)> {
        let log = |CurrentLog { number, log, .. }| {
            let at_seal = self.at_seal.remove(&number);
            (number, at_seal.map_or(log, |(at_seal, _)| at_seal))
        };
        self.newest.into_iter().map(log).collect()
    }
}

fn is_missing(e: &std::io::Error) -> bool {
    e.kind() == std::io::ErrorKind::NotFound
}

/// The predecessor record for the segment with `header`, sealed at `point`.
fn predecessor_of(header: &SegmentHeader, point: DurablePoint) -> Option<Predecessor> {
    Some(Predecessor {
        id: header.id,
        salt: header.salt,
        sealed_len: point.end,
        last_seq: point.seq,
    })
}
