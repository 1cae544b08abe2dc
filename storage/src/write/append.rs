//! Writes one batch: plans it, appends it to the stream and publishes it to readers.
//!
//! `group` validates and encodes the batch, and `stream` writes it. Most batches affect one group.

use std::{
    borrow::Cow,
    sync::{Arc, MutexGuard, Weak},
};

use crate::{
    batch::{
        Op, encode,
        groups::{
            GroupNumber, IDLE_SEQS, NewGroup, seq_distance, state_bytes_of,
            write::{GroupOps, relink},
        },
        hard_state_ops,
    },
    entry::Entry,
    error::{Error, Misfit, Result},
    group::{
        Effect, PlannedBatch, SpaceClass, Version, plan_groups, plan_single, retention::Release,
    },
    metrics,
    read::{
        batch_cache::{CachedBatch, ReplacedVersions},
        published::PublishedLog,
    },
    stream::{Room, WriteLen, WrittenBatch},
    write::{Wal, Writer},
};

/// The size limit of all groups' State and its marker: a sixteenth of the largest segment.
const STATE_LEN_MAX: u64 = 64 << 20;

/// A group's log and the operations that a batch applies to it.
pub(crate) type GroupWrite<'a> = (&'a Arc<PublishedLog>, GroupOps<'a>);

/// The length of a write and what it needs the space for.
pub(super) type SpaceRequest = (WriteLen, SpaceClass);

/// A write that neither creates nor removes the group.
pub(crate) fn group_write<'a>(log: &'a Arc<PublishedLog>, ops: &'a [Op<'a>]) -> GroupWrite<'a> {
    (log, GroupOps { number: log.number, created: None, ops, is_destroyed: false })
}

impl Wal {
    /// Writes a batch to one group and returns its sequence number. `wait` allows blocking on a
    /// sync or a rotation.
    pub(crate) fn write(&self, log: &Arc<PublishedLog>, ops: &[Op<'_>], wait: bool) -> Result<u64> {
        let (write, max) = (group_write(log, ops), self.options.batch_max);
        let check = |writer: &Writer| writer.stream.check_poison();
        self.write_planned(&[write], wait, check, || match log.number {
            0 => log.version().plan(ops, max),
            _ => plan_single(write.1, &log.version(), max),
        })
    }

    /// Writes one atomic batch for several groups.
    pub(crate) fn write_groups(&self, writes: &[GroupWrite<'_>], wait: bool) -> Result<u64> {
        let parts: Vec<GroupOps<'_>> = writes.iter().map(|(_, part)| *part).collect();
        let check = |writer: &Writer| writer.stream.check_poison();
        self.write_planned(writes, wait, check, || {
            let before: Vec<Arc<Version>> = writes.iter().map(|(log, _)| log.version()).collect();
            plan_groups(&parts, &before, self.options.batch_max)
        })
    }

    /// Assigns the next indexes to `entries`, which have one term, and writes them. Returns the
    /// sequence number. Fails if the log is in a later term or its handle was dropped. Any thread
    /// may call this concurrently with the log's owner.
    pub(crate) fn write_next(
        &self,
        (log, owner): (&Arc<PublishedLog>, &Weak<()>),
        entries: &mut [Entry],
    ) -> Result<u64> {
        let check = |writer: &Writer| {
            if owner.strong_count() == 0 {
                return Err(Error::Poisoned { why: "the log was closed".to_owned() });
            }
            writer.stream.check_poison()
        };
        self.write_planned(&[group_write(log, &[])], true, check, || {
            let version = log.version();
            let state = &version.state;
            let (before, next) = (state.hard_state.term.max(state.last_term()), state.next);
            let found = entries.first().map_or(before, |entry| entry.id.term);
            if found < before {
                return Err(Error::Invalid(Misfit::TermWentBack { before, found }));
            }
            for (index, entry) in (next..).zip(&mut *entries) {
                entry.id.index = index;
            }
            let (ops, max) = ([Op::Entries(Cow::Borrowed(&*entries))], self.options.batch_max);
            match log.number {
                0 => version.plan(&ops, max),
                _ => plan_single(group_write(log, &ops).1, &version, max),
            }
        })
    }

    /// Writes the batch that `plan` builds from the groups' current versions, unless `check` fails.
    fn write_planned(
        &self,
        writes: &[GroupWrite<'_>],
        wait: bool,
        check: impl Fn(&Writer) -> Result<()>,
        mut plan: impl FnMut() -> Result<PlannedBatch>,
    ) -> Result<u64> {
        // Without a background worker, no other thread would make room.
        let wait = wait || !self.options.background;
        // Encode and checksum outside the writer lock. The plan is validated below.
        let mut planned = plan();
        let writer = self.with_room(wait, |writer| {
            check(writer)?;
            if !planned.as_ref().is_ok_and(|draft| is_newest(writes, draft)) {
                // Another thread has written to one of the groups since.
                planned = plan();
            }
            let Ok(draft) = &mut planned else { return Ok(None) };
            if !draft.is_plain_append() {
                draft.validate(writer.groups.is_multi_group())?;
                self.make_state_fit(writer, writes, draft)?;
            }
            if writer.groups.is_multi_group() {
                writer.plan_marker(writes, draft);
            } else if let Some(marker) = &mut draft.marker {
                *marker = encode(&hard_state_ops(&draft.effect.after), u64::MAX)?;
            }
            let (batch, marker) = (draft.bytes.len(), draft.marker.as_ref().map(Vec::len));
            Ok(Some((WriteLen { batch, marker }, draft.space_class)))
        })?;
        let draft = planned?;
        let mut writer = writer.expect("a valid plan has been given room");
        match self.put(&mut writer, writes, draft) {
            Ok((seq, evicted)) => {
                drop(writer);
                drop(evicted);
                Ok(seq)
            }
            Err(e) => {
                let left = writer.stream.active().id();
                drop(writer);
                // Try to continue in a new segment. The batch may or may not survive a crash.
                if wait && let Err(next) = self.rotate_if_active(left, SpaceClass::Reclaim) {
                    tracing::warn!(error = %next, "failed to rotate after a write error");
                }
                Err(e)
            }
        }
    }

    /// Checks that the State after a batch fits in a segment and in the standby files.
    fn make_state_fit(
        &self,
        writer: &mut Writer,
        writes: &[GroupWrite<'_>],
        draft: &mut PlannedBatch,
    ) -> Result<()> {
        let growth = |((log, part), effect): (&GroupWrite<'_>, &Effect)| {
            let before =
                if part.created.is_some() { 0 } else { state_bytes_of(&log.version().state) };
            let after = if part.is_destroyed { 0 } else { state_bytes_of(&effect.after) };
            after.cast_signed() - before.cast_signed()
        };
        draft.growth = writes.iter().zip(draft.effects()).map(growth).sum();
        if draft.growth <= 0 {
            return Ok(());
        }
        let len = writer.state_len.saturating_add_signed(draft.growth);
        if writer.groups.is_multi_group() && len > STATE_LEN_MAX.min(self.options.segment_size / 2)
        {
            let what = "the combined metadata of all groups would exceed half a segment or 64 MiB";
            return Err(Error::Options { what });
        }
        let adds_groups = writes.iter().any(|(_, part)| part.created.is_some());
        self.reserve_state(writer, len, adds_groups)
    }

    /// Returns the locked writer once there is room for a batch. `request` reports the space that
    /// the batch needs, or `None` to cancel. It runs under the lock, and again after each wait,
    /// because other threads may have written meanwhile.
    ///
    /// # Errors
    /// Those of `request`; `WouldBlock` unless `wait` is set; `Full`, `Io`, `Poisoned`.
    #[inline(always)]
    pub(super) fn with_room(
        &self,
        wait: bool,
        mut request: impl FnMut(&mut Writer) -> Result<Option<SpaceRequest>>,
    ) -> Result<Option<MutexGuard<'_, Writer>>> {
        let mut has_reclaimed = false;
        loop {
            let mut writer = self.writer();
            let Some((len, need)) = request(&mut writer)? else { return Ok(None) };
            let room = match self.admit(&mut writer, len, need) {
                Ok(Room::Here) => return Ok(Some(writer)),
                room => room,
            };
            match self.make_room(writer, room, need, wait) {
                // Without a background worker, the write that needs the space reclaims it.
                Err(Error::Full { .. })
                    if need == SpaceClass::Entries
                        && !self.options.background
                        && !has_reclaimed =>
                {
                    has_reclaimed = true;
                    self.reclaim_if_released();
                }
                made => made?,
            }
        }
    }

    /// Does what `room` asks for, or leaves it to the worker if the caller cannot `wait`.
    #[cold]
    fn make_room(
        &self,
        mut writer: MutexGuard<'_, Writer>,
        room: Result<Room>,
        need: SpaceClass,
        wait: bool,
    ) -> Result<()> {
        let (room, active) = (room?, writer.stream.active().id());
        if !wait {
            writer.tasks.request_room(room, (active, need));
            self.wake.now();
            return Err(writer.tasks.rotation_errors.remove(&need).unwrap_or(Error::WouldBlock));
        }
        drop(writer);
        match room {
            Room::Here => {}
            Room::AfterSync => self.sync()?,
            Room::AfterReclaim => drop(self.reclaiming()),
            Room::InSuccessor => self.rotate_if_active(active, need)?,
        }
        Ok(())
    }

    /// Appends and publishes a batch. Returns its sequence number and any batch evicted from the
    /// cache, which the caller drops after releasing the lock.
    fn put(
        &self,
        writer: &mut Writer,
        writes: &[GroupWrite<'_>],
        draft: PlannedBatch,
    ) -> Result<(u64, Option<CachedBatch>)> {
        let PlannedBatch { mut bytes, marker, effect, others, growth, .. } = draft;
        let (len, is_marked) = (bytes.len(), marker.is_some());
        if writer.groups.is_multi_group() {
            let seq = writer.stream.offsets().seq() + 1;
            let effects = std::iter::once(&effect).chain(&others);
            // The batch's sections are in the same order.
            let mut parts = writes.iter().zip(effects).peekable();
            relink(bytes.prefix_mut(), |number| {
                while parts.next_if(|((log, _), _)| log.number != number).is_some() {}
                match parts.peek().expect("every section belongs to a written group").1.before {
                    // This is the group's first batch.
                    0 => 0,
                    wrote => seq_distance(seq, wrote),
                }
            });
        }
        let WrittenBatch { segment, offset, end, seq, bytes } =
            writer.stream.append(bytes, marker)?;
        writer.state_len = writer.state_len.saturating_add_signed(growth);
        let (first, rest) = writes.split_first().expect("a batch has at least one group");
        let before = writer.log_before(first);
        let mut replaced = ReplacedVersions::one(first.0.number, Arc::clone(&before));
        rest.iter().for_each(|write| replaced.and(write.0.number, writer.log_before(write)));
        let cached = CachedBatch { segment, offset, end, seq, bytes, before: replaced };
        let evicted = self.read_shared.cache_batch(cached, writer.stream.offsets().stable_end());
        writer.apply_effect(first, &before, effect, (seq, offset));
        for (write, effect) in rest.iter().zip(others) {
            writer.apply_effect(write, &write.0.version(), effect, (seq, offset));
        }
        if is_marked {
            writer.groups.record_marker(seq);
        }
        let may_free = writer.retention.unproven() == Some(seq) && !writer.groups.is_multi_group();
        // While syncs are large, the next file is not preallocated.
        let has_spare = writer.file_pool.is_ready() || writer.stream.has_large_syncs();
        let at = writer.stream.offsets().end();
        if writer.tasks.record_write(at, has_spare) || may_free {
            self.wake.now();
            if !self.options.background {
                self.top_up_pool(writer);
            }
        }
        metrics::batch_written(len);
        Ok((seq, evicted))
    }
}

/// Whether none of the groups has changed since the batch was planned.
fn is_newest(writes: &[GroupWrite<'_>], draft: &PlannedBatch) -> bool {
    writes.iter().zip(draft.effects()).all(|((log, _), effect)| log.seq() == effect.before)
}

impl Writer {
    /// In a multi-group directory, builds the marker that follows a batch, if one is due.
    fn plan_marker(&mut self, writes: &[GroupWrite<'_>], draft: &mut PlannedBatch) {
        let offsets = self.stream.offsets();
        let (seq, is_due) = (offsets.seq() + 1, self.groups.is_marker_due(offsets.end()));
        if draft.marker.is_some()
            || is_due
            || writes.iter().any(|(log, _)| seq_distance(seq, log.seq()) >= IDLE_SEQS)
        {
            let parts = writes.iter().map(|(_, part)| part);
            let batch: Vec<_> = parts.zip(draft.effects()).collect();
            draft.marker = Some(self.groups.marker(seq, &batch));
        }
    }

    /// A group's version before the batch.
    #[inline(always)]
    fn log_before(&self, (log, part): &GroupWrite<'_>) -> Arc<Version> {
        if let Some(NewGroup { first, .. }) = part.created {
            // A rotation may have happened since the new group's log was constructed.
            log.publish(Arc::new(Version::empty(first, Arc::clone(self.stream.active()))));
        }
        self.current_version(log)
    }

    /// The newest version of a log, advanced to the active segment.
    #[inline(always)]
    pub(super) fn current_version(&self, log: &PublishedLog) -> Arc<Version> {
        let version = log.version();
        if version.is_active(self.stream.active()) {
            version
        } else {
            self.advance_group(log, &version)
        }
    }

    /// Advances a group that has not written since a rotation to the active segment.
    #[cold]
    fn advance_group(&self, log: &PublishedLog, version: &Version) -> Arc<Version> {
        let next = Arc::new(version.in_successor(self.stream.active()));
        log.publish(Arc::clone(&next));
        next
    }

    /// Advances up to `count` groups, starting at `from`. Returns the next group's number, if any.
    pub(super) fn advance_groups(&self, from: GroupNumber, count: usize) -> Option<GroupNumber> {
        let mut logs = self.groups.logs_from(from);
        logs.by_ref().take(count).for_each(|log| drop(self.current_version(log)));
        logs.next().map(|log| log.number)
    }

    /// Publishes a group's version after the batch that was written with `seq` at `offset`.
    // Inlined because it is on the hot path of every append.
    #[inline(always)]
    fn apply_effect(
        &mut self,
        &(log, GroupOps { created, is_destroyed, .. }): &GroupWrite<'_>,
        before: &Version,
        effect: Effect,
        (seq, offset): (u64, u64),
    ) {
        if !effect.is_plain_append() {
            self.record_releases(log.number, before, &effect, seq);
        }
        let after = Arc::new(before.after(effect, seq, offset));
        self.groups.record_write(log.number, before);
        log.publish(after);
        if let Some(created) = created {
            self.groups.add(log, created);
        }
        if is_destroyed {
            self.groups.remove(log.number);
            self.retention.record(seq, Release::Removal(log.number));
            self.tasks.released();
        }
    }

    /// Records what the batch `seq` does to a group that can make files obsolete.
    fn record_releases(
        &mut self,
        number: GroupNumber,
        before: &Version,
        effect: &Effect,
        seq: u64,
    ) {
        let (before, after) = (&before.state, &effect.after);
        if effect.drops_entries() {
            self.tasks.released();
        }
        if after.first != before.first && !self.groups.is_multi_group() {
            self.retention.record(seq, Release::Trim(after.first));
        }
        if let Some(mark) = after.mark.filter(|mark| Some(*mark) != before.mark) {
            self.retention.record(seq, Release::Mark(number, mark.id));
        }
    }
}
